//! Finds one path below the top by walking to it, without reading the tree.
//!
//! Invariants: the asker's rights apply at each step. A missing path and a closed one give the same
//! error.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pando_client::user_view::UserView;
use pando_types::request::NamedInode;
use pando_types::{Attr, FileKind, FileName, InodeId};

use crate::connection::unless_gone;
use crate::error::{Result, failed};
use crate::job::TopDirectory;
use crate::layouts::{self, name_of, parent_of};
use crate::text;
use crate::tree::{LIST, find_top};

/// Hugging Face's cache needs one.
const LINKS_MAX: usize = 8;

pub(crate) struct LocatedPath {
    /// As answers write it.
    pub path: String,
    pub attr: Attr,
    /// The directory of a file.
    pub parent: InodeId,
    /// The same path, as the top of a tree.
    pub top: TopDirectory,
}

/// `path` is written as in answers, or begins at the top. Follows a relative link at its end.
pub(crate) async fn find(asker: &UserView, top: &TopDirectory, path: &str) -> Result<LocatedPath> {
    let (top_path, top_attr) = find_top(asker, top).await?;
    let advice =
        if path.contains(".snap/") { "give its path outside of .snap" } else { "check the path and its rights" };
    let absent =
        || failed(format!("this user cannot find '{}' below {top_path}; {advice}", path.trim_end_matches('/')));
    let as_top = |path: &str| {
        let below = text::ancestor(path, &top_path, 0).map(|_| path[top_path.len()..].trim_start_matches('/'))?;
        Some(TopDirectory {
            start: top.start,
            path: top.path.join(Path::new(OsStr::from_bytes(&text::to_name(below)))),
        })
    };
    let mut wanted = layouts::follow(if path.starts_with('/') { "/" } else { &top_path }, path);
    for _ in 0..LINKS_MAX {
        let own = as_top(&wanted).ok_or_else(absent)?;
        if wanted == top_path {
            return Ok(LocatedPath { path: wanted, parent: top_attr.inode, attr: top_attr, top: own });
        }
        let directory = as_top(parent_of(&wanted)).ok_or_else(absent)?;
        let parent = find_top(asker, &directory).await.map_err(|_| absent())?.1;
        let name = FileName::new(&text::to_name(name_of(&wanted))).map_err(|_| absent())?;
        if !asker.may((&parent).into(), LIST).await? {
            break;
        }
        let found: Option<NamedInode> = asker.lookup(parent.inode, &name, false).await?;
        let attr = found.ok_or_else(absent)?.attr;
        if attr.kind != FileKind::Symlink {
            return Ok(LocatedPath { path: wanted, attr, parent: parent.inode, top: own });
        }
        let target = unless_gone(asker.readlink(attr.inode).await)?.filter(|target| !target.starts_with(b"/"));
        wanted = layouts::follow(parent_of(&wanted), &text::of_name(&target.ok_or_else(absent)?));
    }
    Err(absent())
}

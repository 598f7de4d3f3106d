//! The snapshots that the asker can see, and the walk through one of them.
//!
//! These are the snapshots of open directories, and those of directories above the top, which its
//! `.snap` shows. Rows have the paths that the files would have in the live tree.

use std::hash::Hash;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use pando_types::{Attr, FileName, InodeId, Timestamp};

use super::{KeyedRow, RowPages, Tables, one_page, seconds, string};
use crate::connection::unless_gone;
use crate::error::{Result, failed};
use crate::files::{self, FilePages};
use crate::text;

struct VisibleSnapshot {
    directory: InodeId,
    directory_path: Arc<str>,
    name: FileName,
    created: Timestamp,
}

impl KeyedRow for VisibleSnapshot {
    fn key(&self) -> impl Hash {
        (self.directory, &self.name)
    }
}

impl VisibleSnapshot {
    fn name(&self) -> String {
        text::of_name(self.name.as_bytes())
    }

    fn path(&self) -> String {
        text::join(&self.directory_path, &format!(".snap/{}", self.name()))
    }
}

async fn list(tables: &Tables) -> Result<Vec<VisibleSnapshot>> {
    let asker = tables.asker().await?;
    let tree = tables.tree().await?;
    let mut visible = Vec::new();
    for named in asker.snapshots().await? {
        let directory = named.snapshot.directory;
        let Some(open) = tree.open(directory) else { continue };
        visible.push(VisibleSnapshot {
            directory,
            directory_path: open.path.clone(),
            name: named.name,
            created: named.created,
        });
    }
    let Some(top) = tree.directories.first().filter(|top| top.is_open && top.attr.inode != asker.root()) else {
        return Ok(visible);
    };
    let directory = top.attr.inode;
    for (name, created) in asker.snapshots_in(directory).await? {
        if !visible.iter().any(|own| own.directory == directory && own.name == name) {
            visible.push(VisibleSnapshot { directory, directory_path: top.path.clone(), name, created });
        }
    }
    Ok(visible)
}

pub(super) async fn read(tables: &Tables) -> Result<RowPages> {
    Ok(one_page(list(tables).await?, |snapshot, column| match column {
        "name" => string(&snapshot.name()),
        "directory" => string(&snapshot.directory_path),
        "path" => string(&snapshot.path()),
        _ => seconds(snapshot.created),
    }))
}

/// The top of a snapshot, and everything below it. Empty if the asker may not enter it.
pub(super) async fn walk(tables: &Tables, wanted: &str) -> Result<(Option<(Arc<str>, Attr)>, FilePages)> {
    let mut found = list(tables).await?;
    found.retain(|snapshot| snapshot.name() == wanted || snapshot.path() == wanted);
    let absent = || failed(format!("there is no snapshot '{wanted}'; SELECT path FROM snapshots lists them"));
    let snapshot = match found.as_slice() {
        [] => return Err(absent()),
        [one] => one,
        [first, ..] => {
            let example = first.path();
            return Err(failed(format!(
                "several directories have a snapshot '{wanted}'; give its path, like {example}"
            )));
        }
    };
    let asker = tables.asker().await?;
    let entered = unless_gone(asker.enter_snapshot(snapshot.directory, &snapshot.name).await)?;
    let Some(top) = entered.ok_or_else(absent)? else { return Ok((None, stream::empty().boxed())) };
    let pages = files::walk(asker, top.inode, snapshot.directory_path.clone());
    Ok((Some((snapshot.directory_path.clone(), top)), pages))
}

//! `usage` and `usage_at`: sums, kept apart only by the columns that the statement uses.
//!
//! They are added up in a hash table, so that SQLite never sorts a row for each file.

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::TryStreamExt;
use pando_types::request::{InodeSum, SumKey};
use pando_types::{Attr, FileKind};
use rusqlite::types::Value;

use super::{RowPages, TableRequest, Tables, count, kind_name, one_page, snapshots, string};
use crate::error::Result;
use crate::files::{self, FilePages, FileQuery};
use crate::job::TopDirectory;
use crate::text;

/// Inodes, their sizes, and the space that they use.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UsageSum {
    pub inodes: u64,
    pub size: u64,
    pub bytes: u64,
}

impl UsageSum {
    pub fn of(attr: &Attr) -> UsageSum {
        let size = if attr.kind == FileKind::Directory { 0 } else { attr.size };
        UsageSum { inodes: 1, size, bytes: attr.allocated }
    }

    pub fn add(&mut self, more: UsageSum) {
        self.inodes += more.inodes;
        self.size = self.size.saturating_add(more.size);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

#[derive(PartialEq, Eq, Hash)]
struct UsageKey {
    directory: Option<Arc<str>>,
    uid: u32,
    gid: u32,
    kind: FileKind,
    extension: String,
}

struct UsageSums {
    by_directory: bool,
    by_extension: bool,
    sums: HashMap<UsageKey, UsageSum>,
}

impl UsageSums {
    fn add(&mut self, directory: &Arc<str>, (uid, gid, kind): (u32, u32, FileKind), name: &[u8], sum: UsageSum) {
        let extension = if self.by_extension { text::extension(name) } else { String::new() };
        let key = UsageKey { directory: self.by_directory.then(|| directory.clone()), uid, gid, kind, extension };
        self.sums.entry(key).or_default().add(sum);
    }

    fn add_inode(&mut self, directory: &Arc<str>, attr: &Attr, name: &[u8]) {
        self.add(directory, (attr.uid, attr.gid, attr.kind), name, UsageSum::of(attr));
    }

    async fn add_pages(&mut self, mut pages: FilePages) -> Result<()> {
        while let Some(page) = pages.try_next().await? {
            for row in page.iter().filter(|row| row.is_first) {
                match row.attr.kind {
                    FileKind::Directory => self.add_inode(&row.path().into(), &row.attr, b""),
                    _ => self.add_inode(&row.directory, &row.attr, row.name.as_bytes()),
                }
            }
        }
        Ok(())
    }
}

pub(super) async fn read(tables: &Tables, request: &TableRequest, is_snapshot: bool) -> Result<RowPages> {
    let (by_directory, by_extension) = (request.uses(&["directory"]), request.uses(&["extension"]));
    let mut usage = UsageSums { by_directory, by_extension, sums: HashMap::new() };
    if is_snapshot {
        let (top, pages) = snapshots::walk(tables, &request.argument).await?;
        top.iter().for_each(|(path, attr)| usage.add_inode(path, attr, b""));
        usage.add_pages(pages).await?;
    } else {
        let sums = if by_extension { None } else { server_sums(tables).await? };
        let tree = tables.tree().await?;
        tree.directories.iter().for_each(|directory| usage.add_inode(&directory.path, &directory.attr, b""));
        match sums {
            Some(sums) => sums.into_iter().for_each(|(at, key, sum)| {
                usage.add(&tree.directories[at].path, (key.uid, key.gid, key.kind), b"", sum);
            }),
            None => usage.add_pages(files::scan(tables.asker().await?, tree, FileQuery::ALL)).await?,
        }
    }
    let owners = tables.owners.clone();
    Ok(one_page(usage.sums.into_iter().collect(), move |(key, sum): &(UsageKey, UsageSum), column| match column {
        "directory" => key.directory.as_deref().map_or(Value::Null, string),
        "owner" => owners.of(key.uid),
        "uid" => count(key.uid),
        "gid" => count(key.gid),
        "kind" => string(kind_name(key.kind)),
        "extension" => string(&key.extension),
        "inodes" => count(sum.inodes),
        "size" => count(sum.size),
        _ => count(sum.bytes),
    }))
}

/// The servers' sums of everything but directories, each with its directory's position in the tree.
///
/// The servers count a file in the directory of its first name, which may be out of the asker's
/// sight while another name is not. So the sums are only given to root for the whole tree.
pub(super) async fn server_sums(tables: &Tables) -> Result<Option<Vec<(usize, SumKey, UsageSum)>>> {
    let asker = tables.asker().await?;
    let TopDirectory { start, path } = &tables.scope()?.top;
    let is_whole = start.is_none_or(|start| start == asker.root()) && path.as_os_str().is_empty();
    if !is_whole {
        return Ok(None);
    }
    let Some(pages) = asker.sums() else { return Ok(None) };
    let add = |mut sums: HashMap<SumKey, UsageSum>, page: Vec<InodeSum>| {
        for InodeSum { key, inodes, size, allocated } in page {
            if key.kind != FileKind::Directory {
                sums.entry(key).or_default().add(UsageSum { inodes, size, bytes: allocated });
            }
        }
        std::future::ready(Ok(sums))
    };
    let sums = pages.err_into().try_fold(HashMap::new(), add);
    let (tree, sums) = futures::try_join!(tables.tree(), sums)?;
    Ok(Some(sums.into_iter().filter_map(|(key, sum)| Some((tree.position(key.directory)?, key, sum))).collect()))
}

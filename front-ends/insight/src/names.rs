//! Reads the names of some directories by listing them, in the form that a scan gives.
//!
//! A scan costs what the cluster holds, and a listing what the directory holds. But a listing takes
//! requests of its own, so a large share of the cluster is cheaper to scan.

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use pando_client::user_view::UserView;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{DirectoryEntry, NameRow, ScanFilter};
use pando_types::{FileKind, FileName, InodeId};

use crate::connection::unless_gone;
use crate::error::Result;
use crate::limits::REQUESTS_MAX;

pub(crate) type NamePages = BoxStream<'static, Result<Vec<NameRow>>>;

/// One page of a directory.
pub(crate) struct ListedNames {
    /// Those of the wanted kind, without their inodes.
    pub rows: Vec<NameRow>,
    /// The names of any kind.
    pub passed: u64,
}

/// Pages of the subdirectories of some directories, or of their other names.
pub(crate) fn list(
    asker: &UserView,
    directories: Vec<InodeId>,
    wants_directories: bool,
) -> BoxStream<'static, Result<ListedNames>> {
    let asker = asker.clone();
    let pages_of = move |parent| {
        let asker = asker.clone();
        stream::try_unfold(Some(None), move |next| list_page(asker.clone(), parent, next, wants_directories)).boxed()
    };
    stream::iter(directories).map(pages_of).flatten_unordered(REQUESTS_MAX).boxed()
}

/// The name after which a listing goes on. `None` at its end.
type NextPage = Option<Option<FileName>>;

async fn list_page(
    asker: UserView,
    parent: InodeId,
    next: NextPage,
    wants_directories: bool,
) -> Result<Option<(ListedNames, NextPage)>> {
    let Some(after) = next else { return Ok(None) };
    let Some(page) = unless_gone(asker.page(parent, after, false, DIR_ENTRIES_PER_PAGE_MAX).await)? else {
        return Ok(None);
    };
    let next = page.entries.last().filter(|_| !page.end).map(|entry| Some(entry.name.clone()));
    let passed = page.entries.len() as u64;
    let wanted = page.entries.into_iter().filter(|entry| (entry.kind == FileKind::Directory) == wants_directories);
    let rows = wanted.map(|DirectoryEntry { name, inode, .. }| NameRow { parent, name, inode, found: None }).collect();
    Ok(Some((ListedNames { rows, passed }, next)))
}

/// The names of some directories that pass the filter, with their inodes.
pub(crate) fn read(
    asker: &UserView,
    directories: Vec<InodeId>,
    filter: ScanFilter,
    notes: bool,
    storage: bool,
) -> NamePages {
    let pages = list(asker, directories, filter.directories).ready_chunks(REQUESTS_MAX);
    let asker = asker.clone();
    let complete = move |pages: Vec<Result<ListedNames>>| {
        let asker = asker.clone();
        let filter = filter.clone();
        async move {
            let pages: Vec<ListedNames> = pages.into_iter().collect::<Result<_>>()?;
            let rows = pages.into_iter().flat_map(|page| page.rows).collect();
            Ok(asker.complete_names(rows, filter, notes, storage).await?)
        }
    };
    pages.then(complete).try_filter(|rows| std::future::ready(!rows.is_empty())).boxed()
}

//! The files that the asker can see, from a scan of all shards or from listings.
//!
//! Invariants: a description or checksum is kept only if the asker may read the file. If first
//! names are wanted, exactly one name of each inode in the tree is the first.

mod links;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt, TryStreamExt};
use pando_client::user_view::{FoundInode, UserView};
use pando_types::acl::READ;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::note::Note;
use pando_types::request::{DirectoryEntry, NameRow, NamedInode, ScanFilter};
use pando_types::{Attr, FileKind, FileName, InodeId};

use crate::connection::unless_gone;
use crate::error::Result;
use crate::formats::FileDescription;
use crate::limits::REQUESTS_MAX;
use crate::names::{self, NamePages};
use crate::tree::{DirectoryTree, LIST};
use crate::{layouts, text};

/// One name. Only the walk of a tree gives directories.
pub(crate) struct FileRow {
    pub parent: InodeId,
    pub directory: Arc<str>,
    pub name: FileName,
    pub attr: Attr,
    pub is_first: bool,
    pub may_have_acl: bool,
    pub storage: u64,
    pub description: Option<Box<FileDescription>>,
}

impl FileRow {
    /// A row that has only what a listing gives.
    pub fn plain(parent: InodeId, directory: Arc<str>, name: FileName, attr: Attr) -> FileRow {
        FileRow { parent, directory, name, attr, is_first: true, may_have_acl: true, storage: 0, description: None }
    }

    pub fn has_links(&self) -> bool {
        self.attr.nlink > 1 && self.attr.kind != FileKind::Directory
    }

    pub fn path(&self) -> String {
        text::join(&self.directory, &text::of_name(self.name.as_bytes()))
    }
}

pub(crate) type FilePages = BoxStream<'static, Result<Vec<FileRow>>>;

/// Which files are wanted, and what of them.
#[derive(Clone)]
pub(crate) struct FileQuery {
    pub filter: ScanFilter,
    pub notes: bool,
    pub storage: bool,
    /// Otherwise `is_first` means nothing.
    pub first_names: bool,
}

impl FileQuery {
    pub const ALL: FileQuery = FileQuery { filter: ScanFilter::FILES, notes: false, storage: false, first_names: true };
}

/// The files of a tree.
pub(crate) fn scan(asker: &UserView, tree: &Arc<DirectoryTree>, query: FileQuery) -> FilePages {
    let asker = asker.clone();
    let tree = tree.clone();
    let FileQuery { filter, notes, storage, first_names } = query;
    let read = move || {
        let open = tree.clone();
        let filter = filter.clone();
        let names = match tree.is_small {
            true => names::read(&asker, tree.open_inodes(0), filter, notes, storage),
            false => asker.scan(filter, notes, storage, move |parent| open.open(parent).is_some()).err_into().boxed(),
        };
        convert(&asker, &tree, names)
    };
    if first_names { links::choose_first_names(read) } else { read() }
}

/// The files of one open directory of a tree.
pub(crate) fn list(asker: &UserView, tree: &Arc<DirectoryTree>, directory: InodeId, query: FileQuery) -> FilePages {
    let names = names::read(asker, vec![directory], query.filter.clone(), query.notes, query.storage);
    let pages = convert(asker, tree, names);
    if !query.first_names {
        return pages;
    }
    // Only the whole tree shows which name of a file with links is the first.
    let has_links = Arc::new(AtomicBool::new(false));
    let asker = asker.clone();
    let tree = tree.clone();
    let needs_tree = has_links.clone();
    let plain = retain(pages, move |row| {
        has_links.fetch_or(row.has_links(), Ordering::Relaxed);
        !row.has_links()
    });
    let linked = async move {
        let pages =
            if needs_tree.load(Ordering::Relaxed) { scan(&asker, &tree, query) } else { stream::empty().boxed() };
        retain(pages, move |row| row.parent == directory && row.has_links())
    };
    plain.chain(stream::once(linked).flatten()).boxed()
}

/// One file of an open directory of a tree, with its description.
pub(crate) async fn find(asker: &UserView, tree: &DirectoryTree, path: &str) -> Result<Option<FileRow>> {
    let Some(parent) = tree.open_at(layouts::parent_of(path)).map(|directory| directory.attr.inode) else {
        return Ok(None);
    };
    let Ok(name) = FileName::new(&text::to_name(layouts::name_of(path))) else { return Ok(None) };
    let Some(found) = asker.lookup::<NamedInode>(parent, &name, false).await? else { return Ok(None) };
    let row = NameRow { parent, name, inode: found.attr.inode, found: None };
    Ok(to_files(asker, tree, asker.complete_names(vec![row], ScanFilter::FILES, true, false).await?).await?.pop())
}

pub(crate) fn retain(pages: FilePages, keeps: impl Fn(&FileRow) -> bool + Send + 'static) -> FilePages {
    let filter = move |mut rows: Vec<FileRow>| {
        rows.retain(&keeps);
        rows
    };
    pages.map_ok(filter).boxed()
}

fn convert(asker: &UserView, tree: &Arc<DirectoryTree>, names: NamePages) -> FilePages {
    let asker = asker.clone();
    let tree = tree.clone();
    let convert = move |rows| {
        let (asker, tree) = (asker.clone(), tree.clone());
        async move { to_files(&asker, &tree, rows).await }
    };
    names.and_then(convert).boxed()
}

async fn to_files(asker: &UserView, tree: &DirectoryTree, rows: Vec<NameRow>) -> Result<Vec<FileRow>> {
    let (mut files, mut last) = (Vec::with_capacity(rows.len()), (InodeId(0), None));
    for NameRow { parent, name, found, .. } in rows {
        last = if last.0 == parent { last } else { (parent, tree.open(parent)) };
        let (Some(directory), Some(found)) = (last.1, found) else { continue };
        let description = match found.note.as_deref() {
            Some(Note::Contents { text, .. })
                if asker.may(FoundInode { attr: &found.attr, is_plain: !found.has_acl }, READ).await? =>
            {
                serde_json::from_str(text).ok()
            }
            _ => None,
        };
        let (directory, may_have_acl, storage) = (directory.path.clone(), found.has_acl, found.storage);
        files.push(FileRow {
            parent,
            directory,
            name,
            attr: found.attr,
            is_first: found.is_first_name,
            may_have_acl,
            storage,
            description,
        });
    }
    Ok(files)
}

/// The part of a directory that is still to be listed.
struct Listing {
    inode: InodeId,
    path: Arc<str>,
    after: Option<FileName>,
}

type ListedPage = (Vec<FileRow>, Vec<Listing>);

/// Everything below an open directory of a snapshot.
pub(crate) fn walk(asker: &UserView, inode: InodeId, path: Arc<str>) -> FilePages {
    let asker = asker.clone();
    links::choose_first_names(move || walk_once(&asker, inode, path.clone()))
}

fn walk_once(asker: &UserView, inode: InodeId, path: Arc<str>) -> FilePages {
    let running = FuturesUnordered::<BoxFuture<'static, Result<ListedPage>>>::new();
    let start = (asker.clone(), vec![Listing { inode, path, after: None }], running);
    let pages = stream::try_unfold(start, move |(asker, mut waiting, mut running)| async move {
        while running.len() < REQUESTS_MAX
            && let Some(listing) = waiting.pop()
        {
            running.push(list_page(asker.clone(), listing).boxed());
        }
        let Some((rows, more)) = running.try_next().await? else { return Ok(None) };
        waiting.extend(more);
        Ok(Some((rows, (asker, waiting, running))))
    });
    pages.boxed()
}

async fn list_page(asker: UserView, listing: Listing) -> Result<ListedPage> {
    // An answer from a snapshot is exact, so it fails if the snapshot is deleted meanwhile.
    let page = asker.page(listing.inode, listing.after, true, DIR_ENTRIES_PER_PAGE_MAX).await?;
    let after = page.entries.last().filter(|_| !page.end).map(|entry| entry.name.clone());
    let mut more =
        Vec::from_iter(after.map(|name| Listing { path: listing.path.clone(), after: Some(name), ..listing }));
    let (mut rows, mut lookups) = (Vec::new(), Vec::new());
    let row = |name, attr, may_have_acl| FileRow {
        may_have_acl,
        ..FileRow::plain(listing.inode, listing.path.clone(), name, attr)
    };
    for DirectoryEntry { name, inode, attr, is_plain, .. } in page.entries {
        match attr {
            Some(attr) => rows.push(row(name, attr, !is_plain)),
            None => {
                let asker = asker.clone();
                lookups.push(async move { unless_gone(asker.getattr(inode).await).map(|attr| (name, attr)) }.boxed());
            }
        }
    }
    let found: Vec<_> = stream::iter(lookups).buffer_unordered(REQUESTS_MAX).boxed().try_collect().await?;
    rows.extend(found.into_iter().filter_map(|(name, attr)| Some(row(name, attr?, true))));
    for row in &mut rows {
        if row.attr.kind == FileKind::Directory
            && asker.may(FoundInode { attr: &row.attr, is_plain: !row.may_have_acl }, LIST).await?
        {
            more.push(Listing { inode: row.attr.inode, path: row.path().into(), after: None });
        }
        row.attr.inode = asker.live_inode(row.attr.inode);
    }
    mark_as_in_live_tree(&asker, &mut rows).await?;
    Ok((rows, more))
}

/// A file with links counts in a snapshot where it counts now, so that no change shows as growth.
async fn mark_as_in_live_tree(asker: &UserView, rows: &mut [FileRow]) -> Result<()> {
    let live = |row: &FileRow| NameRow {
        parent: asker.live_inode(row.parent),
        name: row.name.clone(),
        inode: row.attr.inode,
        found: None,
    };
    let linked = rows.iter().filter(|row| row.has_links()).map(live).collect();
    let mut found = asker.complete_names(linked, ScanFilter::FILES, false, false).await?;
    found.retain(|row| row.found.as_ref().is_some_and(|found| found.is_first_name));
    let first: HashSet<FileName> = found.into_iter().map(|row| row.name).collect();
    for row in rows.iter_mut().filter(|row| row.has_links()) {
        row.is_first = first.contains(&row.name);
    }
    Ok(())
}

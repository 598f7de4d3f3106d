//! The files that the asker can see, from a scan of all shards or from listings.
//!
//! Invariants: a description or checksum is kept only if the asker may read the file. Of the names
//! of an inode in one stream, exactly one is the first.

use std::collections::HashSet;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt, TryStreamExt};
use pando_client::user_view::{FoundInode, UserView};
use pando_types::acl::READ;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::note::Note;
use pando_types::request::{DirectoryEntry, NameRow, ScanFilter};
use pando_types::{Attr, FileKind, FileName, InodeId};

use crate::connection::unless_gone;
use crate::error::Result;
use crate::formats::FileDescription;
use crate::limits::REQUESTS_MAX;
use crate::text;
use crate::tree::{DirectoryTree, LIST};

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
    pub fn path(&self) -> String {
        text::join(&self.directory, &text::of_name(self.name.as_bytes()))
    }
}

pub(crate) type FilePages = BoxStream<'static, Result<Vec<FileRow>>>;

pub(crate) fn scan(
    asker: &UserView,
    tree: &Arc<DirectoryTree>,
    filter: ScanFilter,
    notes: bool,
    storage: bool,
) -> FilePages {
    let (asker, tree, open) = (asker.clone(), tree.clone(), tree.clone());
    let pages = asker.scan(filter, notes, storage, move |parent| open.open(parent).is_some()).err_into();
    let convert = move |rows| {
        let (asker, tree) = (asker.clone(), tree.clone());
        async move { to_files(&asker, &tree, rows).await }
    };
    mark_first_names(pages.and_then(convert).boxed())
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
            is_first: true,
            may_have_acl,
            storage,
            description,
        });
    }
    Ok(files)
}

/// The name that the servers count as the first may be one that the asker cannot see.
fn mark_first_names(pages: FilePages) -> FilePages {
    let mut seen = HashSet::new();
    let mark = move |mut rows: Vec<FileRow>| {
        for row in rows.iter_mut().filter(|row| row.attr.nlink > 1 && row.attr.kind != FileKind::Directory) {
            row.is_first = seen.insert(row.attr.inode);
        }
        rows
    };
    pages.map_ok(mark).boxed()
}

/// The part of a directory that is still to be listed.
struct Listing {
    inode: InodeId,
    path: Arc<str>,
    after: Option<FileName>,
}

type ListedPage = (Vec<FileRow>, Vec<Listing>);

/// Lists an open directory. With `is_deep`, also the open ones below it.
pub(crate) fn walk(asker: &UserView, inode: InodeId, path: Arc<str>, is_deep: bool) -> FilePages {
    let running = FuturesUnordered::<BoxFuture<'static, Result<ListedPage>>>::new();
    let start = (asker.clone(), vec![Listing { inode, path, after: None }], running);
    let pages = stream::try_unfold(start, move |(asker, mut waiting, mut running)| async move {
        while running.len() < REQUESTS_MAX
            && let Some(listing) = waiting.pop()
        {
            running.push(list_page(asker.clone(), listing, is_deep).boxed());
        }
        let Some((rows, more)) = running.try_next().await? else { return Ok(None) };
        waiting.extend(more);
        Ok(Some((rows, (asker, waiting, running))))
    });
    mark_first_names(pages.boxed())
}

async fn list_page(asker: UserView, listing: Listing, is_deep: bool) -> Result<ListedPage> {
    let page = asker.page(listing.inode, listing.after, true, DIR_ENTRIES_PER_PAGE_MAX).await;
    // An answer from a snapshot is exact, so it fails if the snapshot is deleted meanwhile.
    let Some(page) = (if is_deep { Some(page?) } else { unless_gone(page)? }) else { return Ok(Default::default()) };
    let after = page.entries.last().filter(|_| !page.end).map(|entry| entry.name.clone());
    let mut more =
        Vec::from_iter(after.map(|name| Listing { path: listing.path.clone(), after: Some(name), ..listing }));
    let (mut rows, mut lookups) = (Vec::new(), Vec::new());
    let row = |name, attr, may_have_acl| {
        let directory = listing.path.clone();
        FileRow {
            parent: listing.inode,
            directory,
            name,
            attr,
            is_first: true,
            may_have_acl,
            storage: 0,
            description: None,
        }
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
        if is_deep
            && row.attr.kind == FileKind::Directory
            && asker.may(FoundInode { attr: &row.attr, is_plain: !row.may_have_acl }, LIST).await?
        {
            more.push(Listing { inode: row.attr.inode, path: row.path().into(), after: None });
        }
        row.attr.inode = asker.live_inode(row.attr.inode);
    }
    Ok((rows, more))
}

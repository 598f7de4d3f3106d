//! Open directories: maps the kernel's offsets to a cursor by name, which survives changes.
//!
//! Offsets count the entries of one listing: 1 is after `.`, 2 after `..`, 3 after the first name.
//! Each page begins after the last name of the previous page, so a name that exists during the
//! whole listing appears exactly once. A `seekdir` within the current page or the first names is
//! exact: if other names follow now, they get unused offsets. Elsewhere, entries are read and
//! counted again from the nearest mark. Offset 0 (`rewinddir`) starts a new listing.
//!
//! Invariants:
//! - A handle holds at most one page, [`FIRST_NAMES_MAX`] names and [`MARKS_MAX`] marks, and one
//!   more page after a take-over.
//! - Listed attributes are never older than the request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use pando_client::Client;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{DirectoryEntry, DirectoryPage};
use pando_types::{Attr, FileKind, FileName, FsError, InodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

/// The most page beginnings that a handle remembers: enough for a million names. At the limit,
/// every second mark is dropped.
const MARKS_MAX: usize = 1024;
/// The names that a handle keeps for `seekdir`. They usually take half a MiB.
const FIRST_NAMES_MAX: usize = 8192;
/// The size of the first page with attributes. It fills the 32 KiB that glibc reads at once.
const PLUS_ENTRIES_FIRST: usize = 192;
/// Offset of the first name.
const DOTS: u64 = 2;

/// One entry of a directory listing.
pub struct ListedEntry<'a> {
    pub inode: InodeId,
    pub kind: FileKind,
    pub name: &'a [u8],
    /// The offset of the next entry.
    pub next: u64,
    /// Set in a listing with attributes, except for `.` and `..`.
    pub attr: Option<&'a Attr>,
    /// The inode is known to have no extended attributes.
    pub has_no_xattrs: bool,
}

/// Fetches the pages of a directory. See [`Client::readdir`].
pub(crate) trait PageSource: Sync {
    fn page(
        &self,
        directory: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> impl Future<Output = Result<DirectoryPage, FsError>> + Send;
}

impl PageSource for Client {
    async fn page(
        &self,
        directory: InodeId,
        after: Option<FileName>,
        plus: bool,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        self.readdir(directory, after, plus, limit).await
    }
}

/// The open directories, by handle.
pub(crate) struct OpenDirectories {
    open: DashMap<u64, Arc<Mutex<OpenDirectory>>>,
    next: AtomicU64,
    state: MountState,
}

/// The kernel may continue a listing at any name of the last reply, so all of them are saved.
#[derive(Serialize, Deserialize)]
struct SavedListing {
    handle: u64,
    inode: InodeId,
    begin: Mark,
    names: Vec<FileName>,
}

impl Saved for SavedListing {
    const KIND: StateKind = StateKind::DirectoryHandle;
}

impl OpenDirectories {
    pub(crate) fn new(state: MountState) -> OpenDirectories {
        OpenDirectories { open: DashMap::new(), next: AtomicU64::new(state.first_number() + 1), state }
    }

    /// Takes the open directories of a predecessor.
    pub(crate) fn inherit(&self) -> Result<(), FsError> {
        for (SavedListing { handle, inode, begin, names }, record) in self.state.inherit()? {
            let mut directory =
                OpenDirectory { handle, state: self.state.clone(), record, ..OpenDirectory::new(inode) };
            directory.remember(&begin);
            directory
                .marks
                .extend((begin.index + 1..).zip(names).map(|(index, name)| Mark { index, after: Some(name) }));
            self.open.insert(handle, Arc::new(Mutex::new(directory)));
        }
        Ok(())
    }

    /// Opens a directory and returns its handle.
    pub(crate) fn open(&self, inode: InodeId) -> u64 {
        let handle = self.next.fetch_add(1, Ordering::Relaxed);
        let mut directory = OpenDirectory { handle, state: self.state.clone(), ..OpenDirectory::new(inode) };
        directory.save(0, 0);
        self.open.insert(handle, Arc::new(Mutex::new(directory)));
        handle
    }

    pub(crate) fn find(&self, handle: u64) -> Option<Arc<Mutex<OpenDirectory>>> {
        self.open.get(&handle).map(|l| l.clone())
    }

    pub(crate) fn close(&self, handle: u64) {
        self.open.remove(&handle);
    }
}

/// The state of one open directory.
pub(crate) struct OpenDirectory {
    pub(crate) inode: InodeId,
    page: Page,
    /// The name after which each index from 1 on continues.
    first_names: Vec<Option<FileName>>,
    /// The highest index that the kernel has got.
    last_index: u64,
    marks: Vec<Mark>,
    plus_entries: usize,
    handle: u64,
    state: MountState,
    record: StateRecord,
}

/// Consecutive entries.
#[derive(Default)]
struct Page {
    begin: Mark,
    entries: Vec<DirectoryEntry>,
    /// No names follow.
    end: bool,
    /// Fetched by this request, with attributes.
    fresh_plus: bool,
}

/// The entry with number `index` is the first one after the name `after`.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Mark {
    index: u64,
    after: Option<FileName>,
}

impl Page {
    fn end_index(&self) -> u64 {
        self.begin.index + self.entries.len() as u64
    }

    fn contains(&self, index: u64) -> bool {
        (self.begin.index..self.end_index()).contains(&index)
    }

    /// The mark of an entry in this page, or of the first entry after it.
    fn mark(&self, index: u64) -> Option<Mark> {
        let at = index.checked_sub(self.begin.index)? as usize;
        match at {
            0 => Some(self.begin.clone()),
            _ => self.entries.get(at - 1).map(|e| Mark { index, after: Some(e.name.clone()) }),
        }
    }
}

impl OpenDirectory {
    fn new(inode: InodeId) -> OpenDirectory {
        OpenDirectory {
            inode,
            page: Page::default(),
            first_names: Vec::new(),
            last_index: 0,
            marks: vec![Mark::default()],
            plus_entries: PLUS_ENTRIES_FIRST,
            handle: 0,
            state: MountState::default(),
            record: StateRecord::default(),
        }
    }

    /// Saves that a reply has `count` entries of the page, from `index` on.
    fn save(&mut self, index: u64, count: usize) {
        let Some(begin) = self.page.mark(index) else { return };
        let entries = self.page.entries.iter().skip((index - self.page.begin.index) as usize).take(count);
        let names = entries.map(|entry| entry.name.clone());
        self.state.save(&mut self.record, || SavedListing {
            handle: self.handle,
            inode: self.inode,
            begin,
            names: names.collect(),
        });
    }

    /// Passes at most one page of entries from `offset` on to `emit`, which returns true when it is
    /// full. `dots` are the inodes of `.` and `..`.
    pub(crate) async fn read(
        &mut self,
        source: &impl PageSource,
        offset: u64,
        plus: bool,
        dots: [InodeId; 2],
        emit: &mut (impl FnMut(ListedEntry<'_>) -> bool + Send),
    ) -> Result<(), FsError> {
        if self.read_dots(offset, dots, emit) {
            return Ok(());
        }
        let index = offset.max(DOTS) - DOTS;
        let result = self.seek(source, index, plus).await;
        if let Ok(index) = result {
            self.emit_page(index, plus, emit);
        }
        self.page.fresh_plus = false;
        // If a dot was emitted, this request succeeds, and the next request reports the error.
        if offset < DOTS { Ok(()) } else { result.map(drop) }
    }

    /// Like [`OpenDirectory::read`], but without the names. Returns whether `emit` is full.
    pub(crate) fn read_dots(
        &mut self,
        offset: u64,
        dots: [InodeId; 2],
        emit: &mut impl FnMut(ListedEntry<'_>) -> bool,
    ) -> bool {
        if offset == 0 {
            self.page = Page::default();
            self.first_names.clear();
            self.last_index = 0;
            self.marks.truncate(1);
        }
        [(0, &b"."[..]), (1, b"..")].into_iter().any(|(at, name)| {
            let (kind, inode) = (FileKind::Directory, dots[at as usize]);
            offset <= at && emit(ListedEntry { inode, kind, name, next: at + 1, attr: None, has_no_xattrs: false })
        })
    }

    fn emit_page(&mut self, index: u64, plus: bool, emit: &mut impl FnMut(ListedEntry<'_>) -> bool) {
        let skip = index.saturating_sub(self.page.begin.index) as usize;
        let mut count = 0;
        for (at, entry) in self.page.entries.iter().enumerate().skip(skip) {
            let next = self.page.begin.index + at as u64 + 1 + DOTS;
            let (inode, kind, name) = (entry.inode, entry.kind, entry.name.as_bytes());
            if emit(ListedEntry { inode, kind, name, next, attr: entry.attr.as_ref(), has_no_xattrs: entry.is_plain }) {
                if plus {
                    self.plus_entries = (at - skip) + (at - skip) / 8 + 8;
                }
                break;
            }
            count += 1;
        }
        (index + 1..=index + count as u64).for_each(|index| self.note_index(index));
        self.save(index, count);
        for entry in &mut self.page.entries {
            entry.attr = None;
        }
    }

    /// Records that the kernel may come back with an index of the current page.
    fn note_index(&mut self, index: u64) {
        self.last_index = self.last_index.max(index);
        if self.first_names.len() < FIRST_NAMES_MAX && self.first_names.len() as u64 + 1 == index {
            self.first_names.push(self.page.mark(index).expect("the page has the index").after);
        }
    }

    /// Gives the current page unused indices, if its own stand for other names. Returns its first.
    fn renumber_changed_page(&mut self) -> u64 {
        let known = self.first_names.iter().skip(self.page.begin.index as usize);
        if known.zip(&self.page.entries).any(|(name, entry)| name.as_ref() != Some(&entry.name)) {
            self.page.begin.index = self.last_index + 1;
            self.note_index(self.page.begin.index);
            self.remember(&self.page.begin.clone());
        }
        self.page.begin.index
    }

    /// Fetches pages until the current page contains the entry `index` or is the last page. Returns
    /// the index that the entry has then.
    async fn seek(&mut self, source: &impl PageSource, index: u64, plus: bool) -> Result<u64, FsError> {
        let is_usable = |page: &Page| {
            let at_end = page.end && index >= page.end_index() && page.begin.index <= index;
            at_end || (page.contains(index) && (page.fresh_plus || !plus))
        };
        if is_usable(&self.page) && index <= self.page.end_index() {
            return Ok(index);
        }
        let mut from = match self.page.mark(index) {
            Some(mark) => mark,
            None => self.nearest_mark(index),
        };
        loop {
            let is_exact = from.index == index;
            self.fetch(source, from, plus && is_exact).await?;
            if is_exact {
                return Ok(self.renumber_changed_page());
            }
            if is_usable(&self.page) {
                return Ok(index);
            }
            let next_index = if self.page.contains(index) { index } else { self.page.end_index() };
            from = self.page.mark(next_index).unwrap_or_default();
        }
    }

    async fn fetch(&mut self, source: &impl PageSource, from: Mark, plus: bool) -> Result<(), FsError> {
        let limit = if plus { self.plus_entries } else { DIR_ENTRIES_PER_PAGE_MAX };
        let limit = limit.clamp(8, DIR_ENTRIES_PER_PAGE_MAX) as u32;
        let page = source.page(self.inode, from.after.clone(), plus, limit).await?;
        if plus && page.entries.iter().any(|e| e.attr.is_none()) {
            return Err(FsError::bug("a directory page lacks the attributes that were asked for"));
        }
        let end = page.end || page.entries.is_empty();
        self.remember(&from);
        self.page = Page { begin: from, entries: page.entries, end, fresh_plus: plus };
        Ok(())
    }

    fn remember(&mut self, mark: &Mark) {
        if self.marks.last().is_some_and(|last| last.index >= mark.index) {
            return;
        }
        if self.marks.len() >= MARKS_MAX {
            let mut keep = false;
            self.marks.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.marks.push(mark.clone());
    }

    fn nearest_mark(&self, index: u64) -> Mark {
        if let Some(name) = index.checked_sub(1).and_then(|before| self.first_names.get(before as usize)) {
            return Mark { index, after: name.clone() };
        }
        let at = self.marks.partition_point(|m| m.index <= index);
        at.checked_sub(1).and_then(|at| self.marks.get(at)).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "handles/handles_test.rs"]
mod tests;

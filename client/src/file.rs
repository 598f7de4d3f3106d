//! Open files: from the open to the last close.
//!
//! Not here: names (`client.rs`). Of the files below: `state.rs` is what one open file is, pure; `writer.rs` takes bytes and
//! uploads full blocks; `flush.rs`, `packer.rs` and `destager.rs` commit; `reader.rs`, `chunks.rs`, `prefetch.rs` and `local.rs` read; `segments.rs` and `staging.rs` know where segments are; `reclaim.rs` gives
//! memory back; `metrics.rs` tells what happens. Invariants: bytes are stored, then committed, then close and fsync return; every buffer is granted by the
//! budget; the state of an inode that is not open is dropped.

mod chunks;
mod content;
mod destager;
mod dirty;
mod flush;
pub(crate) mod handle;
mod local;
mod memory_wait;
mod metadata;
mod metrics;
mod open_file;
mod packer;
mod pending;
mod prefetch;
pub(crate) mod ranges;
mod reader;
mod reclaim;
mod sealed;
pub(crate) mod segments;
pub(crate) mod staging;
mod state;
mod table;
mod writer;

#[cfg(test)]
#[path = "file/testing_test.rs"]
pub(crate) mod testing;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_segments::Store;
use pando_types::command::AttrChange;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::{Attr, Errno, FileKind, FsError, InodeId, SegmentId, SessionId};
use tokio::sync::{Semaphore, mpsc, watch};

use crate::cache::local::Cache;
use crate::cache::recent::Recent;
use crate::client::Usage;
use crate::clock::now;
use crate::file::chunks::Chunks;
use crate::file::destager::Destager;
use crate::file::handle::{Handle, HandleId, OpenMode, Opened};
pub(crate) use crate::file::metadata::{Committed, Metadata};
use crate::file::open_file::OpenFile;
use crate::file::packer::Packer;
pub(crate) use crate::file::pending::without_privileges;
use crate::file::reclaim::Orphans;
use crate::file::segments::Segments;
use crate::file::staging::{StagingArea, StagingDisk};
use crate::file::state::State;
use crate::file::table::{GivingUp, Left, Table};
use crate::memory::budget::Budget;
use crate::memory::host::Record;
use crate::memory::pressure::{Level, Signals};
use crate::meta::Opener;

/// Smallest budget: a full block each for a writer and a reader, and what they need to go on.
pub const BUFFER_BYTES_MIN: u64 = 64 << 20;
/// How long a file lives on whose name means another one: looking a name up and using what it means are two steps.
const REPLACED_TIME_MIN: Duration = Duration::from_secs(1);
/// Part of the budget that only reads in progress may use.
const READ_RESERVE: u64 = 8;
/// Part of the budget for look-ahead and recently written small files.
const CHUNK_SHARE: u64 = 3;
/// Segments of large files that are stored at the same time.
const UPLOADS_MAX: usize = 8;
/// Closed files that are committed a moment later, with others; a further one is committed at its close.
const CLOSED_MAX: u32 = 1024;
/// Files of which the version of the kernel's pages is remembered.
const KERNEL_VERSIONS_MAX: usize = 64 << 10;
/// Segments that wait to be deleted because they were never needed; others are left to the collector.
const UNUSED_MAX: usize = 1024;

/// Memory for buffers, and room on a local disk.
#[derive(Default)]
pub(crate) struct Buffers {
    /// Most bytes, when the host has enough.
    pub(crate) bytes: u64,
    /// Where samples of the host's memory are recorded.
    pub(crate) record: Option<Record>,
    /// Copies of files on a local disk.
    pub(crate) local: Option<Arc<Cache>>,
    /// Segments on a local disk, on their way to the store.
    pub(crate) staging: Option<StagingDisk>,
}

/// All open files of a client.
pub(crate) struct Files {
    metadata: Arc<dyn Metadata>,
    segments: Segments,
    budget: Arc<Budget>,
    /// Copies of files on a local disk.
    local: Option<Arc<Cache>>,
    /// How much the host's memory is pressed.
    pub(crate) pressure: watch::Sender<Level>,
    /// From what that followed.
    signals: Mutex<Signals>,
    table: Arc<Table>,
    handles: DashMap<HandleId, Arc<Handle>>,
    last_handle: AtomicU64,
    uploads: Arc<Semaphore>,
    /// Files may be committed after their close.
    async_close: bool,
    /// One permit for each closed file that is not committed yet.
    closed: Arc<Semaphore>,
    fetches: Arc<Semaphore>,
    packer: Arc<Packer>,
    destager: Arc<Destager>,
    chunks: Arc<Chunks>,
    /// The version of each file's pages that the kernel may still have.
    kernel_versions: Recent<InodeId, u64>,
    unused: mpsc::Sender<SegmentId>,
    orphans: Orphans,
    unsettled: Arc<AtomicUsize>,
    /// Since when nobody waits for what a session has staged.
    overdue: DashMap<SessionId, Instant>,
}

impl Files {
    /// No files yet. Needs a tokio runtime for its background tasks, which end with it.
    pub(crate) fn start(
        metadata: Arc<dyn Metadata>,
        store: Store,
        mut buffers: Buffers,
        async_close: bool,
    ) -> Arc<Files> {
        let buffer_bytes = buffers.bytes;
        let budget = Budget::new(buffer_bytes, buffer_bytes / READ_RESERVE);
        let (unused, unused_queue) = mpsc::channel(UNUSED_MAX);
        let staging = buffers.staging.take();
        let traffic = Arc::<metrics::Traffic>::default();
        let area = |disk| StagingArea::start(disk, store.clone(), traffic.clone(), metadata.clone(), &budget);
        let staging = staging.map(area);
        let segments = Segments::new(store, staging, traffic);
        let packer = Packer::new(metadata.clone(), segments.clone());
        let chunks = Chunks::new(budget.clone(), buffer_bytes / CHUNK_SHARE);
        let files = Arc::new(Files {
            destager: Destager::start(packer.clone(), chunks.clone(), budget.clone()),
            packer,
            metadata,
            segments,
            budget,
            local: buffers.local.clone(),
            pressure: watch::Sender::new(Level::Free),
            signals: Mutex::default(),
            table: Arc::default(),
            handles: DashMap::new(),
            last_handle: AtomicU64::new(0),
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX)),
            async_close,
            closed: Arc::new(Semaphore::new(CLOSED_MAX as usize)),
            fetches: Arc::new(Semaphore::new(prefetch::FETCHES_MAX)),
            chunks,
            kernel_versions: Recent::new(KERNEL_VERSIONS_MAX),
            unused,
            orphans: Orphans::default(),
            unsettled: Arc::default(),
            overdue: DashMap::new(),
        });
        reclaim::start(&files, unused_queue, buffers);
        files
    }

    /// Opens an inode.
    pub(crate) async fn open(&self, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        self.table.enter(inode).await;
        // From here on, also if the caller goes away, the open is taken back unless it succeeds.
        let entered = Entered { files: self, inode: Some(inode) };
        let file = match self.metadata.own(inode) {
            // Nobody else has changed it, and there may be no server yet that knows it. Where its bytes are is asked when it is read.
            Some(attr) => {
                check_kind(attr.kind)?;
                self.table.file(inode, || self.new_file(attr, false)).0
            }
            None => {
                let page = self.metadata.content(inode, 0).await?;
                check_kind(page.attr.kind)?;
                let (file, _) = self.table.file(inode, || self.new_file(page.attr.clone(), false));
                file.with(|state| state.take_page(0, &page));
                file
            }
        };
        if mode.truncate {
            self.empty(&file, mode.kill_privileges);
        }
        Ok(self.opened(entered, file, mode))
    }

    /// What others have committed of an open file by now is seen from here on.
    pub(crate) async fn refresh(&self, inode: InodeId) -> Result<(), FsError> {
        if let Some(file) = self.table.find(inode).filter(|_| self.metadata.own(inode).is_none()) {
            let page = self.metadata.content(inode, 0).await?;
            file.with(|state| state.take_page(0, &page));
        }
        Ok(())
    }

    /// Opens a file that was just made.
    pub(crate) async fn open_new(&self, attr: Attr, mode: OpenMode) -> Result<Opened, FsError> {
        check_kind(attr.kind)?;
        let inode = attr.inode;
        self.table.enter(inode).await;
        let entered = Entered { files: self, inode: Some(inode) };
        let (file, _) = self.table.file(inode, || self.new_file(attr, true));
        Ok(self.opened(entered, file, mode))
    }

    fn new_file(&self, attr: Attr, new: bool) -> OpenFile {
        let inode = attr.inode;
        let state = State::new(attr, new, &self.budget, Some(self.unused.clone()));
        OpenFile::new(inode, state, self.unsettled.clone())
    }

    fn empty(&self, file: &OpenFile, kill_privileges: bool) {
        file.with(|state| {
            state.truncate(0, now(), kill_privileges);
            state.touch(Instant::now());
        });
    }

    fn opened(&self, mut entered: Entered<'_>, file: Arc<OpenFile>, mode: OpenMode) -> Opened {
        entered.inode = None;
        file.is_staged.fetch_or(mode.staged, Ordering::Relaxed);
        let inode = file.inode;
        let (attr, version) = file.with(|state| (state.attr(), state.version()));
        // Written bytes reach the kernel's pages of other handles by the kernel itself; other clients' only by a version.
        let keep_cache = self.kernel_versions.find(&inode) == Some(version) && file.is_clean();
        match file.is_clean() {
            true if !mode.direct => self.kernel_versions.insert(inode, version),
            // Pages read now may be of bytes that are never committed.
            false => drop(self.kernel_versions.remove(&inode)),
            true => {}
        }
        let handle = HandleId(self.last_handle.fetch_add(1, Ordering::Relaxed) + 1);
        self.handles.insert(handle, Arc::new(Handle::new(handle, file, mode)));
        Opened { handle, keep_cache, attr }
    }

    /// Forgets a handle; commits what is left, unless nobody could ever see it or it failed before.
    pub(crate) async fn release(self: &Arc<Self>, id: HandleId) {
        let Some((_, handle)) = self.handles.remove(&id) else { return };
        let file = handle.file.clone();
        let inode = file.inode;
        let left = handle.mode.write && !file.is_clean() && !file.is_failing();
        if left && !self.table.is_orphan(inode) && !self.table.is_closing(inode) {
            // The failure is in the log; there is nobody else to tell.
            let _ = self.commit(&file).await;
        }
        if !file.is_clean() {
            self.kernel_versions.remove(&inode);
        }
        self.leave(inode);
    }

    /// Bytes could not be stored or committed: notes it for every handle.
    fn failed(&self, file: &OpenFile, error: &FsError) {
        tracing::error!(file = self.metadata.path(file.inode), %error, "written bytes could not be committed");
        self.kernel_versions.remove(&file.inode);
        file.fail(error);
    }

    fn leave(&self, inode: InodeId) {
        if self.table.leave(inode) == Left::Orphan {
            self.orphans.release(inode);
        }
    }

    /// Attributes with what was written here over them; `None` if the inode is not open.
    pub(crate) fn overlay(&self, attr: &Attr) -> Option<Attr> {
        let file = self.table.find(attr.inode)?;
        Some(file.with(|state| {
            state.observe(attr);
            state.show(state.newest(attr))
        }))
    }

    /// See [`crate::Client::is_open`].
    pub(crate) fn has_handles(&self, inode: InodeId) -> bool {
        self.table.find(inode).is_some()
    }

    /// See [`crate::Client::stored_bytes`].
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.segments.traffic.stored.load(Ordering::Relaxed)
    }

    /// Whether attributes shown here are ahead of the committed ones.
    pub(crate) fn is_ahead(&self, inode: InodeId) -> bool {
        self.table.find(inode).is_some_and(|file| !file.is_clean())
    }

    /// Keeps a change of attributes or size for the next commit, if the file is open and that is where it belongs:
    /// there are uncommitted bytes, or the size is set through a write handle.
    pub(crate) async fn set_pending(
        self: &Arc<Self>,
        inode: InodeId,
        change: &AttrChange,
        size: Option<u64>,
        handle: Option<HandleId>,
    ) -> Result<Option<Attr>, FsError> {
        let handle = handle.and_then(|id| self.handle(id).ok()).filter(|h| h.mode.write);
        loop {
            // Under the table's lock: a file that is closed meanwhile would forget it.
            let set = self.table.with(inode, |file| self.set_open(file, change, size, handle.as_deref()));
            match (set.unwrap_or(Ok(Set::NotHere))?, self.table.find(inode)) {
                (Set::Done(attr), _) => return Ok(Some(*attr)),
                (Set::AfterCommit, Some(file)) => self.commit(&file).await?,
                _ => return Ok(None),
            }
        }
    }

    fn set_open(
        &self,
        file: &OpenFile,
        change: &AttrChange,
        size: Option<u64>,
        handle: Option<&Handle>,
    ) -> Result<Set, FsError> {
        let by_handle = size.is_some() && handle.is_some();
        if file.is_clean() && !by_handle {
            return Ok(Set::NotHere);
        }
        if size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return Err(FsError::user(Errno::EFBIG));
        }
        if size != Some(0) {
            handle.map_or(Ok(()), |h| h.tell())?;
            // What a commit in doubt comes to decides about it.
            if file.with(|state| state.in_doubt().is_some()) {
                return Ok(Set::AfterCommit);
            }
            // Nothing more is committed with its bytes until it is emptied.
            if file.with(|state| state.lost) {
                return if size.is_some() { Err(file.last_failure()) } else { Ok(Set::NotHere) };
            }
        }
        Ok(file.with(|state| {
            let now = now();
            if let Some(size) = size {
                if state.size_touches_appended(size) {
                    return Set::AfterCommit;
                }
                state.truncate(size, now, change.kill_privileges);
            }
            state.set(change, now);
            state.touch(Instant::now());
            Set::Done(Box::new(state.attr()))
        }))
    }

    /// The files of two handles, if a range of the first can become one of the second: both have their bytes in the same places, and
    /// nothing of the second waits to be committed, which others would see too early.
    pub(crate) fn clonable(&self, from: HandleId, to: HandleId) -> Option<(InodeId, InodeId)> {
        let (from, to) = (self.handle(from).ok()?, self.handle(to).ok()?);
        let (source, target) = (from.file.inode, to.file.inode);
        let may = from.mode.read && to.mode.write && !to.mode.append && to.file.is_clean();
        (may && source != target && source.slot() == target.slot()).then_some((source, target))
    }

    /// Promises that an inode stays closed while a name of it is removed.
    pub(crate) fn give_up(&self, inode: Option<InodeId>) -> GivingUp {
        self.table.give_up(inode)
    }

    /// An inode has lost a name; `held`: its last one, and the metadata server keeps it for this client.
    pub(crate) fn lost_name(&self, inode: InodeId, held: bool) {
        if held && !self.table.orphan(inode) {
            self.orphans.release(inode);
        }
    }

    /// The same where the name means another inode now. A program that has just looked it up still finds the old one for a moment: Linux
    /// would tell it that there is none.
    pub(crate) fn replaced(self: &Arc<Self>, inode: InodeId, held: bool) {
        let files = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(REPLACED_TIME_MIN).await;
            files.upgrade().iter().for_each(|files| files.lost_name(inode, held));
        });
    }

    /// Whether any file has something to commit.
    pub(crate) fn any_unsettled(&self) -> bool {
        self.unsettled.load(Ordering::Relaxed) > 0
    }

    /// What is in use now.
    pub(crate) fn usage(&self) -> Usage {
        let (buffer_bytes, buffer_bytes_peak) = self.budget.usage();
        Usage { buffer_bytes, buffer_bytes_peak, open_files: self.table.len() }
    }

    /// See [`crate::Client::inodes_max`].
    pub(crate) fn inodes_max(&self) -> usize {
        (self.budget.limit() >> 10) as usize
    }

    pub(crate) fn lock_signals(&self) -> MutexGuard<'_, Signals> {
        self.signals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`crate::Client::handle_attr`].
    pub(crate) fn attr(&self, id: HandleId) -> Result<Attr, FsError> {
        self.handle(id).map(|handle| handle.file.with(|state| state.attr()))
    }

    /// Whose handle it is.
    pub(crate) fn inode(&self, id: HandleId) -> Result<InodeId, FsError> {
        self.handle(id).map(|handle| handle.file.inode)
    }

    fn handle(&self, id: HandleId) -> Result<Arc<Handle>, FsError> {
        self.handles.get(&id).map(|h| h.clone()).ok_or_else(|| FsError::user(Errno::EBADF))
    }
}

impl Opener for Files {
    fn is_open(&self, inode: InodeId) -> bool {
        self.table.is_open(inode)
    }
}

/// What became of a change of attributes.
enum Set {
    /// It belongs to the metadata server.
    NotHere,
    /// It waits to be committed; these are the attributes now.
    Done(Box<Attr>),
    /// It depends on what a commit tells: where appended bytes go, or what became of an earlier one.
    AfterCommit,
}

/// An open that is taken back when dropped.
struct Entered<'a> {
    files: &'a Files,
    inode: Option<InodeId>,
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        if let Some(inode) = self.inode {
            self.files.leave(inode);
        }
    }
}

fn check_kind(kind: FileKind) -> Result<(), FsError> {
    match kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(FsError::user(Errno::EISDIR)),
        _ => Err(FsError::user(Errno::EINVAL)),
    }
}

#[cfg(test)]
#[path = "file/file_test.rs"]
mod tests;

#[cfg(test)]
#[path = "file/staging_test.rs"]
mod staging_tests;

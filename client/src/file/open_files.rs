//! The open files of a client: opening, closing, and the resources that all files share.
//!
//! Not here: reading (`read.rs`), writing (`write.rs`), committing (`commit.rs`).
//!
//! Invariant: the state of a file is dropped after its last close. Only a loss outlasts it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::DashMap;
use futures::future::BoxFuture;
use pando_metaclient::Precondition;
use pando_metaclient::clock::now;
use pando_metaclient::mount_state::{MountState, StateRecord, WriteBuffers};
use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_tasks::WorkerGroup;
use pando_types::{Attr, Errno, FileKind, FileRange, FsError, InodeId, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use crate::cache::local::DiskCache;
use crate::cache::recent::Recent;
use crate::file::commit::inline_mover::InlineMover;
use crate::file::commit::packer::Packer;
use crate::file::grants::{GrantMark, Grants};
use crate::file::handle::{HandleId, OpenMode, OpenView, Opened};
use crate::file::losses::Losses;
use crate::file::metadata::{Metadata, is_outage};
use crate::file::open_file::OpenFile;
use crate::file::open_handle::FileHandle;
use crate::file::open_table::{AfterClose, OpenTable, UnlinkGuard};
use crate::file::orphan_queue::ClosedOrphans;
use crate::file::projects::accounts::ProjectAccounts;
use crate::file::read::chunks::ChunkCache;
use crate::file::read::neighbours::Neighbours;
use crate::file::read::plan_table::PlanTable;
use crate::file::state::FileState;
use crate::file::state::fence::FencedCaller;
use crate::file::state::page_copies::PageCopies;
use crate::file::state::phase::AcceptedAppend;
use crate::memory::budget::Budget;
use crate::memory::pressure::{Level, MemorySignals};
use crate::segments::Segments;
use crate::segments::transfers::TransferWindow;

/// The smallest memory budget: a full block each for a writer and a reader, and enough beside them
/// to make progress.
pub const BUFFER_BYTES_MIN: u64 = 64 << 20;
/// How long a file is kept after a rename has replaced it. A lookup and the use of its result are
/// two steps, and the rename may come between them.
const REPLACED_TIME_MIN: Duration = Duration::from_secs(1);
/// The budget divided by this is reserved for reads in progress.
pub(super) const READ_RESERVE: u64 = 8;
/// With a far store, streams use small blocks up to this offset. A `close` waits for the last
/// block, and a large one takes three times as long. That matters less for a larger file.
const FAR_SMALL_BLOCKS_UNTIL: u64 = 1 << 30;

/// The resources that a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of file data in buffers.
    pub buffer_bytes: u64,
    /// The highest value of `buffer_bytes` so far.
    pub buffer_bytes_peak: u64,
    /// Inodes that are open.
    pub open_files: usize,
}

/// Calls [`crate::file_locks::Locks::reclaim`], which lies above this module.
pub(crate) type LockReclaim = Box<dyn Fn(InodeId) -> BoxFuture<'static, Result<(), FsError>> + Send + Sync>;

/// All open files of a client.
pub(crate) struct Files {
    pub(super) metadata: Arc<dyn Metadata>,
    pub(crate) workers: WorkerGroup,
    pub(super) segments: Segments,
    pub(super) budget: Arc<Budget>,
    /// The budget while the host is not short of memory.
    pub(crate) buffer_bytes_max: u64,
    pub(super) local: Option<Arc<DiskCache>>,
    /// The current memory pressure on the host.
    pub(crate) pressure: watch::Sender<Level>,
    /// The latest sample of the host's memory.
    pub(super) signals: Mutex<MemorySignals>,
    /// The memory of the host or control group by that sample, for reads, which take no such lock.
    pub(super) host_memory_bytes: AtomicU64,
    pub(super) table: Arc<OpenTable>,
    pub(crate) losses: Arc<Losses>,
    pub(super) handles: DashMap<HandleId, Arc<FileHandle>, RandomState>,
    /// The handles of a predecessor that cannot go on, and their files.
    pub(super) broken_handles: DashMap<HandleId, InodeId, RandomState>,
    pub(super) last_handle: Arc<AtomicU64>,
    pub(super) mount_state: MountState,
    pub(super) uploads: Arc<TransferWindow>,
    /// One permit for each block that is copied to a new segment.
    pub(super) copies: Semaphore,
    /// Files may be committed after their close.
    pub(crate) async_close: bool,
    /// One permit for each closed file that is not committed yet.
    pub(super) closed: Arc<Semaphore>,
    pub(super) fetches: Arc<TransferWindow>,
    pub(super) neighbours: Mutex<Neighbours>,
    pub(super) plans: PlanTable,
    pub(super) packer: Arc<Packer>,
    pub(super) inline_mover: Arc<InlineMover>,
    pub(super) chunks: Arc<ChunkCache>,
    /// The version of each file's pages that the kernel may still have.
    pub(super) kernel_versions: Recent<InodeId, u64>,
    pub(super) orphans: ClosedOrphans,
    pub(super) reclaim_locks: std::sync::OnceLock<LockReclaim>,
    pub(super) projects: ProjectAccounts,
    pub(super) uncommitted: Arc<AtomicUsize>,
    /// When reads stopped waiting for the staged segments of each session.
    pub(super) overdue: DashMap<SessionId, Instant>,
    pub(super) grants: Grants,
    /// The id of the session that has the write leases.
    pub(super) lease_session: AtomicU64,
    /// A file may have changes that its leader does not know of.
    pub(super) has_unclaimed: AtomicBool,
    /// Each task that claims changes has a receiver.
    pub(super) running_claims: watch::Sender<()>,
    pub(super) write_buffers: WriteBuffers,
    /// The last append that a predecessor has accepted through each handle.
    pub(super) earlier_appends: DashMap<HandleId, (AcceptedAppend, StateRecord)>,
    /// See [`crate::Client::wait_for_write_leases`].
    pub(crate) waits_for_leases: AtomicBool,
    /// True once the client closes. Each write of mapped pages has a receiver.
    pub(super) is_stopping: watch::Sender<bool>,
    pub(super) page_copies: Arc<PageCopies>,
}

impl Files {
    /// Opens an existing file.
    ///
    /// The request goes through `metadata`, which acts for the calling user.
    pub(crate) async fn open(
        self: &Arc<Self>,
        metadata: &dyn Metadata,
        inode: InodeId,
        mode: OpenMode,
        view: OpenView,
        precondition: &Precondition,
    ) -> Result<Opened, FsError> {
        self.table.enter(inode).await;
        // The guard undoes the count if the open fails or is cancelled.
        let guard = OpenGuard { files: self, inode: Some(inode) };
        let file = match metadata.delegated_attr(inode) {
            // No other client has changed the file, and the servers may not know it yet. The first
            // read fetches its content map.
            Some(attr) => {
                check_kind(attr.kind)?;
                self.table.file(inode, || self.new_file(attr, false)).0
            }
            None => {
                let opening = self.page_for_open(metadata, inode, mode, view).await?;
                let page = &opening.page;
                check_kind(page.attr.kind)?;
                let (file, _) = self.table.file(inode, || self.new_file(page.attr.clone(), false));
                file.insert_first_page(page);
                self.take_opening_lease(&file, &opening);
                if file.query(|state| state.may_be_overtaken()) {
                    // The reader must not begin with bytes that are about to be dropped.
                    let _commit_lock = file.committing.lock().await;
                    self.check_not_overtaken(&file).ok();
                }
                file
            }
        };
        if mode.write {
            self.prepare_for_writer(&file).await?;
        }
        if mode.truncate {
            file.query(|state| state.check_no_lost_lock(FencedCaller::after(precondition)))?;
            self.empty(&file, mode.kill_privileges, precondition).await?;
        }
        Ok(self.opened(guard, file, mode))
    }

    /// Drops changes that are abandoned or have lost their lock, before new ones can join them.
    async fn prepare_for_writer(&self, file: &OpenFile) -> Result<(), FsError> {
        if file.query(|state| state.is_abandoned()) {
            let _commit_lock = file.committing.lock().await;
            self.settle_commit(file).await?;
        }
        self.reclaim_fence(file).await?;
        self.check_fence(file).ok();
        Ok(())
    }

    /// Makes the latest commits of other clients visible in an open file.
    pub(crate) async fn refresh(&self, inode: InodeId) -> Result<(), FsError> {
        if let Some(file) = self.table.find(inode).filter(|_| self.metadata.delegated_attr(inode).is_none()) {
            file.insert_first_page(&self.metadata.content(inode, 0).await?);
        }
        Ok(())
    }

    /// Opens a file that was created after `mark`, and is therefore empty.
    pub(crate) async fn open_new(&self, attr: Attr, mode: OpenMode, mark: GrantMark) -> Result<Opened, FsError> {
        check_kind(attr.kind)?;
        let inode = attr.inode;
        self.table.enter(inode).await;
        let guard = OpenGuard { files: self, inode: Some(inode) };
        let (file, _) = self.table.file(inode, || self.new_file(attr, true));
        if mode.write {
            self.take_new_lease(&file, mark);
        }
        Ok(self.opened(guard, file, mode))
    }

    pub(super) fn new_file(&self, attr: Attr, new: bool) -> OpenFile {
        self.file_of(attr.inode, self.new_state(attr, new))
    }

    pub(super) fn new_state(&self, attr: Attr, new: bool) -> FileState {
        let buffers = self.mount_state.for_file(attr.inode).write_buffers();
        let mut state = FileState::new(attr, new, &self.budget);
        state.use_buffers(buffers);
        if self.segments.store.is_far() {
            state.large_blocks_from = FAR_SMALL_BLOCKS_UNTIL;
        }
        state
    }

    pub(super) fn file_of(&self, inode: InodeId, state: FileState) -> OpenFile {
        OpenFile::new(inode, state, self.uncommitted.clone(), self.mount_state.for_file(inode), self.losses.clone())
    }

    async fn empty(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        kill_privileges: bool,
        precondition: &Precondition,
    ) -> Result<(), FsError> {
        self.commit_before_emptying(file).await;
        loop {
            let is_damaged = self.has_damage_beyond(file, 0).await?;
            precondition.check().await?;
            let is_emptied = file.with(|state| {
                if self.lacks_lease(state, FileRange::ALL) {
                    return false;
                }
                state.truncate(0, now(), kill_privileges);
                if is_damaged {
                    state.cut_at_end(now());
                }
                state.touch(Instant::now());
                true
            });
            if is_emptied {
                return Ok(());
            }
            Box::pin(self.acquire_range(file, FileRange::ALL)).await?;
        }
    }

    fn opened(&self, mut guard: OpenGuard<'_>, file: Arc<OpenFile>, mode: OpenMode) -> Opened {
        guard.inode = None;
        let inode = file.inode;
        let directory = if mode.write { self.metadata.directory(inode) } else { None };
        let (attr, version) = file.with(|state| {
            state.add_handle(mode);
            state.directory = directory.or(state.directory);
            (state.attr(), state.version())
        });
        // The kernel updates its cached pages after writes on this mount. Writes of other clients
        // only show as a new version.
        let keep_cache = self.kernel_versions.find(&inode) == Some(version) && file.is_clean();
        match file.is_clean() {
            true if !mode.direct => self.kernel_versions.insert(inode, version),
            // The kernel may now cache bytes that are never committed.
            false => drop(self.kernel_versions.remove(&inode)),
            true => {}
        }
        let handle = HandleId(self.last_handle.fetch_add(1, Ordering::Relaxed) + 1);
        self.handles.insert(handle, Arc::new(FileHandle::new(handle, file, mode)));
        Opened { handle, keep_cache, attr }
    }

    /// Drops a handle. Commits remaining changes, unless the file has no name or its last commit
    /// failed.
    pub(crate) async fn release(self: &Arc<Self>, id: HandleId) {
        let Some((_, handle)) = self.handles.remove(&id) else {
            self.broken_handles.remove(&id);
            return;
        };
        let file = handle.file.clone();
        let inode = file.inode;
        if handle.mode.append {
            self.earlier_appends.remove(&id);
        }
        if handle.mode.write {
            file.with(|state| state.writers -= 1);
        }
        let has_changes = handle.mode.write && !file.is_clean() && !file.query(FileState::is_failing);
        let is_scheduled = || self.table.is_closing(inode) && !file.query(FileState::is_replacing_after_close);
        if has_changes && !self.table.is_orphan(inode) && !is_scheduled() {
            // The failure is logged. There is no handle left to report it to.
            let _ = Box::pin(self.commit(&file)).await;
        }
        if file.query(FileState::is_failing) && self.table.if_last_open(inode, || file.with(FileState::abandon)) {
            self.commit_after_close(&file, None);
        }
        if !file.is_clean() {
            self.kernel_versions.remove(&inode);
        }
        if handle.mode.append || handle.mode.truncate {
            self.keep_lasting_lease(&file);
        }
        self.leave(inode);
        if self.losses.unreported(inode).is_some() {
            Box::pin(self.report_before_error(inode, false)).await;
        }
    }

    /// Logs that an upload or a commit failed, and records the error for every handle.
    pub(super) fn failed(&self, file: &OpenFile, error: &FsError) {
        if error.quoted_outage().is_some() {
            return self.server_failed(file, error);
        }
        self.log_failure(file, error);
        file.with(|state| state.fail(error));
    }

    /// Records a failed call to the servers. An outage that has lost no bytes is not reported to
    /// later calls, because the error would end a program whose file can still be saved.
    pub(super) fn server_failed(&self, file: &OpenFile, error: &FsError) {
        self.log_failure(file, error);
        file.with(|state| {
            if is_outage(error) && !state.is_lost() {
                state.postpone(error);
            } else {
                state.fail(error);
            }
        });
    }

    fn log_failure(&self, file: &OpenFile, error: &FsError) {
        tracing::error!(file = self.metadata.path(file.inode), %error, "written bytes could not be committed");
        self.kernel_versions.remove(&file.inode);
    }

    pub(super) fn leave(&self, inode: InodeId) {
        if self.table.leave(inode) == AfterClose::Orphan {
            self.orphans.release(inode);
        }
    }

    /// Applies this client's uncommitted changes to `attr`. Returns `None` if the inode is not
    /// open.
    pub(crate) fn overlay(&self, attr: &Attr) -> Option<Attr> {
        let file = self.table.find(attr.inode)?;
        Some(file.with(|state| {
            state.observe(attr);
            state.overlay(state.newest(attr))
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

    /// Whether the file has uncommitted changes.
    pub(crate) fn is_ahead(&self, inode: InodeId) -> bool {
        self.table.find(inode).is_some_and(|file| !file.is_clean())
    }

    /// The inodes of two handles, if a range can be cloned from the first to the second. Both must
    /// be in the same slot. The target must have no uncommitted changes, because other clients
    /// would see them too early.
    pub(crate) fn clonable(&self, from: HandleId, to: HandleId) -> Option<(InodeId, InodeId)> {
        let (from, to) = (self.handle(from).ok()?, self.handle(to).ok()?);
        let (source, target) = (from.file.inode, to.file.inode);
        // A copy of an imported file must outlive the original bucket.
        let is_shareable = from.mode.read && !from.file.is_imported.load(Ordering::Acquire);
        // A clone is no commit, so no fence would stop it.
        let is_unfenced = to
            .file
            .query(|state| state.fence().is_none() && state.check_not_fenced(to.id, FencedCaller::Unknown).is_ok());
        let is_allowed = is_shareable && is_unfenced && to.mode.write && !to.mode.append && to.file.is_clean();
        (is_allowed && source != target && source.slot() == target.slot()).then_some((source, target))
    }

    /// Keeps a closed inode closed while one of its names is removed.
    pub(crate) fn block_opens(&self, inode: Option<InodeId>) -> UnlinkGuard {
        self.table.block_opens(inode)
    }

    /// A name of the inode was removed. `held` means that it was the last name, and that the server
    /// keeps the inode for this client.
    pub(crate) fn lost_name(&self, inode: InodeId, held: bool) {
        if !held {
            return;
        }
        self.orphans.save(&self.mount_state, inode);
        if !self.table.orphan(inode) {
            self.orphans.release(inode);
        }
    }

    /// Like [`Self::lost_name`], after a rename has replaced the inode. The release is delayed, or
    /// a program that has just looked the name up would get ENOENT.
    pub(crate) fn replaced(self: &Arc<Self>, inode: InodeId, held: bool) {
        if !held {
            return;
        }
        self.orphans.save(&self.mount_state, inode);
        self.orphans.replaced.lock().insert(inode);
        let files = Arc::downgrade(self);
        self.workers.supervisor().spawn("replaced-file", async move {
            tokio::time::sleep(REPLACED_TIME_MIN).await;
            if let Some(files) = files.upgrade() {
                files.end_delay(|replaced| replaced.take(&inode));
            }
        });
    }

    /// Whether any file has something to commit.
    pub(crate) fn any_uncommitted(&self) -> bool {
        self.uncommitted.load(Ordering::Relaxed) > 0
    }

    /// Like [`Self::any_uncommitted`], without the files that have lost their changes or name.
    pub(crate) fn any_unsaved(&self) -> bool {
        let is_saveable = |state: &FileState| !state.is_clean() && !state.is_abandoned();
        self.table.uncommitted().iter().any(|file| file.query(is_saveable) && !self.table.is_orphan(file.inode))
    }

    /// See [`crate::Client::usage`].
    pub(crate) fn usage(&self) -> Usage {
        let (buffer_bytes, buffer_bytes_peak) = self.budget.usage();
        Usage { buffer_bytes, buffer_bytes_peak, open_files: self.table.len() }
    }

    /// See [`crate::Client::inodes_max`].
    pub(crate) fn inodes_max(&self) -> usize {
        (self.budget.limit() >> 10) as usize
    }

    pub(crate) fn lock_signals(&self) -> MutexGuard<'_, MemorySignals> {
        self.signals.lock()
    }

    /// See [`crate::Client::handle_attr`].
    pub(crate) fn attr(&self, id: HandleId) -> Result<Attr, FsError> {
        self.handle(id).map(|handle| handle.file.query(|state| state.attr()))
    }

    /// The id of the newest handle.
    pub(super) fn last_handle(&self) -> HandleId {
        HandleId(self.last_handle.load(Ordering::Relaxed))
    }

    pub(crate) fn inode(&self, id: HandleId) -> Result<InodeId, FsError> {
        self.handle(id).map(|handle| handle.file.inode)
    }

    pub(crate) fn handle(&self, id: HandleId) -> Result<Arc<FileHandle>, FsError> {
        pando_metaclient::check_no_panic(self.workers.supervisor())?;
        if let Some(handle) = self.handles.get(&id) {
            return Ok(handle.clone());
        }
        self.refuse_broken(id)?;
        Err(FsError::user(Errno::EBADF))
    }

    /// The first counter that a handle is given stays.
    pub(crate) fn count_uses(&self, id: HandleId, counter: Arc<crate::use_counters::UseCounter>) {
        if let Some(handle) = self.handles.get(&id) {
            handle.uses.get_or_init(|| counter);
        }
    }

    pub(super) fn refuse_broken(&self, id: HandleId) -> Result<(), FsError> {
        match self.broken_handles.get(&id).map(|inode| *inode) {
            None => Ok(()),
            // Such a file has no changes to lose, so its snapshot was deleted.
            Some(inode) if is_snapshot_inode(inode) => Err(FsError::user(Errno::ESTALE)),
            Some(_) => {
                Err(FsError::unavailable("this open file has lost data, and the mount has restarted; open it again"))
            }
        }
    }

    /// Whether an inode is open or is being opened.
    pub(crate) fn is_open(&self, inode: InodeId) -> bool {
        self.table.is_open(inode)
    }

    /// The inodes that are open or are being opened.
    pub(crate) fn open_inodes(&self) -> Vec<InodeId> {
        self.table.inodes()
    }
}

/// Undoes the count of an open when it is dropped, unless `inode` was cleared.
struct OpenGuard<'a> {
    files: &'a Files,
    inode: Option<InodeId>,
}

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        if let Some(inode) = self.inode {
            self.files.leave(inode);
        }
    }
}

/// The part of a budget that may hold prefetched data and recently written small files: a third of
/// a small budget, which writers need, and up to two thirds of a large one.
pub(super) fn chunk_share(budget_bytes: u64) -> u64 {
    (budget_bytes + budget_bytes.saturating_sub(4 * BUFFER_BYTES_MIN)) / 3
}

fn check_kind(kind: FileKind) -> Result<(), FsError> {
    match kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(FsError::user(Errno::EISDIR)),
        _ => Err(FsError::user(Errno::EINVAL)),
    }
}

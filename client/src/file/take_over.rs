//! Passes open files from one process of a mount to the next.
//!
//! Not here: what is saved of a file (`file_record.rs`).
//! Invariant: a handle that has lost changes never continues them, because it would leave a hole or
//! mix old and new bytes. Only appending goes on, and its `fsync` and `close` report the loss.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metaclient::mount_state::StateRecord;
use pando_types::limits::PACKED_FILE_BYTES_MAX;
use pando_types::{ErrorKind, FsError, InodeId, RangeSet, SegmentId};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::file::Files;
use crate::file::base_records::SavedBase;
use crate::file::damage::REPORT_WAIT_MAX;
use crate::file::file_record::{SavedChanges, SavedFencing, SavedPages, UncommittedFile};
use crate::file::handle::{HandleId, OpenMode};
use crate::file::losses::{Loss, LossEvent};
use crate::file::open_file::OpenFile;
use crate::file::open_handle::FileHandle;
use crate::file::part_records::{InheritedParts, PartList, SavedPart};
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::file::state::FileState;
use crate::file::state::buffered::{ChangesHeader, RestoreContext};
use crate::file::state::phase::{AcceptedAppend, Fencing};
use crate::file::state::sealed::BlockStatus;
use crate::file::state::uncommitted::{ALL_HANDLES, SavedReceipt, UncommittedKind, UncommittedSummary};
use crate::file::write::upload::UploadFailure;
use crate::segments::claims::SegmentClaim;

/// The files that are opened again at once, well below a connection's limit of requests.
const REOPENS_PARALLEL_MAX: usize = 128;
/// All calls wait for the commits of closed files. After this long those count as damaged instead.
const CLOSED_COMMITS_TIME_MAX: Duration = Duration::from_secs(1);

/// A handle that an earlier process has opened.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct InheritedHandle {
    pub id: HandleId,
    pub inode: InodeId,
    pub mode: OpenMode,
    /// Where the front end last saw the file's name.
    #[serde(skip)]
    pub directory: Option<InodeId>,
    /// Every call on it must fail.
    pub is_broken: bool,
}

/// What the predecessor has left of one file.
#[derive(Default)]
struct InheritedFile {
    handles: Vec<InheritedHandle>,
    /// The changes that were not handed over.
    missing: Option<UncommittedSummary>,
    /// The commit that has some or all of them.
    receipt: Option<CommitReceipt>,
    last_refused_handle: Option<HandleId>,
    fencing: Option<Fencing>,
    pages: Option<SavedPages>,
    page_bases: Vec<(SavedBase, StateRecord)>,
    /// Keeps buffered changes from being committed before the shard has the file's name.
    commit_lock: Option<OwnedMutexGuard<()>>,
}

type SavedParts = Vec<(SavedPart, StateRecord)>;

/// What the predecessor has left of all files.
pub(crate) struct InheritedFiles {
    files: BTreeMap<InodeId, InheritedFile>,
    /// Its uploads that no handed-over change needs.
    claims: BTreeMap<SegmentId, SegmentClaim>,
}

impl InheritedFile {
    fn can_continue(&self, handle: &InheritedHandle) -> bool {
        if !handle.mode.write {
            return true;
        }
        let is_lost = self.last_refused_handle == Some(ALL_HANDLES) && !handle.mode.append;
        match self.missing.map(|missing| missing.changes) {
            None | Some(UncommittedKind::Nothing) => !is_lost,
            Some(UncommittedKind::Appends) => handle.mode.append,
            Some(UncommittedKind::Other) => false,
        }
    }
}

/// The files whose changes are saved for a successor. Dropping this lets this process go on.
pub struct StoredFiles {
    _files: Vec<StoredFile>,
}

struct StoredFile {
    file: Arc<OpenFile>,
    _commit_lock: OwnedMutexGuard<()>,
}

impl Drop for StoredFile {
    fn drop(&mut self) {
        self.file.withdraw_stored_changes();
    }
}

impl Files {
    /// Restores all that needs no server. The files count as open from here on.
    pub(crate) async fn inherit(&self, handles: Vec<InheritedHandle>) -> Result<InheritedFiles, FsError> {
        self.losses.inherit()?;
        let mut claims = self.segments.claims.inherit()?;
        let mut files: BTreeMap<InodeId, InheritedFile> = BTreeMap::new();
        for handle in handles {
            if handle.is_broken {
                self.broken_handles.insert(handle.id, handle.inode);
            } else {
                self.table.enter(handle.inode).await;
                files.entry(handle.inode).or_default().handles.push(handle);
            }
        }
        for (SavedFencing(inode, fencing), _) in self.mount_state.inherit()? {
            files.entry(inode).or_default().fencing = Some(fencing);
        }
        for (append, record) in self.mount_state.inherit()? {
            self.keep_append(append, record);
        }
        let mut parts: BTreeMap<InodeId, SavedParts> = BTreeMap::new();
        for (saved, record) in self.mount_state.inherit::<SavedPart>()? {
            parts.entry(saved.inode).or_default().push((saved, record));
        }
        let mut commands = HashMap::new();
        for (saved, record) in self.mount_state.inherit::<UncommittedFile>()? {
            let inherited = files.entry(saved.inode).or_default();
            if let Some(SavedReceipt { id, position, .. }) = saved.summary.receipt() {
                let command = commands.entry(id.op).or_insert_with(|| self.metadata.inherit_commit(id));
                inherited.receipt = Some(CommitReceipt { command: command.clone(), position });
            }
            self.inherit_changes((saved, record), inherited, &mut parts, &mut claims).await;
        }
        // The lists of this process would include them.
        parts.into_values().flatten().for_each(|(_, record)| record.remove_at_once());
        for (pages, _) in self.mount_state.inherit::<SavedPages>()? {
            files.entry(pages.inode).and_modify(|file| file.pages = Some(pages));
        }
        for (base, record) in self.mount_state.inherit::<SavedBase>()? {
            files.entry(base.inode).and_modify(|file| file.page_bases.push((base, record)));
        }
        self.inherit_orphans()?;
        Ok(InheritedFiles { files, claims })
    }

    async fn inherit_changes(
        &self,
        (UncommittedFile { inode, summary, changes }, record): (UncommittedFile<'_>, StateRecord),
        inherited: &mut InheritedFile,
        parts: &mut BTreeMap<InodeId, SavedParts>,
        claims: &mut BTreeMap<SegmentId, SegmentClaim>,
    ) {
        inherited.last_refused_handle = summary.last_refused_handle;
        match changes {
            SavedChanges::Stored(stored) if !inherited.handles.is_empty() => {
                let (file, _) = self.table.file(inode, || self.new_file(stored.attr.clone(), false));
                file.inherit_stored(record, |state| {
                    state.inherit(*stored, claims);
                    self.continue_changes(inode, state, &summary, inherited.fencing.take());
                });
            }
            SavedChanges::Buffered(header, list) => {
                let last_append = header.last_append;
                let context = RestoreContext {
                    receipt: inherited.receipt.clone(),
                    claims,
                    budget: &self.budget,
                    buffers: &self.write_buffers,
                };
                let parts = parts.remove(&inode).unwrap_or_default();
                let Some((state, records)) = self.restore(inode, (header.into_owned(), list), parts, context) else {
                    inherited.missing = Some(summary);
                    return;
                };
                if let Some(append) = last_append {
                    self.keep_append(append, self.mount_state.add(|| append));
                }
                // Also a closed file stays open until its changes are committed.
                self.table.enter(inode).await;
                let (file, _) = self.table.file(inode, || self.file_of(inode, state));
                inherited.commit_lock = Some(file.committing.clone().lock_owned().await);
                inherited.receipt = None;
                file.inherit_buffered(record, records);
                file.with(|state| self.continue_changes(inode, state, &summary, inherited.fencing.take()));
            }
            SavedChanges::Stored(_) | SavedChanges::Missing => inherited.missing = Some(summary),
        }
    }

    /// `None` if some of the bytes are gone.
    fn restore(
        &self,
        inode: InodeId,
        (header, list): (ChangesHeader, PartList<'_>),
        saved: SavedParts,
        context: RestoreContext<'_>,
    ) -> Option<(FileState, InheritedParts)> {
        let (parts, records) = list.select(saved)?;
        let state = self.new_state(header.attr(inode), false).restore(header, parts, context)?;
        for block in state.sealed_blocks().iter().filter(|block| block.status() == BlockStatus::Failed) {
            let segment = block.location().expect("a spilled block has a segment").segment;
            // If the disk lacks it, only a copy shows whether its upload has ended.
            if !self.segments.staging.as_ref().is_some_and(|staging| staging.keep_spilled(segment)) {
                block.mark_commit_sent();
            }
        }
        Some((state, records))
    }

    fn continue_changes(
        &self,
        inode: InodeId,
        state: &mut FileState,
        summary: &UncommittedSummary,
        fencing: Option<Fencing>,
    ) {
        if let Some(fencing) = fencing {
            state.inherit_fencing(fencing);
        }
        state.inherit_refusal(summary.last_refused_handle);
        state.touch(Instant::now());
        state.directory = summary.directory;
        // An unreported loss may concern these changes.
        if let Some((_, error)) = self.losses.unreported(inode).zip(self.losses.error_of(inode)) {
            state.record_ranges(RangeSet::default(), error);
        }
    }

    fn keep_append(&self, append: AcceptedAppend, record: StateRecord) {
        let handle = HandleId(append.handle);
        if self.earlier_appends.get(&handle).is_none_or(|kept| kept.0.request < append.request) {
            self.earlier_appends.insert(handle, (append, record));
        }
    }

    /// See [`crate::Client::appended_earlier`].
    pub(crate) fn appended_earlier(&self, handle: HandleId, request: u64) -> Option<u32> {
        self.earlier_appends.get(&handle).filter(|kept| kept.0.request == request)?.0.written
    }

    /// Starts to tell the leaders of the predecessor's uncommitted changes.
    pub(crate) fn claim_inherited(self: &Arc<Self>) {
        if self.metadata.has_write_leases() {
            self.table.uncommitted().iter().for_each(|file| file.with(|state| state.inherit_lease()));
            self.start_claims(self.table.uncommitted());
        }
    }

    /// Fetches the content maps, records the losses, and makes the handles usable.
    pub(crate) async fn reopen(
        self: &Arc<Self>,
        InheritedFiles { files, claims }: InheritedFiles,
    ) -> Result<(), FsError> {
        let reopens = stream::iter(files).map(|(inode, file)| self.reopen_file(inode, file));
        reopens.buffer_unordered(REOPENS_PARALLEL_MAX).try_collect::<()>().await?;
        self.table.all().iter().for_each(|file| file.withdraw_stored_changes());
        if let Some(staging) = &self.segments.staging {
            staging.delete_left_spilled().await;
        }
        self.earlier_appends.retain(|handle, _| self.handles.contains_key(handle));
        drop(claims);
        // Again, because the shard may have got the names of delegated files only now.
        self.claim_inherited();
        // The writers' next calls return only after this, and others may publish their files then.
        self.save_or_report_closed().await;
        tokio::time::timeout(REPORT_WAIT_MAX, self.report_losses()).await.ok();
        Ok(())
    }

    async fn save_or_report_closed(self: &Arc<Self>) {
        if tokio::time::timeout(CLOSED_COMMITS_TIME_MAX, self.commit_closed()).await.is_err() {
            join_all(self.table.closing().iter().map(|file| self.report_before_error(file.inode, true))).await;
        }
    }

    async fn reopen_file(self: &Arc<Self>, inode: InodeId, mut inherited: InheritedFile) -> Result<(), FsError> {
        let buffered = inherited.commit_lock.as_ref().and_then(|_| self.table.find(inode));
        let Some(file) = buffered else { return self.reopen_handles(inode, inherited).await };
        // First, so that the pages follow this client's own commit.
        self.restore_pages(&file, &mut inherited);
        self.settle_commit(&file).await?;
        let has_writer = inherited.handles.iter().any(|handle| handle.mode.write && inherited.can_continue(handle));
        self.reopen_handles(inode, inherited).await?;
        let mut blocks = file.query(FileState::sealed_blocks);
        blocks.retain(|block| block.length > PACKED_FILE_BYTES_MAX as u64 || block.status() == BlockStatus::Failed);
        self.store_blocks(&file, blocks);
        if !file.is_clean() && (!has_writer || file.query(FileState::is_closed_early)) {
            self.commit_after_close(&file, None);
        }
        self.leave(inode);
        Ok(())
    }

    async fn reopen_handles(self: &Arc<Self>, inode: InodeId, mut inherited: InheritedFile) -> Result<(), FsError> {
        if let Some(receipt) = inherited.receipt.clone()
            && let FileFate::Applied(attr) = self.metadata.commit_fate(inode, receipt).await?
        {
            if let Some(pages) = inherited.pages.as_mut().filter(|pages| pages.version == attr.version - 1) {
                pages.version = attr.version;
            }
            inherited.missing.take_if(|missing| missing.receipt().is_some_and(|receipt| receipt.has_all_changes));
        }
        let page = match self.metadata.content(inode, 0).await {
            Err(error) if error.kind == ErrorKind::User => {
                tracing::warn!(%inode, %error, "an open file no longer exists");
                inherited.handles.iter().for_each(|handle| self.break_handle(handle));
                return Ok(());
            }
            page => page?,
        };
        inherited.missing.take_if(|missing| missing.changes == UncommittedKind::Nothing);
        // A loss without a directory would stop the rename of every directory.
        let directory = inherited.handles.first().and_then(|handle| handle.directory);
        if let Some(missing) = &mut inherited.missing {
            missing.directory = missing.directory.or(directory);
            self.record_missing(inode, missing);
        }
        if inherited.handles.is_empty() && inherited.commit_lock.is_none() {
            return Ok(());
        }
        let (file, _) = self.table.file(inode, || self.new_file(page.attr.clone(), false));
        file.insert_first_page(&page);
        file.with(|state| state.directory = state.directory.or(directory));
        if let Some(fencing) = inherited.fencing.clone() {
            file.with(|state| state.inherit_fencing(fencing));
        }
        if inherited.missing.is_none() {
            file.with(|state| state.inherit_refusal(inherited.last_refused_handle));
        }
        self.restore_pages(&file, &mut inherited);
        for handle in &inherited.handles {
            if inherited.can_continue(handle) {
                file.with(|state| state.add_handle(handle.mode));
                self.handles.insert(handle.id, Arc::new(FileHandle::new(handle.id, file.clone(), handle.mode)));
            } else {
                self.break_handle(handle);
            }
        }
        Ok(())
    }

    fn restore_pages(self: &Arc<Self>, file: &Arc<OpenFile>, inherited: &mut InheritedFile) {
        let Some(pages) = inherited.pages.take() else { return };
        inherited.page_bases.sort_unstable_by_key(|(base, _)| base.number);
        let (bases, records): (Vec<_>, Vec<_>) = inherited.page_bases.drain(..).unzip();
        file.with(|state| {
            state.begin_mapping(pages.version, &self.page_copies);
            state.witness(pages.witnessed_version);
            if let Some(span) = pages.bypassed {
                state.mark_bypassed(span);
            }
            for base in bases {
                state.inherit_base(base.role, base.range, base.restore(&self.page_copies));
            }
        });
        records.into_iter().for_each(StateRecord::remove_at_once);
        file.has_inherited_stores.store(true, Ordering::Release);
        self.start_pinning(file);
        self.pin_committed(file);
    }

    fn break_handle(&self, handle: &InheritedHandle) {
        self.broken_handles.insert(handle.id, handle.inode);
        self.leave(handle.inode);
    }

    /// See [`crate::Client::break_handle`].
    pub(crate) fn break_open_handle(&self, id: HandleId) {
        let Some((_, handle)) = self.handles.remove(&id) else { return };
        self.broken_handles.insert(id, handle.file.inode);
        handle.file.with(|state| state.writers -= usize::from(handle.mode.write));
        self.leave(handle.file.inode);
    }

    fn record_missing(&self, inode: InodeId, missing: &UncommittedSummary) {
        tracing::error!(inode = inode.0, from = missing.from, "a file has lost its unsaved bytes in the crash");
        let loss = Loss::new(RangeSet::from_iter([(missing.from, missing.to)]), missing.directory);
        self.losses.apply(inode, LossEvent::Dropped(Loss { is_after_close: missing.is_closed_early, ..loss }));
    }

    /// See [`crate::Client::store_buffers`].
    pub(crate) async fn store_buffers(self: &Arc<Self>) -> Result<(), FsError> {
        self.commit_closed().await?;
        let files = self.table.uncommitted().into_iter();
        try_join_all(files.map(|file| async move { self.store_file(&file).await.map(drop) })).await.map(drop)
    }

    /// See [`crate::Client::hand_over`].
    pub(crate) async fn hand_over(self: &Arc<Self>) -> Result<StoredFiles, FsError> {
        self.commit_closed().await?;
        let files = self.table.uncommitted().into_iter();
        let stored = StoredFiles { _files: try_join_all(files.map(|file| self.hand_over_file(file))).await? };
        self.chunks.clear();
        self.write_buffers.remove_if_unused();
        Ok(stored)
    }

    /// See [`crate::Client::hand_over_in_memory`].
    pub(crate) fn hand_over_in_memory<T>(&self, end: impl FnOnce() -> T) -> Result<T, FsError> {
        let files = self.table.all();
        let frozen: Result<Vec<_>, _> = files.iter().map(|file| file.freeze().ok_or(file.inode)).collect();
        match frozen {
            Ok(_frozen) if self.mount_state.is_complete() => Ok(end()),
            Ok(_) => Err(FsError::unavailable("the mount's state was too large to be saved")),
            Err(inode) => {
                let path = self.metadata.path(inode);
                Err(FsError::unavailable(format!("the object store does not take the bytes of {path}")))
            }
        }
    }

    async fn hand_over_file(self: &Arc<Self>, file: Arc<OpenFile>) -> Result<StoredFile, FsError> {
        let _commit_lock = self.store_file(&file).await?;
        if !file.save_stored_changes() {
            return Err(FsError::unavailable(format!("{} is still being written", self.metadata.path(file.inode))));
        }
        Ok(StoredFile { file, _commit_lock })
    }

    /// Uploads the bytes that are written so far. Returns the lock that keeps commits away.
    async fn store_file(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<OwnedMutexGuard<()>, FsError> {
        let commit_lock = file.committing.clone().lock_owned().await;
        self.settle_commit(file).await?;
        self.reclaim_fence(file).await?;
        // A loss is handed over like any other.
        self.check_fence(file).ok();
        let blocks = file.with(|state| {
            state.seal_all();
            state.sealed_blocks()
        });
        for block in &blocks {
            self.start_upload(file, block.clone(), UploadFailure::Unreported);
        }
        for block in &blocks {
            if block.wait_for_upload().await != BlockStatus::Stored {
                let path = self.metadata.path(file.inode);
                return Err(FsError::unavailable(format!("the object store does not take the bytes of {path}")));
            }
        }
        Ok(commit_lock)
    }
}

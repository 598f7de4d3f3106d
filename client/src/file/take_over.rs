//! Passes open files from one process of a mount to the next.
//!
//! Not here: what is saved of a file (`state/uncommitted.rs`).
//! Invariant: a handle that has lost changes never continues them, because it would leave a hole or
//! mix old and new bytes. Only appending goes on, and its `fsync` and `close` report the loss.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_metaclient::mount_state::StateRecord;
use pando_types::{ErrorKind, FsError, InodeId, RangeSet, SegmentId};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::file::Files;
use crate::file::damage::REPORT_WAIT_MAX;
use crate::file::handle::{HandleId, OpenMode};
use crate::file::journal_records::SavedEntry;
use crate::file::losses::{Loss, LossEvent};
use crate::file::open_file::{OpenFile, SavedFencing, SavedPages, UncommittedFile};
use crate::file::open_handle::FileHandle;
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::file::state::FileState;
use crate::file::state::journal::Replay;
use crate::file::state::phase::{AcceptedAppend, Fencing, JournalData, JournalHeader};
use crate::file::state::sealed::BlockStatus;
use crate::file::state::uncommitted::{SavedReceipt, UncommittedKind, UncommittedSummary};
use crate::file::write::upload::UploadFailure;
use crate::segments::claims::SegmentClaim;

/// The files that are opened again at once, well below a connection's limit of requests.
const REOPENS_PARALLEL_MAX: usize = 128;
/// The most data that is handed over in memory: half of a mount's state.
const HANDED_BYTES_MAX: u64 = 1 << 30;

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
    version_of_pages: Option<u64>,
    /// Keeps a replayed journal from being committed before the shard has the file's name.
    commit_lock: Option<OwnedMutexGuard<()>>,
}

type SavedEntries = Vec<(SavedEntry, StateRecord)>;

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
        let is_refused = Some(handle.id) <= self.last_refused_handle && !handle.mode.append;
        match self.missing.map(|missing| missing.changes) {
            None | Some(UncommittedKind::Nothing) => !is_refused,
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
                self.broken_handles.insert(handle.id);
            } else {
                self.table.enter(handle.inode).await;
                files.entry(handle.inode).or_default().handles.push(handle);
            }
        }
        for (SavedFencing(inode, fencing), _) in self.mount_state.inherit()? {
            files.entry(inode).or_default().fencing = Some(fencing);
        }
        let mut journals = self.inherit_journals()?;
        let mut commands = HashMap::new();
        for (UncommittedFile { inode, summary, stored }, record) in self.mount_state.inherit()? {
            let inherited = files.entry(inode).or_default();
            inherited.last_refused_handle = summary.last_refused_handle;
            if let Some(SavedReceipt { id, position, .. }) = summary.receipt() {
                let command = commands.entry(id.op).or_insert_with(|| self.metadata.inherit_commit(id));
                inherited.receipt = Some(CommitReceipt { command: command.clone(), position });
            }
            match (stored, summary.journal()) {
                _ if inherited.handles.is_empty() => inherited.missing = Some(summary),
                (Some(stored), _) => {
                    let (file, _) = self.table.file(inode, || self.new_file(stored.attr.clone(), false));
                    file.inherit(record, |state| {
                        state.inherit(stored, &mut claims);
                        self.continue_changes(inode, state, &summary);
                    });
                }
                (None, Some(header)) => {
                    let entries = self.entries_of(journals.remove(&inode).unwrap_or_default(), header);
                    let (file, _) = self.table.file(inode, || self.new_file(header.attr(inode), false));
                    inherited.commit_lock = Some(file.committing.clone().lock_owned().await);
                    let context =
                        Replay { receipt: inherited.receipt.take(), claims: &mut claims, budget: &self.budget };
                    file.replay((summary, record), entries, context);
                    file.with(|state| {
                        inherited.fencing.take().into_iter().for_each(|fencing| state.inherit_fencing(fencing));
                        self.continue_changes(inode, state, &summary);
                    });
                }
                (None, None) => inherited.missing = Some(summary),
            }
        }
        for (SavedPages(inode, version), _) in self.mount_state.inherit()? {
            files.entry(inode).and_modify(|file| file.version_of_pages = Some(version));
        }
        self.inherit_orphans()?;
        Ok(InheritedFiles { files, claims })
    }

    fn continue_changes(&self, inode: InodeId, state: &mut FileState, summary: &UncommittedSummary) {
        state.touch(Instant::now());
        state.directory = summary.directory;
        // An unreported loss may concern these changes.
        if let Some((_, error)) = self.losses.unreported(inode).zip(self.losses.error_of(inode)) {
            state.record_ranges(RangeSet::default(), error);
        }
    }

    fn inherit_journals(&self) -> Result<HashMap<InodeId, SavedEntries>, FsError> {
        for (append, record) in self.mount_state.inherit()? {
            self.keep_append(append, record);
        }
        let mut journals: HashMap<InodeId, SavedEntries> = HashMap::new();
        for (saved, record) in self.mount_state.inherit::<SavedEntry>()? {
            journals.entry(saved.inode).or_default().push((saved, record));
        }
        Ok(journals)
    }

    /// Leaves out the entries that the crash has hit before their step was saved, or after it.
    fn entries_of(&self, mut entries: SavedEntries, header: JournalHeader) -> SavedEntries {
        for (_, record) in entries.extract_if(.., |(saved, _)| !(header.first..header.end).contains(&saved.number)) {
            // The journal goes on, and uses such a number again.
            record.remove_at_once();
        }
        entries.sort_unstable_by_key(|(saved, _)| saved.number);
        if let Some(&JournalData::Appended(_, Some(append))) = entries.last().map(|(saved, _)| &saved.entry.data) {
            self.keep_append(append, self.mount_state.add(|| append));
        }
        entries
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

    /// Fetches the content maps, records the losses, and makes the handles usable.
    pub(crate) async fn reopen(
        self: &Arc<Self>,
        InheritedFiles { files, claims }: InheritedFiles,
    ) -> Result<(), FsError> {
        let reopens = stream::iter(files).map(|(inode, file)| self.reopen_file(inode, file));
        reopens.buffer_unordered(REOPENS_PARALLEL_MAX).try_collect::<()>().await?;
        for file in self.table.all() {
            file.withdraw_stored_changes();
            file.with(|state| state.restart_journal(0));
        }
        self.earlier_appends.retain(|handle, _| self.handles.contains_key(handle));
        drop(claims);
        if self.metadata.has_write_leases() {
            self.table.uncommitted().iter().for_each(|file| file.with(|state| state.inherit_lease()));
            self.start_claims(self.table.uncommitted());
        }
        // The writers' next calls return only after this, and others may publish their files then.
        tokio::time::timeout(REPORT_WAIT_MAX, self.report_losses()).await.ok();
        Ok(())
    }

    async fn reopen_file(&self, inode: InodeId, mut inherited: InheritedFile) -> Result<(), FsError> {
        if let Some((_, file)) = inherited.commit_lock.as_ref().zip(self.table.find(inode)) {
            self.settle_commit(&file).await?;
        }
        if let Some(receipt) = inherited.receipt.clone()
            && let FileFate::Applied(attr) = self.metadata.commit_fate(inode, receipt).await?
        {
            if inherited.version_of_pages == Some(attr.version - 1) {
                inherited.version_of_pages = Some(attr.version);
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
        if inherited.handles.is_empty() {
            return Ok(());
        }
        let (file, _) = self.table.file(inode, || self.new_file(page.attr.clone(), false));
        file.insert_first_page(&page);
        file.with(|state| state.directory = state.directory.or(directory));
        if let Some(fencing) = inherited.fencing {
            file.with(|state| state.inherit_fencing(fencing));
        }
        if let Some(version) = inherited.version_of_pages {
            file.with(|state| state.begin_mapping(version, &self.page_copies));
        }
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

    fn break_handle(&self, handle: &InheritedHandle) {
        self.broken_handles.insert(handle.id);
        self.leave(handle.inode);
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
        Ok(StoredFiles { _files: try_join_all(files.map(|file| self.hand_over_file(file))).await? })
    }

    /// See [`crate::Client::hand_over_in_memory`].
    pub(crate) fn hand_over_in_memory<T>(&self, end: impl FnOnce() -> T) -> Result<T, FsError> {
        let files = self.table.all();
        if files.iter().map(|file| file.query(FileState::buffered_bytes)).sum::<u64>() > HANDED_BYTES_MAX {
            return Err(FsError::unavailable("more than 1 GiB of written data waits for the object store"));
        }
        let frozen: Result<Vec<_>, _> = files.iter().map(|file| file.freeze_in_journal().ok_or(file.inode)).collect();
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

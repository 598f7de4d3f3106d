//! Orders this client's reads and writes against those of other clients, by write leases.
//!
//! See docs/internals/write-leases.md. Not here: the leased ranges of a file (`state/lease.rs`),
//! and answering the leader (`sharing/recalls.rs`).
//!
//! Invariants:
//! - A file that only this client uses gets its lease with the request that opens or creates it.
//! - In an outage a mount waits for a lease, unless it appends or was the only writer of a file
//!   that is not mapped. Such writes go on without one, and their commit's guard decides.

pub(super) mod recalls;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pando_metaclient::meta::SharedAnswer;
use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_metaclient::{BootInstant, Moment};
use pando_types::request::{Content, FileAccess, FileIntent, ShareFile, WriteGrant};
use pando_types::{Attr, Errno, ErrorKind, FileRange, FsError, InodeId};

use crate::file::Files;
use crate::file::grants::{GrantMark, SpareLease};
use crate::file::handle::{HandleId, OpenMode, OpenView};
use crate::file::metadata::{Metadata, is_outage};
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::phase::LeaseOrigin;

/// A write to a file without other writers waits this long for a shard that does not answer.
const SILENT_SHARD_WAIT: Duration = Duration::from_secs(3);
/// The pause between two attempts of a write that waits for its shard.
const SHARD_PAUSE: Duration = Duration::from_millis(200);

/// The first page of a file that is being opened, and the lease that has come with it.
pub(super) struct OpeningPage {
    pub(super) page: Content,
    lease: Option<(WriteGrant, GrantMark)>,
    since: Moment,
    is_shared: bool,
    /// The lease may outlast the close.
    is_lasting: bool,
}

/// Counts a request for a file's lease until it is dropped.
struct LeaseRequest<'a>(&'a OpenFile);

impl<'a> LeaseRequest<'a> {
    fn begin(file: &'a OpenFile) -> LeaseRequest<'a> {
        file.lease_requests.fetch_add(1, Ordering::SeqCst);
        LeaseRequest(file)
    }
}

impl Drop for LeaseRequest<'_> {
    fn drop(&mut self) {
        self.0.lease_requests.fetch_sub(1, Ordering::SeqCst);
    }
}

fn whole_file(number: u64) -> WriteGrant {
    WriteGrant { number, range: FileRange::ALL, is_shared: false, is_uninterrupted: true }
}

/// Call it before the file has the lease.
fn note_lasting_lease(file: &OpenFile, grant: WriteGrant, mark: GrantMark) {
    if grant.range == FileRange::ALL {
        *file.lasting_lease.lock() = Some(SpareLease { number: grant.number, mark, is_shared: grant.is_shared });
    }
}

impl Files {
    pub(crate) fn grant_mark(&self) -> GrantMark {
        self.grants.mark()
    }

    /// Whether a change of this range must first get a lease.
    pub(super) fn lacks_lease(&self, state: &FileState, range: FileRange) -> bool {
        (!state.has_lease(range) || self.doubts_lease(state)) && self.metadata.has_write_leases()
    }

    /// Others take the lease of a silent client. A later write would share the guard of a version
    /// before theirs, and be refused.
    fn doubts_lease(&self, state: &FileState) -> bool {
        state.shared_inode().is_some_and(|inode| {
            self.waits_for_leases.load(Ordering::Relaxed)
                && self.metadata.has_write_leases()
                && self.metadata.was_cut_off(inode, BootInstant::now())
        })
    }

    pub(crate) fn has_writer(&self, inode: InodeId) -> bool {
        self.table.find(inode).is_some_and(|file| file.query(|state| state.writers > 0))
    }

    /// See [`crate::Client::writes_beside_others`].
    pub(crate) fn writes_beside_others(&self, inode: InodeId) -> bool {
        self.table.find(inode).is_some_and(|file| file.query(|state| state.writers > 0 && state.is_shared()))
    }

    /// Returns false if the lease may have been recalled or lost since `mark`.
    fn add_lease(&self, file: &OpenFile, grant: WriteGrant, origin: LeaseOrigin, mark: GrantMark) -> bool {
        file.with(|state| {
            let is_valid = self.grants.is_valid(file.inode, mark) && !state.is_grant_overtaken(grant.number);
            if is_valid {
                state.add_lease(grant, origin);
            } else {
                state.note_unused_grant(grant);
            }
            is_valid
        })
    }

    /// Takes an uninterrupted lease, and the attributes that have come with it.
    fn take_grant(&self, file: &OpenFile, grant: WriteGrant, attr: &Attr, mark: GrantMark) {
        file.with(|state| {
            state.observe(attr);
            if self.grants.is_valid(file.inode, mark) {
                state.advance_base_by_grant(attr.version);
            }
        });
        self.add_lease(file, grant, LeaseOrigin::Shard, mark);
    }

    /// The content map for an open.
    pub(super) async fn page_for_open(
        &self,
        metadata: &dyn Metadata,
        inode: InodeId,
        mode: OpenMode,
        view: OpenView,
    ) -> Result<OpeningPage, FsError> {
        let since = metadata.moment();
        let is_lasting = mode.append || mode.truncate;
        let takes_lease = mode.write && metadata.has_write_leases();
        let takes_read_lease =
            view == OpenView::Leased && mode.read && metadata.has_write_leases() && !is_snapshot_inode(inode);
        let page = match metadata.cached_content(inode, mode.write).await? {
            None if !takes_lease && !takes_read_lease => Some(metadata.content(inode, 0).await?),
            page => page,
        };
        if let Some(page) = page
            && (view == OpenView::Committed || !metadata.is_written_elsewhere(inode, since))
        {
            // The leader has granted it without knowing of this client's changes.
            let spare = if takes_lease && !self.is_ahead(inode) { self.grants.spare(inode) } else { None };
            let grant = |spare: SpareLease| WriteGrant { is_shared: spare.is_shared, ..whole_file(spare.number) };
            let lease = spare.map(|spare| (grant(spare), spare.mark));
            return Ok(OpeningPage { page, lease, since, is_shared: false, is_lasting });
        }
        let intent = match mode {
            OpenMode { truncate: true, .. } => FileIntent::Write(FileRange::ALL),
            OpenMode { write: true, .. } => FileIntent::Open { is_certain: !mode.read || mode.append },
            _ => FileIntent::Read { range: FileRange::ALL, is_writer: self.has_writer(inode) },
        };
        let mark = self.grants.mark();
        // An open file claims its changes first, which `acquire` does.
        let is_clean = self.table.find(inode).is_none_or(|file| file.query(FileState::awaits_first_lease));
        let request = ShareFile {
            wants_content: true,
            is_clean,
            wants_read_lease: takes_read_lease || mode.read && mode.write,
            ..ShareFile::new(inode, intent)
        };
        let SharedAnswer { access, since } = metadata.share(request).await?;
        let page = access.content.ok_or_else(|| FsError::bug("the answer to an open has no content map"))?;
        let lease = access.grant.filter(|grant| grant.is_uninterrupted).map(|grant| (grant, mark));
        let is_shared = mode.write && access.is_written_elsewhere;
        Ok(OpeningPage { page, lease, since, is_shared, is_lasting })
    }

    /// Call it after the page is in the file's state.
    pub(super) fn take_opening_lease(&self, file: &OpenFile, opening: &OpeningPage) {
        file.note_refreshed(opening.since);
        if opening.is_shared {
            file.with(FileState::mark_shared);
        }
        if let Some((grant, mark)) = opening.lease.filter(|_| file.query(|state| state.claim().is_none())) {
            if opening.is_lasting {
                note_lasting_lease(file, grant, mark);
            }
            self.take_grant(file, grant, &opening.page.attr, mark);
        }
    }

    /// Keeps the lease of a file that is closed, because `>` and `>>` often open it again.
    pub(super) fn keep_lasting_lease(&self, file: &OpenFile) {
        let Some(spare) = *file.lasting_lease.lock() else { return };
        let is_sole_writer = |state: &FileState| {
            state.has_lease(FileRange::ALL)
                && state.lease_origin() == Some(LeaseOrigin::Shard)
                && state.last_grant() == spare.number
                && state.is_shared() == spare.is_shared
        };
        if spare.mark.is_recent() && file.is_clean() && file.query(is_sole_writer) {
            self.grants.keep_spares(&[file.inode], spare);
        }
    }

    /// Takes the lease that a create has brought, which was sent after `mark`.
    pub(super) fn take_new_lease(&self, file: &OpenFile, mark: GrantMark) {
        if self.metadata.has_write_leases() && !self.take_delegated_lease(file) && mark.is_recent() {
            self.add_lease(file, whole_file(0), LeaseOrigin::Shard, mark);
        }
    }

    fn take_delegated_lease(&self, file: &OpenFile) -> bool {
        let mark = self.grants.mark();
        self.metadata.delegated_attr(file.inode).is_some()
            && self.add_lease(file, whole_file(0), LeaseOrigin::Delegation, mark)
    }

    /// Gets a lease on a range. It may be recalled again before the caller uses it.
    pub(super) async fn acquire_range(self: &Arc<Self>, file: &Arc<OpenFile>, range: FileRange) -> Result<(), FsError> {
        self.acquire(file, file.query(|state| state.intent_to_write(range))).await.map(drop)
    }

    /// Asks for a lease. Returns false if the shard wants an append committed at once instead.
    pub(super) async fn acquire(self: &Arc<Self>, file: &Arc<OpenFile>, intent: FileIntent) -> Result<bool, FsError> {
        let FileIntent::Write(wanted) = intent else { return self.request_lease(file, intent).await };
        let mut strides = file.acquiring.lock().await;
        if file.query(|state| self.doubts_lease(state)) {
            file.with(FileState::lose_lease);
            self.pause_for_shard().await?;
        }
        if !file.query(|state| state.has_lease(wanted)) {
            self.request_lease(file, FileIntent::Write(strides.widen(wanted, Instant::now()))).await?;
            strides.note_answer(Instant::now());
        }
        Ok(true)
    }

    async fn request_lease(self: &Arc<Self>, file: &Arc<OpenFile>, intent: FileIntent) -> Result<bool, FsError> {
        if self.take_delegated_lease(file) {
            return Ok(true);
        }
        let is_append = intent == FileIntent::Append;
        let is_lasting = is_append || intent == FileIntent::Write(FileRange::ALL);
        let mark = self.grants.mark();
        let request = LeaseRequest::begin(file);
        let answer = tokio::select! {
            biased;
            answer = self.ask_for_lease(file, intent) => answer,
            () = self.wait_for_silence(file, is_append) => Err(FsError::unavailable("the file's shard does not answer")),
        };
        let must_wait = || !is_append && (self.waits_for_shard(file) || self.waits_for_first_lease(file));
        match answer {
            Ok(FileAccess { attr, grant: Some(grant), .. }) if !grant.is_uninterrupted => {
                file.with(|state| state.decline_lease(grant, &attr));
                drop(request);
                if !self.commit_interrupted(file).await? {
                    self.add_lease(file, grant, LeaseOrigin::Shard, mark);
                }
            }
            Ok(FileAccess { attr, grant: Some(grant), neighbours, .. }) => {
                // The recall of a void grant must not void the next one, or two writers starve.
                if is_lasting && self.grants.is_valid(file.inode, mark) {
                    note_lasting_lease(file, grant, mark);
                }
                self.take_grant(file, grant, &attr, mark);
                self.grants.keep_spares(&neighbours, SpareLease { number: grant.number, mark, is_shared: false });
            }
            Ok(FileAccess { attr, .. }) if is_append => {
                file.with(|state| {
                    state.observe(&attr);
                    state.mark_shared();
                });
                return Ok(false);
            }
            // The shard has ended the session, and the next attempt has a new one.
            Ok(_) if must_wait() => self.pause_for_shard().await?,
            Err(error) if is_outage(&error) && must_wait() => {
                let file = self.metadata.path(file.inode);
                tracing::warn!(file, %error, "a write waits for the metadata servers; other mounts may write this file");
                self.pause_for_shard().await?;
            }
            // The client ends, and may have reported already that all its data is saved.
            Err(error) if is_outage(&error) && self.waits().is_stopped() => return Err(error),
            answer => {
                tracing::debug!(inode = %file.inode, error = ?answer.err(), "a file is written without a lease");
                self.add_lease(file, whole_file(0), LeaseOrigin::Assumed, self.grants.mark());
                self.has_unclaimed.store(true, Ordering::Release);
            }
        }
        Ok(true)
    }

    /// Commits the changes of an interrupted lease, because new changes would share their guard and
    /// be refused with them. Returns false if asking for the lease again would not help.
    async fn commit_interrupted(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<bool, FsError> {
        if self.commit_for_others(file).await {
            return Ok(true);
        }
        let failure = file.query(|state| (!state.is_abandoned() && !state.is_lost()).then(|| state.last_failure()));
        match failure.filter(is_outage) {
            Some(_) if self.waits_for_shard(file) && !self.metadata.is_confirmed(file.inode) => {
                self.pause_for_shard().await.map(|()| true)
            }
            Some(error) => Err(error),
            None => Ok(false),
        }
    }

    pub(super) fn waits_for_shard(&self, file: &OpenFile) -> bool {
        self.waits_for_leases.load(Ordering::Relaxed)
            && file.query(FileState::may_have_other_writers)
            && self.metadata.has_write_leases()
    }

    /// Another client may have written without a history, which would refuse the commit.
    fn waits_for_first_lease(&self, file: &OpenFile) -> bool {
        self.waits().has_no_limit() && !file.query(FileState::was_sole_writer)
    }

    pub(super) async fn pause_for_shard(&self) -> Result<(), FsError> {
        if self.metadata.is_given_up() {
            return Err(FsError::unavailable("the client has ended or is shut out, so it gets no write lease"));
        }
        tokio::time::sleep(SHARD_PAUSE).await;
        Ok(())
    }

    async fn ask_for_lease(&self, file: &OpenFile, intent: FileIntent) -> Result<FileAccess, FsError> {
        self.claim(file).await?;
        let is_first = file.query(|state| state.last_grant() == 0 && !state.is_shared());
        let wants_neighbours = is_first && self.grants.follows_neighbour(file.inode);
        let is_clean = file.query(FileState::awaits_first_lease);
        let request = ShareFile { is_clean, wants_neighbours, ..ShareFile::new(file.inode, intent) };
        Ok(self.metadata.share(request).await?.access)
    }

    /// Completes when a write should go on without its shard.
    async fn wait_for_silence(&self, file: &OpenFile, is_append: bool) {
        let may_go_on =
            || !file.query(FileState::may_have_other_writers) && (is_append || !self.waits_for_first_lease(file));
        loop {
            tokio::time::sleep(SILENT_SHARD_WAIT).await;
            if may_go_on() && !self.metadata.is_confirmed(file.inode) {
                return;
            }
        }
    }

    /// Tells the leader of the file's uncommitted changes, if it may not know of them.
    pub(super) async fn claim(&self, file: &OpenFile) -> Result<(), FsError> {
        let mark = self.grants.mark();
        let Some(intent) = file.query(FileState::claim) else { return Ok(()) };
        match self.metadata.share(ShareFile::new(file.inode, intent)).await {
            Err(error) if error.kind != ErrorKind::User => return Err(error),
            // The commit reports why the file cannot be written.
            Err(_) | Ok(_) => {}
        }
        file.with(|state| {
            if self.grants.is_valid(file.inode, mark) {
                state.mark_claimed();
            }
        });
        Ok(())
    }

    /// Makes attributes exact that an answer to a request after `since` has brought.
    pub(crate) async fn exact_attr(&self, metadata: &dyn Metadata, attr: Attr, since: Moment) -> Result<Attr, FsError> {
        if !metadata.is_written_elsewhere(attr.inode, since) {
            return Ok(attr);
        }
        let intent = FileIntent::Size { is_writer: self.has_writer(attr.inode) };
        match metadata.share(ShareFile::new(attr.inode, intent)).await {
            Err(error) if error.errno == Errno::ENOENT => Ok(attr),
            answer => Ok(answer?.access.attr),
        }
    }

    /// Has the other clients commit their changes of a file. `None` if the file is gone.
    pub(crate) async fn commit_others(&self, inode: InodeId) -> Result<Option<Attr>, FsError> {
        let intent = FileIntent::Read { range: FileRange::ALL, is_writer: false };
        match self.metadata.share(ShareFile::new(inode, intent)).await {
            Err(error) if error.errno == Errno::ENOENT => Ok(None),
            answer => Ok(Some(answer?.access.attr)),
        }
    }

    /// Before new attributes of a file with several writers. They could otherwise wait for this
    /// client's commit, and another client's earlier write could come after that.
    pub(crate) async fn commit_shared(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        let is_due = |state: &FileState| state.is_shared() && !state.is_clean() && !state.is_replacing();
        if let Some(file) = self.table.find(inode).filter(|file| file.query(is_due)) {
            Box::pin(self.commit_others(inode)).await?;
            Box::pin(self.commit_for_others(&file)).await;
        }
        Ok(())
    }

    /// Whether no other client can have changed a range without this client's knowledge, because it
    /// has the range to itself.
    pub(crate) fn has_alone(&self, file: &OpenFile, range: FileRange) -> bool {
        file.query(|state| state.leases_read(range))
            || is_snapshot_inode(file.inode)
            || self.metadata.delegated_attr(file.inode).is_some()
    }

    /// See [`crate::Client::refresh_range`].
    pub(crate) async fn refresh_range(&self, id: HandleId, range: FileRange) -> Result<(), FsError> {
        let file = self.handle(id)?.file.clone();
        let intent = FileIntent::Read { range, is_writer: file.query(|state| state.writers > 0) };
        let request = ShareFile { wants_read_lease: true, ..ShareFile::new(file.inode, intent) };
        let SharedAnswer { access, since } = self.metadata.share(request).await?;
        file.with(|state| state.observe(&access.attr));
        file.note_refreshed(since);
        Ok(())
    }

    /// See [`crate::Client::newest_attr`].
    pub(crate) async fn newest_attr(&self, id: HandleId) -> Result<Attr, FsError> {
        let file = self.handle(id)?.file.clone();
        if file.query(FileState::is_behind) {
            Box::pin(self.with_map(&file, |_| Ok(()))).await?;
        }
        self.attr(id)
    }

    /// Commits the appended bytes below `end` whose position other clients can still change.
    pub(super) async fn place_appends(self: &Arc<Self>, file: &Arc<OpenFile>, end: u64) -> Result<(), FsError> {
        if file.is_clean() || !file.query(|state| state.has_unplaced_appends(end)) || !self.metadata.has_write_leases()
        {
            return Ok(());
        }
        Box::pin(self.commit(file)).await
    }

    /// See [`crate::Client::order_append`].
    pub(crate) async fn order_append(self: &Arc<Self>, id: HandleId) {
        let Ok(handle) = self.handle(id) else { return };
        if handle.mode.append && !handle.file.query(|state| state.has_unfinished_append() || state.is_failing()) {
            // The bytes are accepted, so the next call reports a failure.
            self.place_appends(&handle.file, u64::MAX).await.ok();
        }
    }
}

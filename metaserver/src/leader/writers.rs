//! Write leases: grants them, and recalls them for readers, for writers and for changes that come
//! without a lease.
//!
//! See docs/internals/write-leases.md. Waiting clients repeat their requests, and clients with
//! uncommitted changes tell a new leader of them.
//!
//! Not here: the tables (`writers/`), refusing a late commit (engine).
//! Invariant: while a client has a write lease on a file, no other client caches that file.

mod absent_clients;
mod changes;
mod file;
mod history;
mod late_removals;
mod open_writers;
mod recent_files;
mod table;

use std::time::Duration;

use pando_engine::{Kv, read};
use pando_metrics::Wait;
use pando_types::holdings::SlotMask;
use pando_types::request::{
    CLAIMED_RANGES_MAX, FileIntent, InodeRange, RecallNeed, ReturnWrites, ShareFile, UnsavedByte, WriteGrant,
    WriteRecall,
};
use pando_types::{Errno, FileKind, FileRange, FsError, InodeId, RangeSet, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::info;

use self::file::{FileWriters, Waiter, WaiterRole};
use self::open_writers::NO_GRANT;
use self::table::WriterTable;
use super::sessions::is_open;
use super::{Leader, OpenSummary};

/// The longest that a request waits. It is well below the time after which a client repeats it.
const ANSWER_AFTER: Duration = Duration::from_secs(1);
/// How often a waiting request checks whether a holder has fallen silent.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The most leased ranges of one file: 64 for each of 4,096 ranks.
const RANGES_PER_FILE_MAX: usize = 256 << 10;
/// With more written files than this, followers get no list of them, and grant no leases.
const LISTED_FILES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Writers(Mutex<WriterTable>);

/// What a [`ShareFile`] has come to.
pub(crate) enum Sharing {
    Waiting(u64),
    WaitingForStore { ticket: u64, unsaved: Option<UnsavedByte> },
    Ready(Granted),
}

#[derive(Default)]
pub(crate) struct Granted {
    pub grant: Option<WriteGrant>,
    pub neighbours: Vec<InodeId>,
    pub has_read_lease: bool,
}

/// A request in the queue of a file, until this is dropped.
pub(crate) struct QueuedRequest<'a> {
    leader: &'a Leader,
    inode: InodeId,
    waiter: Waiter,
    /// The holders that this request has recalled, with their grants at that time.
    recalled: Vec<(SessionId, u64)>,
}

/// What all steps of one [`ShareFile`] have in common.
#[derive(Clone, Copy)]
struct ShareCall {
    inode: InodeId,
    session: SessionId,
    ticket: u64,
    is_clean: bool,
    wants_neighbours: bool,
    wants_read_lease: bool,
    deadline: Instant,
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        let mut table = self.leader.writer_table();
        if let Some(writers) = table.files.get_mut(&self.inode) {
            writers.remove_waiter(&self.waiter);
        }
        table.tidy(self.inode, Instant::now());
    }
}

impl QueuedRequest<'_> {
    /// Recalls the holders that this request has not asked since their last grant.
    fn recall(&mut self, table: &mut WriterTable, holders: &[SessionId], need: RecallNeed) {
        let Some(writers) = table.files.get_mut(&self.inode) else { return };
        for &session in holders {
            let grant = writers.holder(session).expect("the holder has a range").grant;
            if !self.recalled.contains(&(session, grant)) {
                self.recalled.push((session, grant));
                writers.note_recall(session, Instant::now());
                table.clients.recall(session, self.inode, need);
                if matches!(need, RecallNeed::ReadByWriter | RecallNeed::Write(_)) {
                    table.shared.insert(self.inode, Instant::now());
                }
                self.leader.clients.with_queue(session, |queue| queue.wake.notify_one());
            }
        }
    }

    /// Whether no other client has or comes first for the range. Otherwise recalls its holders.
    fn is_free(&mut self, table: &mut WriterTable) -> bool {
        let now = Instant::now();
        let Some(writers) = table.files.get_mut(&self.inode) else { return true };
        if writers.must_queue(&self.waiter) {
            return false;
        }
        let mut holders = writers.others_in(self.waiter.range, self.waiter.session);
        holders.retain(|&session| {
            let is_taken = writers.take_if_stuck(session, table.clients.is_polling(session, now));
            if is_taken {
                table.shared.insert(self.inode, now);
                info!(file = %self.inode, %session, "took a write lease that its client did not return in time");
            }
            !is_taken
        });
        let is_free = holders.is_empty() && !writers.must_queue(&self.waiter);
        self.recall(table, &holders, RecallNeed::Write(self.waiter.range));
        is_free
    }

    /// Waits for a change in the queue. Returns false once the deadline has passed.
    async fn pause(&self, deadline: Instant) -> bool {
        let until = deadline.min(Instant::now() + CHECK_INTERVAL);
        let _ = Wait::Recall.during(tokio::time::timeout_at(until, self.waiter.wake.notified())).await;
        Instant::now() < deadline
    }

    async fn wait_until_free(&mut self, deadline: Instant) -> bool {
        let leader = self.leader;
        while !self.is_free(&mut leader.writer_table()) {
            if !self.pause(deadline).await {
                return false;
            }
        }
        true
    }
}

impl Leader {
    /// The table, for the request of a client.
    fn writer_table(&self) -> MutexGuard<'_, WriterTable> {
        let mut table = self.current_writer_table();
        table.clients.note_request(Instant::now());
        table
    }

    fn current_writer_table(&self) -> MutexGuard<'_, WriterTable> {
        let mut table = self.writers.0.lock();
        table.enter_term(self.replica.shard, self.replica.group.term());
        table
    }

    fn enqueue(&self, call: ShareCall, range: FileRange, role: WaiterRole) -> QueuedRequest<'_> {
        let ShareCall { inode, session, ticket, .. } = call;
        let mut table = self.writer_table();
        let waiter = Waiter { id: table.next_number(), ticket, session, range, role, wake: Default::default() };
        table.files.entry(inode).or_default().add_waiter(waiter.clone());
        QueuedRequest { leader: self, inode, waiter, recalled: Vec::new() }
    }

    fn begin_call(&self, inode: InodeId, session: SessionId, ticket: Option<u64>) -> ShareCall {
        let mut table = self.writer_table();
        let ticket = ticket.filter(|ticket| table.has_issued(*ticket)).unwrap_or_else(|| table.next_number());
        let deadline = Instant::now() + ANSWER_AFTER;
        ShareCall {
            inode,
            session,
            ticket,
            is_clean: false,
            wants_neighbours: false,
            wants_read_lease: false,
            deadline,
        }
    }

    /// Recalls and grants what a request needs. The caller then reads the file.
    pub(crate) async fn share_file(&self, session: SessionId, request: &ShareFile) -> Result<Sharing, FsError> {
        let inode = request.inode;
        if let FileIntent::Claim { ranges, since } = &request.intent {
            return self.claim(inode, session, ranges, *since).await.map(|()| Sharing::Ready(Granted::default()));
        }
        self.wait_for_claims(session, SlotMask::of([inode.slot()])).await?;
        if self.file_size(inode).is_none() {
            return Ok(Sharing::Ready(Granted::default()));
        }
        let ShareFile { ticket, is_clean, wants_neighbours, wants_read_lease, .. } = *request;
        let call =
            ShareCall { is_clean, wants_neighbours, wants_read_lease, ..self.begin_call(inode, session, ticket) };
        let granted = match request.intent {
            FileIntent::Size { is_writer } => {
                self.recall_for_read(call, None, need_of_reader(is_writer)).await.then(Granted::default)
            }
            FileIntent::Publish => {
                self.recall_for_read(call, Some(FileRange::ALL), RecallNeed::Publish).await.then(Granted::default)
            }
            FileIntent::Read { range, is_writer } => {
                let is_ready = self.recall_for_read(call, Some(range), need_of_reader(is_writer)).await;
                is_ready.then(|| Granted { has_read_lease: self.lease_for_reading(call), ..Granted::default() })
            }
            FileIntent::Open { is_certain } => self.lease_if_free(call, is_certain).await?,
            FileIntent::Write(range) => self.lease(call, range).await?,
            FileIntent::Append => self.lease_for_appending(call).await?,
            FileIntent::Claim { .. } => unreachable!("a claim waits for nothing"),
        };
        Ok(granted.map_or_else(|| self.reason_to_wait(call), Sharing::Ready))
    }

    fn reason_to_wait(&self, ShareCall { inode, session, ticket, .. }: ShareCall) -> Sharing {
        match self.writer_table().files.get(&inode).and_then(|writers| writers.postponing_holder(session)) {
            Some(holder) => Sharing::WaitingForStore { ticket, unsaved: holder.unsaved },
            None => Sharing::Waiting(ticket),
        }
    }

    /// A new leader learns of the sessions only after its first requests.
    async fn is_live(&self, session: SessionId) -> Result<bool, FsError> {
        if self.clients.has_session(session) {
            return Ok(true);
        }
        self.replica.read(|view| is_open(view, self.replica.shard, session)).await
    }

    /// `None` unless the inode is a regular file.
    fn file_size(&self, inode: InodeId) -> Option<u64> {
        let attr = read::getattr(&self.replica.kv.view(), inode).ok()?;
        (attr.kind == FileKind::File).then_some(attr.size)
    }

    /// Has others commit their earlier changes of a range, or else of the size. Returns false if
    /// they have not done so by the deadline.
    async fn recall_for_read(&self, call: ShareCall, range: Option<FileRange>, need: RecallNeed) -> bool {
        if !self.has_other_writer(call.inode, call.session) {
            return true;
        }
        let mut queued = self.enqueue(call, range.unwrap_or(FileRange::EMPTY), WaiterRole::Reader);
        loop {
            let size = self.file_size(call.inode).filter(|size| range.is_none_or(|range| range.end() > *size));
            {
                let now = Instant::now();
                let mut table = self.writer_table();
                let is_polling = |session| table.clients.is_polling(session, now);
                let writers = table.files.get(&call.inode);
                let holders = writers.map(|writers| writers.unanswered(&queued.waiter, need, size, is_polling));
                let Some(holders) = holders.filter(|holders| !holders.is_empty()) else { return true };
                queued.recall(&mut table, &holders, need);
            }
            if !queued.pause(call.deadline).await {
                return false;
            }
        }
    }

    /// The lease comes first: a writer that this check misses recalls it.
    fn lease_for_reading(&self, call: ShareCall) -> bool {
        call.wants_read_lease
            && self.grant_file_lease(call.session, call.inode)
            && !self.has_other_writer(call.inode, call.session)
    }

    async fn lease_if_free(&self, call: ShareCall, is_certain: bool) -> Result<Option<Granted>, FsError> {
        if !self.recall_for_read(call, None, RecallNeed::ReadByWriter).await {
            return Ok(None);
        }
        let is_cached = !is_certain && self.is_cached_by_others(call.inode, call.session);
        if is_cached || self.has_other_writer(call.inode, call.session) {
            return Ok(Some(Granted { has_read_lease: self.lease_for_reading(call), ..Granted::default() }));
        }
        // Another writer may come first, and this one can do without the lease.
        let call = ShareCall { deadline: Instant::now(), ..call };
        Ok(Some(self.lease(call, FileRange::between(0, 1)).await?.unwrap_or_default()))
    }

    /// Appenders that meet each other commit every write, because a lease would move with each.
    async fn lease_for_appending(&self, call: ShareCall) -> Result<Option<Granted>, FsError> {
        let is_contended = |writers: &FileWriters| writers.is_contended(call.session, Instant::now());
        if !self.writer_table().files.get(&call.inode).is_some_and(is_contended) {
            return self.lease(call, FileRange::ALL).await;
        }
        let mut queued = self.enqueue(call, FileRange::ALL, WaiterRole::Change);
        let is_free = queued.wait_until_free(call.deadline).await;
        if let Some(writers) = self.writer_table().files.get_mut(&call.inode) {
            writers.note_writer(call.session, Instant::now());
        }
        Ok(is_free.then(Granted::default))
    }

    async fn lease(&self, call: ShareCall, range: FileRange) -> Result<Option<Granted>, FsError> {
        let ShareCall { inode, session, .. } = call;
        if range.length == 0 || !self.is_live(session).await? {
            return Ok(Some(Granted::default()));
        }
        // Only a client that knows of other writers names its ranges in a file's first content.
        if self.may_have_absent_writer(inode) && self.file_size(inode) == Some(0) {
            self.writer_table().shared.insert(inode, Instant::now());
        }
        let mut queued = self.enqueue(call, range, WaiterRole::Writer);
        loop {
            if !queued.wait_until_free(call.deadline).await {
                return Ok(None);
            }
            let _caches = self.revoke_for_writer(inode, session).await;
            let grant = {
                let mut table = self.writer_table();
                if !queued.is_free(&mut table) {
                    continue;
                }
                if table.files.get(&inode).is_some_and(|writers| writers.range_count() >= RANGES_PER_FILE_MAX) {
                    return Err(Errno::E2BIG.into());
                }
                let number = table.next_number();
                grant(&mut table, inode, session, range, number, call.is_clean)
            };
            let has_neighbours = call.wants_neighbours && !grant.is_shared;
            let neighbours = if has_neighbours { self.lease_neighbours(inode, session, grant.number) } else { vec![] };
            return Ok(Some(Granted { grant: Some(grant), neighbours, has_read_lease: false }));
        }
    }

    /// The caller has recalled the lease on their directory.
    fn lease_neighbours(&self, inode: InodeId, session: SessionId, number: u64) -> Vec<InodeId> {
        let view = self.replica.kv.view();
        let directory_of = |file| read::covering_directory(&view, file).ok().flatten();
        let Some(directory) = directory_of(inode).filter(|found| !self.is_changed_by_others(*found, session)) else {
            return Vec::new();
        };
        let mut files = Vec::from_iter(InodeRange::of(inode).inodes());
        files.retain(|file| *file != directory && directory_of(*file) == Some(directory));
        let mut table = self.writer_table();
        files.retain(|file| table.files.get(file).is_none_or(|writers| writers.is_left_to(session)));
        for file in &files {
            grant(&mut table, *file, session, FileRange::ALL, number, true);
        }
        drop(table);
        files.retain(|file| !self.is_leased_to_others(*file, session));
        files
    }

    /// Leases a file to the client that has just created it.
    pub(crate) fn lease_new_file(&self, inode: InodeId, session: SessionId) {
        let mut table = self.writer_table();
        // Otherwise this is a retry, or another client was quick. The commit's guard covers that.
        if !table.files.contains_key(&inode) {
            let number = table.next_number();
            grant(&mut table, inode, session, FileRange::ALL, number, true);
            table.files.get_mut(&inode).expect("it has just got a lease").is_new = true;
        }
    }

    /// Records the uncommitted changes of a client, so that others recall them.
    async fn claim(&self, inode: InodeId, session: SessionId, ranges: &[FileRange], since: u64) -> Result<(), FsError> {
        if ranges.len() > CLAIMED_RANGES_MAX {
            return Err(Errno::E2BIG.into());
        }
        self.find_old_leases().await?;
        if self.file_size(inode).is_none() || !self.is_live(session).await? {
            return Ok(());
        }
        let claimed = RangeSet::from_iter(ranges.iter().map(|range| (range.offset, range.end())));
        let was_uninterrupted = {
            let now = Instant::now();
            let mut table = self.writer_table();
            let number = table.next_number();
            table.clients.note_grant(session, inode, now);
            let writers = table.files.entry(inode).or_default();
            let was_covered = writers.covers(session, &claimed);
            let was_uninterrupted = writers.holder(session).is_some_and(|holder| {
                holder.forget_recalls();
                holder.is_uninterrupted &= was_covered;
                holder.is_uninterrupted
            });
            for range in claimed.to_file_ranges() {
                if writers.others_in(range, session).is_empty() && writers.range_count() < RANGES_PER_FILE_MAX {
                    writers.add(session, range, number, now);
                }
            }
            table.tidy(inode, now);
            was_uninterrupted
        };
        if !was_uninterrupted
            && self.replica.read(|view| read::is_unchanged_since(view, inode, &claimed, since, session)).await?
            && let Some(writers) = self.writer_table().files.get_mut(&inode)
            && writers.covers(session, &claimed)
            && let Some(holder) = writers.holder(session)
        {
            holder.is_uninterrupted = true;
        }
        // A new leader grants no leases before its clients have attached, which they do after this.
        if self.is_cached_by_others(inode, session) {
            drop(self.revoke_for_writer(inode, session).await);
        }
        Ok(())
    }

    pub(crate) fn return_writes(&self, session: SessionId, answer: &ReturnWrites) {
        let now = Instant::now();
        let mut table = self.writer_table();
        if answer.recall.grant == NO_GRANT {
            return table.questions.answer(session, answer);
        }
        // An answer to another leader says nothing about the leases and requests of this one.
        if table.has_issued(answer.recall.ticket)
            && let Some(writers) = table.files.get_mut(&answer.recall.inode)
        {
            let needs_history = answer.is_mapped && writers.holder(session).is_some();
            writers.apply_return(session, answer, now);
            if needs_history {
                table.shared.insert(answer.recall.inode, now);
            }
        }
        table.tidy(answer.recall.inode, now);
    }

    /// Whether a client other than `session` may have uncommitted changes of a file.
    pub(crate) fn has_other_writer(&self, inode: InodeId, session: SessionId) -> bool {
        self.writer_table().has_other_holder(inode, session, Instant::now())
    }

    /// Whether nobody has changed the bytes of a client's uncommitted changes so far.
    pub(crate) fn is_uninterrupted(&self, inode: InodeId, session: SessionId) -> bool {
        self.writer_table().files.get(&inode).is_some_and(|writers| writers.is_uninterrupted(session))
    }

    /// Keeps the files that a client must not cache, because others write them.
    pub(crate) fn retain_written_elsewhere(&self, files: &mut Vec<InodeId>, session: SessionId) {
        let is_other = |writer: SessionId| writer != session || writer == SessionId::LEADER;
        if !self.is_active() {
            let written = self.unconfirmed.written.lock();
            let writer_of = |file| written.binary_search_by_key(&file, |(known, _)| *known).map(|at| written[at].1);
            return files.retain(|file| writer_of(*file).is_ok_and(is_other));
        }
        let now = Instant::now();
        let table = self.writer_table();
        files.retain(|file| table.writer_of(*file, now).is_some_and(is_other));
    }

    /// All written files with their writers, in order. `None` if they are too many.
    pub(super) fn written_files(&self) -> Option<Vec<(InodeId, SessionId)>> {
        let now = Instant::now();
        let table = self.current_writer_table();
        if table.files.len() > LISTED_FILES_MAX {
            return None;
        }
        let mut files =
            Vec::from_iter(table.files.keys().filter_map(|file| Some((*file, table.writer_of(*file, now)?))));
        files.sort_unstable();
        Some(files)
    }

    /// Takes what a poll says of a client's open files. Returns whether recalls wait for it.
    pub(super) fn note_writer_poll(&self, session: SessionId, summary: Option<&OpenSummary>) -> bool {
        let mut table = self.writer_table();
        table.note_poll(session, summary, Instant::now()) || table.questions.has_unsent(session)
    }

    pub(super) fn take_write_recalls(&self, session: SessionId) -> Vec<WriteRecall> {
        let mut table = self.writer_table();
        let mut recalls = table.take_recalls(session);
        table.questions.send(session, &mut recalls);
        recalls
    }

    /// The files on which a client has had write leases since its polls last showed them closed.
    pub(super) fn leased_files(&self, session: SessionId) -> Vec<InodeId> {
        self.current_writer_table().clients.files_of(session)
    }

    /// Ends the leases of a client that will commit nothing more.
    pub(super) fn end_write_leases(&self, session: SessionId) {
        self.current_writer_table().remove_client(session, Instant::now());
    }
}

fn need_of_reader(is_writer: bool) -> RecallNeed {
    if is_writer { RecallNeed::ReadByWriter } else { RecallNeed::Read }
}

fn grant(
    table: &mut WriterTable,
    inode: InodeId,
    session: SessionId,
    range: FileRange,
    number: u64,
    is_clean: bool,
) -> WriteGrant {
    let now = Instant::now();
    table.clients.note_grant(session, inode, now);
    let writers = table.files.entry(inode).or_default();
    let grant = writers.grant(session, range, number, now);
    let holder = writers.holder(session).expect("it has just got a lease");
    if is_clean {
        holder.is_uninterrupted = true;
        holder.forget_recalls();
    }
    let is_shared = grant.is_shared || table.shared.contains(inode);
    WriteGrant { is_shared, is_uninterrupted: holder.is_uninterrupted, ..grant }
}

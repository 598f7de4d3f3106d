//! The write leases of one file, and the requests that wait for them. This module is pure.
//!
//! Invariants: leased ranges do not overlap, and each has a holder's record. Writers that want the
//! same bytes get them in the order of their tickets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pando_types::request::{RecallNeed, ReturnWrites, UnsavedByte, WriteGrant};
use pando_types::{FileRange, RangeSet, SessionId};
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a client that polls may leave its recalls without any answer. It is below the 30 s
/// after which waiting clients give up.
const RETURN_TIME_MAX: Duration = Duration::from_secs(20);
/// Waiting requests repeat their recall. After a longer gap the last one may just have been lost.
const RECALL_GAP_MAX: Duration = Duration::from_secs(5);
/// A file counts as written for this long after a lease was returned or a change has passed.
pub(super) const RECENT_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FileWriters {
    /// The end and the holder of each leased range, by its start.
    ranges: BTreeMap<u64, (u64, SessionId)>,
    holders: BTreeMap<SessionId, Holder>,
    waiters: Vec<Waiter>,
    /// The last writer without a lease, or the leader's id if there were several.
    recent: Option<(SessionId, Instant)>,
    /// This leader has created the file, and so knows all its writers.
    pub is_new: bool,
}

pub(super) struct Holder {
    first_grant: u64,
    pub grant: u64,
    pub granted_at: Instant,
    /// Nobody else has changed the bytes of its uncommitted changes.
    pub is_uninterrupted: bool,
    answered: AnsweredTickets,
    /// The first and the last of the recalls that have had no answer.
    recalled: Option<(Instant, Instant)>,
    /// Its last answer was that it waits for the store.
    is_postponing: bool,
    /// From that answer.
    pub unsaved: Option<UnsavedByte>,
}

/// The last ticket that a holder has answered, for each need that leaves it its lease.
#[derive(Default)]
struct AnsweredTickets {
    read: u64,
    read_by_writer: u64,
    publish: u64,
}

impl AnsweredTickets {
    fn contains(&self, need: RecallNeed, ticket: u64) -> bool {
        match need {
            RecallNeed::Read => self.read.max(self.read_by_writer).max(self.publish) >= ticket,
            RecallNeed::ReadByWriter => self.read_by_writer >= ticket,
            RecallNeed::Publish => self.publish >= ticket,
            RecallNeed::Write(_) => false,
        }
    }

    fn insert(&mut self, need: RecallNeed, ticket: u64) {
        let last = match need {
            RecallNeed::Read => &mut self.read,
            RecallNeed::ReadByWriter => &mut self.read_by_writer,
            RecallNeed::Publish => &mut self.publish,
            RecallNeed::Write(_) => return,
        };
        *last = ticket.max(*last);
    }
}

#[derive(Clone)]
pub(super) struct Waiter {
    /// Unlike the ticket, it differs between the attempts of a request.
    pub id: u64,
    pub ticket: u64,
    pub session: SessionId,
    pub range: FileRange,
    pub role: WaiterRole,
    pub wake: Arc<Notify>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaiterRole {
    Reader,
    /// It wants a lease.
    Writer,
    /// A change without a lease. Such changes do not wait for each other, as the log orders them.
    Change,
    /// Such a change on its way to the log.
    RunningChange,
    /// A commit under a lease on its way to the log. It keeps the range if the lease is lost.
    LeasedCommit,
}

impl WaiterRole {
    fn needs_range(self) -> bool {
        matches!(self, WaiterRole::Writer | WaiterRole::Change | WaiterRole::RunningChange)
    }
}

impl Holder {
    fn is_overdue(&self) -> bool {
        self.recalled.is_some_and(|(first, last)| last.saturating_duration_since(first) > RETURN_TIME_MAX)
    }

    /// Call it when the client has answered, or may never have got the recalls.
    pub fn forget_recalls(&mut self) {
        self.recalled = None;
    }
}

impl FileWriters {
    pub fn holder(&mut self, session: SessionId) -> Option<&mut Holder> {
        self.holders.get_mut(&session)
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.holders.keys().copied()
    }

    pub fn is_uninterrupted(&self, session: SessionId) -> bool {
        self.holders.get(&session).is_some_and(|holder| holder.is_uninterrupted)
    }

    /// Whether another client has a lease.
    pub fn is_shared_with(&self, session: SessionId) -> bool {
        self.sessions().any(|holder| holder != session)
    }

    /// A client other than `session` that cannot commit before the store is back. Of several, it is
    /// the one that knows the newest version.
    pub fn postponing_holder(&self, session: SessionId) -> Option<&Holder> {
        let others = self.holders.iter().filter(|(other, holder)| **other != session && holder.is_postponing);
        others.map(|(_, holder)| holder).max_by_key(|holder| holder.unsaved.map(|byte| byte.version))
    }

    /// Whether a client has the whole file without an interruption, and nobody waits for it.
    pub fn is_left_to(&self, session: SessionId) -> bool {
        self.waiters.is_empty() && self.is_uninterrupted(session) && self.ranges.get(&0) == Some(&(u64::MAX, session))
    }

    pub fn range_count(&self) -> usize {
        self.ranges.len()
    }

    pub fn is_unused(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty()
    }

    pub fn recent_writer(&self, now: Instant) -> Option<SessionId> {
        self.recent.filter(|(_, at)| now.saturating_duration_since(*at) < RECENT_TIME).map(|(session, _)| session)
    }

    pub fn note_writer(&mut self, session: SessionId, now: Instant) {
        let is_alone = self.recent_writer(now).is_none_or(|last| last == session);
        self.recent = Some((if is_alone { session } else { SessionId::LEADER }, now));
    }

    /// The leases that overlap a range, from the highest down.
    fn overlapping(&self, range: FileRange) -> impl Iterator<Item = (FileRange, SessionId)> {
        let below = self.ranges.range(..range.end()).rev();
        let leases = below.map(|(start, (end, session))| (FileRange::between(*start, *end), *session));
        leases.take_while(move |(leased, _)| leased.overlaps(range))
    }

    pub fn covers(&self, session: SessionId, ranges: &RangeSet) -> bool {
        ranges.iter().map(|(from, to)| FileRange::between(from, to)).all(|wanted| {
            self.overlapping(wanted).next().is_some_and(|(leased, holder)| {
                holder == session && leased.offset <= wanted.offset && leased.end() >= wanted.end()
            })
        })
    }

    /// The other holders of bytes in a range, each once.
    pub fn others_in(&self, range: FileRange, session: SessionId) -> Vec<SessionId> {
        let mut others: Vec<_> = self.overlapping(range).map(|(_, holder)| holder).collect();
        others.retain(|holder| *holder != session);
        others.sort_unstable();
        others.dedup();
        others
    }

    /// The holders whose answers a reader still needs. For the size it needs only the highest one
    /// at a time: what that one commits ends beyond the leases of all others. A file's only holder
    /// also has its times and mode, wherever its ranges are.
    pub fn unanswered(
        &self,
        reader: &Waiter,
        need: RecallNeed,
        size: Option<u64>,
        is_polling: impl Fn(SessionId) -> bool,
    ) -> Vec<SessionId> {
        let is_needed = |session: &SessionId| {
            let holder = &self.holders[session];
            let has_answered = holder.answered.contains(need, reader.ticket);
            let is_earlier = holder.first_grant < reader.ticket;
            *session != reader.session && is_earlier && !has_answered && !holder.is_overdue() && is_polling(*session)
        };
        let mut needed = self.others_in(reader.range, reader.session);
        needed.retain(is_needed);
        let asks_only_holder = reader.range.length == 0 && self.holders.len() == 1;
        let start = size.map(|size| if asks_only_holder { 0 } else { size });
        let beyond = start.map_or(FileRange::EMPTY, |start| FileRange::between(start, u64::MAX));
        needed.extend(self.overlapping(beyond).map(|(_, holder)| holder).find(is_needed));
        needed
    }

    /// Whether another request must end before this one may change its range.
    pub fn must_queue(&self, waiter: &Waiter) -> bool {
        let wants_lease = waiter.role == WaiterRole::Writer;
        self.waiters.iter().any(|other| {
            let comes_first = match other.role {
                WaiterRole::Reader => false,
                WaiterRole::Writer => other.ticket < waiter.ticket,
                WaiterRole::Change => wants_lease && other.ticket < waiter.ticket,
                WaiterRole::RunningChange => wants_lease,
                WaiterRole::LeasedCommit => !self.is_uninterrupted(other.session),
            };
            comes_first && other.session != waiter.session && other.range.overlaps(waiter.range)
        })
    }

    /// Whether another client writes the file, waits to write it, or has just written it.
    pub fn is_contended(&self, session: SessionId, now: Instant) -> bool {
        self.sessions().any(|holder| holder != session)
            || self.waiters.iter().any(|other| other.session != session && other.role.needs_range())
            || self.recent_writer(now).is_some_and(|writer| writer != session)
    }

    /// Ends the lease of a holder that is silent or overdue. Returns whether it was.
    pub fn take_if_stuck(&mut self, session: SessionId, is_polling: bool) -> bool {
        let is_stuck = !is_polling || self.holders[&session].is_overdue();
        if is_stuck {
            self.remove_holder(session);
        }
        is_stuck
    }

    pub fn note_recall(&mut self, session: SessionId, now: Instant) {
        if let Some(holder) = self.holders.get_mut(&session) {
            let repeated = holder.recalled.filter(|(_, last)| now.saturating_duration_since(*last) <= RECALL_GAP_MAX);
            holder.recalled = Some((repeated.map_or(now, |(first, _)| first), now));
        }
    }

    /// Leases a free range, and as much after it as nobody else has or waits for.
    pub fn grant(&mut self, session: SessionId, wanted: FileRange, number: u64, now: Instant) -> WriteGrant {
        assert!(self.others_in(wanted, session).is_empty(), "a range is recalled before it is granted");
        let waiting = self.waiters.iter().filter(|other| other.session != session && other.role.needs_range());
        let waiting: Vec<FileRange> = waiting.map(|other| other.range).collect();
        let has_others = self.sessions().any(|holder| holder != session);
        let next_lease = self.ranges.range(wanted.end()..).find(|(_, (_, holder))| *holder != session);
        let next_wanted = waiting.iter().filter(|other| other.end() > wanted.end()).map(|other| other.offset);
        let end = next_wanted.chain(next_lease.map(|(start, _)| *start)).min().unwrap_or(u64::MAX);
        let start = if has_others || !waiting.is_empty() { wanted.offset } else { 0 };
        let range = FileRange::between(start, end.max(wanted.end()));
        self.add(session, range, number, now);
        let is_shared = has_others || !waiting.is_empty();
        WriteGrant { number, range, is_shared, is_uninterrupted: self.is_uninterrupted(session) }
    }

    /// Records a lease on a range that no other client has.
    pub fn add(&mut self, session: SessionId, range: FileRange, number: u64, now: Instant) {
        let holder = self.holders.entry(session).or_insert(Holder {
            first_grant: number,
            grant: number,
            granted_at: now,
            is_uninterrupted: false,
            answered: AnsweredTickets::default(),
            recalled: None,
            is_postponing: false,
            unsaved: None,
        });
        holder.grant = number;
        holder.granted_at = now;
        let mut start = range.offset;
        let mut end = range.end();
        let around = FileRange::between(start.saturating_sub(1), end.saturating_add(1));
        for (leased, holder) in Vec::from_iter(self.overlapping(around)) {
            if holder == session {
                self.ranges.remove(&leased.offset);
                start = start.min(leased.offset);
                end = end.max(leased.end());
            } else {
                assert!(!leased.overlaps(range), "a byte has one holder");
            }
        }
        if start < end {
            self.ranges.insert(start, (end, session));
        }
    }

    /// Takes a holder's answer to a recall.
    pub fn apply_return(&mut self, session: SessionId, answer: &ReturnWrites, now: Instant) {
        let Some(holder) = self.holders.get_mut(&session) else { return };
        holder.forget_recalls();
        holder.is_postponing = answer.is_postponed;
        holder.unsaved = answer.unsaved;
        if answer.is_postponed {
            return;
        }
        holder.answered.insert(answer.recall.need, answer.recall.ticket);
        if answer.has_failed {
            holder.is_uninterrupted = false;
        }
        if holder.grant == answer.recall.grant && answer.released.length > 0 {
            self.release(session, answer.released);
            self.note_writer(session, now);
            if !self.ranges.values().any(|(_, holder)| *holder == session) {
                self.holders.remove(&session);
            }
        }
        let asked = if let RecallNeed::Write(range) = answer.recall.need { range } else { FileRange::EMPTY };
        self.wake(|waiter| {
            waiter.role == WaiterRole::Reader || waiter.range.overlaps(answer.released) || waiter.range.overlaps(asked)
        });
    }

    fn release(&mut self, session: SessionId, range: FileRange) {
        for (leased, _) in Vec::from_iter(self.overlapping(range).filter(|(_, holder)| *holder == session)) {
            self.ranges.remove(&leased.offset);
            if leased.offset < range.offset {
                self.ranges.insert(leased.offset, (range.offset, session));
            }
            if leased.end() > range.end() {
                self.ranges.insert(range.end(), (leased.end(), session));
            }
        }
    }

    pub fn remove_holder(&mut self, session: SessionId) {
        self.holders.remove(&session);
        self.ranges.retain(|_, (_, holder)| *holder != session);
        self.wake(|_| true);
    }

    pub fn add_waiter(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
    }

    /// The holders that a change passes can no longer rely on their leases.
    pub fn start_change(&mut self, change: &Waiter) {
        if let Some(waiter) = self.waiters.iter_mut().find(|waiter| waiter.id == change.id) {
            waiter.role = WaiterRole::RunningChange;
        }
        for session in self.others_in(change.range, change.session) {
            self.holder(session).expect("the holder has a range").is_uninterrupted = false;
        }
    }

    pub fn remove_waiter(&mut self, gone: &Waiter) {
        self.waiters.retain(|waiter| waiter.id != gone.id);
        if gone.role.needs_range() || gone.role == WaiterRole::LeasedCommit && !self.is_uninterrupted(gone.session) {
            self.wake(|waiter| waiter.role != WaiterRole::RunningChange && waiter.range.overlaps(gone.range));
        }
    }

    fn wake(&self, selects: impl Fn(&Waiter) -> bool) {
        self.waiters.iter().filter(|waiter| selects(waiter)).for_each(|waiter| waiter.wake.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use pando_types::InodeId;
    use pando_types::request::WriteRecall;

    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);

    fn waiter(ticket: u64, session: SessionId, range: FileRange, role: WaiterRole) -> Waiter {
        Waiter { id: ticket, ticket, session, range, role, wake: Arc::default() }
    }

    fn answer(grant: u64, need: RecallNeed, released: FileRange) -> ReturnWrites {
        let recall = WriteRecall { inode: InodeId(9), ticket: 50, grant, need };
        ReturnWrites { released, ..ReturnWrites::of_unused_lease(recall) }
    }

    #[test]
    fn grant_reaches_up_to_the_next_holder_or_waiter() {
        let now = Instant::now();
        let mut file = FileWriters::default();
        let first = file.grant(A, FileRange::between(10, 20), 1, now);
        assert_eq!((first.range, first.is_shared), (FileRange::ALL, false));
        let tail = FileRange::between(100, u64::MAX);
        file.apply_return(A, &answer(1, RecallNeed::Write(tail), tail), now);
        file.add_waiter(waiter(3, C, FileRange::between(300, 310), WaiterRole::Writer));
        let second = file.grant(B, FileRange::between(100, 110), 4, now);
        assert_eq!((second.range, second.is_shared), (FileRange::between(100, 300), true));
        assert_eq!(file.others_in(FileRange::between(99, 101), C), [A, B]);
    }

    #[test]
    fn answer_from_before_a_grant_releases_nothing() {
        let now = Instant::now();
        let mut file = FileWriters::default();
        file.grant(A, FileRange::ALL, 1, now);
        file.grant(A, FileRange::ALL, 2, now);
        file.apply_return(A, &answer(1, RecallNeed::Read, FileRange::ALL), now);
        assert_eq!(file.others_in(FileRange::ALL, B), [A]);
        file.apply_return(A, &answer(2, RecallNeed::Read, FileRange::ALL), now);
        assert!(file.is_unused());
    }

    #[test]
    fn size_needs_only_the_highest_holder_beyond_the_end() {
        let now = Instant::now();
        let mut file = FileWriters::default();
        file.add(A, FileRange::between(0, 100), 1, now);
        file.add(B, FileRange::between(100, u64::MAX), 2, now);
        let reader = waiter(7, C, FileRange::EMPTY, WaiterRole::Reader);
        let needed = |file: &FileWriters, size| file.unanswered(&reader, RecallNeed::Read, Some(size), |_| true);
        assert_eq!(needed(&file, 0), [B]);
        file.apply_return(B, &answer(2, RecallNeed::Read, FileRange::EMPTY), now);
        assert_eq!(needed(&file, 0), [A]);
        assert_eq!(needed(&file, 150), []);
        assert_eq!(file.unanswered(&reader, RecallNeed::ReadByWriter, Some(150), |_| true), [B]);
    }

    #[test]
    fn attributes_need_the_only_holder_also_within_the_file() {
        let mut file = FileWriters::default();
        file.add(A, FileRange::between(0, 100), 1, Instant::now());
        let needed = |range| {
            let reader = waiter(7, C, range, WaiterRole::Reader);
            file.unanswered(&reader, RecallNeed::Read, Some(150), |_| true)
        };
        assert_eq!(needed(FileRange::EMPTY), [A]);
        assert_eq!(needed(FileRange::between(120, 200)), []);
    }

    #[test]
    fn writers_keep_their_order_and_changes_pass_each_other() {
        let mut file = FileWriters::default();
        file.add_waiter(waiter(5, A, FileRange::ALL, WaiterRole::Change));
        assert!(!file.must_queue(&waiter(6, B, FileRange::ALL, WaiterRole::Change)));
        assert!(file.must_queue(&waiter(6, B, FileRange::ALL, WaiterRole::Writer)));
        assert!(!file.must_queue(&waiter(4, B, FileRange::ALL, WaiterRole::Writer)));
        file.start_change(&waiter(5, A, FileRange::ALL, WaiterRole::Change));
        assert!(file.must_queue(&waiter(4, B, FileRange::ALL, WaiterRole::Writer)));
    }

    #[test]
    fn commit_under_a_lease_holds_others_back_only_once_the_lease_is_taken() {
        let now = Instant::now();
        let mut file = FileWriters::default();
        file.grant(A, FileRange::ALL, 1, now);
        file.holder(A).unwrap().is_uninterrupted = true;
        file.add_waiter(waiter(5, A, FileRange::ALL, WaiterRole::LeasedCommit));
        let writer = waiter(4, B, FileRange::ALL, WaiterRole::Writer);
        assert!(!file.must_queue(&writer));
        file.take_if_stuck(A, false);
        assert!(file.must_queue(&writer));
    }

    #[test]
    fn lease_is_taken_only_from_a_silent_or_overdue_holder() {
        let now = Instant::now();
        let mut file = FileWriters::default();
        file.grant(A, FileRange::ALL, 1, now);
        file.note_recall(A, now);
        let again = now + 2 * RETURN_TIME_MAX;
        for second in 0..=RETURN_TIME_MAX.as_secs() {
            file.note_recall(A, again + Duration::from_secs(second));
            assert!(!file.take_if_stuck(A, true), "the first recall may have been lost");
        }
        file.note_recall(A, again + RETURN_TIME_MAX + Duration::from_secs(1));
        assert!(file.take_if_stuck(A, true));
        file.grant(B, FileRange::ALL, 2, now);
        assert!(file.take_if_stuck(B, false));
    }
}

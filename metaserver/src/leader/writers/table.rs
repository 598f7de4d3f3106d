//! The write leases of one shard, by file and by client, and the recalls that wait for a poll.
//!
//! A client does not return the lease of a closed file. The leader drops it when the client's polls
//! no longer show the file as open, so a file with one writer costs no request.
//! Not here: the rules for one file (`file.rs`). This module is pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use pando_types::limits::RECALLS_PER_ANSWER_MAX;
use pando_types::request::{InodeRange, RecallNeed, UNOPENED_LEASE_TIME, WriteRecall};
use pando_types::{InodeId, SessionId, ShardId};
use tokio::time::Instant;

use super::absent_clients::AbsentClients;
use super::file::{FileWriters, RECENT_TIME};
use super::open_writers::Questions;
use super::recent_files::RecentFiles;
use crate::leader::OpenSummary;
use crate::leader::clients::{POLL_TTL, RECONNECT_TIME_MAX, SILENT_TIME_MAX};

/// The least time between two searches for a client's closed files, and for gone clients.
const SWEEP_PAUSE: Duration = Duration::from_millis(500);
/// Clients poll every second. If none is heard for this long, the leader may be the one cut off.
const UNHEARD_TIME_MIN: Duration = Duration::from_secs(2);
/// A client whose polls do not say which files are open is asked for its leases beyond this many.
const UNLISTED_LEASES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct WriterTable {
    term: u64,
    /// Tickets and grants count up from here. Each term of each shard has a range of its own.
    first_number: u64,
    last_number: u64,
    pub files: HashMap<InodeId, FileWriters>,
    pub clients: WriterClients,
    /// The files that have had several writers lately. Their commits record the write history, also
    /// while only one client has a lease: another may be cut off with unsaved changes.
    pub shared: RecentFiles,
    pub questions: Questions,
    pub absent: AbsentClients,
    /// The files that are kept only for their recent writer, oldest first.
    idle: VecDeque<(Instant, InodeId)>,
    swept: Option<Instant>,
}

#[derive(Default)]
pub(super) struct WriterClients {
    by_session: BTreeMap<SessionId, WriterClient>,
    /// The time of the last request of any client, with or without leases.
    last_request: Option<Instant>,
}

struct WriterClient {
    /// It may have lost some of these leases.
    files: BTreeSet<InodeId>,
    recalls: Vec<(InodeId, RecallNeed)>,
    /// The time of its last poll or grant.
    seen: Instant,
    /// It counts as polling until then, because this leader has heard from nobody before.
    awaited_until: Instant,
    swept: Instant,
}

impl WriterClient {
    fn is_gone(&self, now: Instant) -> bool {
        now > self.awaited_until.max(self.seen + SILENT_TIME_MAX)
    }
}

impl WriterClients {
    /// A client that is silent for longer gets a new attachment, which voids its leases.
    pub fn is_polling(&self, session: SessionId, now: Instant) -> bool {
        self.by_session.get(&session).is_some_and(|client| now <= client.awaited_until.max(client.seen + POLL_TTL))
    }

    /// A silence that all clients have shared is no sign that one of them is gone.
    pub fn note_request(&mut self, now: Instant) {
        let Some(last) = self.last_request.replace(now).filter(|last| now > *last + UNHEARD_TIME_MIN) else { return };
        // Running requests have gone on for a moment after the last poll.
        for client in self.by_session.values_mut().filter(|client| last <= client.seen + 2 * POLL_TTL) {
            client.awaited_until = now + RECONNECT_TIME_MAX;
        }
    }

    pub fn note_grant(&mut self, session: SessionId, file: InodeId, now: Instant) {
        let new =
            || WriterClient { files: BTreeSet::new(), recalls: Vec::new(), seen: now, awaited_until: now, swept: now };
        let client = self.by_session.entry(session).or_insert_with(new);
        client.files.insert(file);
        client.seen = now;
    }

    pub fn files_of(&self, session: SessionId) -> Vec<InodeId> {
        self.by_session.get(&session).map_or_default(|client| Vec::from_iter(client.files.iter().copied()))
    }

    pub fn recall(&mut self, session: SessionId, file: InodeId, need: RecallNeed) {
        // A waiting request repeats a recall that has found no room.
        if let Some(client) = self.by_session.get_mut(&session)
            && client.recalls.len() < RECALLS_PER_ANSWER_MAX
            && !client.recalls.contains(&(file, need))
        {
            client.recalls.push((file, need));
        }
    }
}

impl WriterTable {
    /// Forgets the leases of an earlier term, because another leader may have granted them anew.
    pub fn enter_term(&mut self, shard: ShardId, term: u64) {
        if self.term != term {
            // A split or a merge moves a file to a shard whose term may be lower, or the same.
            let first_number = BuildHasherDefault::<DefaultHasher>::new().hash_one((shard.0, term)) / 2;
            *self = WriterTable { term, first_number, last_number: first_number, ..WriterTable::default() };
        }
    }

    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn has_issued(&self, ticket: u64) -> bool {
        (self.first_number..=self.last_number).contains(&ticket)
    }

    /// Whether a client other than `session` may have uncommitted changes of a file.
    pub fn has_other_holder(&self, file: InodeId, session: SessionId, now: Instant) -> bool {
        let is_other = |holder| holder != session && self.clients.is_polling(holder, now);
        self.files.get(&file).is_some_and(|writers| writers.sessions().any(is_other))
    }

    /// Who writes a file: one session, or the leader's id for several. A returned lease counts a
    /// little longer, because an answer may have been read before its commit.
    pub fn writer_of(&self, file: InodeId, now: Instant) -> Option<SessionId> {
        let writers = self.files.get(&file)?;
        let holders = writers.sessions().filter(|holder| self.clients.is_polling(*holder, now));
        let mut all = holders.chain(writers.recent_writer(now));
        let first = all.next()?;
        Some(if all.all(|other| other == first) { first } else { SessionId::LEADER })
    }

    /// Removes a file's entry, now or soon, if nothing needs it.
    pub fn tidy(&mut self, file: InodeId, now: Instant) {
        match self.files.get(&file).filter(|writers| writers.is_unused()) {
            Some(writers) if writers.recent_writer(now).is_some() => self.idle.push_back((now, file)),
            Some(_) => drop(self.files.remove(&file)),
            None => {}
        }
    }

    /// Takes what a poll reports. Returns whether it must be answered at once.
    pub fn note_poll(&mut self, session: SessionId, summary: Option<&OpenSummary>, now: Instant) -> bool {
        self.sweep(now);
        let Some(client) = self.clients.by_session.get_mut(&session) else { return false };
        client.seen = now;
        if now >= client.swept + SWEEP_PAUSE {
            client.swept = now;
            match summary {
                Some(summary) => self.drop_closed(session, summary, now),
                None => self.recall_surplus(session),
            }
        }
        self.clients.by_session.get(&session).is_some_and(|client| !client.recalls.is_empty())
    }

    fn drop_closed(&mut self, session: SessionId, summary: &OpenSummary, now: Instant) {
        let client = self.clients.by_session.get_mut(&session).expect("the client has just polled");
        let is_ended = |file: &InodeId| {
            let Some(holder) = self.files.get_mut(file).and_then(|writers| writers.holder(session)) else {
                return true;
            };
            summary.after > Some(holder.granted_at + UNOPENED_LEASE_TIME)
                && summary.ranges.binary_search(&InodeRange::of(*file)).is_err()
        };
        let ended: Vec<InodeId> = client.files.extract_if(.., is_ended).collect();
        if client.files.is_empty() {
            self.clients.by_session.remove(&session);
        }
        ended.into_iter().for_each(|file| self.remove_holder(file, session, now));
    }

    fn recall_surplus(&mut self, session: SessionId) {
        let client = self.clients.by_session.get_mut(&session).expect("the client has just polled");
        client.files.retain(|file| self.files.get_mut(file).is_some_and(|writers| writers.holder(session).is_some()));
        let surplus = client.files.len().saturating_sub(UNLISTED_LEASES_MAX);
        for file in Vec::from_iter(client.files.iter().copied().take(surplus.min(RECALLS_PER_ANSWER_MAX))) {
            self.clients.recall(session, file, RecallNeed::Read);
        }
    }

    fn remove_holder(&mut self, file: InodeId, session: SessionId, now: Instant) {
        if let Some(writers) = self.files.get_mut(&file) {
            writers.remove_holder(session);
        }
        self.tidy(file, now);
    }

    pub fn remove_client(&mut self, session: SessionId, now: Instant) {
        let Some(client) = self.clients.by_session.remove(&session) else { return };
        let may_commit_late = now > client.seen + POLL_TTL;
        for file in client.files {
            self.remove_holder(file, session, now);
            if may_commit_late {
                self.shared.insert(file, now);
            }
        }
    }

    fn sweep(&mut self, now: Instant) {
        if self.swept.is_some_and(|at| now < at + SWEEP_PAUSE) {
            return;
        }
        self.swept = Some(now);
        self.shared.age(now);
        self.questions.sweep();
        while let Some(&(at, file)) = self.idle.front()
            && now >= at + RECENT_TIME
        {
            self.idle.pop_front();
            if self.files.get(&file).is_some_and(|writers| writers.is_unused() && writers.recent_writer(now).is_none())
            {
                self.files.remove(&file);
            }
        }
        let gone = self.clients.by_session.iter().filter(|(_, client)| client.is_gone(now));
        for session in Vec::from_iter(gone.map(|(session, _)| *session)) {
            self.remove_client(session, now);
        }
    }

    /// Takes the recalls for one answer. If it is lost, the waiting requests add them again.
    pub fn take_recalls(&mut self, session: SessionId) -> Vec<WriteRecall> {
        let Some(client) = self.clients.by_session.get_mut(&session) else { return Vec::new() };
        let recall = |(inode, need)| {
            let grant = self.files.get_mut(&inode)?.holder(session)?.grant;
            Some(WriteRecall { inode, ticket: self.last_number, grant, need })
        };
        std::mem::take(&mut client.recalls).into_iter().filter_map(recall).collect()
    }
}

#[cfg(test)]
mod tests {
    use pando_types::FileRange;
    use pando_types::request::WriteGrant;

    use super::*;

    const WRITER: SessionId = SessionId(1);
    const READER: SessionId = SessionId(2);
    const OPEN: InodeId = InodeId(1000);
    const CLOSED: InodeId = InodeId(2000);

    fn table_with_leases(now: Instant) -> WriterTable {
        let mut table = WriterTable::default();
        for file in [OPEN, CLOSED] {
            table.files.entry(file).or_default().grant(WRITER, FileRange::ALL, 1, now);
            table.clients.note_grant(WRITER, file, now);
        }
        table
    }

    #[test]
    fn numbers_of_another_shard_or_term_count_as_neither_issued_nor_received() {
        let tables = [(0, 4), (0, 5), (1, 4), (1, 1)].map(|(shard, term)| {
            let mut table = WriterTable::default();
            table.enter_term(ShardId(shard), term);
            table.next_number();
            table
        });
        for (at, table) in tables.iter().enumerate() {
            for (other_at, other) in tables.iter().enumerate() {
                assert_eq!(table.has_issued(other.last_number), at == other_at);
                assert_eq!(WriteGrant::has_reached(table.last_number + 9, other.last_number), at == other_at);
            }
        }
    }

    #[test]
    fn lease_ends_when_a_later_poll_does_not_show_its_file() {
        let granted = Instant::now();
        let mut table = table_with_leases(granted);
        let mut poll = |at| {
            table.note_poll(WRITER, Some(&OpenSummary { ranges: vec![InodeRange::of(OPEN)], after: Some(at) }), at);
            [OPEN, CLOSED].map(|file| table.has_other_holder(file, READER, at))
        };
        assert_eq!(poll(granted + UNOPENED_LEASE_TIME), [true, true], "the client may yet open it");
        assert_eq!(poll(granted + 2 * UNOPENED_LEASE_TIME), [true, false]);
        assert_eq!(table.files.len(), 1);
    }

    #[test]
    fn holder_is_awaited_once_after_a_silence_of_all_clients() {
        let granted = Instant::now();
        let mut table = table_with_leases(granted);
        let mut is_awaited = |seconds| {
            let now = granted + Duration::from_secs(seconds);
            table.clients.note_request(now);
            table.note_poll(READER, None, now);
            table.has_other_holder(OPEN, READER, now)
        };
        assert_eq!([0, 3600, 3610, 3611, 7200].map(&mut is_awaited), [true, true, true, false, false]);
    }

    #[test]
    fn silent_client_is_ignored_by_readers_and_later_forgotten() {
        let granted = Instant::now();
        let mut table = table_with_leases(granted);
        assert_eq!(table.writer_of(OPEN, granted + POLL_TTL), Some(WRITER));
        assert_eq!(table.writer_of(OPEN, granted + 2 * POLL_TTL), None);
        table.note_poll(READER, None, granted + 2 * SILENT_TIME_MAX);
        assert!(table.files.is_empty() && table.clients.by_session.is_empty());
        assert!(table.shared.contains(OPEN), "its late commit needs the write history");
    }
}

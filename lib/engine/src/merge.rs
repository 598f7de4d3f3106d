//! Makes one shard of two frozen ones in the same store, without rewriting a record of their slots.
//!
//! Not here: freezing (`ops/freeze.rs`), and deciding that the merge happens (the shard map).
//! Invariant: the result depends only on the frozen states, so it is the same on every node.

use std::collections::BTreeMap;

use pando_types::holdings::{Declaration, Holdings};
use pando_types::interim::InterimSnapshots;
use pando_types::kept_files::KeptFiles;
use pando_types::placement::MergeOrigin;
use pando_types::{FeatureLevel, ProjectId, SessionId, ShardId};

use crate::error::{Corrupt, ReadError};
use crate::keys::account::{self, Account};
use crate::keys::ended_session::EndedSession;
use crate::keys::op_result::{self, OpResults};
use crate::keys::session::{self, Session};
use crate::keys::shard::{self, ShardState};
use crate::keys::slots::{self, Slots};
use crate::keys::{
    self, PREFIX_BYTES, after, ended_session, frozen, home_snapshot, interim_snapshots, kept_files, level, projects,
    removed, snapshots,
};
use crate::kv::{Batch, Record, View};
use crate::read;

/// The changes that create the shard `new`, and mark its sources as removed. `None` unless the
/// store has both of them, frozen for this merge.
pub fn merge(view: &impl View, new: ShardId, origin: &MergeOrigin) -> Result<Option<Batch>, ReadError> {
    let mut batch = Batch::default();
    for source in origin.sources {
        let is_frozen = view.get(&frozen::key(source))? == Some(frozen::encode(origin.frozen_in));
        if !is_frozen || view.get(&shard::applied_key(source))?.is_none() {
            return Ok(None);
        }
        delete_own_records(source, &mut batch);
        batch.put(removed::key(source), removed::encode());
    }
    let mut merge = Merge { view, sources: origin.sources, new, batch };
    merge.state()?;
    merge.snapshots()?;
    merge.projects()?;
    let replies_from = merge.sessions()?;
    merge.replies(&replies_from)?;
    merge.kept_files()?;
    merge.batch.put(shard::applied_key(new), shard::encode_applied(&origin.mark));
    Ok(Some(merge.batch))
}

/// Deletes a shard, but not the records of its slots.
pub fn delete_own_records(id: ShardId, batch: &mut Batch) {
    batch.delete(shard::applied_key(id));
    for (from, until) in keys::of_owner(&Slots::default(), id) {
        batch.delete_range(from, until);
    }
}

struct Merge<'v, V: View> {
    view: &'v V,
    sources: [ShardId; 2],
    new: ShardId,
    batch: Batch,
}

impl<V: View> Merge<'_, V> {
    /// The records of one kind, of both sources.
    fn records(&self, prefix: fn(ShardId) -> Vec<u8>) -> Result<Vec<Record>, ReadError> {
        let mut records = Vec::new();
        for prefix in self.sources.map(prefix) {
            let copy = |key: &[u8], value: &[u8]| Ok((key.to_vec(), value.to_vec()));
            records.extend(read::collect(self.view, &prefix, &after(&prefix), usize::MAX, copy)?);
        }
        Ok(records)
    }

    fn values<T>(
        &self,
        key: fn(ShardId) -> Vec<u8>,
        decode: fn(&[u8]) -> Result<T, Corrupt>,
    ) -> Result<std::vec::IntoIter<T>, ReadError> {
        Ok(self.records(key)?.iter().map(|(_, value)| decode(value)).collect::<Result<Vec<_>, _>>()?.into_iter())
    }

    fn state(&mut self) -> Result<(), ReadError> {
        let mut state = ShardState::EMPTY;
        for source in self.values(shard::state_key, ShardState::decode)? {
            state.time = state.time.max(source.time);
            state.generation = state.generation.max(source.generation);
            state.inodes += source.inodes;
            state.bytes += source.bytes;
        }
        self.batch.put(shard::state_key(self.new), state.encode());

        let runs = self.values(slots::key, Slots::decode)?.flat_map(|slots| slots.runs().to_vec());
        self.batch.put(slots::key(self.new), Slots::of(runs).encode());
        let highest = self.values(level::key, level::decode)?.fold(FeatureLevel::ELASTICITY, Ord::max);
        self.batch.put(level::key(self.new), level::encode(highest));
        Ok(())
    }

    /// Takes the newer list, with the interim changes of both.
    fn snapshots(&mut self) -> Result<(), ReadError> {
        let mut interim = InterimSnapshots::default();
        self.values(interim_snapshots::key, interim_snapshots::decode)?.for_each(|other| interim.absorb(other));
        let newest = self.values(snapshots::key, snapshots::decode)?.max_by_key(|list| list.version);
        let list = interim.amend(newest.unwrap_or_default());
        for source in self.sources {
            let owned = read::slots(self.view, source)?;
            for snapshot in read::snapshots(self.view, source)?.live {
                if owned.has(snapshot.directory.slot()) && !list.include(snapshot) {
                    self.batch.delete(home_snapshot::key(snapshot));
                }
            }
        }
        self.batch.put(snapshots::key(self.new), snapshots::encode(&list));
        self.batch.put(interim_snapshots::key(self.new), interim_snapshots::encode(&interim));
        Ok(())
    }

    /// Takes the newer table, adds the accounts, and ends the allowances.
    fn projects(&mut self) -> Result<(), ReadError> {
        let Some(table) = self.values(projects::key, projects::decode)?.max_by_key(|table| table.version) else {
            return Ok(());
        };
        self.batch.put(projects::key(self.new), projects::encode(&table));
        let mut sums: BTreeMap<ProjectId, Account> = BTreeMap::new();
        for (key, value) in self.records(account::prefix)? {
            let source = Account::decode(&value)?;
            let sum = sums.entry(account::parse(&key)?).or_default();
            sum.tally.add_shard(&source.tally);
            sum.round = sum.round.max(source.round);
            if source.anchor.is_some() {
                sum.anchor = source.anchor;
            } else if sum.anchor.is_none() && source.tally != Default::default() {
                let (_, _, shard, _) = keys::split(&key)?;
                sum.anchor = read::slots(self.view, ShardId(shard as u32))?.nth(0);
            }
        }
        for (project, sum) in sums.into_iter().filter(|(project, _)| table.get(*project).is_some()) {
            self.batch.put(account::key(self.new, project), sum.without_allowance().encode());
        }
        Ok(())
    }

    /// Returns the sessions whose replies stay, each with the first sequence of these.
    fn sessions(&mut self) -> Result<BTreeMap<SessionId, u64>, ReadError> {
        let mut sessions = BTreeMap::new();
        for (key, value) in self.records(session::prefix)? {
            let found = Session::decode(&value)?;
            let known = sessions.entry(session::parse(&key[PREFIX_BYTES..])?).or_insert(found);
            known.acked = known.acked.max(found.acked);
            known.declaration = known.declaration.zip(found.declaration).map(|(one, other)| union(one, other));
        }
        let mut replies_from = BTreeMap::new();
        // The source that has ended a session has dropped its locks and segments.
        for (id, mut ended) in self.ended_sessions()? {
            if let Some(open) = sessions.remove(&id) {
                ended.replies_from = ended.replies_from.map(|first| first.max(open.acked));
            }
            if let Some(first) = ended.replies_from {
                replies_from.insert(id, first);
            }
            self.batch.put(ended_session::key(self.new, id), ended.encode());
        }
        for (id, session) in sessions {
            replies_from.insert(id, session.acked);
            self.batch.put(session::key(self.new, id), session.encode());
        }
        Ok(replies_from)
    }

    /// A missing reply proves something only where both sources have kept theirs.
    fn ended_sessions(&self) -> Result<BTreeMap<SessionId, EndedSession>, ReadError> {
        let mut all: BTreeMap<SessionId, EndedSession> = BTreeMap::new();
        for (key, value) in self.records(ended_session::prefix)? {
            let id = session::parse(&key[PREFIX_BYTES..])?;
            let mut ended = EndedSession::decode(&value)?;
            if let Some(other) = all.get(&id) {
                ended.replies_from = ended.replies_from.zip(other.replies_from).map(|(one, other)| one.max(other));
                if ended.replies_from.is_some() {
                    ended.time = ended.time.max(other.time);
                }
            }
            all.insert(id, ended);
        }
        Ok(all)
    }

    fn kept_files(&mut self) -> Result<(), ReadError> {
        let mut all: BTreeMap<SessionId, KeptFiles> = BTreeMap::new();
        for (key, value) in self.records(kept_files::prefix)? {
            let id = session::parse(&key[PREFIX_BYTES..])?;
            all.entry(id).or_default().merge(kept_files::decode(&value)?);
        }
        for (id, files) in all {
            self.batch.put(kept_files::key(self.new, id), kept_files::encode(&files));
        }
        Ok(())
    }

    fn replies(&mut self, replies_from: &BTreeMap<SessionId, u64>) -> Result<(), ReadError> {
        let mut replies: BTreeMap<(SessionId, u64), OpResults> = BTreeMap::new();
        for (key, value) in self.records(op_result::shard_prefix)? {
            let (id, record) = op_result::parse(&key[PREFIX_BYTES..])?;
            if replies_from.get(&id).is_some_and(|first| record >= op_result::record_of(*first)) {
                replies.entry((id, record)).or_default().0.extend(OpResults::decode(&value)?.0);
            }
        }
        for ((id, record), results) in replies {
            self.batch.put(op_result::key(self.new, id, record), results.encode());
        }
        Ok(())
    }
}

fn union(one: Declaration, other: Declaration) -> Declaration {
    let holdings = match (one.holdings, other.holdings) {
        (Holdings::Away, Holdings::Away) => Holdings::Away,
        (one, other) => Holdings::Present(one.leased_slots().union(other.leased_slots())),
    };
    Declaration { number: one.number.max(other.number), holdings }
}

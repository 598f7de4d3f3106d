//! Continues a group without its majority: reads a stopped replica's log, and begins a new group.
//!
//! Not here: the decision, which gives up acknowledged entries and belongs to an operator.
//! Invariant: the new group has a new Raft id, and terms above all that the old one has used.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use pando_types::{NodeId, RaftId, ShardId};

use super::Host;
use crate::error::RaftError;
use crate::group::nodes;
use crate::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
use crate::mark::Mark;
use crate::raft_types::{EntryPayload, LeaderId, LogId, Membership, StoredMembership};

/// More elections than a survivor can have missed. Other groups store this group's terms.
const TERMS_SKIPPED: u64 = 1 << 20;

/// The last entry of a replica. Of two replicas, the greater has all that the other has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd(LogId);

impl LogEnd {
    /// The end of a log that was kept elsewhere.
    pub fn new(term: u64, index: u64) -> LogEnd {
        LogEnd(LogId { leader_id: LeaderId { term, node_id: 0 }, index })
    }

    /// The term from which a group continues after [`Host::begin_alone`].
    pub fn next_term(self) -> u64 {
        self.0.leader_id.term + TERMS_SKIPPED
    }
}

/// The entries of a stopped replica that its machine lacks. The last ones may not be committed.
#[derive(Debug)]
pub struct LogTail {
    group: ShardId,
    unread: Range<u64>,
    pub end: LogEnd,
}

impl Host {
    /// The entries after a machine's `mark`. `None` if the two make no whole replica.
    pub fn tail(&self, group: ShardId, mark: Option<&[u8]>) -> Result<Option<LogTail>, RaftError> {
        let failed = |error| self.log_error(&error);
        let mark = mark.map(Mark::decode).transpose().map_err(RaftError::Damaged)?.unwrap_or_default();
        let first = mark.next_index();
        let purged = self.log.purged(group).map_err(failed)?;
        if purged.is_some_and(|purged| purged.index >= first) {
            return Ok(None);
        }
        let before = self.log.entries(group, first.saturating_sub(1)..first, usize::MAX).map_err(failed)?;
        // After an image, the log may still have the entries of another history.
        let continues = before.first().map(|entry| entry.log_id).or(purged) == mark.applied;
        let last = if continues { self.log.last_entry(group).map_err(failed)? } else { None };
        Ok(last.or(mark.applied).map(|end| LogTail { group, unread: first..end.index + 1, end: LogEnd(end) }))
    }

    /// The next payloads of a tail, or `None` at its end.
    pub fn read_tail(&self, tail: &mut LogTail) -> Result<Option<Vec<Bytes>>, RaftError> {
        let LogTail { group, unread, .. } = tail;
        if unread.is_empty() {
            return Ok(None);
        }
        let range = unread.start..unread.end.min(unread.start + BATCH_ENTRIES_MAX as u64);
        let entries = self.log.entries(*group, range, BATCH_BYTES_MAX).map_err(|error| self.log_error(&error))?;
        let is_contiguous = entries.iter().zip(unread.clone()).all(|(entry, index)| entry.log_id.index == index);
        if entries.is_empty() || !is_contiguous {
            return Err(RaftError::Damaged(format!("the log of shard {group} has a gap from entry {}", unread.start)));
        }
        unread.start += entries.len() as u64;
        let payloads = entries.into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(payload) => Some(payload.0),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        Ok(Some(payloads.collect()))
    }

    /// Begins the log of a group whose only voter is this node. Returns the mark for its machine.
    pub async fn begin_alone(
        &self,
        group: ShardId,
        node: NodeId,
        address: &str,
        after: LogEnd,
    ) -> Result<Vec<u8>, RaftError> {
        assert!(!self.recorded()?.contains(&group), "a recovered group begins in a new log");
        self.begin(group, None).await?;
        let identity = self.log.identity(group).map_err(|error| self.log_error(&error))?;
        let id = RaftId::new(node, identity.expect("the log has just begun").incarnation);
        let members = Membership::new(vec![BTreeSet::from([id.0])], nodes(BTreeMap::from([(id, address.to_owned())])));
        let members = members.map_err(|error| RaftError::Options(error.to_string()))?;
        let first = LogId { leader_id: LeaderId { term: after.next_term(), node_id: id.0 }, index: after.0.index + 1 };
        Ok(Mark { applied: Some(first), membership: StoredMembership::new(Some(first), members) }.encode())
    }
}

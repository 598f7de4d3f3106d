//! Begins and erases the logs of groups, and keeps the incarnation of each.
//!
//! Invariant: a group never gets a second log under one incarnation. The incarnation is stored in
//! the log's own database, so a node that loses the log also loses the right to vote under it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;

use pando_types::ShardId;

use super::records::{Kind, LogIdentity, decode_identity, encode_identity, key};
use super::{DiskBatch, LogDb};

/// The highest incarnation: a Raft id has 40 bits for it.
const INCARNATION_MAX: u64 = (1 << 40) - 1;

impl LogDb {
    /// The groups that have a log.
    pub fn groups(&self) -> io::Result<Vec<ShardId>> {
        let kept = self.identities()?.into_iter().filter(|(_, identity)| !identity.is_erased);
        Ok(kept.map(|(group, _)| group).collect())
    }

    /// The stored identity. A founder's log and logs of format 3 have none, and count as
    /// incarnation 0.
    pub fn identity(&self, group: ShardId) -> io::Result<Option<LogIdentity>> {
        self.get(&key(group, Kind::Identity, 0), decode_identity)
    }

    /// Whether it is certain that `group` has never had a log under `incarnation`. That is so if
    /// this database has the incarnation for another group, and no record of `group`.
    pub fn may_inherit(&self, group: ShardId, incarnation: u64) -> io::Result<bool> {
        let identities = self.identities()?;
        Ok(!identities.contains_key(&group) && identities.values().any(|other| other.incarnation == incarnation))
    }

    /// Begins an empty log. With `None`, the incarnation is new and random, because a node that has
    /// lost its disk cannot know which incarnations it has used.
    pub fn begin(&self, group: ShardId, incarnation: Option<u64>) -> io::Result<()> {
        let incarnation = incarnation.unwrap_or_else(|| 1 + RandomState::new().hash_one(group) % INCARNATION_MAX);
        self.clear(group, LogIdentity { incarnation, is_erased: false })
    }

    /// Removes a group's log, but keeps a record that it existed.
    pub fn erase(&self, group: ShardId) -> io::Result<()> {
        match self.identities()?.get(&group) {
            Some(identity) => self.clear(group, LogIdentity { is_erased: true, ..*identity }),
            None => Ok(()),
        }
    }

    fn clear(&self, group: ShardId, identity: LogIdentity) -> io::Result<()> {
        let mut batch = DiskBatch::default();
        batch.delete_range(key(group, Kind::Vote, 0), key(group, Kind::End, 0));
        batch.put(key(group, Kind::Identity, 0), encode_identity(identity));
        self.write(batch)
    }

    fn identities(&self) -> io::Result<BTreeMap<ShardId, LogIdentity>> {
        let first = LogIdentity { incarnation: 0, is_erased: false };
        self.known_groups()?.into_iter().map(|group| Ok((group, self.identity(group)?.unwrap_or(first)))).collect()
    }
}

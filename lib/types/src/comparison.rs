//! The result of comparing a shard's replicas at one log index, and how it is reported.
//!
//! Not here: computing digests (engine) and collecting them (metaserver).

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, ShardId};

/// The digests of a shard's replicas at one log index. A stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub shard: ShardId,
    /// The last log entry that the compared states contain.
    pub index: u64,
    /// The voters that gave a digest.
    pub digests: Vec<(NodeId, u64)>,
    /// The other voters, each with the reason.
    pub skipped: Vec<(NodeId, String)>,
}

/// How far a replica is with its digest of one log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestProgress {
    /// The replica has applied its log only up to this index.
    Behind(u64),
    /// One more part of the state is hashed.
    Running,
    /// The digest.
    Done(u64),
    /// The replica is past the index and has no view of it.
    Missed,
    /// The replica cannot read its state.
    Unreadable,
}

impl Comparison {
    /// The reason in `skipped` for [`DigestProgress::Unreadable`]. Stored, so it never changes.
    pub const UNREADABLE: &str = "its state cannot be read";

    /// Whether all replicas that gave a digest gave the same one.
    pub fn agree(&self) -> bool {
        self.digests.windows(2).all(|pair| pair[0].1 == pair[1].1)
    }

    /// If the replicas differ or one is damaged: a sentence that names them and says what to do.
    pub fn problem(&self) -> Option<String> {
        if self.agree() {
            let (node, _) = self.skipped.iter().find(|(_, reason)| reason == Self::UNREADABLE)?;
            return Some(format!(
                "node {node} cannot read its replica of shard {}; check its disk, then stop it, remove its folder \
                 `log`, and start it so that it is rebuilt",
                self.shard
            ));
        }
        let start = format!("replicas of shard {} differ at log index {}", self.shard, self.index);
        let replace = "`pando node remove` it, let it join again with an empty data directory, and run `pando fsck`";
        let Some(majority) = self.majority() else {
            let all = self.nodes(|_| true);
            return Some(format!(
                "{start} on {all}, and no majority agrees; with all nodes running, let each lead \
                 (`pando shard transfer`) to see which has the right files, then stop each wrong node in turn, {replace}"
            ));
        };
        let (wrong, right) = (self.nodes(|digest| digest != majority), self.nodes(|digest| digest == majority));
        Some(format!(
            "{start}: the state on {wrong} is not that of the majority ({right}); stop each node that differs, {replace}"
        ))
    }

    /// The digest that more than half of all voters have.
    fn majority(&self) -> Option<u64> {
        let voters = self.digests.len() + self.skipped.len();
        let digests = || self.digests.iter().map(|(_, digest)| *digest);
        digests().find(|digest| 2 * digests().filter(|other| other == digest).count() > voters)
    }

    fn nodes(&self, wanted: impl Fn(u64) -> bool) -> String {
        let found = self.digests.iter().filter(|(_, digest)| wanted(*digest));
        let ids: Vec<String> = found.map(|(node, _)| node.to_string()).collect();
        format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(digests: &[u64], skipped: usize) -> Option<String> {
        let digests = (1..).map(NodeId).zip(digests.iter().copied()).collect();
        let skipped = vec![(NodeId(9), String::new()); skipped];
        Comparison { shard: ShardId(0), index: 5, digests, skipped }.problem()
    }

    #[test]
    fn a_replica_is_blamed_only_by_a_majority_of_all_voters() {
        assert_eq!(problem(&[7, 7], 1), None);
        assert!(problem(&[8, 7, 7], 0).unwrap().contains("on node 1 is not that of the majority (nodes 2, 3)"));
        assert!(problem(&[8, 7, 7], 2).unwrap().contains("no majority"));
        assert!(problem(&[8, 7], 1).unwrap().contains("no majority"));
    }
}

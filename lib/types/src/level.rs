//! The feature level of a cluster, and the releases of the program.
//!
//! The level decides which commands, fields and records a cluster uses, and what each command does.
//! Not here: the version of each format at a level (`format.rs`).
//! Invariants: a cluster's level never goes down. A released level never changes its meaning.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of formats and rules that all nodes of a cluster share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

/// The release that introduces each level, from level 1 on.
const FIRST_RELEASES: &[Release] = &[Release(0, 1, 0), Release(0, 2, 0), Release(0, 3, 0), Release(0, 4, 0)];

impl FeatureLevel {
    /// The level of release 0.1.0.
    pub const FIRST: FeatureLevel = FeatureLevel(1);
    /// The highest level that this program knows. A new cluster starts with it.
    pub const NEWEST: FeatureLevel = FeatureLevel(FIRST_RELEASES.len() as u16);

    /// A replica's log has an incarnation, so replicas can be added, moved, rebuilt and split.
    pub const INCARNATIONS: FeatureLevel = FeatureLevel(2);
    /// The shard map can name another object store.
    pub const STORE_MOVES: FeatureLevel = FeatureLevel(2);

    /// Inodes belong to projects, which have quotas, QoS policies and tenants.
    pub const PROJECTS: FeatureLevel = FeatureLevel(2);
    /// Existing directories can be delegated, and deliveries can remove and rename.
    pub const ADOPTION: FeatureLevel = FeatureLevel(2);
    /// Sparse segments are rewritten.
    pub const REPACKS: FeatureLevel = FeatureLevel(2);
    /// Inodes can have notes.
    pub const NOTES: FeatureLevel = FeatureLevel(2);

    /// A tree with a snapshot or a tenant's root cannot be detached, and a detached tree takes no
    /// names or snapshots.
    pub const REMOVED_TREES: FeatureLevel = FeatureLevel(3);
    /// A file that is left with one name gets the project of that name.
    pub const LAST_LINKS: FeatureLevel = FeatureLevel(3);
    /// The quota and the QoS policy of a removed directory are kept while a snapshot has it.
    pub const KEPT_SETTINGS: FeatureLevel = FeatureLevel(3);
    /// A cluster that goes back to an earlier state begins a new incarnation.
    pub const RESTORES: FeatureLevel = FeatureLevel(3);
    /// A file without a name, which ends with its session, can get a name again.
    pub const UNNAMED_FILES: FeatureLevel = FeatureLevel(3);
    /// A published file can ask to replace only a file on which nobody has set anything.
    pub const UNPROTECTED_FILES: FeatureLevel = FeatureLevel(3);

    /// A small segment can travel with its commit, and stays in the state until it is moved.
    pub const LOGGED_SEGMENTS: FeatureLevel = FeatureLevel(3);
    /// A repack joins the extents that follow each other in their file and in the new segment.
    pub const JOINED_EXTENTS: FeatureLevel = FeatureLevel(3);
    /// The store can move to Google or Azure.
    pub const OTHER_CLOUDS: FeatureLevel = FeatureLevel(3);
    /// A client asks a node once for all its shards: for recalls, and for their totals.
    pub const NODE_REQUESTS: FeatureLevel = FeatureLevel(3);
    /// Clients of this level's releases get leases on files with several names.
    pub const LINK_LEASES: FeatureLevel = FeatureLevel(3);
    /// Clients keep copies of directories. Any replica answers for those, and for snapshots.
    pub const COPIES: FeatureLevel = FeatureLevel(3);
    /// A session's record says where its client may hold leases, and whether it polls the shard.
    pub const HOLDINGS: FeatureLevel = FeatureLevel(3);
    /// Clients of this level's releases are redirected to a leader without the whole shard map.
    pub const LEADER_HINTS: FeatureLevel = FeatureLevel(3);
    /// The metadata is backed up, and a dead segment waits for the restore points that need it.
    pub const BACKUPS: FeatureLevel = FeatureLevel(3);
    /// The map has settings of placement, shards merge, and idle Raft groups sleep.
    pub const ELASTICITY: FeatureLevel = FeatureLevel(3);
    /// A shard remembers its ended sessions for a while, and lets none of them join again.
    pub const ENDED_SESSIONS: FeatureLevel = FeatureLevel(3);
    /// Slots record their links, accounts follow their slots, and a quota is shared out by the
    /// shard of its directory.
    pub const REACH: FeatureLevel = FeatureLevel(3);
    /// The shard of a directory knows the names of its snapshots, and stands in for shard 0.
    pub const INTERIM_SNAPSHOTS: FeatureLevel = FeatureLevel(3);
    /// Shard 0 remembers the sessions that have lost staged segments.
    pub const LOST_SESSIONS: FeatureLevel = FeatureLevel(3);
    /// Directories record which jobs have used them, and how much was read.
    pub const USES: FeatureLevel = FeatureLevel(3);

    /// A shard keeps the unacknowledged replies of a session that its client has not closed.
    pub const KEPT_REPLIES: FeatureLevel = FeatureLevel(4);
    /// A shard records the data that its files have lost, and does not rename or link such files.
    pub const DAMAGE: FeatureLevel = FeatureLevel(4);
    /// The servers check the store for the staged segments of a session that has ended.
    pub const STAGING_AUDITS: FeatureLevel = FeatureLevel(4);
    /// A client hands the segments that it will not commit to the collector.
    pub const ABANDONED_SEGMENTS: FeatureLevel = FeatureLevel(4);
    /// Clients buffer writes only under write leases, and a late commit cannot overwrite others.
    pub const WRITE_LEASES: FeatureLevel = FeatureLevel(4);
    /// Waiters for a file lock are queued, and several clients can grant shared locks themselves.
    pub const LOCK_QUEUES: FeatureLevel = FeatureLevel(4);
    /// A node forwards requests around a broken link.
    pub const FORWARDING: FeatureLevel = FeatureLevel(4);
    /// A client delivers the changes of a delegation also after its session has expired.
    pub const RESUMED_DELEGATIONS: FeatureLevel = FeatureLevel(4);
    /// A removal that is delivered late spares a file that another client has written since.
    pub const GUARDED_REMOVALS: FeatureLevel = FeatureLevel(4);
    /// A create that is delivered late is kept if another client has taken its name since.
    pub const GUARDED_CREATES: FeatureLevel = FeatureLevel(4);
    /// A client gets the file locks of its expired session back, unless another has locked since.
    pub const RECLAIMED_LOCKS: FeatureLevel = FeatureLevel(4);
    /// A leader logs how long sessions have been silent, and its successor counts on from there.
    pub const LOGGED_SILENCE: FeatureLevel = FeatureLevel(4);
    /// A shard records which files the client of an expired session may have open.
    pub const KEPT_FILES: FeatureLevel = FeatureLevel(4);
    /// A node without its disk or the object store hands its shards to others.
    pub const NODE_FITNESS: FeatureLevel = FeatureLevel(4);

    /// The oldest release that can run at this level, if this program knows the level.
    pub fn first_release(self) -> Option<Release> {
        FIRST_RELEASES.get(usize::from(self.0).checked_sub(1)?).copied()
    }

    /// The sentence for an action that needs this level, in a cluster that is at `present`.
    pub fn needed_for(self, action: &str, present: FeatureLevel) -> String {
        format!("{action} needs feature level {self}, and the cluster is at {present}; run `pando cluster upgrade`")
    }
}

impl Default for FeatureLevel {
    fn default() -> FeatureLevel {
        FeatureLevel::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The version of a program: major, minor and patch number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Release(pub u16, pub u16, pub u16);

impl Release {
    /// The version of this program.
    pub const CURRENT: Release = Release(
        number(env!("CARGO_PKG_VERSION_MAJOR")),
        number(env!("CARGO_PKG_VERSION_MINOR")),
        number(env!("CARGO_PKG_VERSION_PATCH")),
    );
}

const fn number(text: &str) -> u16 {
    match u16::from_str_radix(text, 10) {
        Ok(number) => number,
        Err(_) => panic!("a part of the package's version is too large"),
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_has_a_later_release_and_none_is_after_this_program() {
        assert!(FIRST_RELEASES.is_sorted_by(|a, b| a < b));
        assert!(FeatureLevel::NEWEST.first_release() <= Some(Release::CURRENT));
        assert_eq!(Release::CURRENT.to_string(), env!("CARGO_PKG_VERSION"));
        assert_eq!(FeatureLevel(0).first_release(), None);
        assert_eq!(FeatureLevel(FeatureLevel::NEWEST.0 + 1).first_release(), None);
    }
}

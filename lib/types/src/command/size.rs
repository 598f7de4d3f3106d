//! Upper bounds of the encoded size of the parts of commands, computed without encoding.
//!
//! Clients use them to fill commands, and leaders to fill log entries.
//! Invariant: a bound holds for any values of the fields; `size_test.rs` checks every command.

use super::delegation::{Delivered, LocalChange};
use super::{Commit, Create, FileCommit, NewNode, PublishedContent, PublishedFile};
use crate::comparison::Comparison;
use crate::fragments::MovedName;
use crate::ids::{InodeId, ShardId};
use crate::intent::{Fact, Step, Want};
use crate::limits::{GROUPS_PER_KEY_MAX, KEY_ROOT_BYTES_MAX, NAME_BYTES_MAX, TENANT_NAME_BYTES_MAX};
use crate::project::Projects;
use crate::shard_map::{Labels, Node, ShardMap};

/// An envelope with the fields of any command, except for its lists and byte strings.
pub(super) const COMMAND_BYTES: usize = 1 << 10;
/// An integer of up to 64 bits.
pub(super) const NUMBER_BYTES: usize = 10;
/// A name with two inode ids and a file kind.
pub(super) const DENTRY_BYTES: usize = NAME_BYTES_MAX + 3 * NUMBER_BYTES;
const RANGE_BYTES: usize = 2 * NUMBER_BYTES;
const SEGMENT_BYTES: usize = 3 * NUMBER_BYTES;
const EXTENT_BYTES: usize = 5 * NUMBER_BYTES;
/// The fixed fields of a [`FileCommit`].
const FILE_COMMIT_BYTES: usize = 128;
/// The fixed fields of a [`Delivered`].
const DELIVERED_BYTES: usize = 100;
/// The groups and the root of an S3 key.
pub(super) const ACCESS_KEY_BYTES: usize = GROUPS_PER_KEY_MAX * NUMBER_BYTES + KEY_ROOT_BYTES_MAX;

impl FileCommit {
    /// An upper bound of the bytes that this file adds to a commit, after it has received
    /// `more_extents` further extents, each in a segment of its own.
    pub fn encoded_bytes_max(&self, more_extents: usize) -> usize {
        let content = self.content.extents().len() * EXTENT_BYTES + self.content.inline().len();
        FILE_COMMIT_BYTES + self.punch.len() * RANGE_BYTES + content + more_extents * (EXTENT_BYTES + SEGMENT_BYTES)
    }
}

impl Delivered {
    /// An upper bound of the bytes that this change adds to a delivery.
    pub fn encoded_bytes_max(&self) -> usize {
        let variable = match &self.change {
            LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. } => {
                create.name.as_bytes().len() + symlink_target(create)
            }
            LocalChange::SetAttr { .. } => 0,
            LocalChange::Commit(files) => commit(files),
            LocalChange::CommitLogged(files, object) => commit(files) + bytes(&object.0),
            LocalChange::CommitGuarded(files, object, guards) => {
                let object = object.as_ref().map_or(0, |object| bytes(&object.0));
                commit(files) + object + NUMBER_BYTES * (1 + 2 * guards.len())
            }
            LocalChange::Remove { name, .. } | LocalChange::RemoveGuarded { name, .. } => name.as_bytes().len(),
            LocalChange::Rename { rename, .. } => rename.name.as_bytes().len() + rename.new_name.as_bytes().len(),
        };
        DELIVERED_BYTES + variable
    }
}

impl PublishedFile {
    /// An upper bound of the bytes that this file adds to a command.
    pub fn encoded_bytes_max(&self) -> usize {
        published(self)
    }
}

pub(super) fn published(file: &PublishedFile) -> usize {
    let content = match &file.content {
        PublishedContent::Inline(bytes) => bytes.len(),
        PublishedContent::Foreign(_, object) => object.text_bytes(),
    };
    let xattr = file.xattr.as_ref().map_or(0, |(name, value)| name.as_bytes().len() + value.len());
    16 * NUMBER_BYTES + file.name.as_bytes().len() + content + xattr
}

/// A byte string with its length.
pub(super) fn bytes(bytes: impl AsRef<[u8]>) -> usize {
    NUMBER_BYTES + bytes.as_ref().len()
}

pub(super) fn symlink_target(create: &Create) -> usize {
    if let NewNode::Symlink { target } = &create.node { target.len() } else { 0 }
}

pub(super) fn commit(commit: &Commit) -> usize {
    commit.files.iter().map(|file| file.encoded_bytes_max(0)).sum::<usize>() + commit.segments.len() * SEGMENT_BYTES
}

pub(super) fn wants(wants: &[Want]) -> usize {
    wants.len() * DENTRY_BYTES
}

pub(super) fn reported_facts(by_shard: &[(ShardId, Vec<Fact>)]) -> usize {
    let fact = |fact: &Fact| match fact {
        Fact::Name { .. } => DENTRY_BYTES,
        Fact::Inode { record, .. } => 2 * NUMBER_BYTES + record.as_ref().map_or(0, bytes),
        Fact::NewDirectory(_) | Fact::Generation(_) => 2 * NUMBER_BYTES,
    };
    by_shard.iter().map(|(_, facts)| 2 * NUMBER_BYTES + facts.iter().map(fact).sum::<usize>()).sum()
}

pub(super) fn step(step: &Step) -> usize {
    let variable = match step {
        Step::InsertDirectory { record, xattrs, .. } => {
            record.len() + xattrs.iter().map(|(name, value)| bytes(name) + bytes(value)).sum::<usize>()
        }
        Step::UpdateFragment { default_acl, .. } => default_acl.as_ref().map_or(0, bytes),
        Step::PutDentry { .. }
        | Step::RemoveDentry { .. }
        | Step::Touch { .. }
        | Step::AddLink { .. }
        | Step::MoveLink { .. }
        | Step::DropLink { .. }
        | Step::RemoveDirectory { .. }
        | Step::Detach { .. }
        | Step::SetProject { .. } => 0,
    };
    2 * DENTRY_BYTES + variable
}

pub(super) fn moved_names(parts: &[(InodeId, Vec<MovedName>)]) -> usize {
    parts.iter().map(|(_, names)| 2 * NUMBER_BYTES + names.len() * DENTRY_BYTES).sum()
}

pub(super) fn shard_map(map: &ShardMap) -> usize {
    let node = |Node { address, labels: Labels { zone, rack, node, pool }, .. }: &Node| {
        2 * NUMBER_BYTES + bytes(address) + bytes(zone) + bytes(rack) + bytes(node) + bytes(pool)
    };
    let numbers = 3 * map.ranges.len() + map.shards.iter().map(|shard| 3 + shard.replicas.len()).sum::<usize>();
    let store = map.store.as_ref().map_or(0, |store| bytes(&store.url) + store.s3_endpoint.as_ref().map_or(0, bytes));
    let backup = map.backup.store.as_ref().map_or(0, |at| bytes(&at.url) + at.s3_endpoint.as_ref().map_or(0, bytes));
    (numbers + 3) * NUMBER_BYTES
        + map.nodes.iter().map(node).sum::<usize>()
        + store
        + backup
        + placement(&map.placement)
}

fn placement(placement: &crate::placement::Placement) -> usize {
    let merged = placement.merged.values().map(|origin| 4 * NUMBER_BYTES + bytes(&origin.mark));
    let reserved = placement.reserved.values().map(|reservation| 2 * NUMBER_BYTES + bytes(&reservation.pool));
    (12 + 2 * placement.merging.len()) * NUMBER_BYTES + merged.chain(reserved).sum::<usize>()
}

pub(super) fn projects(projects: &Projects) -> usize {
    let withdrawn = 3 * projects.withdrawn.certificates.len() + projects.withdrawn.sessions.len();
    projects.rows.len() * (32 * NUMBER_BYTES + TENANT_NAME_BYTES_MAX) + withdrawn * NUMBER_BYTES
}

pub(super) fn comparison(comparison: &Comparison) -> usize {
    let skipped: usize = comparison.skipped.iter().map(|(_, reason)| NUMBER_BYTES + bytes(reason)).sum();
    comparison.digests.len() * 2 * NUMBER_BYTES + skipped
}

#[cfg(test)]
#[path = "size_test.rs"]
mod tests;

//! Finds the directories that changed after a snapshot. It reads the history index, so its time is
//! proportional to the changes.

use std::collections::BTreeSet;

use pando_types::{Generation, InodeId, ShardId};

use super::SnapshotView;
use super::history::each_change;
use super::links::parents;
use crate::error::ReadError;
use crate::keys::inode::{self, Head};
use crate::keys::{dentry, history, owner};
use crate::kv::View;

/// The directories whose names or files changed between the ends of generations `from` and `to`.
/// `from` must have a snapshot.
/// Reads up to `limit` history records after `cursor`. Also returns the next cursor if there may be
/// more.
pub fn changed_directories(
    view: &impl View,
    shard: ShardId,
    (from, to): (Generation, Generation),
    cursor: Option<&[u8]>,
    limit: usize,
) -> Result<(Vec<InodeId>, Option<Vec<u8>>), ReadError> {
    let past = SnapshotView::new(view, from);
    let (mut directories, mut seen, mut last) = (BTreeSet::new(), 0, None);
    each_change(view, shard, (from, to), cursor, |key| {
        let (record, _) = history::parse_index(key)?;
        // Every change of an extent, xattr or back-link also changes its inode.
        if inode::is_key(&record) || dentry::is_key(&record) {
            let (id, _) = owner(&record)?;
            if let Some(value) = past.get(&inode::key(id))? {
                let (head, _) = Head::decode(&value)?;
                match head.is_dir() {
                    true => drop(directories.insert(head.directory(id))),
                    false => directories.extend(parents(&past, id, &head)?),
                }
            }
        }
        seen += 1;
        last = (seen == limit).then(|| key.to_vec());
        Ok(last.is_none())
    })?;
    Ok((directories.into_iter().collect(), last))
}

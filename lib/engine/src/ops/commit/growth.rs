//! How far commits and deliveries grow their projects.
//!
//! The bytes in a command are a cheap upper bound. The exact growth, which leaves out overwritten
//! bytes, takes a trial, and is computed only if the bound does not fit.

use std::collections::BTreeMap;

use pando_types::command::{Commit, CommitContent, FileCommit};
use pando_types::limits::INLINE_BYTES_MAX;
use pando_types::project::Amount;
use pando_types::{InodeId, ProjectId};

use super::{LiveBytes, check, commit_file, refuse_moving};
use crate::error::EngineError;
use crate::kv::View;
use crate::ops::OpError;
use crate::ops::quota::{Growth, Needs};
use crate::txn::Txn;

/// A part of a command that may grow a project.
#[derive(Clone, Copy)]
pub(in crate::ops) enum Part<'a> {
    Create { parent: InodeId, inode: InodeId, payer: ProjectId },
    Commit(&'a Commit),
}

/// `Short` unless the shard can tell for each part whether it fits. Changes nothing.
pub(in crate::ops) fn require<'a, V: View>(
    txn: &mut Txn<'_, V>,
    parts: impl Iterator<Item = Part<'a>> + Clone,
) -> Result<(), OpError> {
    if txn.projects().is_empty() {
        return Ok(());
    }
    match needs(txn, parts.clone(), false)?.require(txn) {
        Ok(()) if txn.quotas_left.is_empty() => Ok(()),
        Ok(()) | Err(OpError::Short(_)) => needs(txn, parts, true)?.require(txn),
        Err(error) => Err(error),
    }
}

fn needs<'a, V: View>(
    txn: &mut Txn<'_, V>,
    parts: impl Iterator<Item = Part<'a>>,
    is_exact: bool,
) -> Result<Needs, OpError> {
    let mut needs = Needs::default();
    // The inodes that earlier parts create or change, with their projects.
    let mut changed: BTreeMap<InodeId, ProjectId> = BTreeMap::new();
    let project_of = |txn: &mut Txn<'_, V>, changed: &BTreeMap<InodeId, ProjectId>, id| match changed.get(&id) {
        Some(project) => Ok::<_, EngineError>(*project),
        None => Ok(txn.head(id)?.map_or(ProjectId::NONE, |head| head.project)),
    };
    for part in parts {
        match part {
            Part::Create { parent, inode, payer } => {
                let to = project_of(txn, &changed, parent)?;
                needs.add(txn, Growth { from: payer, to, amount: Amount::inodes(1) });
                changed.insert(inode, to);
            }
            // An invalid commit is refused later, and must not reach a trial.
            Part::Commit(commit) if is_exact && check(commit).is_err() => {}
            Part::Commit(commit) => {
                for file in &commit.files {
                    refuse_moving(txn, file.inode)?;
                    let to = project_of(txn, &changed, file.inode)?;
                    let is_first = changed.insert(file.inode, to).is_none();
                    let bytes = if is_exact && is_first { bytes(txn, file)? } else { bytes_max(file) };
                    needs.add(txn, Growth::new(to, Amount::bytes(bytes)));
                }
            }
        }
    }
    Ok(needs)
}

/// An upper bound of a file's growth.
pub(super) fn bytes_max(file: &FileCommit) -> u64 {
    match &file.content {
        // A hole before the appended bytes is filled.
        CommitContent::AppendedInline(_) => INLINE_BYTES_MAX as u64,
        content => {
            let lengths = content.extents().iter().map(|extent| extent.length);
            lengths.fold(content.inline().len() as u64, u64::saturating_add)
        }
    }
}

/// A file's exact growth. It is 0 if the commit fails for another reason.
pub(super) fn bytes<V: View>(txn: &mut Txn<'_, V>, file: &FileCommit) -> Result<u64, EngineError> {
    let Some(old) = txn.head(file.inode)? else { return Ok(0) };
    match commit_file(&mut txn.trial(), file, &mut LiveBytes::new()) {
        Ok(new) => Ok(new.allocated.saturating_sub(old.allocated)),
        Err(OpError::Engine(error)) => Err(error),
        Err(_) => Ok(0),
    }
}

//! What a rename or a link does to an inode that gets a name in another project.
//!
//! Not here: counting a tree before it moves (metaserver), writing the project (`retag.rs`).
//! Invariant: no name enters a project whose usage is exact without a check of its quotas.

use pando_types::project::ProjectState;
use pando_types::{Errno, FeatureLevel, InodeId, ProjectId, Projects};

use super::quota::Growth;
use super::{OpError, names, retag};
use crate::error::EngineError;
use crate::keys::inode::{DELEGATED, Head};
use crate::kv::View;
use crate::txn::Txn;

/// The checked effect of a new name on an inode's project.
#[derive(Clone, Copy)]
pub(super) enum Crossing {
    None,
    /// The inode takes the new project, whose quotas allow that.
    Charged(Growth),
    /// The border belongs to the project `cause`, which is being counted or dissolved.
    Unchecked {
        to: ProjectId,
        cause: ProjectId,
    },
    /// The root of a project passes the border of `cause`.
    Root {
        cause: ProjectId,
    },
}

/// Checks the rename of an inode from a directory of project `from` to one of project `to`. EXDEV
/// for a file with several links; EDQUOT; `NeedsMove` for a tree.
pub(super) fn check_rename<V: View>(
    txn: &mut Txn<'_, V>,
    (id, head): (InodeId, &Head),
    from: ProjectId,
    to: ProjectId,
) -> Result<Crossing, OpError> {
    if head.project == to {
        return Ok(Crossing::None);
    }
    let projects = txn.projects().clone();
    let needs_move = OpError::NeedsMove { directory: id, to };
    let leaves = projects.are_apart(from, to);
    if head.project == ProjectId::of(id) {
        let moving = projects.get(head.project).and_then(|row| row.moving);
        return match moving.is_some_and(|moving| moving.is_allowed && !projects.are_apart(moving.to, to)) {
            _ if from == to => Ok(Crossing::None),
            false if leaves => Err(needs_move),
            _ => Ok(Crossing::Root { cause: cause(&projects, from, to) }),
        };
    }
    if !projects.are_apart(head.project, to) || (head.is_dir() && !leaves) {
        return Ok(Crossing::Unchecked { to, cause: cause(&projects, head.project, to) });
    }
    if head.is_dir() && (head.size > 0 || head.is_fragmented() || head.flags & DELEGATED != 0) {
        return Err(needs_move);
    }
    if !head.is_dir() && head.nlink > 1 {
        return if leaves { Err(Errno::EXDEV.into()) } else { Ok(Crossing::None) };
    }
    let growth = Growth { from: head.project, to, amount: head.charge() };
    growth.require(txn).map(|_| Crossing::Charged(growth))
}

/// Checks a further name of a file in a directory of project `to`. EXDEV.
pub(super) fn check_link(projects: &Projects, head: &Head, to: ProjectId) -> Result<Crossing, Errno> {
    if projects.are_apart(head.project, to) {
        return Err(Errno::EXDEV);
    }
    Ok(match head.project != to && projects.yields_to(head.project, to) {
        true => Crossing::Unchecked { to, cause: cause(projects, head.project, to) },
        false => Crossing::None,
    })
}

/// Gives a file that is left with one name to the project of that name, even beyond its quota.
/// Otherwise the file would stay with a tree that cannot reach it, and could move to another tenant
/// with that tree. A directory in another shard is not read.
pub(super) fn follow_last_link<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    if txn.projects().is_empty() || txn.level() < FeatureLevel::LAST_LINKS {
        return Ok(());
    }
    let head = names::existing_head(txn, id)?;
    if head.nlink > 1 || !txn.owns(head.parent.slot()) {
        return Ok(());
    }
    let Some(Head { project: to, .. }) = txn.head(head.parent)? else { return Ok(()) };
    if to != head.project {
        retag::set_project(txn, id, &head, to, ProjectId::NONE)?;
    }
    Ok(())
}

/// The project whose usage is not exact before the rename's tree has been visited.
fn cause(projects: &Projects, from: ProjectId, to: ProjectId) -> ProjectId {
    let is_changing = |id: &ProjectId| projects.get(*id).is_some_and(|row| row.state != ProjectState::Ready);
    [to, from].into_iter().find(is_changing).unwrap_or(if to == ProjectId::NONE { from } else { to })
}

impl Crossing {
    /// Call before the inode's other changes, with the head that was checked.
    pub fn apply<V: View>(self, txn: &mut Txn<'_, V>, id: InodeId, head: &Head) -> Result<(), EngineError> {
        match self {
            Crossing::None => Ok(()),
            Crossing::Charged(growth) => {
                growth.spend(txn)?;
                retag::set_project(txn, id, head, growth.to, ProjectId::NONE)
            }
            Crossing::Unchecked { to, cause } => retag::set_project(txn, id, head, to, cause),
            Crossing::Root { cause } => txn.tally(cause, |tally| tally.roots_met += 1),
        }
    }
}

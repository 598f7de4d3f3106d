//! Gives the inodes of a tree to another project, one page of one directory at a time.
//!
//! Not here: deciding when a rename changes a project (`border.rs`).
//! Invariant: an entry has the project of its directory, unless it is the root of a project, is or
//! was linked from elsewhere, or has not been reached by its directory's retag record.

use pando_types::fragments::Cut;
use pando_types::intent::{Step, Want};
use pando_types::project::{Amount, Balance};
use pando_types::{Errno, InodeId, ProjectId, Projects, Reply};

use super::{OpError, fragment, names};
use crate::error::EngineError;
use crate::keys::inode::Head;
use crate::keys::retag::{self, Retag};
use crate::keys::{after, dentry};
use crate::kv::View;
use crate::txn::Txn;

/// The entries that one command visits: under a millisecond of work.
const NAMES_PER_COMMAND: usize = 128;

/// Makes a directory the root of its project, or of none if the table says that the project ends.
/// ENOENT, ENOTDIR.
pub(super) fn mark<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Reply, OpError> {
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let (head, own) = (names::directory(txn, id)?, ProjectId::of(id));
    let is_root = txn.projects().get(own).is_some_and(|row| !row.state.is_ending());
    if is_root == (head.project == own) {
        return Ok(Reply::Done);
    }
    names::linked(txn, id)?;
    fragment::refuse_delegated_ancestor(txn, id, &head)?;
    let project = match is_root {
        true => own,
        false if id == InodeId::ROOT => ProjectId::NONE,
        false => names::head(txn, head.parent)?.ok_or(OpError::Busy)?.project,
    };
    set_project(txn, id, &head, project, own)?;
    Ok(Reply::Done)
}

/// Gives the directory's project to its next entries, and after the last one to its fragments.
pub(super) fn retag<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<Reply, OpError> {
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let Some(Retag { cause, done_upto }) = load(txn, id)? else { return Ok(Reply::Done) };
    let head = names::directory(txn, id)?;
    // A name that is on its way to a fragment could be missed in both places.
    if txn.locks().frozen_upto(id).is_some() {
        return Err(OpError::Busy);
    }
    let from = done_upto.map_or(dentry::prefix(id), |name| dentry::until(id, &Cut::After(name)).1);
    let page = txn.scan(&from, &after(&dentry::prefix(id)), NAMES_PER_COMMAND, dentry::moved)?;
    let entries = heads(txn, page.iter().map(|entry| entry.inode))?;
    let is_last = page.len() < NAMES_PER_COMMAND;
    let parts = if is_last { fragment::parts(txn, id, &head)? } else { Vec::new() };
    for (entry, _) in entries {
        // Read again, because the page may have several names of one file.
        let old = names::linked(txn, entry)?;
        if old.project == ProjectId::of(entry) {
            txn.tally(cause, |tally| tally.roots_met += 1)?;
        } else if old.project != head.project && may_take(txn.projects(), &old, head.project) {
            set_project(txn, entry, &old, head.project, cause)?;
        }
    }
    for (part, old) in parts {
        set_project(txn, part, &old, head.project, cause)?;
    }
    match page.last().filter(|_| !is_last) {
        Some(last) => txn.put(retag::key(id), Retag { cause, done_upto: Some(last.name.clone()) }.encode()),
        None => forget(txn, id)?,
    }
    Ok(Reply::Done)
}

/// The heads of inodes in any shards. Asks for all that are missing at once.
fn heads<V: View>(
    txn: &mut Txn<'_, V>,
    inodes: impl Iterator<Item = InodeId> + Clone,
) -> Result<Vec<(InodeId, Head)>, OpError> {
    let is_unknown = |id: &InodeId| !txn.owns(id.slot()) && txn.remote.inode(*id).is_none();
    let wants: Vec<Want> = inodes.clone().filter(is_unknown).map(Want::Inode).collect();
    if !wants.is_empty() {
        return Err(OpError::Wants(wants));
    }
    inodes.map(|id| Ok((id, names::linked(txn, id)?))).collect()
}

/// A file with several links stays with a project that does not contain the new one.
fn may_take(projects: &Projects, head: &Head, to: ProjectId) -> bool {
    head.is_dir() || head.nlink == 1 || projects.yields_to(head.project, to)
}

/// Gives an inode of any shard to a project, and moves its charge. With a `cause`, the entries of a
/// directory follow later.
pub(super) fn set_project<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
    project: ProjectId,
    cause: ProjectId,
) -> Result<(), EngineError> {
    move_charge(txn, id, head.project, project, head.charge().into())?;
    if txn.owns(id.slot()) {
        return write_project(txn, id, project, cause);
    }
    if let Some(known) = txn.remote.inode_mut(id) {
        known.project = project;
    }
    txn.remote.step(Step::SetProject { inode: id, project, cause, booked_bytes: head.allocated });
    txn.tally(cause, |tally| tally.steps_begun += 1)
}

/// Applies a [`Step::SetProject`]. The file may have shrunk since the coordinator moved its charge.
pub(super) fn finish_step<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    (project, cause): (ProjectId, ProjectId),
    booked_bytes: u64,
) -> Result<(), EngineError> {
    let head = names::existing_head(txn, id)?;
    let mut change = Balance::from(Amount::bytes(head.allocated));
    change += -Balance::from(Amount::bytes(booked_bytes));
    move_charge(txn, id, head.project, project, change)?;
    write_project(txn, id, project, cause)?;
    txn.tally(cause, |tally| tally.steps_ended += 1)
}

fn move_charge<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    from: ProjectId,
    to: ProjectId,
    charge: Balance,
) -> Result<(), EngineError> {
    txn.book(from, id, -charge)?;
    txn.book(to, id, charge)
}

fn write_project<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    project: ProjectId,
    cause: ProjectId,
) -> Result<(), EngineError> {
    let head = &mut txn.inode_mut(id)?.head;
    head.project = project;
    if head.is_dir() && cause != ProjectId::NONE {
        forget(txn, id)?;
        txn.put(retag::key(id), Retag { cause, done_upto: None }.encode());
        txn.tally(cause, |tally| tally.steps_begun += 1)?;
    }
    Ok(())
}

fn load<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<Option<Retag>, EngineError> {
    if txn.projects().version == 0 {
        return Ok(None);
    }
    Ok(txn.get(&retag::key(id))?.map(|value| Retag::decode(&value)).transpose()?)
}

/// Ends a directory's retag record, if it has one.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    let Some(Retag { cause, .. }) = load(txn, id)? else { return Ok(()) };
    txn.delete(retag::key(id));
    txn.tally(cause, |tally| tally.steps_ended += 1)
}

/// EBUSY for the root of a tenant.
pub(super) fn refuse_tenant_root<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<(), Errno> {
    let is_root = txn.projects().get(ProjectId::of(id)).is_some_and(|row| row.tenant.is_some());
    if is_root { Err(Errno::EBUSY) } else { Ok(()) }
}

//! Reads about projects: an inode's project, a shard's accounts, and the work that is left.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use pando_types::project::{Amount, Recount, Tally};
use pando_types::{Errno, InodeId, ProjectId, Projects, SessionId, ShardId};

use super::admin::{collect, each_slot};
use super::inode::{head, head_and_tail};
use crate::error::ReadError;
use crate::keys::account::{self, Account};
use crate::keys::delegation::Delegation;
use crate::keys::inode::{self, Head, IS_FRAGMENT};
use crate::keys::reservation::Reservation;
use crate::keys::{self, KeyKind, after, history, owner, projects};
use crate::kv::View;

/// The project of an inode. ENOENT.
pub fn project(view: &impl View, inode: InodeId) -> Result<ProjectId, ReadError> {
    head(view, inode).map(|head| head.project)
}

/// The parent of a directory, without reading that parent. ENOENT, ENOTDIR.
pub fn parent_id(view: &impl View, directory: InodeId) -> Result<InodeId, ReadError> {
    let head = head(view, directory)?;
    if head.is_dir() && head.flags & IS_FRAGMENT == 0 { Ok(head.parent) } else { Err(Errno::ENOTDIR.into()) }
}

/// A shard's copy of the table of projects.
pub fn projects(view: &impl View, shard: ShardId) -> Result<Projects, ReadError> {
    Ok(view.get(&projects::key(shard))?.map(|value| projects::decode(&value)).transpose()?.unwrap_or_default())
}

/// A shard's figures of each project. Usage includes the projects that each one pays for.
pub fn tallies(view: &impl View, shard: ShardId, table: &Projects) -> Result<BTreeMap<ProjectId, Tally>, ReadError> {
    let prefix = account::prefix(shard);
    let parse = |key: &[u8], value: &[u8]| Ok((account::parse(key)?, Account::decode(value)?.tally));
    let mut sums: BTreeMap<ProjectId, Tally> = BTreeMap::new();
    for (id, tally) in collect(view, &prefix, &after(&prefix), usize::MAX, parse)? {
        sums.entry(id).or_default().add_shard(&tally);
        table.payers(id).into_iter().skip(1).for_each(|payer| sums.entry(payer).or_default().add_usage(&tally));
    }
    Ok(sums)
}

/// Up to `limit` directories of each slot whose entries must still get their project.
pub fn retags(view: &impl View, shard: ShardId, limit: usize) -> Result<Vec<InodeId>, ReadError> {
    let mut directories = Vec::new();
    each_slot(view, shard, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Retag);
        directories.extend(collect(view, &prefix, &after(&prefix), limit, |key, _| Ok(owner(key)?.0))?);
        Ok(true)
    })?;
    Ok(directories)
}

/// Up to `limit` delegated directories, with their holders, whose reserved ids a project pays for.
pub fn reservations(
    view: &impl View,
    shard: ShardId,
    is_paid: impl Fn(ProjectId) -> bool,
    limit: usize,
) -> Result<Vec<(InodeId, SessionId)>, ReadError> {
    let mut found = Vec::new();
    each_slot(view, shard, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Reservation);
        let parse = |key: &[u8], value: &[u8]| Ok((owner(key)?.0, Reservation::decode(value)?.project));
        let all = collect(view, &prefix, &after(&prefix), usize::MAX, parse)?;
        for (directory, _) in all.into_iter().filter(|(_, project)| is_paid(*project)).take(limit - found.len()) {
            let delegation = Delegation::decode(&head_and_tail(view, directory)?.1)?;
            found.extend(delegation.map(|delegation| (directory, delegation.holder)));
        }
        Ok(found.len() < limit)
    })?;
    Ok(found)
}

/// Counts every inode and history record of a shard. Each project includes those below it.
pub fn recount(view: &impl View, shard: ShardId) -> Result<BTreeMap<ProjectId, Recount>, ReadError> {
    let table = projects(view, shard)?;
    let mut own: BTreeMap<ProjectId, Recount> = BTreeMap::new();
    each_slot(view, shard, |slot| {
        each_record(view, &keys::slot_prefix(slot, KeyKind::Inode), |_, value| {
            let (head, _) = Head::decode(value)?;
            own.entry(head.project).or_default().counted += head.charge();
            Ok(())
        })?;
        let mut last = (InodeId(0), ProjectId::NONE);
        each_record(view, &keys::slot_prefix(slot, KeyKind::History), |key, value| {
            let kept = snapshot_only(view, (key, value), &mut last)?;
            own.entry(last.1).or_default().snapshots_only += kept;
            Ok(())
        })?;
        Ok(true)
    })?;
    let mut sums: BTreeMap<ProjectId, Recount> = table.rows.keys().map(|id| (*id, Recount::default())).collect();
    for (id, tally) in tallies(view, shard, &table)? {
        sums.entry(id).or_default().recorded = tally.used;
    }
    for (id, found) in own {
        for payer in table.payers(id) {
            let sum = sums.entry(payer).or_default();
            sum.counted += found.counted;
            sum.snapshots_only += found.snapshots_only;
        }
    }
    sums.retain(|id, _| table.get(*id).is_some_and(|row| !row.state.is_ending()));
    Ok(sums)
}

/// What only this history record holds. `last` becomes its inode and that inode's project.
fn snapshot_only(
    view: &impl View,
    (key, value): (&[u8], &[u8]),
    last: &mut (InodeId, ProjectId),
) -> Result<Amount, ReadError> {
    let ((record, _), (lost_bytes, old_value)) = (history::parse(key)?, history::decode(value)?);
    let (id, _) = owner(&record)?;
    if last.0 == id {
        return Ok(Amount::bytes(lost_bytes));
    }
    // The old versions of an inode come before those of its extents.
    let live = view.get(&inode::key(id))?;
    let old = inode::is_key(&record).then_some(old_value);
    let head = live.as_deref().or(old).map(Head::decode).transpose()?;
    *last = (id, head.map_or(ProjectId::NONE, |(head, _)| head.project));
    Ok(Amount { inodes: u64::from(live.is_none() && old.is_some()), bytes: lost_bytes })
}

fn each_record(
    view: &impl View,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    let mut result = Ok(());
    view.scan(prefix, &after(prefix), &mut |key, value| {
        result = visit(key, value);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result
}

//! Delivers the changes that a mount's earlier process has made in its delegations, and gives the
//! delegations back.
//!
//! Invariants: each change is applied once and in order, or is recorded as lost. No recall returns
//! a delegation before that.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt};
use pando_metaclient::change_record::{ChangeCause, ChangeOutcome, ChangeRecord, InheritedChange};
use pando_metaclient::mount_state::{Saved, StateKind};
use pando_types::delegation::{Delivered, Delivery};
use pando_types::limits::{CHANGES_PER_DELIVERY_MAX, ENTRY_BYTES_MAX};
use pando_types::{Errno, FsError, InodeId, Reply};
use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;

use super::Delegations;
use super::conflicts::NameConflicts;
use super::lost_changes::affected_inodes;

/// The delegations that are given back at once, well within the session's window.
const RETURNS_PARALLEL_MAX: usize = 256;

/// The top directory of a delegation.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedDelegation(pub(super) InodeId);

impl Saved for SavedDelegation {
    const KIND: StateKind = StateKind::Delegation;
}

/// A change of a name or of attributes that its shard has not answered.
#[derive(Serialize, Deserialize)]
pub(super) struct UndeliveredChange {
    pub(super) root: InodeId,
    pub(super) number: u64,
    pub(super) delivered: Delivered,
}

impl Saved for UndeliveredChange {
    const KIND: StateKind = StateKind::UndeliveredChange;
}

/// The changes of one delegation, by number.
type Outbox = BTreeMap<u64, Delivered>;

/// The delegations of a predecessor.
pub(crate) struct Redelivery<'a> {
    delegations: &'a Delegations,
    outboxes: BTreeMap<InodeId, Outbox>,
    _keeps_recalls_waiting: MutexGuard<'a, ()>,
}

impl Delegations {
    /// Call it before the first poll.
    pub(crate) async fn begin_redelivery(&self) -> Result<Redelivery<'_>, FsError> {
        self.lost.inherit()?;
        self.merged.inherit()?;
        self.taken.inherit()?;
        let state = self.meta.mount_state();
        let mut outboxes: BTreeMap<InodeId, Outbox> = BTreeMap::new();
        for (SavedDelegation(root), _) in state.inherit()? {
            outboxes.entry(root).or_default();
        }
        for (UndeliveredChange { root, number, delivered }, _) in state.inherit()? {
            outboxes.entry(root).or_default().insert(number, delivered);
        }
        Ok(Redelivery { delegations: self, outboxes, _keeps_recalls_waiting: self.redelivering.lock().await })
    }

    async fn redeliver(&self, directory: InodeId, mut outbox: Outbox, mut conflicts: NameConflicts) {
        while !outbox.is_empty() {
            let batch = take_batch(&mut outbox);
            let last_number = batch.last_key_value().map_or(0, |(number, _)| *number);
            let record = ChangeRecord::new(self.meta.mount_state(), ChangeCause::Delivery { directory, last_number });
            let delivery = Delivery { directory, changes: batch.values().cloned().collect(), last: false };
            let Ok(replies) = self.meta.recording(record).deliver_late(delivery).await else {
                self.record_lost(batch.values().chain(outbox.values()));
                break;
            };
            conflicts.add(batch.values().map(|delivered| &delivered.change), &replies);
            for (delivered, reply) in batch.values().zip(replies) {
                if let Reply::Refused(errno) = reply {
                    tracing::error!(%errno, "a delegated change is lost: its shard refused it");
                    self.lost.record_refusal(&delivered.change, errno);
                }
            }
        }
        Box::pin(self.conflict_resolver().resolve(conflicts)).await;
    }

    fn record_refused<'a>(&self, changes: impl Iterator<Item = &'a Delivered>, errno: Errno) {
        tracing::error!(%errno, "a delegated change is lost: its shard refused it");
        let affected = changes.flat_map(|delivered| affected_inodes(&delivered.change)).flatten();
        self.lost.record(affected, &FsError::user(errno));
    }

    fn record_lost<'a>(&self, changes: impl Iterator<Item = &'a Delivered>) {
        let affected: Vec<_> = changes.flat_map(|delivered| affected_inodes(&delivered.change)).flatten().collect();
        if !affected.is_empty() {
            let error = FsError::unavailable("delegated changes were lost in a restart of the mount");
            tracing::error!("{}", error.detail);
            self.lost.record(affected, &error);
        }
    }
}

impl Redelivery<'_> {
    /// `sent` are the deliveries that the predecessor had begun.
    pub(crate) async fn deliver(&mut self, mut sent: Vec<InheritedChange>) {
        let delegations = self.delegations;
        let mut conflicts: BTreeMap<InodeId, NameConflicts> = BTreeMap::new();
        sent.sort_by_key(|change| match change.record.cause {
            ChangeCause::Delivery { last_number, .. } => last_number,
            _ => 0,
        });
        for InheritedChange { record, outcome } in &sent {
            let ChangeCause::Delivery { directory, last_number } = record.cause else { continue };
            let outbox = self.outboxes.entry(directory).or_default();
            match outcome {
                // Below level 4, `Done` is the reply of a cancelled delivery.
                ChangeOutcome::NotApplied | ChangeOutcome::Answered(Reply::Done) => {}
                ChangeOutcome::Answered(Reply::Delivered(replies)) => {
                    let later = outbox.split_off(&(last_number + 1));
                    let batch = std::mem::replace(outbox, later);
                    let changes = batch.values().map(|delivered| &delivered.change);
                    conflicts.entry(directory).or_default().add(changes, replies);
                    // It is not known which of them the shard has refused.
                    if let Some(Reply::Refused(errno)) = replies.iter().find(|it| matches!(it, Reply::Refused(_))) {
                        delegations.record_refused(batch.values(), *errno);
                    }
                }
                _ => delegations.record_lost(std::mem::take(outbox).values()),
            }
        }
        let outboxes = Vec::from_iter(self.outboxes.iter_mut().map(|(root, outbox)| (*root, std::mem::take(outbox))));
        let redeliver =
            |(root, outbox)| delegations.redeliver(root, outbox, conflicts.remove(&root).unwrap_or_default());
        stream::iter(outboxes).for_each_concurrent(RETURNS_PARALLEL_MAX, redeliver).await;
    }

    /// Call it when the shards know the damaged files, because others may wait to rename them.
    pub(crate) async fn give_back(self) {
        let meta = &self.delegations.meta;
        let give_back = |directory| async move {
            // After a failure, the shard recalls the delegation.
            meta.deliver(Delivery { directory, changes: Vec::new(), last: true }).await.ok();
        };
        stream::iter(self.outboxes.into_keys()).for_each_concurrent(RETURNS_PARALLEL_MAX, give_back).await;
    }
}

/// Takes as many changes as fit into one delivery.
fn take_batch(outbox: &mut Outbox) -> Outbox {
    let mut batch = Outbox::new();
    let mut bytes = 0;
    while batch.len() < CHANGES_PER_DELIVERY_MAX
        && bytes < ENTRY_BYTES_MAX / 4
        && let Some((number, change)) = outbox.pop_first()
    {
        bytes += change.encoded_bytes_max();
        batch.insert(number, change);
    }
    batch
}

//! Saves the progress of a change that must not happen twice, for the successor of this process.
//!
//! A successor sends an unanswered command again under its old op id, and so gets the stored reply.
//! Not here: sending it (`meta/take_over.rs`).
//! Invariant: a record names an op id only while that id is not acknowledged.

use std::sync::Arc;

use pando_types::caller::User;
use pando_types::delegation::Delivery;
use pando_types::{Command, Envelope, InodeId, OpId, Reply, SlotId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::mount_state::{MountState, Saved, StateKind, StateRecord};

/// Why a change is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCause {
    /// A request of the kernel, by its number.
    Request(u64),
    /// The delivery of a delegation's changes up to this number.
    Delivery { directory: InodeId, last_number: u64 },
}

/// What has become of a change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ChangeOutcome {
    /// The reply to a delivery has only its refusals.
    Answered(Reply),
    /// A delegation was about to make the change, on a name of this inode.
    Local(InodeId),
    NotApplied,
    /// The servers can no longer say whether it was applied.
    Unknown,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SentChange {
    pub(crate) op: OpId,
    pub(crate) slot: SlotId,
    pub(crate) user: Option<User>,
    pub(crate) command: Command,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ChangeProgress {
    Sent(Box<SentChange>),
    Ended(ChangeOutcome),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedChange {
    pub(crate) cause: ChangeCause,
    pub(crate) progress: ChangeProgress,
}

impl Saved for SavedChange {
    const KIND: StateKind = StateKind::Change;
}

/// The record of one change. Keep it until nobody can ask for the change again.
pub struct ChangeRecord {
    pub cause: ChangeCause,
    state: MountState,
    record: Mutex<StateRecord>,
}

/// A change that was in progress when the predecessor ended.
pub struct InheritedChange {
    pub record: Arc<ChangeRecord>,
    pub outcome: ChangeOutcome,
}

/// Saves the outcome when it is dropped, which must happen before the op id is acknowledged.
pub(crate) struct SendingChange<'a> {
    record: &'a ChangeRecord,
    pub(crate) outcome: ChangeOutcome,
}

impl ChangeRecord {
    pub fn new(state: &MountState, cause: ChangeCause) -> Arc<ChangeRecord> {
        ChangeRecord::inherited(state, cause, StateRecord::default())
    }

    pub(crate) fn inherited(state: &MountState, cause: ChangeCause, record: StateRecord) -> Arc<ChangeRecord> {
        Arc::new(ChangeRecord { cause, state: state.clone(), record: Mutex::new(record) })
    }

    /// Saves a command before it is sent. `None` for a command that may be applied twice.
    pub(crate) fn begin(&self, slot: SlotId, user: Option<&User>, envelope: &Envelope) -> Option<SendingChange<'_>> {
        let command = command_to_repeat(&envelope.command)?;
        self.save(ChangeProgress::Sent(Box::new(SentChange { op: envelope.op, slot, user: user.cloned(), command })));
        Some(SendingChange { record: self, outcome: ChangeOutcome::Unknown })
    }

    pub(crate) fn end(&self, outcome: ChangeOutcome) {
        self.save(ChangeProgress::Ended(outcome));
    }

    fn save(&self, progress: ChangeProgress) {
        self.state.save(&mut self.record.lock(), || SavedChange { cause: self.cause, progress });
    }
}

impl Drop for SendingChange<'_> {
    fn drop(&mut self) {
        self.record.end(std::mem::replace(&mut self.outcome, ChangeOutcome::Unknown));
    }
}

impl ChangeOutcome {
    pub(crate) fn of_reply(reply: &Reply) -> ChangeOutcome {
        match reply {
            Reply::Stale => ChangeOutcome::Unknown,
            Reply::Refused(_) => ChangeOutcome::NotApplied,
            Reply::Delivered(replies) => {
                // Only the refusals and the conflicts of names matter to a successor.
                let unusual = replies.iter().filter(|reply| matches!(reply, Reply::Refused(_) | Reply::Inode(_)));
                ChangeOutcome::Answered(Reply::Delivered(unusual.cloned().collect()))
            }
            reply if reply.is_final() => ChangeOutcome::Answered(reply.clone()),
            _ => ChangeOutcome::NotApplied,
        }
    }
}

/// A delivery is repeated without its commits: the bytes of files are not saved.
fn command_to_repeat(command: &Command) -> Option<Command> {
    match command {
        Command::Create(_)
        | Command::CreateDelegated(_)
        | Command::Unlink { .. }
        | Command::Rmdir { .. }
        | Command::Rename(_)
        | Command::Link { .. }
        | Command::SetXattr { .. }
        | Command::RemoveXattr { .. }
        | Command::CreateSnapshot { .. }
        | Command::CreateUserSnapshot { .. }
        | Command::CreateSnapshotAtHome { .. }
        | Command::DeleteSnapshotAtHome { .. }
        | Command::DeleteSnapshot { .. } => Some(command.clone()),
        Command::Deliver(delivery) => {
            let changes: Vec<_> =
                delivery.changes.iter().filter(|one| one.change.commit().is_none()).cloned().collect();
            if changes.is_empty() {
                return None;
            }
            Some(Command::Deliver(Box::new(Delivery { changes, ..**delivery })))
        }
        _ => None,
    }
}

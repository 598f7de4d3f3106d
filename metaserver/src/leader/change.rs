//! Changes within one shard: revoke the affected leases, then propose.
//!
//! Not here: changes that may touch several shards (`cross_shard/change.rs`). Invariant: when a
//! change is answered, no other client has the old state cached.

use pando_engine::keys::slots::Slots;
use pando_engine::keys::{op_result, session};
use pando_engine::kv::any::AnyView;
use pando_engine::{Corrupt, IntentLocks, ReadError, View, read};
use pando_types::command::Create;
use pando_types::request::Located;
use pando_types::{Envelope, FsError, OpId, Reply, ShardId};

use super::Leader;

impl Leader {
    /// Applies a client's command that touches only this shard.
    pub async fn change(&self, mut envelope: Envelope) -> Result<Reply, FsError> {
        let mut guard = self.revoke_leases(&envelope.command, envelope.op.session).await?;
        let _running = self.lift_guards(&mut envelope.command, envelope.op.session);
        self.request_history(&mut envelope.command, envelope.op.session);
        let reply = final_reply(self.replica.proposer.propose(envelope).await?)?;
        self.complete_change(&mut guard, &reply).await;
        Ok(reply)
    }

    /// Whether a create can fail with EEXIST without a log entry. That saves many entries when
    /// every rank of a job creates the same directory.
    ///
    /// Call it for a first try only. A retry needs its refusal recorded in the log, or the first
    /// try could still take effect afterwards.
    pub async fn is_name_taken(&self, op: OpId, create: &Create) -> Result<bool, FsError> {
        let is_locked = |locks: &IntentLocks| locks.is_name_locked(create.parent, &create.name);
        let exists = |view: &AnyView<'_>, slots: &Slots| {
            // Most names are new, and a lookup would also read their directory.
            if read::dentry(view, create.parent, &create.name)?.is_none() {
                return Ok(false);
            }
            match read::lookup(view, slots, create.parent, &create.name) {
                Ok(Located::Inode(_)) => is_new(view, self.replica.shard, op),
                Ok(Located::Fragmented(_)) | Err(ReadError::Refused(_)) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.read_slot(create.parent.slot(), is_locked, exists).await
    }
}

/// Converts the replies that a client must not see into errors.
pub(crate) fn final_reply(reply: Reply) -> Result<Reply, FsError> {
    match reply {
        Reply::Elsewhere => Err(FsError::unavailable("these files are moving to another shard")),
        Reply::Busy => Err(FsError::unavailable("another change of the same files is in progress")),
        Reply::Held { .. } => Err(FsError::unavailable("the directory is delegated to another client")),
        Reply::Wants(_) | Reply::Facts(_) => Err(FsError::bug(format!("a change was answered with {reply:?}"))),
        reply => Ok(reply),
    }
}

/// Whether the operation is certainly new: its session is open and no reply to it is recorded.
fn is_new(view: &impl View, shard: ShardId, op: OpId) -> Result<bool, ReadError> {
    let Some(value) = view.get(&session::key(shard, op.session))? else { return Ok(false) };
    if op.sequence < session::Session::decode(&value)?.acked {
        return Ok(false);
    }
    let record = op_result::record_of(op.sequence);
    let Some(value) = view.get(&op_result::key(shard, op.session, record))? else { return Ok(true) };
    let results = op_result::OpResults::decode(&value).map_err(|e: Corrupt| ReadError::from(e))?;
    Ok(!results.0.contains_key(&op_result::index_of(op.sequence)))
}

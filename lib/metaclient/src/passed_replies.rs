//! The replies of commits that the session's window has passed before their senders saved them.
//!
//! The shard then deletes such a reply, so a successor finds it only here.
//! Invariant: a reply is saved before any change acknowledges it.

use pando_types::{FsError, OpId, Reply};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::mount_state::{MountState, Saved, StateKind};

#[derive(Serialize, Deserialize)]
pub(crate) struct PassedReply {
    pub(crate) op: OpId,
    pub(crate) reply: Reply,
}

impl Saved for PassedReply {
    const KIND: StateKind = StateKind::PassedReply;
}

/// Those of the predecessor. Their records end with the take-over, which settles its commits.
#[derive(Default)]
pub(crate) struct InheritedReplies(Mutex<Vec<PassedReply>>);

impl InheritedReplies {
    pub(crate) fn inherit(&self, state: &MountState) -> Result<(), FsError> {
        self.0.lock().extend(state.inherit()?.into_iter().map(|(passed, _)| passed));
        Ok(())
    }

    pub(crate) fn find(&self, op: OpId) -> Option<Reply> {
        self.0.lock().iter().find(|passed| passed.op == op).map(|passed| passed.reply.clone())
    }
}

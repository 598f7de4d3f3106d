//! Follows the unlinks and renames that got no answer, until their shards say what they have done.
//!
//! Only the reply names the file that a shard now keeps for this client. Without it, that file and
//! its segments would stay until the session ends.
//! Invariant: the list is short, because no change goes to a shard that has an unanswered one.

use std::sync::Arc;

use pando_metaclient::Meta;
use pando_metaclient::mount_state::{Saved, StateKind, StateRecord};
use pando_metaclient::sent_commit::{CommitFate, CommitId, CommitTerms, SentCommit};
use pando_types::{FsError, InodeId, Reply};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Namespace;

#[derive(Serialize, Deserialize)]
struct SavedRemoval(CommitId);

impl Saved for SavedRemoval {
    const KIND: StateKind = StateKind::UnansweredRemoval;
}

#[derive(Default)]
pub(super) struct UnansweredRemovals(Mutex<Vec<(Arc<SentCommit>, StateRecord)>>);

/// One unlink or rename. If it has no answer when this is dropped, it is followed further.
pub(super) struct Removal<'a> {
    pub(super) meta: Meta,
    sent: Arc<Mutex<Option<Arc<SentCommit>>>>,
    unanswered: &'a UnansweredRemovals,
}

impl Namespace {
    pub(super) fn removal(&self) -> Removal<'_> {
        let sent = Arc::new(Mutex::new(None));
        let latest = sent.clone();
        let terms =
            CommitTerms { fence: None, on_send: Box::new(move |command| *latest.lock() = Some(command.clone())) };
        Removal { meta: self.meta.committing(terms), sent, unanswered: &self.shared.removals }
    }

    /// Takes the unanswered removals of a predecessor. Call it before [`Meta::resume_session`].
    pub(crate) fn inherit_removals(&self) -> Result<(), FsError> {
        for (SavedRemoval(id), record) in self.meta.mount_state().inherit()? {
            self.shared.removals.0.lock().push((self.meta.inherit_commit(id), record));
        }
        Ok(())
    }
}

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        // With a known fate the caller has got the reply after all.
        let is_open = |sent: &Arc<SentCommit>| sent.was_unanswered() && sent.known_fate().is_none();
        if let Some(sent) = self.sent.lock().take().filter(is_open) {
            let record = self.meta.mount_state().add(|| SavedRemoval(sent.id));
            self.unanswered.0.lock().push((sent, record));
        }
    }
}

impl UnansweredRemovals {
    /// Tries all removals, and returns the last failure.
    pub(super) async fn settle(&self, meta: &Meta, hold: &(dyn Fn(InodeId) + Sync)) -> Result<(), FsError> {
        let unanswered = Vec::from_iter(self.0.lock().iter().map(|(sent, _)| sent.clone()));
        let mut result = Ok(());
        for sent in unanswered {
            match meta.commit_fate(sent.id.home, &sent).await {
                Ok(CommitFate::Answered(
                    Reply::Unlinked { inode, held: true } | Reply::Renamed { replaced: Some(inode), held: true, .. },
                )) => hold(*inode),
                Ok(_) => {}
                Err(error) => {
                    result = Err(error);
                    continue;
                }
            }
            self.0.lock().retain(|(other, _)| !Arc::ptr_eq(other, &sent));
        }
        result
    }
}

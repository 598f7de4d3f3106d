//! A commit keeps its op id until its shard has said whether it was applied. So do the unlinks and
//! renames of a client with open files.
//!
//! Not here: asking the shard (`calls/commits.rs`), and the files of a commit (the crate `client`).
//!
//! Invariants:
//! - Only the shard decides the fate of a commit, and a fate never changes.
//! - No change goes to a shard that has an unanswered commit. That commit could be applied after
//!   it, or the change could acknowledge the commit's reply, which the shard then deletes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use pando_types::{FsError, InodeId, OpId, Reply, SessionId, SlotId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::boot_clock::BootInstant;
use crate::session::PendingOp;

/// The error of a commit that was not applied, because its segments may be collected.
pub(crate) const SEGMENTS_ENDED: &str = "the session that stored these bytes has ended";
/// The same, because another client may have its file lock.
pub(crate) const LOCK_ENDED: &str = "the session that had locked this file has ended";

/// Whether a commit has failed only because it needs a session that has ended.
pub fn needs_ended_session(error: &FsError) -> bool {
    error.detail == SEGMENTS_ENDED || error.detail == LOCK_ENDED
}

/// All that is needed to ask about a commit, also in the next process of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitId {
    pub op: OpId,
    /// An inode in the commit's shard.
    pub home: InodeId,
    pub sent: BootInstant,
}

/// What has become of a commit that got no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitFate {
    Answered(Reply),
    /// It was not applied, and never will be.
    NotApplied,
    /// The shard no longer knows. It will not be applied from now on.
    Unknown,
}

pub type OnSend = Box<dyn Fn(&Arc<SentCommit>) + Send + Sync>;

/// How a commit, or a delivery with commits, is sent.
pub struct CommitTerms {
    /// The session that holds the file locks under which the data was written. The commit is sent
    /// in no other, so its shard refuses it once these locks are lost.
    pub fence: Option<SessionId>,
    /// Called before the commit leaves under a new id. No earlier id was applied then.
    pub on_send: OnSend,
}

/// A commit that has its id. Dropping it acknowledges the reply.
pub struct SentCommit {
    pub id: CommitId,
    /// `None` if the session has ended.
    pub(crate) op: Option<Arc<PendingOp>>,
    was_unanswered: AtomicBool,
    /// [`Reply::Done`] may be its own reply. Otherwise it is that of a cancellation below level 4.
    pub(crate) may_be_done: bool,
    pub(crate) fate: OnceLock<CommitFate>,
    /// Held while the shard is asked, because all changes for that shard want the answer.
    pub(crate) asking: tokio::sync::Mutex<()>,
}

impl SentCommit {
    pub(crate) fn new(id: CommitId, op: Option<Arc<PendingOp>>) -> SentCommit {
        SentCommit {
            id,
            op,
            was_unanswered: false.into(),
            fate: OnceLock::new(),
            may_be_done: false,
            asking: Default::default(),
        }
    }

    /// For a change of any kind, from feature level 4 on.
    pub(crate) fn of_any_change(id: CommitId, op: Option<Arc<PendingOp>>) -> SentCommit {
        SentCommit { may_be_done: true, ..SentCommit::new(id, op) }
    }

    /// For a server's stand-in in tests.
    pub fn unanswered(id: CommitId) -> SentCommit {
        SentCommit { was_unanswered: true.into(), ..SentCommit::new(id, None) }
    }

    /// Whether its call has ended without a reply. After any other failure it is not applied.
    pub fn was_unanswered(&self) -> bool {
        self.was_unanswered.load(Ordering::Acquire)
    }

    pub fn known_fate(&self) -> Option<&CommitFate> {
        self.fate.get()
    }
}

/// The commits whose fate is not known yet. A shard has only those that were sent side by side.
#[derive(Default)]
pub(crate) struct UnansweredCommits(Mutex<Vec<Arc<SentCommit>>>);

impl UnansweredCommits {
    pub(crate) fn add(&self, commit: &Arc<SentCommit>) {
        let is_repeated = commit.was_unanswered.swap(true, Ordering::AcqRel);
        assert!(!is_repeated, "the call of a commit ends once");
        // First the list, so that a change which passes the commit in the window finds it there.
        self.0.lock().push(commit.clone());
        if let Some(op) = &commit.op {
            op.park();
        }
    }

    /// From here on only its sender keeps the reply unacknowledged.
    pub(crate) fn remove(&self, commit: &SentCommit) {
        assert!(commit.known_fate().is_some(), "a commit stays until its fate is known");
        self.0.lock().retain(|other| !std::ptr::eq(&**other, commit));
    }

    /// The oldest one in these slots.
    pub(crate) fn find(&self, has_slot: impl Fn(SlotId) -> bool) -> Option<Arc<SentCommit>> {
        self.0.lock().iter().find(|commit| has_slot(commit.id.home.slot())).cloned()
    }
}

//! Commits that take effect exactly once, however long their answer takes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_types::{Command, FeatureLevel, FsError, InodeId, SegmentId};

use super::Meta;
use crate::calls::Calls;
use crate::copies::changes::OwnChange;
use crate::sent_commit::{CommitFate, CommitId, CommitTerms, SentCommit};

const BARRIER_INTERVAL: Duration = Duration::from_millis(50);

#[doc(hidden)]
impl Meta {
    /// The same handle, for one commit, one delivery with commits, one unlink or one rename.
    pub fn committing(&self, terms: CommitTerms) -> Meta {
        Meta { calls: Calls { commit_terms: Some(Arc::new(terms)), ..self.calls.clone() } }
    }

    /// Undoes [`Meta::committing`].
    pub fn without_commit(&self) -> Meta {
        Meta { calls: Calls { commit_terms: None, ..self.calls.clone() } }
    }

    /// Asks what has become of a commit of this file. After an error, ask again.
    pub async fn commit_fate<'a>(&'a self, file: InodeId, commit: &'a SentCommit) -> Result<&'a CommitFate, FsError> {
        // The commit may have been applied after its call had ended.
        let _change = OwnChange::of_inode(&self.connection().copies, file);
        self.calls.fate(commit, self.connection().deadline()).await
    }

    /// Has the collector delete those of these segments that no file refers to. They are of one
    /// slot, and no later commit may name them. Those of an ended session need no such call.
    pub async fn abandon_segments(&self, mut segments: Vec<SegmentId>) -> Result<(), FsError> {
        let Some(session) = self.connection().sessions.live() else { return Ok(()) };
        segments.retain(|id| id.session == session.id && self.level() >= FeatureLevel::ABANDONED_SEGMENTS);
        let Some(slot) = segments.first().map(|id| id.slot()) else { return Ok(()) };
        // The command then acknowledges all earlier commits, so the shard refuses late copies.
        let barrier = session.unacknowledged().end;
        let deadline = Instant::now() + self.connection().policy.deadline;
        while session.unacknowledged().start < barrier {
            if Instant::now() >= deadline {
                return Err(FsError::unavailable("an earlier change has no answer yet"));
            }
            tokio::time::sleep(BARRIER_INTERVAL).await;
        }
        self.calls.change(slot, Command::AbandonSegments { home: InodeId::new(slot, 0), segments }).await
    }

    /// Takes over a commit of the predecessor. Call it before [`Meta::resume_session`].
    pub fn inherit_commit(&self, id: CommitId) -> Arc<SentCommit> {
        let connection = self.connection();
        let op = connection.inherited_session.get().and_then(|session| session.resume_op(id.op));
        let commit = Arc::new(SentCommit::new(id, op.map(Arc::new)));
        connection.unanswered.add(&commit);
        commit
    }
}

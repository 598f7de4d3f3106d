//! Commits that take effect exactly once, however long their answer takes.

use std::sync::Arc;

use pando_types::{FsError, InodeId};

use super::Meta;
use crate::calls::Calls;
use crate::copies::changes::OwnChange;
use crate::sent_commit::{CommitFate, CommitId, CommitTerms, SentCommit};

#[doc(hidden)]
impl Meta {
    /// The same handle, for one commit or one delivery with commits.
    pub fn committing(&self, terms: CommitTerms) -> Meta {
        Meta { calls: Calls { commit_terms: Some(Arc::new(terms)), ..self.calls.clone() } }
    }

    /// Asks what has become of a commit of this file. After an error, ask again.
    pub async fn commit_fate<'a>(&'a self, file: InodeId, commit: &'a SentCommit) -> Result<&'a CommitFate, FsError> {
        // The commit may have been applied after its call had ended.
        let _change = OwnChange::of_inode(&self.connection().copies, file);
        self.calls.fate(commit, self.connection().deadline()).await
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

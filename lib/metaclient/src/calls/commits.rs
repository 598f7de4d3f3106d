//! Asks a shard what has become of a commit that got no answer.
//!
//! The question is a command under the commit's own op id. So it gets the stored reply, or else
//! takes the place of the commit, which can then never be applied.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_types::limits::{REPLIES_KEPT_SECONDS, SESSION_WINDOW_OPS};
use pando_types::request::{Answer, ApplyChange, RequestMessage, Response};
use pando_types::{Command, Envelope, Errno, ErrorKind, FsError, Reply, SlotId};
use tokio::time::timeout_at;

use super::Calls;
use crate::boot_clock::BootInstant;
use crate::retry::CallFailure;
use crate::sent_commit::{CommitFate, CommitId, LOCK_ENDED, SentCommit};
use crate::session::PendingOp;

/// Beyond this age a missing reply proves nothing: the commit's shard may have deleted it, and have
/// merged with one that still knows the session. The margin is for the servers' clocks.
const COMMIT_AGE_MAX: Duration = Duration::from_secs(REPLIES_KEPT_SECONDS / 4 * 3);

impl Calls {
    /// Checks the terms of this handle's commit, if it has any, and announces its id.
    pub(super) fn begin_commit(
        &self,
        op: &Arc<PendingOp>,
        command: &Command,
    ) -> Result<Option<Arc<SentCommit>>, FsError> {
        let Some(terms) = &self.commit_terms else { return Ok(None) };
        if terms.fence.is_some_and(|session| session != op.id().session) {
            return Err(FsError::unavailable(LOCK_ENDED));
        }
        let home = command.facts().home.first().expect("a commit has a file");
        let id = CommitId { op: op.id(), home, sent: BootInstant::now() };
        let commit = Arc::new(SentCommit::new(id, Some(op.clone())));
        (terms.on_send)(&commit);
        Ok(Some(commit))
    }

    /// A client that waits through outages treats every failed change like a commit.
    pub(super) fn keep_change(&self, id: CommitId, op: &Arc<PendingOp>) -> Option<Arc<SentCommit>> {
        self.connection.cancels_changes().then(|| Arc::new(SentCommit::of_any_change(id, Some(op.clone()))))
    }

    /// Keeps a failed commit that may have been applied. Its shard is asked at once if the session
    /// has ended, or if the caller still waits.
    pub(super) async fn after_failed_commit(
        &self,
        commit: &Arc<SentCommit>,
        failure: CallFailure,
        deadline: Instant,
    ) -> Result<Response, CallFailure> {
        match failure {
            CallFailure::Error(error) if error.kind != ErrorKind::User => {
                self.connection.unanswered.add(commit);
                if error.kind != ErrorKind::Unavailable || self.connection.outage_timeout().is_none() {
                    return Err(CallFailure::Error(error));
                }
                match self.fate(commit, deadline).await {
                    Ok(CommitFate::Answered(reply)) => Ok(Response::Reply(reply.clone())),
                    Ok(CommitFate::NotApplied) => Err(CallFailure::Cancelled(error)),
                    Ok(CommitFate::Unknown) | Err(_) => Err(CallFailure::Error(error)),
                }
            }
            CallFailure::Stale { may_be_applied: true, error } => {
                self.connection.unanswered.add(commit);
                match self.fate(commit, self.connection.deadline()).await {
                    Ok(CommitFate::Answered(reply)) => Ok(Response::Reply(reply.clone())),
                    Ok(CommitFate::NotApplied) => Err(CallFailure::Stale { may_be_applied: false, error }),
                    Ok(CommitFate::Unknown) | Err(_) => Err(CallFailure::Stale { may_be_applied: true, error }),
                }
            }
            not_applied => Err(not_applied),
        }
    }

    /// An unanswered commit in the shard of this slot.
    pub(super) fn unanswered_commit(&self, slot: SlotId) -> Option<Arc<SentCommit>> {
        let router = &self.connection.router;
        self.connection.unanswered.find(|other| router.shard(other) == router.shard(slot))
    }

    /// After an error, ask again.
    pub(crate) fn fate<'a>(
        &'a self,
        commit: &'a SentCommit,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<&'a CommitFate, FsError>> {
        Box::pin(async move {
            let Ok(_asking) = timeout_at(deadline.into(), commit.asking.lock()).await else {
                let cause = self.connection.router.outages.cause_of_delay();
                let silence = "no answer from the metadata servers in time; `pando status` shows which are alive";
                return Err(FsError::unavailable(cause.unwrap_or_else(|| silence.into())));
            };
            if let Some(fate) = commit.known_fate() {
                return Ok(fate);
            }
            let fate = self.cancel(commit, deadline).await?;
            let fate = commit.fate.get_or_init(|| fate);
            self.connection.unanswered.remove(commit);
            Ok(fate)
        })
    }

    async fn cancel(&self, commit: &SentCommit, deadline: Instant) -> Result<CommitFate, FsError> {
        let CommitId { op, home, sent } = commit.id;
        let connection = &self.connection;
        if let Some(reply) = connection.inherited_replies.find(op) {
            return Ok(CommitFate::Answered(reply));
        }
        // This acknowledges no more than the commit did.
        let acked = op.sequence.saturating_sub(SESSION_WINDOW_OPS - 1);
        let reply = loop {
            let level = connection.router.level();
            let change = ApplyChange::retry(Envelope { op, acked, command: Command::Cancel { home }.at_level(level) });
            let mut message = RequestMessage { session: op.session, ..connection.message(change) };
            match connection.send(home.slot(), &mut message, deadline).await {
                // The cluster was upgraded during the outage, and may have kept the reply.
                Err(CallFailure::Stale { .. }) if connection.router.level() > level => {}
                Err(CallFailure::Stale { .. }) => return Ok(CommitFate::Unknown),
                answer => break Reply::from_response(answer?)?,
            }
        };
        let is_cancelled = reply == Reply::Refused(Errno::ECANCELED) || (reply == Reply::Done && !commit.may_be_done);
        if !is_cancelled {
            return Ok(CommitFate::Answered(reply));
        }
        Ok(if sent.elapsed() > COMMIT_AGE_MAX { CommitFate::Unknown } else { CommitFate::NotApplied })
    }
}

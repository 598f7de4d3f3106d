//! Continues the session of a mount's earlier process, with its locks, orphans and stored replies.
//!
//! Invariant: no change is sent before the predecessor's unanswered op ids are in the window.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use pando_rpc::Pool;
use pando_types::request::{ApplyChange, KeepAlive, RequestMessage};
use pando_types::{Envelope, ErrorKind, FsError, InodeId, ShardId};

use super::Meta;
use crate::calls::{Calls, outcome_of, protect_open_files};
use crate::change_record::{ChangeOutcome, ChangeProgress, ChangeRecord, InheritedChange, SavedChange, SentChange};
use crate::connection::{ClusterConnection, ROOT_SLOT, UnfinishedChange};
use crate::mount_state::MountState;
use crate::recall_loop::{self, declare, keep_alive};
use crate::retry::RetryPolicy;
use crate::sent_commit::{CommitFate, CommitId, SentCommit};
use crate::session::ClientSession;

#[doc(hidden)]
impl Meta {
    /// Like [`Meta::connect_by`]. Saves the session in `state`, or continues the one found there.
    /// `outage_timeout` applies to connecting too.
    pub fn connect_with_state(
        pool: Pool,
        address: &str,
        policy: RetryPolicy,
        state: MountState,
        outage_timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<Meta, FsError>> {
        Box::pin(async move {
            let connection = Arc::new(ClusterConnection::open(pool, address, policy, state, outage_timeout).await?);
            crate::watchdog::start(&connection);
            let meta = Meta { calls: Calls::new(connection, None) };
            meta.inherit_session().await?;
            meta.inherit_changes()?;
            Ok(meta)
        })
    }

    pub fn mount_state(&self) -> &MountState {
        &self.connection().state
    }

    /// The same handle, whose change of a name or of an extended attribute is saved in `record`.
    pub fn recording(&self, record: Arc<ChangeRecord>) -> Meta {
        Meta { calls: Calls { record: Some(record), ..self.calls.clone() } }
    }

    /// Saves that a delegation is about to make this handle's change, on a name of `inode`.
    pub fn record_local_change(&self, inode: InodeId) {
        if let Some(record) = &self.calls.record {
            record.end(ChangeOutcome::Local(inode));
        }
    }

    /// Whether the predecessor's session was still open.
    pub fn continues_session(&self) -> bool {
        self.connection().inherited_session.get().is_some()
    }

    async fn inherit_session(&self) -> Result<(), FsError> {
        let connection = self.connection();
        connection.sessions.inherit_ids(&connection.state)?;
        let Some(session) = ClientSession::inherit(&connection.state)? else { return Ok(()) };
        let request = KeepAlive { shard: ShardId(0), session: session.id };
        match connection.call(ROOT_SLOT, request, connection.deadline()).await {
            Err(error) if error.kind == ErrorKind::Stale => {
                tracing::warn!(session = %session.id, "the session has expired while the mount had no worker");
                return Ok(());
            }
            answer => answer?,
        }
        connection.leases.holdings.lock().continue_session(connection.state.first_number());
        for shard in session.joined_shards() {
            declare::mark_joined(connection, &session, shard);
            session.start_asking(shard);
        }
        connection.sessions.replace(session.clone());
        connection.inherited_session.get_or_init(|| session);
        Ok(())
    }

    fn inherit_changes(&self) -> Result<(), FsError> {
        let connection = self.connection();
        connection.inherited_replies.inherit(&connection.state)?;
        for (SavedChange { cause, progress }, record) in connection.state.inherit()? {
            let op = match (&progress, connection.inherited_session.get()) {
                (ChangeProgress::Sent(sent), Some(session)) => session.resume_op(sent.op),
                _ => None,
            };
            let record = ChangeRecord::inherited(&connection.state, cause, record);
            connection.unfinished_changes.lock().push(UnfinishedChange { record, progress, op });
        }
        Ok(())
    }

    /// Starts to poll the shards, and finishes the predecessor's changes. Call it when the open
    /// files and the locks are restored, and nothing is cached under the predecessor's leases.
    pub async fn resume_session(&self) -> Vec<InheritedChange> {
        let connection = &self.calls.connection;
        if let Some(session) = connection.inherited_session.get() {
            // Otherwise this client could declare itself away from a shard with its open files.
            declare::find_idle_slots(connection);
            session.allow_polls();
            for shard in session.joined_shards() {
                recall_loop::start(connection, session, shard);
            }
            keep_alive::start(connection, session.clone(), protect_open_files);
        }
        if connection.sessions.has_lost_one() {
            connection.workers.spawn("open-file-protection", protect_open_files(connection.clone()));
        }
        let unfinished = std::mem::take(&mut *connection.unfinished_changes.lock());
        join_all(unfinished.into_iter().map(|change| self.finish_change(change))).await
    }

    async fn finish_change(&self, UnfinishedChange { record, progress, op }: UnfinishedChange) -> InheritedChange {
        let outcome = match (progress, &op) {
            (ChangeProgress::Ended(outcome), _) => outcome,
            (ChangeProgress::Sent(sent), Some(op)) => self.send_again(*sent, op.acked()).await,
            (ChangeProgress::Sent(sent), None) => self.outcome_in_ended_session(&sent).await,
        };
        record.end(outcome.clone());
        drop(op);
        InheritedChange { record, outcome }
    }

    async fn outcome_in_ended_session(&self, change: &SentChange) -> ChangeOutcome {
        let connection = self.connection();
        if !connection.cancels_changes() {
            return ChangeOutcome::Unknown;
        }
        let id = CommitId { op: change.op, home: InodeId::new(change.slot, 0), sent: connection.opened };
        match self.calls.fate(&SentCommit::of_any_change(id, None), connection.deadline()).await {
            Ok(CommitFate::Answered(reply)) => ChangeOutcome::of_reply(reply),
            Ok(CommitFate::NotApplied) => ChangeOutcome::NotApplied,
            Ok(CommitFate::Unknown) | Err(_) => ChangeOutcome::Unknown,
        }
    }

    async fn send_again(&self, SentChange { op, slot, user, command }: SentChange, acked: u64) -> ChangeOutcome {
        let connection = self.connection();
        let change = ApplyChange::retry(Envelope { op, acked, command });
        let mut message = RequestMessage { user, session: op.session, ..connection.message(change) };
        outcome_of(&connection.send(slot, &mut message, connection.deadline()).await)
    }
}

//! Sends reads and changes for one user, and opens, joins and closes the session that they need.
//!
//! Not here: the verbs (`meta.rs`), retries within one session (`retry.rs`).

mod commits;
mod open_files;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use pando_types::caller::User;
use pando_types::request::{
    Answer, ApplyChange, Ask, ChangeHints, CloseSession, InodeRead, JoinSession, OpenSession, ReplyWithDirectories,
    Request, RequestMessage, Response,
};
use pando_types::{Command, Envelope, Errno, ErrorKind, FsError, InodeId, OpId, Reply, SessionId, ShardId, SlotId};
use tokio::time::timeout_at;

pub(crate) use self::open_files::protect_open_files;
use crate::boot_clock::BootInstant;
use crate::change_record::{ChangeOutcome, ChangeRecord};
use crate::connection::{ClusterConnection, ROOT_SLOT};
use crate::copies::Fetched;
use crate::copies::changes::OwnChange;
use crate::precondition::Precondition;
use crate::previous_session::SessionFile;
use crate::recall_loop::{self, declare, keep_alive};
use crate::reply::FromReply;
use crate::retry::{CallFailure, across_merges};
use crate::sent_commit::{CommitId, CommitTerms, SEGMENTS_ENDED};
use crate::session::{ClientSession, PendingOp};
use crate::snapshot_inodes::changes_snapshot;

/// The time allowed for closing a session. A shard that misses the request lets the session expire.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// A connection together with the user that its reads and changes carry.
#[derive(Clone)]
pub(crate) struct Calls {
    pub(crate) connection: Arc<ClusterConnection>,
    pub(crate) user: Option<User>,
    /// Checked before each attempt that gets a new op id.
    pub(crate) precondition: Precondition,
    /// Where a change that must not happen twice saves its progress.
    pub(crate) record: Option<Arc<ChangeRecord>>,
    /// Set for a commit that keeps its id until it is answered.
    pub(crate) commit_terms: Option<Arc<CommitTerms>>,
    /// Reads fail at once if their shard is known to be down.
    pub(crate) skips_outages: bool,
    pub(crate) hints: ChangeHints,
}

struct NextChange {
    session: Arc<ClientSession>,
    op: Arc<PendingOp>,
    acked: u64,
}

/// What a successor must know of the answer to a change.
pub(crate) fn outcome_of(answer: &Result<Response, CallFailure>) -> ChangeOutcome {
    if let Some(reply) = reply_of(answer) {
        return ChangeOutcome::of_reply(reply);
    }
    match answer {
        Err(CallFailure::HeldBack { .. } | CallFailure::Cancelled(_)) => ChangeOutcome::NotApplied,
        Err(CallFailure::Error(error)) if error.kind == ErrorKind::User => ChangeOutcome::NotApplied,
        _ => ChangeOutcome::Unknown,
    }
}

fn reply_of(answer: &Result<Response, CallFailure>) -> Option<&Reply> {
    match answer {
        Ok(Response::Reply(reply)) => Some(reply),
        Ok(Response::ReplyWithDirectories(answer)) => Some(&answer.reply),
        _ => None,
    }
}

impl Calls {
    pub(crate) fn new(connection: Arc<ClusterConnection>, user: Option<User>) -> Calls {
        let hints = ChangeHints::default();
        Calls {
            connection,
            user,
            precondition: Precondition::NONE,
            record: None,
            commit_terms: None,
            skips_outages: false,
            hints,
        }
    }

    /// Sends a request to the leader of the slot's shard.
    pub(crate) async fn ask<R: Ask>(&self, slot: SlotId, request: R) -> Result<R::Answer, FsError> {
        R::Answer::from_response(self.send(slot, request.into()).await?)
    }

    /// The untyped form of [`Calls::ask`].
    pub(crate) async fn send(&self, slot: SlotId, request: Request) -> Result<Response, FsError> {
        if self.skips_outages {
            let shard = self.connection.router.shard(slot);
            if self.connection.router.outages.is_down(shard) {
                return Err(FsError::unavailable(FsError::shard_down(shard).detail));
            }
        }
        let deadline = self.connection.deadline();
        let read = if let Request::Read(read) = &request { Some(read) } else { None };
        // A snapshot needs no lease, and its files are not freed.
        if read.is_none_or(|read| read.snapshot.is_none()) {
            self.join_in_background(slot);
            self.use_slot(slot, deadline).await?;
        }
        // A client without a cache would pay for the follower's round trip in every call.
        let tries_follower = self.connection.leases.are_enabled() && read.is_some_and(InodeRead::is_for_any_replica);
        let mut message = self.message(request);
        if !tries_follower {
            return Ok(self.connection.send(slot, &mut message, deadline).await?);
        }
        match self.connection.ask_follower(slot, &message).await {
            Some(answer) => answer,
            None => Ok(self.connection.send(slot, &mut message, self.connection.deadline()).await?),
        }
    }

    /// Records the use of a slot, and declares it if the session has joined its shard.
    pub(crate) async fn use_slot(&self, slot: SlotId, deadline: Instant) -> Result<(), FsError> {
        let ClusterConnection { router, leases, sessions, .. } = &*self.connection;
        let shard = router.shard(slot);
        let must_declare = leases.holdings.lock().note_request(shard, slot, leases.are_enabled());
        if must_declare && let Some(session) = sessions.live() {
            (Box::pin(declare::update(&self.connection, &session, shard, deadline))
                as BoxFuture<'_, Result<(), FsError>>)
                .await?;
        }
        Ok(())
    }

    fn message(&self, request: impl Into<Request>) -> RequestMessage {
        RequestMessage { user: self.user.clone(), ..self.connection.message(request) }
    }

    /// Applies a change at most once, and converts its reply.
    pub(crate) async fn change<T: FromReply>(&self, slot: SlotId, command: Command) -> Result<T, FsError> {
        T::from_reply(self.apply_boxed(slot, command).await?)
    }

    /// The box keeps the futures of all verbs small, and far from the compiler's nesting limit.
    fn apply_boxed(&self, slot: SlotId, command: Command) -> BoxFuture<'_, Result<Reply, FsError>> {
        Box::pin(async move {
            let ClusterConnection { leases, copies, .. } = &*self.connection;
            if !leases.are_enabled() {
                return Ok(self.apply(slot, command, self.hints).await?.reply);
            }
            let mut change = OwnChange::begin(copies, &command);
            let hints = ChangeHints { wants_directories: change.wants_directories(&command), ..self.hints };
            let fetched = hints.wants_directories.then(|| Fetched { since: leases.now(), at: Instant::now() });
            let ReplyWithDirectories { reply, directories } = self.apply(slot, command, hints).await?;
            change.add_reply(&reply);
            if let Some(fetched) = fetched {
                change.keep_directories(&directories, fetched);
            }
            Ok(reply)
        })
    }

    /// Sends a change with retries. It keeps its op id once an attempt may have been applied. It is
    /// sent again in a new session only if it is repeatable or cannot have been applied.
    async fn apply(&self, slot: SlotId, command: Command, hints: ChangeHints) -> Result<ReplyWithDirectories, FsError> {
        if changes_snapshot(&command) {
            return Err(FsError::user(Errno::EROFS));
        }
        let begun = Instant::now();
        let mut deadline = self.connection.deadline();
        let envelope = Envelope { op: OpId { session: SessionId::LEADER, sequence: 0 }, acked: 0, command };
        let mut message = self.message(ApplyChange { is_retry: false, envelope, hints });
        loop {
            let NextChange { session, op, acked } = self.next_change(slot, &mut deadline).await?;
            message.session = session.id;
            let envelope = &mut message.request.change_mut().expect("the message was made of a change").envelope;
            let facts = envelope.command.facts();
            if facts.has_foreign_segment(session.id) {
                return Err(FsError::unavailable(SEGMENTS_ENDED));
            }
            // A repeated commit would undo what other clients have written in between.
            let repeatable = facts.repeatable && self.commit_terms.is_none();
            let commit = self.begin_commit(&op, &envelope.command)?;
            envelope.op = op.id();
            envelope.acked = acked;
            let sending = self.record.as_ref().and_then(|record| record.begin(slot, self.user.as_ref(), envelope));
            let change = CommitId { op: op.id(), home: InodeId::new(slot, 0), sent: BootInstant::now() };
            let answer = match self.connection.send_change(slot, &mut message, deadline, &op).await {
                Err(failure) => match commit.or_else(|| self.keep_change(change, &op)) {
                    Some(commit) => Box::pin(self.after_failed_commit(&commit, failure, deadline)).await,
                    None => Err(failure),
                },
                answer => answer,
            };
            if let Some(mut sending) = sending {
                sending.outcome = outcome_of(&answer);
            }
            if let Some(reply) = reply_of(&answer).filter(|_| self.commit_terms.is_some()) {
                op.mark_answered(reply.clone());
            }
            match answer {
                Ok(Response::Reply(Reply::Refused(errno))) => return Err(FsError::user(errno)),
                Ok(Response::ReplyWithDirectories(answer)) => return Ok(answer),
                Ok(response) => {
                    return Ok(ReplyWithDirectories {
                        reply: Reply::from_response(response)?,
                        directories: Vec::new(),
                    });
                }
                Err(CallFailure::Error(error)) => return Err(error),
                Err(CallFailure::Cancelled(_)) => {
                    message.request.change_mut().expect("the message was made of a change").is_retry = false;
                }
                Err(CallFailure::HeldBack { wait, error }) => {
                    op.acknowledge();
                    message.request.change_mut().expect("the message was made of a change").is_retry = false;
                    self.connection.held_back.record(begun, &error.detail);
                    tokio::time::sleep(wait).await;
                    deadline = self.connection.deadline();
                }
                Err(CallFailure::Stale { may_be_applied, error }) => {
                    session.end();
                    deadline = self.connection.held_back.extend(deadline, self.connection.policy.deadline);
                    if may_be_applied && !repeatable {
                        return Err(FsError::unavailable(format!("a change may or may not have been made: {error}")));
                    }
                    if Instant::now() >= deadline {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Takes an op id, once the slot's shard has no unanswered commit.
    async fn next_change(&self, slot: SlotId, deadline: &mut Instant) -> Result<NextChange, FsError> {
        loop {
            while let Some(commit) = self.unanswered_commit(slot) {
                self.fate(&commit, *deadline).await?;
            }
            let session = self.session(slot, *deadline).await?;
            self.precondition.check().await?;
            let op = Arc::new(self.begin(&session, deadline).await?);
            let acked = op.acked();
            // The window may have passed a commit that has timed out meanwhile.
            if self.unanswered_commit(slot).is_none() {
                return Ok(NextChange { session, op, acked });
            }
        }
    }

    /// Takes an op id. The deadline moves while the changes that fill the window are held back.
    async fn begin(&self, session: &Arc<ClientSession>, deadline: &mut Instant) -> Result<PendingOp, FsError> {
        if let Some(op) = session.try_begin() {
            return Ok(op);
        }
        loop {
            let (result, before) = (session.begin(*deadline).await, *deadline);
            *deadline = self.connection.held_back.extend(before, self.connection.policy.deadline);
            if result.is_ok() || *deadline == before {
                return result;
            }
        }
    }

    /// Returns the live session, after opening it and joining the slot's shard if necessary.
    pub(crate) async fn session(&self, slot: SlotId, deadline: Instant) -> Result<Arc<ClientSession>, FsError> {
        let shard = self.connection.router.shard(slot);
        self.use_slot(slot, deadline).await?;
        if let Some(session) = self.connection.sessions.live().filter(|session| session.has_joined(shard)) {
            return Ok(session);
        }
        let session = (Box::pin(across_merges(|| self.open_and_join(slot, deadline))) as BoxFuture<'_, _>).await?;
        self.use_slot(slot, deadline).await?;
        Ok(session)
    }

    async fn open_and_join(&self, slot: SlotId, deadline: Instant) -> Result<Arc<ClientSession>, FsError> {
        let timed_out = |_| FsError::unavailable("timed out waiting for a session with the metadata server");
        let opening = timeout_at(deadline.into(), self.connection.sessions.opening.lock()).await.map_err(timed_out)?;
        if self.connection.sessions.is_forbidden() {
            return Err(FsError::unavailable("this client is closed"));
        }
        let session = match self.connection.sessions.live() {
            Some(session) => session,
            None => self.open_session(deadline).await?,
        };
        drop(opening);
        let shard = self.connection.router.shard(slot);
        let _joining = timeout_at(deadline.into(), session.joining(shard).lock_owned()).await.map_err(timed_out)?;
        if !session.has_joined(shard) && !session.has_ended() {
            self.connection.call(slot, JoinSession { shard, session: session.id }, deadline).await?;
            declare::mark_joined(&self.connection, &session, shard);
            recall_loop::start(&self.connection, &session, shard);
        }
        Ok(session)
    }

    async fn open_session(&self, deadline: Instant) -> Result<Arc<ClientSession>, FsError> {
        let connection = &self.connection;
        let file = connection.session_file.lock().clone();
        let client_key = file.as_ref().map_or(0, |file| file.client_key);
        let request = OpenSession { client_key, store_moves: connection.store_moves.get().copied() };
        let older_shards = connection.router.shards();
        let opened = connection.call(ROOT_SLOT, request, deadline).await.inspect_err(|error| {
            if error.errno == Errno::ESTALE {
                tracing::error!("{}", error.detail);
            }
        });
        let session = ClientSession::new(opened?, &connection.state);
        older_shards.into_iter().for_each(|(shard, _)| session.note_no_copy(shard));
        if let Some(file) = file {
            file.write(session.id);
        }
        connection.leases.holdings.lock().begin_session();
        declare::mark_joined(connection, &session, ShardId(0));
        connection.sessions.replace(session.clone());
        recall_loop::start(connection, &session, ShardId(0));
        keep_alive::start(connection, session.clone(), protect_open_files);
        Ok(session)
    }

    /// Joins the slot's shard if leases are enabled: a shard grants them only to known sessions.
    pub(crate) fn join_in_background(&self, slot: SlotId) {
        let ClusterConnection { router, leases, sessions, .. } = &*self.connection;
        let shard = router.shard(slot);
        let is_due =
            |session: Arc<ClientSession>| !session.has_joined(shard) && session.joining(shard).try_lock().is_ok();
        let must_join = leases.are_enabled() && sessions.live().is_none_or(is_due);
        if must_join && sessions.opening.try_lock().is_ok() {
            let calls = self.clone();
            router.supervisor.spawn("shard-join", async move {
                if let Err(error) = calls.session(slot, calls.connection.deadline()).await {
                    tracing::debug!(%shard, %error, "cannot join a shard; its answers are not cached");
                }
            });
        }
    }

    /// Ends the session that the file names, and records all further sessions there.
    pub(crate) async fn use_session_file(&self, path: &Path) {
        let (file, previous) = SessionFile::open(path);
        // A take-over continues that session, or leaves it to expire, which keeps its replies.
        if let Some(previous) = previous
            && !self.connection.state.is_inherited()
        {
            self.close_at_shards(previous, Instant::now() + CLOSE_TIME_MAX, |_| true).await;
        }
        *self.connection.session_file.lock() = Some(file);
    }

    /// Ends the live session, if there is one.
    pub(crate) async fn close_session(&self) {
        let begun = Instant::now();
        let halfway = (begun + CLOSE_TIME_MAX / 2).into();
        let opening = timeout_at(halfway, self.connection.sessions.opening.lock()).await;
        let Some(session) = self.connection.sessions.live() else { return };
        session.end();
        drop(opening);
        // A shard that is being joined must be told too.
        let _ = timeout_at(halfway, session.wait_for_joins()).await;
        self.close_at_shards(session.id, begun + CLOSE_TIME_MAX, |shard| session.may_be_known_to(shard)).await;
    }

    /// Goes on with the shards that the answers make known.
    async fn close_at_shards(&self, session: SessionId, deadline: Instant, includes: impl Fn(ShardId) -> bool) {
        let mut told = BTreeSet::new();
        loop {
            let mut shards = self.connection.router.shards();
            shards.retain(|(shard, _)| includes(*shard) && told.insert(*shard));
            if shards.is_empty() {
                return;
            }
            let close = |(shard, slot)| self.connection.call(slot, CloseSession { shard, session }, deadline);
            for error in join_all(shards.into_iter().map(close)).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, %session, "cannot close a session at a shard; it will expire there");
            }
        }
    }
}

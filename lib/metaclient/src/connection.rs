//! The state that all handles of one cluster connection share, and calls that need no session.
//!
//! Not here: opening the session and sending changes (`calls.rs`).

mod followers;
pub(crate) mod node_poll;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_rpc::Pool;
use pando_tasks::WorkerGroup;
use pando_types::request::{Answer, Ask, ReadRoot, ReadShardMap, ReadTotals, Request, RequestMessage, Response};
use pando_types::{Errno, ErrorKind, FeatureLevel, FsError, InodeId, MapEpoch, SessionId, SlotId};
use parking_lot::Mutex;

use self::followers::Followers;
use self::node_poll::NodePollers;
use crate::boot_clock::BootInstant;
use crate::change_record::{ChangeProgress, ChangeRecord};
use crate::cluster_choice;
use crate::copies::CopyTable;
use crate::fragments::FragmentMaps;
use crate::held_back::HeldBackCalls;
use crate::known_servers::KnownServers;
use crate::leases::HeldLeases;
use crate::mount_state::MountState;
use crate::passed_replies::InheritedReplies;
use crate::previous_session::SessionFile;
use crate::project_presence::ProjectPresence;
use crate::recall_handler::RegisteredHandler;
use crate::retry::{self, CallFailure, RetryPolicy};
use crate::router::{Router, SlotsByShard};
use crate::sent_commit::UnansweredCommits;
use crate::session::{ClientSession, CurrentSession, PendingOp};
use crate::snapshot_inodes::SnapshotInodes;

/// The slot that routes a request to shard 0.
pub(crate) const ROOT_SLOT: SlotId = SlotId(0);
/// Connecting fails sooner than a later call, so that a wrong address is reported quickly.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two questions whether a new tenant is ready.
const COUNTING_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct ClusterConnection {
    pub(crate) router: Router,
    pub(crate) workers: WorkerGroup,
    pub(crate) policy: RetryPolicy,
    /// The directory that this client sees as `/`.
    pub(crate) root: InodeId,
    pub(crate) sessions: CurrentSession,
    pub(crate) unanswered: UnansweredCommits,
    pub(crate) session_file: Mutex<Option<SessionFile>>,
    /// The number of moves of the object store when this client first asked for its location.
    pub(crate) store_moves: OnceLock<u32>,
    pub(crate) leases: HeldLeases,
    /// The map and its slots when the recall loops last looked. No lease is older.
    pub(crate) followed_slots: Mutex<(MapEpoch, SlotsByShard)>,
    pub(crate) copies: Mutex<CopyTable>,
    pub(crate) followers: Followers,
    pub(crate) node_pollers: NodePollers,
    pub(crate) held_back: HeldBackCalls,
    pub(crate) recall_handler: RegisteredHandler,
    pub(crate) projects: ProjectPresence,
    pub(crate) fragments: FragmentMaps,
    pub(crate) snapshots: SnapshotInodes,
    pub(crate) state: MountState,
    known_servers: KnownServers,
    /// When this process began to connect.
    pub(crate) opened: BootInstant,
    /// The session of the predecessor, if this process continues it.
    pub(crate) inherited_session: OnceLock<Arc<ClientSession>>,
    pub(crate) inherited_replies: InheritedReplies,
    pub(crate) unfinished_changes: Mutex<Vec<UnfinishedChange>>,
}

/// A change of the predecessor, until the take-over has found its outcome.
pub(crate) struct UnfinishedChange {
    pub(crate) record: Arc<ChangeRecord>,
    pub(crate) progress: ChangeProgress,
    /// Keeps the stored reply of a change that was sent.
    pub(crate) op: Option<PendingOp>,
}

impl ClusterConnection {
    /// Fetches the shard map from the comma-separated `addresses`.
    pub(crate) async fn open(
        pool: Pool,
        addresses: &str,
        policy: RetryPolicy,
        state: MountState,
        outage_timeout: Option<Duration>,
    ) -> Result<ClusterConnection, FsError> {
        let (known_servers, seeds) = KnownServers::inherit(&state, addresses)?;
        let router = Router::new(seeds.iter().map(String::as_str), pool);
        if let Some(timeout) = outage_timeout {
            router.supervisor.waits().set_timeout(timeout);
        }
        let mut connection = ClusterConnection {
            workers: router.supervisor.group(),
            router,
            policy,
            root: InodeId::ROOT,
            sessions: CurrentSession::default(),
            unanswered: UnansweredCommits::default(),
            session_file: Mutex::default(),
            store_moves: OnceLock::new(),
            leases: HeldLeases::default(),
            followed_slots: Mutex::new((MapEpoch(0), SlotsByShard::new())),
            copies: Mutex::default(),
            followers: Followers::default(),
            node_pollers: NodePollers::default(),
            held_back: HeldBackCalls::default(),
            recall_handler: RegisteredHandler::default(),
            projects: ProjectPresence::default(),
            fragments: FragmentMaps::default(),
            snapshots: SnapshotInodes::inherit(&state)?,
            state,
            known_servers,
            opened: BootInstant::now(),
            inherited_session: OnceLock::new(),
            inherited_replies: InheritedReplies::default(),
            unfinished_changes: Mutex::default(),
        };
        connection.end_crash_loop_in_an_outage();
        let deadline = connection.connect_deadline();
        let map = connection.call(ROOT_SLOT, ReadShardMap, deadline).await?;
        connection.router.adopt(cluster_choice::ask_seeds(&connection.router, map).await?);
        if connection.router.pool().tenant().is_some() {
            connection.root = connection.tenant_root(deadline).await?;
        }
        connection.save_servers();
        Ok(connection)
    }

    fn end_crash_loop_in_an_outage(&self) {
        if self.state.is_taking_over() {
            let waits = self.router.supervisor.waits().clone();
            let state = self.state.clone();
            self.workers.spawn("successor-waits", async move {
                waits.next_failure().await;
                state.end_crash_loop();
            });
        }
    }

    pub(crate) fn save_servers(&self) {
        self.known_servers.save(|| self.router.addresses());
    }

    fn connect_deadline(&self) -> Instant {
        Instant::now() + self.outage_timeout().unwrap_or(self.policy.deadline.min(CONNECT_TIME_MAX))
    }

    /// Below that level, the answer to a cancellation looks like the success of some changes.
    pub(crate) fn cancels_changes(&self) -> bool {
        self.outage_timeout().is_some() && self.router.level() >= FeatureLevel::KEPT_REPLIES
    }

    pub(crate) fn outage_timeout(&self) -> Option<Duration> {
        self.router.supervisor.waits().timeout()
    }

    /// Asks for the root of this client's tenant, and waits while a new tenant's tree is counted.
    async fn tenant_root(&self, deadline: Instant) -> Result<InodeId, FsError> {
        loop {
            match self.call(ROOT_SLOT, ReadRoot, self.connect_deadline()).await {
                Err(error) if error.errno != Errno::EAGAIN => return Err(error),
                Err(error) if Instant::now() >= deadline => return Err(FsError::unavailable(error.detail)),
                Err(_) => tokio::time::sleep(COUNTING_PAUSE).await,
                Ok(root) => return Ok(root),
            }
        }
    }

    /// The deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.outage_timeout().unwrap_or(self.policy.deadline)
    }

    /// Wraps a request that the client makes for no particular user.
    pub(crate) fn message(&self, request: impl Into<Request>) -> RequestMessage {
        RequestMessage {
            cluster: self.router.cluster(),
            epoch: self.router.epoch(),
            generation: self.router.generation(),
            level: FeatureLevel::FIRST,
            session: self.sessions.live().map_or(SessionId::LEADER, |session| session.id),
            user: None,
            request: request.into(),
            incarnation: self.router.incarnation(),
            forwarding: None,
        }
    }

    /// Sends a message to the leader of the slot's shard, with retries.
    pub(crate) fn send<'a>(
        &'a self,
        slot: SlotId,
        message: &'a mut RequestMessage,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response, CallFailure>> {
        retry::call((&self.router, &self.leases, &self.held_back), slot, message, &self.policy, deadline, None)
    }

    /// Like [`ClusterConnection::send`]. A client that waits through outages fails early if `op`
    /// blocks the window, and then asks for the change's fate.
    pub(crate) fn send_change<'a>(
        &'a self,
        slot: SlotId,
        message: &'a mut RequestMessage,
        deadline: Instant,
        op: &'a PendingOp,
    ) -> BoxFuture<'a, Result<Response, CallFailure>> {
        let op = self.cancels_changes().then_some(op);
        retry::call((&self.router, &self.leases, &self.held_back), slot, message, &self.policy, deadline, op)
    }

    /// Sends a request for no particular user, and returns its typed answer.
    pub(crate) async fn call<R: Ask>(&self, slot: SlotId, request: R, deadline: Instant) -> Result<R::Answer, FsError> {
        R::Answer::from_response(self.send(slot, &mut self.message(request), deadline).await?)
    }

    /// Like [`ClusterConnection::call`], but a single attempt may last until `deadline`.
    pub(crate) async fn call_long<R: Ask>(
        &self,
        slot: SlotId,
        request: R,
        deadline: Instant,
    ) -> Result<R::Answer, FsError> {
        // Find the leader with a short call: a long one would wait on a paused node until its
        // deadline.
        let probe = ReadTotals { shard: self.router.shard(slot) };
        match self.call(slot, probe, deadline.min(self.deadline())).await {
            Err(error) if error.kind == ErrorKind::Unavailable && !error.is_shard_merged() => return Err(error),
            // Ignore the result: the long call reports damage and refusals itself.
            Ok(_) | Err(_) => {}
        }
        let mut attempt = deadline.saturating_duration_since(Instant::now());
        // Such a client's deadline is too far to notice a lost answer.
        if self.outage_timeout().is_some() {
            attempt = attempt.min(self.policy.deadline);
        }
        self.call_patiently(slot, request, attempt, deadline).await
    }

    /// Like [`ClusterConnection::call`], but each attempt may take this long.
    pub(crate) async fn call_patiently<R: Ask>(
        &self,
        slot: SlotId,
        request: R,
        attempt: std::time::Duration,
        deadline: Instant,
    ) -> Result<R::Answer, FsError> {
        let policy = RetryPolicy { attempt, deadline: attempt, ..self.policy };
        let mut message = self.message(request);
        R::Answer::from_response(
            retry::call((&self.router, &self.leases, &self.held_back), slot, &mut message, &policy, deadline, None)
                .await?,
        )
    }
}

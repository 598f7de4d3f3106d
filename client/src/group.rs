//! A cache group: clients that share the segments which they read, and those which they stage.
//!
//! - `members.rs` has the list of members, and `ranking.rs` chooses among them.
//! - `read.rs` and `staged.rs` ask other members, through `peer.rs` and `wire.rs`.
//! - `serve.rs` answers them, and `spread.rs` redirects those who want the same blocks.
//! - `obtain.rs` finds blocks in `held.rs`, in `flights.rs` or in the store.
//!
//! Invariants: a read returns checked bytes, or nothing and leaves the store to its caller. Every
//! wait for another member ends.

mod blocks;
pub(crate) mod config;
mod flights;
pub(crate) mod held;
mod members;
mod metrics;
mod obtain;
mod peer;
mod progress;
mod ranking;
pub(crate) mod read;
mod serve;
mod slow_members;
mod spread;
mod staged;
mod wire;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use pando_rpc::Access;
use pando_rpc::member_link::{MemberListener, MemberNetwork};
use pando_segments::SegmentError;
use pando_tasks::{Supervisor, Worker, WorkerKind};
use pando_types::cache_group::message::{PieceId, PieceRange};
use pando_types::cache_group::{MemberId, MemberOffer};
use pando_types::{SegmentId, SessionId};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::config::CacheGroupConfig;
use self::flights::Flights;
use self::held::HeldPieces;
use self::members::GroupMembers;
use self::metrics::GroupCounters;
use self::progress::WorkProgress;
use self::spread::SpreadTrees;
use crate::cache::recent::Recent;
use crate::memory::budget::Budget;
use crate::memory::pressure::Level;

/// A member's buffers hold at least the copy of a whole segment, beside two pieces that it sends.
const BUFFER_BYTES_MIN: u64 = 32 << 20;
/// The group gets this part of a client's buffers, and keeps this part of them for hits.
const BUFFER_SHARE: u64 = 4;
/// After this long without an answer from the store, a member lets the others try it themselves.
const STORE_STALL_MAX: Duration = Duration::from_secs(10);
const SEGMENTS_REMEMBERED: usize = 32 << 10;
/// The most connections in each direction, if the limit of descriptors allows them.
const CONNECTIONS_MAX: u64 = 16 << 10;
const TIDY_INTERVAL: Duration = Duration::from_secs(2);

/// Whole blocks of a segment, verified.
pub(crate) struct SourceBytes {
    pub(crate) bytes: Bytes,
    pub(crate) segment_bytes: u64,
}

/// The store and the staging folder of a member. Tests replace them.
pub(crate) trait SegmentSource: Send + Sync + 'static {
    fn read_stored(&self, range: PieceRange) -> BoxFuture<'_, Result<SourceBytes, SegmentError>>;
    fn read_staged(&self, range: PieceRange) -> BoxFuture<'_, Option<SourceBytes>>;
    fn is_staged(&self, segment: SegmentId) -> bool;
    fn takes_copy(&self, object_bytes: u64) -> bool;
    /// Returns whether the copy is durable.
    fn keep_copy(&self, segment: SegmentId, object: Bytes, writer: MemberId) -> BoxFuture<'_, bool>;
    fn drop_copy(&self, segment: SegmentId) -> BoxFuture<'_, ()>;
}

/// This client's part of a group.
pub(crate) struct CacheGroup {
    pub(crate) config: CacheGroupConfig,
    scope: String,
    access: Access,
    network: Option<Arc<dyn MemberNetwork>>,
    /// Tells this member's entry from the others.
    process: u64,
    /// `None` for a member that only reads.
    offer: watch::Sender<Option<MemberOffer>>,
    members: watch::Sender<Arc<GroupMembers>>,
    source: Arc<dyn SegmentSource>,
    store_progress: Arc<WorkProgress>,
    held: Arc<HeldPieces>,
    flights: Mutex<Flights>,
    trees: Mutex<SpreadTrees>,
    /// Apart from the client's, whose reads hold their memory while they wait for other members.
    budget: Arc<Budget>,
    level: Mutex<Level>,
    idle_connections: Arc<Semaphore>,
    segment_bytes: Recent<SegmentId, u64>,
    /// When a piece was warmed, and with which pin.
    warmed: Recent<PieceId, (Instant, Option<u32>)>,
    /// When each session last had a segment in the staging folder.
    staged_sessions: Mutex<BTreeMap<SessionId, Instant>>,
    /// When the rate of copies allows the next one.
    next_copy: Mutex<Instant>,
    counters: GroupCounters,
    reference_rate: slow_members::ReferenceRate,
    supervisor: Supervisor,
    /// Ends all tasks of the group.
    pub(crate) stop: CancellationToken,
}

impl CacheGroup {
    pub(crate) fn new(
        config: CacheGroupConfig,
        scope: String,
        access: Access,
        network: Option<Arc<dyn MemberNetwork>>,
        held: HeldPieces,
        source: Arc<dyn SegmentSource>,
        supervisor: Supervisor,
    ) -> Arc<CacheGroup> {
        let group = Arc::new(CacheGroup {
            config,
            scope,
            access,
            network,
            process: random_number(),
            offer: watch::Sender::default(),
            members: watch::Sender::default(),
            source,
            store_progress: WorkProgress::new(STORE_STALL_MAX),
            held: Arc::new(held),
            flights: Mutex::default(),
            trees: Mutex::default(),
            budget: Budget::new(BUFFER_BYTES_MIN, BUFFER_BYTES_MIN / BUFFER_SHARE),
            level: Mutex::new(Level::Free),
            idle_connections: Arc::new(Semaphore::new(connections_max())),
            segment_bytes: Recent::new(SEGMENTS_REMEMBERED),
            warmed: Recent::new(SEGMENTS_REMEMBERED),
            staged_sessions: Mutex::default(),
            next_copy: Mutex::new(Instant::now()),
            counters: GroupCounters::default(),
            reference_rate: Default::default(),
            supervisor,
            stop: CancellationToken::new(),
        });
        group.start_worker(WorkerKind::GroupExpiry, |worker| group.clone().tidy(worker));
        group
    }

    /// Begins to answer others. It owns pieces once it has read which ones its disk has.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        listener: MemberListener,
        address: std::net::SocketAddr,
        takes_copies: bool,
    ) {
        self.offer.send_replace(Some(MemberOffer {
            id: self.held.member_id().unwrap_or(MemberId(random_number())),
            process: self.process,
            address,
            capacity_bytes: 0,
            rack: self.config.rack_hash(),
            machine: self.config.machine_hash(),
            takes_copies,
            staged: Vec::new(),
        }));
        self.spawn(self.clone().accept_all(listener));
        let group = self.clone();
        let loaded = tokio::task::spawn_blocking(move || {
            group.held.load(&group.stop);
            group.change_offer(|offer| offer.capacity_bytes = group.held.capacity_bytes());
        });
        let _ = tokio::time::timeout(members::JOIN_WAIT, loaded).await;
    }

    /// Follows the host's memory. Returns the group's part of a client's buffers.
    pub(crate) fn share_buffers(&self, level: Level, buffer_bytes: u64) -> u64 {
        *self.level.lock() = level;
        if self.config.is_take_only {
            return 0;
        }
        let share = BUFFER_BYTES_MIN.max(buffer_bytes / BUFFER_SHARE);
        if share != self.budget.limit() {
            self.budget.set_limit(share, share / BUFFER_SHARE);
        }
        while (self.is_under_pressure() || self.budget.is_short()) && self.flights.lock().drop_oldest() {}
        share
    }

    pub(crate) fn is_under_pressure(&self) -> bool {
        *self.level.lock() >= Level::Pressure
    }

    /// The length of a segment's data, if a read has shown it.
    pub(crate) fn known_length(&self, segment: SegmentId) -> Option<u64> {
        self.segment_bytes.find(&segment)
    }

    fn own_id(&self) -> Option<MemberId> {
        self.offer.borrow().as_ref().map(|offer| offer.id)
    }

    fn change_offer(&self, change: impl FnOnce(&mut MemberOffer)) {
        self.offer.send_if_modified(|offer| {
            let Some(offer) = offer else { return false };
            let before = offer.clone();
            change(offer);
            *offer != before
        });
    }

    fn members(&self) -> Arc<GroupMembers> {
        self.members.borrow().clone()
    }

    /// Runs a task until it ends or the group stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.supervisor.spawn("cache-group", self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Runs a worker until the group stops.
    pub(crate) fn start_worker<F>(&self, kind: WorkerKind, run: impl FnOnce(Worker) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(run(self.supervisor.worker(kind)));
    }

    async fn tidy(self: Arc<Self>, worker: Worker) {
        loop {
            worker.pause(TIDY_INTERVAL).await;
            worker.infallible_round(self.drop_expired()).await;
        }
    }

    async fn drop_expired(&self) {
        self.flights.lock().drop_expired();
        self.trees.lock().drop_idle();
        self.held.expire();
        self.members().peers.iter().for_each(|peer| peer.close_idle());
    }
}

fn random_number() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The local cache may take half of the descriptors, and the store needs some.
fn connections_max() -> usize {
    let limits = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE);
    limits.map_or(CONNECTIONS_MAX, |(soft, _)| CONNECTIONS_MAX.min(soft / 8)) as usize
}

#[cfg(test)]
mod group_test;

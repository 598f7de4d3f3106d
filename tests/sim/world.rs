//! A simulated cluster, whose nodes can be started, crashed and restarted.
//!
//! The nodes run the code of `pando_metaserver` on a simulated disk, store, network and clock.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pando_engine::kv::any::AnyKv;
use pando_engine::kv::mem::MemKv;
use pando_metaserver::{
    BackupKeys, Clock, DiskSpace, NodeLevel, NodeMembership, NodeParts, NodeStore, RunningNode, ServerError, Service,
    Transport,
};
use pando_raft::{Host, RaftOptions};
use pando_segments::{Store, StoreFaults};
use pando_types::backup_settings::{BackupChange, BackupKeep};
use pando_types::hash::fnv1a;
use pando_types::request::{
    Join, ListReplicas, MountInfo, ReadShardMap, Replica, Request, RequestMessage, Response, Secret, SplitShard,
};
use pando_types::shard_map::{Labels, ShardMap};
use pando_types::{ErrorKind, FeatureLevel, FsError, NodeId, ShardId, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::disk::{Health, SimDisk};
use crate::net::{Net, SimTransport};
use crate::random::Random;

/// Far longer than any operation takes in a healthy cluster.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// No run takes a sixth of this time, after which the first round of the backup comes.
const NO_BACKUPS: Duration = Duration::from_secs(30 * 86_400);
const OPERATOR: &str = "operator";

/// The nodes, network and event digest of one run.
pub struct World {
    pub seed: u64,
    pub net: Arc<Net>,
    pub random: Random,
    options: RaftOptions,
    session_ttl: Duration,
    skew_max_ms: u64,
    backup_interval: Duration,
    backup_change: BackupChange,
    pub dir: PathBuf,
    pub store: Store,
    /// Set by [`World::with_backups`].
    pub store_faults: StoreFaults,
    /// The nodes whose way to the store can fail alone, from their next start on.
    pub node_stores: Mutex<BTreeMap<NodeId, Store>>,
    began: Instant,
    /// The highest feature level of the program that new nodes run.
    pub program: Mutex<FeatureLevel>,
    machines: Mutex<BTreeMap<NodeId, Machine>>,
    events: Mutex<EventDigest>,
    operator: SimTransport,
    _operator_alive: watch::Sender<bool>,
}

/// The storage of a node, which survives a crash, and the node itself while it runs.
struct Machine {
    kv: Arc<AnyKv>,
    disk: Arc<SimDisk>,
    /// The offset of its wall clock, in milliseconds.
    skew: i64,
    /// The highest feature level of its program.
    program: FeatureLevel,
    /// The feature level in its file FORMAT.
    level: Arc<Mutex<FeatureLevel>>,
    starts: u32,
    up: Option<Up>,
}

impl Machine {
    fn node_level(&self) -> NodeLevel {
        let (file, disk) = (self.level.clone(), self.disk.clone());
        let record = move |level| {
            disk.is_writable().then(|| *file.lock().unwrap() = level).ok_or("the disk cannot be written".to_owned())
        };
        NodeLevel::new(*self.level.lock().unwrap(), self.program, Box::new(record))
    }
}

struct Up {
    node: RunningNode,
    alive: watch::Sender<bool>,
}

/// The hash and the number of all events so far.
#[derive(Default)]
struct EventDigest {
    digest: u64,
    lines: u64,
}

pub fn mem(kv: &AnyKv) -> &MemKv {
    match kv {
        AnyKv::Mem(mem) => mem,
        AnyKv::Rocks(_) => panic!("a simulated node has its state in memory"),
    }
}

pub fn address(node: NodeId) -> String {
    format!("node-{node}:1")
}

impl World {
    /// A world without nodes. `store` is never written to.
    pub fn new(seed: u64, dir: &Path, store: Store) -> World {
        let random = Random::new(seed, "world");
        let (net, (alive, operates)) = (Net::new(seed), watch::channel(true));
        net.set_program(OPERATOR, FeatureLevel::NEWEST);
        // Flush so often that a replica that was down needs an image.
        let options = RaftOptions { flush_entries: random.between(20, 120), ..RaftOptions::default() };
        World {
            seed,
            operator: net.transport(OPERATOR, operates),
            net,
            random,
            options,
            session_ttl: Duration::from_secs(3600),
            skew_max_ms: 2000,
            backup_interval: NO_BACKUPS,
            backup_change: BackupChange::default(),
            dir: dir.to_owned(),
            store,
            store_faults: StoreFaults::new(),
            node_stores: Mutex::default(),
            began: Instant::now(),
            program: Mutex::new(FeatureLevel::NEWEST),
            machines: Mutex::default(),
            events: Mutex::default(),
            _operator_alive: alive,
        }
    }

    /// The same world with the product's settings and good clocks, for real clients.
    pub fn for_mounts(self) -> World {
        World {
            options: RaftOptions::default(),
            session_ttl: pando_rpc::time_scale::session_ttl(),
            skew_max_ms: 10,
            ..self
        }
    }

    /// The same world, in which no restore point holds back a dead segment.
    pub fn with_backups_off(self) -> World {
        World { backup_change: BackupChange { keep: Some(BackupKeep::Off), ..BackupChange::default() }, ..self }
    }

    /// The same world with a store in memory, and restore points that come and go within seconds.
    pub fn with_backups(self, faults: StoreFaults) -> World {
        World {
            store: Store::in_memory("sim").with_faults(faults.clone()),
            store_faults: faults,
            backup_interval: Duration::from_millis(1200),
            backup_change: BackupChange { keep: Some(BackupKeep::Seconds(10)), ..BackupChange::default() },
            ..self
        }
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<NodeId, Machine>> {
        self.machines.lock().unwrap()
    }

    /// Adds an event to the digest, and prints it if `PANDO_SIM_TRACE` is set.
    pub fn record(&self, who: &dyn std::fmt::Display, what: &dyn Debug) {
        let line = format!("{:.6} {who} {what:?}", self.began.elapsed().as_secs_f64());
        let mut events = self.events.lock().unwrap();
        self.trace(&line);
        events.digest = fnv1a(format!("{:x} {line}", events.digest).as_bytes());
        events.lines += 1;
    }

    /// Prints a line if `PANDO_SIM_TRACE` is set.
    pub fn trace(&self, line: &str) {
        if std::env::var_os("PANDO_SIM_TRACE").is_some() {
            println!("{line}");
        }
    }

    /// The hash of all events so far.
    pub fn digest(&self) -> u64 {
        self.events.lock().unwrap().digest
    }

    /// The number of events and the elapsed virtual time.
    pub fn length(&self) -> (u64, Duration) {
        (self.events.lock().unwrap().lines, self.began.elapsed())
    }

    /// Every node, up or not.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.machines().keys().copied().collect()
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.machines().get(&node).is_some_and(|machine| machine.up.is_some())
    }

    /// Starts a cluster with the given numbers of nodes and shards, and up to three replicas.
    pub async fn start_cluster(self: &Arc<World>, nodes: u64, shards: usize) {
        self.add(NodeId(1));
        self.start(NodeId(1), None).await;
        for _ in 1..nodes {
            self.join().await;
        }
        let replicas = nodes.min(3) as usize;
        self.wait_until_stable(replicas).await;
        for n in 1..shards {
            self.split(ShardId(n as u32 - 1)).await;
            self.wait_until_stable(replicas).await;
        }
    }

    /// Adds a node to the cluster.
    pub async fn join(self: &Arc<World>) -> NodeId {
        let (labels, object_store) = (Labels::default(), String::new());
        let next = NodeId(self.nodes().len() as u64 + 1);
        let level_max = *self.program.lock().unwrap();
        let join = Join {
            token: token(),
            node: None,
            address: address(next),
            labels,
            object_store,
            level_max,
            may_replace: false,
        };
        match self.ask_leader(ShardId(0), join).await {
            Response::Joined(joined) => {
                assert_eq!(joined.node, next);
                self.add(next);
                self.start(next, Some(joined.map)).await;
                next
            }
            other => panic!("{other:?}"),
        }
    }

    /// Splits a shard in two.
    pub async fn split(&self, shard: ShardId) {
        self.ask_leader(ShardId(0), SplitShard { shard }).await;
        self.record(&"split", &shard);
    }

    /// Adds a machine with empty disks.
    pub fn add(&self, node: NodeId) {
        let disk = SimDisk::new(Arc::new(Random::new(self.seed, &format!("disk of {node}"))));
        let skew = self.random.between(0, 2 * self.skew_max_ms) as i64 - self.skew_max_ms as i64;
        let (kv, program) = (Arc::new(AnyKv::Mem(MemKv::new())), *self.program.lock().unwrap());
        let machine = Machine { kv, disk, skew, program, level: Arc::new(program.into()), starts: 0, up: None };
        self.machines().insert(node, machine);
    }

    /// Starts a stopped node. Returns false if it has no replica and cannot get the shard map.
    pub async fn start(self: &Arc<World>, node: NodeId, joined: Option<ShardMap>) -> bool {
        let (alive, is_alive) = watch::channel(true);
        let service = Arc::new(Service::default());
        self.net.listen(&address(node), service.clone(), is_alive.clone());
        let parts = self.parts(node, is_alive);
        // A state that was prepared for a new node has no logs yet.
        if joined.is_some() && self.machines()[&node].starts == 1 {
            let shards = pando_engine::read::shards(&pando_engine::Kv::view(&*parts.kv)).unwrap();
            for shard in shards {
                let mark = pando_engine::Engine::open(parts.kv.clone(), shard).unwrap().applied().unwrap().to_vec();
                parts.host.accept_lost_log(shard, node, &mark).await.unwrap();
            }
        }
        let seeds = self.nodes().into_iter().filter(|other| *other != node).map(address).collect();
        let (founding, labels) =
            (node == NodeId(1) && joined.is_none() && self.machines()[&node].starts == 1, Labels::default());
        let membership =
            NodeMembership { address: address(node), labels, founding, replicas: 3, seeds, joined, last_map: None };
        let mut running = match RunningNode::start(parts, membership.clone()).await {
            Ok(running) => running,
            Err(ServerError::Join(reason)) => {
                self.record(&"not up", &(node, reason));
                self.net.close(&address(node));
                return false;
            }
            Err(error) => panic!("node {node} does not start: {error}"),
        };
        running.serve(&service, membership);
        self.machines().get_mut(&node).unwrap().up = Some(Up { node: running, alive });
        self.record(&"up", &node);
        true
    }

    fn parts(&self, node: NodeId, is_alive: watch::Receiver<bool>) -> NodeParts {
        let mut machines = self.machines();
        let machine = machines.get_mut(&node).unwrap();
        machine.starts += 1;
        let images = self.images(node, machine.starts);
        if machine.starts > 1 {
            copy_files(&self.images(node, machine.starts - 1), &images);
        }
        let (began, skew, disk) = (self.began, machine.skew * 1_000_000, machine.disk.clone());
        assert!(*machine.level.lock().unwrap() <= machine.program, "the program refuses the data directory");
        self.net.set_program(&address(node), machine.program);
        let info = MountInfo { object_store: "file:///nowhere".into(), cluster: "sim".into(), ..MountInfo::default() };
        let store = self.node_stores.lock().unwrap().get(&node).unwrap_or(&self.store).clone();
        NodeParts {
            node,
            level: machine.node_level().into(),
            token: token(),
            kv: machine.kv.clone(),
            host: Host::open_on(machine.disk.clone(), &images, self.options.clone()).unwrap(),
            store: NodeStore::new(info, Ok(store)).into(),
            transport: Arc::new(self.net.transport(&address(node), is_alive)),
            clock: Clock::new(move || Timestamp(1_800_000_000_000_000_000 + skew + began.elapsed().as_nanos() as i64)),
            session_ttl: self.session_ttl,
            trim_rate: 10_000,
            mounts_max: pando_types::limits::SESSIONS_MAX,
            disk_space: Some(DiskSpace::with_probe(move || disk.is_nearly_full())),
            backup_interval: self.backup_interval,
            backup_keys: BackupKeys { configured: self.backup_change.clone(), data: None },
        }
    }

    fn images(&self, node: NodeId, start: u32) -> PathBuf {
        self.dir.join(format!("images-{node}-{start}"))
    }

    /// Crashes a node. Some or all of its unsynced writes are lost.
    pub fn crash(&self, node: NodeId) {
        self.record(&"crash", &node);
        self.net.close(&address(node));
        let mut machines = self.machines();
        let machine = machines.get_mut(&node).unwrap();
        let up = machine.up.take();
        if let Some(up) = &up {
            up.alive.send_replace(false);
        }
        machine.disk = machine.disk.after_crash();
        machine.kv = Arc::new(AnyKv::Mem(mem(&machine.kv).after_crash()));
        drop(machines);
        drop(up);
    }

    /// Crashes a node and gives it an empty disk: it keeps its id, and loses log and state.
    pub fn wipe(&self, node: NodeId) {
        self.crash(node);
        self.record(&"wipe", &node);
        let starts = self.machines()[&node].starts + 1;
        std::fs::create_dir_all(self.images(node, starts)).unwrap();
        self.add(node);
        self.machines().get_mut(&node).unwrap().starts = starts;
    }

    /// Stops a node as an operator does: nothing is lost.
    pub async fn stop(&self, node: NodeId) {
        self.record(&"stop", &node);
        let up = self.machines().get_mut(&node).unwrap().up.take();
        if let Some(Up { node: running, alive }) = up {
            // A node with a failed disk cannot stop cleanly.
            let stopped = running.shutdown().await;
            self.net.close(&address(node));
            alive.send_replace(false);
            if stopped.is_err() {
                self.crash(node);
            }
        }
    }

    /// Installs the program that a node runs from its next start on.
    pub fn install(&self, node: NodeId, level_max: FeatureLevel) {
        self.record(&"install", &(node, level_max));
        self.machines().get_mut(&node).unwrap().program = level_max;
    }

    /// The feature level that a node has recorded.
    pub fn level(&self, node: NodeId) -> FeatureLevel {
        *self.machines()[&node].level.lock().unwrap()
    }

    /// The disk of a node's log.
    pub fn disk(&self, node: NodeId) -> Arc<SimDisk> {
        self.machines()[&node].disk.clone()
    }

    /// Breaks or repairs a node's disk.
    pub fn set_disk(&self, node: NodeId, health: Health) {
        self.record(&"disk", &(node, health));
        let machines = self.machines();
        machines[&node].disk.set(health);
        let full = health == Health::Full;
        mem(&machines[&node].kv).fail_after(full.then_some(0));
    }

    /// Makes reads fail in the next `views` views of a node's state.
    pub fn fail_reads(&self, node: NodeId, views: u64) {
        mem(&self.machines()[&node].kv).fail_reads(views);
    }

    pub fn is_disk_writable(&self, node: NodeId) -> bool {
        self.machines()[&node].disk.is_writable()
    }

    /// Makes the applied state durable, as a background flush of the database does.
    pub fn flush_state(&self, node: NodeId) {
        use pando_engine::Kv;
        let _ = self.machines()[&node].kv.flush();
    }

    /// The state of a node's shards.
    pub fn kv(&self, node: NodeId) -> Arc<AnyKv> {
        self.machines()[&node].kv.clone()
    }

    /// Asks one node, as an operator.
    pub async fn ask(&self, address: &str, request: impl Into<Request>) -> Result<Response, FsError> {
        let message = RequestMessage::unrouted(request);
        self.operator.call(address, &message, Duration::from_secs(5)).await?.result
    }

    /// Asks all nodes in turn until the leader answers.
    pub async fn ask_leader(&self, shard: ShardId, request: impl Into<Request>) -> Response {
        let request = request.into();
        let begun = Instant::now();
        loop {
            for node in self.nodes() {
                match self.ask(&address(node), request.clone()).await {
                    Ok(answer) => return answer,
                    Err(error) => assert!(
                        matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Redirect(_)),
                        "shard {shard}: {request:?}: {error:?}"
                    ),
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "nobody leads shard {shard}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    pub async fn map(&self) -> ShardMap {
        match self.ask_leader(ShardId(0), ReadShardMap).await {
            Response::ShardMap(map) => map,
            other => panic!("{other:?}"),
        }
    }

    /// Waits until a shard has a leader, and returns it.
    pub async fn leader(&self, shard: ShardId) -> NodeId {
        let begun = Instant::now();
        loop {
            for (node, held) in self.replicas().await {
                if held.iter().any(|replica| replica.shard == shard && replica.leader == Some(node)) {
                    return node;
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "nobody leads shard {shard}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Whether a node has purged the start of a log.
    pub fn has_purged(&self, node: NodeId) -> bool {
        self.machines()[&node].disk.has_purged()
    }

    /// The replicas of all nodes that answer.
    pub async fn replicas(&self) -> BTreeMap<NodeId, Vec<Replica>> {
        let mut found = BTreeMap::new();
        for node in self.nodes() {
            if let Ok(Response::Replicas(replicas)) = self.ask(&address(node), ListReplicas).await {
                found.insert(node, replicas);
            }
        }
        found
    }

    /// Waits until every shard has `replicas` working replicas with the same leader and applied
    /// index.
    pub async fn wait_until_stable(&self, replicas: usize) -> ShardMap {
        let mut before = Vec::new();
        let begun = Instant::now();
        loop {
            let (map, found) = (self.map().await, self.replicas().await);
            let all: Vec<(NodeId, Replica)> = found
                .into_iter()
                .flat_map(|(node, held)| held.into_iter().map(move |replica| (node, replica)))
                .collect();
            let settled = map.shards.iter().all(|shard| {
                let held: Vec<_> = all.iter().filter(|(_, replica)| replica.shard == shard.id).collect();
                let nodes: Vec<NodeId> = held.iter().map(|(node, _)| *node).collect();
                let first = &held.first().map(|(_, replica)| (replica.leader, replica.applied));
                let agree = |(_, r): &&(NodeId, Replica)| {
                    r.working && r.voters == nodes && r.leader.is_some() && Some((r.leader, r.applied)) == *first
                };
                nodes == shard.replicas && nodes.len() == replicas && held.iter().all(agree)
            });
            if settled && all == before && map.placement.merging.is_empty() {
                return map;
            }
            assert!(begun.elapsed() < TIMEOUT, "the cluster does not become stable: {map:?} {all:?}");
            before = all;
            tokio::time::sleep(Duration::from_millis(700)).await;
        }
    }
}

/// Awaits `work`, and fails the run after [`TIMEOUT`].
pub async fn with_timeout<T>(what: &str, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, work).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: not in time"),
    }
}

pub fn token() -> Secret {
    Secret("token".into())
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

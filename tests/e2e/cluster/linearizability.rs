//! Clients change and read a few names in two shards while nodes are killed, paused and
//! partitioned. The history of all calls must be linearizable.
//!
//! The clients use the library, so that no kernel cache is involved. `PANDO_FAULTS` sets the number
//! of rounds, `PANDO_NODES` the number of nodes, `PANDO_SEED` the seed, and `PANDO_CUT` the seconds
//! for which links are cut.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use pando_client::{Meta, RetryPolicy};
use pando_rpc::Pool;
use pando_tests::bytes::Random;
use pando_tests::cluster::{Cluster, number};
use pando_tests::history::{Answer, Call, Event, File, check};
use pando_tests::needs;
use pando_tests::pando::{DEADLINE, wait_for};
use pando_types::command::{Create, NewNode, Rename, RenameMode};
use pando_types::request::{InodeQuery, InodeRef, Located, Lookup, RequestMessage, Response};
use pando_types::shard_map::ClusterTag;
use pando_types::{
    Errno, ErrorKind, FeatureLevel, FileName, FsError, Generation, InodeId, MapEpoch, SessionId, SlotId,
};

use crate::cluster::shards::split;

/// The number of names, spread over two directories.
const NAMES: u64 = 6;
/// The number of concurrent clients, not counting the reader that asks only one node.
const CALLERS: u64 = 5;
/// An isolated leader must stop answering within this time: its lease of a second, plus a margin.
const STEP_DOWN_MAX: Duration = Duration::from_secs(3);

/// The directories and the logical clock of one history.
#[derive(Clone)]
struct Round {
    addresses: String,
    dirs: [InodeId; 2],
    clock: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Round {
    /// Creates two directories in different shards.
    async fn new(addresses: String, round: usize) -> Round {
        let meta = Meta::connect(&addresses, RetryPolicy::default()).await.unwrap();
        let mut dirs = Vec::new();
        for n in 0.. {
            let node = NewNode::Directory { slot: SlotId(0) };
            let dir = meta.create(new(InodeId::ROOT, name(&format!("round{round}-{n}")), node, 0)).await.unwrap().inode;
            dirs.push(dir);
            if meta.shard(dir) != meta.shard(dirs[0]) {
                break;
            }
        }
        meta.close().await;
        let (first, last) = (dirs[0], dirs[dirs.len() - 1]);
        Round { addresses, dirs: [first, last], clock: Arc::default(), stop: Arc::default() }
    }

    fn at(&self, number: usize) -> (InodeId, FileName) {
        (self.dirs[number % 2], name(&format!("name{}", number / 2)))
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

/// A create command. The owner's uid identifies the file in the history.
fn new(parent: InodeId, name: FileName, node: NewNode, uid: File) -> Create {
    Create { parent, name, node, mode: 0o755, umask: 0, uid, gid: 0 }
}

/// A client, and the inodes of the files that it has seen.
struct HistoryClient {
    shared: Round,
    meta: Meta,
    known_files: HashMap<File, InodeId>,
}

impl HistoryClient {
    /// Makes a call. Returns `None` if its result is unknown.
    async fn ask(&mut self, call: Call) -> Option<Answer> {
        let mode = if matches!(call, Call::Exchange(..)) { RenameMode::Exchange } else { RenameMode::Replace };
        let result = match call {
            Call::Lookup(number) => {
                let (parent, name) = self.shared.at(number);
                self.meta.lookup(parent, &name).await.map(|attr| {
                    self.known_files.insert(attr.uid, attr.inode);
                    Answer::Is(attr.uid)
                })
            }
            Call::Create(number, file) => {
                let (parent, name) = self.shared.at(number);
                self.meta.create(new(parent, name, NewNode::File, file)).await.map(|attr| {
                    self.known_files.insert(file, attr.inode);
                    Answer::Done
                })
            }
            Call::Unlink(number) => {
                let (parent, name) = self.shared.at(number);
                self.meta.unlink(parent, &name, None).await.map(|_| Answer::Done)
            }
            Call::Rename(from, to) | Call::Exchange(from, to) => {
                let ((parent, name), (new_parent, new_name)) = (self.shared.at(from), self.shared.at(to));
                let rename = Rename { parent, name, new_parent, new_name, mode, unheld: None };
                self.meta.rename(rename).await.map(|_| Answer::Done)
            }
            Call::Link(file, number) => {
                let (parent, name) = self.shared.at(number);
                self.meta.link(self.known_files[&file], parent, &name).await.map(|_| Answer::Done)
            }
        };
        match result {
            Ok(answer) => Some(answer),
            Err(FsError { kind: ErrorKind::User, errno: Errno::ENOENT | Errno::EEXIST, .. }) => Some(Answer::Refused),
            Err(FsError { kind: ErrorKind::Unavailable, .. }) => None,
            Err(error) => panic!("{call:?}: {error:?}"),
        }
    }

    fn random_call(&self, random: &mut Random, file: File) -> Call {
        let one = random.below(NAMES);
        let (one, other) = (one as usize, ((one + 1 + random.below(NAMES - 1)) % NAMES) as usize);
        match random.below(14) {
            0..=4 => Call::Lookup(one),
            5..=7 => Call::Create(one, file),
            8 => Call::Unlink(one),
            9 | 10 => Call::Rename(one, other),
            11 => Call::Exchange(one, other),
            // Link the newest known file.
            _ => self.known_files.keys().max().map_or(Call::Lookup(one), |file| Call::Link(*file, one)),
        }
    }

    /// Makes a call and records its event.
    async fn record(&mut self, call: Call, events: &mut Vec<Event>) {
        let begun = self.shared.now();
        let answer = self.ask(call).await;
        events.push(Event { begun, ended: answer.map(|answer| (self.shared.now(), answer)), call });
    }

    /// Makes random calls until the round ends. Returns the events and the slowest call.
    async fn work(mut self, number: u64, seed: u64) -> (Vec<Event>, (Duration, String)) {
        let (mut random, mut events, mut longest) = (Random::new(seed + number), Vec::new(), Default::default());
        for n in 0.. {
            if self.shared.is_over() {
                break;
            }
            let (call, start) = (self.random_call(&mut random, (number + CALLERS * n) as File + 1), Instant::now());
            self.record(call, &mut events).await;
            longest = std::cmp::max(longest, (start.elapsed(), format!("{call:?}")));
            tokio::time::sleep(Duration::from_micros(random.below(6000))).await;
        }
        self.meta.close().await;
        (events, longest)
    }

    /// Looks up every name once.
    async fn look_up_all(mut self) -> Vec<Event> {
        let mut events = Vec::new();
        for number in 0..NAMES as usize {
            self.record(Call::Lookup(number), &mut events).await;
        }
        events
    }
}

/// Two clients give up early, so their calls may take effect later. The others must see no error.
fn policy(number: u64) -> RetryPolicy {
    let usual = RetryPolicy::default();
    if number < 2 { RetryPolicy { deadline: Duration::from_millis(1200), ..usual } } else { usual }
}

/// Reads from one node, whether it leads or not. Returns the events and the times of its answers.
async fn read_from_one_node(shared: Round, address: String) -> (Vec<Event>, Vec<Instant>) {
    let (pool, mut epoch, mut events, mut answered) = (Pool::new(), MapEpoch(0), Vec::new(), Vec::new());
    for number in (0..NAMES as usize).cycle() {
        if shared.is_over() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
        let (parent, name) = shared.at(number);
        let (cluster, generation) = (ClusterTag::UNKNOWN, Generation::FIRST);
        let message = RequestMessage {
            forwarding: None,
            level: FeatureLevel::FIRST,
            cluster,
            epoch,
            generation,
            session: SessionId::LEADER,
            user: None,
            request: Lookup { name, in_fragment: false }.of(parent).into(),
            incarnation: Default::default(),
        };
        let begun = shared.now();
        let answer = pool.call(&address, &message, Duration::from_millis(500)).await.map(|answer| answer.result);
        let answer = match answer {
            Ok(Ok(Response::Located(Located::Inode(InodeRef::Here(attr))))) => Some(Answer::Is(attr.uid)),
            Ok(Err(FsError { kind: ErrorKind::User, errno: Errno::ENOENT, .. })) => Some(Answer::Refused),
            // The file exists, but its attributes are in another shard.
            Ok(Ok(Response::Located(Located::Inode(InodeRef::Elsewhere(_))))) => None,
            Ok(Err(FsError { kind: ErrorKind::Redirect(map), .. })) => {
                epoch = map.epoch;
                continue;
            }
            _ => continue,
        };
        answered.push(Instant::now());
        events.extend(answer.map(|answer| Event {
            begun,
            ended: Some((shared.now(), answer)),
            call: Call::Lookup(number),
        }));
    }
    (events, answered)
}

/// A fault of a leader or of a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Paused,
    /// The leader can neither send to other nodes nor receive from them.
    CutOff,
    /// The leader can send to other nodes, but receives nothing.
    IncomingCut,
    /// The leader receives from other nodes, but cannot send.
    OutgoingCut,
    /// Only the link between the leader and one follower is cut.
    OneLinkCut,
    /// A node that leads no shard is cut off.
    FollowerCutOff,
    /// Only the link between the leaders of the two shards is cut.
    LeadersApart,
}

/// All faults; by default only the first `FAULTS_SHORT` are used.
const FAULTS: [Fault; 8] = [
    Fault::CutOff,
    Fault::Killed,
    Fault::OutgoingCut,
    Fault::Paused,
    Fault::LeadersApart,
    Fault::IncomingCut,
    Fault::OneLinkCut,
    Fault::FollowerCutOff,
];
const FAULTS_SHORT: usize = 4;
/// The seconds for which links stay cut: long enough to elect another leader.
const CUT_SECONDS: usize = 3;

impl Fault {
    /// Whether the leader loses contact with its majority.
    fn isolates(self) -> bool {
        matches!(self, Fault::CutOff | Fault::IncomingCut | Fault::OutgoingCut)
    }

    /// Injects the fault, waits, and repairs it. `leader` and `other` lead the two shards, and may
    /// be the same node.
    fn inject(self, cluster: &mut Cluster, leader: usize, other: usize) {
        let all: Vec<usize> = (0..cluster.len()).collect();
        let follower = *all.iter().find(|node| ![leader, other].contains(node)).unwrap();
        match self {
            Fault::Killed => {
                cluster.kill(leader);
                sleep(Duration::from_millis(500));
                cluster.start_node(leader);
            }
            Fault::Paused => {
                cluster.pause(leader);
                sleep(Duration::from_secs(number("PANDO_CUT", CUT_SECONDS) as u64));
                cluster.resume(leader);
            }
            Fault::CutOff => cut(cluster, leader, &all, Direction::Both),
            Fault::IncomingCut => cut(cluster, leader, &all, Direction::From),
            Fault::OutgoingCut => cut(cluster, leader, &all, Direction::To),
            Fault::OneLinkCut => cut(cluster, leader, &[follower], Direction::Both),
            Fault::FollowerCutOff => cut(cluster, follower, &all, Direction::Both),
            Fault::LeadersApart => cut(cluster, leader, &[other], Direction::Both),
        }
    }
}

/// The direction in which a node's links are cut: to the other nodes, from them, or both.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    To,
    From,
    Both,
}

/// Cuts links for some seconds.
fn cut(cluster: &Cluster, node: usize, others: &[usize], direction: Direction) {
    let net = cluster.net().unwrap();
    for other in others.iter().copied().filter(|other| *other != node) {
        if direction != Direction::From {
            net.cut(node, other);
        }
        if direction != Direction::To {
            net.cut(other, node);
        }
    }
    sleep(Duration::from_secs(number("PANDO_CUT", CUT_SECONDS) as u64));
    net.heal();
}

/// Runs a future in a new thread on the host from which all nodes are reachable.
fn on_client_host<T: Send + 'static>(
    cluster: &Cluster,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    cluster.on_client_host(|| thread::spawn(run))
}

fn caller(cluster: &Cluster, shared: &Round, number: u64, seed: u64) -> JoinHandle<(Vec<Event>, (Duration, String))> {
    let shared = shared.clone();
    on_client_host(cluster, async move {
        let meta = Meta::connect(&shared.addresses, policy(number)).await.unwrap();
        HistoryClient { shared, meta, known_files: HashMap::new() }.work(number, seed).await
    })
}

/// Injects one fault while clients make calls, then checks the history.
fn round(cluster: &mut Cluster, round: usize, fault: Fault, seed: u64) {
    let shared = on_client_host(cluster, Round::new(cluster.addresses(), round)).join().unwrap();
    let leaders = wait_for("leaders", DEADLINE, || cluster.leaders());
    let (leader, other) = (leaders[round % 2], leaders[1 - round % 2]);
    let fixed_reader = on_client_host(cluster, read_from_one_node(shared.clone(), cluster.address(leader).to_owned()));
    let callers: Vec<_> = (0..CALLERS).map(|number| caller(cluster, &shared, number, seed)).collect();
    sleep(Duration::from_millis(300));
    let begun = Instant::now();
    fault.inject(cluster, leader, other);
    let ended = Instant::now();
    cluster.wait_healthy();
    let healthy = ended.elapsed();
    sleep(Duration::from_millis(200));
    shared.stop.store(true, Ordering::Relaxed);

    let (mut events, answered) = fixed_reader.join().unwrap();
    let mut longest = Default::default();
    for (number, caller) in callers.into_iter().enumerate() {
        let (seen, longest_call) = caller.join().unwrap();
        let unknown = seen.iter().filter(|event| event.ended.is_none()).count();
        assert!(unknown == 0 || policy(number as u64) != RetryPolicy::default(), "{fault:?}: {unknown} calls failed");
        longest = std::cmp::max(longest, longest_call);
        events.extend(seen);
    }
    let looking = shared.clone();
    events.extend(
        on_client_host(cluster, async move {
            let meta = Meta::connect(&looking.addresses, RetryPolicy::default()).await.unwrap();
            HistoryClient { shared: looking, meta, known_files: HashMap::new() }.look_up_all().await
        })
        .join()
        .unwrap(),
    );
    let unknown = events.iter().filter(|event| event.ended.is_none()).count();
    let last = answered.into_iter().filter(|at| *at < ended).max().map(|at| at.saturating_duration_since(begun));
    println!(
        "{round}: node {} {fault:?}: {} calls, {unknown} without answer, the longest {longest:?}; its last read {last:?} after the \
         begin; healthy {healthy:?} after the end",
        leader + 1,
        events.len()
    );
    check(&events).unwrap_or_else(|why| panic!("round {round}, {fault:?}, seed {seed}: {why}"));
    assert!(
        !fault.isolates() || last.is_some_and(|last| last < STEP_DOWN_MAX),
        "an isolated leader kept answering: {last:?}"
    );
}

#[test]
fn history_is_linearizable_under_kills_pauses_and_partitions() {
    needs::pando();
    let nodes = number("PANDO_NODES", 3);
    let mut cluster = Cluster::start_on_net(nodes);
    split(&cluster, 0);
    for n in 0..number("PANDO_FAULTS", FAULTS_SHORT) {
        round(&mut cluster, n, FAULTS[n % FAULTS.len()], (number("PANDO_SEED", 1) + n) as u64 * 100);
    }
    cluster.fsck();
}

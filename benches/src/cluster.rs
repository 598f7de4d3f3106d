//! Compares Raft alone with the whole metadata path, on one and on three nodes in this process.
//!
//! The difference is the cost of everything above consensus. Both use loopback TCP and fsync each
//! log. Callers send one change at a time, or [`TOGETHER`] at once. Raft alone gets these as one
//! entry, while the whole path batches by itself. Not here: mounts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pando_client::{Meta, RetryPolicy};
use pando_engine::kv::rocks::RocksKv;
use pando_engine::{Batch, Kv};
use pando_metaserver::{Config, MetadataServer};
use pando_raft::{
    Group, Host, ImageSource, Machine, MachineError, PeerAnswer, PeerError, Peers, ProposeError, RaftOptions,
};
use pando_rpc::{Access, Handler, Pool, RpcServer};
use pando_types::caller::Caller;
use pando_types::command::{Create, NewNode};
use pando_types::request::{PeerRequest, RaftMessage, Request, RequestMessage, Response, ResponseMessage};
use pando_types::{FileName, FsError, InodeId, NodeId, ShardId, SlotId};
use tokio::runtime::Runtime;

use crate::options::{Options, PANDO};
use crate::report::Results;

/// The numbers of concurrent callers.
pub const WRITERS: [usize; 3] = [1, 16, 256];
/// Changes that a caller asks for at once.
pub const TOGETHER: [usize; 2] = [1, 64];
/// The callers share this many clients, because one client has at most `SESSION_WINDOW_OPS` changes
/// in progress.
const CLIENTS: usize = 8;
/// Bytes of a change that is proposed to Raft alone: about a create with its envelope.
const PAYLOAD_BYTES: usize = 200;
/// Nodes of a cluster.
pub const NODES: u64 = 3;
const GROUP: ShardId = ShardId(0);
/// Each measurement takes about this long, divided by the scale.
const TIME: Duration = Duration::from_secs(4);

/// The metric of the bare groups.
pub fn raft_metric(nodes: u64, writers: usize, together: usize) -> String {
    format!("raft alone, {}", load(nodes, writers, together))
}

/// The metric of the whole path.
pub fn create_metric(nodes: u64, writers: usize, together: usize) -> String {
    format!("create, {}", load(nodes, writers, together))
}

fn load(nodes: u64, writers: usize, together: usize) -> String {
    let at_once = if together == 1 { String::new() } else { format!(" of {together}") };
    format!("{nodes} nodes, {writers} callers{at_once}")
}

/// All pairs of (callers, changes at once).
pub fn loads() -> impl Iterator<Item = (usize, usize)> {
    TOGETHER.into_iter().flat_map(|together| WRITERS.map(|writers| (writers, together)))
}

pub fn measure(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    let runtime = Runtime::new()?;
    let time = TIME / options.scale as u32;
    for nodes in [1, NODES] {
        let folder = tempfile::Builder::new().prefix("raft-").tempdir_in(work)?;
        runtime.block_on(raft_alone(results, folder.path(), nodes, time))?;
        let folder = tempfile::Builder::new().prefix("cluster-").tempdir_in(work)?;
        runtime.block_on(whole(results, folder.path(), nodes, time))?;
    }
    Ok(())
}

/// Runs `writers` callers for `time`. Returns calls per second.
pub async fn rate<F>(writers: usize, time: Duration, call: impl Fn(u64) -> F + Send + Sync + 'static) -> Result<f64>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (call, next) = (Arc::new(call), Arc::new(AtomicU64::new(0)));
    let start = Instant::now();
    let callers: Vec<_> = (0..writers)
        .map(|_| {
            let (call, next) = (call.clone(), next.clone());
            tokio::spawn(async move {
                while start.elapsed() < time {
                    call(next.fetch_add(1, Ordering::Relaxed)).await?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for caller in callers {
        caller.await??;
    }
    Ok(next.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64())
}

/// A state machine that writes each change to RocksDB without a WAL, as the engine does.
struct Puts {
    kv: RocksKv,
    mark: Option<Vec<u8>>,
    next: u64,
}

struct Empty;

impl ImageSource for Empty {
    fn next(&mut self) -> Result<Option<bytes::Bytes>, MachineError> {
        Ok(None)
    }
}

impl Machine for Puts {
    fn applied(&self) -> Option<Vec<u8>> {
        self.mark.clone()
    }

    fn apply(&mut self, mark: &[u8], payloads: &[bytes::Bytes]) -> Result<Vec<bytes::Bytes>, MachineError> {
        let mut batch = Batch::default();
        for change in payloads.iter().flat_map(|payload| payload.chunks(PAYLOAD_BYTES)) {
            batch.put(self.next.to_be_bytes().to_vec(), change.to_vec());
            self.next += 1;
        }
        batch.put(b"mark".to_vec(), mark.to_vec());
        self.kv.write(batch).map_err(MachineError::new)?;
        self.mark = Some(mark.to_vec());
        Ok(payloads.iter().map(|_| bytes::Bytes::new()).collect())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.kv.flush().map_err(MachineError::new)
    }

    fn write_image(&mut self) -> Result<Box<dyn ImageSource>, MachineError> {
        Ok(Box::new(Empty))
    }

    fn read_image(
        &mut self,
        mark: &[u8],
        _: &mut dyn Iterator<Item = Result<bytes::Bytes, MachineError>>,
    ) -> Result<(), MachineError> {
        self.mark = Some(mark.to_vec());
        Ok(())
    }
}

/// Passes incoming Raft messages to a host.
#[derive(Default)]
struct Receiver(OnceLock<Arc<Host>>);

impl Handler for Receiver {
    async fn handle(&self, _: Caller, request: RequestMessage) -> ResponseMessage {
        let answer = match (self.0.get(), request.request) {
            (Some(host), Request::Peer(PeerRequest::RaftMessage(RaftMessage { shard, message }))) => {
                host.receive(shard, &message).await.map(Response::Raft)
            }
            _ => Err(PeerError::TimedOut),
        };
        ResponseMessage::new(answer.map_err(|e| FsError::unavailable(e.to_string())))
    }
}

/// Sends Raft messages over TCP.
#[derive(Default)]
struct Wire(Arc<Pool>);

impl Peers for Wire {
    fn call(
        &self,
        _: NodeId,
        address: &str,
        shard: ShardId,
        message: bytes::Bytes,
        timeout: Duration,
    ) -> futures::future::BoxFuture<'static, PeerAnswer> {
        let (pool, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            let message = RequestMessage::unrouted(RaftMessage { shard, message });
            match pool.call(&address, &message, timeout).await.map(|answer| answer.result) {
                Ok(Ok(Response::Raft(answer))) => Ok(answer),
                other => Err(PeerError::Unreachable(format!("{other:?}"))),
            }
        })
    }
}

async fn raft_alone(results: &mut Results, folder: &Path, nodes: u64, time: Duration) -> Result<()> {
    let (mut servers, mut hosts, mut groups) = (Vec::new(), Vec::new(), Vec::<Group>::new());
    let mut members = BTreeMap::new();
    for node in 1..=nodes {
        let receiver = Arc::new(Receiver::default());
        let server = RpcServer::bind("127.0.0.1:0", Access::Loopback, receiver.clone()).await?;
        let host = Arc::new(Host::open(&folder.join(node.to_string()), RaftOptions::default())?);
        receiver.0.get_or_init(|| host.clone());
        let kv = RocksKv::open(&folder.join(format!("state-{node}")), 64 << 20)?;
        let machine = Puts { kv, mark: None, next: 0 };
        members.insert(NodeId(node), server.address().to_string());
        groups.push(host.start(GROUP, NodeId(node), machine, Arc::new(Wire::default())).await?);
        servers.push(server);
        hosts.push(host);
    }
    groups[0].initialize(members).await?;
    let leader = groups[0].wait_leader(Duration::from_secs(20)).await?;
    let leader = groups[leader.0 as usize - 1].clone();
    for (writers, together) in loads() {
        let (leader, payload) = (leader.clone(), bytes::Bytes::from(vec![7; PAYLOAD_BYTES * together]));
        let call = move |_| {
            let (leader, payload) = (leader.clone(), payload.clone());
            async move {
                // Retry an unconfirmed proposal, as a client does.
                loop {
                    match leader.propose(payload.clone()).await {
                        Ok(_) => return Ok(()),
                        Err(ProposeError::Unavailable(why)) => {
                            eprintln!("raft alone: {why}");
                            tokio::time::sleep(Duration::from_millis(5)).await;
                        }
                        Err(error) => return Err(anyhow!(error)),
                    }
                }
            }
        };
        let rate = rate(writers, time, call).await? * together as f64;
        results.add(&raft_metric(nodes, writers, together), "ops/s", PANDO, rate);
    }
    for host in hosts {
        host.shutdown().await?;
    }
    Ok(())
}

async fn whole(results: &mut Results, folder: &Path, nodes: u64, time: Duration) -> Result<()> {
    let running = Running::start(folder, nodes, CLIENTS).await?;
    for (writers, together) in loads() {
        let slot = NewNode::Directory { slot: SlotId(0) };
        let directory = create(&running.clients[0], InodeId::ROOT, &format!("d{writers}x{together}"), slot).await?;
        // One client is enough for single changes, and resembles a mount.
        let clients = running.clients[..if together == 1 { 1 } else { CLIENTS }].to_vec();
        let call = move |n: u64| {
            let client = clients[n as usize % clients.len()].clone();
            async move {
                let creates = (0..together).map(|at| {
                    let (client, name) = (client.clone(), format!("file-{n:09}-{at}"));
                    async move { create(&client, directory, &name, NewNode::File).await }
                });
                futures::future::try_join_all(creates).await.map(|_| ())
            }
        };
        let rate = rate(writers, time, call).await? * together as f64;
        results.add(&create_metric(nodes, writers, together), "ops/s", PANDO, rate);
    }
    running.stop().await
}

/// Servers of one cluster in this process, and clients of it.
pub struct Running {
    servers: Vec<MetadataServer>,
    pub clients: Vec<Meta>,
}

impl Running {
    /// Starts a cluster in which every node has a replica.
    pub async fn start(folder: &Path, nodes: u64, clients: usize) -> Result<Running> {
        std::fs::create_dir(folder.join("objects"))?;
        let mut running = Running { servers: Vec::new(), clients: Vec::new() };
        for node in 1..=nodes {
            let mut config =
                Config::new(folder.join(node.to_string()), format!("file://{}", folder.join("objects").display()));
            config.listen = "127.0.0.1:0".into();
            if let Some(first) = running.servers.first() {
                config.join = vec![first.address().to_string()];
                config.token_file = Some(folder.join("1/TOKEN"));
            }
            running.servers.push(MetadataServer::start(config).await?);
        }
        let address = running.servers[0].address().to_string();
        for _ in 0..clients {
            running.clients.push(Meta::connect(&address, RetryPolicy::default()).await.map_err(|e| anyhow!(e))?);
        }
        running.settle(nodes, 1).await?;
        Ok(running)
    }

    pub fn address(&self) -> String {
        self.servers[0].address().to_string()
    }

    /// Waits until the cluster is healthy with these numbers of replicas and shards.
    pub async fn settle(&self, replicas: u64, shards: usize) -> Result<()> {
        let start = Instant::now();
        loop {
            let status = self.clients[0].status().await.map_err(|e| anyhow!(e))?;
            let map = &status.shard_map;
            let whole = map.shards.iter().all(|shard| shard.replicas.len() as u64 == replicas);
            if status.problems.is_empty() && whole && map.shards.len() == shards {
                return Ok(());
            }
            ensure!(start.elapsed() < Duration::from_secs(30), "no healthy cluster: {:?}", status.problems);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub async fn stop(self) -> Result<()> {
        for client in self.clients {
            client.close().await;
        }
        for server in self.servers.into_iter().rev() {
            server.shutdown().await.context("a server did not stop")?;
        }
        Ok(())
    }
}

pub async fn create(meta: &Meta, parent: InodeId, name: &str, node: NewNode) -> Result<InodeId> {
    let name = FileName::new(name.as_bytes()).map_err(|e| anyhow!(e))?;
    let create = Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
    Ok(meta.create(create).await.map_err(|e| anyhow!(e))?.inode)
}

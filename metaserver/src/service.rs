//! From requests to shards: checks what arrives, finds the shard, maps errors.
//!
//! Decoding is done (rpc), the work is done below (`shard.rs`, engine). Nothing here changes anything by itself.
//! Invariants: whatever a client sends is answered; a request routed by another shard map than ours is not carried out.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use pando_rpc::Handler;
use pando_types::caller::Caller;
use pando_types::request::{PollRecalls, Recalled, Request, RequestMessage, Response, ResponseMessage};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{Errno, ErrorKind, FsError, InodeId, MapEpoch, NodeId, ShardId};

use crate::lease;
use crate::replicas::Replicas;
use crate::room::Room;
use crate::shard::Shard;

mod admin;
mod detached;
mod dispatch;
mod monitor;
mod namespace;
mod node;
mod past;
pub(crate) mod placement;
mod session;
pub(crate) mod snapshot_usage;

/// Answers requests with one node's shards. Clones are the same service.
#[derive(Default, Clone)]
pub struct Service {
    replicas: Arc<RwLock<Answering>>,
    /// One check of everything at a time.
    checking: Arc<tokio::sync::Mutex<()>>,
    detached: detached::Permits,
    /// Replicas here whose shard had no leader with a majority at the last look.
    pub(crate) leaderless: Arc<AtomicUsize>,
}

/// Who answers.
enum Answering {
    /// Nobody yet, or not any more, for this reason.
    Nobody(String),
    /// They do until the server stops.
    Replicas(Weak<Replicas>),
}

impl Default for Answering {
    fn default() -> Answering {
        Answering::Nobody("the server is starting".into())
    }
}

impl Service {
    /// From now on it answers; before, everything is `Unavailable`.
    pub(crate) fn serve(&self, replicas: &Arc<Replicas>) {
        self.set(Answering::Replicas(Arc::downgrade(replicas)));
    }

    /// From now on everything is `Unavailable`.
    pub(crate) fn refuse(&self, why: String) {
        self.set(Answering::Nobody(why));
    }

    fn set(&self, who: Answering) {
        *self.replicas.write().unwrap_or_else(PoisonError::into_inner) = who;
    }

    pub(crate) fn replicas(&self) -> Result<Arc<Replicas>, FsError> {
        match &*self.replicas.read().unwrap_or_else(PoisonError::into_inner) {
            Answering::Nobody(why) => Err(FsError::unavailable(why.clone())),
            Answering::Replicas(replicas) => {
                replicas.upgrade().ok_or_else(|| FsError::unavailable("the server is stopping"))
            }
        }
    }

    async fn answer(&self, caller: &Caller, message: RequestMessage) -> Result<Response, FsError> {
        let (epoch, node) = (message.epoch, &*self.replicas()?);
        check_cluster(node, &message)?;
        node.cluster.clock.saw(message.generation);
        match message.request {
            Request::Read(read) => dispatch::read(node, caller, epoch, read).await,
            Request::File(request) => dispatch::file(node, caller, epoch, request).await,
            // Boxed, so that rare requests do not enlarge the future of every request.
            Request::Status(request) => Box::pin(dispatch::status(node, request)).await,
            Request::Cluster(request) => Box::pin(dispatch::cluster(node, &self.checking, request)).await,
            Request::Peer(request) => dispatch::peer(node, request).await,
        }
    }
}

async fn recalls(here: &Replicas, epoch: MapEpoch, request: PollRecalls) -> Result<Recalled, FsError> {
    let PollRecalls { shard, session, listener, open } = request;
    let mut map = here.cluster.changes();
    here.check_epoch(epoch)?;
    let shard = here.led(shard)?;
    tokio::select! {
        recalled = shard.recalled(session, listener, open) => recalled,
        // A new shard lets no change through before it has heard of the clients: they learn of it at once.
        _ = map.changed() => Err(redirect(here.hinted_map()?)),
    }
}

/// Which replica answers, and whom to ask where none does.
impl Replicas {
    /// The replica that leads a shard; a redirect to its node if that is another one.
    pub(crate) fn led(&self, id: ShardId) -> Result<Arc<Shard>, FsError> {
        let shard = self.shard(id);
        if let Some(shard) = shard.as_ref().filter(|shard| shard.group.is_leader()) {
            return Ok(shard.clone());
        }
        let map = self.cluster.map()?;
        let hint = match &shard {
            Some(shard) => shard.group.leader().filter(|leader| *leader != self.cluster.node),
            None => map.shard(id).and_then(|shard| shard.leader.or(shard.replicas.first().copied())),
        };
        match hint {
            Some(_) => Err(redirect(ShardMap::clone(&map).led_by(id, hint))),
            None => Err(FsError::unavailable(format!("shard {id} is electing a leader"))),
        }
    }

    /// Whether nothing more may be stored in a shard: the disks of its nodes are nearly full, of so many that it could not go on without them.
    pub(crate) fn is_short_of_room(&self, shard: ShardId) -> Result<bool, FsError> {
        let (here, others) = (self.room.as_ref().is_some_and(Room::is_short), self.short_of_room.borrow());
        if !here && others.is_empty() {
            return Ok(false);
        }
        let is_short = |node: &&NodeId| if **node == self.cluster.node { here } else { others.contains(node) };
        let map = self.cluster.map()?;
        let replicas = map.shard(shard).map_or(&[][..], |shard| &shard.replicas);
        Ok(2 * replicas.iter().filter(is_short).count() >= replicas.len().max(1))
    }

    /// The leading replica of an inode's shard, if the request was routed by our map; it counts the request.
    pub(crate) fn shard_of(&self, epoch: MapEpoch, inode: InodeId) -> Result<Arc<Shard>, FsError> {
        let map = self.check_epoch(epoch)?;
        let shard = map.shard_of(inode.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
        self.led(shard.id).inspect(|shard| shard.load.add())
    }

    /// The map, if the request was routed by it.
    pub(crate) fn check_epoch(&self, epoch: MapEpoch) -> Result<Arc<ShardMap>, FsError> {
        let map = self.cluster.map()?;
        if epoch > map.epoch {
            self.cluster.behind.notify_one();
            return Err(FsError::unavailable("this server has not got the newest shard map yet"));
        }
        if epoch < map.epoch { Err(redirect(self.hinted_map()?)) } else { Ok(map) }
    }

    /// The map with the leaders that are known here.
    pub(crate) fn hinted_map(&self) -> Result<ShardMap, FsError> {
        let map = ShardMap::clone(&*self.cluster.map()?);
        Ok(self.shards().iter().fold(map, |map, shard| map.led_by(shard.id, shard.group.leader())))
    }
}

/// A client that was connected to another cluster, whose server had this address before, must not write into this one.
fn check_cluster(here: &Replicas, message: &RequestMessage) -> Result<(), FsError> {
    let cluster = message.cluster;
    if cluster == ClusterTag::UNKNOWN || cluster == ClusterTag::of(here.cluster.id()) {
        return Ok(());
    }
    if let Request::Peer(_) = message.request {
        let detail = "this node is of another cluster; check the addresses of both".to_owned();
        return Err(FsError { kind: ErrorKind::User, errno: Errno::EPERM, detail });
    }
    let detail =
        "another cluster's server has this address now; unmount, and mount the cluster that is meant".to_owned();
    Err(FsError { kind: ErrorKind::OtherCluster, errno: Errno::EIO, detail })
}

fn redirect(map: ShardMap) -> FsError {
    let kind = ErrorKind::Redirect(Box::new(map));
    FsError { kind, errno: Errno::EIO, detail: "routed by an old shard map, or to a replica that does not lead".into() }
}

impl Handler for Service {
    async fn handle(&self, caller: Caller, request: RequestMessage) -> ResponseMessage {
        let (client, asked, here) = (caller.session, lease::asked(&request.request), self.replicas().ok());
        let tells_time = session::tells_time(&request.request);
        let result = self.answer_measured(&caller, request).await;
        let Some(here) = here else { return ResponseMessage::new(result) };
        let leases = asked.map(|asked| here.leases(client, asked, &result)).unwrap_or_default();
        let time = if tells_time { here.cluster.clock.cluster_time() } else { None };
        ResponseMessage { generation: here.cluster.clock.generation(), leases, time, result }
    }
}

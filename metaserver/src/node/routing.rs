//! Finds the leader that must answer a request, on this node or on another.
//!
//! Invariant: a request about an inode is executed only if it was routed with a shard map that
//! gives each slot the same shard as this node's.

use std::sync::Arc;

use pando_engine::read;
use pando_types::caller::Caller;
use pando_types::request::{Ask, InodeRead, ReadTotals, TakePart, Totals};
use pando_types::shard_map::ShardMap;
use pando_types::{
    Command, Errno, ErrorKind, FeatureLevel, FsError, InodeId, MapEpoch, Reply, SessionId, ShardId, SlotId,
};

use super::LocalNode;
use super::peers::ASK_TIMEOUT;
use crate::leader::Leader;
use crate::replica::Replica;

impl LocalNode {
    /// The shard's leader, if it is on this node. Otherwise fails with a redirect, which
    /// [`LocalNode::complete_redirect`] prepares for its receiver.
    pub fn leader(&self, shard: ShardId) -> Result<Arc<Leader>, FsError> {
        if self.is_down(shard) {
            return Err(FsError::shard_down(shard));
        }
        let local = match self.running.find(shard, Arc::clone) {
            Some(leader) if leader.is_active() => return Ok(leader),
            follower => follower,
        };
        let map = self.cluster.map()?;
        if map.is_retired(shard) {
            return Err(redirect(self.hinted_map()?));
        }
        let hint = match local {
            Some(follower) => follower.replica.group.leader().filter(|leader| *leader != self.id()),
            None => map.shard(shard).and_then(|shard| shard.leader.or(shard.replicas.first().copied())),
        };
        match hint {
            Some(leader) => Err(redirect(map.leader_hint(shard, leader))),
            None => Err(FsError::unavailable(format!("shard {shard} is electing a leader"))),
        }
    }

    /// Gives a redirect the whole map, unless its receiver has that map and needs only the leader.
    /// In a fail-over each client is redirected many times, and the map has all shards and nodes.
    pub fn complete_redirect(&self, error: FsError, caller: &Caller, epoch: MapEpoch) -> FsError {
        let ErrorKind::Redirect(hint) = &error.kind else { return error };
        let Some((shard, leader)) = hint.as_leader_hint() else { return error };
        if hint.epoch == epoch && Some(caller.release) >= FeatureLevel::LEADER_HINTS.first_release() {
            return error;
        }
        match self.hinted_map() {
            Ok(map) => redirect(map.led_by(shard, Some(leader))),
            Err(error) => error,
        }
    }

    /// Like [`LocalNode::leader`], for work that involves no client.
    pub fn leading_replica(&self, shard: ShardId) -> Result<Arc<Replica>, FsError> {
        self.leader(shard).map(|leader| leader.replica.clone())
    }

    /// The shard that owns a slot, by this node's map.
    pub fn shard_of(&self, slot: SlotId) -> Result<ShardId, FsError> {
        let map = self.cluster.map()?;
        map.shard_of(slot).map(|shard| shard.id).ok_or_else(|| FsError::user(Errno::EINVAL))
    }

    /// The leader of an inode's shard. Counts the request towards that shard's load.
    pub fn route(&self, epoch: MapEpoch, inode: InodeId) -> Result<Arc<Leader>, FsError> {
        self.leader_of(epoch, inode).inspect(|leader| leader.load.add(inode.slot()))
    }

    /// Like [`LocalNode::route`], without counting a request.
    pub fn leader_of(&self, epoch: MapEpoch, inode: InodeId) -> Result<Arc<Leader>, FsError> {
        let map = self.check_epoch(epoch)?;
        let shard = map.shard_of(inode.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
        self.leader(shard.id)
    }

    /// Like [`LocalNode::leader_of`], but also returns a follower if that may answer the read. An
    /// older client takes whoever answers for the leader.
    pub fn reader_of(&self, epoch: MapEpoch, caller: &Caller, read: &InodeRead) -> Result<Arc<Leader>, FsError> {
        if read.is_for_any_replica()
            && self.cluster.level.present() >= FeatureLevel::COPIES
            && Some(caller.release) >= FeatureLevel::COPIES.first_release()
            && let Some(shard) = self.check_epoch(epoch)?.shard_of(read.inode.slot())
            && let Some(local) = self.running.find(shard.id, Arc::clone)
        {
            return Ok(local);
        }
        self.leader_of(epoch, read.inode)
    }

    /// The error for a read that a follower cannot answer after all.
    pub fn redirect_to_leader(&self, follower: &Leader) -> FsError {
        let shard = follower.replica.shard;
        self.leader(shard).err().unwrap_or_else(|| FsError::unavailable(format!("shard {shard} has a new leader")))
    }

    /// The leader of the shard that owns all `inodes`, or of shard 0 if there are none. Fails with
    /// EXDEV if they are in different shards.
    pub fn route_all(&self, epoch: MapEpoch, inodes: impl Iterator<Item = InodeId>) -> Result<Arc<Leader>, FsError> {
        let mut common: Option<Arc<Leader>> = None;
        for inode in inodes {
            let leader = self.route(epoch, inode)?;
            if common.as_ref().is_some_and(|other| other.replica.shard != leader.replica.shard) {
                return Err(FsError::user(Errno::EXDEV));
            }
            common = Some(leader);
        }
        common.map_or_else(|| self.leader(ShardId(0)), Ok)
    }

    /// Returns the map if it routes like that of `epoch`. Redirects a sender that has older routes.
    pub fn check_epoch(&self, epoch: MapEpoch) -> Result<Arc<ShardMap>, FsError> {
        let map = self.cluster.map()?;
        if epoch > map.epoch {
            self.cluster.map_outdated.notify_one();
            return Err(FsError::unavailable("this server does not have the newest shard map yet"));
        }
        if epoch < self.cluster.routes_since() { Err(redirect(self.hinted_map()?)) } else { Ok(map) }
    }

    /// Waits until [`LocalNode::check_epoch`] fails, and returns its error.
    pub async fn routes_changed(&self, epoch: MapEpoch) -> FsError {
        let mut changes = self.cluster.changes();
        loop {
            if let Err(error) = self.check_epoch(epoch) {
                return error;
            }
            changes.changed().await.expect("the cluster outlives its node's requests");
        }
    }

    /// The map, with the leaders that this node's replicas know, and those of its last pings.
    pub fn hinted_map(&self) -> Result<ShardMap, FsError> {
        let mut map = ShardMap::clone(&*self.cluster.map()?);
        let health = self.health();
        for shard in &mut map.shards {
            let leader = health.leader(shard.id).and_then(|status| status.leader);
            shard.leader = leader.filter(|leader| shard.replicas.contains(leader));
        }
        Ok(self.replicas().iter().fold(map, |map, replica| map.led_by(replica.shard, replica.group.leader())))
    }

    /// Grants leases on the directories whose shards this node leads. Returns the granted ones.
    pub fn grant_leases(&self, session: SessionId, directories: impl Iterator<Item = InodeId>) -> Vec<InodeId> {
        let Ok(map) = self.cluster.map() else { return Vec::new() };
        let grant = |directory: &InodeId| {
            let leader = map.shard_of(directory.slot()).and_then(|shard| self.running.find(shard.id, Arc::clone));
            leader.is_some_and(|leader| leader.is_active() && leader.grant_lease(session, *directory))
        };
        directories.filter(grant).collect()
    }

    /// This node's replica of an inode's shard, whether it leads or not.
    pub fn replica_with(&self, inode: InodeId) -> Option<Arc<Leader>> {
        self.running.find(self.shard_of(inode.slot()).ok()?, Arc::clone)
    }

    /// Sends a request to a shard's leader on another node. A local replica supplies the hint.
    pub async fn ask_shard<R: Ask>(&self, shard: ShardId, request: R) -> Result<R::Answer, FsError> {
        if self.is_down(shard) {
            return Err(FsError::shard_down(shard));
        }
        let hint = self.replica(shard).and_then(|replica| replica.group.leader()).filter(|node| *node != self.id());
        self.peers.ask_shard(shard, hint, request).await
    }

    /// Reads a shard's totals at its leader, local or remote.
    pub async fn totals(&self, shard: ShardId) -> Result<Totals, FsError> {
        match self.leading_replica(shard) {
            Ok(replica) => replica.read(|view| read::totals(view, shard)).await,
            Err(_) => self.ask_shard(shard, ReadTotals { shard }).await,
        }
    }

    /// Proposes a shard's part of a cross-shard change at its leader, local or remote.
    pub async fn propose_part(&self, shard: ShardId, command: Command) -> Result<Reply, FsError> {
        let Ok(leader) = self.leader(shard) else { return self.ask_shard(shard, TakePart { shard, command }).await };
        // A replica that has lost leadership without noticing would get no reply.
        let proposed = tokio::time::timeout(ASK_TIMEOUT, leader.propose_part(command)).await;
        proposed.unwrap_or_else(|_| {
            Err(FsError::unavailable(format!("shard {shard} does not accept changes at the moment")))
        })
    }
}

/// The error that makes a client retry with `map`.
fn redirect(map: ShardMap) -> FsError {
    let kind = ErrorKind::Redirect(Box::new(map));
    FsError { kind, errno: Errno::EIO, detail: "routed by an old shard map, or to a replica that does not lead".into() }
}

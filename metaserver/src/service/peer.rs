//! What nodes ask of each other: messages of the Raft groups, replicas to be started and stopped.

use bytes::Bytes;
use pando_engine::keys::slots::Slots;
use pando_raft::PeerError;
use pando_types::command::SentBy;
use pando_types::comparison::DigestProgress;
use pando_types::report::NodeReport;
use pando_types::request::NodeClocks;
use pando_types::{Command, Errno, FsError, MapEpoch, RaftId, Reply, ShardId, SlotId};

use crate::replicas::Replicas;

pub(super) async fn raft(here: &Replicas, shard: ShardId, message: Bytes) -> Result<Bytes, FsError> {
    here.receive(shard, &message).await.map_err(|error| match error {
        PeerError::Unreachable(detail) => FsError::unavailable(detail),
        PeerError::TimedOut => FsError::unavailable(error.to_string()),
    })
}

/// Another shard's change takes part here, or names of its directories come to fragments here.
pub(super) async fn take_part(here: &Replicas, shard: ShardId, command: Command) -> Result<Reply, FsError> {
    if command.facts().sender != SentBy::AnyLeader {
        return Err(FsError::user(Errno::EPERM));
    }
    here.led(shard)?.take_part(command).await
}

pub(super) async fn digest(here: &Replicas, shard: ShardId, index: u64) -> Result<DigestProgress, FsError> {
    let shard = here.shard(shard).ok_or_else(|| FsError::unavailable("it is not running"))?;
    shard.digest_step(index).await
}

pub(super) async fn report(here: &Replicas, epoch: MapEpoch) -> Result<Box<NodeReport>, FsError> {
    Ok(Box::new(crate::report::own::collect(here, epoch).await))
}

pub(super) fn time(here: &Replicas) -> NodeClocks {
    NodeClocks { wall: here.cluster.clock.wall(), cluster: here.cluster.clock.cluster_time() }
}

pub(super) async fn start_replica(
    here: &Replicas,
    shard: ShardId,
    slots: Vec<(SlotId, SlotId)>,
    voter: Option<RaftId>,
) -> Result<RaftId, FsError> {
    here.start_new(shard, Slots::of(slots), voter).await
}

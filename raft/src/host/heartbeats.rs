//! One heartbeat to each other node, for all sleeping groups that this node leads.
//!
//! Not here: when a group sleeps, and what a heartbeat promises (`group/sleep.rs`).

use std::collections::BTreeMap;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use pando_tasks::Worker;
use pando_types::{Format, NodeId, ShardId, codec};
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::Host;
use crate::group::sleep::GroupBeat;
use crate::transport::messages::MESSAGE_VERSION;
use crate::transport::{PeerAnswer, PeerError, Peers};

/// The group to which these heartbeats are addressed. No shard has this id.
pub(super) const ALL_GROUPS: ShardId = ShardId(u32::MAX);
/// A sleeping leader keeps its lease if one of these heartbeats is lost.
const BEATS_PER_LEASE: u32 = 4;

impl Host {
    /// Lets idle groups sleep. All nodes must run this, or none. Runs until it is dropped, which
    /// must not happen before the groups are to be stopped.
    pub async fn run_heartbeats(&self, worker: Worker, peers: &dyn Peers) {
        let mut ticks = tokio::time::interval(self.options.lease() / BEATS_PER_LEASE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = calls.next() => continue,
                _ = ticks.tick() => {}
            }
            let sent = Instant::now();
            let by_node = worker.infallible_round(async { self.next_beats() }).await;
            calls.extend(by_node.into_iter().map(|(node, beats)| self.send_heartbeat(peers, node, beats, sent)));
        }
    }

    fn next_beats(&self) -> BTreeMap<NodeId, Vec<GroupBeat>> {
        let groups = Vec::from_iter(self.lock().values().cloned());
        let mut by_node: BTreeMap<NodeId, Vec<GroupBeat>> = BTreeMap::new();
        for beat in groups.iter().flat_map(|group| group.next_beats()) {
            by_node.entry(beat.to.node()).or_default().push(beat);
        }
        by_node
    }

    async fn send_heartbeat(&self, peers: &dyn Peers, to: NodeId, beats: Vec<GroupBeat>, sent: Instant) {
        let address = self.group(beats[0].group).and_then(|group| group.members().remove(&to)).unwrap_or_default();
        let time_max = self.options.lease();
        let call = peers.call(to, &address, ALL_GROUPS, codec::encode(MESSAGE_VERSION, &beats).into(), time_max);
        let Ok(Ok(answer)) = timeout(time_max, call).await else { return };
        let Ok(answers) = codec::decode::<Vec<bool>>(Format::RaftMessage, &answer) else { return };
        for (beat, is_confirmed) in beats.into_iter().zip(answers) {
            if let Some(group) = self.group(beat.group) {
                group.beat_answered(beat, sent, is_confirmed);
            }
        }
    }

    /// Answers, for each group of a heartbeat, whether its replica here confirms it.
    pub(super) async fn receive_heartbeat(&self, message: &[u8]) -> PeerAnswer {
        let beats = codec::decode::<Vec<GroupBeat>>(Format::RaftMessage, message);
        let beats = beats.map_err(|error| PeerError::Unreachable(error.to_string()))?;
        let answers = beats.into_iter().map(|beat| async move {
            let Some(group) = self.group(beat.group) else { return false };
            // A replica that is stuck must not cost the others their leases.
            group.renew_sleep(beat)
                || Box::pin(timeout(self.options.heartbeat, group.fall_asleep(beat))).await == Ok(true)
        });
        Ok(codec::encode(MESSAGE_VERSION, &join_all(answers).await).into())
    }
}

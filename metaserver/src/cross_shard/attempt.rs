//! One attempt at a cross-shard change: prepare, decide, finish.
//!
//! The other shards take intent locks and report facts. One log entry of the coordinator's shard
//! then decides the change. Finally the other shards apply their steps and unlock.
//!
//! Invariant: a shard gets its steps only after it has acknowledged every lock of the attempt, and
//! the decision is in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pando_engine::{Kv, read, rehearse};
use pando_types::command::Decide;
use pando_types::intent::{Decided, Fact, IntentId, Want};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, Envelope, Errno, FsError, Reply, ShardId};
use tokio::time::Instant;
use tracing::debug;

use crate::node::LocalNode;
use crate::replica::Replica;

/// The most prepare rounds of one attempt. A path needs a round each time it enters another shard.
const ROUNDS_MAX: usize = 1024;
/// The pause before a shard that could not be reached is sent its steps again.
const FINISH_PAUSE: Duration = Duration::from_millis(100);

/// One attempt at a cross-shard change.
pub(super) struct Attempt<'a> {
    node: &'a LocalNode,
    replica: &'a Replica,
    envelope: &'a Envelope,
    intent: IntentId,
    facts: BTreeMap<ShardId, Vec<Fact>>,
    /// The shards that may hold intent locks for this attempt.
    asked: BTreeSet<ShardId>,
    /// The reply for the client if a name has moved to a fragment.
    moved: Option<Reply>,
}

impl<'a> Attempt<'a> {
    pub fn new(node: &'a LocalNode, replica: &'a Replica, envelope: &'a Envelope) -> Attempt<'a> {
        let intent = replica.new_intent(node.id());
        Attempt { node, replica, envelope, intent, facts: BTreeMap::new(), asked: BTreeSet::new(), moved: None }
    }

    /// Returns the change's reply, or `None` if it conflicted with another change.
    pub async fn run(mut self, wants: Vec<Want>, deadline: Instant) -> Result<Option<Reply>, FsError> {
        let prepared = self.prepare(wants).await;
        if !matches!(prepared, Ok(true)) {
            self.abort().await;
            return prepared.map(|_| self.moved);
        }
        // Do not abort on an error: the decision may still be committed. Recovery resolves it.
        let reply = self.replica.proposer.propose(self.decide()).await?;
        let (id, intent) = (self.replica.shard, self.intent);
        let decided = self.replica.read(|view| read::decided(view, id, intent)).await?;
        match decided {
            Some(decided) if decided.op == self.envelope.op => {
                finish_all(self.node, intent, &decided, deadline).await?;
                self.replica.proposer.propose_own(Command::Forget { intents: vec![intent] }).await?;
                Ok(Some(reply))
            }
            _ => {
                self.abort().await;
                if reply.is_final() || reply.is_about_projects() { Ok(Some(reply)) } else { Ok(None) }
            }
        }
    }

    /// Collects facts and intent locks until the engine needs no more. Returns false on a conflict.
    async fn prepare(&mut self, mut wants: Vec<Want>) -> Result<bool, FsError> {
        for _ in 0..ROUNDS_MAX {
            if !self.ask(wants).await? {
                return Ok(false);
            }
            let summary = self.replica.summary();
            let view = self.replica.kv.view();
            let rehearsed = rehearse(
                &view,
                self.replica.shard,
                (&summary.slots, &summary.locks, &summary.projects),
                &self.decide(),
            );
            wants = match rehearsed.map_err(|error| FsError::unavailable(error.to_string()))? {
                Reply::Wants(wants) => wants,
                Reply::Busy | Reply::Elsewhere => return Ok(false),
                moved @ Reply::Fragmented(..) => {
                    self.moved = Some(moved);
                    return Ok(false);
                }
                _ => return Ok(true),
            };
        }
        Err(FsError::user(Errno::ELOOP))
    }

    async fn ask(&mut self, wants: Vec<Want>) -> Result<bool, FsError> {
        let map = self.node.cluster.map()?;
        let mut by_shard: BTreeMap<ShardId, Vec<Want>> = BTreeMap::new();
        for want in wants {
            let shard = map.shard_of(want.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
            by_shard.entry(shard.id).or_default().push(want);
        }
        // The map assigns the slot to this shard, but the log does not: a split is in progress.
        if by_shard.contains_key(&self.replica.shard) {
            return Ok(false);
        }
        self.skip_down_shards(&map, &mut by_shard).await?;
        self.asked.extend(by_shard.keys());
        let (node, intent) = (self.node, self.intent);
        let asked = by_shard.into_iter().map(|(shard, wants)| async move {
            (shard, node.propose_part(shard, Command::Prepare { intent, wants }).await)
        });
        for (shard, result) in join_all(asked).await {
            match result? {
                Reply::Facts(result) => self.facts.entry(shard).or_default().extend(result),
                Reply::Refused(errno) => return Err(FsError::user(errno)),
                moved @ Reply::Fragmented(..) => {
                    self.moved = Some(moved);
                    return Ok(false);
                }
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// The removal of a tree asks where all directories with snapshots are. Those in a shard that
    /// the tree does not reach are outside, so that shard need not answer.
    async fn skip_down_shards(
        &mut self,
        map: &ShardMap,
        by_shard: &mut BTreeMap<ShardId, Vec<Want>>,
    ) -> Result<(), FsError> {
        let Command::Detach { parent, .. } = self.envelope.command else { return Ok(()) };
        let down = Vec::from_iter(by_shard.keys().copied().filter(|shard| self.node.is_down(*shard)));
        self.node.require_outside(map, &down, &[parent.slot()]).await?;
        for shard in down {
            for want in by_shard.remove(&shard).unwrap_or_default() {
                let Want::Path(inode) = want else { return Err(FsError::shard_down(shard)) };
                self.facts.entry(self.replica.shard).or_default().push(Fact::Inode { inode, record: None });
            }
        }
        Ok(())
    }

    fn decide(&self) -> Envelope {
        let facts = self.facts.clone().into_iter().collect();
        let command = self.envelope.command.clone();
        let command = Command::Decide(Box::new(Decide { intent: self.intent, facts, command }));
        Envelope { command, ..*self.envelope }
    }

    /// Releases the other shards' intent locks. A shard that is not reached asks for the outcome
    /// later.
    async fn abort(&self) {
        let intent = self.intent;
        let result = self
            .asked
            .iter()
            .map(|shard| self.node.propose_part(*shard, Command::Finish { intent, steps: Vec::new() }));
        for error in join_all(result).await.into_iter().filter_map(Result::err) {
            debug!(%error, "cannot notify a shard of an aborted change");
        }
    }
}

/// Sends every shard its steps of a decided change, and retries until `deadline`.
pub(super) async fn finish_all(
    node: &LocalNode,
    intent: IntentId,
    decided: &Decided,
    deadline: Instant,
) -> Result<(), FsError> {
    let result = decided.steps.iter().map(|(shard, steps)| async move {
        loop {
            let result = node.propose_part(*shard, Command::Finish { intent, steps: steps.clone() }).await;
            match result {
                Ok(Reply::Done) => return Ok(()),
                Ok(other) => return Err(FsError::bug(format!("finishing a change was answered with {other:?}"))),
                // A shard freezes only when it has nothing prepared.
                Err(_) if node.cluster.map()?.is_retired(*shard) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => tokio::time::sleep(FINISH_PAUSE).await,
            }
        }
    });
    join_all(result).await.into_iter().collect()
}

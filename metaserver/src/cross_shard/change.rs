//! Runs a change that may touch several shards, such as a rename, and retries it on conflicts.
//!
//! The leader of the change's home shard is the coordinator. All durable state is in the shards'
//! logs. Not here: one round of prepare, decide and finish (`attempt.rs`), recovery (`outcome.rs`).
//! Invariant: a change is answered only after every shard has finished it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use pando_engine::{Kv, read, rehearse};
use pando_types::command::Decide;
use pando_types::intent::{Decided, Fact, IntentId, Step, Want};
use pando_types::request::{ReadOutcome, TakePart};
use pando_types::{Command, Envelope, Errno, FsError, OpId, Reply, ShardId};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::peers::ASK_TIMEOUT;
use crate::replicas::Replicas;
use crate::shard::{Shard, Territory};

/// A change that keeps conflicting with others fails as unavailable after this. The client retries.
const PATIENCE: Duration = Duration::from_secs(6);
/// The pause after the first conflict. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The most prepare rounds of one attempt. A path needs a round each time it enters another shard.
const ROUNDS_MAX: usize = 1024;
/// How often a leader looks for changes that have lost their coordinator.
const RESOLVE_INTERVAL: Duration = Duration::from_millis(300);
/// The age at which recovery finishes a decided change. A live coordinator is much faster.
const DECIDED_AGE: Duration = Duration::from_secs(1);
/// The age at which a shard that holds intent locks asks for the decision.
const PREPARED_AGE: Duration = Duration::from_secs(1);
/// How long an abort record is kept, so that late shards still get an answer.
const ABORTED_AGE: Duration = Duration::from_secs(120);

/// Runs a change on the leader of its home shard. When this returns, no other client has the old
/// state cached.
pub(crate) async fn carry_out(here: &Replicas, shard: &Shard, envelope: Envelope) -> Result<Reply, FsError> {
    let mut way = shard.make_way(&envelope.command, envelope.op.session).await?;
    let reply = change(here, shard, envelope).await?;
    shard.follow_moved(&mut way).await;
    Ok(reply)
}

async fn change(here: &Replicas, shard: &Shard, envelope: Envelope) -> Result<Reply, FsError> {
    let op = envelope.op;
    // A single-shard command is not retried here, so it need not be cloned.
    if !envelope.command.facts().may_cross {
        return answer(shard.proposer.propose(envelope).await?);
    }
    let deadline = Instant::now() + PATIENCE;
    let mut pause = PAUSE_FIRST;
    loop {
        let before = shard.territory();
        let reply = match shard.proposer.propose(envelope.clone()).await? {
            // Boxed, because this future is large and most changes do not need it.
            Reply::Wants(wants) => Box::pin(Attempt::new(here, shard, &envelope).run(wants, deadline)).await?,
            Reply::Busy => None,
            Reply::Held { directory, holder } => {
                shard.recall(directory, holder).await?;
                continue;
            }
            reply => Some(answer(reply)?),
        };
        if let Some(reply) = reply {
            return finished(shard, op, deadline).await.map(|()| reply);
        }
        if Instant::now() >= deadline {
            return Err(FsError::unavailable("another change of the same files is under way"));
        }
        shard.territory_changed(&before, pause).await;
        tokio::time::sleep(pause.mul_f64(rand_part(op))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// A pseudo-random factor below 1, so that two conflicting changes retry at different times.
fn rand_part(op: OpId) -> f64 {
    let mixed = (op.session.0 ^ op.sequence.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 40) as f64 / (1u64 << 24) as f64
}

fn answer(reply: Reply) -> Result<Reply, FsError> {
    match reply {
        Reply::Elsewhere => Err(FsError::unavailable("these files are being handed to another shard")),
        Reply::Busy => Err(FsError::unavailable("another change of the same files is under way")),
        Reply::Held { .. } => Err(FsError::unavailable("the directory is delegated to another client")),
        Reply::Wants(_) | Reply::Facts(_) => Err(FsError::bug(format!("a change was answered with {reply:?}"))),
        reply => Ok(reply),
    }
}

/// Waits until all shards have finished the change. An earlier request with the same op id may have
/// decided it.
async fn finished(shard: &Shard, op: OpId, deadline: Instant) -> Result<(), FsError> {
    let is_finished = |territory: &Arc<Territory>| territory.locks.decided().all(|(_, of)| of != op);
    let left = deadline.saturating_duration_since(Instant::now());
    match is_finished(&shard.territory()) || shard.wait_for(is_finished, left).await {
        true => Ok(()),
        false => Err(FsError::unavailable("a change that was made waits for another shard")),
    }
}

/// One attempt at a cross-shard change.
struct Attempt<'a> {
    here: &'a Replicas,
    shard: &'a Shard,
    envelope: &'a Envelope,
    intent: IntentId,
    facts: BTreeMap<ShardId, Vec<Fact>>,
    /// The shards that may hold intent locks for this attempt.
    asked: BTreeSet<ShardId>,
    /// The reply for the client if a name has moved to a fragment.
    moved: Option<Reply>,
}

impl<'a> Attempt<'a> {
    fn new(here: &'a Replicas, shard: &'a Shard, envelope: &'a Envelope) -> Attempt<'a> {
        let intent = shard.new_intent(here.cluster.node);
        Attempt { here, shard, envelope, intent, facts: BTreeMap::new(), asked: BTreeSet::new(), moved: None }
    }

    /// Returns the change's reply, or `None` if it conflicted with another change.
    async fn run(mut self, wants: Vec<Want>, deadline: Instant) -> Result<Option<Reply>, FsError> {
        let prepared = self.prepare(wants).await;
        if !matches!(prepared, Ok(true)) {
            self.give_up().await;
            return prepared.map(|_| self.moved);
        }
        // Do not abort on an error: the decision may still be committed. Recovery resolves it.
        let reply = self.shard.proposer.propose(self.decide()).await?;
        let (id, intent) = (self.shard.id, self.intent);
        let decided = self.shard.read(|view| read::decided(view, id, intent)).await?;
        match decided {
            Some(decided) if decided.op == self.envelope.op => {
                tell_all(self.here, intent, &decided, deadline).await?;
                self.shard.proposer.propose_own(Command::Forget { intents: vec![intent] }).await?;
                Ok(Some(reply))
            }
            _ => {
                self.give_up().await;
                if reply.is_final() { Ok(Some(reply)) } else { Ok(None) }
            }
        }
    }

    /// Collects facts and intent locks until the engine needs no more. Returns false on a conflict.
    async fn prepare(&mut self, mut wants: Vec<Want>) -> Result<bool, FsError> {
        for _ in 0..ROUNDS_MAX {
            if !self.ask(wants).await? {
                return Ok(false);
            }
            let territory = self.shard.territory();
            let view = self.shard.kv.view();
            let foreseen = rehearse(&view, self.shard.id, (&territory.slots, &territory.locks), &self.decide());
            wants = match foreseen.map_err(|error| FsError::unavailable(error.to_string()))? {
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
        let map = self.here.cluster.map()?;
        let mut by_shard: BTreeMap<ShardId, Vec<Want>> = BTreeMap::new();
        for want in wants {
            let shard = map.shard_of(want.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
            by_shard.entry(shard.id).or_default().push(want);
        }
        // The map assigns the slot to this shard, but the log does not: a split is in progress.
        if by_shard.contains_key(&self.shard.id) {
            return Ok(false);
        }
        self.asked.extend(by_shard.keys());
        let (here, intent) = (self.here, self.intent);
        let asked = by_shard.into_iter().map(|(shard, wants)| async move {
            (shard, here.take_part(shard, Command::Prepare { intent, wants }).await)
        });
        for (shard, told) in join_all(asked).await {
            match told? {
                Reply::Facts(told) => self.facts.entry(shard).or_default().extend(told),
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

    fn decide(&self) -> Envelope {
        let facts = self.facts.clone().into_iter().collect();
        let command = self.envelope.command.clone();
        let command = Command::Decide(Box::new(Decide { intent: self.intent, facts, command }));
        Envelope { command, ..*self.envelope }
    }

    /// Releases the other shards' intent locks. A shard that is not reached asks for the outcome
    /// later.
    async fn give_up(&self) {
        let intent = self.intent;
        let told =
            self.asked.iter().map(|shard| self.here.take_part(*shard, Command::Finish { intent, steps: Vec::new() }));
        for error in join_all(told).await.into_iter().filter_map(Result::err) {
            debug!(%error, "a shard was not told that a change was given up");
        }
    }
}

/// Sends every shard its steps of a decided change, and retries until `deadline`.
async fn tell_all(here: &Replicas, intent: IntentId, decided: &Decided, deadline: Instant) -> Result<(), FsError> {
    let told = decided.steps.iter().map(|(shard, steps)| async move {
        loop {
            let told = here.take_part(*shard, Command::Finish { intent, steps: steps.clone() }).await;
            match told {
                Ok(Reply::Done) => return Ok(()),
                Ok(other) => return Err(FsError::bug(format!("the end of a change was answered with {other:?}"))),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => tokio::time::sleep(PAUSE_MAX).await,
            }
        }
    });
    join_all(told).await.into_iter().collect()
}

impl Replicas {
    /// Proposes a shard's part of a cross-shard change on its leader, local or remote.
    pub(crate) async fn take_part(&self, shard: ShardId, command: Command) -> Result<Reply, FsError> {
        if let Ok(led) = self.led(shard) {
            // A replica that has lost leadership without noticing would get no reply.
            let proposed = tokio::time::timeout(ASK_TIMEOUT, led.take_part(command)).await;
            return proposed
                .unwrap_or_else(|_| Err(FsError::unavailable(format!("shard {shard} takes no changes now"))));
        }
        self.ask_shard(shard, TakePart { shard, command }).await
    }

    /// Returns the steps that the shard `asking` must apply for a change that this node
    /// coordinates. An undecided change is aborted, and has no steps.
    pub(crate) async fn outcome(&self, intent: IntentId, asking: ShardId) -> Result<Vec<Step>, FsError> {
        let shard = self.led(intent.shard)?;
        loop {
            let id = shard.id;
            if let Some(decided) = shard.read(|view| read::decided(view, id, intent)).await? {
                let steps = decided.steps.into_iter().find(|(of, _)| *of == asking);
                return Ok(steps.map(|(_, steps)| steps).unwrap_or_default());
            }
            match shard.proposer.propose_own(Command::Abort { intent }).await? {
                Reply::Done => return Ok(Vec::new()),
                Reply::Refused(Errno::EEXIST) => {}
                other => return Err(FsError::bug(format!("giving up was answered with {other:?}"))),
            }
        }
    }
}

/// When this leader first saw each unfinished change.
type Seen = HashMap<(ShardId, IntentId), Instant>;

/// Resolves changes that have lost their coordinator. Runs until it is dropped.
pub(crate) async fn run(here: Arc<Replicas>) {
    let mut seen = Seen::new();
    loop {
        tokio::time::sleep(RESOLVE_INTERVAL).await;
        let (mut still, mut work) = (Seen::new(), Vec::new());
        for shard in here.shards().into_iter().filter(|shard| shard.group.is_leader()) {
            let locks = shard.territory().locks.clone();
            if locks.is_empty() {
                continue;
            }
            let mut age = |id: IntentId| {
                let at = *seen.get(&(shard.id, id)).unwrap_or(&Instant::now());
                still.insert((shard.id, id), at);
                at.elapsed()
            };
            let decided: Vec<_> = locks.decided().map(|(id, op)| (id, op, age(id))).collect();
            let prepared: Vec<_> = locks.intents().map(|id| (id, age(id))).collect();
            work.extend(decided.into_iter().map(|(id, op, age)| {
                let (here, shard) = (here.clone(), shard.clone());
                bounded(id, async move { press_on(&here, &shard, id, op, age).await })
            }));
            work.extend(prepared.into_iter().filter(|(_, age)| *age > PREPARED_AGE).map(|(id, _)| {
                let (here, shard) = (here.clone(), shard.clone());
                bounded(id, async move { ask_outcome(&here, &shard, id).await })
            }));
        }
        // Run concurrently, so that an unreachable shard does not delay the others.
        join_all(work).await;
        seen = still;
    }
}

/// Runs a recovery step with a timeout. A later round repeats a failed step.
fn bounded(id: IntentId, step: impl Future<Output = Result<(), FsError>> + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let late = || Err(FsError::unavailable("it does not answer"));
        report(tokio::time::timeout(ASK_TIMEOUT, step).await.unwrap_or_else(|_| late()), id);
    })
}

fn report(result: Result<(), FsError>, id: IntentId) {
    if let Err(error) = result {
        warn!(%error, ?id, "a change of several shards waits for another shard");
    }
}

async fn press_on(here: &Replicas, shard: &Shard, id: IntentId, op: OpId, age: Duration) -> Result<(), FsError> {
    let aborted = op == Decided::GIVEN_UP;
    if age < if aborted { ABORTED_AGE } else { DECIDED_AGE } {
        return Ok(());
    }
    let own = shard.id;
    if let Some(decided) = shard.read(|view| read::decided(view, own, id)).await? {
        tell_all(here, id, &decided, Instant::now()).await?;
        shard.proposer.propose_own(Command::Forget { intents: vec![id] }).await?;
        if !aborted {
            info!(?id, "a change of several shards was finished by another leader than it was begun by");
        }
    }
    Ok(())
}

async fn ask_outcome(here: &Replicas, shard: &Shard, intent: IntentId) -> Result<(), FsError> {
    let steps = match here.led(intent.shard) {
        Ok(_) => here.outcome(intent, shard.id).await?,
        Err(_) => here.ask_shard(intent.shard, ReadOutcome { shard: shard.id, intent }).await?,
    };
    shard.proposer.propose_own(Command::Finish { intent, steps }).await.map(|_| ())
}

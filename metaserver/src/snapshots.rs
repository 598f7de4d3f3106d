//! Snapshots are made: shard 0 ends the generation, and its leader has all others end it too.
//!
//! Not here: what is kept for them (engine), and who drops it (`gc/history.rs`). Invariants: a snapshot is answered for only when every shard has
//! ended its generation, so that nothing that is done afterwards is in it; the list of a shard is brought up to date whoever leads shard 0.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::{Kv, read};
use pando_types::{Command, Envelope, Errno, ErrorKind, FsError, MapEpoch, Reply, ShardId, Snapshots};
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::replicas::Replicas;
use crate::shard::Shard;

/// A shard that has not ended the generation by then cannot be reached; there is no snapshot then. Clients ask again after 3 s.
const PATIENCE: Duration = Duration::from_millis(2500);
/// Between two tries, while changes of several shards that are under way belong to the generation.
const PAUSE: Duration = Duration::from_millis(2);
/// How often the leader of shard 0 looks whether the others know what it knows.
const INTERVAL: Duration = Duration::from_secs(1);

/// Makes a snapshot. EAGAIN if a shard cannot be reached.
pub(crate) async fn create(here: &Replicas, shard: &Shard, envelope: Envelope) -> Result<Reply, FsError> {
    let late = || FsError::unavailable("it takes too long");
    let (Command::CreateSnapshot { directory, name } | Command::CreateUserSnapshot { directory, name, .. }) =
        envelope.command.clone()
    else {
        return Err(FsError::bug("another change was taken for a new snapshot"));
    };
    // A client that asks again, or another one, must not meet a snapshot that is about to be taken back.
    let Ok(_alone) = tokio::time::timeout(PATIENCE, here.cluster.making_snapshot.lock()).await else {
        return Err(refused(&late()));
    };
    let named = shard.read(|view| read::named_snapshots(view, &[directory])).await?;
    let exists = named.iter().any(|snapshot| snapshot.name == name);
    let made = tokio::time::timeout(PATIENCE, make(here, shard, envelope, exists)).await;
    let error = match made.unwrap_or_else(|_| Err(late())) {
        Ok(reply) => return Ok(reply),
        // Whoever made that may have been answered.
        Err(error) if exists => return Err(error),
        Err(error) => error,
    };
    match shard.proposer.propose_own(Command::DeleteSnapshot { directory, name }).await? {
        Reply::Done | Reply::Refused(_) => Err(refused(&error)),
        other => Err(FsError::bug(format!("a snapshot was taken back with {other:?}"))),
    }
}

fn refused(error: &FsError) -> FsError {
    let detail = format!("there is no snapshot: {}; try again later", error.detail);
    FsError { kind: ErrorKind::User, errno: Errno::EAGAIN, detail }
}

/// An error means that there may be one, which not all shards know. If it `exists`, it is answered for, or refused to others.
async fn make(here: &Replicas, shard: &Shard, envelope: Envelope, exists: bool) -> Result<Reply, FsError> {
    if !exists {
        // A shard that cannot be reached must not keep the others in the next generation waiting.
        tell_all(here, &known(shard).await?).await?;
    }
    let generation = loop {
        match shard.proposer.propose(envelope.clone()).await? {
            Reply::Snapshot(generation) => break generation,
            Reply::Busy => {
                // From now on changes of several shards wait for this one, instead of the other way round.
                here.cluster.clock.reached(read::generation(&shard.kv.view(), shard.id).unwrap_or_default().next());
                tokio::time::sleep(PAUSE).await;
            }
            other => return Ok(other),
        }
    };
    let snapshots = known(shard).await?;
    if snapshots.have_lost(generation) {
        return Err(FsError::unavailable("it was deleted meanwhile"));
    }
    tell_all(here, &snapshots).await?;
    Ok(Reply::Snapshot(generation))
}

async fn known(shard: &Shard) -> Result<Snapshots, FsError> {
    shard.read(|view| read::snapshots(view, ShardId(0))).await
}

async fn tell_all(here: &Replicas, snapshots: &Snapshots) -> Result<(), FsError> {
    let map = here.cluster.map()?;
    let others = map.shards.iter().map(|shard| shard.id).filter(|id| *id != ShardId(0));
    try_join_all(others.map(|id| tell(here, id, snapshots))).await.map(|_| ())
}

async fn tell(here: &Replicas, shard: ShardId, snapshots: &Snapshots) -> Result<(), FsError> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let failure = match here.take_part(shard, Command::SetSnapshots(Box::new(snapshots.clone()))).await {
            Ok(Reply::Done) => return Ok(()),
            Ok(Reply::Busy) => FsError::unavailable(format!("changes of shard {shard} are under way")),
            Ok(other) => return Err(FsError::bug(format!("a list of snapshots was answered with {other:?}"))),
            Err(error) => error,
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lets new shards, and those that could not be reached, know the list; works until it is dropped.
pub(crate) async fn run(here: Arc<Replicas>) {
    let mut told: Option<(u64, MapEpoch)> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (Ok(shard), Ok(map)) = (here.led(ShardId(0)), here.cluster.map()) else {
            told = None;
            continue;
        };
        let snapshots = match known(&shard).await {
            Ok(snapshots) if snapshots.version > 0 => snapshots,
            Ok(_) => continue,
            Err(error) => {
                debug!(%error, "the list of snapshots cannot be read");
                continue;
            }
        };
        let now = Some((snapshots.version, map.epoch));
        if told != now {
            match tell_all(&here, &snapshots).await {
                Ok(()) => told = now,
                Err(error) => warn!(%error, "a shard does not know the newest list of snapshots yet"),
            }
        }
    }
}

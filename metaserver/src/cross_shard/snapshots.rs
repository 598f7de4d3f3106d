//! Creates snapshots: shard 0 ends the generation, and its leader makes all other shards end it
//! too.
//!
//! Not here: keeping history (engine), dropping it (`collect/history.rs`). Invariants: a snapshot
//! is acknowledged only after every shard has ended its generation, so it contains no later change;
//! every leader of shard 0 keeps the other shards' snapshot lists current.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::{Kv, read};
use pando_types::{Command, Envelope, Errno, ErrorKind, FsError, MapEpoch, Reply, ShardId, Snapshots};
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::replicas::Replicas;
use crate::shard::Shard;

/// A snapshot fails if a shard has not ended the generation after this time. Clients retry after 3
/// s.
const PATIENCE: Duration = Duration::from_millis(2500);
/// The pause before a retry while cross-shard changes of the generation are in progress.
const PAUSE: Duration = Duration::from_millis(2);
/// How often the leader of shard 0 checks whether it must send the snapshot list again.
const INTERVAL: Duration = Duration::from_secs(1);

/// Creates a snapshot. Fails with EAGAIN if a shard cannot be reached.
pub(crate) async fn create(here: &Replicas, shard: &Shard, envelope: Envelope) -> Result<Reply, FsError> {
    let late = || FsError::unavailable("it takes too long");
    let (Command::CreateSnapshot { directory, name } | Command::CreateUserSnapshot { directory, name, .. }) =
        envelope.command.clone()
    else {
        return Err(FsError::bug("another change was taken for a new snapshot"));
    };
    // The lock keeps a retry, or another client, from finding a snapshot that will be rolled back.
    let Ok(_alone) = tokio::time::timeout(PATIENCE, here.cluster.making_snapshot.lock()).await else {
        return Err(refused(&late()));
    };
    let named = shard.read(|view| read::named_snapshots(view, &[directory])).await?;
    let exists = named.iter().any(|snapshot| snapshot.name == name);
    let made = tokio::time::timeout(PATIENCE, make(here, shard, envelope, exists)).await;
    let error = match made.unwrap_or_else(|_| Err(late())) {
        Ok(reply) => return Ok(reply),
        // Do not roll back: the existing snapshot may have been acknowledged.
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

/// On error the snapshot may exist on some shards, and the caller must delete it. `exists` means
/// that it was there before this call.
async fn make(here: &Replicas, shard: &Shard, envelope: Envelope, exists: bool) -> Result<Reply, FsError> {
    if !exists {
        // Check that all shards are reachable first, or the others would wait in the next
        // generation.
        tell_all(here, &known(shard).await?).await?;
    }
    let generation = loop {
        match shard.proposer.propose(envelope.clone()).await? {
            Reply::Snapshot(generation) => break generation,
            Reply::Busy => {
                // Advance the generation, so that new cross-shard changes wait for the snapshot.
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

/// Sends the snapshot list to new shards and to shards that missed it. Runs until it is dropped.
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

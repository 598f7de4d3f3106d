//! Spreads hot directories over shards: creates fragments, then moves the names into them.
//!
//! Runs on the leader of the directory's shard. Not here: choosing directories
//! (`leader/hot_directories.rs`) and slots (`placement/slots.rs`), applying the steps (engine).
//! Invariants: no name is held for moving before every fragment exists; no name is released before
//! its fragment has stored it; an interrupted move resumes from the state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_engine::read;
use pando_types::fragments::{Cut, Fragments, MovedName};
use pando_types::limits::NAMES_PER_MOVE;
use pando_types::{Command, Envelope, FsError, InodeId, OpId, Reply, SessionId, ShardId};
use tokio::time::Instant;
use tracing::{debug, info};

use crate::intents;
use crate::placement;
use crate::replicas::Replicas;
use crate::shard::Shard;

/// How often a leader looks for hot directories and unfinished moves.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long the names of one directory are moved before the next directory gets a turn.
const TURN: Duration = Duration::from_secs(1);
/// A step is restarted after this time, because it may be waiting on a replica that lost
/// leadership.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause before a retry while another change holds a needed intent lock.
const PAUSE: Duration = Duration::from_millis(5);

/// Fragments the hot directories of the shards that this node leads. Runs until it is dropped.
pub(crate) async fn run(here: Arc<Replicas>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let led = here.shards().into_iter().filter(|shard| shard.group.is_leader());
        join_all(led.map(|shard| see_to(&here, shard))).await;
    }
}

async fn see_to(here: &Replicas, shard: Arc<Shard>) {
    for directory in shard.crowds.take(Instant::now()) {
        if let Err(error) = in_time(begin(here, &shard, directory)).await {
            debug!(%directory, %error, "a directory is not fragmented yet");
        }
    }
    let moving: Vec<InodeId> = shard.territory().locks.moving().map(|(directory, _)| directory).collect();
    for directory in moving {
        let turn = Instant::now() + TURN;
        while let Some(held) = shard.territory().locks.held(directory).cloned().filter(|_| Instant::now() < turn) {
            if let Err(error) = in_time(move_names(here, &shard, directory, held)).await {
                debug!(%directory, %error, "names wait for a fragment");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Runs a step with a timeout. A cancelled step resumes later from the state.
async fn in_time(step: impl Future<Output = Result<(), FsError>>) -> Result<(), FsError> {
    let late = || Err(FsError::unavailable("it takes too long"));
    tokio::time::timeout(STEP_TIME_MAX, step).await.unwrap_or_else(|_| late())
}

/// Creates a directory's fragments. Does nothing with one shard, where they would only add cost.
async fn begin(here: &Replicas, shard: &Shard, directory: InodeId) -> Result<(), FsError> {
    let map = here.cluster.map()?;
    let slots = placement::slots_of_fragments(&map, directory);
    // A fragment can be reported as large too, and is not fragmented again.
    if map.shards.len() < 2 || !shard.read(|view| read::is_whole(view, directory)).await? {
        return Ok(());
    }
    // This op id is not deduplicated. It only distinguishes concurrent changes.
    let op = OpId { session: SessionId::LEADER, sequence: directory.0 };
    let command = Command::Fragment { directory, slots };
    match intents::carry_out(here, shard, Envelope { op, acked: 0, command }).await? {
        Reply::Done => info!(%directory, "a directory is spread over shards from now on"),
        other => debug!(%directory, ?other, "a directory is not fragmented"),
    }
    Ok(())
}

/// Copies the held names to their fragments, releases them, and holds the next batch.
async fn move_names(here: &Replicas, shard: &Shard, directory: InodeId, held: Cut) -> Result<(), FsError> {
    let names = shard.read(|view| Ok((read::map(view, directory)?, read::names_upto(view, directory, &held)?)));
    let (Some(map), names) = names.await? else { return Err(FsError::bug("names move without a map")) };
    let told = by_shard(here, &map, &held, names)?;
    let told = told.into_iter().map(|(shard, parts)| bring(here, shard, &held, parts));
    join_all(told).await.into_iter().collect::<Result<(), FsError>>()?;
    let release = Command::ReleaseNames { directory, upto: held.clone(), hold: NAMES_PER_MOVE as u32 };
    match shard.proposer.propose_own(release).await? {
        Reply::Done => {}
        other => return Err(FsError::unavailable(format!("its shard answers {other:?}"))),
    }
    if shard.territory().locks.held(directory) == Some(&held) {
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

type Parts = Vec<(InodeId, Vec<MovedName>)>;

/// Sends names to the fragments in one shard. If it refuses, tries the other shards: the map shows
/// a split before it is applied, and the split may be waiting for this move.
async fn bring(here: &Replicas, shard: ShardId, upto: &Cut, parts: Parts) -> Result<(), FsError> {
    let take = |parts: Parts| Command::TakeNames { upto: upto.clone(), parts };
    if let Ok(Reply::Done) = here.take_part(shard, take(parts.clone())).await {
        return Ok(());
    }
    let map = here.cluster.map()?;
    for part in parts {
        let mut taken = false;
        for other in map.shards.iter().filter(|other| other.id != shard) {
            taken = matches!(here.take_part(other.id, take(vec![part.clone()])).await, Ok(Reply::Done));
            if taken {
                break;
            }
        }
        if !taken {
            return Err(FsError::unavailable(format!("shard {shard} takes no names now")));
        }
    }
    Ok(())
}

/// Groups names by target shard. The first round includes every fragment, without names, to check
/// that all fragments exist before any receives a name.
fn by_shard(
    here: &Replicas,
    map: &Fragments,
    held: &Cut,
    names: Vec<MovedName>,
) -> Result<BTreeMap<ShardId, Parts>, FsError> {
    let mut by_part: BTreeMap<InodeId, Vec<MovedName>> = BTreeMap::new();
    if *held == Cut::Start {
        by_part.extend(map.parts.iter().map(|part| (*part, Vec::new())));
    }
    for moved in names {
        let part = map.part(&moved.name).ok_or_else(|| FsError::bug("a map without fragments"))?;
        by_part.entry(part).or_default().push(moved);
    }
    let shards = here.cluster.map()?;
    let mut by_shard: BTreeMap<ShardId, Parts> = BTreeMap::new();
    for (part, names) in by_part {
        let shard = shards.shard_of(part.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
        by_shard.entry(shard.id).or_default().push((part, names));
    }
    Ok(by_shard)
}

//! Starts a node whose log or state may be lost or damaged.
//!
//! Where other nodes can rebuild its replicas, it sets both aside and starts empty. Otherwise it
//! refuses, until the operator accepts the loss. Not here: the rebuild (`placement/members.rs`).
//! Invariant: nothing is deleted before every shard has shown a majority without it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pando_engine::{Engine, Kv, read};
use pando_raft::{Host, MachineError, RaftError};
use pando_types::NodeId;
use pando_types::shard_map::{Shard, ShardMap};
use tracing::{error, info, warn};

use super::ground::Ground;
use super::{ServerError, last_map};
use crate::data_dir::failed;
use crate::node::{Node, Place};
use crate::replicas::Replicas;
use crate::shard::ShardError;
use crate::tasks::off_workers;

/// The operator makes this file. It holds for one start, which a flag in a unit file would not.
const ACCEPT_LOSS: &str = "ACCEPT_LOSS";
/// Begins the names of folders with files that are set aside.
const ASIDE: &str = "damaged-";
/// How often a node with such folders looks whether the cluster does without them.
const DISCARD_INTERVAL: Duration = Duration::from_secs(1);

impl Ground {
    /// Opens the databases, and starts the node on them.
    pub(super) async fn start(&self, place: Place) -> Result<Node, ServerError> {
        let (data, consent) = (&self.config.data, self.config.data.join(ACCEPT_LOSS));
        if consent.exists() {
            self.accept_loss().await.map_err(|error| self.lost(error))?;
            fs::remove_file(&consent).map_err(|e| failed("remove", &consent, e))?;
            return self.start_as_it_is(place).await.map_err(|error| self.lost(error));
        }
        let place = Place { last_map: last_map::read(data), ..place };
        let cause = if place.last_map.is_some() && !Host::exists(&self.log)? {
            format!("the raft log in {} is missing", self.log.display())
        } else {
            match self.start_as_it_is(place.clone()).await {
                Ok(node) => return Ok(node),
                Err(error) => damage_of(&error).ok_or(error)?,
            }
        };
        let map = place.last_map.clone().or_else(|| read::shard_map(&self.open_state().ok()?.view()).ok()?);
        let Some(map) = map.filter(|map| held(map, self.node).all(has_majority_without_one)) else {
            return Err(ServerError::Damaged { cause, data: data.clone() });
        };
        let shards: Vec<u32> = held(&map, self.node).map(|shard| shard.id.0).collect();
        error!(?shards, "{cause}; this node has lost its replicas, and has no vote until the others have rebuilt them");
        // In this order: a start that is cut off finds a map and no log, and comes here again.
        last_map::write(data, &map).map_err(|e| failed("write to", data, e))?;
        for folder in [&self.log, &self.state] {
            set_aside(folder).map_err(|e| failed("move the files of", folder, e))?;
        }
        self.start_as_it_is(Place { last_map: Some(map), founding: false, ..place }).await
    }

    /// Cuts the log where it cannot be read, or begins it anew behind the state.
    async fn accept_loss(&self) -> Result<(), ServerError> {
        let kv = self.open_state()?;
        let shards = read::shards(&kv.view()).map_err(|e| ShardError::from(MachineError::new(e)))?;
        let host = match Host::exists(&self.log)?.then(|| self.open_log(true)) {
            None | Some(Err(RaftError::Damaged(_))) if shards.is_empty() => {
                return Err(RaftError::Damaged("the raft log is lost and the state is empty".into()).into());
            }
            None | Some(Err(RaftError::Damaged(_))) => {
                set_aside(&self.log).map_err(|e| failed("move the files of", &self.log, e))?;
                self.open_log(true)?
            }
            Some(opened) => opened?,
        };
        for shard in shards {
            let engine = Engine::open(kv.clone(), shard).map_err(ShardError::from)?;
            host.accept_lost_log(shard, self.node, engine.applied().unwrap_or_default()).await?;
        }
        error!("{ACCEPT_LOSS} is there: changes that cannot be read from the raft log are given up");
        Ok(host.shutdown().await?)
    }

    fn lost(&self, error: ServerError) -> ServerError {
        damage_of(&error).map_or(error, |cause| ServerError::Lost { cause, data: self.config.data.clone() })
    }
}

/// What is damaged, if the error is of that kind.
fn damage_of(error: &ServerError) -> Option<String> {
    match error {
        ServerError::Raft(RaftError::Damaged(cause))
        | ServerError::Shard(ShardError::Raft(RaftError::Damaged(cause))) => Some(cause.clone()),
        ServerError::State { dir, source } if source.is_damage() => {
            Some(format!("the state database in {} is damaged ({source})", dir.display()))
        }
        _ => None,
    }
}

fn held(map: &ShardMap, node: NodeId) -> impl Iterator<Item = &Shard> {
    map.shards.iter().filter(move |shard| shard.replicas.contains(&node))
}

fn has_majority_without_one(shard: &Shard) -> bool {
    shard.replicas.len() >= 3
}

/// Moves a folder's files into a new folder inside it: the folder itself may be a disk of its own.
fn set_aside(folder: &Path) -> io::Result<()> {
    let names = names_in(folder, |name| !name.starts_with(ASIDE) && name != "lost+found")?;
    if names.is_empty() {
        return Ok(());
    }
    let aside = (1..u32::MAX).map(|number| folder.join(format!("{ASIDE}{number}"))).find(|aside| !aside.exists());
    let aside = aside.ok_or(io::ErrorKind::AlreadyExists)?;
    fs::create_dir(&aside)?;
    names.iter().try_for_each(|name| fs::rename(folder.join(name), aside.join(name)))?;
    File::open(folder)?.sync_all()
}

fn names_in(folder: &Path, is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut names =
        fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<Vec<PathBuf>>>()?;
    names.retain(|name| is_wanted(&name.to_string_lossy()));
    Ok(names)
}

/// Deletes what was set aside in these folders, once every shard works without it.
pub(super) async fn discard_set_aside(folders: [PathBuf; 2], replicas: Arc<Replicas>) {
    for folder in folders {
        for name in names_in(&folder, |name| name.starts_with(ASIDE)).unwrap_or_default() {
            while !all_shards_answer(&replicas).await {
                tokio::time::sleep(DISCARD_INTERVAL).await;
            }
            let aside = folder.join(name);
            match off_workers(|| fs::remove_dir_all(&aside)) {
                Ok(()) => info!(?aside, "damaged files are deleted"),
                Err(error) => warn!(?aside, %error, "damaged files cannot be deleted; they are not needed"),
            }
        }
    }
}

async fn all_shards_answer(replicas: &Replicas) -> bool {
    let Ok(map) = replicas.cluster.map() else { return false };
    futures::future::try_join_all(map.shards.iter().map(|shard| replicas.totals(shard.id))).await.is_ok()
}

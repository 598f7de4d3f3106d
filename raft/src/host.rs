//! The Raft groups of one node: opens their shared log, starts and stops them, and routes messages.
//!
//! Directory: `entries/` (the log database), `images/` (images that are being received).
//! Not here: which groups a node should have. Invariant: one fsync serves all groups.

mod heartbeats;
pub(crate) mod recovery;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pando_tasks::{Supervisor, run_blocking};
use pando_types::{NodeId, RaftId, ShardId};
use parking_lot::Mutex;

use crate::error::RaftError;
use crate::group::{Group, GroupParts};
use crate::image::SpooledImage;
use crate::log::{LogDb, LogDisk};
use crate::machine::Machine;
use crate::mark::Mark;
use crate::options::RaftOptions;
use crate::transport::image_limits::ImageRate;
use crate::transport::{PeerAnswer, PeerError, Peers};

/// The groups of this node.
pub struct Host {
    options: RaftOptions,
    images: PathBuf,
    log: Arc<LogDb>,
    image_rate: Arc<ImageRate>,
    groups: Mutex<BTreeMap<ShardId, Group>>,
    supervisor: Supervisor,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "raft host with shards {:?}", self.groups())
    }
}

impl Host {
    /// Opens or creates the log in `dir`, which must not be open elsewhere.
    pub fn open(dir: &Path, options: RaftOptions) -> Result<Host, RaftError> {
        options.validate()?;
        make_dir(&dir.join("images"))?;
        let log = LogDb::open(&dir.join("entries"), &options)?;
        Ok(Host {
            options,
            images: dir.join("images"),
            log: Arc::new(log),
            image_rate: Arc::default(),
            groups: Mutex::default(),
            supervisor: Supervisor::default(),
        })
    }

    /// Whether [`Host::open`] would find a log in `dir`.
    pub fn exists(dir: &Path) -> Result<bool, RaftError> {
        let error = |e: std::io::Error| RaftError::Log { dir: dir.display().to_string(), detail: e.to_string() };
        dir.join("entries/CURRENT").try_exists().map_err(error)
    }

    /// Opens the log on this disk; images that are being received go to `images`.
    pub fn open_on(disk: Arc<dyn LogDisk>, images: &Path, options: RaftOptions) -> Result<Host, RaftError> {
        options.validate()?;
        make_dir(images)?;
        let log = LogDb::on(images, disk);
        Ok(Host {
            options,
            images: images.to_owned(),
            log: Arc::new(log),
            image_rate: Arc::default(),
            groups: Mutex::default(),
            supervisor: Supervisor::default(),
        })
    }

    /// Supervises the background work of this node.
    pub fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// Limits the bytes a second of all images that this node sends. 0 means no limit.
    pub fn set_image_rate(&self, bytes_per_second: u64) {
        self.image_rate.bytes_per_second.store(bytes_per_second, std::sync::atomic::Ordering::Relaxed);
    }

    /// The error that has stopped the log, if any. The log must then be opened again.
    pub fn failure(&self) -> Option<&str> {
        self.log.failure().message()
    }

    /// How long the log has waited for an fsync, while none has ended.
    pub fn sync_stall(&self) -> std::time::Duration {
        self.log.sync_stall()
    }

    /// Starts the replica of `group` on this node, whose id is `node`. The replica resumes from its
    /// log. Without a log it is a founder and waits for [`Group::initialize`]; a replica of an
    /// existing group needs [`Host::join`] first.
    ///
    /// Fails if the group is started already, if log or machine cannot be read, or if they do not
    /// belong together.
    pub async fn start(
        &self,
        group: ShardId,
        node: NodeId,
        machine: impl Machine,
        peers: Arc<dyn Peers>,
    ) -> Result<Group, RaftError> {
        if self.group(group).is_some() {
            return Err(RaftError::AlreadyStarted(group));
        }
        let (options, log, images) = (self.options.clone(), self.log.clone(), self.images.clone());
        let machine = Box::new(machine);
        let id = match log.identity(group).map_err(|e| self.log_error(&e))? {
            Some(identity) if identity.is_erased => return Err(RaftError::NoSuchGroup(group)),
            identity => RaftId::new(node, identity.map_or(0, |identity| identity.incarnation)),
        };
        let image_rate = self.image_rate.clone();
        let supervisor = self.supervisor.for_shard(group.0);
        let parts = GroupParts { group, id, options, log, images, image_rate, machine, peers, supervisor };
        let started = parts.start().await?;
        let before = self.lock().insert(group, started.clone());
        match before {
            None => Ok(started),
            Some(other) => {
                // Two starts raced. A log may have only one owner, so both replicas are stopped.
                started.shutdown().await?;
                other.shutdown().await?;
                self.lock().remove(&group);
                Err(RaftError::AlreadyStarted(group))
            }
        }
    }

    /// The group's replica on this node.
    pub fn group(&self, group: ShardId) -> Option<Group> {
        self.lock().get(&group).cloned()
    }

    /// The groups that have a replica here.
    pub fn groups(&self) -> Vec<ShardId> {
        self.lock().keys().copied().collect()
    }

    /// The groups that have a log on this node, whether they are started or not.
    pub fn recorded(&self) -> Result<Vec<ShardId>, RaftError> {
        self.log.groups().map_err(|e| self.log_error(&e))
    }

    /// The first mark of a group whose state all its members already have. Each member starts such
    /// a group with [`Host::seed`], not with [`Group::initialize`].
    pub fn first_mark(members: BTreeMap<RaftId, String>) -> Result<Vec<u8>, RaftError> {
        let voters = std::collections::BTreeSet::from_iter(members.keys().map(|id| id.0));
        let nodes = crate::group::nodes(members);
        let members = crate::raft_types::Membership::new(vec![voters], nodes);
        members.map(|members| Mark::first(members).encode()).map_err(|e| RaftError::Options(e.to_string()))
    }

    /// Creates the log of a group whose machine is durable at its first mark, under this node's id
    /// in the mark. Returns false if the mark has no such id, or that id may have had a log before.
    ///
    /// Errors: [`RaftError::Damaged`] if the machine is past the first mark, which means its log is
    /// lost.
    pub async fn seed(&self, group: ShardId, node: NodeId, mark: &[u8]) -> Result<bool, RaftError> {
        let mark = Mark::decode(mark).map_err(|detail| RaftError::Stopped { group, detail })?;
        if !mark.is_first() {
            return Err(RaftError::Damaged(format!("shard {group} has a state, but there is no log")));
        }
        let Some(incarnation) = self.inherited(group, mark.voter_on(node))? else { return Ok(false) };
        self.begin(group, Some(incarnation)).await.map(|()| true)
    }

    /// Begins an empty log of an existing group, unless there is a log. It takes the id `voter`
    /// only if that id has certainly never had a log, as on a node that has missed a split.
    /// Otherwise it takes a new id, which has no vote until [`Group::change_members`] names it.
    pub async fn join(&self, group: ShardId, voter: Option<RaftId>) -> Result<(), RaftError> {
        self.begin(group, self.inherited(group, voter)?).await
    }

    /// Begins a new log for a machine whose log is lost, at `mark` and under the old id. Does
    /// nothing if there is a log. This gives up acknowledged changes, so only an operator may
    /// request it.
    pub async fn accept_lost_log(&self, group: ShardId, node: NodeId, mark: &[u8]) -> Result<(), RaftError> {
        let mark = Mark::decode(mark).map_err(|detail| RaftError::Stopped { group, detail })?;
        self.begin(group, mark.voter_on(node).map(RaftId::incarnation)).await
    }

    fn inherited(&self, group: ShardId, voter: Option<RaftId>) -> Result<Option<u64>, RaftError> {
        let Some(incarnation) = voter.map(RaftId::incarnation) else { return Ok(None) };
        Ok(self.log.may_inherit(group, incarnation).map_err(|e| self.log_error(&e))?.then_some(incarnation))
    }

    async fn begin(&self, group: ShardId, incarnation: Option<u64>) -> Result<(), RaftError> {
        if !self.recorded()?.contains(&group) {
            self.log.begin(group, incarnation).map_err(|e| self.log_error(&e))?;
        }
        self.log.sync().await.map_err(|e| self.log_error(&e))
    }

    /// Deletes the log of a stopped replica that has left its group.
    pub async fn erase(&self, group: ShardId) -> Result<(), RaftError> {
        if self.group(group).is_some() {
            return Err(RaftError::AlreadyStarted(group));
        }
        run_blocking(|| SpooledImage::discard(&self.images, group)).map_err(|e| self.log_error(&e))?;
        self.log.erase(group).map_err(|e| self.log_error(&e))?;
        self.log.sync().await.map_err(|e| self.log_error(&e))
    }

    fn log_error(&self, e: &std::io::Error) -> RaftError {
        RaftError::Log { dir: self.images.display().to_string(), detail: e.to_string() }
    }

    /// Handles a message of another node. The result is the result of that node's [`Peers::call`].
    pub async fn receive(&self, group: ShardId, message: &[u8]) -> PeerAnswer {
        if group == heartbeats::ALL_GROUPS {
            return self.receive_heartbeat(message).await;
        }
        let unreachable = |e: RaftError| PeerError::Unreachable(e.to_string());
        let group = self.group(group).ok_or_else(|| unreachable(RaftError::NoSuchGroup(group)))?;
        group.receive(message).await.map_err(unreachable)
    }

    /// Stops one group: its state is flushed, its log stays.
    pub async fn stop(&self, group: ShardId) -> Result<(), RaftError> {
        let stopped = self.lock().remove(&group).ok_or(RaftError::NoSuchGroup(group))?;
        stopped.shutdown().await
    }

    /// Stops all groups and syncs the log. Returns the first error after having stopped everything.
    /// The log is closed when this is dropped.
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        let groups = std::mem::take(&mut *self.lock());
        let mut first = Ok(());
        for group in groups.into_values() {
            first = first.and(group.shutdown().await);
        }
        let synced = self.log.sync().await;
        first.and(synced.map_err(|e| self.log_error(&e)))
    }

    #[cfg(test)]
    pub(crate) fn log_for_test(&self) -> std::sync::Weak<LogDb> {
        Arc::downgrade(&self.log)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<ShardId, Group>> {
        self.groups.lock()
    }
}

fn make_dir(dir: &Path) -> Result<(), RaftError> {
    let error = |e: std::io::Error| RaftError::Log { dir: dir.display().to_string(), detail: e.to_string() };
    std::fs::create_dir_all(dir).map_err(error)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod faults_test;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod group_test;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod testing_test;

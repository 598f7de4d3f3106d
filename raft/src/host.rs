//! The Raft groups of one node: the log that they share, their start, their messages, their end.
//!
//! Directory: `entries/` (the log database), `images/` (images that are being received).
//! Not here: which groups a node should have. Invariant: one fsync serves all groups.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pando_types::{NodeId, RaftId, ShardId};

use crate::applier::off_workers;
use crate::error::RaftError;
use crate::group::{Group, Parts};
use crate::image::SpooledImage;
pub use crate::log::SyncFault;
use crate::log::{Disk, LogDb};
use crate::machine::Machine;
use crate::mark::Mark;
use crate::suspension::{self, SuspendedTime};
use crate::transport::{PeerAnswer, PeerError, Peers};

/// How groups behave. All nodes of a cluster must use the same timings.
#[derive(Clone)]
pub struct Options {
    /// How often a leader tells the others that it is there.
    pub heartbeat: Duration,
    /// A replica elects a new leader after not hearing of one for a random time from here ...
    pub election_min: Duration,
    /// ... to here. Also the length of the leader lease: no other leader within this time.
    pub election_max: Duration,
    /// Longest wait of a proposal and of a read fence.
    pub propose_timeout: Duration,
    /// The machine is flushed and the log purged after so many entries ...
    pub flush_entries: u64,
    /// ... or after so many bytes of payloads.
    pub flush_bytes: u64,
    /// Memory of each of the log database's write buffers, in bytes: purged entries mostly die there. The disk needs room for some of them.
    pub write_buffer_bytes: usize,
    /// Every read asks a majority instead of trusting the leader lease.
    pub confirm_reads: bool,
    /// A leader lease ends when this grows.
    pub suspended_time: SuspendedTime,
    /// Opens a damaged log without the records that cannot be read. Acknowledged changes are lost.
    pub accept_loss: bool,
    /// For tests: called before each fsync of the log, an error takes its place.
    pub sync_fault: Option<SyncFault>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            heartbeat: Duration::from_millis(150),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(1000),
            propose_timeout: Duration::from_secs(10),
            flush_entries: 64 << 10,
            flush_bytes: 256 << 20,
            write_buffer_bytes: 16 << 20,
            confirm_reads: false,
            suspended_time: Arc::new(suspension::of_host),
            accept_loss: false,
            sync_fault: None,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "heartbeat {:?}, election {:?} to {:?}", self.heartbeat, self.election_min, self.election_max)
    }
}

impl Options {
    /// How long nobody but the leader can become leader after a majority has heard from it.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max
    }

    /// How long a restarted replica neither votes nor campaigns: the lease, and a little by which nodes differ, so that
    /// they do not all campaign at once after a power cut.
    pub(crate) fn silence(&self, node: NodeId) -> Duration {
        let spread = u32::try_from(node.0 % 8).expect("below 8");
        self.lease() + self.heartbeat / 2 * spread
    }

    pub(crate) fn validate(&self) -> Result<(), RaftError> {
        if self.flush_entries == 0 || self.flush_bytes == 0 {
            return Err(RaftError::Options("flush_entries and flush_bytes must be above 0".to_owned()));
        }
        if self.heartbeat < Duration::from_millis(5) || self.election_min < self.heartbeat * 2 {
            return Err(RaftError::Options("election_min must be at least two heartbeats of at least 5 ms".to_owned()));
        }
        Ok(())
    }
}

/// The groups of this node.
pub struct Host {
    options: Options,
    images: PathBuf,
    log: Arc<LogDb>,
    groups: Mutex<BTreeMap<ShardId, Group>>,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "raft host with shards {:?}", self.groups())
    }
}

impl Host {
    /// Opens or creates the log in `dir`, which must not be open elsewhere.
    pub fn open(dir: &Path, options: Options) -> Result<Host, RaftError> {
        options.validate()?;
        make_dir(&dir.join("images"))?;
        let log = LogDb::open(&dir.join("entries"), &options)?;
        Ok(Host { options, images: dir.join("images"), log: Arc::new(log), groups: Mutex::default() })
    }

    /// Whether [`Host::open`] would find a log in `dir`.
    pub fn exists(dir: &Path) -> Result<bool, RaftError> {
        let error = |e: std::io::Error| RaftError::Log { dir: dir.display().to_string(), detail: e.to_string() };
        dir.join("entries/CURRENT").try_exists().map_err(error)
    }

    /// Opens the log on this disk; images that are being received go to `images`.
    pub fn open_on(disk: Arc<dyn Disk>, images: &Path, options: Options) -> Result<Host, RaftError> {
        options.validate()?;
        make_dir(images)?;
        let log = LogDb::on(images, disk);
        Ok(Host { options, images: images.to_owned(), log: Arc::new(log), groups: Mutex::default() })
    }

    /// Why the log takes no more entries until it is opened anew, if so.
    pub fn failure(&self) -> Option<&str> {
        self.log.failure().message()
    }

    /// Starts the replica of `group` that this node, `node`, holds. It takes up where it stopped.
    /// Without a log it is a founder and waits for [`Group::initialize`]; a replica of an existing
    /// group needs [`Host::join`] first.
    ///
    /// Errors: the group is started already, log or machine cannot be read, or they do not belong together.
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
        let started = Parts { group, id, options, log, images, machine, peers }.start().await?;
        let before = self.lock().insert(group, started.clone());
        match before {
            None => Ok(started),
            Some(other) => {
                // Two starts raced; the log has one owner only, so neither may go on.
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

    /// The groups that this node has a log of, started or not: those it held when it stopped.
    pub fn recorded(&self) -> Result<Vec<ShardId>, RaftError> {
        self.log.groups().map_err(|e| self.log_error(&e))
    }

    /// The mark with which a machine begins whose state every one of these members has already: such a group is not
    /// founded with [`Group::initialize`] but seeded on each of them.
    pub fn first_mark(members: BTreeMap<RaftId, String>) -> Result<Vec<u8>, RaftError> {
        let voters = std::collections::BTreeSet::from_iter(members.keys().map(|id| id.0));
        let nodes = crate::group::nodes(members);
        let members = crate::raft_types::Membership::new(vec![voters], nodes);
        members.map(|members| Mark::first(members).encode()).map_err(|e| RaftError::Options(e.to_string()))
    }

    /// Begins the log of a group whose machine is durable at its first mark, under the id that the
    /// mark has for this node. False: it has none, or that id may have had a log before.
    ///
    /// Errors: [`RaftError::Damaged`] if the machine is further, so that its log is lost.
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

    /// Lets a machine whose log is lost go on from `mark`, under its old id; does nothing if there
    /// is a log. This gives up acknowledged changes: only an operator may decide it.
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

    /// Forgets the log of a group that is not started: its replica is not part of the group any more.
    pub async fn erase(&self, group: ShardId) -> Result<(), RaftError> {
        if self.group(group).is_some() {
            return Err(RaftError::AlreadyStarted(group));
        }
        off_workers(|| SpooledImage::discard(&self.images, group)).map_err(|e| self.log_error(&e))?;
        self.log.erase(group).map_err(|e| self.log_error(&e))?;
        self.log.sync().await.map_err(|e| self.log_error(&e))
    }

    fn log_error(&self, e: &std::io::Error) -> RaftError {
        RaftError::Log { dir: self.images.display().to_string(), detail: e.to_string() }
    }

    /// Handles a message of another node: what its [`Peers::call`] must return.
    pub async fn receive(&self, group: ShardId, message: &[u8]) -> PeerAnswer {
        let unreachable = |e: RaftError| PeerError::Unreachable(e.to_string());
        let group = self.group(group).ok_or_else(|| unreachable(RaftError::NoSuchGroup(group)))?;
        group.receive(message).await.map_err(unreachable)
    }

    /// Stops one group: its state is flushed, its log stays.
    pub async fn stop(&self, group: ShardId) -> Result<(), RaftError> {
        let stopped = self.lock().remove(&group).ok_or(RaftError::NoSuchGroup(group))?;
        stopped.shutdown().await
    }

    /// Stops all groups and syncs the log. Returns the first error after having stopped everything. The log is closed when
    /// this is dropped.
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

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<ShardId, Group>> {
        // The map is only read, inserted into and removed from: it is whole even if a holder panicked.
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn make_dir(dir: &Path) -> Result<(), RaftError> {
    let error = |e: std::io::Error| RaftError::Log { dir: dir.display().to_string(), detail: e.to_string() };
    std::fs::create_dir_all(dir).map_err(error)
}

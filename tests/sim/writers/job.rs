//! The cluster, the machines and the directories that the programs of one run share.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use pando_types::command::{Create, NewNode};
use pando_types::{FeatureLevel, FileName, FsError, InodeId};
use tokio::time::sleep;

use super::faults::Fault;
use super::file::SimFile;
use super::machine::{Machine, MachineOptions};
use crate::final_checks;
use crate::world::{TIMEOUT, World};

#[derive(Default)]
pub struct Scenario {
    pub faults: Vec<Fault>,
    /// The number of faults.
    pub rounds: u32,
    /// Data that was not acknowledged may be lost, with an error.
    pub may_lose: bool,
    /// The level of the servers, if they are older than the clients.
    pub level: Option<FeatureLevel>,
    /// A file is renamed by another machine than its writer.
    pub publishes_elsewhere: bool,
    /// With that option a `close` promises nothing, so a mount that is cut off can hide a loss.
    pub forbids_async_close: bool,
    pub mostly_stages: bool,
    /// The machines form a cache group, and keep second copies of their staged data.
    pub has_group: bool,
    /// The store must become empty while the mounts are running.
    pub stays_mounted: bool,
    /// Calls wait through outages, as on a mount with default flags.
    pub waits: bool,
    pub needs_three_nodes: bool,
}

pub struct Job {
    pub world: Arc<World>,
    pub scenario: Scenario,
    pub machines: Vec<Machine>,
    /// Prepares and checks the files.
    pub observer: Machine,
    /// The directories in the root, which spread over the shards.
    pub directories: Vec<InodeId>,
    last_number: Cell<u64>,
    has_ended: Cell<bool>,
}

pub fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

pub async fn create(machine: &Machine, parent: InodeId, text: &str, node: NewNode) -> Result<InodeId, FsError> {
    let create = Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
    machine.call(|client| async move { Ok(client.create(create).await?.inode) }).await
}

fn random_options(world: &World, scenario: &Scenario) -> MachineOptions {
    MachineOptions {
        sync_names: world.random.one_in(4),
        async_close: world.random.one_in(3) && !scenario.forbids_async_close,
        outage_timeout: scenario.waits.then_some(Duration::MAX),
        ..MachineOptions::default()
    }
}

impl Job {
    pub async fn start(world: Arc<World>, scenario: Scenario) -> Job {
        *world.program.lock().unwrap() = scenario.level.unwrap_or(FeatureLevel::NEWEST);
        // Most of a run's time goes to Raft, which other scenarios test.
        let nodes = if world.seed.is_multiple_of(4) || scenario.needs_three_nodes { 3 } else { 1 };
        world.start_cluster(nodes, world.random.between(1, 3) as usize).await;
        let observer = Machine::boot(&world, "observer", random_options(&world, &scenario)).await;
        let mut directories = Vec::new();
        for number in 0..4 {
            let node = NewNode::Directory { slot: InodeId::ROOT.slot() };
            directories.push(create(&observer, InodeId::ROOT, &format!("top-{number}"), node).await.unwrap());
        }
        let group = scenario.has_group.then(Arc::default);
        let mut machines = Vec::new();
        for name in ["a", "b", "c"] {
            let has_staging = world.random.below(4) < if scenario.mostly_stages { 3 } else { 1 };
            let options = MachineOptions { has_staging, group: group.clone(), ..random_options(&world, &scenario) };
            machines.push(Machine::boot(&world, name, options).await);
        }
        Job { world, scenario, machines, observer, directories, last_number: Cell::new(0), has_ended: Cell::new(false) }
    }

    /// A number that no other call returns.
    pub fn unique(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    /// Creates an empty file that all machines can open.
    pub async fn shared_file(&self) -> InodeId {
        let parent = *self.world.random.pick(&self.directories);
        let file = name(&format!("shared-{}", self.unique()));
        let create = Create { parent, name: file, node: NewNode::File, mode: 0o644, umask: 0, uid: 0, gid: 0 };
        // Not by the observer, whose delegation would hide the file.
        self.machines[0].client().meta().create(create).await.unwrap().inode
    }

    /// Creates a directory, which most machines get as a delegation.
    pub async fn new_directory(&self, machine: &Machine, parent: InodeId) -> Result<InodeId, FsError> {
        create(machine, parent, &format!("run-{}", self.unique()), NewNode::Directory { slot: parent.slot() }).await
    }

    /// Runs a program again and again, whatever its result.
    pub async fn repeat<F: Future<Output = Result<(), FsError>>>(&self, program: impl Fn() -> F) {
        while !self.has_ended.get() {
            program().await.ok();
            self.pause().await;
        }
    }

    /// Sometimes lasts until write-back begins.
    pub async fn pause(&self) {
        let random = &self.world.random;
        sleep(Duration::from_millis(random.below(if random.one_in(3) { 9000 } else { 1500 }))).await;
    }

    /// Fails the run if data is lost that only an outage has held up.
    pub async fn sync(&self, file: &SimFile<'_>) -> Result<(), FsError> {
        let result = file.sync().await;
        assert!(result.is_ok() || self.scenario.may_lose, "an outage has lost data of {:?}: {result:?}", file.inode);
        result
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    pub fn end(&self) {
        self.has_ended.set(true);
    }

    pub async fn unmount(&self) {
        if self.scenario.stays_mounted {
            return;
        }
        for machine in &self.machines {
            // It reports the losses that the programs have ignored.
            machine.client().close().await.ok();
        }
    }

    /// Removes all files, and waits for an empty store.
    pub async fn check_nothing_leaks(&self) {
        let client = self.observer.client();
        for number in 0..self.directories.len() {
            client.meta().remove_tree(InodeId::ROOT, &name(&format!("top-{number}"))).await.unwrap();
        }
        client.meta().close().await;
        // The session of a machine that has rebooted may take minutes to end in all shards.
        for pause_seconds in [2, 10, 40, 100, 300] {
            sleep(Duration::from_secs(pause_seconds)).await;
            client.meta().forget_silent_clients().await.unwrap();
            client.meta().collect(TIMEOUT).await.unwrap();
            if self.world.store.list().count().await == 0 {
                break;
            }
        }
        let left: Vec<_> = self.world.store.list().map(|listed| listed.unwrap().0).collect().await;
        assert!(left.is_empty(), "segments have leaked: {left:?}");
        let replicas = self.world.nodes().len();
        final_checks::wait_for_unfinished_work(&self.world, replicas).await;
        final_checks::check_shards(&self.world, replicas).await;
    }
}

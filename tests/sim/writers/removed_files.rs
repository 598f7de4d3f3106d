//! Another machine removes the open files of one that is cut off, while the leaders change.
//!
//! Oracle: the files work when the machine returns, and are freed once nobody can have them open.

use std::time::Duration;

use pando_client::OpenMode;
use pando_types::command::{Create, NewNode, Rename, RenameMode};
use pando_types::project::{Limit, ProjectChange, Quota};
use pando_types::{Errno, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE};
use super::job::{Job, name};
use super::link::LinkState;
use super::machine::{Machine, MachineOptions};
use crate::faults::{repair_all, reshape};
use crate::projects;
use crate::world::TIMEOUT;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const DATA_BYTES: usize = 600_000;
/// The time between the open and the cut. Only the leader knows of a file after a short use.
const SHORT_USE: Duration = Duration::from_secs(5);
const LONG_USE: Duration = Duration::from_secs(180);
const BEYOND_A_SESSION: Duration = Duration::from_secs(100);
const BEYOND_A_SCAN: Duration = Duration::from_secs(70);
/// Below the time for which a shard keeps all files for a client whose polls it does not know.
const SHORT_CUT: Duration = Duration::from_secs(300);
const LONG_CUT: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leaders {
    Stay,
    RestartAfterTheExpiry,
    RestartBeforeTheExpiry,
    SplitOrMerge,
}

pub async fn run(job: &Job) {
    let early_changes = [Leaders::RestartBeforeTheExpiry, Leaders::SplitOrMerge];
    machine_returns(job, *job.world.random.pick(&early_changes), LONG_USE, LONG_CUT).await;
    machine_returns(job, *job.world.random.pick(&early_changes), SHORT_USE, SHORT_CUT).await;
    let late_changes = [Leaders::Stay, Leaders::RestartAfterTheExpiry];
    machine_returns(job, *job.world.random.pick(&late_changes), SHORT_USE, LONG_CUT).await;
    file_is_written_just_before_the_cut(job).await;
    worker_crashes_as_the_cut_ends(job).await;
    quota_is_full(job).await;
    grace_period_has_ended(job).await;
    outer_quota_is_full_too(job).await;
    move_within_a_full_quota(job).await;
    machine_is_lost(job).await;
    machine_is_lost_with_the_leaders(job).await;
    client_that_gives_up_is_lost_with_the_leaders(job).await;
    only_other_client_removes_a_small_file(job).await;
}

/// A file with a name that the observer can remove.
struct NamedFile {
    parent: InodeId,
    name: String,
    inode: InodeId,
}

impl NamedFile {
    /// It bypasses the delegations, so that all machines know the file.
    async fn create(job: &Job, parent: InodeId) -> NamedFile {
        NamedFile::create_node(job, parent, NewNode::File).await
    }

    async fn create_node(job: &Job, parent: InodeId, node: NewNode) -> NamedFile {
        let text = format!("file-{}", job.unique());
        let create = Create { parent, name: name(&text), node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
        let inode = job.machines[1].client().meta().create(create).await.unwrap().inode;
        NamedFile { parent, name: text, inode }
    }

    async fn open_and_fill<'a>(&self, machine: &'a Machine) -> SimFile<'a> {
        let file = SimFile::open(machine, self.inode, UNSTAGED).await.unwrap();
        file.write(0, &vec![7; DATA_BYTES]).await.unwrap();
        file.sync().await.unwrap();
        file
    }

    async fn remove(&self, job: &Job) {
        job.observer.client().lookup(self.parent, &name(&self.name)).await.unwrap();
        job.observer.client().unlink(self.parent, &name(&self.name)).await.unwrap();
    }

    async fn move_to(&self, job: &Job, new_parent: InodeId) -> Result<(), Errno> {
        let name = name(&self.name);
        let mode = RenameMode::NoReplace;
        let rename = Rename { parent: self.parent, name: name.clone(), new_parent, new_name: name, mode, unheld: None };
        job.observer.client().meta().rename(rename).await.map(drop).map_err(|error| error.errno)
    }

    async fn is_freed(&self, job: &Job) -> bool {
        let found = job.observer.client().meta().getattr(self.inode).await;
        found.inspect_err(|error| assert_eq!(error.errno, Errno::ENOENT)).is_err()
    }
}

async fn restart_servers(job: &Job) {
    for node in job.world.nodes() {
        job.world.crash(node);
    }
    repair_all(&job.world).await;
}

async fn collect(job: &Job) {
    job.observer.client().meta().collect(TIMEOUT).await.unwrap();
}

/// The first file is removed before the cut, the second in it, and the third after the session.
/// The fourth is also open on a machine that closes it only after the cut.
async fn machine_returns(job: &Job, leaders: Leaders, used: Duration, cut: Duration) {
    let machine = &job.machines[0];
    let mut files = Vec::new();
    let mut descriptors = Vec::new();
    for parent in &job.directories {
        let file = NamedFile::create(job, *parent).await;
        descriptors.push(file.open_and_fill(machine).await);
        files.push(file);
    }
    let bystander = SimFile::open(&job.machines[2], files[3].inode, UNSTAGED).await.unwrap();
    files[0].remove(job).await;
    files[3].remove(job).await;
    sleep(used).await;

    machine.link.set(LinkState::Down);
    sleep(Duration::from_millis(job.world.random.below(25_000))).await;
    match leaders {
        Leaders::RestartBeforeTheExpiry => restart_servers(job).await,
        Leaders::SplitOrMerge => reshape(&job.world).await,
        Leaders::Stay | Leaders::RestartAfterTheExpiry => {}
    }
    files[1].remove(job).await;
    sleep(BEYOND_A_SESSION).await;
    if leaders == Leaders::RestartAfterTheExpiry {
        restart_servers(job).await;
    }
    files[2].remove(job).await;
    sleep(cut).await;
    // Only the background collection spares the files that no leader has logged.
    if cut == LONG_CUT {
        collect(job).await;
    }
    machine.link.set(LinkState::Up);

    sleep(BEYOND_A_SCAN).await;
    bystander.close().await.unwrap();
    sleep(BEYOND_A_SCAN).await;
    for (file, descriptor) in files.iter().zip(descriptors) {
        assert!(!file.is_freed(job).await, "{leaders:?}: the open {} is gone", file.name);
        assert!(descriptor.read(0, DATA_BYTES).await.unwrap() == vec![7; DATA_BYTES]);
        descriptor.write(0, b"still there").await.unwrap();
        descriptor.close().await.unwrap();
    }
    sleep(BEYOND_A_SCAN).await;
    for file in files {
        assert!(file.is_freed(job).await, "{leaders:?}: the closed {} stays", file.name);
    }
}

/// No poll has listed the file yet.
async fn file_is_written_just_before_the_cut(job: &Job) {
    let machine = &job.machines[0];
    let file = NamedFile::create(job, job.directories[0]).await;
    sleep(Duration::from_secs(5)).await;
    let descriptor = SimFile::open(machine, file.inode, UNSTAGED).await.unwrap();
    descriptor.write(0, b"unsaved").await.unwrap();
    machine.link.set(LinkState::Down);
    file.remove(job).await;
    sleep(SHORT_CUT).await;
    machine.link.set(LinkState::Up);
    descriptor.close().await.unwrap();
}

/// The successor must tell the shard that the old session needs its files no longer.
async fn worker_crashes_as_the_cut_ends(job: &Job) {
    let machine = &job.machines[0];
    let file = NamedFile::create(job, *job.world.random.pick(&job.directories)).await;
    let descriptor = file.open_and_fill(machine).await;
    file.remove(job).await;
    sleep(SHORT_USE).await;
    machine.link.set(LinkState::Down);
    sleep(BEYOND_A_SESSION).await;
    machine.link.set(LinkState::Up);
    sleep(Duration::from_millis(job.world.random.below(2) * job.world.random.below(3000))).await;
    machine.crash(Duration::ZERO).await;
    sleep(BEYOND_A_SCAN).await;
    assert!(descriptor.read(0, DATA_BYTES).await.unwrap() == vec![7; DATA_BYTES]);
    assert!(!file.is_freed(job).await);
    descriptor.close().await.unwrap();
    sleep(BEYOND_A_SCAN).await;
    assert!(file.is_freed(job).await, "the file of the old session stays");
}

async fn set_quota(job: &Job, directory: InodeId, bytes: usize) {
    let bytes = Limit { hard: Some(bytes as u64), ..Limit::default() };
    projects::change(&job.world, directory, ProjectChange::Quota(Quota { bytes, ..Quota::default() })).await;
    sleep(SHORT_USE).await;
}

async fn directory_with_quota(job: &Job, parent: InodeId, bytes: usize) -> InodeId {
    let directory = job.new_directory(&job.observer, parent).await.unwrap();
    job.observer.client().sync_directory(directory).await.unwrap();
    set_quota(job, directory, bytes).await;
    directory
}

async fn save_and_remove(job: &Job, parent: InodeId, bytes: usize) -> Result<(), Errno> {
    let file = NamedFile::create(job, parent).await;
    let descriptor = SimFile::open(&job.observer, file.inode, UNSTAGED).await.unwrap();
    let written = descriptor.write(0, &vec![7; bytes]).await;
    let saved = written.and(descriptor.close().await);
    file.remove(job).await;
    saved.map_err(|error| error.errno)
}

/// The kept file goes only for a write that fits with its space, and not without.
async fn quota_is_full(job: &Job) {
    const LIMIT_BYTES: usize = 2 * DATA_BYTES + 1000;
    let parent = directory_with_quota(job, job.directories[1], LIMIT_BYTES).await;
    let neighbour = NamedFile::create(job, parent).await;
    let bystander = neighbour.open_and_fill(&job.machines[2]).await;
    let kept = lose_machine(job, parent, Some(Duration::MAX)).await;
    sleep(BEYOND_A_SESSION).await;
    let fails_and_spares = async |directory, bytes, case: &str| {
        assert_eq!(save_and_remove(job, directory, bytes).await, Err(Errno::EDQUOT), "{case}");
        assert!(!kept.is_freed(job).await, "a file is freed to no use: {case}");
    };
    set_quota(job, parent, DATA_BYTES / 2).await;
    fails_and_spares(parent, 100, "the quota is exceeded without it").await;
    set_quota(job, parent, LIMIT_BYTES).await;
    neighbour.remove(job).await;
    fails_and_spares(parent, 2 * DATA_BYTES, "a running machine has its neighbour open").await;
    bystander.close().await.unwrap();
    sleep(SHORT_USE).await;
    let inner = directory_with_quota(job, parent, 1000).await;
    fails_and_spares(inner, 2 * DATA_BYTES, "an inner quota is too small").await;
    fails_and_spares(parent, 3 * DATA_BYTES, "the write is larger than the quota").await;
    assert_eq!(save_and_remove(job, parent, 2 * DATA_BYTES).await, Ok(()));
    assert!(kept.is_freed(job).await);
}

/// The growth is above the soft limit also without the kept file, so it needs a new grace period.
async fn grace_period_has_ended(job: &Job) {
    let parent = directory_with_quota(job, job.directories[2], 10 * DATA_BYTES).await;
    let bytes = Limit { hard: Some(3 * DATA_BYTES as u64), soft: Some(DATA_BYTES as u64 / 2), excess: None };
    let quota = Quota { bytes, grace_seconds: 30, ..Quota::default() };
    let kept = lose_machine(job, parent, Some(Duration::MAX)).await;
    projects::change(&job.world, parent, ProjectChange::Quota(quota)).await;
    sleep(BEYOND_A_SESSION).await;
    assert_eq!(save_and_remove(job, parent, 4 * DATA_BYTES).await, Err(Errno::EDQUOT));
    assert!(!kept.is_freed(job).await, "a file is freed for a write above the hard limit");

    let growth = *job.world.random.pick(&GROWTHS);
    assert_eq!(grow(job, parent, growth).await, Ok(()), "{growth:?}");
    assert!(kept.is_freed(job).await);
}

/// The kept file fills the inner quota, and a file with a name the outer one.
async fn outer_quota_is_full_too(job: &Job) {
    let outer = directory_with_quota(job, job.directories[3], 10 * DATA_BYTES).await;
    let inner = directory_with_quota(job, outer, DATA_BYTES + 1000).await;
    let kept = lose_machine(job, inner, Some(Duration::MAX)).await;
    let live = NamedFile::create(job, outer).await;
    live.open_and_fill(&job.observer).await.close().await.unwrap();
    sleep(BEYOND_A_SESSION).await;
    set_quota(job, outer, DATA_BYTES + 1000).await;
    for growth in GROWTHS {
        assert_eq!(grow(job, inner, growth).await, Err(Errno::EDQUOT), "{growth:?}");
        assert!(!kept.is_freed(job).await, "a file is freed to no use: {growth:?}");
    }
    set_quota(job, outer, 2 * DATA_BYTES + 1000).await;
    let growth = *job.world.random.pick(&GROWTHS);
    assert_eq!(grow(job, inner, growth).await, Ok(()), "{growth:?}");
    assert!(kept.is_freed(job).await);
}

/// The outer quota pays for the moved file already, so it need not have room.
async fn move_within_a_full_quota(job: &Job) {
    let outer = directory_with_quota(job, job.directories[3], 10 * DATA_BYTES).await;
    let inner = directory_with_quota(job, outer, DATA_BYTES + 1000).await;
    let kept = lose_machine(job, inner, Some(Duration::MAX)).await;
    let moved = NamedFile::create(job, outer).await;
    moved.open_and_fill(&job.observer).await.close().await.unwrap();
    sleep(BEYOND_A_SESSION).await;
    set_quota(job, outer, DATA_BYTES + 1000).await;
    assert_eq!(moved.move_to(job, inner).await, Ok(()));
    assert!(kept.is_freed(job).await);
}

/// Each of these asks a quota in its own way.
#[derive(Debug, Clone, Copy)]
enum Growth {
    Write,
    MoveFile,
    MoveTree,
}

const GROWTHS: [Growth; 3] = [Growth::Write, Growth::MoveFile, Growth::MoveTree];

/// Brings `DATA_BYTES` into a directory.
async fn grow(job: &Job, parent: InodeId, growth: Growth) -> Result<(), Errno> {
    let source = job.directories[0];
    let tree = NamedFile::create_node(job, source, NewNode::Directory { slot: source.slot() }).await;
    let file = NamedFile::create(job, tree.inode).await;
    file.open_and_fill(&job.observer).await.close().await.unwrap();
    match growth {
        Growth::Write => save_and_remove(job, parent, DATA_BYTES).await,
        Growth::MoveFile => file.move_to(job, parent).await,
        Growth::MoveTree => tree.move_to(job, parent).await,
    }
}

/// A shard with one client deletes such a file together with its name.
async fn only_other_client_removes_a_small_file(job: &Job) {
    let machine = &job.machines[0];
    let file = NamedFile::create(job, job.directories[0]).await;
    job.observer.client().lookup(file.parent, &name(&file.name)).await.unwrap();
    for other in &job.machines[1..] {
        other.client().close().await.unwrap();
    }
    job.observer.client().meta().forget_silent_clients().await.unwrap();
    let descriptor = SimFile::open(machine, file.inode, UNSTAGED).await.unwrap();
    sleep(SHORT_USE).await;
    machine.link.set(LinkState::Down);
    sleep(BEYOND_A_SESSION).await;
    file.remove(job).await;
    sleep(BEYOND_A_SCAN).await;
    assert!(!file.is_freed(job).await);
    machine.link.set(LinkState::Up);
    descriptor.write(0, b"still there").await.unwrap();
    descriptor.close().await.unwrap();
}

/// Opens a file on a new machine that never returns, and removes the file.
async fn lose_machine(job: &Job, parent: InodeId, outage_timeout: Option<Duration>) -> NamedFile {
    let options = MachineOptions { outage_timeout, ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, &format!("lost-{}", job.unique()), options).await;
    let file = NamedFile::create(job, parent).await;
    file.open_and_fill(&machine).await;
    file.remove(job).await;
    sleep(SHORT_USE).await;
    machine.link.set(LinkState::Down);
    machine.set_frozen(true);
    file
}

async fn machine_is_lost(job: &Job) {
    let open = lose_machine(job, job.directories[0], Some(Duration::MAX)).await;
    sleep(BEYOND_A_SESSION).await;
    let neighbour = NamedFile::create(job, open.parent).await;
    neighbour.open_and_fill(&job.observer).await.close().await.unwrap();
    neighbour.remove(job).await;
    sleep(BEYOND_A_SCAN).await;
    assert!(neighbour.is_freed(job).await, "a file is kept for a machine that cannot know it");
    assert!(!open.is_freed(job).await);
    job.observer.client().meta().forget_silent_clients().await.unwrap();
    collect(job).await;
    assert!(open.is_freed(job).await);
}

async fn machine_is_lost_with_the_leaders(job: &Job) {
    let open = lose_machine(job, job.directories[0], Some(Duration::MAX)).await;
    restart_servers(job).await;
    sleep(BEYOND_A_SESSION).await;
    for is_requested in [true, false] {
        let other = NamedFile::create(job, open.parent).await;
        other.remove(job).await;
        sleep(BEYOND_A_SCAN).await;
        if is_requested {
            collect(job).await;
        } else {
            sleep(LONG_CUT - SHORT_CUT).await;
        }
        assert!(other.is_freed(job).await, "one lost machine stops the collection for too long");
        assert!(!open.is_freed(job).await, "the machine has reported this file open");
    }
}

async fn client_that_gives_up_is_lost_with_the_leaders(job: &Job) {
    let open = lose_machine(job, job.directories[0], None).await;
    restart_servers(job).await;
    sleep(BEYOND_A_SESSION).await;
    assert!(open.is_freed(job).await);
}

//! A program loses the lock on one file, which protects the other files of its directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pando_client::{Client, HandleId, LockHolder, OpenMode};
use pando_types::command::{AttrChange, Create, NewNode, RenameMode};
use pando_types::file_lock::Lock;
use pando_types::{Errno, FsError, InodeId, ShardId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use super::machine::Machine;

const BEYOND_A_SESSION: Duration = Duration::from_secs(45);
const PUNCH_HOLE: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

#[derive(Debug, Clone, Copy)]
enum Change {
    Write,
    Truncate,
    Empty,
    Punch,
    Chmod,
    Create,
    Rename,
    Unlink,
    Store,
}

const CHANGES: [Change; 8] = [
    Change::Write,
    Change::Truncate,
    Change::Empty,
    Change::Punch,
    Change::Chmod,
    Change::Create,
    Change::Rename,
    Change::Unlink,
];

pub async fn run(job: &Job) {
    for change in CHANGES {
        for is_lost in [true, false] {
            change_waits_through_a_cut(job, change, is_lost).await;
        }
        abandoned_change_has_no_effect_after_a_cut(job, change).await;
    }
    for is_lost in [true, false] {
        change_waits_through_a_cut(job, Change::Store, is_lost).await;
    }
    changes_fail_until_the_unlock(job).await;
    other_programs_write_the_locked_file(job).await;
    job.world.split(ShardId(0)).await;
    job.world.wait_until_stable(job.world.nodes().len()).await;
    for is_contended in [false, true] {
        only_the_shard_of_the_lock_is_cut_off(job, is_contended).await;
    }
}

struct Program {
    locked: Option<InodeId>,
}

impl LockHolder for Program {
    fn may_hold(&self, file: InodeId, _: &Lock) -> bool {
        self.locked == Some(file)
    }

    fn has_closed(&self, _: InodeId, _: &Lock) -> bool {
        false
    }
}

/// The locked file and the data file, as the first machine has them open.
struct LockedDirectory<'a> {
    parent: InodeId,
    lock: SimFile<'a>,
    data: SimFile<'a>,
}

impl LockedDirectory<'_> {
    async fn open(job: &Job) -> LockedDirectory<'_> {
        // These lookups recall the observer's delegations.
        let top = job.machines[0].client().lookup(InodeId::ROOT, &name("top-0")).await.unwrap().inode;
        let directory = format!("run-{}", job.unique());
        let parent = create(&job.observer, top, &directory, NewNode::Directory { slot: top.slot() }).await.unwrap();
        job.machines[0].client().lookup(top, &name(&directory)).await.unwrap();
        let mut files = Vec::new();
        for file in ["lock", "data"] {
            let inode = create(&job.observer, parent, file, NewNode::File).await.unwrap();
            job.machines[0].client().lookup(parent, &name(file)).await.unwrap();
            files.push(SimFile::open(&job.machines[0], inode, WRITE).await.unwrap());
        }
        let Ok([lock, data]) = <[SimFile; 2]>::try_from(files) else { unreachable!() };
        let directory = LockedDirectory { parent, lock, data };
        directory.write_under_the_lock(&job.machines[1], b"first").await;
        assert!(directory.lock.try_lock().await.unwrap());
        directory
    }

    async fn write_under_the_lock(&self, machine: &Machine, content: &[u8]) {
        let lock = SimFile::open(machine, self.lock.inode, WRITE).await.unwrap();
        lock.lock(true).await.unwrap();
        let data = SimFile::open(machine, self.data.inode, OpenMode { staged: false, ..WRITE }).await.unwrap();
        data.write(0, content).await.unwrap();
        data.close().await.unwrap();
        lock.unlock().await;
        lock.close().await.unwrap();
    }

    /// Makes a change on the first machine, as the lock's holder or as another program.
    async fn change(&self, job: &Job, change: Change, is_holder: bool) -> Result<(), Errno> {
        let parent = self.parent;
        let data = self.data.inode;
        let handle = self.data.handle();
        let program = Arc::new(Program { locked: is_holder.then_some(self.lock.inode) });
        let changed =
            job.machines[0].call(|client| make_change(client.as_lock_holder(program), change, parent, data, handle));
        changed.await.map_err(|error| error.errno)
    }

    async fn assert_unchanged(&self, job: &Job, content: &[u8]) {
        self.data.sync().await.unwrap();
        let client = job.observer.client();
        assert_eq!(client.lookup(self.parent, &name("data")).await.unwrap().mode, 0o755);
        assert_eq!(client.lookup(self.parent, &name("new")).await.unwrap_err().errno, Errno::ENOENT);
        assert_eq!(read_file(&job.observer, self.data.inode).await.unwrap(), content);
    }
}

async fn make_change(
    client: Client,
    change: Change,
    parent: InodeId,
    data: InodeId,
    handle: HandleId,
) -> Result<(), FsError> {
    match change {
        Change::Write => match client.try_write(handle, 0, b"late", false) {
            Some(written) => written.map(drop),
            None => client.write(handle, 0, b"late", false).await.map(drop),
        },
        Change::Truncate => client.setattr(data, AttrChange::default(), Some(1), Some(handle)).await.map(drop),
        Change::Empty => {
            let opened = client.open(data, OpenMode { truncate: true, ..WRITE }).await?;
            client.release(opened.handle).await;
            Ok(())
        }
        Change::Punch => client.fallocate(handle, PUNCH_HOLE, 0, 2).await,
        Change::Chmod => {
            client.setattr(data, AttrChange { mode: Some(0), ..AttrChange::default() }, None, None).await.map(drop)
        }
        Change::Create => {
            let new = Create { parent, name: name("new"), node: NewNode::File, mode: 0, umask: 0, uid: 0, gid: 0 };
            client.create(new).await.map(drop)
        }
        Change::Rename => {
            client.rename(parent, &name("data"), parent, &name("new"), RenameMode::Replace).await.map(drop)
        }
        Change::Store => client.write_pages(handle, 0, b"first!!").await.map(drop),
        Change::Unlink => client.unlink(parent, &name("data")).await.map(drop),
    }
}

/// The call begins while the lock is still held.
async fn change_waits_through_a_cut(job: &Job, change: Change, is_lost: bool) {
    let directory = LockedDirectory::open(job).await;
    if matches!(change, Change::Store) {
        directory.data.read_pages(0, 4096).await.unwrap();
    }
    let link = &job.machines[0].link;
    link.set(LinkState::Down);
    let others = async {
        sleep(BEYOND_A_SESSION).await;
        if is_lost {
            directory.write_under_the_lock(&job.machines[1], b"second").await;
        }
        link.set(LinkState::Up);
    };
    let (changed, ()) = futures::join!(directory.change(job, change, true), others);
    if is_lost {
        assert_eq!(changed, Err(Errno::EIO), "{change:?}");
        directory.assert_unchanged(job, b"second").await;
    } else {
        assert_eq!(changed, Ok(()), "{change:?}");
    }
    directory.lock.unlock().await;
    directory.data.close().await.unwrap();
}

/// The program is killed while its call waits, and so no longer counts as a holder.
async fn abandoned_change_has_no_effect_after_a_cut(job: &Job, change: Change) {
    let directory = LockedDirectory::open(job).await;
    let parent = directory.parent;
    let data = directory.data.inode;
    let handle = directory.data.handle();
    let machine = &job.machines[0];
    let is_killed = Arc::new(AtomicBool::new(false));
    let is_given_up = Arc::new({
        let is_killed = is_killed.clone();
        move || is_killed.load(Ordering::Relaxed)
    });
    machine.link.set(LinkState::Down);
    let others = async {
        sleep(Duration::from_secs(1)).await;
        is_killed.store(true, Ordering::Relaxed);
        sleep(BEYOND_A_SESSION).await;
        directory.write_under_the_lock(&job.machines[1], b"second").await;
        machine.link.set(LinkState::Up);
    };
    let call = machine.call(|client| make_change(client.until(is_given_up), change, parent, data, handle));
    let (changed, ()) = futures::join!(call, others);

    assert_eq!(changed.map_err(|error| error.errno), Err(Errno::EINTR), "{change:?}");
    directory.assert_unchanged(job, b"second").await;
    directory.lock.unlock().await;
    directory.data.close().await.unwrap();
}

/// Successors refuse them too, and other programs go on.
async fn changes_fail_until_the_unlock(job: &Job) {
    let machine = &job.machines[0];
    let directory = LockedDirectory::open(job).await;
    machine.set_frozen(true);
    sleep(BEYOND_A_SESSION).await;
    directory.write_under_the_lock(&job.machines[1], b"second").await;
    machine.crash(Duration::ZERO).await;
    for _ in 0..2 {
        for change in CHANGES {
            assert_eq!(directory.change(job, change, true).await, Err(Errno::EIO), "{change:?}");
        }
        machine.replace().await;
    }
    directory.assert_unchanged(job, b"second").await;
    directory.change(job, Change::Write, false).await.unwrap();
    assert_eq!(directory.change(job, Change::Write, true).await, Err(Errno::EIO));
    directory.lock.unlock().await;
    directory.change(job, Change::Unlink, true).await.unwrap();
}

/// A new descriptor works at once, and an old one after a new lock, also for a successor.
async fn other_programs_write_the_locked_file(job: &Job) {
    let machine = &job.machines[0];
    let directory = LockedDirectory::open(job).await;
    let parent = directory.parent;
    let locked = directory.lock.inode;
    let waiter = SimFile::open(machine, locked, WRITE).await.unwrap();
    machine.set_frozen(true);
    sleep(BEYOND_A_SESSION).await;
    directory.write_under_the_lock(&job.machines[1], b"second").await;
    machine.set_frozen(false);
    sleep(BEYOND_A_SESSION).await;
    let late = SimFile::open(machine, locked, WRITE).await.unwrap();
    let change = async |change, file: &SimFile<'_>, is_holder: bool| {
        let program = Arc::new(Program { locked: is_holder.then_some(locked) });
        let handle = file.handle();
        machine.call(|client| make_change(client.as_lock_holder(program), change, parent, locked, handle)).await.is_ok()
    };

    for kind in [Change::Write, Change::Truncate, Change::Empty, Change::Punch] {
        assert!(!change(kind, &late, true).await, "{kind:?}");
        assert!(change(kind, &late, false).await, "{kind:?}");
    }
    assert!(!change(Change::Write, &waiter, false).await);
    assert!(waiter.try_lock().await.unwrap());
    machine.client().note_first_lock(waiter.handle());
    machine.crash(Duration::ZERO).await;
    assert!(change(Change::Write, &waiter, false).await);
    waiter.sync().await.unwrap();
    assert_eq!(read_file(&job.observer, locked).await.unwrap(), b"late");
    waiter.unlock().await;
    directory.lock.unlock().await;
}

/// The session lasts in the shard of the data, so only the silence warns of the loss.
async fn only_the_shard_of_the_lock_is_cut_off(job: &Job, is_contended: bool) {
    let machine = &job.machines[0];
    let meta = machine.client().meta().clone();
    let mut directory = LockedDirectory::open(job).await;
    directory.lock.unlock().await;
    while meta.shard(directory.lock.inode) == meta.shard(directory.parent) {
        directory.lock = SimFile::open(machine, job.shared_file().await, WRITE).await.unwrap();
    }
    assert!(directory.lock.try_lock().await.unwrap());
    if is_contended {
        let other = SimFile::open(&job.machines[2], directory.lock.inode, WRITE).await.unwrap();
        assert!(!other.try_lock().await.unwrap());
    }
    machine.link.set(LinkState::LosesPollsOf(meta.shard(directory.lock.inode)));
    sleep(2 * BEYOND_A_SESSION).await;
    directory.write_under_the_lock(&job.machines[1], b"second").await;
    let repair = async {
        sleep(BEYOND_A_SESSION).await;
        machine.link.set(LinkState::Up);
    };
    let (changed, ()) = futures::join!(directory.change(job, Change::Unlink, true), repair);
    assert_eq!(changed, Err(Errno::EIO));
    directory.assert_unchanged(job, b"second").await;
    directory.lock.unlock().await;
}

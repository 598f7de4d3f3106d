//! Orders of events that random faults rarely produce.

use std::time::Duration;

use pando_client::OpenMode;
use pando_segments::{Fault, StoreOperation};
use pando_types::file_lock::{Flavour, Lock, Owner};
use pando_types::limits::SESSION_WINDOW_OPS;
use pando_types::{InodeId, SessionId, ShardId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, name};
use super::link::LinkState;

const APPEND: OpenMode = OpenMode { append: true, ..WRITE };
/// Write-back has sent a commit by then.
const WRITE_BACK: Duration = Duration::from_secs(8);
const BEYOND_A_SESSION: Duration = Duration::from_secs(45);

pub async fn run_all(job: &Job) {
    for link in [LinkState::LosesAnswers, LinkState::DelaysChanges] {
        for writes_again in [false, true] {
            crash_during_a_commit(job, link, writes_again).await;
        }
    }
    crash_after_truncating_an_unanswered_commit(job).await;
    crash_loop_reports_a_write_behind_a_commit(job).await;
    for is_contended in [false, true] {
        unlock_without_the_store(job, is_contended).await;
        lock_outlasts_its_session(job, is_contended).await;
    }
    for is_replaced in [false, true] {
        lock_is_lost(job, is_replaced).await;
        lock_of_a_parent_process_is_lost(job, is_replaced).await;
    }
    read_lock_is_lost(job).await;
    lock_outlasts_a_late_successor(job).await;
    close_without_the_store(job).await;
    window_passes_an_unanswered_commit(job).await;
    late_open_brings_a_recalled_lease(job).await;
}

/// Another handle's lease is granted and recalled while the answer to an open is on its way.
async fn late_open_brings_a_recalled_lease(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let first = SimFile::open(machine, inode, WRITE).await.unwrap();
    // After this, the first machine has neither a lease nor the content.
    let other = SimFile::open(&job.machines[1], inode, WRITE).await.unwrap();
    other.write(0, b"0").await.unwrap();
    other.sync().await.unwrap();
    machine.link.set(LinkState::DelaysOpens);
    let overtake = async {
        sleep(Duration::from_millis(300)).await;
        first.write(0, b"1").await.unwrap();
        assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"1");
        machine.link.set(LinkState::Up);
    };
    let (second, ()) = futures::join!(SimFile::open(machine, inode, OpenMode { read: false, ..WRITE }), overtake);
    first.write(0, b"2").await.unwrap();
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"2", "a write has used a recalled lease");
    for file in [first, second.unwrap(), other] {
        file.close().await.unwrap();
    }
}

/// The successor has the writes, and saves each of them once.
async fn crash_during_a_commit(job: &Job, link: LinkState, writes_again: bool) {
    let machine = &job.machines[0];
    let file = SimFile::open(machine, job.shared_file().await, APPEND).await.unwrap();
    file.write(0, b"1").await.unwrap();
    machine.link.set(link);
    sleep(WRITE_BACK).await;
    if writes_again {
        file.write(0, b"2").await.unwrap();
    }
    machine.link.set(LinkState::Up);
    machine.crash(Duration::ZERO).await;
    file.sync().await.unwrap();
    sleep(2 * WRITE_BACK).await;
    let content = read_file(&job.observer, file.inode).await.unwrap();
    let expected = if writes_again { "12" } else { "1" };
    assert_eq!(content, expected.as_bytes(), "{link:?}");
}

/// The file was empty before the commit, and is empty again for its program.
async fn crash_after_truncating_an_unanswered_commit(job: &Job) {
    let machine = &job.machines[0];
    let file = SimFile::open(machine, job.shared_file().await, WRITE).await.unwrap();
    file.write(0, b"gone").await.unwrap();
    machine.link.set(LinkState::LosesRepliesFor(file.inode));
    sleep(WRITE_BACK).await;
    file.truncate(0).await.unwrap();
    machine.link.set(LinkState::Up);
    machine.crash(Duration::ZERO).await;
    file.sync().await.unwrap();
    assert!(read_file(&job.observer, file.inode).await.unwrap().is_empty(), "the truncation is lost");
}

/// The next holder gets the lock only together with the data.
async fn unlock_without_the_store(job: &Job, is_contended: bool) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let first = SimFile::open(machine, inode, OpenMode { staged: false, ..WRITE }).await.unwrap();
    let second = SimFile::open(&job.machines[1], inode, WRITE).await.unwrap();
    assert!(first.try_lock().await.unwrap());
    if is_contended {
        assert!(!second.try_lock().await.unwrap());
    }
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    first.write(0, &vec![1; 1_000_000]).await.unwrap();
    first.unlock().await;
    for _ in 0..10 {
        assert!(!second.try_lock().await.unwrap(), "a lock is passed on before its data");
        sleep(Duration::from_secs(3)).await;
    }
    machine.store_faults.clear();
    machine.replace().await;
    sleep(2 * WRITE_BACK).await;
    assert!(second.try_lock().await.unwrap());
    assert_eq!(second.size().await.unwrap(), 1_000_000);
}

/// The old descriptor fails for good, and a new one works.
async fn lock_is_lost(job: &Job, is_replaced: bool) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let old = SimFile::open(machine, inode, WRITE).await.unwrap();
    assert!(old.try_lock().await.unwrap());
    old.write(0, b"old").await.unwrap();
    if is_replaced {
        machine.replace().await;
    }
    lose_lock(job, inode).await;
    assert!(old.sync().await.is_err(), "a write has outlived its lock");
    let new = SimFile::open(machine, inode, WRITE).await.unwrap();
    assert!(new.try_lock().await.unwrap());
    new.write(0, b"new").await.unwrap();
    old.write(0, b"old").await.unwrap_err();
    old.truncate(0).await.unwrap_err();
    new.sync().await.unwrap();
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"new");
}

/// The first machine is frozen, and another has the lock for a while.
async fn lose_lock(job: &Job, inode: InodeId) {
    job.machines[0].set_frozen(true);
    sleep(BEYOND_A_SESSION).await;
    let other = SimFile::open(&job.machines[1], inode, WRITE).await.unwrap();
    assert!(other.try_lock().await.unwrap());
    other.unlock().await;
    other.close().await.unwrap();
    job.machines[0].set_frozen(false);
}

/// Nobody else has wanted it, so its program notices nothing.
async fn lock_outlasts_its_session(job: &Job, is_contended: bool) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let file = SimFile::open(machine, inode, WRITE).await.unwrap();
    let other = SimFile::open(&job.machines[1], inode, WRITE).await.unwrap();
    assert!(file.try_lock().await.unwrap());
    if is_contended {
        assert!(!other.try_lock().await.unwrap());
    }
    file.write(0, b"kept").await.unwrap();
    machine.set_frozen(true);
    sleep(BEYOND_A_SESSION).await;
    machine.set_frozen(false);
    file.sync().await.unwrap();
    assert!(!other.try_lock().await.unwrap());
    file.unlock().await;
    assert!(other.try_lock().await.unwrap());
    assert_eq!(other.read(0, 10).await.unwrap(), "kept");
}

async fn lock_outlasts_a_late_successor(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let file = SimFile::open(machine, inode, WRITE).await.unwrap();
    assert!(file.try_lock().await.unwrap());
    file.write(0, b"kept").await.unwrap();
    machine.crash(BEYOND_A_SESSION).await;
    let other = SimFile::open(&job.machines[1], inode, WRITE).await.unwrap();
    assert!(!other.try_lock().await.unwrap());
    file.sync().await.unwrap();
    file.unlock().await;
    assert!(other.try_lock().await.unwrap());
    assert_eq!(other.read(0, 10).await.unwrap(), "kept");
}

async fn crash_loop_reports_a_write_behind_a_commit(job: &Job) {
    let machine = &job.machines[0];
    let file = SimFile::open(machine, job.shared_file().await, APPEND).await.unwrap();
    file.write(0, b"1").await.unwrap();
    machine.link.set(LinkState::LosesAnswers);
    sleep(WRITE_BACK).await;
    file.write(0, &vec![2; 100_000]).await.unwrap();
    machine.link.set(LinkState::Up);
    machine.crash_in_a_loop().await;
    file.sync().await.unwrap_err();
}

/// As in `flock FILE program`, where the program opens the file itself.
async fn lock_of_a_parent_process_is_lost(job: &Job, is_replaced: bool) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let parent = SimFile::open(machine, inode, WRITE).await.unwrap();
    assert!(parent.try_lock().await.unwrap());
    let early = SimFile::open(machine, inode, APPEND).await.unwrap();
    lose_lock(job, inode).await;
    sleep(WRITE_BACK).await;
    if is_replaced {
        machine.replace().await;
        machine.crash(Duration::ZERO).await;
    }
    let late = SimFile::open(machine, inode, WRITE).await.unwrap();
    early.write(0, b"x").await.unwrap_err();
    late.write(0, b"x").await.unwrap_err();
    assert!(SimFile::open(machine, inode, OpenMode { truncate: true, ..WRITE }).await.is_err());
    parent.unlock().await;
    late.write(0, b"x").await.unwrap();
    late.sync().await.unwrap();
}

/// That stops no other program's writes, but its owner cannot upgrade it.
async fn read_lock_is_lost(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let log = SimFile::open(machine, inode, APPEND).await.unwrap();
    let locks = machine.client().locks().clone();
    let owner = Owner { session: SessionId::LEADER, id: 0 };
    let read = Lock { owner, flavour: Flavour::Range, start: 0, end: 9, exclusive: false, pid: 1 };
    locks.take(inode, read).await.unwrap();
    log.write(0, b"line").await.unwrap();
    lose_lock(job, inode).await;
    log.sync().await.unwrap();
    locks.take(inode, Lock { exclusive: true, ..read }).await.unwrap_err();
    locks.release(inode, read).await.unwrap();
    locks.take(inode, Lock { exclusive: true, ..read }).await.unwrap();
}

/// The file gets another name only if it is whole.
async fn close_without_the_store(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let file = SimFile::open(machine, inode, OpenMode { staged: false, ..WRITE }).await.unwrap();
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    file.write(0, &vec![1; 1_000_000]).await.unwrap();
    file.close().await.unwrap_err();
    machine.store_faults.clear();
    let is_published = machine.client().link(inode, InodeId::ROOT, &name("published")).await.is_ok();
    assert_eq!(is_published, read_file(&job.observer, inode).await.unwrap().len() == 1_000_000);
}

/// Other shards go on, and the commit's reply is still there afterwards.
async fn window_passes_an_unanswered_commit(job: &Job) {
    let machine = &job.machines[0];
    let meta = machine.client().meta().clone();
    job.world.split(ShardId(0)).await;
    job.world.wait_until_stable(job.world.nodes().len()).await;
    let mut inode = job.shared_file().await;
    while meta.shard(inode) == ShardId(0) {
        inode = job.shared_file().await;
    }
    let file = SimFile::open(machine, inode, APPEND).await.unwrap();
    file.write(0, b"once").await.unwrap();
    machine.link.set(LinkState::LosesRepliesFor(inode));
    sleep(BEYOND_A_SESSION).await;
    for _ in 0..SESSION_WINDOW_OPS + 50 {
        meta.setattr(InodeId::ROOT, Default::default(), None).await.unwrap();
    }
    meta.setattr(inode, Default::default(), None).await.unwrap_err();
    machine.link.set(LinkState::Up);
    file.sync().await.unwrap();
    assert_eq!(file.read(0, 100).await.unwrap(), "once");
    assert_eq!(read_file(&job.observer, inode).await.unwrap(), b"once");
}

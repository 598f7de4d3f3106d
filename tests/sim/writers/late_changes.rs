//! A machine returns from a silence with changes that are older than those of another machine.
//!
//! Oracle: the other machine's bytes stay, and the late machine gets an error only if they conflict.

use std::time::Duration;

use pando_client::OpenMode;
use pando_types::InodeId;
use pando_types::command::NewNode;
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use super::machine::{Machine, MachineOptions};
use crate::faults::repair_all;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
/// Longer than a lease, and shorter than a session.
const SILENCE: Duration = Duration::from_secs(6);

async fn write_elsewhere(job: &Job, inode: InodeId, data: &[u8]) {
    let other = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    other.write(0, data).await.unwrap();
    other.sync().await.unwrap();
    other.close().await.unwrap();
}

/// The commit is part of a delivery, which arrives after its delegation was revoked.
pub async fn in_a_delegation(job: &Job) {
    let machine = Machine::boot(&job.world, "delegated", MachineOptions::default()).await;
    for size in [100, 40 << 10, 2 << 20] {
        for conflicts in [false, true] {
            let directory = job.new_directory(&machine, job.directories[0]).await.unwrap();
            let inode = create(&machine, directory, "late", NewNode::File).await.unwrap();
            let file = SimFile::open(&machine, inode, UNSTAGED).await.unwrap();
            file.write(0, b"first").await.unwrap();
            file.sync().await.unwrap();
            file.truncate(0).await.unwrap();
            file.write(0, &vec![1; size]).await.unwrap();
            machine.link.set(LinkState::Down);
            let meanwhile = async {
                sleep(SILENCE).await;
                job.machines[1].client().lookup(directory, &name("late")).await.unwrap();
                if conflicts {
                    write_elsewhere(job, inode, b"newer").await;
                }
                machine.link.set(LinkState::Up);
            };
            let (synced, ()) = futures::join!(file.sync(), meanwhile);
            file.close().await.ok();
            let expected = if conflicts { b"newer".to_vec() } else { vec![1; size] };
            assert!(read_file(&job.observer, inode).await.unwrap() == expected, "{size} bytes, {conflicts}");
            assert_eq!(synced.is_err(), conflicts);
            sleep(SILENCE).await;
        }
    }
}

/// The program has stored into the second byte of a page before its machine froze.
pub async fn in_a_mapping(job: &Job) {
    let machine = &job.machines[0];
    for (newer, expected) in [(&b"n"[..], b"no."), (b"no", b"no."), (b"new", b"new")] {
        for pause in [Duration::ZERO, 2 * SILENCE] {
            let inode = job.shared_file().await;
            write_elsewhere(job, inode, b"...").await;
            let mapper = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
            mapper.read_pages(0, 4096).await.unwrap();
            sleep(SILENCE).await;
            machine.set_frozen(true);
            sleep(SILENCE).await;
            write_elsewhere(job, inode, newer).await;
            machine.set_frozen(false);
            sleep(pause).await;
            let synced = mapper.write_pages(0, b".o.").await.and(mapper.sync().await);
            mapper.close().await.ok();
            assert_eq!(read_file(&job.observer, inode).await.unwrap(), expected, "after {pause:?}");
            assert_eq!(synced.is_err(), newer == b"new");
        }
    }
}

/// The writer reaches the new leader a moment after the reader.
pub async fn at_a_new_leader(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let writer = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
    let reader = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    sleep(SILENCE).await;
    writer.write(0, b"unsynced").await.unwrap();
    machine.set_frozen(true);
    job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
    repair_all(&job.world).await;
    job.machines[1].client().meta().getattr(inode).await.unwrap();
    let thaw = async {
        sleep(Duration::from_millis(200)).await;
        machine.set_frozen(false);
    };
    assert_eq!(futures::join!(reader.stat(), thaw).0, Ok(8));
}

//! A machine is cut off for longer than its session, while the servers collect garbage.

use std::time::Duration;

use pando_client::OpenMode;
use pando_types::command::NewNode;
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::link::LinkState;
use crate::world::TIMEOUT;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };

pub async fn keep_files(job: &Job) {
    let machine = &job.machines[0];
    let parent = job.directories[0];
    let meta = job.observer.client().meta().clone();
    let data = vec![7; 1 << 20];
    let mut unlinked = Vec::new();
    for remover in [machine, &job.observer] {
        let inode = create(&job.machines[1], parent, "file", NewNode::File).await.unwrap();
        remover.client().lookup(parent, &name("file")).await.unwrap();
        let file = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
        file.write(0, &data).await.unwrap();
        file.sync().await.unwrap();
        remover.client().unlink(parent, &name("file")).await.unwrap();
        unlinked.push(file);
    }
    let model = SimFile::open(machine, job.shared_file().await, UNSTAGED).await.unwrap();
    model.write(0, &data).await.unwrap();
    sleep(Duration::from_secs(3)).await;

    machine.link.set(LinkState::Down);
    for part in 1..20 {
        model.write(part << 20, &data).await.unwrap();
    }
    sleep(Duration::from_secs(300)).await;
    meta.collect(TIMEOUT).await.unwrap();
    machine.link.set(LinkState::Up);
    model.sync().await.unwrap();
    assert!(read_file(&job.observer, model.inode).await.unwrap() == data.repeat(20));

    // The new session keeps the files from here on, also if nothing uses them.
    sleep(Duration::from_secs(600)).await;
    for file in unlinked {
        let inode = file.inode;
        file.write(0, b"still there").await.unwrap();
        file.sync().await.unwrap();
        file.close().await.unwrap();
        sleep(Duration::from_secs(70)).await;
        meta.getattr(inode).await.unwrap_err();
    }
}

/// The longer cuts outlast the session.
pub async fn write_first_in_cuts(job: &Job) {
    for seconds in [0, 30, 45, 120] {
        write_first_in_a_cut(job, Duration::from_secs(seconds)).await;
    }
    stop_during_a_first_write(job).await;
}

async fn stop_during_a_first_write(job: &Job) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let file = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
    read_file(&job.observer, inode).await.unwrap();
    machine.link.set(LinkState::Down);
    let stop = async {
        sleep(Duration::from_secs(10)).await;
        machine.client().waits().stop();
        sleep(Duration::from_secs(10)).await;
        machine.client().close().await.ok();
    };
    let (written, ()) = tokio::join!(file.write(0, b"late"), stop);
    assert!(written.is_err(), "a mount that ends has accepted a write that it cannot save");
}

/// The other rank is the file's only writer so far, so its commit leaves no write history.
async fn write_first_in_a_cut(job: &Job, cut: Duration) {
    let inode = job.shared_file().await;
    let machine = &job.machines[0];
    let late = SimFile::open(machine, inode, UNSTAGED).await.unwrap();
    // A reader takes the lease that the open has brought.
    read_file(&job.observer, inode).await.unwrap();
    machine.link.set(LinkState::Down);
    let other_rank = async {
        sleep(Duration::from_secs(10)).await;
        let file = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
        file.write(100_000, &[2; 100_000]).await.unwrap();
        file.close().await.unwrap();
        sleep(cut).await;
        machine.link.set(LinkState::Up);
    };
    let (written, ()) = tokio::join!(late.write(0, &[1; 100_000]), other_rank);
    written.unwrap();
    late.close().await.unwrap();
    assert!(read_file(&job.observer, inode).await.unwrap() == [[1; 100_000], [2; 100_000]].concat());
}

//! Programs write, truncate and close files while their mounts crash.
//!
//! Oracle: no call fails, and each file equals a copy in memory.

use futures::future::join_all;
use pando_client::OpenMode;
use pando_segments::{Fault, StoreOperation};
use pando_types::FsError;
use pando_types::command::NewNode;
use tokio::time::{Duration, sleep};

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create};
use super::machine::{Machine, crashed};

const MIB: u64 = 1 << 20;

/// As the kernel, which sends a request again to the successor.
async fn through_crashes<T>(call: impl AsyncFn() -> Result<T, FsError>) -> T {
    loop {
        match call().await {
            Err(error) if error == crashed() => {}
            result => return result.expect("a crash fails no call"),
        }
    }
}

pub async fn open_files(job: &Job) -> Vec<SimFile<'_>> {
    let mut files = Vec::new();
    for machine in job.machines.iter().chain(&job.machines) {
        let mode = OpenMode { read: true, staged: job.world.random.one_in(2), ..WRITE };
        let file = SimFile::open(machine, job.shared_file().await, mode).await.unwrap();
        if job.world.random.one_in(2) {
            file.lock(true).await.unwrap();
        }
        files.push(file);
    }
    files
}

pub async fn edit_files(job: &Job, files: Vec<SimFile<'_>>) {
    join_all(files.into_iter().map(|file| edit(job, file))).await;
}

async fn edit(job: &Job, file: SimFile<'_>) {
    let random = &job.world.random;
    let scale = *random.pick(&[3000, 200_000, 5 * MIB]);
    let mut content = Vec::new();
    while !job.has_ended() {
        match random.below(12) {
            0 => {
                let size = random.below(scale) * random.below(3);
                through_crashes(async || file.truncate(size).await).await;
                content.truncate(size as usize);
                content.extend_from_slice(&vec![0; size as usize - content.len()]);
            }
            1 => file.sync().await.expect("a crash loses nothing"),
            2 => {
                let from = random.below(content.len() as u64 + 1) as usize;
                let found = through_crashes(async || file.read(from as u64, MIB as usize).await).await;
                assert!(found == content[from..content.len().min(from + MIB as usize)], "a read differs");
            }
            _ => {
                let offset = if random.one_in(3) { 0 } else { random.below(scale) as usize };
                let words_max = if random.one_in(3) { 100 } else { scale / 8 };
                let data = job.unique().to_le_bytes().repeat(random.between(1, words_max) as usize);
                through_crashes(async || file.write(offset as u64, &data).await).await;
                content.extend_from_slice(&vec![0; (offset + data.len()).saturating_sub(content.len())]);
                content[offset..offset + data.len()].copy_from_slice(&data);
            }
        }
        job.pause().await;
    }
    let inode = file.inode;
    file.unlock().await;
    file.close().await.expect("a crash loses nothing");
    assert!(read_file(&job.observer, inode).await.unwrap() == content, "a file differs: {inode:?}");
}

pub async fn crash_each_machine(job: &Job) {
    for machine in &job.machines {
        crash_after_a_close(job, machine).await;
    }
    for writes in [3, 300, 1500] {
        crash_after_scattered_writes(job, &job.machines[0], writes).await;
    }
    crash_with_full_buffers(job, &job.machines[0]).await;
    job.unmount().await;
    job.check_nothing_leaks().await;
}

/// Nearly each write changes one page, and another one than the write before.
async fn crash_after_scattered_writes(job: &Job, machine: &Machine, writes: usize) {
    let file = SimFile::open(machine, job.shared_file().await, WRITE).await.unwrap();
    let mut content = vec![0; 2 * MIB as usize];
    file.truncate(2 * MIB).await.unwrap();
    for _ in 0..writes {
        let data = job.unique().to_le_bytes();
        let offset = job.world.random.below((content.len() - data.len()) as u64);
        file.write(offset, &data).await.unwrap();
        content[offset as usize..][..data.len()].copy_from_slice(&data);
    }
    machine.crash(Duration::ZERO).await;
    let inode = file.inode;
    file.close().await.unwrap();
    assert!(read_file(&job.observer, inode).await.unwrap() == content, "after {writes} writes");
}

/// The store takes nothing, so the buffers are full, and some blocks are on the staging disk.
async fn crash_with_full_buffers(job: &Job, machine: &Machine) {
    let file = SimFile::open(machine, job.shared_file().await, OpenMode { staged: false, ..WRITE }).await.unwrap();
    let content = Vec::from_iter((0..90).map(|part| vec![part; MIB as usize]));
    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    let write = async {
        for (number, part) in (0..).zip(&content) {
            through_crashes(async || file.write(number * MIB, part).await).await;
        }
    };
    let crash = async {
        for _ in 0..2 {
            sleep(Duration::from_secs(4)).await;
            machine.crash(Duration::ZERO).await;
        }
        machine.store_faults.clear();
    };
    tokio::join!(write, crash);
    let inode = file.inode;
    file.close().await.unwrap();
    assert!(read_file(&job.observer, inode).await.unwrap() == content.concat());
}

/// With `--async-close` the file is closed, and only the mount has its data.
async fn crash_after_a_close(job: &Job, machine: &Machine) {
    let directory = job.new_directory(machine, job.directories[0]).await.unwrap();
    let inode = create(machine, directory, "closed", NewNode::File).await.unwrap();
    let file = SimFile::open(machine, inode, WRITE).await.unwrap();
    file.write(0, &[7; 100_000]).await.unwrap();
    file.close().await.unwrap();
    machine.crash(Duration::ZERO).await;
    assert!(read_file(&job.observer, inode).await.unwrap() == [7; 100_000]);
}

//! Ranks that have no retry code, on mounts that wait through outages.
//!
//! Oracle: no call fails, and the observer finds every name and byte exactly once.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::join_all;
use pando_client::OpenMode;
use pando_types::command::NewNode;
use pando_types::{FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create, name};
use super::machine::{DirectoryEntry, Machine};

/// Calls go on within this time while the servers have a healthy majority.
const DETOUR_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Ranks {
    files: RefCell<Vec<(DirectoryEntry, Vec<u8>)>>,
}

impl Ranks {
    pub async fn train(&self, job: &Job) {
        let run = async |machine| {
            self.run(job, machine).await.expect("an outage fails no call");
            Ok(())
        };
        join_all(job.machines.iter().map(|machine| job.repeat(move || run(machine)))).await;
        job.unmount().await;
        for (entry, content) in self.files.take() {
            assert!(read(&job.observer, entry).await.unwrap() == content, "{} differs", entry.name);
        }
    }

    async fn run(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let random = &job.world.random;
        let run = job.new_directory(machine, *random.pick(&job.directories)).await?;
        let mode = OpenMode { append: random.one_in(2), ..WRITE };
        let log = SimFile::open(machine, create(machine, run, "log", NewNode::File).await?, mode).await?;
        // As HDF5 does with each file that it writes.
        if random.one_in(2) {
            log.lock(true).await?;
        }
        let mut lines = Vec::new();
        for _ in 0..3 {
            let line = format!("step {}\n", job.unique());
            log.write(lines.len() as u64, line.as_bytes()).await?;
            lines.extend(line.bytes());
            self.save(job, machine, job.new_directory(machine, run).await?).await?;
            job.pause().await;
        }
        log.unlock().await;
        log.close().await?;
        self.files.borrow_mut().push((DirectoryEntry { parent: run, name: "log" }, lines));
        Ok(())
    }

    async fn save(&self, job: &Job, machine: &Machine, parent: InodeId) -> Result<(), FsError> {
        let random = &job.world.random;
        let weights = job.unique().to_le_bytes().repeat(*random.pick(&[1, 1, 3000, 3000, 150_000]));
        let file = SimFile::open(machine, create(machine, parent, "new", NewNode::File).await?, WRITE).await?;
        file.write(0, &weights).await?;
        file.close().await?;
        let model = DirectoryEntry { parent, name: "model" };
        machine.rename(DirectoryEntry { parent, name: "new" }, model).await?;
        if random.one_in(3) {
            assert!(read(random.pick(&job.machines), model).await? == weights, "a rank loads other weights");
        }
        job.pause().await;
        create(machine, parent, "_SUCCESS", NewNode::File).await?;
        self.files.borrow_mut().extend([(model, weights), (DirectoryEntry { parent, name: "_SUCCESS" }, Vec::new())]);
        Ok(())
    }
}

async fn read(machine: &Machine, entry: DirectoryEntry) -> Result<Vec<u8>, FsError> {
    let found = machine.call(move |client| async move { client.lookup(entry.parent, &name(entry.name)).await });
    read_file(machine, found.await?.inode).await
}

/// During a partial fault: moves a file between directories, which may be in different shards.
pub async fn require_progress(job: &Job, machine: &Machine) {
    tokio::time::sleep(DETOUR_TIME_MAX).await;
    let calls = async {
        let from = job.new_directory(machine, job.directories[0]).await?;
        let to = job.new_directory(machine, *job.world.random.pick(&job.directories)).await?;
        create(machine, from, "moved", NewNode::File).await?;
        machine
            .rename(DirectoryEntry { parent: from, name: "moved" }, DirectoryEntry { parent: to, name: "moved" })
            .await
    };
    tokio::time::timeout(DETOUR_TIME_MAX, calls).await.expect("calls go on during a partial fault").unwrap();
}

/// Each machine keeps a log open through crashes of its mount.
pub async fn keep_logs(job: &Job, logs: Vec<(SimFile<'_>, bool)>) {
    join_all(logs.into_iter().map(|(log, appends)| keep_log(job, log, appends))).await;
}

/// Each log with whether it is appended to. They replace older ones.
pub async fn open_logs(job: &Job) -> Vec<(SimFile<'_>, bool)> {
    let mut logs = Vec::new();
    for machine in &job.machines {
        for append in [false, true] {
            let old = SimFile::open(machine, job.shared_file().await, WRITE).await.unwrap();
            let inode = old.inode;
            old.write(0, b"the last run\n").await.unwrap();
            old.close().await.unwrap();
            logs.push((
                SimFile::open(machine, inode, OpenMode { append, truncate: true, ..WRITE }).await.unwrap(),
                append,
            ));
        }
    }
    logs
}

async fn keep_log(job: &Job, log: SimFile<'_>, appends: bool) {
    let random = &job.world.random;
    let lines = RefCell::new(Vec::new());
    let print = async || {
        let line = format!("step {}\n", job.unique()).repeat(*random.pick(&[1, 1, 1, 300, 20_000]));
        let offset = if appends { 0 } else { lines.borrow().len() as u64 };
        log.write_through_crashes(job.unique(), offset, line.as_bytes()).await.expect("a crash fails no write");
        lines.borrow_mut().extend(line.bytes());
        if random.one_in(4) {
            read_file(&job.observer, log.inode).await?;
        }
        Ok(())
    };
    job.repeat(print).await;
    let inode = log.inode;
    log.close().await.expect("a crash loses no write");
    assert!(read_file(&job.observer, inode).await.unwrap() == lines.take(), "a log differs: {inode:?}");
}

//! A job with a rank on each machine saves checkpoints, and keeps one. Its ranks ignore the result
//! of `close`. It restarts after any error, and sometimes without one.
//!
//! Oracle: the checkpoint from which it resumes is whole, and no older than one that was stored.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use pando_client::checkpoint::files::CheckpointFiles;
use pando_client::checkpoint::{CheckpointState, listing, ranks, resuming, state};
use pando_client::path::checkpoint_files::ClientFiles;
use pando_client::path::{PathClient, User};
use pando_types::command::NewNode;
use pando_types::{FsError, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create};
use super::machine::Machine;
use crate::threads::run_program;

const RUN: &str = "/top-0";

#[derive(Default)]
pub struct Training {
    /// The latest step that was seen in the store. The first step is 1.
    stored_step: Cell<u64>,
}

fn path_of(step: u64) -> PathBuf {
    Path::new(RUN).join(step.to_string())
}

fn weights(step: u64, rank: usize) -> Vec<u8> {
    vec![1 + (step % 250) as u8; [40, 600_000, 30_000, 600_000, 1_100_000][(step as usize + rank) % 5]]
}

async fn run_on<T: Send + 'static>(
    machine: &Machine,
    program: impl FnOnce(&dyn CheckpointFiles) -> io::Result<T> + Send + 'static,
) -> Result<T, FsError> {
    let running = machine.call(|client| async move {
        let paths = PathClient::new(&client, InodeId::ROOT, User::ROOT);
        let result = run_program(move |waiter| program(&ClientFiles { paths: &paths, waiter })).await;
        result.map_err(|error| FsError::unavailable(error.to_string()))
    });
    running.await.inspect_err(|error| machine.world.trace(&error.detail))
}

impl Training {
    pub async fn run(&self, job: &Job) -> Result<(), FsError> {
        // The start of a run is told from the end of the last one by the time.
        sleep(Duration::from_secs(2)).await;
        let since = SystemTime::now();
        let resumed = self.resume(job).await?;
        job.world.record(&"resumed", &resumed);
        for step in resumed + 1..=resumed + job.world.random.between(1, 4) {
            let saves = (0..job.machines.len()).map(|rank| save(job, step, rank, since));
            join_all(saves).await.into_iter().collect::<Result<(), _>>()?;
            let state = run_on(&job.observer, move |files| state::of(files, &path_of(step))).await?;
            job.world.record(&"published", &(step, state));
            if state == CheckpointState::Stored {
                self.check_stored(job, step).await;
            }
            run_on(job.world.random.pick(&job.machines), |files| listing::prune(files, Path::new(RUN), 1)).await?;
        }
        Ok(())
    }

    async fn resume(&self, job: &Job) -> Result<u64, FsError> {
        let order = run_on(&job.observer, |files| resuming::order(files, Path::new(RUN))).await?;
        let latest = order.candidates.first().map(|path| path.file_name().unwrap().to_str().unwrap());
        let step = latest.map_or(0, |name| name.parse().unwrap());
        assert!(step >= self.stored_step.get(), "step {} was stored: {order:?}", self.stored_step.get());
        if step > 0 {
            self.check_stored(job, step).await;
        }
        Ok(step)
    }

    async fn check_stored(&self, job: &Job, step: u64) {
        let paths = PathClient::new(&job.observer.client(), InodeId::ROOT, User::ROOT);
        for rank in 0..job.machines.len() {
            let file = paths.stat(path_of(step).join(rank.to_string())).await.unwrap();
            let content = read_file(&job.observer, file.inode).await.unwrap();
            assert!(content == weights(step, rank), "step {step} has a damaged file: {:?}", file.inode);
        }
        self.stored_step.set(step);
    }

    /// Without faults the job goes on, whatever they have left.
    pub async fn check(&self, job: &Job) {
        sleep(Duration::from_secs(60)).await;
        let before = self.resume(job).await.unwrap();
        self.run(job).await.unwrap();
        assert!(self.resume(job).await.unwrap() > before);
    }
}

async fn save(job: &Job, step: u64, rank: usize, since: SystemTime) -> Result<(), FsError> {
    let machine = &job.machines[rank];
    let reboots = machine.reboots.get();
    let own = run_on(machine, move |files| ranks::join(files, &path_of(step), rank as u32, since)).await?;
    let inode = create(machine, InodeId(own.inode), &rank.to_string(), NewNode::File).await?;
    let file = SimFile::open(machine, inode, WRITE).await?;
    let written = file.write(0, &weights(step, rank)).await;
    job.pause().await;
    file.close().await.ok();
    written?;
    machine.check_no_reboot(reboots)?;
    let count = job.machines.len() as u32;
    run_on(machine, move |files| ranks::finish(files, &path_of(step), &own, rank as u32, count).map(drop)).await
}

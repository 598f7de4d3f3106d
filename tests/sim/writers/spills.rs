//! A program writes more than the buffers hold while the store is down, so its blocks are spilled
//! to the staging disk.
//!
//! Oracle: no call fails, and the observer finds every byte.

use std::time::Duration;

use pando_client::{BUFFER_BYTES_MIN, OpenMode};
use pando_segments::{Fault, StoreOperation};
use tokio::time::{sleep, timeout};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::link::LinkState;
use super::machine::{Machine, MachineOptions};

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const WRITE_BYTES: usize = 1 << 20;
const FILE_BYTES: usize = BUFFER_BYTES_MIN as usize * 5 / 4;
/// Longer than the store's own retries, and than a session.
const OUTAGE_TIME: Duration = Duration::from_secs(150);

pub async fn run(job: &Job) {
    let options =
        MachineOptions { has_staging: true, outage_timeout: Some(Duration::MAX), ..MachineOptions::default() };
    let machine = Machine::boot(&job.world, "spilling", options).await;
    let log = SimFile::open(&machine, job.shared_file().await, OpenMode { append: true, ..UNSTAGED }).await.unwrap();
    let model = SimFile::open(&machine, job.shared_file().await, UNSTAGED).await.unwrap();
    let weights = Vec::from_iter((0..FILE_BYTES / WRITE_BYTES).map(|part| vec![part as u8; WRITE_BYTES]));

    machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    log.write(0, b"saving\n").await.unwrap();
    for (index, part) in weights.iter().enumerate() {
        let written = timeout(OUTAGE_TIME, model.write((index * WRITE_BYTES) as u64, part)).await;
        written.expect("spilling frees the buffers").expect("an outage fails no write");
    }
    finish_outage(job, &machine).await;

    let log_inode = log.inode;
    let model_inode = model.inode;
    log.write(0, b"saved\n").await.expect("an outage fails no write");
    log.close().await.expect("an outage loses no line");
    model.close().await.expect("an outage loses no block");
    assert_eq!(read_file(&job.observer, log_inode).await.unwrap(), b"saving\nsaved\n");
    assert!(read_file(&job.observer, model_inode).await.unwrap() == weights.concat(), "the weights differ");
}

async fn finish_outage(job: &Job, machine: &Machine) {
    sleep(OUTAGE_TIME).await;
    match job.world.random.below(4) {
        0 => machine.crash(Duration::ZERO).await,
        1 => machine.replace_in_memory().await,
        2 => machine.link.set(LinkState::Down),
        _ => {}
    }
    sleep(OUTAGE_TIME).await;
    machine.link.set(LinkState::Up);
    machine.store_faults.clear();
}

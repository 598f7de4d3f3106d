//! Three machines keep one file open, and make one call after the other, as ranks between barriers.
//!
//! Oracle: a vector of bytes that gets the same calls. Under faults a call may fail, but if none
//! does, the file equals the vector.

use std::time::Duration;

use pando_client::OpenMode;
use pando_types::{FsError, InodeId};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const APPEND: OpenMode = OpenMode { append: true, ..UNSTAGED };

fn write_model(model: &mut Vec<u8>, offset: usize, data: &[u8]) {
    model.resize(model.len().max(offset + data.len()), 0);
    model[offset..offset + data.len()].copy_from_slice(data);
}

fn new_data(job: &Job, length_max: u64) -> Vec<u8> {
    vec![(job.unique() % 255 + 1) as u8; job.world.random.between(1, length_max) as usize]
}

async fn open_everywhere(job: &Job, inode: InodeId, mode: OpenMode) -> Result<Vec<SimFile<'_>>, FsError> {
    let mut files = Vec::new();
    for machine in &job.machines {
        match SimFile::open(machine, inode, mode).await {
            Ok(file) => files.push(file),
            Err(error) => return close_all(files).await.and(Err(error)),
        }
    }
    Ok(files)
}

async fn close_all(files: Vec<SimFile<'_>>) -> Result<(), FsError> {
    let mut result = Ok(());
    for file in files {
        result = result.and(file.close().await);
    }
    result
}

pub async fn run_without_faults(job: &Job) {
    for scale in [300, 30_000, 3_000_000] {
        make_calls(job, scale).await.unwrap();
    }
}

async fn make_calls(job: &Job, scale: u64) -> Result<(), FsError> {
    let random = &job.world.random;
    let inode = job.shared_file().await;
    let mut files = open_everywhere(job, inode, UNSTAGED).await?;
    let logs = open_everywhere(job, inode, APPEND).await?;
    let mut model = Vec::new();
    for step in 0..150 {
        let at = random.below(3) as usize;
        let offset = random.below(scale);
        match random.below(20) {
            0..=5 => {
                let data = new_data(job, scale / 3);
                files[at].write(offset, &data).await?;
                write_model(&mut model, offset as usize, &data);
            }
            6..=8 => {
                let data = new_data(job, scale / 10);
                logs[at].write(0, &data).await?;
                model.extend(data);
            }
            9 => {
                let size = if random.one_in(3) { model.len() } else { offset as usize };
                files[at].truncate(size as u64).await?;
                model.resize(size, 0);
            }
            10 => {
                let truncate = random.one_in(2);
                let again = SimFile::open(&job.machines[at], inode, OpenMode { truncate, ..UNSTAGED }).await?;
                model.truncate(if truncate { 0 } else { model.len() });
                std::mem::replace(&mut files[at], again).close().await?;
            }
            11 => files[at].sync().await?,
            12 => sleep(Duration::from_millis(random.below(8000))).await,
            13..=14 => assert_eq!(files[at].stat().await?, model.len() as u64, "the size in step {step}"),
            _ => {
                let length = random.between(1, scale / 2) as usize;
                let expected = model.iter().skip(offset as usize).take(length);
                assert!(files[at].read_fresh(offset, length).await?.iter().eq(expected), "a read in step {step}");
            }
        }
    }
    close_all(logs).await?;
    close_all(files).await?;
    assert!(read_file(&job.observer, inode).await? == model, "the file is not what its calls have made");
    Ok(())
}

/// Overlapping writes without `fsync`, while machines freeze, crash and are cut off.
pub async fn write_in_turns(job: &Job) -> Result<(), FsError> {
    let random = &job.world.random;
    let scale = *random.pick(&[300, 60_000]);
    let node = pando_types::command::NewNode::File;
    let name = format!("ordered-{}", job.unique());
    let inode = super::job::create(&job.machines[0], job.directories[0], &name, node).await?;
    let files = open_everywhere(job, inode, UNSTAGED).await?;
    let mut model = Vec::new();
    let mut result = Ok(());
    for _ in 0..12 {
        let data = new_data(job, scale / 3);
        let offset = random.below(scale);
        result = result.and(random.pick(&files).write(offset, &data).await);
        write_model(&mut model, offset as usize, &data);
        sleep(Duration::from_millis(random.below(2500))).await;
    }
    for file in &files {
        result = result.and(file.sync().await);
    }
    result.and(close_all(files).await)?;
    assert!(read_file(&job.observer, inode).await? == model, "every call has succeeded, and {inode:?} is wrong");
    Ok(())
}

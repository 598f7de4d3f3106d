//! Each program writes and truncates a file of its own, and does the same to a copy in memory.
//!
//! Oracle: the two are equal for the program and later for all, unless `fsync` reports a loss.

use std::cell::RefCell;

use pando_types::command::NewNode;
use pando_types::{FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::{Job, create};
use super::machine::Machine;

/// The finished files with their content.
#[derive(Default)]
pub struct PrivateFiles(RefCell<Vec<(InodeId, Vec<u8>)>>);

impl PrivateFiles {
    pub async fn edit(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let directory = job.new_directory(machine, *job.world.random.pick(&job.directories)).await?;
        let inode = create(machine, directory, "private", NewNode::File).await?;
        let file = SimFile::open(machine, inode, WRITE).await?;
        if let Ok(content) = make_changes(job, &file).await {
            self.0.borrow_mut().push((inode, content));
        }
        file.close().await
    }

    pub async fn check(&self, job: &Job) {
        for (inode, content) in self.0.take() {
            assert!(read_file(&job.observer, inode).await.unwrap() == content, "a synced file differs: {inode:?}");
        }
    }
}

async fn make_changes(job: &Job, file: &SimFile<'_>) -> Result<Vec<u8>, FsError> {
    let random = &job.world.random;
    // An outage can lose a name that is not synced.
    file.sync().await?;
    let scale = *random.pick(&[1000, 30_000, 30_000, 1 << 20]);
    let mut content = Vec::new();
    for _ in 0..10 {
        match random.below(8) {
            0 => {
                let size = random.below(scale) * random.below(3);
                file.truncate(size).await?;
                resize(&mut content, size as usize);
            }
            1 => job.sync(file).await?,
            2 => {
                if file.read(0, 4 << 20).await.is_ok_and(|found| found != content) {
                    job.sync(file).await?;
                    panic!("a read misses a write of its own program: {:?}", file.inode);
                }
            }
            _ => {
                let offset = random.below(scale) as usize;
                let data = job.unique().to_le_bytes().repeat(random.between(1, scale / 8) as usize);
                file.write(offset as u64, &data).await?;
                let size = content.len().max(offset + data.len());
                resize(&mut content, size);
                content[offset..offset + data.len()].copy_from_slice(&data);
            }
        }
        job.pause().await;
    }
    job.sync(file).await?;
    Ok(content)
}

/// Without optimization, this is much faster than `Vec::resize`.
fn resize(content: &mut Vec<u8>, size: usize) {
    content.truncate(size);
    content.extend_from_slice(&vec![0; size - content.len()]);
}

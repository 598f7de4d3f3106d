//! Programs take a file's lock, read its size, and write a record at that offset.
//!
//! Oracle: each acknowledged record is still there at the end. A write that outlives its lock would
//! hit the record of the next holder.

use std::cell::RefCell;

use pando_types::{FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::machine::Machine;

pub struct Journals(Vec<Journal>);

struct Journal {
    inode: InodeId,
    record_bytes: usize,
    /// Each record with its offset.
    acknowledged: RefCell<Vec<(usize, Vec<u8>)>>,
}

impl Journals {
    pub async fn create(job: &Job) -> Journals {
        let mut journals = Vec::new();
        for record_bytes in [8, 20_000] {
            journals.push(Journal { inode: job.shared_file().await, record_bytes, acknowledged: RefCell::default() });
        }
        Journals(journals)
    }

    pub async fn add_records(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let journal = job.world.random.pick(&self.0);
        let file = SimFile::open(machine, journal.inode, WRITE).await?;
        for _ in 0..3 {
            journal.add_record(job, &file).await.ok();
            file.unlock().await;
            job.pause().await;
        }
        file.close().await
    }

    pub async fn check(&self, job: &Job) {
        for Journal { inode, acknowledged, .. } in &self.0 {
            let content = read_file(&job.observer, *inode).await.unwrap();
            for (offset, record) in acknowledged.take() {
                let found = content.get(offset..offset + record.len());
                assert!(found == Some(&record), "a write under a lock is overwritten in {inode:?} at {offset}");
            }
        }
    }
}

impl Journal {
    async fn add_record(&self, job: &Job, file: &SimFile<'_>) -> Result<(), FsError> {
        if !file.try_lock().await? {
            return Ok(());
        }
        let offset = file.size().await?;
        let record = job.unique().to_le_bytes().repeat(self.record_bytes / 8);
        job.pause().await;
        file.write(offset, &record).await?;
        if job.world.random.one_in(2) {
            file.unlock().await;
        }
        job.pause().await;
        file.sync().await?;
        self.acknowledged.borrow_mut().push((offset as usize, record));
        Ok(())
    }
}

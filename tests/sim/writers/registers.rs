//! Programs overwrite shared files, each time with a new value.
//!
//! Oracle: a value that was replaced never returns. It would if its commit were applied twice.

use std::cell::RefCell;

use pando_client::OpenMode;
use pando_types::{FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::machine::Machine;

pub struct Registers(Vec<Register>);

struct Register {
    inode: InodeId,
    bytes: usize,
    /// The values that the observer has seen, in order.
    seen: RefCell<Vec<[u8; 8]>>,
}

impl Registers {
    pub async fn create(job: &Job) -> Registers {
        let mut registers = Vec::new();
        for bytes in [8, 20_000] {
            registers.push(Register { inode: job.shared_file().await, bytes, seen: RefCell::default() });
        }
        Registers(registers)
    }

    pub async fn set(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let random = &job.world.random;
        let register = random.pick(&self.0);
        let file = SimFile::open(machine, register.inode, OpenMode { truncate: random.one_in(2), ..WRITE }).await?;
        if file.write(0, &job.unique().to_le_bytes().repeat(register.bytes / 8)).await.is_ok() {
            job.pause().await;
            job.sync(&file).await.ok();
        }
        file.close().await
    }

    pub async fn observe(&self, job: &Job) -> Result<(), FsError> {
        for Register { inode, seen, .. } in &self.0 {
            let content = read_file(&job.observer, *inode).await?;
            let mut seen = seen.borrow_mut();
            if let Some(value) = content.first_chunk().filter(|value| seen.last() != Some(value)) {
                assert!(!seen.contains(value), "an overwrite is repeated in {inode:?}");
                seen.push(*value);
            }
        }
        Ok(())
    }
}

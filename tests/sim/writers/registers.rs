//! Programs overwrite shared files, each time with a new value.
//!
//! Oracle: a value that was replaced never returns. It would if its commit were applied twice.
//! An outage loses a value only if another machine has tried to overwrite it.

use std::cell::{Cell, RefCell};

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
    /// How many programs have begun to set it, and how many have ended.
    begun: Cell<u64>,
    ended: Cell<u64>,
}

impl Registers {
    pub async fn create(job: &Job) -> Registers {
        let mut registers = Vec::new();
        for bytes in [8, 20_000] {
            let inode = job.shared_file().await;
            registers.push(Register {
                inode,
                bytes,
                seen: RefCell::default(),
                begun: Cell::new(0),
                ended: Cell::new(0),
            });
        }
        Registers(registers)
    }

    pub async fn set(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let random = &job.world.random;
        let register = random.pick(&self.0);
        let is_first = register.begun.get() == register.ended.get();
        register.begun.update(|count| count + 1);
        let number = register.begun.get();
        let result = async {
            let mode = OpenMode { truncate: random.one_in(2), ..WRITE };
            let file = SimFile::open(machine, register.inode, mode).await?;
            if file.write(0, &job.unique().to_le_bytes().repeat(register.bytes / 8)).await.is_ok() {
                job.pause().await;
                let synced = file.sync().await;
                let is_alone = is_first && register.begun.get() == number;
                assert!(synced.is_ok() || !is_alone || job.scenario.may_lose, "an outage has lost a value: {synced:?}");
            }
            file.close().await
        };
        let result = result.await;
        register.ended.update(|count| count + 1);
        result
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

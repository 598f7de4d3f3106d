//! `--only engine-growth`: the processor time of the engine and RocksDB alone for the creates and
//! unlinks of `--only growth`. It includes compactions, so it is the least that a larger tree adds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use pando_engine::Engine;
use pando_engine::kv::rocks::RocksKv;
use pando_types::command::{Command, Create, Envelope, NewNode, Reply};
use pando_types::{FileName, InodeId, OpId, SessionId, ShardId, SlotId};

use super::{BATCH, CACHE_BYTES, entry, open_session};
use crate::options::{Options, PANDO};
use crate::report::Results;
use crate::tree_growth::{DIRECTORY_FILES, STRIDE, TASKS, file_name};

/// Creates are timed for the last million files, which is enough for several compactions.
const TIMED_DIRECTORIES_MAX: usize = 400;
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

struct EngineTree {
    engine: Engine<RocksKv>,
    kv: Arc<RocksKv>,
    session: SessionId,
    sequence: u64,
    directories: Vec<InodeId>,
}

pub fn measure(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    for files in &options.sizes {
        let files = files / options.scale;
        let folder = tempfile::tempdir_in(work)?;
        let mut tree = EngineTree::open(folder.path())?;
        let directories = files.div_ceil(DIRECTORY_FILES).max(TASKS);
        let timed = directories.min(TIMED_DIRECTORIES_MAX);
        tree.grow(directories - timed)?;
        let create_us = tree.cpu_us_each(timed * DIRECTORY_FILES, |tree| tree.grow(timed))?;
        results.add(&format!("engine: CPU of a create among {files}"), "us", PANDO, create_us);
        for _ in 0..options.repetitions.min(directories / TASKS) {
            let unlink_us = tree.cpu_us_each(TASKS * DIRECTORY_FILES, EngineTree::empty_some_directories)?;
            results.add(&format!("engine: CPU of an unlink among {files}"), "us", PANDO, unlink_us);
        }
    }
    Ok(())
}

impl EngineTree {
    fn open(folder: &Path) -> Result<EngineTree> {
        let kv = Arc::new(RocksKv::open(folder, CACHE_BYTES)?);
        let mut engine = Engine::open(kv.clone(), ShardId(0))?;
        let session = open_session(&mut engine)?;
        Ok(EngineTree { engine, kv, session, sequence: 0, directories: Vec::new() })
    }

    /// Counts the compactions that `work` causes, and none that earlier work has left.
    fn cpu_us_each(&mut self, calls: usize, work: impl FnOnce(&mut EngineTree) -> Result<()>) -> Result<f64> {
        self.wait_for_compactions();
        let before = process_cpu_us();
        work(self)?;
        self.wait_for_compactions();
        Ok((process_cpu_us() - before) / calls as f64)
    }

    fn wait_for_compactions(&self) {
        while self.kv.is_compacting() {
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
    }

    fn grow(&mut self, directories: usize) -> Result<()> {
        for _ in 0..directories {
            let number = self.directories.len();
            let node = NewNode::Directory { slot: SlotId(number as u32 * STRIDE as u32 % SlotId::COUNT) };
            let replies = self.apply([create(InodeId::ROOT, number, node)])?;
            let [Reply::Inode(directory)] = &replies[..] else { bail!("no directory was made: {replies:?}") };
            self.directories.push(directory.inode);
            for first in (0..DIRECTORY_FILES).step_by(BATCH) {
                let numbers = first..DIRECTORY_FILES.min(first + BATCH);
                self.apply(numbers.map(|number| create(directory.inode, number, NewNode::File)))?;
            }
        }
        Ok(())
    }

    /// Each entry has one unlink of each task.
    fn empty_some_directories(&mut self) -> Result<()> {
        let step = self.directories.len() / TASKS;
        let emptied = Vec::from_iter(self.directories.iter().copied().step_by(step).take(TASKS));
        self.directories.retain(|directory| !emptied.contains(directory));
        for number in 0..DIRECTORY_FILES {
            self.apply(emptied.iter().map(|&parent| Command::Unlink { parent, name: name(number), unheld: None }))?;
        }
        Ok(())
    }

    fn apply(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<Vec<Reply>> {
        let acked = self.sequence + 1;
        let mut envelopes = Vec::new();
        for command in commands {
            self.sequence += 1;
            envelopes.push(Envelope { op: OpId { session: self.session, sequence: self.sequence }, acked, command });
        }
        let mut applied = self.engine.apply(&acked.to_be_bytes(), &[entry(acked as i64, envelopes)])?;
        let replies = applied.replies.remove(0);
        if let Some(refusal) = replies.iter().find(|reply| matches!(reply, Reply::Refused(_) | Reply::Stale)) {
            bail!("a command was refused: {refusal:?}");
        }
        Ok(replies)
    }
}

fn name(number: usize) -> FileName {
    FileName::new(file_name(number).as_bytes()).expect("a valid name")
}

fn create(parent: InodeId, number: usize, node: NewNode) -> Command {
    Command::Create(Create { parent, name: name(number), node, mode: 0o755, umask: 0, uid: 0, gid: 0 })
}

fn process_cpu_us() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a timespec that outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

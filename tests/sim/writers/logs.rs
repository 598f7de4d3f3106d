//! Programs append equal lines to shared logs.
//!
//! Oracle: a log has each line at least as often as it was acknowledged, and at most as often as it
//! was written. No read finds a hole.

use std::cell::Cell;

use pando_client::OpenMode;
use pando_types::{FsError, InodeId};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::machine::Machine;

/// The length of each kind of line. Each is the end of the next, and they take different routes.
const LENGTHS: [usize; 6] = [2, 3, 4, 6000, 40_000, 600_000];
/// Each failed call blurs the counts of its log, so the programs move on to new ones.
const SECONDS_PER_LOG: u64 = 25;

pub struct Logs(Vec<Log>);

struct Log {
    inode: InodeId,
    written: [Cell<usize>; LENGTHS.len()],
    acknowledged: [Cell<usize>; LENGTHS.len()],
}

fn line(kind: usize) -> Vec<u8> {
    let mut line = vec![b'1'; LENGTHS[kind]];
    line[LENGTHS[kind] - 1] = b'\n';
    line
}

impl Logs {
    pub async fn create(job: &Job) -> Logs {
        let mut logs = Vec::new();
        for _ in 0..12 {
            logs.push(Log { inode: job.shared_file().await, written: <_>::default(), acknowledged: <_>::default() });
        }
        Logs(logs)
    }

    pub async fn append(&self, job: &Job, machine: &Machine) -> Result<(), FsError> {
        let random = &job.world.random;
        let (_, elapsed) = job.world.length();
        let log = &self.0[(elapsed.as_secs() / SECONDS_PER_LOG) as usize % self.0.len()];
        let file = SimFile::open(machine, log.inode, OpenMode { append: true, ..WRITE }).await?;
        let mut accepted = Vec::new();
        for _ in 0..random.between(1, 4) {
            let kind = random.below(if random.one_in(4) { 6 } else { 3 }) as usize;
            log.written[kind].update(|count| count + 1);
            if file.write(0, &line(kind)).await.is_ok() {
                accepted.push(kind);
            }
            job.pause().await;
        }
        if random.one_in(4)
            && let Ok(start) = file.read(0, 50_000).await
        {
            assert!(!start.contains(&0), "a read finds a hole in {:?}", log.inode);
        }
        let is_synced = !random.one_in(4) && job.sync(&file).await.is_ok();
        if file.close().await.is_ok() || is_synced {
            accepted.into_iter().for_each(|kind| log.acknowledged[kind].update(|count| count + 1));
        }
        Ok(())
    }

    pub async fn check(&self, job: &Job) {
        for Log { inode, written, acknowledged } in &self.0 {
            let content = String::from_utf8(read_file(&job.observer, *inode).await.unwrap()).unwrap();
            let mut counts = [0; LENGTHS.len()];
            for found in content.split_inclusive('\n') {
                let kind = LENGTHS.binary_search(&found.len()).ok().filter(|kind| line(*kind) == found.as_bytes());
                counts[kind.unwrap_or_else(|| panic!("a line is torn in {inode:?}"))] += 1;
            }
            for (kind, count) in counts.into_iter().enumerate() {
                let length = LENGTHS[kind];
                assert!(count >= acknowledged[kind].get(), "an append is missing in {inode:?}: {length} bytes");
                assert!(count <= written[kind].get(), "an append is doubled in {inode:?}: {length} bytes");
            }
        }
        assert!(self.0.iter().flat_map(|log| &log.acknowledged).any(|count| count.get() > 0));
    }
}

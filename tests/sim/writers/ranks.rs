//! A thousand ranks share one file: they write their own ranges, or meet through its locks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use pando_client::OpenMode;
use tokio::time::{Instant, sleep};

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::machine::{Machine, MachineOptions};

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const WRITES: usize = 8;
const WRITE_BYTES: usize = 500;

async fn boot(job: &Job, group: &str, count: usize) -> Vec<Machine> {
    let names = Vec::from_iter((0..count).map(|number| format!("{group}-{number}")));
    join_all(names.iter().map(|name| Machine::boot(&job.world, name, MachineOptions::default()))).await
}

fn requests(machines: &[Machine]) -> u64 {
    machines.iter().map(|machine| machine.link.requests.load(Ordering::Relaxed)).sum()
}

pub async fn write_own_ranges(job: &Job) {
    let machines = boot(job, "rank", 1000).await;
    for spread_ms in [1, 3000] {
        let inode = job.shared_file().await;
        try_join_all(machines.iter().map(|machine| read_file(machine, inode))).await.unwrap();
        let before = requests(&machines);
        let write = |(rank, machine)| async move {
            sleep(Duration::from_millis(job.world.random.below(spread_ms))).await;
            let file = SimFile::open(machine, inode, UNSTAGED).await?;
            for part in rank * WRITES..(rank + 1) * WRITES {
                file.write((part * WRITE_BYTES) as u64, &[(part % 251) as u8; WRITE_BYTES]).await?;
                sleep(Duration::from_millis(20)).await;
            }
            file.close().await
        };
        try_join_all(machines.iter().enumerate().map(write)).await.unwrap();
        let each = (requests(&machines) - before) as f64 / machines.len() as f64;
        eprintln!("{each:.1} requests for each rank, with starts over {spread_ms} ms");
        assert!(each <= 12.0, "{each} requests for each rank");
        let expected = (0..machines.len() * WRITES).flat_map(|part| [(part % 251) as u8; WRITE_BYTES]);
        assert!(read_file(&job.observer, inode).await.unwrap().into_iter().eq(expected));
    }
}

/// The calls of PyTorch's `FileStore`, except that a rank looks every 500 ms and not every 10 ms.
pub async fn meet_through_a_file(job: &Job) {
    const RANKS: usize = 1024;
    let machines = boot(job, "node", RANKS / 8).await;
    let inode = job.shared_file().await;
    let begun = Instant::now();
    let meet = |machine| async move {
        sleep(Duration::from_millis(job.world.random.below(2000))).await;
        let file = SimFile::open(machine, inode, UNSTAGED).await?;
        file.lock(true).await?;
        file.write(file.size().await?, b"x").await?;
        file.sync().await?;
        file.unlock().await;
        loop {
            file.lock(false).await?;
            let size = file.size().await?;
            file.unlock().await;
            if size == RANKS as u64 {
                return file.close().await;
            }
            sleep(Duration::from_millis(500)).await;
        }
    };
    let met =
        tokio::time::timeout(Duration::from_secs(300), try_join_all(machines.iter().cycle().take(RANKS).map(meet)));
    met.await.expect("all ranks meet").unwrap();
    eprintln!("{RANKS} ranks have met after {:.1?} and {} requests", begun.elapsed(), requests(&machines));
}

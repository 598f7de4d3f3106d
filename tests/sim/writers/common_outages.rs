//! An outage hits all machines while one has unsaved changes of a file that another one uses.

use std::time::Duration;

use pando_client::OpenMode;
use pando_segments::{Fault, StoreOperation};
use tokio::time::sleep;

use super::file::{SimFile, WRITE, read_file};
use super::job::Job;
use super::link::LinkState;
use crate::faults::repair_all;

const UNSTAGED: OpenMode = OpenMode { staged: false, ..WRITE };
const FILE_BYTES: usize = 2 << 20;

pub async fn keep_the_order_of_calls(job: &Job) {
    for is_write in [false, true] {
        use_during(job, is_write, Duration::ZERO, store_outage(job)).await;
        use_during(job, is_write, Duration::from_secs(5), network_outage(job)).await;
        for lateness in [Duration::ZERO, Duration::from_secs(7)] {
            use_during(job, is_write, Duration::from_secs(5), server_outage(job, lateness)).await;
        }
    }
}

/// It lasts longer than a request waits for a busy file.
async fn store_outage(job: &Job) {
    let machines = &job.machines[..2];
    machines.iter().for_each(|machine| machine.store_faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX));
    sleep(Duration::from_secs(400)).await;
    assert!(!machines[1].client().waits().outages().is_empty(), "the second machine does not report its wait");
    machines.iter().for_each(|machine| machine.store_faults.clear());
}

/// The leader stays, and the machine with the changes is the last to reach it again.
async fn network_outage(job: &Job) {
    let all = || job.machines.iter().chain([&job.observer]);
    all().for_each(|machine| machine.link.set(LinkState::Down));
    sleep(Duration::from_secs(20)).await;
    all().skip(1).for_each(|machine| machine.link.set(LinkState::Up));
    sleep(Duration::from_secs(4)).await;
    job.machines[0].link.set(LinkState::Up);
}

/// The leader changes, and the machine with the changes crashes meanwhile.
async fn server_outage(job: &Job, lateness: Duration) {
    let outage = Duration::from_secs(20);
    sleep(Duration::from_millis(100)).await;
    job.world.nodes().into_iter().for_each(|node| job.world.crash(node));
    let repair = async {
        sleep(outage).await;
        repair_all(&job.world).await;
    };
    tokio::join!(biased; job.machines[0].crash(outage + lateness), repair);
}

async fn use_during(job: &Job, is_write: bool, delay: Duration, outage: impl Future<Output = ()>) {
    let inode = job.shared_file().await;
    let second = SimFile::open(&job.machines[1], inode, UNSTAGED).await.unwrap();
    let first = SimFile::open(&job.machines[0], inode, UNSTAGED).await.unwrap();
    let mut expected = vec![1; FILE_BYTES];
    first.write(0, &expected[..1]).await.unwrap();
    let calls = async {
        first.write(0, &expected).await.unwrap();
        sleep(delay).await;
        if is_write {
            second.write(100, &[2; 10]).await.unwrap();
            expected[100..110].fill(2);
        }
        assert!(second.read_fresh(0, 1000).await.unwrap() == expected[..1000], "a read misses an earlier write");
    };
    tokio::join!(biased; outage, calls);
    first.close().await.unwrap();
    second.close().await.unwrap();
    assert!(read_file(&job.observer, inode).await.unwrap() == expected);
}

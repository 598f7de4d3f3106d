//! Replicas that return or lose their log, hosts that are paused, and disks that block.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::testing_test::*;
use super::*;
use crate::host::Host;
use crate::log::{DiskBatch, DiskRecord, Synced, VisitRecord};
use crate::transport::Solo;

const ONE: NodeId = NodeId(1);

/// Changes the voters, on whichever replica leads.
async fn set_voters(cluster: &Cluster, nodes: &[u64]) {
    let change = async {
        loop {
            let (_, leader) = cluster.leader().await;
            if leader.finish_change().await.is_ok() && leader.change_members(cluster.member_ids(nodes)).await.is_ok() {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, change).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_that_returns_has_a_new_id_and_begins_with_an_image() {
    let mut cluster = Cluster::found(1, options()).await;
    cluster.propose_all(0..50).await;
    for node in [2, 3, 4] {
        cluster.join(NodeId(node), None).await;
    }
    set_voters(&cluster, &[1, 2, 3]).await;
    let old = cluster.nodes[&ONE].group.raft_id();
    cluster.shutdown(ONE).await;
    set_voters(&cluster, &[2, 3, 4]).await;

    let returned = cluster.join(ONE, Some(old)).await;
    assert_ne!(returned.raft_id(), old);
    set_voters(&cluster, &[1, 2, 3, 4]).await;
    cluster.propose("50").await;
    cluster.caught_up(ONE).await;
    assert_eq!(once(&cluster.content(ONE)), numbers(0..51));
    assert!(cluster.disks[&ONE].images_read.load(Ordering::Relaxed) > 0);
    assert_eq!(returned.members(), cluster.members());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_lost_its_log_elects_nobody_and_is_rebuilt() {
    let mut cluster = Cluster::found(3, options()).await;
    let (emptied, behind) = (NodeId(2), NodeId(3));
    cluster.propose("0").await;
    cluster.caught_up(behind).await;
    cluster.crash(behind).await;
    cluster.propose_all(1..10).await;
    cluster.crash(emptied).await;
    cluster.crash(ONE).await;
    std::fs::remove_dir_all(cluster.path(emptied)).unwrap();
    cluster.join(emptied, Some(RaftId::new(emptied, 0))).await;
    let candidate = cluster.up(behind).await;
    tokio::time::sleep(options().election_max * 4).await;
    assert!(!candidate.is_leader(), "it lacks acknowledged changes");

    cluster.up(ONE).await;
    set_voters(&cluster, &[1, 2, 3]).await;
    cluster.crash(ONE).await;
    cluster.propose("10").await;
    cluster.caught_up(emptied).await;
    assert_eq!(once(&cluster.content(emptied)), numbers(0..11));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_to_the_leader_or_to_a_learner_leaves_it_leading() {
    let mut cluster = Cluster::found(1, options()).await;
    let (_, group) = cluster.leader().await;
    group.transfer(ONE).await.unwrap();
    cluster.join(NodeId(2), None).await;
    cluster.net.cut(NodeId(2));
    tokio::select! {
        _ = group.change_members(cluster.member_ids(&[1, 2])) => panic!("the learner is cut off"),
        () = until("there is a learner", || group.members().len() == 2) => {}
    }
    assert!(matches!(group.transfer(NodeId(2)).await, Err(RaftError::NoVoter { .. })));
    group.propose(Bytes::from_static(b"a")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_lease_does_not_outlast_a_suspension() {
    let slept = Arc::new(AtomicU64::new(0));
    let seconds = slept.clone();
    let suspended_time = Arc::new(move || Duration::from_secs(seconds.load(Ordering::Relaxed)));
    let cluster = Cluster::found(3, RaftOptions { suspended_time, ..options() }).await;
    let (leader, group) = cluster.leader().await;
    cluster.net.cut(leader);
    slept.store(5, Ordering::Relaxed);
    assert!(group.read_fence().await.is_err(), "the others may have elected a leader meanwhile");
    cluster.net.heal();
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_reads_need_a_majority_whatever_the_clock_says() {
    let confirming = || RaftOptions { confirm_reads: true, ..options() };
    Cluster::found(1, confirming()).await.leader().await;
    let cluster = Cluster::found(3, confirming()).await;
    let (leader, group) = cluster.leader().await;
    cluster.net.cut(leader);
    assert!(group.read_fence().await.is_err());
}

/// An empty disk whose first write waits until it is released.
#[derive(Default)]
struct StalledDisk {
    entered: AtomicBool,
    released: AtomicBool,
    gave_up: AtomicBool,
}

impl crate::log::LogDisk for StalledDisk {
    fn write(&self, _: DiskBatch) -> io::Result<()> {
        self.entered.store(true, Ordering::SeqCst);
        let begun = Instant::now();
        while !self.released.load(Ordering::SeqCst) && !self.gave_up.load(Ordering::SeqCst) {
            self.gave_up.store(begun.elapsed() > DEADLINE / 3, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn get(&self, _: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn scan(&self, _: &[u8], _: &[u8], _: &mut VisitRecord<'_>) -> io::Result<()> {
        Ok(())
    }

    fn last(&self, _: &[u8], _: &[u8]) -> io::Result<Option<DiskRecord>> {
        Ok(None)
    }

    fn sync_then(&self, done: Synced) {
        done(Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stalled_log_write_does_not_stop_other_groups() {
    let cluster = Cluster::found(3, options()).await;
    let disk = Arc::new(StalledDisk::default());
    let host = Host::open_on(disk.clone(), &cluster.dir.path().join("stalled"), options()).unwrap();
    let group = host.start(GROUP, ONE, MachineDisk::default().machine(), Arc::new(Solo)).await.unwrap();
    tokio::spawn(async move { group.initialize(BTreeMap::from([(ONE, "node-1".to_owned())])).await });
    until("the write has stalled", || disk.entered.load(Ordering::SeqCst)).await;
    cluster.propose("a").await;
    assert!(!disk.gave_up.load(Ordering::SeqCst), "the other group had to wait for the write");
    disk.released.store(true, Ordering::SeqCst);
}

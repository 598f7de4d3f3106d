//! What the collectors free without a command.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use pando_engine::{Kv, read};
use pando_segments::{Fault, StoreFaults, StoreOperation};
use pando_types::command::{Commit, CommitContent, FileCommit, NewSegment};
use pando_types::limits::REPLIES_KEPT_SECONDS;
use pando_types::request::{ReadClusterReport, Response};
use pando_types::{Extent, InodeId, ShardId};
use tokio::time::sleep;

use super::cluster::SimCluster;
use super::mount::{SimMount, name};
use crate::net::MOUNT;
use crate::world::World;

pub async fn leaks(world: Arc<World>) {
    world.start_cluster(1, 1).await;
    let mut stored = Vec::new();
    for number in 0..3 {
        let mount = SimMount::connect(&world, format!("{MOUNT}-{number}")).await;
        let segment = mount.meta.segment_id(InodeId::ROOT).await.unwrap();
        world.store.put(segment, vec![vec![0; 100].into()]).await.unwrap();
        stored.push((mount, segment));
    }
    stored[0].0.set_silent(true);
    stored[2].0.meta.shut_down().await;
    sleep(Duration::from_secs(70 * 60)).await;
    assert_eq!(world.store.list().count().await, 2, "the silent mount may come back");

    stored[1].0.meta.supervisor().set_suspended(true);
    stored[0].0.meta.supervisor().set_suspended(true);
    world.nodes().into_iter().for_each(|node| world.crash(node));
    sleep(Duration::from_secs(REPLIES_KEPT_SECONDS)).await;
    stored[1].0.meta.supervisor().set_suspended(false);
    crate::faults::repair_all(&world).await;
    sleep(Duration::from_secs(10 * 60)).await;
    assert_eq!(world.store.list().map(|listed| listed.unwrap().0).collect::<Vec<_>>().await, [stored[1].1]);
}

pub async fn refused_deletions(world: Arc<World>, faults: &StoreFaults) {
    world.start_cluster(1, 1).await;
    let mount = SimMount::connect(&world, MOUNT.into()).await;
    let inode = mount.create("f").await.unwrap();
    store_content(&world, &mount, inode).await;
    sleep(Duration::from_secs(10)).await;

    faults.inject(StoreOperation::Delete, Fault::Deny, u32::MAX);
    mount.meta.unlink(InodeId::ROOT, &name("f"), Some(inode)).await.unwrap();
    sleep(Duration::from_secs(55)).await;
    assert_eq!(problems(&world).await, "");
    sleep(Duration::from_secs(10)).await;
    let found = problems(&world).await;
    assert!(found.contains("garbage-scan of shard 0 has been failing") && found.contains("credentials"), "{found}");

    faults.clear();
    sleep(Duration::from_secs(65)).await;
    assert_eq!(problems(&world).await, "");
    assert_eq!(world.store.list().count().await, 0);
}

async fn store_content(world: &World, mount: &SimMount, inode: InodeId) {
    let length = 10_000;
    let id = mount.meta.segment_id(inode).await.unwrap();
    world.store.put(id, vec![vec![0; length as usize].into()]).await.unwrap();
    let content = CommitContent::Extents(vec![Extent { offset: 0, length, segment: id, segment_offset: 0 }]);
    let file = FileCommit {
        inode,
        cut: None,
        punch: Vec::new(),
        content,
        size: length,
        change: Default::default(),
        changed: None,
        base: None,
        moved: false,
    };
    let commit = Commit { files: vec![file], segments: vec![NewSegment { id, length }] };
    mount.meta.commit(commit).await.unwrap().remove(0).unwrap();
}

async fn problems(world: &World) -> String {
    let Response::ClusterReport(report) = world.ask_leader(ShardId(0), ReadClusterReport).await else { panic!() };
    report.problems.join("\n")
}

/// A new leader would keep all deleted files for such a session, and charge them to their quotas.
pub async fn copied_session(world: Arc<World>) {
    let client = SimCluster::start(world.clone(), 3, 1).await.library().await;
    client.create("f").await.unwrap();
    client.set_silent(true);
    world.split(ShardId(0)).await;
    let kv = world.kv(world.leader(ShardId(1)).await);
    assert_eq!(read::sessions(&kv.view(), ShardId(1)).unwrap().len(), 1);
    client.set_silent(false);
    client.meta.close().await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(read::sessions(&kv.view(), ShardId(1)).unwrap(), []);
}

pub async fn history(world: Arc<World>) {
    let mount = SimCluster::start(world, 3, 3).await.library().await;
    let mut directories = Vec::new();
    for top in ["inside", "outside"] {
        mount.mkdir(top).await.unwrap();
        directories.push(mount.mkdir(&format!("{top}/d")).await.unwrap());
        mount.meta.fragment(&format!("{top}/d")).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        for number in 0..50 {
            mount.create(&format!("{top}/d/{number}")).await.unwrap();
        }
    }
    mount.meta.create_snapshot(mount.stat("inside").await.unwrap().inode, name("s"), 0).await.unwrap();
    for directory in directories {
        for number in 0..50 {
            let file = name(&number.to_string());
            let inode = mount.meta.lookup(directory, &file).await.unwrap().inode;
            mount.meta.unlink(directory, &file, Some(inode)).await.unwrap();
        }
    }
    sleep(Duration::from_secs(180)).await;
    assert_eq!(mount.meta.kept().await.unwrap().inodes, 50);
}

//! Restores every restore point of a cluster with faults of all kinds, also in its store.
//!
//! A point's own generation has no snapshot, so it is compared with the snapshots on both sides.
//! Its objects are also replayed to the last snapshot before it, which they must give exactly.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use pando_engine::keys::inode::Inode;
use pando_engine::keys::{self, KeyKind, history};
use pando_engine::kv::mem::MemKv;
use pando_engine::read::{self, SnapshotView};
use pando_engine::{Kv, View};
use pando_metaserver::restore::{RestoreError, StoredBackup};
use pando_segments::{Fault, StoreFaults, StoreOperation};
use pando_types::backup::RestorePoint;
use pando_types::backup_settings::StoreAddress;
use pando_types::{Generation, ShardId};
use tokio::time::sleep;

use crate::client::Client;
use crate::mounts::cluster::copy_shard;
use crate::random_faults::work_during;
use crate::world::{World, token};
use crate::{faults, snapshots};

/// The inodes, names, extents, attributes and back-links of all shards.
type Files = BTreeMap<Vec<u8>, Vec<u8>>;

pub async fn under_faults(world: Arc<World>, store_faults: &StoreFaults) {
    world.start_cluster(faults::node_count(&world), world.random.between(1, 3) as usize).await;
    let mut restored = BTreeMap::new();
    let trouble = async {
        let taking = tokio::spawn(take_snapshots(Client::new(&world, 9).await));
        for _ in 0..3 {
            let fault = *world.random.pick(&[Fault::Deny, Fault::LoseAnswer, Fault::Slow(Duration::from_secs(2))]);
            store_faults.inject(StoreOperation::Put, fault, world.random.below(4) as u32);
            faults::inject(&world, Duration::from_secs(4)).await;
            faults::repair_all(&world).await;
            sleep(Duration::from_secs(8)).await;
        }
        taking.abort();
    };
    let work = async {
        work_during(&world, Duration::from_millis(500), trouble).await;
        // The last unneeded history is dropped meanwhile.
        sleep(Duration::from_secs(90)).await;
    };
    tokio::select! {
        biased;
        () = work => {}
        () = restore_points(&world, &mut restored) => {}
    }
    compare_with_snapshots(&world, &restored).await;
    check_idle(&world, store_faults).await;
}

async fn take_snapshots(mut client: Client) {
    for number in 0..u64::MAX {
        snapshots::take(&mut client, &format!("s-{number}")).await;
        sleep(Duration::from_millis(client.random.below(2000))).await;
    }
}

async fn open(world: &World) -> Result<StoredBackup, RestoreError> {
    let address = StoreAddress { url: "memory".into(), s3_endpoint: None };
    StoredBackup::open(world.store.clone(), &address, "sim", &token()).await
}

/// Restores each point when it appears, and again when it has become the oldest. Never ends.
async fn restore_points(world: &World, restored: &mut BTreeMap<Generation, Files>) {
    let mut seen = BTreeSet::new();
    loop {
        sleep(Duration::from_millis(397)).await;
        let backup = match open(world).await {
            Err(RestoreError::NoBackup(_)) if seen.is_empty() => continue,
            opened => opened.unwrap(),
        };
        for point in backup.points.iter().filter(|point| seen.insert((**point, **point == backup.points[0]))) {
            if let Err(error) = restore(&backup, *point, restored).await {
                assert!(!open(world).await.unwrap().points.contains(point), "{point:?}: {error}");
            }
        }
    }
}

async fn restore(
    backup: &StoredBackup,
    point: RestorePoint,
    restored: &mut BTreeMap<Generation, Files>,
) -> Result<(), RestoreError> {
    let manifest = backup.manifest(point).await?;
    let mut rebuild = async |generation| {
        let kv = Arc::new(MemKv::new());
        backup.rebuild(RestorePoint { generation, ..point }, &manifest, &kv, &|_| ()).await?;
        let files = files_at(&kv.view(), Generation::LAST);
        assert!(restored.insert(generation, files.clone()).is_none_or(|earlier| earlier == files));
        Ok::<_, RestoreError>(kv)
    };
    let kv = rebuild(point.generation).await?;
    if let Some(last) = read::snapshots(&kv.view(), ShardId(0)).unwrap().live.last()
        && manifest.chains.values().all(|chain| chain.image.position.generation <= last.generation)
    {
        rebuild(last.generation).await?;
    }
    Ok(())
}

fn files_at(view: &impl View, generation: Generation) -> Files {
    let mut all = Vec::new();
    let (from, to) = keys::whole();
    let visit = &mut |key: &[u8], _: &[u8]| {
        let is_history = keys::split(key).unwrap().1 == KeyKind::History;
        all.push(if is_history { history::parse(key).unwrap().0 } else { key.to_vec() });
        ControlFlow::Continue(())
    };
    view.scan(&from, &to, visit).unwrap();
    all.retain(|key| history::is_versioned(key));
    let past = SnapshotView::new(view, generation);
    let mut files: Files =
        all.into_iter().filter_map(|key| past.get(&key).unwrap().map(|value| (key, value))).collect();
    // A snapshot keeps no file that had lost its last name.
    files.retain(|key, value| {
        keys::split(key).unwrap().1 != KeyKind::Inode || Inode::decode(value).unwrap().head.nlink > 0
    });
    files
}

async fn compare_with_snapshots(world: &World, restored: &BTreeMap<Generation, Files>) {
    let kv = MemKv::new();
    for shard in world.map().await.shards {
        copy_shard(&*world.kv(world.leader(shard.id).await), shard.id, &kv);
    }
    let taken = read::snapshots(&kv.view(), ShardId(0)).unwrap().live;
    let mut exact = 0;
    for snapshot in taken.iter().map(|snapshot| snapshot.generation) {
        let expected = files_at(&kv.view(), snapshot);
        for (generation, files) in restored {
            if *generation <= snapshot {
                assert_survivors(files, *generation, &expected);
            }
            if *generation >= snapshot {
                assert_survivors(&expected, snapshot, files);
            }
            exact += usize::from(*generation == snapshot);
        }
    }
    world.record(&"restored", &(restored.len(), exact));
    assert!(restored.len() >= 10 && exact >= 2, "{} restores, {exact} of them at a snapshot", restored.len());
    assert!(
        restored.values().last() == Some(&files_at(&kv.view(), Generation::LAST)),
        "the last changes are in no point"
    );
}

/// Each record of a later state that was written by `generation` must be in the earlier state.
fn assert_survivors(earlier: &Files, generation: Generation, later: &Files) {
    assert!(earlier.iter().all(|(key, value)| history::birth(key, value) <= generation));
    for (key, value) in later.iter().filter(|(key, value)| history::birth(key, value) <= generation) {
        assert_eq!(earlier.get(key), Some(value), "{} in {generation:?}", key.escape_ascii());
    }
}

/// One point is left, with few objects beside its own, and the store gets no request.
async fn check_idle(world: &World, store_faults: &StoreFaults) {
    let backup = open(world).await.unwrap();
    let [point] = backup.points[..] else { panic!("{:?}", backup.points) };
    let chains = backup.manifest(point).await.unwrap().chains;
    let needed: u64 = chains.values().flat_map(|chain| chain.runs()).map(|run| run.count).sum();
    let stored = world.store.list_backup("shards").await.unwrap().count().await as u64;
    assert!(stored <= needed + 4 * chains.len() as u64, "{stored} objects, of which {needed} are needed");
    let operations = [StoreOperation::Put, StoreOperation::Get, StoreOperation::Delete, StoreOperation::List];
    let before = operations.map(|operation| store_faults.calls(operation));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(operations.map(|operation| store_faults.calls(operation)), before);
}

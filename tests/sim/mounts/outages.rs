//! What sessions, leaders and many mounts do in outages and after them.

use std::sync::Arc;
use std::time::Duration;

use pando_engine::{Kv, read};
use pando_segments::{Fault, StoreFaults, StoreOperation};
use pando_types::request::TransferShard;
use pando_types::{NodeId, ShardId};
use tokio::time::{Instant, sleep};

use super::cluster::{SimCluster, on_each};
use super::scale::Size;
use crate::faults;
use crate::world::{World, address};

const ROOT: ShardId = ShardId(0);
/// Longer than a session.
const OUTAGE_TIME: Duration = Duration::from_secs(60);
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// The time without a leader does not count, nor do a leader's first and last second.
pub async fn dead_session(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 1).await;
    let living = cluster.mount().await;
    let returning = cluster.mount().await;
    let dead = cluster.mount().await;
    let survivors = [&living, &returning].map(|mount| mount.meta.session().unwrap());
    dead.set_silent(true);
    for round in 0..8 {
        returning.set_silent(round % 3 != 2);
        let leader = world.leader(ROOT).await;
        if world.random.one_in(2) {
            world.crash(leader);
            world.leader(ROOT).await;
            faults::repair_all(&world).await;
        } else {
            world.ask(&address(leader), TransferShard { shard: ROOT, to: NodeId(leader.0 % 3 + 1) }).await.unwrap();
        }
        sleep(Duration::from_secs(7)).await;
    }
    assert_eq!(read::sessions(&world.kv(world.leader(ROOT).await).view(), ROOT).unwrap(), survivors);
}

pub async fn lost_store(world: Arc<World>) {
    let store_faults = [(); 3].map(|()| StoreFaults::new());
    for (node, faults) in (1..).zip(&store_faults) {
        world.node_stores.lock().unwrap().insert(NodeId(node), world.store.clone().with_faults(faults.clone()));
    }
    let mount = SimCluster::start(world.clone(), 3, 3).await.library().await;
    sleep(Duration::from_secs(60)).await;
    let first = world.leader(ROOT).await;
    for faults in &store_faults {
        faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    }
    for number in 0..20 {
        mount.create(&format!("all-{number}")).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(world.leader(ROOT).await, first, "no other node is better off");
    }
    for (_, faults) in (1..).zip(&store_faults).filter(|(node, _)| *node != first.0) {
        faults.clear();
    }
    sleep(Duration::from_secs(20)).await;
    for _ in 0..60 {
        assert!(world.replicas().await[&first].iter().all(|replica| replica.leader != Some(first)));
        sleep(Duration::from_secs(1)).await;
    }
    store_faults[first.0 as usize - 1].clear();
    sleep(Duration::from_secs(60)).await;
    assert!(world.replicas().await[&first].iter().any(|replica| replica.leader == Some(first)));
}

/// Each mount has a call that waits. The first outage keeps the sessions, and the second ends them.
pub async fn recovery(world: Arc<World>, size: Size) {
    let cluster = SimCluster::start(world.clone(), size.nodes, size.shards).await;
    let mounts = cluster.mounts(size.mounts).await;
    let writer = cluster.library().await;
    let job = cluster.top_name(ShardId(1 % size.shards), 0).await;
    writer.mkdir(&job).await.unwrap();
    for mount in &mounts {
        mount.meta.supervisor().waits().set_timeout(Duration::MAX);
    }
    for failed in ["servers", "network"] {
        if failed == "servers" {
            world.nodes().into_iter().for_each(|node| world.crash(node));
        } else {
            mounts.iter().for_each(|mount| mount.set_silent(true));
        }
        let calls = on_each(&mounts, |number, mount| {
            let path = format!("{job}/{failed}-{number}");
            async move { _ = mount.create(&path).await.unwrap() }
        });
        let outage_end = Instant::now() + OUTAGE_TIME;
        let repair = async {
            sleep(OUTAGE_TIME).await;
            mounts.iter().for_each(|mount| mount.set_silent(false));
            faults::repair_all(&world).await;
        };
        tokio::join!(calls, repair);
        let time = outage_end.elapsed();
        println!("{} mounts work again {time:.1?} after an outage of the {failed}", mounts.len());
        assert!(time < RECOVERY_TIME_MAX);
    }
}

//! What single events cost a mount, in counts and in virtual time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use pando_engine::{Kv, read};
use pando_types::command::NewNode;
use pando_types::{Errno, Format, InodeId, NodeId, ShardId, codec};
use tokio::time::{Instant, sleep};

use super::cluster::{SimCluster, on_each};
use super::mount::{SimMount, name};
use super::tree;
use crate::net::MOUNT;
use crate::world::{World, address};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A plain tree, one of hard links, and one whose links lead to another shard.
pub async fn reading_again(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 2).await;
    let writer = cluster.library().await;
    let mut paths = Vec::new();
    for (shard, index) in [(1, 0), (1, 1), (0, 0)] {
        paths.push(cluster.top_name(ShardId(shard), index).await);
    }
    let top = tree::write(&writer, &paths[0]).await;
    tree::write(&writer, &paths[1]).await;
    tree::link(&writer, &paths[1], &paths[2]).await;
    writer.meta.close().await;
    sleep(seconds(3)).await;
    let mounts = cluster.mounts(3).await;
    let read = async |when: &str, requests_max: u64, bytes_max: u64| {
        for (mount, path) in mounts.iter().zip(&paths) {
            let measured = cluster.measure(tree::read(mount, InodeId::ROOT, path)).await;
            let bytes = measured.sum(|work| work.bytes);
            assert!(measured.requests() <= requests_max, "{when}, {path}: {} requests", measured.requests());
            assert!(bytes <= bytes_max, "{when}, {path}: {bytes} bytes");
        }
    };
    let contents = tree::FILES * tree::FILE_BYTES as u64;
    read("at first", tree::FILES / 2, 3 * contents).await;
    read("again", tree::FILES / 10, contents / 2).await;
    read("a third time", 0, 0).await;
    sleep(seconds(3600)).await;
    read("an hour later", tree::FILES / 10, contents / 2).await;
    for is_silent in [true, false] {
        mounts.iter().for_each(|mount| mount.set_silent(is_silent));
        sleep(seconds(5)).await;
    }
    assert!(mounts[0].kernel.lost.load(Ordering::Relaxed) > 0);
    read("after a late poll", tree::FILES / 10, contents / 2).await;
    world.crash(cluster.leader_of(top).await);
    sleep(seconds(6)).await;
    read("after a fail-over", tree::FILES / 10, contents / 2).await;
}

pub async fn snapshot(world: Arc<World>) {
    let cluster = SimCluster::start(world, 6, 2).await;
    let writer = cluster.library().await;
    let path = cluster.top_name(ShardId(1), 0).await;
    let top = tree::write(&writer, &path).await;
    writer.meta.create_snapshot(top, name("v1"), 0).await.unwrap();
    writer.rename(&format!("{path}/d0"), &format!("{path}/gone")).await.unwrap();
    writer.meta.close().await;
    let mount = cluster.mount().await;
    let frozen = mount.meta.resolve(top, &[b".snap", b"v1"]).await.unwrap();
    sleep(seconds(200)).await;
    let first = cluster.measure(tree::read(&mount, frozen, "")).await;
    assert!(first.busiest_share() < 0.4 && first.requests() < tree::FILES / 4, "{:?}", first.nodes);
    assert!(cluster.measure(sleep(seconds(300))).await.messages() <= 301, "it polls only shard 0");
    assert_eq!(cluster.measure(tree::read(&mount, frozen, "")).await.requests(), 1);
    writer.meta.delete_snapshot(top, name("v1")).await.unwrap();
    sleep(seconds(1)).await;
    assert_eq!(mount.list(frozen).await.unwrap_err().errno, Errno::ESTALE);
}

/// The kernel looks up the name of a snapshot once a second.
pub async fn snapshot_name(world: Arc<World>) {
    let cluster = SimCluster::start(world, 6, 6).await;
    let writer = cluster.library().await;
    let path = cluster.top_name(ShardId(1), 0).await;
    let top = writer.mkdir(&path).await.unwrap();
    let inner = writer.mkdir(&format!("{path}/inner")).await.unwrap();
    writer.meta.create_snapshot(top, name("v1"), 0).await.unwrap();
    let mount = cluster.mount().await;
    sleep(seconds(3)).await;
    let find = async |directory| mount.meta.resolve(directory, &[b".snap", b"v1"]).await;
    let first = find(top).await.unwrap();
    let use_snapshot = async {
        for _ in 0..30 {
            sleep(seconds(1)).await;
            assert_eq!(find(top).await.unwrap(), first);
        }
    };
    let measured = cluster.measure(use_snapshot).await;
    assert!(measured.requests() <= 33 && measured.busiest_share() < 0.5, "{:?}", measured.nodes);
    // Each client declares its holdings to both shards.
    assert!(measured.sum(|work| work.others) <= 4, "shard 0 is asked: {:?}", measured.nodes);

    let inherited = find(inner).await.unwrap();
    writer.meta.create_snapshot(inner, name("v1"), 0).await.unwrap();
    assert_ne!(find(inner).await.unwrap(), inherited, "the nearer snapshot hides the other");
    writer.meta.delete_snapshot(top, name("v1")).await.unwrap();
    assert_eq!(find(top).await.unwrap_err().errno, Errno::ENOENT);
    writer.meta.create_snapshot(top, name("v1"), 0).await.unwrap();
    assert_ne!(find(top).await.unwrap(), first);
}

/// Deletes that come one by one, and so share no work.
pub async fn single_deletes(world: Arc<World>) {
    const MOUNTS: usize = 300;
    const FILES: usize = 100;
    let cluster = SimCluster::start(world, 3, 1).await;
    let writer = cluster.library().await;
    let directory = writer.mkdir("private").await.unwrap();
    let files = tree::fill(&writer, directory, FILES, 0).await;
    let _mounts = cluster.mounts(MOUNTS).await;
    sleep(seconds(15)).await;
    let delete = async {
        for (number, file) in files.iter().enumerate() {
            writer.meta.unlink(directory, &tree::module(number), Some(*file)).await.unwrap();
            sleep(Duration::from_millis(50)).await;
        }
        sleep(seconds(4)).await;
    };
    let busy = cluster.measure(delete).await;
    assert_eq!(writer.meta.totals().await.unwrap().inodes, 2, "the files are freed");
    let idle = cluster.measure(sleep(busy.time)).await;
    let keys = (busy.sum(|work| work.keys) - idle.sum(|work| work.keys)) as usize / FILES;
    assert!(keys < MOUNTS / 2, "{keys} keys for each delete");
}

/// More files than a leader tracks at once, twice over.
pub async fn many_deletes(world: Arc<World>) {
    const DIRECTORIES: usize = 14;
    const FILES: usize = 10_000;
    let cluster = SimCluster::start(world, 3, 1).await;
    let writer = cluster.library().await;
    let _mounts = cluster.mounts(2).await;
    let top = writer.mkdir("large").await.unwrap();
    for number in 0..DIRECTORIES {
        tree::fill(&writer, writer.mkdir(&format!("large/{number}")).await.unwrap(), FILES, 0).await;
    }
    writer.meta.detach(InodeId::ROOT, &name("large"), top).await.unwrap();
    let mut inodes = u64::MAX;
    let mut freed_at = Instant::now();
    while inodes > 1 {
        sleep(seconds(1)).await;
        let left = writer.meta.totals().await.unwrap().inodes;
        if left < inodes {
            inodes = left;
            freed_at = Instant::now();
        }
        assert!(freed_at.elapsed() < seconds(8), "the collector pauses with {inodes} inodes left");
    }
}

pub async fn open_in_a_failover(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 1).await;
    let writer = cluster.library().await;
    let reader = cluster.mount().await;
    let file = writer.create("open").await.unwrap();
    reader.kernel.open.lock().unwrap().insert(file);
    writer.meta.unlink(InodeId::ROOT, &name("open"), Some(file)).await.unwrap();
    world.crash(cluster.leader_of(file).await);
    sleep(seconds(10)).await;
    reader.open(file).await.unwrap();
    reader.kernel.open.lock().unwrap().clear();
    sleep(seconds(4)).await;
    assert_eq!(writer.meta.getattr(file).await.unwrap_err().errno, Errno::ENOENT);
}

/// A client is redirected again and again until there is a new leader.
pub async fn redirects(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 6, 64).await;
    let mount = cluster.mount().await;
    sleep(seconds(11)).await;
    let map_bytes = codec::encode(Format::Message.newest(), &world.map().await).len() as u64;
    world.crash(cluster.leader_of(InodeId::ROOT).await);
    let measured = cluster.measure(async { mount.create("new").await.unwrap() }).await;
    assert!(measured.messages() > 10, "{:?}", measured.nodes);
    let bytes = measured.sum(|work| work.bytes) / measured.messages();
    assert!(bytes < map_bytes / 4, "{bytes} bytes for each message, and {map_bytes} for the map");
}

pub async fn idle_shards(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 9, 3).await;
    let mount = cluster.mount().await;
    let mut files = Vec::new();
    for shard in [1, 2] {
        let top = mount.mkdir(&cluster.top_name(ShardId(shard), 0).await).await.unwrap();
        files.push((top, tree::fill(&mount, top, 2, 1).await));
    }
    let [(open_top, open), (idle_top, idle)] = &files[..] else { unreachable!() };
    mount.kernel.open.lock().unwrap().insert(open[0]);
    let session = mount.meta.session().unwrap();
    sleep(seconds(140)).await;
    let polls = cluster.measure(sleep(seconds(100))).await.messages();
    assert!((190..=202).contains(&polls), "{polls} polls of shard 0 and of the open file's shard");

    // Neither a new shard nor a new leader ends the session, or waits for it.
    world.split(ShardId(2)).await;
    sleep(seconds(10)).await;
    world.crash(cluster.leader_of(*idle_top).await);
    sleep(seconds(400)).await;
    let other = cluster.library().await;
    let is_freed = async |top, number, file| {
        other.meta.unlink(top, &tree::module(number), Some(file)).await.unwrap();
        sleep(seconds(6)).await;
        other.meta.getattr(file).await.is_err()
    };
    assert!(is_freed(*idle_top, 0, idle[0]).await);
    assert!(!is_freed(*open_top, 0, open[0]).await);
    mount.kernel.open.lock().unwrap().insert(idle[1]);
    mount.open(idle[1]).await.unwrap();
    assert!(!is_freed(*idle_top, 1, idle[1]).await, "the open has brought the mount back");
    mount.make(*idle_top, name("new"), NewNode::File).await.unwrap();
    assert_eq!(mount.meta.session(), Some(session));

    mount.kernel.open.lock().unwrap().clear();
    sleep(seconds(140)).await;
    mount.set_silent(true);
    sleep(seconds(340)).await;
    for shard in world.map().await.shards {
        let kv = world.kv(world.leader(shard.id).await);
        assert_eq!(read::holdings(&kv.view(), shard.id, session).unwrap(), None, "in shard {}", shard.id);
    }
}

pub async fn silent_mount(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 1).await;
    let writer = cluster.library().await;
    let held = writer.mkdir(&cluster.top_name(ShardId(0), 0).await).await.unwrap();
    let free = writer.mkdir(&cluster.top_name(ShardId(0), 1).await).await.unwrap();
    let mount = cluster.mount().await;
    sleep(seconds(11)).await;
    let new = name("new");
    mount.walk(held, "").await.unwrap();
    assert_eq!(mount.lookup(held, &new).await.unwrap_err().errno, Errno::ENOENT);
    assert!(mount.meta.has_copy(held));
    let leader = cluster.leader_of(held).await;
    mount.set_silent(true);
    world.crash(leader);
    let crashed = Instant::now();
    writer.make(free, new.clone(), NewNode::File).await.unwrap();
    assert!(crashed.elapsed() <= seconds(3), "{:?}", crashed.elapsed());
    writer.make(held, new, NewNode::File).await.unwrap();
    assert!(crashed.elapsed() > seconds(3) && !mount.meta.has_copy(held));
}

/// A machine that loses its power refuses no connection.
pub async fn silent_leader(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 1).await;
    let mounts = cluster.mounts(5).await;
    mounts[0].meta.create_snapshot(InodeId::ROOT, name("v1"), 0).await.unwrap();
    for mount in &mounts {
        mount.walk(InodeId::ROOT, "").await.unwrap();
    }
    sleep(Duration::from_millis(world.random.between(11_000, 12_000))).await;
    let leader = address(cluster.leader_of(InodeId::ROOT).await);
    for other in
        world.nodes().into_iter().map(address).chain((0..mounts.len()).map(|number| format!("{MOUNT}-{number}")))
    {
        world.net.cut(&other, &leader);
        world.net.cut(&leader, &other);
    }
    let measured =
        cluster.measure(async { mounts[0].make(InodeId::ROOT, name("new"), NewNode::File).await.unwrap() }).await;
    // The first attempt takes three seconds.
    assert!(measured.time < Duration::from_millis(3300), "{:?}", measured.time);
    let read_from_all_replicas = async {
        for _ in 0..6 {
            mounts[0].meta.resolve(InodeId::ROOT, &[b".snap", b"v1"]).await.unwrap();
        }
    };
    let time = cluster.measure(read_from_all_replicas).await.time;
    assert!(time < seconds(1), "the former leader is asked as a follower: {time:?}");
}

/// The listings that wait would keep the leader busy for over five seconds.
pub async fn overload(world: Arc<World>) {
    let cluster = SimCluster::start(world.clone(), 3, 1).await;
    let writer = cluster.library().await;
    let large = writer.mkdir("large").await.unwrap();
    tree::fill(&writer, large, 5000, 0).await;
    let mounts = cluster.mounts(100).await;
    sleep(seconds(3)).await;
    let leader = cluster.leader_of(large).await;
    cluster.processors.iter().for_each(|processor| processor.slow_down(8));
    let end = Instant::now() + seconds(10);
    let list = |_, mount: Arc<SimMount>| async move {
        let reader = || async {
            while Instant::now() < end {
                mount.meta.readdir(mount.walk(InodeId::ROOT, "large").await.unwrap(), None, true, 1024).await.unwrap();
            }
        };
        join_all(Vec::from_iter((0..16).map(|_| reader()))).await;
    };
    let measured = cluster.measure(on_each(&mounts, list)).await;
    assert!(Duration::from_nanos(measured.most(|work| work.busy_nanos)) > seconds(15));
    assert_eq!(mounts.iter().map(|mount| mount.kernel.lost.load(Ordering::Relaxed)).sum::<usize>(), 0);
    assert_eq!(cluster.leader_of(large).await, leader);
}

/// The messages of mounts in the two seconds after a follower of shard 0 has moved. Another replica
/// moves back for balance. If that one leads, mounts must find its successor, so this tries again.
async fn messages_of_a_move(world: &World, cluster: &SimCluster, shards: u32) -> u64 {
    const TRIES_MAX: u32 = 10;
    let leaders = || join_all((0..shards).map(|shard| world.leader(ShardId(shard))));
    let mut to = NodeId(4);
    for _ in 0..TRIES_MAX {
        let before = leaders().await;
        let from = (1..=4).map(NodeId).find(|node| *node != before[0] && *node != to).unwrap();
        world.ask_leader(ShardId(0), pando_types::request::MoveReplica { shard: ShardId(0), from, to }).await;
        let messages = cluster.measure(sleep(seconds(2))).await.messages();
        if leaders().await == before {
            return messages;
        }
        to = from;
        sleep(seconds(120)).await;
    }
    panic!("each move has changed a leader");
}

pub async fn new_maps(world: Arc<World>) {
    const SHARDS: u32 = 8;
    let cluster = SimCluster::start(world.clone(), 4, SHARDS).await;
    // The leaders are balanced by then.
    sleep(seconds(120)).await;
    let mount = cluster.mount().await;
    for shard in 0..SHARDS {
        mount.meta.join(mount.mkdir(&cluster.top_name(ShardId(shard), 0).await).await.unwrap()).await.unwrap();
    }
    sleep(seconds(15)).await;
    let messages = async || cluster.measure(sleep(seconds(10))).await.messages();
    let idle = messages().await;
    assert!(idle <= 4 * 10, "{idle}");
    let moved = messages_of_a_move(&world, &cluster, SHARDS).await;
    assert!(moved <= 4 * 2, "{moved}");
    sleep(seconds(30)).await;
    let (split, ()) = futures::future::join(messages(), world.split(ShardId(1))).await;
    assert!(split <= idle + 5 * u64::from(SHARDS), "{split}");
}

//! Measures scaling: a server's memory with few and with many inodes, and creates in one shared
//! directory against creates in private directories, over several shards.
//!
//! Not here: mounts.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use pando_client::{Meta, RetryPolicy};
use pando_tests::bytes::Random;
use pando_tests::cluster::Cluster;
use pando_types::command::NewNode;
use pando_types::{FileName, InodeId, ShardId, SlotId};
use tokio::runtime::Runtime;

use crate::cluster::{NODES, Running, create, rate};
use crate::options::{Options, PANDO};
use crate::report::Results;

/// The number of inodes at the first measurement of memory.
pub const FEW: u64 = 1_000_000;
/// The number of inodes at the second measurement.
pub const MANY: u64 = 5_000_000;
/// Creates of callers with a directory each.
pub const PRIVATE: &str = "create in private directories, 4 shards";
/// Creates of as many callers in one directory.
pub const SHARED: &str = "create in one directory, 4 shards";
const CALLERS: usize = 64;
/// Each measurement of creates takes about this long, divided by the scale.
const TIME: Duration = Duration::from_secs(6);
/// The number of files in each directory.
const FILES: u64 = 20_000;
/// Before memory is read, the server does this many random lookups and fills [`DIRECTORIES`] new
/// directories.
const LOOKUPS: u64 = 200_000;
const DIRECTORIES: u64 = 5;
/// The server's block cache. It is small, so that [`FEW`] inodes already fill it.
const CACHE_BYTES: usize = 64 << 20;

/// The metric of a server's start.
fn start_metric(inodes: u64) -> String {
    format!("start of a server, {} M inodes", inodes / 1_000_000)
}

/// The metric of a server's memory.
pub fn memory_metric(inodes: u64) -> String {
    format!("peak memory of a server, {} M inodes", inodes / 1_000_000)
}

/// Creates in one directory and in many.
pub fn directories(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    let folder = tempfile::Builder::new().prefix("shared-").tempdir_in(work)?;
    Runtime::new()?.block_on(creates(results, folder.path(), TIME / options.scale as u32))
}

async fn creates(results: &mut Results, folder: &Path, time: Duration) -> Result<()> {
    let running = Running::start(folder, NODES, 4).await?;
    for shard in [0, 0, 1].into_iter().zip(2..) {
        running.clients[0].split_shard(ShardId(shard.0)).await.map_err(|e| anyhow!(e))?;
        running.settle(NODES, shard.1).await?;
    }
    let mut own = Vec::new();
    for n in 0..CALLERS {
        own.push(directory(&running.clients[0], &format!("private-{n}")).await?);
    }
    let shared = directory(&running.clients[0], "shared").await?;
    // The order A B B A cancels the effect of a growing state.
    for (metric, directories) in
        [(PRIVATE, own.clone()), (SHARED, vec![shared]), (SHARED, vec![shared]), (PRIVATE, own)]
    {
        let (clients, round) = (running.clients.clone(), results.count(metric));
        let call = move |n: u64| {
            let client = clients[n as usize % clients.len()].clone();
            let directory = directories[n as usize % directories.len()];
            async move { create(&client, directory, &format!("file-{round}-{n:09}"), NewNode::File).await.map(|_| ()) }
        };
        results.add(metric, "ops/s", PANDO, rate(CALLERS, time / 2, call).await?);
    }
    running.stop().await
}

async fn directory(client: &Meta, name: &str) -> Result<InodeId> {
    create(client, InodeId::ROOT, name, NewNode::Directory { slot: SlotId(0) }).await
}

/// Measures the start time and the peak memory of a server process with [`FEW`] and [`MANY`]
/// inodes.
pub fn memory(results: &mut Results, options: &Options) -> Result<()> {
    let (runtime, scale) = (Runtime::new()?, options.scale as u64);
    let mut cluster = Cluster::start_with(1, &format!("cache_bytes = {CACHE_BYTES}\n"));
    let address = cluster.address(0).to_owned();
    let meta = runtime.block_on(Meta::connect(&address, RetryPolicy::default())).map_err(|e| anyhow!(e))?;
    let mut made = Vec::new();
    for inodes in [FEW, MANY] {
        let directories = inodes / FILES / scale;
        runtime.block_on(grow(&meta, &mut made, directories))?;
        cluster.stop(0);
        let start = Instant::now();
        cluster.start_node(0);
        results.add(&start_metric(inodes), "ms", PANDO, start.elapsed().as_secs_f64() * 1000.0);
        runtime.block_on(async {
            look_up(&meta, &made).await?;
            grow(&meta, &mut made, directories + DIRECTORIES).await
        })?;
        results.add(&memory_metric(inodes), "MiB", PANDO, peak_mib(cluster.pid(0).context("a running server")?)?);
    }
    runtime.block_on(meta.close());
    Ok(())
}

fn name(n: u64) -> String {
    format!("a-name-of-usual-length-{n:06}.jpg")
}

/// Adds directories of [`FILES`] files until there are `wanted`.
async fn grow(meta: &Meta, directories: &mut Vec<InodeId>, wanted: u64) -> Result<()> {
    while (directories.len() as u64) < wanted {
        let directory = directory(meta, &format!("dir-{}", directories.len())).await?;
        directories.push(directory);
        let next = Arc::new(AtomicU64::new(0));
        let callers = (0..4 * CALLERS).map(|_| {
            let (meta, next) = (meta.clone(), next.clone());
            tokio::spawn(async move {
                loop {
                    match next.fetch_add(1, Ordering::Relaxed) {
                        n if n < FILES => drop(create(&meta, directory, &name(n), NewNode::File).await?),
                        _ => return anyhow::Ok(()),
                    }
                }
            })
        });
        for caller in callers.collect::<Vec<_>>() {
            caller.await??;
        }
    }
    Ok(())
}

/// Looks files up in random order.
async fn look_up(meta: &Meta, directories: &[InodeId]) -> Result<()> {
    let directories = Arc::new(directories.to_vec());
    let callers = (0..CALLERS as u64).map(|caller| {
        let (meta, directories, mut random) = (meta.clone(), directories.clone(), Random::new(caller));
        tokio::spawn(async move {
            for _ in 0..LOOKUPS / CALLERS as u64 {
                let parent = directories[random.below(directories.len() as u64) as usize];
                let name = FileName::new(name(random.below(FILES)).as_bytes()).map_err(|e| anyhow!(e))?;
                meta.lookup(parent, &name).await.map_err(|e| anyhow!(e))?;
            }
            anyhow::Ok(())
        })
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await??;
    }
    Ok(())
}

/// The peak resident memory of a process.
pub fn peak_mib(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("a process has memory")?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}

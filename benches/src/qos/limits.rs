//! Measures the rates that limits allow on three nodes, with one and four clients and shards.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use pando_client::{Client, ClientConfig, Meta, OpenMode, RetryPolicy};
use pando_segments::{Store, StoreConfig};
use pando_tests::bytes::seeded;
use pando_types::command::{NewNode, Rename, RenameMode};
use pando_types::project::{ProjectChange, QosPolicy};
use pando_types::{FileName, InodeId, ShardId};
use tokio::runtime::Runtime;

use super::{WARM_UP, accuracy, directory, set};
use crate::cluster::{NODES, Running, create, rate};
use crate::options::PANDO;
use crate::report::Results;

const OPERATIONS: u32 = 500;
const BYTES: u64 = 100_000_000;
const FILE_BYTES: usize = 4 << 20;
const CREATORS: usize = 32;
const TRANSFERS: usize = 8;
/// The load is spread over this many directories, and so over all shards.
const DIRECTORIES: usize = 16;
const KINDS: [&str; 3] = ["500 ops/s", "write 100 MB/s", "read 100 MB/s"];

fn metric(kind: &str, clients: usize, shards: usize) -> String {
    format!("{kind}, {clients} clients, {shards} shards")
}

fn accuracy_metric(kind: &str, clients: usize, shards: usize) -> String {
    format!("{kind}, {clients} x {shards}, accuracy")
}

pub fn accuracy_metrics() -> impl Iterator<Item = String> {
    let sizes = [(1, 1), (4, 1), (1, 4), (4, 4)].into_iter();
    sizes.flat_map(|(clients, shards)| KINDS.map(|kind| accuracy_metric(kind, clients, shards)))
}

pub fn measure(results: &mut Results, folder: &Path, time: Duration) -> Result<()> {
    Runtime::new()?.block_on(async {
        let running = Running::start(folder, NODES, 4).await?;
        with_shards(results, &running, 1, time).await?;
        for (shard, count) in [0, 0, 1].into_iter().zip(2..) {
            running.clients[0].split_shard(ShardId(shard)).await?;
            running.settle(NODES, count).await?;
        }
        with_shards(results, &running, 4, time).await?;
        running.stop().await
    })
}

async fn with_shards(results: &mut Results, running: &Running, shards: usize, time: Duration) -> Result<()> {
    for clients in [1, 4] {
        let (admin, none) = (&running.clients[0], QosPolicy::default());
        let names =
            tree(admin, &format!("names-{clients}-{shards}"), QosPolicy { ops: Some(OPERATIONS), ..none }).await?;
        let policy = QosPolicy { read_bytes: Some(BYTES), write_bytes: Some(BYTES), ..none };
        let data = tree(admin, &format!("data-{clients}-{shards}"), policy).await?;
        let (written, files) = writes(running, clients, data, time).await?;
        // Not beside the writes, which make the fsync of the log slow.
        let creating = creates(running.clients[..clients].to_vec(), names, time);
        let (created, read) = tokio::try_join!(creating, reads(running, clients, files, time))?;
        let megabytes = |bytes: f64| (bytes / 1e6, BYTES as f64 / 1e6, "MB/s");
        let figures = [(created, OPERATIONS.into(), "ops/s"), megabytes(written), megabytes(read)];
        for (kind, (got, wanted, unit)) in KINDS.into_iter().zip(figures) {
            results.add(&metric(kind, clients, shards), unit, PANDO, got);
            results.add(&accuracy_metric(kind, clients, shards), "%", PANDO, accuracy(got, wanted));
        }
    }
    Ok(())
}

/// Makes a directory with a policy, and returns its subdirectories.
async fn tree(meta: &Meta, name: &str, policy: QosPolicy) -> Result<Vec<InodeId>> {
    let (root, mut directories) = (directory(meta, InodeId::ROOT, name).await?, Vec::new());
    for number in 0..DIRECTORIES {
        // Only top-level directories are spread over the shards.
        let part = format!("{name}-{number}");
        directories.push(directory(meta, InodeId::ROOT, &part).await?);
        let (name, mode) = (FileName::new(part.as_bytes())?, RenameMode::Replace);
        let (parent, new_name) = (InodeId::ROOT, name.clone());
        meta.rename(Rename { parent, name, new_parent: root, new_name, mode, unheld: None }).await?;
    }
    set(meta, root, ProjectChange::Qos(policy)).await?;
    Ok(directories)
}

/// Calls per second after a warm-up. `call` gets each number once.
async fn warm_rate<F>(callers: usize, time: Duration, call: impl Fn(usize) -> F + Send + Sync + 'static) -> Result<f64>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (call, mut last) = (Arc::new(call), 0.0);
    for (time, first) in [(WARM_UP, 0), (time, 1 << 24)] {
        let call = call.clone();
        last = rate(callers, time, move |n| call(first + n as usize)).await?;
    }
    Ok(last)
}

async fn creates(clients: Vec<Meta>, directories: Vec<InodeId>, time: Duration) -> Result<f64> {
    warm_rate(CREATORS, time, move |n| {
        let (meta, parent) = (clients[n % clients.len()].clone(), directories[n / 4 % DIRECTORIES]);
        async move { create(&meta, parent, &n.to_string(), NewNode::File).await.map(drop) }
    })
    .await
}

/// Clients with empty caches.
async fn connect(running: &Running, count: usize) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let meta = Meta::connect(&running.address(), RetryPolicy::default()).await?;
        let info = meta.mount_info().await?;
        let config = StoreConfig { url: info.object_store, s3_endpoint: info.s3_endpoint, cluster: info.cluster };
        clients.push(Client::new(meta, Store::open(&config).await?, &ClientConfig::default()));
    }
    Ok(clients)
}

async fn close(clients: Vec<Client>) -> Result<()> {
    Ok(futures::future::try_join_all(clients.iter().map(Client::close)).await.map(drop)?)
}

/// Returns the bytes per second that were written and synced, and the files.
async fn writes(
    running: &Running,
    count: usize,
    directories: Vec<InodeId>,
    time: Duration,
) -> Result<(f64, Vec<InodeId>)> {
    let (clients, files) = (connect(running, count).await?, Arc::new(Mutex::new(Vec::new())));
    let (writers, written, bytes) = (clients.clone(), files.clone(), Arc::new(seeded(1, FILE_BYTES)));
    let write = move |n: usize| {
        let (client, parent) = (writers[n % count].clone(), directories[n / 4 % DIRECTORIES]);
        let (written, bytes) = (written.clone(), bytes.clone());
        async move {
            let file = create(client.meta(), parent, &n.to_string(), NewNode::File).await?;
            let handle = client.open(file, OpenMode { write: true, ..OpenMode::default() }).await?.handle;
            client.write(handle, 0, &bytes, false).await?;
            client.fsync(handle).await?;
            client.release(handle).await;
            written.lock().expect("no holder panics").push(file);
            Ok(())
        }
    };
    let per_second = warm_rate(TRANSFERS, time, write).await? * FILE_BYTES as f64;
    close(clients).await?;
    let files = files.lock().expect("no holder panics").clone();
    Ok((per_second, files))
}

/// Returns the bytes per second that were read. A file is read again only after all the others.
async fn reads(running: &Running, count: usize, files: Vec<InodeId>, time: Duration) -> Result<f64> {
    let clients = connect(running, count).await?;
    let (readers, files) = (clients.clone(), Mutex::new(files.into_iter().cycle()));
    let read = move |n: usize| {
        let (client, file) = (readers[n % count].clone(), files.lock().expect("no holder panics").next());
        async move {
            let mode = OpenMode { read: true, ..OpenMode::default() };
            let handle = client.open(file.context("no file was written")?, mode).await?.handle;
            client.read(handle, 0, FILE_BYTES).await?;
            client.release(handle).await;
            Ok(())
        }
    };
    let per_second = warm_rate(TRANSFERS, time, read).await? * FILE_BYTES as f64;
    close(clients).await?;
    Ok(per_second)
}

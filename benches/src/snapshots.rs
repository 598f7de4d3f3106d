//! Measures snapshots on three nodes: of few files against many files, and creates with a snapshot
//! against creates without one.
//!
//! Not here: mounts.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use pando_client::{Client, ClientConfig, CloneProgress, Others};
use pando_segments::{Store, StoreConfig};
use pando_types::command::{Create, NewNode};
use pando_types::{FileName, InodeId};
use tokio::runtime::Runtime;

use crate::cluster::{NODES, Running, create, rate};
use crate::options::{Options, PANDO};
use crate::report::Results;

/// Snapshots per second of a directory with few files.
pub const SMALL: &str = "snapshots of 10 files";
/// Snapshots per second of a directory with many files.
pub const LARGE: &str = "snapshots of 1 M files";
/// Creates in a directory without a snapshot.
pub const WITHOUT: &str = "create, no snapshot";
/// Creates in a directory with a snapshot.
pub const WITH: &str = "create, after a snapshot";
/// Files that are cloned.
pub const CLONED: &str = "clone, files";
/// The large directory holds this many clones of a directory with [`FILES`] files.
const COPIES: usize = 200;
const FILES: usize = 5000;
const SNAPSHOTS: usize = 20;
const CALLERS: usize = 16;
/// Each measurement of creates takes about this long, divided by the scale.
const TIME: Duration = Duration::from_secs(6);

pub fn measure(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    let folder = tempfile::Builder::new().prefix("snapshots-").tempdir_in(work)?;
    Runtime::new()?.block_on(snapshots(results, folder.path(), options.scale))
}

async fn snapshots(results: &mut Results, folder: &Path, scale: usize) -> Result<()> {
    let running = Running::start(folder, NODES, 1).await?;
    let info = running.clients[0].mount_info().await?;
    let config = StoreConfig { url: info.object_store, s3_endpoint: info.s3_endpoint, cluster: info.cluster };
    let client = Client::new(running.clients[0].clone(), Store::open(&config).await?, &ClientConfig::default());
    let (small, base, large) =
        (make(&client, "small", 10).await?, make(&client, "base", FILES).await?, make(&client, "large", 0).await?);

    let original = snapshot(&client, base, "whole").await?;
    let (begun, progress) = (Instant::now(), CloneProgress::default());
    for copy in 0..COPIES / scale {
        let name = FileName::new(copy.to_string().as_bytes())?;
        client.meta().clone_trees(vec![(original, name)], large, Others::Apart, &progress).await?;
    }
    results.add(CLONED, "files/s", PANDO, (COPIES / scale * FILES) as f64 / begun.elapsed().as_secs_f64());

    for (metric, directory) in [(SMALL, small), (LARGE, large)] {
        let mut took: Vec<Duration> = Vec::new();
        for number in 0..SNAPSHOTS {
            let begun = Instant::now();
            snapshot(&client, directory, &number.to_string()).await?;
            took.push(begun.elapsed());
        }
        took.sort();
        results.add(metric, "1/s", PANDO, 1.0 / took[SNAPSHOTS / 2].as_secs_f64());
    }

    // The order A B B A cancels the effect of a growing state.
    for (round, metric) in [WITHOUT, WITH, WITH, WITHOUT].into_iter().enumerate() {
        let directory = make(&client, &format!("creates-{round}"), 100).await?;
        if metric == WITH {
            snapshot(&client, directory, "one").await?;
        }
        let meta = Arc::new(client.meta().clone());
        let made = rate(CALLERS, TIME / scale as u32, move |n| {
            let meta = meta.clone();
            async move { create(&meta, directory, &format!("made-{n}"), NewNode::File).await.map(|_| ()) }
        });
        results.add(metric, "1/s", PANDO, made.await?);
    }
    client.close().await.map_err(|e| anyhow!(e))?;
    running.stop().await
}

/// Creates a directory with `files` files.
async fn make(client: &Client, text: &str, files: usize) -> Result<InodeId> {
    let slot = InodeId::ROOT.slot();
    let directory = create(client.meta(), InodeId::ROOT, text, NewNode::Directory { slot }).await?;
    for file in 0..files {
        create(client.meta(), directory, &format!("file-{file}"), NewNode::File).await?;
    }
    Ok(directory)
}

/// Creates a snapshot by `mkdir` in `.snap`, and returns its root.
async fn snapshot(client: &Client, directory: InodeId, text: &str) -> Result<InodeId> {
    let parent = client.lookup(directory, &FileName::new(b".snap")?).await?.inode;
    let (name, node) = (FileName::new(text.as_bytes())?, NewNode::Directory { slot: directory.slot() });
    Ok(client.create(Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0 }).await?.inode)
}

//! Measures read-ahead and small files against a slow store, and small writes, through a mount in
//! this process.
//!
//! Not here: comparisons with other file systems (`load.rs`).

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, TryStreamExt};
use pando_client::{Client, ClientConfig, Meta, RetryPolicy};
use pando_client_fuse::{MountOptions, Mounted, mount};
use pando_segments::{Fault, Store, StoreConfig, StoreFaults, StoreOperation};
use pando_tests::bytes::seeded;
use pando_tests::pando::{run, text};
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;

use crate::cluster::Running;
use crate::options::{LOCAL, Options, PANDO};
use crate::report::Results;

/// One program reads a file from its beginning to its end.
pub const AHEAD: &str = "read, 1 ms to the store";
/// The baseline: the same store read as with Linux's own read-ahead of 128 KiB.
pub const PIECES: &str = "128 KiB pieces, two at a time, 1 ms to the store";
/// Includes Python's own buffering.
pub const PYTHON: &str = "write of 1,000 bytes each, Python";
/// Each name with the time that is added to an upload. S3 takes about 45 ms to answer one.
const TAR: [(&str, Duration); 2] = [
    ("tar -x of 64 KiB files", Duration::ZERO),
    ("tar -x of 64 KiB files, 45 ms to the store", Duration::from_millis(45)),
];
const TAR_FILES: u64 = 200;
/// Too large to be kept with the metadata, so each file needs the store.
const TAR_FILE_BYTES: usize = 64 << 10;
const LATENCY: Duration = Duration::from_millis(1);
const PIECE_BYTES: u64 = 128 << 10;
const FILE_MIB: usize = 1024;
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(60);
/// Writes to the named file and prints the rate in MB/s, without the time of the close.
const PROGRAM: &str = "
import sys, time
piece, count = b'x' * 1000, int(sys.argv[2])
with open(sys.argv[1], 'wb') as file:
    begun = time.perf_counter()
    for _ in range(count):
        file.write(piece)
    print(count / 1000 / (time.perf_counter() - begun))
";

pub fn measure(results: &mut Results, options: &Options, work: &Path) -> Result<()> {
    let folder = tempfile::Builder::new().prefix("data-").tempdir_in(work)?;
    Runtime::new()?.block_on(streams(results, folder.path(), FILE_MIB / options.scale))
}

async fn streams(results: &mut Results, folder: &Path, mib: usize) -> Result<()> {
    let running = Running::start(folder, 1, 1).await?;
    let info = running.clients[0].mount_info().await.map_err(|e| anyhow!(e))?;
    let config = StoreConfig { url: info.object_store, s3_endpoint: info.s3_endpoint, cluster: info.cluster };
    let store = Store::open(&config).await?;
    let faults = StoreFaults::new();
    faults.inject(StoreOperation::Get, Fault::Slow(LATENCY), u32::MAX);
    let slow = store.clone().with_faults(faults);

    let path = folder.join("mount");
    fs::create_dir(&path)?;
    let (client, mounted) = mounted(&running, store.clone(), &path).await?;
    let file = path.join("file");
    let plain = folder.join("python");
    let (ours, local) = spawn_blocking(move || {
        let rates = (small_writes(&file.with_extension("python"), mib)?, small_writes(&plain, mib)?);
        write(&file, mib).map(|()| rates)
    })
    .await??;
    results.add(PYTHON, "MB/s", PANDO, ours);
    results.add(PYTHON, "MB/s", LOCAL, local);
    unmount(&client, &mounted).await?;

    results.add(PIECES, "MiB/s", PANDO, pieces(&slow, mib / 8).await?);
    let (client, mounted) = self::mounted(&running, slow, &path).await?;
    let file = path.join("file");
    results.add(AHEAD, "MiB/s", PANDO, spawn_blocking(move || read(&file, mib)).await??);
    unmount(&client, &mounted).await?;

    let archive = make_archive(folder)?;
    for (index, (metric, latency)) in TAR.into_iter().enumerate() {
        let faults = StoreFaults::new();
        if !latency.is_zero() {
            faults.inject(StoreOperation::Put, Fault::Slow(latency), u32::MAX);
        }
        let (client, mounted) = self::mounted(&running, store.clone().with_faults(faults), &path).await?;
        let archive = archive.clone();
        let target = path.join(index.to_string());
        results.add(metric, "files/s", PANDO, spawn_blocking(move || unpack(&archive, &target)).await??);
        unmount(&client, &mounted).await?;
    }
    running.stop().await
}

fn make_archive(folder: &Path) -> Result<PathBuf> {
    let tree = folder.join("tree");
    fs::create_dir(&tree)?;
    for number in 0..TAR_FILES {
        fs::write(tree.join(number.to_string()), seeded(number, TAR_FILE_BYTES))?;
    }
    let archive = folder.join("tree.tar");
    tar(&archive, folder, &["--create", "tree"])?;
    Ok(archive)
}

/// Returns the files a second.
fn unpack(archive: &Path, target: &Path) -> Result<f64> {
    fs::create_dir(target)?;
    let begun = Instant::now();
    tar(archive, target, &["--extract", "--no-same-owner"])?;
    Ok(TAR_FILES as f64 / begun.elapsed().as_secs_f64())
}

fn tar(archive: &Path, directory: &Path, arguments: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.arg("--file").arg(archive).arg("--directory").arg(directory).args(arguments);
    let output = run(tar, PROGRAM_TIME_MAX);
    ensure!(output.status.success(), "tar: {}", text(&output));
    Ok(())
}

async fn mounted(running: &Running, store: Store, path: &Path) -> Result<(Client, Mounted)> {
    let meta = Meta::connect(&running.address(), RetryPolicy::default()).await.map_err(|e| anyhow!(e))?;
    let client = Client::new(meta, store, &ClientConfig::default());
    let mounted = mount(client.clone(), path, MountOptions::default()).await?;
    Ok((client, mounted))
}

async fn unmount(client: &Client, mounted: &Mounted) -> Result<()> {
    mounted.unmount().await?;
    client.close().await.map_err(|e| anyhow!(e))
}

/// Writes the file that is read later.
fn write(path: &Path, mib: usize) -> Result<()> {
    let (mut file, block) = (File::create(path)?, seeded(1, 64 << 20));
    block.as_chunks::<{ 1 << 20 }>().0.iter().cycle().take(mib).try_for_each(|piece| file.write_all(piece))?;
    Ok(file.sync_all()?)
}

/// How fast Python writes small pieces into a file.
fn small_writes(path: &Path, mib: usize) -> Result<f64> {
    let mut python = Command::new("python3");
    // The total fits in the client's buffers.
    python.args(["-c", PROGRAM]).arg(path).arg((mib * 256).to_string());
    let output = run(python, PROGRAM_TIME_MAX);
    String::from_utf8_lossy(&output.stdout).trim().parse().with_context(|| text(&output))
}

fn read(path: &Path, mib: usize) -> Result<f64> {
    let (start, mut file, mut buffer, mut total) = (Instant::now(), File::open(path)?, vec![0; 1 << 20], 0);
    while total < mib << 20 {
        let got = file.read(&mut buffer)?;
        ensure!(got > 0, "the file ends after {total} bytes");
        total += got;
    }
    Ok(mib as f64 / start.elapsed().as_secs_f64())
}

/// The rate at which `mib` of the store's segments are read in pieces, in MiB/s.
async fn pieces(store: &Store, mib: usize) -> Result<f64> {
    let segments: Vec<_> = store.list().try_collect().await?;
    let of = |(id, bytes, _)| (0..bytes / PIECE_BYTES).map(move |n| (id, n * PIECE_BYTES..(n + 1) * PIECE_BYTES));
    let wanted: Vec<_> = segments.into_iter().flat_map(of).take(mib << 3).collect();
    let (start, count) = (Instant::now(), wanted.len());
    let reads = wanted.into_iter().map(|(id, range)| store.read(id, range));
    futures::stream::iter(reads).buffered(2).try_for_each(|_| async { Ok(()) }).await?;
    Ok((count >> 3) as f64 / start.elapsed().as_secs_f64())
}

//! Tests of open files as a program sees them, with and without faults. They use a real store in a
//! directory and a fake metadata server.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::StreamExt;
use pando_metaclient::Precondition;
use pando_metaclient::mount_state::MountState;
use pando_metaclient::sent_commit::SentCommit;
use pando_segments::{Fault, Store, StoreFaults, StoreOperation};
use pando_types::command::AttrChange;
use pando_types::limits::{CHECKSUM_BLOCK_BYTES, FILE_BYTES_MAX};
use pando_types::{Errno, FsError, InodeId, SegmentId};
use tempfile::TempDir;

use crate::cache::local::DiskCache;
use crate::file::handle::{HandleId, OpenMode, SeekTo};
use crate::file::receipt::FileFate;
use crate::file::testing::{FakeServer, Random, server, store};
use crate::file::{Buffers, Files};

#[path = "write/append_test.rs"]
mod append;
#[path = "far_test.rs"]
mod far;
#[path = "losses_test.rs"]
mod losses;

const MIB: usize = 1 << 20;
const READ_WRITE: OpenMode = OpenMode {
    read: true,
    write: true,
    truncate: false,
    append: false,
    direct: false,
    kill_privileges: false,
    staged: false,
};
const READ: OpenMode = OpenMode { write: false, ..READ_WRITE };

struct Setup {
    server: Arc<FakeServer>,
    files: Arc<Files>,
    store: Store,
    faults: StoreFaults,
    _directory: TempDir,
}

async fn setup(buffer_bytes: usize) -> Setup {
    setup_with(Buffers { bytes: buffer_bytes as u64, ..Buffers::default() }).await
}

async fn setup_with(buffers: Buffers) -> Setup {
    let directory = tempfile::tempdir().unwrap();
    let (store, faults) = store(directory.path()).await;
    let server = server();
    let files = Files::start(server.clone(), store.clone(), buffers, false);
    Setup { server, files, store, faults, _directory: directory }
}

impl Setup {
    async fn create(&self, inode: u64) -> HandleId {
        let attr = self.server.create(InodeId(inode));
        self.files.open_new(attr, READ_WRITE, self.files.grant_mark()).await.unwrap().handle
    }

    async fn open(&self, inode: u64, mode: OpenMode) -> HandleId {
        self.files.open_for_test(InodeId(inode), mode).await.unwrap().handle
    }

    async fn write(&self, handle: HandleId, offset: usize, data: &[u8]) {
        assert_eq!(self.files.write(handle, offset as u64, data, false, &Precondition::NONE).await, Ok(data.len()));
    }

    async fn close(&self, handle: HandleId) -> Result<(), FsError> {
        let result = self.files.flush(handle).await;
        self.files.release(handle).await;
        result
    }

    async fn read_all(&self, handle: HandleId) -> Vec<u8> {
        read_all(&self.files, handle).await
    }

    /// The content that another client reads.
    async fn read_elsewhere(&self, inode: u64) -> Vec<u8> {
        let other = Files::start(
            self.server.clone(),
            self.store.clone(),
            Buffers { bytes: 16 * MIB as u64, ..Buffers::default() },
            false,
        );
        let opened = other.open_for_test(InodeId(inode), READ).await.unwrap();
        let data = read_all(&other, opened.handle).await;
        other.release(opened.handle).await;
        data
    }

    async fn objects(&self) -> HashSet<SegmentId> {
        self.store.list().map(|object| object.unwrap().0).collect().await
    }
}

async fn read_all(files: &Arc<Files>, handle: HandleId) -> Vec<u8> {
    let mut data = Vec::new();
    loop {
        let part = files.read(handle, data.len() as u64, 300_000).await.unwrap();
        if part.is_empty() {
            return data;
        }
        data.extend_from_slice(&part);
    }
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    for _ in 0..2000 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("{what}");
}

/// Waits until only caches use memory.
async fn wait_until_memory_is_free(setup: &Setup) {
    eventually("all memory is freed", async || {
        setup.files.chunks.clear();
        setup.files.budget.usage().0 == 0
    })
    .await;
}

/// Applies one random change to a file and to its expected content.
async fn change(setup: &Setup, handle: HandleId, random: &mut Random, reference: &mut Vec<u8>, size_max: usize) {
    let offset = random.below(size_max as u64) as usize;
    let longest = 1 << (4 + random.below(18));
    let length = 1 + random.below((size_max - offset).min(longest) as u64) as usize;
    match random.below(10) {
        0 => {
            let change = AttrChange::default();
            let set = setup
                .files
                .set_pending(inode_of(setup, handle), &change, Some(offset as u64), Some(handle), &Precondition::NONE)
                .await;
            assert_eq!(set.unwrap().unwrap().size, offset as u64);
            reference.resize(offset, 0);
        }
        1 => {
            setup.files.fallocate(handle, 3, offset as u64, length as u64, &Precondition::NONE).await.unwrap();
            let end = (offset + length).min(reference.len());
            if offset < end {
                reference[offset..end].fill(0);
            }
        }
        2 => {
            setup.files.fallocate(handle, 0x10, offset as u64, length as u64, &Precondition::NONE).await.unwrap();
            reference.resize(reference.len().max(offset + length), 0);
            reference[offset..offset + length].fill(0);
        }
        _ => {
            let data = random.bytes(length);
            setup.write(handle, offset, &data).await;
            reference.resize(reference.len().max(offset + length), 0);
            reference[offset..offset + length].copy_from_slice(&data);
        }
    }
}

fn inode_of(setup: &Setup, handle: HandleId) -> InodeId {
    setup.files.handle(handle).unwrap().file.inode
}

/// Runs random operations on one file. Every read must return the written bytes, and so must a read
/// by another client after each commit.
async fn random_work(seed: u64, buffer_bytes: usize, size_max: usize, page: u64) {
    random_work_in(&setup(buffer_bytes).await, seed, buffer_bytes, size_max, page).await;
}

async fn random_work_in(setup: &Setup, seed: u64, buffer_bytes: usize, size_max: usize, page: u64) {
    let mut random = Random::new(seed);
    let mut reference = Vec::new();
    let mut handle = setup.create(1).await;
    setup.server.page.store(page, Ordering::Relaxed);
    for step in 0..150 {
        match random.below(12) {
            0 => {
                setup.files.fsync(handle).await.unwrap();
                assert!(setup.read_elsewhere(1).await == reference, "seed {seed}, after fsync in step {step}");
            }
            1 => {
                setup.close(handle).await.unwrap();
                assert!(setup.read_elsewhere(1).await == reference, "seed {seed}, after close in step {step}");
                handle = setup.open(1, READ_WRITE).await;
            }
            2..5 => {
                let offset = random.below(size_max as u64) as usize;
                let length = random.below((size_max as u64).min(8 << 20)) as usize;
                let read = setup.files.read(handle, offset as u64, length).await.unwrap();
                let (from, to) = (offset.min(reference.len()), (offset + length).min(reference.len()));
                assert!(read[..] == reference[from..to.max(from)], "seed {seed}, step {step}: {offset} + {length}");
            }
            5 => check_holes(setup, handle, &reference).await,
            _ => change(setup, handle, &mut random, &mut reference, size_max).await,
        }
    }
    let shown = setup.files.overlay(&setup.server.attr(InodeId(1))).unwrap();
    assert_eq!(shown.size, reference.len() as u64);
    setup.close(handle).await.unwrap();
    assert!(setup.read_elsewhere(1).await == reference, "seed {seed}, at the end");
    assert_eq!(setup.files.table.len(), 0);
    assert!(!setup.files.any_uncommitted());
    wait_until_memory_is_free(setup).await;
    assert!(setup.files.budget.usage().1 <= buffer_bytes as u64);
}

/// Checks that every hole that `seek` reports holds only zeros.
async fn check_holes(setup: &Setup, handle: HandleId, reference: &[u8]) {
    let mut at = 0;
    while let Ok(hole) = setup.files.seek(handle, at, SeekTo::Hole).await {
        let data = setup.files.seek(handle, hole, SeekTo::Data).await.unwrap_or(reference.len() as u64);
        assert!(reference[hole as usize..data as usize].iter().all(|b| *b == 0));
        assert!(hole <= data && data <= reference.len() as u64);
        at = data;
    }
    assert_eq!(at, reference.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_file_matches_the_model() {
    for seed in 0..12 {
        random_work(seed, 4 * MIB, 6000, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_matches_the_model_with_little_memory_and_a_paged_map() {
    for seed in 100..108 {
        random_work(seed, 2 * MIB, MIB + 300_000, 3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_of_several_blocks_matches_the_model() {
    for seed in 200..204 {
        random_work(seed, 32 * MIB, 13 * MIB, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_larger_than_the_budget_stays_within_it() {
    let setup = setup(16 * MIB).await;
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_millis(20)), u32::MAX);
    let handle = setup.create(1).await;
    let data = Random::new(5).bytes(90 * MIB);
    for (n, part) in data.chunks(MIB).enumerate() {
        setup.write(handle, n * MIB, part).await;
    }
    setup.close(handle).await.unwrap();
    assert!(setup.files.budget.usage().1 <= 16 * MIB as u64);
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), 1, "one commit for all of it");
    assert!(setup.read_elsewhere(1).await == data);
    assert_eq!(setup.objects().await, setup.server.segments_of(InodeId(1)), "nothing is left over");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_writers_share_a_small_budget_and_all_finish() {
    let setup = Arc::new(setup(3 * MIB).await);
    let tasks: Vec<_> = (1..33)
        .map(|inode| {
            let setup = setup.clone();
            tokio::spawn(async move {
                let handle = setup.create(inode).await;
                let data = Random::new(inode).bytes(2 * MIB);
                for (n, part) in data.chunks(100_000).enumerate() {
                    setup.write(handle, n * 100_000, part).await;
                }
                let read = setup.read_all(handle).await;
                assert!(read == data);
                setup.close(handle).await.unwrap();
                (inode, data)
            })
        })
        .collect();
    for task in tasks {
        let (inode, data) = task.await.unwrap();
        assert!(setup.read_elsewhere(inode).await == data);
    }
    assert!(setup.files.budget.usage().1 <= 3 * MIB as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_files_closed_together_share_a_segment_and_a_commit() {
    let setup = Arc::new(setup(64 * MIB).await);
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_millis(30)), u32::MAX);
    let tasks: Vec<_> = (1..301)
        .map(|inode| {
            let setup = setup.clone();
            tokio::spawn(async move {
                let handle = setup.create(inode).await;
                setup.write(handle, 0, &vec![inode as u8; 20_000]).await;
                setup.close(handle).await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    let puts = setup.faults.calls(StoreOperation::Put);
    assert!(puts <= 12, "{puts} segments for 300 files");
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), puts);
    for inode in [1, 150, 300] {
        assert_eq!(setup.read_elsewhere(inode).await, vec![inode as u8; 20_000]);
    }
}

#[tokio::test]
async fn tiny_files_need_no_segment() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, b"tiny").await;
    setup.close(handle).await.unwrap();
    assert_eq!(setup.faults.calls(StoreOperation::Put), 0);
    assert_eq!(setup.server.inline_of(InodeId(1)), b"tiny");
    let handle = setup.open(1, OpenMode { append: true, ..READ_WRITE }).await;
    setup.write(handle, 0, b" but growing").await;
    assert_eq!(setup.read_all(handle).await, b"tiny but growing");
    setup.close(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, b"tiny but growing");
    let commits = setup.server.commits.load(Ordering::Relaxed);
    let handle = setup.open(1, READ_WRITE).await;
    setup.files.fsync(handle).await.unwrap();
    setup.close(handle).await.unwrap();
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), commits, "a clean file costs nothing");
}

#[tokio::test]
async fn small_files_commit_inline_and_move_to_a_shared_segment() {
    let setup = setup(64 * MIB).await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    for inode in 1..30 {
        let handle = setup.create(inode).await;
        setup.write(handle, 0, &[inode as u8; 10_000]).await;
        assert_eq!(setup.close(handle).await, Ok(()), "the store is not needed");
    }
    setup.faults.clear();
    let handle = setup.open(1, READ_WRITE).await;
    setup.write(handle, 0, &[99; 10_000]).await;
    let before = setup.server.attr(InodeId(2));
    eventually("the files move to a segment", async || setup.server.inline_of(InodeId(2)).is_empty()).await;
    assert!(setup.objects().await.len() <= 2, "the first file may have its own segment");
    assert_eq!(setup.server.attr(InodeId(2)), before);
    assert_eq!(setup.read_elsewhere(2).await, [2; 10_000]);
    setup.close(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, [99; 10_000]);
    wait_until_memory_is_free(&setup).await;
}

#[tokio::test]
async fn inline_commit_keeps_concurrent_writes_of_another_client() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[0; 30]).await;
    setup.files.fsync(handle).await.unwrap();
    let other = Files::start(
        setup.server.clone(),
        setup.store.clone(),
        Buffers { bytes: 64 * MIB as u64, ..Buffers::default() },
        false,
    );
    let theirs = other.open_for_test(InodeId(1), READ_WRITE).await.unwrap().handle;
    setup.write(handle, 0, b"ours").await;
    other.write(theirs, 10, b"theirs", false, &Precondition::NONE).await.unwrap();
    setup.files.fsync(handle).await.unwrap();
    other.fsync(theirs).await.unwrap();
    let both = [&b"ours"[..], &[0; 6], b"theirs", &[0; 14]].concat();
    assert_eq!(setup.read_elsewhere(1).await, both);
    setup.write(handle, 0, &[7; 30]).await;
    setup.files.fsync(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, [7; 30], "a full overwrite replaces the other client's bytes");
}

#[tokio::test]
async fn other_clients_see_old_content_until_a_rewrite_is_committed() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 5000]).await;
    setup.close(handle).await.unwrap();
    let handle = setup.open(1, OpenMode { truncate: true, ..READ_WRITE }).await;
    assert_eq!(setup.read_elsewhere(1).await, [1; 5000]);
    assert_eq!(setup.read_all(handle).await, b"");
    setup.write(handle, 0, b"new").await;
    assert_eq!(setup.read_elsewhere(1).await, [1; 5000]);
    setup.close(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, b"new");
}

#[tokio::test]
async fn attributes_of_a_dirty_file_are_shown_at_once_and_committed_with_its_bytes() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    let none = AttrChange::default();
    assert_eq!(
        setup.files.set_pending(InodeId(1), &none, None, None, &Precondition::NONE).await,
        Ok(None),
        "not deferred if clean"
    );
    setup.write(handle, 0, &[1; 5000]).await;
    let mtime = pando_types::Timestamp(123_456_789);
    let change = AttrChange { mode: Some(0o600), mtime: Some(pando_types::command::SetTime::At(mtime)), ..none };
    let shown = setup.files.set_pending(InodeId(1), &change, None, None, &Precondition::NONE).await.unwrap().unwrap();
    assert_eq!((shown.mode, shown.mtime, shown.size), (0o600, mtime, 5000));
    assert_eq!(setup.server.attr(InodeId(1)).mode, 0o644);
    assert!(setup.files.any_uncommitted());
    setup.files.commit_inode(InodeId(1)).await.unwrap();
    let committed = setup.server.attr(InodeId(1));
    assert_eq!((committed.mode, committed.mtime, committed.size), (0o600, mtime, 5000));
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), 1);
    assert!(!setup.files.any_uncommitted());
    setup.close(handle).await.unwrap();
}

#[tokio::test]
async fn failed_upload_is_reported_once_per_handle_and_retried() {
    for size in [20_000, 6 * MIB] {
        let setup = setup(64 * MIB).await;
        let first = setup.create(1).await;
        let second = setup.open(1, READ_WRITE).await;
        setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
        let data = Random::new(1).bytes(size);
        setup.write(first, 0, &data[..size / 2]).await;
        setup.write(second, size / 2, &data[size / 2..]).await;
        assert!(setup.files.fsync(first).await.is_err());
        setup.faults.clear();
        assert!(
            setup.files.write(second, 0, b"x", false, &Precondition::NONE).await.is_err(),
            "reported to the other handle"
        );
        assert_eq!(setup.files.fsync(second).await, Ok(()), "reported only once, and no bytes were lost");
        assert!(setup.read_elsewhere(1).await == data);
        setup.close(first).await.unwrap();
        setup.close(second).await.unwrap();
    }
}

#[tokio::test]
async fn close_after_a_failed_writeback_tries_again() {
    for (size, is_over) in [(20_000, true), (6 * MIB, true), (20_000, false), (6 * MIB, false)] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        let data = Random::new(1).bytes(size);
        setup.write(handle, 0, &data).await;
        setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
        assert!(setup.files.commit(&setup.files.table.find(InodeId(1)).unwrap()).await.is_err());
        if is_over {
            setup.faults.clear();
        }
        assert_eq!(setup.close(handle).await.is_ok(), is_over);
        assert!(setup.read_elsewhere(1).await == if is_over { data } else { Vec::new() });
    }
}

/// Two running batches make the third file wait, while memory reclaim tries to upload its blocks.
#[tokio::test(flavor = "multi_thread")]
async fn block_waiting_for_the_packer_survives_reclaim() {
    let (setup, data) = (setup(64 * MIB).await, Random::new(3).bytes(30_000));
    let mut handles = Vec::new();
    for inode in 1..=3 {
        handles.push(setup.create(inode).await);
        setup.write(handles[inode as usize - 1], 0, &data).await;
    }
    let file = setup.files.table.find(InodeId(3)).unwrap();
    let sealed = file.with(|state| state.seal_all());
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_millis(300)), 2);
    let commit = |n: usize| {
        let (files, handle) = (setup.files.clone(), handles[n]);
        async move { files.fsync(handle).await.unwrap() }
    };
    let free_memory = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        setup.files.store_blocks(&file, sealed);
    };
    tokio::join!(commit(0), commit(1), commit(2), free_memory);
    assert!(setup.read_elsewhere(3).await == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_are_read_from_the_local_disk_the_second_time() {
    let (setup, folder) = (setup(64 * MIB).await, tempfile::tempdir().unwrap());
    let data: Vec<_> = (0..8).map(|n| Random::new(n).bytes(5000 + 8000 * n as usize)).collect();
    let writing = data.iter().enumerate().map(|(n, data)| {
        let setup = &setup;
        async move {
            let handle = setup.create(n as u64).await;
            setup.write(handle, 0, data).await;
            setup.close(handle).await.unwrap();
        }
    });
    futures::future::join_all(writing).await;
    eventually("the files move to a segment", async || (0..8).all(|n| setup.server.inline_of(InodeId(n)).is_empty()))
        .await;
    let config = crate::cache::local::LocalCache { folder: folder.path().into(), bytes_max: 64 * MIB as u64 };
    let buffers = Buffers {
        bytes: 64 * MIB as u64,
        local: Some(DiskCache::open(&config, "test", &Default::default()).unwrap()),
        ..Buffers::default()
    };
    let reader = Files::start(setup.server.clone(), setup.store.clone(), buffers, false);
    let read = async || {
        for (n, data) in data.iter().enumerate() {
            let handle = reader.open_for_test(InodeId(n as u64), READ).await.unwrap().handle;
            assert!(read_all(&reader, handle).await == *data, "file {n}");
            reader.release(handle).await;
        }
        reader.chunks.clear();
    };
    read().await;
    let before = setup.faults.calls(StoreOperation::Get);
    // The cache writes to the disk in the background.
    eventually("nothing is fetched any more", async || {
        let before = setup.faults.calls(StoreOperation::Get);
        read().await;
        setup.faults.calls(StoreOperation::Get) == before
    })
    .await;
    assert!(before > 0);
}

/// The first of these delays after which write-back would commit a file.
fn committed_after(setup: &Setup, seconds: &[u64]) -> Option<u64> {
    let is_due =
        |after: &&u64| !setup.files.due_for_writeback(Instant::now() + Duration::from_secs(**after)).is_empty();
    seconds.iter().find(is_due).copied()
}

#[tokio::test]
async fn writeback_waits_longer_for_a_rewritten_file() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 9000]).await;
    assert_eq!(committed_after(&setup, &[0, 10, 60, 700]), Some(10));
    setup.close(handle).await.unwrap();
    let handle = setup.open(1, OpenMode { truncate: true, ..READ_WRITE }).await;
    setup.write(handle, 0, &[2; 9000]).await;
    assert_eq!(committed_after(&setup, &[0, 10, 60, 700]), Some(700), "a log is emptied too, and stays open");
    setup.files.fsync(handle).await.unwrap();
    setup.write(handle, 9000, &[3; 10]).await;
    assert_eq!(committed_after(&setup, &[0, 10, 60, 700]), Some(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_continue_after_the_store_recovers() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    let data = Random::new(1).bytes(100 * MIB);
    let write_all = async {
        for (at, part) in data.chunks(MIB).enumerate() {
            // This program ignores all errors.
            while setup.files.write(handle, (at * MIB) as u64, part, false, &Precondition::NONE).await.is_err() {}
        }
    };
    let come_back = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(setup.files.budget.is_short(), "it waits for memory");
        setup.faults.clear();
    };
    let both = async { tokio::join!(write_all, come_back) };
    tokio::time::timeout(Duration::from_secs(30), both).await.expect("failed blocks are stored when they can be");
    assert!(committed_after(&setup, &[60]).is_some(), "write-back commits the file");
    while setup.files.fsync(handle).await.is_err() {}
    assert!(setup.read_elsewhere(1).await == data);
}

#[tokio::test]
async fn a_file_that_cannot_be_stored_keeps_its_last_committed_content() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 9000]).await;
    setup.close(handle).await.unwrap();
    setup.faults.inject(StoreOperation::Put, Fault::Full, u32::MAX);
    let handle = setup.open(1, READ_WRITE).await;
    setup.write(handle, 0, &[2; 5 * MIB]).await;
    let other = setup.open(1, READ).await;
    let error = setup.close(handle).await.unwrap_err();
    assert_eq!(error.errno, Errno::ENOSPC);
    setup.close(other).await.unwrap();
    setup.faults.clear();
    wait_until_memory_is_free(&setup).await;
    let handle = setup.open(1, READ).await;
    assert_eq!(setup.read_all(handle).await, [1; 9000]);
    setup.close(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, [1; 9000]);
    assert!(!setup.files.any_uncommitted());
}

#[tokio::test]
async fn failed_commit_is_reported_to_a_rename() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 20_000]).await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    assert!(setup.files.commit_inode(InodeId(1)).await.is_err());
    setup.faults.clear();
    assert_eq!(setup.files.commit_inode(InodeId(1)).await, Ok(()), "once");
    assert!(setup.files.flush(handle).await.is_err(), "reported to the handle once");
    assert_eq!(setup.files.flush(handle).await, Ok(()));
    assert_eq!(setup.read_elsewhere(1).await, [1; 20_000]);
}

#[tokio::test]
async fn unanswered_commit_is_not_reported_as_success() {
    for applied in [false, true] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        // These bytes stay in memory until they are committed, so the commit can be repeated.
        setup.write(handle, 0, &[1; 9000]).await;
        setup.server.unanswered.lock().unwrap().push(applied);
        assert!(setup.files.fsync(handle).await.is_err());
        assert_eq!(setup.read_all(handle).await, [1; 9000]);
        assert_eq!(setup.files.fsync(handle).await, Ok(()));
        assert_eq!(setup.read_elsewhere(1).await, [1; 9000]);
        // These bytes have left memory, and are committed in the same segments.
        let data = Random::new(1).bytes(9 * MIB);
        setup.write(handle, 0, &data).await;
        for applied in [false, applied] {
            setup.server.unanswered.lock().unwrap().push(applied);
            assert!(setup.files.fsync(handle).await.is_err());
            assert!(setup.files.stored_bytes() < 10 * MIB as u64);
        }
        assert!(setup.read_all(handle).await == data);
        assert_eq!(setup.files.fsync(handle).await, Ok(()));
        assert!(setup.read_elsewhere(1).await == data);
        // The servers delete those of an ended session. Calls then fail until the file is emptied.
        setup.write(handle, 0, &[2; 5 * MIB]).await;
        setup.server.unanswered.lock().unwrap().push(false);
        assert!(setup.files.fsync(handle).await.is_err());
        setup.server.has_expired.store(true, Ordering::Relaxed);
        setup.server.hides_fates.store(true, Ordering::Relaxed);
        for listed in setup.store.list().collect::<Vec<_>>().await {
            setup.store.delete(listed.unwrap().0).await.unwrap();
        }
        setup.server.hides_fates.store(false, Ordering::Relaxed);
        assert!(setup.files.fsync(handle).await.is_err());
        assert!(setup.files.write(handle, 0, b"x", false, &Precondition::NONE).await.is_err());
        let set = setup
            .files
            .set_pending(InodeId(1), &AttrChange::default(), Some(0), Some(handle), &Precondition::NONE)
            .await;
        assert_eq!(set.unwrap().unwrap().size, 0);
        setup.write(handle, 0, b"again").await;
        assert_eq!(setup.files.fsync(handle).await, Ok(()));
        assert_eq!(setup.read_elsewhere(1).await, b"again");
    }
}

/// Dropping a commit lets the shard delete its reply, which a successor may still ask for.
#[tokio::test]
async fn commit_is_kept_until_its_result_is_in_the_record() {
    let state = MountState::create().unwrap();
    let setup = setup_with(Buffers { bytes: 64 << 20, state, ..Buffers::default() }).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, b"a").await;
    setup.server.unanswered.lock().unwrap().push(false);
    assert!(setup.files.fsync(handle).await.is_err());
    let file = setup.files.handle(handle).unwrap().file.clone();
    let mut receipt = file.query(|state| state.unanswered().unwrap().clone());
    // The file alone has this one.
    receipt.command = Arc::new(SentCommit::unanswered(receipt.command.id));
    let commit = Arc::downgrade(&receipt.command);
    file.with(|state| state.end_commit(FileFate::NotApplied, None));
    file.with(|state| state.next_step(usize::MAX, Instant::now(), Instant::now())).unwrap();
    file.with(|state| state.set_receipt(Some(receipt)));
    file.with(|state| {
        state.requeue_commit();
        assert!(commit.upgrade().is_some());
    });
    assert!(commit.upgrade().is_none());
}

/// A commit that changes nothing does not raise the version, so a higher version is another
/// client's.
#[tokio::test]
async fn remote_change_is_not_mistaken_for_a_local_commit() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    let mut data = Random::new(1).bytes(2 * MIB);
    setup.write(handle, 0, &data).await;
    setup.files.fsync(handle).await.unwrap();
    assert!(setup.read_all(handle).await == data);
    let (size, none) = (Some(2 * MIB as u64), AttrChange::default());
    setup.files.set_pending(InodeId(1), &none, size, Some(handle), &Precondition::NONE).await.unwrap();
    let config = Buffers { bytes: 16 * MIB as u64, ..Buffers::default() };
    let other = Files::start(setup.server.clone(), setup.store.clone(), config, false);
    let theirs = other.open_for_test(InodeId(1), READ_WRITE).await.unwrap().handle;
    other.fallocate(theirs, 3, 0, MIB as u64, &Precondition::NONE).await.unwrap();
    other.fsync(theirs).await.unwrap();
    data[..MIB].fill(0);
    setup.files.fsync(handle).await.unwrap();
    let again = setup.open(1, READ).await;
    assert!(setup.read_all(again).await == data);
}

/// Each of the 1100 pieces has a segment of its own, as in a very large file.
#[tokio::test]
async fn a_file_of_very_many_segments_is_committed_at_once() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    let file = setup.files.table.find(InodeId(1)).unwrap();
    for at in 0..1100 {
        setup.write(handle, at * CHECKSUM_BLOCK_BYTES, b"x").await;
        setup.files.store_blocks(&file, file.with(|state| state.seal_all()));
    }
    setup.files.fsync(handle).await.unwrap();
    assert_eq!((setup.server.commits.load(Ordering::Relaxed), setup.objects().await.len()), (1, 1100));
}

/// A change of attributes goes to the server. A new size other than zero is refused.
#[tokio::test]
async fn file_with_lost_bytes_defers_no_attribute_change() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[2; 5 * MIB]).await;
    setup.server.unanswered.lock().unwrap().push(false);
    assert!(setup.files.fsync(handle).await.is_err());
    setup.server.has_expired.store(true, Ordering::Relaxed);
    setup.server.hides_fates.store(true, Ordering::Relaxed);
    for listed in setup.store.list().collect::<Vec<_>>().await {
        setup.store.delete(listed.unwrap().0).await.unwrap();
    }
    setup.server.hides_fates.store(false, Ordering::Relaxed);
    assert!(setup.files.fsync(handle).await.is_err());
    let mode = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    assert_eq!(setup.files.set_pending(InodeId(1), &mode, None, None, &Precondition::NONE).await, Ok(None));
    assert!(setup.files.set_pending(InodeId(1), &mode, Some(10), None, &Precondition::NONE).await.is_err());
    let emptied = setup.files.set_pending(InodeId(1), &mode, Some(0), None, &Precondition::NONE).await.unwrap();
    assert_eq!(emptied.map(|attr| attr.size), Some(0));
}

#[tokio::test]
async fn damaged_segment_fails_only_its_own_file() {
    let setup = setup(64 * MIB).await;
    for inode in [1, 2] {
        let handle = setup.create(inode).await;
        setup.write(handle, 0, &[1; 2 * MIB]).await;
        setup.close(handle).await.unwrap();
    }
    let damaged = setup.open(1, READ).await;
    setup.faults.inject(StoreOperation::Get, Fault::Corrupt, u32::MAX);
    let error = setup.files.read(damaged, 0, 1000).await.unwrap_err();
    assert_eq!(error.errno, Errno::EIO);
    setup.faults.clear();
    let good = setup.open(2, READ).await;
    assert_eq!(setup.read_all(good).await, [1; 2 * MIB]);
}

#[tokio::test]
async fn read_refetches_the_map_after_a_remote_rewrite() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 2 * MIB]).await;
    setup.close(handle).await.unwrap();
    let old = setup.server.segments_of(InodeId(1));
    let reading = setup.open(1, READ).await;
    let other = Files::start(
        setup.server.clone(),
        setup.store.clone(),
        Buffers { bytes: 64 * MIB as u64, ..Buffers::default() },
        false,
    );
    let writing = other.open_for_test(InodeId(1), OpenMode { truncate: true, ..READ_WRITE }).await.unwrap().handle;
    other.write(writing, 0, &[2; 2 * MIB], false, &Precondition::NONE).await.unwrap();
    other.flush(writing).await.unwrap();
    for segment in old {
        setup.store.delete(segment).await.unwrap();
    }
    assert_eq!(setup.read_all(reading).await, [2; 2 * MIB]);
    for segment in setup.server.segments_of(InodeId(1)) {
        setup.store.delete(segment).await.unwrap();
    }
    wait_until_memory_is_free(&setup).await;
    assert_eq!(setup.files.read(reading, MIB as u64, 10).await.unwrap_err().errno, Errno::EIO);
}

/// The truncation may delete segments that are being prefetched.
#[tokio::test]
async fn remote_truncation_during_prefetch_gives_a_correct_prefix() {
    let setup = setup(256 * MIB).await;
    let handle = setup.create(1).await;
    let data = Random::new(9).bytes(64 * MIB);
    setup.write(handle, 0, &data).await;
    setup.close(handle).await.unwrap();
    let reading = setup.open(1, READ).await;
    let old = setup.server.segments_of(InodeId(1));
    setup.faults.inject(StoreOperation::Get, Fault::Slow(Duration::from_millis(20)), u32::MAX);
    let mut read = setup.files.read(reading, 0, MIB).await.unwrap().to_vec();
    read.extend_from_slice(&setup.files.read(reading, MIB as u64, MIB).await.unwrap());
    let config = Buffers { bytes: 64 * MIB as u64, ..Buffers::default() };
    let other = Files::start(setup.server.clone(), setup.store.clone(), config, false);
    let writing = other.open_for_test(InodeId(1), READ_WRITE).await.unwrap().handle;
    other
        .set_pending(InodeId(1), &AttrChange::default(), Some(20 * MIB as u64), Some(writing), &Precondition::NONE)
        .await
        .unwrap();
    other.flush(writing).await.unwrap();
    for segment in old.difference(&setup.server.segments_of(InodeId(1))) {
        setup.store.delete(*segment).await.unwrap();
    }
    loop {
        let part = setup.files.read(reading, read.len() as u64, MIB).await.unwrap();
        if part.is_empty() {
            break;
        }
        read.extend_from_slice(&part);
    }
    assert!((20 * MIB..=64 * MIB).contains(&read.len()) && read[..] == data[..read.len()], "{}", read.len());
}

#[tokio::test]
async fn truncation_before_the_commit_deletes_uploaded_segments() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 9 * MIB]).await;
    eventually("full blocks are stored while the writer goes on", async || setup.objects().await.len() == 2).await;
    setup
        .files
        .set_pending(InodeId(1), &AttrChange::default(), Some(0), Some(handle), &Precondition::NONE)
        .await
        .unwrap();
    eventually("unused segments are deleted", async || setup.objects().await.is_empty()).await;
    setup.write(handle, 0, b"x").await;
    setup.close(handle).await.unwrap();
    assert_eq!(setup.read_elsewhere(1).await, b"x");
}

#[tokio::test]
async fn an_inode_without_a_name_is_released_after_its_last_close() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 9000]).await;
    setup.files.lost_name(InodeId(1), true);
    assert_eq!(setup.read_all(handle).await, [1; 9000]);
    assert!(setup.server.released.lock().unwrap().is_empty());
    setup.close(handle).await.unwrap();
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), 0, "an orphan is not committed");
    setup.files.lost_name(InodeId(2), true);
    eventually("both are released", async || setup.server.released.lock().unwrap().len() == 2).await;
}

#[tokio::test]
async fn a_stream_is_fetched_ahead_and_random_reads_fetch_what_they_need() {
    let setup = setup(256 * MIB).await;
    let handle = setup.create(1).await;
    let data = Random::new(9).bytes(30 * MIB);
    setup.write(handle, 0, &data).await;
    setup.close(handle).await.unwrap();
    let handle = setup.open(1, READ).await;
    let before = setup.faults.calls(StoreOperation::Get);
    for n in 0..30 {
        let part = setup.files.read(handle, (n * MIB) as u64, MIB).await.unwrap();
        assert!(part[..] == data[n * MIB..(n + 1) * MIB]);
    }
    let streamed = setup.faults.calls(StoreOperation::Get) - before;
    assert!(streamed < 20, "{streamed} gets for 30 MiB read in order");
    setup.close(handle).await.unwrap();
    setup.files.chunks.clear();
    let handle = setup.open(1, READ).await;
    let mut random = Random::new(2);
    let before = setup.faults.calls(StoreOperation::Get);
    for _ in 0..50 {
        let at = random.below(29 << 20) as usize;
        assert!(setup.files.read(handle, at as u64, 4096).await.unwrap()[..] == data[at..at + 4096]);
    }
    assert!(setup.faults.calls(StoreOperation::Get) - before <= 100);
    assert!(
        setup.files.chunks.clear() <= 50 * CHECKSUM_BLOCK_BYTES as u64,
        "only the checksum blocks of the reads are cached"
    );
    let before = setup.faults.calls(StoreOperation::Get);
    for at in (5 * MIB..5 * MIB + CHECKSUM_BLOCK_BYTES).step_by(4096) {
        assert!(setup.files.read(handle, at as u64, 4096).await.unwrap()[..] == data[at..at + 4096]);
    }
    assert_eq!(setup.faults.calls(StoreOperation::Get) - before, 1, "a block that is read page by page");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_of_one_file_each_keep_their_ranges() {
    let setup = Arc::new(setup(8 * MIB).await);
    let first = setup.create(1).await;
    let tasks: Vec<_> = (0..8usize)
        .map(|part| {
            let setup = setup.clone();
            tokio::spawn(async move {
                let handle = setup.open(1, READ_WRITE).await;
                for step in 0..40 {
                    let offset = (step * 8 + part) * 30_000;
                    setup.write(handle, offset, &vec![(part * 31 + step) as u8; 30_000]).await;
                    if step % 8 == part {
                        setup.files.fsync(handle).await.unwrap();
                    }
                    let read = setup.files.read(handle, offset as u64, 30_000).await.unwrap();
                    assert!(read.iter().all(|b| *b == (part * 31 + step) as u8) && read.len() == 30_000);
                }
                setup.close(handle).await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    setup.close(first).await.unwrap();
    let data = setup.read_elsewhere(1).await;
    for (n, part) in data.chunks(30_000).enumerate() {
        assert!(part.iter().all(|b| *b == (n % 8 * 31 + n / 8) as u8), "{n}");
    }
    assert_eq!(data.len(), 320 * 30_000);
}

#[tokio::test]
async fn pages_of_the_kernel_are_kept_while_the_version_is_unchanged() {
    let setup = setup(64 * MIB).await;
    setup.server.create(InodeId(1));
    let first = setup.files.open_for_test(InodeId(1), READ).await.unwrap();
    assert!(!first.keep_cache);
    assert!(setup.files.open_for_test(InodeId(1), READ).await.unwrap().keep_cache);
    let writing = setup.open(1, OpenMode { direct: true, ..READ_WRITE }).await;
    setup.write(writing, 0, b"x").await;
    assert!(!setup.files.open_for_test(InodeId(1), READ).await.unwrap().keep_cache);
    setup.close(writing).await.unwrap();
    assert!(!setup.files.open_for_test(InodeId(1), READ).await.unwrap().keep_cache);
    assert!(setup.files.open_for_test(InodeId(1), READ).await.unwrap().keep_cache);
}

#[tokio::test]
async fn invalid_handles_and_arguments_are_refused() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    let reading = setup.open(1, READ).await;
    let errno = |result: Result<usize, FsError>| result.unwrap_err().errno;
    assert_eq!(errno(setup.files.write(reading, 0, b"x", false, &Precondition::NONE).await), Errno::EBADF);
    assert_eq!(errno(setup.files.write(handle, FILE_BYTES_MAX, b"x", false, &Precondition::NONE).await), Errno::EFBIG);
    assert_eq!(errno(setup.files.write(HandleId(99), 0, b"x", false, &Precondition::NONE).await), Errno::EBADF);
    for mode in [0x08, 0x20, 0x02] {
        let refused = setup.files.fallocate(handle, mode, 0, 1, &Precondition::NONE).await.unwrap_err();
        assert_eq!(refused.errno, Errno::EOPNOTSUPP, "{mode:#x}");
    }
    assert_eq!(setup.files.seek(handle, 0, SeekTo::Data).await.unwrap_err().errno, Errno::ENXIO);
    assert_eq!(setup.files.open_for_test(InodeId(404), READ).await.unwrap_err().errno, Errno::ENOENT);
    setup.files.release(handle).await;
    setup.files.release(reading).await;
    assert_eq!(setup.files.table.len(), 0, "a failed open leaves nothing");
}

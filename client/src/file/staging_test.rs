//! Tests of open files with a staging disk, while the store refuses uploads and after it recovers.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_metaclient::Precondition;
use pando_metaclient::mount_state::MountState;
use pando_segments::{Fault, Store, StoreOperation};
use pando_types::{Errno, FsError, InodeId};
use tempfile::TempDir;

use crate::file::handle::OpenMode;
use crate::file::open_files::READ_RESERVE;
use crate::file::testing::{FakeServer, Random, server, store};
use crate::file::unstored::Unstored;
use crate::file::{Buffers, Files};
use crate::segments::staging::{Staging, StagingDisk};

const MIB: usize = 1 << 20;
const FILE: InodeId = InodeId(1);
const STAGED: OpenMode = OpenMode {
    read: true,
    write: true,
    truncate: false,
    append: false,
    direct: false,
    kill_privileges: false,
    staged: true,
};

struct Setup {
    server: Arc<FakeServer>,
    store: Store,
    faults: pando_segments::StoreFaults,
    objects: TempDir,
    disk: TempDir,
    memory: usize,
}

async fn setup() -> Setup {
    let (objects, disk, server) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), server());
    let (store, faults) = store(objects.path()).await;
    server.create(FILE);
    Setup { server, store, faults, objects, disk, memory: 64 * MIB }
}

/// Waits until the previous client has ended its uploads, and released the lock.
async fn open_disk(folder: &Path, bytes_max: usize) -> StagingDisk {
    let config = Staging { folder: folder.into(), bytes_max: bytes_max as u64 };
    loop {
        if let Ok(disk) = StagingDisk::open(&config, "test", &MountState::default()).await {
            return disk;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

impl Setup {
    async fn client(&self, disk: Option<&Path>, bytes_max: usize) -> Arc<Files> {
        let staging = match disk {
            Some(folder) => Some(open_disk(folder, bytes_max).await),
            None => None,
        };
        let buffers = Buffers { bytes: self.memory as u64, staging, ..Buffers::default() };
        Files::start(self.server.clone(), self.store.clone(), buffers, false)
    }

    async fn staging_client(&self) -> Arc<Files> {
        self.client(Some(self.disk.path()), 1 << 30).await
    }

    async fn eventually_stored(&self) {
        let begun = Instant::now();
        while !self.server.staged.lock().unwrap().is_empty() {
            assert!(begun.elapsed() < Duration::from_secs(20), "the session is still registered");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn write(files: &Arc<Files>, data: &[u8]) -> Result<(), FsError> {
    let handle = files.open_for_test(FILE, STAGED).await?.handle;
    for (at, part) in data.chunks(MIB).enumerate() {
        files.write(handle, (at * MIB) as u64, part, false, &Precondition::NONE).await?;
    }
    let flushed = files.flush(handle).await;
    files.release(handle).await;
    flushed
}

async fn read(files: &Arc<Files>) -> Result<Vec<u8>, FsError> {
    let (handle, mut data) = (files.open_for_test(FILE, STAGED).await?.handle, Vec::new());
    let read = loop {
        match files.read(handle, data.len() as u64, MIB).await {
            Ok(part) if part.is_empty() => break Ok(data),
            Ok(part) => data.extend_from_slice(&part),
            Err(error) => break Err(error),
        }
    };
    files.release(handle).await;
    read
}

/// The staging disk's own buffers do not shrink under memory pressure.
#[tokio::test(flavor = "multi_thread")]
async fn when_memory_is_critical_a_staging_disk_leaves_some_for_reads_and_writes() {
    let setup = Setup { memory: 4096 * MIB, ..setup().await };
    let (staging_client, data) = (setup.staging_client().await, Random::new(1).bytes(60 * MIB));
    let floor = staging_client.floor_bytes(4096 * MIB as u64);
    staging_client.budget.set_limit(floor, floor / READ_RESERVE);
    let round = async {
        write(&staging_client, &data).await.unwrap();
        read(&staging_client).await.unwrap()
    };
    assert!(tokio::time::timeout(Duration::from_secs(30), round).await.expect("I/O makes progress") == data);
}

/// Large files have segments of their own, small ones share them.
#[tokio::test(flavor = "multi_thread")]
async fn staged_file_closes_before_upload_and_remote_readers_wait() {
    for length in [40 * MIB, 100_000] {
        let setup = setup().await;
        let data = Random::new(1).bytes(length);
        setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
        let staging_client = setup.staging_client().await;
        write(&staging_client, &data).await.unwrap();
        assert_eq!(setup.server.attr(FILE).size, length as u64);
        assert_eq!(setup.server.staged.lock().unwrap().len(), 1, "the servers know where the bytes are");
        assert_eq!(staging_client.unstored(FILE).await, Ok(Unstored { staged: length as u64, lost: 0 }));
        assert!(read(&staging_client).await.unwrap() == data);
        let elsewhere = setup.client(None, 0).await;
        assert_eq!(elsewhere.unstored(FILE).await, Ok(Unstored { staged: length as u64, lost: 0 }));
        let waiting = tokio::spawn(async move { read(&elsewhere).await });
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(!waiting.is_finished());
        setup.faults.clear();
        assert!(waiting.await.unwrap().unwrap() == data);
        setup.eventually_stored().await;
        assert_eq!(staging_client.unstored(FILE).await, Ok(Unstored::default()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn next_client_uploads_segments_left_on_the_staging_disk() {
    let setup = setup().await;
    let data = Random::new(2).bytes(20 * MIB);
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    let first = setup.staging_client().await;
    write(&first, &data).await.unwrap();
    drop(first);
    let second = setup.staging_client().await;
    assert!(read(&second).await.unwrap() == data);
    drop(second);
    setup.faults.clear();
    let _third = setup.staging_client().await;
    setup.eventually_stored().await;
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn live_staging_disk_registers_again_after_being_given_up() {
    let setup = setup().await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    let staging_client = setup.staging_client().await;
    write(&staging_client, &[1; 100_000]).await.unwrap();
    setup.server.staged.lock().unwrap().clear();
    let begun = Instant::now();
    while setup.server.staged.lock().unwrap().is_empty() {
        assert!(begun.elapsed() < Duration::from_secs(20), "the session was not registered again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    setup.faults.clear();
    setup.eventually_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_staging_disk_gives_eio_and_counts_lost_bytes() {
    let setup = setup().await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    let first = setup.staging_client().await;
    write(&first, &Random::new(3).bytes(20 * MIB)).await.unwrap();
    drop(first);
    drop(open_disk(setup.disk.path(), 1 << 30).await);
    setup.faults.clear();
    let cluster = setup.disk.path().join("test");
    while std::fs::remove_dir_all(&cluster).is_err() {}
    let second = setup.staging_client().await;
    setup.eventually_stored().await;
    let begun = Instant::now();
    assert_eq!(read(&second).await.unwrap_err().errno, Errno::EIO);
    assert!(begun.elapsed() < Duration::from_secs(5), "a read does not wait for lost bytes");
    assert_eq!(second.unstored(FILE).await, Ok(Unstored { staged: 0, lost: 20 * MIB as u64 }));
    assert_eq!(setup.server.attr(FILE).size, 20 * MIB as u64);
}

/// The file is twice as large as the budget, and each upload takes a second.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_are_spilled_where_memory_is_short_and_stored_before_the_close() {
    let setup = setup().await;
    let (staging_client, data) = (setup.staging_client().await, Random::new(4).bytes(128 * MIB));
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_secs(1)), u32::MAX);
    let handle = staging_client.open_for_test(FILE, OpenMode { staged: false, ..STAGED }).await.unwrap().handle;
    for (at, part) in data.chunks(MIB).enumerate() {
        staging_client.write(handle, (at * MIB) as u64, part, false, &Precondition::NONE).await.unwrap();
    }
    let spilled = std::fs::read_dir(setup.disk.path().join("spilled-test")).unwrap();
    let is_there =
        |hash: std::io::Result<std::fs::DirEntry>| std::fs::read_dir(hash.unwrap().path()).unwrap().count() > 0;
    assert!(spilled.into_iter().any(is_there), "nothing was spilled");
    assert!(staging_client.usage().buffer_bytes_peak <= 64 * MIB as u64);
    assert!(staging_client.read(handle, 0, MIB).await.unwrap() == data[..MIB]);
    setup.faults.clear();
    staging_client.flush(handle).await.unwrap();
    assert!(setup.server.staged.lock().unwrap().is_empty(), "all of it is in the store");
    staging_client.release(handle).await;
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_staging_disk_falls_back_to_direct_upload() {
    let setup = setup().await;
    let data = Random::new(5).bytes(20 * MIB);
    let staging_client = setup.client(Some(setup.disk.path()), MIB).await;
    write(&staging_client, &data).await.unwrap();
    assert_eq!(staging_client.unstored(FILE).await, Ok(Unstored::default()));
    assert!(setup.objects.path().exists());
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test]
async fn second_mount_cannot_open_a_staging_folder() {
    let setup = setup().await;
    let config = Staging { folder: setup.disk.path().into(), bytes_max: 1 };
    let _first = StagingDisk::open(&config, "test", &MountState::default()).await.ok().unwrap();
    let refused = StagingDisk::open(&config, "test", &MountState::default()).await.err().unwrap();
    assert!(refused.detail.contains("another mount uses it"), "{}", refused.detail);
}

/// NFS caches that a name is absent, also after another machine has stored the segment.
#[tokio::test(flavor = "multi_thread")]
async fn segment_that_a_shared_directory_shows_late_is_not_lost() {
    let mut setup = setup().await;
    let shared = pando_segments::StoreRetryPolicy::SHARED;
    setup.store = setup.store.with_retry(shared);
    let data = Random::new(1).bytes(100_000);
    write(&setup.client(None, 0).await, &data).await.unwrap();
    let elsewhere = setup.client(None, 0).await;
    setup.faults.inject(StoreOperation::Get, Fault::Forget, 8);
    assert!(read(&elsewhere).await.unwrap() == data);
    setup.faults.inject(StoreOperation::Get, Fault::Forget, 4);
    assert_eq!(elsewhere.unstored(FILE).await, Ok(Unstored::default()));

    let visibility_delay = Duration::from_millis(300);
    setup.store = setup.store.with_retry(pando_segments::StoreRetryPolicy { visibility_delay, ..shared });
    setup.faults.inject(StoreOperation::Get, Fault::Forget, u32::MAX);
    assert!(read(&setup.client(None, 0).await).await.unwrap_err().detail.contains("is missing"));
}

#[tokio::test]
async fn segment_of_every_version_is_found_and_a_folder_of_an_unknown_version_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let config = Staging { folder: dir.path().into(), bytes_max: 1 << 20 };
    let segment = dir.path().join(str::from_utf8(pando_types::Format::StagingFolder.only().golden).unwrap());
    std::fs::create_dir_all(segment.parent().unwrap()).unwrap();
    std::fs::write(&segment, "bytes").unwrap();
    assert_eq!(StagingDisk::open(&config, "c", &MountState::default()).await.unwrap().left.len(), 1);
    std::fs::write(dir.path().join("VERSION"), "99\r\n").unwrap();
    let refusal = StagingDisk::open(&config, "c", &MountState::default()).await.err().unwrap().detail;
    assert!(refusal.contains("has format version 99") && segment.exists(), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn file_whose_staged_segment_is_lost_fails_fsync_and_is_not_published() {
    let setup = setup().await;
    setup.faults.inject(StoreOperation::Put, Fault::Deny, u32::MAX);
    let client = setup.staging_client().await;
    let handle = client.open_for_test(FILE, STAGED).await.unwrap().handle;
    client.write(handle, 0, &[1; 100_000], false, &Precondition::NONE).await.unwrap();
    client.fsync(handle).await.unwrap();
    let disk = client.segments.staging.as_ref().unwrap();
    for segment in setup.server.segments_of(FILE) {
        disk.find(segment).unwrap().delete(segment).await.unwrap();
    }
    // An upload that has read the segment before its loss must still be refused.
    setup.eventually_stored().await;
    setup.faults.clear();
    for _ in 0..2 {
        assert_eq!(client.fsync(handle).await.unwrap_err().errno, Errno::EIO);
        assert!(client.refuse_lost(FILE).await.is_err());
    }
    client.release(handle).await;
    write(&client, &[2; 100_000]).await.unwrap();
    client.refuse_lost(FILE).await.unwrap();
}

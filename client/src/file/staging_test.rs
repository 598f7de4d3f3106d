//! Open files with a staging disk: what is promised while the store does not take anything, and after it does.

use std::path::Path;
use std::time::{Duration, Instant};

use pando_segments::{Fault, Operation};
use tempfile::TempDir;

use super::testing::{Random, Server, server, store};
use super::*;
use crate::file::segments::Unstored;
use crate::file::staging::Staging;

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
    server: Arc<Server>,
    store: Store,
    faults: pando_segments::Faults,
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

impl Setup {
    async fn client(&self, disk: Option<&Path>, bytes_max: usize) -> Arc<Files> {
        let staging = match disk {
            Some(folder) => {
                let config = Staging { folder: folder.into(), bytes_max: bytes_max as u64 };
                // The client before it may still be on its way out.
                let mut opened = StagingDisk::open(&config, "test").await;
                while opened.is_err() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    opened = StagingDisk::open(&config, "test").await;
                }
                opened.ok()
            }
            None => None,
        };
        let buffers = Buffers { bytes: self.memory as u64, staging, ..Buffers::default() };
        Files::start(self.server.clone(), self.store.clone(), buffers, false)
    }

    async fn here(&self) -> Arc<Files> {
        self.client(Some(self.disk.path()), 1 << 30).await
    }

    async fn eventually_stored(&self) {
        let begun = Instant::now();
        while !self.server.staged.lock().unwrap().is_empty() {
            assert!(begun.elapsed() < Duration::from_secs(20), "the servers are not told that all is stored");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn write(files: &Arc<Files>, data: &[u8]) -> Result<(), FsError> {
    let handle = files.open(FILE, STAGED).await?.handle;
    for (at, part) in data.chunks(MIB).enumerate() {
        files.write(handle, (at * MIB) as u64, part, false).await?;
    }
    let flushed = files.flush(handle).await;
    files.release(handle).await;
    flushed
}

async fn read(files: &Arc<Files>) -> Result<Vec<u8>, FsError> {
    let (handle, mut data) = (files.open(FILE, STAGED).await?.handle, Vec::new());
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

/// The disk's own buffers are sized for a host that has memory.
#[tokio::test(flavor = "multi_thread")]
async fn when_memory_is_critical_a_staging_disk_leaves_some_for_reads_and_writes() {
    let setup = Setup { memory: 4096 * MIB, ..setup().await };
    let (here, data) = (setup.here().await, Random::new(1).bytes(60 * MIB));
    let floor = here.floor_bytes(4096 * MIB as u64);
    here.budget.set_limit(floor, floor / READ_RESERVE);
    let round = async {
        write(&here, &data).await.unwrap();
        read(&here).await.unwrap()
    };
    assert!(tokio::time::timeout(Duration::from_secs(30), round).await.expect("it goes on") == data);
}

/// Large files have segments of their own, small ones share them.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_staged_is_closed_before_the_store_has_it_and_others_wait_for_it() {
    for length in [40 * MIB, 100_000] {
        let setup = setup().await;
        let data = Random::new(1).bytes(length);
        setup.faults.inject(Operation::Put, Fault::Deny, u32::MAX);
        let here = setup.here().await;
        write(&here, &data).await.unwrap();
        assert_eq!(setup.server.attr(FILE).size, length as u64);
        assert_eq!(setup.server.staged.lock().unwrap().len(), 1, "the servers know where the bytes are");
        assert_eq!(here.unstored(FILE).await, Ok(Unstored { staged: length as u64, lost: 0 }));
        assert!(read(&here).await.unwrap() == data);
        let elsewhere = setup.client(None, 0).await;
        assert_eq!(elsewhere.unstored(FILE).await, Ok(Unstored { staged: length as u64, lost: 0 }));
        let waiting = tokio::spawn(async move { read(&elsewhere).await });
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(!waiting.is_finished());
        setup.faults.clear();
        assert!(waiting.await.unwrap().unwrap() == data);
        setup.eventually_stored().await;
        assert_eq!(here.unstored(FILE).await, Ok(Unstored::default()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_staged_before_the_end_of_a_client_is_stored_by_the_next() {
    let setup = setup().await;
    let data = Random::new(2).bytes(20 * MIB);
    setup.faults.inject(Operation::Put, Fault::Deny, u32::MAX);
    let first = setup.here().await;
    write(&first, &data).await.unwrap();
    drop(first);
    let second = setup.here().await;
    assert!(read(&second).await.unwrap() == data);
    drop(second);
    setup.faults.clear();
    let _third = setup.here().await;
    setup.eventually_stored().await;
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_is_there_cannot_be_given_up() {
    let setup = setup().await;
    setup.faults.inject(Operation::Put, Fault::Deny, u32::MAX);
    let here = setup.here().await;
    write(&here, &[1; 100_000]).await.unwrap();
    setup.server.staged.lock().unwrap().clear();
    let begun = Instant::now();
    while setup.server.staged.lock().unwrap().is_empty() {
        assert!(begun.elapsed() < Duration::from_secs(20), "the servers are not told again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    setup.faults.clear();
    setup.eventually_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_disk_leaves_files_that_say_so() {
    let setup = setup().await;
    setup.faults.inject(Operation::Put, Fault::Deny, u32::MAX);
    let first = setup.here().await;
    write(&first, &Random::new(3).bytes(20 * MIB)).await.unwrap();
    drop(first);
    tokio::time::sleep(Duration::from_millis(50)).await;
    setup.faults.clear();
    let cluster = setup.disk.path().join("test");
    while std::fs::remove_dir_all(&cluster).is_err() {}
    let second = setup.here().await;
    setup.eventually_stored().await;
    let begun = Instant::now();
    assert_eq!(read(&second).await.unwrap_err().errno, Errno::EIO);
    assert!(begun.elapsed() < Duration::from_secs(5), "nobody can wait for them");
    assert_eq!(second.unstored(FILE).await, Ok(Unstored { staged: 0, lost: 20 * MIB as u64 }));
    assert_eq!(setup.server.attr(FILE).size, 20 * MIB as u64);
}

/// The writer has twice the memory to write that there is, and the store takes a second for each segment.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_are_spilled_where_memory_is_short_and_stored_before_the_close() {
    let setup = setup().await;
    let (here, data) = (setup.here().await, Random::new(4).bytes(128 * MIB));
    setup.faults.inject(Operation::Put, Fault::Slow(Duration::from_secs(1)), u32::MAX);
    let handle = here.open(FILE, OpenMode { staged: false, ..STAGED }).await.unwrap().handle;
    for (at, part) in data.chunks(MIB).enumerate() {
        here.write(handle, (at * MIB) as u64, part, false).await.unwrap();
    }
    let spilled = std::fs::read_dir(setup.disk.path().join("spilled-test")).unwrap();
    let is_there =
        |hash: std::io::Result<std::fs::DirEntry>| std::fs::read_dir(hash.unwrap().path()).unwrap().count() > 0;
    assert!(spilled.into_iter().any(is_there), "nothing was spilled");
    assert!(here.usage().buffer_bytes_peak <= 64 * MIB as u64);
    assert!(here.read(handle, 0, MIB).await.unwrap() == data[..MIB]);
    setup.faults.clear();
    here.flush(handle).await.unwrap();
    assert!(setup.server.staged.lock().unwrap().is_empty(), "all of it is in the store");
    here.release(handle).await;
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_room_on_the_disk_bytes_go_to_the_store_at_once() {
    let setup = setup().await;
    let data = Random::new(5).bytes(20 * MIB);
    let here = setup.client(Some(setup.disk.path()), MIB).await;
    write(&here, &data).await.unwrap();
    assert_eq!(here.unstored(FILE).await, Ok(Unstored::default()));
    assert!(setup.objects.path().exists());
    assert!(read(&setup.client(None, 0).await).await.unwrap() == data);
}

#[tokio::test]
async fn a_folder_is_for_one_mount() {
    let setup = setup().await;
    let config = Staging { folder: setup.disk.path().into(), bytes_max: 1 };
    let _first = StagingDisk::open(&config, "test").await.ok().unwrap();
    let refused = StagingDisk::open(&config, "test").await.err().unwrap();
    assert!(refused.detail.contains("another mount uses it"), "{}", refused.detail);
}

/// NFS caches that a name is absent, also after another machine has stored the segment.
#[tokio::test(flavor = "multi_thread")]
async fn segment_that_a_shared_directory_shows_late_is_not_lost() {
    let mut setup = setup().await;
    let shared = pando_segments::RetryPolicy::SHARED;
    setup.store = setup.store.with_retry(shared);
    let data = Random::new(1).bytes(100_000);
    write(&setup.client(None, 0).await, &data).await.unwrap();
    let elsewhere = setup.client(None, 0).await;
    setup.faults.inject(Operation::Get, Fault::Forget, 8);
    assert!(read(&elsewhere).await.unwrap() == data);
    setup.faults.inject(Operation::Get, Fault::Forget, 4);
    assert_eq!(elsewhere.unstored(FILE).await, Ok(Unstored::default()));

    let visibility_delay = Duration::from_millis(300);
    setup.store = setup.store.with_retry(pando_segments::RetryPolicy { visibility_delay, ..shared });
    setup.faults.inject(Operation::Get, Fault::Forget, u32::MAX);
    assert!(read(&setup.client(None, 0).await).await.unwrap_err().detail.contains("is missing"));
}

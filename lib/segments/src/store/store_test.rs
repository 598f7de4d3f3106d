//! Tests of the store: segments read back, and each kind of failure gives its own error.

use std::time::Instant;

use pando_types::limits::CHECKSUM_BLOCK_BYTES;
use pando_types::{InodeId, SessionId};

use super::*;
use crate::faults::{Fault, StoreOperation};
use crate::writer::Writer;

const BLOCK: u64 = CHECKSUM_BLOCK_BYTES as u64;

fn id(sequence: u64) -> SegmentId {
    SegmentId { session: SessionId(0xabc), sequence }
}

fn bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed | 1;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    (0..length).map(next).collect()
}

fn segment(data: &[u8]) -> Vec<Bytes> {
    let mut writer = Writer::new();
    writer.push(InodeId(5), 0, Bytes::copy_from_slice(data));
    writer.finish().0
}

fn config(directory: &std::path::Path) -> StoreConfig {
    StoreConfig { url: format!("file://{}", directory.display()), s3_endpoint: None, cluster: "c1".into() }
}

/// A store that retries at once, and its faults.
async fn open(directory: &std::path::Path) -> (Store, StoreFaults) {
    let faults = StoreFaults::new();
    let policy = StoreRetryPolicy { first_pause: Duration::from_millis(1), factor: 1, ..StoreRetryPolicy::LOCAL };
    (Store::open(&config(directory)).await.unwrap().with_faults(faults.clone()).with_retry(policy), faults)
}

/// The file of a segment.
fn file(directory: &std::path::Path, id: SegmentId) -> PathBuf {
    directory.join("c1").join(format!("{:02x}", name_hash(id))).join(id.to_string())
}

fn damage(path: &std::path::Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut object = std::fs::read(path).unwrap();
    change(&mut object);
    std::fs::write(path, object).unwrap();
}

/// A name's hash is part of the format: objects are found by it.
#[test]
fn names_do_not_change() {
    let hashes: Vec<_> = (0..4).map(|n| name_hash(id(n))).collect();
    assert_eq!(hashes, [36, 159, 168, 6]);
    let mut seen = [0u32; 256];
    (0..25_600).for_each(|n| seen[usize::from(name_hash(id(n)))] += 1);
    assert!(seen.iter().all(|n| (50..150).contains(n)), "folders are used evenly: {seen:?}");
}

#[tokio::test]
async fn every_range_reads_back_with_and_without_cached_checks() {
    let dir = tempfile::tempdir().unwrap();
    let data = bytes(3 * CHECKSUM_BLOCK_BYTES + 777, 1);
    let end = data.len() as u64;
    let (store, _) = open(dir.path()).await;
    store.put(id(1), segment(&data)).await.unwrap();
    let edges = [0, 1, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK, 3 * BLOCK, 3 * BLOCK + 1, end - 1, end];
    for from in edges {
        for to in edges.into_iter().filter(|to| *to >= from) {
            let (cold, _) = open(dir.path()).await;
            let want = &data[from as usize..to as usize];
            assert_eq!(store.read(id(1), from..to).await.unwrap(), want, "{from}..{to}");
            assert_eq!(cold.read(id(1), from..to).await.unwrap(), want, "{from}..{to}, cold");
        }
    }
    let (owners, length) = store.owners(id(1)).await.unwrap();
    assert_eq!((owners.len(), owners[0].inode, length), (1, InodeId(5), end));
}

#[tokio::test]
async fn a_range_past_the_end_is_damage_not_a_short_answer() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await;
    store.put(id(1), segment(&bytes(1000, 1))).await.unwrap();
    for range in [0..1001, 1000..1001, 5000..6000, BLOCK * 9..BLOCK * 10] {
        let (cold, _) = open(dir.path()).await;
        for store in [&store, &cold] {
            let error = store.read(id(1), range.clone()).await.unwrap_err();
            assert!(matches!(error, SegmentError::Corrupt { segment, .. } if segment == id(1)), "{range:?}: {error}");
        }
    }
}

#[tokio::test]
async fn damage_on_disk_is_named_and_other_segments_are_not_touched() {
    let dir = tempfile::tempdir().unwrap();
    let data = bytes(200_000, 2);
    let (store, _) = open(dir.path()).await;
    for n in 1..=6 {
        store.put(id(n), segment(&data)).await.unwrap();
    }
    damage(&file(dir.path(), id(1)), |object| object[100_000] ^= 1);
    damage(&file(dir.path(), id(2)), |object| object.truncate(150_000));
    damage(&file(dir.path(), id(3)), |object| object.clear());
    damage(&file(dir.path(), id(4)), |object| {
        let last = object.len() - 60;
        object[last] ^= 1;
    });
    std::fs::copy(file(dir.path(), id(6)), file(dir.path(), id(5))).unwrap();
    let (cold, _) = open(dir.path()).await;
    for n in 1..=5 {
        let error = cold.read(id(n), 0..data.len() as u64).await.unwrap_err();
        assert!(matches!(&error, SegmentError::Corrupt { segment, .. } if *segment == id(n)), "{n}: {error}");
        assert!(error.to_string().contains(&id(n).to_string()), "{error}");
    }
    assert_eq!(cold.read(id(6), 0..data.len() as u64).await.unwrap(), data);
    // The other blocks stay readable. A truncation is also detected with cached checks.
    assert_eq!(cold.read(id(1), 0..BLOCK).await.unwrap(), data[..BLOCK as usize]);
    assert_eq!(cold.read(id(1), 2 * BLOCK..2 * BLOCK + 9).await.unwrap(), data[131_072..131_081]);
    assert!(matches!(store.read(id(2), 140_000..160_000).await, Err(SegmentError::Corrupt { .. })));
}

#[tokio::test]
async fn a_missing_segment_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    let error = store.read(id(9), 0..10).await.unwrap_err();
    assert!(matches!(error, SegmentError::Missing { segment, .. } if segment == id(9)), "{error}");
    assert!(faults.calls(StoreOperation::Get) <= 2, "a missing segment is not retried");
    store.put(id(1), segment(b"abc")).await.unwrap();
    store.delete(id(1)).await.unwrap();
    store.delete(id(1)).await.unwrap();
    assert!(matches!(store.read(id(1), 0..1).await, Err(SegmentError::Missing { .. })));
}

#[tokio::test]
async fn damage_in_transit_is_repaired_by_a_second_fetch() {
    let dir = tempfile::tempdir().unwrap();
    let data = bytes(100_000, 3);
    let (store, faults) = open(dir.path()).await;
    store.put(id(1), segment(&data)).await.unwrap();
    for fault in [Fault::Corrupt, Fault::Cut] {
        faults.inject(StoreOperation::Get, fault, 1);
        assert_eq!(store.read(id(1), 10..99_000).await.unwrap(), data[10..99_000], "{fault:?}");
        faults.inject(StoreOperation::Get, fault, u32::MAX);
        let error = store.read(id(1), 10..99_000).await.unwrap_err();
        assert!(matches!(error, SegmentError::Corrupt { .. }), "{fault:?}: {error}");
        faults.clear();
    }
}

#[tokio::test]
async fn only_transient_errors_are_retried() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    faults.inject(StoreOperation::Put, Fault::Refuse, 2);
    faults.inject(StoreOperation::Put, Fault::LoseAnswer, 3);
    store.put(id(1), segment(b"abc")).await.unwrap();
    assert_eq!(faults.calls(StoreOperation::Put), 4, "refused twice, one answer lost, done");
    faults.inject(StoreOperation::Get, Fault::Refuse, 1);
    assert_eq!(store.read(id(1), 0..3).await.unwrap(), &b"abc"[..]);

    faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    let error = store.put(id(2), segment(b"abc")).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert_eq!(faults.calls(StoreOperation::Put), 4 + u64::from(StoreRetryPolicy::LOCAL.tries));
    faults.clear();
    for (fault, expected) in [(Fault::Full, "is full"), (Fault::Deny, "credentials")] {
        let before = faults.calls(StoreOperation::Put);
        faults.inject(StoreOperation::Put, fault, u32::MAX);
        let error = store.put(id(3), segment(b"abc")).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(faults.calls(StoreOperation::Put), before + 1);
        faults.clear();
    }
}

#[tokio::test]
async fn a_call_ends_in_bounded_time() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    store.put(id(1), segment(b"abc")).await.unwrap();
    let store = store.with_retry(StoreRetryPolicy {
        tries: u32::MAX,
        first_pause: Duration::from_millis(10),
        factor: 1,
        give_up_after: Duration::from_millis(200),
        try_timeout: Duration::from_millis(50),
        bytes_per_second_min: 1_000_000,
        ..StoreRetryPolicy::LOCAL
    });
    faults.inject(StoreOperation::Get, Fault::Slow(Duration::from_secs(3600)), u32::MAX);
    let began = Instant::now();
    let error = store.read(id(1), 0..1).await.unwrap_err();
    assert!(matches!(&error, SegmentError::Unreachable { .. }), "{error}");
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert!(faults.calls(StoreOperation::Get) > 2, "a try that hangs is not the last");
}

/// Concurrent transfers may have extended the first try beyond the whole schedule.
#[tokio::test]
async fn a_remote_store_is_always_asked_twice() {
    let config = StoreConfig { url: "s3://bucket".into(), s3_endpoint: None, cluster: "c1".into() };
    let keys = mock::variables(&[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hush")]).into_iter().collect();
    let (faults, short) = (StoreFaults::new(), Duration::from_millis(20));
    let policy = StoreRetryPolicy {
        first_pause: short / 20,
        give_up_after: short,
        try_timeout: 2 * short,
        ..StoreRetryPolicy::REMOTE
    };
    let store = Store::open_in(&config, keys).await.unwrap().with_faults(faults.clone()).with_retry(policy);
    faults.inject(StoreOperation::Delete, Fault::Slow(Duration::from_secs(3600)), u32::MAX);
    assert!(matches!(store.delete(id(1)).await, Err(SegmentError::Unreachable { .. })));
    assert_eq!(faults.calls(StoreOperation::Delete), 2);
}

#[tokio::test]
async fn readers_of_one_segment_share_the_fetch_of_its_tail() {
    let dir = tempfile::tempdir().unwrap();
    let data = bytes(16 * CHECKSUM_BLOCK_BYTES, 4);
    open(dir.path()).await.0.put(id(1), segment(&data)).await.unwrap();
    let (cold, faults) = open(dir.path()).await;
    faults.inject(StoreOperation::Get, Fault::Slow(Duration::from_millis(50)), u32::MAX);
    let reads = (0..16u64).map(|n| cold.read(id(1), n * BLOCK..(n + 1) * BLOCK));
    for (n, read) in futures::future::join_all(reads).await.into_iter().enumerate() {
        assert_eq!(read.unwrap(), data[n * CHECKSUM_BLOCK_BYTES..][..CHECKSUM_BLOCK_BYTES]);
    }
    assert_eq!(faults.calls(StoreOperation::Get), 16 + 1);
    cold.read(id(1), 5..6).await.unwrap();
    assert_eq!(faults.calls(StoreOperation::Get), 16 + 2, "the checks are kept");
}

#[tokio::test]
async fn cancelled_readers_do_not_block_later_reads() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await.0.put(id(1), segment(b"abc")).await.unwrap();
    let (cold, faults) = open(dir.path()).await;
    faults.inject(StoreOperation::Get, Fault::Slow(Duration::from_millis(50)), u32::MAX);
    {
        let first = cold.read(id(1), 0..3);
        tokio::pin!(first);
        assert!(futures::poll!(&mut first).is_pending());
        let second = cold.read(id(1), 0..3);
        tokio::pin!(second);
        assert!(futures::poll!(&mut second).is_pending());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(cold.read(id(1), 0..3).await.unwrap(), &b"abc"[..]);
}

#[tokio::test]
async fn concurrent_transfers_extend_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    let policy = StoreRetryPolicy { tries: 1, try_timeout: Duration::from_millis(50), ..StoreRetryPolicy::LOCAL };
    let store = store.with_retry(policy);
    let put = |n: u64| store.put(id(n), segment(&bytes(1_000_000, n)));
    let slow = Fault::Slow(Duration::from_millis(1500));
    faults.inject(StoreOperation::Put, slow, 3);
    assert!(put(1).await.is_err(), "alone it has one second for its megabyte");
    let (second, third) = futures::join!(put(2), put(3));
    assert_eq!((second, third), (Ok(()), Ok(())));
}

#[tokio::test]
async fn listing_skips_objects_that_are_not_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    let mut want = Vec::new();
    for n in 0..40 {
        let object = segment(&bytes(n as usize, n));
        want.push((id(n), object.iter().map(Bytes::len).sum::<usize>() as u64 + format::SEAL_BYTES as u64));
        store.put(id(n), object).await.unwrap();
    }
    let folder = dir.path().join("c1");
    std::fs::write(folder.join("probe-1"), "x").unwrap();
    std::fs::write(folder.join("00/not-a-segment-name"), "x").unwrap();
    let wrong = format!("{:02x}", name_hash(id(1)).wrapping_add(1));
    std::fs::write(folder.join(wrong).join(id(1).to_string()), "x").unwrap();
    faults.inject(StoreOperation::List, Fault::Refuse, 2);
    let mut found: Vec<_> = store.list().map(|item| item.unwrap()).collect().await;
    found.sort_by_key(|(id, ..)| *id);
    assert!(found.iter().all(|(_, _, age)| *age < Duration::from_secs(600)));
    assert_eq!(found.into_iter().map(|(id, bytes, _)| (id, bytes)).collect::<Vec<_>>(), want);
}

#[tokio::test]
async fn sweeps_remove_the_old_probes_of_interrupted_checks() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await;
    let paths = ["probe-1-2", "probe-1-3#1", "OWNER-1"].map(|name| dir.path().join("c1").join(name));
    paths.iter().for_each(|path| std::fs::write(path, "x").unwrap());
    for (age, remain) in [(Duration::from_secs(3600), [true; 3]), (Duration::ZERO, [false, false, true])] {
        store.sweep_unfinished(age).await.unwrap();
        store.sweep_probes(age).await.unwrap();
        assert_eq!(paths.each_ref().map(|path| path.exists()), remain);
    }
}

#[tokio::test]
async fn sweep_removes_old_temporary_files() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).await;
    store.put(id(1), segment(b"abc")).await.unwrap();
    let left = PathBuf::from(format!("{}#1", file(dir.path(), id(2)).display()));
    std::fs::write(&left, "half").unwrap();
    assert_eq!(store.sweep_unfinished(Duration::from_secs(3600)).await.unwrap(), 0, "the put may be running");
    assert_eq!(store.sweep_unfinished(Duration::ZERO).await.unwrap(), 1);
    assert!(!left.exists());
    assert_eq!(store.read(id(1), 0..3).await.unwrap(), &b"abc"[..]);
}

#[tokio::test]
async fn invalid_store_address_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let path = dir.path().display();
    for (url, expected) in [
        (format!("file://{path}/nowhere"), "does not exist"),
        (format!("file://{path}/file"), "not a directory"),
        ("file://relative".to_owned(), "not absolute"),
        ("/plain/path".to_owned(), "unknown kind"),
        ("s3://".to_owned(), "names no bucket"),
        ("s3:///prefix".to_owned(), "names no bucket"),
        ("s3://key:hush@bucket".to_owned(), "credentials"),
    ] {
        let config = StoreConfig { url: url.clone(), ..config(dir.path()) };
        let error =
            Store::open_in(&config, Environment::from_iter(mock::variables(&[]))).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hush"), "{url}: {error}");
    }
    let error = Store::find(&config(dir.path())).await.unwrap_err().to_string();
    assert!(error.contains("has nothing of this cluster") && !dir.path().join("c1").exists(), "{error}");
    Store::open(&config(dir.path())).await.unwrap();
    Store::find(&config(dir.path())).await.unwrap();
    for cluster in ["", "a/b", "..", "a b"] {
        let config = StoreConfig { cluster: cluster.into(), ..config(dir.path()) };
        assert!(Store::open(&config).await.unwrap_err().to_string().contains("cluster id"));
    }
}

#[tokio::test]
async fn check_passes_on_a_good_store_and_names_faults() {
    let dir = tempfile::tempdir().unwrap();
    let (store, faults) = open(dir.path()).await;
    store.check().await.unwrap();
    assert_eq!(std::fs::read_dir(dir.path().join("c1")).unwrap().count(), 256, "the probe is gone");
    faults.inject(StoreOperation::Get, Fault::Corrupt, 1);
    assert!(store.check().await.unwrap_err().to_string().contains("other bytes"));
    faults.inject(StoreOperation::Put, Fault::Refuse, u32::MAX);
    let began = Instant::now();
    assert!(store.check().await.unwrap_err().is_transient());
    assert!(began.elapsed() < Duration::from_secs(3));
    let (total, free) = store.space().unwrap();
    assert!(total > 0 && free <= total);
}

#[tokio::test]
async fn segment_folders_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).await;
    for folder in ["c1", "c1/00", "c1/ff"] {
        assert_eq!(std::fs::metadata(dir.path().join(folder)).unwrap().permissions().mode() & 0o777, 0o700);
    }
}

/// A clone shares the cache of checks, so the read needs only one request.
#[tokio::test]
async fn a_read_returns_a_slice_of_what_was_fetched() {
    let dir = tempfile::tempdir().unwrap();
    let data = bytes(CHECKSUM_BLOCK_BYTES, 6);
    let (store, faults) = open(dir.path()).await;
    store.clone().put(id(1), segment(&data)).await.unwrap();
    let read = store.read(id(1), 5..6).await.unwrap();
    assert_eq!(read, data[5..6]);
    assert_eq!(faults.calls(StoreOperation::Get), 1, "a put caches the checks");
}

#[tokio::test]
async fn copy_to_another_store_refuses_a_damaged_segment() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((from, _), (to, _)) = (open(source_dir.path()).await, open(target_dir.path()).await);
    let data = bytes(2 * BLOCK as usize + 5, 3);
    from.put(id(1), segment(&data)).await.unwrap();
    from.copy_to(id(1), &to).await.unwrap();
    assert_eq!(to.read(id(1), 0..data.len() as u64).await.unwrap(), data);
    assert!(matches!(from.copy_to(id(2), &to).await, Err(SegmentError::Missing { .. })));
    damage(&file(source_dir.path(), id(1)), |object| object[BLOCK as usize] ^= 1);
    assert!(matches!(from.copy_to(id(1), &to).await, Err(SegmentError::Corrupt { .. })));
}

/// If the disk is unmounted, files written under its mount point would be hidden when it returns.
#[tokio::test]
async fn put_does_not_recreate_a_missing_store_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = open(directory.path()).await;
    std::fs::rename(directory.path().join("c1"), directory.path().join("away")).unwrap();
    assert!(matches!(store.put(id(1), segment(b"x")).await, Err(SegmentError::NoDirectory { .. })));
    assert!(store.missing_directory().is_some());
    std::fs::rename(directory.path().join("away"), directory.path().join("c1")).unwrap();
    store.put(id(1), segment(b"x")).await.unwrap();
}

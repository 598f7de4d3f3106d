//! Tests of waiting for a busy or slow store, in virtual time, and of cleanup after a failed check.

use pando_types::SessionId;
use tokio::time::Instant;

use super::*;
use crate::faults::{Fault, StoreOperation};

async fn open(directory: &tempfile::TempDir) -> (Store, StoreFaults) {
    let (url, faults) = (format!("file://{}", directory.path().display()), StoreFaults::new());
    let store = Store::open(&StoreConfig { url, s3_endpoint: None, cluster: "c1".into() }).await.unwrap();
    (store.with_faults(faults.clone()), faults)
}

#[tokio::test(start_paused = true)]
async fn busy_store_is_asked_for_two_minutes() {
    let directory = tempfile::tempdir().unwrap();
    let ((store, faults), began) = (open(&directory).await, Instant::now());
    faults.inject(StoreOperation::Delete, Fault::Throttle, u32::MAX);
    let error =
        store.with_retry(StoreRetryPolicy::REMOTE).delete(SegmentId { session: SessionId(1), sequence: 1 }).await;
    assert!(matches!(error, Err(SegmentError::Busy { .. })));
    assert!((120..150).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn last_of_eight_uploads_to_a_slow_directory_has_time_for_all() {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = open(&directory).await;
    let uploads = (0..8).map(|n| {
        store.objects().call(StoreOperation::Put, 16 << 20, move |_, _| async move {
            tokio::time::sleep(Duration::from_secs(120 + 2 * n)).await;
            Ok(())
        })
    });
    futures::future::try_join_all(uploads).await.unwrap();
}

#[tokio::test]
async fn failed_check_leaves_no_probe() {
    for denied in [StoreOperation::Get, StoreOperation::Delete] {
        let directory = tempfile::tempdir().unwrap();
        let (store, faults) = open(&directory).await;
        faults.inject(denied, Fault::Deny, u32::MAX);
        store.check().await.unwrap_err();
        assert_eq!(std::fs::read_dir(directory.path().join("c1")).unwrap().count(), 256, "{denied:?}");
    }
}

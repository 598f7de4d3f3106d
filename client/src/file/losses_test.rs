//! Tests of files whose bytes were dropped because the store or the servers failed.

use super::*;

#[tokio::test]
async fn bytes_that_are_uncommitted_at_the_last_close_stay_lost_until_the_file_is_written_anew() {
    for size in [20_000, 6 * MIB] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        setup.faults.inject(StoreOperation::Put, Fault::Full, u32::MAX);
        setup.write(handle, 0, &vec![1; size]).await;
        assert!(setup.close(handle).await.is_err());
        setup.faults.clear();
        for _ in 0..2 {
            assert_eq!(setup.files.refuse_lost(InodeId(1)).await.unwrap_err().errno, Errno::ENOSPC);
            let reader = setup.open(1, READ).await;
            assert!(setup.files.fsync(reader).await.is_err());
            setup.close(reader).await.unwrap();
        }
        let handle = setup.open(1, OpenMode { truncate: true, ..READ_WRITE }).await;
        setup.write(handle, 0, b"anew").await;
        setup.close(handle).await.unwrap();
        assert!(setup.files.losses.is_empty());
    }
}

#[tokio::test]
async fn dropped_truncation_is_a_loss_and_a_file_without_a_name_has_none() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, &[1; 9000]).await;
    setup.close(handle).await.unwrap();
    let handle = setup.open(1, OpenMode { truncate: true, ..READ_WRITE }).await;
    setup.server.is_down.store(true, Ordering::Relaxed);
    assert!(setup.close(handle).await.is_err());
    assert!(setup.files.refuse_lost(InodeId(1)).await.is_err());
    let handle = setup.open(1, READ).await;
    setup.files.lost_name(InodeId(1), true);
    setup.close(handle).await.unwrap();
    assert!(setup.files.losses.is_empty());
}

#[tokio::test]
async fn unknown_outcome_is_a_loss_even_if_the_commit_was_applied() {
    let setup = setup(64 * MIB).await;
    let handle = setup.create(1).await;
    setup.write(handle, 0, b"first").await;
    setup.server.unanswered.lock().unwrap().push(true);
    assert!(setup.files.fsync(handle).await.is_err());
    setup.server.fates.lock().unwrap().clear();
    setup.write(handle, 5, b"second").await;
    assert!(setup.close(handle).await.is_err());
    assert!(setup.files.refuse_lost(InodeId(1)).await.is_err());
}

#[tokio::test]
async fn unanswered_commit_ends_without_a_call_and_is_not_repeated_after_a_failed_close() {
    for (is_closed, is_applied) in [(false, false), (true, false), (true, true)] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        setup.write(handle, 0, b"data").await;
        setup.server.unanswered.lock().unwrap().push(is_applied);
        assert!(setup.files.flush(handle).await.is_err());
        if is_closed {
            setup.server.hides_fates.store(true, Ordering::Relaxed);
            setup.files.release(handle).await;
            assert_eq!(setup.files.commit_all(|_| true).await, Ok(()));
            assert!(setup.files.refuse_lost(InodeId(1)).await.is_err());
            setup.server.hides_fates.store(false, Ordering::Relaxed);
        }
        eventually("the commit ends", async || !setup.files.is_ahead(InodeId(1))).await;
        assert_eq!(setup.server.inline_of(InodeId(1)).is_empty(), is_closed && !is_applied);
        assert_eq!(setup.files.refuse_lost(InodeId(1)).await.is_err(), is_closed);
    }
}

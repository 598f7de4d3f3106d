//! Open files over a far store: the requests that they make, and commits through the log.

use pando_types::FileName;

use super::*;
use crate::file::testing::safetensors_header;
use crate::memory::pressure::Level;

const APPEND: OpenMode = OpenMode { append: true, ..READ_WRITE };

async fn far_setup(buffer_bytes: usize) -> Setup {
    let near = setup(MIB).await;
    let store = near.store.clone().with_distance(true);
    let buffers = Buffers { bytes: buffer_bytes as u64, ..Buffers::default() };
    Setup { files: Files::start(near.server.clone(), store.clone(), buffers, false), store, ..near }
}

impl Setup {
    /// A client that has nothing cached, not even checksums.
    fn cold_client(&self) -> Arc<Files> {
        let buffers = Buffers { bytes: 512 * MIB as u64, ..Buffers::default() };
        Files::start(self.server.clone(), self.store.clone().with_distance(true), buffers, false)
    }

    async fn write_file(&self, inode: u64, data: &[u8]) {
        let handle = self.create(inode).await;
        self.write(handle, 0, data).await;
        self.close(handle).await.unwrap();
    }
}

async fn read_file(files: &Arc<Files>, inode: u64) -> Vec<u8> {
    let handle = files.open_for_test(InodeId(inode), READ).await.unwrap().handle;
    let data = read_all(files, handle).await;
    files.release(handle).await;
    data
}

#[tokio::test]
async fn small_file_is_committed_without_the_store_and_a_larger_one_is_uploaded() {
    let setup = far_setup(64 * MIB).await;
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    for (inode, length, puts) in [(1, 5000, 0), (2, 512 << 10, 0), (3, (512 << 10) + 1, 1)] {
        let data = Random::new(inode).bytes(length);
        setup.write_file(inode, &data).await;
        assert_eq!(setup.faults.calls(StoreOperation::Put), puts);
        assert!(setup.read_elsewhere(inode).await == data && setup.server.inline_of(InodeId(inode)).is_empty());
    }
}

#[tokio::test]
async fn small_files_wait_for_no_upload_of_others_and_not_when_they_close_together() {
    let setup = Arc::new(far_setup(64 * MIB).await);
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_secs(50)), u32::MAX);
    for inode in 1..=3 {
        let setup = setup.clone();
        tokio::spawn(async move { setup.write_file(inode, &vec![1; 600_000]).await });
    }
    eventually("two uploads hang", async || setup.faults.calls(StoreOperation::Put) == 2).await;
    let data = vec![2; 400_000];
    futures::future::join_all((4..=9).map(|inode| setup.write_file(inode, &data))).await;
    assert_eq!(setup.faults.calls(StoreOperation::Put), 2);
}

#[tokio::test]
async fn small_file_is_uploaded_if_the_log_refuses_it() {
    let setup = far_setup(64 * MIB).await;
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    setup.server.is_log_full.store(true, Ordering::Relaxed);
    for inode in 1..=2 {
        setup.write_file(inode, &[7; 100_000]).await;
        assert_eq!(setup.read_elsewhere(inode).await, [7; 100_000]);
    }
    assert_eq!(setup.faults.calls(StoreOperation::Put), 2);
}

#[tokio::test]
async fn logged_append_without_an_answer_is_neither_lost_nor_doubled_after_its_move() {
    for is_applied in [true, false] {
        let setup = far_setup(64 * MIB).await;
        setup.server.takes_logged.store(true, Ordering::Relaxed);
        setup.write_file(1, &[1; 20_000]).await;
        let handle = setup.open(1, APPEND).await;
        setup.write(handle, 0, b"first").await;
        setup.server.unanswered.lock().unwrap().push(is_applied);
        setup.files.fsync(handle).await.unwrap_err();
        setup.server.move_logged(&setup.store).await;
        setup.write(handle, 0, b"second").await;
        setup.close(handle).await.unwrap();
        assert_eq!(setup.read_elsewhere(1).await[20_000..], *b"firstsecond", "applied: {is_applied}");
    }
}

#[tokio::test]
async fn open_reader_follows_logged_bytes_to_the_store() {
    let setup = far_setup(64 * MIB).await;
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    setup.write_file(1, &[3; 20_000]).await;
    let reader = setup.cold_client();
    let handle = reader.open_for_test(InodeId(1), READ).await.unwrap().handle;
    setup.server.move_logged(&setup.store).await;
    assert_eq!(read_all(&reader, handle).await, [3; 20_000]);
    assert_eq!(setup.faults.calls(StoreOperation::Get), 1);
}

#[tokio::test]
async fn small_file_costs_one_request_however_it_is_read() {
    let setup = far_setup(64 * MIB).await;
    let data = Random::new(1).bytes(315 << 10);
    setup.write_file(1, &data).await;
    for step in [4096, MIB] {
        let reader = setup.cold_client();
        let before = setup.faults.calls(StoreOperation::Get);
        let handle = reader.open_for_test(InodeId(1), READ).await.unwrap().handle;
        for (number, part) in data.chunks(step).enumerate() {
            assert!(reader.read(handle, (number * step) as u64, step).await.unwrap() == part);
        }
        assert_eq!(setup.faults.calls(StoreOperation::Get) - before, 1, "in steps of {step}");
    }
}

#[tokio::test]
async fn direct_reader_fetches_again_what_the_buffers_have_with_as_few_requests() {
    let setup = far_setup(64 * MIB).await;
    let data = Random::new(1).bytes(16 * MIB);
    setup.write_file(1, &data).await;
    let reader = setup.cold_client();
    for is_scattered in [false, false, true, true] {
        let before = setup.faults.calls(StoreOperation::Get);
        let handle = reader.open_for_test(InodeId(1), OpenMode { direct: true, ..READ }).await.unwrap().handle;
        for number in 0..1024 {
            let offset = if is_scattered { number % 4 * 3 * MIB } else { number * (16 << 10) };
            assert!(reader.read(handle, offset as u64, 16 << 10).await.unwrap() == data[offset..][..16 << 10]);
        }
        let requests = setup.faults.calls(StoreOperation::Get) - before;
        assert!((4..=24).contains(&requests), "{requests} requests, scattered: {is_scattered}");
        reader.release(handle).await;
    }
}

#[tokio::test]
async fn files_of_shared_segments_are_read_by_segment() {
    let setup = far_setup(64 * MIB).await;
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    for inode in 1..=200 {
        setup.write_file(inode, &Random::new(inode).bytes(100_000)).await;
        if inode % 40 == 0 {
            setup.server.move_logged(&setup.store).await;
        }
    }
    let reader = setup.cold_client();
    for inode in 1..=200 {
        assert!(read_file(&reader, inode).await == Random::new(inode).bytes(100_000));
    }
    assert!(setup.faults.calls(StoreOperation::Get) <= 15, "{}", setup.faults.calls(StoreOperation::Get));
}

#[tokio::test]
async fn shuffled_batch_of_one_segment_is_one_request() {
    let setup = far_setup(64 * MIB).await;
    setup.server.takes_logged.store(true, Ordering::Relaxed);
    for inode in 1..=30 {
        setup.write_file(inode, &Random::new(inode).bytes(100_000)).await;
    }
    setup.server.move_logged(&setup.store).await;
    let mut pages = Vec::new();
    for place in 0..30 {
        pages.push(crate::file::testing::content(&setup.server, InodeId(1 + place * 7 % 30), 0).await.unwrap());
    }
    let reader = setup.cold_client();
    reader.prefetch_batch(&Vec::from_iter(pages.iter().map(|page| (page, 0..u64::MAX))));
    for page in &pages {
        let bytes = reader.read_unopened(&page.attr, Some(page), 0, MIB).await.unwrap().unwrap();
        assert!(bytes == Random::new(page.attr.inode.0).bytes(100_000));
    }
    assert_eq!(setup.faults.calls(StoreOperation::Get), 1);
}

/// Writes three shards of 24 MiB, as the inodes 2 to 4. Returns the content that each has.
async fn write_model(setup: &Setup) -> Vec<u8> {
    let (mut data, _) = safetensors_header([2 * MIB as u64; 12]);
    data.extend(Random::new(1).bytes(24 * MIB));
    for number in 1..=3 {
        let name = FileName::new(format!("model-{number:05}-of-00003.safetensors").as_bytes()).unwrap();
        setup.server.names.lock().unwrap().insert(name, InodeId(number + 1));
        setup.write_file(number + 1, &data).await;
    }
    data
}

/// Reads the header of the first shard, and a MiB through each of two handles.
async fn begin_load(reader: &Arc<Files>, data: &[u8]) {
    for offset in [0, 10 * MIB, 20 * MIB] {
        let handle = reader.open_for_test(InodeId(2), READ).await.unwrap().handle;
        assert!(reader.read(handle, offset as u64, MIB).await.unwrap() == data[offset..offset + MIB]);
        reader.release(handle).await;
    }
}

fn model_reader(setup: &Setup, buffer_bytes: usize) -> Arc<Files> {
    let buffers = Buffers { bytes: buffer_bytes as u64, ignores_host: true, ..Buffers::default() };
    Files::start(setup.server.clone(), setup.store.clone(), buffers, false)
}

fn fetched_mib(reader: &Files) -> u64 {
    reader.segments.traffic.fetched.load(Ordering::Relaxed) >> 20
}

#[tokio::test]
async fn load_of_one_shard_fetches_the_following_ones_once() {
    let setup = far_setup(64 * MIB).await;
    let data = write_model(&setup).await;
    // The content map of a shard has several pages.
    setup.server.page.store(2, Ordering::Relaxed);
    let reader = model_reader(&setup, 512 * MIB);
    begin_load(&reader, &data).await;
    eventually("all shards are fetched", async || fetched_mib(&reader) >= 72 && reader.fetches.running() == 0).await;
    for inode in [4, 3] {
        assert!(read_file(&reader, inode).await == data);
    }
    assert_eq!(fetched_mib(&reader), 72);
}

#[tokio::test]
async fn shard_that_fewer_users_may_read_is_not_prefetched() {
    let setup = far_setup(64 * MIB).await;
    let data = write_model(&setup).await;
    setup.server.set_mode(InodeId(3), 0o600);
    let reader = model_reader(&setup, 512 * MIB);
    begin_load(&reader, &data).await;
    eventually("two shards are fetched", async || fetched_mib(&reader) >= 48 && reader.fetches.running() == 0).await;
    assert!(read_file(&reader, 4).await == data);
    assert_eq!(fetched_mib(&reader), 48);
}

#[tokio::test]
async fn model_of_four_times_the_cache_is_fetched_about_once() {
    let setup = far_setup(64 * MIB).await;
    let data = write_model(&setup).await;
    let reader = model_reader(&setup, 54 * MIB);
    for inode in 2..=4 {
        assert!(read_file(&reader, inode).await == data);
    }
    assert!(fetched_mib(&reader) <= 76, "{} MiB", fetched_mib(&reader));
    assert!(reader.usage().buffer_bytes_peak <= 54 * MIB as u64);
}

#[tokio::test]
async fn plan_fetches_nothing_while_memory_is_short() {
    let setup = far_setup(64 * MIB).await;
    let data = write_model(&setup).await;
    let reader = model_reader(&setup, 512 * MIB);
    reader.pressure.send_replace(Level::Critical);
    begin_load(&reader, &data).await;
    // The steps run meanwhile.
    assert!(setup.read_elsewhere(4).await == data);
    assert_eq!(fetched_mib(&reader), 3);
}

#[tokio::test]
async fn shard_that_is_rewritten_after_its_prefetch_is_read_new() {
    let setup = far_setup(64 * MIB).await;
    let mut data = write_model(&setup).await;
    let reader = model_reader(&setup, 512 * MIB);
    begin_load(&reader, &data).await;
    eventually("all shards are fetched", async || fetched_mib(&reader) >= 72).await;
    let handle = setup.open(3, READ_WRITE).await;
    setup.write(handle, 5 * MIB, b"new").await;
    setup.close(handle).await.unwrap();
    data[5 * MIB..][..3].copy_from_slice(b"new");
    assert!(read_file(&reader, 3).await == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_has_as_many_uploads_running_as_its_budget_holds() {
    let setup = far_setup(128 * MIB).await;
    setup.faults.inject(StoreOperation::Put, Fault::Slow(Duration::from_secs(50)), u32::MAX);
    let handle = setup.create(1).await;
    for number in 0..100 {
        setup.write(handle, number * MIB, &[1; MIB]).await;
    }
    eventually("all blocks are on their way", async || setup.faults.calls(StoreOperation::Put) == 25).await;
}

#[tokio::test]
async fn stalled_upload_and_download_are_sent_again() {
    let setup = far_setup(64 * MIB).await;
    let data = |inode| Random::new(inode).bytes(100_000);
    let stall = |operation| setup.faults.inject(operation, Fault::Slow(Duration::from_secs(50)), 1);
    let began = Instant::now();
    for inode in 1..=120 {
        if inode == 100 {
            stall(StoreOperation::Put);
        }
        setup.write_file(inode, &data(inode)).await;
    }
    let reader = setup.cold_client();
    for inode in (1..=120).rev() {
        if inode == 20 {
            stall(StoreOperation::Get);
        }
        assert!(read_file(&reader, inode).await == data(inode));
    }
    assert!(began.elapsed() < Duration::from_secs(40));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_matches_the_model_while_its_bytes_are_logged_and_moved() {
    for seed in 300..306 {
        let setup = Arc::new(far_setup(32 * MIB).await);
        setup.server.takes_logged.store(true, Ordering::Relaxed);
        let server = setup.server.clone();
        let store = setup.store.clone();
        let mover = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(3)).await;
                server.move_logged(&store).await;
            }
        });
        random_work_in(&setup, seed, 32 * MIB, 700_000, 3).await;
        mover.abort();
    }
}

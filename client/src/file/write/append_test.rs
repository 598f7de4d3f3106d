//! Several clients append to one file: nothing is overwritten, torn, doubled or out of order.

use pando_metaclient::Precondition;

use super::*;

const APPEND: OpenMode = OpenMode { append: true, ..READ_WRITE };

impl Setup {
    /// Another client of the same file system.
    fn client(&self) -> Arc<Files> {
        Files::start(
            self.server.clone(),
            self.store.clone(),
            Buffers { bytes: 16 * MIB as u64, ..Buffers::default() },
            false,
        )
    }
}

async fn open(files: &Arc<Files>, mode: OpenMode) -> HandleId {
    files.open_for_test(InodeId(1), mode).await.unwrap().handle
}

async fn append(files: &Arc<Files>, handle: HandleId, data: &[u8]) {
    assert_eq!(files.write(handle, 7, data, false, &Precondition::NONE).await, Ok(data.len()));
}

/// The header `writer number length:`, followed by `length` bytes.
fn record(writer: usize, number: usize, length: usize) -> Vec<u8> {
    let mut record = format!("{writer} {number} {length}:").into_bytes();
    record.resize(record.len() + length, b'a' + writer as u8);
    record
}

/// The writer and number of each record. Panics if a record is torn.
fn records(mut data: &[u8]) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    while !data.is_empty() {
        let end = data.iter().take(40).position(|b| *b == b':').unwrap_or_else(|| panic!("torn after {found:?}"));
        let head: Vec<usize> =
            std::str::from_utf8(&data[..end]).unwrap().split(' ').map(|part| part.parse().unwrap()).collect();
        let (record, rest) = data[end + 1..].split_at(head[2]);
        assert!(record.iter().all(|b| *b == b'a' + head[0] as u8), "torn: {head:?} after {found:?}");
        found.push((head[0], head[1]));
        data = rest;
    }
    found
}

/// Four writers on two clients append `count` records each, with random syncs and closes.
async fn race(seed: u64, lengths: &[u64], count: usize) {
    let setup = setup(64 * MIB).await;
    setup.server.create(InodeId(1));
    let clients = [setup.client(), setup.client()];
    let writers = (0..4).map(|writer| {
        let (files, lengths) = (clients[writer % 2].clone(), lengths.to_vec());
        tokio::spawn(async move {
            let mut random = Random::new(seed * 10 + writer as u64);
            let mut handle = open(&files, APPEND).await;
            for number in 0..count {
                let longest = lengths[random.below(lengths.len() as u64) as usize];
                append(&files, handle, &record(writer, number, random.below(longest) as usize)).await;
                match random.below(6) {
                    0 => files.fsync(handle).await.unwrap(),
                    1 => {
                        files.flush(handle).await.unwrap();
                        files.release(handle).await;
                        handle = open(&files, APPEND).await;
                    }
                    2 => files.commit_inode(InodeId(1)).await.unwrap(),
                    3 => tokio::task::yield_now().await,
                    _ => {}
                }
            }
            files.flush(handle).await.unwrap();
            files.release(handle).await;
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    let found = records(&setup.read_elsewhere(1).await);
    for writer in 0..4 {
        let own: Vec<_> = found.iter().filter(|(by, _)| *by == writer).map(|(_, number)| *number).collect();
        assert_eq!(own, (0..count).collect::<Vec<_>>(), "seed {seed}, writer {writer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn records_of_several_clients_are_all_kept_whole_and_in_order() {
    for seed in 0..20 {
        race(seed, &[60], 40).await;
        race(seed, &[60, 3000, 200_000], 25).await;
    }
    // Records that are larger than a block, and than one step of a write.
    race(99, &[60, 200_000, 6 << 20], 8).await;
}

#[tokio::test]
async fn uncommitted_append_follows_appends_of_other_clients() {
    let setup = setup(64 * MIB).await;
    setup.server.create(InodeId(1));
    let (a, b) = (setup.client(), setup.client());
    let (first, second) = (open(&a, APPEND).await, open(&b, APPEND).await);
    append(&a, first, b"one ").await;
    append(&b, second, b"three ").await;
    a.fsync(first).await.unwrap();
    assert_eq!(read_all(&b, second).await, b"three ");
    b.overlay(&setup.server.attr(InodeId(1))).unwrap();
    assert_eq!(read_all(&b, second).await, b"one three ");
    append(&a, first, b"two ").await;
    a.fsync(first).await.unwrap();
    append(&b, second, b"four ").await;
    b.fsync(second).await.unwrap();
    assert_eq!(read_all(&b, second).await, b"one two three four ");
    assert_eq!(setup.server.commits.load(Ordering::Relaxed), 3, "no commit was made twice");
    let large = vec![b'x'; 5 * MIB];
    for (files, handle, data) in [(&a, first, &large[..]), (&b, second, b"end"), (&a, first, b".")] {
        append(files, handle, data).await;
    }
    b.fsync(second).await.unwrap();
    a.fsync(first).await.unwrap();
    append(&a, first, b".").await;
    a.fsync(first).await.unwrap();
    let expected = [b"one two three four end", &large[..], b".."].concat();
    assert!(read_all(&a, first).await == expected && setup.read_elsewhere(1).await == expected);
}

#[tokio::test]
async fn positional_write_keeps_its_offset_among_appends() {
    for length in [10, 30_000] {
        let setup = setup(64 * MIB).await;
        setup.server.create(InodeId(1));
        let (a, b) = (setup.client(), setup.client());
        let (appending, positional, other) =
            (open(&a, APPEND).await, open(&a, READ_WRITE).await, open(&b, APPEND).await);
        let mut expected = vec![b'1'; length];
        append(&a, appending, &expected).await;
        a.fsync(appending).await.unwrap();
        append(&b, other, b"other").await;
        b.fsync(other).await.unwrap();
        // Write before, inside and after the appended bytes.
        append(&a, appending, b"own").await;
        a.write(positional, 2, b"xx", false, &Precondition::NONE).await.unwrap();
        expected[2..4].fill(b'x');
        expected.extend(b"otherown");
        a.write(positional, length as u64 + 6, b"yy", false, &Precondition::NONE).await.unwrap();
        expected[length + 6..length + 8].fill(b'y');
        append(&a, appending, b"more").await;
        a.write(positional, length as u64 + 20, b"zz", false, &Precondition::NONE).await.unwrap();
        expected.extend(b"more\0\0\0\0\0\0\0\0zz");
        append(&a, appending, b"gone").await;
        let size = Some(expected.len() as u64 + 1);
        a.set_pending(InodeId(1), &AttrChange::default(), size, Some(positional), &Precondition::NONE).await.unwrap();
        expected.push(b'g');
        append(&a, appending, b"!").await;
        expected.push(b'!');
        a.fsync(appending).await.unwrap();
        assert!(setup.read_elsewhere(1).await == expected, "{length}");
        assert!(read_all(&a, positional).await == expected, "{length}");
    }
}

#[tokio::test]
async fn append_after_remote_truncation_goes_to_the_new_end() {
    for length in [100, 40_000] {
        let setup = setup(64 * MIB).await;
        setup.server.create(InodeId(1));
        let (a, b) = (setup.client(), setup.client());
        let first = open(&a, APPEND).await;
        append(&a, first, &vec![b'1'; length]).await;
        a.fsync(first).await.unwrap();
        let second = open(&b, READ_WRITE).await;
        append(&a, first, b"after").await;
        b.set_pending(InodeId(1), &AttrChange::default(), Some(3), Some(second), &Precondition::NONE).await.unwrap();
        b.fsync(second).await.unwrap();
        a.fsync(first).await.unwrap();
        assert_eq!(setup.read_elsewhere(1).await, b"111after");
        append(&a, first, b"!").await;
        assert_eq!(read_all(&a, first).await, b"111after!");
    }
}

#[tokio::test]
async fn a_commit_without_an_answer_appends_once() {
    for (applied, length) in [(false, 100), (true, 100), (false, 20_000), (true, 20_000)] {
        let setup = setup(64 * MIB).await;
        setup.server.create(InodeId(1));
        let (a, b) = (setup.client(), setup.client());
        let (first, second) = (open(&a, APPEND).await, open(&b, APPEND).await);
        append(&b, second, b"other").await;
        b.fsync(second).await.unwrap();
        append(&a, first, &vec![b'1'; length]).await;
        setup.server.unanswered.lock().unwrap().push(applied);
        assert!(a.fsync(first).await.is_err());
        append(&a, first, b"later").await;
        append(&b, second, b"other").await;
        b.fsync(second).await.unwrap();
        assert_eq!(a.fsync(first).await, Ok(()));
        let own = vec![b'1'; length];
        let expected = match applied {
            true => [b"other", &own[..], b"otherlater"].concat(),
            false => [b"otherother", &own[..], b"later"].concat(),
        };
        assert!(setup.read_elsewhere(1).await == expected, "{applied} {length}");
        assert!(read_all(&a, first).await == expected, "{applied} {length}");
    }
}

/// Bytes that another client wrote, or moved to a segment, are not mistaken for this append.
#[tokio::test]
async fn append_that_waits_in_the_log_is_not_doubled_and_fails_no_other_handle() {
    for length in [100, 300_000, 5 * MIB] {
        let setup = setup(64 * MIB).await;
        setup.server.create(InodeId(1));
        let syncing = open(&setup.files, APPEND).await;
        let other = open(&setup.files, APPEND).await;
        let own = Random::new(1).bytes(length);
        append(&setup.files, syncing, &own).await;
        setup.server.lacks_majority.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(setup.files.fsync(syncing).await.is_err());
        append(&setup.files, other, b"later").await;
        assert_eq!(setup.close(other).await, Ok(()));
        assert!(setup.read_elsewhere(1).await == [&own[..], b"later"].concat(), "{length}");
    }
}

#[tokio::test]
async fn an_append_without_an_answer_is_found_among_others() {
    for (applied, expected) in [(false, "tick tock tick "), (true, "tick tick tock ")] {
        for moved in [false, true] {
            let setup = setup(64 * MIB).await;
            setup.server.create(InodeId(1));
            let (a, b) = (setup.client(), setup.client());
            let first = open(&a, APPEND).await;
            let line = |text: &str| [text.as_bytes(), &[b'.'; 5000]].concat();
            append(&a, first, &line("tick ")).await;
            a.fsync(first).await.unwrap();
            append(&a, first, &line("tick ")).await;
            setup.server.unanswered.lock().unwrap().push(applied);
            assert!(a.fsync(first).await.is_err());
            setup.server.hides_fates.store(true, Ordering::Relaxed);
            let second = open(&b, APPEND).await;
            append(&b, second, &line("tock ")).await;
            b.fsync(second).await.unwrap();
            if moved {
                let is_moved = async || setup.server.inline_of(InodeId(1)).is_empty();
                eventually("the content moves to a segment", is_moved).await;
            }
            setup.server.hides_fates.store(false, Ordering::Relaxed);
            assert_eq!(a.fsync(first).await, Ok(()));
            let found = String::from_utf8(setup.read_elsewhere(1).await).unwrap().replace('.', "");
            assert_eq!(found, expected, "{applied} {moved}");
        }
    }
}

/// A repeated truncation would remove the later appends of other clients.
#[tokio::test]
async fn unanswered_rewrite_does_not_truncate_twice() {
    for (length, applied) in [(0, true), (100, true), (100, false), (30_000, true)] {
        for emptied_at_once in [false, true] {
            rewrite(length, applied, emptied_at_once).await;
        }
    }
}

async fn rewrite(length: usize, applied: bool, emptied_at_once: bool) {
    let setup = setup(64 * MIB).await;
    setup.server.create(InodeId(1));
    let (a, b) = (setup.client(), setup.client());
    let old = open(&a, APPEND).await;
    append(&a, old, &[b'0'; 40_000]).await;
    a.fsync(old).await.unwrap();
    let (first, second) = (open(&a, OpenMode { truncate: true, ..READ_WRITE }).await, open(&b, APPEND).await);
    let head = vec![b'1'; length];
    a.write(first, 0, &head, false, &Precondition::NONE).await.unwrap();
    setup.server.unanswered.lock().unwrap().push(applied);
    assert!(a.fsync(first).await.is_err());
    append(&b, second, b"other").await;
    b.fsync(second).await.unwrap();
    if !emptied_at_once {
        assert_eq!(a.fsync(first).await, Ok(()), "{length} {applied}");
        let expected = if applied { [&head[..], b"other"].concat() } else { head };
        assert!(setup.read_elsewhere(1).await == expected, "{length} {applied}");
    }
    a.set_pending(InodeId(1), &AttrChange::default(), Some(0), Some(first), &Precondition::NONE).await.unwrap();
    a.write(first, 0, b"anew", false, &Precondition::NONE).await.unwrap();
    assert_eq!(a.fsync(first).await, Ok(()), "{length} {applied}");
    assert_eq!(setup.read_elsewhere(1).await, b"anew");
}

#[tokio::test]
async fn unanswered_truncation_is_resolved_without_other_writers() {
    for (applied, committed) in [(false, true), (true, true), (false, false), (true, false)] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        setup.write(handle, 0, &[b'0'; 100]).await;
        if committed {
            setup.files.fsync(handle).await.unwrap();
        }
        let none = AttrChange::default();
        setup.files.set_pending(InodeId(1), &none, Some(50), Some(handle), &Precondition::NONE).await.unwrap();
        setup.write(handle, 70, b"end").await;
        setup.server.unanswered.lock().unwrap().push(applied);
        assert!(setup.files.fsync(handle).await.is_err());
        assert_eq!(setup.files.fsync(handle).await, Ok(()));
        assert_eq!(setup.read_elsewhere(1).await, [&[b'0'; 50][..], &[0; 20], b"end"].concat());
    }
}

/// All written bytes lie before the new end. The program may write them again after the error.
#[tokio::test]
async fn unanswered_truncation_keeps_later_writes() {
    for again in [false, true] {
        let setup = setup(64 * MIB).await;
        let handle = setup.create(1).await;
        setup.write(handle, 0, &[b'0'; 100_000]).await;
        setup.files.fsync(handle).await.unwrap();
        setup.write(handle, 0, &[b'1'; 40_000]).await;
        let none = AttrChange::default();
        setup.files.set_pending(InodeId(1), &none, Some(50_000), Some(handle), &Precondition::NONE).await.unwrap();
        setup.server.unanswered.lock().unwrap().push(true);
        assert!(setup.files.fsync(handle).await.is_err());
        if again {
            setup.write(handle, 0, &[b'1'; 40_000]).await;
        }
        assert_eq!(setup.files.fsync(handle).await, Ok(()));
        assert!(setup.read_elsewhere(1).await == [&[b'1'; 40_000][..], &[b'0'; 10_000]].concat());
    }
}

/// These files are not synced again, and their blocks fill the budget until the commits are
/// resolved.
#[tokio::test(flavor = "multi_thread")]
async fn unanswered_appends_free_their_memory_for_waiting_writers() {
    for applied in [false, true] {
        let setup = setup(4 * MIB).await;
        let own = Random::new(1).bytes(600_000);
        let mut handles = Vec::new();
        for inode in 1..=6 {
            setup.server.create(InodeId(inode));
            let handle = setup.open(inode, APPEND).await;
            append(&setup.files, handle, &own).await;
            setup.server.unanswered.lock().unwrap().push(applied);
            assert!(setup.files.fsync(handle).await.is_err());
            handles.push(handle);
        }
        let other = setup.create(9).await;
        let write = setup.write(other, 0, &[9; 3 * MIB]);
        tokio::time::timeout(Duration::from_secs(30), write).await.expect("memory is freed");
        for (inode, handle) in (1..).zip(handles) {
            assert_eq!(setup.close(handle).await, Ok(()));
            assert!(setup.read_elsewhere(inode).await == own, "{applied}: once");
        }
    }
}

#[tokio::test]
async fn a_write_that_comes_in_pieces_is_not_torn_by_a_commit() {
    let setup = setup(64 * MIB).await;
    setup.server.create(InodeId(1));
    let (a, b) = (setup.client(), setup.client());
    let (first, second) = (open(&a, APPEND).await, open(&b, APPEND).await);
    let piece = vec![b'1'; MIB];
    assert_eq!(a.try_write(first, 0, &piece, false), Some(Ok(MIB)));
    let closing = open(&a, APPEND).await;
    let commit = tokio::spawn({
        let a = a.clone();
        async move { a.flush(closing).await }
    });
    tokio::time::sleep(Duration::from_millis(2)).await;
    append(&b, second, b"other").await;
    b.fsync(second).await.unwrap();
    assert_eq!(a.try_write(first, MIB as u64, b"end", false), Some(Ok(3)));
    commit.await.unwrap().unwrap();
    assert!(setup.read_elsewhere(1).await == [b"other", &piece[..], b"end"].concat());
}

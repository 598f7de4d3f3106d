//! Members on loopback, with a store in memory and a list that the test hands out.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::{join_all, ready};
use pando_types::cache_group::message::{BLOCK_BYTES, MemberRequest, PIECE_BYTES, PieceHeader};
use pando_types::cache_group::{ListedMember, MemberChanges, MemberKey, MemberListVersion};
use pando_types::{Format, codec};
use tokio::net::TcpListener;

use super::held::disk::PieceDisk;
use super::members::KnownMembers;
use super::read::{SegmentRead, WarmedPiece};
use super::*;
use crate::cache::local::{DiskCache, LocalCache};

const MIB: u64 = 1 << 20;
const SMALL: u64 = 4 * BLOCK_BYTES;
/// The room that such a segment takes.
const SMALL_ROOM: u64 = SMALL + 4096;

/// Segment N is the content from byte N on.
struct TestStore {
    content: Bytes,
    segment_bytes: u64,
    delay_ms: AtomicU64,
    fetched: AtomicU64,
}

impl TestStore {
    fn bytes(&self, number: u64, range: Range<u64>) -> Bytes {
        self.content.slice((number + range.start) as usize..(number + range.end.min(self.segment_bytes)) as usize)
    }
}

impl SegmentSource for TestStore {
    fn read_stored(&self, range: PieceRange) -> BoxFuture<'_, Result<SourceBytes, SegmentError>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(self.delay_ms.load(Relaxed))).await;
            let segment = range.piece.segment;
            if range.in_segment().start >= self.segment_bytes {
                return Err(SegmentError::Missing { segment, store: String::new() });
            }
            let [start, end] = [range.blocks().start, range.blocks().end].map(|block| range.piece.offset(block));
            let bytes = self.bytes(segment.sequence, start..end);
            self.fetched.fetch_add(bytes.len() as u64, Relaxed);
            Ok(SourceBytes { bytes, segment_bytes: self.segment_bytes })
        })
    }

    fn read_staged(&self, _: PieceRange) -> BoxFuture<'_, Option<SourceBytes>> {
        Box::pin(ready(None))
    }

    fn is_staged(&self, _: SegmentId) -> bool {
        false
    }

    fn takes_copy(&self, _: u64) -> bool {
        true
    }

    fn keep_copy(&self, _: SegmentId, _: Bytes, _: MemberId) -> BoxFuture<'_, bool> {
        Box::pin(ready(true))
    }

    fn drop_copy(&self, _: SegmentId) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}

struct TestGroup {
    store: Arc<TestStore>,
    members: Vec<Arc<CacheGroup>>,
}

fn segment(number: u64) -> SegmentId {
    SegmentId { session: SessionId(1), sequence: number }
}

fn list(members: &[Arc<CacheGroup>], is_settled: bool) -> MemberChanges {
    let entry = |member: &Arc<CacheGroup>| {
        let listed = ListedMember { offer: member.offer.borrow().clone(), certificate: None };
        (MemberKey::Server(member.own_id().unwrap()), Some(listed))
    };
    let version = MemberListVersion { term: 1, number: 1 };
    MemberChanges { version, entries: members.iter().map(entry).collect(), is_whole: true, is_settled }
}

fn on_disk(folder: &Path) -> HeldPieces {
    let cache = DiskCache::open(&LocalCache { folder: folder.into(), bytes_max: 64 * MIB }, "c", &Default::default());
    HeldPieces::new(Some(PieceDisk::open(cache.unwrap(), "").unwrap()), 0)
}

fn piece_files(folder: &Path) -> Vec<PathBuf> {
    let list = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    list(folder.join("c/pieces")).flat_map(list).collect()
}

impl TestGroup {
    async fn new(count: usize, memory_bytes: u64, segment_bytes: u64) -> TestGroup {
        let content =
            (0..segment_bytes + 1000).map(|at| (at.wrapping_mul(at).wrapping_mul(0x9E37_79B9) >> 24) as u8).collect();
        let store = Arc::new(TestStore { content, segment_bytes, delay_ms: 0.into(), fetched: 0.into() });
        let mut group = TestGroup { store, members: Vec::new() };
        for _ in 0..count {
            group.add(HeldPieces::new(None, memory_bytes), "scope").await;
        }
        group
    }

    async fn add(&mut self, held: HeldPieces, scope: &str) {
        let number = self.members.len() as u64;
        let config =
            CacheGroupConfig { machine: Some(number.to_string()), ..CacheGroupConfig::new("g".parse().unwrap()) };
        let (listener, address) = config.bind("127.0.0.1:1", &Access::Loopback).await.unwrap();
        let member =
            CacheGroup::new(config, scope.into(), Access::Loopback, None, held, self.store.clone(), Default::default());
        member.serve(listener, address, true).await;
        member.change_offer(|offer| {
            offer.id = MemberId(number);
            offer.capacity_bytes = member.held.capacity_bytes();
        });
        self.members.push(member);
        self.hand_out_list();
    }

    fn hand_out_list(&self) {
        self.members.iter().for_each(|member| member.apply(&mut KnownMembers::default(), list(&self.members, true)));
    }

    /// Returns whether the group has answered.
    async fn try_read(&self, member: usize, number: u64, range: Range<u64>) -> bool {
        let is_near_end = range.end > self.store.segment_bytes;
        let read = SegmentRead { segment: segment(number), range: range.clone(), is_near_end, is_direct: false };
        let Some(found) = self.members[member].read(&read).await else { return false };
        assert!(found.slice(range.clone()) == self.store.bytes(number, range));
        true
    }

    /// Reads whole segments, and returns how many the store has sent.
    async fn epoch(&self, member: usize, numbers: Range<u64>) -> u64 {
        for number in numbers {
            assert!(self.try_read(member, number, 0..self.store.segment_bytes).await, "segment {number}");
        }
        for member in &self.members {
            while member.budget.usage().0 > 0 {
                member.flights.lock().drop_oldest();
                tokio::task::yield_now().await;
            }
        }
        self.store.fetched.swap(0, Relaxed) / self.store.segment_bytes
    }

    fn sum(&self, counter: fn(&GroupCounters) -> &AtomicU64) -> u64 {
        self.members.iter().map(|member| counter(&member.counters).load(Relaxed)).sum()
    }
}

#[test]
fn golden() {
    let request: MemberRequest = codec::decode(Format::MemberMessage, Format::MemberMessage.only().golden).unwrap();
    assert_eq!(request, MemberRequest::DropCopy(SegmentId { session: SessionId(3), sequence: 4 }));
    let header: PieceHeader = codec::decode(Format::PieceFile, Format::PieceFile.only().golden).unwrap();
    assert_eq!((header.present, header.checks.segment_bytes, header.checks.checksums), (1, 5, vec![7]));
}

#[tokio::test]
async fn readers_in_step_wait_for_one_slow_fetch_and_pass_it_on() {
    let group = TestGroup::new(30, 16 * MIB, MIB).await;
    group.store.delay_ms.store(2000, Relaxed);
    assert!(join_all((0..30).map(|member| group.try_read(member, 1, 0..MIB))).await.iter().all(|is_read| *is_read));
    assert_eq!(group.store.fetched.load(Relaxed), MIB);
    assert_eq!(group.sum(|counters| &counters.missed_bytes), MIB);
    assert!(group.members.iter().all(|member| member.counters.sent_bytes.load(Relaxed) <= 4 * MIB));
}

#[tokio::test]
async fn overlapping_reads_of_any_range_have_the_right_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let length = PIECE_BYTES + 700_001;
    let mut group = TestGroup::new(5, 16 * MIB, length).await;
    group.add(on_disk(folder.path()), "scope").await;
    for round in 0..60u64 {
        let read = |turn: u64| {
            let start = (round * 7 + turn).pow(3) * 7919 % length;
            group.try_read(turn as usize, round % 10, start..start + 1 + start * 31 % MIB)
        };
        assert_eq!(join_all((0..6).map(read)).await, [true; 6]);
    }
    assert!(!group.try_read(0, 0, length + BLOCK_BYTES..length + MIB).await);
    assert_eq!(group.sum(|counters| &counters.failures), 0);
}

#[tokio::test]
async fn random_read_fetches_only_its_blocks() {
    let group = TestGroup::new(2, 16 * MIB, MIB).await;
    assert!(group.try_read(0, 0, 70_000..70_001).await && group.try_read(1, 0, 80_000..140_000).await);
    assert_eq!(group.store.fetched.load(Relaxed), 2 * BLOCK_BYTES);
}

#[tokio::test]
async fn dataset_of_three_caches_is_fetched_once_also_if_a_member_joins() {
    let mut group = TestGroup::new(4, 30 * SMALL_ROOM, SMALL).await;
    assert_eq!(group.epoch(0, 0..90).await, 90);
    assert_eq!(group.epoch(1, 0..90).await, 0);
    group.add(HeldPieces::new(None, 30 * SMALL_ROOM), "scope").await;
    assert_eq!(group.epoch(2, 0..90).await, 0);
}

#[tokio::test]
async fn dataset_of_twice_all_caches_hits_half_and_gives_way_to_the_next() {
    let group = TestGroup::new(4, 20 * SMALL_ROOM, SMALL).await;
    group.epoch(0, 0..160).await;
    for member in 0..4 {
        assert_eq!(group.epoch(member, 0..160).await, 80);
    }
    group.epoch(0, 200..240).await;
    group.epoch(1, 200..240).await;
    assert_eq!(group.epoch(2, 200..240).await, 0);
}

#[tokio::test]
async fn member_that_is_dead_or_silent_is_left_out_once() {
    let group = TestGroup::new(4, 16 * MIB, SMALL).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    group.members[2].stop.cancel();
    group.members[3].change_offer(|offer| {
        offer.address = silent.local_addr().unwrap();
        offer.process = 0;
    });
    group.hand_out_list();
    assert_eq!(group.epoch(0, 0..40).await, 40);
    assert_eq!(group.epoch(1, 0..40).await, 0);
    assert_eq!(group.sum(|counters| &counters.failures), 4);
}

#[tokio::test]
async fn damaged_pieces_are_fetched_again_whoever_finds_them() {
    let folder = tempfile::tempdir().unwrap();
    let mut group = TestGroup::new(1, 0, SMALL).await;
    group.add(on_disk(folder.path()), "scope").await;
    for reader in [0, 1] {
        group.epoch(reader, 0..7).await;
        while piece_files(folder.path()).len() != 7 {
            tokio::task::yield_now().await;
        }
        let files = piece_files(folder.path());
        let change = |index: usize, change: fn(&mut Vec<u8>)| {
            let mut bytes = fs::read(&files[index]).unwrap();
            change(&mut bytes);
            fs::write(&files[index], bytes).unwrap();
        };
        change(0, |bytes| bytes[100_000] ^= 1);
        change(1, |bytes| bytes[10] ^= 1);
        change(2, |bytes| bytes.truncate(100_000));
        change(3, |bytes| bytes.fill(0));
        fs::rename(&files[4], &files[5]).unwrap();
        assert_eq!(group.epoch(reader, 0..7).await, 6);
        assert_eq!(group.epoch(reader, 0..7).await, 0);
    }
}

#[tokio::test]
async fn member_under_pressure_holds_nothing_new_and_then_serves_nothing() {
    let group = TestGroup::new(2, 16 * MIB, SMALL).await;
    group.epoch(0, 0..20).await;
    let held = group.members[1].held.usage().0;
    group.members[1].share_buffers(Level::Pressure, 0);
    assert_eq!(group.epoch(0, 0..40).await, 20);
    assert_eq!(group.members[1].held.usage().0, held);
    group.members[1].share_buffers(Level::Critical, 0);
    assert_eq!(group.epoch(0, 0..40).await, held / SMALL_ROOM);
}

#[tokio::test]
async fn pinned_pieces_stay_until_they_are_unpinned() {
    let group = TestGroup::new(2, 3 * PIECE_BYTES, PIECE_BYTES).await;
    let warm = async |numbers: Range<u64>, pin_seconds| {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let begun = Instant::now();
        let pieces = numbers.map(|number| PieceId { segment: segment(number), index: 0 });
        let outcomes = join_all(pieces.map(|piece| group.members[0].warm(piece, begun, pin_seconds))).await;
        outcomes.iter().filter(|outcome| **outcome != WarmedPiece::NoRoom).count()
    };
    assert_eq!(warm(0..4, Some(1000)).await, 4);
    assert_eq!(warm(4..8, None).await, 0);
    assert_eq!(group.sum(|counters| &counters.sent_bytes), 0);
    for _ in 0..3 {
        group.epoch(0, 4..8).await;
    }
    assert_eq!(group.epoch(1, 0..4).await, 0);
    warm(0..4, Some(0)).await;
    assert_eq!(warm(4..8, None).await, 4);
}

#[tokio::test]
async fn client_of_another_scope_gets_nothing() {
    let mut group = TestGroup::new(1, 16 * MIB, SMALL).await;
    group.add(HeldPieces::new(None, 0), "another").await;
    assert!(group.try_read(0, 0, 0..10).await && !group.try_read(1, 0, 0..10).await);
}

#[tokio::test]
async fn partner_refuses_a_damaged_copy() {
    let group = TestGroup::new(2, 0, SMALL).await;
    let footer = Bytes::from(pando_segments::format::encode_footer(2, &[], &[pando_segments::crc32c(b"ab")]));
    assert_eq!(group.members[0].send_copy(segment(0), &["ab".into(), footer.clone()]).await, Some(MemberId(1)));
    assert_eq!(group.members[0].send_copy(segment(0), &["ac".into(), footer]).await, None);
}

#[tokio::test]
async fn members_stay_until_a_new_leader_has_heard_from_all() {
    let group = TestGroup::new(3, 0, SMALL).await;
    let mut known = KnownMembers::default();
    let mut count_after = |changes| {
        group.members[0].apply(&mut known, changes);
        group.members[0].members().peers.len()
    };
    assert_eq!(count_after(list(&group.members, true)), 3);
    assert_eq!(count_after(list(&group.members[..1], false)), 3);
    assert_eq!(count_after(MemberChanges { is_whole: false, ..list(&group.members[1..2], true) }), 2);
}

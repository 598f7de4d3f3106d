//! The plans that the reads of known programs lead to.

use super::*;
use crate::file::testing::{Random, safetensors_header};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

struct Reader {
    plan: FilePlan,
    handle: u64,
    cache_bytes: u64,
    now: Instant,
}

impl Reader {
    fn new(file_bytes: u64) -> Reader {
        let now = Instant::now();
        Reader { plan: FilePlan::new(1, file_bytes, now), handle: 1, cache_bytes: 1 << 30, now }
    }

    /// Has read the header of a model. Returns the places of the tensors too.
    fn of_model(tensor_mibs: &[u64]) -> (Reader, Vec<Range<u64>>) {
        let (start, tensors) = safetensors_header(tensor_mibs.iter().map(|mibs| mibs * MIB));
        let file_bytes = tensors.last().unwrap().end;
        let mut reader = Reader::new(file_bytes);
        reader.read(0..MIB);
        assert!(matches!(reader.plan.recognize(0, &start), Some(FileFormat::Safetensors { .. })));
        reader.plan.set_tensors(1, Tensors::parse(&start[8..], file_bytes).unwrap(), 1);
        (reader, tensors)
    }

    fn read(&mut self, range: Range<u64>) -> bool {
        let reader = HandleId(self.handle);
        self.plan.read(PlannedRead { range, reader, cache_bytes: self.cache_bytes, now: self.now })
    }

    /// Reads as the kernel does for a program that touches a range of a mapping.
    fn touch(&mut self, range: Range<u64>) {
        for start in (range.start.saturating_sub(MIB / 2)..range.end + MIB / 2).step_by(MIB as usize) {
            self.read(start..start + MIB);
        }
    }

    fn scatter(&mut self, places: Range<u64>, length: u64) {
        for place in places {
            self.read(place * 4 * MIB..place * 4 * MIB + length);
        }
    }

    fn prefetch(&mut self, mut bytes_max: u64) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        while let Some(range) = self.plan.next_range(bytes_max) {
            bytes_max -= range.end - range.start;
            self.plan.prefetched(range.clone(), self.now);
            ranges.push(range);
        }
        ranges
    }
}

#[test]
fn model_is_fetched_from_the_reader_on_once_a_tensor_is_read() {
    let (mut reader, tensors) = Reader::of_model(&[8; 32]);
    reader.touch(tensors[20].clone());
    assert!(reader.plan.is_whole_model());
    let ranges = reader.prefetch(u64::MAX);
    assert_eq!(ranges, [tensors[20].end + MIB / 2..tensors[31].end, MIB..tensors[20].start - MIB / 2]);
}

#[test]
fn header_alone_plans_nothing_however_many_programs_read_it() {
    let (mut reader, _) = Reader::of_model(&[8; 32]);
    reader.handle = 2;
    assert!(!reader.read(0..MIB));
    assert_eq!(reader.prefetch(u64::MAX), []);
}

#[test]
fn second_rank_makes_the_plan_whole_also_beyond_the_cache() {
    let (mut reader, _) = Reader::of_model(&[1000; 8]);
    assert!(!reader.read(100 * MIB..101 * MIB));
    reader.handle = 2;
    assert!(reader.read(200 * MIB..201 * MIB));
    assert_eq!(reader.prefetch(10 * MIB).as_slice(), std::slice::from_ref(&(201 * MIB..208 * MIB)));
    assert_eq!(reader.plan.unread_bytes(), 7 * MIB);
    reader.read(201 * MIB..203 * MIB);
    assert_eq!(reader.plan.begin_step(), 2 * MIB);
    assert_eq!(reader.plan.unread_bytes(), 5 * MIB);
}

#[test]
fn single_rank_gets_its_slice_of_each_tensor_and_little_else() {
    for rank in 0..8 {
        let (mut reader, tensors) = Reader::of_model(&[32, 112, 64].repeat(30));
        let slice = |tensor: &Range<u64>| {
            let length = (tensor.end - tensor.start) / 8;
            tensor.start + rank * length..tensor.start + (rank + 1) * length
        };
        reader.touch(slice(&tensors[3]));
        reader.touch(slice(&tensors[4]));
        let fetched = RangeSet::from_iter(reader.prefetch(u64::MAX).into_iter().map(|range| (range.start, range.end)));
        for tensor in &tensors[5..] {
            assert!(fetched.contains(slice(tensor).start, slice(tensor).end), "rank {rank}: {tensor:?}");
        }
        assert!(fetched.bytes() < reader.plan.file_bytes / 5, "rank {rank}: {}", fetched.bytes());
        assert!(!reader.plan.is_whole_model());
    }
}

#[test]
fn rank_that_touches_each_tensor_before_its_slice_gets_both() {
    let touch_requests: [fn(u64) -> Vec<u64>; 3] =
        [|page| vec![page - MIB / 2], |page| vec![page - MIB, page], |page| vec![page, page - MIB]];
    for (rank, requests) in (1..7).flat_map(|rank| touch_requests.map(|requests| (rank, requests))) {
        let (mut reader, tensors) = Reader::of_model(&[32, 112, 64].repeat(30));
        let mut fetched = RangeSet::default();
        for (number, tensor) in tensors.iter().enumerate().skip(3) {
            let length = (tensor.end - tensor.start) / 8;
            let slice = tensor.start + rank * length..tensor.start + (rank + 1) * length;
            let is_expected = number >= 5;
            for start in requests(tensor.start - tensor.start % (4 * KIB)) {
                assert!(!is_expected || fetched.contains(start, start + MIB), "rank {rank}: {tensor:?}");
                reader.read(start..start + MIB);
            }
            assert!(!is_expected || fetched.contains(slice.start, slice.end), "rank {rank}: {tensor:?}");
            reader.touch(slice);
            for range in reader.prefetch(u64::MAX) {
                fetched.insert(range.start, range.end);
            }
        }
        assert_eq!(reader.plan.progress.scope, PlanScope::Slices);
        assert!(fetched.bytes() < reader.plan.file_bytes / 4, "rank {rank}: {}", fetched.bytes());
    }
}

#[test]
fn slices_give_way_to_the_whole_file_if_they_are_dense_or_wrong() {
    for (tensor_mibs, misses) in [(2, 0), (64, 4)] {
        let (mut reader, tensors) = Reader::of_model(&[tensor_mibs; 32]);
        for tensor in [0, 2, 4, 6, 8].map(|number| &tensors[20 + number]) {
            reader.read(tensor.start..tensor.start + MIB + 256 * KIB);
        }
        for tensor in &tensors[10..10 + misses] {
            assert_eq!(reader.plan.progress.scope, PlanScope::Slices);
            reader.read(tensor.start + 30 * MIB..tensor.start + 31 * MIB);
        }
        assert!(reader.plan.is_whole_model(), "tensors of {tensor_mibs} MiB");
    }
}

#[test]
fn touches_make_a_small_model_whole_and_plan_only_themselves_in_a_large_one() {
    for (shard_count, margin, is_whole) in [(1, MIB / 2, true), (8, MIB / 2, false), (1, 64 * KIB, false)] {
        let (mut reader, tensors) = Reader::of_model(&[3; 64]);
        reader.plan.shard_count = shard_count;
        let around = |tensor: &Range<u64>| {
            let page = tensor.start - tensor.start % (4 * KIB);
            page - margin..page + margin
        };
        for tensor in &tensors[1..4] {
            assert_eq!(reader.plan.pending_bytes(), 0);
            reader.read(around(tensor));
        }
        assert_eq!(reader.plan.is_whole_model(), is_whole);
        if !is_whole {
            assert_eq!(reader.prefetch(u64::MAX), Vec::from_iter(tensors[4..].iter().map(around)));
            tensors[4..].iter().for_each(|tensor| _ = reader.read(around(tensor)));
            assert_eq!((reader.plan.progress.scope, reader.plan.unread_bytes()), (PlanScope::Touches, 0));
        }
    }
}

#[test]
fn touches_with_a_request_on_each_side_are_recognized_in_any_order() {
    for is_reversed in [[false; 3], [false, true, false], [true; 3]] {
        let (mut reader, tensors) = Reader::of_model(&[32; 16]);
        for (tensor, is_reversed) in tensors[1..].iter().zip(is_reversed) {
            let page = tensor.start - tensor.start % (4 * KIB);
            for start in if is_reversed { [page, page - MIB] } else { [page - MIB, page] } {
                reader.read(start..start + MIB);
            }
        }
        assert_eq!((reader.plan.progress.scope, reader.plan.pending_bytes()), (PlanScope::Touches, 12 * 2 * MIB));
    }
}

#[test]
fn evicted_bytes_are_planned_again() {
    let mut reader = Reader::new(200 * MIB);
    reader.plan.expect_whole();
    reader.prefetch(100 * MIB);
    reader.read(0..MIB);
    reader.plan.note_missing(150 * MIB);
    assert_eq!(reader.plan.pending_bytes(), 100 * MIB);
    reader.plan.note_missing(0);
    assert_eq!((reader.plan.pending_bytes(), reader.plan.unread_bytes()), (199 * MIB, 0));
    assert!(reader.read(MIB..2 * MIB), "the reader is ahead of the plan");
}

#[test]
fn few_random_page_faults_in_a_model_rarely_plan_anything() {
    let is_planned = |seed: &u64| {
        let (mut reader, _) = Reader::of_model(&[8; 32]);
        let mut random = Random::new(*seed);
        for _ in 0..12 {
            let start = MIB + random.below(254 * MIB);
            reader.read(start..start + MIB);
        }
        reader.plan.pending_bytes() > 0
    };
    let planned = (0..100).filter(is_planned).count();
    assert!(planned <= 15, "{planned} of 100");
}

#[test]
fn archive_is_fetched_whole_only_if_its_index_was_read() {
    let mut reader = Reader::new(1000 * MIB);
    reader.plan.recognize(0, b"PK\x03\x04.....");
    reader.scatter(0..10, MIB);
    assert_eq!(reader.plan.pending_bytes(), 0);
    reader.read(999 * MIB..1000 * MIB);
    assert_eq!(reader.plan.pending_bytes(), 989 * MIB);
}

#[test]
fn dataset_is_fetched_whole_after_many_places_if_it_fits() {
    for (cache_bytes, expected) in [(1 << 30, 1000 * MIB - 48 * 8 * KIB), (999 * MIB, 0)] {
        let mut reader = Reader { cache_bytes, ..Reader::new(1000 * MIB) };
        reader.scatter(0..47, 8 * KIB);
        assert_eq!(reader.plan.pending_bytes(), 0);
        reader.scatter(47..48, 8 * KIB);
        assert_eq!(reader.plan.pending_bytes(), expected);
    }
}

#[test]
fn arrow_is_fetched_at_its_second_place_and_parquet_never() {
    let mut arrow = Reader::new(1000 * MIB);
    arrow.plan.recognize(0, b"ARROW1\0\0\xff");
    arrow.scatter(0..2, MIB);
    assert_eq!(arrow.plan.pending_bytes(), 998 * MIB);
    assert!(!arrow.plan.is_whole_model());
    let mut parquet = Reader::new(1000 * MIB);
    parquet.plan.recognize(1000 * MIB - 4, b"PAR1");
    parquet.scatter(0..200, MIB);
    assert_eq!(parquet.plan.pending_bytes(), 0);
}

#[test]
fn plan_begins_again_after_a_change_a_pause_or_a_second_pass() {
    let renewals: [fn(&mut Reader); 3] = [
        |reader| reader.plan.renew(2, 200 * MIB, reader.now),
        |reader| reader.plan.renew(1, 200 * MIB, reader.now + 2 * IDLE_TIME),
        |reader| reader.scatter(0..25, MIB),
    ];
    for renew in renewals {
        let mut reader = Reader::new(200 * MIB);
        reader.scatter(0..48, MIB);
        reader.prefetch(u64::MAX);
        assert_eq!(reader.plan.unread_bytes(), 152 * MIB);
        renew(&mut reader);
        assert_eq!(reader.plan.progress.scope, PlanScope::Undecided);
        assert_eq!(reader.plan.unread_bytes(), 0);
    }
}

#[test]
fn read_around_is_refused_after_scattered_faults_but_not_twice_or_in_a_run() {
    let mut reader = Reader::new(1 << 40);
    reader.scatter(0..15, MIB);
    assert!(!reader.plan.refuses_read_around(100 * MIB..101 * MIB));
    reader.scatter(15..16, MIB);
    assert!(!reader.plan.refuses_read_around(MIB..2 * MIB));
    assert!(!reader.plan.refuses_read_around(100 * MIB..100 * MIB + 128 * KIB));
    assert!(reader.plan.refuses_read_around(100 * MIB..101 * MIB));
    assert!(!reader.plan.refuses_read_around(100 * MIB..101 * MIB));
}

#[test]
fn long_sample_ends_the_refusals_and_gets_its_range() {
    let mut reader = Reader::new(1 << 40);
    reader.scatter(0..16, MIB);
    assert!(reader.plan.refuses_read_around(100 * MIB..101 * MIB));
    let pages = (0..40).position(|page| reader.read(100 * MIB + page * 4 * KIB..100 * MIB + (page + 1) * 4 * KIB));
    assert_eq!(pages, Some(32));
    assert_eq!(reader.plan.next_range(u64::MAX), Some(100 * MIB + 132 * KIB..101 * MIB));
    reader.scatter(1000..1255, MIB);
    assert!(!reader.plan.refuses_read_around(200 * MIB..201 * MIB));
}

#[test]
fn plan_stays_small_under_random_reads() {
    let mut reader = Reader { cache_bytes: u64::MAX, ..Reader::new(1 << 40) };
    reader.scatter(0..20_000, 4 * KIB);
    reader.prefetch(u64::MAX);
    let progress = &reader.plan.progress;
    assert!([&progress.read, &progress.pending, &progress.prefetched].iter().all(|set| set.len() <= RANGES_MAX));
}

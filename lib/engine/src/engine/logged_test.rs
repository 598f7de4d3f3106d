//! Segments that travel with their commit, and the joining of small extents.

use std::collections::BTreeSet;

use pando_types::command::{Commit, CommitContent, FileCommit, LoggedObject, MovedExtent, NewSegment, Repack};
use pando_types::{Command, Errno, Extent, FeatureLevel, InodeId, Reply, SegmentId, SlotId};

use super::harness_test::{ROOT, SHARD, World, extent, no_change};
use super::snapshots_test::taken;
use crate::keys::logged;
use crate::kv::{Batch, Kv};
use crate::read::{self, SnapshotView};

const LINE_BYTES: u64 = 10;
const OBJECT: &[u8] = b"ten bytes, and a footer";

fn logged_commit(world: &mut World, inode: InodeId, offset: u64) -> (Commit, SegmentId) {
    let id = world.segment(LINE_BYTES).id.logged();
    let content = CommitContent::Extents(vec![extent(offset, LINE_BYTES, id, 0)]);
    let files = vec![FileCommit { content, ..no_change(inode) }];
    (Commit { files, segments: vec![NewSegment { id, length: LINE_BYTES }] }, id)
}

fn log(world: &mut World, inode: InodeId, offset: u64) -> SegmentId {
    let (commit, id) = logged_commit(world, inode, offset);
    let reply = world.run(Command::CommitLogged(commit, LoggedObject(OBJECT.to_vec())));
    assert!(matches!(reply, Reply::Committed(_)), "{reply:?}");
    id
}

fn waiting(world: &World) -> Vec<SegmentId> {
    read::logged_segments(&world.view(), SHARD, 100).unwrap().into_iter().map(|(id, _)| id).collect()
}

fn in_store(world: &World) -> Vec<SegmentId> {
    let slots = (SlotId(0), SlotId(0));
    read::live_segments(&world.view(), slots, None, 1).unwrap().into_iter().map(|(id, _)| id).collect()
}

fn extents(world: &World, inode: InodeId) -> Vec<Extent> {
    read::content(&world.view(), inode, 0).unwrap().extents
}

/// Copies all extents of a file into one new segment.
fn repack(world: &mut World, inode: InodeId) -> SegmentId {
    let all = extents(world, inode);
    let moves =
        all.iter().zip(0..).map(|(from, at)| MovedExtent { inode, from: *from, segment_offset: at * LINE_BYTES });
    let segment = world.segment(all.len() as u64 * LINE_BYTES);
    assert_eq!(world.lead(Command::Repack(Repack { segment, moves: moves.collect() })), Reply::Done);
    segment.id
}

#[test]
fn logged_segments_end_with_their_extents_and_leave_nothing_to_delete() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    let ids = [0, 10, 20, 40].map(|offset| log(&mut world, file, offset));
    let rewritten = log(&mut world, file, 0);
    assert_eq!(waiting(&world), [ids[1], ids[2], ids[3], rewritten]);
    assert_eq!(read::logged_object(&world.view(), ids[1]).unwrap().as_deref(), Some(OBJECT));
    assert_eq!(in_store(&world), []);
    world.fsck();

    let before = world.attr(file);
    let shared = repack(&mut world, file);
    assert_eq!(extents(&world, file), [extent(0, 30, shared, 0), extent(40, 10, shared, 30)]);
    assert_eq!((world.attr(file), waiting(&world), in_store(&world)), (before, vec![], vec![shared]));
    assert_eq!(read::dead_segments(&world.view(), SHARD, 10).unwrap(), []);
    world.fsck();
}

#[test]
fn logged_segment_of_a_snapshot_stays_until_the_store_has_it() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    let ids = [0, 10].map(|offset| log(&mut world, file, offset));
    let old = extents(&world, file);
    let generation = taken(&mut world, &[ROOT]);
    repack(&mut world, file);
    assert_eq!(waiting(&world), ids);
    let view = world.view();
    let snapshot = SnapshotView::new(&view, generation);
    assert_eq!(read::content(&snapshot, file, 0).unwrap().extents, old);
    let part = old[1].clip(12, 15).unwrap();
    assert!(read::has_extent(&snapshot, file, &part).unwrap() && !read::has_extent(&view, file, &part).unwrap());
    assert!(!read::has_extent(&snapshot, file, &Extent { segment_offset: 0, ..part }).unwrap());

    assert_eq!(world.lead(Command::Unlog { segments: ids.to_vec() }), Reply::Done);
    assert!(waiting(&world).is_empty() && read::is_segment_live(&world.view(), ids[0]).unwrap());
    world.fsck();
}

#[test]
fn logged_commit_that_is_refused_keeps_no_object() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let (commit, _) = logged_commit(&mut world, file, 0);
    assert_eq!(world.run(Command::CommitLogged(commit.clone(), LoggedObject::default())), Reply::Refused(Errno::EBUSY));
    assert_eq!(world.run(Command::CommitLogged(commit, LoggedObject(vec![0; 5]))), Reply::Refused(Errno::EINVAL));
    log(&mut world, InodeId(999), 0);
    assert_eq!((world.attr(file).unwrap().size, waiting(&world)), (0, vec![]));
    world.fsck();
}

#[test]
fn fsck_finds_an_object_without_a_segment() {
    let mut world = World::new();
    let mut batch = Batch::default();
    batch.put(logged::key(world.segment(1).id.logged()), logged::encode(OBJECT));
    world.engine.kv().write(batch).unwrap();
    let problems = crate::fsck::fsck(&world.view(), SHARD).unwrap().problems;
    assert!(matches!(&problems[..], [problem] if problem.contains("fits no live segment")), "{problems:?}");
}

#[test]
fn repack_joins_no_extents_below_its_level() {
    let mut world = World::at(FeatureLevel::REPACKS);
    let file = world.file(ROOT, "f");
    world.write(file, &[(0, LINE_BYTES), (10, LINE_BYTES)]);
    repack(&mut world, file);
    assert_eq!(extents(&world, file).len(), 2);
}

#[test]
fn search_finds_long_runs_of_small_stored_extents_page_by_page() {
    let mut world = World::new();
    let [appended, short, sparse, large, fresh] = ["a", "b", "c", "d", "e"].map(|name| world.file(ROOT, name));
    let ranges = |count, step, length| Vec::from_iter((0..count).map(|number| (number * step, length)));
    world.write(appended, &ranges(40, LINE_BYTES, LINE_BYTES));
    world.write(short, &ranges(15, LINE_BYTES, LINE_BYTES));
    world.write(sparse, &ranges(20, 2 * LINE_BYTES, LINE_BYTES));
    world.write(large, &ranges(20, 1 << 20, 1 << 20));
    (0..20).for_each(|number| _ = log(&mut world, fresh, number * LINE_BYTES));
    let first = read::small_runs(&world.view(), SHARD, None, 22).unwrap();
    assert_eq!(first.next, Some((appended, 22 * LINE_BYTES)));
    let second = read::small_runs(&world.view(), SHARD, first.next, 1000).unwrap();
    let runs = [first.runs, second.runs].concat();
    assert_eq!((Vec::from_iter(runs.iter().map(Vec::len)), second.next), (vec![22, 18], None));
    assert_eq!(BTreeSet::from_iter(runs.concat().iter().map(|found| found.inode)), BTreeSet::from([appended]));

    repack(&mut world, appended);
    assert!(read::small_runs_of(&world.view(), appended, 1000).unwrap().is_empty());
}

#[test]
fn range_is_found_across_extents_only_if_they_follow_each_other_in_the_segment() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    let id = world.segment(LINE_BYTES).id.logged();
    let pieces = vec![extent(0, 3, id, 0), extent(3, 3, id, 3), extent(6, 2, id, 8)];
    let files = vec![FileCommit { content: CommitContent::Extents(pieces.clone()), ..no_change(file) }];
    let commit = Commit { files, segments: vec![NewSegment { id, length: LINE_BYTES }] };
    world.run(Command::CommitLogged(commit, LoggedObject(OBJECT.to_vec())));
    assert_eq!(extents(&world, file), pieces);
    let has = |part| read::has_extent(&world.view(), file, &part).unwrap();
    assert!(has(extent(1, 5, id, 1)));
    assert!(!has(extent(1, 6, id, 1)), "the third extent lies elsewhere");
    assert!(!has(extent(6, 3, id, 8)), "the file ends earlier");
}

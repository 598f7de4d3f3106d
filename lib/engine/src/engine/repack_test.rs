//! Moving the live bytes of sparse segments.

use std::collections::BTreeSet;

use pando_types::command::{MovedExtent, Repack};
use pando_types::{Command, Reply, ShardId};

use super::harness_test::{ROOT, World};
use crate::read;

#[test]
fn repack_moves_what_was_not_overwritten_meanwhile_and_changes_no_attribute() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    world.write(file, &[(0, 1000)]);
    assert!(read::sparse_segments(&world.view(), ShardId(0), None, 10).unwrap().found.is_empty());
    world.write(file, &[(0, 700)]);
    let [(old, 300)] = read::sparse_segments(&world.view(), ShardId(0), None, 10).unwrap().found[..] else { panic!() };
    let found = read::extents_in(&world.view(), &BTreeSet::from([file]), &BTreeSet::from([old])).unwrap();
    let moves = vec![MovedExtent { inode: file, from: found[0].extent, segment_offset: 0 }];

    let before = world.write(file, &[(800, 50)]);
    let segment = world.segment(300);
    assert_eq!(world.lead(Command::Repack(Repack { segment, moves })), Reply::Done);
    assert_eq!(world.attr(file), Some(before));
    let extents = read::content(&world.view(), file, 0).unwrap().extents;
    let moved = extents.iter().filter(|extent| extent.segment == segment.id);
    let moved: Vec<_> = moved.map(|extent| (extent.offset, extent.length, extent.segment_offset)).collect();
    assert_eq!(moved, [(700, 100, 0), (850, 150, 150)]);
    assert_eq!(read::dead_segments(&world.view(), ShardId(0), 10).unwrap(), [old]);
    world.fsck();
}

#[test]
fn joining_many_appends_reads_a_few_keys_for_each() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    (0..500).for_each(|number| _ = world.write(file, &[(100 * number, 100)]));
    let extents = read::content(&world.view(), file, 0).unwrap().extents;
    let moves =
        Vec::from_iter(extents.into_iter().map(|from| MovedExtent { inode: file, from, segment_offset: from.offset }));
    let segment = world.segment(50_000);
    let before = world.engine.kv().keys_used();
    assert_eq!(world.lead(Command::Repack(Repack { segment, moves })), Reply::Done);
    let used = world.engine.kv().keys_used() - before;
    assert!(used < 20 * 500, "{used}");
    assert_eq!(read::content(&world.view(), file, 0).unwrap().extents.len(), 1);
}

//! Snapshots with recreated names, moved links, and cross-shard changes.

use pando_types::command::RenameMode;
use pando_types::intent::{IntentId, OverdueChanges, Step, Want};
use pando_types::interim::SnapshotAmendment;
use pando_types::request::{InodeRef, Located};
use pando_types::{Command, Errno, Generation, InodeId, Reply, ShardId, Snapshot, Snapshots};

use super::harness_test::{ROOT, SHARD, World, name};
use crate::kv::View;
use crate::read::{self, SnapshotView};

/// Replaces the list by one new snapshot of each directory. Returns the last generation.
pub(super) fn taken(world: &mut World, directories: &[InodeId]) -> Generation {
    let first = world.engine.generation().0;
    let snapshot = |(at, directory): (usize, &InodeId)| Snapshot {
        generation: Generation(first + at as u64),
        directory: *directory,
    };
    let live: Vec<Snapshot> = directories.iter().enumerate().map(snapshot).collect();
    let upto = live.last().unwrap().generation;
    let version = world.engine.snapshots().version + 1;
    let snapshots = Snapshots { version, upto, live };
    assert_eq!(world.lead(Command::SetSnapshots(Box::new(snapshots))), Reply::Done);
    upto
}

fn lookup(view: &impl View, world: &World, text: &str) -> Option<InodeId> {
    match read::lookup(view, world.engine.slots(), ROOT, &name(text)).ok()? {
        Located::Inode(InodeRef::Here(attr)) => Some(attr.inode),
        other => panic!("{other:?}"),
    }
}

#[test]
fn recreated_name_keeps_its_old_inode_in_a_snapshot() {
    let mut world = World::new();
    let old = world.file(ROOT, "name");
    world.write(old, &[(0, 100)]);
    let generation = taken(&mut world, &[ROOT]);
    world.unlink(ROOT, "name", Some(old));
    assert_eq!(world.lead(Command::Reclaim { inodes: vec![old] }), Reply::Reclaimed { inodes: 1 });
    let new = world.file(ROOT, "name");
    world.unlink(ROOT, "name", Some(new));
    let newest = world.file(ROOT, "name");
    let view = world.view();
    let past = SnapshotView::new(&view, generation);
    assert_eq!((lookup(&past, &world, "name"), lookup(&view, &world, "name")), (Some(old), Some(newest)));
    assert_eq!(read::content(&past, old, 0).unwrap().extents.len(), 1, "its bytes are still there");
    assert!(read::dead_segments(&view, SHARD, 9).unwrap().is_empty());
    world.fsck();
}

#[test]
fn unlinked_and_moved_names_stay_in_a_snapshot() {
    let mut world = World::new();
    let (inside, outside) = (world.dir(ROOT, "inside"), world.dir(ROOT, "outside"));
    let (file, moved) = (world.file(inside, "file"), world.dir(inside, "moved"));
    world.link(file, outside, "link").unwrap();
    let generation = taken(&mut world, &[inside]);
    world.unlink(inside, "file", Some(file));
    world.write_inline(file, b"changed through the other name");
    world.rename((inside, "moved"), (outside, "moved"), RenameMode::Replace);
    world.file(moved, "later");
    let view = world.view();
    let past = SnapshotView::new(&view, generation);
    let page = read::readdir(&past, world.engine.slots(), inside, None, true, 9).unwrap();
    let names: Vec<_> = page.entries.iter().map(|entry| (entry.inode, entry.attr.as_ref().unwrap().size)).collect();
    assert_eq!(names, [(file, 0), (moved, 0)]);
    assert_eq!(read::getattr(&past, file).unwrap().nlink, 2);
    assert!(read::readdir(&past, world.engine.slots(), moved, None, false, 9).unwrap().entries.is_empty());
    world.fsck();
}

#[test]
fn a_directory_with_snapshots_is_not_removed() {
    let mut world = World::new();
    let (with, other) = (world.dir(ROOT, "with"), world.dir(ROOT, "other"));
    taken(&mut world, &[with]);
    assert_eq!(world.rmdir(ROOT, "with"), Reply::Refused(Errno::ENOTEMPTY));
    let replaced = world.rename((ROOT, "other"), (ROOT, "with"), RenameMode::Replace);
    assert_eq!(replaced, Reply::Refused(Errno::ENOTEMPTY));
    taken(&mut world, &[other]);
    assert_eq!(world.rmdir(ROOT, "with"), Reply::Done);
}

#[test]
fn prepared_cross_shard_change_delays_the_next_generation() {
    let mut world = World::new();
    let intent = IntentId { shard: ShardId(1), term: 1, number: 1 };
    assert!(matches!(world.lead(Command::Prepare { intent, wants: vec![] }), Reply::Facts(_)));
    let next = Snapshots { version: 1, upto: Generation::FIRST, live: Vec::new() };
    assert_eq!(world.lead(Command::SetSnapshots(Box::new(next.clone()))), Reply::Busy);
    assert_eq!(world.engine.generation(), Generation::FIRST);
    assert_eq!(world.lead(Command::Finish { intent, steps: vec![] }), Reply::Done);
    assert_eq!(world.lead(Command::SetSnapshots(Box::new(next.clone()))), Reply::Done);
    assert_eq!(world.engine.generation(), Generation(2));
    let earlier = Snapshots { upto: Generation(7), ..next };
    assert_eq!(world.lead(Command::SetSnapshots(Box::new(earlier))), Reply::Done);
    assert_eq!(world.engine.generation(), Generation(2), "a list that is no newer changes nothing");
}

#[test]
fn overdue_change_keeps_its_locks_and_lets_the_generation_end() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    let intent = IntentId { shard: ShardId(1), term: 1, number: 1 };
    let wants = vec![Want::Name { parent: ROOT, name: name("file") }];
    assert!(matches!(world.lead(Command::Prepare { intent, wants }), Reply::Facts(_)));
    let mark = |shard| Command::AmendSnapshots(Box::new(SnapshotAmendment::MarkOverdue(ShardId(shard))));
    world.lead(mark(2));
    assert_eq!(world.lead(Command::EndGeneration), Reply::Busy);
    world.lead(mark(1));
    assert_eq!(world.lead(Command::EndGeneration), Reply::Snapshot(Generation::FIRST));
    assert_eq!(world.unlink(ROOT, "file", None), Reply::Busy);
    let waiting = [(ShardId(1), [ROOT.slot(), file.slot()].into())].into();
    assert_eq!(read::overdue_changes(&world.view(), SHARD).unwrap(), OverdueChanges { waiting, ..Default::default() });

    let steps = vec![Step::Touch { directory: ROOT, entries: 0, subdirectories: 0 }];
    world.lead(Command::Finish { intent, steps });
    let finished = OverdueChanges { finished: Generation(2), ..Default::default() };
    assert_eq!(read::overdue_changes(&world.view(), SHARD).unwrap(), finished);
    world.fsck();
}

#[test]
fn history_outside_snapshot_directories_is_unneeded() {
    let mut world = World::new();
    let (inside, outside) = (world.dir(ROOT, "inside"), world.dir(ROOT, "outside"));
    let deep = world.dir(inside, "deep");
    let (kept, both, gone) = (world.file(deep, "kept"), world.file(outside, "both"), world.file(outside, "gone"));
    world.link(both, deep, "link").unwrap();
    let write_all = |world: &mut World| {
        for file in [kept, both, gone] {
            world.write(file, &[(0, 100)]);
        }
    };
    write_all(&mut world);
    let generation = taken(&mut world, &[inside]);
    write_all(&mut world);
    world.unlink(outside, "gone", Some(gone));
    let all = (Generation(0), Generation(u64::MAX));
    let idle = read::unneeded_history(&world.view(), SHARD, all, None, 99, &Default::default()).unwrap().records;
    let of = |record: &Vec<u8>| crate::keys::owner(&crate::keys::history::parse_index(record).unwrap().0).unwrap().0;
    let files: std::collections::BTreeSet<InodeId> = idle.iter().map(of).collect();
    assert_eq!(files, [outside, gone].into(), "a directory, and a file that is nowhere else");
    assert_eq!(world.lead(Command::DropHistory { records: idle }), Reply::Done);
    world.fsck();
    let view = world.view();
    let past = SnapshotView::new(&view, generation);
    let first = |file| read::content(&past, file, 0).unwrap().extents[0].segment;
    assert_eq!([first(kept).sequence, first(both).sequence], [1, 2]);
}

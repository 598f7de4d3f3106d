//! Removing a whole tree.

use pando_types::command::RenameMode;
use pando_types::limits::ENTRIES_PER_PURGE_MAX;
use pando_types::{Command, Errno, Reply, ShardId, Snapshots};

use super::harness_test::{ROOT, World, name};
use crate::read;

#[test]
fn detached_tree_is_gone_at_once_and_freed_step_by_step() {
    let mut world = World::new();
    let top = world.dir(ROOT, "top");
    let below = world.dir(top, "below");
    let (linked, written) = (world.file(below, "linked"), world.file(below, "written"));
    world.link(linked, ROOT, "outside").unwrap();
    world.write(written, &[(0, 100)]);
    (0..ENTRIES_PER_PURGE_MAX + 5).for_each(|number| _ = world.file(top, &number.to_string()));
    let detach = |directory| Command::Detach { parent: ROOT, name: name("top"), directory };
    assert_eq!(world.run(detach(below)), Reply::Refused(Errno::ENOENT));
    assert_eq!(world.run(detach(top)), Reply::Done);
    assert_eq!((world.lookup(ROOT, "top"), world.attr(ROOT).unwrap().nlink), (None, 2));
    world.dir(ROOT, "other");
    assert_eq!(world.rename((ROOT, "other"), (below, "other"), RenameMode::Replace), Reply::Refused(Errno::ENOENT));
    world.rmdir(ROOT, "other");

    let mut steps = 0;
    while let Some(directory) = read::detached(&world.view(), ShardId(0), 1).unwrap().pop() {
        world.fsck();
        assert!(matches!(world.lead(Command::Purge { directory }), Reply::Reclaimed { inodes: 1.. }));
        steps += 1;
    }
    assert_eq!(steps, 5);
    // Even a file without content waits until the leader has asked whether it is open.
    let inodes = read::free_orphans(&world.view(), ShardId(0), usize::MAX).unwrap();
    assert_eq!(inodes.len(), ENTRIES_PER_PURGE_MAX + 6);
    inodes.chunks(100).for_each(|inodes| _ = world.lead(Command::Reclaim { inodes: inodes.to_vec() }));
    let totals = read::totals(&world.view(), ShardId(0)).unwrap();
    assert_eq!((totals.inodes, totals.bytes, world.attr(linked).unwrap().nlink), (2, 0, 1));
    world.fsck();
}

#[test]
fn purge_leaves_a_directory_alone_that_is_not_detached() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let file = world.file(directory, "f");
    assert_eq!(world.lead(Command::Purge { directory }), Reply::Reclaimed { inodes: 0 });
    assert_eq!(world.lookup(directory, "f"), Some(file));
}

#[test]
fn list_of_snapshots_at_its_last_version_refuses_a_new_one() {
    let mut world = World::new();
    world.lead(Command::SetSnapshots(Box::new(Snapshots { version: u64::MAX, ..Snapshots::default() })));
    let reply = world.run(Command::CreateSnapshot { directory: ROOT, name: name("s") });
    assert_eq!(reply, Reply::Refused(Errno::ENOSPC));
}

//! Clones of live files and of files in snapshots, and the segments that they keep.

use pando_types::command::{CloneFiles, CloneRange, Create, NewNode};
use pando_types::{Command, Errno, InodeId, Reply, Schedule, SlotId};

use super::harness_test::{ROOT, World, name};
use crate::read;

#[test]
fn clones_share_bytes_that_outlive_their_source_and_its_snapshot() {
    let mut world = World::new();
    let (source, live, past) = (world.file(ROOT, "source"), world.file(ROOT, "live"), world.file(ROOT, "past"));
    world.write(source, &[(0, 100_000)]);
    let range = |to| CloneRange { from: source, from_offset: 0, to, to_offset: 0, length: 100_000 };
    assert!(matches!(world.run(Command::CloneRange(range(live))), Reply::Inode(_)));
    let Reply::Snapshot(generation) = world.run(Command::CreateSnapshot { directory: ROOT, name: name("s") }) else {
        panic!("no snapshot")
    };
    let extents = world.extents(source);
    world.unlink(ROOT, "source", Some(source));
    world.lead(Command::Reclaim { inodes: vec![source] });
    assert!(matches!(world.run(Command::ClonePast { generation, range: range(past) }), Reply::Inode(_)));
    let node = NewNode::Directory { slot: ROOT.slot() };
    let near = Create { parent: ROOT, name: name("near"), node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
    let Reply::Inode(near) = world.run(Command::CreateNear(near)) else { panic!("no directory") };
    let clone = Command::CloneFiles(CloneFiles { parent: near.inode, generation, files: vec![(name("c"), source)] });
    let Reply::Cloned(copy) = world.run(clone) else { panic!("no clone") };

    let schedule = |keep| Command::SetSchedule(Schedule { directory: ROOT, name: name("daily"), every: 86_400, keep });
    let delete = Command::DeleteSnapshot { directory: ROOT, name: name("s") };
    assert_eq!([schedule(2), delete.clone()].map(|c| world.run(c)), [Reply::Done, Reply::Refused(Errno::EBUSY)]);
    assert_eq!([schedule(0), delete].map(|c| world.run(c)), [Reply::Done, Reply::Done]);
    assert_eq!(world.run(Command::ClonePast { generation, range: range(past) }), Reply::Refused(Errno::ESTALE));
    [live, past, copy].into_iter().for_each(|inode: InodeId| assert_eq!(world.extents(inode), extents));
    world.fsck();
}

#[test]
fn live_segments_are_listed_once_each_in_pages_of_any_size() {
    let mut world = World::new();
    let mut expected = Vec::new();
    for slot in [0, 3, 4].map(SlotId) {
        let directory = world.make(ROOT, &format!("d{slot}"), NewNode::Directory { slot }).unwrap().inode;
        for text in ["a", "b", "c"] {
            let file = world.file(directory, text);
            world.write(file, &[(0, 20_000)]);
            expected.push(read::content(&world.view(), file, 0).unwrap().extents[0].segment);
        }
    }
    for (limit, last_slot, count) in [(1, 9, 9), (2, 9, 9), (3, 9, 9), (100, 9, 9), (2, 3, 6)] {
        let mut listed = Vec::new();
        loop {
            let slots = (SlotId(0), SlotId(last_slot));
            let page = read::live_segments(&world.view(), slots, listed.last().copied(), limit).unwrap();
            if page.is_empty() {
                break;
            }
            assert!(page.len() <= limit);
            listed.extend(page.into_iter().map(|(id, _)| id));
        }
        assert_eq!(listed, expected[..count]);
    }
}

//! The end of a generation without a snapshot, and the dead segments that restore points need.

use pando_types::command::{Create, NewNode};
use pando_types::{Command, Envelope, FeatureLevel, Generation, LogEntry, OpId, Reply, Timestamp};

use super::harness_test::{ROOT, SHARD, World, name};
use crate::read;

#[test]
fn only_a_segment_that_has_outlived_a_generation_is_held() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    world.write(file, &[(0, 100)]);
    assert_eq!(world.lead(Command::EndGeneration), Reply::Snapshot(Generation(1)));
    // The old segment dies in two steps.
    world.write(file, &[(0, 50)]);
    world.write(file, &[(0, 100)]);
    let dead = read::dead_records(&world.view(), SHARD, None, 9).unwrap();
    let [(first, old), (_, young)] = dead[..] else { panic!("{dead:?}") };
    assert!(old.is_held(Generation(1)) && !old.is_held(Generation(2)));
    assert!(!young.is_held(Generation(0)));
    assert_eq!(read::dead_records(&world.view(), SHARD, Some(first), 9).unwrap(), dead[1..]);
    assert!(world.engine.snapshots().need_no_history(world.engine.generation()));
    world.fsck();
}

#[test]
fn replay_stops_where_the_generation_ends_inside_or_between_entries() {
    let create = |text| {
        Command::Create(Create {
            parent: ROOT,
            name: name(text),
            node: NewNode::File,
            mode: 0,
            umask: 0,
            uid: 0,
            gid: 0,
        })
    };
    let snapshot = Command::CreateSnapshot { directory: ROOT, name: name("s") };
    for end in [
        vec![(1, vec![create("b"), snapshot, create("c")])],
        vec![(1, vec![create("b")]), (2, vec![create("c")])],
        vec![(1, vec![create("b")]), (2, vec![]), (1, vec![create("c")])],
    ] {
        let mut world = World::new();
        let session = world.session;
        let mut ops = (100..).map(|sequence| OpId { session, sequence });
        let entries = Vec::from_iter([(1, vec![create("a")])].into_iter().chain(end).map(|(generation, commands)| {
            let commands = commands.into_iter().zip(&mut ops).map(|(command, op)| Envelope { op, acked: 0, command });
            LogEntry {
                time: Timestamp(1),
                generation: Generation(generation),
                level: FeatureLevel::NEWEST,
                commands: commands.collect(),
            }
        }));
        assert!(!world.engine.apply_within(Generation(1), &entries[..1]).unwrap());
        assert!(world.engine.apply_within(Generation(1), &entries[1..]).unwrap());
        assert_eq!(["a", "b", "c"].map(|text| world.lookup(ROOT, text).is_some()), [true, true, false]);
        assert_eq!(world.engine.generation(), Generation(1));
    }
}

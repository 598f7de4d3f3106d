//! How shard 0 adopts snapshots. The simulation runs the steps of the other shards.

use pando_types::interim::{InterimChange, SnapshotAmendment};
use pando_types::{Command, Errno, Generation, NamedSnapshot, Reply, Snapshot, Timestamp};

use super::harness_test::{ROOT, World, name};
use crate::read;

const SNAPSHOT: Snapshot = Snapshot { generation: Generation(2048), directory: ROOT };

fn adopt(world: &mut World, change: InterimChange) -> Vec<(String, u64)> {
    assert_eq!(world.lead(Command::AmendSnapshots(Box::new(SnapshotAmendment::Adopt(vec![change])))), Reply::Done);
    world.fsck();
    let named = read::named_snapshots(&world.view(), &[]).unwrap();
    named.iter().map(|named| (named.name.to_string(), named.snapshot.generation.0)).collect()
}

fn made(text: &str) -> InterimChange {
    let named = NamedSnapshot { snapshot: SNAPSHOT, name: name(text), created: Timestamp(5) };
    InterimChange::Made { named, uid: Some(7) }
}

fn create(text: &str) -> Command {
    Command::CreateSnapshot { directory: ROOT, name: name(text) }
}

#[test]
fn late_adoption_does_not_bring_a_deleted_snapshot_back() {
    let mut world = World::new();
    assert_eq!(adopt(&mut world, made("a")), [("a".into(), 2048)]);
    assert_eq!(read::snapshot_owners(&world.view()).unwrap(), [7]);
    assert_eq!(adopt(&mut world, InterimChange::Deleted(SNAPSHOT)), []);
    assert_eq!(adopt(&mut world, made("a")), []);
    assert_eq!(world.run(create("b")), Reply::Snapshot(Generation(4096)));
}

#[test]
fn snapshot_with_the_name_of_an_adopted_one_is_renamed() {
    let mut world = World::new();
    world.run(create("a"));
    world.run(create("a~1"));
    assert_eq!(adopt(&mut world, made("a")), [("a".into(), 2048), ("a~1".into(), 2), ("a~2".into(), 1)]);
}

#[test]
fn home_changes_only_what_its_leader_has_prepared() {
    let mut world = World::new();
    world.run(create("a"));
    let create = |generation| Command::CreateSnapshotAtHome { directory: ROOT, name: name("b"), uid: None, generation };
    let delete = |generation| Command::DeleteSnapshotAtHome { directory: ROOT, name: name("b"), generation };
    let other = Some(Generation::FIRST);
    let replies = [create(None), delete(None), create(other), delete(other)].map(|command| world.run(command));
    assert_eq!(replies, [Errno::EXDEV, Errno::EXDEV, Errno::EAGAIN, Errno::ENOENT].map(Reply::Refused));
}

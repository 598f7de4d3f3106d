//! A shard's feature level follows its entries, and never goes down.

use pando_types::shard_map::ShardMap;
use pando_types::{Command, FeatureLevel, Format, NodeId, Reply, ShardId, SlotId};

use super::Engine;
use super::harness_test::{ROOT, SHARD, World, name};
use crate::fsck;
use crate::keys::{level, shard_map};
use crate::kv::View;

#[test]
fn shard_rises_to_the_level_of_an_entry_and_stays_there() {
    let mut world = World::at(FeatureLevel::FIRST);
    assert_eq!(world.view().get(&level::key(SHARD)).unwrap(), None, "0.1.0 does not know the record");
    for stamp in [2, 1] {
        world.level = FeatureLevel(stamp);
        world.open_session();
        assert_eq!(world.engine.level(), FeatureLevel(2));
        assert_eq!(Engine::open(world.engine.kv().clone(), SHARD).unwrap().level(), FeatureLevel(2));
    }
    world.fsck();
}

#[test]
fn new_shard_of_a_split_has_the_level_of_the_old_one() {
    for level in [1, 2].map(FeatureLevel) {
        let mut world = World::at(level);
        let split = Command::Split { shard: ShardId(1), slots: vec![(SlotId(5), SlotId(9))], mark: b"m".to_vec() };
        assert_eq!(world.lead(split), Reply::Done);
        assert_eq!(Engine::open(world.engine.kv().clone(), ShardId(1)).unwrap().level(), level);
    }
}

#[test]
fn fsck_reports_a_record_that_is_newer_than_its_shard() {
    let mut world = World::at(FeatureLevel::FIRST);
    world.run(Command::CreateUserSnapshot { directory: ROOT, name: name("s"), uid: 7 });
    let problems = fsck(&world.view(), SHARD).unwrap().problems;
    assert_eq!(problems, ["a snapshot owner record needs feature level 2, and its shard is at 1"]);
}

#[test]
fn record_is_written_in_the_version_of_the_shards_level() {
    for level in (1..=FeatureLevel::NEWEST.0).map(FeatureLevel) {
        let mut world = World::at(level);
        let map = ShardMap::single(NodeId(1), "h:1".into());
        assert_eq!(world.lead(Command::SetShardMap(map.into())), Reply::Done);
        assert_eq!(world.view().get(&shard_map::key()).unwrap().unwrap()[0], Format::ShardMap.at(level).number);
    }
}

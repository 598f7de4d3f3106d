//! A removed tree has no snapshot and no tenant's root, and takes no names.

use pando_types::command::{Create, NewNode, RenameMode};
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::project::{ProjectState, TenantName};
use pando_types::{Command, Errno, FeatureLevel, InodeId, ProjectId, Reply, SlotId, Timestamp};

use super::delegation_test::deliver;
use super::harness_test::{ROOT, SHARD, World, name};
use crate::engine::Engine;
use crate::read;

const ENOENT: Reply = Reply::Refused(Errno::ENOENT);

/// `/top/middle/deep`. Returns the first and the last.
fn tree(world: &mut World) -> (InodeId, InodeId) {
    let top = world.dir(ROOT, "top");
    let middle = world.dir(top, "middle");
    (top, world.dir(middle, "deep"))
}

fn detach(world: &mut World, top: InodeId) -> Reply {
    world.run(Command::Detach { parent: ROOT, name: name("top"), directory: top })
}

fn make_tenant(world: &mut World, root: InodeId, tenant: &str) {
    world.edit_project(root, |row| {
        row.tenant = Some(tenant.parse::<TenantName>().unwrap());
        row.state = ProjectState::Ready;
    });
    world.retag_all();
}

#[test]
fn tree_with_a_snapshot_deep_below_is_refused_from_level_3_on() {
    for (level, reply) in [(2, Reply::Done), (3, Reply::Refused(Errno::ENOTEMPTY))] {
        let mut world = World::at(FeatureLevel(level));
        let (top, deep) = tree(&mut world);
        world.run(Command::CreateSnapshot { directory: deep, name: name("s") });
        assert_eq!(detach(&mut world, top), reply);
    }
}

#[test]
fn tree_with_the_root_of_a_tenant_is_refused_and_others_do_not_matter() {
    let mut world = World::new();
    let (top, deep) = tree(&mut world);
    let beside = world.dir(ROOT, "beside");
    for directory in [ROOT, beside] {
        world.run(Command::CreateSnapshot { directory, name: name("s") });
    }
    make_tenant(&mut world, beside, "other");
    make_tenant(&mut world, deep, "inside");
    assert_eq!(detach(&mut world, top), Reply::Refused(Errno::EBUSY));
    world.edit_project(deep, |row| row.tenant = None);
    assert_eq!(detach(&mut world, top), Reply::Done);
}

#[test]
fn removed_tree_takes_no_name_and_no_snapshot_even_after_a_restart() {
    let mut world = World::new();
    let (top, deep) = tree(&mut world);
    let outside = world.file(ROOT, "outside");
    let inside = world.file(deep, "inside");
    assert_eq!(detach(&mut world, top), Reply::Done);
    for _ in 0..3 {
        assert_eq!(world.make(deep, "new", NewNode::File), Err(Errno::ENOENT));
        assert_eq!(world.link(outside, deep, "link"), Err(Errno::ENOENT));
        assert_eq!(world.rename((ROOT, "outside"), (deep, "moved"), RenameMode::Replace), ENOENT);
        assert_eq!(world.rename((deep, "inside"), (ROOT, "saved"), RenameMode::Replace), ENOENT);
        assert_eq!(world.run(Command::CreateSnapshot { directory: deep, name: name("s") }), ENOENT);
        assert_eq!(world.run(Command::Adopt { directory: deep }), ENOENT);
        assert_eq!(world.write(inside, &[(0, 10)]).size, 10, "an open file stays usable");
        let directory = read::detached(&world.view(), SHARD, 1).unwrap()[0];
        world.lead(Command::Purge { directory });
        world.engine = Engine::open(world.engine.kv().clone(), SHARD).unwrap();
    }
    assert_eq!(world.lookup(ROOT, "outside"), Some(outside));
    world.fsck();
}

#[test]
fn delivered_create_is_refused_only_if_it_was_made_after_the_removal() {
    let mut world = World::new();
    let (top, deep) = tree(&mut world);
    let new = |parent, text, node| Create { parent, name: name(text), node, mode: 0o777, umask: 0, uid: 0, gid: 0 };
    let directory = new(deep, "held", NewNode::Directory { slot: SlotId(0) });
    let Reply::Delegated(held) = world.run(Command::CreateDelegated(directory)) else { panic!("not delegated") };
    let reserve = Command::ReserveInodes { directory: held.inode, count: 2 };
    let Reply::Reserved { first, .. } = world.run(reserve.clone()) else { panic!("nothing reserved") };
    let before = world.time;
    assert_eq!(detach(&mut world, top), Reply::Done);
    let after = world.time;
    world.lead(Command::Purge { directory: top });

    let create = |time, text, inode| {
        let change = LocalChange::Create { create: new(held.inode, text, NewNode::File), inode };
        Delivered { time: Timestamp(time), change }
    };
    let changes = vec![create(before, "early", first), create(after, "late", InodeId(first.0 + 1))];
    assert_eq!(deliver(&mut world, held.inode, changes, false), Reply::Delivered(vec![Reply::Done, ENOENT]));
    assert_eq!(world.run(reserve), ENOENT);
    world.fsck();
}

#[test]
fn file_that_loses_its_name_in_one_tenant_belongs_to_the_tenant_of_its_last_name() {
    let mut world = World::new();
    let red = world.dir(ROOT, "red");
    let blue = world.dir(ROOT, "blue");
    let file = world.file(red, "file");
    world.link(file, blue, "link").unwrap();
    make_tenant(&mut world, red, "red");
    make_tenant(&mut world, blue, "blue");
    let (linked, _) = read::linked_files(&world.view(), InodeId(0), SlotId(SlotId::COUNT - 1)).unwrap();
    let expected = read::LinkedFile { inode: file, project: ProjectId::of(red), directories: vec![red, blue] };
    assert_eq!(linked, [expected]);
    world.unlink(red, "file", None);
    assert_eq!(read::project(&world.view(), file).unwrap(), ProjectId::of(blue));
    for sums in read::recount(&world.view(), SHARD).unwrap().values() {
        assert_eq!(sums.recorded.amount(), sums.counted);
    }
}

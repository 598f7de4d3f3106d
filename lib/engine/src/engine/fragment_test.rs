//! Fragments within one shard: moving names, frozen names, and copied attributes.

use pando_types::command::{AttrChange, NewNode, RenameMode, SetTime, XattrMode};
use pando_types::fragments::{Cut, Fragments, MovedName};
use pando_types::limits::DIR_ENTRIES_WHOLE_MAX;
use pando_types::{Command, Errno, InodeId, Reply, ShardId, SlotId, Timestamp};

use super::harness_test::{ROOT, World, name};
use crate::effect::Effect;
use crate::keys::inode::{self, Inode};
use crate::kv::{Batch, Kv, View};
use crate::read;

fn map(world: &World, directory: InodeId) -> Fragments {
    read::fragment_map(&world.view(), directory).unwrap().unwrap()
}

fn part(world: &World, directory: InodeId, text: &str) -> InodeId {
    map(world, directory).part(&name(text)).unwrap()
}

/// Creates `/d` with the names `a` to `f`, and four empty fragments for it.
fn begin(world: &mut World) -> InodeId {
    let directory = world.dir(ROOT, "d");
    for text in ["a", "b", "c", "d", "e"] {
        world.file(directory, text);
    }
    world.dir(directory, "f");
    fragment(world, directory);
    directory
}

fn fragment(world: &mut World, directory: InodeId) {
    let command = Command::Fragment { directory, slots: (3..7).map(SlotId).collect() };
    assert_eq!(world.lead(command.clone()), Reply::Done);
    let before = world.dump();
    assert_eq!(world.lead(command), Reply::Done);
    assert_eq!(before.len(), world.dump().len(), "it has fragments already");
}

fn copies(world: &World, directory: InodeId, held: &Cut) -> Command {
    let names = read::names_upto(&world.view(), directory, held).unwrap();
    let parts =
        names.into_iter().map(|moved: MovedName| (map(world, directory).part(&moved.name).unwrap(), vec![moved]));
    let mut merged: Vec<(InodeId, Vec<MovedName>)> = Vec::new();
    for (part, names) in parts {
        match merged.iter_mut().find(|(known, _)| *known == part) {
            Some((_, known)) => known.extend(names),
            None => merged.push((part, names)),
        }
    }
    Command::TakeNames { upto: held.clone(), parts: merged }
}

fn held(world: &World, directory: InodeId) -> Option<Cut> {
    world.engine.locks().frozen_upto(directory).cloned()
}

/// Moves the frozen names and freezes the next two.
fn step(world: &mut World, directory: InodeId) {
    let upto = held(world, directory).unwrap();
    let copies = copies(world, directory, &upto);
    assert_eq!(world.lead(copies), Reply::Done);
    assert_eq!(world.lead(Command::ReleaseNames { directory, upto, hold: 2 }), Reply::Done);
}

fn finish(world: &mut World, directory: InodeId) {
    while held(world, directory).is_some() {
        step(world, directory);
    }
    world.fsck();
}

#[test]
fn names_move_to_fragments_in_batches() {
    let mut world = World::new();
    let directory = begin(&mut world);
    world.fsck();
    assert_eq!(held(&world, directory), Some(Cut::Start));
    step(&mut world, directory);
    assert_eq!(held(&world, directory), Some(Cut::After(name("b"))));
    let (a, z) = (world.lookup(directory, "a").unwrap(), part(&world, directory, "a"));

    // A frozen name can be read but not changed. Other names can be changed.
    assert_eq!(world.unlink(directory, "a", None), Reply::Busy);
    assert_eq!(world.rename((directory, "e"), (directory, "ab"), RenameMode::Replace), Reply::Busy);
    assert!(matches!(world.unlink(directory, "e", None), Reply::Unlinked { .. }));
    step(&mut world, directory);
    assert_eq!(map(&world, directory).moved, Cut::After(name("b")));
    assert_eq!(world.unlink(directory, "a", None), Reply::Fragmented(directory, map(&world, directory)));
    assert_eq!(world.lookup(directory, "a"), Some(a));
    assert!(matches!(world.unlink(z, "a", None), Reply::Unlinked { .. }));
    finish(&mut world, directory);
    assert_eq!(world.attr(directory).unwrap().size, 0);
    for (text, there) in [("a", false), ("b", true), ("c", true), ("d", true), ("e", false), ("f", true)] {
        assert_eq!(world.lookup(directory, text).is_some(), there, "{text}");
    }
    let inner = world.lookup(directory, "f").unwrap();
    assert_eq!(world.parent(inner), directory, "never a fragment");
}

#[test]
fn a_copy_that_arrives_late_does_nothing() {
    let mut world = World::new();
    let directory = begin(&mut world);
    step(&mut world, directory);
    let copies = copies(&world, directory, &held(&world, directory).unwrap());
    finish(&mut world, directory);
    let home = part(&world, directory, "a");
    assert!(matches!(world.unlink(home, "a", None), Reply::Unlinked { .. }));
    assert_eq!(world.lead(copies), Reply::Done);
    assert_eq!(world.lookup(directory, "a"), None, "it was removed since");
    world.fsck();
}

/// `TakeNames` may reach a shard before the step that creates the fragment.
#[test]
fn names_wait_for_a_fragment_that_is_not_there_yet() {
    let mut world = World::new();
    let directory = begin(&mut world);
    step(&mut world, directory);
    let Command::TakeNames { upto, mut parts } = copies(&world, directory, &held(&world, directory).unwrap()) else {
        panic!("no copies")
    };
    parts[0].0 = InodeId::new(SlotId(3), 99);
    let before = world.dump().len();
    assert_eq!(world.lead(Command::TakeNames { upto, parts }), Reply::Busy);
    assert_eq!(world.dump().len(), before);
}

#[test]
fn links_record_the_directory_and_not_its_fragment() {
    let mut world = World::new();
    let directory = begin(&mut world);
    finish(&mut world, directory);
    let (from, to) = (part(&world, directory, "a"), part(&world, directory, "z"));
    let inode = world.lookup(directory, "a").unwrap();
    assert_eq!(world.link(inode, to, "z").unwrap().nlink, 2);
    assert_eq!(world.link(inode, ROOT, "outside").unwrap().nlink, 3);
    world.fsck();
    let (other, new) = (part(&world, directory, "y"), part(&world, directory, "x"));
    assert!(matches!(world.rename((from, "a"), (other, "y"), RenameMode::Replace), Reply::Renamed { .. }));
    assert!(matches!(world.rename((to, "z"), (new, "x"), RenameMode::NoReplace), Reply::Renamed { .. }));
    assert!(matches!(world.rename((ROOT, "outside"), (other, "y"), RenameMode::Exchange), Reply::Renamed { .. }));
    world.fsck();
    assert!(matches!(world.unlink(other, "y", None), Reply::Unlinked { held: false, .. }));
    assert!(matches!(world.unlink(new, "x", None), Reply::Unlinked { held: false, .. }));
    assert_eq!(world.attr(inode).unwrap().nlink, 1);
    world.fsck();
    // A rename into the directory's own fragment would make a cycle.
    let refused = Reply::Refused(Errno::EINVAL);
    assert_eq!(world.rename((ROOT, "d"), (new, "d"), RenameMode::Replace), refused);
    let inner = world.lookup(directory, "f").unwrap();
    assert_eq!(world.rename((ROOT, "d"), (inner, "d"), RenameMode::Replace), refused);
}

#[test]
fn fragments_copy_the_inheritable_attributes() {
    let mut world = World::new();
    let directory = begin(&mut world);
    step(&mut world, directory);
    let change = AttrChange { mode: Some(0o2775), gid: Some(50), ..AttrChange::default() };
    let reply = world.run(Command::SetAttr { inode: directory, change, size: None });
    assert_eq!(reply, Reply::Done, "its attributes are in several places");
    let acl: Vec<u8> = [[1u16, 7], [4, 5], [32, 0]]
        .into_iter()
        .flat_map(|[tag, bits]| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &u32::MAX.to_le_bytes()].concat())
        .collect();
    let acl = [&2u32.to_le_bytes()[..], &acl].concat();
    assert_eq!(world.setxattr(directory, "system.posix_acl_default", &acl, XattrMode::Any), Reply::Done);
    finish(&mut world, directory);
    let made = world.make(part(&world, directory, "new"), "new", NewNode::File).unwrap();
    assert_eq!((made.gid, made.mode), (50, 0o640));
    assert_eq!(world.removexattr(directory, "system.posix_acl_default"), Reply::Done);
    let made = world.make(part(&world, directory, "new2"), "new2", NewNode::File).unwrap();
    assert_eq!(made.mode, 0o644);
    let change = AttrChange { mtime: Some(SetTime::At(Timestamp(5))), ..AttrChange::default() };
    assert_eq!(world.run(Command::SetAttr { inode: directory, change, size: None }), Reply::Done);
    for part in map(&world, directory).parts {
        assert_eq!(world.attr(part).unwrap().mtime, Timestamp(5));
    }
    world.fsck();
}

#[test]
fn rmdir_removes_the_fragments_once_all_are_empty() {
    let mut world = World::new();
    let directory = begin(&mut world);
    step(&mut world, directory);
    assert_eq!(world.rmdir(ROOT, "d"), Reply::Refused(Errno::ENOTEMPTY));
    finish(&mut world, directory);
    assert_eq!(world.rmdir(ROOT, "d"), Reply::Refused(Errno::ENOTEMPTY), "the fragments have names");
    for text in ["a", "b", "c", "d", "e"] {
        let home = part(&world, directory, text);
        world.unlink(home, text, world.lookup(directory, text));
    }
    let home = part(&world, directory, "f");
    assert_eq!(world.rmdir(home, "f"), Reply::Done);
    let parts = map(&world, directory).parts;
    assert_eq!(world.rmdir(ROOT, "d"), Reply::Done);
    assert!(parts.into_iter().chain([directory]).all(|gone| world.attr(gone).is_none()));

    // An empty directory can be removed during its move.
    let empty = world.dir(ROOT, "empty");
    fragment(&mut world, empty);
    assert!(held(&world, empty).is_some());
    let other = world.dir(ROOT, "other");
    let replaced = world.rename((ROOT, "other"), (ROOT, "empty"), RenameMode::Replace);
    assert_eq!(replaced, Reply::Renamed { inode: other, replaced: Some(empty), held: false });
    assert_eq!(held(&world, empty), None);
    let release = Command::ReleaseNames { directory: empty, upto: Cut::Start, hold: 9 };
    assert_eq!(world.lead(release), Reply::Done);
    world.fsck();
}

#[test]
fn a_shard_is_not_split_while_names_move() {
    let mut world = World::new();
    let directory = begin(&mut world);
    let split = Command::Split { shard: ShardId(1), slots: vec![(SlotId(4), SlotId(4))], mark: vec![] };
    assert_eq!(world.lead(split.clone()), Reply::Refused(Errno::EAGAIN));
    finish(&mut world, directory);
    assert_eq!(world.lead(split), Reply::Done);
}

#[test]
fn large_unfragmented_directory_causes_an_effect() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let set = |world: &World, size: u64| {
        let mut inode = Inode::decode(&world.view().get(&inode::key(directory)).unwrap().unwrap()).unwrap();
        inode.head.size = size;
        let mut batch = Batch::default();
        batch.put(inode::key(directory), inode.encode());
        world.engine.kv().write(batch).unwrap();
    };
    let has_effect = |world: &World| world.effects.contains(&Effect::DirectoryLarge(directory));
    set(&world, DIR_ENTRIES_WHOLE_MAX - 1);
    world.file(directory, "a");
    assert!(!has_effect(&world));
    set(&world, DIR_ENTRIES_WHOLE_MAX + 1023);
    world.file(directory, "b");
    assert!(has_effect(&world));
}

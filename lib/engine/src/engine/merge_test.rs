//! What one shard can show of merges and of links between slots. The simulation merges shards.

use pando_types::command::NewNode;
use pando_types::fragments::Cut;
use pando_types::reach::SlotLink;
use pando_types::{Command, Errno, MapEpoch, Reply, SlotId};

use super::harness_test::{ROOT, World, name};
use crate::read;

#[test]
fn first_shard_never_freezes() {
    let mut world = World::new();
    let epoch = MapEpoch(1);
    assert_eq!(world.lead(Command::Freeze { epoch, slot_count: SlotId::COUNT }), Reply::Refused(Errno::EINVAL));
    assert_eq!(world.lead(Command::Thaw { epoch }), Reply::Done);
    world.file(ROOT, "f");
}

#[test]
fn slot_keeps_its_link_to_each_slot_that_a_name_has_led_to() {
    let mut world = World::new();
    let mut directory = |parent, text, slot| world.make(parent, text, NewNode::Directory { slot }).unwrap().inode;
    let top = directory(ROOT, "top", SlotId(5));
    directory(top, "below", SlotId(6));
    let other = directory(ROOT, "other", SlotId(7));
    let file = world.file(other, "f");
    world.link(file, top, "f").unwrap();
    world.unlink(top, "f", None);
    let added = SlotLink { slot: SlotId(8), has_directories: false };
    assert_eq!(world.lead(Command::LinkSlots { slot: SlotId(5), links: vec![added] }), Reply::Done);
    let found = read::slot_links(&world.view(), &[SlotId(5)]).unwrap();
    let links = found.links.iter().map(|link| (link.slot.0, link.has_directories)).filter(|(slot, _)| *slot != 5);
    assert_eq!((Vec::from_iter(links), found.is_unbounded), (vec![(6, true), (7, false), (8, false)], false));
}

#[test]
fn fragments_merge_only_with_exactly_their_names() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let merge = |names: &[&str]| Command::Unfragment { directory, names: names.iter().copied().map(name).collect() };
    world.lead(Command::Fragment { directory, slots: vec![SlotId(1), SlotId(2)] });
    assert_eq!(world.lead(merge(&[])), Reply::Refused(Errno::EAGAIN), "names may still be moving");
    for upto in [Cut::Start, Cut::End] {
        world.lead(Command::ReleaseNames { directory, upto, hold: 9 });
    }
    let map = read::fragment_map(&world.view(), directory).unwrap().unwrap();
    let file = world.file(map.home(directory, &name("a")), "a");
    world.dir(map.home(directory, &name("b")), "b");
    assert_eq!(world.lead(merge(&["a"])), Reply::Refused(Errno::EAGAIN));
    assert_eq!(world.lead(merge(&["a", "c"])), Reply::Refused(Errno::EAGAIN));
    assert_eq!(world.lead(merge(&["a", "a"])), Reply::Refused(Errno::EINVAL));
    assert_eq!(world.lead(merge(&["a", "b"])), Reply::Done);
    assert_eq!(world.lookup(directory, "a"), Some(file));
    assert_eq!(world.attr(directory).map(|attr| (attr.size, attr.nlink)), Some((2, 3)));
    assert!(map.parts.iter().all(|part| world.attr(*part).is_none()));
    world.fsck();
}

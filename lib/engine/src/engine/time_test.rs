//! A shard's time after an entry that was stamped in the future.

use pando_types::command::{AttrChange, SetTime};
use pando_types::{Command, Errno, Reply, Timestamp};

use super::harness_test::{ROOT, World};

fn touch(world: &mut World) -> Timestamp {
    let change = AttrChange { mtime: Some(SetTime::Now), ..AttrChange::default() };
    match world.lead(Command::SetAttr { inode: ROOT, change, size: None }) {
        Reply::Inode(attr) => attr.mtime,
        other => panic!("{other:?}"),
    }
}

#[test]
fn time_goes_back_only_by_the_leaders_rewind_command() {
    let mut world = World::new();
    world.time = 1 << 62;
    let future = touch(&mut world);
    world.time = 0;
    assert_eq!(touch(&mut world), future, "a log of 0.1.0 replays to the same state");
    assert_eq!(world.run(Command::RewindTime(Timestamp(0))), Reply::Refused(Errno::EPERM));
    assert_eq!(touch(&mut world), future);
    world.lead(Command::RewindTime(Timestamp(0)));
    assert_eq!(touch(&mut world), Timestamp(world.time));
}

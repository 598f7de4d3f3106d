//! Tests of file locks in a shard.

use pando_types::file_lock::{Flavour, LAST_BYTE, Lock, LockChange, LockReply, Owner};
use pando_types::{Command, Errno, InodeId, Reply, SessionId};

use super::harness_test::{ROOT, SHARD, World};
use crate::keys::file_lock::FileLocks;
use crate::read;

fn range(id: u64, start: u64, end: u64, exclusive: bool) -> Lock {
    // The engine replaces this session by the sender's.
    let owner = Owner { session: SessionId(77), id };
    Lock { owner, flavour: Flavour::Range, start, end, exclusive, pid: 1 }
}

fn change(world: &mut World, inode: InodeId, change: LockChange) -> Reply {
    world.run(Command::Lock { inode, change })
}

fn take(world: &mut World, inode: InodeId, lock: Lock) -> LockReply {
    match change(world, inode, LockChange::Take(lock)) {
        Reply::Lock(reply) => reply,
        other => panic!("{other:?}"),
    }
}

/// Switches to a new session. Returns the old and the new one.
fn as_other(world: &mut World) -> (SessionId, SessionId) {
    let first = world.session;
    world.session = world.open_session();
    (first, world.session)
}

#[test]
fn first_client_manages_file_locks_until_it_hands_them_back() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let lock = range(1, 0, 9, true);
    let session = world.session;
    assert_eq!(take(&mut world, file, lock), LockReply::Home { session, locks: Some(vec![]) });
    assert_eq!(take(&mut world, file, lock), LockReply::Home { session, locks: None });
    let (first, second) = as_other(&mut world);
    assert_eq!(take(&mut world, file, lock), LockReply::Held(first));
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![lock])), Reply::Refused(Errno::ESTALE));
    world.session = first;
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![lock, lock])), Reply::Refused(Errno::EINVAL));
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![lock])), Reply::Done);
    world.session = second;
    assert_eq!(take(&mut world, file, range(1, 9, 20, false)), LockReply::Blocked(lock.of(first)));
    assert_eq!(take(&mut world, file, range(1, 10, 20, false)), LockReply::Taken(second));
    world.session = first;
    assert_eq!(take(&mut world, file, range(1, 5, 15, false)), LockReply::Taken(first));
    assert_eq!(take(&mut world, file, range(1, 5, 15, true)), LockReply::Blocked(range(1, 10, 20, false).of(second)));
    assert_eq!(change(&mut world, file, LockChange::Release(range(1, 0, LAST_BYTE, false))), Reply::Done);
    world.session = second;
    let locks = Some(vec![range(1, 10, 20, false).of(second)]);
    assert_eq!(take(&mut world, file, lock), LockReply::Home { session: second, locks }, "no other client has a lock");
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![])), Reply::Done);
    assert_eq!(read::file_locks(&world.view(), SHARD, file).unwrap(), None);
    world.fsck();
}

#[test]
fn locks_end_with_their_session_and_with_their_file() {
    let mut world = World::new();
    let (file, home) = (world.file(ROOT, "shared"), world.file(ROOT, "home"));
    let lock = range(1, 0, LAST_BYTE, true);
    take(&mut world, home, lock);
    take(&mut world, file, lock);
    change(&mut world, file, LockChange::HandBack(vec![lock]));
    let (first, second) = as_other(&mut world);
    assert_eq!(take(&mut world, file, lock), LockReply::Blocked(lock.of(first)));
    world.lead(Command::CloseSession { session: first });
    assert_eq!(read::file_locks(&world.view(), SHARD, home).unwrap(), None);
    assert_eq!(take(&mut world, file, lock), LockReply::Home { session: second, locks: Some(vec![]) });
    assert_eq!(read::file_locks(&world.view(), SHARD, file).unwrap(), Some(FileLocks::Home(second)));
    world.unlink(ROOT, "shared", Some(file));
    world.unlink(ROOT, "home", Some(home));
    assert_eq!(read::file_locks(&world.view(), SHARD, file).unwrap(), None);
    assert_eq!(change(&mut world, file, LockChange::Take(lock)), Reply::Refused(Errno::ENOENT));
    world.fsck();
}

#[test]
fn lock_on_a_directory_or_invalid_range_is_refused() {
    let mut world = World::new();
    let (file, dir) = (world.file(ROOT, "f"), world.dir(ROOT, "d"));
    let lock = range(1, 0, 9, true);
    assert_eq!(change(&mut world, dir, LockChange::Take(lock)), Reply::Refused(Errno::EINVAL));
    for bad in [range(1, 9, 8, true), range(1, 0, u64::MAX, true), Lock { flavour: Flavour::Flock, ..lock }] {
        assert_eq!(change(&mut world, file, LockChange::Take(bad)), Reply::Refused(Errno::EINVAL));
    }
}

#[test]
fn blanket_locks_block_a_writer_until_their_real_locks_are_handed_back() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let shared = range(1, 0, 9, false);
    let sharing = |session| Reply::Lock(LockReply::Sharing(session, Flavour::Range));
    assert_eq!(change(&mut world, file, LockChange::Share(shared)), sharing(world.session));
    let (first, second) = as_other(&mut world);
    assert_eq!(change(&mut world, file, LockChange::Share(shared)), sharing(second));
    let exclusive = range(2, 20, 29, true);
    assert_eq!(change(&mut world, file, LockChange::Take(exclusive)), sharing(second), "it must hand back first");
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![])), Reply::Done);
    assert_eq!(take(&mut world, file, exclusive), LockReply::Blocked(shared.of(first).blanket()));
    world.session = first;
    assert_eq!(change(&mut world, file, LockChange::HandBack(vec![shared])), Reply::Done);
    world.session = second;
    assert_eq!(change(&mut world, file, LockChange::TakeAtShard(exclusive)), Reply::Lock(LockReply::Taken(second)));
    world.fsck();
}

#[test]
fn reclaim_can_be_repeated_but_a_new_lock_does_not_count_as_one() {
    let mut world = World::new();
    let lock = range(1, 0, 9, true);
    let [reclaimed, locked_anew] = ["a", "b"].map(|name| world.file(ROOT, name));
    take(&mut world, reclaimed, lock);
    take(&mut world, locked_anew, lock);
    let (first, second) = as_other(&mut world);
    world.lead(Command::ExpireSession { session: first });
    let home = |session| Reply::Lock(LockReply::Home { session, locks: None });
    for _ in 0..2 {
        assert_eq!(change(&mut world, reclaimed, LockChange::Reclaim(first)), home(second));
    }
    take(&mut world, locked_anew, lock);
    assert_eq!(change(&mut world, locked_anew, LockChange::Reclaim(first)), Reply::Refused(Errno::ESTALE));

    let (_, third) = as_other(&mut world);
    assert_eq!(change(&mut world, reclaimed, LockChange::Reclaim(first)), home(third));
    // A late request of the second session takes nothing back.
    world.session = second;
    assert_eq!(change(&mut world, reclaimed, LockChange::Reclaim(first)), Reply::Refused(Errno::ESTALE));
    world.fsck();
}

#[test]
fn locks_of_an_expired_session_are_reclaimed_only_if_nobody_has_locked_since() {
    let mut world = World::new();
    let lock = range(1, 0, 9, true);
    let [home, stored, taken, closed] = ["a", "b", "c", "d"].map(|name| world.file(ROOT, name));
    for file in [home, stored, taken, closed] {
        take(&mut world, file, lock);
    }
    change(&mut world, stored, LockChange::HandBack(vec![lock]));
    let (earlier, _) = as_other(&mut world);
    world.lead(Command::ExpireSession { session: earlier });
    take(&mut world, taken, lock);
    change(&mut world, taken, LockChange::HandBack(vec![]));

    let (_, session) = as_other(&mut world);
    for file in [home, stored] {
        let reply = change(&mut world, file, LockChange::Reclaim(earlier));
        assert_eq!(reply, Reply::Lock(LockReply::Home { session, locks: None }));
    }
    assert_eq!(change(&mut world, taken, LockChange::Reclaim(earlier)), Reply::Refused(Errno::ESTALE));
    world.lead(Command::CloseSession { session: earlier });
    assert_eq!(change(&mut world, closed, LockChange::Reclaim(earlier)), Reply::Refused(Errno::ESTALE));
    world.fsck();
}

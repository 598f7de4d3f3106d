//! The ids and the holdings of sessions.

use pando_types::holdings::{Declaration, Holdings, SlotMask};
use pando_types::{Command, Errno, Reply, SlotId};

use super::harness_test::{SHARD, World};
use crate::read;

#[test]
fn skipped_session_ids_stay_unused_and_never_use_up_the_rest() {
    let mut world = World::new();
    assert_eq!(world.lead(Command::SkipSessions { count: 1000 }), Reply::Done);
    assert_eq!(world.open_session().0, world.session.0 + 1001);
    for _ in 0..100 {
        world.lead(Command::SkipSessions { count: u32::MAX });
    }
    assert!(world.open_session().0 < 7 << 29);
}

#[test]
fn delayed_declaration_neither_replaces_a_later_one_nor_opens_a_session() {
    let mut world = World::new();
    let session = world.open_session();
    let declare = |number, holdings| Command::Declare { session, declaration: Declaration { number, holdings } };
    let recorded = |world: &World| read::holdings(&world.view(), SHARD, session).unwrap();
    assert_eq!(recorded(&world), Some(Holdings::ANY));
    let present = Holdings::Present(SlotMask::of([SlotId(70)]));
    for command in [declare(2, present), declare(1, Holdings::Away), Command::JoinSession { session }] {
        assert_eq!(world.lead(command), Reply::Done);
        assert_eq!(recorded(&world), Some(present));
    }
    world.lead(Command::CloseSession { session });
    assert_eq!(world.lead(declare(3, present)), Reply::Refused(Errno::ESTALE));
    assert_eq!(recorded(&world), None);
}

#[test]
fn ended_session_is_remembered_until_its_leaks_are_searched() {
    let mut world = World::new();
    let session = world.open_session();
    world.lead(Command::CloseSession { session });
    assert_eq!(world.lead(Command::JoinSession { session }), Reply::Refused(Errno::ESTALE));
    let progress = |world: &World| {
        let ended = read::ended_sessions(&world.view(), SHARD, session, 9).unwrap();
        Vec::from_iter(ended.into_iter().map(|(id, record)| (id, record.swept_folders)))
    };
    assert_eq!(progress(&world), [(session, 0)]);
    world.lead(Command::SweepSessions { sessions: vec![session], folders: 100 });
    assert_eq!(progress(&world), [(session, 100)]);
    world.lead(Command::SweepSessions { sessions: vec![session], folders: 256 });
    assert_eq!(progress(&world), []);
}

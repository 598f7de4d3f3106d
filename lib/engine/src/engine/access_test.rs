//! Users' shares of snapshots, and which folder may change a record of staged segments.

use pando_types::limits::SNAPSHOTS_PER_USER_MAX;
use pando_types::{Command, Errno, Reply, SessionId};

use super::harness_test::{ROOT, World, name};
use crate::read;

#[test]
fn user_at_snapshot_limit_is_refused_until_one_is_deleted() {
    let mut world = World::new();
    let create = |text: &str, uid| Command::CreateUserSnapshot { directory: ROOT, name: name(text), uid };
    for number in 0..SNAPSHOTS_PER_USER_MAX {
        assert!(matches!(world.lead(create(&number.to_string(), 7)), Reply::Snapshot(_)));
    }
    assert_eq!(world.run(create("more", 7)), Reply::Refused(Errno::EDQUOT));
    assert!(matches!(world.run(create("other", 8)), Reply::Snapshot(_)));
    assert_eq!(world.run(Command::DeleteSnapshot { directory: ROOT, name: name("0") }), Reply::Done);
    assert!(matches!(world.run(create("more", 7)), Reply::Snapshot(_)));
    world.fsck();
}

#[test]
fn latest_losses_of_staged_segments_are_remembered_and_nobody_waits_for_them() {
    let mut world = World::at(pando_types::FeatureLevel::LOST_SESSIONS);
    let sessions = Vec::from_iter((1..=pando_types::limits::LOST_SESSIONS_MAX as u64 + 1).map(SessionId));
    for session in sessions.iter().copied() {
        let place = Some(pando_types::staging::lost_location("a:/disk#1"));
        assert_eq!(world.run(Command::Stage { session, place }), Reply::Done);
    }
    assert_eq!(read::staged(&world.view()).unwrap(), []);
    assert_eq!(read::unstored_sessions(&world.view()).unwrap(), sessions[1..]);
    let alive = Command::ReportStaged { session: sessions[1], place: "a:/disk#1".into(), is_stored: false };
    assert_eq!(world.run(alive), Reply::Done);
    assert_eq!(read::staged(&world.view()).unwrap().len(), 1);
}

#[test]
fn staged_record_is_changed_only_from_its_folder() {
    let mut world = World::new();
    let report =
        |place: &str, is_stored| Command::ReportStaged { session: SessionId(9), place: place.into(), is_stored };
    assert_eq!(world.run(report("a:/disk#1", false)), Reply::Done);
    for is_stored in [false, true] {
        assert_eq!(world.run(report("a:/disk#2", is_stored)), Reply::Refused(Errno::EPERM));
    }
    assert_eq!(world.run(report("b:/moved#1", false)), Reply::Done);
    assert_eq!(read::staged(&world.view()).unwrap(), [(SessionId(9), "b:/moved#1".to_owned())]);
    assert_eq!(world.run(report("b:/moved#1", true)), Reply::Done);
    assert_eq!(read::staged(&world.view()).unwrap(), []);
}

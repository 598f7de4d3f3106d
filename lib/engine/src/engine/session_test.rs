//! The ids of sessions.

use pando_types::{Command, Reply};

use super::harness_test::World;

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

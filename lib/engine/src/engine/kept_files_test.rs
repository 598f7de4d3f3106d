//! The record of the files that a silent client may have open.

use pando_types::holdings::{Declaration, Holdings};
use pando_types::kept_files::KeptFiles;
use pando_types::limits::{REPLIES_KEPT_SECONDS, STORE_FOLDERS};
use pando_types::placement::MergeOrigin;
use pando_types::{Command, InodeId, MapEpoch, Reply, SessionId, ShardId, SlotId, Timestamp};

use super::cancel_test::{apply_at, envelope};
use super::harness_test::{ROOT, SHARD, World};
use crate::keys::kept_files;
use crate::kv::{Batch, Kv};
use crate::{fsck, merge, read};

fn listing(start: u64) -> KeptFiles {
    KeptFiles { listed: vec![(InodeId(start), InodeId(start + 9))], has_unlisted: false }
}

fn keep(session: SessionId, files: KeptFiles) -> Command {
    Command::KeepFiles { session, files: Some(files) }
}

fn waiting_session(world: &mut World) -> SessionId {
    let session = world.open_session();
    assert_eq!(world.lead(keep(session, KeptFiles::UNKNOWN)), Reply::Done);
    session
}

fn silent(world: &World, shard: ShardId) -> Vec<(SessionId, KeptFiles)> {
    let clients = read::silent_clients(&world.view(), shard, Timestamp(world.time)).unwrap();
    clients.into_iter().map(|client| (client.session, client.files)).collect()
}

#[test]
fn files_of_an_expired_session_are_kept_as_long_as_its_replies() {
    let mut world = World::new();
    let session = waiting_session(&mut world);
    assert_eq!(silent(&world, SHARD), []);
    world.lead(Command::ExpireSession { session });
    world.lead(keep(session, listing(5)));
    let sweep = Command::SweepSessions { sessions: vec![session], folders: STORE_FOLDERS };
    world.time += (REPLIES_KEPT_SECONDS as i64 - 1) * 1_000_000_000;
    world.lead(sweep.clone());
    assert_eq!(silent(&world, SHARD), [(session, listing(5))]);
    world.time += 1_000_000_000;
    assert_eq!(silent(&world, SHARD), []);
    world.lead(sweep);
    assert_eq!(read::kept_files(&world.view(), SHARD, session).unwrap(), None);
}

#[test]
fn released_files_are_not_kept_again_by_a_late_command() {
    let releases: [fn(SessionId) -> Command; 2] =
        [|session| Command::KeepFiles { session, files: None }, |session| Command::CloseSession { session }];
    for release in releases {
        let mut world = World::new();
        let session = waiting_session(&mut world);
        world.lead(Command::ExpireSession { session });
        world.lead(release(session));
        world.lead(keep(session, listing(5)));
        assert_eq!(read::kept_files(&world.view(), SHARD, session).unwrap(), None);
    }
}

#[test]
fn small_file_goes_with_its_name_only_while_no_client_is_silent() {
    let mut world = World::new();
    world.lead(keep(world.session, KeptFiles::UNKNOWN));
    let outlasts_its_name = |world: &mut World| {
        let file = world.file(ROOT, "small");
        world.unlink(ROOT, "small", Some(file));
        world.attr(file).is_some()
    };
    assert!(!outlasts_its_name(&mut world));
    let session = waiting_session(&mut world);
    world.lead(Command::ExpireSession { session });
    assert!(outlasts_its_name(&mut world));
    world.lead(Command::CloseSession { session });
    assert!(!outlasts_its_name(&mut world));
}

#[test]
fn no_file_is_kept_for_a_client_that_was_away() {
    let mut world = World::new();
    let session = waiting_session(&mut world);
    world.lead(Command::Declare { session, declaration: Declaration { number: 1, holdings: Holdings::Away } });
    world.lead(Command::ExpireSession { session });
    assert_eq!(silent(&world, SHARD), []);
}

#[test]
fn split_copies_the_kept_files_and_merge_joins_them() {
    let mut world = World::new();
    let session = waiting_session(&mut world);
    world.lead(Command::ExpireSession { session });
    let epoch = MapEpoch(1);
    for shard in [1, 2] {
        let slot = SlotId(shard);
        world.lead(Command::Split { shard: ShardId(shard), slots: vec![(slot, slot)], mark: b"mark".to_vec() });
        assert_eq!(silent(&world, ShardId(shard)), [(session, KeptFiles::UNKNOWN)]);
    }
    let freeze = Command::Freeze { epoch, slot_count: 1 };
    for (shard, command) in [(2, keep(session, listing(5))), (1, freeze.clone()), (2, freeze)] {
        assert_eq!(apply_at(&world, shard, envelope(SessionId::LEADER, 0, command)), Reply::Done);
    }
    let origin = MergeOrigin { sources: [ShardId(1), ShardId(2)], frozen_in: epoch, mark: b"mark".to_vec() };
    world.engine.kv().write(merge::merge(&world.view(), ShardId(3), &origin).unwrap().unwrap()).unwrap();
    assert_eq!(silent(&world, ShardId(3)), [(session, KeptFiles { has_unlisted: true, ..listing(5) })]);
    assert_eq!(fsck::fsck(&world.view(), ShardId(3)).unwrap().problems, Vec::<String>::new());
}

#[test]
fn fsck_finds_the_kept_files_of_an_unknown_session() {
    let world = World::new();
    let mut batch = Batch::default();
    batch.put(kept_files::key(SHARD, SessionId(99)), kept_files::encode(&KeptFiles::UNKNOWN));
    world.engine.kv().write(batch).unwrap();
    let problems = fsck::fsck(&world.view(), SHARD).unwrap().problems;
    assert!(matches!(&problems[..], [problem] if problem.contains("kept for session 99")), "{problems:?}");
}

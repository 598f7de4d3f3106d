//! What a shard says about a change that got no answer.

use pando_types::command::{Commit, CommitContent, FileCommit};
use pando_types::limits::{REPLIES_KEPT_SECONDS, STORE_FOLDERS};
use pando_types::placement::MergeOrigin;
use pando_types::{
    Command, Envelope, Errno, FeatureLevel, Generation, InodeId, LogEntry, MapEpoch, OpId, Reply, SessionId, ShardId,
    SlotId, Timestamp,
};

use super::harness_test::{ROOT, World, no_change};
use crate::engine::Engine;
use crate::kv::Kv;
use crate::{fsck, merge};

type SessionEnd = Option<fn(SessionId) -> Command>;

const CANCELLED: Reply = Reply::Refused(Errno::ECANCELED);

pub(super) fn envelope(session: SessionId, sequence: u64, command: Command) -> Envelope {
    Envelope { op: OpId { session, sequence }, acked: 0, command }
}

fn append(inode: InodeId) -> Command {
    let file = FileCommit { content: CommitContent::AppendedInline(b"x".to_vec()), ..no_change(inode) };
    Command::Commit(Commit { files: vec![file], segments: Vec::new() })
}

fn cancel(home: InodeId) -> Command {
    Command::Cancel { home }
}

#[test]
fn change_is_either_reported_or_never_applied_at_each_level() {
    for (level, cancelled) in [(FeatureLevel::KEPT_REPLIES, CANCELLED), (FeatureLevel::ENDED_SESSIONS, Reply::Done)] {
        let mut world = World::at(level);
        let file = world.file(ROOT, "f");
        let session = world.open_session();
        let reply = world.apply(envelope(session, 1, append(file)));
        assert_eq!(world.apply(envelope(session, 1, cancel(file).at_level(level))), reply);
        assert_eq!(world.apply(envelope(session, 2, cancel(file).at_level(level))), cancelled);
        assert_eq!(world.apply(envelope(session, 2, append(file))), cancelled);
        assert_eq!(world.inline(file), b"x");
    }
}

#[test]
fn unacknowledged_replies_of_an_expired_session_are_kept_for_their_time() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let session = world.open_session();
    world.apply(envelope(session, 1, append(file)));
    let reply = world.apply(Envelope { acked: 2, ..envelope(session, 2, append(file)) });
    world.lead(Command::ExpireSession { session });
    let sweep = Command::SweepSessions { sessions: vec![session], folders: STORE_FOLDERS };
    world.time += (REPLIES_KEPT_SECONDS as i64 - 1) * 1_000_000_000;
    world.lead(sweep.clone());
    world.fsck();
    let ask = |world: &mut World| [1, 2, 3].map(|sequence| world.apply(envelope(session, sequence, cancel(file))));
    assert_eq!(ask(&mut world), [Reply::Stale, reply, CANCELLED]);
    assert_eq!(world.apply(envelope(session, 3, append(file))), Reply::Stale);

    world.time += 1_000_000_000;
    world.lead(sweep);
    assert_eq!(ask(&mut world), [Reply::Stale, Reply::Stale, Reply::Stale]);
    world.fsck();
}

#[test]
fn replies_outlast_the_next_session_of_a_mount_but_not_a_close() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let Reply::Session(first) = world.lead(Command::ReopenSession { place: 7 }) else { panic!() };
    let reply = world.apply(envelope(first, 1, append(file)));
    let Reply::Session(second) = world.lead(Command::ReopenSession { place: 7 }) else { panic!() };
    assert_eq!(world.apply(envelope(first, 1, cancel(file))), reply);
    world.apply(envelope(second, 1, append(file)));
    world.lead(Command::CloseSession { session: second });
    assert_eq!(world.apply(envelope(second, 1, cancel(file))), Reply::Stale);
}

pub(super) fn apply_at(world: &World, shard: u32, envelope: Envelope) -> Reply {
    let level = FeatureLevel::NEWEST;
    let entry =
        LogEntry { time: Timestamp(world.time), generation: Generation::FIRST, level, commands: vec![envelope] };
    let mut engine = Engine::open(world.engine.kv().clone(), ShardId(shard)).unwrap();
    engine.apply(b"mark", &[entry]).unwrap().replies.remove(0).remove(0)
}

/// Each of two shards answers one change, and may end the session. Returns what their merge says
/// about the two changes and about a third.
fn replies_after_a_merge(ends: [SessionEnd; 2]) -> [Reply; 3] {
    let mut world = World::new();
    let session = world.session;
    let epoch = MapEpoch(1);
    for (shard, end) in (1..).zip(ends) {
        let slot = SlotId(shard);
        world.lead(Command::Split { shard: ShardId(shard), slots: vec![(slot, slot)], mark: b"mark".to_vec() });
        apply_at(&world, shard, envelope(session, shard.into(), append(InodeId::new(slot, 9))));
        for command in end.map(|end| end(session)).into_iter().chain([Command::Freeze { epoch, slot_count: 1 }]) {
            assert_eq!(apply_at(&world, shard, envelope(SessionId::LEADER, 0, command)), Reply::Done);
        }
    }
    let origin = MergeOrigin { sources: [ShardId(1), ShardId(2)], frozen_in: epoch, mark: b"mark".to_vec() };
    world.engine.kv().write(merge::merge(&world.view(), ShardId(3), &origin).unwrap().unwrap()).unwrap();
    assert_eq!(fsck::fsck(&world.view(), ShardId(3)).unwrap().problems, Vec::<String>::new());

    let home = InodeId::new(SlotId(1), 9);
    world.lead(Command::ExpireSession { session });
    assert_eq!(world.apply(envelope(session, 1, cancel(home))), Reply::Elsewhere);
    [1, 2, 3].map(|sequence| apply_at(&world, 3, envelope(session, sequence, cancel(home))))
}

#[test]
fn merge_keeps_replies_only_if_both_shards_have_kept_theirs() {
    let expire: SessionEnd = Some(|session| Command::ExpireSession { session });
    let close: SessionEnd = Some(|session| Command::CloseSession { session });
    let reply = Reply::Committed(vec![Err(Errno::ENOENT)]);
    for ends in [[None, None], [expire, None], [None, expire], [expire, expire]] {
        assert_eq!(replies_after_a_merge(ends), [reply.clone(), reply.clone(), CANCELLED]);
    }
    for ends in [[close, None], [close, expire], [expire, close]] {
        assert_eq!(replies_after_a_merge(ends), [Reply::Stale, Reply::Stale, Reply::Stale]);
    }
}

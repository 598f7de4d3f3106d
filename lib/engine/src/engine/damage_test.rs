//! Damaged files: what they refuse, what repairs them, and the marks of their directories.

use pando_types::attr::FIRST_VERSION;
use pando_types::command::{CommitContent, DamageChange, FileCommit, RenameMode};
use pando_types::{Command, Errno, FileRange, InodeId, Reply, SegmentId, SessionId, ShardId};

use super::harness_test::{ROOT, World, expect_inode, extent, name, no_change};
use crate::read;

const REFUSED: Reply = Reply::Refused(Errno::EIO);

fn lose(world: &mut World, inode: InodeId, offset: u64, length: u64) {
    let change = DamageChange::Dropped(vec![FileRange { offset, length }]);
    assert!(expect_inode(world.run(Command::Damage { inode, change })).unwrap().version > FIRST_VERSION);
}

fn lost(world: &World, inode: InodeId) -> Vec<(u64, u64)> {
    let damage = read::file_damage(&world.view(), inode).unwrap();
    damage.dropped.iter().chain(damage.unstored.iter()).collect()
}

fn unmark_command(world: &World, inode: InodeId) -> Command {
    let marks = read::damage_marks(&world.view(), inode, InodeId(0), 10).unwrap();
    Command::Damage { inode, change: DamageChange::Unmark(marks) }
}

#[test]
fn damaged_copy_is_published_only_where_it_gains_no_ancestor() {
    let mut world = World::new();
    let run = world.dir(ROOT, "run");
    let aside = world.dir(run, "aside");
    let temporary = world.dir(run, "temporary");
    let tree = world.dir(temporary, ".pando-copy");
    for (parent, text) in [(tree, "model"), (run, ".pando-copy-1")] {
        let file = world.file(parent, text);
        lose(&mut world, file, 0, 10);
    }
    for (from, new) in [((temporary, ".pando-copy"), "step"), ((run, ".pando-copy-1"), "model")] {
        assert_eq!(world.rename(from, (aside, new), RenameMode::Replace), REFUSED);
        assert!(matches!(world.rename(from, (run, new), RenameMode::Replace), Reply::Renamed { .. }));
        assert_eq!(world.rename((run, new), (run, "again"), RenameMode::Replace), REFUSED);
        assert_eq!(world.rename((run, new), (run, ".pando-copy"), RenameMode::Replace), REFUSED);
    }
    assert_eq!(world.rmdir(run, "temporary"), Reply::Done);
    world.fsck();
}

#[test]
fn damaged_file_and_the_directories_of_all_its_names_get_no_new_name() {
    let mut world = World::new();
    let run = world.dir(ROOT, "run");
    let step = world.dir(run, "step");
    let linked = world.dir(ROOT, "linked");
    let file = world.file(step, "model");
    world.link(file, linked, "second").unwrap();
    world.file(ROOT, "good");
    lose(&mut world, file, 0, 10);
    for from in [(step, "model"), (run, "step"), (ROOT, "run"), (ROOT, "linked")] {
        assert_eq!(world.rename(from, (ROOT, "new"), RenameMode::Replace), REFUSED);
        assert_eq!(world.rename((ROOT, "good"), from, RenameMode::Exchange), REFUSED);
    }
    assert_eq!(world.link(file, ROOT, "new"), Err(Errno::EIO));
    assert_eq!(world.rename((run, "step"), (ROOT, ".step.deleted"), RenameMode::Replace), REFUSED);
    assert!(matches!(world.rename((run, "step"), (run, ".step.deleted"), RenameMode::Replace), Reply::Renamed { .. }));
    assert_eq!(read::damaged_count(&world.view(), ShardId(0)).unwrap(), 1);

    world.unlink(step, "model", None);
    world.unlink(linked, "second", None);
    assert_eq!(read::damaged_count(&world.view(), ShardId(0)).unwrap(), 0);
    assert_eq!(world.run(Command::LinkOrphan { inode: file, parent: ROOT, name: name("new") }), REFUSED);
    world.run(Command::ReleaseOrphans { inodes: vec![file] });
    assert_eq!(world.rmdir(ROOT, "linked"), Reply::Done);
    world.fsck();
}

#[test]
fn damaged_file_shares_no_range_with_another() {
    let mut world = World::new();
    let from = world.file(ROOT, "model");
    let to = world.file(ROOT, "copy");
    world.write(from, &[(0, 100)]);
    let range = pando_types::command::CloneRange { from, from_offset: 0, to, to_offset: 0, length: 100 };
    let clone = Command::CloneRange(range);
    assert!(matches!(world.run(clone.clone()), Reply::Inode(_)));
    lose(&mut world, from, 0, 10);
    assert_eq!(world.run(clone), Reply::Refused(Errno::EOPNOTSUPP));
}

#[test]
fn lost_segment_is_shared_only_with_a_damaged_file_until_the_store_has_it() {
    let mut world = World::new();
    let from = world.file(ROOT, "model");
    let to = world.file(ROOT, "copy");
    world.write(from, &[(0, 100)]);
    let extents = read::content(&world.view(), from, 0).unwrap().extents;
    let segments = vec![extents[0].segment];
    let range = pando_types::command::CloneRange { from, from_offset: 0, to, to_offset: 0, length: 100 };
    let clone = Command::CloneRange(range);
    assert_eq!(world.run(Command::LoseSegments { home: ROOT, segments }), Reply::Done);
    assert_eq!(world.run(clone.clone()), Reply::Refused(Errno::EOPNOTSUPP));
    lose(&mut world, to, 0, 10);
    assert!(matches!(world.run(clone.clone()), Reply::Inode(_)));
    assert_eq!(world.run(clone.clone()), Reply::Refused(Errno::EOPNOTSUPP), "the clone has repaired its target");
    world.lead(Command::Damage { inode: from, change: DamageChange::Audited { missing: vec![], stored: extents } });
    assert!(matches!(world.run(clone), Reply::Inode(_)));
    world.fsck();
}

#[test]
fn only_writes_at_an_offset_holes_and_truncations_repair_damage() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    lose(&mut world, file, 0, 100);
    let with = |content| FileCommit { content, ..no_change(file) };
    world.commit(vec![with(CommitContent::AppendedInline(vec![1; 10]))], vec![]);
    world.commit(vec![with(CommitContent::Inline(vec![1; 10]))], vec![]);
    let moved = world.segment(10);
    let content = CommitContent::Extents(vec![extent(0, 10, moved.id, 0)]);
    world.commit(vec![FileCommit { moved: true, ..with(content) }], vec![moved]);
    assert_eq!(lost(&world, file), [(0, 100)]);

    let appended = world.segment(20);
    let content = CommitContent::Appended { extents: vec![extent(5, 20, appended.id, 0)], from: 10, length: 15 };
    world.commit(vec![with(content)], vec![appended]);
    world.write(file, &[(30, 10)]);
    world.commit(vec![FileCommit { punch: vec![FileRange { offset: 0, length: 2 }], ..no_change(file) }], vec![]);
    world.setattr(file, Default::default(), Some(60)).unwrap();
    assert_eq!(lost(&world, file), [(2, 5), (10, 30), (40, 60)]);
    world.commit(vec![FileCommit { cut: Some(2), ..no_change(file) }], vec![]);
    world.link(file, ROOT, "repaired").unwrap();
    world.fsck();
}

fn report_unsaved(world: &mut World, inode: InodeId, offset: Option<u64>, version: u64) -> Result<u64, Errno> {
    let reply = world.run(Command::Damage { inode, change: DamageChange::Unsaved { offset, version } });
    expect_inode(reply).map(|attr| attr.version)
}

#[test]
fn unsaved_byte_is_damage_until_its_commit_and_never_after_it() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    let version = report_unsaved(&mut world, file, Some(5), FIRST_VERSION).unwrap();
    assert_eq!(world.link(file, ROOT, "early"), Err(Errno::EIO));
    world.write(file, &[(5, 10)]);
    assert_eq!(report_unsaved(&mut world, file, Some(5), version), Err(Errno::EAGAIN));
    world.link(file, ROOT, "saved").unwrap();
    world.fsck();
}

#[test]
fn report_of_an_unsaved_byte_does_not_refuse_the_uploaded_data_of_a_new_file() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    report_unsaved(&mut world, file, Some(0), FIRST_VERSION).unwrap();
    for expected in [Ok(10), Err(Errno::EAGAIN)] {
        let segment = world.segment(10);
        let content = CommitContent::Extents(vec![extent(0, 10, segment.id, 0)]);
        let commit = FileCommit { content, size: 10, base: Some(FIRST_VERSION), ..no_change(file) };
        let Reply::Committed(mut results) = world.commit(vec![commit], vec![segment]) else { panic!("no results") };
        assert_eq!(results.remove(0).map(|attr| attr.size), expected);
    }
    world.link(file, ROOT, "saved").unwrap();
    world.fsck();
}

#[test]
fn unsaved_append_is_damage_until_it_is_committed_or_its_loss_is_repaired() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    let append = || vec![FileCommit { content: CommitContent::AppendedInline(vec![1; 10]), ..no_change(file) }];
    report_unsaved(&mut world, file, None, FIRST_VERSION).unwrap();
    assert_eq!(world.link(file, ROOT, "early"), Err(Errno::EIO));
    world.commit(append(), vec![]);
    let version = world.link(file, ROOT, "saved").unwrap().version;

    report_unsaved(&mut world, file, None, version).unwrap();
    lose(&mut world, file, 10, 10);
    assert_eq!(lost(&world, file), [(10, 20)]);
    world.commit(append(), vec![]);
    assert_eq!(lost(&world, file), [(10, 20)]);
    world.fsck();
}

#[test]
fn damage_mark_stays_if_the_file_is_damaged_again_during_its_check() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "run");
    let file = world.file(directory, "file");
    let accept = || Command::Damage { inode: file, change: DamageChange::Accept };
    lose(&mut world, file, 0, 1);
    assert_eq!(world.run(accept()), Reply::Done);
    assert_eq!(world.run(accept()), Reply::Refused(Errno::ENODATA));
    let outdated = unmark_command(&world, directory);
    lose(&mut world, file, 0, 1);
    world.lead(outdated);
    assert!(read::is_flagged(&world.view(), directory).unwrap());
    world.run(accept());
    world.lead(unmark_command(&world, directory));
    assert!(!read::is_flagged(&world.view(), directory).unwrap());
    world.fsck();
}

#[test]
fn audit_damages_only_what_needs_the_segment_and_repairs_only_its_own_damage() {
    let mut world = World::new();
    let inode = world.file(ROOT, "file");
    world.write(inode, &[(0, 100)]);
    let extents = read::content(&world.view(), inode, 0).unwrap().extents;
    world.write(inode, &[(0, 40)]);
    lose(&mut world, inode, 50, 5);
    world.lead(Command::Damage { inode, change: DamageChange::Audited { missing: extents.clone(), stored: vec![] } });
    assert_eq!(lost(&world, inode), [(50, 55), (40, 100)]);
    world.lead(Command::Damage { inode, change: DamageChange::Audited { missing: vec![], stored: extents } });
    assert_eq!(lost(&world, inode), [(50, 55)]);
    world.fsck();
}

#[test]
fn staged_record_of_another_session_ends_only_by_an_audit() {
    let mut world = World::new();
    let own = world.segment(1).id.session;
    for session in [own, SessionId(9)] {
        for is_stored in [false, true] {
            world.run(Command::ReportStaged { session, place: "a:/disk#1".into(), is_stored });
        }
    }
    assert_eq!(read::unstored_sessions(&world.view()).unwrap(), [SessionId(9)]);
    assert_eq!(read::sessions_to_audit(&world.view()).unwrap(), [SessionId(9)]);
}

#[test]
fn abandoned_segment_dies_unless_it_is_committed_or_of_another_session() {
    let mut world = World::new();
    let file = world.file(ROOT, "file");
    world.write(file, &[(0, 100)]);
    let committed = read::content(&world.view(), file, 0).unwrap().extents[0].segment;
    let unused = world.segment(1).id;
    let segments = vec![committed, unused, SegmentId { session: SessionId(9), ..unused }];
    assert_eq!(world.run(Command::AbandonSegments { home: ROOT, segments }), Reply::Done);
    assert_eq!(read::dead_segments(&world.view(), ShardId(0), 10).unwrap(), [unused]);
    world.fsck();
}

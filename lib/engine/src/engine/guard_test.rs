//! Commits with guards: which late ones are refused, and the write history that decides it.

use pando_types::command::{Commit, CommitContent, FileCommit, WriteGuard};
use pando_types::limits::EXTENTS_PER_RECLAIM_MAX;
use pando_types::{Command, Errno, FileRange, InodeId, Reply, SegmentId};

use super::harness_test::{ROOT, World, extent, no_change};
use crate::read;

fn ten_bytes(world: &mut World, inode: InodeId, offset: u64) -> Commit {
    let mut segment = world.segment(10);
    segment.id = SegmentId::new(world.session, inode.slot(), segment.id.sequence);
    let content = CommitContent::Extents(vec![extent(offset, 10, segment.id, 0)]);
    Commit { files: vec![FileCommit { content, ..no_change(inode) }], segments: vec![segment] }
}

/// Writes ten bytes, and returns the new version.
fn write(world: &mut World, inode: InodeId, offset: u64, since: u64, is_shared: bool) -> Result<u64, Errno> {
    let commit = ten_bytes(world, inode, offset);
    run(world, commit, WriteGuard { since: Some(since), is_shared })
}

/// Writes one of ten inline bytes.
fn write_inline(world: &mut World, inode: InodeId, offset: u64, since: u64, base: u64) -> Result<u64, Errno> {
    let punch = vec![FileRange { offset, length: 1 }];
    let content = CommitContent::Inline(vec![1; 10]);
    let file = FileCommit { content, punch, size: 10, base: Some(base), ..no_change(inode) };
    run(world, Commit { files: vec![file], segments: Vec::new() }, WriteGuard { since: Some(since), is_shared: true })
}

fn run(world: &mut World, commit: Commit, guard: WriteGuard) -> Result<u64, Errno> {
    match world.run(Command::CommitGuarded(commit, None, vec![Some(guard)])) {
        Reply::Committed(mut results) => results.remove(0).map(|attr| attr.version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn late_commit_is_refused_only_where_another_session_has_written() {
    let mut world = World::new();
    let file = world.file(ROOT, "shared");
    let before = world.write(file, &[(0, 100)]).version;
    write(&mut world, file, 20, before, true).unwrap();
    write(&mut world, file, 20, before, true).expect("its own changes do not count");
    world.session = world.open_session();
    assert_eq!(write(&mut world, file, 25, before, true), Err(Errno::ESTALE));
    write(&mut world, file, 30, before, true).unwrap();
    world.fsck();
    world.unlink(ROOT, "shared", None);
    world.run(Command::ReleaseOrphans { inodes: vec![file] });
    world.lead(Command::Reclaim { inodes: vec![file] });
    assert_eq!(world.attr(file), None);
    world.fsck();
}

#[test]
fn late_commit_is_refused_after_a_change_without_a_history() {
    let mut world = World::new();
    let file = world.file(ROOT, "shared");
    let before = world.write(file, &[(0, 100)]).version;
    let recorded = write(&mut world, file, 0, before, true).unwrap();
    let truncated = world.setattr(file, Default::default(), Some(50)).unwrap().version;
    assert_eq!(write(&mut world, file, 20, recorded, true), Err(Errno::ESTALE));
    let unrecorded = write(&mut world, file, 0, truncated, false).unwrap();
    assert_eq!(write(&mut world, file, 20, truncated, true), Err(Errno::ESTALE));
    assert!(write(&mut world, file, 20, unrecorded, true).is_ok());
}

#[test]
fn inline_content_counts_only_where_it_was_written() {
    let mut world = World::new();
    let file = world.file(ROOT, "small");
    let empty = world.attr(file).unwrap().version;
    let written = write_inline(&mut world, file, 3, empty, empty).unwrap();
    world.session = world.open_session();
    assert_eq!(write_inline(&mut world, file, 3, empty, empty), Err(Errno::EAGAIN));
    assert_eq!(write_inline(&mut world, file, 3, empty, written), Err(Errno::ESTALE));
    assert!(write_inline(&mut world, file, 4, empty, written).is_ok());
}

#[test]
fn history_is_exact_for_more_ranges_than_one_reclaim_removes() {
    let mut world = World::new();
    let file = world.file(ROOT, "rows");
    let before = world.write(file, &[(0, 100)]).version;
    let rows = Vec::from_iter(0..=EXTENTS_PER_RECLAIM_MAX as u64);
    for rows in rows.chunks(500) {
        let punch = rows.iter().map(|row| FileRange { offset: 20 * row, length: 10 }).collect();
        let commit = Commit { files: vec![FileCommit { punch, ..no_change(file) }], segments: Vec::new() };
        run(&mut world, commit, WriteGuard { since: None, is_shared: true }).unwrap();
    }
    world.session = world.open_session();
    for row in rows.iter().step_by(500) {
        assert_eq!(write(&mut world, file, 20 * row + 9, before, true), Err(Errno::ESTALE));
        write(&mut world, file, 20 * row + 10, before, true).unwrap();
    }
    world.unlink(ROOT, "rows", None);
    world.run(Command::ReleaseOrphans { inodes: vec![file] });
    for remains in [true, false] {
        world.lead(Command::Reclaim { inodes: vec![file] });
        assert_eq!(world.attr(file).is_some(), remains);
        world.fsck();
    }
}

#[test]
fn write_into_a_written_range_leaves_both_of_its_ends_in_the_history() {
    let mut world = World::new();
    let file = world.file(ROOT, "shared");
    let before = world.write(file, &[(0, 100)]).version;
    let punch = vec![FileRange { offset: 0, length: 100 }];
    let commit = Commit { files: vec![FileCommit { punch, ..no_change(file) }], segments: Vec::new() };
    let punched = run(&mut world, commit, WriteGuard { since: None, is_shared: true }).unwrap();
    world.session = world.open_session();
    write(&mut world, file, 40, punched, true).unwrap();
    assert_eq!([39, 40, 41].map(|offset| write(&mut world, file, offset, before, true).is_ok()), [false, true, false]);
    world.fsck();
}

#[test]
fn appends_share_one_record_and_conflict_only_beyond_the_old_end() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    let empty = world.attr(file).unwrap().version;
    let before = write_inline(&mut world, file, 3, empty, empty).unwrap();
    let mut version = before;
    for _ in 0..3 {
        let content = CommitContent::AppendedInline(vec![2; 10]);
        let commit = Commit { files: vec![FileCommit { content, ..no_change(file) }], segments: Vec::new() };
        version = run(&mut world, commit, WriteGuard { since: None, is_shared: true }).unwrap();
    }
    let appended = read::written_ranges(&world.view(), file, 10..u64::MAX, usize::MAX).unwrap();
    assert_eq!(Vec::from_iter(appended.iter().map(|range| (range.start, range.end))), [(10, 40)]);
    world.session = world.open_session();
    assert_eq!(write_inline(&mut world, file, 10, before, version), Err(Errno::ESTALE));
    assert!(write_inline(&mut world, file, 9, before, version).is_ok());
    world.fsck();
}

#[test]
fn segment_of_a_refused_file_can_be_committed_with_a_later_guard() {
    let mut world = World::new();
    let file = world.file(ROOT, "shared");
    let before = world.write(file, &[(0, 100)]).version;
    let overwritten = write(&mut world, file, 0, before, true).unwrap();
    world.session = world.open_session();
    let commit = ten_bytes(&mut world, file, 5);
    let mut commit_since = |since| run(&mut world, commit.clone(), WriteGuard { since: Some(since), is_shared: true });
    assert_eq!([before, overwritten].map(&mut commit_since), [Err(Errno::ESTALE), Ok(overwritten + 1)]);
    world.fsck();
}

//! Appended bytes go to the current end of the file, not to the end that the client saw.

use pando_types::command::{CommitContent, FileCommit};
use pando_types::limits::{FILE_BYTES_MAX, INLINE_BYTES_MAX};
use pando_types::{Attr, Errno, FileRange, InodeId, Reply};

use super::harness_test::{ROOT, World, extent, no_change};

/// Commits one segment to these ranges. The bytes at and after `from` are appended.
fn append(
    world: &mut World,
    file: InodeId,
    ranges: &[(u64, u64)],
    from: u64,
    change: FileCommit,
) -> Result<Attr, Errno> {
    let segment = world.segment(ranges.iter().map(|(_, length)| length).sum());
    let mut used = 0;
    let mut lay = |(offset, length): &(u64, u64)| {
        used += length;
        extent(*offset, *length, segment.id, used - length)
    };
    let extents: Vec<_> = ranges.iter().map(&mut lay).collect();
    let length = extents.last().map_or(0, |last| last.end()) - from;
    let content = CommitContent::Appended { extents, from, length };
    result(world.commit(vec![FileCommit { inode: file, content, ..change }], vec![segment]))
}

fn append_inline(world: &mut World, file: InodeId, data: &[u8]) -> Result<Attr, Errno> {
    let content = CommitContent::AppendedInline(data.to_vec());
    result(world.commit(vec![FileCommit { content, ..no_change(file) }], vec![]))
}

fn result(reply: Reply) -> Result<Attr, Errno> {
    match reply {
        Reply::Committed(mut results) => results.remove(0),
        Reply::Refused(errno) => Err(errno),
        other => panic!("{other:?}"),
    }
}

#[test]
fn two_appends_at_the_same_offset_are_both_kept() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    world.write(file, &[(0, 100)]);
    let change = no_change(file);
    assert_eq!(append(&mut world, file, &[(100, 30)], 100, change.clone()).unwrap().size, 130);
    assert_eq!(append(&mut world, file, &[(100, 7)], 100, change.clone()).unwrap().size, 137);
    assert_eq!(world.extents(file), [(0, 100, 0), (100, 30, 0), (130, 7, 0)]);
    world.setattr(file, Default::default(), Some(10)).unwrap();
    assert_eq!(
        append(&mut world, file, &[(137, 5)], 137, change).unwrap().size,
        15,
        "also after another has truncated it"
    );
    assert_eq!(world.extents(file), [(0, 10, 0), (10, 5, 0)]);
    world.fsck();
}

#[test]
fn positioned_write_in_an_append_commit_keeps_its_offset() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    world.write(file, &[(0, 200)]);
    // The client saw 100 bytes, wrote some in the middle and appended: one extent holds both.
    append(&mut world, file, &[(20, 10), (90, 30)], 100, no_change(file)).unwrap();
    assert_eq!(
        world.extents(file),
        [(0, 20, 0), (20, 10, 0), (30, 60, 30), (90, 10, 10), (100, 100, 100), (200, 20, 20)]
    );
    let grown =
        FileCommit { size: 500, cut: Some(50), punch: vec![FileRange { offset: 0, length: 40 }], ..no_change(file) };
    assert_eq!(append(&mut world, file, &[(500, 5)], 500, grown).unwrap().size, 505);
    assert_eq!(world.extents(file), [(40, 10, 40), (500, 5, 0)]);
    world.fsck();
}

#[test]
fn small_files_grow_in_their_inode() {
    let mut world = World::new();
    let file = world.file(ROOT, "log");
    assert_eq!(append_inline(&mut world, file, b"one ").unwrap().size, 4);
    let attr = append_inline(&mut world, file, b"two ").unwrap();
    assert_eq!((attr.size, attr.allocated, world.inline(file)), (8, 8, b"one two ".to_vec()));
    world.setattr(file, Default::default(), Some(10)).unwrap();
    append_inline(&mut world, file, b"three").unwrap();
    assert_eq!(world.inline(file), b"one two \0\0three");
    world.fsck();
    assert_eq!(append_inline(&mut world, file, &[1; INLINE_BYTES_MAX]), Err(Errno::EAGAIN), "it would be too large");
    assert_eq!(append(&mut world, file, &[(15, 5)], 15, no_change(file)).unwrap().size, 20);
    assert_eq!(append_inline(&mut world, file, b"x").unwrap().size, 21, "also behind an extent");
    assert_eq!((world.inline(file)[15..].to_vec(), world.extents(file)), (b"\0\0\0\0\0x".to_vec(), vec![(15, 5, 0)]));
    world.fsck();
    world.setattr(file, Default::default(), Some(17)).unwrap();
    assert_eq!(world.extents(file), [(15, 2, 0)]);
    world.fsck();
}

#[test]
fn inconsistent_or_oversized_append_is_refused() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    world.setattr(file, Default::default(), Some(FILE_BYTES_MAX - 10)).unwrap();
    assert_eq!(append(&mut world, file, &[(0, 11)], 0, no_change(file)), Err(Errno::EFBIG));
    assert_eq!(append(&mut world, file, &[(0, 10)], 0, no_change(file)).unwrap().size, FILE_BYTES_MAX);
    let segment = world.segment(10);
    for (from, length) in [(0, 9), (10, 0), (u64::MAX, 10)] {
        let content = CommitContent::Appended { extents: vec![extent(0, 10, segment.id, 0)], from, length };
        let refused = world.commit(vec![FileCommit { content, ..no_change(file) }], vec![segment]);
        assert_eq!(refused, Reply::Refused(Errno::EINVAL), "{from} {length}");
    }
    let content = CommitContent::AppendedInline(b"x".to_vec());
    let refused = world.commit(vec![FileCommit { content, cut: Some(0), ..no_change(file) }], vec![]);
    assert_eq!(refused, Reply::Refused(Errno::EINVAL));
    world.fsck();
}

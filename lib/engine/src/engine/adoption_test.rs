//! Delegations of existing directories, and removals and renames in deliveries.

use pando_types::command::{AttrChange, CloneRange, FileCommit, Rename, RenameMode, XattrMode};
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::limits::{EXTENTS_PER_COMMIT_MAX, EXTENTS_PER_RECLAIM_MAX};
use pando_types::{Command, Errno, InodeId, Reply, Timestamp};

use super::delegation_test::{deliver, other};
use super::harness_test::{ROOT, World, name, no_change, xname};

fn delivered(change: LocalChange) -> Delivered {
    Delivered { time: Timestamp(0), change }
}

fn remove(parent: InodeId, text: &str, inode: InodeId) -> Delivered {
    delivered(LocalChange::Remove { parent, name: name(text), inode })
}

fn rename(parent: InodeId, from: &str, to: &str, inode: InodeId) -> Delivered {
    let (name, new_name) = (name(from), name(to));
    let rename = Rename { parent, name, new_parent: parent, new_name, mode: RenameMode::Replace, unheld: None };
    delivered(LocalChange::Rename { rename, inode })
}

#[test]
fn adopted_directory_is_recalled_before_others_change_its_names_or_attributes() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    world.file(directory, "a");
    assert!(matches!(world.run(Command::Adopt { directory }), Reply::Adopted(attr, _) if attr.size == 1));
    let chmod = AttrChange { mode: Some(0o700), ..AttrChange::default() };
    for command in [
        Command::Unlink { parent: directory, name: name("a"), unheld: None },
        Command::SetAttr { inode: directory, change: chmod, size: None },
        Command::SetXattr { inode: directory, name: xname("user.a"), value: Vec::new(), mode: XattrMode::Any },
    ] {
        assert_eq!(other(&mut world, command), Reply::Held { directory, holder: world.session });
    }
    assert_eq!(other(&mut world, Command::Adopt { directory }), Reply::Refused(Errno::EBUSY));
    deliver(&mut world, directory, Vec::new(), true);
    assert!(matches!(other(&mut world, Command::Adopt { directory }), Reply::Adopted(..)));
    world.fsck();
}

#[test]
fn directory_with_attributes_or_a_revoked_live_holder_is_not_adopted() {
    let mut world = World::new();
    let (marked, directory) = (world.dir(ROOT, "marked"), world.dir(ROOT, "d"));
    world.setxattr(marked, "user.a", b"", XattrMode::Any);
    assert_eq!(world.run(Command::Adopt { directory: marked }), Reply::Refused(Errno::EBUSY));
    world.run(Command::Adopt { directory });
    world.lead(Command::Revoke { directory, holder: world.session });
    assert_eq!(other(&mut world, Command::Adopt { directory }), Reply::Refused(Errno::EBUSY));
}

#[test]
fn late_delivery_never_removes_or_replaces_a_file_that_somebody_else_made() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|text| world.file(directory, text));
    world.run(Command::Adopt { directory });
    let changes = vec![
        remove(directory, "a", a),
        rename(directory, "b", "a", b),
        remove(directory, "c", d),
        rename(directory, "d", "c", d),
    ];
    let refused = [Errno::ENOENT, Errno::EEXIST].map(Reply::Refused);
    let replies = [Reply::Done, Reply::Done].into_iter().chain(refused).collect();
    assert_eq!(deliver(&mut world, directory, changes, true), Reply::Delivered(replies));
    assert_eq!(["a", "b", "c", "d"].map(|text| world.lookup(directory, text)), [Some(b), None, Some(c), Some(d)]);
    world.fsck();
}

#[test]
fn guarded_removal_spares_a_changed_file_only_after_a_revocation() {
    for (is_revoked, is_changed) in [(false, true), (true, false), (true, true)] {
        let mut world = World::new();
        let parent = world.dir(ROOT, "d");
        let inode = world.file(parent, "a");
        let version = world.write_inline(inode, b"old").version;
        world.run(Command::Adopt { directory: parent });
        if is_revoked {
            world.lead(Command::Revoke { directory: parent, holder: world.session });
        }
        if is_changed {
            world.write_inline(inode, b"new");
        }

        let removal = delivered(LocalChange::RemoveGuarded { parent, name: name("a"), inode, version });
        let reply = deliver(&mut world, parent, vec![removal], true);

        let is_spared = is_revoked && is_changed;
        let expected = if is_spared { Reply::Refused(Errno::ESTALE) } else { Reply::Done };
        assert_eq!(reply, Reply::Delivered(vec![expected]));
        assert_eq!(world.lookup(parent, "a").is_some(), is_spared);
        world.fsck();
    }
}

/// Returns a directory, and a file that has lost its name `a` there by a late removal.
fn remove_late(world: &mut World, ranges: &[(u64, u64)]) -> (InodeId, InodeId) {
    let parent = world.dir(ROOT, "d");
    let inode = world.file(parent, "a");
    for part in ranges.chunks(EXTENTS_PER_COMMIT_MAX) {
        world.write(inode, part);
    }
    let version = world.attr(inode).unwrap().version;
    world.run(Command::Adopt { directory: parent });
    world.lead(Command::Revoke { directory: parent, holder: world.session });
    let removal = delivered(LocalChange::RemoveGuarded { parent, name: name("a"), inode, version });
    assert_eq!(deliver(world, parent, vec![removal], true), Reply::Delivered(vec![Reply::Done]));
    assert_eq!(world.lookup(parent, "a"), None);
    world.fsck();
    (parent, inode)
}

#[test]
fn file_with_a_late_removal_changes_only_after_the_leader_has_linked_it_again() {
    let mut world = World::new();
    let (parent, inode) = remove_late(&mut world, &[]);
    let link = |text| Command::LinkOrphan { inode, parent, name: name(text) };
    let extension = FileCommit { size: 3, ..no_change(inode) };
    assert_eq!(world.commit(vec![extension], Vec::new()), Reply::Committed(vec![Err(Errno::ENOENT)]));
    assert_eq!(world.setattr(inode, AttrChange::default(), Some(3)), Err(Errno::ENOENT));
    let from = world.file(parent, "source");
    world.write(from, &[(0, 3)]);
    let range = CloneRange { from, from_offset: 0, to: inode, to_offset: 0, length: 3 };
    assert_eq!(world.run(Command::CloneRange(range)), Reply::Refused(Errno::ENOENT));
    assert_eq!(world.run(link("a")), Reply::Refused(Errno::ENOENT));
    assert_eq!(world.lead(link("b")), Reply::Refused(Errno::ENOENT));

    assert!(matches!(world.lead(link("a")), Reply::Inode(attr) if attr.nlink == 1));
    assert_eq!(world.write_inline(inode, b"new").size, 3);
    assert_eq!(world.lookup(parent, "a"), Some(inode));
    world.fsck();
}

#[test]
fn late_removal_is_not_undone_after_a_partial_reclaim() {
    let mut world = World::new();
    let ranges = Vec::from_iter((0..=EXTENTS_PER_RECLAIM_MAX as u64).map(|index| (2 * index, 1)));
    let (parent, inode) = remove_late(&mut world, &ranges);
    assert_eq!(world.lead(Command::Reclaim { inodes: vec![inode] }), Reply::Reclaimed { inodes: 0 });

    assert_eq!(world.lead(Command::LinkOrphan { inode, parent, name: name("a") }), Reply::Refused(Errno::ENOENT));
    assert_eq!(world.setattr(inode, AttrChange::default(), Some(3)), Err(Errno::ENOENT));
    world.fsck();
}

#[test]
fn delegation_passes_to_a_new_session_only_after_its_own_has_expired() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let resume = Command::ResumeDelegation { directory };
    assert_eq!(other(&mut world, resume.clone()), Reply::Refused(Errno::ESTALE));
    world.run(Command::Adopt { directory });
    assert_eq!(other(&mut world, resume.clone()), Reply::Refused(Errno::EBUSY));
    world.lead(Command::Revoke { directory, holder: world.session });
    assert_eq!(other(&mut world, resume.clone()), Reply::Refused(Errno::EBUSY));
    world.lead(Command::ExpireSession { session: world.session });
    assert_eq!(other(&mut world, Command::Adopt { directory }), Reply::Refused(Errno::EBUSY));
    assert_eq!(other(&mut world, resume), Reply::Done);
    world.fsck();
}

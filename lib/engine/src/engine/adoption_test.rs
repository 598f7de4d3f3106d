//! Delegations of existing directories, and removals and renames in deliveries.

use pando_types::command::{AttrChange, Rename, RenameMode, XattrMode};
use pando_types::delegation::{Delivered, LocalChange};
use pando_types::{Command, Errno, InodeId, Reply, Timestamp};

use super::delegation_test::{deliver, other};
use super::harness_test::{ROOT, World, name, xname};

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
    let cases = [(false, true), (true, false), (true, true)];
    for ((is_revoked, is_changed), is_replaced) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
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

        let removal = if is_replaced {
            LocalChange::RemoveReplaced { parent, name: name("a"), inode, version }
        } else {
            LocalChange::RemoveGuarded { parent, name: name("a"), inode, version }
        };
        let reply = deliver(&mut world, parent, vec![delivered(removal)], true);

        let is_spared = is_revoked && is_changed;
        let expected = if is_spared { Reply::Refused(Errno::ESTALE) } else { Reply::Done };
        assert_eq!(reply, Reply::Delivered(vec![expected]));
        assert_eq!(world.lookup(parent, "a").is_some(), is_spared);
        world.fsck();
    }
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

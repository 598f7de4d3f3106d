//! Delegated directories: other clients cannot change them, and delivered changes act like
//! commands.

use pando_types::caller::Caller;
use pando_types::command::{AttrChange, Commit, CommitContent, Create, FileCommit, NewNode, RenameMode, SetTime};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::{Command, Errno, InodeId, Reply, SessionId, SlotId, Timestamp};

use super::harness_test::{ROOT, World, name, no_change};
use crate::error::ReadError;
use crate::read;

fn new(parent: InodeId, text: &str, node: NewNode) -> Create {
    Create { parent, name: name(text), node, mode: 0o777, umask: 0o022, uid: 7, gid: 8 }
}

fn directory() -> NewNode {
    NewNode::Directory { slot: SlotId(0) }
}

/// A directory that is delegated to the world's session, and the first of 100 reserved ids.
fn delegated(world: &mut World) -> (InodeId, InodeId) {
    let Reply::Delegated(attr) = world.run(Command::CreateDelegated(new(ROOT, "d", directory()))) else {
        panic!("it was not delegated")
    };
    match world.run(Command::ReserveInodes { directory: attr.inode, count: 100 }) {
        Reply::Reserved { first, count: 100 } => (attr.inode, first),
        other => panic!("{other:?}"),
    }
}

fn create(time: i64, create: Create, inode: InodeId) -> Delivered {
    Delivered { time: Timestamp(time), change: LocalChange::Create { create, inode } }
}

pub(super) fn deliver(world: &mut World, directory: InodeId, changes: Vec<Delivered>, last: bool) -> Reply {
    world.run(Command::Deliver(Box::new(Delivery { directory, changes, last })))
}

/// Runs a command in a new session.
pub(super) fn other(world: &mut World, command: Command) -> Reply {
    let own = std::mem::replace(&mut world.session, SessionId::LEADER);
    world.session = world.open_session();
    let reply = world.run(command);
    world.session = own;
    reply
}

#[test]
fn delivered_changes_are_applied_with_their_times() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    let (sub, file) = (first, InodeId(first.0 + 1));
    let change = AttrChange { mode: Some(0o600), mtime: Some(SetTime::At(Timestamp(5))), ..AttrChange::default() };
    let bytes = FileCommit { content: CommitContent::Inline(b"text".to_vec()), ..no_change(file) };
    let changes = vec![
        create(100, new(d, "sub", directory()), sub),
        create(200, new(sub, "file", NewNode::File), file),
        Delivered {
            time: Timestamp(300),
            change: LocalChange::Commit(Commit { files: vec![bytes], segments: vec![] }),
        },
        Delivered { time: Timestamp(400), change: LocalChange::SetAttr { inode: file, change } },
        create(500, new(d, "sub", NewNode::File), InodeId(first.0 + 5)),
    ];
    let Reply::Delivered(replies) = deliver(&mut world, d, changes, false) else { panic!("it was not taken") };
    assert!(matches!(
        &replies[..],
        [Reply::Done, Reply::Done, Reply::Committed(_), Reply::Done, Reply::Refused(Errno::EEXIST)]
    ));
    let attr = world.attr(file).unwrap();
    assert_eq!((attr.size, attr.mode, attr.mtime, attr.ctime), (4, 0o600, Timestamp(5), Timestamp(400)));
    assert_eq!((world.lookup(d, "sub"), world.lookup(sub, "file")), (Some(sub), Some(file)));
    assert_eq!(world.attr(sub).unwrap().mtime, Timestamp(200));
    assert_eq!((world.attr(d).unwrap().size, world.attr(d).unwrap().nlink), (1, 3));
    world.fsck();
}

#[test]
fn delivered_inode_id_must_be_reserved_and_unused() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    let one = |text: &str, inode| vec![create(1, new(d, text, NewNode::File), inode)];
    let refused = Reply::Delivered(vec![Reply::Refused(Errno::EINVAL)]);
    let taken = Reply::Delivered(vec![Reply::Done]);
    assert_eq!(deliver(&mut world, d, one("a", InodeId(first.0 + 3)), false), taken);
    assert_eq!(deliver(&mut world, d, one("b", InodeId(first.0 + 3)), false), refused);
    assert_eq!(deliver(&mut world, d, one("b", InodeId(first.0 + 2)), false), refused, "they ascend");
    assert_eq!(deliver(&mut world, d, one("b", InodeId(first.0 + 100)), false), refused);
    let elsewhere = InodeId::new(SlotId(9), 5);
    assert_eq!(deliver(&mut world, d, one("b", elsewhere), false), Reply::Refused(Errno::EINVAL));
    let next = world.file(ROOT, "next");
    assert_eq!(next.0, first.0 + 100, "nobody else gets them");
    world.fsck();
}

#[test]
fn other_clients_are_refused_until_the_delegation_is_returned() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    let held = Reply::Held { directory: d, holder: world.session };
    let file = || Command::Create(new(d, "x", NewNode::File));
    assert_eq!(other(&mut world, file()), held);
    assert_eq!(other(&mut world, Command::Rmdir { parent: ROOT, name: name("d") }), held);
    let session = world.session;
    assert!(matches!(
        read::refuse_delegated(&world.view(), d, &Caller::of_session(SessionId(99))),
        Err(ReadError::Held { .. })
    ));
    assert!(read::refuse_delegated(&world.view(), d, &Caller::of_session(session)).is_ok());
    assert_eq!(world.file(d, "own").slot(), d.slot(), "the holder may also send commands");
    let last = vec![create(1, new(d, "late", NewNode::File), first)];
    assert_eq!(deliver(&mut world, d, last, true), Reply::Delivered(vec![Reply::Done]));
    assert!(matches!(other(&mut world, file()), Reply::Inode(_)));
    assert_eq!(deliver(&mut world, d, vec![], true), Reply::Refused(Errno::ESTALE), "once");
    world.fsck();
}

#[test]
fn delivery_after_revocation_is_applied_except_for_conflicts() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    let holder = world.session;
    assert_eq!(world.lead(Command::Revoke { directory: d, holder: SessionId(99) }), Reply::Done);
    assert!(matches!(other(&mut world, Command::Create(new(d, "x", NewNode::File))), Reply::Held { .. }));
    assert_eq!(world.lead(Command::Revoke { directory: d, holder }), Reply::Done);
    assert!(matches!(other(&mut world, Command::Create(new(d, "x", NewNode::File))), Reply::Inode(_)));
    assert_eq!(
        world.run(Command::ReserveInodes { directory: d, count: 1 }),
        Reply::Refused(Errno::ESTALE),
        "no more ids"
    );
    let changes =
        vec![create(1, new(d, "x", NewNode::File), first), create(2, new(d, "y", NewNode::File), InodeId(first.0 + 1))];
    let replies = Reply::Delivered(vec![Reply::Refused(Errno::EEXIST), Reply::Done]);
    assert_eq!(deliver(&mut world, d, changes, false), replies);
    assert_eq!(world.lookup(d, "y"), Some(InodeId(first.0 + 1)));
    world.fsck();
}

#[test]
fn guarded_create_of_a_taken_name_gets_its_conflict_name() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    assert_eq!(world.lead(Command::Revoke { directory: d, holder: world.session }), Reply::Done);
    let Reply::Inode(taken) = other(&mut world, Command::Create(new(d, "x", directory()))) else { panic!() };
    let child = InodeId(first.0 + 1);
    let guarded =
        |create, inode| Delivered { time: Timestamp(1), change: LocalChange::CreateGuarded { create, inode } };
    let changes = vec![guarded(new(d, "x", directory()), first), guarded(new(first, "y", NewNode::File), child)];

    let Reply::Delivered(replies) = deliver(&mut world, d, changes, false) else { panic!() };
    assert!(matches!(&replies[..], [Reply::Inode(attr), Reply::Done] if attr.inode == first), "{replies:?}");
    assert_eq!(world.lookup(d, "x"), Some(taken.inode));
    assert_eq!(world.lookup(d, &format!(".x.conflict-{}", first.0)), Some(first));
    assert_eq!(world.lookup(first, "y"), Some(child));
    world.fsck();
}

#[test]
fn directory_is_not_fragmented_while_a_late_delivery_can_come() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    deliver(&mut world, d, vec![create(1, new(d, "sub", directory()), first)], false);
    assert_eq!(world.lead(Command::Revoke { directory: d, holder: world.session }), Reply::Done);
    let fragment = |directory| Command::Fragment { directory, slots: vec![SlotId(0), SlotId(1)] };
    assert_eq!(world.lead(fragment(d)), Reply::Refused(Errno::EBUSY));
    assert_eq!(world.lead(fragment(first)), Reply::Refused(Errno::EBUSY));

    deliver(&mut world, d, Vec::new(), true);
    assert_eq!(world.lead(fragment(first)), Reply::Done);
}

#[test]
fn inherited_acl_prevents_delegation_and_rename_keeps_it() {
    let mut world = World::new();
    let above = world.dir(ROOT, "above");
    let acl = [2u32.to_le_bytes().to_vec(), acl_entry(1, 7), acl_entry(4, 5), acl_entry(32, 0)].concat();
    let any = pando_types::command::XattrMode::Any;
    assert_eq!(world.setxattr(above, "system.posix_acl_default", &acl, any), Reply::Done);
    assert!(matches!(world.run(Command::CreateDelegated(new(above, "d", directory()))), Reply::Inode(_)));
    let (d, first) = delegated(&mut world);
    assert!(matches!(world.rename((ROOT, "d"), (above, "e"), RenameMode::Replace), Reply::Renamed { .. }));
    let changes = vec![create(1, new(d, "x", NewNode::File), first)];
    assert_eq!(deliver(&mut world, d, changes, false), Reply::Delivered(vec![Reply::Done]));
    world.fsck();
}

fn acl_entry(tag: u16, permissions: u16) -> Vec<u8> {
    [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &u32::MAX.to_le_bytes()].concat()
}

/// The holder assumes that no name below its directory is in a fragment.
#[test]
fn nothing_below_a_delegated_directory_is_fragmented() {
    let mut world = World::new();
    let (d, first) = delegated(&mut world);
    let sub = create(1, new(d, "sub", directory()), first);
    assert_eq!(deliver(&mut world, d, vec![sub], false), Reply::Delivered(vec![Reply::Done]));
    let fragment = |directory| Command::Fragment { directory, slots: vec![SlotId(3), SlotId(4)] };
    let held = Reply::Held { directory: d, holder: world.session };
    assert_eq!((world.lead(fragment(d)), world.lead(fragment(first))), (held.clone(), held));
    assert_eq!(deliver(&mut world, d, vec![], true), Reply::Delivered(vec![]));
    assert_eq!((world.lead(fragment(d)), world.lead(fragment(first))), (Reply::Done, Reply::Done));
    world.fsck();
}

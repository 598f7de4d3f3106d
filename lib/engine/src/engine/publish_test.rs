//! Changes of names under a condition, imported files, and notes.

use pando_types::command::{
    AttrChange, Envelope, Expected, Publish, PublishedContent, PublishedFile, Rename, RenameMode, XattrMode,
};
use pando_types::foreign::{ForeignBucket, ForeignObject};
use pando_types::note::Note;
use pando_types::{Attr, Command, Errno, FeatureLevel, InodeId, OpId, Reply, SegmentId, SessionId, ShardId, SlotId};

use super::data_test::{NONE, acl};
use super::harness_test::{ROOT, World, name, xname};
use crate::read;

fn file(text: &str, expected: Expected, content: PublishedContent) -> PublishedFile {
    PublishedFile { name: name(text), expected, mtime: None, content, xattr: Some((xname("trusted.a"), b"v".to_vec())) }
}

fn publish(world: &mut World, files: Vec<PublishedFile>) -> Vec<Result<Attr, Errno>> {
    match world.run(Command::Publish(Publish { parent: ROOT, mode: 0o666, umask: 0o022, uid: 1, gid: 2, files })) {
        Reply::Committed(results) => results,
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_published_file_meets_its_condition_or_fails_alone() {
    let mut world = World::new();
    let [a, b, _] = ["a", "b", "c"].map(|text| world.file(ROOT, text));
    world.dir(ROOT, "d");
    let (current, outdated) =
        (Expected::content_of(&world.attr(a).unwrap()), Expected::content_of(&world.attr(b).unwrap()));
    world.write_inline(b, b"newer");
    let conditions = [
        ("a", current),
        ("b", outdated),
        ("c", Expected::Nothing),
        ("d", Expected::Anything),
        ("e", current),
        ("f", Expected::Nothing),
    ];
    let files = conditions.map(|(text, expected)| file(text, expected, PublishedContent::Inline(b"new".to_vec())));
    let results = publish(&mut world, files.into());
    let errors: Vec<_> = results.iter().map(|result| result.as_ref().err().copied()).collect();
    assert_eq!(
        errors,
        [None, Some(Errno::EAGAIN), Some(Errno::EEXIST), Some(Errno::EISDIR), Some(Errno::ENOENT), None]
    );
    let new = world.lookup(ROOT, "a").unwrap();
    assert_eq!((world.inline(new), world.getxattr(new, "trusted.a")), (b"new".to_vec(), Some(b"v".to_vec())));
    assert_eq!(results[0].as_ref().map(|attr| (attr.mode, attr.size, attr.version)), Ok((0o644, 3, 1)));
    assert_eq!(read::free_orphans(&world.view(), ShardId(0), 10).unwrap(), [a]);
    world.fsck();
}

fn publish_unprotected(world: &mut World, text: &str) -> Result<InodeId, Errno> {
    let new = file(text, Expected::Unprotected, PublishedContent::Inline(b"new".to_vec()));
    publish(world, vec![new]).remove(0).map(|attr| attr.inode)
}

fn named_acl() -> Vec<u8> {
    acl(&[(1, 6, NONE), (2, 4, 1000), (4, 4, NONE), (16, 4, NONE), (32, 4, NONE)])
}

#[test]
fn unprotected_file_is_replaced_and_one_with_any_setting_stays() {
    let mut world = World::new();
    let first = publish_unprotected(&mut world, "plain").unwrap();
    let second = publish_unprotected(&mut world, "plain").unwrap();
    assert_ne!(first, second);
    world.removexattr(second, "trusted.a");
    assert!(publish_unprotected(&mut world, "plain").is_ok());

    let names = ["mode", "setuid", "owner", "group", "acl", "note", "only note"];
    let inodes = names.map(|text| publish_unprotected(&mut world, text).unwrap());
    let same = AttrChange::default();
    world.setattr(inodes[0], AttrChange { mode: Some(0o600), ..same }, None).unwrap();
    world.setattr(inodes[1], AttrChange { mode: Some(0o4644), ..same }, None).unwrap();
    world.setattr(inodes[2], AttrChange { uid: Some(7), ..same }, None).unwrap();
    world.setattr(inodes[3], AttrChange { gid: Some(7), ..same }, None).unwrap();
    world.setxattr(inodes[4], "system.posix_acl_access", &named_acl(), XattrMode::Any);
    world.setxattr(inodes[5], "user.note", b"", XattrMode::Any);
    world.setxattr(inodes[6], "user.note", b"", XattrMode::Any);
    world.removexattr(inodes[6], "trusted.a");
    for (text, inode) in names.into_iter().zip(inodes) {
        assert_eq!(publish_unprotected(&mut world, text), Err(Errno::EEXIST), "{text}");
        assert_eq!(world.lookup(ROOT, text), Some(inode));
    }
    world.dir(ROOT, "d");
    assert_eq!(publish_unprotected(&mut world, "d"), Err(Errno::EISDIR));
    world.fsck();
}

#[test]
fn file_is_protected_from_what_its_replacement_would_inherit() {
    let mut world = World::new();
    publish_unprotected(&mut world, "f").unwrap();
    let setgid = |mode| AttrChange { mode: Some(mode), gid: Some(9), ..AttrChange::default() };
    world.setattr(ROOT, setgid(0o2755), None).unwrap();
    assert_eq!(publish_unprotected(&mut world, "f"), Err(Errno::EEXIST));
    world.setattr(ROOT, setgid(0o755), None).unwrap();
    assert!(publish_unprotected(&mut world, "f").is_ok());
    world.setxattr(ROOT, "system.posix_acl_default", &named_acl(), XattrMode::Any);
    assert_eq!(publish_unprotected(&mut world, "f"), Err(Errno::EEXIST));
}

#[test]
fn unprotected_needs_its_level_and_a_publish() {
    let unlink = Command::UnlinkIf { parent: ROOT, name: name("f"), expected: Expected::Unprotected };
    let op = OpId { session: SessionId(7), sequence: 1 };
    assert_eq!(Envelope { op, acked: 0, command: unlink }.validate(), Err(Errno::EINVAL));
    let level = |expected| {
        let files = vec![file("f", expected, PublishedContent::Inline(Vec::new()))];
        Command::Publish(Publish { parent: ROOT, mode: 0, umask: 0, uid: 0, gid: 0, files }).facts().level
    };
    assert_eq!(level(Expected::Nothing), FeatureLevel(2));
    assert_eq!(level(Expected::Unprotected), FeatureLevel::UNPROTECTED_FILES);
}

#[test]
fn rename_and_unlink_with_an_outdated_condition_change_nothing() {
    let mut world = World::new();
    let (source, target) = (world.file(ROOT, "source"), world.file(ROOT, "target"));
    let outdated = Expected::content_of(&world.attr(target).unwrap());
    let current = Expected::content_of(&world.write_inline(target, b"newer"));
    let (from, to, mode) = (name("source"), name("target"), RenameMode::Replace);
    let rename = Rename { parent: ROOT, name: from, new_parent: ROOT, new_name: to, mode, unheld: None };
    assert_eq!(world.run(Command::RenameIf(rename.clone(), outdated)), Reply::Refused(Errno::EAGAIN));
    let unlink = Command::UnlinkIf { parent: ROOT, name: name("target"), expected: outdated };
    assert_eq!(world.run(unlink), Reply::Refused(Errno::EAGAIN));
    let renamed = Reply::Renamed { inode: source, replaced: Some(target), held: false };
    assert_eq!(world.run(Command::RenameIf(rename, current)), renamed);
    world.fsck();
}

#[test]
fn origin_and_note_of_an_imported_file_go_with_it() {
    let mut world = World::new();
    let bucket = ForeignBucket { name: "b".into(), endpoint: None, profile: None };
    let object = ForeignObject { bucket, key: "k".into(), etag: "e".into(), bytes: 1 << 40 };
    let id = SegmentId::foreign(SlotId(0), 77);
    let content = PublishedContent::Foreign(id, Box::new(object.clone()));
    let inode = publish(&mut world, vec![file("f", Expected::Nothing, content)]).remove(0).unwrap().inode;
    world.run(Command::Annotate { inodes: vec![inode], notes: vec![Note::Contents { version: 1, text: "{}".into() }] });
    assert_eq!(read::shared_bytes(&world.view(), inode).unwrap().0, object.bytes, "its deletion frees nothing");
    assert_eq!(read::foreign_object(&world.view(), id).ok(), Some(object));
    world.fsck();
    world.unlink(ROOT, "f", Some(inode));
    world.lead(Command::Reclaim { inodes: vec![inode] });
    world.lead(Command::ForgetSegments { segments: vec![id] });
    assert!(read::foreign_object(&world.view(), id).is_err());
    world.fsck();
}

#[test]
fn orphan_gets_a_name_only_while_its_session_holds_it() {
    let mut world = World::new();
    let directory = world.dir(ROOT, "d");
    let link = |inode, text| Command::LinkOrphan { inode, parent: directory, name: name(text) };
    let [held, released, named] = ["held", "released", "named"].map(|text| world.file(ROOT, text));
    for (inode, text) in [(held, "held"), (released, "released")] {
        world.write(inode, &[(0, 100)]);
        world.unlink(ROOT, text, None);
    }
    world.run(Command::ReleaseOrphans { inodes: vec![released] });

    assert_eq!(world.run(link(released, "a")), Reply::Refused(Errno::ENOENT));
    assert_eq!(world.run(link(named, "a")), Reply::Refused(Errno::ENOENT));
    assert!(matches!(world.run(link(held, "a")), Reply::Inode(Attr { nlink: 1, size: 100, .. })));
    assert_eq!(world.run(link(held, "b")), Reply::Refused(Errno::ENOENT));

    world.run(Command::ReleaseOrphans { inodes: vec![held] });
    assert_eq!(world.lookup(directory, "a"), Some(held));
    assert_eq!(read::free_orphans(&world.view(), ShardId(0), 10).unwrap(), [released]);
    world.fsck();
}

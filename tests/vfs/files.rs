//! Opens, writes, truncations, copies and seeks.

use pando_client::{BUFFER_BYTES_MIN, HandleId};
use pando_types::Errno;
use pando_types::command::{AttrChange, NewNode};
use pando_vfs::{COPY_BYTES_MAX, Caching, CreateArgs, SetAttrArgs, Squash, WriteArgs};

use crate::fixture::{Fixture, ROOT, USER_ID, errno, in_root, write_at};

#[tokio::test]
async fn create_that_loses_a_race_opens_only_an_own_writable_file() {
    let mount = Fixture::start().await;
    let (file, flags) = (mount.add(ROOT, "x", NewNode::File, USER_ID, 0o644).await, libc::O_CREAT | libc::O_WRONLY);
    let (entry, _) = mount.user.create(in_root("x"), flags).await.unwrap();
    assert_eq!(entry.attr.unwrap().inode, file);
    assert_eq!(mount.drain_lookups(file).await, 1);
    assert_eq!(errno(mount.user.create(in_root("x"), flags | libc::O_EXCL).await), Errno::EEXIST);
    for (name, node, uid, mode) in [
        ("foreign", NewNode::File, 0, 0o644),
        ("fifo", NewNode::Fifo, USER_ID, 0o644),
        ("read-only", NewNode::File, USER_ID, 0o444),
    ] {
        mount.add(ROOT, name, node, uid, mode).await;
        assert_eq!(errno(mount.user.create(in_root(name), flags).await), Errno::ESTALE, "{name}");
    }
    mount.stop().await;
}

#[tokio::test]
async fn open_flags_decide_how_a_file_is_cached() {
    let mount = Fixture::start().await;
    let file = mount.add_file("x").await;
    mount.set_size(file, 7).await;
    let open = async |flags| mount.root.open(file, flags).await.unwrap();
    assert_eq!(open(libc::O_RDONLY).await.caching, Caching::Fresh);
    let second = open(libc::O_RDONLY).await;
    assert_eq!(second.caching, Caching::Fresh, "the first open may not have dropped the old pages yet");
    mount.fs.release(file, second.handle).await;
    assert_eq!(open(libc::O_RDONLY).await.caching, Caching::Keep);
    assert_eq!(open(libc::O_RDONLY | libc::O_DIRECT).await.caching, Caching::DirectReader);
    assert_eq!(open(libc::O_RDWR).await.caching, Caching::DirectWriter);
    let truncating = open(libc::O_RDONLY | libc::O_TRUNC).await;
    assert_eq!(truncating.caching, Caching::DirectWriter);
    mount.root.write(write_at(file, truncating.handle, 1), b"x").await.unwrap();
    assert_eq!(mount.client.read(HandleId(truncating.handle), 0, 100).await.unwrap(), "\0x");
    mount.stop().await;
}

#[tokio::test]
async fn open_drops_attributes_that_another_mount_has_changed() {
    let mount = Fixture::start().await;
    let file = mount.add_file("x").await;
    let drops_at_open = async || {
        mount.root.open(file, libc::O_RDONLY).await.unwrap();
        mount.kernel.attribute_drops()
    };
    mount.root.lookup(ROOT, b"x").await.unwrap();
    assert_eq!(drops_at_open().await, 0);
    mount.set_size(file, 7).await;
    assert_eq!(drops_at_open().await, 1);
    mount.root.getattr(file, None).await.unwrap();
    assert_eq!(drops_at_open().await, 0);
    mount.stop().await;
}

#[tokio::test]
async fn dirty_page_written_through_an_append_handle_stays_at_its_offset() {
    let mount = Fixture::start().await;
    let file = mount.add_file("x").await;
    let handle = mount.root.open(file, libc::O_RDWR | libc::O_APPEND).await.unwrap().handle;
    let append = write_at(file, handle, 1);
    assert_eq!(mount.root.try_write(append, b"abc").unwrap().unwrap(), 3);
    let page = WriteArgs { from_page: true, ..append };
    assert!(mount.root.try_write(page, b"X").is_none());
    assert_eq!(mount.root.write(page, b"X").await.unwrap(), 1);
    assert_eq!(mount.client.read(HandleId(handle), 0, 100).await.unwrap(), "aXc");
    mount.fs.release(file, handle).await;
    assert!(!mount.client.is_open(file), "the temporary handle is closed");
    assert_eq!(errno(mount.root.write(page, b"X").await), Errno::EBADF, "the append handle is forgotten");
    mount.stop().await;
}

#[tokio::test]
async fn write_without_buffer_memory_waits_and_still_clears_setuid() {
    let mount = Fixture::start().await;
    let file = mount.add(ROOT, "x", NewNode::File, USER_ID, 0o4755).await;
    let (handle, block) = (mount.user.open(file, libc::O_WRONLY).await.unwrap().handle, vec![1; 1 << 20]);
    // This loop never yields, so no upload frees any memory.
    let mut writes = (0..=BUFFER_BYTES_MIN).step_by(block.len()).map(|offset| write_at(file, handle, offset));
    let deferred = writes.find(|args| mount.user.try_write(*args, &block).is_none()).unwrap();
    let attr = || mount.client.handle_attr(HandleId(handle)).map(|attr| (attr.size, attr.mode)).unwrap();
    assert_eq!(attr(), (deferred.offset, 0o4755));
    mount.user.write(WriteArgs { kill_privileges: true, ..deferred }, &block).await.unwrap();
    mount.user.fsync(handle).await.unwrap();
    assert_eq!(attr(), (deferred.offset + block.len() as u64, 0o755));
    mount.stop().await;
}

#[tokio::test]
async fn truncation_clears_setuid_unless_the_caller_is_root() {
    let mount = Fixture::start().await;
    let file = mount.add(ROOT, "x", NewNode::File, USER_ID, 0o4755).await;
    let truncate = |size| SetAttrArgs { size: Some(size), ..SetAttrArgs::default() };
    let chmod = SetAttrArgs { mode: Some(0o104_711), ..SetAttrArgs::default() };
    for (request, args, expected) in [
        (&mount.root, truncate(2), (2, 0o4755)),
        (&mount.user, truncate(1), (1, 0o755)),
        (&mount.user, chmod, (1, 0o4711)),
    ] {
        let (attr, _) = request.setattr(file, args).await.unwrap();
        assert_eq!((attr.size, attr.mode), expected);
    }
    mount.stop().await;
}

#[tokio::test]
async fn copy_is_bounded_and_lseek_checks_its_arguments() {
    let mount = Fixture::start().await;
    let (source, target) = (mount.add_file("source").await, mount.add_file("target").await);
    let from = mount.root.open(source, libc::O_RDWR).await.unwrap().handle;
    let to = mount.root.open(target, libc::O_RDWR).await.unwrap().handle;
    mount.root.write(write_at(source, from, 0), &[1; 11]).await.unwrap();
    assert_eq!(mount.root.lseek(from, 10, libc::SEEK_DATA).await.unwrap(), 10);
    assert_eq!(mount.root.lseek(from, 10, libc::SEEK_HOLE).await.unwrap(), 11);
    assert_eq!(errno(mount.root.lseek(from, -1, libc::SEEK_HOLE).await), Errno::ENXIO);
    assert_eq!(errno(mount.root.lseek(from, 0, libc::SEEK_SET).await), Errno::EINVAL);
    mount.set_size(source, 2 * COPY_BYTES_MAX).await;
    assert_eq!(u64::from(mount.root.copy((from, 0), (target, to, 0), 1 << 40).await.unwrap()), COPY_BYTES_MAX);
    mount.stop().await;
}

#[tokio::test]
async fn squashed_root_cannot_create_a_setgid_program_of_another_group() {
    let squash = Squash { everybody: false, uid: USER_ID, gid: USER_ID };
    let mount = Fixture::start_with(|config| config.squash = Some(squash)).await;
    let parent = mount.add_directory(ROOT, "shared").await;
    let shared = AttrChange { mode: Some(0o2777), ..AttrChange::default() };
    mount.client.setattr(parent, shared, None, None).await.unwrap();
    let program = |name| CreateArgs { parent, mode: 0o2755, ..in_root(name) };
    let (opened, _) = mount.root.create(program("a"), libc::O_WRONLY).await.unwrap();
    for entry in [opened, mount.root.mknod(program("b"), 0).await.unwrap()] {
        let attr = entry.attr.unwrap();
        assert_eq!((attr.uid, attr.gid, attr.mode), (USER_ID, 0, 0o755));
    }
    mount.stop().await;
}

//! The notifications that the kernel gets when the size of a cached file changes.

use pando_types::file_lock::{Flavour, LAST_BYTE};
use pando_types::{Errno, InodeId};
use pando_vfs::{LockArgs, ReadArgs, SetAttrArgs};

use crate::fixture::{Fixture, PAGE_BYTES, ROOT, errno, write_at};

/// Creates, looks up and opens a file of 100 bytes. Returns its inode and its handle.
async fn open(mount: &Fixture, name: &str, flags: i32) -> (InodeId, u64) {
    let file = mount.add_file(name).await;
    mount.set_size(file, 100).await;
    mount.root.lookup(ROOT, name.as_bytes()).await.unwrap();
    (file, mount.root.open(file, flags).await.unwrap().handle)
}

/// The first lock on a file comes from its shard, like a lock that another mount has held.
async fn take_first_lock(mount: &Fixture, inode: InodeId, handle: u64) {
    let (range, flavour) = ((0, LAST_BYTE), Flavour::Flock);
    let args = LockArgs { inode, handle, owner: 1, range, kind: libc::F_WRLCK, pid: 1, flavour };
    mount.root.setlk(args, false).await.unwrap();
}

async fn truncate(mount: &Fixture, file: InodeId, size: u64) {
    mount.root.setattr(file, SetAttrArgs { size: Some(size), ..SetAttrArgs::default() }).await.unwrap();
}

fn notifications(mount: &Fixture) -> String {
    mount.kernel.notifications().join(", ")
}

fn pages(inode: InodeId, handle: u64, count: usize) -> ReadArgs {
    ReadArgs { inode, handle, offset: 0, length: (count * PAGE_BYTES) as u32, into_pages: true }
}

#[tokio::test]
async fn every_reply_with_a_larger_size_drops_pages_first() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDONLY).await;
    for size in 101..=104 {
        mount.set_size(file, size).await;
        match size {
            101 => drop(mount.root.getattr(file, None).await.unwrap()),
            102 => drop(mount.root.lookup(ROOT, b"x").await.unwrap()),
            103 => drop(mount.root.setattr(file, SetAttrArgs::default()).await.unwrap()),
            _ => drop(mount.root.link(file, ROOT, b"y").await.unwrap()),
        }
        assert_eq!(notifications(&mount), format!("drop from 0, size {size}"));
        mount.root.getattr(file, None).await.unwrap();
        assert_eq!(notifications(&mount), "", "an unchanged file keeps its pages");
    }
    mount.set_size(file, 200).await;
    mount.kernel.attribute_drops();
    mount.root.readdir(mount.root.opendir(ROOT).await.unwrap(), 0, true, |_, _| false).await.unwrap();
    assert_eq!(mount.kernel.attribute_drops(), 2, "the kernel must ignore the size listed for each of the two names");
    mount.fs.release(file, handle).await;
    mount.root.getattr(file, None).await.unwrap();
    assert_eq!(notifications(&mount), "", "a closed file has no reader");
    mount.stop().await;
}

#[tokio::test]
async fn page_read_between_truncation_and_regrowth_is_dropped() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDONLY).await;
    mount.set_size(file, 10).await;
    assert_eq!(errno(mount.root.read(pages(file, handle, 4)).await), Errno::ESTALE, "read-ahead beyond the end");
    assert_eq!(mount.root.read(ReadArgs { into_pages: false, ..pages(file, handle, 4) }).await.unwrap().len(), 10);
    assert_eq!(mount.root.read(pages(file, handle, 1)).await.unwrap().len(), 10);
    mount.set_size(file, 100).await;
    mount.root.getattr(file, None).await.unwrap();
    assert_eq!(notifications(&mount), "drop from 0, size 100");
    mount.stop().await;
}

#[tokio::test]
async fn lock_sets_the_size_of_a_mapped_file_too() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDWR).await;
    mount.root.read(pages(file, handle, 1)).await.unwrap();
    mount.root.fallocate((file, handle), 0, 0, 200).await.unwrap();
    mount.root.getattr(file, None).await.unwrap();
    assert_eq!(notifications(&mount), "drop from 0, size 200");
    take_first_lock(&mount, file, handle).await;
    assert_eq!(notifications(&mount), "size 200");
    mount.stop().await;
}

#[tokio::test]
async fn lock_from_another_mount_sets_the_size_of_a_file_that_grew() {
    let mount = Fixture::start().await;
    for (size, expected) in [(100, ""), (200, "size 200")] {
        let (file, handle) = open(&mount, &size.to_string(), libc::O_WRONLY).await;
        mount.set_size(file, size).await;
        mount.root.getattr(file, None).await.unwrap();
        take_first_lock(&mount, file, handle).await;
        assert_eq!(notifications(&mount), expected);
    }
    mount.stop().await;
}

#[tokio::test]
async fn lock_drops_no_attributes_that_the_kernel_has_not_cached() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDWR).await;
    mount.set_size(file, 50).await;
    mount.kernel.attribute_drops();
    take_first_lock(&mount, file, handle).await;
    assert_eq!(mount.kernel.attribute_drops(), 0, "the kernel would ignore the reply to a reader");
    mount.stop().await;
}

#[tokio::test]
async fn append_on_this_mount_drops_a_padded_page_before_its_reply() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDWR).await;
    mount.root.read(pages(file, handle, 1)).await.unwrap();
    let at = |offset| write_at(file, handle, offset);
    assert!(mount.root.try_write(at(0), b"x").is_some() && mount.root.try_write(at(100), b"x").is_none());
    mount.root.write(at(100), b"x").await.unwrap();
    assert_eq!(notifications(&mount), "drop from 100");
    assert!(mount.root.try_write(at(101), b"x").is_some(), "the page has not been read again");
    mount.root.getattr(file, None).await.unwrap();
    assert_eq!(notifications(&mount), "", "a drop would make the kernel ignore the reply");
    mount.stop().await;
}

#[tokio::test]
async fn read_that_races_with_a_remote_truncation_and_another_reader_is_interrupted() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDONLY).await;
    let reader = mount.thread(5);
    let read = || reader.read(pages(file, handle, 1));
    mount.set_size(file, 50).await;
    assert_eq!(read().await.unwrap().len(), 50, "the short read of a single reader sets the size");
    mount.thread(6).getattr(file, None).await.unwrap();
    mount.set_size(file, 20).await;
    assert_eq!(errno(read().await), Errno::EINTR);
    reader.getattr(file, None).await.unwrap();
    assert_eq!(read().await.unwrap().len(), 20);
    truncate(&mount, file, 10).await;
    assert_eq!(read().await.unwrap().len(), 10, "a truncation on this mount interrupts no reader");
    mount.stop().await;
}

#[tokio::test]
async fn size_from_before_a_truncation_on_this_mount_is_not_set() {
    let mount = Fixture::start().await;
    let (file, _) = open(&mount, "x", libc::O_RDONLY).await;
    mount.set_size(file, 200).await;
    let page = mount.kernel.page_lock.lock().await;
    let truncate_during_drop = async {
        mount.kernel.drop_began.notified().await;
        truncate(&mount, file, 10).await;
        drop(page);
    };
    tokio::join!(mount.root.getattr(file, None), truncate_during_drop).0.unwrap();
    assert_eq!(notifications(&mount), "drop from 0");
    mount.stop().await;
}

#[tokio::test]
async fn size_is_lowered_once_and_only_after_a_remote_truncation() {
    let mount = Fixture::start().await;
    let (file, handle) = open(&mount, "x", libc::O_RDWR).await;
    let caller = mount.thread(5);
    truncate(&mount, file, 80).await;
    caller.getattr(file, Some(handle)).await.unwrap();
    mount.set_size(file, 50).await;
    // The kernel may ignore this reply too.
    caller.getattr(file, None).await.unwrap();
    for _ in 0..2 {
        caller.getattr(file, Some(handle)).await.unwrap();
    }
    assert_eq!(*mount.kernel.lowered_sizes.lock().unwrap(), [50]);
    mount.stop().await;
}

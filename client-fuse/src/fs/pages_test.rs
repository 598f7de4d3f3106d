//! The notices that the kernel gets when the size of a cached file changes.

use std::process::{Command, Stdio};

use super::*;
use crate::host::page_bytes;

const FILE: InodeId = InodeId(101);

/// A file of 100 bytes that is open with these flags, and its handle.
async fn opened(flags: i32) -> (Fs<Double>, Dropped, u64) {
    let (fs, kernel) = setup();
    fs.volume.add_file("x");
    fs.volume.set_size("x", 100);
    fs.lookup(InodeId::ROOT, b"x").await.unwrap();
    let handle = fs.open(ROOT, FILE, flags).await.unwrap().handle;
    (fs, kernel, handle)
}

fn notices(kernel: &Dropped) -> String {
    std::mem::take(&mut *kernel.1.lock().unwrap()).join(", ")
}

fn pages(handle: u64, count: usize) -> ReadFrom {
    ReadFrom { inode: FILE, handle, offset: 0, length: (count * page_bytes()) as u32, into_pages: true }
}

#[tokio::test]
async fn every_reply_with_a_larger_size_drops_pages_first() {
    let (fs, kernel, handle) = opened(libc::O_RDONLY).await;
    for size in 101..=104 {
        fs.volume.set_size("x", size);
        match size {
            101 => drop(fs.getattr(FILE).await.unwrap()),
            102 => drop(fs.lookup(InodeId::ROOT, b"x").await.unwrap()),
            103 => drop(fs.setattr(ROOT, FILE, SetAttr::default()).await.unwrap()),
            _ => drop(fs.link(FILE, InodeId::ROOT, b"y").await.unwrap()),
        }
        assert_eq!(notices(&kernel), format!("drop from 0, size {size}, drop from {}", size - 1));
        fs.getattr(FILE).await.unwrap();
        assert_eq!(notices(&kernel), "", "an unchanged file keeps its pages");
    }
    fs.volume.set_size("x", 200);
    kernel.0.store(0, Ordering::Relaxed);
    fs.readdir(fs.opendir(InodeId::ROOT), 0, true, |_, _| false).await.unwrap();
    assert_eq!(kernel.0.load(Ordering::Relaxed), 1, "the kernel ignores a listed size");
    fs.release(handle).await;
    fs.getattr(FILE).await.unwrap();
    assert_eq!(notices(&kernel), "", "a closed file has no reader");
}

#[tokio::test]
async fn page_read_between_truncation_and_regrowth_is_dropped() {
    let (fs, kernel, handle) = opened(libc::O_RDONLY).await;
    fs.volume.set_size("x", 10);
    assert_eq!(errno(fs.read(pages(handle, 4)).await), Errno::ESTALE, "read-ahead beyond the end");
    assert_eq!(fs.read(ReadFrom { into_pages: false, ..pages(handle, 4) }).await.unwrap().len(), 10);
    assert_eq!(fs.read(pages(handle, 1)).await.unwrap().len(), 10);
    fs.volume.set_size("x", 100);
    fs.getattr(FILE).await.unwrap();
    assert_eq!(notices(&kernel), "drop from 0, size 100, drop from 99");
}

#[tokio::test]
async fn no_byte_is_stored_into_a_mapped_file_that_grew_on_this_mount() {
    let (fs, kernel, handle) = opened(libc::O_RDWR).await;
    fs.read(pages(handle, 1)).await.unwrap();
    fs.fallocate(ROOT, (FILE, handle), 0, 0, 200).await.unwrap();
    fs.volume.set_size("x", 200);
    let (attr, _) = fs.getattr(FILE).await.unwrap();
    fs.refresh_size(&attr, fs.volume.moment()).await;
    assert_eq!(notices(&kernel), "drop from 0");
}

#[tokio::test]
async fn lock_from_another_mount_sets_the_size_of_a_file_that_grew() {
    let (fs, kernel, _) = opened(libc::O_WRONLY).await;
    for (size, expected) in [(100, ""), (200, "size 200, drop from 199")] {
        fs.volume.set_size("x", size);
        let (attr, _) = fs.getattr(FILE).await.unwrap();
        fs.refresh_size(&attr, fs.volume.moment()).await;
        assert_eq!(notices(&kernel), expected);
    }
}

#[tokio::test]
async fn append_on_this_mount_drops_a_padded_page_before_its_reply() {
    let (fs, kernel, handle) = opened(libc::O_RDWR).await;
    fs.read(pages(handle, 1)).await.unwrap();
    let at = |offset| WriteTo { caller: ROOT, inode: FILE, handle, offset, kill_privileges: false, from_page: false };
    assert!(fs.try_write(at(0), b"x").is_some() && fs.try_write(at(100), b"x").is_none());
    fs.write(at(100), b"x").await.unwrap();
    assert_eq!(notices(&kernel), "drop from 100");
    assert!(fs.try_write(at(101), b"x").is_some(), "nobody has read the page again");
}

#[tokio::test]
async fn read_that_races_with_a_remote_truncation_and_another_reader_is_interrupted() {
    let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let reader = Thread(cat.id());
    while !reader.is_in_read() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let (fs, _, handle) = opened(libc::O_RDONLY).await;
    let read = || ASKING.scope(reader, fs.read(pages(handle, 1)));
    fs.volume.set_size("x", 50);
    assert_eq!(read().await.unwrap().len(), 50, "a lone reader's short read sets the size");
    ASKING.scope(Thread(u32::MAX), fs.getattr(FILE)).await.unwrap();
    fs.volume.set_size("x", 20);
    assert_eq!(errno(read().await), Errno::EINTR);
    ASKING.scope(reader, fs.getattr(FILE)).await.unwrap();
    assert_eq!(read().await.unwrap().len(), 20);
    fs.volume.set_size("x", 10);
    fs.setattr(ROOT, FILE, SetAttr { size: Some(10), ..SetAttr::default() }).await.unwrap();
    assert_eq!(read().await.unwrap().len(), 10, "a truncation on this mount interrupts nobody");
    cat.wait().unwrap();
}

#[tokio::test]
async fn size_from_before_a_truncation_on_this_mount_is_not_stored() {
    let (fs, kernel, _) = opened(libc::O_RDONLY).await;
    let (since, before) = (fs.volume.moment(), fs.volume.by_inode(FILE).unwrap());
    fs.setattr(ROOT, FILE, SetAttr { size: Some(10), ..SetAttr::default() }).await.unwrap();
    fs.prepare_size(&before, since).await;
    assert_eq!(notices(&kernel), "");
}

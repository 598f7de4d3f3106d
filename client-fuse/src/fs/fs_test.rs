//! The file system without a kernel, over a double that keeps one directory in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use pando_client::{Moment, OpenMode, Opened, Renamed, SeekTo, Unstored};
use pando_types::command::XattrMode;
use pando_types::request::{DirectoryEntry, DirectoryPage};
use pando_types::{FileKind, Timestamp, XattrName};

use super::files::COPY_BYTES_MAX;
use super::*;
use crate::kept::{KEEP, Kernel};
use crate::thread::{ASKING, Thread};

#[path = "pages_test.rs"]
mod pages;

pub(crate) fn file_attr(inode: u64) -> Attr {
    Attr {
        inode: InodeId(inode),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: Timestamp(0),
        mtime: Timestamp(0),
        ctime: Timestamp(0),
        version: 0,
    }
}

/// A root directory with files in memory. Calls are counted by name.
#[derive(Default)]
pub(crate) struct Double {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    names: BTreeMap<Vec<u8>, Attr>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    calls: Vec<String>,
    next: u64,
    /// Made by somebody else right before the next create.
    rival: Option<Attr>,
    keep_cache: bool,
    would_wait: bool,
    /// Has uncommitted changes.
    ahead: Option<InodeId>,
    /// This client holds leases on all directories.
    leased: bool,
    now: Moment,
}

/// A directory in a snapshot.
const FROZEN: InodeId = InodeId(1 << 62);
/// A file that another shard has than its directory.
const APART: InodeId = InodeId(77);

impl Double {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn call(&self, text: impl Into<String>) {
        self.state().calls.push(text.into());
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.state().calls)
    }

    pub(crate) fn add_file(&self, name: &str) {
        let mut state = self.state();
        state.next += 1;
        let attr = file_attr(100 + state.next);
        state.names.insert(name.into(), attr);
    }

    pub(crate) fn remove_file(&self, name: &str) {
        self.state().names.remove(name.as_bytes());
    }

    pub(crate) fn set_size(&self, name: &str, size: u64) {
        self.state().names.get_mut(name.as_bytes()).unwrap().size = size;
    }

    fn by_inode(&self, inode: InodeId) -> Result<Attr, FsError> {
        if inode == InodeId::ROOT {
            return Ok(Attr { kind: FileKind::Directory, ..file_attr(1) });
        }
        self.state().names.values().find(|a| a.inode == inode).cloned().ok_or(Errno::ENOENT.into())
    }
}

#[rustfmt::skip]
impl Volume for Double {
    async fn lookup(&self, _parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.state().names.get(name.as_bytes()).cloned().ok_or(Errno::ENOENT.into())
    }
    async fn getattr(&self, inode: InodeId) -> Result<Attr, FsError> { self.by_inode(inode) }
    fn is_open(&self, _inode: InodeId) -> bool { false }
    fn is_ahead(&self, inode: InodeId) -> bool { self.state().ahead == Some(inode) }
    fn moment(&self) -> Moment { self.state().now }
    fn next_moment(&self) -> Moment {
        let mut state = self.state();
        state.now = state.now.next();
        state.now
    }
    fn covers_name(&self, parent: InodeId, _name: &FileName, since: Moment) -> Option<InodeId> { self.covers(parent, since) }
    fn covers(&self, directory: InodeId, _since: Moment) -> Option<InodeId> { Some(directory).filter(|_| self.state().leased) }
    fn are_together(&self, _one: InodeId, other: InodeId) -> bool { other != APART }
    fn is_fragmented(&self, _directory: InodeId) -> bool { false }
    async fn setattr(&self, inode: InodeId, change: AttrChange, size: Option<u64>, _handle: Option<HandleId>) -> Result<Attr, FsError> {
        self.call(format!("setattr mode {:?} size {size:?} kill {}", change.mode, change.kill_privileges));
        self.by_inode(inode)
    }
    async fn create(&self, create: Create) -> Result<Attr, FsError> {
        let mut state = self.state();
        if let Some(rival) = state.rival.take() {
            state.names.insert(create.name.as_bytes().to_vec(), rival);
        }
        if state.names.contains_key(create.name.as_bytes()) {
            return Err(Errno::EEXIST.into());
        }
        state.next += 1;
        let attr = Attr { kind: create.node.kind(), mode: create.mode & !create.umask, ..file_attr(100 + state.next) };
        state.names.insert(create.name.as_bytes().to_vec(), attr.clone());
        Ok(attr)
    }
    async fn create_open(&self, create: Create, mode: OpenMode) -> Result<Opened, FsError> {
        let attr = self.create(create).await?;
        self.open(attr.inode, mode).await
    }
    async fn unlink(&self, _parent: InodeId, name: &FileName) -> Result<InodeId, FsError> {
        self.state().names.remove(name.as_bytes()).map(|attr| attr.inode).ok_or(Errno::ENOENT.into())
    }
    async fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> { self.unlink(parent, name).await.map(|_| ()) }
    async fn rename(&self, _: InodeId, name: &FileName, _: InodeId, new_name: &FileName, mode: RenameMode) -> Result<Renamed, FsError> {
        self.call(format!("rename {name} {new_name} {mode:?}"));
        Ok(Renamed { inode: InodeId(101), replaced: None, held: false })
    }
    async fn link(&self, inode: InodeId, _parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        let attr = self.by_inode(inode)?;
        self.state().names.insert(name.as_bytes().to_vec(), attr.clone());
        Ok(attr)
    }
    async fn readdir(&self, _inode: InodeId, after: Option<FileName>, plus: bool, limit: u32) -> Result<DirectoryPage, FsError> {
        let state = self.state();
        let from = after.map_or(Bound::Unbounded, |n| Bound::Excluded(n.as_bytes().to_vec()));
        let mut rest = state.names.range((from, Bound::Unbounded));
        let entry = |(name, attr): (&Vec<u8>, &Attr)| DirectoryEntry {
            name: FileName::new(name).unwrap(), inode: attr.inode, kind: attr.kind, attr: plus.then(|| attr.clone()),
            is_plain: state.xattrs.is_empty(),
        };
        let entries = rest.by_ref().take(limit as usize).map(entry).collect();
        Ok(DirectoryPage { entries, end: rest.next().is_none() })
    }
    async fn readlink(&self, _inode: InodeId) -> Result<Vec<u8>, FsError> { Ok(b"target".to_vec()) }
    async fn parent(&self, inode: InodeId) -> Result<Attr, FsError> {
        self.call("parent");
        self.by_inode(InodeId::ROOT).map(|a| Attr { inode: if inode == InodeId(9) { InodeId(8) } else { a.inode }, ..a })
    }
    async fn getxattr(&self, _inode: InodeId, name: &XattrName) -> Result<Vec<u8>, FsError> {
        self.call(format!("getxattr {name}"));
        self.state().xattrs.get(name.as_bytes()).cloned().ok_or(Errno::ENODATA.into())
    }
    async fn listxattr(&self, _inode: InodeId) -> Result<Vec<XattrName>, FsError> {
        Ok(self.state().xattrs.keys().map(|n| XattrName::new(n).unwrap()).collect())
    }
    async fn setxattr(&self, _inode: InodeId, name: &XattrName, value: Vec<u8>, mode: XattrMode) -> Result<(), FsError> {
        self.call(format!("setxattr {name} {mode:?}"));
        self.state().xattrs.insert(name.as_bytes().to_vec(), value);
        Ok(())
    }
    async fn removexattr(&self, _inode: InodeId, name: &XattrName) -> Result<(), FsError> {
        self.state().xattrs.remove(name.as_bytes()).map(|_| ()).ok_or(Errno::ENODATA.into())
    }
    fn metrics(&self, inodes: usize) -> String { format!("pando_inodes {inodes}\n") }
    fn inodes_max(&self) -> usize { 2 }
    fn is_frozen(&self, inode: InodeId) -> bool { inode == FROZEN }
    fn are_snapshots(&self, _directory: InodeId) -> bool { false }
    fn generation(&self, inode: InodeId) -> u64 { u64::from(inode == FROZEN) }
    async fn created(&self, _inode: InodeId) -> Result<Timestamp, FsError> { Err(Errno::ENODATA.into()) }
    async fn snapshot_ancestors(&self, _inode: InodeId) -> Result<Arc<[pando_client::SnapshotAncestor]>, FsError> { Ok(Arc::new([])) }
    fn addresses(&self) -> String { "host:1".into() }
    fn hold(&self, _inode: InodeId, _is_known: bool) {}
    async fn unstored(&self, _inode: InodeId) -> Result<Unstored, FsError> { Ok(Unstored { staged: 7, lost: 8 }) }
    fn staging_folder(&self) -> Option<&Path> { None }
    async fn sync_directory(&self, _: InodeId) -> Result<(), FsError> { Ok(()) }
    async fn statfs(&self) -> Result<Space, FsError> { Ok(Space { total_bytes: 1 << 40, free_bytes: 1 << 39, inodes: 3 }) }
    async fn open(&self, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        let attr = self.by_inode(inode)?;
        let mut state = self.state();
        state.next += 1;
        let handle = HandleId(state.next);
        state.calls.push(format!("open read {} write {} truncate {} append {}", mode.read, mode.write, mode.truncate, mode.append));
        Ok(Opened { handle, keep_cache: state.keep_cache, attr })
    }
    async fn read(&self, _handle: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        Ok(vec![1; length.min(self.by_inode(InodeId(101))?.size.saturating_sub(offset) as usize)].into())
    }
    async fn write(&self, handle: HandleId, offset: u64, data: &[u8], kill_privileges: bool) -> Result<usize, FsError> {
        self.call(format!("write {} at {offset} kill {kill_privileges}", handle.0));
        Ok(data.len())
    }
    fn try_write(&self, handle: HandleId, offset: u64, data: &[u8], _kill: bool) -> Option<Result<usize, FsError>> {
        if self.state().would_wait {
            return None;
        }
        self.call(format!("try_write {} at {offset}", handle.0));
        Some(Ok(data.len()))
    }
    async fn flush(&self, _handle: HandleId) -> Result<(), FsError> { Ok(()) }
    async fn fsync(&self, _handle: HandleId) -> Result<(), FsError> { Ok(()) }
    async fn release(&self, handle: HandleId) { self.call(format!("release {}", handle.0)); }
    fn local_copy(&self, _handle: HandleId) -> Option<Arc<pando_client::LocalCopy>> { None }
    async fn fallocate(&self, _handle: HandleId, _mode: i32, _offset: u64, _length: u64) -> Result<(), FsError> { Ok(()) }
    async fn seek(&self, _handle: HandleId, offset: u64, to: SeekTo) -> Result<u64, FsError> { Ok(offset + u64::from(to == SeekTo::Hole)) }
    async fn copy_range(&self, _: HandleId, _: u64, _: HandleId, _: u64, length: u64) -> Result<u64, FsError> { Ok(length) }
}

#[derive(Clone, Default)]
struct Dropped(Arc<AtomicU64>, Arc<Mutex<Vec<String>>>);

impl Kernel for Dropped {
    fn drop_attributes(&self, _inode: InodeId) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn drop_pages(&self, _inode: InodeId, offset: u64) {
        self.1.lock().unwrap().push(format!("drop from {offset}"));
    }

    fn store(&self, _inode: InodeId, offset: u64, bytes: &[u8]) {
        self.1.lock().unwrap().push(format!("size {}", offset + bytes.len() as u64));
    }

    fn drop_name(&self, _parent: InodeId, _name: &[u8]) {}

    fn forget_name(&self, parent: InodeId, name: &[u8]) {
        self.1.lock().unwrap().push(format!("{} in {}", String::from_utf8_lossy(name), parent.0));
    }

    fn give_back(&self, inodes: &[InodeId]) {
        self.1.lock().unwrap().extend(inodes.iter().map(|inode| inode.0.to_string()));
    }
}

fn setup() -> (Fs<Double>, Dropped) {
    let (fs, dropped) = (Fs::new(Double::default(), InodeId::ROOT, true, None, false), Dropped::default());
    fs.kept.set_kernel(Arc::new(dropped.clone()));
    (fs, dropped)
}

impl<V: Volume> Fs<V> {
    pub(crate) async fn write(&self, to: WriteTo, data: &[u8]) -> Result<u32, FsError> {
        self.write_until(to, data, std::future::pending()).await
    }
}

const ROOT: Caller = Caller { uid: 0, gid: 0, is_squashed: false, lacks_fsetid: false };
const USER: Caller = Caller { uid: 1000, gid: 1000, is_squashed: false, lacks_fsetid: false };

fn new(name: &str, caller: Caller) -> NewName {
    NewName { caller, parent: InodeId::ROOT, name: name.into(), mode: 0o100_666, umask: 0o022 }
}

fn errno<T>(result: Result<T, FsError>) -> Errno {
    result.map(|_| ()).unwrap_err().errno
}

#[tokio::test]
async fn lookups_are_counted_until_forgotten() {
    let (fs, _) = setup();
    let made = fs.mknod(new("x", ROOT), 0).await.unwrap().attr.unwrap();
    assert_eq!(made.mode, 0o644, "the type bits do not travel, the umask does");
    fs.lookup(InodeId::ROOT, b"x").await.unwrap();
    fs.link(made.inode, InodeId::ROOT, b"y").await.unwrap();
    assert_eq!(fs.inodes.lookups(made.inode), 3);
    fs.forget(made.inode, 3);
    assert_eq!(fs.inodes.lookups(made.inode), 0);
    assert_eq!(errno(fs.lookup(InodeId::ROOT, b"absent").await), Errno::ENOENT);
    assert_eq!(errno(fs.lookup(InodeId::ROOT, &[b'n'; 256]).await), Errno::ENAMETOOLONG);
    assert_eq!(fs.lookup(InodeId(9), b"..").await.unwrap().attr.unwrap().inode, InodeId(8));
}

#[tokio::test]
async fn of_more_inodes_than_there_is_memory_for_the_kernel_is_asked_to_forget_one_after_the_other() {
    let (fs, kernel) = setup();
    for name in ["a", "b", "c", "d"] {
        fs.mknod(new(name, ROOT), 0).await.unwrap();
    }
    let metrics = fs.getxattr(InodeId::ROOT, b"pando.metrics", 999).await.unwrap();
    assert!(matches!(metrics, Sized::Data(text) if text.ends_with(b"pando_read_ahead_bytes 0\npando_inodes 5\n")));
    // It may need some of them.
    let asked = |rounds: usize| {
        (0..rounds).for_each(|_| fs.give_back_idle());
        std::mem::take(&mut *kernel.1.lock().unwrap())
    };
    assert_eq!(asked(1).len(), 3, "all but two");
    let all: BTreeSet<String> = asked(4).into_iter().collect();
    assert_eq!(all.len(), 4, "never the root");
    for inode in all.iter().take(3) {
        fs.forget(InodeId(inode.parse().unwrap()), 1);
    }
    assert!(asked(5).is_empty());
}

#[tokio::test]
async fn listing_with_attributes_counts_what_the_kernel_took() {
    let (fs, _) = setup();
    for name in ["a", "b", "c"] {
        fs.volume.add_file(name);
    }
    let handle = fs.opendir(InodeId::ROOT);
    let mut taken = Vec::new();
    fs.readdir(handle, 0, true, |e, _| {
        if taken.len() == 4 {
            return true;
        }
        taken.push(e.inode);
        false
    })
    .await
    .unwrap();
    assert_eq!(taken.len(), 4);
    assert_eq!([2, 3].map(|at| fs.inodes.lookups(taken[at])), [1, 1]);
    assert_eq!(fs.inodes.lookups(InodeId(103)), 0, "what did not fit was not looked up");
    fs.readdir(handle, 0, false, |_, _| false).await.unwrap();
    assert_eq!(fs.inodes.lookups(InodeId(101)), 1, "a listing without attributes counts nothing");
    fs.releasedir(handle);
    assert_eq!(errno(fs.readdir(handle, 0, false, |_, _| false).await), Errno::EBADF);
}

#[tokio::test]
async fn losing_the_race_to_create_opens_what_the_other_made() {
    let (fs, _) = setup();
    let rival = || Attr { uid: 1000, ..file_attr(50) };
    fs.volume.state().rival = Some(rival());
    let (entry, _) = fs.create(new("x", USER), libc::O_CREAT | libc::O_WRONLY).await.unwrap();
    assert_eq!(entry.attr.unwrap().inode, InodeId(50));
    assert_eq!(fs.inodes.lookups(InodeId(50)), 1);
    let exclusive = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;
    assert_eq!(errno(fs.create(new("x", USER), exclusive).await), Errno::EEXIST);
    // What this caller may perhaps not open, or what is no file, goes back to the kernel's path walk.
    for rival in [file_attr(51), Attr { kind: FileKind::Fifo, ..rival() }, Attr { mode: 0o444, ..rival() }] {
        fs.volume.remove_file("x");
        fs.volume.state().rival = Some(rival);
        assert_eq!(errno(fs.create(new("x", USER), libc::O_CREAT | libc::O_WRONLY).await), Errno::ESTALE);
    }
}

#[tokio::test]
async fn how_a_file_is_opened_decides_how_it_is_cached() {
    let (fs, _) = setup();
    fs.volume.add_file("x");
    let inode = InodeId(101);
    let caching = |flags| fs.open(ROOT, inode, flags);
    assert_eq!(caching(libc::O_RDONLY).await.unwrap().caching, Caching::Fresh);
    fs.volume.state().keep_cache = true;
    let second = caching(libc::O_RDONLY).await.unwrap();
    assert_eq!(second.caching, Caching::Fresh, "the first open may not have dropped the old pages yet");
    fs.release(second.handle).await;
    assert_eq!(caching(libc::O_RDONLY).await.unwrap().caching, Caching::Keep);
    assert_eq!(caching(libc::O_RDONLY | libc::O_DIRECT).await.unwrap().caching, Caching::DirectReader);
    assert_eq!(caching(libc::O_RDWR).await.unwrap().caching, Caching::DirectWriter);
    fs.volume.calls();
    assert_eq!(caching(libc::O_RDONLY | libc::O_TRUNC).await.unwrap().caching, Caching::DirectWriter);
    assert_eq!(fs.volume.calls(), ["open read true write true truncate true append false"]);
}

#[tokio::test]
async fn an_open_drops_attributes_that_have_changed_elsewhere() {
    let (fs, dropped) = setup();
    fs.volume.add_file("x");
    let attr = fs.lookup(InodeId::ROOT, b"x").await.unwrap().attr.unwrap();
    fs.open(ROOT, attr.inode, libc::O_RDONLY).await.unwrap();
    assert_eq!(dropped.0.load(Ordering::Relaxed), 0, "the kernel knows them");
    fs.volume.set_size("x", 7);
    fs.open(ROOT, attr.inode, libc::O_RDONLY).await.unwrap();
    assert_eq!(dropped.0.load(Ordering::Relaxed), 1);
    fs.getattr(attr.inode).await.unwrap();
    fs.open(ROOT, attr.inode, libc::O_RDONLY).await.unwrap();
    assert_eq!(dropped.0.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_page_of_a_mapping_never_appends() {
    let (fs, _) = setup();
    fs.volume.add_file("x");
    let handle = fs.open(ROOT, InodeId(101), libc::O_RDWR | libc::O_APPEND).await.unwrap().handle;
    let own =
        WriteTo { caller: ROOT, inode: InodeId(101), handle, offset: 5, kill_privileges: false, from_page: false };
    assert_eq!(fs.try_write(own, b"abc").unwrap().unwrap(), 3);
    let page = WriteTo { from_page: true, ..own };
    assert!(fs.try_write(page, b"abc").is_none());
    fs.volume.calls();
    assert_eq!(fs.write(page, b"abc").await.unwrap(), 3);
    let calls = fs.volume.calls();
    assert_eq!(calls[0], "open read true write true truncate false append false");
    assert!(!calls[1].starts_with(&format!("write {handle} ")), "{calls:?}");
    assert!(calls[2].starts_with("release"));
    fs.release(handle).await;
    assert!(fs.appending.is_empty());
}

#[tokio::test]
async fn a_write_that_would_wait_is_left_to_wait() {
    let (fs, _) = setup();
    fs.volume.state().would_wait = true;
    let to = WriteTo { caller: USER, inode: InodeId(5), handle: 1, offset: 0, kill_privileges: true, from_page: false };
    assert!(fs.try_write(to, b"abc").is_none());
    fs.write(to, b"abc").await.unwrap();
    assert_eq!(fs.volume.calls(), ["write 1 at 0 kill true"]);
}

#[tokio::test]
async fn truncation_by_a_user_clears_suid_and_by_root_does_not() {
    let (fs, _) = setup();
    fs.volume.add_file("x");
    let to = SetAttr { size: Some(0), ..SetAttr::default() };
    fs.setattr(USER, InodeId(101), to).await.unwrap();
    fs.setattr(ROOT, InodeId(101), to).await.unwrap();
    let mode = SetAttr { mode: Some(0o100_755), ..SetAttr::default() };
    fs.setattr(USER, InodeId(101), mode).await.unwrap();
    let expected = [
        "mode None size Some(0) kill true",
        "mode None size Some(0) kill false",
        "mode Some(493) size None kill false",
    ];
    assert_eq!(fs.volume.calls(), expected.map(|e| format!("setattr {e}")));
}

#[tokio::test]
async fn rename_flags_that_do_not_exist_are_refused() {
    let (fs, _) = setup();
    let rename = |flags| fs.rename((InodeId::ROOT, b"a"), (InodeId::ROOT, b"b"), flags);
    rename(0).await.unwrap();
    rename(libc::RENAME_NOREPLACE).await.unwrap();
    rename(libc::RENAME_EXCHANGE).await.unwrap();
    for flags in [libc::RENAME_WHITEOUT, libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE] {
        assert_eq!(errno(rename(flags).await), Errno::EINVAL);
    }
    assert_eq!(fs.volume.calls(), ["rename a b Replace", "rename a b NoReplace", "rename a b Exchange"]);
}

#[tokio::test]
async fn xattr_sizes_are_as_the_system_calls_want_them() {
    let (fs, _) = setup();
    let inode = InodeId::ROOT;
    fs.setxattr(inode, b"user.a", b"value".to_vec(), libc::XATTR_CREATE).await.unwrap();
    fs.setxattr(inode, b"trusted.b", Vec::new(), 0).await.unwrap();
    assert_eq!(fs.getxattr(inode, b"user.a", 0).await.unwrap(), Sized::Size(5));
    assert_eq!(fs.getxattr(inode, b"user.a", 5).await.unwrap(), Sized::Data(b"value".to_vec()));
    assert_eq!(errno(fs.getxattr(inode, b"user.a", 4).await), Errno::ERANGE);
    assert_eq!(fs.listxattr(USER, inode, 100).await.unwrap(), Sized::Data(b"user.a\0".to_vec()));
    assert_eq!(fs.listxattr(ROOT, inode, 0).await.unwrap(), Sized::Size(17));
    assert_eq!(errno(fs.setxattr(inode, b"user.a", Vec::new(), 3).await), Errno::EINVAL);
    assert_eq!(errno(fs.setxattr(inode, b"system.other", Vec::new(), 0).await), Errno::EOPNOTSUPP);
    assert_eq!(errno(fs.getxattr(inode, b"user.", 0).await), Errno::EOPNOTSUPP);
    fs.removexattr(inode, b"system.posix_acl_access").await.unwrap();
    assert_eq!(errno(fs.removexattr(inode, b"user.absent").await), Errno::ENODATA);
}

#[tokio::test]
async fn what_the_kernel_keeps_asking_for_is_asked_of_the_server_once() {
    let (fs, _) = setup();
    let (inode, name) = (InodeId::ROOT, &b"security.capability"[..]);
    let asked = async || {
        for _ in 0..10 {
            assert_eq!(errno(fs.getxattr(inode, name, 0).await), Errno::ENODATA);
        }
        fs.volume.calls().len()
    };
    assert_eq!(asked().await, 10, "another mount may set it");
    fs.volume.state().leased = true;
    assert!(asked().await <= 1);
    fs.setxattr(inode, name, b"cap".to_vec(), 0).await.unwrap();
    assert_eq!(fs.getxattr(inode, name, 0).await.unwrap(), Sized::Size(3));
}

#[tokio::test]
async fn dot_dot_of_a_listing_is_the_parent_it_was_found_in() {
    let (fs, _) = setup();
    let listed = async |inode| {
        let handle = fs.opendir(inode);
        let mut numbers = Vec::new();
        fs.readdir(handle, 0, false, |e, _| {
            numbers.push(e.inode);
            false
        })
        .await
        .unwrap();
        numbers[1]
    };
    assert_eq!(listed(InodeId::ROOT).await, InodeId::ROOT);
    assert!(fs.volume.calls().is_empty());
    assert_eq!(listed(InodeId(9)).await, InodeId(8));
    assert_eq!(fs.volume.calls(), ["parent"]);
    let directory = Attr { kind: FileKind::Directory, ..file_attr(9) };
    fs.inodes.looked_up(&directory, Some((InodeId(44), &FileName::new(b"x").unwrap())), Moment::FIRST);
    assert_eq!(listed(InodeId(9)).await, InodeId(44));
    assert!(fs.volume.calls().is_empty());
}

#[tokio::test]
async fn a_directory_found_in_another_place_is_forgotten_in_the_old_one_first() {
    let (fs, dropped) = setup();
    let forgotten = || std::mem::take(&mut *dropped.1.lock().unwrap());
    let found_in = async |parent| assert!(fs.lookup(InodeId(parent), b"d").await.is_ok());
    fs.mkdir(new("d", ROOT)).await.unwrap();
    found_in(1).await;
    assert!(forgotten().is_empty());
    found_in(8).await;
    assert_eq!(forgotten(), ["d in 1"]);
    fs.rename((InodeId(8), b"d"), (InodeId(9), b"e"), 0).await.unwrap();
    found_in(9).await;
    assert!(forgotten().is_empty(), "the kernel has moved it by itself");
}

#[tokio::test]
async fn a_copy_is_bounded_and_seeks_are_checked() {
    let (fs, _) = setup();
    assert_eq!(u64::from(fs.copy(ROOT, (1, 0), (InodeId(5), 2, 0), 1 << 40).await.unwrap()), COPY_BYTES_MAX);
    assert_eq!(fs.lseek(1, 10, libc::SEEK_DATA).await.unwrap(), 10);
    assert_eq!(fs.lseek(1, 10, libc::SEEK_HOLE).await.unwrap(), 11);
    assert_eq!(errno(fs.lseek(1, -1, libc::SEEK_HOLE).await), Errno::ENXIO);
    assert_eq!(errno(fs.lseek(1, 0, libc::SEEK_SET).await), Errno::EINVAL);
}

#[tokio::test]
async fn the_kernel_keeps_what_a_lease_covers_and_no_commit_will_change() {
    let (fs, _) = setup();
    fs.volume.add_file("x");
    let ttls = async |name: &[u8]| fs.lookup(InodeId::ROOT, name).await.map(|entry| (entry.name_ttl, entry.attr_ttl));
    assert_eq!(ttls(b"x").await.unwrap(), (Duration::ZERO, Duration::ZERO));
    assert_eq!(errno(ttls(b"absent").await), Errno::ENOENT);
    fs.volume.state().leased = true;
    assert_eq!(ttls(b"x").await.unwrap(), (KEEP, KEEP));
    assert_eq!(ttls(b"absent").await.unwrap(), (KEEP, Duration::ZERO), "absence is kept, too");
    // Scenario G07: ctime moved between a stat right after close and a later one.
    fs.volume.state().ahead = Some(InodeId(101));
    assert_eq!(ttls(b"x").await.unwrap(), (KEEP, Duration::ZERO));
    for other in [Attr { nlink: 2, ..file_attr(50) }, Attr { inode: APART, ..file_attr(51) }] {
        fs.volume.state().names.insert(b"y".to_vec(), other);
        assert_eq!(ttls(b"y").await.unwrap(), (KEEP, Duration::ZERO), "it may be changed without the directory");
    }
}

#[tokio::test]
async fn a_kernel_that_cannot_drop_an_absence_does_not_get_it_to_keep() {
    let (mut fs, _) = setup();
    fs.volume.state().leased = true;
    assert!(fs.lookup(InodeId::ROOT, b"absent").await.is_ok());
    fs.drops_absent = false;
    assert_eq!(errno(fs.lookup(InodeId::ROOT, b"absent").await), Errno::ENOENT);
}

#[tokio::test]
async fn an_answer_from_before_a_change_is_not_kept_after_it() {
    let (fs, dropped) = setup();
    fs.volume.state().leased = true;
    let dropped = || dropped.0.swap(0, Ordering::Relaxed);
    let since = fs.volume.moment();
    assert_eq!(fs.attr_ttl(InodeId::ROOT, since), KEEP);
    fs.mkdir(new("a", ROOT)).await.unwrap();
    assert_eq!(dropped(), 1, "the answer may still be on its way to a program");
    assert_eq!(fs.attr_ttl(InodeId::ROOT, since), Duration::ZERO, "a question from before");
    fs.mkdir(new("b", ROOT)).await.unwrap();
    assert_eq!(dropped(), 0, "nothing was kept");
    assert_eq!(fs.getattr(InodeId::ROOT).await.unwrap().1, KEEP);
    fs.rmdir(InodeId::ROOT, b"b").await.unwrap();
    assert_eq!(dropped(), 1);
    let look_and_make = async |name: &str| {
        fs.getattr(InodeId::ROOT).await.unwrap();
        fs.mkdir(new(name, ROOT)).await.unwrap();
    };
    ASKING.scope(Thread(5), look_and_make("c")).await;
    assert_eq!(dropped(), 0, "who has gone on has taken every answer");
    ASKING.scope(Thread(5), fs.getattr(InodeId::ROOT)).await.unwrap();
    ASKING.scope(Thread(6), look_and_make("d")).await;
    assert_eq!(dropped(), 1);
}

#[tokio::test]
async fn a_removed_directory_that_is_still_open_has_no_links() {
    let double = Double::default();
    double.add_file("d");
    double.state().names.values_mut().for_each(|attr| attr.kind = FileKind::Directory);
    let fs = Fs::new(double, InodeId::ROOT, true, None, false);
    let inode = fs.lookup(InodeId::ROOT, b"d").await.unwrap().attr.unwrap().inode;
    fs.rmdir(InodeId::ROOT, b"d").await.unwrap();
    assert_eq!(fs.getattr(inode).await.unwrap().0.nlink, 0);
    fs.forget(inode, 1);
    assert_eq!(fs.getattr(inode).await.unwrap_err().errno, Errno::ENOENT);
}

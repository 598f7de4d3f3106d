//! Whole files on a local disk: what was read from the store once is read from there again, by the kernel itself if it can.
//!
//! Layout: `DIR/CLUSTER/INODE-VERSION-SIZE`, all in hex, and `part-N` while the bytes of a file come in, each with its checksums
//! (`pages.rs`). Not here: which reads come this way (`file/local.rs`). Invariants: a copy is never changed; copies and parts take no more
//! than they may; a failing disk costs time, never a read; only the owner can enter the folder, since it holds bytes of files of every mode.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pando_types::limits::SEGMENT_BYTES_MAX;
use pando_types::{InodeId, SegmentId};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::cache::pages::Pages;
use crate::file::ranges::RangeSet;

/// Smaller files have no copies of their own, which would cost as much as they save: the segments that they share are kept.
pub(crate) const COPY_BYTES_MIN: u64 = 64 << 10;
/// Writes to the disk under way; a reader of further bytes waits.
const WRITES_MAX: usize = 64;
/// The kernel checks nothing. A copy that it is to read is checked again in the background when the last check is older than this.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Where copies are kept, and how many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalCache {
    /// A folder on a local disk, for this mount alone.
    pub folder: PathBuf,
    /// Most bytes there.
    pub bytes_max: u64,
}

/// See the module.
pub(crate) struct Cache {
    folder: PathBuf,
    bytes_max: u64,
    state: Mutex<State>,
    writes: Arc<Semaphore>,
    /// Locked as long as this lives.
    lock: Mutex<File>,
    /// The last part could not be begun, and that was said.
    has_failed: AtomicBool,
}

#[derive(Default)]
struct State {
    entries: HashMap<Owner, Entry>,
    /// Use number to owner, oldest first.
    order: BTreeMap<u64, Owner>,
    uses: u64,
    /// Of all entries.
    bytes: u64,
    parts: u64,
}

struct Entry {
    what: Identity,
    used: u64,
    /// On the disk.
    bytes: u64,
    held: Held,
}

/// What there is of a file.
enum Held {
    Copy { checked: Checked, open: Weak<LocalCopy> },
    Part { path: PathBuf, present: Arc<Mutex<RangeSet>>, open: Weak<Part> },
}

/// Whether all bytes of a copy were seen to be right.
#[derive(Clone, Copy)]
enum Checked {
    Never,
    /// Not yet, but somebody is at it.
    Soon,
    At(Instant),
}

/// Which bytes a copy has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    owner: Owner,
    version: u64,
    size: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Owner {
    File(InodeId),
    /// Small files share it. What is read of it is kept as a part, which never becomes whole.
    Segment(SegmentId),
}

/// The whole content that a file has at one version.
pub struct LocalCopy(Pages);

/// A copy that is not whole yet. It outlives the close of its file, not the mount.
pub(crate) struct Part {
    what: Identity,
    pages: Pages,
    path: PathBuf,
    present: Arc<Mutex<RangeSet>>,
}

impl Cache {
    /// Opens the cache of a cluster, with what an earlier process has left in it. Reads a folder.
    pub(crate) fn open(config: &LocalCache, cluster: &str) -> io::Result<Arc<Cache>> {
        let folder = config.folder.join(cluster);
        let lock = claim(&folder)?;
        let mut state = State::default();
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            match parse(&name) {
                Some(what) if entry.metadata()?.len() == what.size => {
                    let held = Held::Copy { checked: Checked::Never, open: Weak::new() };
                    state.insert(what, what.disk_bytes(), held);
                }
                None if name == "lock" || name.ends_with(".crc") && entry.path().with_extension("").exists() => {}
                _ => Pages::remove(&entry.path()),
            }
        }
        let (writes, gone) = (Arc::new(Semaphore::new(WRITES_MAX)), state.make_room(0, config.bytes_max));
        let (bytes_max, state, lock) = (config.bytes_max, Mutex::new(state), Mutex::new(lock));
        let cache = Cache { folder, bytes_max, state, writes, lock, has_failed: AtomicBool::new(false) };
        cache.delete(gone);
        Ok(Arc::new(cache))
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The copy of a file, if there is a whole one. What there is of an older version is dropped.
    pub(crate) fn find(&self, what: Identity) -> Option<Arc<LocalCopy>> {
        let mut state = self.lock();
        state.touch(what.owner);
        let entry = state.entries.get_mut(&what.owner)?;
        if entry.what == what {
            let Held::Copy { open, .. } = &mut entry.held else { return None };
            if let Some(copy) = open.upgrade() {
                return Some(copy);
            }
            match Pages::open(&self.path(what), what.size) {
                Ok(pages) => {
                    let copy = Arc::new(LocalCopy(pages));
                    *open = Arc::downgrade(&copy);
                    return Some(copy);
                }
                Err(error) if is_shortage(&error) => return None,
                // Removed or damaged: the next read begins another copy.
                Err(_) => {}
            }
        }
        let gone = state.remove(what.owner);
        drop(state);
        self.delete(gone);
        None
    }

    /// The same, for the kernel, once all of it was checked. Starts that check if it is due.
    pub(crate) fn find_checked(self: &Arc<Self>, what: Identity) -> Option<Arc<LocalCopy>> {
        let copy = self.find(what)?;
        let checked = {
            let mut state = self.lock();
            let checked = state.checked(what)?;
            let now = Instant::now();
            let next = match *checked {
                Checked::Never => Checked::Soon,
                Checked::At(at) if now - at > CHECK_INTERVAL => Checked::At(now),
                fresh => return matches!(fresh, Checked::At(_)).then_some(copy),
            };
            *checked = next;
            next
        };
        let (cache, checking) = (self.clone(), copy.clone());
        spawn_blocking(move || match checking.0.check() {
            Ok(()) => {
                if let Some(checked) = cache.lock().checked(what) {
                    *checked = Checked::At(Instant::now());
                }
            }
            Err(error) => cache.forget(what, &error),
        });
        matches!(checked, Checked::At(_)).then_some(copy)
    }

    /// Drops what cannot be read, or not as it was written.
    pub(crate) fn forget(&self, what: Identity, why: &io::Error) {
        let mut state = self.lock();
        if state.entries.get(&what.owner).is_some_and(|entry| entry.what == what) {
            let gone = state.remove(what.owner);
            drop(state);
            self.delete(gone);
            tracing::warn!(folder = %self.folder.display(), owner = ?what.owner, %why, "a damaged copy of a file was dropped from the local cache");
        }
    }

    /// What there is of a copy that is not whole; nothing at first. None if there could never be a whole one.
    pub(crate) fn begin(&self, what: Identity) -> Option<Arc<Part>> {
        if what.size < COPY_BYTES_MIN || what.disk_bytes() > self.bytes_max {
            return None;
        }
        let mut state = self.lock();
        state.touch(what.owner);
        match state.entries.get_mut(&what.owner).filter(|entry| entry.what == what).map(|entry| &mut entry.held) {
            Some(Held::Copy { .. }) => return None,
            Some(Held::Part { path, present, open }) => {
                if let Some(part) = open.upgrade() {
                    return Some(part);
                }
                match Pages::edit(path, what.size) {
                    Ok(pages) => {
                        let part = Arc::new(Part { what, pages, path: path.clone(), present: present.clone() });
                        *open = Arc::downgrade(&part);
                        return Some(part);
                    }
                    Err(error) if is_shortage(&error) => return None,
                    Err(_) => {}
                }
            }
            None => {}
        }
        let mut gone: Vec<_> = state.remove(what.owner).into_iter().collect();
        gone.extend(state.make_room(COPY_BYTES_MIN, self.bytes_max));
        let part = self.begin_anew(&mut state, what);
        drop(state);
        self.delete(gone);
        part
    }

    fn begin_anew(&self, state: &mut State, what: Identity) -> Option<Arc<Part>> {
        // As many as a whole one has at least, however few there are: so the number of parts is bounded too.
        if state.bytes + COPY_BYTES_MIN > self.bytes_max {
            return None;
        }
        state.parts += 1;
        let path = self.folder.join(format!("part-{}", state.parts));
        let create = || Pages::create(&path, what.size);
        // Somebody may have tidied up.
        let again = |error| {
            if self.folder.join("lock").exists() {
                return Err(error);
            }
            *self.lock.lock().unwrap_or_else(PoisonError::into_inner) = claim(&self.folder)?;
            create()
        };
        let created = create().or_else(again);
        let had_failed = self.has_failed.swap(created.is_err(), Ordering::Relaxed);
        let pages = match created {
            Ok(pages) => pages,
            Err(error) => {
                Pages::remove(&path);
                if !had_failed {
                    tracing::warn!(folder = %self.folder.display(), %error, "nothing more is kept in the local cache");
                }
                return None;
            }
        };
        let part = Arc::new(Part { what, pages, path: path.clone(), present: Arc::default() });
        let held = Held::Part { path, present: part.present.clone(), open: Arc::downgrade(&part) };
        state.insert(what, COPY_BYTES_MIN, held);
        Some(part)
    }

    /// Keeps whole pages, soon: waits only while the disk is far behind. When all are there, the copy can be found. `memory` is what
    /// accounts for the bytes until then.
    pub(crate) async fn add(self: &Arc<Self>, part: Arc<Part>, offset: u64, bytes: Bytes, memory: impl Send + 'static) {
        let Ok(permit) = self.writes.clone().acquire_owned().await else { return };
        let cache = self.clone();
        spawn_blocking(move || {
            let _held = (permit, memory);
            let (end, room) = (offset + bytes.len() as u64, Pages::disk_bytes(bytes.len() as u64));
            if part.present().contains(offset, end) || !cache.resize(&part, room, 0) {
                return;
            }
            if part.pages.write(offset, &bytes).is_err() {
                cache.resize(&part, 0, room);
                return;
            }
            let (known, is_whole) = {
                let mut present = part.present();
                let before = present.bytes();
                present.insert(offset, end);
                let new = present.bytes() - before;
                (bytes.len() as u64 - new, present.contains(0, part.what.size))
            };
            match is_whole {
                true => cache.finish(&part),
                false => drop(cache.resize(&part, 0, known)),
            }
        });
    }

    /// Counts more or fewer bytes for a part; false if it was dropped, or there is no room.
    fn resize(&self, part: &Arc<Part>, more: u64, less: u64) -> bool {
        let mut state = self.lock();
        let gone = state.make_room(more, self.bytes_max);
        let has_room = state.bytes + more <= self.bytes_max;
        let resized = has_room
            && state.part(part).is_some_and(|entry| {
                entry.bytes = (entry.bytes + more).saturating_sub(less);
                true
            });
        if resized {
            state.bytes = (state.bytes + more).saturating_sub(less);
        }
        drop(state);
        self.delete(gone);
        resized
    }

    fn finish(&self, part: &Arc<Part>) {
        let mut state = self.lock();
        let Some(entry) = state.part(part) else { return };
        if Pages::rename(&part.path, &self.path(part.what)).is_ok() {
            let before = std::mem::replace(&mut entry.bytes, part.what.disk_bytes());
            entry.held = Held::Copy { checked: Checked::At(Instant::now()), open: Weak::new() };
            state.bytes = state.bytes - before + part.what.disk_bytes();
        }
    }

    fn delete(&self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            match entry.held {
                Held::Copy { .. } => Pages::remove(&self.path(entry.what)),
                Held::Part { path, .. } => Pages::remove(&path),
            }
        }
    }

    fn path(&self, what: Identity) -> PathBuf {
        let owner = match what.owner {
            Owner::File(inode) => format!("{:x}", inode.0),
            Owner::Segment(segment) => format!("segment {segment}"),
        };
        self.folder.join(format!("{owner}-{:x}-{:x}", what.version, what.size))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether an open failed for lack of descriptors or memory, which says nothing about the file.
fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE | nix::libc::ENOMEM))
}

impl Drop for Cache {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut self.lock().entries);
        self.delete(entries.into_values().filter(|entry| matches!(entry.held, Held::Part { .. })));
    }
}

impl State {
    fn insert(&mut self, what: Identity, bytes: u64, held: Held) {
        self.uses += 1;
        self.bytes += bytes;
        self.order.insert(self.uses, what.owner);
        self.entries.insert(what.owner, Entry { what, used: self.uses, bytes, held });
    }

    fn touch(&mut self, owner: Owner) {
        let Some(entry) = self.entries.get_mut(&owner) else { return };
        self.uses += 1;
        self.order.remove(&entry.used);
        entry.used = self.uses;
        self.order.insert(self.uses, owner);
    }

    fn remove(&mut self, owner: Owner) -> Option<Entry> {
        let entry = self.entries.remove(&owner)?;
        self.order.remove(&entry.used);
        self.bytes -= entry.bytes;
        Some(entry)
    }

    /// Takes out what was used longest ago and is not in use, until so many more bytes fit.
    fn make_room(&mut self, more: u64, bytes_max: u64) -> Vec<Entry> {
        let mut gone = Vec::new();
        while self.bytes + more > bytes_max {
            let is_idle = |owner: &&Owner| self.entries.get(owner).is_some_and(Entry::is_idle);
            let Some(oldest) = self.order.values().find(is_idle).copied() else { break };
            gone.extend(self.remove(oldest));
        }
        gone
    }

    fn checked(&mut self, what: Identity) -> Option<&mut Checked> {
        match self.entries.get_mut(&what.owner)? {
            Entry { what: known, held: Held::Copy { checked, .. }, .. } if *known == what => Some(checked),
            _ => None,
        }
    }

    /// The entry of a part, if it has not been dropped.
    fn part(&mut self, part: &Arc<Part>) -> Option<&mut Entry> {
        let is_it = |entry: &&mut Entry| matches!(&entry.held, Held::Part { path, .. } if *path == part.path);
        self.entries.get_mut(&part.what.owner).filter(is_it)
    }
}

impl Entry {
    fn is_idle(&self) -> bool {
        match &self.held {
            Held::Copy { open, .. } => open.strong_count() == 0,
            Held::Part { open, .. } => open.strong_count() == 0,
        }
    }
}

impl Identity {
    /// What a file of `size` bytes has at a version.
    pub(crate) fn of_file(inode: InodeId, version: u64, size: u64) -> Identity {
        Identity { owner: Owner::File(inode), version, size }
    }

    /// What a segment has; it never changes.
    pub(crate) fn of_segment(segment: SegmentId) -> Identity {
        Identity { owner: Owner::Segment(segment), version: 0, size: SEGMENT_BYTES_MAX as u64 + 1 }
    }

    /// Its size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    fn disk_bytes(&self) -> u64 {
        Pages::disk_bytes(self.size)
    }
}

impl LocalCopy {
    /// The file on the local disk, for reading.
    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Whole pages.
    pub(crate) async fn read(self: Arc<Self>, from: u64, to: u64) -> io::Result<Bytes> {
        spawn_blocking(move || self.0.read(from, to)).await?
    }
}

impl Part {
    /// Whose bytes it gets.
    pub(crate) fn what(&self) -> Identity {
        self.what
    }

    /// Whole pages, if all of them are there. The last one may end at the end of what there is.
    pub(crate) async fn read(self: Arc<Self>, from: u64, least: u64) -> Option<io::Result<Bytes>> {
        let least = self.what.size.min(least);
        let end = self.present().end_of(from).filter(|end| *end >= least)?;
        let to = end.min(Pages::around(from, least - from).1);
        Some(spawn_blocking(move || self.pages.read(from, to)).await.unwrap_or_else(|e| Err(e.into())))
    }

    fn present(&self) -> MutexGuard<'_, RangeSet> {
        self.present.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes the folder, for its owner alone, and locks it.
fn claim(folder: &Path) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    crate::folder_lock::acquire(folder)
}

fn parse(name: &str) -> Option<Identity> {
    let fields: Vec<u64> = name.split('-').map(|field| u64::from_str_radix(field, 16).ok()).collect::<Option<_>>()?;
    let &[inode, version, size] = fields.as_slice() else { return None };
    Some(Identity::of_file(InodeId(inode), version, size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    const SIZE: u64 = 100_000;

    fn what(inode: u64, version: u64) -> Identity {
        Identity::of_file(InodeId(inode), version, SIZE)
    }

    fn open(folder: &Path, copies: u64) -> Arc<Cache> {
        Cache::open(&LocalCache { folder: folder.into(), bytes_max: copies * Pages::disk_bytes(SIZE) }, "cluster")
            .unwrap()
    }

    async fn until<T>(mut look: impl FnMut() -> Option<T>) -> T {
        for _ in 0..1000 {
            if let Some(found) = look() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("it does not come");
    }

    async fn found(cache: &Arc<Cache>, what: Identity) -> Arc<LocalCopy> {
        until(|| cache.find(what)).await
    }

    async fn fill(cache: &Arc<Cache>, what: Identity) {
        let part = cache.begin(what).unwrap();
        let Owner::File(inode) = what.owner else { panic!("only files become whole") };
        let bytes = Bytes::from(vec![inode.0 as u8; SIZE as usize]);
        cache.add(part.clone(), 49_152, bytes.slice(49_152..), ()).await;
        cache.add(part, 0, bytes.slice(..61_440), ()).await;
        drop(found(cache, what).await);
    }

    #[tokio::test]
    async fn a_file_is_found_when_all_of_it_was_read_and_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        let part = cache.begin(what(1, 1)).unwrap();
        cache.add(part, 4096, Bytes::from(vec![1; 8192]), ()).await;
        until(|| (cache.lock().bytes > 0).then_some(())).await;
        until(|| cache.lock().entries[&what(1, 1).owner].is_idle().then_some(())).await;
        let part = cache.begin(what(1, 1)).unwrap();
        assert_eq!(part.clone().read(8192, 12_288).await.unwrap().unwrap(), vec![1; 4096], "it outlives a close");
        assert!(part.read(0, 8192).await.is_none() && cache.find(what(1, 1)).is_none());
        assert_eq!(cache.lock().bytes, COPY_BYTES_MIN + Pages::disk_bytes(8192), "what is not there takes no room");
        fill(&cache, what(2, 7)).await;
        assert_eq!(cache.folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        let refused = Cache::open(&LocalCache { folder: folder.path().into(), bytes_max: SIZE }, "cluster");
        assert!(refused.err().unwrap().to_string().contains("another mount"));
        drop(cache);
        let cache = open(folder.path(), 3);
        let copy = cache.find(what(2, 7)).unwrap();
        assert_eq!(copy.read(98_304, 102_400).await.unwrap(), vec![2; 1696]);
        assert!(cache.find_checked(what(2, 7)).is_none(), "it is checked before the kernel reads it");
        until(|| cache.find_checked(what(2, 7))).await;
        assert!(cache.find(what(2, 8)).is_none() && cache.find(what(2, 7)).is_none(), "an old version is dropped");
        assert_eq!((cache.lock().bytes, fs::read_dir(&cache.folder).unwrap().count()), (0, 1));
        fs::remove_dir_all(folder.path().join("cluster")).unwrap();
        fill(&cache, what(3, 1)).await;
        assert_eq!(cache.folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[tokio::test]
    async fn no_damaged_page_is_returned_and_the_kernel_gets_no_damaged_copy() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            fill(&cache, what(inode, 1)).await;
        }
        let (path, copy) = (cache.path(what(1, 1)), cache.find(what(1, 1)).unwrap());
        File::options().write(true).open(&path).unwrap().write_all_at(b"x", 70_000).unwrap();
        assert_eq!(copy.clone().read(0, 69_632).await.unwrap(), vec![1; 69_632]);
        assert_eq!(copy.read(69_632, 73_728).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        File::options().write(true).open(cache.path(what(2, 1)).with_extension("crc")).unwrap().set_len(8).unwrap();
        drop(cache);
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            until(|| {
                assert!(cache.find_checked(what(inode, 1)).is_none());
                (!cache.lock().entries.contains_key(&what(inode, 1).owner)).then_some(())
            })
            .await;
        }
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn the_copies_used_longest_ago_make_room_unless_they_are_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            fill(&cache, what(inode, 1)).await;
        }
        let used = found(&cache, what(1, 1)).await;
        drop(found(&cache, what(2, 1)).await);
        fill(&cache, what(3, 1)).await;
        fill(&cache, what(4, 1)).await;
        assert!(cache.find(what(2, 1)).is_none() && cache.find(what(1, 1)).is_some());
        assert!(cache.lock().bytes <= cache.bytes_max);
        assert_eq!(used.read(0, 4096).await.unwrap(), vec![1; 4096]);
    }
}

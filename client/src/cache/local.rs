//! The local cache: copies of files on a local disk. Content that was read from the object store
//! once is read from its copy afterwards, directly by the kernel where that is possible.
//!
//! Layout: a complete copy is `DIR/CLUSTER/INODE-VERSION-SIZE` (numbers in hex), and a partial copy
//! is `part-N`. Each has a file of checksums (`pages.rs`).
//!
//! Not here: which reads use the cache (`file/read/local_cache.rs`), and which entries make room
//! for a new one (`admission.rs`).
//!
//! Invariants:
//! - A complete copy never changes.
//! - All copies together stay within the size limit.
//! - A new version of a file replaces the older ones, except those that were read in a snapshot.
//! - A failing disk makes reads slower, but does not make them fail.
//! - Only the owner can enter the folder, because it holds content of files of all users.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pando_types::limits::SEGMENT_BYTES_MAX;
use pando_types::{Format, InodeId, RangeSet, SegmentId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::cache::admission::{Admission, MissHistory};
use crate::cache::incarnation::{self, ClusterHistory};
use crate::cache::pages::ChecksummedFile;

/// A smaller file gets no copy of its own, which would cost as much as it saves. The segment that
/// it shares with other files is cached instead.
pub(crate) const COPY_BYTES_MIN: u64 = 64 << 10;
/// The limit of concurrent writes to the disk. Further reads wait until a write has ended.
const WRITES_MAX: usize = 64;
/// The kernel verifies no checksums. A copy that is passed to the kernel is verified again in the
/// background if its last check is older than this.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// The location and size of the local cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalCache {
    /// A folder on a local disk that no other mount uses.
    pub folder: PathBuf,
    /// The size limit of the cache.
    pub bytes_max: u64,
}

/// The local cache of one cluster.
pub(crate) struct DiskCache {
    folder: PathBuf,
    bytes_max: u64,
    index: Mutex<CacheIndex>,
    writes: Arc<Semaphore>,
    /// Holds the lock on the folder.
    lock: Mutex<File>,
    /// The last attempt to create a partial copy failed. Prevents repeated warnings.
    has_failed: AtomicBool,
}

#[derive(Default)]
struct CacheIndex {
    entries: BTreeMap<ContentId, CacheEntry>,
    /// The entries by their last use, oldest first.
    order: BTreeMap<u64, ContentId>,
    uses: u64,
    /// The disk space of all entries, and what is lent to a cache group.
    bytes: u64,
    parts: u64,
    misses: MissHistory,
}

struct CacheEntry {
    content: ContentId,
    used: u64,
    used_at: Instant,
    /// The disk space of this entry.
    bytes: u64,
    cached: Cached,
    is_in_snapshot: bool,
}

/// Where a file is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    Live,
    Snapshot,
}

/// A complete or a partial copy.
enum Cached {
    Complete { checked: Checked, open: Weak<LocalCopy> },
    Partial { path: PathBuf, present: Arc<Mutex<RangeSet>>, open: Weak<PartialCopy> },
}

/// When all checksums of a copy were last verified.
#[derive(Clone, Copy)]
enum Checked {
    Never,
    /// The first check is running.
    Running,
    At(Instant),
}

/// Identifies immutable content: one version of a file, or a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ContentId {
    owner: Owner,
    version: u64,
    size: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    File(InodeId),
    /// A segment that small files share. Its copy always stays partial.
    Segment(SegmentId),
}

/// A complete copy of one version of a file.
pub struct LocalCopy(ChecksummedFile);

/// An incomplete copy. It is kept after the file is closed, and deleted when the mount ends.
pub(crate) struct PartialCopy {
    content: ContentId,
    pages: ChecksummedFile,
    path: PathBuf,
    present: Arc<Mutex<RangeSet>>,
}

impl DiskCache {
    /// Opens the cache of a cluster, with the complete copies of earlier mounts of the same
    /// history. Does blocking I/O.
    pub(crate) fn open(config: &LocalCache, cluster: &str, present: &ClusterHistory) -> io::Result<Arc<DiskCache>> {
        let folder = config.folder.join(cluster);
        let lock = create_and_lock(&folder)?;
        let unknown = crate::folder_version::unknown(&folder, Format::CacheFolder)?;
        if let Some(why) = &unknown {
            tracing::warn!(folder = %folder.display(), "{why}; the cache is emptied");
        }
        incarnation::enter(&folder, present)?;
        let mut index = CacheIndex::default();
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            match parse(&name).filter(|_| unknown.is_none()) {
                Some(content) if entry.metadata()?.len() == content.size => {
                    let cached = Cached::Complete { checked: Checked::Never, open: Weak::new() };
                    index.insert(content, View::Live, content.disk_bytes(), cached);
                }
                None if name == incarnation::NAME || name == incarnation::PIECES => {}
                None if name == "lock" || name.ends_with(".crc") && entry.path().with_extension("").exists() => {}
                _ => ChecksummedFile::remove(&entry.path()),
            }
        }
        index.mark_older_versions();
        let (writes, evicted) =
            (Arc::new(Semaphore::new(WRITES_MAX)), index.evict(0, config.bytes_max, Admission::ALWAYS));
        let (bytes_max, index, lock) = (config.bytes_max, Mutex::new(index), Mutex::new(lock));
        let cache = DiskCache { folder, bytes_max, index, writes, lock, has_failed: AtomicBool::new(false) };
        cache.delete(evicted);
        Ok(Arc::new(cache))
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(crate) fn pieces_folder(&self) -> PathBuf {
        self.folder.join(incarnation::PIECES)
    }

    pub(crate) fn delete_pieces(&self) -> io::Result<()> {
        incarnation::delete_pieces(&self.folder)
    }

    /// Takes space for the pieces of a cache group. They serve all members, so copies make room.
    pub(crate) fn lend(&self, bytes: u64) -> bool {
        let mut index = self.lock();
        let evicted = index.evict(bytes, self.bytes_max, Admission::ALWAYS);
        let has_room = index.bytes + bytes <= self.bytes_max;
        if has_room {
            index.bytes += bytes;
        }
        drop(index);
        self.delete(evicted);
        has_room
    }

    pub(crate) fn take_back(&self, bytes: u64) {
        self.lock().bytes -= bytes;
    }

    pub(crate) fn was_missed_twice(&self, inode: InodeId) -> bool {
        self.lock().misses.was_missed_twice(&inode)
    }

    /// Whether a range of this content is cached. Opens nothing, and does not count as a use.
    pub(crate) fn has(&self, content: ContentId, range: Range<u64>) -> bool {
        match self.lock().entries.get(&content).map(|entry| &entry.cached) {
            Some(Cached::Complete { .. }) => true,
            Some(Cached::Partial { present, .. }) => present.lock().contains(range.start, range.end),
            None => false,
        }
    }

    /// Returns the complete copy of this content. If a live file has none, the copies that its
    /// present version supersedes are dropped.
    pub(crate) fn find(&self, content: ContentId, view: View) -> Option<Arc<LocalCopy>> {
        let mut index = self.lock();
        let evicted = match index.touch(content, view).map(|entry| &mut entry.cached) {
            Some(Cached::Complete { open, .. }) => {
                if let Some(copy) = open.upgrade() {
                    return Some(copy);
                }
                match ChecksummedFile::open(&self.path(content), content.size) {
                    Ok(pages) => {
                        let copy = Arc::new(LocalCopy(pages));
                        *open = Arc::downgrade(&copy);
                        return Some(copy);
                    }
                    Err(error) if is_shortage(&error) => return None,
                    // The copy was removed or is damaged. The next read starts a new one.
                    Err(_) => Vec::from_iter(index.remove(content)),
                }
            }
            None if view == View::Live => index.remove_superseded(content),
            None | Some(Cached::Partial { .. }) => return None,
        };
        drop(index);
        self.delete(evicted);
        None
    }

    /// Like [`Self::find`], but only returns a verified copy, which the kernel may read. Starts the
    /// verification if it is due.
    pub(crate) fn find_checked(self: &Arc<Self>, content: ContentId, view: View) -> Option<Arc<LocalCopy>> {
        let copy = self.find(content, view)?;
        let checked = {
            let mut index = self.lock();
            let checked = index.checked(content)?;
            let now = Instant::now();
            let next = match *checked {
                Checked::Never => Checked::Running,
                Checked::At(at) if now - at > CHECK_INTERVAL => Checked::At(now),
                fresh => return matches!(fresh, Checked::At(_)).then_some(copy),
            };
            *checked = next;
            next
        };
        let (cache, checking) = (self.clone(), copy.clone());
        spawn_blocking(move || match checking.0.check() {
            Ok(()) => {
                if let Some(checked) = cache.lock().checked(content) {
                    *checked = Checked::At(Instant::now());
                }
            }
            Err(error) => cache.forget(content, &error),
        });
        matches!(checked, Checked::At(_)).then_some(copy)
    }

    /// Records that a read was served from the cache.
    pub(crate) fn note_hit(&self) {
        let mut index = self.lock();
        index.uses += 1;
        let now = index.uses;
        index.misses.note_hit(now);
    }

    /// Records that an opened file is not in the cache, and decides what may make room for it.
    pub(crate) fn note_miss(&self, inode: InodeId) -> Admission {
        let mut index = self.lock();
        index.uses += 1;
        let now = index.uses;
        index.misses.note_miss(inode, now)
    }

    /// Drops a copy that is unreadable or damaged.
    pub(crate) fn forget(&self, content: ContentId, reason: &io::Error) {
        let evicted = self.lock().remove(content);
        if evicted.is_some() {
            self.delete(evicted);
            tracing::warn!(folder = %self.folder.display(), owner = ?content.owner, %reason, "a damaged copy of a file was dropped from the local cache");
        }
    }

    /// Opens or creates the partial copy of this content. Returns `None` if the copy is complete
    /// already, or if the content cannot be cached.
    pub(crate) fn begin(&self, content: ContentId, view: View, admission: Admission) -> Option<Arc<PartialCopy>> {
        if content.size < COPY_BYTES_MIN || content.disk_bytes() > self.bytes_max {
            return None;
        }
        let mut index = self.lock();
        match index.touch(content, view).map(|entry| &mut entry.cached) {
            Some(Cached::Complete { .. }) => return None,
            Some(Cached::Partial { path, present, open }) => {
                if let Some(part) = open.upgrade() {
                    return Some(part);
                }
                match ChecksummedFile::open_writable(path, content.size) {
                    Ok(pages) => {
                        let part =
                            Arc::new(PartialCopy { content, pages, path: path.clone(), present: present.clone() });
                        *open = Arc::downgrade(&part);
                        return Some(part);
                    }
                    Err(error) if is_shortage(&error) => return None,
                    Err(_) => {}
                }
            }
            None => {}
        }
        let mut evicted: Vec<_> = index.remove(content).into_iter().collect();
        evicted.extend(index.evict(COPY_BYTES_MIN, self.bytes_max, admission));
        let part = self.create_partial(&mut index, content, view);
        drop(index);
        self.delete(evicted);
        part
    }

    fn create_partial(&self, index: &mut CacheIndex, content: ContentId, view: View) -> Option<Arc<PartialCopy>> {
        // Each partial copy counts as at least `COPY_BYTES_MIN`, which also limits their number.
        if index.bytes + COPY_BYTES_MIN > self.bytes_max {
            return None;
        }
        index.parts += 1;
        let path = self.folder.join(format!("part-{}", index.parts));
        let create = || ChecksummedFile::create(&path, content.size);
        // The folder may have been deleted.
        let recreate_folder = |error| {
            if self.folder.join("lock").exists() {
                return Err(error);
            }
            *self.lock.lock() = create_and_lock(&self.folder)?;
            create()
        };
        let created = create().or_else(recreate_folder);
        let had_failed = self.has_failed.swap(created.is_err(), Ordering::Relaxed);
        let pages = match created {
            Ok(pages) => pages,
            Err(error) => {
                ChecksummedFile::remove(&path);
                if !had_failed {
                    tracing::warn!(folder = %self.folder.display(), %error, "cannot add files to the local cache");
                }
                return None;
            }
        };
        let part = Arc::new(PartialCopy { content, pages, path: path.clone(), present: Arc::default() });
        let cached = Cached::Partial { path, present: part.present.clone(), open: Arc::downgrade(&part) };
        index.insert(content, view, COPY_BYTES_MIN, cached);
        Some(part)
    }

    /// Writes whole pages to a partial copy in the background, and completes the copy after its
    /// last page. Waits only if the disk is far behind. `memory` is held until the bytes are
    /// written.
    pub(crate) async fn add(
        self: &Arc<Self>,
        part: Arc<PartialCopy>,
        offset: u64,
        bytes: Bytes,
        admission: Admission,
        memory: impl Send + 'static,
    ) {
        let Ok(permit) = self.writes.clone().acquire_owned().await else { return };
        let cache = self.clone();
        spawn_blocking(move || {
            let _held = (permit, memory);
            let (end, room) = (offset + bytes.len() as u64, ChecksummedFile::disk_bytes(bytes.len() as u64));
            if part.present().contains(offset, end) || !cache.resize(&part, room, 0, admission) {
                return;
            }
            if part.pages.write(offset, &bytes).is_err() {
                cache.resize(&part, 0, room, admission);
                return;
            }
            let (known, is_whole) = {
                let mut present = part.present();
                let before = present.bytes();
                present.insert(offset, end);
                let new = present.bytes() - before;
                (bytes.len() as u64 - new, present.contains(0, part.content.size))
            };
            match is_whole {
                true => cache.finish(&part),
                false => drop(cache.resize(&part, 0, known, admission)),
            }
        });
    }

    /// Changes the disk space that is counted for a partial copy. Returns false if the copy was
    /// dropped or the cache is full.
    fn resize(&self, part: &Arc<PartialCopy>, more: u64, less: u64, admission: Admission) -> bool {
        let mut index = self.lock();
        let evicted = index.evict(more, self.bytes_max, admission);
        let has_room = index.bytes + more <= self.bytes_max;
        let resized = has_room
            && index.part(part).is_some_and(|entry| {
                entry.bytes = (entry.bytes + more).saturating_sub(less);
                true
            });
        if resized {
            index.bytes = (index.bytes + more).saturating_sub(less);
        }
        drop(index);
        self.delete(evicted);
        resized
    }

    fn finish(&self, part: &Arc<PartialCopy>) {
        let mut index = self.lock();
        let Some(entry) = index.part(part) else { return };
        if ChecksummedFile::rename(&part.path, &self.path(part.content)).is_ok() {
            let before = std::mem::replace(&mut entry.bytes, part.content.disk_bytes());
            entry.cached = Cached::Complete { checked: Checked::At(Instant::now()), open: Weak::new() };
            index.bytes = index.bytes - before + part.content.disk_bytes();
        }
    }

    fn delete(&self, entries: impl IntoIterator<Item = CacheEntry>) {
        for entry in entries {
            match entry.cached {
                Cached::Complete { .. } => ChecksummedFile::remove(&self.path(entry.content)),
                Cached::Partial { path, .. } => ChecksummedFile::remove(&path),
            }
        }
    }

    fn path(&self, content: ContentId) -> PathBuf {
        let owner = match content.owner {
            Owner::File(inode) => format!("{:x}", inode.0),
            Owner::Segment(segment) => format!("segment {segment}"),
        };
        self.folder.join(format!("{owner}-{:x}-{:x}", content.version, content.size))
    }

    fn lock(&self) -> MutexGuard<'_, CacheIndex> {
        self.index.lock()
    }
}

/// Whether an open failed for lack of descriptors or memory, which says nothing about the file.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::EMFILE | nix::libc::ENFILE | nix::libc::ENOMEM))
}

impl Drop for DiskCache {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut self.lock().entries);
        self.delete(entries.into_values().filter(|entry| matches!(entry.cached, Cached::Partial { .. })));
    }
}

impl CacheIndex {
    fn insert(&mut self, content: ContentId, view: View, bytes: u64, cached: Cached) {
        self.uses += 1;
        self.bytes += bytes;
        self.order.insert(self.uses, content);
        let is_in_snapshot = view == View::Snapshot;
        let entry = CacheEntry { content, used: self.uses, used_at: Instant::now(), bytes, cached, is_in_snapshot };
        let replaced = self.entries.insert(content, entry);
        debug_assert!(replaced.is_none(), "{content:?} has two copies");
    }

    /// Records a use of an entry, and returns it.
    fn touch(&mut self, content: ContentId, view: View) -> Option<&mut CacheEntry> {
        let entry = self.entries.get_mut(&content)?;
        self.uses += 1;
        self.order.remove(&entry.used);
        entry.used = self.uses;
        entry.used_at = Instant::now();
        entry.is_in_snapshot |= view == View::Snapshot;
        self.order.insert(self.uses, content);
        Some(entry)
    }

    fn remove(&mut self, content: ContentId) -> Option<CacheEntry> {
        let entry = self.entries.remove(&content)?;
        self.order.remove(&entry.used);
        self.bytes -= entry.bytes;
        Some(entry)
    }

    /// Restores the marks of an earlier mount, which kept an older version only for a snapshot.
    fn mark_older_versions(&mut self) {
        let mut newer = None;
        for (content, entry) in self.entries.iter_mut().rev() {
            entry.is_in_snapshot = newer.replace(content.owner) == Some(content.owner);
        }
    }

    /// Removes the older versions of a file that were not read in a snapshot, and returns them.
    fn remove_superseded(&mut self, current: ContentId) -> Vec<CacheEntry> {
        let older = self.entries.range(ContentId { version: 0, size: 0, ..current }..current);
        let superseded = Vec::from_iter(older.filter(|(_, entry)| !entry.is_in_snapshot).map(|(content, _)| *content));
        superseded.into_iter().filter_map(|content| self.remove(content)).collect()
    }

    /// Removes the least recently used idle entries until `more` bytes fit, as far as `admission`
    /// allows, and returns them.
    fn evict(&mut self, more: u64, bytes_max: u64, admission: Admission) -> Vec<CacheEntry> {
        let mut evicted = Vec::new();
        while self.bytes + more > bytes_max {
            let is_idle = |content: &&ContentId| self.entries.get(content).is_some_and(CacheEntry::is_idle);
            let Some(oldest) = self.order.values().find(is_idle).copied() else { break };
            let entry = &self.entries[&oldest];
            if !admission.evicts(entry.used, entry.used_at.elapsed()) {
                break;
            }
            evicted.extend(self.remove(oldest));
        }
        evicted
    }

    fn checked(&mut self, content: ContentId) -> Option<&mut Checked> {
        match &mut self.entries.get_mut(&content)?.cached {
            Cached::Complete { checked, .. } => Some(checked),
            Cached::Partial { .. } => None,
        }
    }

    /// The entry of a partial copy, unless it was dropped.
    fn part(&mut self, part: &Arc<PartialCopy>) -> Option<&mut CacheEntry> {
        let is_same =
            |entry: &&mut CacheEntry| matches!(&entry.cached, Cached::Partial { path, .. } if *path == part.path);
        self.entries.get_mut(&part.content).filter(is_same)
    }
}

impl CacheEntry {
    fn is_idle(&self) -> bool {
        match &self.cached {
            Cached::Complete { open, .. } => open.strong_count() == 0,
            Cached::Partial { open, .. } => open.strong_count() == 0,
        }
    }
}

impl ContentId {
    pub(crate) fn of_file(inode: InodeId, version: u64, size: u64) -> ContentId {
        ContentId { owner: Owner::File(inode), version, size }
    }

    /// The size is larger than any segment, so that the copy never counts as complete.
    pub(crate) fn of_segment(segment: SegmentId) -> ContentId {
        ContentId { owner: Owner::Segment(segment), version: 0, size: SEGMENT_BYTES_MAX as u64 + 1 }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    fn disk_bytes(&self) -> u64 {
        ChecksummedFile::disk_bytes(self.size)
    }
}

impl LocalCopy {
    /// The file on the local disk, for reading.
    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Reads whole pages.
    pub(crate) async fn read(self: Arc<Self>, from: u64, to: u64) -> io::Result<Bytes> {
        spawn_blocking(move || self.0.read(from, to)).await?
    }
}

impl PartialCopy {
    pub(crate) fn content(&self) -> ContentId {
        self.content
    }

    /// Whether all bytes of a range are cached.
    pub(crate) fn has(&self, range: Range<u64>) -> bool {
        self.present().contains(range.start, range.end)
    }

    /// Reads the pages from `from` up to at least `least`, or returns `None` if a byte is missing.
    /// The last page is shorter if the cached range ends inside it.
    pub(crate) async fn read(self: Arc<Self>, from: u64, least: u64) -> Option<io::Result<Bytes>> {
        let least = self.content.size.min(least);
        let end = self.present().end_of(from).filter(|end| *end >= least)?;
        let to = end.min(ChecksummedFile::around(from, least - from).1);
        Some(spawn_blocking(move || self.pages.read(from, to)).await.unwrap_or_else(|e| Err(e.into())))
    }

    fn present(&self) -> MutexGuard<'_, RangeSet> {
        self.present.lock()
    }
}

/// Creates the folder with access for its owner only, and locks it.
fn create_and_lock(folder: &Path) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    crate::folder_lock::acquire(folder)
}

fn parse(name: &str) -> Option<ContentId> {
    let fields: Vec<u64> = name.split('-').map(|field| u64::from_str_radix(field, 16).ok()).collect::<Option<_>>()?;
    let &[inode, version, size] = fields.as_slice() else { return None };
    Some(ContentId::of_file(InodeId(inode), version, size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    const SIZE: u64 = 100_000;

    #[test]
    fn copy_of_every_version_is_found_and_a_cache_of_an_unknown_version_is_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let (config, folder) = (LocalCache { folder: dir.path().into(), bytes_max: 1 << 20 }, dir.path().join("c"));
        let copy = folder.join(str::from_utf8(Format::CacheFolder.only().golden).unwrap());
        fs::create_dir(&folder).unwrap();
        fs::write(&copy, vec![0; 0x10000]).unwrap();
        let is_indexed = || {
            DiskCache::open(&config, "c", &ClusterHistory::default())
                .unwrap()
                .lock()
                .entries
                .keys()
                .any(|content| content.owner == Owner::File(InodeId(5)))
        };
        assert!(is_indexed());
        fs::write(folder.join("VERSION"), "99\n").unwrap();
        assert!(!is_indexed() && !copy.exists() && !folder.join("VERSION").exists());
    }

    fn content(inode: u64, version: u64) -> ContentId {
        ContentId::of_file(InodeId(inode), version, SIZE)
    }

    fn open(folder: &Path, copies: u64) -> Arc<DiskCache> {
        DiskCache::open(
            &LocalCache { folder: folder.into(), bytes_max: copies * ChecksummedFile::disk_bytes(SIZE) },
            "cluster",
            &ClusterHistory::default(),
        )
        .unwrap()
    }

    async fn wait_for<T>(mut probe: impl FnMut() -> Option<T>) -> T {
        for _ in 0..1000 {
            if let Some(found) = probe() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("timed out");
    }

    async fn found(cache: &Arc<DiskCache>, content: ContentId) -> Arc<LocalCopy> {
        wait_for(|| cache.find(content, View::Live)).await
    }

    async fn fill(cache: &Arc<DiskCache>, content: ContentId) {
        fill_in(cache, content, View::Live).await;
    }

    async fn fill_in(cache: &Arc<DiskCache>, content: ContentId, view: View) {
        assert!(cache.find(content, view).is_none());
        let part = cache.begin(content, view, Admission::ALWAYS).unwrap();
        let Owner::File(inode) = content.owner else { panic!("only copies of files become complete") };
        let bytes = Bytes::from(vec![inode.0 as u8; SIZE as usize]);
        cache.add(part.clone(), 49_152, bytes.slice(49_152..), Admission::ALWAYS, ()).await;
        cache.add(part, 0, bytes.slice(..61_440), Admission::ALWAYS, ()).await;
        drop(found(cache, content).await);
    }

    #[tokio::test]
    async fn complete_copy_is_found_and_survives_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        let part = cache.begin(content(1, 1), View::Live, Admission::ALWAYS).unwrap();
        cache.add(part, 4096, Bytes::from(vec![1; 8192]), Admission::ALWAYS, ()).await;
        wait_for(|| (cache.lock().bytes > 0).then_some(())).await;
        wait_for(|| cache.lock().entries[&content(1, 1)].is_idle().then_some(())).await;
        let part = cache.begin(content(1, 1), View::Live, Admission::ALWAYS).unwrap();
        assert_eq!(part.clone().read(8192, 12_288).await.unwrap().unwrap(), vec![1; 4096], "kept after close");
        assert!(part.read(0, 8192).await.is_none() && cache.find(content(1, 1), View::Live).is_none());
        assert_eq!(
            cache.lock().bytes,
            COPY_BYTES_MIN + ChecksummedFile::disk_bytes(8192),
            "missing pages take no space"
        );
        fill(&cache, content(2, 7)).await;
        assert_eq!(cache.folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        let refused = DiskCache::open(
            &LocalCache { folder: folder.path().into(), bytes_max: SIZE },
            "cluster",
            &ClusterHistory::default(),
        );
        assert!(refused.err().unwrap().to_string().contains("another mount"));
        drop(cache);
        let cache = open(folder.path(), 3);
        let copy = cache.find(content(2, 7), View::Live).unwrap();
        assert_eq!(copy.read(98_304, 102_400).await.unwrap(), vec![2; 1696]);
        assert!(cache.find_checked(content(2, 7), View::Live).is_none(), "it is checked before the kernel reads it");
        wait_for(|| cache.find_checked(content(2, 7), View::Live)).await;
        assert!(
            cache.find(content(2, 8), View::Live).is_none() && cache.find(content(2, 7), View::Live).is_none(),
            "an old version is dropped"
        );
        assert_eq!((cache.lock().bytes, fs::read_dir(&cache.folder).unwrap().count()), (0, 1));
        fs::remove_dir_all(folder.path().join("cluster")).unwrap();
        fill(&cache, content(3, 1)).await;
        assert_eq!(cache.folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[tokio::test]
    async fn versions_in_snapshots_are_kept_beside_the_live_one() {
        let folder = tempfile::tempdir().unwrap();
        let versions = |cache: &DiskCache| Vec::from_iter(cache.lock().entries.keys().map(|content| content.version));
        let cache = open(folder.path(), 5);
        fill(&cache, content(1, 3)).await;
        fill_in(&cache, content(1, 1), View::Snapshot).await;
        assert!(cache.find(content(1, 3), View::Snapshot).is_some(), "a snapshot shares the live copy");
        fill(&cache, content(1, 4)).await;
        fill(&cache, content(1, 6)).await;
        assert_eq!(versions(&cache), [1, 3, 6]);
        fill_in(&cache, content(1, 7), View::Snapshot).await;
        assert_eq!(versions(&cache), [1, 3, 6, 7]);

        drop(cache);
        let cache = open(folder.path(), 5);
        assert!(cache.find(content(1, 6), View::Live).is_some());
        assert_eq!(versions(&cache), [1, 3, 6, 7]);
        assert_eq!(cache.lock().bytes, 4 * ChecksummedFile::disk_bytes(SIZE));
        fill(&cache, content(1, 8)).await;
        assert_eq!(versions(&cache), [1, 3, 6, 8]);
    }

    #[tokio::test]
    async fn no_damaged_page_is_returned_and_the_kernel_gets_no_damaged_copy() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            fill(&cache, content(inode, 1)).await;
        }
        let path = cache.path(content(1, 1));
        let copy = cache.find(content(1, 1), View::Live).unwrap();
        File::options().write(true).open(&path).unwrap().write_all_at(b"x", 70_000).unwrap();
        assert_eq!(copy.clone().read(0, 69_632).await.unwrap(), vec![1; 69_632]);
        assert_eq!(copy.read(69_632, 73_728).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        File::options().write(true).open(cache.path(content(2, 1)).with_extension("crc")).unwrap().set_len(8).unwrap();
        drop(cache);
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            wait_for(|| {
                assert!(cache.find_checked(content(inode, 1), View::Live).is_none());
                (!cache.lock().entries.contains_key(&content(inode, 1))).then_some(())
            })
            .await;
        }
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn least_recently_used_idle_copies_are_evicted() {
        let folder = tempfile::tempdir().unwrap();
        let cache = open(folder.path(), 3);
        for inode in 1..=2 {
            fill(&cache, content(inode, 1)).await;
        }
        let used = found(&cache, content(1, 1)).await;
        drop(found(&cache, content(2, 1)).await);
        fill(&cache, content(3, 1)).await;
        fill(&cache, content(4, 1)).await;
        assert!(cache.find(content(2, 1), View::Live).is_none() && cache.find(content(1, 1), View::Live).is_some());
        assert!(cache.lock().bytes <= cache.bytes_max);
        assert_eq!(used.read(0, 4096).await.unwrap(), vec![1; 4096]);
    }
}

//! Records the names and attributes that the kernel caches under each client lease, and invalidates
//! them when the lease is recalled.
//!
//! Attributes are dropped at once. Dropping a name needs the lock of its directory. A request of
//! this mount may hold that lock while it waits for other mounts, so names are dropped in the
//! background. Until then a path walk waits in its request for the directory's attributes, which
//! the kernel needs first.
//! Not here: whether a lease covers a reply (`fs/ttl.rs`).
//!
//! Invariants:
//! - A cacheable reply is recorded before it is sent.
//! - Memory is bounded, and records expire after the kernel's TTL has.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ahash::RandomState;
use dashmap::{DashMap, DashSet};
use pando_client::Keeper;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::limits::LEASE_MS;
use pando_types::{FileName, FsError, InodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::calling_thread::{CallingThreads, ThreadId};
use crate::directory_names::DirectoryNames;
use crate::inodes::Inodes;
use crate::limits::PAGE_LOCK_POLL_INTERVAL;

/// How long the kernel caches a reply that a lease covers.
pub const LEASE_TTL: Duration = Duration::from_millis(LEASE_MS);
/// The most names and inodes that are recorded; further ones are not cached. Each takes about 60
/// bytes here and 20 times as much in the kernel.
const RECORDS_MAX: usize = FILE_RECORDS_MAX + (1 << 18);
/// Above this count only directories are recorded, because an uncached directory slows every path
/// through it.
const FILE_RECORDS_MAX: usize = 1 << 20;
/// Stop waiting after this long without progress: the waiting request may hold the directory lock
/// that the next invalidation needs.
const STALL_TIME_MAX: Duration = Duration::from_millis(50);
/// Names are dropped a second time after this delay. A reply that revalidates a name may have been
/// in flight the first time.
const SECOND_DROP_DELAY: Duration = Duration::from_millis(100);
/// The most directories of one recall whose names are dropped at once. Each takes a thread.
const THREADS_MAX: usize = 64;
/// The same after a take-over, which needs the processors for the requests that have piled up.
const INHERITED_THREADS_MAX: usize = 1;
/// Waking a path walk costs more than dropping a name, so it learns of progress only this often.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(1);
/// The most inodes in one prune notification.
const PRUNE_BATCH_MAX: usize = 1024;

/// An open file for which the kernel may have too large a size.
#[derive(Debug, Clone)]
pub struct ShrunkFile {
    pub inode: InodeId,
    pub fuse_generation: u64,
    pub size: u64,
    /// A thread that has the file open.
    pub caller: Option<ThreadId>,
    /// A name in the mount's root that leads to the file, for one lookup.
    pub alias: String,
}

/// Sends notifications to the kernel. The front end implements it.
pub trait KernelNotifier: Send + Sync {
    /// Invalidates the attributes of an inode. Must not wait for requests in progress.
    fn drop_attributes(&self, inode: InodeId);
    /// Drops a file's attributes, and its pages from `offset` on. Waits for reads in progress.
    fn drop_pages(&self, inode: InodeId, offset: u64);
    /// Like `drop_pages`, but for `length` bytes. Dirty pages are written first.
    fn drop_range(&self, inode: InodeId, offset: u64, length: u64);
    /// Makes a file's size at least `size`, which is above 0. Waits for reads in progress.
    fn raise_size(&self, inode: InodeId, size: u64);
    /// Makes the kernel take a file's smaller size, or a newer one. Waits for a request of its own.
    fn lower_size(&self, shrunk: ShrunkFile);
    /// Makes the kernel look a name up again at its next use. Waits for requests that change the
    /// directory. Called only if the kernel has the feature `expire_only`.
    fn expire_name(&self, parent: InodeId, name: &[u8]);
    /// Removes a name from the kernel's cache, with all unused names below it. Waits like
    /// `expire_name`.
    fn forget_name(&self, parent: InodeId, name: &[u8]);
    /// Makes the kernel forget those of the inodes that are unused. May wait for requests.
    fn prune(&self, inodes: &[InodeId]);
    /// Starts `work` on a thread that may send the notifications that wait.
    fn spawn_waiting(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// The record of the kernel's cached names and attributes. Clones share it.
#[derive(Clone)]
pub(crate) struct KernelCache(Arc<CacheState>);

struct CacheState {
    inodes: Arc<Inodes>,
    records: DashMap<InodeId, LeaseRecords, RandomState>,
    record_count: AtomicUsize,
    /// The directories whose names are being dropped.
    dropping: Mutex<HashMap<InodeId, PendingDrops>>,
    /// Moved directories whose old names the kernel has yet to forget.
    forgetting: DashSet<InodeId>,
    kernel: OnceLock<Arc<dyn KernelNotifier>>,
    /// Set if the kernel cannot expire names. These names must then never be dropped.
    directory_names: OnceLock<Arc<DirectoryNames>>,
    mount_state: MountState,
}

/// Names in one directory that the kernel may have cached.
#[derive(Serialize, Deserialize)]
struct SavedNames {
    parent: InodeId,
    names: Vec<Box<[u8]>>,
}

impl Saved for SavedNames {
    const KIND: StateKind = StateKind::CachedNames;
}

type ByDirectory = HashMap<InodeId, Vec<Box<[u8]>>>;
/// Sends the notification for one (parent, name).
type NotifyName = fn(&KernelCache, &dyn KernelNotifier, InodeId, &[u8]);

type Names = HashMap<(InodeId, Box<[u8]>), StateRecord, RandomState>;

/// The records of one lease: those made since `rotated`, and older ones that the kernel may still
/// cache.
struct LeaseRecords {
    rotated: Instant,
    recent: CachedItems,
    older: CachedItems,
}

#[derive(Default)]
struct CachedItems {
    names: Names,
    inodes: HashSet<InodeId, RandomState>,
}

impl CachedItems {
    fn len(&self) -> usize {
        self.names.len() + self.inodes.len()
    }
}

/// The names of one directory that are being dropped.
#[derive(Default)]
struct StaleNames {
    names: Vec<Box<[u8]>>,
    records: Vec<StateRecord>,
}

#[derive(Default)]
struct PendingDrops {
    is_awaited: watch::Sender<bool>,
    progress: watch::Sender<()>,
    rounds: usize,
}

impl LeaseRecords {
    fn new() -> LeaseRecords {
        LeaseRecords { rotated: Instant::now(), recent: CachedItems::default(), older: CachedItems::default() }
    }

    /// Removes the records that have expired in the kernel. Returns their number.
    fn rotate(&mut self, now: Instant) -> usize {
        let age = now.saturating_duration_since(self.rotated);
        if age < LEASE_TTL {
            return 0;
        }
        // After two TTLs without a rotation, the recent records have expired too.
        let all_expired = age >= LEASE_TTL * 2;
        let mut expired = std::mem::replace(&mut self.older, std::mem::take(&mut self.recent)).len();
        if all_expired {
            expired += std::mem::take(&mut self.older).len();
        }
        self.rotated = now;
        expired
    }
}

impl KernelCache {
    pub(crate) fn new(mount_state: MountState, inodes: Arc<Inodes>) -> KernelCache {
        KernelCache(Arc::new(CacheState {
            inodes,
            records: DashMap::default(),
            record_count: AtomicUsize::new(0),
            dropping: Mutex::default(),
            forgetting: DashSet::default(),
            kernel: OnceLock::new(),
            directory_names: OnceLock::new(),
            mount_state,
        }))
    }

    /// Starts to drop the names that the kernel has cached under the leases of a predecessor.
    pub(crate) fn drop_inherited_names(&self) -> Result<(), FsError> {
        let mut directories: HashMap<InodeId, StaleNames> = HashMap::new();
        for record in self.0.mount_state.inherit_unread(SavedNames::KIND) {
            let SavedNames { parent, names } = record.read()?;
            let stale = directories.entry(parent).or_default();
            stale.names.extend(names);
            stale.records.push(record);
        }
        let threads = Arc::new(Semaphore::new(INHERITED_THREADS_MAX));
        for (directory, stale) in directories {
            self.start_dropping(directory, stale, threads.clone());
        }
        Ok(())
    }

    /// Sets the notifier, which exists only after mounting. Nothing is cached before.
    pub(crate) fn set_notifier(&self, kernel: Arc<dyn KernelNotifier>, directory_names: Option<Arc<DirectoryNames>>) {
        if let Some(names) = directory_names {
            let _ = self.0.directory_names.set(names);
        }
        let _ = self.0.kernel.set(kernel);
    }

    /// Makes the kernel ask for an inode's attributes again.
    pub(crate) fn drop_attributes(&self, inode: InodeId) {
        if let Some(kernel) = self.0.kernel.get() {
            kernel.drop_attributes(inode);
        }
    }

    /// Returns when the kernel has dropped a file's pages from `offset` on.
    pub(crate) async fn drop_pages(&self, inode: InodeId, offset: u64) {
        self.blocking(move |kernel| kernel.drop_pages(inode, offset)).await;
    }

    pub(crate) async fn drop_range(&self, inode: InodeId, offset: u64, length: u64) {
        self.blocking(move |kernel| kernel.drop_range(inode, offset, length)).await;
    }

    pub(crate) async fn drop_unwanted(&self, unwanted: Vec<pando_client::UnwantedPages>) {
        for pages in unwanted {
            match pages.range() {
                // To the kernel, a length of 0 means the rest of the file.
                Some(range) => self.drop_range(pages.inode(), range.offset, range.length.max(1)).await,
                None => self.drop_pages(pages.inode(), 0).await,
            }
            pages.forget();
        }
    }

    /// Drops pages from `offset` on, but returns early if that blocks on a page's lock.
    pub(crate) async fn drop_unlocked_pages(&self, inode: InodeId, offset: u64, threads: &CallingThreads) {
        let ((sender, thread), inspected) = (oneshot::channel(), threads.clone());
        let dropped = self.blocking(move |kernel| {
            let _ = sender.send(inspected.current());
            kernel.drop_pages(inode, offset);
        });
        let blocked = async {
            let Ok(thread) = thread.await else { return };
            // Check twice, because a read in progress also locks a page for a moment.
            let mut asleep = 0;
            while asleep < 2 {
                tokio::time::sleep(PAGE_LOCK_POLL_INTERVAL).await;
                asleep = if threads.is_runnable(thread) { 0 } else { asleep + 1 };
            }
        };
        tokio::select! {
            () = dropped => {}
            () = blocked => {}
        }
    }

    pub(crate) async fn raise_size(&self, inode: InodeId, size: u64) {
        self.blocking(move |kernel| kernel.raise_size(inode, size)).await;
    }

    pub(crate) async fn lower_size(&self, shrunk: ShrunkFile) {
        self.blocking(move |kernel| kernel.lower_size(shrunk)).await;
    }

    async fn blocking(&self, notify: impl FnOnce(&dyn KernelNotifier) + Send + 'static) {
        if let Some(kernel) = self.0.kernel.get().cloned() {
            let (done, ended) = oneshot::channel();
            kernel.clone().spawn_waiting(Box::new(move || {
                notify(&*kernel);
                let _ = done.send(());
            }));
            let _ = ended.await;
        }
    }

    /// Whether files may still be recorded. See [`FILE_RECORDS_MAX`].
    pub(crate) fn has_room_for_files(&self) -> bool {
        self.0.record_count.load(Ordering::Relaxed) < FILE_RECORDS_MAX
    }

    /// Makes the kernel forget those of the inodes that are unused. May wait for requests.
    pub(crate) async fn prune(&self, inodes: Vec<InodeId>) {
        self.blocking(move |kernel| inodes.chunks(PRUNE_BATCH_MAX).for_each(|batch| kernel.prune(batch))).await;
    }

    /// Prunes on a kernel without `FUSE_NOTIFY_PRUNE`, which forgets an inode with its last name.
    pub(crate) async fn prune_by_name(&self, names: Vec<(InodeId, FileName)>) {
        self.blocking(move |kernel| {
            names.iter().for_each(|(parent, name)| kernel.forget_name(*parent, name.as_bytes()))
        })
        .await;
    }

    /// Records a name before it is sent under a lease. Returns false if the kernel must not cache
    /// it.
    pub(crate) fn note_name(&self, lease: InodeId, parent: InodeId, name: &[u8]) -> bool {
        self.note(lease, |items| {
            let Entry::Vacant(entry) = items.names.entry((parent, name.into())) else { return false };
            entry.insert(self.0.mount_state.add(|| SavedNames { parent, names: vec![name.into()] }));
            true
        })
    }

    /// Like [`Self::note_name`], for the attributes of an inode.
    pub(crate) fn note_inode(&self, lease: InodeId, inode: InodeId) -> bool {
        self.note(lease, |items| items.inodes.insert(inode))
    }

    fn note(&self, lease: InodeId, insert: impl FnOnce(&mut CachedItems) -> bool) -> bool {
        if self.0.kernel.get().is_none() || self.0.record_count.load(Ordering::Relaxed) >= RECORDS_MAX {
            return false;
        }
        let mut records = self.0.records.entry(lease).or_insert_with(LeaseRecords::new);
        let expired = records.rotate(Instant::now());
        self.0.record_count.fetch_sub(expired, Ordering::Relaxed);
        if insert(&mut records.recent) {
            self.0.record_count.fetch_add(1, Ordering::Relaxed);
        }
        true
    }

    /// Removes expired records. It walks the whole table, so requests must not call it.
    pub(crate) fn remove_expired(&self) {
        let now = Instant::now();
        self.0.records.retain(|_, records| {
            self.0.record_count.fetch_sub(records.rotate(now), Ordering::Relaxed);
            records.recent.len() + records.older.len() > 0
        });
    }

    /// Whether names of a directory are being dropped.
    pub(crate) fn is_dropping(&self, directory: InodeId) -> bool {
        self.0.dropping.lock().contains_key(&directory)
    }

    /// Waits until the pending names of a directory are dropped, or until that stalls.
    pub(crate) async fn wait_for_drops(&self, directory: InodeId) {
        let mut progress = {
            let dropping = self.0.dropping.lock();
            let Some(pending) = dropping.get(&directory) else { return };
            pending.is_awaited.send_replace(true);
            pending.progress.subscribe()
        };
        while let Ok(Ok(())) = tokio::time::timeout(STALL_TIME_MAX, progress.changed()).await {}
    }

    /// Makes the kernel look these names up again. Needs a tokio runtime.
    pub(crate) fn drop_names(&self, names: impl IntoIterator<Item = (InodeId, Box<[u8]>)>) {
        let mut directories = ByDirectory::new();
        for (parent, name) in names {
            directories.entry(parent).or_default().push(name);
        }
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        for (directory, names) in directories {
            let record = self.0.mount_state.add(|| SavedNames { parent: directory, names: names.clone() });
            self.start_dropping(directory, StaleNames { names, records: vec![record] }, threads.clone());
        }
    }

    /// Each directory has a task of its own, because a request may hold its lock for a long time.
    fn start_dropping(&self, directory: InodeId, stale: StaleNames, threads: Arc<Semaphore>) {
        let Some(mut is_awaited) = self.begin_dropping(directory) else { return };
        let cache = self.clone();
        let stale = Arc::new(stale);
        pando_tasks::spawn_critical("name-invalidation", async move {
            // A path walk would take the wait for a thread as a stall, and use the stale names.
            let thread = tokio::select! {
                thread = threads.acquire() => thread.ok(),
                _ = is_awaited.wait_for(|is_awaited| *is_awaited) => None,
            };
            cache.notify_names(directory, stale.clone(), KernelCache::expire_name).await;
            drop(thread);
            cache.end_dropping(directory);
            tokio::time::sleep(SECOND_DROP_DELAY).await;
            let _thread = threads.acquire().await;
            cache.notify_names(directory, stale.clone(), KernelCache::expire_name).await;
        });
    }

    /// Makes the kernel forget the old name of a moved directory. Returns early if that stalls,
    /// because it may be waiting for the caller. Needs a tokio runtime.
    pub(crate) async fn forget_name(&self, moved: InodeId, parent: InodeId, name: &[u8]) {
        if self.begin_dropping(parent).is_none() {
            return;
        }
        let cache = self.clone();
        let stale = Arc::new(StaleNames { names: vec![name.into()], records: Vec::new() });
        self.0.forgetting.insert(moved);
        pando_tasks::spawn_critical("name-invalidation", async move {
            cache.notify_names(parent, stale, |_, kernel, parent, name| kernel.forget_name(parent, name)).await;
            cache.0.forgetting.remove(&moved);
            cache.end_dropping(parent);
        });
        self.wait_for_drops(parent).await;
    }

    /// Whether [`Self::forget_name`] still waits for the lock of this directory's old parent.
    pub(crate) fn is_forgetting(&self, moved: InodeId) -> bool {
        self.0.forgetting.contains(&moved)
    }

    fn expire_name(&self, kernel: &dyn KernelNotifier, parent: InodeId, name: &[u8]) {
        let Some(directories) = self.0.directory_names.get() else { return kernel.expire_name(parent, name) };
        if !FileName::new(name).is_ok_and(|name| directories.inode(&(parent, name)).is_some()) {
            kernel.forget_name(parent, name);
        }
    }

    /// Stops the path walks through a directory, and tells when one waits. `None` without a kernel.
    fn begin_dropping(&self, directory: InodeId) -> Option<watch::Receiver<bool>> {
        let kernel = self.0.kernel.get()?;
        let mut dropping = self.0.dropping.lock();
        let pending = dropping.entry(directory).or_default();
        pending.rounds += 1;
        let is_awaited = pending.is_awaited.subscribe();
        drop(dropping);
        kernel.drop_attributes(directory);
        Some(is_awaited)
    }

    async fn notify_names(&self, directory: InodeId, stale: Arc<StaleNames>, notify: NotifyName) {
        let cache = self.clone();
        let dropping = move |kernel: &dyn KernelNotifier| {
            let mut reported = Instant::now();
            for name in &stale.names {
                notify(&cache, kernel, directory, name);
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    reported = Instant::now();
                    cache.report_progress(directory);
                }
            }
        };
        // The notifications block until requests in progress end.
        self.blocking(dropping).await;
    }

    fn report_progress(&self, directory: InodeId) {
        if let Some(pending) = self.0.dropping.lock().get(&directory) {
            pending.progress.send_replace(());
        }
    }

    fn end_dropping(&self, directory: InodeId) {
        self.report_progress(directory);
        if let Entry::Occupied(mut pending) = self.0.dropping.lock().entry(directory) {
            pending.get_mut().rounds -= 1;
            if pending.get().rounds == 0 {
                pending.remove();
            }
        }
    }

    fn invalidate(&self, records: impl IntoIterator<Item = LeaseRecords>) {
        let mut names = Vec::new();
        for records in records {
            for items in [records.recent, records.older] {
                self.0.record_count.fetch_sub(items.len(), Ordering::Relaxed);
                for inode in items.inodes {
                    self.0.inodes.uncache(inode, || self.drop_attributes(inode));
                }
                names.extend(items.names);
            }
        }
        // The old records stay until `drop_names` has saved the names again.
        let (names, _records): (Vec<_>, Vec<_>) = names.into_iter().unzip();
        self.drop_names(names);
    }
}

impl Keeper for KernelCache {
    fn drop_kept(&self, leases: &[InodeId]) {
        self.invalidate(leases.iter().filter_map(|lease| self.0.records.remove(lease)).map(|(_, records)| records));
    }

    fn drop_all(&self) {
        self.drop_lost(&|_| true);
    }

    fn drop_lost(&self, is_lost: &dyn Fn(InodeId) -> bool) {
        let leases: Vec<InodeId> =
            self.0.records.iter().map(|entry| *entry.key()).filter(|lease| is_lost(*lease)).collect();
        self.drop_kept(&leases);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_cache() -> KernelCache {
        KernelCache::new(MountState::default(), Arc::new(Inodes::new(InodeId::ROOT, MountState::default())))
    }
    use std::sync::Mutex as StdMutex;

    const DIR: InodeId = InodeId(7);

    /// A kernel whose directory is locked as long as `lock` is held.
    #[derive(Default)]
    struct FakeKernel {
        lock: StdMutex<()>,
        dropped: StdMutex<Vec<String>>,
    }

    impl KernelNotifier for FakeKernel {
        fn drop_pages(&self, _inode: InodeId, _offset: u64) {}

        fn drop_range(&self, _inode: InodeId, _offset: u64, _length: u64) {}

        fn raise_size(&self, _inode: InodeId, _size: u64) {}

        fn lower_size(&self, _shrunk: ShrunkFile) {}

        fn drop_attributes(&self, inode: InodeId) {
            self.dropped.lock().unwrap().push(format!("attributes of {}", inode.0));
        }

        fn expire_name(&self, parent: InodeId, name: &[u8]) {
            let _lock = self.lock.lock().unwrap();
            self.dropped.lock().unwrap().push(format!("{} in {}", String::from_utf8_lossy(name), parent.0));
        }

        fn forget_name(&self, parent: InodeId, name: &[u8]) {
            self.expire_name(parent, name);
        }

        fn prune(&self, inodes: &[InodeId]) {
            self.dropped.lock().unwrap().push(format!("{} inodes", inodes.len()));
        }
    }

    fn cache_with_kernel() -> (KernelCache, Arc<FakeKernel>) {
        let cache = empty_cache();
        let kernel = Arc::new(FakeKernel::default());
        assert!(!cache.note_name(DIR, DIR, b"a"), "nothing is cached without a notifier");
        cache.set_notifier(kernel.clone(), None);
        (cache, kernel)
    }

    #[tokio::test]
    async fn recall_drops_the_names_and_attributes_of_its_lease() {
        let (cache, kernel) = cache_with_kernel();
        assert!(cache.note_name(DIR, DIR, b"a") && cache.note_inode(DIR, InodeId(9)));
        assert!(cache.note_name(InodeId(8), InodeId(8), b"other"));
        cache.drop_kept(&[DIR]);
        assert_eq!(
            *kernel.dropped.lock().unwrap(),
            ["attributes of 9", "attributes of 7"],
            "attributes are dropped at once"
        );
        cache.wait_for_drops(DIR).await;
        assert_eq!(kernel.dropped.lock().unwrap()[2..], ["a in 7"]);
        assert!(!cache.is_dropping(DIR));
        cache.drop_all();
        cache.wait_for_drops(InodeId(8)).await;
        assert!(kernel.dropped.lock().unwrap().contains(&"other in 8".into()));
        assert_eq!(cache.0.record_count.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    #[expect(clippy::await_holding_lock, reason = "a program that changes the directory holds the lock too")]
    async fn holder_of_the_directory_lock_stops_waiting_for_the_invalidation() {
        let (cache, kernel) = cache_with_kernel();
        cache.note_name(DIR, DIR, b"a");
        let lock = kernel.lock.lock().unwrap();
        cache.drop_kept(&[DIR]);
        let begun = Instant::now();
        cache.wait_for_drops(DIR).await;
        assert!(begun.elapsed() >= STALL_TIME_MAX && cache.is_dropping(DIR));
        drop(lock);
        cache.wait_for_drops(DIR).await;
        assert!(!cache.is_dropping(DIR));
    }

    #[tokio::test]
    async fn awaited_directory_does_not_queue_for_a_thread() {
        let (cache, _) = cache_with_kernel();
        let stale = StaleNames { names: vec![b"a"[..].into()], records: Vec::new() };
        cache.start_dropping(DIR, stale, Arc::new(Semaphore::new(0)));
        for _ in 0..100 {
            cache.wait_for_drops(DIR).await;
        }
        assert!(!cache.is_dropping(DIR));
    }

    #[test]
    fn full_table_is_swept_by_the_timer_and_not_by_requests() {
        let (cache, _) = cache_with_kernel();
        cache.0.record_count.store(FILE_RECORDS_MAX, Ordering::Relaxed);
        assert!(!cache.has_room_for_files() && cache.note_inode(DIR, DIR), "directories have room left");
        cache.0.record_count.store(RECORDS_MAX, Ordering::Relaxed);
        // Any sweep removes an empty entry.
        cache.0.records.insert(InodeId(8), LeaseRecords::new());
        assert!(!cache.note_name(DIR, DIR, b"a"));
        assert!(cache.0.records.contains_key(&InodeId(8)));
        cache.remove_expired();
        assert!(!cache.0.records.contains_key(&InodeId(8)));
    }
}

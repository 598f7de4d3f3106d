//! What the kernel keeps of names and attributes, by the lease that covers it, and having it dropped when that is recalled.
//!
//! Attributes are dropped at once. A name is dropped under its directory's lock, which a request of this mount may hold that itself waits
//! for others: so names follow a moment later, and until then whoever walks through the directory is held up at its attributes, which the
//! kernel needs first. Not here: whether something is covered (`fs/keep.rs`). Invariants: what the kernel is told to keep is noted here
//! before it is told; memory is bounded, and nothing is noted for longer than the kernel keeps it.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use dashmap::{DashMap, DashSet};
use pando_client::Keeper;
use pando_types::limits::LEASE_MS;
use pando_types::{FileName, InodeId};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::limits::PAGE_LOCK_POLL_INTERVAL;
use crate::thread::Thread;

/// How long the kernel keeps what a lease covers.
pub(crate) const KEEP: Duration = Duration::from_millis(LEASE_MS);
/// Names and inodes noted, at about 60 bytes each; what comes beyond is not kept. The kernel itself needs 20 times that for each.
const KEPT_MAX: usize = FILES_KEPT_MAX + (1 << 18);
/// Beyond this only directories are noted: one that is not kept costs every path through it.
const FILES_KEPT_MAX: usize = 1 << 20;
/// Whoever is held up goes on when no name has been dropped for so long: it may hold the lock that the next one needs.
const STUCK: Duration = Duration::from_millis(50);
/// Names are dropped again after this: an answer may have been on its way to a program that looked at a name it knew.
const AGAIN: Duration = Duration::from_millis(100);
/// Directories of one recall of which names are dropped at the same time, on a thread each.
const THREADS_MAX: usize = 64;
/// Inodes in one message to the kernel.
const GIVEN_BACK_AT_ONCE: usize = 1024;

/// The kernel's caches.
pub(crate) trait Kernel: Send + Sync {
    /// What the kernel knows of an inode's attributes is outdated. Must not wait for requests in progress.
    fn drop_attributes(&self, inode: InodeId);
    /// Drops a file's attributes, and its pages from `offset` on. Waits for reads in progress.
    fn drop_pages(&self, inode: InodeId, offset: u64);
    /// The same for at least `length` bytes. Dirty pages are written first.
    fn drop_range(&self, inode: InodeId, offset: u64, _length: u64) {
        self.drop_pages(inode, offset);
    }
    /// Puts bytes into a file's pages and raises its size to their end. Waits for reads too.
    fn store(&self, inode: InodeId, offset: u64, bytes: &[u8]);
    /// The kernel shall ask again what a name means. Waits for requests in progress that change the directory.
    fn drop_name(&self, parent: InodeId, name: &[u8]);
    /// The same, and it forgets what it has below the name, unless that is in use.
    fn forget_name(&self, parent: InodeId, name: &[u8]);
    /// It forgets those of these inodes that nothing refers to. May wait for requests.
    fn give_back(&self, inodes: &[InodeId]);
}

/// See the module. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Kept(Arc<Inner>);

#[derive(Default)]
struct Inner {
    told: DashMap<InodeId, Told>,
    noted: AtomicUsize,
    /// Directories of which names are being dropped.
    dropping: Mutex<HashMap<InodeId, Dropping>>,
    /// Moved directories whose old names the kernel has yet to forget.
    forgetting: DashSet<InodeId>,
    kernel: OnceLock<Arc<dyn Kernel>>,
}

type ByDirectory = HashMap<InodeId, Vec<Box<[u8]>>>;
/// What is done to each of some names.
type Act = fn(&(dyn Kernel + 'static), InodeId, &[u8]);

type Names = HashSet<(InodeId, Box<[u8]>)>;

/// What was told under one lease: since `turned`, and in the time before that the kernel may still keep.
struct Told {
    turned: Instant,
    recent: Things,
    older: Things,
}

#[derive(Default)]
struct Things {
    names: Names,
    inodes: HashSet<InodeId>,
}

impl Things {
    fn len(&self) -> usize {
        self.names.len() + self.inodes.len()
    }
}

struct Dropping {
    progress: watch::Sender<()>,
    rounds: usize,
}

impl Told {
    fn new() -> Told {
        Told { turned: Instant::now(), recent: Things::default(), older: Things::default() }
    }

    /// Forgets what the kernel does not keep any more. Tells how much that was.
    fn turn(&mut self, now: Instant) -> usize {
        let age = now.saturating_duration_since(self.turned);
        if age < KEEP {
            return 0;
        }
        // Nobody came for so long that also the recent ones have run out.
        let both = age >= KEEP * 2;
        let mut gone = std::mem::replace(&mut self.older, std::mem::take(&mut self.recent)).len();
        if both {
            gone += std::mem::take(&mut self.older).len();
        }
        self.turned = now;
        gone
    }
}

impl Kept {
    /// Gives the way to the kernel, which exists only once it is mounted.
    pub(crate) fn set_kernel(&self, kernel: Arc<dyn Kernel>) {
        let _ = self.0.kernel.set(kernel);
    }

    /// The kernel shall ask for an inode's attributes again.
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

    /// Drops pages from `offset` on, but returns early if that blocks on a page's lock.
    pub(crate) async fn drop_unlocked_pages(&self, inode: InodeId, offset: u64) {
        let (tell, thread) = oneshot::channel();
        let dropped = self.blocking(move |kernel| {
            let _ = tell.send(Thread::current());
            kernel.drop_pages(inode, offset);
        });
        let blocked = async {
            let Ok(thread) = thread.await else { return };
            // Twice, since a read that is being answered holds a page for a moment too.
            let mut asleep = 0;
            while asleep < 2 {
                tokio::time::sleep(PAGE_LOCK_POLL_INTERVAL).await;
                asleep = if thread.is_runnable() { 0 } else { asleep + 1 };
            }
        };
        tokio::select! {
            () = dropped => {}
            () = blocked => {}
        }
    }

    /// Raises the kernel's size of a file to the end of this byte.
    pub(crate) async fn store_last_byte(&self, inode: InodeId, offset: u64, byte: u8) {
        let store = move |kernel: &dyn Kernel| {
            kernel.store(inode, offset, &[byte]);
            // The byte may have been overwritten since it was read.
            kernel.drop_pages(inode, offset);
        };
        self.blocking(store).await;
    }

    async fn blocking(&self, notify: impl FnOnce(&dyn Kernel) + Send + 'static) {
        if let Some(kernel) = self.0.kernel.get().cloned() {
            let _ = tokio::task::spawn_blocking(move || notify(&*kernel)).await;
        }
    }

    /// Whether other things than directories may be noted.
    pub(crate) fn has_room_for_files(&self) -> bool {
        self.0.noted.load(Ordering::Relaxed) < FILES_KEPT_MAX
    }

    /// The kernel shall forget these inodes, but for those that are in use. May wait for requests.
    pub(crate) fn give_back(&self, inodes: &[InodeId]) {
        if let Some(kernel) = self.0.kernel.get() {
            inodes.chunks(GIVEN_BACK_AT_ONCE).for_each(|some| kernel.give_back(some));
        }
    }

    /// The same for a kernel without `FUSE_NOTIFY_PRUNE`: an inode goes with its last name.
    pub(crate) fn give_back_by_name(&self, names: impl Iterator<Item = (InodeId, FileName)>) {
        if let Some(kernel) = self.0.kernel.get() {
            names.for_each(|(parent, name)| kernel.forget_name(parent, name.as_bytes()));
        }
    }

    /// Notes that the kernel is about to be told a name under a lease; false if it must not keep it.
    pub(crate) fn note_name(&self, lease: InodeId, parent: InodeId, name: &[u8]) -> bool {
        self.note(lease, |things| things.names.insert((parent, name.into())))
    }

    /// The same of an inode's attributes.
    pub(crate) fn note_inode(&self, lease: InodeId, inode: InodeId) -> bool {
        self.note(lease, |things| things.inodes.insert(inode))
    }

    fn note(&self, lease: InodeId, insert: impl FnOnce(&mut Things) -> bool) -> bool {
        if self.0.kernel.get().is_none() || self.0.noted.load(Ordering::Relaxed) >= KEPT_MAX {
            return false;
        }
        let mut told = self.0.told.entry(lease).or_insert_with(Told::new);
        let gone = told.turn(Instant::now());
        self.0.noted.fetch_sub(gone, Ordering::Relaxed);
        if insert(&mut told.recent) {
            self.0.noted.fetch_add(1, Ordering::Relaxed);
        }
        true
    }

    /// Forgets what the kernel does not keep any more. Walks the whole table: not for requests.
    pub(crate) fn forget_old(&self) {
        let now = Instant::now();
        self.0.told.retain(|_, told| {
            self.0.noted.fetch_sub(told.turn(now), Ordering::Relaxed);
            told.recent.len() + told.older.len() > 0
        });
    }

    /// Whether names of a directory are being dropped.
    pub(crate) fn is_dropping(&self, directory: InodeId) -> bool {
        self.dropping().contains_key(&directory)
    }

    /// Returns when the names of a directory that had to be dropped are.
    pub(crate) async fn dropped(&self, directory: InodeId) {
        let progress = self.dropping().get(&directory).map(|dropping| dropping.progress.subscribe());
        let Some(mut progress) = progress else { return };
        while let Ok(Ok(())) = tokio::time::timeout(STUCK, progress.changed()).await {}
    }

    /// The kernel shall ask again what these names mean. Needs a runtime.
    pub(crate) fn drop_names(&self, names: impl IntoIterator<Item = (InodeId, Box<[u8]>)>) {
        let mut directories = ByDirectory::new();
        for (parent, name) in names {
            directories.entry(parent).or_default().push(name);
        }
        let Some(kernel) = self.0.kernel.get().cloned().filter(|_| !directories.is_empty()) else { return };
        self.begin_dropping(&kernel, &directories);
        // Each by itself: a request may hold one for long.
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        for (directory, names) in directories {
            let (own, kernel, threads) = (self.clone(), kernel.clone(), threads.clone());
            let directory = Arc::new(ByDirectory::from([(directory, names)]));
            tokio::spawn(async move {
                let thread = threads.acquire().await;
                own.for_all_of(&kernel, &directory, Kernel::drop_name).await;
                drop(thread);
                own.end_dropping(&directory);
                tokio::time::sleep(AGAIN).await;
                let _thread = threads.acquire().await;
                own.for_all_of(&kernel, &directory, Kernel::drop_name).await;
            });
        }
    }

    /// The kernel shall not know anything by this name any more. Returns when that is so, or when the request that is waited for seems to
    /// wait for the caller. Needs a runtime.
    pub(crate) async fn forget_name(&self, moved: InodeId, parent: InodeId, name: &[u8]) {
        let Some(kernel) = self.0.kernel.get().cloned() else { return };
        let (own, directories) = (self.clone(), Arc::new(ByDirectory::from([(parent, vec![name.into()])])));
        self.begin_dropping(&kernel, &directories);
        self.0.forgetting.insert(moved);
        tokio::spawn(async move {
            own.for_all_of(&kernel, &directories, Kernel::forget_name).await;
            own.0.forgetting.remove(&moved);
            own.end_dropping(&directories);
        });
        self.dropped(parent).await;
    }

    /// Whether [`Kept::forget_name`] still waits for the lock of this directory's old parent.
    pub(crate) fn is_forgetting(&self, moved: InodeId) -> bool {
        self.0.forgetting.contains(&moved)
    }

    fn begin_dropping(&self, kernel: &Arc<dyn Kernel>, directories: &ByDirectory) {
        for directory in directories.keys() {
            let begun = || Dropping { progress: watch::Sender::new(()), rounds: 0 };
            self.dropping().entry(*directory).or_insert_with(begun).rounds += 1;
            kernel.drop_attributes(*directory);
        }
    }

    async fn for_all_of(&self, kernel: &Arc<dyn Kernel>, directories: &Arc<ByDirectory>, act: Act) {
        let (own, kernel, directories) = (self.clone(), kernel.clone(), directories.clone());
        let dropping = move || {
            for (directory, names) in &*directories {
                for name in names {
                    act(&*kernel, *directory, name);
                    if let Some(dropping) = own.dropping().get(directory) {
                        dropping.progress.send_replace(());
                    }
                }
            }
        };
        // On a thread of its own: it waits for requests that are in progress.
        let _ = tokio::task::spawn_blocking(dropping).await;
    }

    fn end_dropping(&self, directories: &ByDirectory) {
        let mut dropping = self.dropping();
        for directory in directories.keys() {
            if let Some(entry) = dropping.get_mut(directory) {
                entry.rounds -= 1;
                if entry.rounds == 0 {
                    dropping.remove(directory);
                }
            }
        }
    }

    fn dropping(&self) -> MutexGuard<'_, HashMap<InodeId, Dropping>> {
        self.0.dropping.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn drop_told(&self, told: impl IntoIterator<Item = Told>) {
        let mut names = Vec::new();
        for told in told {
            for things in [told.recent, told.older] {
                self.0.noted.fetch_sub(things.len(), Ordering::Relaxed);
                things.inodes.into_iter().for_each(|inode| self.drop_attributes(inode));
                names.extend(things.names);
            }
        }
        self.drop_names(names);
    }
}

impl Keeper for Kept {
    fn drop_kept(&self, leases: &[InodeId]) {
        self.drop_told(leases.iter().filter_map(|lease| self.0.told.remove(lease)).map(|(_, told)| told));
    }

    fn drop_all(&self) {
        let leases: Vec<InodeId> = self.0.told.iter().map(|entry| *entry.key()).collect();
        self.drop_kept(&leases);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex as StdMutex;

    const DIR: InodeId = InodeId(7);

    /// A kernel whose directory is locked as long as `lock` is held.
    #[derive(Default)]
    struct Double {
        lock: StdMutex<()>,
        dropped: StdMutex<Vec<String>>,
    }

    impl Kernel for Double {
        fn drop_pages(&self, _inode: InodeId, _offset: u64) {}

        fn store(&self, _inode: InodeId, _offset: u64, _bytes: &[u8]) {}

        fn drop_attributes(&self, inode: InodeId) {
            self.dropped.lock().unwrap().push(format!("attributes of {}", inode.0));
        }

        fn drop_name(&self, parent: InodeId, name: &[u8]) {
            let _lock = self.lock.lock().unwrap();
            self.dropped.lock().unwrap().push(format!("{} in {}", String::from_utf8_lossy(name), parent.0));
        }

        fn forget_name(&self, parent: InodeId, name: &[u8]) {
            self.drop_name(parent, name);
        }

        fn give_back(&self, inodes: &[InodeId]) {
            self.dropped.lock().unwrap().push(format!("{} inodes", inodes.len()));
        }
    }

    fn kept() -> (Kept, Arc<Double>) {
        let (kept, kernel) = (Kept::default(), Arc::new(Double::default()));
        assert!(!kept.note_name(DIR, DIR, b"a"), "before there is a kernel");
        kept.set_kernel(kernel.clone());
        (kept, kernel)
    }

    #[tokio::test]
    async fn a_recall_drops_what_was_told_under_the_lease() {
        let (kept, kernel) = kept();
        assert!(kept.note_name(DIR, DIR, b"a") && kept.note_inode(DIR, InodeId(9)));
        assert!(kept.note_name(InodeId(8), InodeId(8), b"other"));
        kept.drop_kept(&[DIR]);
        assert_eq!(*kernel.dropped.lock().unwrap(), ["attributes of 9", "attributes of 7"], "at once");
        kept.dropped(DIR).await;
        assert_eq!(kernel.dropped.lock().unwrap()[2..], ["a in 7"]);
        assert!(!kept.is_dropping(DIR));
        kept.drop_all();
        kept.dropped(InodeId(8)).await;
        assert!(kernel.dropped.lock().unwrap().contains(&"other in 8".into()));
        assert_eq!(kept.0.noted.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    #[expect(clippy::await_holding_lock, reason = "a program that changes the directory does just that")]
    async fn who_holds_the_lock_that_a_name_needs_is_not_held_up_for_good() {
        let (kept, kernel) = kept();
        kept.note_name(DIR, DIR, b"a");
        let lock = kernel.lock.lock().unwrap();
        kept.drop_kept(&[DIR]);
        let begun = Instant::now();
        kept.dropped(DIR).await;
        assert!(begun.elapsed() >= STUCK && kept.is_dropping(DIR));
        drop(lock);
        kept.dropped(DIR).await;
        assert!(!kept.is_dropping(DIR));
    }

    #[test]
    fn full_table_is_swept_by_the_timer_and_not_by_requests() {
        let (kept, _) = kept();
        kept.0.noted.store(FILES_KEPT_MAX, Ordering::Relaxed);
        assert!(!kept.has_room_for_files() && kept.note_inode(DIR, DIR), "directories have room left");
        kept.0.noted.store(KEPT_MAX, Ordering::Relaxed);
        // Any sweep removes an empty entry.
        kept.0.told.insert(InodeId(8), Told::new());
        assert!(!kept.note_name(DIR, DIR, b"a"));
        assert!(kept.0.told.contains_key(&InodeId(8)));
        kept.forget_old();
        assert!(!kept.0.told.contains_key(&InodeId(8)));
    }
}

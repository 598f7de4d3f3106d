//! Segments on a disk of this machine, on their way to the store.
//!
//! Two kinds: *staged* ones are part of files already, for whoever asked for `close` and `fsync` not to wait for the store; *spilled* ones
//! are not committed before they are stored, and are here to free their memory. Not here: which blocks are which (`writer.rs`).
//! Layout: `DIR/CLUSTER` and `DIR/spilled-CLUSTER`, each like a local object store, `DIR/lock` and `DIR/id`. Invariants: the servers know where a
//! session's segments are before one is committed from here, and until the last is stored; what an earlier process has staged is stored by
//! this one; the disk gets no more than it may, and if it fails or is full, bytes go to the store at once.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_segments::{SegmentError, Store, StoreConfig};
use pando_types::limits::{SEGMENT_BYTES_MAX, STAGED_PLACE_BYTES_MAX};
use pando_types::{FsError, SegmentId, SessionId};
use tokio::sync::{Notify, Semaphore};

use crate::file::metadata::Metadata;
use crate::file::metrics::{Traffic, count};
use crate::memory::budget::{Budget, Grant, Purpose};

/// Part of the budget that holds segments on their way from the disk to the store.
const COPY_SHARE: u64 = 8;
/// Such segments at the same time, at most.
const COPIES_MAX: u64 = 8;
/// Wait before another try to store what the store has refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The servers are told that all is stored after so long without more: each time is an entry of their log. Meanwhile they are asked as often
/// whether they know what is here.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// At the end of a mount, storing goes on as long as something is stored in this time.
const LAST_INTERVAL: Duration = Duration::from_secs(20);
/// How often that is looked at.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);

/// Where segments wait for the store, and how many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staging {
    /// A folder on a local disk, for this mount alone.
    pub folder: PathBuf,
    /// Most bytes there.
    pub bytes_max: u64,
}

/// The folder, opened.
pub(crate) struct StagingDisk {
    staged: Store,
    spilled: Store,
    /// What an earlier process has staged, with its bytes.
    left: Vec<(SegmentId, u64)>,
    /// What is staged is below it.
    folder: PathBuf,
    /// For people: host, folder, and what tells it from others that have the same.
    place: String,
    bytes_max: u64,
    /// Locked as long as this lives.
    _lock: File,
}

/// See the module.
pub(crate) struct StagingArea {
    disk: StagingDisk,
    store: Store,
    traffic: Arc<Traffic>,
    metadata: Arc<dyn Metadata>,
    state: Mutex<State>,
    /// Sessions of which the servers know that they have segments here.
    told: tokio::sync::Mutex<HashSet<SessionId>>,
    more: Notify,
    copies: Semaphore,
    /// Memory for the copies, from the beginning: they make room for others, and must not wait for it.
    memory: Option<Grant>,
}

#[derive(Default)]
struct State {
    segments: BTreeMap<SegmentId, Held>,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct Held {
    bytes: u64,
    is_staged: bool,
    /// All of it is on the disk.
    is_whole: bool,
}

impl StagingDisk {
    /// Opens the folder for a cluster. What was spilled before was never part of a file, and goes.
    pub(crate) async fn open(config: &Staging, cluster: &str) -> Result<StagingDisk, FsError> {
        let folder = config.folder.display().to_string();
        let wrong = |error: &dyn std::fmt::Display| {
            FsError::unavailable(format!("the staging folder {folder} cannot be used: {error}"))
        };
        let spilled = format!("spilled-{cluster}");
        let lock = lock(config, &spilled).map_err(|error| wrong(&error))?;
        let store = async |cluster: &str| {
            let url = format!("file://{folder}");
            Store::open(&StoreConfig { url, s3_endpoint: None, cluster: cluster.into() }).await
        };
        let open = async {
            let staged = store(cluster).await?;
            let left = staged.list().map_ok(|(id, bytes, _)| (id, bytes)).try_collect().await?;
            staged.sweep_unfinished(Duration::ZERO).await?;
            Ok((staged, store(&spilled).await?, left))
        };
        let (staged, spilled, left) = open.await.map_err(|error: SegmentError| wrong(&error))?;
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let id = id(&config.folder.join("id")).map_err(|error| wrong(&error))?;
        let mut place = format!("{}:{folder}", host.trim());
        place.truncate(place.floor_char_boundary(STAGED_PLACE_BYTES_MAX - id.len() - 1));
        place = format!("{place}#{id}");
        let folder_of_cluster = config.folder.join(cluster);
        Ok(StagingDisk {
            staged,
            spilled,
            left,
            folder: folder_of_cluster,
            place,
            bytes_max: config.bytes_max,
            _lock: lock,
        })
    }

    fn store(&self, is_staged: bool) -> &Store {
        if is_staged { &self.staged } else { &self.spilled }
    }
}

/// What tells a folder from others that have the same path on machines of the same name: made with it, and kept there.
fn id(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Ok(id) if !id.is_empty() => return Ok(id),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let id = format!("{:08x}", RandomState::new().hash_one(path) as u32);
    let new = path.with_extension("new");
    File::create(&new)?.write_all(id.as_bytes())?;
    File::open(&new)?.sync_all()?;
    fs::rename(new, path)?;
    Ok(id)
}

fn lock(config: &Staging, spilled: &str) -> io::Result<File> {
    fs::create_dir_all(&config.folder)?;
    let lock = crate::folder_lock::acquire(&config.folder)?;
    match fs::remove_dir_all(config.folder.join(spilled)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(lock),
    }
}

impl StagingArea {
    /// Needs a tokio runtime for its background task, which ends with it.
    pub(crate) fn start(
        disk: StagingDisk,
        store: Store,
        traffic: Arc<Traffic>,
        metadata: Arc<dyn Metadata>,
        budget: &Arc<Budget>,
    ) -> Arc<StagingArea> {
        let segment = SEGMENT_BYTES_MAX as u64;
        let copies = (budget.most(Purpose::Keep) / COPY_SHARE / segment).clamp(1, COPIES_MAX);
        let mut state = State::default();
        disk.left
            .iter()
            .for_each(|(id, bytes)| state.insert(*id, Held { bytes: *bytes, is_staged: true, is_whole: true }));
        let area = Arc::new(StagingArea {
            disk,
            store,
            traffic,
            metadata,
            state: Mutex::new(state),
            told: tokio::sync::Mutex::default(),
            more: Notify::new(),
            copies: Semaphore::new(copies as usize),
            memory: budget.try_take(Purpose::Keep, copies * segment),
        });
        tokio::spawn(store_staged(Arc::downgrade(&area)));
        tokio::spawn(keep_told(Arc::downgrade(&area)));
        area
    }

    /// Keeps a segment that may be committed from here; false if it cannot. It is stored in the background.
    pub(crate) async fn stage(&self, id: SegmentId, object: Vec<Bytes>) -> bool {
        // At the same time: the servers must know before the commit, not before the disk does.
        let kept = self.keep(id, object, true);
        let (kept, told) = futures::join!(kept, self.tell(id.session));
        if let (true, Err(error)) = (kept, &told) {
            tracing::warn!(%error, "bytes go to the store at once, since the servers do not know of the staging disk");
            self.forget(id).await;
        }
        let is_staged = kept && told.is_ok();
        if is_staged {
            self.lock().segments.entry(id).and_modify(|held| held.is_whole = true);
            self.more.notify_one();
        }
        is_staged
    }

    /// Keeps a segment that is not committed before [`StagingArea::finish`]; false if it cannot.
    pub(crate) async fn spill(&self, id: SegmentId, object: Vec<Bytes>) -> bool {
        self.keep(id, object, false).await
    }

    async fn keep(&self, id: SegmentId, object: Vec<Bytes>, is_staged: bool) -> bool {
        let bytes = object.iter().map(|part| part.len() as u64).sum();
        {
            let mut state = self.lock();
            if state.bytes + bytes > self.disk.bytes_max {
                return false;
            }
            state.insert(id, Held { bytes, is_staged, is_whole: false });
        }
        let kept = self.disk.store(is_staged).put(id, object).await;
        if let Err(error) = &kept {
            tracing::warn!(%error, "bytes go to the store at once, since the staging disk does not take them");
            self.forget(id).await;
        }
        kept.is_ok()
    }

    /// Bytes of the budget that it has for itself.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory.as_ref().map_or(0, Grant::bytes)
    }

    /// Bytes that are here.
    pub(crate) fn bytes(&self) -> u64 {
        self.lock().bytes
    }

    /// The folder in which staged segments are.
    pub(crate) fn folder(&self) -> &Path {
        &self.disk.folder
    }

    /// Whether there is room for another segment.
    pub(crate) fn has_room(&self) -> bool {
        self.lock().bytes + SEGMENT_BYTES_MAX as u64 <= self.disk.bytes_max
    }

    /// Where the segment can be read, if it is here.
    pub(crate) fn find(&self, id: SegmentId) -> Option<&Store> {
        self.lock().segments.get(&id).map(|held| self.disk.store(held.is_staged))
    }

    /// Stores a segment that is here, and forgets it.
    pub(crate) async fn finish(&self, id: SegmentId) -> Result<(), SegmentError> {
        let _permit = self.copies.acquire().await;
        let held = self.lock().segments.get(&id).copied();
        if let Some(held) = held {
            self.disk.store(held.is_staged).copy_to(id, &self.store).await?;
            count(&self.traffic.stored, held.bytes as usize);
            self.forget(id).await;
        }
        Ok(())
    }

    /// The segment is not needed here any more.
    pub(crate) async fn forget(&self, id: SegmentId) {
        let held = self.lock().remove(id);
        if let Some(held) = held
            && let Err(error) = self.disk.store(held.is_staged).delete(id).await
        {
            tracing::debug!(%error, "a segment is left on the staging disk until the next start");
        }
    }

    /// Stores what is staged, as long as that goes on. Tells how many bytes are left.
    pub(crate) async fn flush(&self) -> u64 {
        let (mut left, mut since) = (u64::MAX, Instant::now());
        loop {
            let now = self.lock().staged().map(|(_, held)| held.bytes).sum();
            if now < left {
                (left, since) = (now, Instant::now());
            }
            if left == 0 || since.elapsed() > LAST_INTERVAL {
                self.tell_stored().await;
                return left;
            }
            tokio::time::sleep(FLUSH_INTERVAL).await;
        }
    }

    async fn tell(&self, session: SessionId) -> Result<(), FsError> {
        let mut told = self.told.lock().await;
        if !told.contains(&session) {
            self.metadata.stage(session, self.disk.place.clone(), false).await?;
            told.insert(session);
        }
        Ok(())
    }

    /// Tells the servers of sessions that have no segments here any more.
    async fn tell_stored(&self) {
        let mut told = self.told.lock().await;
        for session in told.clone() {
            let is_here = self.lock().staged().any(|(id, _)| id.session == session);
            if !is_here && self.metadata.stage(session, self.disk.place.clone(), true).await.is_ok() {
                told.remove(&session);
            }
        }
    }

    /// Learns what the servers know of this disk: an earlier process has told them some of it. Tells them again what somebody has given up
    /// although it is here.
    async fn compare_told(&self) -> Result<(), FsError> {
        {
            let mut told = self.told.lock().await;
            let all = self.metadata.staged().await?;
            *told = all.into_iter().filter(|(_, at)| *at == self.disk.place).map(|(session, _)| session).collect();
        }
        let here: BTreeSet<_> = self.lock().staged().map(|(id, _)| id.session).collect();
        for session in here {
            self.tell(session).await?;
        }
        Ok(())
    }

    /// Stores what is staged now; false if something is left.
    async fn store_all(&self) -> bool {
        let whole: Vec<_> = self.lock().staged().filter(|(_, held)| held.is_whole).map(|(id, _)| id).collect();
        let results = stream::iter(whole).map(|id| async move { (id, self.finish(id).await) });
        let results: Vec<_> = results.buffer_unordered(COPIES_MAX as usize).collect().await;
        let mut all = true;
        for (id, result) in results {
            match result {
                Ok(()) => {}
                Err(error @ (SegmentError::Corrupt { .. } | SegmentError::Missing { .. })) => {
                    // Its file stays on the disk, for whoever wants to save something of it.
                    tracing::error!(%error, "bytes that were staged are lost; files that need them cannot be read there");
                    self.lock().remove(id);
                }
                Err(error) => {
                    tracing::warn!(%error, "staged bytes cannot be stored yet");
                    all = false;
                }
            }
        }
        all
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn insert(&mut self, id: SegmentId, held: Held) {
        self.bytes += held.bytes;
        self.segments.insert(id, held);
    }

    fn remove(&mut self, id: SegmentId) -> Option<Held> {
        let held = self.segments.remove(&id)?;
        self.bytes -= held.bytes;
        Some(held)
    }

    fn staged(&self) -> impl Iterator<Item = (SegmentId, Held)> {
        self.segments.iter().filter(|(_, held)| held.is_staged).map(|(id, held)| (*id, *held))
    }
}

async fn keep_told(area: Weak<StagingArea>) {
    let mut is_known = false;
    while let Some(own) = area.upgrade() {
        if !is_known || own.lock().staged().next().is_some() {
            is_known = own.compare_told().await.is_ok();
        }
        drop(own);
        tokio::time::sleep(QUIET_TIME).await;
    }
}

async fn store_staged(area: Weak<StagingArea>) {
    loop {
        let Some(own) = area.upgrade() else { return };
        if !own.store_all().await {
            drop(own);
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        if tokio::time::timeout(QUIET_TIME, own.more.notified()).await.is_err() {
            own.tell_stored().await;
        }
    }
}

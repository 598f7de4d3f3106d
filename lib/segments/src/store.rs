//! The object store for segments: a local directory, or a bucket of S3, Google or Azure.
//!
//! Objects are named `CLUSTER/HH/SESSION-SEQUENCE` (in hex) below the store's address. HH is a hash
//! of the segment id, which spreads the load in a store that partitions by prefix.
//!
//! Not here: the layout of objects ([`crate::format`]), when segments are deleted (the servers'
//! collector).
//!
//! Invariants:
//! - The hash function never changes, because existing objects are found by it.
//! - A segment is durable when its put returns.
//! - An error names the store, and the segment if there is one.
//! - No error or log line contains a secret.

mod azure;
mod backup;
mod bucket;
mod checks_cache;
mod chunk_buffer;
mod classify;
mod credentials;
mod environment;
pub(crate) mod foreign;
mod garbage;
mod google;
mod hedge;
mod identity;
mod listing;
mod local;
mod metrics;
#[cfg(test)]
#[path = "../tests/s3/mock.rs"]
mod mock;
mod objects;
mod owner_mark;
mod profile_file;
mod reader;
mod receipt;
mod retry;
mod s3;
mod throttle;
mod transport;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::ObjectMeta;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use pando_types::SegmentId;
use pando_types::request::MountInfo;

use self::bucket::Bucket;
pub use self::chunk_buffer::ReadBuffer;
pub use self::environment::Environment;
pub use self::garbage::DeletedSegments;
pub use self::local::Disk;
pub use self::local::read_range;
use self::objects::Objects;
use self::reader::{RangeEnd, Reader};
pub use self::retry::StoreRetryPolicy;
use crate::error::SegmentError;
use crate::faults::{StoreFaults, StoreOperation};
use crate::format::{self, SegmentOwner};

/// Overrides [`Store::is_far`] with `far` or `near`.
const DISTANCE_VARIABLE: &str = "PANDO_STORE_DISTANCE";
/// Begins the name of the object that [`Store::check`] writes and deletes.
const PROBE_PREFIX: &str = "probe-";
const PROBE_CONTENT: &[u8] = b"written by a check of pando; may be deleted";

/// Where a cluster's segments are. Credentials are never part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// `file:///ABSOLUTE/DIRECTORY`, or `s3://`, `gs://` or `az://` and `BUCKET[/PREFIX]`.
    pub url: String,
    /// The URL of the bucket's service. The default comes from the cloud's variables and files, and
    /// otherwise is the cloud itself.
    pub s3_endpoint: Option<String>,
    /// The cluster's id. It names the folder that separates clusters in the same store.
    pub cluster: String,
}

impl From<&MountInfo> for StoreConfig {
    fn from(info: &MountInfo) -> StoreConfig {
        let MountInfo { object_store: url, s3_endpoint, cluster, .. } = info.clone();
        StoreConfig { url, s3_endpoint, cluster }
    }
}

/// A listed segment: its id, the size of its object, and its age.
pub type Listed = (SegmentId, u64, Duration);

/// The object store of one cluster. Clones share their connections and caches.
#[derive(Debug, Clone)]
pub struct Store {
    reader: Arc<Reader>,
    cluster: Path,
}

impl Store {
    /// Opens the store with credentials from the process's environment. A directory must exist, and
    /// the cluster's folders are created in it. A bucket gets no request yet (see
    /// [`Store::check`]).
    pub async fn open(config: &StoreConfig) -> Result<Store, SegmentError> {
        Store::open_in(config, Environment::of_process()).await
    }

    /// Like [`Store::open`], for a cluster that has used the store before. Refuses a directory
    /// without the cluster's folder, such as one with the same path on another machine.
    pub async fn find(config: &StoreConfig) -> Result<Store, SegmentError> {
        Store::find_in(config, Environment::of_process()).await
    }

    /// As [`Store::find`], with the given variables in place of the process's.
    pub async fn find_in(config: &StoreConfig, environment: Environment) -> Result<Store, SegmentError> {
        if let Some(path) = config.url.strip_prefix("file://").map(str::to_owned) {
            let folder = PathBuf::from(&path).join(&config.cluster);
            let is_other = move || {
                let is_absent = std::fs::metadata(&folder).is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound);
                is_absent && folder.parent().is_some_and(std::path::Path::is_dir)
            };
            if tokio::task::spawn_blocking(is_other).await.unwrap_or(false) {
                return Err(SegmentError::OtherDirectory { path });
            }
        }
        Store::open_in(config, environment).await
    }

    /// As [`Store::open`], with the given variables in place of the process's.
    pub async fn open_in(config: &StoreConfig, environment: Environment) -> Result<Store, SegmentError> {
        let config = config.clone();
        // Opening reads files and creates folders.
        tokio::task::spawn_blocking(move || open_blocking(&config, &environment, open_local))
            .await
            .unwrap_or_else(|e| Err(address_error("...", &format!("opening it was interrupted: {e}"))))
    }

    /// An empty store in memory. It uses no thread, so a simulation stays deterministic.
    #[doc(hidden)]
    pub fn in_memory(cluster: &str) -> Store {
        let objects = Objects::new(Arc::new(object_store::memory::InMemory::new()), None, "memory");
        Store { reader: Arc::new(Reader::new(objects.without_hedging())), cluster: cluster.into() }
    }

    /// The same store with fault injection.
    pub fn with_faults(self, faults: StoreFaults) -> Store {
        self.rebuilt(|objects| objects.faults = Some(faults))
    }

    /// The same store with another retry policy.
    pub fn with_retry(self, policy: StoreRetryPolicy) -> Store {
        self.rebuilt(|objects| objects.policy = policy)
    }

    /// The same store, treated as far or as near.
    pub fn with_distance(self, is_far: bool) -> Store {
        self.rebuilt(|objects| objects.is_far = is_far)
    }

    /// Whether a request takes so long that avoiding it or repeating it is worth more work. That
    /// holds for a bucket and not for a directory, unless the environment says otherwise.
    pub fn is_far(&self) -> bool {
        self.objects().is_far
    }

    /// Sets the memory for the checksums of recently read segments, also in the store's clones.
    #[doc(hidden)]
    pub fn set_checksum_cache_bytes(&self, bytes: usize) {
        self.reader.cache.set_limit(bytes);
    }

    fn rebuilt(self, change: impl FnOnce(&mut Objects)) -> Store {
        let mut objects = self.objects().clone();
        change(&mut objects);
        Store { reader: Arc::new(Reader::new(objects)), cluster: self.cluster }
    }

    /// A count that rises with each request that fails, also if a retry succeeds.
    pub fn failed_tries(&self) -> u64 {
        self.objects().failed_tries.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn objects(&self) -> &Objects {
        &self.reader.objects
    }

    /// Checks that the store can list, write, read and delete, using a temporary object. Fails
    /// within seconds, because a person is waiting.
    pub async fn check(&self) -> Result<(), SegmentError> {
        let objects = self.objects().interactive();
        let probe = self.new_probe_key();
        let content = Bytes::from_static(PROBE_CONTENT);
        // List first, because some servers create a missing bucket on a write. The prefix is new,
        // so a versioned bucket has no delete markers to skip.
        objects.list(probe.clone()).next().await.transpose().map_err(|failure| objects.to_error(failure))?;
        // Test the permission to delete before writing. Without it, each start would leave a probe
        // behind.
        objects.delete(&probe).await.map_err(|failure| objects.to_error(failure))?;
        let tried = async {
            objects.put(&probe, vec![content.clone()]).await?;
            objects.read_tail(&probe, content.len() as u64).await
        };
        let tried = tried.await;
        // Delete even after a failure, because the put may have taken effect.
        let deleted = objects.delete(&probe).await;
        let found = tried.map_err(|failure| objects.to_error(failure))?;
        deleted.map_err(|failure| objects.to_error(failure))?;
        match found.bytes == content {
            true => Ok(()),
            false => Err(objects.failed("a probe came back with other bytes", false)),
        }
    }

    /// Checks that the store takes a write, using a temporary object. If that cannot be deleted,
    /// [`Store::sweep_probes`] removes it.
    #[doc(hidden)]
    pub async fn check_write(&self) -> Result<(), SegmentError> {
        let objects = self.objects().interactive();
        let probe = self.new_probe_key();
        let content = Bytes::from_static(PROBE_CONTENT);
        objects.put(&probe, vec![content]).await.map_err(|failure| objects.to_error(failure))?;
        objects.delete(&probe).await.ok();
        Ok(())
    }

    fn new_probe_key(&self) -> Path {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        self.cluster.clone().join(format!("{PROBE_PREFIX}{:x}-{now:x}", std::process::id()))
    }

    /// Durably stores a segment from [`crate::Writer::finish`]. Retries transient errors. The same
    /// content may be stored again, also under another id.
    pub async fn put(&self, id: SegmentId, object: Vec<Bytes>) -> Result<(), SegmentError> {
        let mut object = object;
        object.push(Bytes::copy_from_slice(&format::encode_seal(id)));
        let checks = self.reader.checks_of(id, &object);
        let objects = self.objects();
        objects.require_space(object.iter().map(|part| part.len() as u64).sum()).await?;
        objects.put(&self.key(id), object).await.map_err(|failure| objects.to_error(failure))?;
        // The writer is likely to read the segment, and then saves a request.
        if let Some(checks) = checks {
            self.reader.remember(id, checks);
        }
        Ok(())
    }

    /// Verifies a whole segment and copies it to another store.
    pub async fn copy_to(&self, id: SegmentId, other: &Store) -> Result<(), SegmentError> {
        let object = self.reader.read_whole(id, self.key(id)).await?;
        let objects = other.objects();
        objects.require_space(object.len() as u64).await?;
        objects.put(&other.key(id), vec![object]).await.map_err(|failure| objects.to_error(failure))
    }

    /// Reads and verifies a range of a segment's data. Fetches only the 64 KiB blocks around the
    /// range, and returns a slice of them.
    pub async fn read(&self, id: SegmentId, range: Range<u64>) -> Result<Bytes, SegmentError> {
        self.reader.read(id, self.key(id), range).await
    }

    /// Like [`Store::read`], but returns the whole blocks and the offset of the first.
    pub async fn read_around(&self, id: SegmentId, range: Range<u64>) -> Result<(u64, Bytes), SegmentError> {
        self.reader.read_blocks(id, self.key(id), range, RangeEnd::Inside).await
    }

    /// Like [`Store::read_around`], for a range in which the data probably ends. Returns the blocks
    /// up to that end. If the guess is right, one request brings them and their checksums.
    pub async fn read_to_end(&self, id: SegmentId, range: Range<u64>) -> Result<(u64, Bytes), SegmentError> {
        self.reader.read_blocks(id, self.key(id), range, RangeEnd::NearEnd).await
    }

    /// The data length of a segment, if that is known without a request.
    pub fn known_length(&self, id: SegmentId) -> Option<u64> {
        self.reader.known_length(id)
    }

    /// The block that a read at offset `at` would fetch, if that is known without a request. A
    /// caller that needs few bytes may want to cache the rest.
    pub fn block(&self, id: SegmentId, at: u64) -> Option<Range<u64>> {
        self.reader.block(id, at)
    }

    /// The owner table and the data length of a segment, for checks and repairs.
    pub async fn owners(&self, id: SegmentId) -> Result<(Vec<SegmentOwner>, u64), SegmentError> {
        self.reader.owners(id, self.key(id)).await
    }

    /// The data length of a segment. Reads its end, which shows that the object is complete.
    pub async fn length(&self, id: SegmentId) -> Result<u64, SegmentError> {
        self.reader.length(id, self.key(id)).await
    }

    /// Like [`Store::length`], but always asks the store.
    pub async fn stored_length(&self, id: SegmentId) -> Result<u64, SegmentError> {
        self.reader.forget(id);
        self.length(id).await
    }

    /// Deletes a segment. Succeeds if the segment does not exist.
    pub async fn delete(&self, id: SegmentId) -> Result<(), SegmentError> {
        self.reader.forget(id);
        self.objects().delete(&self.key(id)).await.map_err(|failure| self.objects().to_error(failure))
    }

    /// Lists all segments of the cluster, in no particular order. Skips other objects.
    pub fn list(&self) -> BoxStream<'static, Result<Listed, SegmentError>> {
        let objects = self.objects().clone();
        let depth = self.cluster.parts().count();
        let now = SystemTime::now();
        let listing = objects.list(self.cluster.clone());
        listing
            .filter_map(move |found| {
                let item = match found {
                    Ok(meta) => listed(&meta, depth, now).map(Ok),
                    Err(failure) => Some(Err(objects.to_error(failure))),
                };
                std::future::ready(item)
            })
            .boxed()
    }

    /// Removes temporary files of interrupted puts that are older than `older_than`, and returns
    /// their number. Only a directory has such files, and [`Store::list`] does not show them.
    pub async fn sweep_unfinished(&self, older_than: Duration) -> Result<u64, SegmentError> {
        let objects = self.objects();
        let Some(directory) = &objects.directory else { return Ok(0) };
        let folder = directory.join(self.cluster.as_ref());
        let swept = tokio::task::spawn_blocking(move || local::sweep_unfinished(&folder, older_than)).await;
        let swept = swept.map_err(|_| objects.failed("the removal of temporary files was interrupted", false))?;
        swept.map_err(|e| classify::classify_io(&e, &objects.name))
    }

    /// Removes the probes of interrupted checks that are older than `older_than`.
    pub async fn sweep_probes(&self, older_than: Duration) -> Result<(), SegmentError> {
        let objects = self.objects();
        let list = |_, _| async {
            objects.store.list_with_delimiter(Some(&self.cluster)).await.map_err(|error| objects.classify(&error))
        };
        let listed = objects.call(StoreOperation::List, 0, list).await.map_err(|failure| objects.to_error(failure))?;
        for meta in listed.objects {
            let is_probe = meta.location.filename().is_some_and(|name| name.starts_with(PROBE_PREFIX));
            if is_probe && age_of(&meta, SystemTime::now()) >= older_than {
                objects.delete(&meta.location).await.map_err(|failure| objects.to_error(failure))?;
            }
        }
        Ok(())
    }

    /// The total and free bytes of a directory's file system, or `None` for a bucket. May block.
    pub fn space(&self) -> Option<(u64, u64)> {
        local::space(self.objects().directory.as_deref()?)
    }

    /// A counter that grows while slow transfers make progress.
    pub fn slow_progress(&self) -> u64 {
        self.objects().slow_progress.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// See [`StoreRetryPolicy::visibility_delay`].
    pub fn visibility_delay(&self) -> Duration {
        self.objects().policy.visibility_delay
    }

    /// The cluster's directory in a local store, if it is missing. Its disk may not be mounted.
    pub fn missing_directory(&self) -> Option<PathBuf> {
        let directory = self.objects().directory.as_ref()?.join(self.cluster.as_ref());
        (!directory.is_dir()).then_some(directory)
    }

    fn key(&self, id: SegmentId) -> Path {
        self.cluster.clone().join(format!("{:02x}", name_hash(id))).join(id.to_string())
    }
}

fn listed(meta: &ObjectMeta, depth: usize, now: SystemTime) -> Option<Listed> {
    let mut parts = meta.location.parts().skip(depth);
    let (hash, name) = (parts.next()?, parts.next()?);
    let id = SegmentId::parse(name.as_ref())?;
    if parts.next().is_some() || hash.as_ref() != format!("{:02x}", name_hash(id)) || name.as_ref() != id.to_string() {
        return None;
    }
    Some((id, meta.size, age_of(meta, now)))
}

fn age_of(meta: &ObjectMeta, now: SystemTime) -> Duration {
    let stored = UNIX_EPOCH + Duration::from_millis(meta.last_modified.timestamp_millis().max(0) as u64);
    now.duration_since(stored).unwrap_or_default()
}

/// Chooses one of 256 folders, uniformly even for consecutive ids (the finalizer of splitmix64).
fn name_hash(id: SegmentId) -> u8 {
    let mut mixed = id.session.0.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(id.sequence);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed >> 56) as u8
}

/// Gets the directory and the cluster's id.
type OpenDirectory = fn(&str, &str) -> Result<Objects, SegmentError>;

fn open_blocking(
    config: &StoreConfig,
    environment: &Environment,
    open_directory: OpenDirectory,
) -> Result<Store, SegmentError> {
    let url = config.url.as_str();
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    if config.cluster.is_empty() || config.cluster.len() > 64 || !config.cluster.bytes().all(is_allowed) {
        let why = format!("the cluster id {:?} is not 1 to 64 letters, digits, - or _", config.cluster);
        return Err(address_error(url, &why));
    }
    let (mut objects, prefix) = match url.split_once("://") {
        Some(("file", directory)) => (open_directory(directory, &config.cluster)?, Path::default()),
        Some((scheme @ ("s3" | "gs" | "az"), rest)) => open_bucket(config, scheme, rest, environment)?,
        _ if url.contains(['@', '?']) => return Err(address_error("...", "it is of an unknown kind")),
        _ => return Err(address_error(url, "it is of an unknown kind")),
    };
    objects.is_far = match environment.value(DISTANCE_VARIABLE).map(str::trim) {
        None => objects.is_far,
        Some(word) if word.eq_ignore_ascii_case("far") => true,
        Some(word) if word.eq_ignore_ascii_case("near") => false,
        Some(_) => return Err(environment::bad_setting(DISTANCE_VARIABLE, "it must be `far` or `near`")),
    };
    Ok(Store { reader: Arc::new(Reader::new(objects)), cluster: prefix.join(config.cluster.as_str()) })
}

fn open_local(directory: &str, cluster: &str) -> Result<Objects, SegmentError> {
    if !directory.starts_with('/') {
        return Err(address_error(&format!("file://{directory}"), "its directory is not absolute"));
    }
    let root = PathBuf::from(directory);
    let opened = local::open(&root, cluster)?;
    // Reads resolve a link only once, and a put must go to the same directory.
    let root = root.canonicalize().map_err(|error| classify::classify_io(&error, directory))?;
    Ok(Objects::new(Arc::new(opened), Some(root), directory))
}

/// Makes no call on the directory, which may be missing or may hang. Each request looks for it.
fn open_absent(directory: &str, _cluster: &str) -> Result<Objects, SegmentError> {
    let root = Path::parse(directory).map_err(|_| SegmentError::NoDirectory { path: directory.to_owned() })?;
    let opened = Arc::new(PrefixStore::new(LocalFileSystem::new(), root));
    // It may be on NFS, which needs the more patient policy.
    Ok(Objects::with_policy(opened, Some(directory.into()), directory, StoreRetryPolicy::SHARED))
}

fn open_bucket(
    config: &StoreConfig,
    scheme: &str,
    rest: &str,
    environment: &Environment,
) -> Result<(Objects, Path), SegmentError> {
    let url = config.url.as_str();
    // Azure's tools put a shared access signature into the query.
    if scheme == "az" && rest.contains('?') {
        return Err(holds_credentials(url));
    }
    let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    check_bucket_name(url, name)?;
    let prefix = Path::parse(prefix.trim_matches('/')).map_err(|_| address_error(url, "its prefix is not a path"))?;
    let endpoint = config.s3_endpoint.as_deref();
    let bucket: Arc<dyn Bucket> = match scheme {
        "gs" => Arc::new(google::GoogleBucket::open(name, endpoint, environment)?),
        "az" => Arc::new(azure::AzureContainer::open(name, endpoint, environment)?),
        _ => Arc::new(s3::S3Bucket::open(name, endpoint, environment)?),
    };
    Ok((Objects::of_bucket(bucket, url), prefix))
}

fn check_bucket_name(url: &str, bucket: &str) -> Result<(), SegmentError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if bucket.contains('@') || bucket.contains(':') {
        return Err(holds_credentials(url));
    }
    if bucket.is_empty() || !bucket.bytes().all(is_allowed) {
        return Err(address_error(url, "it names no bucket"));
    }
    Ok(())
}

fn holds_credentials(url: &str) -> SegmentError {
    let scheme = url.split(':').next().unwrap_or_default();
    address_error(&format!("{scheme}://..."), "it must not contain credentials")
}

fn address_error(url: &str, why: &str) -> SegmentError {
    SegmentError::Address { url: url.to_owned(), why: why.to_owned() }
}

#[cfg(test)]
#[path = "store/store_test.rs"]
mod tests;

#[cfg(test)]
mod slow_store_test;

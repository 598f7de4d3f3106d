//! Runs every request to the store, with throttling, fault injection, a deadline and retries.
//!
//! Not here: the content of objects ([`crate::format`]) and its verification (`reader.rs`).
//!
//! Invariants:
//! - The number of concurrent requests is limited, and each try has a deadline.
//! - Only transient errors are retried.
//! - Every request can be repeated, because a name is only ever used for one content.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{
    GetOptions, GetRange, GetResult, GetResultPayload, ObjectStore, ObjectStoreExt, PutOptions, PutPayload,
};
use pando_metrics::Wait;
use pando_tasks::MachineLimits;
use pando_types::limits::{DIRECTORY_REQUESTS_MAX, SEGMENT_BYTES_MAX};
use tokio::time::Instant;

use super::bucket::Bucket;
use super::chunk_buffer::ChunkBuffer;
use super::classify::{classify, classify_io};
use super::credentials::Keys;
use super::hedge::{Hedging, RequestClass};
use super::retry::StoreRetryPolicy;
use super::throttle::Throttle;
use super::transport::TransferProgress;
use crate::error::SegmentError;
use crate::faults::{Fault, StoreFaults, StoreOperation, damage};

/// Concurrent transfers extend a request's deadline by at most the time for these bytes: a minute.
const SHARED_BYTES_MAX: u64 = 60_000_000;
/// The same limit for a directory, which reports no progress. It covers all concurrent uploads and
/// staged copies of a client.
const DIRECTORY_SHARED_BYTES_MAX: u64 = 16 * SEGMENT_BYTES_MAX as u64;

/// A read of a directory from this size on is worth a second hand-over to a blocking thread, which
/// spares it the zeroing of its buffer.
const LARGE_READ_BYTES: u64 = 512 << 10;
/// Copying this much from the page cache takes less time than a hand-over to a blocking thread.
const CACHED_READ_BYTES_MAX: u64 = 128 << 10;

/// How often the deadline of a running request is recomputed.
const DEADLINE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestFailure {
    /// There is no such object.
    Missing,
    /// The object ends before the range begins.
    Short,
    /// Anything else.
    Other(SegmentError),
}

/// A range of an object, and the size of the whole object.
#[derive(Debug, Clone)]
pub(crate) struct ObjectPart {
    pub bytes: Bytes,
    pub object_bytes: u64,
}

/// The objects of a store, accessed with retries.
#[derive(Debug, Clone)]
pub(crate) struct Objects {
    pub(super) store: Arc<dyn ObjectStore>,
    /// Set if the store is a bucket.
    pub(super) bucket: Option<Arc<dyn Bucket>>,
    /// An object that must be seen before any other is read or written.
    pub(super) expected_identity: Option<Path>,
    /// See [`crate::Store::reconnect`].
    pub(super) has_worked: bool,
    pub(super) identity_seen: Arc<OnceLock<()>>,
    /// See [`crate::Store::slow_progress`].
    pub(super) slow_progress: Arc<AtomicU64>,
    /// See [`crate::Store::failed_tries`].
    pub(super) failed_tries: Arc<AtomicU64>,
    /// Set if the store is a directory.
    pub(crate) directory: Option<PathBuf>,
    is_on_local_disk: bool,
    /// The store's address, for messages.
    pub(crate) name: Arc<str>,
    pub(crate) policy: StoreRetryPolicy,
    pub(crate) faults: Option<StoreFaults>,
    /// See [`crate::Store::is_far`].
    pub(super) is_far: bool,
    hedging: Arc<Hedging>,
    throttle: Arc<Throttle>,
    /// The total size of all running transfers.
    transfer_bytes: Arc<AtomicU64>,
}

/// Counts the bytes of a transfer while it runs.
struct TransferGuard<'a>(&'a AtomicU64, u64);

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Objects {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, directory: Option<PathBuf>, name: &str) -> Objects {
        let policy = match &directory {
            Some(root) if super::local::is_shared(root) => StoreRetryPolicy::SHARED,
            Some(_) => StoreRetryPolicy::LOCAL,
            None => StoreRetryPolicy::REMOTE,
        };
        let is_on_local_disk = directory.as_deref().is_some_and(super::local::is_on_local_disk);
        Objects { is_on_local_disk, ..Objects::with_policy(store, directory, name, policy) }
    }

    pub(super) fn with_policy(
        store: Arc<dyn ObjectStore>,
        directory: Option<PathBuf>,
        name: &str,
        policy: StoreRetryPolicy,
    ) -> Objects {
        let requests_max =
            if directory.is_some() { DIRECTORY_REQUESTS_MAX } else { MachineLimits::of_process().store_requests() };
        Objects {
            is_far: directory.is_none(),
            store,
            bucket: None,
            failed_tries: Arc::default(),
            expected_identity: None,
            has_worked: false,
            identity_seen: Arc::default(),
            slow_progress: Arc::default(),
            directory,
            is_on_local_disk: false,
            name: name.into(),
            policy,
            faults: None,
            hedging: Arc::new(Hedging::new()),
            throttle: Arc::new(Throttle::new(requests_max)),
            transfer_bytes: Arc::default(),
        }
    }

    pub(super) fn of_bucket(bucket: Arc<dyn Bucket>, url: &str) -> Objects {
        let name = bucket.endpoint().map_or_else(|| url.to_owned(), |endpoint| format!("{url} at {endpoint}"));
        let objects = Objects::new(bucket.client(), None, &name);
        Objects { bucket: Some(bucket), ..objects }
    }

    /// The same store for a call that a person waits for.
    pub(super) fn interactive(&self) -> Objects {
        Objects { policy: self.policy.interactive(), ..self.clone() }
    }

    /// The same store for an object that is rewritten. A second request might land after the next
    /// version.
    pub(super) fn without_hedging(&self) -> Objects {
        Objects { is_far: false, ..self.clone() }
    }

    /// Stores an object; durable when this returns.
    pub(crate) async fn put(&self, key: &Path, parts: Vec<Bytes>) -> Result<(), RequestFailure> {
        let payload: PutPayload = parts.into_iter().collect();
        let bytes = payload.content_length() as u64;
        self.require_identity().await?;
        self.call(StoreOperation::Put, bytes, |_, progress| async {
            if let Some(root) = &self.directory {
                return self.put_file(root.join(key.as_ref()), payload.clone()).await;
            }
            let options = PutOptions { extensions: progress.into_extensions(), ..PutOptions::default() };
            match &self.bucket {
                Some(bucket) => bucket.put(key, payload.clone(), options, &self.name).await,
                None => self.store.put(key, payload.clone()).await.map(|_| ()).map_err(|e| self.classify(&e)),
            }
        })
        .await
    }

    async fn put_file(&self, path: PathBuf, payload: PutPayload) -> Result<(), RequestFailure> {
        let put = tokio::task::spawn_blocking(move || super::local::put(&path, payload.as_ref())).await;
        let put = put.map_err(|_| RequestFailure::Other(self.failed("a write was interrupted", false)))?;
        put.map_err(|error| RequestFailure::Other(classify_io(&error, &self.name)))
    }

    /// Fails if the object's folder is missing, which suggests an unmounted disk.
    pub(super) async fn require_folder(&self, key: &Path) -> Result<(), RequestFailure> {
        let Some(object) = self.directory.as_ref().map(|root| root.join(key.as_ref())) else { return Ok(()) };
        // Unlike stat, open makes NFS revalidate the folder and its cached missing names.
        match object.parent() {
            Some(folder) if tokio::fs::File::open(folder).await.is_err_and(|e| e.kind() == ErrorKind::NotFound) => {
                Err(RequestFailure::Other(SegmentError::NoDirectory { path: self.name.to_string() }))
            }
            _ => Ok(()),
        }
    }

    /// Translates the error of a read.
    async fn classify_read(&self, key: &Path, error: &object_store::Error) -> RequestFailure {
        match self.classify(error) {
            RequestFailure::Missing => self.require_folder(key).await.err().unwrap_or(RequestFailure::Missing),
            other => other,
        }
    }

    /// Reads a range that is known to be in the object.
    pub(crate) async fn read_exact(&self, key: &Path, range: Range<u64>) -> Result<Bytes, RequestFailure> {
        let wanted = range.end - range.start;
        let whole = |bytes: Bytes| if bytes.len() as u64 == wanted { Ok(bytes) } else { Err(RequestFailure::Short) };
        if self.directory.is_none() || wanted >= LARGE_READ_BYTES {
            return whole(self.read(key, GetRange::Bounded(range)).await?.bytes);
        }
        self.call(StoreOperation::Get, wanted, |faults, _| {
            let range = range.clone();
            async move {
                if let Some(bytes) = self.read_cached(key, range.clone()) {
                    return whole(damage(&faults, bytes));
                }
                let got = match self.store.get_ranges(key, &[range]).await {
                    Ok(got) => got,
                    Err(error) => return Err(self.classify_read(key, &error).await),
                };
                whole(damage(&faults, got.into_iter().next().unwrap_or_default()))
            }
        })
        .await
    }

    /// A small range of a local disk, if the page cache has it.
    fn read_cached(&self, key: &Path, range: Range<u64>) -> Option<Bytes> {
        let is_worthwhile = self.is_on_local_disk && range.end - range.start <= CACHED_READ_BYTES_MAX;
        let root = self.directory.as_ref().filter(|_| is_worthwhile)?;
        super::local::read_cached(&root.join(key.as_ref()), range)
    }

    /// Reads the last `bytes` of an object, or all of a shorter one.
    pub(crate) async fn read_tail(&self, key: &Path, bytes: u64) -> Result<ObjectPart, RequestFailure> {
        if self.bucket.as_ref().is_none_or(|bucket| bucket.takes_suffix_ranges()) {
            return self.read(key, GetRange::Suffix(bytes)).await;
        }
        // Unlike HEAD, this has an error code when it fails, and a small object needs no more.
        let head = self.read(key, GetRange::Bounded(0..bytes)).await?;
        match head.object_bytes {
            size if size <= bytes => Ok(head),
            size => self.read(key, GetRange::Bounded(size - bytes..size)).await,
        }
    }

    /// Reads a range, or the part of it that lies within the object.
    pub(crate) async fn read(&self, key: &Path, range: GetRange) -> Result<ObjectPart, RequestFailure> {
        let bytes = match &range {
            GetRange::Bounded(range) => range.end - range.start,
            GetRange::Suffix(bytes) => *bytes,
            GetRange::Offset(_) => 0,
        };
        self.require_identity().await?;
        self.call(StoreOperation::Get, bytes, |faults, progress| {
            let extensions = progress.into_extensions();
            let options = GetOptions { range: Some(range.clone()), extensions, ..GetOptions::default() };
            async move {
                let got = match self.get(key, options).await {
                    Ok(got) => got,
                    Err(error) => return Err(self.classify_read(key, &error).await),
                };
                let object_bytes = got.meta.size;
                let bytes = self.body(got).await?;
                Ok(ObjectPart { bytes: damage(&faults, bytes), object_bytes })
            }
        })
        .await
    }

    /// Some S3 servers, such as s3s-fs, fail if a suffix is longer than its object.
    async fn get(&self, key: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        let Some(GetRange::Suffix(bytes)) = options.range else { return self.store.get_opts(key, options).await };
        let head = GetOptions { range: Some(GetRange::Bounded(0..bytes)), ..options.clone() };
        let error = match self.store.get_opts(key, options).await {
            Err(error) if error.to_string().contains("<Code>InternalError</Code>") => error,
            result => return result,
        };
        self.store.get_opts(key, head).await.ok().filter(|got| got.meta.size <= bytes).ok_or(error)
    }

    async fn body(&self, got: GetResult) -> Result<Bytes, RequestFailure> {
        let GetResultPayload::File(file, _) = got.payload else { return self.streamed_body(got).await };
        let read = tokio::task::spawn_blocking(move || super::local::read_range(&file, got.range)).await;
        let read = read.map_err(|_| RequestFailure::Other(self.failed("a read was interrupted", false)))?;
        read.map_err(|error| RequestFailure::Other(classify_io(&error, &self.name)))
    }

    async fn streamed_body(&self, got: GetResult) -> Result<Bytes, RequestFailure> {
        let Some(mut buffer) = ChunkBuffer::take(got.range.end - got.range.start) else {
            return got.bytes().await.map_err(|e| self.classify(&e));
        };
        let mut pieces = got.into_stream();
        while let Some(piece) = pieces.try_next().await.map_err(|e| self.classify(&e))? {
            let too_long = || RequestFailure::Other(self.failed("its answer has the wrong length", true));
            buffer.unfilled().get_mut(..piece.len()).ok_or_else(too_long)?.copy_from_slice(&piece);
            buffer.advance(piece.len());
        }
        Ok(buffer.into_bytes())
    }

    /// Deletes an object. Succeeds if the object does not exist.
    pub(crate) async fn delete(&self, key: &Path) -> Result<(), RequestFailure> {
        let done = self
            .call(StoreOperation::Delete, 0, |_, _| async {
                match &self.bucket {
                    Some(bucket) => bucket.delete(key, &self.name).await,
                    None => self.store.delete(key).await.map_err(|e| self.classify(&e)),
                }
            })
            .await;
        match done {
            Err(RequestFailure::Missing) => Ok(()),
            done => done,
        }
    }

    /// Translates the failure of a request for which "missing" can only mean the store itself.
    pub(crate) fn to_error(&self, failure: RequestFailure) -> SegmentError {
        match failure {
            RequestFailure::Other(error) => error,
            RequestFailure::Missing if self.directory.is_some() => {
                SegmentError::NoDirectory { path: self.name.to_string() }
            }
            RequestFailure::Missing => SegmentError::NoBucket { store: self.name.to_string() },
            RequestFailure::Short => self.failed("it returned less than was stored", false),
        }
    }

    /// Fails if a local store has less than `bytes` free.
    pub(crate) async fn require_space(&self, bytes: u64) -> Result<(), SegmentError> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let space = tokio::task::spawn_blocking(move || super::local::space(&directory)).await;
        match space {
            Ok(Some((_, free))) if free < bytes => Err(SegmentError::Full { store: self.name.to_string() }),
            _ => Ok(()),
        }
    }

    pub(crate) fn failed(&self, why: &str, transient: bool) -> SegmentError {
        SegmentError::Failed { store: self.name.to_string(), why: why.to_owned(), transient }
    }

    pub(super) fn classify(&self, error: &object_store::Error) -> RequestFailure {
        classify(error, &self.name, self.bucket.is_none())
    }

    /// Runs `one_try` until it succeeds, fails permanently, or the retry policy gives up.
    pub(super) async fn call<T, F>(
        &self,
        operation: StoreOperation,
        bytes: u64,
        one_try: impl Fn(Vec<Fault>, TransferProgress) -> F,
    ) -> Result<T, RequestFailure>
    where
        F: Future<Output = Result<T, RequestFailure>>,
    {
        let credentials = self.bucket.as_ref().and_then(|bucket| bucket.credentials());
        let first_began = Instant::now();
        let (mut began, mut failed, mut busy, mut is_renewed) = (first_began, 0, 0, false);
        loop {
            let keys = self.prepare_keys().await?;
            let try_began = Instant::now();
            let running = super::metrics::RunningTry::begin();
            let tried = Wait::Store.during(self.try_hedged(operation, bytes, &one_try)).await;
            drop(running);
            super::metrics::count_try(operation, try_began.into_std(), tried.as_ref().err());
            let mut failure = match tried {
                Ok(value) => {
                    self.throttle.note_success();
                    return Ok(value);
                }
                Err(failure) => failure,
            };
            if !matches!(failure, RequestFailure::Missing | RequestFailure::Short) {
                self.failed_tries.fetch_add(1, Ordering::Relaxed);
            }
            match (&failure, credentials) {
                (RequestFailure::Other(SegmentError::Credentials { .. }), Some(credentials)) if !is_renewed => {
                    let renewed = wait_for_keys(Box::pin(credentials.renew(try_began))).await;
                    is_renewed = renewed.is_ok();
                    match renewed {
                        Ok(renewed) if Some(&renewed) != keys.as_ref() => continue,
                        Ok(_) => {}
                        // The service has given keys before, so this is its outage.
                        Err(RequestFailure::Other(error)) if credentials.is_from_service() => {
                            failure = RequestFailure::Other(self.failed(&error.to_string(), true));
                        }
                        Err(failure) => return Err(failure),
                    }
                }
                (RequestFailure::Other(SegmentError::Busy { .. }), _) => {
                    self.throttle.note_busy();
                    busy += 1;
                    if let Some(pause) = self.policy.busy_pause(busy, first_began.elapsed()) {
                        tracing::debug!(?operation, busy, ?pause, "the object store is busy");
                        Wait::Store.during(tokio::time::sleep(pause)).await;
                        (began, failed) = (Instant::now(), 0);
                        continue;
                    }
                }
                _ => {}
            }
            failed += 1;
            // Always retry once: concurrent transfers may have extended the first try beyond the
            // whole schedule.
            let elapsed = if failed == 1 && self.directory.is_none() { Duration::ZERO } else { began.elapsed() };
            let pause = match &failure {
                RequestFailure::Other(error) if error.is_transient() => self.policy.pause(failed, elapsed),
                _ => None,
            };
            let Some(pause) = pause else { return Err(failure) };
            tracing::debug!(?operation, failed, ?pause, ?failure, "the object store is tried again");
            Wait::Store.during(tokio::time::sleep(pause)).await;
        }
    }

    async fn prepare_keys(&self) -> Result<Option<Keys>, RequestFailure> {
        let Some(credentials) = self.bucket.as_ref().and_then(|bucket| bucket.credentials()) else { return Ok(None) };
        match wait_for_keys(Box::pin(credentials.prepare())).await {
            Err(RequestFailure::Other(error)) if self.has_worked => {
                Err(RequestFailure::Other(self.failed(&error.to_string(), true)))
            }
            keys => keys.map(Some),
        }
    }

    /// Makes one try, and hedges it if the store is far.
    async fn try_hedged<T, F>(
        &self,
        operation: StoreOperation,
        bytes: u64,
        one_try: &impl Fn(Vec<Fault>, TransferProgress) -> F,
    ) -> Result<T, RequestFailure>
    where
        F: Future<Output = Result<T, RequestFailure>>,
    {
        let _permit = self.throttle.admit().await;
        let progress = TransferProgress::default();
        let first = self.try_once(operation, bytes, progress.clone(), one_try);
        match RequestClass::of(operation, bytes) {
            Some(class) if self.is_far => {
                let second = || self.try_once(operation, bytes, TransferProgress::default(), one_try);
                Box::pin(self.hedging.run(class, &progress, || !self.throttle.is_slowed(), first, second)).await
            }
            _ => first.await,
        }
    }

    async fn try_once<T, F>(
        &self,
        operation: StoreOperation,
        bytes: u64,
        progress: TransferProgress,
        one_try: &impl Fn(Vec<Fault>, TransferProgress) -> F,
    ) -> Result<T, RequestFailure>
    where
        F: Future<Output = Result<T, RequestFailure>>,
    {
        self.transfer_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _transfer = TransferGuard(&self.transfer_bytes, bytes);
        let faults = self.faults.as_ref().map(|faults| faults.take(operation)).unwrap_or_default();
        let lost = faults.contains(&Fault::LoseAnswer);
        let began = Instant::now();
        let mut answer = std::pin::pin!(async {
            self.apply_faults(&faults).await?;
            one_try(faults, progress.clone()).await
        });
        let (mut moved, mut deadline) = (began, Duration::ZERO);
        loop {
            if progress.take() {
                moved = Instant::now();
                self.slow_progress.fetch_add(u64::from(began.elapsed() > self.policy.try_timeout), Ordering::Relaxed);
            }
            // The deadline never shrinks, because finished transfers have used the link too.
            deadline = deadline.max(self.deadline(bytes));
            let left = deadline.saturating_sub(moved.elapsed());
            if left.is_zero() {
                return Err(self.timed_out(deadline));
            }
            match tokio::time::timeout(left.min(DEADLINE_INTERVAL), &mut answer).await {
                Ok(_) if lost => return Err(self.unreachable("injected: the answer was lost".to_owned())),
                Ok(answer) => return answer,
                Err(_) => {}
            }
        }
    }

    /// How long a try may show no progress. All running transfers share the link to the store.
    fn deadline(&self, bytes: u64) -> Duration {
        let shared_max = if self.directory.is_some() { DIRECTORY_SHARED_BYTES_MAX } else { SHARED_BYTES_MAX };
        self.policy.try_deadline(bytes.max(self.transfer_bytes.load(Ordering::Relaxed).min(shared_max)))
    }

    pub(super) fn timed_out(&self, after: Duration) -> RequestFailure {
        self.unreachable(format!("no answer within {} s", after.as_secs()))
    }

    fn unreachable(&self, why: String) -> RequestFailure {
        RequestFailure::Other(SegmentError::Unreachable { store: self.name.to_string(), why })
    }

    /// Applies the faults that take effect before the real request.
    async fn apply_faults(&self, faults: &[Fault]) -> Result<(), RequestFailure> {
        let store = self.name.to_string();
        for fault in faults {
            match fault {
                Fault::Slow(by) => tokio::time::sleep(*by).await,
                Fault::Refuse => return Err(RequestFailure::Other(self.failed("injected: too busy", true))),
                Fault::Throttle => {
                    return Err(RequestFailure::Other(SegmentError::Busy { store, why: "injected".into() }));
                }
                Fault::Deny => {
                    return Err(RequestFailure::Other(SegmentError::Credentials { store, why: "injected".to_owned() }));
                }
                Fault::Full => return Err(RequestFailure::Other(SegmentError::Full { store })),
                Fault::Forget => return Err(RequestFailure::Missing),
                Fault::LoseAnswer | Fault::Corrupt | Fault::Cut => {}
            }
        }
        Ok(())
    }
}

/// Waits for credentials. The metrics count the wait and any failure for the store.
async fn wait_for_keys(search: impl Future<Output = Result<Keys, SegmentError>>) -> Result<Keys, RequestFailure> {
    Wait::Store.during(search).await.map_err(|error| {
        pando_metrics::STORE.errors.inc();
        RequestFailure::Other(error)
    })
}

//! One funnel for every call to the store: permits, injected faults, deadline, retries and the meaning of errors.
//!
//! Not here: what the objects are ([`crate::format`]) and how their bytes are checked ([`crate::reader`]).
//! Invariants: the calls under way are limited; each try has a deadline; only an error that may pass
//! is tried again; every call may be repeated, since a name is only ever given to one content.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutOptions, PutPayload};
use pando_metrics::Wait;
use pando_types::limits::SEGMENT_BYTES_MAX;
use tokio::time::Instant;

use super::classify::classify;
use super::credentials::Keys;
use super::retry::RetryPolicy;
use super::s3::Bucket;
use super::throttle::Throttle;
use super::transport::Progress;
use crate::error::SegmentError;
use crate::faults::{Fault, Faults, Operation, spoil};

/// What others move counts for a call's deadline up to so many bytes: a minute.
const SHARED_BYTES_MAX: u64 = 60_000_000;
/// The same for a directory, which shows no progress: all uploads and staged copies of a client.
const DIRECTORY_SHARED_BYTES_MAX: u64 = 16 * SEGMENT_BYTES_MAX as u64;

/// How often a call's deadline is looked at again.
const DEADLINE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a call came to nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// There is no such object.
    Missing,
    /// The object ends before the range begins.
    Short,
    /// Anything else.
    Other(SegmentError),
}

/// Bytes of an object and the size of all of it.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    pub bytes: Bytes,
    pub object_bytes: u64,
}

/// The store, from below the retries up.
#[derive(Debug, Clone)]
pub(crate) struct Objects {
    pub(super) store: Arc<dyn ObjectStore>,
    /// The store's bucket, if it is one.
    pub(super) bucket: Option<Arc<Bucket>>,
    /// An object that must be seen before any other is read or written.
    pub(super) expected_identity: Option<Path>,
    pub(super) identity_seen: Arc<OnceLock<()>>,
    /// See [`crate::Store::slow_progress`].
    pub(super) slow_progress: Arc<AtomicU64>,
    /// The store's directory, if it is one.
    pub(crate) directory: Option<PathBuf>,
    /// The store's address, for messages.
    pub(crate) name: Arc<str>,
    pub(crate) policy: RetryPolicy,
    pub(crate) faults: Option<Faults>,
    throttle: Arc<Throttle>,
    /// Bytes that the calls under way are to move.
    moving: Arc<AtomicU64>,
}

/// Counts the bytes of a call while it is under way.
struct Moving<'a>(&'a AtomicU64, u64);

impl Drop for Moving<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Objects {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, directory: Option<PathBuf>, name: &str) -> Objects {
        let policy = match &directory {
            Some(root) if super::local::is_shared(root) => RetryPolicy::SHARED,
            Some(_) => RetryPolicy::LOCAL,
            None => RetryPolicy::REMOTE,
        };
        Objects {
            store,
            bucket: None,
            expected_identity: None,
            identity_seen: Arc::default(),
            slow_progress: Arc::default(),
            directory,
            name: name.into(),
            policy,
            faults: None,
            throttle: Arc::new(Throttle::new()),
            moving: Arc::default(),
        }
    }

    pub(super) fn of_bucket(bucket: Bucket, name: &str) -> Objects {
        let objects = Objects::new(Arc::new(bucket.client.clone()), None, name);
        Objects { bucket: Some(Arc::new(bucket)), ..objects }
    }

    /// The same store for a call that a person waits for.
    pub(super) fn impatient(&self) -> Objects {
        Objects { policy: self.policy.impatient(), ..self.clone() }
    }

    /// Stores an object; durable when this returns.
    pub(crate) async fn put(&self, key: &Path, parts: Vec<Bytes>) -> Result<(), Failure> {
        let payload: PutPayload = parts.into_iter().collect();
        let bytes = payload.content_length() as u64;
        self.require_identity().await?;
        self.call(Operation::Put, bytes, |_, progress| async {
            // It would be made anew, on whatever lies below a disk that is not mounted.
            self.require_folder(key).await?;
            let options = PutOptions { extensions: progress.into_extensions(), ..PutOptions::default() };
            let put = match &self.bucket {
                Some(bucket) => bucket.put(key, payload.clone(), options).await,
                None => self.store.put(key, payload.clone()).await,
            };
            put.map(|_| ()).map_err(|e| self.meaning(&e))
        })
        .await
    }

    /// Refuses to say anything of an object whose whole folder is away: a disk that is not mounted.
    async fn require_folder(&self, key: &Path) -> Result<(), Failure> {
        let Some(object) = self.directory.as_ref().map(|root| root.join(key.as_ref())) else { return Ok(()) };
        // Unlike stat, open makes NFS revalidate the folder, and the names that it has cached as absent.
        match object.parent() {
            Some(folder) if tokio::fs::File::open(folder).await.is_err_and(|e| e.kind() == ErrorKind::NotFound) => {
                Err(Failure::Other(SegmentError::NoDirectory { path: self.name.to_string() }))
            }
            _ => Ok(()),
        }
    }

    /// What a failed read means.
    async fn unread(&self, key: &Path, error: &object_store::Error) -> Failure {
        match self.meaning(error) {
            Failure::Missing => self.require_folder(key).await.err().unwrap_or(Failure::Missing),
            other => other,
        }
    }

    /// Reads a range that is known to be in the object.
    pub(crate) async fn read_exact(&self, key: &Path, range: Range<u64>) -> Result<Bytes, Failure> {
        let wanted = range.end - range.start;
        let whole = |bytes: Bytes| if bytes.len() as u64 == wanted { Ok(bytes) } else { Err(Failure::Short) };
        if self.bucket.is_some() {
            return whole(self.read(key, GetRange::Bounded(range)).await?.bytes);
        }
        self.call(Operation::Get, wanted, |faults, _| {
            let range = range.clone();
            async move {
                let got = match self.store.get_ranges(key, &[range]).await {
                    Ok(got) => got,
                    Err(error) => return Err(self.unread(key, &error).await),
                };
                whole(spoil(&faults, got.into_iter().next().unwrap_or_default()))
            }
        })
        .await
    }

    /// Reads what the object has of a range.
    pub(crate) async fn read(&self, key: &Path, range: GetRange) -> Result<Part, Failure> {
        let bytes = match &range {
            GetRange::Bounded(range) => range.end - range.start,
            GetRange::Suffix(bytes) => *bytes,
            GetRange::Offset(_) => 0,
        };
        self.require_identity().await?;
        self.call(Operation::Get, bytes, |faults, progress| {
            let extensions = progress.into_extensions();
            let options = GetOptions { range: Some(range.clone()), extensions, ..GetOptions::default() };
            async move {
                let got = match self.store.get_opts(key, options).await {
                    Ok(got) => got,
                    Err(error) => return Err(self.unread(key, &error).await),
                };
                let object_bytes = got.meta.size;
                let bytes = got.bytes().await.map_err(|e| self.meaning(&e))?;
                Ok(Part { bytes: spoil(&faults, bytes), object_bytes })
            }
        })
        .await
    }

    /// Deletes an object; one that is not there is fine.
    pub(crate) async fn delete(&self, key: &Path) -> Result<(), Failure> {
        let done = self
            .call(Operation::Delete, 0, |_, _| async { self.store.delete(key).await.map_err(|e| self.meaning(&e)) })
            .await;
        match done {
            Err(Failure::Missing) => Ok(()),
            done => done,
        }
    }

    /// The error of a call for something that must exist.
    pub(crate) fn refuse(&self, failure: Failure) -> SegmentError {
        match failure {
            Failure::Other(error) => error,
            Failure::Missing if self.directory.is_some() => SegmentError::NoDirectory { path: self.name.to_string() },
            Failure::Missing => SegmentError::NoBucket { store: self.name.to_string() },
            Failure::Short => self.failed("it returned less than was stored", false),
        }
    }

    /// Refuses what a local store has no room for.
    pub(crate) async fn require_room(&self, bytes: u64) -> Result<(), SegmentError> {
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

    pub(super) fn meaning(&self, error: &object_store::Error) -> Failure {
        classify(error, &self.name, self.directory.is_some())
    }

    /// Calls the store until it answers, or an error stays.
    pub(super) async fn call<T, F>(
        &self,
        operation: Operation,
        bytes: u64,
        one_try: impl Fn(Vec<Fault>, Progress) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let credentials = self.bucket.as_ref().and_then(|bucket| bucket.credentials.as_ref());
        let first_began = Instant::now();
        let (mut began, mut failed, mut busy, mut is_renewed) = (first_began, 0, 0, false);
        loop {
            let keys = match credentials {
                Some(credentials) => Some(wait_for_keys(Box::pin(credentials.prepare())).await?),
                None => None,
            };
            let try_began = Instant::now();
            let tried = Wait::Store.during(self.try_once(operation, bytes, &one_try)).await;
            super::measure::count_try(operation, try_began.into_std(), tried.as_ref().err());
            let failure = match tried {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };
            match (&failure, credentials) {
                (Failure::Other(SegmentError::Credentials { .. }), Some(credentials)) if !is_renewed => {
                    is_renewed = true;
                    if Some(wait_for_keys(Box::pin(credentials.renew(try_began))).await?) != keys {
                        continue;
                    }
                }
                (Failure::Other(SegmentError::Busy { .. }), _) => {
                    self.throttle.slow_down();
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
            // A first try may have had longer than the whole schedule, for the sake of others on the same way.
            let elapsed = if failed == 1 && self.directory.is_none() { Duration::ZERO } else { began.elapsed() };
            let pause = match &failure {
                Failure::Other(error) if error.is_transient() => self.policy.pause(failed, elapsed),
                _ => None,
            };
            let Some(pause) = pause else { return Err(failure) };
            tracing::debug!(?operation, failed, ?pause, ?failure, "the object store is tried again");
            Wait::Store.during(tokio::time::sleep(pause)).await;
        }
    }

    async fn try_once<T, F>(
        &self,
        operation: Operation,
        bytes: u64,
        one_try: &impl Fn(Vec<Fault>, Progress) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let _permit = self.throttle.admit().await;
        self.moving.fetch_add(bytes, Ordering::Relaxed);
        let _moving = Moving(&self.moving, bytes);
        let faults = self.faults.as_ref().map(|faults| faults.take(operation)).unwrap_or_default();
        let lost = faults.contains(&Fault::LoseAnswer);
        let (began, progress) = (Instant::now(), Progress::default());
        let mut answer = std::pin::pin!(async {
            self.suffer(&faults).await?;
            one_try(faults, progress.clone()).await
        });
        let (mut moved, mut deadline) = (began, Duration::ZERO);
        loop {
            if progress.take() {
                moved = Instant::now();
                self.slow_progress.fetch_add(u64::from(began.elapsed() > self.policy.try_timeout), Ordering::Relaxed);
            }
            // It never shrinks: calls that have ended have used the link, too.
            deadline = deadline.max(self.deadline(bytes));
            let left = deadline.saturating_sub(moved.elapsed());
            if left.is_zero() {
                return Err(self.timed_out(deadline));
            }
            match tokio::time::timeout(left.min(DEADLINE_INTERVAL), &mut answer).await {
                Ok(_) if lost => return Err(self.silent("injected: the answer was lost".to_owned())),
                Ok(answer) => return answer,
                Err(_) => {}
            }
        }
    }

    /// How long a try may show no progress: calls that are under way share the link to the store.
    fn deadline(&self, bytes: u64) -> Duration {
        let shared_max = if self.directory.is_some() { DIRECTORY_SHARED_BYTES_MAX } else { SHARED_BYTES_MAX };
        self.policy.try_deadline(bytes.max(self.moving.load(Ordering::Relaxed).min(shared_max)))
    }

    pub(super) fn timed_out(&self, after: Duration) -> Failure {
        self.silent(format!("no answer within {} s", after.as_secs()))
    }

    fn silent(&self, why: String) -> Failure {
        Failure::Other(SegmentError::Unreachable { store: self.name.to_string(), why })
    }

    /// Meets the faults that come before the real store is asked.
    async fn suffer(&self, faults: &[Fault]) -> Result<(), Failure> {
        let store = self.name.to_string();
        for fault in faults {
            match fault {
                Fault::Slow(by) => tokio::time::sleep(*by).await,
                Fault::Refuse => return Err(Failure::Other(self.failed("injected: too busy", true))),
                Fault::Throttle => return Err(Failure::Other(SegmentError::Busy { store, why: "injected".into() })),
                Fault::Deny => {
                    return Err(Failure::Other(SegmentError::Credentials { store, why: "injected".to_owned() }));
                }
                Fault::Full => return Err(Failure::Other(SegmentError::Full { store })),
                Fault::Forget => return Err(Failure::Missing),
                Fault::LoseAnswer | Fault::Corrupt | Fault::Cut => {}
            }
        }
        Ok(())
    }
}

/// Counts the time and the failure of a search for credentials as the store's.
async fn wait_for_keys(search: impl Future<Output = Result<Keys, SegmentError>>) -> Result<Keys, Failure> {
    Wait::Store.during(search).await.map_err(|error| {
        pando_metrics::STORE.errors.inc();
        Failure::Other(error)
    })
}

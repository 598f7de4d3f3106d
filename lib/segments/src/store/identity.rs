//! The object `CLUSTER/IDENTITY`, which distinguishes a cluster's bucket from another bucket with
//! the same name. A directory is recognized by the cluster's folder instead ([`Store::find`]).
//!
//! Invariant: a client that expects this object reads and writes no segment before it has seen it.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use pando_types::request::MountInfo;

use super::objects::{Objects, RequestFailure};
use super::{Environment, Store, StoreConfig, open_absent, open_blocking};
use crate::error::SegmentError;
use crate::faults::StoreOperation;

/// A directory that has worked before and takes longer is on a file system that hangs.
const DIRECTORY_WAIT_MAX: Duration = Duration::from_secs(2);

impl Store {
    /// Opens the store for a client, and checks the credentials and the bucket. If the store is
    /// unreachable, the check is deferred to its first use.
    pub async fn connect(info: &MountInfo, environment: Environment) -> Result<Store, SegmentError> {
        let environment = environment.with_default_endpoint(info.server_endpoint.clone());
        let store = Store::find_in(&StoreConfig::from(info), environment).await?;
        if !store.is_bucket() {
            return Ok(store);
        }
        match store.has_identity().await {
            Ok(false) if info.has_identity => Err(store.other_bucket()),
            Ok(_) => Ok(store),
            // S3 gives this error for a missing object if the key may not list the bucket.
            Err(SegmentError::Forbidden { .. }) if !info.has_identity => Ok(store),
            Err(error) if error.is_transient() => {
                tracing::warn!(%error, "the object store cannot be checked yet");
                let key = info.has_identity.then(|| store.identity_key());
                Ok(store.rebuilt(|objects| objects.expected_identity = key))
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Store::connect`], with settings that have worked before. It sends no request, and
    /// missing credentials or a missing directory count as an outage.
    #[doc(hidden)]
    pub async fn reconnect(info: &MountInfo, environment: Environment) -> Result<Store, SegmentError> {
        let environment = environment.with_default_endpoint(info.server_endpoint.clone());
        let config = StoreConfig::from(info);
        let finding = Store::find_in(&config, environment.clone());
        let store = if !config.url.starts_with("file://") {
            finding.await?
        } else if let Ok(Ok(found)) = tokio::time::timeout(DIRECTORY_WAIT_MAX, finding).await {
            found
        } else {
            open_blocking(&config, &environment, open_absent)?
        };
        let key = (store.is_bucket() && info.has_identity).then(|| store.identity_key());
        Ok(store.rebuilt(|objects| {
            objects.expected_identity = key;
            objects.has_worked = true;
        }))
    }

    /// Whether [`Store::connect`] has deferred its check, and no request has made it since.
    pub fn is_unchecked(&self) -> bool {
        let objects = self.objects();
        objects.expected_identity.is_some() && objects.identity_seen.get().is_none()
    }

    /// Whether the store is a bucket rather than a directory.
    pub fn is_bucket(&self) -> bool {
        self.objects().bucket.is_some()
    }

    /// The endpoint in use, wherever it was set.
    pub fn endpoint(&self) -> Option<&str> {
        self.objects().bucket.as_ref()?.endpoint()
    }

    /// Writes the identity object if it is missing. Servers call this. If the object `was_written`
    /// before, a bucket without any segment of the cluster is refused.
    pub async fn claim(&self, was_written: bool) -> Result<(), SegmentError> {
        if self.has_identity().await? {
            return Ok(());
        }
        let objects = self.objects().interactive();
        let to_error = |failure| objects.to_error(failure);
        if was_written && self.list().try_next().await?.is_none() {
            return Err(self.other_bucket());
        }
        let content = format!("Pando cluster {}\n", self.cluster.filename().unwrap_or_default());
        objects.put(&self.identity_key(), vec![Bytes::from(content)]).await.map_err(to_error)
    }

    async fn has_identity(&self) -> Result<bool, SegmentError> {
        let objects = self.objects().interactive();
        objects.exists(&self.identity_key()).await.map_err(|failure| objects.to_error(failure))
    }

    fn identity_key(&self) -> Path {
        self.cluster.clone().join("IDENTITY")
    }

    fn other_bucket(&self) -> SegmentError {
        self.objects().other_bucket(&self.identity_key())
    }
}

impl Objects {
    /// Makes the check that [`Store::connect`] has deferred, if there is one.
    pub(super) async fn require_identity(&self) -> Result<(), RequestFailure> {
        let Some(key) = self.expected_identity.as_ref().filter(|_| self.identity_seen.get().is_none()) else {
            return Ok(());
        };
        // Boxed, so that this rare call does not enlarge the future of every read.
        if !Box::pin(self.exists(key)).await? {
            return Err(RequestFailure::Other(self.other_bucket(key)));
        }
        self.identity_seen.get_or_init(|| ());
        Ok(())
    }

    /// Uses GET, because the response to HEAD has no error code.
    async fn exists(&self, key: &Path) -> Result<bool, RequestFailure> {
        let ask = |_, _| async { self.store.get(key).await.map(|_| true).map_err(|e| self.classify(&e)) };
        match self.call(StoreOperation::Get, 0, ask).await {
            Err(RequestFailure::Missing) => Ok(false),
            done => done,
        }
    }

    fn other_bucket(&self, key: &Path) -> SegmentError {
        SegmentError::OtherBucket { store: self.name.to_string(), key: key.to_string() }
    }
}

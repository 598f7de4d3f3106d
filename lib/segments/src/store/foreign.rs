//! Reads imported objects from the buckets in which they lie.
//!
//! Not here: listing such a bucket (`foreign/listing.rs`).
//!
//! Invariants:
//! - No request changes a bucket.
//! - Bytes are returned only from an answer that has the imported ETag and size.

mod listing;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{GetOptions, GetRange};
use pando_types::foreign::{ForeignBucket, ForeignObject};

pub use self::listing::{ListedObject, ObjectPage};
use super::objects::{Objects, RequestFailure};
use super::s3::S3Bucket;
use super::{Environment, address_error, check_bucket_name};
use crate::error::SegmentError;
use crate::faults::StoreOperation;

/// The most buckets that keep their connections. Beyond it, all are opened again.
const BUCKETS_OPEN_MAX: usize = 64;

/// The buckets that a client reads imported objects from. Each is opened by its first read.
#[derive(Debug)]
pub struct ForeignBuckets {
    environment: Environment,
    open: parking_lot::Mutex<HashMap<ForeignBucket, Arc<ForeignStore>>>,
    /// Held while a bucket is opened, so that concurrent reads open it once.
    opening: tokio::sync::Mutex<()>,
}

impl ForeignBuckets {
    /// Credentials and settings come from `environment`.
    pub fn new(environment: Environment) -> ForeignBuckets {
        ForeignBuckets { environment, open: parking_lot::Mutex::default(), opening: tokio::sync::Mutex::default() }
    }

    /// Reads a range that is not empty and lies within the object. Every error names the object.
    pub async fn read(&self, object: &ForeignObject, range: Range<u64>) -> Result<Bytes, SegmentError> {
        self.try_read(object, range).await.map_err(|error| ForeignBuckets::explain(object, error))
    }

    /// Like [`ForeignBuckets::read`], with the bucket's own error.
    #[doc(hidden)]
    pub async fn try_read(&self, object: &ForeignObject, range: Range<u64>) -> Result<Bytes, SegmentError> {
        self.store(&object.bucket).await?.read(object, range).await
    }

    /// Makes an error name the object and its credentials.
    #[doc(hidden)]
    pub fn explain(object: &ForeignObject, error: SegmentError) -> SegmentError {
        match error {
            SegmentError::OriginalChanged { .. } | SegmentError::OriginalUnreadable { .. } => error,
            other => {
                let with = match &object.bucket.profile {
                    Some(profile) => format!("the profile {profile:?}"),
                    None => "this machine's default credentials".to_owned(),
                };
                SegmentError::OriginalUnreadable { object: object.to_string(), why: format!("with {with}: {other}") }
            }
        }
    }

    /// A failure is not remembered, so a profile that is added later needs no new mount.
    async fn store(&self, bucket: &ForeignBucket) -> Result<Arc<ForeignStore>, SegmentError> {
        let find = || self.open.lock().get(bucket).cloned();
        if let Some(store) = find() {
            return Ok(store);
        }
        let _opening = self.opening.lock().await;
        if let Some(store) = find() {
            return Ok(store);
        }
        let store = Arc::new(ForeignStore::open(bucket.clone(), self.environment.clone()).await?);
        let mut open = self.open.lock();
        if open.len() >= BUCKETS_OPEN_MAX {
            open.clear();
        }
        open.insert(bucket.clone(), store.clone());
        Ok(store)
    }
}

/// A bucket that is not the cluster's.
#[derive(Debug)]
pub struct ForeignStore {
    address: ForeignBucket,
    bucket: Arc<S3Bucket>,
    objects: Objects,
}

impl ForeignStore {
    /// Sends no request. A named profile takes precedence over keys in the environment, which may
    /// be those of the cluster's own store.
    pub async fn open(address: ForeignBucket, environment: Environment) -> Result<ForeignStore, SegmentError> {
        // Opening reads files.
        tokio::task::spawn_blocking(move || ForeignStore::open_blocking(address, environment))
            .await
            .unwrap_or_else(|e| Err(address_error("...", &format!("opening it was interrupted: {e}"))))
    }

    fn open_blocking(mut address: ForeignBucket, environment: Environment) -> Result<ForeignStore, SegmentError> {
        let url = format!("s3://{}", address.name);
        check_bucket_name(&url, &address.name)?;
        let environment = match &address.profile {
            Some(profile) => environment.for_profile(profile)?,
            None => environment,
        };
        let bucket = Arc::new(S3Bucket::open(&address.name, address.endpoint.as_deref(), &environment)?);
        address.endpoint.clone_from(&bucket.endpoint);
        let objects = Objects::of_bucket(bucket.clone(), &url);
        Ok(ForeignStore { address, bucket, objects })
    }

    /// The bucket, with the endpoint that the environment has chosen.
    pub fn address(&self) -> &ForeignBucket {
        &self.address
    }

    /// Whether a request can name this key without changing it.
    pub fn is_readable(key: &str) -> bool {
        path_of(key).is_some()
    }

    async fn read(&self, object: &ForeignObject, range: Range<u64>) -> Result<Bytes, SegmentError> {
        let changed = |why| SegmentError::OriginalChanged { object: object.to_string(), why };
        let objects = &self.objects;
        let path = path_of(&object.key).filter(|_| is_valid_etag(&object.etag));
        let path = path.ok_or_else(|| objects.failed("the key or the ETag cannot be sent", false))?;
        let wanted = range.end - range.start;
        let read = objects.call(StoreOperation::Get, wanted, |_, progress| async {
            let options = GetOptions {
                range: Some(GetRange::Bounded(range.clone())),
                if_match: Some(format!("\"{}\"", object.etag)),
                extensions: progress.into_extensions(),
                ..GetOptions::default()
            };
            let got = match objects.store.get_opts(&path, options).await {
                Err(object_store::Error::Precondition { .. }) => return Ok(None),
                got => got.map_err(|error| objects.classify(&error))?,
            };
            // Some stores ignore If-Match.
            if got.meta.e_tag.as_deref().map(unquoted) != Some(&object.etag) || got.meta.size != object.bytes {
                return Ok(None);
            }
            match got.bytes().await.map_err(|error| objects.classify(&error))? {
                bytes if bytes.len() as u64 == wanted => Ok(Some(bytes)),
                _ => Err(RequestFailure::Other(objects.failed("its answer has the wrong length", true))),
            }
        });
        match read.await {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) | Err(RequestFailure::Short) => Err(changed("has changed")),
            Err(RequestFailure::Missing) => Err(changed("was removed")),
            Err(RequestFailure::Other(error)) => Err(error),
        }
    }
}

fn path_of(key: &str) -> Option<Path> {
    Path::parse(key).ok().filter(|path| !key.is_empty() && path.as_ref() == key)
}

fn unquoted(etag: &str) -> &str {
    etag.trim_matches('"')
}

fn is_valid_etag(etag: &str) -> bool {
    !etag.is_empty() && etag.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"')
}

//! Uploads an object to S3 so that the store verifies its bytes.
//!
//! Every store verifies a signed SHA-256, but that takes half of a writer's CPU time. Amazon and
//! some others also verify a CRC, and show it by returning its header. So the first large uploads
//! carry both, and later ones only the CRC if it came back.
//!
//! Invariant: an upload without a SHA-256 only succeeds if the store has returned its CRC.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{ObjectStore, PutOptions, PutPayload, PutResult, Result};
use pando_tasks::MachineLimits;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::hashing::{HashThreads, Upload};
use crate::store::classify::{demands_checksum, may_dislike_headers};
use crate::store::environment::Environment;
use crate::store::receipt;
use crate::store::transport::TransferProgress;

const CRC_HEADER: &str = "x-amz-checksum-crc64nvme";
/// A smaller upload always has a SHA-256, which costs it less than a millisecond.
const CRC_UPLOAD_BYTES_MIN: usize = 1 << 20;
/// Longer than the first upload to S3. If no answer has come by then, the CPU is not the limit.
const HASH_WAIT_MAX: Duration = Duration::from_millis(250);

/// Whether the store verifies a CRC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrcSupport {
    Unknown,
    Verified,
    /// It does not, or the user has chosen how uploads are verified.
    Unused,
}

pub(super) struct Uploader {
    signed: AmazonS3,
    /// Adds a checksum header. Object Lock requires one, but not every store supports it.
    signed_with_header: AmazonS3,
    signed_with_crc: AmazonS3,
    only_crc: AmazonS3,
    needs_header: AtomicBool,
    crc_support: Mutex<CrcSupport>,
    /// Limits the hashing to half of the cores until the support is known. Otherwise the first
    /// answer would wait for a core until all the buffers of a checkpoint are hashed.
    first_hashes: Semaphore,
    hash_threads: HashThreads,
}

impl Uploader {
    pub(super) fn new(builder: AmazonS3Builder, environment: &Environment, is_aws: bool) -> Result<Uploader> {
        let has_algorithm = environment.value("AWS_CHECKSUM_ALGORITHM").is_some();
        let is_chosen = has_algorithm || environment.value("AWS_UNSIGNED_PAYLOAD").is_some();
        let with_crc = builder.clone().with_checksum_algorithm(Checksum::CRC64NVME);
        let cores = MachineLimits::of_process().cores;
        Ok(Uploader {
            signed: builder.clone().build()?,
            signed_with_header: builder.with_checksum_algorithm(Checksum::SHA256).build()?,
            signed_with_crc: with_crc.clone().build()?,
            only_crc: with_crc.with_unsigned_payload(true).build()?,
            needs_header: AtomicBool::new(is_aws && !has_algorithm),
            crc_support: Mutex::new(if is_chosen { CrcSupport::Unused } else { CrcSupport::Unknown }),
            first_hashes: Semaphore::new(cores.div_ceil(2)),
            hash_threads: HashThreads::new(cores),
        })
    }

    pub(super) async fn put(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<()> {
        if payload.content_length() < CRC_UPLOAD_BYTES_MIN {
            return self.put_signed(key, payload, options).await;
        }
        let (support, permit) = self.support_and_permit().await;
        let result = match support {
            CrcSupport::Unknown => {
                let upload = self.hash(&self.signed_with_crc, key, payload.clone(), options.clone()).await;
                drop(permit);
                upload.await
            }
            CrcSupport::Verified => self.only_crc.put_opts(key, payload.clone(), options.clone()).await,
            CrcSupport::Unused => return self.put_signed(key, payload, options).await,
        };
        match result {
            Ok(result) if receipt::values(&result, CRC_HEADER).next().is_some() => self.learn(CrcSupport::Verified),
            Ok(_) if support == CrcSupport::Unknown => self.learn(CrcSupport::Unused),
            Err(error) if !may_dislike_headers(&error) => return Err(error),
            // The store has ignored the CRC, does not know it, or has a policy that demands a
            // signed body. If it refuses this upload too, the CRC was not the reason.
            _ => {
                self.put_signed(key, payload, options).await?;
                self.learn(CrcSupport::Unused);
            }
        }
        Ok(())
    }

    /// There is a permit to hash only while the support is unknown.
    async fn support_and_permit(&self) -> (CrcSupport, Option<SemaphorePermit<'_>>) {
        let mut permit = None;
        if *self.crc_support.lock() == CrcSupport::Unknown {
            permit = tokio::time::timeout(HASH_WAIT_MAX, self.first_hashes.acquire()).await.ok().and_then(|it| it.ok());
        }
        match *self.crc_support.lock() {
            CrcSupport::Unknown => (CrcSupport::Unknown, permit),
            known => (known, None),
        }
    }

    /// One upload for which the CRC has failed outweighs all others.
    fn learn(&self, support: CrcSupport) {
        let mut known = self.crc_support.lock();
        if *known != CrcSupport::Unused {
            *known = support;
        }
    }

    /// Adds a checksum header once the store has demanded one.
    async fn put_signed(&self, key: &Path, payload: PutPayload, options: PutOptions) -> Result<()> {
        if !self.needs_header.load(Ordering::Relaxed) {
            let upload = self.hash(&self.signed, key, payload.clone(), options.clone()).await;
            match upload.await {
                Err(error) if demands_checksum(&error) => self.needs_header.store(true, Ordering::Relaxed),
                done => return done.map(|_| ()),
            }
        }
        let upload = self.hash(&self.signed_with_header, key, payload, options).await;
        upload.await.map(|_| ())
    }

    /// Hashes a large payload on another thread. A small one is hashed when its upload is polled.
    async fn hash(&self, client: &AmazonS3, key: &Path, payload: PutPayload, options: PutOptions) -> Upload<PutResult> {
        let is_small = payload.content_length() < CRC_UPLOAD_BYTES_MIN;
        if let Some(progress) = options.extensions.get::<TransferProgress>() {
            progress.note_unsent();
        }
        let client = client.clone();
        let key = key.clone();
        let upload = async move { client.put_opts(&key, payload, options).await }.boxed();
        if is_small { upload } else { self.hash_threads.start(upload).await }
    }
}

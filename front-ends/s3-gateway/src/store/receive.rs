//! Receives the body of a request into a draft, and checks its length and its checksums.

use bytes::Bytes;
use futures::StreamExt;
use http::StatusCode;
use pando_client::user_client::TemporaryFile;
use pando_types::FsError;
use s3s::dto::StreamingBlob;
use tokio::task::JoinHandle;

use super::Requester;
use super::draft::Draft;
use crate::checksum::BodyHasher;
use crate::error::{ApiError, ApiResult, refusal, require};
use crate::headers::StatedChecksums;
use crate::limits::{HASHED_BYTES, QUOTA_CHECK_BYTES_MIN, REQUEST_BYTES_MAX, SMALL_OBJECT_BYTES_MAX};
use crate::record::{ObjectInode, ObjectRecord};

pub(crate) struct RequestBody {
    pub stream: Option<StreamingBlob>,
    pub length: Option<i64>,
    pub checksums: StatedChecksums,
}

impl RequestBody {
    /// The announced size.
    pub fn size(&self) -> u64 {
        self.length.unwrap_or(0).max(0) as u64
    }

    pub fn is_large(&self) -> bool {
        self.size() > SMALL_OBJECT_BYTES_MAX as u64
    }

    async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        // The text names the cause, whichever stream of `s3s` has wrapped it.
        stream.next().await.transpose().map_err(|error| match error.to_string() {
            text if text.contains("Sha256Mismatch") => {
                ApiError::custom(StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch", "the body has another SHA-256")
            }
            text if text.contains("SignatureMismatch") => {
                refusal!(SignatureDoesNotMatch, "a chunk has a wrong signature")
            }
            text => refusal!(
                IncompleteBody,
                "the body did not arrive whole: {}",
                text.rsplit(": ").next().unwrap_or_default()
            ),
        })
    }

    /// Adds to `small` until that is too large, and returns the piece that does not fit.
    async fn read_small(&mut self, small: &mut Vec<u8>) -> ApiResult<Option<Bytes>> {
        while let Some(piece) = self.next().await? {
            if small.len() + piece.len() > SMALL_OBJECT_BYTES_MAX {
                return Ok(Some(piece));
            }
            small.extend_from_slice(&piece);
        }
        Ok(None)
    }

    /// Writes the rest of the body, while another thread hashes it. Returns the size.
    async fn read_hashing_apart(
        &mut self,
        file: &mut TemporaryFile,
        first: [Bytes; 2],
        hasher: BodyHasher,
    ) -> ApiResult<(u64, BodyHasher)> {
        let (mut first, mut hashing) = (first.into_iter(), hash_apart(hasher, Vec::new()));
        let (mut pieces, mut size, mut hashed) = (Vec::new(), 0, 0);
        while let Some(piece) = if let Some(piece) = first.next() { Some(piece) } else { self.next().await? } {
            file.write(size, &piece).await?;
            size += piece.len() as u64;
            pieces.push(piece);
            if size - hashed >= HASHED_BYTES as u64 {
                hashing = hash_apart(joined(hashing).await?, std::mem::take(&mut pieces));
                hashed = size;
            }
        }
        Ok((size, joined(hash_apart(joined(hashing).await?, pieces)).await?))
    }

    /// Writes and hashes the rest of the body, and holds only one piece. Returns the size.
    async fn read_hashing_here(
        &mut self,
        file: &mut TemporaryFile,
        first: [Bytes; 2],
        mut hasher: BodyHasher,
    ) -> ApiResult<(u64, BodyHasher)> {
        let mut first = first.into_iter();
        let mut size = 0;
        while let Some(piece) = if let Some(piece) = first.next() { Some(piece) } else { self.next().await? } {
            file.write(size, &piece).await?;
            size += piece.len() as u64;
            hasher.update(&piece);
        }
        Ok((size, hasher))
    }

    fn finish(&self, size: u64, hasher: BodyHasher, record: &mut ObjectRecord) -> ApiResult<()> {
        let is_whole = self.length.is_none_or(|length| length as u64 == size);
        require!(is_whole, IncompleteBody, "the body has another length than announced");
        let (md5, checksum) = hasher.finish();
        self.checksums.check(&md5, checksum.as_ref())?;
        (record.etag, record.checksum) = (Some(md5), checksum);
        Ok(())
    }
}

/// Hashes pieces on another thread.
pub(super) fn hash_apart(mut hasher: BodyHasher, pieces: Vec<Bytes>) -> JoinHandle<BodyHasher> {
    if pieces.is_empty() {
        return tokio::spawn(std::future::ready(hasher));
    }
    tokio::task::spawn_blocking(move || {
        pieces.iter().for_each(|piece| hasher.update(piece));
        hasher
    })
}

pub(super) async fn joined(hashing: JoinHandle<BodyHasher>) -> Result<BodyHasher, FsError> {
    hashing.await.map_err(|_| FsError::unavailable("the gateway is stopping"))
}

impl Requester {
    /// Refuses a large body that a directory's quotas have no room for, before it is sent.
    pub async fn check_room(&self, directory: &ObjectInode, bytes: u64) -> Result<(), FsError> {
        if bytes < QUOTA_CHECK_BYTES_MIN {
            return Ok(());
        }
        self.caller.check_room(directory.attr.inode, bytes).await
    }

    /// Stores a body, and notes its ETag and checksum in `record`. Awaits `begin` if it needs a
    /// file.
    pub async fn receive(
        &self,
        mut body: RequestBody,
        record: &mut ObjectRecord,
        begin: impl Future<Output = ApiResult<TemporaryFile>>,
    ) -> ApiResult<Draft> {
        let is_too_large = body.size() > REQUEST_BYTES_MAX;
        require!(!is_too_large, EntityTooLarge, "a PUT or a part has at most 5 GiB; upload smaller parts");
        let (mut hasher, mut small) = (BodyHasher::new(body.checksums.algorithm), Vec::new());
        let more = if body.is_large() { Some(Bytes::new()) } else { body.read_small(&mut small).await? };
        let Some(more) = more else {
            hasher.update(&small);
            body.finish(small.len() as u64, hasher, record)?;
            return Ok(Draft::Small(small));
        };
        let mut file = begin.await?;
        // No upload waits for a permit, because a slow client or a limit can hold one for long.
        let permit = self.upload_permits.try_acquire();
        let first = [small.into(), more];
        let read = if permit.is_ok() {
            Box::pin(body.read_hashing_apart(&mut file, first, hasher)).await
        } else {
            Box::pin(body.read_hashing_here(&mut file, first, hasher)).await
        };
        Draft::of_filled(file, read.and_then(|(size, hasher)| body.finish(size, hasher, record))).await
    }
}

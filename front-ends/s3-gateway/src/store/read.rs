//! Reads the bytes of an object.
//!
//! Invariant: the last bytes of a range are returned only if the file still has the version that
//! was looked up, so that no reader gets a mixture under one ETag.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use pando_client::user_client::VersionedFile;
use pando_types::limits::INLINE_BYTES_MAX;
use pando_types::{Errno, FsError};
use s3s::dto::StreamingBlob;
use tokio::sync::mpsc;

use super::Requester;
use crate::checksum::{Algorithm, BodyHasher, ObjectChecksum};
use crate::error::{ApiError, ApiResult, unless};
use crate::limits::ATTEMPTS_MAX;
use crate::record::ObjectInode;

async fn send(file: VersionedFile, mut range: Range<u64>, to: mpsc::Sender<io::Result<Bytes>>) {
    while !range.is_empty() {
        let Ok(place) = to.reserve().await else { return };
        match file.read(range.clone()).await {
            Ok(bytes) => {
                range.start += bytes.len() as u64;
                place.send(Ok(bytes));
            }
            Err(error) => {
                // The conversion logs a failure of the cluster. The connection is then cut.
                let reason = ApiError::from(error).0.to_string();
                return place.send(Err(io::Error::other(reason)));
            }
        }
    }
}

pub(crate) enum ObjectBytes {
    Inline(Bytes),
    Stored(VersionedFile),
}

impl ObjectBytes {
    /// Reads the first bytes before it returns, so that most failures can still be answered.
    pub async fn into_body(self, mut range: Range<u64>) -> Result<StreamingBlob, FsError> {
        let whole = |bytes: Bytes| Ok(s3s::Body::from(bytes).into());
        let file = match self {
            ObjectBytes::Inline(bytes) => return whole(bytes.slice(range.start as usize..range.end as usize)),
            ObjectBytes::Stored(_) if range.is_empty() => return whole(Bytes::new()),
            ObjectBytes::Stored(file) => file,
        };
        let first = file.read(range.clone()).await?;
        range.start += first.len() as u64;
        if range.is_empty() {
            return whole(first);
        }
        let (sender, mut receiver) = mpsc::channel(1);
        sender.try_send(Ok(first)).ok();
        file.reader().clone().spawn(send(file, range, sender));
        Ok(StreamingBlob::wrap(futures::stream::poll_fn(move |context| receiver.poll_recv(context))))
    }

    /// The MD5 and another checksum of a range.
    pub async fn hash(
        &self,
        mut range: Range<u64>,
        algorithm: Option<Algorithm>,
    ) -> Result<(String, Option<ObjectChecksum>), FsError> {
        let mut hasher = BodyHasher::new(algorithm);
        match self {
            ObjectBytes::Inline(bytes) => hasher.update(&bytes[range.start as usize..range.end as usize]),
            ObjectBytes::Stored(file) => {
                while !range.is_empty() {
                    let bytes = file.read(range.clone()).await?;
                    range.start += bytes.len() as u64;
                    hasher = super::receive::joined(super::receive::hash_apart(hasher, vec![bytes])).await?;
                }
            }
        }
        Ok(hasher.finish())
    }
}

impl Requester {
    /// An object and its bytes, of one version.
    pub async fn open_object(&self, bucket: &str, key: &str) -> ApiResult<(ObjectInode, ObjectBytes)> {
        for _ in 0..ATTEMPTS_MAX {
            let (path, mut object) = self.readable_with_path(bucket, key, true).await?;
            let directory = path.deepest().attr.inode;
            let size = object.size();
            let is_inline = object.content.as_ref().is_none_or(|content| content.extents.is_empty() && !content.more);
            if is_inline && size <= INLINE_BYTES_MAX as u64 {
                let mut bytes = object.content.take().map_or_else(|| object.record.bytes.clone(), |file| file.inline);
                bytes.resize(size as usize, 0);
                self.caller.note_read(directory, size);
                return Ok((object, ObjectBytes::Inline(bytes.into())));
            }
            let file =
                unless(&[Errno::ENOENT, Errno::ESTALE], self.caller.open(object.attr.inode, Some(directory)).await)?;
            if let Some(file) = file.filter(|file| file.version() == object.attr.version) {
                return Ok((object, ObjectBytes::Stored(file)));
            }
        }
        Err(Errno::EAGAIN.into())
    }
}

//! Attributes answered without a server or a lease: for streaming reads, and for `df` in an outage.
//!
//! Invariants: the kernel never caches such an answer; `stat` gets one only for the mount's root.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use pando_client::{Client, HandleId};
use pando_types::acl::ACCESS_XATTR;
use pando_types::{Attr, Errno, FsError, InodeId, XattrName};

use super::Fs;
use crate::limits::{
    ROOT_STAT_AGAIN_TIME_MAX, ROOT_STAT_TIME_MAX, STREAM_ANSWERS_MIN, STREAM_ATTR_AGE_MAX, STREAM_PAUSE_MAX,
};

/// A run of server answers that found an open file unchanged and gave no lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadStream {
    version: u64,
    answers: u32,
    asked: Instant,
}

impl Fs<Client> {
    /// The kernel names a handle when it asks before a `read` or `lseek`, and none for a `stat`.
    pub(crate) async fn getattr_for(&self, inode: InodeId, handle: Option<u64>) -> Result<(Attr, Duration), FsError> {
        if inode == self.inodes.root
            && let Some(last) = self.inodes.last_of_directory(inode)
        {
            return self.ask_about_root(Box::pin(self.getattr(inode))).await.unwrap_or(Ok((last, Duration::ZERO)));
        }
        let Some(handle) = handle else { return self.getattr(inode).await };
        let (since, now) = (self.volume.moment(), Instant::now());
        let stream = self.pages.with(inode, |file| file.stream).flatten();
        if stream.is_some_and(|run| run.answers >= STREAM_ANSWERS_MIN && now - run.asked < STREAM_ATTR_AGE_MAX)
            && let Ok(attr) = self.volume.handle_attr(HandleId(handle))
        {
            self.prepare_size(&attr, since).await;
            self.inodes.told(&attr);
            return Ok((attr, Duration::ZERO));
        }
        let (attr, ttl) = self.getattr(inode).await?;
        let stream = stream.filter(|run| run.version == attr.version && now - run.asked < STREAM_PAUSE_MAX);
        let answers = stream.map_or(1, |run| run.answers.saturating_add(1));
        let stream = ttl.is_zero().then_some(ReadStream { version: attr.version, answers, asked: now });
        self.pages.with(inode, |file| file.stream = stream);
        Ok((attr, ttl))
    }

    /// `df` opens the root, for which the kernel reads its ACL unless the caller is the owner.
    pub(crate) async fn getxattr_or_last(
        &self,
        inode: InodeId,
        name: &[u8],
        size: u32,
    ) -> Result<super::Sized, FsError> {
        if inode == self.inodes.root
            && name == ACCESS_XATTR
            && self.inodes.absent(inode, &XattrName::new(name)?).is_some()
        {
            let answer = self.ask_about_root(Box::pin(self.getxattr(inode, name, size))).await;
            if matches!(answer, Some(Ok(_))) {
                self.inodes.xattrs_change(inode);
            }
            return answer.unwrap_or_else(|| Err(Errno::ENODATA.into()));
        }
        self.getxattr(inode, name, size).await
    }

    /// `None` if the servers seem to be away.
    async fn ask_about_root<T>(&self, question: impl Future<Output = T>) -> Option<T> {
        let timed_out = || self.root_timed_out.lock().unwrap_or_else(PoisonError::into_inner);
        let is_repeated = timed_out().is_some_and(|at| at.elapsed() < ROOT_STAT_TIME_MAX);
        let limit = if is_repeated { ROOT_STAT_AGAIN_TIME_MAX } else { ROOT_STAT_TIME_MAX };
        let answer = tokio::time::timeout(limit, question).await.ok();
        if answer.is_none() && !is_repeated {
            *timed_out() = Some(Instant::now());
        }
        answer
    }
}

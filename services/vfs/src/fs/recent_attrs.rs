//! Attributes of the root that are served without a server or a lease, for `df` in an outage.
//!
//! Invariants: the kernel never caches such a reply, and `stat` gets one only for the mount's root.

use std::time::{Duration, Instant};

use pando_types::acl::ACCESS_XATTR;
use pando_types::{Attr, Errno, FsError, InodeId, XattrName};

use super::KernelRequest;
use crate::limits::{ROOT_STAT_AGAIN_TIME_MAX, ROOT_STAT_TIME_MAX};

impl KernelRequest {
    /// Returns attributes and how long the kernel may cache them. The kernel passes a handle before
    /// a `read` or `lseek`, and none for a `stat`.
    pub async fn getattr(&self, inode: InodeId, handle: Option<u64>) -> Result<(Attr, Duration), FsError> {
        if inode == self.fs.inodes.root
            && let Some(last) = self.fs.inodes.last_directory_attr(inode)
        {
            return self.query_root(Box::pin(self.fetch_attr(inode))).await.unwrap_or(Ok((last, Duration::ZERO)));
        }
        let Some(handle) = handle else { return self.fetch_attr(inode).await };
        let since = self.client.moment();
        let (attr, ttl) = self.attr_before_read(inode, handle).await?;
        self.prepare_seek(&attr, handle, since).await;
        Ok((attr, ttl))
    }

    /// Reads an extended attribute. If the servers are unreachable and the root had no ACL, that
    /// answer is repeated: `df` opens the root, and the kernel reads its ACL unless the caller is
    /// the owner.
    pub(super) async fn getxattr_or_last(
        &self,
        inode: InodeId,
        name: &[u8],
        size: u32,
    ) -> Result<super::XattrReply, FsError> {
        if inode == self.fs.inodes.root
            && name == ACCESS_XATTR
            && self.fs.inodes.xattr_absent_since(inode, &XattrName::new(name)?).is_some()
        {
            let answer = self.query_root(Box::pin(self.fetch_xattr(inode, name, size))).await;
            if matches!(answer, Some(Ok(_))) {
                self.fs.inodes.invalidate_xattrs(inode);
            }
            return answer.unwrap_or_else(|| Err(Errno::ENODATA.into()));
        }
        self.fetch_xattr(inode, name, size).await
    }

    /// Runs a query about the root. Returns `None` if the servers do not answer in time.
    async fn query_root<T>(&self, query: impl Future<Output = T>) -> Option<T> {
        let timed_out = || self.fs.root_timed_out.lock();
        let is_repeated = timed_out().is_some_and(|at| at.elapsed() < ROOT_STAT_TIME_MAX);
        let limit = if is_repeated { ROOT_STAT_AGAIN_TIME_MAX } else { ROOT_STAT_TIME_MAX };
        let answer = tokio::time::timeout(limit, query).await.ok();
        if answer.is_none() && !is_repeated {
            *timed_out() = Some(Instant::now());
        }
        answer
    }
}

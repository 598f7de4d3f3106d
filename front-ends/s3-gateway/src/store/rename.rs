//! Moves a file within its bucket, in one step.
//!
//! Invariant: a file is marked with the request before it moves, so that a repetition finds it.

use pando_types::{Errno, XattrName};
use s3s::S3ErrorCode;

use super::Requester;
use super::write::{Expectation, RACES, WriteTarget};
use crate::error::{ApiError, ApiResult, require, unless};
use crate::headers::precondition_failed;
use crate::limits::ATTEMPTS_MAX;
use crate::record::ObjectInode;

/// Apart from the record, so that writing the mark cannot undo a concurrent change of the tags.
fn mark_name() -> XattrName {
    XattrName::new(b"trusted.pando.s3.rename").expect("the name is valid")
}

impl Requester {
    /// `mark` is the same for a request and its repetitions, and differs for all others.
    pub async fn rename(
        &self,
        source: &WriteTarget<'_>,
        target: &WriteTarget<'_>,
        mark: Option<&str>,
    ) -> ApiResult<()> {
        require!(
            !source.key.is_directory && !target.key.is_directory,
            InvalidArgument,
            "only objects can be renamed; rename a directory on a mount"
        );
        for _ in 0..ATTEMPTS_MAX {
            let from = self.walk(source.bucket, &source.key.parents).await?;
            let moved = self.last_of(&from, &source.key, false).await?.filter(ObjectInode::is_file);
            // After the source, because the first try may still be running.
            if let Some(mark) = mark
                && self.has_mark(target, mark).await?
            {
                return Ok(());
            }
            let moved = moved.ok_or_else(ApiError::no_such_key)?;
            let parent = self.check_removal(from.deepest(), &moved).await?;
            self.caller.prepare_rename(&moved.attr).await?;
            let mut path = self.writable_path(target).await?;
            let Expectation { old, expected } = match self.expectation(&path, target).await {
                Err(error) if *error.0.code() == S3ErrorCode::NoSuchKey => return Err(precondition_failed()),
                expectation => expectation?,
            };
            let is_itself = (parent.inode(), &source.key.name) == (path.directory.inode(), &target.key.name);
            let renamed = async {
                if let Some(mark) = mark {
                    self.caller.set_own_xattr(moved.attr.inode, &mark_name(), mark.into()).await?;
                }
                // rename(2) leaves both names of one file.
                if !is_itself && old.is_some_and(|old| old.attr.inode == moved.attr.inode) {
                    return self.caller.unlink(&parent, &source.key.name, &moved.attr).await;
                }
                self.make_parents(&mut path, &target.key).await?;
                self.caller.rename((&parent, &source.key.name), (&path.directory, &target.key.name), expected).await
            };
            if unless(RACES, renamed.await)?.is_some() {
                self.prune(&from, &source.key).await;
                return Ok(());
            }
        }
        Err(ApiError::contended())
    }

    async fn has_mark(&self, target: &WriteTarget<'_>, mark: &str) -> ApiResult<bool> {
        let path = self.walk(target.bucket, &target.key.parents).await?;
        let Some(found) = self.last_of(&path, &target.key, false).await? else { return Ok(false) };
        let stored = self.caller.getxattr(found.attr.inode, &mark_name()).await;
        Ok(unless(&[Errno::ENODATA, Errno::ENOENT], stored)?.is_some_and(|stored| stored == mark.as_bytes()))
    }
}

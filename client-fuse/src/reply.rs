//! Sends the result of an operation as a FUSE reply. There is one function for each reply type.

use std::time::Duration;

use fuser::{
    FileHandle, Generation, LockType, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyLock, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use pando_client::DirectorySpace;
use pando_types::file_lock::Lock;
use pando_types::{Attr, FsError};
use pando_vfs::{EntryReply, OpenReply, XattrReply};

use crate::convert::{entry_attr, errno, file_attr, open_flags};

const BLOCK_BYTES: u64 = 4096;
/// Without a quota, only disk space limits the number of inodes. `df -i` shows this many as free.
const INODES_FREE: u64 = 1 << 40;

pub(crate) fn created(reply: ReplyCreate, result: Result<(EntryReply, OpenReply), FsError>) {
    match result {
        Ok((entry, opened)) => {
            let (handle, flags) = (FileHandle(opened.handle), open_flags(opened.caching));
            reply.created(&entry.ttl(), &entry_attr(&entry), Generation(entry.fuse_generation), handle, flags);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn space(reply: ReplyStatfs, result: Result<DirectorySpace, FsError>) {
    match result {
        Ok(DirectorySpace { space, free_inodes, .. }) => {
            let (total, free) = ((space.total_bytes / BLOCK_BYTES).max(1), space.free_bytes / BLOCK_BYTES);
            let (block, name) = (BLOCK_BYTES as u32, pando_types::limits::NAME_BYTES_MAX as u32);
            let free_inodes = free_inodes.unwrap_or(INODES_FREE);
            reply.statfs(total, free, free, space.inodes + free_inodes, free_inodes, block, name, block);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn entry(reply: ReplyEntry, result: Result<EntryReply, FsError>) {
    match result {
        Ok(entry) => {
            let (attr, fuse_generation) = (entry_attr(&entry), Generation(entry.fuse_generation));
            reply.entry_with_ttls(&entry.attr_ttl, &entry.name_ttl, &attr, fuse_generation);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn attributes(reply: ReplyAttr, result: Result<(Attr, Duration), FsError>) {
    match result {
        Ok((attr, ttl)) => reply.attr(&ttl, &file_attr(&attr)),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn data(reply: ReplyData, result: Result<impl AsRef<[u8]>, FsError>) {
    match result {
        Ok(data) => reply.data(data.as_ref()),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn empty(reply: ReplyEmpty, result: Result<(), FsError>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn locked(reply: ReplyLock, result: Result<Option<Lock>, FsError>) {
    match result {
        Ok(Some(lock)) => {
            let lock_type = if lock.exclusive { LockType::Write } else { LockType::Read };
            reply.locked(lock.start, lock.end, lock_type, lock.pid);
        }
        Ok(None) => reply.locked(0, 0, LockType::Unlock, 0),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn written(reply: ReplyWrite, result: Result<u32, FsError>) {
    match result {
        Ok(bytes) => reply.written(bytes),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn copied(reply: ReplyCopyFileRange, result: Result<u32, FsError>) {
    match result {
        Ok(bytes) => reply.copied(bytes.into()),
        Err(error) => reply.error(errno(error)),
    }
}

pub(crate) fn xattr(reply: ReplyXattr, result: Result<XattrReply, FsError>) {
    match result {
        Ok(XattrReply::Size(size)) => reply.size(size),
        Ok(XattrReply::Data(data)) => reply.data(&data),
        Err(error) => reply.error(errno(error)),
    }
}

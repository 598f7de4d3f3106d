//! Squashing: some callers count as another user, and what that one may do is checked here, since the kernel checks its own callers.
//!
//! The rules are those of Linux (`fs/namei.c`, `fs/attr.c`, `fs/xattr.c`), for a user with one group and no capabilities. Not here: callers
//! who count as themselves. Invariant: a name is looked up for each caller anew, so that nobody walks where another may.

use std::future::{Future, ready};

use pando_types::acl::{ACCESS_XATTR, Acl, EXECUTE, READ, WRITE};
use pando_types::attr::MODE_SETGID;
use pando_types::command::SetTime;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId, XattrName};

use super::{Caller, Fs, NewName, SetAttr};
use crate::volume::Volume;

/// `S_ISVTX`: who may write in a directory may take away own files only.
const MODE_STICKY: u32 = 0o1000;
/// What a file is opened with to be run (`__FMODE_EXEC`), which FUSE passes on.
const OPEN_TO_RUN: i32 = 0x20;

/// Whose files the mount makes, and as whom it acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Squash {
    /// For every caller; else for root alone.
    pub everybody: bool,
    /// The user that they count as.
    pub uid: u32,
    /// Their group, the only one.
    pub gid: u32,
}

/// What a request needs to be allowed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need<'a> {
    /// All of these bits of an inode ([`READ`], [`WRITE`], [`EXECUTE`]).
    Access(InodeId, u32),
    /// To make, take away or replace a name.
    Name(InodeId, &'a [u8]),
    /// To give a name in one directory up for one in another.
    Move(InodeId, &'a [u8], InodeId),
    /// To read an extended attribute.
    GetXattr(InodeId, &'a [u8]),
    /// To set or remove one.
    SetXattr(InodeId, &'a [u8]),
}

impl<'a> Need<'a> {
    /// What open(2) needs.
    pub(crate) fn open(inode: InodeId, flags: i32) -> Need<'a> {
        let access = match flags & libc::O_ACCMODE {
            _ if flags & OPEN_TO_RUN != 0 => EXECUTE,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        };
        Need::Access(inode, access | if flags & libc::O_TRUNC != 0 { WRITE } else { 0 })
    }

    /// What renameat2(2) needs.
    pub(crate) fn rename(from: (InodeId, &'a [u8]), to: (InodeId, &'a [u8]), flags: u32) -> [Need<'a>; 2] {
        let back = Need::Move(to.0, to.1, from.0);
        let replaces = flags & libc::RENAME_EXCHANGE == 0;
        [Need::Move(from.0, from.1, to.0), if replaces { Need::Name(to.0, to.1) } else { back }]
    }
}

impl<V: Volume> Fs<V> {
    /// As whom a request counts.
    pub(crate) fn caller(&self, uid: u32, gid: u32) -> Caller {
        match self.squash.filter(|squash| squash.everybody || uid == 0) {
            Some(Squash { uid, gid, .. }) => Caller { uid, gid, is_squashed: uid != 0, lacks_fsetid: false },
            None => Caller { uid, gid, is_squashed: false, lacks_fsetid: false },
        }
    }

    /// Does the work if the caller may have it done. EACCES, EPERM.
    pub(crate) async fn allowed<T>(
        &self,
        caller: Caller,
        needs: &[Need<'_>],
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        if caller.is_squashed {
            for need in needs {
                self.check(caller, *need).await?;
            }
        }
        work.await
    }

    pub(super) async fn may_make(&self, new: &NewName) -> Result<(), FsError> {
        self.allowed(new.caller, &[Need::Access(new.parent, WRITE | EXECUTE)], ready(Ok(()))).await
    }

    /// Whether the kernel looks what callers may do.
    pub(crate) fn kernel_checks(&self) -> bool {
        !self.squash.is_some_and(|squash| squash.everybody)
    }

    async fn check(&self, caller: Caller, need: Need<'_>) -> Result<(), FsError> {
        match need {
            Need::Access(inode, wanted) => self.access(caller, inode, wanted).await.map(drop),
            Need::Name(directory, name) => self.may_name(caller, directory, name).await.map(drop),
            Need::Move(from, name, to) => match self.may_name(caller, from, name).await? {
                // Its `..` changes.
                Some(moved) if moved.kind == FileKind::Directory && from != to => {
                    self.access(caller, moved.inode, WRITE).await.map(drop)
                }
                _ => Ok(()),
            },
            Need::GetXattr(inode, name) if name.starts_with(b"user.") => {
                self.access(caller, inode, READ).await.map(drop)
            }
            Need::GetXattr(_, name) if name.starts_with(b"trusted.") => Err(Errno::ENODATA.into()),
            Need::GetXattr(..) => Ok(()),
            Need::SetXattr(inode, name) if name.starts_with(b"user.") => {
                self.access(caller, inode, WRITE).await.map(drop)
            }
            Need::SetXattr(inode, name) => {
                let is_owner = self.volume.getattr(inode).await?.uid == caller.uid;
                allow(is_owner && name.starts_with(b"system."), Errno::EPERM)
            }
        }
    }

    /// EACCES unless all of the wanted bits are granted. For the owner the mode decides, for others an ACL if there is one.
    async fn access(&self, caller: Caller, inode: InodeId, wanted: u32) -> Result<Attr, FsError> {
        let attr = self.volume.getattr(inode).await?;
        let grants = |shift: u32| attr.mode >> shift & wanted == wanted;
        let granted = if caller.uid == attr.uid {
            grants(6)
        } else {
            match self.acl(inode).await? {
                Some(acl) => acl.permits((caller.uid, caller.gid), attr.gid, wanted),
                None => grants(if caller.gid == attr.gid { 3 } else { 0 }),
            }
        };
        allow(granted, Errno::EACCES).map(|()| attr)
    }

    async fn acl(&self, inode: InodeId) -> Result<Option<Acl>, FsError> {
        match self.volume.getxattr(inode, &XattrName::new(ACCESS_XATTR)?).await {
            Ok(value) => Ok(Acl::decode(&value)?),
            Err(error) if matches!(error.errno, Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// What the name means, if it means something.
    async fn may_name(&self, caller: Caller, directory: InodeId, name: &[u8]) -> Result<Option<Attr>, FsError> {
        let of = self.access(caller, directory, WRITE | EXECUTE).await?;
        let found = match self.volume.lookup(directory, &FileName::new(name)?).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(None),
            found => found?,
        };
        let is_own = of.mode & MODE_STICKY == 0 || [of.uid, found.uid].contains(&caller.uid);
        allow(is_own, Errno::EPERM).map(|()| Some(found))
    }

    /// What a squashed caller's setattr comes to. EPERM, EACCES.
    pub(super) async fn may_set(&self, caller: Caller, inode: InodeId, mut to: SetAttr) -> Result<SetAttr, FsError> {
        let attr = self.volume.getattr(inode).await?;
        let times = [to.atime, to.mtime];
        let gives =
            to.uid.is_some_and(|uid| uid != attr.uid) || to.gid.is_some_and(|gid| gid != attr.gid && gid != caller.gid);
        let needs_owner = to.mode.is_some()
            || to.uid.is_some()
            || to.gid.is_some()
            || times.iter().any(|time| matches!(time, Some(SetTime::At(_))));
        let is_owner = caller.uid == attr.uid;
        allow(!gives && (is_owner || !needs_owner), Errno::EPERM)?;
        let touches = !is_owner && times.iter().any(Option::is_some);
        if touches || to.size.is_some() && to.handle.is_none() {
            self.access(caller, inode, WRITE).await?;
        }
        if to.gid.unwrap_or(attr.gid) != caller.gid {
            to.mode = to.mode.map(|mode| mode & !MODE_SETGID);
        }
        Ok(to)
    }
}

fn allow(condition: bool, refusal: Errno) -> Result<(), FsError> {
    if condition { Ok(()) } else { Err(refusal.into()) }
}

//! Squashing: some callers count as another user, and what that one may do is checked here, since the kernel checks its own callers.
//!
//! The rules are those of Linux (`fs/namei.c`, `fs/attr.c`, `fs/xattr.c`), for a user with one group and no capabilities. Not here: callers
//! who count as themselves. Invariant: a name is looked up for each caller anew, so that nobody walks where another may.

use pando_types::acl::{ACCESS_XATTR, Acl, EXECUTE, READ, WRITE};
use pando_types::attr::MODE_SETGID;
use pando_types::command::SetTime;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId, XattrName};

use super::{KernelRequest, SetAttrArgs};

/// `S_ISVTX`: who may write in a directory may take away own files only.
const MODE_STICKY: u32 = 0o1000;
/// What a file is opened with to be run (`__FMODE_EXEC`), which FUSE passes on.
const OPEN_TO_RUN: i32 = 0x20;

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
    pub fn open(inode: InodeId, flags: i32) -> Need<'a> {
        let access = match flags & libc::O_ACCMODE {
            _ if flags & OPEN_TO_RUN != 0 => EXECUTE,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        };
        Need::Access(inode, access | if flags & libc::O_TRUNC != 0 { WRITE } else { 0 })
    }

    /// What renameat2(2) needs.
    pub fn rename(from: (InodeId, &'a [u8]), to: (InodeId, &'a [u8]), flags: u32) -> [Need<'a>; 2] {
        let back = Need::Move(to.0, to.1, from.0);
        let replaces = flags & libc::RENAME_EXCHANGE == 0;
        [Need::Move(from.0, from.1, to.0), if replaces { Need::Name(to.0, to.1) } else { back }]
    }
}

impl KernelRequest {
    /// Answers access(2). The kernel asks only if it checks no permissions itself.
    pub async fn access(&self, inode: InodeId, mask: u32) -> Result<(), FsError> {
        self.require(Need::Access(inode, mask)).await
    }

    pub(super) async fn require(&self, need: Need<'_>) -> Result<(), FsError> {
        if self.is_squashed { self.check(need).await } else { Ok(()) }
    }

    async fn check(&self, need: Need<'_>) -> Result<(), FsError> {
        match need {
            Need::Access(inode, wanted) => self.check_access(inode, wanted).await.map(drop),
            Need::Name(directory, name) => self.may_name(directory, name).await.map(drop),
            Need::Move(from, name, to) => match self.may_name(from, name).await? {
                // Its `..` changes.
                Some(moved) if moved.kind == FileKind::Directory && from != to => {
                    self.check_access(moved.inode, WRITE).await.map(drop)
                }
                _ => Ok(()),
            },
            Need::GetXattr(inode, name) if name.starts_with(b"user.") => self.check_access(inode, READ).await.map(drop),
            Need::GetXattr(_, name) if name.starts_with(b"trusted.") => Err(Errno::ENODATA.into()),
            Need::GetXattr(..) => Ok(()),
            Need::SetXattr(inode, name) if name.starts_with(b"user.") => {
                self.check_access(inode, WRITE).await.map(drop)
            }
            Need::SetXattr(inode, name) => {
                let is_owner = self.client.getattr(inode).await?.uid == self.user.uid;
                allow(is_owner && name.starts_with(b"system."), Errno::EPERM)
            }
        }
    }

    /// EACCES unless all of the wanted bits are granted. For the owner the mode decides, for others an ACL if there is one.
    async fn check_access(&self, inode: InodeId, wanted: u32) -> Result<Attr, FsError> {
        let attr = self.client.getattr(inode).await?;
        let grants = |shift: u32| attr.mode >> shift & wanted == wanted;
        let granted = if self.user.uid == attr.uid {
            grants(6)
        } else {
            match self.acl(inode).await? {
                Some(acl) => acl.permits((self.user.uid, self.user.gid), attr.gid, wanted),
                None => grants(if self.user.gid == attr.gid { 3 } else { 0 }),
            }
        };
        allow(granted, Errno::EACCES).map(|()| attr)
    }

    async fn acl(&self, inode: InodeId) -> Result<Option<Acl>, FsError> {
        match self.client.getxattr(inode, &XattrName::new(ACCESS_XATTR)?).await {
            Ok(value) => Ok(Acl::decode(&value)?),
            Err(error) if matches!(error.errno, Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// What the name means, if it means something.
    async fn may_name(&self, directory: InodeId, name: &[u8]) -> Result<Option<Attr>, FsError> {
        let of = self.check_access(directory, WRITE | EXECUTE).await?;
        let found = match self.client.lookup(directory, &FileName::new(name)?).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(None),
            found => found?,
        };
        let is_own = of.mode & MODE_STICKY == 0 || [of.uid, found.uid].contains(&self.user.uid);
        allow(is_own, Errno::EPERM).map(|()| Some(found))
    }

    /// What a squashed caller's setattr comes to. EPERM, EACCES.
    pub(super) async fn may_set(&self, inode: InodeId, mut to: SetAttrArgs) -> Result<SetAttrArgs, FsError> {
        let attr = self.client.getattr(inode).await?;
        let times = [to.atime, to.mtime];
        let gives = to.uid.is_some_and(|uid| uid != attr.uid)
            || to.gid.is_some_and(|gid| gid != attr.gid && gid != self.user.gid);
        let needs_owner = to.mode.is_some()
            || to.uid.is_some()
            || to.gid.is_some()
            || times.iter().any(|time| matches!(time, Some(SetTime::At(_))));
        let is_owner = self.user.uid == attr.uid;
        allow(!gives && (is_owner || !needs_owner), Errno::EPERM)?;
        let touches = !is_owner && times.iter().any(Option::is_some);
        if touches || to.size.is_some() && to.handle.is_none() {
            self.check_access(inode, WRITE).await?;
        }
        if to.gid.unwrap_or(attr.gid) != self.user.gid {
            to.mode = to.mode.map(|mode| mode & !MODE_SETGID);
        }
        Ok(to)
    }
}

fn allow(condition: bool, refusal: Errno) -> Result<(), FsError> {
    if condition { Ok(()) } else { Err(refusal.into()) }
}

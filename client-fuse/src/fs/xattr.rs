//! Extended attributes: namespaces, sizes as the system calls want them, and what the kernel keeps asking for.

use std::os::unix::ffi::OsStrExt;

use pando_client::Unstored;
use pando_types::command::XattrMode;
use pando_types::{Errno, FsError, InodeId, XattrName};

use super::{Caller, Fs};
use crate::volume::Volume;

/// An answer to a call that first asks for the size.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Sized {
    /// The caller's buffer has no room: how much it would need, in bytes.
    Size(u32),
    /// The bytes.
    Data(Vec<u8>),
}

/// Not stored, and not listed: how many bytes of a file are on a staging disk and not in the store yet; `7, 8 lost` if some never will be.
const STAGED: &[u8] = b"pando.staged";
/// The same way, of any file: the folder of this machine in which the mount stages bytes.
const STAGING: &[u8] = b"pando.staging";
/// The same way, of any file: what the mount does, in the text format that Prometheus reads.
const METRICS: &[u8] = b"pando.metrics";
/// The same way, of a snapshot's directory: when it was made, in nanoseconds since 1970.
const CREATED: &[u8] = b"pando.created";
/// The same way, of any file: its inode's number, and where the cluster's nodes listen, with commas between.
const ORIGIN: &[u8] = b"pando.origin";
/// The same way, of any file: the uid that root counts as on this mount.
const ROOT_UID: &[u8] = b"pando.root_uid";
const CAPABILITY: &[u8] = b"security.capability";
const ACL_NAMES: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

impl<V: Volume> Fs<V> {
    /// `size`: of the caller's buffer; 0 asks for the size.
    pub(crate) async fn getxattr(&self, inode: InodeId, name: &[u8], size: u32) -> Result<Sized, FsError> {
        // The kernel checks no permission for `system.*`, so it needs no attributes from a server.
        let name = name.strip_prefix(b"system.").filter(|rest| [METRICS, ORIGIN].contains(rest)).unwrap_or(name);
        if name == METRICS {
            let mut page = pando_metrics::Page::default();
            self.read_ahead.add_metric(&mut page);
            return sized(
                (page.text().replace("# EOF\n", "") + &self.volume.metrics(self.inodes.len())).into_bytes(),
                size,
            );
        }
        if name == ORIGIN {
            return sized(format!("{} {}", inode.0, self.volume.addresses()).into_bytes(), size);
        }
        if name == ROOT_UID {
            return sized(self.squash.map_or(0, |squash| squash.uid).to_string().into_bytes(), size);
        }
        if name == CREATED {
            return sized(self.volume.created(inode).await?.0.to_string().into_bytes(), size);
        }
        if name == STAGED {
            let Unstored { staged, lost } = self.volume.unstored(inode).await?;
            let text = if lost == 0 { staged.to_string() } else { format!("{staged}, {lost} lost") };
            return sized(text.into_bytes(), size);
        }
        if name == STAGING {
            let folder = self.volume.staging_folder().ok_or(Errno::ENODATA)?;
            return sized(folder.as_os_str().as_bytes().to_vec(), size);
        }
        let name = checked(name)?;
        if let Some(since) = self.inodes.absent(inode, &name)
            && (self.volume.is_frozen(inode) || self.attr_lease(inode, since).is_some())
        {
            return Err(Errno::ENODATA.into());
        }
        let since = self.volume.moment();
        let changes = self.inodes.xattr_changes(inode);
        match self.volume.getxattr(inode, &name).await {
            Ok(value) => sized(value, size),
            Err(e) => {
                if e.errno == Errno::ENODATA {
                    self.inodes.found_absent(inode, &name, changes, since);
                }
                Err(e)
            }
        }
    }

    /// Names, each with a NUL after it. `trusted.*` is for root only.
    pub(crate) async fn listxattr(&self, caller: Caller, inode: InodeId, size: u32) -> Result<Sized, FsError> {
        let is_known = |since| self.volume.is_frozen(inode) || self.attr_lease(inode, since).is_some();
        let names = match self.inodes.plain(inode).is_some_and(is_known) {
            true => Vec::new(),
            false => self.volume.listxattr(inode).await?,
        };
        let shown = names.iter().filter(|n| caller.uid == 0 || !n.as_bytes().starts_with(b"trusted."));
        let mut list = Vec::new();
        for name in shown {
            list.extend_from_slice(name.as_bytes());
            list.push(0);
        }
        sized(list, size)
    }

    /// `flags`: XATTR_CREATE or XATTR_REPLACE.
    pub(crate) async fn setxattr(
        &self,
        inode: InodeId,
        name: &[u8],
        value: Vec<u8>,
        flags: i32,
    ) -> Result<(), FsError> {
        let name = checked(name)?;
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return Err(Errno::EINVAL.into()),
        };
        self.inodes.xattrs_change(inode);
        let result = self.volume.setxattr(inode, &name, value, mode).await;
        self.inodes.xattrs_change(inode);
        self.changed([inode]);
        result
    }

    pub(crate) async fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<(), FsError> {
        let name = checked(name)?;
        self.inodes.xattrs_change(inode);
        // The kernel removes it when it opens a file to be emptied; committing that may have taken it away just before.
        let was_there = name.as_bytes() == CAPABILITY && self.volume.getxattr(inode, &name).await.is_ok();
        let result = self.volume.removexattr(inode, &name).await;
        self.inodes.xattrs_change(inode);
        self.changed([inode]);
        match result {
            Err(e) if e.errno == Errno::ENODATA && was_there => Ok(()),
            // Taking an ACL away that is not there is no error, on ext4 neither.
            Err(e) if e.errno == Errno::ENODATA && ACL_NAMES.contains(&name.as_bytes()) => Ok(()),
            result => result,
        }
    }
}

/// Names of the namespaces that exist. Who may use them has been checked by the kernel.
fn checked(name: &[u8]) -> Result<XattrName, FsError> {
    let known = [&b"user."[..], b"security.", b"trusted."].iter().any(|p| name.starts_with(p) && name.len() > p.len());
    if !known && !ACL_NAMES.contains(&name) {
        return Err(Errno::EOPNOTSUPP.into());
    }
    Ok(XattrName::new(name)?)
}

fn sized(data: Vec<u8>, size: u32) -> Result<Sized, FsError> {
    match size as usize {
        0 => Ok(Sized::Size(data.len() as u32)),
        room if room < data.len() => Err(Errno::ERANGE.into()),
        _ => Ok(Sized::Data(data)),
    }
}

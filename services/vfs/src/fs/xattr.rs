//! Extended attributes: namespaces, buffer sizes, and cached absence.
//!
//! Not here: the values of `pando.*` (`pando_attributes.rs`).

use pando_client::permission;
use pando_types::command::XattrMode;
use pando_types::pando_attributes::{
    CACHE_GROUP, GroupWarmStep, OUTAGE, PandoAttribute, REMOVE_TREE, SYNCED, TIME, UPLOAD_STATE, UPLOADING,
    VALUE_BYTES_MAX, WAITS, WARM,
};
use pando_types::project::ProjectAttribute;
use pando_types::{Errno, FsError, InodeId, XattrName};

use super::KernelRequest;
use super::socket_ticket::TICKET_ATTRIBUTE;
use super::squash::Need;

/// The reply to getxattr or listxattr.
#[derive(Debug, PartialEq, Eq)]
pub enum XattrReply {
    /// The buffer size that the caller needs, in bytes. Sent if the caller passed no buffer.
    Size(u32),
    /// The value, or the list of names.
    Data(Vec<u8>),
}

const CAPABILITY: &[u8] = b"security.capability";
const SELINUX_LABEL: &[u8] = b"security.selinux";
const ACL_NAMES: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

impl KernelRequest {
    /// `size` is the size of the caller's buffer, or 0 to ask for the size of the value.
    pub async fn getxattr(&self, inode: InodeId, name: &[u8], size: u32) -> Result<XattrReply, FsError> {
        if name == OUTAGE.as_bytes() {
            return reply_for_buffer(self.client.met_outage().unwrap_or_default().into_bytes(), size);
        }
        if name == WAITS.as_bytes() {
            let lines = self.client.waits().outages().into_iter().map(|outage| format!("{outage}\n"));
            return reply_for_buffer(String::from_iter(lines).into_bytes(), size);
        }
        self.require(Need::GetXattr(inode, name)).await?;
        match self.getxattr_or_last(inode, name, size).await {
            // `ls -l` then asks no further file for its label.
            Err(error) if error.errno == Errno::ENODATA && name == SELINUX_LABEL && !self.fs.config.has_selinux => {
                Err(Errno::EOPNOTSUPP.into())
            }
            result => result,
        }
    }

    /// Reads a computed or stored attribute without permission checks.
    pub(super) async fn fetch_xattr(&self, inode: InodeId, name: &[u8], size: u32) -> Result<XattrReply, FsError> {
        if let Some(attribute) = PandoAttribute::from_name(name) {
            // The metrics grow between the query for their size and the read, so give a bound.
            if attribute == PandoAttribute::Metrics && size == 0 {
                return Ok(XattrReply::Size(VALUE_BYTES_MAX as u32));
            }
            return reply_for_buffer(self.fs.report(&self.client).attribute(attribute, inode).await?, size);
        }
        if name == WARM.as_bytes() && self.client.has_local_cache() {
            self.client.keep_in_local_cache(inode);
            return reply_for_buffer(Vec::new(), size);
        }
        if let Some(step) = GroupWarmStep::from_name(name) {
            return reply_for_buffer(self.client.warm_group(inode, step).await?.value(), size);
        }
        if name == CACHE_GROUP.as_bytes() {
            return reply_for_buffer(self.client.cache_group_name().ok_or(Errno::ENODATA)?.into_bytes(), size);
        }
        if name == UPLOADING.as_bytes() {
            return reply_for_buffer(u8::from(self.client.awaits_upload(inode).await?).to_string().into_bytes(), size);
        }
        if name == UPLOAD_STATE.as_bytes() {
            return reply_for_buffer(self.client.upload_state(inode).await?.value(), size);
        }
        if name == SYNCED.as_bytes() {
            Box::pin(self.client.sync_own_changes()).await?;
            return reply_for_buffer(Vec::new(), size);
        }
        if name == TIME.as_bytes() {
            return reply_for_buffer(self.client.time().0.to_string().into_bytes(), size);
        }
        if name == TICKET_ATTRIBUTE {
            return reply_for_buffer(self.socket_ticket(inode)?, size);
        }
        if let Some(attribute) = ProjectAttribute::from_name(name) {
            return reply_for_buffer(Box::pin(self.project_attribute(inode, attribute)).await?, size);
        }
        let name = supported_name(name)?;
        if let Some(since) = self.fs.inodes.xattr_absent_since(inode, &name)
            && (self.client.is_frozen(inode) || self.attr_lease(inode, since).is_some())
        {
            return Err(Errno::ENODATA.into());
        }
        let since = self.client.moment();
        let changes = self.fs.inodes.xattr_changes(inode);
        match self.client.getxattr(inode, &name).await {
            Ok(value) => reply_for_buffer(value, size),
            Err(error) => {
                if error.errno == Errno::ENODATA {
                    self.fs.inodes.note_xattr_absent(inode, &name, changes, since);
                }
                Err(error)
            }
        }
    }

    /// Returns the names, each followed by a NUL. Only root sees `trusted.*`.
    pub async fn listxattr(&self, inode: InodeId, size: u32) -> Result<XattrReply, FsError> {
        let is_covered = |since| self.client.is_frozen(inode) || self.attr_lease(inode, since).is_some();
        let names = match self.fs.inodes.no_xattrs_since(inode).is_some_and(is_covered) {
            true => Vec::new(),
            false => self.client.listxattr(inode).await?,
        };
        let shown = names.iter().filter(|name| permission::sees_xattr(&self.user, name.as_bytes()));
        let mut list = Vec::new();
        for name in shown {
            list.extend_from_slice(name.as_bytes());
            list.push(0);
        }
        reply_for_buffer(list, size)
    }

    /// `flags` is 0, `XATTR_CREATE` or `XATTR_REPLACE`.
    pub async fn setxattr(&self, inode: InodeId, name: &[u8], value: Vec<u8>, flags: i32) -> Result<(), FsError> {
        if name == REMOVE_TREE.as_bytes() {
            return Box::pin(self.remove_tree(inode)).await;
        }
        if self.earlier_change()?.is_some() {
            return Ok(());
        }
        self.require(Need::SetXattr(inode, name)).await?;
        self.clear_setgid_for_xattr(inode, name).await?;
        let name = supported_name(name)?;
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return Err(Errno::EINVAL.into()),
        };
        self.fs.inodes.invalidate_xattrs(inode);
        let result = self.until_abandoned(&self.recording_client()).setxattr(inode, &name, value, mode).await;
        self.fs.inodes.invalidate_xattrs(inode);
        self.note_changed([inode]);
        result
    }

    pub async fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<(), FsError> {
        if PandoAttribute::from_name(name) == Some(PandoAttribute::Lost) {
            self.require(Need::open(inode, libc::O_WRONLY)).await?;
            return self.client.accept_damage(inode).await;
        }
        if self.earlier_change()?.is_some() {
            return Ok(());
        }
        self.require(Need::SetXattr(inode, name)).await?;
        let name = supported_name(name)?;
        self.fs.inodes.invalidate_xattrs(inode);
        // The kernel removes capabilities at an open with `O_TRUNC`. The client first commits the
        // truncation, which may already remove them.
        let existed = name.as_bytes() == CAPABILITY && self.client.getxattr(inode, &name).await.is_ok();
        let result = self.until_abandoned(&self.recording_client()).removexattr(inode, &name).await;
        self.fs.inodes.invalidate_xattrs(inode);
        self.note_changed([inode]);
        match result {
            Err(error) if error.errno == Errno::ENODATA && existed => Ok(()),
            // As on ext4, removing an absent ACL succeeds.
            Err(error) if error.errno == Errno::ENODATA && ACL_NAMES.contains(&name.as_bytes()) => Ok(()),
            result => result,
        }
    }
}

/// Accepts only names in the supported namespaces. Does not check permissions.
fn supported_name(name: &[u8]) -> Result<XattrName, FsError> {
    let known = [&b"user."[..], b"security.", b"trusted."].iter().any(|p| name.starts_with(p) && name.len() > p.len());
    if !known && !ACL_NAMES.contains(&name) {
        return Err(Errno::EOPNOTSUPP.into());
    }
    Ok(XattrName::new(name)?)
}

fn reply_for_buffer(data: Vec<u8>, size: u32) -> Result<XattrReply, FsError> {
    match size as usize {
        0 => Ok(XattrReply::Size(data.len() as u32)),
        buffer_bytes if buffer_bytes < data.len() => Err(Errno::ERANGE.into()),
        _ => Ok(XattrReply::Data(data)),
    }
}

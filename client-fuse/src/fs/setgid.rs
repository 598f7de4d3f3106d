//! Clears setgid where that depends on the caller's groups, which only the mount can know.
//!
//! Linux clears it when a user outside a file's group changes the file's content, owner or access
//! ACL. Not here: setuid, and setgid with group execution, which any user's write clears (engine).
//! Invariant: the bit is cleared before the change, so no crash leaves both.

use pando_types::acl::ACCESS_XATTR;
use pando_types::attr::MODE_SETGID;
use pando_types::command::AttrChange;
use pando_types::{FileKind, FsError, InodeId};

use super::{Caller, Fs};
use crate::thread::Thread;
use crate::volume::Volume;

impl Caller {
    /// Supplementary groups count only if the mount can see the calling thread.
    fn keeps_setgid(self, group: u32) -> bool {
        let is_member = || Thread::asking().is_some_and(|thread| thread.is_in_group(group));
        !self.loses_privileges() || self.gid == group || !self.is_squashed && is_member()
    }
}

impl<V: Volume> Fs<V> {
    /// Whether a change of content or owner clears setgid, by the attributes that the kernel has.
    pub(super) fn loses_setgid(&self, caller: Caller, inode: InodeId) -> bool {
        let seen = self.inodes.seen(inode).filter(|seen| seen.kind != FileKind::Directory);
        seen.and_then(|seen| seen.setgid).is_some_and(|group| !caller.keeps_setgid(group))
    }

    /// To be awaited before a file's content or owner is changed.
    pub(super) async fn clear_setgid_for_change(&self, caller: Caller, inode: InodeId) -> Result<(), FsError> {
        if self.loses_setgid(caller, inode) { Box::pin(self.clear_setgid(caller, inode)).await } else { Ok(()) }
    }

    /// To be awaited before an extended attribute is set.
    pub(crate) async fn clear_setgid_for_xattr(
        &self,
        caller: Caller,
        inode: InodeId,
        name: &[u8],
    ) -> Result<(), FsError> {
        if name == ACCESS_XATTR && caller.loses_privileges() { self.clear_setgid(caller, inode).await } else { Ok(()) }
    }

    async fn clear_setgid(&self, caller: Caller, inode: InodeId) -> Result<(), FsError> {
        let mut attr = self.volume.getattr(inode).await?;
        if attr.mode & MODE_SETGID != 0 && !caller.keeps_setgid(attr.gid) {
            let change = AttrChange { mode: Some(attr.mode & !MODE_SETGID), ..AttrChange::default() };
            attr = self.volume.setattr(inode, change, None, None).await?;
            self.changed([inode]);
            self.kept.drop_attributes(inode);
        }
        self.inodes.note_setgid(&attr);
        Ok(())
    }
}

//! The arguments of the commands that create an inode.

use serde::{Deserialize, Serialize};

use crate::attr::FileKind;
use crate::ids::{InodeId, SlotId};
use crate::name::FileName;

/// See [`super::Command::Create`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Create {
    pub parent: InodeId,
    pub name: FileName,
    pub node: NewNode,
    /// Permission bits before `umask`.
    pub mode: u32,
    /// Applied unless the directory has a default ACL.
    pub umask: u32,
    pub uid: u32,
    /// Ignored if the directory has the setgid bit.
    pub gid: u32,
}

/// The kind of inode that a [`Create`] makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewNode {
    /// A regular file, empty.
    File,
    /// A directory whose children live in `slot`. A client sends the parent's slot, and the leader
    /// replaces it with its own choice.
    Directory { slot: SlotId },
    /// A symbolic link.
    Symlink {
        /// 1 to [`crate::limits::SYMLINK_BYTES_MAX`] bytes, any but NUL.
        target: Vec<u8>,
    },
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device.
    CharDevice { rdev: u32 },
    /// A block device.
    BlockDevice { rdev: u32 },
}

impl NewNode {
    /// The kind of inode it becomes.
    pub fn kind(&self) -> FileKind {
        match self {
            NewNode::File => FileKind::File,
            NewNode::Directory { .. } => FileKind::Directory,
            NewNode::Symlink { .. } => FileKind::Symlink,
            NewNode::Fifo => FileKind::Fifo,
            NewNode::Socket => FileKind::Socket,
            NewNode::CharDevice { .. } => FileKind::CharDevice,
            NewNode::BlockDevice { .. } => FileKind::BlockDevice,
        }
    }
}

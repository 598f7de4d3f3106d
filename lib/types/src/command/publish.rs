//! The arguments of the commands that change a name only if it is as the sender expects.

use serde::{Deserialize, Serialize};

use crate::attr::{Attr, Timestamp};
use crate::foreign::ForeignObject;
use crate::ids::{InodeId, SegmentId};
use crate::level::FeatureLevel;
use crate::name::{FileName, XattrName};

/// What a name must refer to when a command is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    Anything,
    /// Otherwise EEXIST.
    Nothing,
    /// This content of this inode. Otherwise ENOENT if the name is absent, or EAGAIN.
    Content {
        inode: InodeId,
        version: u64,
    },
    /// Nothing, or a file that loses nothing but its content when it is replaced: it has the owner,
    /// group and mode that the new file gets, and no other extended attribute. Otherwise EEXIST.
    /// Only in a [`Publish`].
    Unprotected,
}

impl Expected {
    /// The content that these attributes describe.
    pub fn content_of(attr: &Attr) -> Expected {
        Expected::Content { inode: attr.inode, version: attr.version }
    }

    /// The lowest level at which a command can have this condition.
    pub(super) fn level(self) -> FeatureLevel {
        if self == Expected::Unprotected { FeatureLevel::UNPROTECTED_FILES } else { FeatureLevel(2) }
    }
}

/// See [`super::Command::Publish`]. Each file appears with its content and attribute in one step,
/// and has the content version 1. A file whose name is not as expected, or is a directory's, fails
/// alone. EDQUOT refuses all of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The directory, or the fragment that holds all the names.
    pub parent: InodeId,
    /// As in [`super::Create`], for all files.
    pub mode: u32,
    pub umask: u32,
    pub uid: u32,
    pub gid: u32,
    /// In ascending order of their names; at most [`crate::limits::FILES_PER_PUBLISH_MAX`].
    pub files: Vec<PublishedFile>,
}

/// One regular file of a [`Publish`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedFile {
    pub name: FileName,
    pub expected: Expected,
    /// `None` means the entry's time.
    pub mtime: Option<Timestamp>,
    pub content: PublishedContent,
    /// An extended attribute whose name begins with `trusted.`.
    pub xattr: Option<(XattrName, Vec<u8>)>,
}

/// The bytes of a [`PublishedFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishedContent {
    /// At most [`crate::limits::INLINE_BYTES_MAX`].
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// An object that stays in its bucket. It gets a new foreign segment id of the parent's slot.
    Foreign(SegmentId, Box<ForeignObject>),
}

impl PublishedContent {
    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        match self {
            PublishedContent::Inline(bytes) => bytes.len() as u64,
            PublishedContent::Foreign(_, object) => object.bytes,
        }
    }
}

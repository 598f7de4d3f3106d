//! Inode: attributes in a fixed layout (the head), then a tail.
//!
//! Key: inode. Value: version, kind, mode u16, nlink, uid, gid, rdev u32, xattrs u16, flags, 0,
//! size, allocated, atime, mtime, ctime, content version, parent, birth u64, tail.
//! An inode of a project has version 2, with the project u64 before the tail.
//!
//! `parent` is the directory of the first dentry, never one of its fragments; further dentries have
//! back-links. An orphan's parent is 0, and a fragment's parent is its directory.
//! The tail is a file's inline data, a symbolic link's target, a directory's delegation or fragment
//! map, or the cut up to which a fragment has received names.
//! Invariant: `allocated` is the sum of the bytes of extents and inline data.

use pando_types::attr::{FIRST_VERSION, MODE_BITS};
use pando_types::fragments::{Cut, Fragments};
use pando_types::project::Amount;
use pando_types::{
    Attr, FeatureLevel, FileKind, Format, FormatVersion, Generation, InodeId, ProjectId, Timestamp, codec,
};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;
use crate::keys::delegation::Delegation;

const PLAIN_VERSION: &FormatVersion = Format::Inode.at(FeatureLevel::FIRST);
const PROJECT_VERSION: &FormatVersion = Format::Inode.at(FeatureLevel::PROJECTS);

/// There is an access ACL among the xattrs.
pub const HAS_ACCESS_ACL: u8 = 1;
/// There is a default ACL among the xattrs.
pub const HAS_DEFAULT_ACL: u8 = 2;
/// A directory whose names live in fragments.
pub const IS_FRAGMENTED: u8 = 4;
/// A fragment of the directory that is its parent.
pub const IS_FRAGMENT: u8 = 8;
/// The directory is delegated to a client. Access by other clients needs a recall.
pub const DELEGATED: u8 = 16;
/// The delegation began after the directory was made, so other clients may know its inode id. Set
/// only together with [`DELEGATED`].
pub const ADOPTED: u8 = 32;
/// A directory without a name, whose tree is being removed.
pub const DETACHED: u8 = 64;
/// A file with a damage record, or a directory with damage marks.
pub const DAMAGED: u8 = 128;

const HEAD_BYTES: usize = 88;

/// The fixed part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub kind: FileKind,
    /// The 12 bits of `MODE_BITS`.
    pub mode: u32,
    /// Links; directories: 2 and one per subdirectory.
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// Device number.
    pub rdev: u32,
    /// Number of xattr records.
    pub xattrs: u16,
    /// `HAS_*` and `IS_*` bits, `DELEGATED`, `ADOPTED`, `DETACHED` and `DAMAGED`.
    pub flags: u8,
    /// Bytes; directories: entries.
    pub size: u64,
    /// Bytes of extents and inline data.
    pub allocated: u64,
    /// Set only by creation and `utimensat`.
    pub atime: Timestamp,
    /// Last change of content.
    pub mtime: Timestamp,
    /// Last change of the inode.
    pub ctime: Timestamp,
    /// Increases with each change of content.
    pub version: u64,
    /// Directory of the first dentry.
    pub parent: InodeId,
    /// Generation of the last write.
    pub birth: Generation,
    /// The project that pays for the inode.
    pub project: ProjectId,
}

/// The whole record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inode {
    /// The fixed part.
    pub head: Head,
    /// Inline data of a file, target of a symbolic link, map or delegation of a directory.
    pub tail: Vec<u8>,
}

pub fn key(inode: InodeId) -> Vec<u8> {
    of_inode(KeyKind::Inode, inode, 0)
}

/// Whether a key is an inode's.
pub fn is_key(key: &[u8]) -> bool {
    key.get(4) == Some(&(KeyKind::Inode as u8))
}

impl Head {
    pub fn is_damaged(&self) -> bool {
        self.flags & DAMAGED != 0
    }

    /// A new inode with one link, of this time and generation; the rest is 0.
    pub fn new(kind: FileKind, now: Timestamp, birth: Generation) -> Head {
        Head {
            kind,
            mode: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            xattrs: 0,
            flags: 0,
            size: 0,
            allocated: 0,
            atime: now,
            mtime: now,
            ctime: now,
            version: FIRST_VERSION,
            parent: InodeId(0),
            birth,
            project: ProjectId::NONE,
        }
    }

    /// Reads the fixed part; the tail is the rest.
    pub fn decode(bytes: &[u8]) -> Result<(Head, &[u8]), Corrupt> {
        let mut fields = Fields::value(Format::Inode, bytes)?;
        let kind = fields.u8()?;
        let kind = FileKind::from_byte(kind).ok_or_else(|| Corrupt(format!("inode record has kind {kind}")))?;
        let head = Head {
            kind,
            mode: u32::from(fields.u16()?) & MODE_BITS,
            nlink: fields.u32()?,
            uid: fields.u32()?,
            gid: fields.u32()?,
            rdev: fields.u32()?,
            xattrs: fields.u16()?,
            flags: fields.u16()? as u8,
            size: fields.u64()?,
            allocated: fields.u64()?,
            atime: Timestamp(fields.i64()?),
            mtime: Timestamp(fields.i64()?),
            ctime: Timestamp(fields.i64()?),
            version: fields.u64()?,
            parent: InodeId(fields.u64()?),
            birth: Generation(fields.u64()?),
            project: ProjectId(if bytes[0] == PLAIN_VERSION.number { 0 } else { fields.u64()? }),
        };
        Ok((head, fields.rest()))
    }

    /// The attributes as a system call sees them.
    pub fn attr(&self, inode: InodeId) -> Attr {
        Attr {
            inode,
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: self.size,
            allocated: self.allocated,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            version: self.version,
        }
    }

    /// What its project pays. A fragment is free, because users do not see it.
    pub fn charge(&self) -> Amount {
        Amount { inodes: u64::from(self.flags & IS_FRAGMENT == 0), bytes: self.allocated }
    }

    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether its names live in fragments.
    pub fn is_fragmented(&self) -> bool {
        self.flags & IS_FRAGMENTED != 0
    }

    /// The directory that the names in inode `id` belong to: `id`, or its parent for a fragment.
    pub fn directory(&self, id: InodeId) -> InodeId {
        if self.flags & IS_FRAGMENT != 0 { self.parent } else { id }
    }
}

/// Decodes the fragment map from a tail. `None` unless the inode is a fragmented directory.
pub fn map(head: &Head, tail: &[u8]) -> Result<Option<Fragments>, Corrupt> {
    let damaged = |error| Corrupt(format!("map of a fragmented directory: {error}"));
    head.is_fragmented().then(|| codec::decode(Format::FragmentMap, tail).map_err(damaged)).transpose()
}

impl Inode {
    /// As [`map`].
    pub fn map(&self) -> Result<Option<Fragments>, Corrupt> {
        map(&self.head, &self.tail)
    }

    /// The active or revoked delegation of a directory. Fragmented directories and fragments have
    /// none.
    pub fn delegation(&self) -> Result<Option<Delegation>, Corrupt> {
        match self.head.is_dir() && self.head.flags & (IS_FRAGMENT | IS_FRAGMENTED) == 0 {
            true => Delegation::decode(&self.tail),
            false => Ok(None),
        }
    }

    /// The cut up to which a fragment has received names.
    pub fn taken(&self) -> Result<Cut, Corrupt> {
        codec::decode(Format::FragmentCut, &self.tail)
            .map_err(|error| Corrupt(format!("move position of a fragment: {error}")))
    }

    pub fn encode(&self) -> Vec<u8> {
        let head = &self.head;
        let mut value = Vec::with_capacity(HEAD_BYTES + 8 + self.tail.len());
        let version = if head.project == ProjectId::NONE { PLAIN_VERSION } else { PROJECT_VERSION };
        value.extend_from_slice(&[version.number, head.kind as u8]);
        value.extend_from_slice(&((head.mode & MODE_BITS) as u16).to_le_bytes());
        for field in [head.nlink, head.uid, head.gid, head.rdev] {
            value.extend_from_slice(&field.to_le_bytes());
        }
        value.extend_from_slice(&head.xattrs.to_le_bytes());
        value.extend_from_slice(&[head.flags, 0]);
        value.extend_from_slice(&head.size.to_le_bytes());
        value.extend_from_slice(&head.allocated.to_le_bytes());
        for time in [head.atime, head.mtime, head.ctime] {
            value.extend_from_slice(&time.0.to_le_bytes());
        }
        value.extend_from_slice(&head.version.to_le_bytes());
        value.extend_from_slice(&head.parent.0.to_le_bytes());
        value.extend_from_slice(&head.birth.0.to_le_bytes());
        debug_assert_eq!(value.len(), HEAD_BYTES);
        if head.project != ProjectId::NONE {
            value.extend_from_slice(&head.project.0.to_le_bytes());
        }
        value.extend_from_slice(&self.tail);
        value
    }

    pub fn decode(bytes: &[u8]) -> Result<Inode, Corrupt> {
        let (head, tail) = Head::decode(bytes)?;
        Ok(Inode { head, tail: tail.to_vec() })
    }

    /// The length of a file's inline data; 0 for other kinds.
    pub fn inline_bytes(&self) -> u64 {
        if self.head.kind == FileKind::File { self.tail.len() as u64 } else { 0 }
    }

    /// Whether there are extents.
    pub fn has_extents(&self) -> bool {
        self.head.allocated > self.inline_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Inode {
        Inode {
            head: Head {
                kind: FileKind::File,
                mode: 0o4755,
                nlink: 1,
                uid: 2,
                gid: 3,
                rdev: 4,
                xattrs: 5,
                flags: HAS_ACCESS_ACL,
                size: 6,
                allocated: 7,
                atime: Timestamp(8),
                mtime: Timestamp(-1),
                ctime: Timestamp(10),
                version: 11,
                parent: InodeId(12),
                birth: Generation(13),
                project: ProjectId::NONE,
            },
            tail: b"hi".to_vec(),
        }
    }

    #[test]
    fn golden() {
        assert_eq!(key(InodeId(0x0000_1000_0000_0005)), [0, 0, 0, 1, 0x20, 0, 0, 0x10, 0, 0, 0, 0, 5]);
        let expected: Vec<u8> = [
            &[1, 1, 0xed, 0x09, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0, 5, 0, 1, 0][..],
            &[6, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0],
            &[255; 8],
            &[10, 0, 0, 0, 0, 0, 0, 0, 11, 0, 0, 0, 0, 0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0, 13, 0, 0, 0, 0, 0, 0, 0],
            b"hi",
        ]
        .concat();
        assert_eq!(sample().encode(), expected);
    }

    proptest! {
        #[test]
        fn round_trip(kind in 1u8..8, mode in 0u32..=0o7777, words: [u32; 4], longs: [u64; 8], xattrs: u16, flags in 0u8..16,
                      tail in proptest::collection::vec(any::<u8>(), 0..64)) {
            let head = Head {
                kind: FileKind::from_byte(kind).unwrap(), mode, nlink: words[0], uid: words[1], gid: words[2], rdev: words[3],
                xattrs, flags, size: longs[0], allocated: longs[1], atime: Timestamp(longs[2] as i64), mtime: Timestamp(longs[3] as i64),
                ctime: Timestamp(longs[4] as i64), version: longs[5], parent: InodeId(longs[6]), birth: Generation(longs[7]),
                project: ProjectId(longs[7] % 3),
            };
            let inode = Inode { head, tail };
            prop_assert_eq!(Inode::decode(&inode.encode()).unwrap(), inode);
        }

        #[test]
        fn any_bytes_decode_or_are_corrupt(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = Inode::decode(&bytes);
        }
    }
}

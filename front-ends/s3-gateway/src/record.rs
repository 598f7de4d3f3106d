//! What S3 knows of a file or directory beyond its attributes: JSON in `trusted.pando.s3`.
//!
//! Invariant: the ETag, the checksums and the parts count only while the file has the version, size
//! and mtime that the record names. The metadata and the encoding end with the bytes that they
//! describe. The other headers, the tags and the ACL stay.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use pando_client::user_view::{FoundInode, LookedUp};
use pando_types::request::{Content, NamedInode};
use pando_types::{Attr, FileKind, InodeId, SlotId, Timestamp, XattrName};
use serde::{Deserialize, Serialize};

use crate::checksum::{Algorithm, ObjectChecksum, md5_hex};

/// The headers of user metadata begin with this.
pub(crate) const METADATA_PREFIX: &str = "x-amz-meta-";

pub(crate) fn record_name() -> XattrName {
    XattrName::new(b"trusted.pando.s3").expect("the name is valid")
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What requests without a signature may do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PublicAccess {
    #[default]
    None,
    Read,
    Write,
}

/// Why the gateway has made a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DirectoryRole {
    /// For the keys below it. It goes with the last of them.
    Implied,
    /// It is an object itself, whose key ends in a slash.
    Object,
    /// It stands for an upload.
    Upload(UploadPlan),
    /// It holds the parts of the upload with this id.
    Parts(String),
}

/// The inode numbers of an upload's bucket, and of the directory above that of its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartsPlace {
    pub bucket: u64,
    pub parent: u64,
}

/// The mode, owner and group of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ownership {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Ownership {
    pub fn of(attr: &Attr) -> Ownership {
        Ownership { mode: attr.mode, uid: attr.uid, gid: attr.gid }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UploadPlan {
    pub key: String,
    pub uid: u32,
    pub algorithm: Option<Algorithm>,
    pub is_composite: bool,
    /// `None` for an upload of version 0.2.0, whose parts lie in its own directory.
    #[serde(default)]
    pub parts: Option<PartsPlace>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ObjectRecord {
    pub version: u64,
    pub size: u64,
    pub mtime: i64,
    /// Without quotes.
    #[serde(skip_serializing_if = "is_default")]
    pub etag: Option<String>,
    /// The URL of an imported object.
    #[serde(skip_serializing_if = "is_default")]
    pub origin: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub checksum: Option<ObjectChecksum>,
    /// Runs of parts: a size, and how many parts have it.
    #[serde(skip_serializing_if = "is_default")]
    pub parts: Vec<(u64, usize)>,
    #[serde(skip_serializing_if = "is_default")]
    pub part_checksums: Vec<String>,
    /// The id of the upload that has made the object.
    #[serde(skip_serializing_if = "is_default")]
    pub upload: Option<String>,
    /// Content headers and user metadata, by their header names.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub public: PublicAccess,
    #[serde(skip_serializing_if = "is_default")]
    pub directory: Option<DirectoryRole>,
    /// As the gateway has made the directory. Version 0.2.0 did not record it.
    #[serde(skip_serializing_if = "is_default")]
    pub made_with: Option<Ownership>,
    /// The directory was made through a mount, and has become an object later.
    #[serde(skip_serializing_if = "is_default")]
    pub is_from_mount: bool,
    /// The bytes of an object whose key ends in a slash.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: Vec<u8>,
    /// The location that a bucket was created with.
    #[serde(skip_serializing_if = "is_default")]
    pub location: Option<String>,
}

impl ObjectRecord {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    /// The parts of the record that do not depend on the content.
    pub fn without_content(self) -> ObjectRecord {
        let ObjectRecord { headers, tags, public, .. } = self;
        ObjectRecord { headers, tags, public, ..ObjectRecord::default() }
    }

    /// What still holds for a file that has changed since the record was written.
    fn after_change(mut self, attr: &Attr) -> ObjectRecord {
        // `touch` changes only the time, and `cp -a` or a restore only the version.
        let has_same_time = self.mtime == attr.mtime.0;
        let has_same_bytes = self.size == attr.size && (has_same_time || self.version == attr.version);
        if !has_same_bytes {
            self.headers.retain(|name, _| !name.starts_with(METADATA_PREFIX) && name != "content-encoding");
        } else if !has_same_time {
            // rclone prefers this field to the real time.
            self.headers.remove("x-amz-meta-mtime");
        }
        let origin = self.origin.take();
        // No file has this time, so the record stays outdated when it is written again.
        ObjectRecord { version: attr.version, size: attr.size, mtime: i64::MIN, origin, ..self.without_content() }
    }

    pub fn part_sizes(&self) -> impl Iterator<Item = u64> {
        self.parts.iter().flat_map(|(size, count)| std::iter::repeat_n(*size, *count))
    }
}

/// An inode with its record, as it was at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ObjectInode {
    pub attr: Attr,
    /// It has no extended attributes, and so no ACL.
    pub is_plain: bool,
    pub record: ObjectRecord,
    pub content: Option<Content>,
}

impl From<NamedInode> for ObjectInode {
    fn from(NamedInode { attr, is_plain, xattr, content }: NamedInode) -> ObjectInode {
        let mut record: ObjectRecord = xattr.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        if attr.kind == FileKind::File && (record.version, record.size, record.mtime) != content_stamp(&attr) {
            record = record.after_change(&attr);
        }
        ObjectInode { attr, is_plain, record, content }
    }
}

impl LookedUp for ObjectInode {
    fn found(&self) -> FoundInode<'_> {
        FoundInode { attr: &self.attr, is_plain: self.is_plain }
    }
}

pub(crate) fn content_stamp(attr: &Attr) -> (u64, u64, i64) {
    (attr.version, attr.size, attr.mtime.0)
}

impl ObjectInode {
    /// An inode whose extended attributes were not read.
    pub fn bare(attr: Attr) -> ObjectInode {
        ObjectInode { attr, is_plain: false, record: ObjectRecord::default(), content: None }
    }

    /// Whether the bytes lie in the bucket that the file was imported from. Needs its content.
    pub fn is_imported(&self) -> bool {
        self.content.iter().flat_map(|content| &content.extents).any(|extent| extent.segment.is_foreign())
    }

    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    pub fn is_file(&self) -> bool {
        self.attr.kind == FileKind::File
    }

    pub fn is_directory_object(&self) -> bool {
        self.record.directory == Some(DirectoryRole::Object)
    }

    /// The slot whose files can share this file's bytes. The number of an inode in a snapshot does
    /// not tell it. A file without stored bytes has nothing to share, so any slot will do.
    pub fn slot_of_bytes(&self) -> SlotId {
        let first = self.content.as_ref().and_then(|content| content.extents.first());
        first.map_or(InodeId::ROOT.slot(), |extent| extent.segment.slot())
    }

    pub fn size(&self) -> u64 {
        if self.is_directory() { self.record.bytes.len() as u64 } else { self.attr.size }
    }

    /// Without quotes. A made-up ETag has a `-`, by which SDKs know that it is no MD5.
    pub fn etag(&self, is_frozen: bool) -> String {
        match &self.record.etag {
            Some(etag) => etag.clone(),
            None => {
                // The number of an inode in a snapshot differs between gateways.
                let identity = if is_frozen { self.attr.ctime.0 as u64 } else { self.attr.inode.0 };
                format!("{}-1", md5_hex(format!("{identity} {:?}", content_stamp(&self.attr)).as_bytes()))
            }
        }
    }

    /// In whole seconds, because headers have no more, and listings must agree with them.
    pub fn modified(&self) -> s3s::dto::Timestamp {
        s3_time(if self.is_directory_object() { Timestamp(self.record.mtime) } else { self.attr.mtime })
    }
}

pub(crate) fn s3_time(time: Timestamp) -> s3s::dto::Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_secs(time.0.max(0) as u64 / 1_000_000_000)).into()
}

pub(crate) fn now() -> Timestamp {
    Timestamp(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

//! The extended attribute that says which object a file was imported from.
//!
//! The S3 gateway reads its ETag from the same attribute. Invariant: a record counts only while
//! the file has the version, size and mtime that it names.

use pando_types::request::NamedInode;
use pando_types::{FileKind, XattrName};
use serde::{Deserialize, Serialize};

/// The value of the attribute, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImportRecord {
    pub(super) version: u64,
    pub(super) size: u64,
    /// In nanoseconds.
    pub(super) mtime: i64,
    /// Without quotes.
    pub(super) etag: String,
    /// `s3://BUCKET/KEY`.
    pub(super) origin: String,
}

impl ImportRecord {
    pub(super) fn xattr_name() -> XattrName {
        XattrName::new(b"trusted.pando.s3").expect("the constant is a valid name")
    }

    /// The record of a file that was imported from `origin`, and that nobody has changed.
    pub(super) fn of_untouched(found: &NamedInode, origin: &str) -> Option<ImportRecord> {
        let (attr, record): (_, ImportRecord) = (&found.attr, serde_json::from_slice(found.xattr.as_ref()?).ok()?);
        let is_current = (record.version, record.size, record.mtime) == (attr.version, attr.size, attr.mtime.0);
        (attr.kind == FileKind::File && is_current && record.origin == origin).then_some(record)
    }

    pub(super) fn to_xattr(&self) -> (XattrName, Vec<u8>) {
        (ImportRecord::xattr_name(), serde_json::to_vec(self).expect("numbers and strings can be written"))
    }
}

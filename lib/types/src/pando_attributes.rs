//! The names and text formats of the `pando.*` extended attributes.
//!
//! A mount computes these attributes on request. They are not stored, listed or writable.
//! Not here: computing them (`services/vfs/src/pando_attributes.rs`) and the system call that reads
//! them.
//! Invariant: scripts rely on the names and formats, so they never change.

use std::fmt;
use std::str::FromStr;

use crate::attr::Timestamp;
use crate::ids::InodeId;

/// Linux returns no larger value of an extended attribute.
pub const VALUE_BYTES_MAX: usize = 64 << 10;

/// Setting this attribute of a directory removes the directory with everything below it.
pub const REMOVE_TREE: &str = "pando.remove";

/// Reading this attribute of an open file lets the file into a full local cache. It is empty, and
/// absent if the mount has no local cache.
pub const WARM: &str = "pando.warm";
/// Reading this attribute makes all names and closed files of the mount durable. It is empty, and
/// fails with EIO if a change was lost.
pub const SYNCED: &str = "pando.synced";
/// The time that the mount gives to a write now, in nanoseconds since 1970.
pub const TIME: &str = "pando.time";
/// A sentence if calls on the mount wait for a shard that is down, and otherwise empty.
pub const OUTAGE: &str = "system.pando.outage";
/// A line for each thing that calls on the mount wait for, with the time and the last error.
pub const WAITS: &str = "system.pando.waits";
/// The name of the mount's cache group. Absent if it has none.
pub const CACHE_GROUP: &str = "pando.cache_group";
/// `1` if a staging folder has yet to upload bytes of this file, or else `0`. On a directory: bytes
/// of any file in the file system.
pub const UPLOADING: &str = "pando.uploading";
/// On a directory: the [`UploadState`] of the files directly in it.
pub const UPLOAD_STATE: &str = "pando.upload_state";

/// Where the committed data of some files is, from the best case to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UploadState {
    Stored,
    /// Some is staged, and this mount reads it from its own folder or from its cache group.
    Reachable,
    /// A read has to wait for another machine. The number changes as the upload advances.
    Awaited(u64),
    /// Some was lost with a staging disk.
    Lost,
}

impl UploadState {
    pub fn value(self) -> Vec<u8> {
        match self {
            UploadState::Stored => "stored".into(),
            UploadState::Reachable => "reachable".into(),
            UploadState::Awaited(progress) => format!("awaited {progress}").into(),
            UploadState::Lost => "lost".into(),
        }
    }

    pub fn parse(value: &[u8]) -> Option<UploadState> {
        match str::from_utf8(value).ok()? {
            "stored" => Some(UploadState::Stored),
            "reachable" => Some(UploadState::Reachable),
            "lost" => Some(UploadState::Lost),
            other => number(other.strip_prefix("awaited ")?).map(UploadState::Awaited),
        }
    }
}

/// Reading `pando.warm.OFFSET.RUNNING_MS[.PIN_SECONDS]` of an open file warms a part of it in the
/// cache group. See [`crate::cache_group::message::WarmOptions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupWarmStep {
    pub offset: u64,
    pub running_ms: u64,
    pub pin_seconds: Option<u32>,
}

impl GroupWarmStep {
    pub fn name(self) -> String {
        let pin = self.pin_seconds.map(|seconds| format!(".{seconds}")).unwrap_or_default();
        format!("{WARM}.{}.{}{pin}", self.offset, self.running_ms)
    }

    pub fn from_name(name: &[u8]) -> Option<GroupWarmStep> {
        let mut fields = str::from_utf8(name.strip_prefix(WARM.as_bytes())?).ok()?.strip_prefix('.')?.splitn(3, '.');
        let offset = fields.next()?.parse().ok()?;
        let running_ms = fields.next()?.parse().ok()?;
        Some(GroupWarmStep { offset, running_ms, pin_seconds: fields.next().map(str::parse).transpose().ok()? })
    }
}

/// The value of a [`GroupWarmStep`]: `END UNHELD_BYTES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupWarmResult {
    /// The offset of the next step.
    pub end: u64,
    /// The bytes for which no member had room.
    pub unheld_bytes: u64,
}

impl GroupWarmResult {
    pub fn value(self) -> Vec<u8> {
        format!("{} {}", self.end, self.unheld_bytes).into_bytes()
    }

    pub fn parse(value: &[u8]) -> Option<GroupWarmResult> {
        let (end, unheld_bytes) = str::from_utf8(value).ok()?.split_once(' ')?;
        Some(GroupWarmResult { end: end.parse().ok()?, unheld_bytes: unheld_bytes.parse().ok()? })
    }
}

/// An extended attribute that a mount computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PandoAttribute {
    /// On a regular file: its [`StagedBytes`].
    Staged,
    /// On any file: the path of the mount's staging folder. Absent if the mount has none.
    Staging,
    /// On any file: the mount's metrics, in the Prometheus text format.
    Metrics,
    /// On the top directory of a snapshot: its [`SnapshotCreated`].
    Created,
    /// On any file: its [`FileOrigin`].
    Origin,
    /// On any file: the mount's [`RootUid`].
    RootUid,
    /// On any file: how many files at or below it are damaged.
    Lost,
}

impl PandoAttribute {
    const ALL: [Self; 7] =
        [Self::Staged, Self::Staging, Self::Metrics, Self::Created, Self::Origin, Self::RootUid, Self::Lost];

    /// The name to pass to getxattr(2).
    pub fn name(self) -> &'static str {
        match self {
            Self::Staged => "pando.staged",
            Self::Staging => "pando.staging",
            Self::Metrics => "pando.metrics",
            Self::Created => "pando.created",
            Self::Origin => "pando.origin",
            Self::RootUid => "pando.root_uid",
            Self::Lost => "pando.lost",
        }
    }

    /// A second name that can be read while the servers are unreachable. The kernel checks no
    /// permission for `system.*` names, so it does not ask for the file's mode first.
    pub fn system_name(self) -> Option<&'static str> {
        match self {
            Self::Metrics => Some("system.pando.metrics"),
            Self::Origin => Some("system.pando.origin"),
            Self::Staged | Self::Staging | Self::Created | Self::RootUid | Self::Lost => None,
        }
    }

    /// The attribute that has this name or system name.
    pub fn from_name(name: &[u8]) -> Option<PandoAttribute> {
        let matches = |candidate: &str| candidate.as_bytes() == name;
        Self::ALL
            .into_iter()
            .find(|attribute| matches(attribute.name()) || attribute.system_name().is_some_and(matches))
    }
}

/// The value of an attribute does not have its format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the attribute {} has an unknown format; use the same version of pando as the mount", .0.name())]
pub struct BadAttributeValue(pub PandoAttribute);

/// The committed bytes of a file that are not in the object store. Format: `7`, or `7, 8 lost`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedBytes {
    /// Bytes on a staging disk that wait for their upload.
    pub staged: u64,
    /// Bytes that were lost with a staging disk.
    pub lost: u64,
}

impl StagedBytes {
    /// Parses the value of `pando.staged`.
    pub fn parse(value: &[u8]) -> Result<StagedBytes, BadAttributeValue> {
        parse_text(PandoAttribute::Staged, value, |text| match text.split_once(", ") {
            None => Some(StagedBytes { staged: number(text)?, lost: 0 }),
            Some((staged, lost)) => {
                Some(StagedBytes { staged: number(staged)?, lost: number(lost.strip_suffix(" lost")?)? })
            }
        })
    }
}

impl fmt::Display for StagedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lost {
            0 => write!(f, "{}", self.staged),
            lost => write!(f, "{}, {lost} lost", self.staged),
        }
    }
}

/// The identity of a file and its cluster. Format: `17 meta-1:7420,meta-2:7420`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileOrigin {
    /// The inode id that the mount uses for the file.
    pub inode: InodeId,
    /// The addresses of the cluster's nodes, separated by commas.
    pub addresses: String,
}

impl FileOrigin {
    /// Parses the value of `pando.origin`.
    pub fn parse(value: &[u8]) -> Result<FileOrigin, BadAttributeValue> {
        parse_text(PandoAttribute::Origin, value, |text| {
            let (inode, addresses) = text.split_once(' ')?;
            Some(FileOrigin { inode: InodeId(number(inode)?), addresses: addresses.to_owned() })
        })
    }
}

impl fmt::Display for FileOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.inode.0, self.addresses)
    }
}

/// The creation time of a snapshot. Format: nanoseconds since 1970, in decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotCreated(pub Timestamp);

impl SnapshotCreated {
    /// Parses the value of `pando.created`.
    pub fn parse(value: &[u8]) -> Result<SnapshotCreated, BadAttributeValue> {
        parse_text(PandoAttribute::Created, value, number).map(|nanos| SnapshotCreated(Timestamp(nanos)))
    }
}

impl fmt::Display for SnapshotCreated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.0)
    }
}

/// The uid that a mount maps root to; 0 if it does not squash. Format: decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootUid(pub u32);

impl RootUid {
    /// Parses the value of `pando.root_uid`.
    pub fn parse(value: &[u8]) -> Result<RootUid, BadAttributeValue> {
        parse_text(PandoAttribute::RootUid, value, number).map(RootUid)
    }
}

impl fmt::Display for RootUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

fn parse_text<T>(
    attribute: PandoAttribute,
    value: &[u8],
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<T, BadAttributeValue> {
    str::from_utf8(value).ok().and_then(parse).ok_or(BadAttributeValue(attribute))
}

fn number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_written_and_parsed_in_their_released_formats() {
        fn check<T: fmt::Display + fmt::Debug + PartialEq>(
            value: T,
            text: &str,
            parse: fn(&[u8]) -> Result<T, BadAttributeValue>,
        ) {
            assert_eq!(value.to_string(), text);
            assert_eq!(parse(text.as_bytes()), Ok(value));
            for malformed in [&b""[..], b"x", b"\xff", b"7, 8"] {
                assert!(parse(malformed).is_err(), "{malformed:?}");
            }
        }
        check(StagedBytes { staged: 7, lost: 0 }, "7", StagedBytes::parse);
        check(StagedBytes { staged: 7, lost: 8 }, "7, 8 lost", StagedBytes::parse);
        check(FileOrigin { inode: InodeId(17), addresses: "a:1,b:2".into() }, "17 a:1,b:2", FileOrigin::parse);
        check(SnapshotCreated(Timestamp(1_700_000_000_123)), "1700000000123", SnapshotCreated::parse);
        check(RootUid(65534), "65534", RootUid::parse);
    }

    #[test]
    fn only_metrics_and_origin_have_a_system_name() {
        for attribute in PandoAttribute::ALL {
            assert_eq!(PandoAttribute::from_name(attribute.name().as_bytes()), Some(attribute));
            let expected = matches!(attribute, PandoAttribute::Metrics | PandoAttribute::Origin).then_some(attribute);
            assert_eq!(PandoAttribute::from_name(format!("system.{}", attribute.name()).as_bytes()), expected);
        }
    }
}

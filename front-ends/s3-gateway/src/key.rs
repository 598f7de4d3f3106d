//! Keys as paths, and the names that the gateway keeps for itself.
//!
//! Invariant: a key is never normalised. One that is no path of its own is refused.

use std::time::Duration;

use pando_types::{FileName, Timestamp};

use crate::error::{ApiResult, refusal, require};
use crate::limits::KEY_BYTES_MAX;
use crate::record::now;

/// The directory of a bucket's uploads. Drafts have names that begin with it.
pub(crate) const HIDDEN: &str = ".pando-s3";
const SNAPSHOTS: &[u8] = b".snap";

/// A valid key.
#[derive(Debug, Clone)]
pub(crate) struct ObjectKey {
    pub parents: Vec<FileName>,
    pub name: FileName,
    /// The key ends in a slash.
    pub is_directory: bool,
}

impl ObjectKey {
    pub fn parse(key: &str) -> ApiResult<ObjectKey> {
        require!(key.len() <= KEY_BYTES_MAX, KeyTooLongError, "a key has at most {KEY_BYTES_MAX} bytes");
        let path = key.strip_suffix('/').unwrap_or(key);
        let mut parents = path.split('/').map(segment).collect::<ApiResult<Vec<_>>>()?;
        let name = parents.pop().expect("a split has at least one part");
        Ok(ObjectKey { parents, name, is_directory: path.len() < key.len() })
    }

    /// Also refuses keys in snapshots.
    pub fn parse_writable(key: &str) -> ApiResult<ObjectKey> {
        let key = ObjectKey::parse(key)?;
        let is_live = key.parents.iter().chain([&key.name]).all(|name| name.as_bytes() != SNAPSHOTS);
        require!(is_live, AccessDenied, "keys below .snap are snapshots, and read-only");
        Ok(key)
    }
}

/// One name of a key.
pub(crate) fn segment(text: &str) -> ApiResult<FileName> {
    let is_name = !matches!(text, "" | "." | "..") && !text.contains('\0');
    require!(is_name, InvalidArgument, "a key is a file path: it has no NUL, and no part that is empty, `.` or `..`");
    require!(!text.starts_with(HIDDEN), InvalidArgument, "names that begin with {HIDDEN} are reserved");
    FileName::new(text.as_bytes()).map_err(|_| refusal!(KeyTooLongError, "a key has at most 255 bytes between slashes"))
}

/// A name that the gateway has made up.
pub(crate) fn own_name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).expect("the gateway's names are valid")
}

/// 32 hexadecimal digits that sort by time.
pub(crate) fn unique_id() -> String {
    format!("{:016x}{:016x}", now().0, fastrand::u64(..))
}

/// The time at which [`unique_id`] has made an id.
pub(crate) fn time_of_id(id: &[u8]) -> Option<Timestamp> {
    let is_id = id.len() == 32 && id.iter().all(u8::is_ascii_hexdigit);
    let digits = str::from_utf8(id).ok().filter(|_| is_id)?;
    i64::from_str_radix(&digits[..16], 16).ok().map(Timestamp)
}

/// The name of a draft, or of the directory with an upload's parts.
pub(crate) fn draft_name(id: &str) -> FileName {
    own_name(&format!("{HIDDEN}-{id}"))
}

/// When a draft was begun. `None` for all other names.
pub(crate) fn time_of_draft(name: &FileName) -> Option<Timestamp> {
    time_of_id(name.as_bytes().strip_prefix(HIDDEN.as_bytes())?.strip_prefix(b"-")?)
}

pub(crate) fn is_older(time: Timestamp, age: Duration) -> bool {
    time.plus(age) < now()
}

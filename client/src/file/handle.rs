//! Handles of open files: the types that front ends use.
//!
//! Not here: the state that all handles of an inode share (`open_file.rs`, `state.rs`).

use std::time::Instant;

use pando_types::Attr;
use serde::{Deserialize, Serialize};

/// Identifies an open handle of a client. An id is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HandleId(pub u64);

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OpenMode {
    /// Allows reading.
    pub read: bool,
    /// Allows writing.
    pub write: bool,
    /// Empties the file. The truncation is committed together with the next writes.
    pub truncate: bool,
    /// Every write goes to the end.
    pub append: bool,
    /// The kernel keeps no pages for this handle.
    pub direct: bool,
    /// The truncation clears the setuid and setgid bits.
    pub kill_privileges: bool,
    /// `close` and `fsync` need not wait for the store, if there is a staging disk.
    pub staged: bool,
}

/// An opened file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened {
    /// The handle for reads, writes and the close.
    pub handle: HandleId,
    /// The kernel's cached pages of this file are still valid.
    pub keep_cache: bool,
    /// The attributes at the time of the open.
    pub attr: Attr,
}

/// What [`crate::Client::seek`] looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTo {
    /// Bytes that were written.
    Data,
    /// A hole, or the end of the file.
    Hole,
}

/// Which writes of other clients an open waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenView {
    /// None. It gets the last committed version.
    Committed,
    /// All that have returned.
    Current,
    /// The same, with a lease that tells a client without cached directories of later ones.
    Leased,
}

/// The caches that may answer a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCaches {
    All,
    /// The local cache and the cache group. Of the buffers, only what was fetched after the open.
    Direct {
        opened: Instant,
    },
    /// None, except for what was fetched after the open.
    Store {
        opened: Instant,
    },
}

impl ReadCaches {
    pub(crate) fn needs_store(self) -> bool {
        matches!(self, ReadCaches::Store { .. })
    }

    /// Chunks whose fetch has begun before this time are ignored.
    pub(crate) fn memory_since(self) -> Option<Instant> {
        match self {
            ReadCaches::All => None,
            ReadCaches::Direct { opened } | ReadCaches::Store { opened } => Some(opened),
        }
    }
}

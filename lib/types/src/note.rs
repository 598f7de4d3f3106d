//! Notes about inodes that only Data Insight reads. They change no attribute, and are not part of
//! snapshots.

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;

/// The note of one inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// A file of this directory was opened for reading. The engine limits it to the entry's time.
    ReadAt(Timestamp),
    /// A description of a regular file. It is void once the file has another content version.
    Contents {
        version: u64,
        /// JSON, at most [`crate::limits::NOTE_BYTES_MAX`].
        text: String,
    },
}

impl Note {
    /// The length of its text.
    pub fn bytes(&self) -> usize {
        if let Note::Contents { text, .. } = self { text.len() } else { 0 }
    }
}

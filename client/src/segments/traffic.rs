//! Counts the bytes that a client moves.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes transferred since the client started.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Read by programs.
    pub(crate) read: AtomicU64,
    /// Written by programs.
    pub(crate) written: AtomicU64,
    /// Downloaded from the store.
    pub(crate) fetched: AtomicU64,
    /// Uploaded to the store.
    pub(crate) stored: AtomicU64,
}

pub(crate) fn count(counter: &AtomicU64, bytes: usize) {
    counter.fetch_add(bytes as u64, Ordering::Relaxed);
}

//! File content, from the open to the last close.
//!
//! - `open_files.rs` opens and closes files. `open_handle.rs` is one handle, and `open_file.rs` is
//!   shared by all handles of an inode. It drives the inode's state machine, `state.rs`.
//! - `write.rs` buffers and uploads bytes, `commit.rs` makes them part of the file, and `read.rs`
//!   reads them.
//! - `metadata.rs` reaches the servers, and `cache_group.rs` joins a cache group.
//! - `sharing.rs` orders reads and writes against other clients, and `mapped.rs` merges the pages
//!   of shared mappings.
//! - `receipt.rs` ties a file to its commit's id, and `fencing.rs` its writes to its file locks.
//! - `losses.rs` remembers the bytes that had to be dropped, and `damage.rs` tells their shards.
//! - `garbage.rs` removes uploads that no commit needs.
//! - `take_over.rs` passes open files to a mount's next process.
//! - `reclaim.rs` frees memory, and `projects.rs` keeps to byte limits.
//!
//! Not here: names and directories (`namespace.rs`), the store and the staging disk
//! (`segments.rs`).
//!
//! Invariants: bytes are stored before their commit or travel with it, and are committed before
//! fsync returns. Every buffer takes its memory from the budget.

mod base_records;
mod cache_group;
mod commit;
mod damage;
mod fencing;
mod file_record;
mod garbage;
mod grants;
pub(crate) mod handle;
pub(crate) mod losses;
mod mapped;
mod memory_wait;
mod metadata;
mod metrics;
mod open_file;
mod open_files;
mod open_handle;
mod open_table;
mod orphan_queue;
mod orphans;
mod part_records;
mod pinned;
mod projects;
mod read;
pub(crate) mod receipt;
mod reclaim;
mod sharing;
mod start;
mod state;
pub(crate) mod take_over;
pub(crate) mod unstored;
mod write;

pub use mapped::unwanted::UnwantedPages;
pub(crate) use metadata::{Committed, Metadata, OutgoingCommit};
pub(crate) use open_files::Files;
pub use open_files::{BUFFER_BYTES_MIN, Usage};
pub(crate) use start::Buffers;

#[cfg(test)]
#[path = "file/testing_test.rs"]
pub(crate) mod testing;

#[cfg(test)]
#[path = "file/file_test.rs"]
mod tests;

#[cfg(test)]
mod staging_test;

//! Segments, the immutable objects that hold file bytes, and the object store that keeps them.
//!
//! [`Writer`] packs bytes into a segment. [`Store`] keeps segments in a directory or in S3, and
//! verifies them when it reads. Only this crate uses object_store.
//!
//! Not here: which segment holds a file's bytes (the extents on the metadata servers), when a
//! segment is written (the client), and when it is deleted (the servers' collector).
//!
//! Invariants:
//! - Each name is only used for one content, so nothing depends on conditional puts.
//! - [`Store::read`] returns the written bytes or an error.
//! - A segment is durable when its put returns.

pub mod error;
pub mod faults;
pub mod format;
#[cfg(test)]
#[path = "../tests/s3/mock.rs"]
mod mock;
mod reader;
pub mod store;
pub mod writer;

pub use error::SegmentError;
pub use faults::{Fault, Faults, Operation};
pub use format::Owner;
pub use store::{Disk, Environment, Listed, RetryPolicy, Store, StoreConfig};
pub use writer::Writer;

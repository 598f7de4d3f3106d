//! Segments, the immutable objects that hold file bytes, and the object store that keeps them.
//!
//! [`Writer`] packs bytes into a segment. [`Store`] keeps segments in a directory or in S3, and
//! verifies them when it reads. [`ForeignStore`] lists and reads the buckets that files are
//! imported from. Only this crate uses object_store.
//!
//! Not here: which segment holds a file's bytes (the extents on the metadata servers), when a
//! segment is written (the client), and when it is deleted (the servers' collector).
//!
//! Invariants:
//! - Each name is only used for one content, so nothing depends on conditional puts.
//! - [`Store::read`] returns the written bytes or an error.
//! - A segment is durable when its put returns.

mod crc;
pub mod error;
pub mod faults;
pub mod format;
pub mod store;
pub mod writer;

pub use crc::crc32c;
pub use error::SegmentError;
pub use faults::{Fault, StoreFaults, StoreOperation};
pub use format::SegmentOwner;
pub use store::foreign::{ForeignBuckets, ForeignStore, ListedObject, ObjectPage};
pub use store::{
    DeletedSegments, Disk, Environment, Listed, ReadBuffer, Store, StoreConfig, StoreRetryPolicy, read_range,
};
pub use writer::Writer;

#[deprecated(note = "use `StoreRetryPolicy`")]
pub type RetryPolicy = StoreRetryPolicy;
#[deprecated(note = "use `StoreFaults`")]
pub type Faults = StoreFaults;
#[deprecated(note = "use `StoreOperation`")]
pub type Operation = StoreOperation;
#[deprecated(note = "use `SegmentOwner`")]
pub type Owner = SegmentOwner;

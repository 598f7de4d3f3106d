//! The vocabulary of Pando: ids, names, attributes, commands, requests, errors and limits.
//!
//! Pure values and their codec. Not here: clocks, randomness, files, sockets, mutexes.
//! Invariant: a value of a checked type ([`FileName`], [`XattrName`]) is always valid, also after
//! decoding.

pub mod access_key;
pub mod acl;
pub mod attr;
pub mod backup;
pub mod backup_settings;
pub mod cache_group;
pub mod caller;
pub mod codec;
pub mod command;
pub mod comparison;
pub mod damage;
pub mod epoch;
pub mod error;
pub mod extent;
pub mod file_lock;
pub mod foreign;
pub mod format;
pub mod fragments;
pub mod hash;
pub mod holdings;
pub mod ids;
pub mod input;
pub mod intent;
pub mod interim;
pub mod kept_files;
pub mod level;
pub mod limits;
pub mod manifest;
pub mod mount_summary;
pub mod name;
pub mod note;
pub mod pando_attributes;
pub mod placement;
pub mod problem;
pub mod project;
pub mod range_set;
pub mod reach;
pub mod report;
pub mod request;
pub mod shard_map;
pub mod slot_blocks;
pub mod snapshot;
pub mod staging;
pub mod status;
pub mod uses;
pub mod withdrawn;
pub mod worker_report;

pub use attr::{Attr, FileKind, Timestamp};
pub use command::{Command, Envelope, LogEntry, Reply, delegation};
pub use epoch::{Generation, Incarnation, MapEpoch};
pub use error::{Errno, ErrorKind, FsError};
pub use extent::{Extent, FileRange};
pub use format::{Format, FormatVersion};
pub use fragments::Fragments;
pub use ids::{InodeId, NodeId, OpId, RaftId, SegmentId, SessionId, ShardId, SlotId};
pub use level::{FeatureLevel, Release};
pub use name::{FileName, XattrName};
pub use project::{ProjectId, Projects};
pub use range_set::RangeSet;
pub use snapshot::{NamedSnapshot, Schedule, Snapshot, Snapshots};

/// The path under which version 0.1.0 exports [`file_lock`].
#[doc(hidden)]
pub use file_lock as locks;

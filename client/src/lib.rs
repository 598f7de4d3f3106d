//! The library under every front end: files and names, with their caches and buffers.
//!
//! Not here: calls to nodes (`metaclient`), kernel interfaces (`vfs`), servers. Invariant: a path
//! that a release exported keeps compiling.

mod access;
mod cache;
pub mod checkpoint;
pub mod client;
mod detached;
mod file;
mod file_locks;
mod folder_lock;
mod folder_version;
mod group;
#[doc(hidden)]
pub mod interruptible;
#[doc(hidden)]
pub mod job_names;
mod joined_calls;
mod memory;
mod namespace;
pub mod path;
pub mod permission;
#[doc(hidden)]
pub mod protection;
mod recalls;
mod segments;
#[doc(hidden)]
pub mod unnoted;
mod use_counters;
#[doc(hidden)]
pub mod user_client;
#[doc(hidden)]
pub mod user_view;

pub use cache::local::{LocalCache, LocalCopy};
#[doc(hidden)]
pub use client::WriteAccess;
pub use client::{CacheNeed, Client, ClientConfig, DirectorySpace, Space, Usage};
pub use file::BUFFER_BYTES_MIN;
#[doc(hidden)]
pub use file::UnwantedPages;
pub use file::handle::{HandleId, OpenMode, Opened, SeekTo};
#[doc(hidden)]
pub use file::take_over::{InheritedHandle, StoredFiles};
pub use file::unstored::Unstored;
#[doc(hidden)]
pub use file_locks::LockHolder;
pub use file_locks::{Locking, Locks};
pub use group::config::CacheGroupConfig;
pub use memory::jobs::Jobs;
pub use memory::pressure::Level;
pub use memory::{is_limited, memory_limit_bytes};
pub use meta::clone::{CloneProgress, Others};
pub use meta::diff::{Change, Detail, Difference};
pub use meta::{Meta, Renamed, Unlinked};
pub use pando_metaclient::snapshot_inodes::is_snapshot_inode;
#[doc(hidden)]
pub use pando_metaclient::{BootInstant, change_record, mount_state, time_scale};
pub use pando_metaclient::{
    CertificateHolder, CertificateInfo, Local, Pool, Role, Tls, TlsError, TlsFiles, expiry_warning,
};
pub use pando_metaclient::{Moment, RetryPolicy, SnapshotAncestor, meta, report};
#[doc(hidden)]
pub use pando_segments::{Environment, ForeignBuckets, ForeignStore, ListedObject, ObjectPage, SegmentError};
pub use pando_types::ErrorKind;
pub use pando_types::cache_group::CacheGroupName;
pub use pando_types::command::AttrChange;
pub use pando_types::command::{Create, NewNode};
pub use pando_types::comparison::Comparison;
pub use pando_types::input;
pub use pando_types::limits;
pub use pando_types::pando_attributes;
pub use pando_types::placement;
pub use pando_types::project;
pub use pando_types::request::{NodeChange, NodeStatus, Replica, Status};
pub use pando_types::shard_map::Shard;
pub use pando_types::withdrawn::CertificateId;
pub use pando_types::{Errno, SessionId, project::TenantName, request::SessionReport};
pub use pando_types::{
    FeatureLevel, FileKind, FileName, FsError, InodeId, NamedSnapshot, NodeId, Release, Schedule, ShardId, SlotId,
    Timestamp,
};
#[doc(hidden)]
pub use pando_types::{backup, backup_settings, mount_summary};
pub use recalls::Keeper;
pub use segments::staging::Staging;

/// File locks (flock, fcntl).
pub mod locks {
    pub use crate::file_locks::{Locking, Locks};
}

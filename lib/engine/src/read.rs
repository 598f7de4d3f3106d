//! Reads over a [`View`](crate::View): one applied state, nothing staged.
//!
//! Not here: permission checks (the kernel's and the client's), leases. Invariant: a read never
//! writes.

mod admin;
mod changes;
mod content;
mod directory;
mod file_lock;
mod history;
mod inode;
mod names;
mod projects;
mod scan;
mod segments;
mod snapshot_view;
mod xattr;

pub use admin::{
    access_key, access_keys, dead_segments, decided, detached, free_orphans, generation, live_segments,
    named_snapshots, removed_shards, schedules, segments_in_use, session_times, sessions, shard_map, shards, slots,
    snapshot_owners, snapshot_usage, snapshots, staged, totals, upper_half_slots, usage,
};
pub use changes::changed_directories;
pub use content::{content, readlink};
pub use directory::{dentry, lookup, names_upto, parent, readdir};
pub use file_lock::file_locks;
pub use history::unneeded_history;
pub use inode::{
    covering_directory, delegation, fragment_map, getattr, getattr_and_map, is_delegated_to, is_leasable,
    is_unfragmented_directory, refuse_delegated,
};
pub use names::names;
pub use projects::{parent_id, project, projects, recount, reservations, retags, tallies};
pub use scan::{scan_names, sum_inodes};
pub use segments::{SparseSegments, extents_in, foreign_object, sparse_segments};
pub use snapshot_view::SnapshotView;
pub use xattr::{getxattr, listxattr};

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
mod snapshot_view;
mod xattr;

pub use admin::{
    dead_segments, decided, free_orphans, generation, half, kept, named_snapshots, removed_shards, schedules,
    segments_in_use, sessions, shard_map, shards, slots, snapshot_owners, snapshots, staged, totals, usage,
};
pub use changes::changed;
pub use content::{content, readlink};
pub use directory::{directory_named, lookup, names_upto, parent, readdir};
pub use file_lock::file_locks;
pub use history::idle_history;
pub use inode::{covered_by, getattr, getattr_and_map, is_held_by, is_leasable, is_whole, map, refuse_held};
pub use snapshot_view::Past;
pub use xattr::{getxattr, listxattr};

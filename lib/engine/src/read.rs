//! Reads over a [`View`](crate::View): one applied state, nothing staged.
//!
//! Not here: permission checks (the kernel's and the client's), leases. Invariant: a read never
//! writes.

mod admin;
mod ancestors;
mod audit;
mod changes;
mod content;
mod copies;
mod damage;
mod directory;
mod file_lock;
mod history;
mod inode;
mod interim;
mod links;
mod logged;
mod names;
mod projects;
mod scan;
mod segment_users;
mod segments;
mod silent_clients;
mod slot_links;
mod small_extents;
mod snapshot_view;
mod uses;
mod write_history;
mod xattr;

pub(crate) use admin::collect;
pub use admin::{
    access_key, access_keys, all_holdings, dead_records, dead_records_of, dead_segments, decided, detached,
    ended_sessions, free_orphans, generation, holdings, live_segments, named_snapshots, removed_shards, schedules,
    segments_in_use, session_times, sessions, shard_map, shards, slot_usages, slots, snapshot_owners, snapshot_usage,
    snapshots, staged, totals, unstored_sessions, usage,
};
pub use ancestors::ancestry;
pub use audit::{SessionExtents, session_extents, session_segments, sessions_to_audit, stranded_sessions};
pub use changes::changed_directories;
pub(crate) use content::extent_across;
pub use content::{content, readlink};
pub use copies::copies;
pub use damage::{
    Ancestors, ancestors, damage_marks, damaged_among, damaged_count, damaged_files, file_damage, is_flagged,
    next_marked_directory,
};
pub use directory::{dentry, lookup, names_upto, parent, readdir};
pub use file_lock::file_locks;
pub use history::{KnownPlaces, UnneededHistory, past_places, unneeded_history};
pub use inode::{
    covering_directory, covering_leases, delegation, fragment_map, getattr, getattr_and_map, is_delegated_to,
    is_fragment, is_leasable, is_unfragmented_directory, refuse_delegated,
};
pub use interim::{
    AdoptableChanges, confirmed_snapshots, home_snapshots, interim_changes, interim_snapshots, list_command,
    overdue_changes, unconfirmed_snapshots, unnamed_snapshots,
};
pub use links::{LinkedFile, linked_files, named_files};
pub use logged::{has_extent, logged_object, logged_segments};
pub use names::names;
pub use projects::{parent_id, project, projects, recount, reservations, retags, tallies};
pub use scan::{scan_names, sum_inodes};
pub use segment_users::segment_users;
pub use segments::{
    LiveExtent, SparseSegments, extents_in, extents_in_slot, foreign_object, is_segment_live, segments_in_snapshots,
    sparse_segments,
};
pub use silent_clients::{
    SilentClient, kept_files, late_removal, may_return, next_inode, orphan_holder, silent_clients,
};
pub use slot_links::{needed_links, slot_links, unlinked_slots};
pub use small_extents::{RUN_EXTENTS_MIN, SmallRuns, small_runs, small_runs_of};
pub use snapshot_view::SnapshotView;
pub use uses::{shared_bytes, uses};
pub use write_history::{has_recorded_change, is_unchanged_since};
pub(crate) use write_history::{has_same_content, history_spares, write_history, written_ranges, written_ranges_in};
pub use xattr::{getxattr, listxattr};

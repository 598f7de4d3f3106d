//! The mount: Pando as a directory of this machine, through FUSE.
//!
//! Not here: caching of bytes, commits, retries (pando-client). Kernel -> `adapter.rs` -> `fs.rs` -> client.
//! Invariants: no request waits longer than the client's retry deadline; fuser's types stay in
//! `adapter.rs`, `backing.rs`, `convert.rs`, `features.rs`, `fusermount.rs` and `mount.rs`.

mod adapter;
mod backing;
mod convert;
mod directory_names;
mod error;
mod features;
mod fs;
mod fusermount;
mod handles;
mod host;
mod inodes;
mod interrupts;
mod kept;
mod limits;
mod lock_ledger;
mod mount;
pub mod mount_point;
pub mod mount_table;
mod page_cache;
mod passing;
mod running;
mod thread;
mod volume;
mod warnings;

pub use error::MountError;
pub use fs::{MountProbe, Squash};
pub use host::{protect_process, share_memory};
pub use mount::{MountOptions, Mounted, Restriction, mount};

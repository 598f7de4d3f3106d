//! Tasks on whole trees: checkpoints, clones, snapshots, restore, trash, diff, warm, flush, import.
//!
//! Every workflow takes paths in a mount, returns its result as a value, and reports progress to a
//! callback. The async workflows also connect to the mount's cluster. They need root, and they make
//! blocking system calls on the mount, so do not run them on the threads that serve that mount.
//! `space`, `tenants` and `volume` need no mount, but an administrator's connection.
//! `certificates` needs only local files.
//!
//! Not here: parsing arguments, printing and signals (`cli`); the tree algorithms
//! (`pando_metaclient`).

pub mod attributes;
pub mod certificates;
pub mod checkpoint;
pub mod cleanup;
pub mod clone;
mod clone_directory;
mod clone_watch;
pub mod damaged;
mod damaged_copies;
pub mod diff;
pub mod du;
mod error;
pub mod extract;
mod file_walk;
pub mod flush;
pub mod import;
mod limits;
mod mount_path;
pub mod mount_status;
pub mod outage;
pub mod project;
pub mod remove;
pub mod restore;
pub mod schedule;
pub mod snapshot;
pub mod space;
pub mod tenants;
pub mod trash;
pub mod volume;
pub mod warm;

pub use clone_watch::{CloneCounts, CloneWatch};
pub use error::WorkflowError;
pub use file_walk::{FileCounts, OnWalkEvent, WalkEvent};

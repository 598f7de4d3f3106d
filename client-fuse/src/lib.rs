//! Mounts Pando on a directory of this host through FUSE.
//!
//! A request goes from the kernel through `adapter.rs` to pando-vfs, which has the logic of the
//! file system. This crate has the parts that depend on fuser or on this host: the session, the
//! mount point, `/proc`, and the host's memory.

mod adapter;
mod busy_poll;
mod calling_process;
mod convert;
mod error;
mod features;
mod fusermount;
mod gate;
mod guest;
mod held_requests;
mod host_memory;
mod kernel_size;
mod limits;
mod mount;
mod mount_options;
pub mod mount_point;
pub mod mount_table;
mod notifier;
mod passthrough;
mod reply;
mod resident_buffers;
mod take_over;
mod unanswered;
mod waiting_threads;
mod warnings;

pub use error::MountError;
pub use guest::{GuestOptions, GuestSession};
pub use host_memory::{protect_process, share_memory};
pub use mount::{Mounted, mount, take_over};
pub use mount_options::{MountOptions, Restriction};
pub use pando_vfs::{MountProbe, MountRestarts, Squash};
pub use resident_buffers::MountAllocator;
pub use take_over::{InheritedMount, KernelConnection, PausedMount};
pub use unanswered::{is_connected, refuse_requests};

//! Shows a directory of Pando to a virtual machine as a virtio-fs device, over vhost-user.
//!
//! There are two processes, because a hypervisor cannot reconnect a device whose back end has died:
//!
//! ```text
//! guest -> virtqueue -> device process -> link -> daemon -> pando-client-fuse -> cluster
//! ```
//!
//! The device process ([`run_device`]) maps the guest's memory, checks each request, and records
//! the inodes and handles that the guest was given. It has no credentials, and lives as long as the
//! guest is connected. The daemon ([`Daemon`]) has the client, and may be killed and started again.
//! Not here: the file system (pando-vfs).

mod backend;
mod chain;
mod daemon;
mod device;
mod error;
mod ledger;
mod limits;
mod link;
mod relay;
mod wire;

pub use daemon::{Daemon, DaemonOptions};
pub use device::run_device;
pub use error::VirtioError;

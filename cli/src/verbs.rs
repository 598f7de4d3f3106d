//! One file for each verb: its flags and help, and a `run` that makes the call and prints.
//!
//! Not here: the work itself (`pando_workflows`, `cluster/`, `pando_mount_keeper`).
//! The doc comments of the clap types are the help texts.

pub mod ask;
pub mod backup;
#[cfg(feature = "mount")]
pub mod cache;
pub mod cert;
pub mod checkpoint;
pub mod cleanup;
pub mod clone;
pub mod cluster;
pub mod completions;
#[cfg(feature = "mount")]
pub mod csi;
pub mod damaged;
pub mod dashboard;
pub mod du;
pub mod flush;
pub mod fsck;
pub mod gc;
pub mod import;
pub mod insight;
pub mod lineage;
pub mod man_pages;
pub mod mcp;
#[cfg(feature = "mount")]
pub mod mount;
pub mod node;
pub mod qos;
pub mod query;
pub mod quota;
#[cfg(feature = "mount")]
pub mod remount;
#[cfg(feature = "mount")]
pub mod replace;
pub mod report;
pub mod rm;
pub mod s3;
pub mod search;
#[cfg(feature = "server")]
pub mod server;
pub mod session;
pub mod shard;
pub mod snapshot;
pub mod status;
pub mod tenant;
pub mod top;
pub mod trash;
#[cfg(feature = "mount")]
pub mod umount;
#[cfg(all(feature = "mount", feature = "server"))]
pub mod up;
#[cfg(feature = "mount")]
pub mod virtio;
pub mod warm;

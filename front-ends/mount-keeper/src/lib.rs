//! The processes of a mount: the keeper and its workers, from the start to the unmount.
//!
//! See docs/internals/take-over.md. Not here: flags (`cli`); FUSE, the mount table and dead mounts
//! (`pando_client_fuse`); the mounts of a Kubernetes node (`pando_csi`).
//! Invariant: users name log targets in `PANDO_LOG`, so a `LOG_TARGET` keeps its released value.

mod abandoned;
mod copies;
pub mod daemon;
pub mod fstab;
pub mod keeper;
pub mod keeper_link;
pub mod limits;
pub mod processes;
mod questions;
pub mod ready;
pub mod remount;
pub mod replace;
mod reservation;
pub mod retry;
pub mod rights;
pub mod serve;
pub mod settings;
mod socket;
mod staging;
pub mod target;
pub mod unmount;
pub mod worker;

//! The life of a mount process: its flags, its start, serving, remounting and unmounting.
//!
//! Not here: FUSE, the mount table and dead mounts (`pando_client_fuse`).

mod copies;
pub mod daemon;
pub mod flags;
pub mod fstab;
pub mod keeper;
pub mod node;
pub mod processes;
pub mod questions;
pub mod ready;
pub mod remount;
pub mod replace;
mod reservation;
pub mod retry;
pub mod serve;
mod socket;
mod staging;
pub mod target;
pub mod unmount;
pub mod worker;

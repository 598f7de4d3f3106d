//! The socket of a mount, through which programs on the same host read batches of files, attributes
//! and listings past the kernel, and ask its cluster without a certificate. Both ends are here.
//!
//! Not here: resolving paths and checking permissions (`pando_client::path`), and changes. A change
//! goes through the kernel, whose caches would otherwise miss it.
//!
//! Invariants:
//! - A caller learns nothing about files that its system calls on the mount would not tell it. A
//!   caller whose rights are not just those of its user and groups is not served.
//! - For files the socket is only a shortcut. What it does not answer, the caller asks the kernel.

mod connection;
mod limits;
mod listener;
mod messages;
mod peer;
mod session;
mod ticket;
mod window;

pub use connection::{KeepWaiting, SocketConnection};
pub use limits::{DIRECTORIES_PER_REQUEST_MAX, PATHS_PER_REQUEST_MAX, RANGE_BYTES_MAX};
pub use listener::{MountSocket, UserMap};
pub use messages::questions::{MountCertificates, MountQuestions, StatusAnswer};
pub use messages::{FileStatus, ListedPage, ListingStart, PathRange, SocketRequest};
pub use ticket::SocketTicket;

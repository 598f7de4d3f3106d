//! Many Raft groups on one node: propose, read fence, restart, image shipping.
//!
//! Knows nothing of inodes: a [`Machine`] applies opaque payloads. The consensus library is fenced
//! in here; none of its types leave this crate, and everything it stores is written in formats of
//! our own (`log/records.rs`, `mark.rs`).
//!
//! Invariants:
//! - a proposal is answered only after a majority has it on disk and the local machine has applied
//!   it;
//! - a Raft id names one log for ever (`log/identity.rs`);
//! - the log is never purged above what the machine has made durable;
//! - after a failed write or fsync of the log nothing is accepted until restart.

mod applier;
mod error;
mod group;
mod host;
mod image;
mod limits;
mod log;
mod machine;
mod mark;
mod options;
mod raft_types;
mod runtime;
mod suspension;
mod tasks;
mod transport;

pub use error::{ProposeError, RaftError};
pub use group::Group;
pub use host::Host;
pub use host::recovery::{LogEnd, LogTail};
pub use log::{DiskBatch, DiskChange, DiskRecord, LogDisk, Synced, VisitRecord};
pub use machine::{Flusher, ImageSource, Machine, MachineError};
pub use mark::index_of_mark;
pub use options::{RaftOptions, SyncFault};
pub use suspension::SuspendedTime;
pub use transport::{PeerAnswer, PeerError, Peers, Solo};

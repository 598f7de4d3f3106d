//! Pando as a file system for a Linux kernel: inodes, handles, and the kernel's caches.
//!
//! A front end creates a [`Vfs`], turns each message of its kernel into a [`KernelRequest`], and
//! calls one operation on it. It supplies a [`KernelNotifier`], and a [`ThreadInspector`] if the
//! callers run on this host. Not here: the wire format and mounting (pando-client-fuse); file
//! content, commits and retries (pando-client).
//!
//! Invariants:
//! - No request waits for a server longer than the client's retry deadline, except for a limit.
//! - The crate reads nothing about this host, so the kernel may be that of a virtual machine.

mod aliases;
mod calling_program;
mod calling_thread;
mod config;
mod directory_names;
mod executing_files;
mod fs;
mod handle_openers;
mod handles;
mod inodes;
mod interrupts;
mod kernel_cache;
mod limits;
mod listed_directories;
mod local_copies;
mod lock_ledger;
mod open_reply;
mod page_cache;
mod pando_attributes;

pub use calling_thread::{PendingSignal, SystemCall, ThreadId, ThreadInspector};
pub use config::{KernelFeatures, Squash, VfsConfig};
pub use fs::{
    COPY_BYTES_MAX, CreateArgs, EntryReply, KERNEL_ROOT, KernelReply, KernelRequest, KernelRequestHeader, LockArgs,
    MountProbe, ReadArgs, SetAttrArgs, Vfs, WriteArgs, XattrReply,
};
pub use handles::ListedEntry;
pub use inodes::saved::InheritedInodes;
pub use interrupts::RequestEffect;
pub use kernel_cache::{KernelNotifier, LEASE_TTL, ShrunkFile};
pub use local_copies::LocalCopies;
pub use open_reply::{Caching, OpenReply};
pub use pando_attributes::MountRestarts;

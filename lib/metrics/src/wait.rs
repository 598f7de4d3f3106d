//! Tells an [`crate::Operation`] what it is waiting for.
//!
//! A marked future that is pending leaves a note for the operation that polls it. The note is
//! thread-local and lives for one poll; it only ever reaches a log line and sums of time.
//! Invariant: of nested marks the innermost counts, of parallel ones the first.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll};

use pando_types::OpId;
use pando_types::request::Request;

/// What an operation can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A client waits for a metadata server.
    Metadata,
    /// The object store or the staging disk.
    Store,
    /// A commit that another task carries out: store, then metadata.
    SharedCommit,
    /// Free space in the client's buffers.
    Memory,
    /// The disk of the local cache.
    LocalCache,
    /// A file lock that another program holds. This time does not count as the operation's.
    FileLock,
    /// The Raft log: queue, fsync on a majority, apply.
    Log,
    /// A majority that confirms the leader for a read.
    Majority,
    /// Clients that must give back a lease or delegation.
    Recall,
    /// The leader of another shard, or the end of a cross-shard change.
    OtherShard,
    /// The request's turn in a shard's scheduler, or a limit on operations.
    Turn,
    /// The byte limit of a project.
    ByteLimit,
    /// A member of the cache group, which may itself wait for the store.
    CacheGroup,
    /// Anything that has no mark.
    Other,
}

/// The names of the variants in a log line, in their order.
pub(crate) const NAMES: [&str; Wait::Other as usize + 1] = [
    "metadata",
    "store",
    "shared commit",
    "memory",
    "local cache",
    "file lock",
    "log",
    "majority",
    "recall",
    "other shard",
    "turn",
    "byte limit",
    "cache group",
    "other",
];

/// The notes that marked futures leave during one poll.
#[derive(Clone, Copy, Default)]
pub(crate) struct Note {
    pub wait: Option<Wait>,
    pub op_id: Option<OpId>,
}

thread_local! {
    pub(crate) static NOTE: Cell<Note> = const { Cell::new(Note { wait: None, op_id: None }) };
}

/// Notes the op id of a change, by which the lines of a mount and a server can be matched.
pub fn note_op_id(request: &Request) {
    if let Some(envelope) = request.envelope() {
        NOTE.set(Note { op_id: Some(envelope.op), ..NOTE.get() });
    }
}

impl Wait {
    /// Counts the time for which `future` is pending as this kind of wait.
    pub fn during<F: Future>(self, future: F) -> Waiting<F> {
        Waiting { wait: self, future }
    }
}

pin_project_lite::pin_project! {
    /// See [`Wait::during`].
    pub struct Waiting<F> {
        wait: Wait,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Waiting<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let polled = this.future.poll(context);
        let note = NOTE.get();
        // `FileLock` overrides an inner mark: waiting for another mount's lock is a long call to a
        // metadata server, which would count as `Metadata`.
        if polled.is_pending() && (note.wait.is_none() || *this.wait == Wait::FileLock) {
            NOTE.set(Note { wait: Some(*this.wait), ..note });
        }
        polled
    }
}

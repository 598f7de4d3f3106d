//! Which waiting requests the kernel has interrupted, and when such a request is given up.
//!
//! The kernel interrupts for any signal, but programs expect EINTR from few calls. Not here:
//! giving up (`fs/serve.rs`). Invariant: a request that never waits does not touch the table.

use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use dashmap::DashMap;
use pando_types::InodeId;

use crate::limits::{FATAL_SIGNAL_GRACE, HANDLED_SIGNAL_GRACE, STALL_GRACE};
use crate::thread::{Signal, Thread};

/// A request, and the thread that waits for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiter {
    pub(crate) request: u64,
    pub(crate) thread: Thread,
}

/// What a request does, as far as giving it up is concerned.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Effect {
    /// Changes nothing.
    Query,
    /// Looks into a directory or opens a file.
    Use(InodeId),
    /// Fills the page cache. An error may become SIGBUS.
    PageRead,
    Sync,
    /// Commits a file, then ends the caller's locks on it.
    Close(InodeId),
    Lock(InodeId),
    /// Changes content or attributes.
    Change(InodeId),
    /// Changes names in these directories.
    Names([InodeId; 2]),
    /// Exchanges two names, which a repeated call would silently undo.
    Exchange([InodeId; 2]),
}

impl Effect {
    pub(crate) fn open(inode: InodeId, flags: i32) -> Effect {
        if flags & libc::O_TRUNC == 0 { Effect::Use(inode) } else { Effect::Change(inode) }
    }

    pub(crate) fn read(into_pages: bool) -> Effect {
        if into_pages { Effect::PageRead } else { Effect::Query }
    }

    pub(crate) fn name_in(parent: InodeId) -> Effect {
        Effect::Names([parent; 2])
    }

    pub(crate) fn rename(parents: [InodeId; 2], flags: u32) -> Effect {
        if flags & libc::RENAME_EXCHANGE == 0 { Effect::Names(parents) } else { Effect::Exchange(parents) }
    }

    /// `waited`: since the interrupt. `stalled`: the last part of that, with no finished upload.
    pub(crate) fn gives_up(self, signal: Signal, waited: Duration, stalled: Duration) -> bool {
        match (signal, self) {
            (Signal::Fatal, _) => waited >= FATAL_SIGNAL_GRACE,
            (Signal::Harmless, _) | (_, Effect::PageRead | Effect::Exchange(_)) => false,
            (Signal::HandledStop, Effect::Query | Effect::Use(_)) => waited >= HANDLED_SIGNAL_GRACE,
            (Signal::Unknown, Effect::Query | Effect::Use(_)) => waited >= STALL_GRACE,
            (Signal::HandledStop | Signal::Unknown, _) => stalled >= STALL_GRACE,
        }
    }

    /// Whether this must wait for a request that was given up and still runs. The kernel has
    /// released the locks that would order the two.
    pub(crate) fn follows(self, abandoned: Effect) -> bool {
        match (self, abandoned) {
            (Effect::Lock(file), Effect::Lock(other) | Effect::Close(other)) => file == other,
            (Effect::Use(inode), _) => abandoned.changes().contains(&inode),
            _ => self.changes().iter().any(|inode| abandoned.changes().contains(inode)),
        }
    }

    pub(crate) fn changes(&self) -> &[InodeId] {
        match self {
            Effect::Change(inode) => std::slice::from_ref(inode),
            Effect::Names(parents) | Effect::Exchange(parents) => parents,
            _ => &[],
        }
    }
}

/// The waker of each waiting request; `None` once it is interrupted.
#[derive(Default)]
pub(crate) struct Interrupts(DashMap<u64, Option<Waker>>);

/// Keeps a request in the table from its first wait until this is dropped.
pub(crate) struct Listener<'a> {
    interrupts: &'a Interrupts,
    request: u64,
    has_waited: bool,
}

impl Interrupts {
    /// `None` if the request does not wait yet.
    pub(crate) fn deliver(&self, request: u64) -> Option<()> {
        let waker = self.0.get_mut(&request)?.take();
        waker.into_iter().for_each(Waker::wake);
        Some(())
    }

    pub(crate) fn listener(&self, request: u64) -> Listener<'_> {
        Listener { interrupts: self, request, has_waited: false }
    }

    /// Returns when the request is interrupted. Its task must also wait on a [`Listener`].
    pub(crate) async fn arrived(&self, request: u64) {
        poll_fn(|context| match &mut *self.0.entry(request).or_insert_with(|| Some(context.waker().clone())) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }
}

impl Listener<'_> {
    pub(crate) async fn interrupted(&mut self) {
        self.has_waited = true;
        self.interrupts.arrived(self.request).await;
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        if self.has_waited {
            self.interrupts.0.remove(&self.request);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn interrupt_wakes_its_request_and_leaves_no_entry() {
        let interrupts = Interrupts::default();
        let mut listener = interrupts.listener(2);
        assert_eq!(interrupts.deliver(2), None);
        tokio::join!(listener.interrupted(), async { interrupts.deliver(2).unwrap() });
        drop(listener);
        assert!(interrupts.0.is_empty());
    }

    #[test]
    fn surviving_program_gets_no_eintr_from_uploads_page_faults_or_exchanges() {
        let (long, file) = (STALL_GRACE * 10, InodeId(7));
        for signal in [Signal::HandledStop, Signal::Unknown] {
            assert!(Effect::Close(file).gives_up(signal, long, long));
            assert!(!Effect::Close(file).gives_up(signal, long, Duration::ZERO));
            assert!(!Effect::read(true).gives_up(signal, long, long));
            assert!(!Effect::rename([file; 2], libc::RENAME_EXCHANGE).gives_up(signal, long, long));
        }
    }
}

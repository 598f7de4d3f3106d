//! Tracks the requests that the kernel has interrupted, and decides when to abandon them.
//!
//! The kernel interrupts for any signal, but programs expect EINTR from only a few calls.
//! Not here: abandoning a request (`fs/serve.rs`).
//! Invariant: a request that never waits does not touch the table.

use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use dashmap::DashMap;
use pando_types::InodeId;

use crate::calling_thread::PendingSignal;
use crate::limits::{FATAL_SIGNAL_GRACE, HANDLED_SIGNAL_GRACE, STALL_GRACE};

/// The effect of a request. It decides when the request may be abandoned, and which later requests
/// must wait for it.
#[derive(Debug, Clone, Copy)]
pub enum RequestEffect {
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

impl RequestEffect {
    pub fn open(inode: InodeId, flags: i32) -> RequestEffect {
        if flags & libc::O_TRUNC == 0 { RequestEffect::Use(inode) } else { RequestEffect::Change(inode) }
    }

    pub fn read(into_pages: bool) -> RequestEffect {
        if into_pages { RequestEffect::PageRead } else { RequestEffect::Query }
    }

    pub fn name_in(parent: InodeId) -> RequestEffect {
        RequestEffect::Names([parent; 2])
    }

    pub fn rename(parents: [InodeId; 2], flags: u32) -> RequestEffect {
        if flags & libc::RENAME_EXCHANGE == 0 {
            RequestEffect::Names(parents)
        } else {
            RequestEffect::Exchange(parents)
        }
    }

    /// `waited` is the time since the interrupt. `stalled` is the part of that time since the last
    /// upload finished.
    pub(crate) fn should_abandon(self, signal: PendingSignal, waited: Duration, stalled: Duration) -> bool {
        match (signal, self) {
            (PendingSignal::Fatal, _) => waited >= FATAL_SIGNAL_GRACE,
            (PendingSignal::Harmless, _) | (_, RequestEffect::PageRead | RequestEffect::Exchange(_)) => false,
            (PendingSignal::HandledStop, RequestEffect::Query | RequestEffect::Use(_)) => {
                waited >= HANDLED_SIGNAL_GRACE
            }
            (PendingSignal::Unknown, RequestEffect::Query | RequestEffect::Use(_)) => waited >= STALL_GRACE,
            (PendingSignal::HandledStop | PendingSignal::Unknown, _) => stalled >= STALL_GRACE,
        }
    }

    /// A commit goes on by itself, and a lookup or a handle is counted only after the last wait.
    pub(crate) fn can_be_dropped(self) -> bool {
        matches!(self, RequestEffect::Query | RequestEffect::Use(_) | RequestEffect::PageRead | RequestEffect::Sync)
    }

    /// Whether this request must wait for an abandoned request that is still running. The kernel
    /// has released the locks that would order the two.
    pub(crate) fn must_wait_for(self, abandoned: RequestEffect) -> bool {
        match (self, abandoned) {
            (RequestEffect::Lock(file), RequestEffect::Lock(other) | RequestEffect::Close(other)) => file == other,
            (RequestEffect::Use(inode), _) => abandoned.changes().contains(&inode),
            _ => self.changes().iter().any(|inode| abandoned.changes().contains(inode)),
        }
    }

    pub(crate) fn is_change(self) -> bool {
        !self.changes().is_empty()
    }

    fn changes(&self) -> &[InodeId] {
        match self {
            RequestEffect::Change(inode) => std::slice::from_ref(inode),
            RequestEffect::Names(parents) | RequestEffect::Exchange(parents) => parents,
            _ => &[],
        }
    }
}

/// The waker of each waiting request; `None` once it is interrupted.
#[derive(Default)]
pub(crate) struct Interrupts(DashMap<u64, Option<Waker>>);

/// Keeps a request in the table from its first wait until this is dropped.
pub(crate) struct InterruptListener<'a> {
    interrupts: &'a Interrupts,
    request: u64,
    has_waited: bool,
}

impl Interrupts {
    /// Wakes an interrupted request. Returns `None` if the request is not waiting yet.
    pub(crate) fn deliver(&self, request: u64) -> Option<()> {
        let waker = self.0.get_mut(&request)?.take();
        waker.into_iter().for_each(Waker::wake);
        Some(())
    }

    pub(crate) fn listener(&self, request: u64) -> InterruptListener<'_> {
        InterruptListener { interrupts: self, request, has_waited: false }
    }

    /// Returns when the request is interrupted. Its task must also wait on an
    /// [`InterruptListener`], which removes the entry.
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

impl InterruptListener<'_> {
    pub(crate) async fn interrupted(&mut self) {
        self.has_waited = true;
        self.interrupts.arrived(self.request).await;
    }
}

impl Drop for InterruptListener<'_> {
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
        for signal in [PendingSignal::HandledStop, PendingSignal::Unknown] {
            assert!(RequestEffect::Close(file).should_abandon(signal, long, long));
            assert!(!RequestEffect::Close(file).should_abandon(signal, long, Duration::ZERO));
            assert!(!RequestEffect::read(true).should_abandon(signal, long, long));
            assert!(!RequestEffect::rename([file; 2], libc::RENAME_EXCHANGE).should_abandon(signal, long, long));
        }
    }
}

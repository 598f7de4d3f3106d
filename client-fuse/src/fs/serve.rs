//! Runs a request so that a signal can end its caller's wait.
//!
//! A request that is given up is answered with EINTR and runs on, since it may have reached a
//! server. Not here: when to give up (`interrupts.rs`). Invariants: it takes effect before later
//! requests on the same inodes; lookups and handles that the kernel never got are taken back.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use pando_client::{Client, Keeper, Space};
use pando_types::locks::Lock;
use pando_types::{Attr, Errno, FsError, InodeId};

use super::{Entry, Fs, OpenReply, WriteTo};
use crate::interrupts::{Effect, Listener, Waiter};
use crate::limits::SIGNAL_POLL_INTERVAL;

/// Requests that were given up and still run. Each ends at the client's retry deadline.
#[derive(Default)]
pub(super) struct Abandoned {
    effects: DashMap<u64, Effect>,
    /// The length of `effects`, for the request path.
    count: AtomicUsize,
}

impl Abandoned {
    pub(super) fn holds_up(&self, effect: Effect) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.effects.iter().any(|other| effect.follows(*other))
    }

    pub(super) async fn wait_turn(&self, effect: Effect) {
        while self.holds_up(effect) {
            Box::pin(tokio::time::sleep(SIGNAL_POLL_INTERVAL)).await;
        }
    }
}

/// The result of a request, with the references that it gives to the kernel.
pub(crate) trait Outcome: Send + 'static {
    fn lookup(&self) -> Option<InodeId> {
        None
    }

    fn handle(&self) -> Option<u64> {
        None
    }
}

impl Outcome for () {}
impl Outcome for u32 {}
impl Outcome for i64 {}
impl Outcome for Vec<u8> {}
impl Outcome for Bytes {}
impl Outcome for Space {}
impl Outcome for Option<Lock> {}
impl Outcome for super::Sized {}
impl Outcome for (Attr, Duration) {}

impl Outcome for Entry {
    fn lookup(&self) -> Option<InodeId> {
        self.attr.as_ref().map(|attr| attr.inode)
    }
}

impl Outcome for OpenReply {
    fn handle(&self) -> Option<u64> {
        Some(self.handle)
    }
}

impl Outcome for (Entry, OpenReply) {
    fn lookup(&self) -> Option<InodeId> {
        self.0.lookup()
    }

    fn handle(&self) -> Option<u64> {
        self.1.handle()
    }
}

impl Fs<Client> {
    /// Calls `answer` once, with the result of `work` or with EINTR.
    pub(crate) async fn serve<T: Outcome>(
        &self,
        waiter: Waiter,
        effect: Effect,
        mut work: Pin<Box<dyn Future<Output = Result<T, FsError>> + Send>>,
        answer: impl FnOnce(Result<T, FsError>),
    ) {
        let (mut listener, mut has_begun) = (self.interrupts.listener(waiter.request), false);
        let in_turn = async {
            self.abandoned.wait_turn(effect).await;
            has_begun = true;
            work.as_mut().await
        };
        tokio::select! {
            biased;
            result = in_turn => return answer(result),
            () = self.given_up(&mut listener, waiter, effect) => {}
        }
        if !has_begun {
            return answer(Err(Errno::EINTR.into()));
        }
        self.abandoned.effects.insert(waiter.request, effect);
        self.abandoned.count.fetch_add(1, Ordering::Release);
        answer(Err(Errno::EINTR.into()));
        let (lookup, handle) = work.await.map_or((None, None), |late| (late.lookup(), late.handle()));
        Box::pin(self.clean_up(effect, lookup, handle)).await;
        self.abandoned.effects.remove(&waiter.request);
        self.abandoned.count.fetch_sub(1, Ordering::Release);
    }

    /// For a query that can be dropped wherever it waits.
    pub(crate) async fn cancellable(
        &self,
        waiter: Waiter,
        query: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        let mut listener = self.interrupts.listener(waiter.request);
        tokio::select! {
            biased;
            result = query => result,
            () = self.given_up(&mut listener, waiter, Effect::Query) => Err(Errno::EINTR.into()),
        }
    }

    /// After EINTR nothing is written: programs repeat such a write, and it may be an append.
    pub(crate) async fn cancellable_write(&self, waiter: Waiter, to: WriteTo, data: &[u8]) -> Result<u32, FsError> {
        let mut listener = self.interrupts.listener(waiter.request);
        self.write_until(to, data, self.given_up(&mut listener, waiter, Effect::Change(to.inode))).await
    }

    async fn given_up(&self, listener: &mut Listener<'_>, waiter: Waiter, effect: Effect) {
        listener.interrupted().await;
        let interrupted = Instant::now();
        let (mut stored_bytes, mut progressed) = (self.volume.stored_bytes(), interrupted);
        loop {
            Box::pin(tokio::time::sleep(SIGNAL_POLL_INTERVAL)).await;
            if self.volume.stored_bytes() != stored_bytes {
                (stored_bytes, progressed) = (self.volume.stored_bytes(), Instant::now());
            }
            if effect.gives_up(waiter.thread.signal(), interrupted.elapsed(), progressed.elapsed()) {
                return;
            }
        }
    }

    /// The kernel believes that the request failed, and has not updated its caches.
    async fn clean_up(&self, effect: Effect, lookup: Option<InodeId>, handle: Option<u64>) {
        match (effect, handle) {
            (Effect::Change(inode), _) | (Effect::Use(inode), Some(_)) => self.kept.drop_pages(inode, 0).await,
            _ => {}
        }
        if let Some(handle) = handle {
            self.release(handle).await;
        }
        if let Some(inode) = lookup {
            self.forget(self.inode(inode.0), 1);
        }
        if matches!(effect, Effect::Names(_) | Effect::Exchange(_)) {
            let kept = self.kept.clone();
            let _ = tokio::task::spawn_blocking(move || kept.drop_all()).await;
        }
    }
}

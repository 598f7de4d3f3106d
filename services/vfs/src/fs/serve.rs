//! Runs a request so that a signal can end its caller's wait.
//!
//! An abandoned request is answered with EINTR but keeps running, because it may have reached a
//! server. It begins no further attempt to replace or remove anything.
//! Not here: when to abandon a request (`interrupts.rs`).
//!
//! Invariants:
//! - An abandoned request takes effect before later requests on the same inodes, and before its
//!   program's exclusive locks are released.
//! - Lookups and handles that the kernel never received are released.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use pando_client::{Client, DirectorySpace, Keeper};
use pando_types::file_lock::Lock;
use pando_types::{Attr, Errno, FsError, InodeId};

use super::{EntryReply, KernelRequest, KernelRequestHeader, Vfs, WriteArgs};
use crate::calling_thread::{PendingSignal, ThreadId};
use crate::interrupts::{InterruptListener, RequestEffect};
use crate::limits::{ABANDONED_MAX, FAILED_EXIT_GRACE, HANDLED_SIGNAL_GRACE, SIGNAL_POLL_INTERVAL};
use crate::open_reply::OpenReply;

/// The abandoned requests that are still running.
#[derive(Default)]
pub(super) struct AbandonedRequests {
    running: DashMap<u64, AbandonedRequest>,
    /// The length of `running`, readable without a lock.
    count: AtomicUsize,
}

struct AbandonedRequest {
    effect: RequestEffect,
    /// For a change: the files on which its program has exclusive locks.
    locked_files: Vec<InodeId>,
}

impl AbandonedRequests {
    pub(super) fn blocks(&self, effect: RequestEffect) -> bool {
        self.any(|other| effect.must_wait_for(other.effect))
    }

    fn any(&self, matches: impl Fn(&AbandonedRequest) -> bool) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.running.iter().any(|request| matches(&request))
    }

    /// Call it before an unlock, or such a change could hit the data of the lock's next holder.
    pub(super) async fn wait_for_changes_under_lock(&self, file: InodeId) {
        while self.any(|request| request.locked_files.contains(&file)) {
            Box::pin(tokio::time::sleep(SIGNAL_POLL_INTERVAL)).await;
        }
    }

    pub(super) async fn wait_turn(&self, effect: RequestEffect) {
        while self.blocks(effect) {
            Box::pin(tokio::time::sleep(SIGNAL_POLL_INTERVAL)).await;
        }
    }
}

/// The result of a request, with the references that it gives to the kernel.
pub trait KernelReply: Send + 'static {
    /// The inode whose lookup the reply counts.
    fn lookup(&self) -> Option<InodeId> {
        None
    }

    /// The file handle that the reply opens.
    fn handle(&self) -> Option<u64> {
        None
    }
}

impl KernelReply for () {}
impl KernelReply for u32 {}
impl KernelReply for i64 {}
impl KernelReply for Vec<u8> {}
impl KernelReply for Bytes {}
impl KernelReply for DirectorySpace {}
impl KernelReply for Option<Lock> {}
impl KernelReply for super::XattrReply {}
impl KernelReply for (Attr, Duration) {}

impl KernelReply for EntryReply {
    fn lookup(&self) -> Option<InodeId> {
        self.attr.as_ref().map(|attr| attr.inode)
    }
}

impl KernelReply for OpenReply {
    fn handle(&self) -> Option<u64> {
        Some(self.handle)
    }
}

impl KernelReply for (EntryReply, OpenReply) {
    fn lookup(&self) -> Option<InodeId> {
        self.0.lookup()
    }

    fn handle(&self) -> Option<u64> {
        self.1.handle()
    }
}

impl Vfs {
    /// Reports that the caller of a request has a signal. Returns `None` if the request is not
    /// waiting yet; the front end then tries again.
    pub fn interrupt(&self, request_id: u64) -> Option<()> {
        self.interrupts.deliver(request_id)
    }

    /// Calls `answer` once, with the result of `work` or with EINTR.
    pub async fn serve<T: KernelReply>(
        &self,
        header: KernelRequestHeader,
        effect: RequestEffect,
        mut work: Pin<Box<dyn Future<Output = Result<T, FsError>> + Send>>,
        answer: impl FnOnce(Result<T, FsError>),
    ) {
        let answer = |result| {
            answer(result);
            self.repeats.note_answered(header.id, effect);
        };
        if let Err(error) = self.check_repeat(header.id, effect) {
            return answer(Err(error));
        }
        let (mut listener, mut has_begun) = (self.interrupts.listener(header.id), false);
        let in_turn = async {
            self.abandoned.wait_turn(effect).await;
            has_begun = true;
            work.as_mut().await
        };
        // Boxed at the first wait: each request copies its whole future, and many never wait.
        let stopped = async { Box::pin(self.wait_until_stopped(&mut listener, header.thread, effect)).await };
        tokio::select! {
            biased;
            result = in_turn => return answer(result),
            () = stopped => {}
        }
        // Each killed program would otherwise leave a request for as long as an outage lasts.
        if !has_begun || (effect.can_be_dropped() && self.abandoned.count.load(Ordering::Acquire) >= ABANDONED_MAX) {
            return answer(Err(Errno::EINTR.into()));
        }
        let locked_files = if effect.is_change() { self.files_locked_by(header.thread) } else { Vec::new() };
        self.abandoned.running.insert(header.id, AbandonedRequest { effect, locked_files });
        self.abandoned.count.fetch_add(1, Ordering::Release);
        answer(Err(Errno::EINTR.into()));
        let (lookup, handle) = work.await.map_or((None, None), |late| (late.lookup(), late.handle()));
        Box::pin(self.clean_up(effect, lookup, handle)).await;
        self.abandoned.running.remove(&header.id);
        self.abandoned.count.fetch_sub(1, Ordering::Release);
    }

    async fn wait_until_stopped(
        &self,
        listener: &mut InterruptListener<'_>,
        thread: Option<ThreadId>,
        effect: RequestEffect,
    ) {
        tokio::select! {
            biased;
            () = self.wait_until_abandoned(listener, thread, effect) => {}
            () = self.wait_for_stopped_read(thread), if matches!(effect, RequestEffect::PageRead) => {}
        }
    }

    async fn wait_until_abandoned(
        &self,
        listener: &mut InterruptListener<'_>,
        thread: Option<ThreadId>,
        effect: RequestEffect,
    ) {
        tokio::select! {
            biased;
            () = listener.interrupted() => {}
            () = self.wait_for_failed_exit(thread), if matches!(effect, RequestEffect::Close(_)) => return,
        }
        let interrupted = Instant::now();
        let (mut stored_bytes, mut progressed) = (self.client.stored_bytes(), interrupted);
        loop {
            Box::pin(tokio::time::sleep(SIGNAL_POLL_INTERVAL)).await;
            if self.client.stored_bytes() != stored_bytes {
                (stored_bytes, progressed) = (self.client.stored_bytes(), Instant::now());
            }
            if effect.should_abandon(self.threads.signal(thread), interrupted.elapsed(), progressed.elapsed()) {
                return;
            }
        }
    }

    /// Returns if a process that has failed closes its files in an outage. No signal reaches it.
    async fn wait_for_failed_exit(&self, thread: Option<ThreadId>) {
        loop {
            self.client.waits().next_failure().await;
            Box::pin(tokio::time::sleep(FAILED_EXIT_GRACE)).await;
            if self.threads.exits_with_failure(thread) {
                return;
            }
        }
    }

    /// Returns if a `read` waits for pages in an outage, and its program handles a pending Ctrl-C.
    /// The kernel reports no such signal for readahead. A page fault must go on waiting.
    async fn wait_for_stopped_read(&self, thread: Option<ThreadId>) {
        loop {
            self.client.waits().until_outage().await;
            Box::pin(tokio::time::sleep(HANDLED_SIGNAL_GRACE)).await;
            if self.threads.signal(thread) == PendingSignal::HandledStop
                && thread.is_some_and(|thread| self.threads.is_in_read(thread))
            {
                return;
            }
        }
    }

    /// Cleans up after an abandoned request. The kernel saw it fail, so it has not updated its
    /// caches.
    async fn clean_up(&self, effect: RequestEffect, lookup: Option<InodeId>, handle: Option<u64>) {
        match (effect, handle) {
            (RequestEffect::Change(inode), _) | (RequestEffect::Use(inode), Some(_)) => {
                self.kernel_cache.drop_pages(inode, 0).await
            }
            _ => {}
        }
        if let Some(handle) = handle {
            self.release_handle(handle).await;
        }
        if let Some(inode) = lookup {
            self.forget(self.inode(inode.0), 1);
        }
        if matches!(effect, RequestEffect::Names(_) | RequestEffect::Exchange(_)) {
            let kernel_cache = self.kernel_cache.clone();
            let _ = tokio::task::spawn_blocking(move || kernel_cache.drop_all()).await;
        }
    }
}

impl KernelRequest {
    pub(super) fn is_abandoned(&self) -> bool {
        self.fs.abandoned.running.contains_key(&self.id)
    }

    /// The same client, which gives its change up once this request is abandoned. After a long
    /// wait, the change could otherwise destroy what others have written since.
    pub(super) fn until_abandoned(&self, client: &Client) -> Client {
        let (fs, id) = (self.fs.clone(), self.id);
        client.until(Arc::new(move || fs.abandoned.running.contains_key(&id)))
    }

    /// Runs a query that is safe to drop at any await. A signal can end it with EINTR.
    pub async fn cancellable<T>(&self, query: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
        let mut listener = self.fs.interrupts.listener(self.id);
        tokio::select! {
            biased;
            result = query => result,
            () = self.fs.wait_until_abandoned(&mut listener, self.thread, RequestEffect::Query) => Err(Errno::EINTR.into()),
        }
    }

    /// Writes, waiting if necessary. After EINTR nothing has been written, because programs repeat
    /// such a write and it may be an append.
    pub async fn write(&self, args: WriteArgs, data: &[u8]) -> Result<u32, FsError> {
        let written = self.buffer_write(args, data).await?;
        // The kernel sends no fsync after a synchronous write that bypasses its cache.
        if self.is_synchronous && !args.from_page {
            Box::pin(self.sync_write(args.handle)).await?;
        }
        Ok(written)
    }

    async fn sync_write(&self, handle: u64) -> Result<(), FsError> {
        let mut listener = self.fs.interrupts.listener(self.id);
        // A program would repeat the write, so as for a page only a fatal signal ends the wait.
        let killed = self.fs.wait_until_abandoned(&mut listener, self.thread, RequestEffect::PageRead);
        tokio::select! {
            biased;
            synced = self.fsync(handle) => synced,
            () = killed => Err(Errno::EINTR.into()),
        }
    }

    async fn buffer_write(&self, args: WriteArgs, data: &[u8]) -> Result<u32, FsError> {
        let mut listener = self.fs.interrupts.listener(self.id);
        self.write_until(
            args,
            data,
            self.fs.wait_until_abandoned(&mut listener, self.thread, RequestEffect::Change(args.inode)),
        )
        .await
    }
}

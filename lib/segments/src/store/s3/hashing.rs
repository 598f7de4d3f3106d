//! Computes the SHA-256 of large uploads outside the runtime's threads.
//!
//! One hash takes up to tens of milliseconds, and a checkpoint has hundreds waiting. On the
//! runtime's threads they would hold up all other requests of the process for seconds.
//!
//! Invariant: no more hashes run at once than the limit, also if their callers are cancelled.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use object_store::Result;
use tokio::sync::Semaphore;

pub(super) type Upload<T> = BoxFuture<'static, Result<T>>;

pub(super) struct HashThreads(Arc<Semaphore>);

impl HashThreads {
    pub(super) fn new(threads_max: usize) -> HashThreads {
        HashThreads(Arc::new(Semaphore::new(threads_max)))
    }

    /// Runs an upload until its first wait, before which object_store hashes the payload. Returns
    /// the rest of it.
    pub(super) async fn start<T: Send + 'static>(&self, mut upload: Upload<T>) -> Upload<T> {
        let permit = self.0.clone().acquire_owned().await.expect("the semaphore is never closed");
        let started = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            // The caller's next poll registers its own waker.
            match upload.poll_unpin(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => ready(result).boxed(),
                Poll::Pending => upload,
            }
        });
        started.await.unwrap_or_else(|error| ready(Err(error.into())).boxed())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn hash_leaves_the_runtime_free_and_keeps_its_turn_after_a_cancellation() {
        let threads = HashThreads::new(1);
        let (begin, has_begun) = oneshot::channel();
        let (end, may_end) = std::sync::mpsc::channel();
        let hash = async move {
            begin.send(()).unwrap();
            may_end.recv_timeout(Duration::from_secs(30)).unwrap();
            Ok(())
        };
        tokio::select! {
            _ = threads.start(hash.boxed()) => panic!("the hash has not ended"),
            begun = has_begun => begun.unwrap(),
        }
        assert_eq!(threads.0.available_permits(), 0);
        end.send(()).unwrap();

        let (send, answer) = oneshot::channel();
        let rest = threads.start(async { Ok(answer.await.unwrap()) }.boxed()).await;
        assert_eq!(threads.0.available_permits(), 1);
        tokio::spawn(async { send.send(7) });
        assert_eq!(rest.await.unwrap(), 7);
    }
}

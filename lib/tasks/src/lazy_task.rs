//! Starts a future on the calling thread, and makes it a task only when it can continue.
//!
//! Spawning from outside the runtime wakes a worker, which would only find that the future still
//! waits. Invariant: the future is never dropped inside a call of its waker, because that caller
//! may hold a lock that the future's destructor needs.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Polls `future` once. If it must wait, `runtime` continues it after its first wake.
pub fn spawn_when_woken(runtime: &Handle, mut future: BoxFuture<'static, ()>) {
    let _runtime = runtime.enter();
    let task = Arc::new(LazyTask { state: Mutex::default(), runtime: runtime.clone() });
    if future.as_mut().poll(&mut Context::from_waker(&Waker::from(task.clone()))).is_ready() {
        return;
    }
    let mut state = task.state.lock();
    if state.is_woken {
        drop(state);
        runtime.spawn(future);
    } else {
        state.waiting = Some(future);
    }
}

struct LazyTask {
    state: Mutex<LazyState>,
    runtime: Handle,
}

#[derive(Default)]
struct LazyState {
    is_woken: bool,
    waiting: Option<BoxFuture<'static, ()>>,
}

impl Wake for LazyTask {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        let was_woken = std::mem::replace(&mut state.is_woken, true);
        if was_woken || state.waiting.is_none() {
            return;
        }
        drop(state);
        let task = self.clone();
        self.runtime.spawn(async move {
            let future = task.state.lock().waiting.take();
            future.expect("only the first wake spawns").await;
        });
    }
}

impl Drop for LazyTask {
    fn drop(&mut self) {
        // The runtime has shut down, or nothing can wake the future.
        std::mem::forget(self.state.get_mut().waiting.take());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::runtime::Runtime;
    use tokio::sync::oneshot;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[test]
    fn waiting_future_is_no_task_until_it_is_woken() {
        let runtime = Runtime::new().unwrap();
        let (wake, woken) = oneshot::channel();
        let (step, steps) = mpsc::channel();
        let future = async move {
            step.send(0).unwrap();
            step.send(woken.await.unwrap()).unwrap();
        };
        spawn_when_woken(runtime.handle(), Box::pin(future));
        assert_eq!(steps.try_recv(), Ok(0));
        assert_eq!(runtime.metrics().num_alive_tasks(), 0);
        wake.send(1).unwrap();
        assert_eq!(steps.recv_timeout(WAIT_MAX), Ok(1));
    }

    #[test]
    fn wake_during_the_first_poll_is_not_lost() {
        let runtime = Runtime::new().unwrap();
        let (end, ended) = mpsc::channel();
        let future = async move {
            tokio::task::yield_now().await;
            end.send(()).unwrap();
        };
        spawn_when_woken(runtime.handle(), Box::pin(future));
        assert_eq!(ended.recv_timeout(WAIT_MAX), Ok(()));
    }
}

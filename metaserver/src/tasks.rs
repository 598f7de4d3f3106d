//! Background tasks: their lifetime, their pace and their priority.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The longest pause between two batches of background work.
const BATCH_PAUSE_MAX: Duration = Duration::from_millis(200);
/// A thread with this nice value gets a tenth of a core beside a busy one.
const LOW_PRIORITY: libc::c_int = 10;

/// Background tasks that are cancelled when this value is dropped.
#[derive(Default)]
pub(crate) struct Tasks(Vec<AbortHandle>);

impl Tasks {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Runs work of some milliseconds on a new thread with a low priority, and waits for it. A
/// single-threaded runtime runs it directly.
pub(crate) fn run_at_low_priority<T: Send>(work: &mut (impl FnMut() -> T + Send)) -> T {
    let runtime = Handle::current();
    if runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
        return work();
    }
    let lowered = || {
        // SAFETY: `nice` takes no pointer. On Linux it changes only this thread, which ends here.
        unsafe { libc::nice(LOW_PRIORITY) };
        let _runtime = runtime.enter();
        work()
    };
    let joined = pando_tasks::run_blocking(|| {
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, lowered).map(|thread| thread.join()))
    });
    match joined {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => std::panic::resume_unwind(panic),
        // No further thread may be started.
        Err(_) => pando_tasks::run_blocking(work),
    }
}

/// The speed of long work: with pauses in the background, without pauses on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Background,
    Now,
}

impl Pace {
    /// In the background, pauses for as long as the batch that started at `begun` took.
    pub async fn pause(self, begun: Instant) {
        if self == Pace::Background {
            tokio::time::sleep(begun.elapsed().min(BATCH_PAUSE_MAX)).await;
        }
    }
}

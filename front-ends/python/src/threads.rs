//! Spreads blocking calls over threads that end with the call, so that a fork finds none of them.

use std::sync::{Mutex, PoisonError};

use crate::limits::THREADS_MAX;
use crate::signals::{Interrupted, Signals};

/// Applies `call` to all items. The results are in the order of the items.
pub(crate) fn in_parallel<I: Send, T: Send>(
    items: Vec<I>,
    signals: &Signals,
    call: impl Fn(I) -> T + Sync,
) -> Result<Vec<T>, Interrupted> {
    let helpers = items.len().min(THREADS_MAX).saturating_sub(1);
    let queue = Mutex::new(items.into_iter().enumerate());
    let lock = || queue.lock().unwrap_or_else(PoisonError::into_inner);
    let take = || lock().next();
    let step = || take().map(|(at, item)| (at, call(item)));
    let mut results = std::thread::scope(|scope| {
        // If no thread can be started, the calling thread does all the work.
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, || std::iter::from_fn(step).collect()).ok();
        let threads: Vec<std::thread::ScopedJoinHandle<Vec<(usize, T)>>> = (0..helpers).filter_map(spawn).collect();
        let mut results: Vec<_> = std::iter::from_fn(|| signals.check().ok().and_then(|()| step())).collect();
        lock().by_ref().for_each(drop);
        for thread in threads {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    });
    signals.check()?;
    results.sort_unstable_by_key(|(at, _)| *at);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

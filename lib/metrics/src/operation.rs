//! Times one operation and splits its time into work and waits.
//!
//! Invariant: an operation is counted once, also if it is dropped before its end.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pando_types::OpId;

use crate::slow_log;
use crate::timings::Timings;
use crate::wait::{NAMES, NOTE, Wait};

/// An operation under way; it ends when this is dropped.
pub struct Operation {
    timings: &'static Timings,
    kind: &'static str,
    caller: (&'static str, u64),
    op_id: Option<OpId>,
    began: Instant,
    waiting: Option<(Wait, Instant)>,
    waited: [Duration; NAMES.len()],
}

impl Operation {
    /// `caller` is for the log line, like `("thread", 4711)`.
    pub fn begin(timings: &'static Timings, kind: &'static str, caller: (&'static str, u64)) -> Operation {
        Operation {
            timings,
            kind,
            caller,
            op_id: None,
            began: Instant::now(),
            waiting: None,
            waited: Default::default(),
        }
    }

    /// Runs the operation's work.
    pub fn run<F: Future>(self, work: F) -> Timed<F> {
        Timed { operation: self, work }
    }

    fn end_wait(&mut self) {
        if let Some((wait, since)) = self.waiting.take() {
            self.waited[wait as usize] += since.elapsed();
        }
    }

    /// The log line, with the largest part first.
    fn describe(&self, total: Duration) -> String {
        let work = total.saturating_sub(self.waited.iter().sum());
        let mut parts: Vec<_> = NAMES.into_iter().zip(self.waited).filter(|(_, time)| !time.is_zero()).collect();
        parts.push(("work", work));
        parts.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
        let parts: Vec<_> = parts.iter().map(|(name, time)| format!("{name} {} ms", time.as_millis())).collect();
        let op_id = self.op_id.map(|op| format!(", op {}:{}", op.session.0, op.sequence)).unwrap_or_default();
        let (kind, (caller, id)) = (self.kind, self.caller);
        format!("slow {kind} took {} ms: {} ({caller} {id}{op_id})", total.as_millis(), parts.join(", "))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.end_wait();
        let total = self.began.elapsed();
        let own = total.saturating_sub(self.waited[Wait::FileLock as usize]);
        self.timings.add(self.kind, own);
        self.timings.add_waits(&self.waited);
        slow_log::report(own, || self.describe(total));
    }
}

pin_project_lite::pin_project! {
    /// See [`Operation::run`].
    pub struct Timed<F> {
        operation: Operation,
        #[pin]
        work: F,
    }
}

impl<F: Future> Future for Timed<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.operation.end_wait();
        // In `pando up`, a server's operation may run inside the poll of a mount's operation.
        let outer = NOTE.take();
        let polled = this.work.poll(context);
        let note = NOTE.replace(outer);
        this.operation.op_id = note.op_id.or(this.operation.op_id);
        if polled.is_pending() {
            this.operation.waiting = Some((note.wait.unwrap_or(Wait::Other), Instant::now()));
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::task::yield_now;

    use super::*;

    fn operation() -> Operation {
        Operation::begin(Box::leak(Box::default()), "read", ("thread", 7))
    }

    async fn waits_of(work: impl Future) -> Vec<&'static str> {
        let mut timed = pin!(operation().run(work));
        timed.as_mut().await;
        let waited = NAMES.into_iter().zip(timed.operation.waited);
        waited.filter(|(_, time)| !time.is_zero()).map(|(name, _)| name).collect()
    }

    #[tokio::test]
    async fn time_goes_to_the_innermost_mark_of_the_same_operation() {
        assert_eq!(waits_of(Wait::SharedCommit.during(Wait::Store.during(yield_now()))).await, ["store"]);
        assert_eq!(waits_of(Wait::FileLock.during(Wait::Metadata.during(yield_now()))).await, ["file lock"]);
        let server = operation().run(Wait::Log.during(yield_now()));
        assert_eq!(waits_of(Wait::Metadata.during(server)).await, ["metadata"]);
        Wait::Store.during(yield_now()).await;
        assert_eq!(waits_of(yield_now()).await, ["other"]);
    }

    #[test]
    fn line_names_the_largest_part_first() {
        let mut operation = operation();
        operation.waited[Wait::Metadata as usize] = Duration::from_millis(30);
        operation.waited[Wait::Store as usize] = Duration::from_millis(1200);
        let line = operation.describe(Duration::from_millis(1232));
        assert_eq!(line, "slow read took 1232 ms: store 1200 ms, metadata 30 ms, work 2 ms (thread 7)");
    }
}

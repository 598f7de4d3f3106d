//! Hedging: a request that stays silent for unusually long is sent a second time, and the first
//! answer counts. Silence is the time in which no byte of the request or its answer moves.
//!
//! Not here: retries after a failure (`objects.rs`).
//!
//! Invariant: second requests are at most [`CREDIT_PERCENT`] of all requests, plus one.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use parking_lot::Mutex;

use super::transport::TransferProgress;
use crate::faults::StoreOperation;

/// A request is hedged after this many times the usual silence.
const SILENCE_FACTOR: u32 = 3;
/// A shorter silence may come from this machine's own load. Also the pause between two checks.
const SILENCE_MIN: Duration = Duration::from_millis(50);
/// The usual silence is the median of this many requests.
const SAMPLES_MAX: usize = 31;
/// Fewer requests say too little about the store.
const SAMPLES_MIN: usize = 5;
/// The part of a second request that each request earns.
const CREDIT_PERCENT: u32 = 4;
/// The most second requests in a burst. It also bounds the memory of their answers.
const BURST_MAX: u32 = 8;
/// A larger upload is silent for longer, while the socket's buffer drains.
const SMALL_PUT_BYTES_MAX: u64 = 1 << 20;

/// Requests that are usually silent for about the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestClass {
    Get,
    SmallPut,
    LargePut,
}

impl RequestClass {
    /// `None` for a request that nobody waits for.
    pub(super) fn of(operation: StoreOperation, bytes: u64) -> Option<RequestClass> {
        match operation {
            StoreOperation::Get => Some(RequestClass::Get),
            StoreOperation::Put if bytes <= SMALL_PUT_BYTES_MAX => Some(RequestClass::SmallPut),
            StoreOperation::Put => Some(RequestClass::LargePut),
            StoreOperation::Delete | StoreOperation::List => None,
        }
    }
}

/// The recent silences of one store, and the credit for second requests.
#[derive(Debug)]
pub(super) struct Hedging(Mutex<HedgeState>);

#[derive(Debug)]
struct HedgeState {
    /// For each class, the longest silence of each recent request.
    silences: [VecDeque<Duration>; 3],
    credit_percent: u32,
}

impl Hedging {
    pub(super) fn new() -> Hedging {
        Hedging(Mutex::new(HedgeState { silences: Default::default(), credit_percent: 100 }))
    }

    /// Runs `first`, which reports to `progress`. Starts `second` too if the first stalls while
    /// `may_hedge` is true. An error of the second is ignored.
    pub(super) async fn run<T, E, Second: Future<Output = Result<T, E>>>(
        &self,
        class: RequestClass,
        progress: &TransferProgress,
        may_hedge: impl Fn() -> bool,
        first: impl Future<Output = Result<T, E>>,
        second: impl FnOnce() -> Second,
    ) -> Result<T, E> {
        self.0.lock().earn();
        let hedge = async {
            self.wait_for_stall(class, progress, may_hedge).await;
            pando_metrics::STORE.hedges.inc();
            Box::pin(second()).await
        };
        let first = pin!(first);
        let hedge = pin!(hedge);
        let result = match select(first, hedge).await {
            Either::Left((result, _)) => result,
            Either::Right((Ok(answer), _)) => Ok(answer),
            Either::Right((Err(_), first)) => first.await,
        };
        if result.is_ok() {
            self.0.lock().record(class, progress.longest_silence());
        }
        result
    }

    /// Returns when a second request is due and paid for.
    async fn wait_for_stall(&self, class: RequestClass, progress: &TransferProgress, may_hedge: impl Fn() -> bool) {
        let mut pause = SILENCE_MIN;
        loop {
            tokio::time::sleep(pause).await;
            let mut state = self.0.lock();
            let left = state.silence_max(class).map(|most| most.saturating_sub(progress.silence()));
            pause = match left {
                Some(Duration::ZERO) if may_hedge() && state.spend() => return,
                Some(Duration::ZERO) | None => SILENCE_MIN,
                Some(left) => left,
            };
        }
    }
}

impl HedgeState {
    fn earn(&mut self) {
        self.credit_percent = (self.credit_percent + CREDIT_PERCENT).min(100 * BURST_MAX);
    }

    fn spend(&mut self) -> bool {
        let Some(left) = self.credit_percent.checked_sub(100) else { return false };
        self.credit_percent = left;
        true
    }

    fn record(&mut self, class: RequestClass, silence: Duration) {
        let silences = &mut self.silences[class as usize];
        if silences.len() == SAMPLES_MAX {
            silences.pop_front();
        }
        silences.push_back(silence);
    }

    fn silence_max(&self, class: RequestClass) -> Option<Duration> {
        let mut silences = Vec::from_iter(self.silences[class as usize].iter().copied());
        if silences.len() < SAMPLES_MIN {
            return None;
        }
        silences.sort_unstable();
        Some(SILENCE_MIN.max(SILENCE_FACTOR * silences[silences.len() / 2]))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::Instant;

    use super::*;

    /// How long a request takes, and its result.
    type Planned = (u64, Result<&'static str, &'static str>);

    const USUAL: Planned = (30, Ok("usual"));
    const STALLED: Planned = (2000, Ok("stalled"));

    struct Outcome {
        result: Result<&'static str, &'static str>,
        took_ms: u128,
        is_hedged: bool,
    }

    async fn request(hedging: &Hedging, may_hedge: bool, first: Planned, second: Planned) -> Outcome {
        let answer = |(ms, result): Planned| async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            result
        };
        let began = Instant::now();
        let is_hedged = Cell::new(false);
        let hedge = || {
            is_hedged.set(true);
            answer(second)
        };
        let result =
            hedging.run(RequestClass::Get, &TransferProgress::default(), || may_hedge, answer(first), hedge).await;
        Outcome { result, took_ms: began.elapsed().as_millis(), is_hedged: is_hedged.get() }
    }

    async fn after_usual_requests() -> Hedging {
        let hedging = Hedging::new();
        for _ in 0..100 {
            assert!(!request(&hedging, true, USUAL, USUAL).await.is_hedged);
        }
        hedging
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_request_is_sent_again_after_three_times_the_usual_silence() {
        let outcome = request(&after_usual_requests().await, true, STALLED, USUAL).await;
        assert_eq!((outcome.result, outcome.took_ms), (Ok("usual"), 120));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_of_the_second_request_is_ignored() {
        let hedging = after_usual_requests().await;
        assert_eq!(request(&hedging, true, STALLED, (1, Err("second"))).await.result, Ok("stalled"));
        assert_eq!(request(&hedging, true, (2000, Err("first")), (1, Err("second"))).await.result, Err("first"));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_sent_again_to_a_busy_or_unknown_store() {
        assert!(!request(&after_usual_requests().await, false, STALLED, USUAL).await.is_hedged);
        assert!(!request(&Hedging::new(), true, STALLED, USUAL).await.is_hedged);
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_waits_for_its_hash_is_not_sent_again() {
        let hedging = after_usual_requests().await;
        let progress = TransferProgress::default();
        progress.note_unsent();
        let first = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok::<_, ()>("first")
        };
        let second = || async { Ok("second") };
        assert_eq!(hedging.run(RequestClass::Get, &progress, || true, first, second).await, Ok("first"));
    }

    #[tokio::test(start_paused = true)]
    async fn store_that_often_stalls_gets_at_most_five_percent_more_requests() {
        let hedging = after_usual_requests().await;
        let mut hedged = 0;
        for number in 0..1000 {
            let first = if number % 3 == 0 { STALLED } else { USUAL };
            hedged += u32::from(request(&hedging, true, first, USUAL).await.is_hedged);
        }
        assert!((40..=50).contains(&hedged), "{hedged}");
    }
}

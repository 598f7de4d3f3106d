//! Pays for the reads or the writes of one project, with bytes that shard 0 grants.
//!
//! Transfers wait in order. The first one asks for bytes until it is paid in full.
//!
//! Invariants: a payment never fails, and may be cancelled at any time. While no server answers,
//! bytes flow at the last known share, which is above zero.

use std::time::Duration;

use pando_metrics::{CLIENT, Wait};
use pando_types::ProjectId;
use pando_types::limits::BANDWIDTH_GRANT_MS;
use pando_types::request::{BandwidthGrant, BandwidthUse, Direction, TakeBandwidth};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::file::metadata::Metadata;

/// How long an answer about a project is used. A changed setting is in force after this time.
pub(crate) const VALID_TIME: Duration = Duration::from_secs(1);
/// How long a transfer waits for a newer answer before it goes by the old one.
pub(crate) const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
/// How long the old answer is used then, so that an outage seldom stops transfers.
pub(crate) const VALID_TIME_UNANSWERED: Duration = Duration::from_secs(5);
/// A meter is dropped when its last answer is this old.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
const GRANT_TIME: Duration = Duration::from_millis(BANDWIDTH_GRANT_MS);

/// The bytes of one project in one direction.
pub(crate) struct Meter {
    project: ProjectId,
    direction: Direction,
    /// Held by the transfer that is being paid.
    turn: tokio::sync::Mutex<()>,
    state: Mutex<MeterState>,
}

#[derive(Default)]
struct MeterState {
    /// See [`BandwidthGrant::share`].
    share: Option<u64>,
    /// `None` before the first answer.
    valid_until: Option<Instant>,
    /// Granted bytes that are not used yet.
    credit: u64,
    /// The bytes of the transfers that wait.
    waiting_bytes: u64,
    /// The size of the last grant, and when it became usable.
    last_grant: Option<(u64, Instant)>,
    unreported: BandwidthUse,
}

impl MeterState {
    fn is_valid(&self) -> bool {
        self.valid_until.is_some_and(|until| Instant::now() < until)
    }

    /// Pays as much of `owed` as possible, and returns the rest.
    fn spend(&mut self, owed: u64) -> u64 {
        let paid = match self.share {
            _ if !self.is_valid() => 0,
            None => return 0,
            Some(_) => owed.min(self.credit),
        };
        self.credit -= paid;
        owed - paid
    }

    /// Twice the last grant if that was soon used up, so that small transfers seldom ask.
    fn wanted(&self) -> u64 {
        let recent = self.last_grant.filter(|(_, since)| since.elapsed() < GRANT_TIME);
        self.waiting_bytes.max(recent.map_or(0, |(bytes, _)| bytes.saturating_mul(2)))
    }
}

/// Counts bytes as waiting until it is dropped.
struct WaitingGuard<'a>(&'a Meter, u64);

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().waiting_bytes -= self.1;
    }
}

impl Meter {
    pub(crate) fn new(project: ProjectId, direction: Direction) -> Meter {
        Meter { project, direction, turn: tokio::sync::Mutex::default(), state: Mutex::default() }
    }

    /// This client's last known share in bytes per second, if there is a limit.
    pub(crate) fn share(&self) -> Option<u64> {
        self.state.lock().share
    }

    pub(crate) fn waiting_bytes(&self) -> u64 {
        self.state.lock().waiting_bytes
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().valid_until.is_none_or(|until| until.elapsed() > IDLE_TIME_MAX)
    }

    /// Pays if that needs no wait.
    pub(crate) fn try_pay(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        let is_covered =
            state.is_valid() && (state.share.is_none() || state.waiting_bytes == 0 && state.credit >= bytes);
        if is_covered {
            state.spend(bytes);
            state.unreported.bytes += bytes;
        }
        is_covered
    }

    /// Takes back a payment whose transfer has not happened.
    pub(crate) fn refund(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.credit += if state.share.is_some() { bytes } else { 0 };
        state.unreported.bytes = state.unreported.bytes.saturating_sub(bytes);
    }

    /// Waits until the limits allow a transfer.
    pub(crate) async fn pay(&self, metadata: &dyn Metadata, bytes: u64) {
        if !self.try_pay(bytes) {
            let begun = Instant::now();
            Box::pin(Wait::ByteLimit.during(self.pay_in_turn(metadata, bytes))).await;
            CLIENT.held_back_us.inc_by(begun.elapsed().as_micros() as u64);
        }
    }

    async fn pay_in_turn(&self, metadata: &dyn Metadata, bytes: u64) {
        let (begun, mut is_held_back) = (Instant::now(), self.turn.try_lock().is_err());
        self.state.lock().waiting_bytes += bytes;
        let mut owed = WaitingGuard(self, bytes);
        let _turn = self.turn.lock().await;
        loop {
            let wanted = {
                let mut state = self.state.lock();
                let rest = state.spend(owed.1);
                state.waiting_bytes -= std::mem::replace(&mut owed.1, rest) - rest;
                if rest == 0 {
                    state.unreported.bytes += bytes;
                    if is_held_back && state.share.is_some() {
                        state.unreported.held_back += 1;
                        state.unreported.waited_us += begun.elapsed().as_micros() as u64;
                    }
                    return;
                }
                state.wanted()
            };
            is_held_back |= self.refill(metadata, wanted).await;
        }
    }

    /// Asks for bytes and waits until they may be used. Returns whether there was a wait.
    async fn refill(&self, metadata: &dyn Metadata, wanted: u64) -> bool {
        let (grant, valid_time) = self.ask(metadata, wanted).await;
        if grant.after_us > 0 {
            sleep(Duration::from_micros(grant.after_us)).await;
        }
        let (mut state, now) = (self.state.lock(), Instant::now());
        // Credit from a higher limit must not outlast it.
        let kept = grant.share.map_or(0, |share| state.credit.min(bytes_in(share, GRANT_TIME)));
        (state.share, state.credit) = (grant.share, kept.saturating_add(grant.bytes));
        (state.valid_until, state.last_grant) = (Some(now + valid_time), Some((grant.bytes, now)));
        grant.after_us > 0 || valid_time != VALID_TIME
    }

    /// Whether there is a limit. Asks unless a limit, or a recent answer, is known.
    pub(crate) async fn is_limited(&self, metadata: &dyn Metadata) -> bool {
        let is_known = |state: &MeterState| state.share.is_some() || state.is_valid();
        if !is_known(&self.state.lock()) {
            let (grant, valid_time) = Box::pin(self.ask(metadata, 0)).await;
            let mut state = self.state.lock();
            if !is_known(&state) {
                (state.share, state.valid_until) = (grant.share, Some(Instant::now() + valid_time));
            }
        }
        self.share().is_some()
    }

    /// Returns a grant, and how long its share is valid.
    async fn ask(&self, metadata: &dyn Metadata, wanted: u64) -> (BandwidthGrant, Duration) {
        let (begun, is_known) = (Instant::now(), self.state.lock().valid_until.is_some());
        let request = metadata.take_bandwidth(self.request(wanted));
        let answer = if is_known { timeout(ANSWER_TIME_MAX, request).await.ok() } else { Some(request.await) };
        match answer.and_then(Result::ok) {
            Some(grant) => (grant, VALID_TIME),
            None => (own_grant(self.share(), begun.elapsed()), VALID_TIME_UNANSWERED),
        }
    }

    /// Tells shard 0 the transfers since the last request. A report that is lost is not repeated.
    pub(crate) async fn report(&self, metadata: &dyn Metadata) {
        let request = self.request(0);
        if request.used != BandwidthUse::default() {
            let _ = timeout(ANSWER_TIME_MAX, metadata.take_bandwidth(request)).await;
        }
    }

    fn request(&self, wanted: u64) -> TakeBandwidth {
        let used = std::mem::take(&mut self.state.lock().unreported);
        TakeBandwidth { project: self.project, direction: self.direction, wanted, used }
    }
}

/// The grant that a client gives itself after it has waited in vain for an answer.
fn own_grant(share: Option<u64>, waited: Duration) -> BandwidthGrant {
    let Some(rate) = share else { return BandwidthGrant::default() };
    let after_us = ANSWER_TIME_MAX.saturating_sub(waited).as_micros() as u64;
    BandwidthGrant { share, bytes: bytes_in(rate, ANSWER_TIME_MAX), after_us }
}

fn bytes_in(rate: u64, time: Duration) -> u64 {
    (rate as f64 * time.as_secs_f64()) as u64
}

#[cfg(test)]
#[path = "meter_test.rs"]
mod tests;

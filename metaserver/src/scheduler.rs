//! Gives the requests to one shard their turns: fair between tenants, and within their limits.
//!
//! This room holds all decisions of QoS, also the rate limiter of shard 0, and sends no message.
//! This file does the waiting and waking; `scheduler/fair_queue.rs` decides. Not here: the class of
//! a request (`qos/turn.rs`), the timer and the messages to shard 0 (`qos/operations.rs`).
//!
//! Invariants: a request waits here for at most [`WAIT_MAX`], and has had no effect if it is then
//! held back. Only the monotonic clock is used.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use pando_metrics::Wait;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::project::{Activity, ProjectId, Projects};
use pando_types::request::{OperationsGrant, OperationsWant, Query, Response};
use pando_types::{Command, FsError, LogEntry, SessionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

pub(crate) use class::{Class, Urgency};
use cost::{Price, REQUEST_SIZE};
use fair_queue::{Arrival, Charge, FairQueue, Start};
use project_cache::ProjectCache;
use samples::Samples;

use crate::tasks::run_at_low_priority;

mod class;
pub(crate) mod commits;
mod cost;
mod fair_queue;
mod project_cache;
pub(crate) mod rate_limiter;
pub(crate) mod samples;
mod stock;
mod token_bucket;
pub(crate) mod transfers;
mod waiters;

/// A request is held back after this. It is well below the 3 s after which clients repeat it.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// When a client should come back after it has waited, and after it has met a full queue.
const RETRY_AFTER_WAIT_MS: u64 = 10;
const RETRY_AFTER_FULL_MS: u64 = 100;
/// The most that one listing is charged, since its thread may have been preempted.
const LISTING_COST_MAX: Duration = Duration::from_millis(20);
/// On a shared shard, a read with a higher estimate gives way to the short requests of others.
const INLINE_COST_MAX: Duration = Duration::from_micros(300);
/// The estimate of a listing is a mean over about this many.
const LISTINGS_IN_MEAN: u32 = 4;

/// The work of a request.
#[derive(Clone, Copy)]
pub(crate) enum Work<'a> {
    Read(&'a Query),
    Change(&'a Command),
    /// Work of about this many microseconds on a fast machine, which counts as one operation.
    Other(u32),
}

impl Work<'_> {
    /// The number that limits count.
    pub fn operations(self) -> u32 {
        match self {
            Work::Change(command) => cost::operations_of(command),
            Work::Read(Query::ReadNames(read)) => read.names.len().clamp(1, DIR_ENTRIES_PER_PAGE_MAX) as u32,
            Work::Read(Query::ReadCopies(read)) => read.wanted.len().clamp(1, DIR_ENTRIES_PER_PAGE_MAX) as u32,
            _ => 1,
        }
    }
}

/// The scheduler of one replica. A follower's gets only reads without a limit.
pub(crate) struct Scheduler {
    queues: Mutex<Queues>,
    request_price: Price,
    apply_price: Price,
    /// Wakes the node's task that calls [`Scheduler::tick`].
    needs_ticks: Arc<Notify>,
    pub projects: ProjectCache,
    pub samples: Samples,
}

#[derive(Default)]
struct Queues {
    fair: FairQueue<oneshot::Sender<Start>>,
    totals: BTreeMap<ProjectId, Activity>,
    /// The mean cost of each owner's last listings, as an estimate of the next.
    listing_costs: BTreeMap<ProjectId, Duration>,
}

impl Queues {
    fn adopt(&mut self, table: &Arc<Projects>, now: Instant) {
        if self.fair.adopt(table, now) {
            self.totals.retain(|id, _| *id == ProjectId::NONE || table.get(*id).is_some());
            self.listing_costs.clear();
            self.start_due(now);
        }
    }

    fn start_due(&mut self, now: Instant) {
        while let Some((waiter, start)) = self.fair.next(now) {
            if waiter.send(start).is_err() {
                self.fair.finish(start.number);
            }
        }
    }

    fn count(&mut self, class: Class, activity: Activity) {
        if class.urgency != Urgency::Background {
            *self.totals.entry(class.owner).or_default() += activity;
        }
    }
}

/// A request's place in a queue, and then in the window. Dropping it gives the place up.
pub(crate) struct Turn<'a> {
    scheduler: &'a Scheduler,
    class: Class,
    client: SessionId,
    charge: Charge,
    place: TurnPlace,
    is_change: bool,
    /// What the request adds to the figures.
    pub activity: Activity,
    /// Whether a limit on operations applies to the request.
    pub is_limited: bool,
    /// Whether other classes compete for the shard.
    pub is_shared: bool,
}

enum TurnPlace {
    /// It needs no place, or has lost it.
    None,
    Queued(u64, oneshot::Receiver<Start>),
    Refused,
    Running(u64),
}

impl Scheduler {
    pub fn new(needs_ticks: Arc<Notify>) -> Scheduler {
        let (queues, request_price, apply_price) = (Mutex::default(), Price::default(), Price::default());
        let (projects, samples) = (ProjectCache::default(), Samples::default());
        Scheduler { queues, request_price, apply_price, needs_ticks, projects, samples }
    }

    /// Takes a place for a request, which may start after [`Turn::wait`]. Work that others depend
    /// on has no `may_wait`: it is only charged.
    pub fn enter(
        &self,
        table: &Arc<Projects>,
        (class, client): (Class, SessionId),
        work: Work<'_>,
        may_wait: bool,
        now: Instant,
    ) -> Turn<'_> {
        let mut charge = Charge { cost: self.cost_of(work), operations: work.operations() };
        let mut queues = self.queues.lock();
        queues.adopt(table, now);
        if let Work::Read(Query::ReadDir(listing)) = work {
            let full_page = self.request_price.of(listing.limit.min(DIR_ENTRIES_PER_PAGE_MAX as u32));
            charge.cost = queues.listing_costs.get(&class.owner).copied().unwrap_or(charge.cost + full_page);
        }
        let place = if may_wait {
            let mut receiver = None;
            let arrival = queues.fair.arrive((class, client), charge, now, || {
                let (sender, created) = oneshot::channel();
                receiver = Some(created);
                sender
            });
            match (arrival, receiver) {
                (Arrival::Started, _) => TurnPlace::None,
                (Arrival::Queued(number), Some(receiver)) => TurnPlace::Queued(number, receiver),
                (Arrival::Queued(_) | Arrival::Full, _) => TurnPlace::Refused,
            }
        } else {
            queues.fair.pass(class, charge, now);
            TurnPlace::None
        };
        let mut activity = Activity::default();
        if let TurnPlace::None = place {
            activity.operations = charge.operations.into();
            queues.count(class, activity);
        } else {
            queues.start_due(now);
        }
        let (limit, is_shared) = (queues.fair.limit_of(class), queues.fair.is_shared(now));
        drop(queues);
        if limit == Some(true) || matches!(&place, TurnPlace::Queued(_, receiver) if receiver.is_empty()) {
            self.needs_ticks.notify_one();
        }
        let is_change = matches!(work, Work::Change(_));
        Turn {
            scheduler: self,
            is_change,
            class,
            client,
            charge,
            place,
            activity,
            is_limited: limit.is_some(),
            is_shared,
        }
    }

    /// Waits for a turn for the shard's own work, but at most [`WAIT_MAX`]. Hold it for one step.
    pub async fn background_turn(&self, table: &Arc<Projects>, work: Work<'_>) -> Option<Turn<'_>> {
        let mut turn = self.enter(table, (Class::BACKGROUND, SessionId::LEADER), work, true, Instant::now());
        turn.wait().await.ok().map(|()| turn)
    }

    /// Whether several classes compete for the shard. Background work then takes small steps.
    pub fn is_shared(&self) -> bool {
        self.queues.lock().fair.is_shared(Instant::now())
    }

    /// Corrects the price of changes by the time that applying these entries took.
    pub fn observe_apply(&self, entries: &[LogEntry], took: Duration) {
        if self.is_shared() {
            self.apply_price.observe(cost::size_of_entries(entries), took);
        }
    }

    /// Starts the requests that only had to wait for time. Returns whether more ticks are needed.
    pub fn tick(&self, table: &Arc<Projects>) -> bool {
        let (mut queues, now) = (self.queues.lock(), Instant::now());
        queues.adopt(table, now);
        queues.fair.refill(now);
        queues.start_due(now);
        queues.fair.needs_ticks()
    }

    /// The batches of operations to fetch. Each needs a [`Scheduler::accept`] before the next call.
    pub fn wants(&self, shards: usize) -> Vec<OperationsWant> {
        self.queues.lock().fair.wants(shards)
    }

    pub fn accept(&self, project: ProjectId, grant: &OperationsGrant) {
        self.queues.lock().fair.accept(project, grant, Instant::now());
    }

    /// The work of each owner since this replica started.
    pub fn totals(&self) -> BTreeMap<ProjectId, Activity> {
        self.queues.lock().totals.clone()
    }

    fn cost_of(&self, work: Work<'_>) -> Duration {
        match work {
            Work::Read(_) => self.request_price.of(REQUEST_SIZE),
            Work::Change(command) => {
                self.request_price.of(2 * REQUEST_SIZE) + self.apply_price.of(cost::size_of_command(command))
            }
            Work::Other(size) => self.apply_price.of(size),
        }
    }
}

impl Turn<'_> {
    /// Whether [`Turn::wait`] would return at once, with success.
    pub fn has_started(&self) -> bool {
        matches!(self.place, TurnPlace::None | TurnPlace::Running(_))
    }

    /// Waits until the request may start. Fails as held back if that takes too long.
    pub async fn wait(&mut self) -> Result<(), FsError> {
        let begun = Instant::now();
        let (start, has_waited) = match &mut self.place {
            TurnPlace::None | TurnPlace::Running(_) => return Ok(()),
            TurnPlace::Refused => (None, false),
            TurnPlace::Queued(_, receiver) => match receiver.try_recv() {
                Ok(start) => (Some(start), false),
                Err(_) => {
                    (Wait::Turn.during(tokio::time::timeout(WAIT_MAX, receiver)).await.ok().and_then(Result::ok), true)
                }
            },
        };
        self.activity.waited_us = if has_waited { begun.elapsed().as_micros() as u64 } else { 0 };
        self.settle(start)?;
        // A connection runs requests that never wait one after the other. Each must stay in the
        // window until a thread is free for it, or a storm of reads would never be queued.
        if !has_waited && !self.is_change {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Records the end of the wait.
    fn settle(&mut self, mut start: Option<Start>) -> Result<(), FsError> {
        let mut queues = self.scheduler.queues.lock();
        let limit = queues.fair.empty_limit(self.class);
        let (mut met_limit, mut retry_after_ms) = (limit.is_some(), RETRY_AFTER_FULL_MS);
        if let (None, TurnPlace::Queued(number, receiver)) = (start, &mut self.place) {
            met_limit = queues.fair.cancel((self.class, self.client), *number).unwrap_or_default();
            (start, retry_after_ms) = (receiver.try_recv().ok(), RETRY_AFTER_WAIT_MS);
        }
        self.place = start.map_or(TurnPlace::None, |start| TurnPlace::Running(start.number));
        self.activity.operations = start.map_or(0, |_| self.charge.operations.into());
        self.activity.held_back = start.map_or(met_limit, |start| start.met_limit).into();
        queues.count(self.class, self.activity);
        let detail = match (start, limit) {
            (Some(_), _) => return Ok(()),
            (None, Some(limit)) => format!("its directory is limited to {limit} operations/s (`pando qos get`)"),
            (None, None) => "more requests wait than its share of the metadata server allows".to_owned(),
        };
        Err(FsError::held_back(retry_after_ms, detail))
    }

    /// Runs a read. On a shared shard, its time corrects the price and its size the charge.
    pub async fn measure(
        &self,
        mut read: Pin<&mut (impl Future<Output = Result<Response, FsError>> + Send)>,
    ) -> Result<Response, FsError> {
        if !self.is_shared {
            return read.await;
        }
        let mut busy = Duration::ZERO;
        let timed = poll_fn(|context| {
            let waker = context.waker();
            let mut poll = || {
                let begun = Instant::now();
                let polled = read.as_mut().poll(&mut Context::from_waker(waker));
                busy += begun.elapsed();
                polled
            };
            if self.charge.cost > INLINE_COST_MAX { run_at_low_priority(&mut poll) } else { poll() }
        });
        let result = timed.await;
        let (size, price) = (result.as_ref().map_or(0, cost::size_of_answer), &self.scheduler.request_price);
        if matches!(result, Ok(Response::Directory(_) | Response::Copies(_))) {
            self.charge_listing(price.of(REQUEST_SIZE + size).max(busy.min(LISTING_COST_MAX)));
            return result;
        }
        price.observe(REQUEST_SIZE + size, busy);
        if size > 0 {
            self.scheduler.queues.lock().fair.correct(self.class, self.charge.cost, price.of(REQUEST_SIZE + size));
        }
        result
    }

    /// A listing passes over deleted names, so its size does not tell its time. It pays for that
    /// time alone, and does not raise the price for other classes.
    fn charge_listing(&self, cost: Duration) {
        let mut queues = self.scheduler.queues.lock();
        queues.fair.correct(self.class, self.charge.cost, cost);
        let mean = queues.listing_costs.entry(self.class.owner).or_insert(cost);
        *mean = (*mean * (LISTINGS_IN_MEAN - 1) + cost) / LISTINGS_IN_MEAN;
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let TurnPlace::None | TurnPlace::Refused = self.place {
            return;
        }
        let (mut queues, now) = (self.scheduler.queues.lock(), Instant::now());
        match &mut self.place {
            TurnPlace::Queued(number, receiver) => {
                queues.fair.cancel((self.class, self.client), *number);
                if let Ok(start) = receiver.try_recv() {
                    queues.fair.finish(start.number);
                }
            }
            TurnPlace::Running(number) if self.is_change => queues.fair.finish_change(*number, now),
            TurnPlace::Running(number) => queues.fair.finish(*number),
            TurnPlace::None | TurnPlace::Refused => {}
        }
        queues.start_due(now);
    }
}

#[cfg(test)]
#[path = "scheduler/scheduler_test.rs"]
mod tests;

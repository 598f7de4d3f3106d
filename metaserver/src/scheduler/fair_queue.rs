//! Decides which request starts next: start-time fair queueing with reservations and limits.
//!
//! It is pure: the time is an argument. Not here: waiting and waking (`scheduler.rs`).
//!
//! Invariants: queues that stay backlogged get cost in proportion to their weights. No request
//! waits while the window has room and its limits allow it. Reservations take at most four fifths
//! of a busy shard. A full queue refuses only its own class.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_types::SessionId;
use pando_types::project::{ProjectId, Projects};
use pando_types::request::{OperationsGrant, OperationsWant};
use tokio::time::Instant;

use super::class::{BACKGROUND_DIVISOR, Class, ClassPolicy, Urgency};
use super::stock::Stock;
use super::waiters::Waiters;

/// The cost that may be in flight while several classes share the shard. A newcomer waits for it.
const WINDOW_MIN: Duration = Duration::from_millis(1);
/// The window while no class lags behind its share. All of them then wait behind their own
/// requests, and larger log entries serve them faster.
const WIDE_WINDOW: Duration = Duration::from_millis(5);
/// With a slow log, the window is the time of a change divided by this, or the shard would idle.
const LATENCY_PER_WINDOW: u32 = 4;
/// The time of a change is a mean over about this many.
const LATENCY_MEAN_OVER: u32 = 256;
/// A request leaves the window after this, because it probably waits for a client or another shard.
pub(super) const RUNNING_TIME_MAX: Duration = Duration::from_millis(25);
/// The shard counts as shared for this long after a request of a second class.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// The cost that a class may catch up on after its queue was empty, as it is between two replies.
pub(super) const CREDIT_MAX: Duration = Duration::from_millis(2);
/// A heavier class misses more in the same time. Its credit grows with its weight, up to this.
const CREDIT_WEIGHT_MAX: u32 = 3;
/// The most cost of work that did not wait that a class must make up for.
const DEBT_MAX: Duration = Duration::from_millis(100);
/// The unused time of a reservation that is made up for.
const RESERVE_BURST: Duration = Duration::from_millis(100);
/// Reservations get this much cost for each unit that the fair order gets, at most.
const RESERVED_PER_FAIR: u32 = 4;

/// Cost divided by weight.
type VirtualTime = i128;

/// The size of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    /// The leader's time, which weights divide.
    pub cost: Duration,
    /// The number that limits and reservations count.
    pub operations: u32,
}

/// The result of [`FairQueue::arrive`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Nothing competes with the request. It is charged, and needs no [`FairQueue::finish`].
    Started,
    /// [`FairQueue::next`] will return it. The number is for [`FairQueue::cancel`].
    Queued(u64),
    Full,
}

/// A request whose turn has come.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    /// The number for [`FairQueue::finish`].
    pub number: u64,
    /// A limit has delayed it.
    pub met_limit: bool,
}

struct Queue<T> {
    policy: ClassPolicy,
    waiters: Waiters<(Charge, T)>,
    /// The start time of the next request.
    tag: VirtualTime,
    /// The number of its last start. Of two queues with the same tag, the earlier one is first.
    last_start: u64,
    /// The waiters up to this number have met a limit.
    limited_upto: u64,
    /// The time up to which the reservation is used.
    reserved_until: Instant,
    running_cost: Duration,
    last_arrival: Instant,
}

impl<T> Queue<T> {
    fn virtual_time(&self, cost: Duration) -> VirtualTime {
        cost.as_nanos() as VirtualTime * 4096 / VirtualTime::from(self.policy.weight)
    }

    /// Forgets debt beyond [`DEBT_MAX`].
    fn advance(&mut self, cost: Duration, clock: VirtualTime) {
        let furthest = self.tag.max(clock + self.virtual_time(DEBT_MAX));
        self.tag = furthest.min(self.tag + self.virtual_time(cost));
    }

    /// Forgets credit beyond [`CREDIT_MAX`] for each unit of weight.
    fn catch_up(&mut self, clock: VirtualTime) {
        let weight = (self.policy.weight / BACKGROUND_DIVISOR).clamp(1, CREDIT_WEIGHT_MAX);
        self.tag = self.tag.max(clock - self.virtual_time(weight * CREDIT_MAX));
    }
}

struct Running {
    class: Class,
    since: Instant,
    /// At most one window, so that one large request leaves room for a newcomer.
    cost: Duration,
}

/// The queues of one shard. `T` identifies a request to the caller.
pub(super) struct FairQueue<T> {
    table: Arc<Projects>,
    queues: BTreeMap<Class, Queue<T>>,
    stocks: BTreeMap<ProjectId, Stock>,
    /// The queues with waiters, in the fair order, unless they are in `limited`.
    ready: BTreeSet<(VirtualTime, u64, Class)>,
    /// The queues in `ready` that have a reservation.
    reserving: BTreeSet<Class>,
    /// The queues that wait for a stock.
    limited: BTreeSet<Class>,
    /// The queues of clients that are not in `ready`, by their tags. One that has had no request
    /// for [`SHARED_FOR`] leaves when it is first.
    paused: BTreeSet<(VirtualTime, Class)>,
    /// The highest tag that has started.
    clock: VirtualTime,
    numbers: u64,
    running: BTreeMap<u64, Running>,
    running_cost: Duration,
    /// The mean time from the start of a change to its end.
    change_latency: Duration,
    /// The cost of reserved starts that the fair order has not had its part of.
    reserved_cost: Duration,
    last_arrival: Option<(Class, Instant)>,
    /// The class of `last_arrival` may be missing from `paused`.
    is_last_class_unfiled: bool,
    shared_until: Option<Instant>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            table: Arc::default(),
            queues: BTreeMap::new(),
            stocks: BTreeMap::new(),
            ready: BTreeSet::new(),
            reserving: BTreeSet::new(),
            limited: BTreeSet::new(),
            paused: BTreeSet::new(),
            clock: 0,
            numbers: 0,
            running: BTreeMap::new(),
            running_cost: Duration::ZERO,
            change_latency: Duration::ZERO,
            reserved_cost: Duration::ZERO,
            last_arrival: None,
            is_last_class_unfiled: false,
            shared_until: None,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adopts the settings of a newer table. Returns whether it was newer.
    pub fn adopt(&mut self, table: &Arc<Projects>, now: Instant) -> bool {
        if table.version <= self.table.version {
            return false;
        }
        self.table = table.clone();
        self.stocks.retain(|id, stock| table.get(*id).and_then(|project| project.qos.ops) == Some(stock.limit()));
        let is_needed = |class: &Class| class.owner == ProjectId::NONE || table.get(class.owner).is_some();
        self.queues
            .retain(|class, queue| is_needed(class) || !queue.waiters.is_empty() || !queue.running_cost.is_zero());
        self.paused.clear();
        for class in self.queues.keys().copied().collect::<Vec<_>>() {
            let (policy, clock) = (self.policy(class, now), self.clock);
            self.update(class, |queue| {
                if queue.policy.weight != policy.weight {
                    queue.tag = clock;
                }
                queue.policy = policy;
            });
        }
        true
    }

    /// Whether clients of several classes have been busy lately.
    pub fn is_shared(&self, now: Instant) -> bool {
        self.shared_until.is_some_and(|until| now < until)
    }

    /// Starts, queues or refuses a request. After `Queued`, call [`FairQueue::next`].
    pub fn arrive(
        &mut self,
        (class, client): (Class, SessionId),
        charge: Charge,
        now: Instant,
        payload: impl FnOnce() -> T,
    ) -> Arrival {
        self.note_arrival(class, now);
        let queue = &self.queues[&class];
        if queue.waiters.is_empty() && !self.is_shared(now) && self.empty_limit(class).is_none() {
            self.charge_alone(class, charge);
            return Arrival::Started;
        }
        if !queue.waiters.has_room(client) {
            return Arrival::Full;
        }
        self.numbers += 1;
        let number = self.numbers;
        self.update(class, |queue| queue.waiters.push(client, number, (charge, payload())));
        Arrival::Queued(number)
    }

    /// Charges work that must not wait. Later requests of its class make up for it.
    pub fn pass(&mut self, class: Class, charge: Charge, now: Instant) {
        self.note_arrival(class, now);
        self.charge(class, charge);
    }

    /// Removes a waiter. Returns whether a limit has delayed it, or `None` if it has started.
    pub fn cancel(&mut self, (class, client): (Class, SessionId), number: u64) -> Option<bool> {
        self.update(class, |queue| queue.waiters.remove(client, number).map(|_| number <= queue.limited_upto))?
    }

    /// Starts the request whose turn it is, if one may start.
    pub fn next(&mut self, now: Instant) -> Option<(T, Start)> {
        while let Some((number, _)) = self.running.first_key_value().filter(|(_, r)| now >= r.since + RUNNING_TIME_MAX)
        {
            self.finish(*number);
        }
        while self.paused.first().is_some_and(|(_, class)| now >= self.queues[class].last_arrival + SHARED_FOR) {
            self.paused.pop_first();
        }
        loop {
            let first = self.first_in_order(now)?;
            let reserved = self.due_reservation(now).filter(|class| self.has_room(*class, true, now));
            let class = reserved.unwrap_or(first);
            // Another queue under the same limit may have emptied the stock.
            if self.empty_limit(class).is_some() {
                self.update(class, |_| ());
                continue;
            }
            return self
                .has_room(class, reserved.is_some(), now)
                .then(|| self.start(class, reserved.is_some(), now))?;
        }
    }

    /// Frees the part of the window that a started request has taken.
    pub fn finish(&mut self, number: u64) {
        let Some(Running { class, cost, .. }) = self.running.remove(&number) else { return };
        self.running_cost -= cost;
        self.queues.entry(class).and_modify(|queue| queue.running_cost = queue.running_cost.saturating_sub(cost));
    }

    /// Like [`FairQueue::finish`], for a request that went through the log.
    pub fn finish_change(&mut self, number: u64, now: Instant) {
        let took = self.running.get(&number).map_or(RUNNING_TIME_MAX, |running| now - running.since);
        self.change_latency =
            (self.change_latency * (LATENCY_MEAN_OVER - 1) + took.min(RUNNING_TIME_MAX)) / LATENCY_MEAN_OVER;
        self.finish(number);
    }

    /// Replaces the cost that a request was charged by the cost that it turned out to have.
    pub fn correct(&mut self, class: Class, charged: Duration, actual: Duration) {
        self.update(class, |queue| queue.tag += queue.virtual_time(actual) - queue.virtual_time(charged));
    }

    /// Whether time alone can let a request start, or a stock needs a batch.
    pub fn needs_ticks(&self) -> bool {
        !self.ready.is_empty() || self.stocks.values().any(Stock::is_low)
    }

    /// Whether a limit applies to a class that has had a request, and whether its stock is low.
    pub fn limit_of(&self, class: Class) -> Option<bool> {
        let limits = &self.queues.get(&class)?.policy.limits;
        (!limits.is_empty()).then(|| limits.iter().any(|id| self.stocks[id].is_low()))
    }

    /// The innermost limit that stops a class at this moment, in operations per second.
    pub fn empty_limit(&self, class: Class) -> Option<u32> {
        let stocks = self.queues.get(&class)?.policy.limits.iter().map(|id| &self.stocks[id]);
        stocks.filter(|stock| stock.is_empty()).map(Stock::limit).next()
    }

    /// The batches to fetch. Pass the answers to [`FairQueue::accept`] before the next call.
    pub fn wants(&mut self, shards: usize) -> Vec<OperationsWant> {
        let want = |(id, stock): (&ProjectId, &mut Stock)| {
            Some(OperationsWant { project: *id, limit: stock.limit(), operations: stock.want(shards)? })
        };
        self.stocks.iter_mut().filter_map(want).collect()
    }

    pub fn accept(&mut self, project: ProjectId, grant: &OperationsGrant, now: Instant) {
        self.stocks.entry(project).and_modify(|stock| stock.accept(grant, now));
    }

    /// Adds the batches whose time has come to their stocks.
    pub fn refill(&mut self, now: Instant) {
        if self.stocks.values_mut().filter_map(|stock| stock.mature(now).then_some(())).count() > 0 {
            for class in self.limited.clone() {
                self.update(class, |_| ());
            }
        }
    }

    /// The settings of a class. Its stocks exist afterwards.
    fn policy(&mut self, class: Class, now: Instant) -> ClassPolicy {
        let policy = class.policy(&self.table);
        for (id, limit) in policy.limits.iter().filter_map(|id| Some((*id, self.table.get(*id)?.qos.ops?))) {
            self.stocks.entry(id).or_insert_with(|| Stock::new(limit, now));
        }
        policy
    }

    fn note_arrival(&mut self, class: Class, now: Instant) {
        if !self.queues.contains_key(&class) {
            let (policy, waiters, tag) = (self.policy(class, now), Waiters::default(), VirtualTime::MIN);
            let queue = Queue {
                policy,
                waiters,
                tag,
                last_start: 0,
                limited_upto: 0,
                reserved_until: now,
                running_cost: Duration::ZERO,
                last_arrival: now,
            };
            self.queues.insert(class, queue);
        }
        let queue = self.queues.get_mut(&class).expect("it exists by now");
        queue.last_arrival = now;
        for id in &queue.policy.limits {
            self.stocks.entry(*id).and_modify(|stock| stock.touch(now));
        }
        // The shard's own work follows every deletion, and paces itself beside a single class.
        if class.urgency != Urgency::Background
            && let Some((other, at)) = self.last_arrival.replace((class, now))
            && other != class
        {
            self.shared_until = Some(at + SHARED_FOR);
            if std::mem::take(&mut self.is_last_class_unfiled) {
                self.update(other, |_| ());
            }
        }
    }

    /// Changes a queue, and files it again under `ready`, `limited` and `paused`.
    fn update<R>(&mut self, class: Class, change: impl FnOnce(&mut Queue<T>) -> R) -> Option<R> {
        let queue = self.queues.get_mut(&class)?;
        if !self.ready.remove(&(queue.tag, queue.last_start, class)) {
            self.limited.remove(&class);
            self.paused.remove(&(queue.tag, class));
            queue.catch_up(self.clock);
        }
        self.reserving.remove(&class);
        let result = change(queue);
        if !queue.waiters.is_empty() {
            if !queue.policy.limits.iter().any(|id| self.stocks[id].is_empty()) {
                self.ready.insert((queue.tag, queue.last_start, class));
                self.reserving.extend(queue.policy.reserve.map(|_| class));
                return Some(result);
            }
            queue.limited_upto = self.numbers;
            self.limited.insert(class);
        }
        if class.urgency != Urgency::Background {
            self.paused.insert((queue.tag, class));
        }
        Some(result)
    }

    fn charge(&mut self, class: Class, charge: Charge) {
        self.take_operations(class, charge.operations);
        let clock = self.clock;
        self.update(class, |queue| queue.advance(charge.cost, clock));
    }

    /// Charges a class without waiters that nothing competes with. `paused` matters only on a
    /// shared shard, so the class is filed there when another one arrives.
    fn charge_alone(&mut self, class: Class, charge: Charge) {
        self.take_operations(class, charge.operations);
        let queue = self.queues.get_mut(&class).expect("it has arrived");
        self.paused.remove(&(queue.tag, class));
        self.is_last_class_unfiled |= class.urgency != Urgency::Background;
        queue.catch_up(self.clock);
        queue.advance(charge.cost, self.clock);
        self.clock = self.clock.max(queue.tag);
    }

    fn take_operations(&mut self, class: Class, operations: u32) {
        for id in &self.queues[&class].policy.limits {
            self.stocks.entry(*id).and_modify(|stock| stock.take(operations));
        }
    }

    /// The shard's own work may not overdraw the window. While it waits for room, it must not hold
    /// up a quiet class that may.
    fn first_in_order(&self, now: Instant) -> Option<Class> {
        let mut classes = self.ready.iter().map(|(_, _, class)| *class);
        classes.find(|class| class.urgency != Urgency::Background || self.has_room(*class, false, now))
    }

    /// The queue whose reservation is due and was served longest ago.
    fn due_reservation(&self, now: Instant) -> Option<Class> {
        let due = self.reserving.iter().filter(|class| self.queues[class].reserved_until <= now);
        due.min_by_key(|class| self.queues[class].last_start).copied().filter(|_| self.reserved_cost < self.window())
    }

    /// A reservation may overdraw the window. So may a class with little in flight, so that a
    /// quiet class hardly ever waits.
    fn has_room(&self, class: Class, is_reserved: bool, now: Instant) -> bool {
        let window = self.window();
        let is_quiet = self.queues[&class].running_cost < window / 8;
        let may_overdraw = (is_reserved || is_quiet) && class.urgency == Urgency::Foreground;
        let mut limit = if self.is_ahead_of_paused(class) { window } else { window.max(WIDE_WINDOW) };
        if may_overdraw {
            limit += 2 * window;
        }
        self.running_cost < limit || !self.is_shared(now)
    }

    /// Whether a class without a ready request has had less than this one. If it is quiet, it needs
    /// short waits. If its requests are all in flight, a wide window would give its share away.
    fn is_ahead_of_paused(&self, class: Class) -> bool {
        // Credit moves a class forward in the order, but must not open the wide window for it.
        let own = self.queues[&class].tag.max(self.clock);
        self.paused.first().is_some_and(|(tag, _)| *tag < own)
    }

    fn window(&self) -> Duration {
        WINDOW_MIN.max(self.change_latency / LATENCY_PER_WINDOW)
    }

    fn start(&mut self, class: Class, is_reserved: bool, now: Instant) -> Option<(T, Start)> {
        let queue = &self.queues[&class];
        let Charge { cost, operations } = queue.waiters.peek()?.0;
        if is_reserved {
            self.reserved_cost += cost;
        } else {
            self.reserved_cost = self.reserved_cost.saturating_sub(RESERVED_PER_FAIR * cost);
            self.clock = self.clock.max(queue.tag);
        }
        self.take_operations(class, operations);
        self.numbers += 1;
        let (number, in_window) = (self.numbers, cost.min(self.window()));
        self.running.insert(number, Running { class, since: now, cost: in_window });
        self.running_cost += in_window;
        self.update(class, |queue| {
            match queue.policy.reserve.filter(|_| is_reserved) {
                Some(rate) => {
                    let from = queue.reserved_until.max(now.checked_sub(RESERVE_BURST).unwrap_or(now));
                    queue.reserved_until = from + Duration::from_secs(operations.into()) / rate.max(1);
                }
                None => queue.tag += queue.virtual_time(cost),
            }
            (queue.last_start, queue.running_cost) = (number, queue.running_cost + in_window);
            let (arrival, (_, payload)) = queue.waiters.pop()?;
            Some((payload, Start { number, met_limit: arrival <= queue.limited_upto }))
        })?
    }
}

#[cfg(test)]
#[path = "fair_queue_test.rs"]
mod tests;

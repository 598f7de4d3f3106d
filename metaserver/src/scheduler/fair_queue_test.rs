//! Tests of the fair queue, with stocks and the limiter, on a model of shards in virtual time.

use std::collections::VecDeque;

use pando_types::limits::REQUESTS_PER_QUEUE_MAX;
use pando_types::project::{Project, QosPolicy};

use super::*;
use crate::scheduler::rate_limiter::{RateLimiter, even_share};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// SplitMix64.
struct Random(u64);

impl Random {
    fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        low + (mixed ^ (mixed >> 31)) % (high - low + 1)
    }
}

fn class(owner: u64) -> Class {
    Class { owner: ProjectId(owner), urgency: Urgency::Foreground }
}

fn charge(cost_us: u64) -> Charge {
    Charge { cost: Duration::from_micros(cost_us), operations: 1 }
}

fn weight(weight: u32) -> QosPolicy {
    QosPolicy { weight: Some(weight), ..QosPolicy::default() }
}

fn ops(limit: u32) -> QosPolicy {
    QosPolicy { ops: Some(limit), ..QosPolicy::default() }
}

/// A table of the projects 1, 2 and so on, each with its parent and policy.
fn table(version: u64, rows: &[(u64, QosPolicy)]) -> Arc<Projects> {
    let row =
        |(parent, qos): &(u64, QosPolicy)| Project { parent: ProjectId(*parent), qos: *qos, ..Project::default() };
    Arc::new(Projects {
        version,
        rows: (1..).map(ProjectId).zip(rows.iter().map(row)).collect(),
        ..Projects::default()
    })
}

/// A shard that works on one request at a time, in the order in which they start.
struct Shard {
    queue: FairQueue<(Class, Duration)>,
    started: VecDeque<(Class, Duration, u64)>,
    now: Instant,
    served: BTreeMap<Class, Duration>,
}

impl Shard {
    fn new(table: &Arc<Projects>) -> Shard {
        let (mut queue, now) = (FairQueue::default(), Instant::now());
        queue.adopt(table, now);
        // The shard is shared from the start.
        queue.pass(class(98), charge(0), now);
        queue.pass(class(99), charge(0), now);
        Shard { queue, started: VecDeque::new(), now, served: BTreeMap::new() }
    }

    fn submit(&mut self, class: Class, cost_us: u64) {
        let arrival =
            self.queue.arrive((class, SessionId(1)), charge(cost_us), self.now, || (class, charge(cost_us).cost));
        assert!(matches!(arrival, Arrival::Queued(_)), "{arrival:?}");
    }

    /// Finishes one request, and returns its class.
    fn step(&mut self) -> Option<Class> {
        while let Some(((class, cost), start)) = self.queue.next(self.now) {
            self.started.push_back((class, cost, start.number));
        }
        let is_waiting = self.queue.queues.values().any(|queue| !queue.waiters.is_empty());
        assert!(!is_waiting || self.queue.running_cost >= WINDOW_MIN, "a request waits although the window has room");
        let (class, cost, number) = self.started.pop_front()?;
        self.now += cost;
        self.queue.finish(number);
        *self.served.entry(class).or_default() += cost;
        Some(class)
    }

    /// Keeps 200 callers of each class busy for `time`.
    fn storm(&mut self, classes: &[Class], time: Duration) {
        (0..200).for_each(|_| classes.iter().for_each(|class| self.submit(*class, 20)));
        let end = self.now + time;
        while self.now < end {
            let class = self.step().unwrap();
            self.submit(class, 20);
        }
    }
}

#[test]
fn backlogged_classes_are_served_by_weight_within_a_bound() {
    for seed in 0..100 {
        let mut random = Random(seed);
        let weights: Vec<u32> = (0..random.between(2, 6)).map(|_| random.between(1, 8) as u32).collect();
        let costs: Vec<u64> = weights.iter().map(|_| random.between(20, 500)).collect();
        let mut shard = Shard::new(&table(1, &weights.iter().map(|w| (0, weight(*w))).collect::<Vec<_>>()));
        let mut submit = |shard: &mut Shard, class: Class| {
            shard.submit(class, random.between(10, costs[class.owner.0 as usize - 1]));
        };
        (0..120).for_each(|_| (1..=weights.len() as u64).for_each(|owner| submit(&mut shard, class(owner))));
        for _ in 0..1500 {
            let done = shard.step().unwrap();
            submit(&mut shard, done);
            let share = |(owner, w): (u64, &u32)| shard.served.get(&class(owner)).copied().unwrap_or_default() / *w;
            let shares: Vec<Duration> = (1..).zip(&weights).map(share).collect();
            let gap = *shares.iter().max().unwrap() - *shares.iter().min().unwrap();
            assert!(gap <= CREDIT_MAX + MS, "seed {seed}: {shares:?} with the weights {weights:?}");
        }
    }
}

#[test]
fn no_class_starves_whatever_the_weights_and_reservations_of_others() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let reserve = Some(random.between(1, 1_000_000) as u32);
        let greedy = QosPolicy { reserve, ..weight(random.between(1, 1000) as u32) };
        let mut shard = Shard::new(&table(1, &[(0, greedy), (0, weight(1))]));
        let bulk = Class { urgency: Urgency::Bulk, ..class(2) };
        let classes = [class(1), class(2), bulk, Class::BACKGROUND];
        shard.storm(&classes, 100 * MS);
        let before = shard.served.clone();
        let end = shard.now + 600 * MS;
        while shard.now < end {
            let class = shard.step().unwrap();
            shard.submit(class, 20);
        }
        for class in classes {
            assert!(shard.served[&class] > before[&class], "seed {seed}: {class:?} starves beside {greedy:?}");
        }
    }
}

#[test]
fn quiet_class_waits_for_one_window_of_a_storm() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1)), (0, weight(1))]));
    shard.storm(&[class(1)], 10 * MS);
    for _ in 0..50 {
        let arrived = shard.now;
        shard.submit(class(2), 20);
        while shard.step() != Some(class(2)) {
            shard.submit(class(1), 20);
        }
        assert!(shard.now - arrived <= WINDOW_MIN + MS / 10, "{:?}", shard.now - arrived);
        for _ in 0..500 {
            shard.step();
            shard.submit(class(1), 20);
        }
    }
}

#[test]
fn window_of_two_storms_is_wide_until_a_quiet_class_comes() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1)); 3]));
    shard.storm(&[class(1), class(2)], SHARED_FOR + 100 * MS);
    let quiet_call_after = |shard: &mut Shard, pause: Duration| {
        let end = shard.now + pause;
        while shard.now < end {
            let done = shard.step().unwrap();
            shard.submit(done, 20);
        }
        let arrived = shard.now;
        shard.submit(class(3), 20);
        while let Some(done) = shard.step().filter(|done| *done != class(3)) {
            shard.submit(done, 20);
        }
        (shard.now - arrived).as_micros() as u64
    };
    assert_near(quiet_call_after(&mut shard, MS), 5000);
    for pause in [MS, 10 * MS, 900 * MS] {
        assert_near(quiet_call_after(&mut shard, pause), 1000);
    }
    assert_near(quiet_call_after(&mut shard, SHARED_FOR + 100 * MS), 5000);
}

#[test]
fn wide_window_keeps_the_share_of_a_class_whose_callers_are_all_in_flight() {
    let mut shard = Shard::new(&table(1, &[(0, weight(3)), (0, weight(1))]));
    // All requests together fit into the wide window.
    (0..100).for_each(|_| [1, 2].into_iter().for_each(|owner| shard.submit(class(owner), 20)));
    let end = shard.now + 3 * SHARED_FOR;
    while shard.now < end {
        let done = shard.step().unwrap();
        shard.submit(done, 20);
    }
    assert_near(shard.served[&class(1)].as_millis() as u64, 3 * shard.served[&class(2)].as_millis() as u64);
}

#[test]
fn background_work_gets_its_share_of_a_wide_window() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1)); 2]));
    shard.storm(&[class(1), class(2), Class::BACKGROUND], 3 * SHARED_FOR);
    assert_near(shard.served[&Class::BACKGROUND].as_millis() as u64, 3000 / 9);
}

#[test]
fn reservation_is_served_beside_a_much_heavier_class() {
    let reserved = QosPolicy { reserve: Some(10_000), ..weight(1) };
    let mut shard = Shard::new(&table(1, &[(0, weight(1000)), (0, reserved)]));
    shard.storm(&[class(1), class(2)], SECOND);
    let operations = shard.served[&class(2)].as_micros() / 20;
    assert!((9_900..10_300).contains(&operations), "{operations}");
}

#[test]
fn full_queue_refuses_only_its_own_class() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1)), (0, weight(1))]));
    (0..REQUESTS_PER_QUEUE_MAX).for_each(|_| shard.submit(class(1), 20));
    assert_eq!(shard.queue.arrive((class(1), SessionId(1)), charge(20), shard.now, || (class(1), MS)), Arrival::Full);
    shard.submit(class(2), 20);
}

#[test]
fn stalled_requests_leave_the_window() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1))]));
    (0..2).for_each(|_| shard.submit(class(1), 1000));
    assert!(shard.queue.next(shard.now).is_some() && shard.queue.next(shard.now).is_none());
    assert!(shard.queue.next(shard.now + RUNNING_TIME_MAX).is_some());
}

#[test]
fn window_grows_with_a_slow_log() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1))]));
    let mut batch = vec![0; 400];
    for _ in 0..40 {
        shard.queue.pass(class(2), charge(0), shard.now);
        batch.iter().for_each(|_| shard.submit(class(1), 20));
        batch = std::iter::from_fn(|| shard.queue.next(shard.now)).map(|(_, start)| start.number).collect();
        shard.now += 16 * MS;
        batch.iter().for_each(|number| shard.queue.finish_change(*number, shard.now));
    }
    assert_near(batch.len() as u64, 200);
}

#[test]
fn single_class_without_a_limit_is_never_queued() {
    let (mut queue, now) = (FairQueue::default(), Instant::now());
    queue.adopt(&table(1, &[(0, weight(1))]), now);
    for class in [class(1), Class::BACKGROUND].into_iter().cycle().take(10_000) {
        assert_eq!(queue.arrive((class, SessionId(1)), charge(20), now, || ()), Arrival::Started);
    }
}

/// Shards with endless capacity that fetch operations from one limiter every 5 ms.
struct Limited {
    table: Arc<Projects>,
    shards: Vec<FairQueue<Class>>,
    /// `None` while shard 0 has no leader.
    limiter: Option<RateLimiter>,
    now: Instant,
    /// The share of grants that never arrive, in percent.
    lost_percent: u64,
    random: Random,
}

impl Limited {
    fn new(shards: usize, rows: &[(u64, QosPolicy)]) -> Limited {
        let (shards, limiter) = ((0..shards).map(|_| FairQueue::default()).collect(), Some(RateLimiter::default()));
        Limited { table: table(1, rows), shards, limiter, now: Instant::now(), lost_percent: 0, random: Random(1) }
    }

    /// Runs for `time`. `load` names the shards and owners that have endless work in each tick.
    /// Returns the operations by shard and owner.
    fn run(&mut self, time: Duration, load: impl Fn(usize) -> Vec<(usize, u64)>) -> BTreeMap<(usize, u64), u64> {
        let mut done = BTreeMap::new();
        for tick in 0..time.as_millis() as usize / 5 {
            self.now += 5 * MS;
            let (now, count) = (self.now, self.shards.len());
            for (at, queue) in self.shards.iter_mut().enumerate() {
                queue.adopt(&self.table, now);
                queue.refill(now);
                let owners: Vec<u64> = load(tick).iter().filter(|(shard, _)| *shard == at).map(|(_, o)| *o).collect();
                for owner in serve(queue, &owners, now) {
                    *done.entry((at, owner)).or_default() += 1;
                }
                let wants = queue.wants(count);
                let grants = match &mut self.limiter {
                    Some(limiter) => {
                        wants.iter().map(|want| limiter.grant_operations(&self.table, want, now)).collect::<Vec<_>>()
                    }
                    None => wants.iter().map(|want| even_share(want, count, Duration::ZERO)).collect(),
                };
                for (want, grant) in wants.iter().zip(&grants) {
                    if self.random.between(1, 100) > self.lost_percent {
                        queue.accept(want.project, grant, now);
                    }
                }
            }
        }
        done
    }

    fn sum(&mut self, time: Duration, load: impl Fn(usize) -> Vec<(usize, u64)>) -> u64 {
        self.run(time, load).values().sum()
    }
}

/// Serves one caller of each owner until all of them wait. Returns the owner of each operation.
fn serve(queue: &mut FairQueue<Class>, owners: &[u64], now: Instant) -> Vec<u64> {
    let mut served = Vec::new();
    loop {
        let before = served.len();
        for class in owners.iter().map(|owner| class(*owner)) {
            let is_waiting = queue.queues.get(&class).is_some_and(|queue| !queue.waiters.is_empty());
            if !is_waiting && queue.arrive((class, SessionId(1)), charge(20), now, || class) == Arrival::Started {
                served.push(class.owner.0);
            }
        }
        if let Some((class, start)) = queue.next(now) {
            queue.finish(start.number);
            served.push(class.owner.0);
        }
        if served.len() == before {
            return served;
        }
    }
}

#[track_caller]
fn assert_near(got: u64, wanted: u64) {
    assert!(got.abs_diff(wanted) * 20 <= wanted, "{got} is not within 5 % of {wanted}");
}

#[test]
fn limit_holds_over_shards_wherever_the_load_is() {
    for limit in [5, 500, 5000] {
        let run = |shards, load: fn(usize) -> Vec<(usize, u64)>| {
            let mut limited = Limited::new(shards, &[(0, ops(limit))]);
            limited.run(SECOND, load);
            let seconds = if limit == 5 { 40 } else { 10 };
            assert_near(limited.sum(seconds * SECOND, load), (seconds * limit).into());
        };
        run(1, |_| vec![(0, 1)]);
        run(4, |_| vec![(2, 1)]);
        run(4, |_| (0..4).map(|shard| (shard, 1)).collect());
        run(4, |tick| vec![(tick / 20 % 4, 1)]);
    }
}

#[test]
fn each_busy_shard_gets_a_part_of_a_small_limit() {
    let done = Limited::new(4, &[(0, ops(2))]).run(20 * SECOND, |_| (0..4).map(|shard| (shard, 1)).collect());
    assert!((0..4).all(|shard| (9..=11).contains(&done[&(shard, 1)])), "{done:?}");
}

#[test]
fn tightest_of_nested_limits_wins_and_siblings_share_the_outer_one() {
    let rows = [(0, ops(300)), (1, ops(50)), (1, ops(1000)), (1, weight(1))];
    let alone = |owner| Limited::new(1, &rows).sum(10 * SECOND, |_| vec![(0, owner)]);
    assert_near(alone(2), 500);
    assert_near(alone(3), 3000);
    let done = Limited::new(1, &rows).run(10 * SECOND, |_| vec![(0, 3), (0, 4)]);
    assert_near(done[&(0, 3)], 1500);
    assert_near(done[&(0, 4)], 1500);
}

#[test]
fn changed_and_cleared_limits_apply_at_once() {
    let mut limited = Limited::new(4, &[(0, ops(1))]);
    let all = |_| (0..4).map(|shard| (shard, 1)).collect();
    limited.run(SECOND, all);
    for (version, limit) in [(2, 5000), (3, 100)] {
        limited.table = table(version, &[(0, ops(limit))]);
        limited.run(SECOND / 2, all);
        assert_near(limited.sum(4 * SECOND, all), 4 * u64::from(limit));
    }
    let queue = &mut limited.shards[0];
    queue.adopt(&table(4, &[]), limited.now);
    assert!(queue.next(limited.now).is_some(), "the waiter is free");
}

#[test]
fn failovers_and_lost_grants_cause_no_burst_and_no_stop() {
    let mut limited = Limited::new(4, &[(0, ops(500))]);
    let all = |_| (0..4).map(|shard| (shard, 1)).collect();
    limited.run(SECOND, all);
    limited.run(5 * SECOND, |_| Vec::new());
    assert!(limited.sum(SECOND, all) <= 650, "idle time is not saved up");

    (limited.limiter, limited.shards[0]) = (None, FairQueue::default());
    assert!((300..=650).contains(&limited.sum(SECOND, all)), "shards go on without shard 0");
    limited.limiter = Some(RateLimiter::default());
    assert!((450..=650).contains(&limited.sum(SECOND, all)), "a new limiter allows only a small burst");

    limited.lost_percent = 20;
    assert!((1000..=5100).contains(&limited.sum(10 * SECOND, all)));
}

#[test]
fn work_that_cannot_wait_is_paid_for_later() {
    let mut limited = Limited::new(1, &[(0, ops(100))]);
    limited.run(SECOND, |_| vec![(0, 1)]);
    limited.shards[0].pass(class(1), Charge { cost: MS, operations: 50 }, limited.now);
    assert!((45..=55).contains(&limited.sum(SECOND, |_| vec![(0, 1)])));
}

#[test]
fn background_work_that_waits_for_room_does_not_hold_up_a_quiet_class() {
    let mut shard = Shard::new(&table(1, &[(0, weight(1)), (0, weight(1))]));
    shard.submit(class(1), 1000);
    assert!(shard.queue.next(shard.now).is_some());
    shard.submit(Class::BACKGROUND, 20);
    shard.submit(class(2), 20);
    let started: Vec<_> = std::iter::from_fn(|| shard.queue.next(shard.now)).map(|((class, _), _)| class).collect();
    assert_eq!(started, [class(2)]);
}

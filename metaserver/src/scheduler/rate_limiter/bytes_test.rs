//! Tests of byte limits with simulated clients, in steps of a millisecond.

use pando_types::request::BandwidthUse;

use super::*;

const MB: u64 = 1_000_000;
const OUTER: ProjectId = ProjectId(10);
const INNER: ProjectId = ProjectId(11);

/// Clients that use each grant as soon as they may, and ask again two milliseconds later.
struct Simulation {
    limiter: RateLimiter,
    table: Projects,
    now: Instant,
    /// Each client's project, and the time and size of its next transfer.
    clients: Vec<(ProjectId, Instant, u64)>,
}

impl Simulation {
    fn new(outer: Option<u64>, inner: Option<u64>, clients: &[ProjectId]) -> Simulation {
        let (mut table, now) = (Projects::default(), Instant::now());
        table.edit(OUTER, |project| project.qos.write_bytes = outer);
        table.edit(INNER, |project| (project.parent, project.qos.write_bytes) = (OUTER, inner));
        let clients = clients.iter().map(|project| (*project, now, 0)).collect();
        Simulation { limiter: RateLimiter::default(), table, now, clients }
    }

    /// The bytes of each client in the next seconds.
    fn run(&mut self, seconds: u64) -> Vec<u64> {
        let mut sums = vec![0; self.clients.len()];
        for step in 0..seconds * 1000 {
            for (at, (project, due, bytes)) in self.clients.iter_mut().enumerate().filter(|(_, c)| c.1 <= self.now) {
                sums[at] += *bytes;
                let used = BandwidthUse { bytes: *bytes, ..BandwidthUse::default() };
                let request = TakeBandwidth { project: *project, direction: Direction::Write, wanted: u64::MAX, used };
                let grant = self.limiter.grant_bytes(&self.table, SessionId(at as u64 + 1), &request, self.now);
                assert!(grant.share.is_some_and(|share| share > 0));
                (*due, *bytes) = (self.now + Duration::from_micros(grant.after_us + 2000), grant.bytes);
            }
            if step % 1000 == 999 {
                self.limiter.sweep(&self.table, self.now);
            }
            self.now += Duration::from_millis(1);
        }
        sums
    }
}

#[track_caller]
fn assert_near(bytes: u64, expected: u64, percent: u64) {
    assert!(bytes.abs_diff(expected) * 100 <= expected * percent, "{bytes} instead of {expected}");
}

#[test]
fn clients_together_get_the_limit_in_even_parts() {
    for clients in [1, 4, 100] {
        let mut simulation = Simulation::new(Some(100 * MB), None, &vec![INNER; clients]);
        assert_near(simulation.run(10).iter().sum(), 1000 * MB, 5);
        for bytes in simulation.run(10) {
            assert_near(bytes, 1000 * MB / clients as u64, 5);
        }
    }
}

#[test]
fn tightest_limit_wins_and_leaves_the_rest_to_others() {
    let sums = Simulation::new(Some(100 * MB), Some(10 * MB), &[INNER, INNER, OUTER]).run(10);
    assert_near(sums[0] + sums[1], 100 * MB, 5);
    assert_near(sums[2], 900 * MB, 5);
    assert_near(Simulation::new(Some(10 * MB), Some(100 * MB), &[INNER]).run(10)[0], 100 * MB, 5);
}

#[test]
fn changed_limit_is_in_force_after_a_second() {
    let mut simulation = Simulation::new(Some(1000 * MB), None, &[OUTER; 4]);
    simulation.run(3);
    for rate in [1000, 100 * MB] {
        simulation.table.edit(OUTER, |project| project.qos.write_bytes = Some(rate));
        simulation.run(1);
        assert_near(simulation.run(10).iter().sum(), 10 * rate, 5);
    }
}

#[test]
fn new_leader_or_long_pause_allows_a_burst_of_less_than_half_a_second() {
    let mut simulation = Simulation::new(Some(100 * MB), None, &[OUTER; 4]);
    simulation.run(3);
    simulation.limiter = RateLimiter::default();
    assert!(simulation.run(1).iter().sum::<u64>() <= 150 * MB);
    simulation.now += Duration::from_secs(3600);
    assert!(simulation.run(1).iter().sum::<u64>() <= 150 * MB);
}

#[test]
fn more_clients_than_bytes_keep_to_the_limit() {
    let sum: u64 = Simulation::new(Some(10), None, &[OUTER; 50]).run(100).iter().sum();
    assert_near(sum, 1000, 5);
}

#[test]
fn direction_without_a_limit_has_no_share() {
    let Simulation { mut limiter, table, now, .. } = Simulation::new(Some(MB), None, &[]);
    let request =
        TakeBandwidth { project: INNER, direction: Direction::Read, wanted: 1, used: BandwidthUse::default() };
    assert_eq!(limiter.grant_bytes(&table, SessionId(1), &request, now).share, None);
}

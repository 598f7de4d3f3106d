//! The background workers that clients report as stuck, in the memory of the leader of shard 0.
//!
//! Invariants: the table is bounded, and gives one sentence for each kind of worker however many
//! clients report it. The only text of a client in a sentence is its host name.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_tasks::{Dependency, WorkerKind};
use pando_types::SessionId;
use pando_types::worker_report::{StuckWorker, WATCHDOG_INTERVAL};
use tokio::time::Instant;

/// Two reports may be late or lost.
const VALID_TIME: Duration = WATCHDOG_INTERVAL.saturating_mul(4);
/// More than the mounts of a large cluster. Further clients are not counted.
const CLIENTS_MAX: usize = 16 << 10;

/// A client that only reads may have no session, and is then known by its host alone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReportingClient {
    pub host: String,
    pub session: SessionId,
}

struct ClientReport {
    workers: BTreeMap<WorkerKind, StuckWorker>,
    /// The seconds that calls have waited.
    outages: BTreeMap<Dependency, u64>,
    received: Instant,
}

#[derive(Default)]
pub(crate) struct ClientWorkers {
    reports: BTreeMap<ReportingClient, ClientReport>,
    last_sweep: Option<Instant>,
}

impl ClientWorkers {
    /// Replaces a client's last report. Workers that this version does not know are left out.
    pub fn record(&mut self, client: ReportingClient, stuck: Vec<StuckWorker>, now: Instant) {
        if self.last_sweep.is_none_or(|last| now - last >= VALID_TIME) {
            self.sweep(now);
        }
        let outages = BTreeMap::from_iter(Dependency::ALL.into_iter().filter_map(|dependency| {
            Some((dependency, stuck.iter().find(|entry| entry.name == dependency.name())?.age_seconds))
        }));
        let known = stuck.into_iter().filter_map(|worker| Some((WorkerKind::of_name(&worker.name)?, worker)));
        let workers = BTreeMap::from_iter(known);
        self.reports.remove(&client);
        if workers.len() + outages.len() > 0 && self.reports.len() < CLIENTS_MAX {
            self.reports.insert(client, ClientReport { workers, outages, received: now });
        }
    }

    fn sweep(&mut self, now: Instant) {
        self.reports.retain(|_, report| now - report.received < VALID_TIME);
        self.last_sweep = Some(now);
    }

    /// The sessions whose last report has this kind of worker.
    pub fn sessions_with(&self, kind: WorkerKind) -> Vec<SessionId> {
        let stuck = self.reports.iter().filter(|(_, report)| report.workers.contains_key(&kind));
        stuck.map(|(client, _)| client.session).collect()
    }

    /// A sentence for each kind of worker, which names the client with the oldest problem.
    pub fn problems(&mut self, now: Instant) -> Vec<String> {
        self.sweep(now);
        let mut by_kind: BTreeMap<WorkerKind, Vec<_>> = BTreeMap::new();
        for (client, report) in &self.reports {
            for (kind, worker) in &report.workers {
                by_kind.entry(*kind).or_default().push((client, worker));
            }
        }
        by_kind.values().map(|reports| describe(reports)).collect()
    }

    /// A sentence for each dependency that clients wait for, which names the one that began first.
    pub fn outages(&mut self, now: Instant) -> Vec<String> {
        self.sweep(now);
        Dependency::ALL.into_iter().filter_map(|dependency| self.describe_outage(dependency)).collect()
    }

    fn describe_outage(&self, dependency: Dependency) -> Option<String> {
        let waiting =
            self.reports.iter().filter_map(|(client, report)| Some((report.outages.get(&dependency)?, client)));
        let (seconds, client) = waiting.clone().max()?;
        let others = match waiting.count() {
            1 => String::new(),
            count => format!(", and {count} clients wait in all"),
        };
        let who = client.describe();
        Some(format!("calls of {who} have waited for {dependency} for {seconds} s{others}; see that client's log"))
    }
}

impl ReportingClient {
    fn describe(&self) -> String {
        let mut who = "a client".to_owned();
        if self.session != SessionId::LEADER {
            who = format!("session {}", self.session);
        }
        if !self.host.is_empty() {
            who += &format!(" on {:?}", self.host);
        }
        who
    }
}

fn describe(reports: &[(&ReportingClient, &StuckWorker)]) -> String {
    let (client, worker) = reports.iter().max_by_key(|(_, worker)| worker.age_seconds).expect("a kind has a report");
    let StuckWorker { name, is_stalled, age_seconds } = worker;
    let condition = if *is_stalled { "has not finished a round" } else { "has been failing" };
    let who = client.describe();
    let others = match reports.len() {
        1 => String::new(),
        count => format!(", and is stuck in {count} clients in all"),
    };
    format!("the background worker {name} of {who} {condition} for {age_seconds} s{others}; see that client's log")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u64) -> ReportingClient {
        ReportingClient { host: format!("gpu-{number}"), session: SessionId(number) }
    }

    fn failing(name: &str, age_seconds: u64) -> Vec<StuckWorker> {
        vec![StuckWorker { name: name.into(), is_stalled: false, age_seconds }]
    }

    #[test]
    fn any_number_of_clients_gives_one_sentence_and_a_bounded_table() {
        let mut table = ClientWorkers::default();
        let now = Instant::now();
        for number in 1..20_000 {
            table.record(client(number), failing("write-back", if number == 7 { 99 } else { 60 }), now);
        }
        let sentence = "the background worker write-back of session 7 on \"gpu-7\" has been failing for 99 s, \
                        and is stuck in 16384 clients in all; see that client's log";
        assert_eq!(table.problems(now), [sentence]);
    }

    #[test]
    fn problem_ends_with_an_empty_report_or_with_the_client() {
        let mut table = ClientWorkers::default();
        let now = Instant::now();
        table.record(client(1), failing("write-back", 60), now);
        table.record(client(2), failing("recalls", 60), now);
        table.record(client(3), failing("any text", 60), now);
        assert_eq!(table.problems(now).len(), 2);
        assert_eq!(table.sessions_with(WorkerKind::WriteBack), [SessionId(1)]);
        table.record(client(1), Vec::new(), now);
        assert_eq!(table.problems(now).len(), 1);
        assert!(table.problems(now + VALID_TIME).is_empty());
    }
}

//! Reads each topic again and again, and keeps the last reading, the changes and the history.
//!
//! Invariant: a reading that fails or hangs delays no other, and the last good one stays.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{join, join_all};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::changes;
use crate::history::History;
use crate::limits::{
    CHANGES_MAX, QUOTAS_PAUSE, READ_TIME_MAX, SAMPLE_AGE_MAX, SAMPLE_INTERVAL, STATUS_PAUSE, WATCH_TIME,
};
use crate::source::{DashboardSource, Reading, Topic};

#[derive(Default)]
struct TopicState {
    last: Option<(Instant, Value)>,
    /// Why the newest reading has failed.
    error: Option<String>,
}

#[derive(Default)]
struct PanelState {
    topics: [TopicState; Topic::ALL.len()],
    /// The newest first, each with its time in seconds since 1970.
    changes: VecDeque<(u64, String)>,
    history: History,
    last_request: Option<Instant>,
}

pub(crate) struct Panels {
    started: u64,
    state: Mutex<PanelState>,
    page_opened: Notify,
}

impl Panels {
    pub fn new() -> Panels {
        Panels { started: unix_seconds(), state: Mutex::default(), page_opened: Notify::new() }
    }

    /// Runs until it is dropped.
    pub async fn follow(&self, source: &dyn DashboardSource) {
        join(join_all(Topic::ALL.map(|topic| self.follow_topic(source, topic))), self.sample()).await;
    }

    async fn follow_topic(&self, source: &dyn DashboardSource, topic: Topic) {
        loop {
            self.record(topic, within_time(source.read(topic)).await);
            let opened = self.page_opened.notified();
            let state = (self.state.lock().is_watched(), topic);
            match state {
                (true, Topic::Status) => sleep(STATUS_PAUSE).await,
                (true, Topic::Quotas) => sleep(QUOTAS_PAUSE).await,
                (false, Topic::Quotas) => opened.await,
                (false, Topic::Status) => drop(timeout(SAMPLE_INTERVAL, opened).await),
                (_, Topic::Mounts | Topic::Load) => sleep(SAMPLE_INTERVAL).await,
            }
        }
    }

    fn record(&self, topic: Topic, reading: Reading) {
        let state = &mut *self.state.lock();
        let topic_state = &mut state.topics[topic as usize];
        if topic == Topic::Status && topic_state.last.is_some() && reading.is_err() != topic_state.error.is_some() {
            let sentence = if reading.is_err() { "No node answers." } else { "A node answers again." };
            state.changes.push_front((unix_seconds(), sentence.into()));
            state.changes.truncate(CHANGES_MAX);
        }
        let value = match reading {
            Ok(value) => value,
            Err(error) => return topic_state.error = Some(error),
        };
        if let Some((_, before)) = &topic_state.last {
            for sentence in changes::between(topic, before, &value) {
                state.changes.push_front((unix_seconds(), sentence));
            }
            state.changes.truncate(CHANGES_MAX);
        }
        *topic_state = TopicState { last: Some((Instant::now(), value)), error: None };
    }

    async fn sample(&self) {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let PanelState { topics, history, .. } = &mut *self.state.lock();
            history.add(unix_seconds(), |topic| {
                let (time, value) = topics[topic as usize].last.as_ref()?;
                (time.elapsed() < SAMPLE_AGE_MAX).then_some(value)
            });
        }
    }

    /// The present readings, for a page.
    pub fn state_json(&self) -> Value {
        let mut state = self.state.lock();
        let was_watched = state.is_watched();
        state.last_request = Some(Instant::now());
        if !was_watched {
            self.page_opened.notify_waiters();
        }
        let changes = state.changes.iter().map(|(time, text)| json!({ "time": time, "text": text }));
        let mut json = json!({ "started": self.started, "changes": changes.collect::<Value>() });
        for topic in Topic::ALL {
            let TopicState { last, error } = &state.topics[topic as usize];
            let age_seconds = last.as_ref().map(|(time, _)| time.elapsed().as_secs_f64());
            let data = last.as_ref().map(|(_, value)| value);
            json[topic.name()] = json!({ "data": data, "age_seconds": age_seconds, "error": error });
        }
        json
    }

    pub fn history_json(&self) -> Value {
        self.state.lock().history.json()
    }
}

impl PanelState {
    fn is_watched(&self) -> bool {
        self.last_request.is_some_and(|time| time.elapsed() < WATCH_TIME)
    }
}

pub(crate) async fn within_time(reading: impl Future<Output = Reading>) -> Reading {
    let late = |_| Err(format!("the cluster has not answered within {} s", READ_TIME_MAX.as_secs()));
    timeout(READ_TIME_MAX, reading).await.unwrap_or_else(late)
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::BoxFuture;

    use super::*;

    /// Its status always answers. Its other topics answer once, and then hang.
    #[derive(Default)]
    struct FailingCluster([AtomicU64; Topic::ALL.len()]);

    impl DashboardSource for FailingCluster {
        fn read(&self, topic: Topic) -> BoxFuture<'_, Reading> {
            let count = self.0[topic as usize].fetch_add(1, Ordering::Relaxed);
            if topic == Topic::Status || count == 0 {
                Box::pin(async move { Ok(json!(count)) })
            } else {
                self.space("/".into())
            }
        }

        fn space(&self, _path: PathBuf) -> BoxFuture<'_, Reading> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn topic_that_hangs_keeps_its_reading_and_delays_no_other() {
        let panels = Panels::new();
        let cluster = FailingCluster::default();
        let check = async {
            sleep(Duration::from_secs(61)).await;
            let count = |topic: Topic| cluster.0[topic as usize].load(Ordering::Relaxed);
            assert_eq!((count(Topic::Status), count(Topic::Quotas)), (13, 1), "without a page");
            let json = panels.state_json();
            assert_eq!(
                json["load"],
                json!({ "data": 0, "age_seconds": 61.0, "error": "the cluster has not answered within 8 s" })
            );
            sleep(Duration::from_secs(1)).await;
            assert_eq!((count(Topic::Status), count(Topic::Quotas)), (16, 2), "with a page");
        };
        tokio::select! {
            () = panels.follow(&cluster) => unreachable!(),
            () = check => {}
        }
    }
}

//! The last hour of the figures that the page plots.
//!
//! Invariant: a figure that is not known is `null`, never 0.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::limits::SAMPLES_MAX;
use crate::source::Topic;

/// The name of each series, and where a reading has its figure.
const SERIES: [(&str, Topic, &str); 9] = [
    ("metadata", Topic::Mounts, "/sum/waits/metadata"),
    ("store", Topic::Mounts, "/sum/waits/store"),
    ("memory", Topic::Mounts, "/sum/waits/memory"),
    ("limits", Topic::Mounts, "/sum/waits/limits"),
    ("cache", Topic::Mounts, "/sum/waits/cache"),
    ("read", Topic::Mounts, "/sum/read_bytes"),
    ("written", Topic::Mounts, "/sum/written_bytes"),
    ("operations", Topic::Load, "/operations"),
    ("bytes", Topic::Status, "/bytes"),
];

#[derive(Default)]
pub(crate) struct History {
    /// Each with its time in seconds since 1970.
    samples: VecDeque<(u64, [Option<f64>; SERIES.len()])>,
}

impl History {
    /// `present` gives the reading of a topic, unless that is outdated.
    pub fn add<'a>(&mut self, time: u64, present: impl Fn(Topic) -> Option<&'a Value>) {
        // A plot needs rising times, also after the clock was set back.
        self.samples.retain(|(earlier, _)| *earlier < time);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        let figures = SERIES.map(|(_, topic, pointer)| present(topic)?.pointer(pointer)?.as_f64());
        self.samples.push_back((time, figures));
    }

    pub fn json(&self) -> Value {
        let mut json = json!({ "time": self.samples.iter().map(|(time, _)| *time).collect::<Value>() });
        for (index, (name, _, _)) in SERIES.into_iter().enumerate() {
            json[name] = self.samples.iter().map(|(_, figures)| figures[index]).collect();
        }
        json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_an_hour_and_leaves_gaps() {
        let mut history = History::default();
        let status = json!({ "bytes": 7 });
        for time in 0..1000 {
            history.add(time, |topic| (topic == Topic::Status && time < 999).then_some(&status));
        }
        let json = history.json();
        assert_eq!((&json["time"][0], &json["time"][719]), (&json!(280), &json!(999)));
        assert_eq!((&json["bytes"][718], &json["bytes"][719]), (&json!(7.0), &Value::Null));
        assert_eq!(json["store"][0], Value::Null);
    }
}

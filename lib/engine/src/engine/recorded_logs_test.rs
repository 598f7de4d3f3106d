//! Replays recorded logs at every feature level, and compares the results with recorded hashes.
//!
//! A change of what a command does at a released level fails here: replicas of two programs would
//! differ. docs/internals/changing-formats.md says how to record a log and a new level.
//!
//! ```text
//! logs.bin      for each log: length u32 LE | name of its test and its entries, in `codec`
//! results.txt   number of the log | level | hash of all replies and of the final state
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pando_types::hash::fnv1a;
use pando_types::{FeatureLevel, Format, LogEntry, codec};

use super::Engine;
use super::harness_test::{SHARD, dump};
use crate::kv::Kv;
use crate::kv::mem::MemKv;

/// If this is set, each test of the engine adds its log, and the replay adds the missing results.
const RECORD: &str = "PANDO_RECORD";
/// Longer logs repeat themselves, and are not recorded.
const LOG_BYTES_MAX: usize = 24 << 10;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/formats").join(name)
}

/// The lowest level that allows all commands of a log.
fn level_needed(log: &[LogEntry]) -> FeatureLevel {
    let commands = log.iter().flat_map(|entry| &entry.commands);
    commands.map(|envelope| envelope.command.facts().level).max().unwrap_or_default()
}

/// Collects the entries of a test, and records them when it is dropped.
#[derive(Default)]
pub(super) struct Recorder(Vec<LogEntry>);

impl Recorder {
    pub fn add(&mut self, entry: &LogEntry) {
        if std::env::var_os(RECORD).is_some() {
            self.0.push(entry.clone());
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        let thread = std::thread::current();
        let test = thread.name().and_then(|name| name.rsplit("::").next()).unwrap_or_default();
        // The oldest version that holds the whole log, so that it is replayed at every level.
        let oldest = Format::LogEntry.at(level_needed(&self.0));
        let mut versions = Format::LogEntry.versions().iter().filter(|version| version.level >= oldest.level);
        let is_whole = |bytes: &Vec<u8>| {
            let (_, log): (String, Vec<LogEntry>) = codec::decode(Format::LogEntry, bytes).unwrap();
            log.iter().zip(&self.0).all(|(read, written)| read.commands == written.commands)
        };
        let encoded = versions.by_ref().map(|version| codec::encode(version, &(test, &self.0))).find(is_whole);
        if let Some(bytes) = encoded.filter(|bytes| !self.0.is_empty() && bytes.len() <= LOG_BYTES_MAX) {
            let mut file = File::options().create(true).append(true).open(path("logs.bin")).unwrap();
            file.write_all(&[&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat()).unwrap();
        }
    }
}

fn recorded_logs() -> Vec<(String, Vec<LogEntry>)> {
    let file = fs::read(path("logs.bin")).unwrap();
    let (mut rest, mut logs) = (&file[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk() {
        let (bytes, after) = after.split_at(u32::from_le_bytes(*length) as usize);
        logs.push(codec::decode(Format::LogEntry, bytes).unwrap());
        rest = after;
    }
    logs
}

/// Applies a log as a replica at this level receives it. Hashes all replies and the final state.
fn replay(log: &[LogEntry], level: FeatureLevel) -> u64 {
    let mut engine = Engine::open(Arc::new(MemKv::new()), SHARD).unwrap();
    let mut results = Vec::new();
    for entry in log {
        let entry = codec::decode(Format::LogEntry, &LogEntry { level, ..entry.clone() }.encode()).unwrap();
        results.extend(codec::encode(Format::StoredReply.at(level), &engine.apply(b"mark", &[entry]).unwrap().replies));
    }
    results.extend(dump(&engine.kv().view()).into_iter().flat_map(|(key, value)| [key, value]).flatten());
    fnv1a(&results)
}

#[test]
fn commands_do_the_same_at_every_released_level() {
    let text = fs::read_to_string(path("results.txt")).unwrap();
    let recorded: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.rsplit_once(' ')).collect();
    let (mut missing, mut compared) = (String::new(), 0);
    for (number, (test, log)) in recorded_logs().iter().enumerate() {
        for level in (level_needed(log).0..=FeatureLevel::NEWEST.0).map(FeatureLevel) {
            let (key, hash) = (format!("{number} {level}"), format!("{:016x}", replay(log, level)));
            match recorded.get(key.as_str()) {
                Some(expected) => {
                    assert_eq!(hash, *expected, "`{test}` has another result at level {level}; use a new level");
                    compared += 1;
                }
                None => missing += &format!("{key} {hash}\n"),
            }
        }
    }
    assert_eq!(compared, recorded.len(), "a recorded result was not compared");
    if std::env::var_os(RECORD).is_some() {
        return fs::write(path("results.txt"), text + &missing).unwrap();
    }
    assert!(missing.is_empty(), "results are missing; run this test with {RECORD}=1");
}

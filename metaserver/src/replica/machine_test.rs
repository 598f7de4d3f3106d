//! An entry that is computed during its fsync takes effect only if it commits next.

use pando_engine::kv::mem::MemKv;
use pando_types::command::{Create, NewNode};
use pando_types::request::{MountInfo, Secret};
use pando_types::{Command, FeatureLevel, FileName, Generation, InodeId, NodeId, ShardId, Timestamp};

use super::*;
use crate::cluster::clock::Clock;
use crate::cluster::level::NodeLevel;
use crate::cluster::store::NodeStore;
use crate::replica::propose::own_envelope;

/// A machine whose root directory has the file `a`.
fn machine() -> StateMachine {
    let level = NodeLevel::unrecorded(FeatureLevel::NEWEST);
    let store = NodeStore::new(MountInfo::default(), Err(String::new()));
    let mut machine = StateMachine {
        engine: Engine::open(Arc::new(AnyKv::Mem(MemKv::new())), ShardId(0)).unwrap(),
        summary: watch::Sender::default(),
        effects: mpsc::channel(1).0,
        cluster: Arc::new(Cluster::new(NodeId(1), level, store.into(), Secret("t".into()), Clock::system())),
        digests: Arc::default(),
        time: Arc::default(),
        scheduler: Arc::new(Scheduler::new(Arc::default())),
        last_change: Arc::default(),
        silence: Arc::default(),
        precomputed: None,
    };
    machine.apply(b"1", &[create("a")]).unwrap();
    machine
}

fn create(name: &str) -> Bytes {
    let name = FileName::new(name.as_bytes()).unwrap();
    let create = Create { parent: InodeId::ROOT, name, node: NewNode::File, mode: 0o644, umask: 0, uid: 0, gid: 0 };
    let commands = vec![own_envelope(Command::Create(create))];
    LogEntry { time: Timestamp(1), generation: Generation::FIRST, level: FeatureLevel::NEWEST, commands }
        .encode()
        .into()
}

/// The names in the root directory of a state without damage.
fn names(machine: &StateMachine) -> Vec<String> {
    let view = machine.engine.kv().view();
    assert_eq!(pando_engine::fsck(&view, ShardId(0)).unwrap().problems, Vec::<String>::new());
    let page = read::readdir(&view, machine.engine.slots(), InodeId::ROOT, None, false, 10).unwrap();
    page.entries.iter().map(|entry| entry.name.as_bytes().escape_ascii().to_string()).collect()
}

#[test]
fn precomputed_entry_shows_only_after_its_commit() {
    let mut leader = machine();
    leader.precompute(&create("b"));
    assert!(leader.precomputed.is_some());
    assert_eq!(names(&leader), ["a"]);
    assert_eq!(leader.apply(b"2", &[create("b")]).unwrap(), machine().apply(b"2", &[create("b")]).unwrap());
    assert_eq!(names(&leader), ["a", "b"]);
}

#[test]
fn precomputed_entry_is_dropped_when_another_commits_first() {
    let mut leader = machine();
    leader.precompute(&create("b"));
    leader.apply(b"2", &[create("c")]).unwrap();
    assert_eq!(names(&leader), ["a", "c"]);
    leader.apply(b"3", &[create("b")]).unwrap();
    assert_eq!(names(&leader), ["a", "b", "c"]);
}

#[test]
fn precomputed_entry_does_not_stand_for_a_longer_batch() {
    let mut leader = machine();
    leader.precompute(&create("b"));
    leader.apply(b"2", &[create("b"), create("c")]).unwrap();
    assert_eq!(names(&leader), ["a", "b", "c"]);
}

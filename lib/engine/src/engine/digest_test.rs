//! What changes a digest, and what must not.

use std::sync::Arc;

use pando_types::command::{Create, NewNode};
use pando_types::intent::{IntentId, Want};
use pando_types::{Command, Envelope, FeatureLevel, Generation, LogEntry, OpId, SessionId, ShardId, SlotId, Timestamp};

use super::Engine;
use super::harness_test::{ROOT, dump, name};
use crate::digest::Digest;
use crate::keys::{self, KeyKind};
use crate::kv::mem::MemKv;
use crate::kv::{Batch, Kv};

/// A store after some files, an aborted mkdir in an empty slot, and a split that hands it over.
fn store(entries_per_batch: usize) -> Arc<MemKv> {
    let file = |text| {
        let node = NewNode::File;
        Command::Create(Create { parent: ROOT, name: name(text), node, mode: 0o644, umask: 0, uid: 0, gid: 0 })
    };
    let intent = IntentId { shard: ShardId(9), term: 1, number: 1 };
    let commands = [
        Command::OpenSession,
        file("a"),
        Command::Prepare { intent, wants: vec![Want::NewDirectory(SlotId(7))] },
        Command::Finish { intent, steps: Vec::new() },
        Command::Split { shard: ShardId(1), slots: vec![(SlotId(5), SlotId(9))], mark: Vec::new() },
        file("b"),
    ];
    let op = OpId { session: SessionId::LEADER, sequence: 0 };
    let entries = commands.map(|command| LogEntry {
        time: Timestamp(1),
        generation: Generation::FIRST,
        level: FeatureLevel::NEWEST,
        commands: vec![Envelope { op, acked: 0, command }],
    });
    let mut engine = Engine::open(Arc::new(MemKv::new()), ShardId(0)).unwrap();
    for batch in entries.chunks(entries_per_batch) {
        engine.apply(&[entries_per_batch as u8], batch).unwrap();
    }
    engine.kv().clone()
}

fn digests(kv: &MemKv, step_bytes: usize) -> [Option<u64>; 2] {
    let view = kv.view();
    [0, 1].map(|shard| {
        let mut digest = Digest::new(&view, ShardId(shard)).ok()?;
        (0..1000).find_map(|_| digest.step(&view, step_bytes).unwrap())
    })
}

#[test]
fn digest_depends_neither_on_batches_nor_on_steps() {
    let expected = digests(&store(1), usize::MAX);
    assert!(expected.iter().all(Option::is_some));
    for (entries_per_batch, step_bytes) in [(1, 0), (2, 50), (6, 200)] {
        assert_eq!(digests(&store(entries_per_batch), step_bytes), expected);
    }
}

#[test]
fn flipped_bit_or_lost_record_changes_the_digest_of_its_shard_only() {
    let sound = digests(&store(6), 100);
    for (key, mut value) in dump(&store(6).view()) {
        let kind = keys::split(&key).unwrap().1;
        *value.last_mut().unwrap() ^= 1;
        let (mut flip, mut lose) = (Batch::default(), Batch::default());
        flip.put(key.clone(), value);
        lose.delete(key);
        for damage in [flip, lose] {
            let kv = store(6);
            kv.write(damage).unwrap();
            let changed = digests(&kv, 100).iter().zip(&sound).filter(|(a, b)| a != b).count();
            assert_eq!(changed, usize::from(kind != KeyKind::Applied), "{kind:?}");
        }
    }
}

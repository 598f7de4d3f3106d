//! Creates and deletes snapshots between random commands, while unneeded history is dropped. Each
//! snapshot must show the state at its creation, and leave no records after its deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pando_engine::keys::{KeyKind, split};
use pando_engine::kv::mem::MemKv;
use pando_engine::read::{self, SnapshotView};
use pando_engine::{Engine, Kv, View};
use pando_types::command::{CloneFiles, CloneRange};
use pando_types::{
    Attr, Command, Envelope, FeatureLevel, FileKind, FileName, Generation, InodeId, LogEntry, OpId, Reply, SessionId,
    Snapshot, Snapshots, Timestamp,
};

use crate::compare::{compare_node, compare_state};
use crate::fragments::{getattr, list};
use crate::generate::Generator;
use crate::random::Random;
use crate::reference::{Model, Node};
use crate::{Answered, BATCHES, SHARD, assert_clean, check_reply, dump, last_mark, replay, seeds};

const SEEDS: u64 = 100;
/// History records in one `DropHistory`.
const DROPPED_AT_ONCE: usize = 20;

/// The expected content of a snapshot.
struct ExpectedSnapshot {
    directory: InodeId,
    attrs: BTreeMap<InodeId, Attr>,
    model: Model,
}

struct Run {
    engine: Engine<MemKv>,
    log: Vec<LogEntry>,
    snapshots: Snapshots,
    taken: BTreeMap<Generation, ExpectedSnapshot>,
}

impl Run {
    fn lead(&mut self, command: Command, mark: &[u8]) {
        assert_eq!(self.send(command, mark), Reply::Done);
    }

    fn send(&mut self, command: Command, mark: &[u8]) -> Reply {
        let op = OpId { session: SessionId::LEADER, sequence: 0 };
        let commands = vec![Envelope { op, acked: 0, command }];
        let entry = LogEntry {
            time: Timestamp(i64::MIN),
            generation: Generation::FIRST,
            level: FeatureLevel::NEWEST,
            commands,
        };
        let mut applied = self.engine.apply(mark, std::slice::from_ref(&entry)).unwrap();
        self.log.push(entry);
        applied.replies.remove(0).remove(0)
    }

    fn send_list(&mut self, mark: &[u8]) {
        self.snapshots.version += 1;
        self.lead(Command::SetSnapshots(Box::new(self.snapshots.clone())), mark);
    }

    fn take(&mut self, model: &mut Model, directory: InodeId, mark: &[u8]) {
        let view = self.engine.kv().view();
        let (mut attrs, mut next) = (BTreeMap::new(), vec![directory]);
        while let Some(id) = next.pop() {
            attrs.insert(id, getattr(&view, id).unwrap());
            next.extend(model.nodes[&id].entries.values().copied());
        }
        let generation = self.engine.generation();
        self.taken.insert(generation, ExpectedSnapshot { directory, attrs, model: model.clone() });
        self.snapshots.live.push(Snapshot { generation, directory });
        model.with_snapshots.insert(directory);
        self.snapshots.upto = generation;
        self.send_list(mark);
        assert_eq!(self.engine.generation(), generation.next());
    }

    fn delete(&mut self, model: &mut Model, at: usize, mark: &[u8]) {
        self.taken.remove(&self.snapshots.live.remove(at).generation);
        model.with_snapshots = self.snapshots.live.iter().map(|snapshot| snapshot.directory).collect();
        self.send_list(mark);
    }

    /// Clones the files of a snapshot's directory into a live directory. Returns their number.
    fn clone_files(&mut self, model: &mut Model, random: &mut Random, mark: &[u8]) -> usize {
        let taken: Vec<(&Generation, &ExpectedSnapshot)> = self.taken.iter().collect();
        let (generation, then) = *random.pick(&taken);
        let is_dir = |model: &Model, id: &InodeId| model.nodes[id].kind == FileKind::Directory;
        let directories: Vec<&InodeId> = then.attrs.keys().filter(|id| is_dir(&then.model, id)).collect();
        let source = **random.pick(&directories);
        let near: Vec<&InodeId> =
            model.nodes.keys().filter(|id| id.slot() == source.slot() && is_dir(model, id)).collect();
        if near.is_empty() {
            return 0;
        }
        let (parent, nodes) = (**random.pick(&near), then.model.nodes.clone());
        let new_name = |name: &FileName| {
            let text = [format!("{}-", self.log.len()).as_bytes(), name.as_bytes()].concat();
            FileName::new(&text).unwrap()
        };
        let files = nodes[&source].entries.iter();
        let files = files.filter(|(_, id)| !is_dir(&then.model, id) && id.slot() == source.slot());
        let files: Vec<(FileName, InodeId)> = files.map(|(name, id)| (new_name(name), *id)).collect();
        if files.is_empty() {
            return 0;
        }
        let clone = CloneFiles { parent, generation: *generation, files: files.clone() };
        let Reply::Cloned(first) = self.send(Command::CloneFiles(clone), mark) else { panic!("the clone was refused") };
        for (at, (name, original)) in files.iter().enumerate() {
            model.clone_file(&nodes[original], InodeId(first.0 + at as u64), parent, name);
        }
        files.len()
    }

    /// Clones a range of a snapshot's file into a live file. Returns whether to count it as a
    /// clone.
    fn clone_range(&mut self, model: &mut Model, random: &mut Random, mark: &[u8]) -> bool {
        let taken: Vec<(&Generation, &ExpectedSnapshot)> = self.taken.iter().collect();
        let (generation, then) = *random.pick(&taken);
        let (before, now): (Vec<&InodeId>, Vec<&InodeId>) = (then.attrs.keys().collect(), model.nodes.keys().collect());
        let (from, to) = (**random.pick(&before), **random.pick(&now));
        let (from_offset, to_offset) = (random.below(50), random.below(200));
        let range = CloneRange { from, from_offset, to, to_offset, length: random.below(100) };
        let expected = model.clone_range(&range, Some(&then.model));
        match (expected, self.send(Command::ClonePast { generation: *generation, range }, mark)) {
            (Ok(_), Reply::Inode(attr)) => assert_eq!(model.attr_differs(&attr), None),
            (Err(expected), Reply::Refused(errno)) => assert_eq!(errno, expected, "{range:?}"),
            (expected, reply) => panic!("{range:?}: expected {expected:?}, found {reply:?}"),
        }
        model.nodes.get(&to).is_some_and(|node| node.changed) && from.slot() == to.slot()
    }

    /// Checks that `read::changed_directories` reports the directory of each inode that differs
    /// from the snapshot.
    fn find_changes(&self, generation: Generation, then: &ExpectedSnapshot, what: &str) {
        let (view, until) = (self.engine.kv().view(), Generation(u64::MAX));
        let (mut changed, mut cursor) = (BTreeSet::new(), None::<Vec<u8>>);
        loop {
            let page = read::changed_directories(&view, SHARD, (generation, until), cursor.as_deref(), 7).unwrap();
            changed.extend(page.0);
            cursor = page.1;
            if cursor.is_none() {
                break;
            }
        }
        for (id, before) in &then.attrs {
            let Some(node) = then.model.nodes.get(id).filter(|_| getattr(&view, *id).ok().as_ref() != Some(before))
            else {
                continue;
            };
            let parents = node.links.iter().map(|(parent, _)| *parent);
            let is_dir = node.kind == FileKind::Directory;
            let mut expected = if is_dir { vec![*id] } else { parents.collect() };
            expected.retain(|directory| then.attrs.contains_key(directory) && !changed.contains(directory));
            assert!(expected.is_empty(), "{what}: {id} has changed, but these are not reported: {expected:?}");
        }
    }

    fn trim(&mut self, mark: &[u8]) {
        loop {
            let all = (Generation(0), Generation(u64::MAX));
            let read::UnneededHistory { records, .. } = read::unneeded_history(
                &self.engine.kv().view(),
                SHARD,
                all,
                None,
                DROPPED_AT_ONCE,
                &Default::default(),
            )
            .unwrap();
            if records.is_empty() {
                return;
            }
            self.lead(Command::DropHistory { records }, mark);
        }
    }

    fn compare(&self, what: &str) {
        let view = self.engine.kv().view();
        for (generation, taken) in &self.taken {
            let (past, what) = (SnapshotView::new(&view, *generation), format!("{what}, snapshot {}", generation.0));
            for (id, attr) in &taken.attrs {
                let found = getattr(&past, *id).unwrap_or_else(|error| panic!("{what}: inode {id}: {error}"));
                assert_eq!(found, *attr, "{what}: inode {id}");
                if *id != taken.directory {
                    compare_node(&past, *id, &taken.model.nodes[id], &what);
                    continue;
                }
                // The parent of the snapshot's directory is not in the snapshot.
                let names: Vec<_> = list(&past, *id).into_iter().map(|entry| (entry.name, entry.inode)).collect();
                let expected = taken.model.nodes[id].entries.iter().map(|(name, inode)| (name.clone(), *inode));
                assert_eq!(names, expected.collect::<Vec<_>>(), "{what}: entries of {id}");
            }
            self.find_changes(*generation, taken, &what);
        }
    }
}

fn history(view: &impl View) -> usize {
    let kinds = [KeyKind::History, KeyKind::HistoryIndex, KeyKind::SnapshotUsage];
    dump(view).iter().filter(|(key, _)| kinds.contains(&split(key).unwrap().1)).count()
}

#[test]
fn snapshots_show_the_old_state_and_leave_no_history_after_deletion() {
    let (mut kept, mut cloned, mut ranges) = (0, 0, 0);
    for seed in seeds(SEEDS) {
        let (mut generator, mut random) = (Generator::new(seed), Random::new(seed ^ 0x5a5a));
        let (mut model, mut given) = (Model::default(), Answered::new());
        let engine = Engine::open(Arc::new(MemKv::new()), SHARD).unwrap();
        let mut run = Run { engine, log: Vec::new(), snapshots: Snapshots::default(), taken: BTreeMap::new() };
        for batch in 0..BATCHES {
            let (mark, what) = (format!("{seed}/{batch}").into_bytes(), format!("seed {seed}, batch {batch}"));
            let entries = generator.entries(&model, &run.engine.kv().view(), &given);
            let applied = run.engine.apply(&mark, &entries).unwrap();
            for (entry, replies) in entries.iter().zip(&applied.replies) {
                model.begin_entry(entry.time);
                for (envelope, reply) in entry.commands.iter().zip(replies) {
                    check_reply(&mut model, &mut given, envelope, reply, seed);
                }
            }
            run.log.extend(entries);
            match random.below(10) {
                0 | 1 => {
                    let is_dir = |(id, node): (&InodeId, &Node)| (node.kind == FileKind::Directory).then_some(*id);
                    let directories: Vec<InodeId> = model.nodes.iter().filter_map(is_dir).collect();
                    run.take(&mut model, *random.pick(&directories), &mark);
                }
                2 if !run.taken.is_empty() => {
                    let at = random.below(run.taken.len() as u64) as usize;
                    run.delete(&mut model, at, &mark);
                }
                3 | 4 => run.trim(&mark),
                5 if !run.taken.is_empty() => cloned += run.clone_files(&mut model, &mut random, &mark),
                6 if !run.taken.is_empty() => {
                    for _ in 0..20 {
                        ranges += usize::from(run.clone_range(&mut model, &mut random, &mark));
                    }
                }
                _ => {}
            }
            if batch % 8 == 7 {
                assert_clean(&run.engine.kv().view(), &what);
                run.compare(&what);
                run.engine = Engine::open(run.engine.kv().clone(), SHARD).unwrap();
            }
        }
        kept += history(&run.engine.kv().view());
        let mark = last_mark(seed);
        while !run.taken.is_empty() {
            run.delete(&mut model, 0, &mark);
        }
        run.trim(&mark);
        let view = run.engine.kv().view();
        assert_eq!(history(&view), 0, "seed {seed}");
        assert_clean(&view, &format!("seed {seed}, without snapshots"));
        compare_state(&view, &[SHARD], &mut model, &format!("seed {seed}, without snapshots"));
        let again = Arc::new(MemKv::new());
        replay(again.clone(), &run.log, &mark, seed);
        assert!(dump(&again.view()) == dump(&view), "seed {seed}: the same log gave other bytes");
    }
    assert!(
        kept > 1000 && cloned > 200 && ranges > 200,
        "{kept} history records, {cloned} file clones and {ranges} range clones are too few"
    );
}

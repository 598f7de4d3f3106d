//! Runs the model test on shards that split during the run. Cross-shard changes go through prepare,
//! decide and finish, with aborted attempts and reopened engines in between.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_engine::kv::mem::MemKv;
use pando_engine::{Effect, Engine, Kv, View, fsck, keys, rehearse};
use pando_types::command::Decide;
use pando_types::intent::{Fact, IntentId};
use pando_types::request::Links;
use pando_types::{
    Command, Envelope, Errno, FeatureLevel, Generation, LogEntry, OpId, Reply, SessionId, ShardId, SlotId, Timestamp,
};

use crate::fragments::Moves;
use crate::generate::Generator;
use crate::random::Random;
use crate::reference::Model;
use crate::{Answered, BATCHES, check_reply, compare, seeds};

pub struct Shards {
    pub kv: Arc<MemKv>,
    pub engines: Vec<Engine<MemKv>>,
    pub random: Random,
    pub moves: Moves,
    /// The feature level of all entries.
    pub level: FeatureLevel,
    attempts: u64,
    effects: Vec<Vec<Effect>>,
    /// Counts of cross-shard changes, aborted attempts, and reopenings during a change.
    crossed: u64,
    aborted: u64,
    reopened: u64,
}

impl Shards {
    pub fn new(seed: u64) -> Shards {
        let kv = Arc::new(MemKv::new());
        let engines = vec![Engine::open(kv.clone(), ShardId(0)).unwrap()];
        let random = Random::new(seed ^ 0x5e7e);
        Shards {
            kv,
            engines,
            random,
            moves: Moves::default(),
            level: FeatureLevel::NEWEST,
            attempts: 0,
            effects: vec![Vec::new()],
            crossed: 0,
            aborted: 0,
            reopened: 0,
        }
    }

    pub fn shards(&self) -> Vec<ShardId> {
        self.engines.iter().map(Engine::shard).collect()
    }

    pub fn owner(&self, slot: SlotId) -> usize {
        self.engines.iter().position(|engine| engine.slots().has(slot)).unwrap_or(0)
    }

    fn apply(&mut self, at: usize, time: Timestamp, envelope: Envelope) -> Reply {
        let entry = LogEntry { time, generation: Generation::FIRST, level: self.level, commands: vec![envelope] };
        let mut applied = self.engines[at].apply(b"mark", &[entry]).unwrap();
        self.effects[at].extend(applied.effects);
        applied.replies.remove(0).remove(0)
    }

    pub fn lead(&mut self, at: usize, time: Timestamp, command: Command) -> Reply {
        let op = OpId { session: SessionId::LEADER, sequence: 0 };
        self.apply(at, time, Envelope { op, acked: 0, command })
    }

    pub fn split(&mut self, time: Timestamp, from: usize, slots: (u32, u32)) {
        self.move_all(time);
        let shard = ShardId(self.engines.len() as u32);
        let command =
            Command::Split { shard, slots: vec![(SlotId(slots.0), SlotId(slots.1))], mark: b"first".to_vec() };
        assert_eq!(self.lead(from, time, command.clone()), Reply::Done);
        self.engines.push(Engine::open(self.kv.clone(), shard).unwrap());
        self.effects.push(self.effects[from].clone());
        let before = crate::dump(&self.kv.view());
        assert_eq!(self.lead(from, time, command), Reply::Done, "again");
        assert!(crate::dump(&self.kv.view()) == before, "a split is made once");
    }

    fn reopen(&mut self) {
        self.reopened += 1;
        for engine in &mut self.engines {
            let locks = engine.locks().clone();
            *engine = Engine::open(self.kv.clone(), engine.shard()).unwrap();
            assert_eq!(*engine.locks(), locks, "the locks are those of the records");
        }
    }

    /// Plays client and leaders for one command.
    fn run(&mut self, time: Timestamp, envelope: &Envelope) -> Reply {
        self.join_all(time);
        match &envelope.command {
            Command::CloseSession { .. } | Command::ForgetSegments { .. } => {
                (0..self.engines.len()).map(|at| self.apply(at, time, envelope.clone())).last().unwrap()
            }
            Command::ReleaseOrphans { inodes } | Command::Reclaim { inodes } => {
                let mut sum = 0;
                let mut reply = Reply::Done;
                for at in 0..self.engines.len() {
                    let own: Vec<_> = inodes.iter().copied().filter(|i| self.owner(i.slot()) == at).collect();
                    let command = match envelope.command {
                        Command::Reclaim { .. } => Command::Reclaim { inodes: own },
                        _ => Command::ReleaseOrphans { inodes: own },
                    };
                    reply = self.apply(at, time, Envelope { command, ..envelope.clone() });
                    if let Reply::Reclaimed { inodes } = reply {
                        sum += inodes;
                    }
                }
                if matches!(reply, Reply::Reclaimed { .. }) { Reply::Reclaimed { inodes: sum } } else { reply }
            }
            _ => self.change_names(time, envelope),
        }
    }

    /// Registers each open session in every shard, because its client may have files open there.
    fn join_all(&mut self, time: Timestamp) {
        let known = |shard| pando_engine::read::sessions(&self.kv.view(), shard).unwrap();
        let living = known(ShardId(0));
        let missing = |shard| living.iter().copied().filter(|id| !known(shard).contains(id)).collect::<Vec<_>>();
        let missing: Vec<_> = self.shards().into_iter().map(missing).collect();
        for (at, sessions) in missing.into_iter().enumerate() {
            for session in sessions {
                assert_eq!(self.lead(at, time, Command::JoinSession { session }), Reply::Done);
            }
        }
    }

    /// Returns the final reply, or another one if the command must be sent again.
    pub fn change(&mut self, at: usize, time: Timestamp, envelope: &Envelope) -> Reply {
        loop {
            self.attempts += 1;
            let intent = IntentId { shard: ShardId(at as u32), term: 1, number: self.attempts };
            let mut facts: BTreeMap<ShardId, Vec<Fact>> = BTreeMap::new();
            let reply = loop {
                let decide = self.envelope(envelope, intent, &facts);
                let engine = &self.engines[at];
                let view = self.kv.view();
                match rehearse(&view, engine.shard(), (engine.slots(), engine.locks(), engine.projects()), &decide)
                    .unwrap()
                {
                    Reply::Wants(wants) => {
                        for want in wants {
                            let other = self.owner(want.slot());
                            match self.lead(other, time, Command::Prepare { intent, wants: vec![want] }) {
                                Reply::Facts(reported) => {
                                    facts.entry(ShardId(other as u32)).or_default().extend(reported)
                                }
                                not_now @ (Reply::Busy | Reply::Fragmented(..) | Reply::Held { .. }) => {
                                    self.end(time, intent, facts.keys().map(|shard| (*shard, Vec::new())).collect());
                                    return not_now;
                                }
                                other => panic!("{other:?}"),
                            }
                        }
                    }
                    foreseen => break foreseen,
                }
            };
            if self.random.one_in(9) {
                self.reopen();
            }
            if !facts.is_empty() && self.random.one_in(5) {
                self.aborted += 1;
                self.end(time, intent, facts.keys().map(|shard| (*shard, Vec::new())).collect());
                continue;
            }
            let decide = self.envelope(envelope, intent, &facts);
            let given = self.apply(at, time, decide);
            let kind = std::mem::discriminant::<Reply>;
            // A rehearsal does not know that a snapshot keeps a directory.
            let is_kept = given == Reply::Refused(Errno::ENOTEMPTY) && !self.engines[at].snapshots().live.is_empty();
            assert!(is_kept || kind(&given) == kind(&reply), "{given:?} was rehearsed as {reply:?}");
            let record = self.kv.view().get(&keys::intent::decided_key(ShardId(at as u32), intent)).unwrap();
            let left = match record {
                Some(record) => keys::intent::decode_decided(&record).unwrap().steps,
                None => facts.keys().map(|shard| (*shard, Vec::new())).collect(),
            };
            self.crossed += u64::from(!left.is_empty() && given.is_final());
            if self.random.one_in(9) {
                self.reopen();
            }
            self.end(time, intent, left);
            self.lead(at, time, Command::Forget { intents: vec![intent] });
            return given;
        }
    }

    fn envelope(&self, envelope: &Envelope, intent: IntentId, facts: &BTreeMap<ShardId, Vec<Fact>>) -> Envelope {
        if facts.is_empty() {
            return envelope.clone();
        }
        let facts = facts.clone().into_iter().collect();
        let command = Command::Decide(Box::new(Decide { intent, facts, command: envelope.command.clone() }));
        Envelope { command, ..envelope.clone() }
    }

    /// Sends `Finish` to each participant twice, and checks that the second does nothing.
    fn end(&mut self, time: Timestamp, intent: IntentId, left: Vec<(ShardId, Vec<pando_types::intent::Step>)>) {
        for (shard, steps) in left {
            let command = Command::Finish { intent, steps };
            assert_eq!(self.lead(shard.0 as usize, time, command.clone()), Reply::Done);
            let before = crate::dump(&self.kv.view());
            assert_eq!(self.lead(shard.0 as usize, time, command), Reply::Done);
            assert!(crate::dump(&self.kv.view()) == before, "finished twice");
        }
    }

    fn check(&mut self, time: Timestamp, model: &mut Model, what: &str) {
        self.move_all(time);
        let view = self.kv.view();
        let (mut names, mut links) = (Links::default(), Links::default());
        for shard in self.shards() {
            let report = fsck(&view, shard).unwrap();
            assert_eq!(report.problems, Vec::<String>::new(), "{what}, shard {shard}");
            (names, links) = (names.and(report.names_of_others), links.and(report.links_from_others));
            compare::compare_effects(&view, shard, model, &self.effects[shard.0 as usize], what);
        }
        assert_eq!(names, links, "{what}: names and links of other shards");
        compare::compare_state(&view, &self.shards(), model, what);
        assert!(self.engines.iter().all(|engine| engine.locks().is_empty()), "{what}: nothing is left locked");
    }
}

#[test]
fn splitting_shards_match_the_reference_model() {
    let (mut crossed, mut aborted, mut reopened, mut moved) = (0, 0, 0, 0);
    for seed in seeds(120) {
        let mut cluster = Shards::new(seed);
        let mut generator = Generator::new(seed);
        let (mut model, mut given) = (Model::default(), Answered::new());
        let mut time = Timestamp(0);
        for batch in 0..BATCHES {
            for entry in generator.entries(&model, &cluster.kv.view(), &given) {
                // Each shard keeps its own time from going back; the model has one for all.
                time = time.max(entry.time);
                model.begin_entry(time);
                match batch {
                    10 if cluster.engines.len() == 1 => cluster.split(time, 0, (1, 1)),
                    20 if cluster.engines.len() == 2 => cluster.split(time, 0, (2, SlotId::COUNT - 1)),
                    _ => {}
                }
                for envelope in &entry.commands {
                    cluster.move_some(time, &model);
                    let reply = cluster.run(time, envelope);
                    // A directory in another shard cannot take an orphan. The model has no shards.
                    let is_link = matches!(envelope.command, Command::LinkOrphan { .. });
                    if is_link && cluster.engines.len() > 1 && reply == Reply::Refused(pando_types::Errno::EXDEV) {
                        continue;
                    }
                    check_reply(&mut model, &mut given, envelope, &reply, seed);
                }
            }
            if batch % 8 == 7 {
                cluster.check(time, &mut model, &format!("seed {seed}, batch {batch}"));
            }
        }
        assert_eq!(cluster.engines.len(), 3);
        crossed += cluster.crossed;
        aborted += cluster.aborted;
        reopened += cluster.reopened;
        moved += cluster.moves.moved;
    }
    println!("{crossed} cross-shard changes, {aborted} aborted attempts, {reopened} reopenings, {moved} names moved");
    if std::env::var("PANDO_SEED").is_err() {
        assert!(crossed > 5000 && aborted > 1000 && reopened > 1000 && moved > 1000);
    }
}

//! Shares a quota among shards that split, with rounds whose messages are lost, late and repeated.
//! Creates, cross-shard mkdirs and renames into the project must never take it above its limit.

use std::collections::BTreeMap;

use pando_engine::{Kv, read};
use pando_types::command::{Create, NewNode, Rename, RenameMode};
use pando_types::project::{Amount, Balance, Limit, ProjectState, Round};
use pando_types::{
    Command, Envelope, FileName, InodeId, OpId, ProjectId, Projects, Reply, SessionId, SlotId, Timestamp,
};

use crate::seeds;
use crate::shards::Shards;

const TIME: Timestamp = Timestamp(0);
const SLOTS: u32 = 4;
const STEPS: u64 = 220;

struct Run {
    shards: Shards,
    project: ProjectId,
    limit: u64,
    directories: Vec<InodeId>,
    /// The names of files in the project.
    files: Vec<(InodeId, FileName)>,
    used: u64,
    /// The shards of each unfinished round, with the answers so far.
    rounds: BTreeMap<Round, Vec<Option<i64>>>,
    /// Commands on their way, each with its shard.
    network: Vec<(usize, Command)>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut shards = Shards::new(seed);
        let limit = 5 + shards.random.below(20);
        let (files, rounds, network) = Default::default();
        let mut run =
            Run { shards, project: ProjectId::NONE, limit, directories: Vec::new(), files, used: 1, rounds, network };
        run.shards.lead(0, TIME, Command::OpenSession);
        let top = run.create(InodeId::ROOT, name(0), NewNode::Directory { slot: SlotId(1) }).unwrap();
        (run.project, run.directories) = (ProjectId::of(top), vec![top]);
        let mut table = Projects::default();
        table.edit(run.project, |row| {
            (row.state, row.quota.inodes) = (ProjectState::Ready, Limit { hard: Some(limit), ..Limit::default() });
        });
        for command in [
            Command::SetProjects(Box::new(table)),
            Command::MarkProject { directory: top },
            Command::Retag { directory: top },
        ] {
            assert_eq!(run.shards.lead(0, TIME, command), Reply::Done);
        }
        run
    }

    fn change(&mut self, home: InodeId, command: Command) -> Reply {
        let envelope = Envelope { op: OpId { session: SessionId::LEADER, sequence: 1 }, acked: 0, command };
        self.shards.change(self.shards.owner(home.slot()), TIME, &envelope)
    }

    fn create(&mut self, parent: InodeId, name: FileName, node: NewNode) -> Option<InodeId> {
        match self.change(parent, Command::Create(Create { parent, name, node, mode: 0, umask: 0, uid: 0, gid: 0 })) {
            Reply::Inode(attr) => Some(attr.inode),
            Reply::Short(_) => None,
            other => panic!("{other:?}"),
        }
    }

    fn grow(&mut self, name: FileName) {
        let parent = *self.shards.random.pick(&self.directories);
        let slot = SlotId(self.shards.random.below(SLOTS.into()) as u32);
        let before = self.directories.len() + self.files.len();
        match self.shards.random.below(3) {
            0 => {
                let made = self.create(parent, name, NewNode::Directory { slot });
                self.directories.extend(made);
            }
            1 => {
                let made = self.create(parent, name.clone(), NewNode::File);
                self.files.extend(made.map(|_| (parent, name)));
            }
            _ => {
                self.create(InodeId::ROOT, name.clone(), NewNode::File).unwrap();
                let (new_name, mode) = (name.clone(), RenameMode::NoReplace);
                let rename = Rename {
                    parent: InodeId::ROOT,
                    name: name.clone(),
                    new_parent: parent,
                    new_name,
                    mode,
                    unheld: None,
                };
                let is_renamed = matches!(self.change(InodeId::ROOT, Command::Rename(rename)), Reply::Renamed { .. });
                self.files.extend(is_renamed.then_some((parent, name)));
            }
        }
        self.used += (self.directories.len() + self.files.len() - before) as u64;
    }

    fn begin_round(&mut self, number: u64) {
        // A former leader, with a lower term, may still run rounds.
        let round = Round { epoch: 1, term: number / 30 + self.shards.random.below(2), number, ..Round::default() };
        let count = self.shards.engines.len();
        self.rounds.insert(round, vec![None; count]);
        self.network.extend((0..count).map(|at| (at, Command::RecallAllowance { project: self.project, round })));
    }

    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let random = &mut self.shards.random;
        let index =
            if random.one_in(4) { random.below(self.network.len() as u64) as usize } else { self.network.len() - 1 };
        let (at, command) = self.network.remove(index);
        if random.one_in(4) {
            self.network.insert(0, (at, command.clone()));
        }
        if random.one_in(15) {
            return;
        }
        let (Reply::Tally(tally), Command::RecallAllowance { project, round }) =
            (self.shards.lead(at, TIME, command.clone()), command)
        else {
            return;
        };
        let Some(answers) = self.rounds.get_mut(&round) else { return };
        // As in `ChangeAllowance`: a shard that has split since may have given its account away.
        if at == 0 && answers.len() != self.shards.engines.len() {
            return;
        }
        answers[at] = Some(tally.used.inodes);
        let Some(used) = answers.iter().copied().sum::<Option<i64>>() else { return };
        let mut free = self.limit.saturating_sub(used as u64);
        for at in 0..self.rounds.remove(&round).unwrap().len() {
            let part = free - self.shards.random.below(free / 2 + 1);
            free -= part;
            self.network.push((at, Command::GrantAllowance { project, round, allowance: Amount::inodes(part) }));
        }
    }

    fn check(&self, seed: u64) {
        let (view, mut recorded, mut counted) = (self.shards.kv.view(), Balance::default(), Amount::ZERO);
        for engine in &self.shards.engines {
            let found = read::recount(&view, engine.shard()).unwrap()[&self.project];
            recorded += found.recorded;
            counted += found.counted;
        }
        assert_eq!((recorded.amount(), counted), (Amount::inodes(self.used), Amount::inodes(self.used)), "seed {seed}");
    }
}

fn name(number: u64) -> FileName {
    FileName::new(number.to_string().as_bytes()).unwrap()
}

#[test]
fn lost_late_and_repeated_grants_never_take_a_project_above_its_limit() {
    let mut filled = 0;
    for seed in seeds(1000) {
        let (mut run, mut most) = (Run::new(seed), 0);
        for step in 1..=STEPS {
            let count = run.shards.engines.len() as u32;
            match run.shards.random.below(30) {
                0..=2 => run.begin_round(step),
                3 if count < SLOTS => run.shards.split(TIME, 0, (count, count)),
                4 if !run.files.is_empty() => {
                    let (parent, name) = run.files.swap_remove(0);
                    run.change(parent, Command::Unlink { parent, name, unheld: None });
                    run.used -= 1;
                }
                5..=14 => run.grow(name(step)),
                _ => run.deliver(),
            }
            assert!(run.used <= run.limit, "seed {seed}: {} inodes in a quota of {}", run.used, run.limit);
            most = most.max(run.used);
        }
        run.check(seed);
        filled += u64::from(most == run.limit);
    }
    assert!(filled > 300 || std::env::var("PANDO_SEED").is_ok(), "only {filled} runs reached their limit");
}

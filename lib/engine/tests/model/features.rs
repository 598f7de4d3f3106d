//! Mixes all features in one run: quotas that are nearly full, tenants, hard links, snapshots,
//! clones, removed trees, moves between projects, repacking and delegations. The shards split,
//! abort attempts and reopen their engines meanwhile. The test plays the clients and the leaders.
//!
//! An acknowledged change is there, a refused one has left no trace, usage equals a recount, and
//! nothing is left after everything is deleted. `PANDO_SEEDS=n` sets the number of seeds.
//! Not here: attributes, inline data and fragments (`shards.rs`), and lost grants (`escrow.rs`).

#[path = "features/background.rs"]
mod background;
#[path = "features/checks.rs"]
mod checks;
#[path = "features/clients.rs"]
mod clients;
#[path = "features/delegations.rs"]
mod delegations;
#[path = "features/projects.rs"]
mod projects;
#[path = "features/rules.rs"]
mod rules;
#[path = "features/sending.rs"]
mod sending;
#[path = "features/tree.rs"]
mod tree;

use std::collections::{BTreeMap, BTreeSet};

use pando_engine::Kv;
use pando_engine::kv::mem::MemView;
use pando_types::project::Amount;
use pando_types::{Command, FeatureLevel, FileName, InodeId, Reply, SegmentId, SessionId, ShardId, Timestamp};

use self::delegations::Delegation;
use self::tree::{Bytes, TakenSnapshot, Tree};
use crate::seeds;
use crate::shards::Shards;

const SEEDS: u64 = 24;
const STEPS: u64 = 600;
const STEPS_PER_CHECK: u64 = 25;
/// The slots that have directories. Each can get a shard of its own.
const SLOTS: u32 = 4;
/// Few names, so that they often collide.
const NAMES: u64 = 8;
/// The level with the rules of release 0.2.0.
const LEVEL_OF_0_2_0: FeatureLevel = FeatureLevel(2);

type Step = fn(&mut Run);

/// Each kind of step with its weight.
const STEP_WEIGHTS: &[(u64, Step)] = &[
    (28, Run::make_directory),
    (22, Run::make_file),
    (26, Run::write),
    (14, Run::link),
    (24, Run::rename),
    (8, Run::unlink),
    (3, Run::rmdir),
    (2, Run::close_orphan),
    (7, Run::clone_range),
    (6, Run::clone_files),
    (6, Run::take_snapshot),
    (3, Run::delete_snapshot),
    (7, Run::detach),
    (6, Run::purge),
    (5, Run::set_quota),
    (3, Run::make_tenant),
    (1, Run::clear_settings),
    (5, Run::adopt),
    (7, Run::deliver),
    (4, Run::repack),
    (2, Run::unlog),
    (3, Run::collect),
    (1, Run::split),
];

/// The outcomes that must occur at least once for two runs.
#[rustfmt::skip]
const FREQUENT_OUTCOMES: &[&str] = &[
    "Create done", "Create EEXIST", "Create EDQUOT", "Create ENOENT",
    "Commit done", "Commit EDQUOT", "CommitLogged done", "CommitLogged EDQUOT", "unlogged", "logged segment dropped",
    "Link done", "Link EXDEV", "Link ENOENT",
    "Rename done", "Rename EDQUOT", "Rename ENOENT",
    "Unlink done", "Rmdir done", "Rmdir ENOTEMPTY", "ReleaseOrphans done",
    "CloneRange done", "ClonePast done", "CloneFiles done", "CloneFiles EEXIST",
    "CreateSnapshot done", "CreateSnapshot ENOENT", "DeleteSnapshot done",
    "Detach done", "Detach ENOTEMPTY", "Detach EBUSY", "Purge done",
    "Adopt done", "Adopt ENOENT", "ReserveInodes done",
    "delivered Create done", "delivered Commit done", "delivered Unlink done", "delivered Rename done",
    "Repack done", "Repack ESTALE",
    "quota", "tenant", "round", "recall", "move allowed", "split", "history dropped", "segment deleted",
];

/// The outcomes that need several features to meet: at least once for ten runs.
#[rustfmt::skip]
const RARE_OUTCOMES: &[&str] = &[
    "Rename EXDEV", "CloneRange EDQUOT", "CloneFiles EDQUOT", "CloneFiles ENOENT", "ReserveInodes EDQUOT",
    "delivered Create ENOENT", "delivered Commit EDQUOT", "delivered into a removed tree",
    "Detach refused for another shard", "nested quota", "link across a tenant's boundary",
    "last link changes the tenant", "move EDQUOT", "move EXDEV", "segment user in history",
];

/// A rule that release 0.2.0 does not have. The run panics at a breach of any other rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Breach {
    SnapshotDetached,
    TenantDetached,
    /// A command of this kind has succeeded in a removed tree.
    AcceptedInRemovedTree(String),
    /// A file belongs to another project than its only name.
    LastLinkInOtherProject,
}

/// How often each outcome has occurred.
type Coverage = BTreeMap<String, u64>;

struct Run {
    seed: u64,
    step: u64,
    shards: Shards,
    /// The session of all changes except the delegated ones.
    client: SessionId,
    /// The session that adopts directories.
    holder: SessionId,
    /// The last number that was given to an operation, a round, a segment or a byte.
    counter: u64,
    tree: Tree,
    snapshots: Vec<TakenSnapshot>,
    /// The object store, and the objects in the shards' states.
    store: BTreeMap<SegmentId, Bytes>,
    /// The segments whose objects are only in a shard's state.
    logged: BTreeSet<SegmentId>,
    /// The files without a name that the client has open.
    open: BTreeSet<InodeId>,
    /// The files that have ever had two names. They need not have their directory's project.
    once_linked: BTreeSet<InodeId>,
    /// The charges that have followed a last link to another project, which no quota can refuse.
    unchecked: Amount,
    delegations: BTreeMap<InodeId, Delegation>,
    coverage: Coverage,
    breaches: Vec<Breach>,
}

impl Run {
    fn new(seed: u64, level: FeatureLevel) -> Run {
        let mut shards = Shards::new(seed);
        shards.level = level;
        let client = open_session(&mut shards);
        let holder = open_session(&mut shards);
        Run {
            seed,
            step: 0,
            shards,
            client,
            holder,
            counter: 0,
            tree: Tree::new(),
            snapshots: Vec::new(),
            store: BTreeMap::new(),
            logged: BTreeSet::new(),
            open: BTreeSet::new(),
            once_linked: BTreeSet::new(),
            unchecked: Amount::ZERO,
            delegations: BTreeMap::new(),
            coverage: Coverage::new(),
            breaches: Vec::new(),
        }
    }

    /// Takes all steps and deletes everything. Stops after the first step with a breach.
    fn play(&mut self) {
        while self.step < STEPS {
            self.step += 1;
            self.random_step()(self);
            self.forget_dropped_objects();
            if !self.breaches.is_empty() {
                return;
            }
            if self.step.is_multiple_of(STEPS_PER_CHECK) {
                self.check();
            }
        }
        self.step += 1;
        self.delete_everything();
        self.check();
        self.check_empty();
    }

    fn random_step(&mut self) -> Step {
        let mut rest = self.below(STEP_WEIGHTS.iter().map(|(weight, _)| weight).sum());
        for (weight, step) in STEP_WEIGHTS {
            if rest < *weight {
                return *step;
            }
            rest -= weight;
        }
        unreachable!("the number is below the sum of the weights")
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.step as i64)
    }

    fn view(&self) -> MemView {
        self.shards.kv.view()
    }

    fn shard_ids(&self) -> Vec<ShardId> {
        self.shards.shards()
    }

    fn owner(&self, inode: InodeId) -> usize {
        self.shards.owner(inode.slot())
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn below(&mut self, end: u64) -> u64 {
        self.shards.random.below(end)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.shards.random.one_in(count)
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() { None } else { Some(self.shards.random.pick(from).clone()) }
    }

    fn random_name(&mut self) -> FileName {
        FileName::new(self.below(NAMES).to_string().as_bytes()).unwrap()
    }

    fn count(&mut self, outcome: &str) {
        *self.coverage.entry(outcome.to_owned()).or_default() += 1;
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("PANDO_SEED={} fails in step {}", self.seed, self.step);
        }
    }
}

fn open_session(shards: &mut Shards) -> SessionId {
    match shards.lead(0, Timestamp(0), Command::OpenSession) {
        Reply::Session(session) => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_features_at_once_match_the_model_and_leave_nothing_after_deletion() {
    let count = std::env::var("PANDO_SEEDS").map_or(SEEDS, |count| count.parse().unwrap());
    let seeds = seeds(count);
    let mut coverage = Coverage::new();
    for seed in &seeds {
        let mut run = Run::new(*seed, FeatureLevel::NEWEST);
        run.play();
        assert_eq!(run.breaches, []);
        for (outcome, count) in &run.coverage {
            *coverage.entry(outcome.clone()).or_default() += count;
        }
    }
    println!("outcomes of {} seeds: {coverage:#?}", seeds.len());
    let runs = seeds.len() as u64;
    if runs < SEEDS {
        return;
    }
    for (outcomes, count_min) in [(FREQUENT_OUTCOMES, runs / 2), (RARE_OUTCOMES, runs / 10)] {
        for outcome in outcomes {
            let count = coverage.get(*outcome).copied().unwrap_or(0);
            assert!(count >= count_min, "only {count} times in {runs} runs: {outcome}");
        }
    }
}

#[test]
fn rules_of_0_2_0_cut_off_snapshots_and_accept_changes_in_removed_trees() {
    let mut missing = BTreeSet::from([
        Breach::SnapshotDetached,
        Breach::AcceptedInRemovedTree("Rename".to_owned()),
        Breach::AcceptedInRemovedTree("CreateSnapshot".to_owned()),
    ]);
    for seed in 1..=200 {
        let mut run = Run::new(seed, LEVEL_OF_0_2_0);
        run.play();
        for breach in &run.breaches {
            if missing.remove(breach) {
                println!("seed {seed}, step {}: {breach:?}", run.step);
            }
        }
        if missing.is_empty() {
            break;
        }
    }
    assert_eq!(missing, BTreeSet::new(), "the oracle does not find these");
}

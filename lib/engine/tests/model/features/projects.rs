//! Plays the leader of shard 0 for projects: quotas, tenants, rounds and moves.
//!
//! Invariant: a count ends within its step, so between steps every project is ready or retired.

use std::collections::BTreeMap;
use std::sync::Arc;

use pando_engine::{View, read};
use pando_types::project::{
    Amount, Limit, Project, ProjectMove, ProjectState, Quota, QuotaLeft, Round, Shortage, Tally,
};
use pando_types::{Command, Errno, InodeId, ProjectId, Projects, Reply, SessionId};

use super::Run;

/// Keeps the nesting of projects far below its limit.
const PROJECTS_MAX: usize = 5;
const TENANTS: [&str; 2] = ["red", "blue"];

/// The usage of each project, with the projects that it pays for.
pub type Usage = BTreeMap<ProjectId, Amount>;

pub fn project_of(view: &impl View, inode: InodeId) -> ProjectId {
    read::project(view, inode).unwrap_or_else(|error| panic!("inode {inode}: {error}"))
}

impl Run {
    pub(super) fn table(&self) -> Arc<Projects> {
        self.shards.engines[0].projects().clone()
    }

    /// The roots of the projects that are not ending. Some may be removed.
    fn project_roots(&self) -> Vec<InodeId> {
        self.table().rows.iter().filter(|(_, row)| !row.state.is_ending()).map(|(id, _)| id.directory()).collect()
    }

    pub(super) fn tenant_roots(&self) -> Vec<InodeId> {
        self.table().rows.iter().filter(|(_, row)| row.tenant.is_some()).map(|(id, _)| id.directory()).collect()
    }

    fn is_attached(&self, directory: InodeId) -> bool {
        self.tree.is_directory(directory) && !self.tree.is_removed(directory)
    }

    /// The project that a directory outside of removed trees must have.
    pub(super) fn innermost_project(&self, directory: InodeId) -> ProjectId {
        let roots = self.project_roots();
        self.tree.way_up(directory).find(|at| roots.contains(at)).map_or(ProjectId::NONE, ProjectId::of)
    }

    fn project_above(&self, directory: InodeId) -> ProjectId {
        self.innermost_project(self.tree.directories[&directory].parent.unwrap())
    }

    pub(super) fn are_apart(&self, view: &impl View, one: InodeId, other: InodeId) -> bool {
        self.table().are_apart(project_of(view, one), project_of(view, other))
    }

    /// Counts the model's inodes and bytes. Only the project of each inode comes from the state.
    pub(super) fn usage(&self, view: &impl View) -> Usage {
        let table = self.table();
        let mut own = Usage::new();
        for inode in self.tree.inodes() {
            *own.entry(project_of(view, inode)).or_default() += self.tree.charge(inode);
        }
        let mut usage: Usage = table.rows.keys().map(|id| (*id, Amount::ZERO)).collect();
        for (project, amount) in own {
            for payer in table.payers(project) {
                *usage.entry(payer).or_default() += amount;
            }
        }
        usage
    }

    /// The usage with the reserved inode ids, which a lowered limit does not take back.
    pub(super) fn charges(&self, view: &impl View) -> Usage {
        let mut charges = self.usage(view);
        if !self.delegations.is_empty() {
            for (project, charged) in &mut charges {
                charged.inodes += self.tally(view, *project).reserved as u64;
            }
        }
        charges
    }

    /// The sum of a project's accounts.
    pub(super) fn tally(&self, view: &impl View, project: ProjectId) -> Tally {
        let mut sum = Tally::default();
        for shard in self.shard_ids() {
            sum.add_shard(&read::tallies(view, shard, &self.table()).unwrap().remove(&project).unwrap_or_default());
        }
        sum
    }

    /// The quotas that pay for an inode of `to` and not for one of `from`, with their limits.
    pub(super) fn gaining_quotas(&self, from: ProjectId, to: ProjectId) -> Vec<(ProjectId, Amount)> {
        let table = self.table();
        let paying = table.payers(from);
        let gaining = table.payers(to).into_iter().filter(|payer| !paying.contains(payer));
        gaining.filter_map(|payer| Some((payer, table.rows[&payer].quota.in_force()?))).collect()
    }

    fn fits(&self, view: &impl View, from: ProjectId, to: ProjectId, amount: Amount) -> bool {
        let charges = self.charges(view);
        self.gaining_quotas(from, to).into_iter().all(|(payer, limit)| amount.fits_in(limit - charges[&payer]))
    }

    /// Whether EDQUOT is a correct reply to a command.
    pub(super) fn exceeds_quota(&self, view: &impl View, command: &Command) -> bool {
        if let Command::ReserveInodes { directory, .. } = command {
            // A reservation is refused long before the quota is full, and asks for no round.
            return !self.gaining_quotas(ProjectId::NONE, project_of(view, *directory)).is_empty();
        }
        self.growth(view, command).is_some_and(|growth| !self.fits(view, growth.from, growth.to, growth.amount))
    }

    /// Shares out what is free of a quota. Returns that amount if it is too small for the command.
    pub(super) fn run_round(&mut self, asking: usize, shortage: Shortage) -> Option<QuotaLeft> {
        self.count("round");
        let project = shortage.project;
        let row = self.table().rows[&project].clone();
        let round = Round { epoch: row.epoch, number: self.next_number(), ..Round::default() };
        let mut sum = Tally::default();
        for shard in 0..self.shards.engines.len() {
            match self.lead(shard, Command::RecallAllowance { project, round }) {
                Reply::Tally(tally) => sum.add_shard(&tally),
                other => panic!("{other:?}"),
            }
        }
        let free = row.quota.in_force().unwrap() - sum.charged();
        let needed = shortage.most.zip(free, u64::min);
        let shard_count = self.shards.engines.len();
        let share = (free - needed).zip(Amount::ZERO, |rest, _| rest / shard_count as u64);
        for shard in 0..shard_count {
            let allowance = if shard == asking { needed + share } else { share };
            assert_eq!(self.lead(shard, Command::GrantAllowance { project, round, allowance }), Reply::Done);
        }
        if shortage.most.fits_in(free) { None } else { Some(QuotaLeft { project, free }) }
    }

    fn spread_table(&mut self, table: &Projects) {
        for shard in 0..self.shards.engines.len() {
            assert_eq!(self.lead(shard, Command::SetProjects(Box::new(table.clone()))), Reply::Done);
        }
    }

    fn edit_project(&mut self, root: InodeId, change: impl FnOnce(&mut Project)) {
        let mut table = (*self.table()).clone();
        table.edit(ProjectId::of(root), change);
        self.spread_table(&table);
    }

    /// Makes the inodes below a directory, and the parents of projects, agree with the table.
    fn retag(&mut self, root: InodeId) {
        assert_eq!(self.send(SessionId::LEADER, &Command::MarkProject { directory: root }).reply, Reply::Done);
        loop {
            let view = self.view();
            let left: Vec<InodeId> =
                self.shard_ids().into_iter().flat_map(|shard| read::retags(&view, shard, 8).unwrap()).collect();
            let Some(directory) = self.pick(&left) else { break };
            assert_eq!(self.send(SessionId::LEADER, &Command::Retag { directory }).reply, Reply::Done);
        }
        let tally = self.tally(&self.view(), ProjectId::of(root));
        assert_eq!(tally.steps_begun, tally.steps_ended, "the count of {root} would never end");
        for inner in self.project_roots() {
            if self.is_attached(inner) {
                let parent = self.project_above(inner);
                if self.table().rows[&ProjectId::of(inner)].parent != parent {
                    self.edit_project(inner, |row| row.parent = parent);
                }
            }
        }
    }

    /// Makes a directory the root of a counted project, unless it is one.
    fn begin_project(&mut self, root: InodeId) {
        if self.project_roots().contains(&root) {
            return;
        }
        let parent = self.project_above(root);
        self.edit_project(root, |row| *row = Project { parent, ..Project::default() });
        self.retag(root);
        self.edit_project(root, |row| row.state = ProjectState::Ready);
    }

    fn dissolve(&mut self, root: InodeId) {
        let state = ProjectState::Dissolving;
        self.edit_project(root, |row| *row = Project { parent: row.parent, state, ..Project::default() });
        if self.tree.is_directory(root) {
            self.retag(root);
        }
        let generation = self.shards.engines[0].generation();
        self.edit_project(root, |row| row.state = ProjectState::Retired(generation));
    }

    /// Retires the projects whose root is gone, and removes the retired ones that nothing names.
    pub(super) fn collect_projects(&mut self) {
        for root in self.project_roots() {
            if !self.tree.is_directory(root) {
                self.dissolve(root);
            }
        }
        let mut table = (*self.table()).clone();
        let view = self.view();
        let unused: Vec<ProjectId> =
            table.rows.keys().copied().filter(|id| self.tally(&view, *id).charged() == Amount::ZERO).collect();
        if !unused.is_empty() {
            table.rows.retain(|id, _| !unused.contains(id));
            table.version += 1;
            self.spread_table(&table);
        }
    }

    /// A directory that may get a setting. Large trees come more often.
    fn random_project_root(&mut self) -> Option<InodeId> {
        let directory = self.random_directory();
        let mut candidates: Vec<InodeId> = self.tree.way_up(directory).collect();
        if self.project_roots().len() >= PROJECTS_MAX {
            candidates = self.project_roots();
        }
        candidates.retain(|root| *root != InodeId::ROOT && self.is_attached(*root));
        self.pick(&candidates)
    }

    /// Sets a quota that is nearly full, or just exceeded.
    pub(super) fn set_quota(&mut self) {
        let Some(root) = self.random_project_root() else { return };
        self.begin_project(root);
        let used = self.usage(&self.view())[&ProjectId::of(root)];
        let inodes = self.random_limit(used.inodes, 12);
        let bytes = self.random_limit(used.bytes, 30);
        self.edit_project(root, |row| row.quota = Quota { inodes, bytes, grace_seconds: 0 });
        self.count("quota");
        if self.gaining_quotas(ProjectId::NONE, ProjectId::of(root)).len() > 1 {
            self.count("nested quota");
        }
    }

    fn random_limit(&mut self, used: u64, free_max: u64) -> Limit {
        if self.one_in(4) {
            return Limit::default();
        }
        let hard = (used + self.below(free_max)).saturating_sub(1).max(1);
        Limit { hard: Some(hard), ..Limit::default() }
    }

    /// Makes an existing tree a tenant, whatever links it has.
    pub(super) fn make_tenant(&mut self) {
        let table = self.table();
        let mut names = TENANTS.iter().map(|name| name.parse().unwrap());
        let Some(name) = names.find(|name| table.find_tenant(name).is_none()) else { return };
        let candidates: Vec<InodeId> = (0..4).filter_map(|_| self.random_project_root()).collect();
        let tree = &self.tree;
        let Some(root) = candidates.into_iter().max_by_key(|root| tree.has_crossing_link(*root)) else { return };
        if self.tenant_roots().iter().any(|other| tree.is_within(root, *other) || tree.is_within(*other, root)) {
            return;
        }
        self.begin_project(root);
        self.edit_project(root, |row| row.tenant = Some(name));
        self.count("tenant");
        if self.tree.has_crossing_link(root) {
            self.count("link across a tenant's boundary");
        }
    }

    pub(super) fn clear_settings(&mut self) {
        let mut roots = self.project_roots();
        roots.retain(|root| self.is_attached(*root));
        if let Some(root) = self.pick(&roots) {
            self.dissolve(root);
        }
    }

    pub(super) fn delete_tenants(&mut self) {
        for root in self.tenant_roots() {
            self.edit_project(root, |row| row.tenant = None);
        }
    }

    /// Counts a tree, and allows its rename into the project `to` or refuses it.
    pub(super) fn prepare_move(&mut self, directory: InodeId, to: ProjectId) -> Result<(), Errno> {
        self.begin_project(directory);
        let result = self.check_move(directory, to);
        match result {
            Ok(()) => {
                self.count("move allowed");
                self.edit_project(directory, |row| row.moving = Some(ProjectMove { to, is_allowed: true }));
            }
            Err(errno) => self.count(&format!("move {errno:?}")),
        }
        result
    }

    fn check_move(&self, directory: InodeId, to: ProjectId) -> Result<(), Errno> {
        let table = self.table();
        let view = self.view();
        let from = self.project_above(directory);
        let has_tenant = self.tenant_roots().iter().any(|root| self.tree.is_within(*root, directory));
        if has_tenant && table.tenant_of(to).is_some() {
            return Err(Errno::EPERM);
        }
        if table.tenant_id_of(from) != table.tenant_id_of(to) && self.tree.has_crossing_link(directory) {
            return Err(Errno::EXDEV);
        }
        let amount = self.usage(&view)[&ProjectId::of(directory)];
        if self.fits(&view, from, to, amount) { Ok(()) } else { Err(Errno::EDQUOT) }
    }

    /// Leaves a tree with the parent that it really has.
    pub(super) fn finish_move(&mut self, directory: InodeId) {
        let parent = self.project_above(directory);
        self.edit_project(directory, |row| {
            row.parent = parent;
            row.moving = None;
        });
        if !self.table().rows[&ProjectId::of(directory)].has_settings() {
            self.dissolve(directory);
        }
    }
}

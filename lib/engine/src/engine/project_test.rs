//! The charging rules of quotas, and counting trees, in one shard. The test plays its leader.

use pando_types::command::{
    CloneFiles, CloneRange, Commit, CommitContent, Create, FileCommit, NearQuota, NewNode, Rename, RenameMode,
};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::project::{Amount, Limit, Project, ProjectState, Quota, QuotaLeft, Round};
use pando_types::{Command, Errno, Generation, InodeId, ProjectId, Reply, Timestamp};

use super::harness_test::{ROOT, SHARD, World, expect_inode, extent, name, no_change};
use crate::read;

const EDQUOT: Reply = Reply::Refused(Errno::EDQUOT);

impl World {
    pub(super) fn edit_project(&mut self, directory: InodeId, change: impl FnOnce(&mut Project)) {
        let mut table = (**self.engine.projects()).clone();
        table.edit(ProjectId::of(directory), change);
        assert_eq!(self.lead(Command::SetProjects(Box::new(table))), Reply::Done);
        assert_eq!(self.lead(Command::MarkProject { directory }), Reply::Done);
    }

    pub(super) fn retag_all(&mut self) {
        while let Some(&directory) = read::retags(&self.view(), SHARD, 1).unwrap().first() {
            assert_eq!(self.lead(Command::Retag { directory }), Reply::Done);
        }
    }

    /// Makes a counted project in `parent`.
    fn quota(&mut self, parent: InodeId, text: &str, inodes: u64, bytes: u64) -> InodeId {
        let (directory, parent) = (self.dir(parent, text), read::project(&self.view(), parent).unwrap());
        let hard = |hard| Limit { hard: Some(hard), ..Limit::default() };
        let quota = Quota { inodes: hard(inodes), bytes: hard(bytes), grace_seconds: 0 };
        self.edit_project(directory, |row| {
            *row = Project { parent, quota, state: ProjectState::Ready, ..Project::default() }
        });
        self.retag_all();
        directory
    }

    /// Runs a command, with a round of the quota after each `Short`.
    fn charged(&mut self, command: Command) -> Reply {
        let mut left = Vec::new();
        for _ in 0..5 {
            let near = NearQuota { left: left.clone(), move_refusal: None, command: command.clone() };
            let project = match self.run(Command::NearQuota(Box::new(near))) {
                Reply::Short(shortage) => shortage.project,
                reply => return reply,
            };
            let row = self.engine.projects().get(project).unwrap().clone();
            let round = Round { epoch: row.epoch, number: self.time as u64, ..Round::default() };
            let Reply::Tally(tally) = self.lead(Command::RecallAllowance { project, round }) else {
                panic!("no tally")
            };
            let free = row.quota.in_force().unwrap() - tally.charged();
            self.lead(Command::GrantAllowance { project, round, allowance: free });
            left.push(QuotaLeft { project, free });
        }
        panic!("{command:?} stays short")
    }

    fn charged_file(&mut self, parent: InodeId, text: &str) -> Result<InodeId, Errno> {
        expect_inode(self.charged(Command::Create(new(parent, text, NewNode::File)))).map(|attr| attr.inode)
    }

    /// Writes ranges of files, given as offset and length, in one commit.
    fn charged_write(&mut self, ranges: &[(InodeId, u64, u64)]) -> Vec<Result<u64, Errno>> {
        let segments: Vec<_> = ranges.iter().map(|(_, _, length)| self.segment(*length)).collect();
        let file = |((inode, offset, length), segment): (&(InodeId, u64, u64), &pando_types::command::NewSegment)| {
            FileCommit {
                content: CommitContent::Extents(vec![extent(*offset, *length, segment.id, 0)]),
                ..no_change(*inode)
            }
        };
        let files = ranges.iter().zip(&segments).map(file).collect();
        let Reply::Committed(results) = self.charged(Command::Commit(Commit { files, segments })) else {
            panic!("no commit")
        };
        results.into_iter().map(|result| result.map(|attr| attr.allocated)).collect()
    }

    fn charged_rename(&mut self, from: (InodeId, &str), to: (InodeId, &str)) -> Reply {
        let (name, new_name, mode) = (name(from.1), name(to.1), RenameMode::Replace);
        self.charged(Command::Rename(Rename { parent: from.0, name, new_parent: to.0, new_name, mode, unheld: None }))
    }

    /// The recorded usage as inodes and bytes, which must equal a recount.
    fn used(&self, directory: InodeId) -> (u64, u64) {
        let found = read::recount(&self.view(), SHARD).unwrap()[&ProjectId::of(directory)];
        assert_eq!(found.recorded.amount(), found.counted);
        self.fsck();
        (found.counted.inodes, found.counted.bytes)
    }
}

fn new(parent: InodeId, text: &str, node: NewNode) -> Create {
    Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 0, gid: 0 }
}

#[test]
fn inner_and_outer_quotas_both_limit_inodes() {
    let mut world = World::new();
    let outer = world.quota(ROOT, "outer", 5, 100);
    world.charged_file(outer, "first").unwrap();
    let inner = world.quota(outer, "inner", 2, 100);
    world.charged_file(inner, "a").unwrap();
    assert_eq!(world.charged_file(inner, "b"), Err(Errno::EDQUOT));
    assert_eq!(world.charged_file(inner, "a"), Err(Errno::EEXIST));
    world.charged_file(outer, "second").unwrap();
    world.edit_project(inner, |row| row.quota.inodes.hard = Some(9));
    assert_eq!(world.charged_file(inner, "b"), Err(Errno::EDQUOT));
    assert_eq!((world.used(outer), world.used(inner)), ((5, 0), (2, 0)));
}

#[test]
fn full_quota_allows_overwriting_holes_and_truncation_but_no_growth() {
    let mut world = World::new();
    let top = world.quota(ROOT, "top", 9, 100);
    let file = world.charged_file(top, "f").unwrap();
    assert_eq!(world.charged_write(&[(file, 1 << 40, 100)]), [Ok(100)]);
    assert_eq!(world.charged_write(&[(file, 1 << 40, 100)]), [Ok(100)]);
    let before = (world.attr(file), world.extents(file));
    assert_eq!(world.charged_write(&[(file, (1 << 40) + 1, 100)]), [Err(Errno::EDQUOT)]);
    assert_eq!((world.attr(file), world.extents(file)), before);
    world.setattr(file, Default::default(), Some((1 << 40) + 40)).unwrap();
    assert_eq!(world.charged_write(&[(file, 0, 60)]), [Ok(100)]);
    // A limit below the usage refuses growth, also after a deletion, but not the deletion.
    world.edit_project(top, |row| row.quota.bytes.hard = Some(10));
    world.setattr(file, Default::default(), Some(50)).unwrap();
    assert_eq!(world.charged_write(&[(file, 50, 1)]), [Err(Errno::EDQUOT)]);
    assert_eq!(world.used(top), (2, 50));
}

#[test]
fn commit_of_several_files_refuses_only_those_that_do_not_fit() {
    let mut world = World::new();
    let top = world.quota(ROOT, "top", 9, 100);
    let [a, b, c] = ["a", "b", "c"].map(|text| world.charged_file(top, text).unwrap());
    let free = world.file(ROOT, "free");
    let results = world.charged_write(&[(a, 0, 60), (b, 0, 60), (free, 0, 500), (c, 0, 40)]);
    assert_eq!(results, [Ok(60), Err(Errno::EDQUOT), Ok(500), Ok(40)]);
    assert_eq!(world.used(top), (4, 100));
}

#[test]
fn unlinked_open_file_is_charged_until_it_is_reclaimed_and_snapshots_are_not() {
    let mut world = World::new();
    let top = world.quota(ROOT, "top", 9, 100);
    let file = world.charged_file(top, "f").unwrap();
    world.charged_write(&[(file, 0, 70)]);
    world.run(Command::CreateSnapshot { directory: top, name: name("s") });
    world.unlink(top, "f", None);
    assert_eq!(world.used(top), (2, 70));
    world.run(Command::ReleaseOrphans { inodes: vec![file] });
    world.lead(Command::Reclaim { inodes: vec![file] });
    assert_eq!(world.used(top), (1, 0));
    let kept = read::recount(&world.view(), SHARD).unwrap()[&ProjectId::of(top)].snapshots_only;
    assert_eq!(kept, Amount { inodes: 1, bytes: 70 });
}

#[test]
fn clones_are_charged_in_full() {
    let mut world = World::new();
    let top = world.quota(ROOT, "top", 9, 100);
    let [from, to] = ["from", "to"].map(|text| world.charged_file(top, text).unwrap());
    world.charged_write(&[(from, 0, 40)]);
    let range = |to_offset| Command::CloneRange(CloneRange { from, from_offset: 0, to, to_offset, length: 40 });
    assert!(matches!(world.charged(range(0)), Reply::Inode(_)));
    assert_eq!(world.charged(range(21)), EDQUOT);
    assert!(matches!(world.charged(range(20)), Reply::Inode(_)));
    world.run(Command::CreateSnapshot { directory: top, name: name("s") });
    let copy = Command::CloneFiles(CloneFiles {
        parent: top,
        generation: Generation::FIRST,
        files: vec![(name("copy"), from)],
    });
    assert_eq!(world.charged(copy.clone()), EDQUOT);
    world.setattr(to, Default::default(), Some(0)).unwrap();
    assert!(matches!(world.charged(copy), Reply::Cloned(_)));
    assert_eq!(world.used(top), (4, 80));
}

#[test]
fn rename_between_projects_moves_the_charge_and_link_is_refused() {
    let mut world = World::new();
    let (one, other) = (world.quota(ROOT, "one", 9, 100), world.quota(ROOT, "other", 9, 50));
    let [small, large] = ["small", "large"].map(|text| world.charged_file(one, text).unwrap());
    world.charged_write(&[(small, 0, 30), (large, 0, 60)]);
    assert_eq!(world.link(small, other, "link"), Err(Errno::EXDEV));
    assert_eq!(world.charged_rename((one, "large"), (other, "large")), EDQUOT);
    assert!(matches!(world.charged_rename((one, "small"), (other, "small")), Reply::Renamed { .. }));
    world.link(large, one, "link").unwrap();
    assert_eq!(world.charged_rename((one, "link"), (ROOT, "link")), Reply::Refused(Errno::EXDEV));
    let tree = world.dir(ROOT, "tree");
    world.dir(tree, "empty");
    let needs_move = Reply::NeedsMove { directory: tree, to: ProjectId::of(other) };
    assert_eq!(world.charged_rename((ROOT, "tree"), (other, "tree")), needs_move);
    assert!(matches!(world.charged_rename((tree, "empty"), (other, "empty")), Reply::Renamed { .. }));
    assert_eq!((world.used(one), world.used(other)), ((2, 60), (3, 30)));
}

#[test]
fn count_finds_what_is_renamed_behind_it_and_dissolving_gives_all_back() {
    let mut world = World::new();
    let outer = world.quota(ROOT, "outer", 999, 999);
    world.charged_file(outer, "first").unwrap();
    let top = world.dir(outer, "top");
    let files: Vec<InodeId> = (0..140).map(|n| world.file(top, &format!("f{n:03}"))).collect();
    let (late, leaving) = (world.dir(top, "late"), world.dir(top, "a-leaving"));
    [late, leaving].into_iter().for_each(|directory| _ = world.file(directory, "inner"));
    world.link(files[0], late, "link").unwrap();
    world.edit_project(top, |row| row.parent = ProjectId::of(outer));
    world.lead(Command::Retag { directory: top });
    world.lead(Command::Retag { directory: leaving });
    for (from, to) in [("f139", (top, "a")), ("late", (top, "b")), ("a-leaving", (outer, "left"))] {
        assert!(matches!(world.charged_rename((top, from), to), Reply::Renamed { .. }));
    }
    world.retag_all();
    assert_eq!((world.used(top), world.used(outer)), ((143, 0), (147, 0)));

    world.edit_project(top, |row| row.state = ProjectState::Dissolving);
    world.retag_all();
    let tally = read::tallies(&world.view(), SHARD, world.engine.projects()).unwrap()[&ProjectId::of(top)];
    assert_eq!((tally.used.amount(), tally.steps_begun), (Amount::ZERO, tally.steps_ended));
    assert_eq!(world.used(outer), (147, 0));
}

#[test]
fn reserved_ids_are_charged_until_the_delegation_ends() {
    let mut world = World::new();
    let top = world.quota(ROOT, "top", 802, 100);
    let node = NewNode::Directory { slot: top.slot() };
    let Reply::Delegated(attr) = world.charged(Command::CreateDelegated(new(top, "d", node))) else {
        panic!("not delegated")
    };
    let directory = attr.inode;
    let Reply::Reserved { first, count: 100 } = world.run(Command::ReserveInodes { directory, count: 4096 }) else {
        panic!("an eighth of the allowance is not reserved")
    };
    world.edit_project(top, |row| row.quota.inodes.hard = Some(102));
    assert_eq!(world.charged_file(top, "other"), Err(Errno::EDQUOT));
    assert_eq!(world.run(Command::ReserveInodes { directory, count: 4096 }), EDQUOT);
    let change = LocalChange::Create { create: new(directory, "f", NewNode::File), inode: first };
    let delivery = Delivery { directory, changes: vec![Delivered { time: Timestamp(0), change }], last: false };
    assert_eq!(world.run(Command::Deliver(Box::new(delivery))), Reply::Delivered(vec![Reply::Done]));
    assert_eq!(world.charged_file(top, "other"), Err(Errno::EDQUOT));
    world.lead(Command::Revoke { directory, holder: world.session });
    world.charged_file(top, "other").unwrap();
    assert_eq!(world.used(top), (4, 0));
}

#[test]
fn root_of_a_tenant_cannot_be_removed() {
    let mut world = World::new();
    let root = world.quota(ROOT, "root", 9, 9);
    world.edit_project(root, |row| row.tenant = "a".parse().ok());
    assert_eq!(world.rmdir(ROOT, "root"), Reply::Refused(Errno::EBUSY));
    world.edit_project(root, |row| row.tenant = None);
    assert_eq!(world.rmdir(ROOT, "root"), Reply::Done);
}

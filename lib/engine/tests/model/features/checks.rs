//! Compares the state with the model: names, content, usage, searches, and fsck.
//!
//! Not here: the replies to commands (`sending.rs`).

use std::collections::{BTreeMap, BTreeSet};

use pando_engine::keys::{self, KeyKind};
use pando_engine::read::{self, LinkedFile, SnapshotView};
use pando_engine::{View, fsck};
use pando_types::project::{Amount, Balance};
use pando_types::request::{FindSegmentUsers, FoundFile, Links};
use pando_types::{InodeId, ProjectId, SegmentId, ShardId, SlotId};

use super::projects::{Usage, project_of};
use super::sending::FILE_RECORDS;
use super::tree::{HOLE, Tree, overwrite, range, stored_bytes};
use super::{Breach, Run, SLOTS};
use crate::dump;
use crate::fragments::list;

fn uses_any(view: &impl View, file: InodeId, segments: &[SegmentId]) -> bool {
    read::content(view, file, 0).unwrap().extents.iter().any(|extent| segments.contains(&extent.segment))
}

impl Run {
    pub(super) fn check(&mut self) {
        let view = self.view();
        self.check_shards(&view);
        for inode in self.tree.inodes() {
            self.check_inode(&view, &self.tree, inode, "live");
        }
        for taken in &self.snapshots {
            let past = SnapshotView::new(&view, taken.generation);
            let what = format!("snapshot {}", taken.generation.0);
            for inode in taken.tree.below(taken.directory) {
                self.check_inode(&past, &taken.tree, inode, &what);
            }
        }
        self.check_removed_trees(&view);
        self.check_projects(&view);
        self.check_usage(&view);
        self.check_linked_files(&view);
        for slot in (0..SLOTS).map(SlotId) {
            self.check_segment_users(&view, slot);
        }
    }

    fn check_shards(&self, view: &impl View) {
        let mut names = Links::default();
        let mut links = Links::default();
        let mut inodes = 0;
        for shard in self.shard_ids() {
            let report = fsck(view, shard).unwrap();
            assert_eq!(report.problems, Vec::<String>::new(), "shard {shard}");
            names = names.and(report.names_of_others);
            links = links.and(report.links_from_others);
            inodes += read::totals(view, shard).unwrap().inodes;
        }
        assert_eq!(names, links, "names and links of other shards");
        assert_eq!(inodes, self.tree.inodes().count() as u64, "the number of inodes");
        assert!(self.shards.engines.iter().all(|engine| engine.locks().is_empty()), "a lock is left");
    }

    fn check_inode(&self, view: &impl View, tree: &Tree, inode: InodeId, what: &str) {
        if let Some(directory) = tree.directories.get(&inode) {
            let found: BTreeMap<_, _> = list(view, inode).into_iter().map(|entry| (entry.name, entry.inode)).collect();
            assert_eq!(found, directory.entries, "{what}: the entries of {inode}");
            return;
        }
        let content = read::content(view, inode, 0).unwrap_or_else(|error| panic!("{what}: file {inode}: {error}"));
        let mut bytes = vec![HOLE; content.attr.size as usize];
        for extent in &content.extents {
            let object = self.store.get(&extent.segment);
            let object = object.unwrap_or_else(|| panic!("{what}: file {inode} has lost {extent:?}"));
            overwrite(&mut bytes, extent.offset, range(object, extent.segment_offset, extent.length).unwrap());
        }
        assert_eq!(bytes, tree.files[&inode], "{what}: the content of {inode}");
        assert_eq!(content.attr.allocated, stored_bytes(&bytes), "{what}: the stored bytes of {inode}");
        assert_eq!(content.attr.nlink as usize, tree.links(inode).len(), "{what}: the links of {inode}");
    }

    fn check_removed_trees(&self, view: &impl View) {
        let mut detached = Vec::new();
        for shard in self.shard_ids() {
            detached.extend(read::detached(view, shard, usize::MAX).unwrap());
        }
        detached.sort_unstable();
        assert_eq!(detached, self.tree.removed_tops(), "the detached directories");
        let snapshots = read::snapshots(view, ShardId(0)).unwrap().live;
        assert_eq!(snapshots.len(), self.snapshots.len(), "the number of snapshots");
        for kept in self.kept_directories() {
            assert!(!self.tree.is_removed(kept), "directory {kept} must stay, and is in a removed tree");
        }
    }

    /// A removed tree keeps the project that it had, and so may a file that was linked.
    fn check_projects(&self, view: &impl View) {
        for named in self.tree.names() {
            if self.tree.is_removed(named.parent) || self.once_linked.contains(&named.inode) {
                continue;
            }
            let directory = if self.tree.is_directory(named.inode) { named.inode } else { named.parent };
            let expected = self.innermost_project(directory);
            assert_eq!(project_of(view, named.inode), expected, "the project of {}", named.inode);
        }
    }

    fn check_usage(&self, view: &impl View) {
        let table = self.table();
        let recounts: Vec<_> = self.shard_ids().into_iter().map(|shard| read::recount(view, shard).unwrap()).collect();
        let unused_ids: u64 = self.delegations.values().map(|held| held.ids.end - held.ids.start).sum();
        for (project, used) in self.usage(view) {
            let tally = self.tally(view, project);
            assert_eq!(tally.used, Balance::from(used), "the accounts of project {project}");
            assert!((0..=unused_ids as i64).contains(&tally.reserved), "project {project} has {tally:?}");
            if table.rows[&project].state.is_ending() {
                continue;
            }
            let mut recorded = Balance::default();
            let mut counted = Amount::ZERO;
            for recount in &recounts {
                recorded += recount[&project].recorded;
                counted += recount[&project].counted;
            }
            assert_eq!(recorded, Balance::from(used), "the recorded usage of project {project}");
            assert_eq!(counted, used, "the recount of project {project}");
        }
    }

    /// Checks that a command has not grown a project beyond its limit.
    pub(super) fn check_limits(&self, before: &Usage) {
        let table = self.table();
        for (project, used) in self.charges(&self.view()) {
            if let Some(limit) = table.rows[&project].quota.in_force() {
                let allowed = limit.zip(before[&project], u64::max) + self.unchecked;
                assert!(used.fits_in(allowed), "project {project} has grown to {used:?}, beyond {limit:?}");
            }
        }
    }

    /// Checks the project of the files that have just lost a name.
    pub(super) fn check_last_links(&mut self, before: &impl View, unlinked: &[InodeId]) {
        let view = self.view();
        let table = self.table();
        for file in unlinked {
            let tenant = table.tenant_id_of(project_of(&view, *file));
            if project_of(&view, *file) != project_of(before, *file) {
                self.unchecked += self.tree.charge(*file);
            }
            if tenant != table.tenant_id_of(project_of(before, *file)) {
                self.count("last link changes the tenant");
            }
            // The file's shard does not read a directory of another shard.
            if let [parent] = self.tree.links(*file)[..]
                && self.owner(parent) == self.owner(*file)
                && project_of(&view, *file) != project_of(&view, parent)
            {
                self.breaches.push(Breach::LastLinkInOtherProject);
            }
        }
    }

    fn check_linked_files(&self, view: &impl View) {
        let mut expected = Vec::new();
        for inode in self.tree.files.keys().copied().filter(|file| self.tree.links(*file).len() > 1) {
            let project = project_of(view, inode);
            expected.push(LinkedFile { inode, project, directories: self.tree.parents(inode) });
        }
        assert_eq!(read::linked_files(view, InodeId(0), SlotId(SLOTS - 1)).unwrap(), (expected, None));
    }

    /// Searches for the users of a random half of a slot's segments.
    fn check_segment_users(&mut self, view: &impl View, slot: SlotId) {
        let mut segments: Vec<SegmentId> = self.store.keys().copied().filter(|id| id.slot() == slot).collect();
        segments.retain(|_| self.one_in(2));
        let shard = ShardId(self.shards.owner(slot) as u32);
        let mut request = FindSegmentUsers { from: InodeId::new(slot, 0), segments, in_history: false };
        let mut expected = Vec::new();
        for inode in self.tree.files.keys().copied().filter(|file| file.slot() == slot) {
            let directories = self.tree.parents(inode);
            if !directories.is_empty() && uses_any(view, inode, &request.segments) {
                expected.push(FoundFile { inode, directories, snapshot: None });
            }
        }
        let found = read::segment_users(view, shard, &request).unwrap().files;
        let (named, mut old): (Vec<_>, Vec<_>) = found.into_iter().partition(|file| file.snapshot.is_none());
        assert_eq!(named, expected, "the users of {request:?}");

        request.in_history = true;
        old.extend(read::segment_users(view, shard, &request).unwrap().files);
        for found in &old {
            self.check_old_user(view, found, &request.segments);
            self.count("segment user in history");
        }
        let reported: BTreeSet<InodeId> = old.iter().map(|found| found.inode).collect();
        for taken in &self.snapshots {
            let past = SnapshotView::new(view, taken.generation);
            for file in taken.files().into_iter().filter(|file| uses_any(&past, *file, &request.segments)) {
                // A file that has the segment under a live name is reported with that name.
                let is_live = named.iter().any(|found| found.inode == file);
                assert!(is_live || reported.contains(&file), "file {file} of a snapshot is missing in {old:?}");
            }
        }
    }

    fn check_old_user(&self, view: &impl View, found: &FoundFile, segments: &[SegmentId]) {
        let generation = found.snapshot.unwrap().generation;
        let taken = self.snapshots.iter().find(|taken| taken.generation == generation).unwrap();
        if taken.files().contains(&found.inode) {
            assert!(uses_any(&SnapshotView::new(view, generation), found.inode, segments), "{found:?} is no user");
            assert_eq!(found.directories, taken.tree.parents(found.inode), "{found:?}");
        } else {
            // A shard takes a file for a part of the snapshot if the way up leaves the shard.
            let mut way_up = found.directories.iter().flat_map(|parent| taken.tree.way_up(*parent));
            assert!(way_up.any(|at| self.owner(at) != self.owner(found.inode)), "{found:?} is not in its snapshot");
        }
    }

    /// Checks that only the root is left.
    pub(super) fn check_empty(&self) {
        let view = self.view();
        assert_eq!(self.store.keys().next(), None, "the store has an object");
        assert_eq!(read::live_segments(&view, (SlotId(0), SlotId(SLOTS - 1)), None, 1).unwrap(), []);
        assert_eq!(self.table().rows.keys().next(), None::<&ProjectId>, "a project is still charged");
        let others = [KeyKind::DeadSegment, KeyKind::Intent, KeyKind::Decided];
        let mut kinds: Vec<KeyKind> = dump(&view).iter().map(|(key, _)| keys::split(key).unwrap().1).collect();
        kinds.retain(|kind| FILE_RECORDS.contains(kind) || others.contains(kind));
        assert_eq!(kinds, [KeyKind::Inode], "the records that are left");
    }
}

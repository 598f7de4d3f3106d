//! Plays the background work of the leaders: purging, repacking, collecting and splitting.
//!
//! Invariant: an object leaves the store as soon as the engine calls its segment dead, so a segment
//! that dies too early makes a read fail.

use std::collections::BTreeSet;

use pando_engine::read;
use pando_types::command::{MovedExtent, Repack};
use pando_types::{Command, Generation, InodeId, Reply, SegmentId, SessionId, ShardId};

use super::rules::refusal;
use super::tree::{Bytes, NamedInode, range};
use super::{Run, SLOTS};
use crate::fragments::list;

/// A session that is not open.
const ENDED_SESSION: SessionId = SessionId(999);
/// History records in one `DropHistory`.
const DROPPED_AT_ONCE: usize = 50;

impl Run {
    pub(super) fn split(&mut self) {
        let slot = self.shards.engines.len() as u32;
        if slot < SLOTS {
            self.shards.split(self.now(), 0, (slot, slot));
            self.count("split");
        }
    }

    pub(super) fn spread_snapshots(&mut self) {
        let list = read::snapshots(&self.view(), ShardId(0)).unwrap();
        for shard in 1..self.shards.engines.len() {
            assert_eq!(self.lead(shard, Command::SetSnapshots(Box::new(list.clone()))), Reply::Done);
        }
    }

    pub(super) fn purge(&mut self) {
        if let Some(directory) = self.pick(&self.tree.removed_tops()) {
            self.perform(SessionId::LEADER, &Command::Purge { directory });
        }
    }

    /// The engine chooses the entries of a step. Returns the files that have lost a name.
    pub(super) fn apply_purge(&mut self, directory: InodeId, count: u64) -> Vec<InodeId> {
        assert!(count > 0, "the purge of {directory} does not advance");
        let mut gone: Vec<NamedInode> = self.tree.names_in(directory).collect();
        if gone.is_empty() {
            self.tree.directories.remove(&directory);
            return Vec::new();
        }
        let left = list(&self.view(), directory);
        gone.retain(|named| left.iter().all(|entry| entry.name != named.name));
        assert_eq!(gone.len() as u64, count, "the entries that the purge of {directory} has removed");
        for named in &gone {
            self.tree.remove_name(directory, &named.name);
        }
        gone.iter().map(|named| named.inode).filter(|inode| !self.tree.is_directory(*inode)).collect()
    }

    /// Copies the live bytes of some segments, also of those that clones and snapshots share.
    pub(super) fn repack(&mut self) {
        let stored: Vec<SegmentId> = self.store.keys().copied().collect();
        let Some(first) = self.pick(&stored) else { return };
        let slot = first.slot();
        let segments: BTreeSet<SegmentId> = stored.into_iter().filter(|id| *id == first || self.one_in(3)).collect();
        let mut bytes = Bytes::new();
        let mut moves = Vec::new();
        for live in read::extents_in_slot(&self.view(), slot, &segments).unwrap() {
            let from = live.extent;
            moves.push(MovedExtent { inode: live.inode, from, segment_offset: bytes.len() as u64 });
            bytes.extend(range(&self.store[&from.segment], from.segment_offset, from.length).unwrap());
        }
        let Some(moved) = self.pick(&moves) else { return };
        let session = if self.one_in(8) { ENDED_SESSION } else { self.client };
        let segment = self.upload(session, slot, bytes);
        // A client writes while the bytes are being copied.
        if self.one_in(2) {
            self.write_to(moved.inode);
        }
        if refusal(&self.perform(SessionId::LEADER, &Command::Repack(Repack { segment, moves }))).is_some() {
            self.store.remove(&segment.id);
        }
    }

    /// Stores a logged segment under its own name.
    pub(super) fn unlog(&mut self) {
        let Some(id) = self.pick(&Vec::from_iter(self.logged.iter().copied())) else { return };
        self.logged.remove(&id);
        assert_eq!(self.lead(self.shards.owner(id.slot()), Command::Unlog { segments: vec![id] }), Reply::Done);
        assert_eq!(read::logged_object(&self.view(), id).unwrap(), None);
        self.count("unlogged");
    }

    /// Nobody can read a logged segment once its object has left the state.
    pub(super) fn forget_dropped_objects(&mut self) {
        let view = self.view();
        for id in self.logged.clone() {
            if read::logged_object(&view, id).unwrap().is_none() {
                self.logged.remove(&id);
                self.store.remove(&id);
                self.count("logged segment dropped");
            }
        }
    }

    pub(super) fn collect(&mut self) {
        for shard in self.shard_ids() {
            self.reclaim_orphans(shard);
            self.drop_history(shard);
            self.delete_dead_segments(shard);
        }
        self.collect_projects();
    }

    fn reclaim_orphans(&mut self, shard: ShardId) {
        let index = shard.0 as usize;
        let inodes = read::free_orphans(&self.view(), shard, usize::MAX).unwrap();
        let mut expected: BTreeSet<InodeId> = self.tree.files.keys().copied().collect();
        expected.retain(|file| self.owner(*file) == index && !self.open.contains(file));
        expected.retain(|file| self.tree.links(*file).is_empty());
        assert_eq!(inodes.iter().copied().collect::<BTreeSet<_>>(), expected, "the free orphans of shard {shard}");
        self.tree.files.retain(|file, _| !expected.contains(file));
        assert_eq!(self.lead(index, Command::Reclaim { inodes }), Reply::Reclaimed { inodes: expected.len() as u64 });
    }

    fn drop_history(&mut self, shard: ShardId) {
        let generations = (Generation(0), Generation(u64::MAX));
        loop {
            let read::UnneededHistory { records, .. } =
                read::unneeded_history(&self.view(), shard, generations, None, DROPPED_AT_ONCE, &Default::default())
                    .unwrap();
            if records.is_empty() {
                return;
            }
            assert_eq!(self.lead(shard.0 as usize, Command::DropHistory { records }), Reply::Done);
            self.count("history dropped");
        }
    }

    fn delete_dead_segments(&mut self, shard: ShardId) {
        self.forget_dropped_objects();
        let segments = read::dead_segments(&self.view(), shard, usize::MAX).unwrap();
        for segment in &segments {
            // A refused commit leaves a dead segment, also if its object was never stored.
            assert!(self.store.remove(segment).is_some() || segment.is_logged(), "segment {segment} has died twice");
            self.count("segment deleted");
        }
        assert_eq!(self.lead(shard.0 as usize, Command::ForgetSegments { segments }), Reply::Done);
    }

    /// Deletes all snapshots, tenants and names, and finishes the background work.
    pub(super) fn delete_everything(&mut self) {
        while let Some(directory) = self.delegations.keys().next() {
            self.recall(*directory, true);
        }
        while !self.snapshots.is_empty() {
            self.delete_snapshot();
        }
        self.delete_tenants();
        let names: Vec<NamedInode> = self.tree.names_in(InodeId::ROOT).collect();
        for NamedInode { parent, name, inode } in names {
            let command = if self.tree.is_directory(inode) {
                Command::Detach { parent, name, directory: inode }
            } else {
                Command::Unlink { parent, name, unheld: Some(inode) }
            };
            assert_eq!(refusal(&self.perform(self.client, &command)), None, "{command:?}");
        }
        while !self.tree.removed_tops().is_empty() {
            self.purge();
        }
        while !self.open.is_empty() {
            self.close_orphan();
        }
        self.collect();
    }
}

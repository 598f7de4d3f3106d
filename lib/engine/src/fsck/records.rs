//! Checks the other records: orphans, file locks, history, snapshots, segments and sessions.

use pando_types::limits::{SEGMENT_BYTES_MAX, SESSION_WINDOW_OPS};
use pando_types::{Format, InodeId, NamedSnapshot, Reply, SessionId, SlotId, codec};

use super::Check;
use crate::error::{Corrupt, EngineError};
use crate::keys::dentry::Dentry;
use crate::keys::ended_session::{self, EndedSession};
use crate::keys::file_lock::FileLocks;
use crate::keys::inode::{self, Head, Inode};
use crate::keys::kept_files;
use crate::keys::op_result::{self, OpResults};
use crate::keys::orphan::{self, Orphan};
use crate::keys::segment::{self, Segment};
use crate::keys::session::{self, Session};
use crate::keys::{
    detached, extent, foreign, history, logged, moving, note, owner, slot_link, snapshot_owner, snapshots,
};
use crate::kv::View;

impl<V: View> Check<'_, V> {
    pub(super) fn orphan(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let record = Orphan::decode(value)?;
        let value = self.view.get(&inode::key(id))?.ok_or_else(|| Corrupt(format!("orphan {id} has no inode")))?;
        let links = Head::decode(&value)?.0.nlink;
        self.expect(links == 0, || format!("orphan {id} has {links} links"));
        let indexed = self.view.get(&orphan::index_key(record.holder, id))?.is_some();
        self.expect(indexed, || format!("orphan {id} is missing in the index of session {}", record.holder));
        let held =
            record.holder != SessionId::LEADER && self.view.get(&session::key(self.shard, record.holder))?.is_some();
        self.report.orphans += u64::from(!held);
        Ok(())
    }

    pub(super) fn orphan_index(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let (holder, id) = orphan::parse_index(key)?;
        let record = self.view.get(&orphan::key(id))?.map(|value| Orphan::decode(&value)).transpose()?;
        self.expect(record.is_some_and(|record| record.holder == holder), || {
            format!("the index of session {holder} lists orphan {id}, which it does not hold")
        });
        Ok(())
    }

    pub(super) fn file_lock(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        FileLocks::decode(value)?;
        let exists = self.view.get(&inode::key(id))?.is_some();
        self.expect(exists, || format!("there are locks on file {id}, which does not exist"));
        Ok(())
    }

    pub(super) fn write_history(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let last = crate::keys::write_history::WriteHistory::decode(value)?.last;
        let file = self.view.get(&inode::key(id))?.map(|value| Inode::decode(&value)).transpose()?;
        let has_version = file.is_some_and(|file| file.head.version >= last);
        self.expect(has_version, || format!("there is a write history of file {id}, which has no version {last}"));
        Ok(())
    }

    pub(super) fn written_range(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let range = crate::keys::written_range::WrittenRange::decode(value)?;
        let is_known = crate::read::write_history(self.view, id)?.is_some_and(|history| history.last >= range.version);
        self.expect(is_known, || format!("a written range of file {id} is not in its write history"));
        let is_alone = crate::read::written_ranges(self.view, id, range.start..range.end, 2)? == [range];
        self.expect(is_alone, || format!("written ranges of file {id} overlap"));
        Ok(())
    }

    pub(super) fn moving(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (id, held) = (moving::parse(key)?, moving::decode(value)?);
        let stored = self.view.get(&inode::key(id))?.map(|value| Inode::decode(&value)).transpose()?;
        let map = stored.map(|inode| inode.map()).transpose()?.flatten();
        let known = self.slots.has(id.slot()) && map.is_some_and(|map| map.moved <= held);
        self.expect(known, || format!("directory {id} has frozen names and no matching fragment map"));
        Ok(())
    }

    /// Checks a history record, and counts its extent as live bytes of the segment.
    pub(super) fn history(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (record, last) = history::parse(key)?;
        let (lost_bytes, old_value) = history::decode(value)?;
        self.counted_snapshot_usage.bytes += lost_bytes;
        let (id, _) = owner(&record)?;
        if inode::is_key(&record) && self.last_removed != Some(id) && self.view.get(&record)?.is_none() {
            self.last_removed = Some(id);
            self.counted_snapshot_usage.inodes += 1;
        }
        let (birth, now) =
            (history::birth(&record, old_value), self.state.map_or(last.next(), |state| state.generation));
        self.expect(birth <= last && last < now, || {
            format!("history of \"{}\" has the invalid generations {} to {}", record.escape_ascii(), birth.0, last.0)
        });
        let index = self.view.get(&history::index_key(&record, last))?.is_some();
        self.expect(index, || format!("history of \"{}\" is missing in the index", record.escape_ascii()));
        if extent::is_key(&record) {
            let (_, extent, _) = extent::decode(&record, old_value)?;
            let live = self.live.entry(extent.segment).or_default();
            *live = live.saturating_add(extent.length);
        }
        Ok(())
    }

    pub(super) fn listed_snapshot(&mut self, named: &NamedSnapshot) -> Result<(), EngineError> {
        let listed = self.view.get(&snapshots::key(self.shard))?.map(|value| snapshots::decode(&value)).transpose()?;
        let known = listed.is_some_and(|snapshots| snapshots.live.contains(&named.snapshot));
        self.expect(known, || {
            format!(
                "snapshot {} of directory {} is missing in the list of snapshots",
                named.name, named.snapshot.directory
            )
        });
        Ok(())
    }

    pub(super) fn snapshot_owner(&mut self, rest: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (generation, uid) = (snapshot_owner::parse(rest)?, snapshot_owner::decode(value)?);
        let listed = self.view.get(&snapshots::key(self.shard))?.map(|value| snapshots::decode(&value)).transpose()?;
        let known = listed.is_some_and(|all| all.live.iter().any(|snapshot| snapshot.generation == generation));
        self.expect(known, || format!("user {uid} is charged for snapshot {}, which does not exist", generation.0));
        Ok(())
    }

    pub(super) fn history_index(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let (record, last) = history::parse_index(key)?;
        let exists = self.view.get(&history::key(&record, last))?.is_some();
        self.expect(exists, || format!("history of \"{}\" is in the index but has no record", record.escape_ascii()));
        Ok(())
    }

    pub(super) fn segment(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = segment::parse(key)?;
        let record = Segment::decode(value)?;
        let live = self.live.remove(&id).unwrap_or(0);
        self.expect(record.live == live && live > 0, || {
            format!("segment {id} says {} live bytes, extents refer to {live}", record.live)
        });
        // Live bytes may exceed the length, because clones share bytes.
        match id.is_foreign() {
            true => self.expect(self.view.get(&foreign::key(id))?.is_some(), || format!("segment {id} has no origin")),
            false => self.expect(record.length <= SEGMENT_BYTES_MAX as u64, || {
                format!("segment {id} has {} bytes", record.length)
            }),
        }
        Ok(())
    }

    pub(super) fn foreign(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (id, object) = (segment::parse(key)?, foreign::decode(value)?);
        let is_known = self.view.get(&segment::key(id))?.or(self.view.get(&segment::dead_key(id))?).is_some();
        self.expect(is_known, || format!("the imported object {object} has no segment"));
        Ok(())
    }

    pub(super) fn logged(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = segment::parse(key)?;
        let object_bytes = logged::decode(value)?.len() as u64;
        let record = self.view.get(&segment::key(id))?.map(|value| Segment::decode(&value)).transpose()?;
        let is_needed = id.is_logged() && record.is_some_and(|record| record.length < object_bytes);
        self.expect(is_needed, || format!("the logged object of segment {id} fits no live segment"));
        Ok(())
    }

    pub(super) fn detached(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        detached::decode(value)?;
        let head =
            self.view.get(&inode::key(id))?.map(|value| Head::decode(&value).map(|(head, _)| head)).transpose()?;
        let is_nameless =
            head.is_some_and(|head| head.is_dir() && (head.parent == InodeId::ROOT || head.directory(id) != id));
        self.expect(is_nameless, || format!("directory {id} is detached, and is missing or has a parent"));
        Ok(())
    }

    pub(super) fn note(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        note::decode(value)?;
        let exists = self.runs.find(id).is_some() || self.view.get(&inode::key(id))?.is_some();
        self.expect(exists, || format!("there is a note on inode {id}, which does not exist"));
        Ok(())
    }

    /// The sweep removes an entry only if its list has a head.
    pub(super) fn use_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (place, _) = crate::keys::uses::parse(key, value)?;
        let head = crate::keys::uses::key(pando_types::uses::UseKey { entry: 0, ..place });
        let has_head = place.entry == 0 || self.view.get(&head)?.is_some();
        self.expect(has_head, || format!("a list of the uses of directory {} has no head", place.directory));
        Ok(())
    }

    pub(super) fn dead_segment(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = segment::parse(key)?;
        segment::DeadSegment::decode(value)?;
        self.report.dead_segments += 1;
        let live = self.view.get(&segment::key(id))?.is_some();
        self.expect(!live, || format!("segment {id} is dead and in use"));
        Ok(())
    }

    pub(super) fn session(&mut self, rest: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = session::parse(rest)?;
        Session::decode(value)?;
        let given = self.state.map_or(0, |state| state.sessions);
        // The id of a joined session is checked by the shard that opened it.
        let known = id.0 >> 32 != u64::from(self.shard.0) || (1..=given).contains(&(id.0 & u64::from(u32::MAX)));
        self.expect(known, || format!("session {id} was never opened"));
        Ok(())
    }

    pub(super) fn ended_session(&mut self, rest: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = session::parse(rest)?;
        EndedSession::decode(value)?;
        let is_open = self.view.get(&session::key(self.shard, id))?.is_some();
        self.expect(!is_open, || format!("session {id} has ended and is open"));
        Ok(())
    }

    pub(super) fn kept_files(&mut self, rest: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let id = session::parse(rest)?;
        kept_files::decode(value)?;
        let is_open = self.view.get(&session::key(self.shard, id))?.is_some();
        let has_ended = self.view.get(&ended_session::key(self.shard, id))?.is_some();
        self.expect(is_open || has_ended, || format!("files are kept for session {id}, which is unknown"));
        Ok(())
    }

    /// Checks that a slot has the link that one of its dentries needs.
    pub(super) fn slot_link(&mut self, slot: SlotId, dentry: &[u8]) -> Result<(), EngineError> {
        let link = Dentry::decode(dentry)?.slot_link();
        let is_missing = link.slot != slot
            && self.view.get(&slot_link::key(slot, link))?.is_none()
            && self.view.get(&slot_link::complete_key(slot))?.is_some();
        self.expect(!is_missing, || format!("slot {slot} names an inode of slot {} and has no link to it", link.slot));
        Ok(())
    }

    /// The first sequence whose reply a session may have.
    fn replies_from(&self, id: SessionId) -> Result<Option<u64>, EngineError> {
        if let Some(open) = self.view.get(&session::key(self.shard, id))? {
            return Ok(Some(Session::decode(&open)?.acked));
        }
        let Some(ended) = self.view.get(&ended_session::key(self.shard, id))? else { return Ok(None) };
        Ok(EndedSession::decode(&ended)?.replies_from)
    }

    pub(super) fn op_result(&mut self, rest: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (id, record) = op_result::parse(rest)?;
        let acked =
            self.replies_from(id)?.ok_or_else(|| Corrupt(format!("replies of session {id}, which is not open")))?;
        let window = op_result::record_of(acked)..=op_result::record_of(acked.saturating_add(SESSION_WINDOW_OPS));
        self.expect(window.contains(&record), || format!("session {id} keeps replies outside its window"));
        for reply in OpResults::decode(value)?.0.values() {
            let readable = codec::decode::<Reply>(Format::StoredReply, reply).is_ok();
            self.expect(readable, || format!("session {id} keeps a reply that cannot be read"));
        }
        Ok(())
    }
}

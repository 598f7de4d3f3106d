//! Checks the invariants of a shard's state, for `pando fsck`, tests and the simulation.
//!
//! It makes one pass over the shard's slots and its own records, with point reads. It needs a few
//! bits of memory for each inode, and the segments and inode runs of one slot. It repairs nothing.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use pando_types::request::FsckReport;
use pando_types::{FeatureLevel, InodeId, SegmentId, ShardId, SlotId};

use crate::error::{Corrupt, EngineError, ReadError};
use crate::keys::shard::ShardState;
use crate::keys::slots::Slots;
use crate::keys::usage::SlotUsage;
use crate::keys::{self, KeyKind, SHARD_SLOT, counter};
use crate::kv::{KvError, View};

mod bits;
mod damage;
mod inodes;
mod names;
mod owned;
mod owners;
mod projects;
mod records;
mod runs;

/// Most problems that a report lists.
const PROBLEMS_MAX: usize = 1000;

/// Checks a shard. The report lists the problems; an error means that the check could not finish.
pub fn fsck(view: &impl View, shard: ShardId) -> Result<FsckReport, ReadError> {
    let mut check = Check::new(view, shard);
    check.slots = crate::read::slots(view, shard)?;
    let level = view.get(&keys::level::key(shard))?;
    // The pass reports a damaged level record.
    check.level =
        level.map_or(FeatureLevel::FIRST, |value| keys::level::decode(&value).unwrap_or(FeatureLevel::NEWEST));
    let state = view.get(&keys::shard::state_key(shard))?;
    match state.as_deref().map(ShardState::decode).transpose() {
        Ok(state) => check.state = state,
        Err(error) => check.problem(error.0),
    }
    for (from, to) in keys::of_owner(&check.slots.clone(), shard) {
        let mut failure = None;
        view.scan_uncached(&from, &to, &mut |key, value| match check.record(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failure = Some(error);
                ControlFlow::Break(())
            }
        })?;
        if let Some(error) = failure {
            return Err(error.into());
        }
    }
    check.end_slot()?;
    check.end()?;
    Ok(check.report)
}

/// The state of the pass.
struct Check<'v, V: View> {
    view: &'v V,
    shard: ShardId,
    slots: Slots,
    report: FsckReport,
    state: Option<ShardState>,
    level: FeatureLevel,
    /// The current slot, its next inode sequence, and the referenced bytes of each of its segments.
    slot: u32,
    next: u64,
    live: BTreeMap<SegmentId, u64>,
    runs: runs::InodeRuns,
    owned: owned::OwnedRecords,
    owners: owners::OwnerReader,
    /// The last result of `has_names_here`, cached.
    parent: Option<(InodeId, bool)>,
    /// Inodes that have links, directories, and inodes whose first dentry was seen.
    linked: bits::InodeSet,
    directories: bits::InodeSet,
    named: bits::InodeSet,
    bytes: u64,
    /// The current slot's usage as recorded, and as counted by the pass.
    usage: SlotUsage,
    counted: SlotUsage,
    /// The snapshot-only usage as recorded and as counted, and the last removed inode counted.
    snapshot_usage: SlotUsage,
    counted_snapshot_usage: SlotUsage,
    last_removed: Option<InodeId>,
}

impl<'v, V: View> Check<'v, V> {
    fn new(view: &'v V, shard: ShardId) -> Check<'v, V> {
        Check {
            view,
            shard,
            slots: Slots::default(),
            report: FsckReport::default(),
            state: None,
            level: FeatureLevel::FIRST,
            slot: 0,
            next: counter::first(SlotId(0)),
            live: BTreeMap::new(),
            runs: runs::InodeRuns::default(),
            owned: owned::OwnedRecords::default(),
            owners: owners::OwnerReader::default(),
            parent: None,
            linked: bits::InodeSet::default(),
            directories: bits::InodeSet::default(),
            named: bits::InodeSet::default(),
            bytes: 0,
            usage: SlotUsage::default(),
            counted: SlotUsage::default(),
            snapshot_usage: SlotUsage::default(),
            counted_snapshot_usage: SlotUsage::default(),
            last_removed: None,
        }
    }

    fn problem(&mut self, sentence: String) {
        if self.report.problems.len() < PROBLEMS_MAX {
            self.report.problems.push(sentence);
        }
    }

    /// Reports a problem unless the condition holds.
    fn expect(&mut self, holds: bool, sentence: impl FnOnce() -> String) {
        if !holds {
            self.problem(sentence());
        }
    }

    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        match self.known_record(key, value) {
            Ok(()) => Ok(()),
            Err(EngineError::Kv(error)) => Err(error),
            Err(other) => {
                self.problem(format!("record \"{}\": {other}", key.escape_ascii()));
                Ok(())
            }
        }
    }

    fn known_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (slot, kind, id, rest) = keys::split(key)?;
        if slot != self.slot {
            self.begin_slot(slot)?;
        }
        let of_shard = kind >= KeyKind::State;
        if of_shard != (slot == SHARD_SLOT) || (!of_shard && slot >= SlotId::COUNT) {
            return Err(Corrupt("its kind is not allowed in its slot".into()).into());
        }
        if of_shard && id != u64::from(self.shard.0) {
            return Err(Corrupt(format!("it belongs to shard {id}")).into());
        }
        self.record_level(kind, value);
        match kind {
            KeyKind::Counter => self.next = counter::decode(value)?,
            KeyKind::Usage => self.usage = SlotUsage::decode(value)?,
            KeyKind::SnapshotUsage => self.snapshot_usage = SlotUsage::decode(value)?,
            KeyKind::History => self.history(key, value)?,
            KeyKind::HistoryIndex => self.history_index(key)?,
            KeyKind::Inode => self.inode(InodeId(id), value)?,
            KeyKind::Dentry => self.dentry(key, value).and_then(|()| self.slot_link(SlotId(slot), value))?,
            KeyKind::Extent => self.extent(key, value)?,
            KeyKind::Xattr => self.xattr(key, value)?,
            KeyKind::Backlink => self.backlink(key)?,
            KeyKind::Orphan => self.orphan(InodeId(id), value)?,
            KeyKind::Segment => self.segment(key, value)?,
            KeyKind::DeadSegment => self.dead_segment(key, value)?,
            KeyKind::OrphanIndex => self.orphan_index(key)?,
            KeyKind::FileLock => self.file_lock(InodeId(id), value)?,
            KeyKind::WriteHistory => self.write_history(InodeId(id), value)?,
            KeyKind::WrittenRange => self.written_range(InodeId(id), value)?,
            KeyKind::State | KeyKind::Applied => {}
            KeyKind::Session => self.session(rest, value)?,
            KeyKind::OpResult => self.op_result(rest, value)?,
            KeyKind::ShardMap => drop(keys::shard_map::decode(value)?),
            KeyKind::Slots => drop(Slots::decode(value)?),
            KeyKind::Staged => drop((keys::staged::parse(rest)?, keys::staged::decode(value)?)),
            KeyKind::Snapshots => drop(keys::snapshots::decode(value)?),
            KeyKind::SnapshotOwner => self.snapshot_owner(rest, value)?,
            KeyKind::SnapshotName => self.listed_snapshot(&keys::snapshot_name::decode(rest, value)?)?,
            KeyKind::HomeSnapshot => self.listed_snapshot(&keys::home_snapshot::decode(key, value)?)?,
            KeyKind::InterimSnapshots => drop(keys::interim_snapshots::decode(value)?),
            KeyKind::Schedule => drop(keys::schedule::decode(rest, value)?),
            KeyKind::Projects => drop(keys::projects::decode(value)?),
            KeyKind::Account => drop((keys::account::parse(key)?, keys::account::Account::decode(value)?)),
            KeyKind::Reservation => self.reservation(InodeId(id), value)?,
            KeyKind::Retag => self.retag(InodeId(id), value)?,
            KeyKind::Detached => self.detached(InodeId(id), value)?,
            KeyKind::Foreign => self.foreign(key, value)?,
            KeyKind::Damage => self.damage(InodeId(id), value)?,
            KeyKind::DamageMark => self.damage_mark(key, value)?,
            KeyKind::Use => self.use_record(key, value)?,
            KeyKind::Note => self.note(InodeId(id), value)?,
            KeyKind::Logged => self.logged(key, value)?,
            KeyKind::AccessKey => drop((keys::access_key::parse(rest)?, keys::access_key::decode(value)?)),
            KeyKind::SlotLink => drop(keys::slot_link::parse(key)?),
            KeyKind::Frozen => drop(keys::frozen::decode(value)?),
            KeyKind::EndedSession => self.ended_session(rest, value)?,
            KeyKind::KeptFiles => self.kept_files(rest, value)?,
            KeyKind::Removed => {}
            KeyKind::Level => drop(keys::level::decode(value)?),
            KeyKind::Divergence => drop(keys::divergence::decode(value)?),
            KeyKind::Moving => self.moving(key, value)?,
            KeyKind::Intent => drop((keys::intent::parse(key)?, keys::intent::decode(value)?)),
            KeyKind::Decided => drop((keys::intent::parse(key)?, keys::intent::decode_decided(value)?)),
        }
        Ok(())
    }

    /// A record that is newer than the shard's level would stop the programs of that level.
    fn record_level(&mut self, kind: KeyKind, value: &[u8]) {
        let Some(version) = value.first().and_then(|number| kind.format().version(*number).ok()) else { return };
        let (needed, present) = (version.level, self.level);
        self.expect(needed <= present, || {
            format!("a {} needs feature level {needed}, and its shard is at {present}", kind.format().name())
        });
    }

    fn begin_slot(&mut self, slot: u32) -> Result<(), KvError> {
        self.end_slot()?;
        self.slot = slot;
        self.runs.clear();
        self.next = counter::first(SlotId(slot));
        Ok(())
    }

    fn end_slot(&mut self) -> Result<(), KvError> {
        self.end_owned()?;
        let slot = self.slot;
        for (id, bytes) in std::mem::take(&mut self.live) {
            self.problem(format!("segment {id} has {bytes} bytes of extents in slot {slot} and no record"));
        }
        let pairs = [
            (&mut self.usage, &mut self.counted, ""),
            (&mut self.snapshot_usage, &mut self.counted_snapshot_usage, " in snapshots only"),
        ];
        for (usage, counted, scope) in
            pairs.map(|(usage, counted, scope)| (std::mem::take(usage), std::mem::take(counted), scope))
        {
            self.expect(usage == counted, || {
                let SlotUsage { inodes, bytes } = counted;
                let (recorded_inodes, recorded_bytes) = (usage.inodes, usage.bytes);
                format!("slot {slot} says {recorded_inodes} inodes and {recorded_bytes} bytes{scope}, there are {inodes} and {bytes}")
            });
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), KvError> {
        self.end_names()?;
        let (inodes, bytes) = (self.report.inodes, self.bytes);
        match self.state {
            Some(state) => self.expect((state.inodes, state.bytes) == (inodes, bytes), || {
                format!("totals are {} inodes and {} bytes, there are {inodes} and {bytes}", state.inodes, state.bytes)
            }),
            None => self.expect(inodes == 0, || format!("there are {inodes} inodes and no shard state")),
        }
        let rooted = self.state.is_none() || self.shard != ShardId(0) || self.directories.has(InodeId::ROOT.0);
        self.expect(rooted, || "there is no root directory".into());
        Ok(())
    }
}

//! The ranges of a file in which this client may buffer changes, and what it owes others for them.
//!
//! Not here: asking for leases and answering recalls (`file/sharing.rs`).
//! Invariant: every commit of changes at offsets names a version at which no other client had
//! overwritten them. So a lease that was lost unnoticed never costs the work of another client.

use std::time::{Duration, Instant};

use pando_types::command::WriteGuard;
use pando_types::limits::PACKED_FILE_BYTES_MAX;
use pando_types::request::{CLAIMED_RANGES_MAX, FileIntent, LEASED_RANGES_MAX, WriteGrant};
use pando_types::{Attr, FileRange, InodeId, RangeSet};

use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{LeaseOrigin, WrittenText};

/// A replacement that consists of lines is a log once it has lasted this long. Readers see it then.
const LOG_AGE_MIN: Duration = Duration::from_secs(1);
/// A write of this size comes from a full buffer, and not from a logger.
const LOG_WRITE_BYTES_MAX: usize = 32 << 10;

/// What a holder does for a writer that wants a range.
pub(crate) struct ReleasedRange {
    pub(crate) range: FileRange,
    pub(crate) needs_commit: bool,
}

impl FileState {
    pub(crate) fn has_lease(&self, range: FileRange) -> bool {
        self.lease.ranges.contains(range.offset, range.end())
    }

    /// Whether a read of this range needs nothing from other clients.
    pub(crate) fn leases_read(&self, range: FileRange) -> bool {
        let size = self.size();
        self.has_lease(if range.end() <= size { range } else { FileRange::between(range.offset.min(size), u64::MAX) })
    }

    /// The request for a range. A lease in too many pieces is replaced by one on the whole file.
    pub(crate) fn intent_to_write(&self, range: FileRange) -> FileIntent {
        FileIntent::Write(if self.lease.ranges.len() < LEASED_RANGES_MAX { range } else { FileRange::ALL })
    }

    pub(crate) fn lease_origin(&self) -> Option<LeaseOrigin> {
        (!self.lease.ranges.is_empty()).then_some(self.lease.origin)
    }

    pub(crate) fn last_grant(&self) -> u64 {
        self.lease.grant
    }

    pub(crate) fn has_received_grant(&self, number: u64) -> bool {
        WriteGrant::has_reached(self.lease.grant, number)
    }

    /// Whether a later grant has arrived first. A recall of that one also ends this one.
    pub(crate) fn is_grant_overtaken(&self, number: u64) -> bool {
        number != self.lease.grant && self.has_received_grant(number)
    }

    /// The file, if it has had other writers.
    pub(crate) fn shared_inode(&self) -> Option<InodeId> {
        self.lease.is_shared.then_some(self.attr.inode)
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.lease.is_shared
    }

    /// Ranks can fill a mapping for a long time before their mounts meet.
    pub(crate) fn may_have_other_writers(&self) -> bool {
        self.is_shared() || self.has_mapped_pages()
    }

    /// Whether the leader knows this client as the file's writer, and so records what others write.
    pub(crate) fn was_sole_writer(&self) -> bool {
        self.lease.was_sole_writer
    }

    pub(crate) fn mark_shared(&mut self) {
        self.lease.is_shared = true;
    }

    /// The caller has recorded the attributes that came with the grant.
    pub(crate) fn add_lease(&mut self, grant: WriteGrant, origin: LeaseOrigin) {
        if std::mem::replace(&mut self.lease.origin, origin) != origin {
            self.lease.ranges = RangeSet::default();
        }
        self.lease.ranges.insert(grant.range.offset, grant.range.end());
        self.lease.was_sole_writer = self.has_lease(FileRange::ALL);
        self.lease.grant = grant.number;
        self.lease.needs_claim &= origin != LeaseOrigin::Delegation;
        self.lease.is_shared |= grant.is_shared;
        self.lease.is_guarded |= !self.has_placed_changes();
    }

    /// Makes every writer ask again, so that the file can become clean.
    pub(crate) fn decline_lease(&mut self, grant: WriteGrant, attr: &Attr) {
        self.observe(attr);
        self.lease.ranges = RangeSet::default();
        self.note_unused_grant(grant);
    }

    /// Keeps a recall of this grant from waiting for it.
    pub(crate) fn note_unused_grant(&mut self, grant: WriteGrant) {
        if !self.has_received_grant(grant.number) {
            self.lease.grant = grant.number;
        }
        self.lease.is_shared |= grant.is_shared;
    }

    /// Ends the lease. The uncommitted changes stay.
    pub(crate) fn lose_lease(&mut self) {
        self.lease.ranges = RangeSet::default();
        self.lease.needs_claim = self.has_uncommitted_content();
    }

    /// Continues the changes of a predecessor under its lease, if it had one.
    pub(crate) fn inherit_lease(&mut self) {
        self.lease.is_guarded = true;
        self.lease.was_sole_writer = !self.lease.is_shared;
        self.lose_lease();
    }

    pub(crate) fn claim(&self) -> Option<FileIntent> {
        let ranges = self.lease.needs_claim.then(|| self.changed_ranges()).filter(|ranges| !ranges.is_empty());
        ranges.map(|mut ranges| {
            ranges.coarsen(CLAIMED_RANGES_MAX);
            FileIntent::Claim { ranges: ranges.to_file_ranges(), since: self.lease.base_version }
        })
    }

    pub(crate) fn mark_claimed(&mut self) {
        self.lease.needs_claim = false;
    }

    fn has_uncommitted_content(&self) -> bool {
        self.all_pending().any(|pending| pending.content)
    }

    /// Whether there are uncommitted changes of the content other than appends.
    pub(crate) fn has_placed_changes(&self) -> bool {
        self.all_pending().any(|pending| pending.content && !pending.only_appends())
    }

    /// Whether there is no such change, and none can be made before the next grant.
    pub(crate) fn awaits_first_lease(&self) -> bool {
        self.lease.ranges.is_empty() && !self.has_placed_changes()
    }

    /// The bytes that another client must not change before the commit.
    fn changed_ranges(&self) -> RangeSet {
        let mut ranges = self.unsaved_ranges();
        for pending in self.all_pending().filter(|pending| pending.content) {
            // Even a size that the file has now would undo a later truncation.
            ranges.insert(pending.grown.saturating_sub(1), pending.grown);
            if pending.cut.is_some() || pending.appended > 0 || ranges.is_empty() {
                return RangeSet::from_iter([(0, u64::MAX)]);
            }
        }
        ranges
    }

    /// Gives up a range, and all after it that this client is not about to need.
    pub(crate) fn release_range(&mut self, wanted: FileRange) -> ReleasedRange {
        let changed = self.changed_ranges();
        let next_change = changed.next_start(wanted.end().saturating_sub(1));
        let next_write = Some(self.lease.write_end).filter(|end| *end > wanted.end());
        let is_continued = changed.end_of(wanted.end()).is_some();
        let kept_from = next_change.into_iter().chain(next_write).chain(is_continued.then_some(wanted.end())).min();
        let range = FileRange::between(wanted.offset, kept_from.unwrap_or(u64::MAX));
        self.lease.ranges.remove(range.offset, range.end());
        // That commit may leave no write history, so the next holder's guard must come after it.
        let has_unshared_commit = !self.lease.is_shared && self.active.is_some();
        self.lease.is_shared = true;
        ReleasedRange { range, needs_commit: has_unshared_commit || changed.overlaps(range.offset, range.end()) }
    }

    /// Gives up the whole lease if nothing depends on it.
    pub(crate) fn release_if_clean(&mut self) -> FileRange {
        if !self.is_clean() {
            return FileRange::EMPTY;
        }
        self.lease.ranges = RangeSet::default();
        self.lease.was_sole_writer = false;
        FileRange::ALL
    }

    pub(crate) fn has_changes_in(&self, range: FileRange) -> bool {
        self.changed_ranges().overlaps(range.offset, range.end())
    }

    /// Whether readers on other clients still get the content from before a truncation to zero.
    pub(crate) fn is_hidden(&self, now: Instant) -> bool {
        let is_old = self.changed.is_some_and(|(first, _)| now.saturating_duration_since(first) >= LOG_AGE_MIN);
        self.is_replacing() && !(is_old && self.lease.text == WrittenText::WholeLines)
    }

    /// Call it before the write.
    pub(super) fn note_written(&mut self, offset: u64, data: &[u8]) {
        self.lease.write_end = offset + data.len() as u64;
        if self.lease.text == WrittenText::NoLog || !self.is_replacing() {
            return;
        }
        let leaves_hole = offset > self.size();
        // A progress bar begins each of its states with a carriage return.
        self.lease.text = match data {
            _ if leaves_hole || data.len() > LOG_WRITE_BYTES_MAX || data.contains(&0) => WrittenText::NoLog,
            [.., b'\n' | b'\r'] | [b'\r', ..] => WrittenText::WholeLines,
            _ => WrittenText::OpenLine,
        };
    }

    pub(super) fn note_emptied(&mut self) {
        self.lease.text = WrittenText::default();
    }

    /// Must run before each step.
    pub(super) fn advance_base(&mut self) {
        if !self.has_placed_changes() {
            self.lease.base_version = self.lease.base_version.max(self.attr.version);
        }
    }

    /// Takes the leader's word that the changes which it knows of were untouched at `version`. The
    /// next change may overwrite what others have committed until then.
    pub(crate) fn advance_base_by_grant(&mut self, version: u64) {
        if !self.lease.needs_claim && self.lease_origin() != Some(LeaseOrigin::Assumed) {
            self.lease.base_version = self.lease.base_version.max(version);
        }
    }

    /// Records an own commit. A larger step of the version includes another client's change.
    pub(super) fn advance_base_by_commit(&mut self, version: u64) {
        if version == self.lease.base_version + 1 {
            self.lease.base_version = version;
        }
    }

    /// Appended bytes overwrite nothing, so they need no guard.
    pub(super) fn guard_of(&self, pending: &PendingChange) -> Option<WriteGuard> {
        let is_needed = self.lease.is_guarded && pending.content && !pending.only_appends();
        // A mount that is cut off may have mapped the old content, and must learn of its end. The
        // small files that are only written are too many for a history each.
        let is_cut = pending.cut.is_some_and(|cut| cut < self.attr.size);
        let records_cut = is_cut && (self.is_mappable || self.attr.size > PACKED_FILE_BYTES_MAX as u64);
        let is_shared = self.lease.is_shared || records_cut;
        is_needed.then_some(WriteGuard { since: Some(self.lease.base_version), is_shared })
    }

    /// Inline content replaces the whole file, also the ranges that other clients have leased.
    pub(crate) fn may_commit_inline(&self) -> bool {
        !self.lease.is_shared || !self.has_placed_changes() || self.has_lease(FileRange::ALL)
    }

    /// Whether appended bytes can still move, because other clients may append first.
    pub(crate) fn has_unplaced_appends(&self, end: u64) -> bool {
        self.touches_appended(end) && !self.has_lease(FileRange::ALL)
    }
}

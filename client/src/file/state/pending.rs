//! The changes in a file's next commit other than its bytes: truncation, holes, size and
//! attributes.
//!
//! This module is pure.
//!
//! Invariants:
//! - Two changes in sequence have the same effect as their merge.
//! - Nothing is changed at offsets after appended bytes.

use pando_types::command::{AttrChange, SetTime};
use pando_types::{Attr, RangeSet, Timestamp};
use serde::{Deserialize, Serialize};

use crate::permission::without_privileges;

/// The changes apply in the order of the fields. New bytes apply between `punched` and `grown`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingChange {
    /// Everything from this byte on is dropped.
    pub(crate) cut: Option<u64>,
    /// These ranges read as zeros.
    pub(crate) punched: RangeSet,
    /// The size is at least this.
    pub(crate) grown: u64,
    /// The number of bytes that go to the end of the file, wherever the end is at the commit.
    pub(crate) appended: u64,
    /// New attributes.
    pub(crate) change: AttrChange,
    /// The content or the size changes.
    pub(crate) content: bool,
    /// The time of the latest change.
    pub(crate) changed: Timestamp,
}

impl PendingChange {
    pub(crate) fn is_empty(&self) -> bool {
        !self.content && self.change == AttrChange::default()
    }

    /// The new size of a file that had `size` bytes.
    pub(crate) fn size_after(&self, size: u64) -> u64 {
        self.size_before_append(size) + self.appended
    }

    /// Where the appended bytes begin in a file that had `size` bytes.
    pub(crate) fn size_before_append(&self, size: u64) -> u64 {
        size.min(self.cut.unwrap_or(u64::MAX)).max(self.grown)
    }

    /// Whether existing content is removed.
    pub(crate) fn rewrites(&self) -> bool {
        self.cut.is_some() || !self.punched.is_empty()
    }

    /// Whether appending is the only change of the content.
    pub(crate) fn only_appends(&self) -> bool {
        self.appended > 0 && self.cut.is_none() && self.grown == 0 && self.punched.is_empty()
    }

    pub(crate) fn append(&mut self, bytes: u64, now: Timestamp, kill_privileges: bool) {
        self.write(0, now, kill_privileges);
        self.appended += bytes;
    }

    /// Records a write that ends at `end`.
    pub(crate) fn write(&mut self, end: u64, now: Timestamp, kill_privileges: bool) {
        self.content = true;
        self.changed = self.changed.max(now);
        self.grown = self.grown.max(end);
        self.change.mtime = Some(SetTime::At(now));
        self.kill_privileges(kill_privileges);
    }

    /// Records a change of the size from `old` to `size`.
    pub(crate) fn truncate(&mut self, size: u64, old: u64, now: Timestamp, kill_privileges: bool) {
        if size < old {
            self.cut = Some(self.cut.map_or(size, |cut| cut.min(size)));
            self.punched.remove(size, u64::MAX);
            self.grown = size;
            self.appended = 0;
        }
        self.write(size, now, kill_privileges);
    }

    /// Records a hole in `[from, to)`.
    pub(crate) fn punch(&mut self, from: u64, to: u64, now: Timestamp, kill_privileges: bool) {
        self.punched.insert(from, to);
        self.write(0, now, kill_privileges);
    }

    /// Records a change of attributes.
    pub(crate) fn set(&mut self, later: &AttrChange, now: Timestamp) {
        self.changed = self.changed.max(now);
        let own = &mut self.change;
        let owner_changes = later.uid.is_some() || later.gid.is_some();
        if let (Some(mode), true) = (&mut own.mode, owner_changes) {
            *mode = without_privileges(*mode);
        }
        own.uid = later.uid.or(own.uid);
        own.gid = later.gid.or(own.gid);
        own.atime = later.atime.map(|t| fixed(t, now)).or(own.atime);
        own.mtime = later.mtime.map(|t| fixed(t, now)).or(own.mtime);
        if later.mode.is_some() {
            own.mode = later.mode;
            own.kill_privileges = false;
        }
        self.kill_privileges(later.kill_privileges);
    }

    fn kill_privileges(&mut self, kill: bool) {
        match &mut self.change.mode {
            Some(mode) if kill => *mode = without_privileges(*mode),
            _ => self.change.kill_privileges |= kill,
        }
    }

    /// Adds changes that were made after these.
    pub(crate) fn merge(&mut self, later: PendingChange) {
        if let Some(cut) = later.cut {
            self.cut = Some(self.cut.map_or(cut, |own| own.min(cut)));
            self.punched.remove(cut, u64::MAX);
            self.grown = self.grown.min(cut);
            self.appended = 0;
        }
        for (from, to) in later.punched.iter() {
            self.punched.insert(from, to);
        }
        self.grown = self.grown.max(later.grown);
        self.appended += later.appended;
        self.content |= later.content;
        self.set(&later.change, later.changed);
    }

    /// Limits this change to a commit that ends at offset `end`, and returns the rest for the next
    /// commit. `size` is the committed size.
    pub(crate) fn split(&mut self, size: u64, end: u64) -> PendingChange {
        let change = AttrChange { mtime: self.change.mtime, ..AttrChange::default() };
        let mut rest = PendingChange { change, changed: self.changed, content: true, ..PendingChange::default() };
        if self.appended > 0 {
            // Appended bytes follow the growth, so all of the growth stays in the first commit.
            let appended = self.appended.min(end.saturating_sub(self.size_before_append(size)));
            rest.appended = self.appended - appended;
            self.appended = appended;
        } else {
            rest.grown = self.grown;
            self.grown = self.grown.min(end);
        }
        rest
    }

    /// Applies the changes to attributes from before the commit.
    pub(crate) fn overlay(&self, attr: &mut Attr) {
        if self.is_empty() {
            return;
        }
        attr.size = self.size_after(attr.size);
        let change = &self.change;
        if change.uid.is_some() || change.gid.is_some() {
            attr.mode = without_privileges(attr.mode);
        }
        attr.uid = change.uid.unwrap_or(attr.uid);
        attr.gid = change.gid.unwrap_or(attr.gid);
        attr.mode = change.mode.unwrap_or(attr.mode);
        if change.kill_privileges {
            attr.mode = without_privileges(attr.mode);
        }
        attr.atime = change.atime.map_or(attr.atime, |t| time(t, self.changed));
        attr.mtime = change.mtime.map_or(attr.mtime, |t| time(t, self.changed));
        attr.ctime = attr.ctime.max(self.changed);
    }
}

fn fixed(set: SetTime, now: Timestamp) -> SetTime {
    SetTime::At(time(set, now))
}

fn time(set: SetTime, now: Timestamp) -> Timestamp {
    match set {
        SetTime::Now => now,
        SetTime::At(at) => at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing::attr;
    use pando_types::InodeId;

    const NOW: Timestamp = Timestamp(1000);

    #[test]
    fn a_time_set_after_the_last_write_wins_and_a_later_write_wins_again() {
        let mut pending = PendingChange::default();
        pending.write(10, NOW, false);
        pending.set(&AttrChange { mtime: Some(SetTime::At(Timestamp(5))), ..AttrChange::default() }, NOW);
        assert_eq!(pending.change.mtime, Some(SetTime::At(Timestamp(5))));
        pending.write(20, NOW, false);
        assert_eq!(pending.change.mtime, Some(SetTime::At(NOW)));
    }

    #[test]
    fn a_write_kills_privileges_that_were_set_before_it_only() {
        let mut pending = PendingChange::default();
        pending.set(&AttrChange { mode: Some(0o6755), ..AttrChange::default() }, NOW);
        pending.write(1, NOW, true);
        let mut shown = attr(InodeId(1));
        pending.overlay(&mut shown);
        assert_eq!(shown.mode, 0o755);
        pending.set(&AttrChange { mode: Some(0o4755), ..AttrChange::default() }, NOW);
        assert_eq!((pending.change.mode, pending.change.kill_privileges), (Some(0o4755), false));
    }

    #[test]
    fn shrinking_and_growing_again_leaves_the_smallest_cut() {
        let mut pending = PendingChange::default();
        let mut size = 100;
        for new in [50, 80, 60, 90] {
            pending.truncate(new, size, NOW, false);
            size = pending.size_after(100);
            assert_eq!(size, new);
        }
        assert_eq!(pending.cut, Some(50));
        let mut earlier = PendingChange::default();
        earlier.write(500, NOW, false);
        earlier.merge(pending);
        assert_eq!((earlier.cut, earlier.size_after(10)), (Some(50), 90));
    }
}

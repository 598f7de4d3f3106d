//! The segments that the leader has pinned for one mapped file. This module is pure.
//!
//! Not here: sending the changes (`mapped/pins.rs`).
//! Invariant: a segment counts as pinned only from its answer until its release is planned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pando_types::request::{PIN_TIME, PinSegments};
use pando_types::{InodeId, SegmentId};

/// A pin outlasts an outage of the rest of its time.
const RENEW_AFTER: Duration = Duration::from_secs(PIN_TIME.as_secs() / 6);

pub(crate) struct PinnedSegments {
    inode: InodeId,
    holder: u64,
    /// When each was pinned. `None` if the present leader may or may not know of it.
    since: BTreeMap<SegmentId, Option<Instant>>,
}

impl PinnedSegments {
    pub(super) fn new(inode: InodeId, holder: u64) -> PinnedSegments {
        PinnedSegments { inode, holder, since: BTreeMap::new() }
    }

    pub(super) fn request(&self, segments: &[SegmentId]) -> PinSegments {
        PinSegments { inode: self.inode, holder: self.holder, segments: segments.to_vec(), is_release: false }
    }

    /// Those of `needed` whose pins must be asked for.
    pub(super) fn due(&mut self, needed: &BTreeSet<SegmentId>, now: Instant) -> Vec<SegmentId> {
        let is_due = |id: &SegmentId| self.since.entry(*id).or_default().is_none_or(|at| now >= at + RENEW_AFTER);
        needed.iter().copied().filter(is_due).collect()
    }

    pub(super) fn confirm(&mut self, segments: &[SegmentId], sent: Instant) {
        self.since.extend(segments.iter().map(|id| (*id, Some(sent))));
    }

    pub(super) fn take_unneeded(&mut self, needed: &BTreeSet<SegmentId>) -> Vec<SegmentId> {
        self.since.extract_if(.., |id, _| !needed.contains(id)).map(|(id, _)| id).collect()
    }

    pub(super) fn doubt_all(&mut self) {
        self.since.values_mut().for_each(|since| *since = None);
    }
}

#[cfg(test)]
mod tests {
    use pando_types::{SessionId, SlotId};

    use super::*;

    #[test]
    fn pin_is_asked_for_until_it_is_confirmed_and_again_before_it_ends() {
        let id = SegmentId::new(SessionId(1), SlotId(0), 1);
        let needed = BTreeSet::from([id]);
        let now = Instant::now();
        let mut pinned = PinnedSegments::new(InodeId(7), 1);
        assert_eq!([pinned.due(&needed, now), pinned.due(&needed, now)], [[id], [id]]);
        pinned.confirm(&[id], now);
        assert_eq!(pinned.due(&needed, now), []);
        assert_eq!(pinned.due(&needed, now + PIN_TIME / 2), [id]);
        assert_eq!(pinned.take_unneeded(&needed), []);
        assert_eq!(pinned.take_unneeded(&BTreeSet::new()), [id]);
    }
}

//! The dead segments of a shard that restore points need.
//!
//! Invariant: until the leader of shard 0 has said which points remain, all of them are held.

use std::collections::BTreeSet;

use pando_engine::keys::segment::DeadSegment;
use pando_types::{Generation, SegmentId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Among more segments, those few that are counted twice until the next scan do not matter.
const COUNTED_IDS_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct HeldSegments {
    /// No restore point needs a segment that has died in this generation or before.
    released: Mutex<Generation>,
    pub count: Mutex<HeldCount>,
    /// Notified when the count is outdated.
    pub scan_due: Notify,
}

/// The held segments that the last scan has found, and those that have died since.
#[derive(Debug, Default)]
pub(crate) struct HeldCount {
    /// The generation that was released, and the Raft term, when the scan began.
    pub released: Generation,
    pub term: u64,
    pub bytes: u64,
    pub last_death: Option<Generation>,
    /// A scan may find a segment before the effect of its death arrives.
    pub ids: BTreeSet<SegmentId>,
}

impl HeldCount {
    pub fn add(&mut self, id: SegmentId, record: &DeadSegment) {
        if self.ids.len() < COUNTED_IDS_MAX && !self.ids.insert(id) {
            return;
        }
        self.bytes += record.length;
        self.last_death = self.last_death.max(record.died);
    }
}

impl HeldSegments {
    pub fn released(&self) -> Generation {
        *self.released.lock()
    }

    /// Returns the bytes that stay held, unless a scan must count them first.
    pub fn release(&self, generation: Generation, term: u64) -> Option<u64> {
        let mut released = self.released.lock();
        *released = generation.max(*released);
        let count = self.count.lock();
        if count.term == term && count.released >= *released {
            return Some(count.bytes);
        }
        self.scan_due.notify_one();
        None
    }
}

#[cfg(test)]
mod tests {
    use pando_types::{SessionId, SlotId};

    use super::*;

    #[test]
    fn segment_that_a_scan_and_an_effect_report_counts_once() {
        let mut count = HeldCount::default();
        for number in [1, 2, 1] {
            let record = DeadSegment { length: 10, died: Some(Generation(number)) };
            count.add(SegmentId::new(SessionId(1), SlotId(0), number), &record);
        }
        assert_eq!((count.bytes, count.last_death), (20, Some(Generation(2))));
    }
}

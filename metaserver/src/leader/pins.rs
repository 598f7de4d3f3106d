//! The segments that clients need as the bases of mapped pages, also after their death.
//!
//! Pins are only in the leader's memory, and clients repeat them to a new leader. They outlast a
//! session, because a mount that is cut off keeps its pages.
//! Invariant: a segment that was reported as safe is not deleted while its pin and its file last.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_engine::{Kv, ReadError, read};
use pando_types::holdings::SlotMask;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::request::{PIN_TIME, PinSegments};
use pando_types::{Errno, FsError, InodeId, SegmentId, SessionId};
use tokio::time::Instant;

use super::Leader;

/// The most pins of a shard, at about 200 bytes each. They cover some TiB of mapped files.
const PINS_MAX: usize = 512 << 10;
/// A pin with more holders cannot be released, and ends in time.
const HOLDERS_MAX: usize = 8;
/// The least time between two searches for pins that have ended.
const SWEEP_PAUSE: Duration = Duration::from_secs(60);

/// A session, and the number of its open file.
type Holder = (SessionId, u64);

#[derive(Default)]
pub(super) struct PinTable {
    pins: BTreeMap<(SegmentId, InodeId), Pin>,
    swept: Option<Instant>,
}

struct Pin {
    until: Instant,
    /// `None` for many, so that a dataset costs the same for any number of mounts.
    holders: Option<Vec<Holder>>,
}

impl PinTable {
    /// Returns false if the table is full.
    fn add(&mut self, key: (SegmentId, InodeId), holder: Holder, now: Instant) -> bool {
        if self.pins.len() >= PINS_MAX && !self.pins.contains_key(&key) {
            return false;
        }
        let pin = self.pins.entry(key).or_insert(Pin { until: now, holders: Some(Vec::new()) });
        pin.until = now + PIN_TIME;
        if let Some(holders) = pin.holders.as_mut().filter(|holders| !holders.contains(&holder)) {
            holders.push(holder);
        }
        pin.holders.take_if(|holders| holders.len() > HOLDERS_MAX);
        true
    }

    fn release(&mut self, key: (SegmentId, InodeId), holder: Holder) {
        let Some(holders) = self.pins.get_mut(&key).and_then(|pin| pin.holders.as_mut()) else { return };
        holders.retain(|other| *other != holder);
        if holders.is_empty() {
            self.pins.remove(&key);
        }
    }

    fn sweep(&mut self, now: Instant) {
        if self.swept.is_none_or(|at| now >= at + SWEEP_PAUSE) {
            self.swept = Some(now);
            self.pins.retain(|_, pin| now < pin.until);
        }
    }

    fn files_of(&self, id: SegmentId) -> Vec<InodeId> {
        self.pins.range((id, InodeId(0))..=(id, InodeId(u64::MAX))).map(|((_, file), _)| *file).collect()
    }
}

impl Leader {
    /// Returns the segments that are safe: pinned, and not being deleted.
    pub(crate) async fn pin_segments(
        &self,
        session: SessionId,
        request: PinSegments,
    ) -> Result<Vec<SegmentId>, FsError> {
        let PinSegments { inode, holder, mut segments, is_release } = request;
        if segments.len() > SEGMENTS_PER_REQUEST_MAX {
            return Err(Errno::E2BIG.into());
        }
        {
            let now = Instant::now();
            let mut table = self.pins.lock();
            table.sweep(now);
            if is_release {
                segments.into_iter().for_each(|id| table.release((id, inode), (session, holder)));
                return Ok(Vec::new());
            }
            segments.retain(|id| id.slot() == inode.slot() && table.add((*id, inode), (session, holder), now));
        }
        // After the pin, so that the collector sees it if the segment dies later.
        let live = self.replica.read(|view| {
            let check = |id: &SegmentId| Ok(read::is_segment_live(view, *id)?.then_some(*id));
            segments.iter().map(check).filter_map(Result::transpose).collect()
        });
        live.await
    }

    /// Removes the pinned segments from a list of dead ones.
    pub(crate) async fn retain_unpinned(&self, dead: &mut Vec<SegmentId>) -> Result<(), FsError> {
        if dead.is_empty() {
            return Ok(());
        }
        self.wait_for_claims(SessionId::LEADER, SlotMask::of(dead.iter().map(|id| id.slot()))).await?;
        self.pins.lock().sweep(Instant::now());
        let view = self.replica.kv.view();
        let is_gone = |file| matches!(read::getattr(&view, file), Err(ReadError::Refused(Errno::ENOENT)));
        dead.retain(|id| {
            let files = self.pins.lock().files_of(*id);
            files.into_iter().all(is_gone)
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pando_types::SlotId;

    use super::*;

    #[test]
    fn pin_ends_with_its_last_release_or_with_many_holders_in_time() {
        let id = SegmentId::new(SessionId(1), SlotId(0), 1);
        let key = (id, InodeId(7));
        let [first, second] = [(SessionId(1), 1), (SessionId(1), 2)];
        let now = Instant::now();
        let mut table = PinTable::default();
        table.add(key, first, now);
        table.add(key, second, now);
        table.release(key, second);
        assert_eq!(table.files_of(id), [InodeId(7)]);
        table.release(key, first);
        assert_eq!(table.files_of(id), []);

        let many = Vec::from_iter((0..=HOLDERS_MAX as u64).map(|session| (SessionId(session), 1)));
        assert!(many.iter().all(|holder| table.add(key, *holder, now)));
        many.into_iter().for_each(|holder| table.release(key, holder));
        table.sweep(now + PIN_TIME / 2);
        assert_eq!(table.files_of(id), [InodeId(7)]);
        table.sweep(now + PIN_TIME);
        assert_eq!(table.files_of(id), []);
    }
}

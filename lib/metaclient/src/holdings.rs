//! Which slots this client uses, and what it has declared to each shard.
//!
//! A new leader waits for a silent client only in its declared slots. A client that uses no slot of
//! a shard declares itself away, and stops polling it. This module is pure. Not here: sending
//! declarations (`recall_loop/declare.rs`).
//!
//! Invariant: a lease is accepted only in a slot that the shard has recorded, whatever has become
//! of the declarations without an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_types::holdings::{Declaration, Holdings, SlotMask};
use pando_types::limits::LEASE_MS;
use pando_types::{ShardId, SlotId};
use tokio::time::Instant;

/// A slot is in use for this long after its last request. Its leases have expired by then, and so
/// have the answers that the kernel has cached under them.
const IDLE_TIME: Duration = Duration::from_millis(2 * LEASE_MS + 5000);

#[derive(Default)]
pub(crate) struct OwnHoldings {
    /// When each slot last had a request or a lease.
    used: BTreeMap<SlotId, Instant>,
    /// When each slot last had an open file.
    open: BTreeMap<SlotId, Instant>,
    /// When each slot last had a request for the read lease of a file.
    read: BTreeMap<SlotId, Instant>,
    /// The slots of the files with write leases.
    written: BTreeSet<SlotId>,
    /// The shards that the session has joined.
    shards: BTreeMap<ShardId, ShardHoldings>,
    /// The number of the last declaration.
    number: u64,
    /// A split may have copied a declaration to a shard that the session has yet to join.
    has_declared: bool,
    /// The predecessor's written files are not known yet, so a new leader must wait in every slot.
    is_taking_over: bool,
}

struct ShardHoldings {
    /// What the shard has recorded, if that is known.
    recorded: Option<Holdings>,
    /// The slots that it has recorded in any case.
    certain: SlotMask,
    /// The number of the last declaration to it.
    number: u64,
    declaring: Arc<tokio::sync::Mutex<()>>,
}

impl OwnHoldings {
    pub(crate) fn begin_session(&mut self) {
        self.shards.clear();
        self.has_declared = false;
        self.is_taking_over = false;
    }

    /// The shards may have any declaration of a predecessor, with a number below `first_number`.
    pub(crate) fn continue_session(&mut self, first_number: u64) {
        self.number = first_number;
        self.has_declared = true;
        self.is_taking_over = true;
    }

    pub(crate) fn note_joined(&mut self, shard: ShardId) {
        let recorded = if self.has_declared { None } else { Some(Holdings::ANY) };
        let certain = recorded.map_or(SlotMask::NONE, Holdings::leased_slots);
        self.shards.entry(shard).or_insert_with(|| ShardHoldings {
            recorded,
            certain,
            number: 0,
            declaring: Arc::default(),
        });
    }

    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
    }

    /// Records a request. Returns whether it must wait for a declaration.
    pub(crate) fn note_request(&mut self, shard: ShardId, slot: SlotId, wants_leases: bool) -> bool {
        self.used.insert(slot, Instant::now());
        self.shards.get(&shard).is_some_and(|known| {
            let is_present = shard == ShardId(0) || matches!(known.recorded, Some(Holdings::Present(_)));
            !known.certain.has(slot) && (wants_leases || !is_present || self.read.contains_key(&slot))
        })
    }

    /// Records that the next request wants a lease, even if the client caches no directories.
    pub(crate) fn note_read(&mut self, slot: SlotId) {
        self.read.insert(slot, Instant::now());
    }

    /// Records a lease. Returns false if it must be ignored.
    pub(crate) fn note_lease(&mut self, shard: ShardId, slot: SlotId) -> bool {
        let is_declared = self.shards.get(&shard).is_some_and(|known| known.certain.has(slot));
        if is_declared {
            self.used.insert(slot, Instant::now());
        }
        is_declared
    }

    /// Records the slots that have open files, and forgets the idle slots.
    pub(crate) fn note_open(&mut self, slots: impl Iterator<Item = SlotId>) {
        let now = Instant::now();
        self.open.extend(slots.map(|slot| (slot, now)));
        self.open.retain(|_, at| now < *at + IDLE_TIME);
        self.read.retain(|_, at| now < *at + IDLE_TIME);
        self.used.retain(|_, at| now < *at + IDLE_TIME);
    }

    pub(crate) fn note_written(&mut self, slots: impl Iterator<Item = SlotId>) {
        self.written = slots.collect();
        self.is_taking_over = false;
    }

    pub(crate) fn is_away(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|known| known.recorded == Some(Holdings::Away))
    }

    /// The lock that lets concurrent requests share one declaration.
    pub(crate) fn declaring(&self, shard: ShardId) -> Option<Arc<tokio::sync::Mutex<()>>> {
        Some(self.shards.get(&shard)?.declaring.clone())
    }

    /// The declaration that a shard with these slots needs, if it has recorded something else.
    pub(crate) fn begin(
        &mut self,
        shard: ShardId,
        slots: &[(SlotId, SlotId)],
        wants_leases: bool,
    ) -> Option<Declaration> {
        let within = |times: &BTreeMap<SlotId, Instant>| {
            SlotMask::of(slots.iter().flat_map(|(first, last)| times.range(first..=last)).map(|(slot, _)| *slot))
        };
        let used = within(&self.used);
        let holdings = if self.is_taking_over {
            Holdings::ANY
        } else if shard != ShardId(0) && used.union(within(&self.open)) == SlotMask::NONE {
            Holdings::Away
        } else {
            let written = slots.iter().flat_map(|(first, last)| self.written.range(first..=last));
            Holdings::Present(SlotMask::of(written.copied()).union(if wants_leases {
                used
            } else {
                within(&self.read)
            }))
        };
        let known = self.shards.get_mut(&shard).filter(|known| known.recorded != Some(holdings))?;
        self.number += 1;
        self.has_declared = true;
        known.recorded = None;
        known.certain = known.certain.intersection(holdings.leased_slots());
        known.number = self.number;
        Some(Declaration { number: self.number, holdings })
    }

    /// Records that a shard has confirmed a declaration.
    pub(crate) fn confirm(&mut self, shard: ShardId, declaration: Declaration) {
        if let Some(known) = self.shards.get_mut(&shard).filter(|known| known.number == declaration.number) {
            known.recorded = Some(declaration.holdings);
            known.certain = declaration.holdings.leased_slots();
        }
    }

    /// Whether a declaration has slots in which leases are not accepted yet.
    pub(crate) fn adds_slots(&self, shard: ShardId, declaration: Declaration) -> bool {
        let certain = self.shards.get(&shard).map_or(SlotMask::NONE, |known| known.certain);
        declaration.holdings.leased_slots().without(certain) != SlotMask::NONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);
    const SLOTS: &[(SlotId, SlotId)] = &[(SlotId(10), SlotId(19))];

    fn declare(own: &mut OwnHoldings) -> Option<Holdings> {
        let declaration = own.begin(SHARD, SLOTS, true)?;
        own.confirm(SHARD, declaration);
        Some(declaration.holdings)
    }

    fn using(slot: SlotId) -> OwnHoldings {
        let mut own = OwnHoldings::default();
        own.note_joined(SHARD);
        assert!(!own.note_request(SHARD, slot, true));
        assert_eq!(declare(&mut own), Some(Holdings::Present(SlotMask::of([slot]))));
        assert_eq!(declare(&mut own), None);
        own
    }

    #[test]
    fn lease_in_a_new_slot_is_ignored_until_the_shard_has_recorded_the_slot() {
        let mut own = using(SlotId(11));
        assert!(own.note_request(SHARD, SlotId(12), true));
        let declaration = own.begin(SHARD, SLOTS, true).unwrap();
        assert!(own.note_lease(SHARD, SlotId(11)) && !own.note_lease(SHARD, SlotId(12)));
        own.confirm(SHARD, declaration);
        assert!(own.note_lease(SHARD, SlotId(12)));
    }

    #[tokio::test(start_paused = true)]
    async fn open_file_keeps_a_client_at_an_idle_shard() {
        let mut own = using(SlotId(11));
        tokio::time::advance(IDLE_TIME).await;
        own.note_open([SlotId(11)].into_iter());
        assert_eq!(declare(&mut own), Some(Holdings::Present(SlotMask::NONE)));
        tokio::time::advance(IDLE_TIME).await;
        own.note_open(std::iter::empty());
        assert_eq!(declare(&mut own), Some(Holdings::Away));
    }

    #[tokio::test(start_paused = true)]
    async fn write_lease_keeps_its_slot_declared() {
        let mut own = using(SlotId(11));
        tokio::time::advance(IDLE_TIME).await;
        own.note_written([SlotId(11)].into_iter());
        own.note_open([SlotId(11)].into_iter());
        assert_eq!(declare(&mut own), None);
    }

    #[tokio::test(start_paused = true)]
    async fn departure_without_an_answer_may_or_may_not_be_recorded() {
        let mut own = using(SlotId(11));
        tokio::time::advance(IDLE_TIME).await;
        own.note_open(std::iter::empty());
        let departure = own.begin(SHARD, SLOTS, true).unwrap();
        assert!(!own.is_away(SHARD) && !own.note_lease(SHARD, SlotId(11)));
        assert!(own.note_request(SHARD, SlotId(11), false));
        declare(&mut own);
        own.confirm(SHARD, departure);
        assert!(!own.is_away(SHARD));
    }

    #[test]
    fn shard_that_may_have_a_copied_declaration_gets_one_of_its_own() {
        let mut own = using(SlotId(11));
        own.note_joined(ShardId(2));
        assert!(own.note_request(ShardId(2), SlotId(20), false) && !own.note_lease(ShardId(2), SlotId(20)));
    }
}

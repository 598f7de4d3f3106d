//! The metrics of a member. Each byte that it reads through the group counts for one source.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pando_metrics::Page;

use super::CacheGroup;
use super::flights::Obtained;

#[derive(Default)]
pub(super) struct GroupCounters {
    pub own_bytes: AtomicU64,
    pub peer_bytes: AtomicU64,
    pub missed_bytes: AtomicU64,
    pub sent_bytes: AtomicU64,
    pub redirects: AtomicU64,
    pub failures: AtomicU64,
    pub refusals: AtomicU64,
    pub copied_bytes: AtomicU64,
    pub uncopied_segments: AtomicU64,
}

impl GroupCounters {
    pub fn count_read(&self, obtained: &Obtained, is_own: bool) {
        let missed = u64::from(obtained.store_bytes);
        let hits = if is_own { &self.own_bytes } else { &self.peer_bytes };
        hits.fetch_add((obtained.blocks.bytes.len() as u64).saturating_sub(missed), Relaxed);
        self.missed_bytes.fetch_add(missed, Relaxed);
    }
}

impl CacheGroup {
    pub(crate) fn add_metrics(&self, page: &mut Page) {
        let members = self.members();
        let failed = members.peers.iter().filter(|peer| peer.has_failed() || peer.rate.is_slow()).count();
        let (held_bytes, pinned_bytes) = self.held.usage();
        page.number("cache_group_members", "Members that serve the cache group", members.peers.len() as u64);
        page.number("cache_group_failed_members", "Members that do not answer this one", failed as u64);
        page.number("cache_group_capacity_bytes", "Size of the caches of all members", members.capacity_bytes());
        page.number("cache_group_held_bytes", "Size of the pieces that this member holds", held_bytes);
        page.number("cache_group_pinned_bytes", "Size of its pinned pieces", pinned_bytes);
        page.number("cache_group_buffer_bytes", "Buffer memory in use for the cache group", self.budget.usage().0);
        let counters = &self.counters;
        for (name, help, counter) in [
            ("cache_group_own_bytes_total", "Bytes read from this member's own pieces", &counters.own_bytes),
            ("cache_group_peer_bytes_total", "Bytes read that another member had", &counters.peer_bytes),
            ("cache_group_missed_bytes_total", "Bytes read that the store had to send", &counters.missed_bytes),
            ("cache_group_sent_bytes_total", "Bytes sent to other members", &counters.sent_bytes),
            ("cache_group_redirects_total", "Readers sent on to another reader", &counters.redirects),
            ("cache_group_failures_total", "Times that another member was left out", &counters.failures),
            ("cache_group_refusals_total", "Connections refused", &counters.refusals),
            ("cache_group_lost_pieces_total", "Pieces found damaged, or taken by the kernel", &self.held.lost),
            ("cache_group_copied_bytes_total", "Staged bytes that a partner has taken", &counters.copied_bytes),
            ("cache_group_uncopied_segments_total", "Segments that no partner has taken", &counters.uncopied_segments),
        ] {
            page.number(name, help, counter.load(Relaxed));
        }
    }
}

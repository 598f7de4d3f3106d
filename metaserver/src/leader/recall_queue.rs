//! The recalls that wait for one client, and how far the client has acknowledged them.
//!
//! Not here: waiting (`recalls.rs`). Invariant: a numbered message is sent with every answer until
//! the client acknowledges it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use pando_metrics::SERVER;
use pando_types::InodeId;
use pando_types::limits::RECALLS_PER_ANSWER_MAX;
use pando_types::request::{InodeRange, Listener, Recalled};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::clients::POLL_TTL;

pub(super) struct RecallQueue {
    /// The delegations to recall. They are sent once, because a waiting request adds them again.
    delegations: BTreeSet<InodeId>,
    /// The unacknowledged messages, by number.
    messages: BTreeMap<u64, Message>,
    /// The orphans in `messages`.
    orphans: HashSet<InodeId>,
    last_number: u64,
    /// The client's state in its last poll, with the attachment number that it must use.
    pub listener: Listener,
    /// The client has confirmed its attachment number, so it has dropped all earlier leases.
    pub is_attached: bool,
    /// The term of the last poll. The client may have leases from the leaders of later terms.
    pub term: u64,
    pub has_polled: bool,
    /// The time of the last poll, or of the queue's creation.
    pub last_poll: Instant,
    /// Wakes the waiting poll.
    pub wake: Arc<Notify>,
    /// Notified when the client polls or its session ends.
    pub progress: Arc<Notify>,
    /// The last listener of this term for which the record of kept files was brought up to date.
    pub logged: Option<Listener>,
    /// The orphans that the last poll has reported open, until they are logged.
    pub open_orphans: Vec<InodeId>,
    /// The ranges of an earlier summary, with its time.
    pub sample: Option<(Instant, Vec<InodeRange>)>,
    /// `None` if the last poll had none.
    pub summary: Option<OpenSummary>,
    /// Somebody waits for a summary from after this time.
    summary_wanted: Option<Instant>,
}

/// Where a client has files open. It had none in other ranges, at some moment after `after`.
#[derive(Debug, Clone)]
pub(crate) struct OpenSummary {
    pub ranges: Vec<InodeRange>,
    /// `None` if the moment is not known.
    pub after: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    /// The client must drop its cache of this directory.
    Lease(InodeId),
    /// The client must report whether it has this orphan open.
    Orphan(InodeId),
}

impl RecallQueue {
    pub fn new(now: Instant) -> RecallQueue {
        RecallQueue {
            delegations: BTreeSet::new(),
            messages: BTreeMap::new(),
            orphans: HashSet::new(),
            last_number: 0,
            listener: Listener::default(),
            is_attached: false,
            term: 0,
            has_polled: false,
            last_poll: now,
            wake: Arc::default(),
            progress: Arc::default(),
            logged: None,
            open_orphans: Vec::new(),
            sample: None,
            summary: None,
            summary_wanted: None,
        }
    }

    /// Whether the last poll is at most [`POLL_TTL`] old.
    pub fn is_polled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_poll) <= POLL_TTL
    }

    /// Whether the client may still rely on its leases.
    pub fn has_valid_leases(&self, now: Instant) -> bool {
        self.is_attached && self.is_polled(now)
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.delegations.is_empty()
    }

    /// Queues the recall of a lease, and returns the number of the message.
    pub fn push_lease(&mut self, directory: InodeId) -> u64 {
        self.push(Message::Lease(directory))
    }

    pub fn push_orphan(&mut self, inode: InodeId) {
        if self.orphans.insert(inode) {
            SERVER.open_file_questions.inc();
            self.push(Message::Orphan(inode));
        }
    }

    pub fn push_delegation(&mut self, directory: InodeId) {
        self.delegations.insert(directory);
        self.wake.notify_one();
    }

    /// Has the waiting poll answered, so that the next one brings a summary from after `time`.
    pub fn hurry_summary(&mut self, time: Instant) {
        if !self.is_summary_enough(time) && self.summary_wanted.replace(time) < Some(time) {
            self.wake.notify_one();
        }
    }

    /// Returns whether this is the summary that [`Self::hurry_summary`] has asked for.
    pub fn set_summary(&mut self, summary: Option<OpenSummary>) -> bool {
        self.summary = summary;
        let Some(wanted) = self.summary_wanted else { return false };
        if !self.is_summary_enough(wanted) {
            // The client has polled in another way meanwhile. Only its next poll is new enough.
            self.wake.notify_one();
            return false;
        }
        self.summary_wanted = None;
        true
    }

    /// A client without a summary is asked about each file.
    pub fn is_summary_enough(&self, time: Instant) -> bool {
        self.summary.as_ref().is_none_or(|summary| summary.after >= Some(time))
    }

    /// By the client's last poll.
    pub fn may_have_open(&self, file: InodeId) -> bool {
        let lists_file = |summary: &OpenSummary| summary.ranges.binary_search(&InodeRange::of(file)).is_ok();
        self.summary.as_ref().is_none_or(lists_file)
    }

    fn push(&mut self, message: Message) -> u64 {
        self.last_number += 1;
        self.messages.insert(self.last_number, message);
        self.wake.notify_one();
        self.last_number
    }

    /// Removes the messages up to `number`, and returns the orphans in them.
    pub fn acknowledge(&mut self, number: u64) -> Vec<InodeId> {
        let rest = self.messages.split_off(&number.saturating_add(1));
        let orphans = std::mem::replace(&mut self.messages, rest).into_values().filter_map(|message| match message {
            Message::Orphan(inode) => Some(inode),
            Message::Lease(_) => None,
        });
        let orphans: Vec<InodeId> = orphans.collect();
        for inode in &orphans {
            self.orphans.remove(inode);
        }
        orphans
    }

    /// Builds the answer to a poll.
    pub fn next_answer(&mut self) -> Recalled {
        let delegations = std::mem::take(&mut self.delegations).into_iter().collect();
        let Listener { attachment, dropped, .. } = self.listener;
        let mut recalled = Recalled { attachment, number: dropped, delegations, ..Recalled::default() };
        for (number, message) in self.messages.iter().take(RECALLS_PER_ANSWER_MAX) {
            recalled.number = *number;
            match message {
                Message::Lease(directory) => recalled.leases.push(*directory),
                Message::Orphan(inode) => recalled.nameless.push(*inode),
            }
        }
        recalled
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn polls_are_answered_at_once_until_a_summary_is_new_enough() {
        let [old, wanted] = [Instant::now(), Instant::now() + POLL_TTL];
        let summary = |time| Some(OpenSummary { ranges: Vec::new(), after: Some(time) });
        let is_woken = |queue: &RecallQueue| queue.wake.notified().now_or_never().is_some();
        let mut queue = RecallQueue::new(old);
        queue.set_summary(summary(old));
        queue.hurry_summary(wanted);
        assert!(is_woken(&queue));
        assert!(!queue.set_summary(summary(old)) && is_woken(&queue));
        assert!(queue.set_summary(summary(wanted)));
        queue.hurry_summary(wanted);
        assert!(!is_woken(&queue));
    }
}

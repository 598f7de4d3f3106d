//! Logs which files a client that waits through outages may have open, so that every later leader
//! keeps them if the client is cut off.
//!
//! Not here: keeping those files (`silent_clients.rs`).
//! Invariant: the record of an expired session ends only after the next session has one.

use std::time::Duration;

use pando_engine::{Kv, read};
use pando_rpc::time_scale::session_ttl;
use pando_types::caller::TenantId;
use pando_types::kept_files::KeptFiles;
use pando_types::limits::OPEN_RANGES_MAX;
use pando_types::request::{InodeRange, Listener};
use pando_types::{Command, FeatureLevel, FsError, InodeId, RangeSet, SessionId};
use tokio::time::Instant;
use tracing::{debug, warn};

use super::Leader;
use super::clients::POLL_TTL;
use super::recall_queue::RecallQueue;

/// A slow log must not cost the client its leases. A later poll tries again.
const LOG_TIME_MAX: Duration = Duration::from_millis(200);
/// The time between two samples of a client's open files, in session TTLs. Only the ranges in both
/// are logged, so a reader of one file after another causes no log entry.
const SAMPLE_TTLS: u32 = 2;
/// A record has room for the ranges of a poll, and for as many files with write leases.
const LISTED_RANGES_MAX: usize = 2 * OPEN_RANGES_MAX;

/// What a poll has to log.
enum PollNews {
    Listener(Listener),
    /// The ranges of two samples in a row.
    LastingRanges(Vec<InodeRange>),
    OpenOrphans(Vec<InodeId>),
}

/// What a client's last poll has said.
struct LastPoll {
    ranges: Vec<InodeRange>,
    /// The client has renewed its session afterwards, and may have opened further files.
    is_outdated: bool,
}

impl Leader {
    /// Call it for each poll of an open session.
    pub(super) async fn log_poll(&self, session: SessionId) {
        if self.replica.proposer.level() < FeatureLevel::KEPT_FILES {
            return;
        }
        let Some(news) = self.clients.with_queue(session, take_news).flatten() else { return };
        let logging = Box::pin(async {
            match news {
                PollNews::Listener(listener) => self.log_listener(session, listener).await,
                PollNews::LastingRanges(ranges) => self.log_lasting_ranges(session, &ranges).await,
                PollNews::OpenOrphans(orphans) => self.log_open_orphans(session, &orphans).await,
            }
        });
        let logged = tokio::time::timeout(LOG_TIME_MAX, logging).await;
        if !matches!(logged, Ok(Ok(()))) {
            debug!(%session, ?logged, "cannot log the open files of a client yet");
        }
    }

    async fn log_listener(&self, session: SessionId, listener: Listener) -> Result<(), FsError> {
        // A leader that has failed during an expiry leaves a record without unlisted files.
        let has_unlisted = self.kept_files(session)?.map(|files| files.has_unlisted);
        if has_unlisted != listener.waits.then_some(true) {
            self.propose_kept_files(session, listener.waits.then_some(KeptFiles::UNKNOWN)).await?;
        }
        if let Some(previous) = listener.previous_session
            && previous != session
            && TenantId::of(previous) == TenantId::of(session)
            && self.kept_files(previous)?.is_some()
        {
            self.open_files.ask_again();
            self.propose_kept_files(previous, None).await?;
        }
        self.clients.with_queue(session, |queue| queue.logged = Some(listener));
        Ok(())
    }

    async fn log_lasting_ranges(&self, session: SessionId, ranges: &[InodeRange]) -> Result<(), FsError> {
        let files = listing(&self.existing_inodes(ranges)?, true);
        if self.kept_files(session)?.is_some_and(|logged| logged != files) {
            self.propose_kept_files(session, Some(files)).await?;
        }
        Ok(())
    }

    async fn log_open_orphans(&self, session: SessionId, orphans: &[InodeId]) -> Result<(), FsError> {
        let Some(logged) = self.kept_files(session)? else { return Ok(()) };
        let mut inodes = RangeSet::from_iter(logged.listed.iter().map(|(start, end)| (start.0, end.0)));
        for orphan in orphans {
            inodes.insert(orphan.0, orphan.0.saturating_add(1));
        }
        let files = listing(&inodes, true);
        if files != logged {
            self.propose_kept_files(session, Some(files)).await?;
        }
        Ok(())
    }

    /// Completes the record of a session that is about to expire, if this leader has had its polls.
    pub(super) async fn log_last_poll(&self, session: SessionId) -> Result<(), FsError> {
        if self.replica.proposer.level() < FeatureLevel::KEPT_FILES {
            return Ok(());
        }
        if self.kept_files(session)?.is_none() {
            if self.knows_client(session) {
                return Ok(());
            }
            // Its first poll may be lost. An empty record keeps the files that it has unlinked.
            return self.propose_kept_files(session, Some(KeptFiles::default())).await;
        }
        let poll = self.last_poll(session);
        if poll.as_ref().is_none_or(|poll| poll.is_outdated) {
            let shard = self.replica.shard;
            warn!(%shard, %session, "all removed files stay for a while, because a silent mount may have any open");
        }
        let Some(poll) = poll else { return Ok(()) };
        let mut inodes = self.existing_inodes(&poll.ranges)?;
        // The client may have opened these after its last poll.
        for file in self.leased_files(session) {
            inodes.insert(file.0, file.0.saturating_add(1));
        }
        self.propose_kept_files(session, Some(listing(&inodes, poll.is_outdated))).await
    }

    /// Whether the log has what the client's polls say, or this leader has opened the session and
    /// got no poll.
    fn knows_client(&self, session: SessionId) -> bool {
        let is_known = |queue: &mut RecallQueue| queue.logged.is_some() || queue.is_attached && !queue.has_polled;
        self.clients.with_queue(session, is_known) == Some(true)
    }

    fn last_poll(&self, session: SessionId) -> Option<LastPoll> {
        let silence = self.clients.silence_of(session);
        let term = self.replica.group.term();
        self.clients.with_queue(session, |queue| {
            if queue.term != term {
                return None;
            }
            let ranges = queue.summary.as_ref()?.ranges.clone();
            Some(LastPoll { ranges, is_outdated: queue.last_poll.elapsed() > silence + POLL_TTL })
        })?
    }

    /// Leaves out the ids that are not given out yet. A silent client cannot open such files, and
    /// they include all further checkpoints of a job that was restarted elsewhere.
    fn existing_inodes(&self, ranges: &[InodeRange]) -> Result<RangeSet, FsError> {
        let view = self.replica.kv.view();
        let mut inodes = RangeSet::default();
        for range in ranges {
            let next = read::next_inode(&view, range.first().slot()).map_err(|error| self.replica.read_error(error))?;
            let end = range.last().0.saturating_add(1);
            inodes.insert(range.first().0, end.min(next.0));
        }
        Ok(inodes)
    }

    /// The record of a session, as this replica has applied it so far.
    pub(super) fn kept_files(&self, session: SessionId) -> Result<Option<KeptFiles>, FsError> {
        let files = read::kept_files(&self.replica.kv.view(), self.replica.shard, session);
        files.map_err(|error| self.replica.read_error(error))
    }

    async fn propose_kept_files(&self, session: SessionId, files: Option<KeptFiles>) -> Result<(), FsError> {
        self.replica.proposer.propose_own(Command::KeepFiles { session, files }).await.map(drop)
    }
}

fn take_news(queue: &mut RecallQueue) -> Option<PollNews> {
    let Listener { waits, previous_session, .. } = queue.listener;
    if !queue.logged.is_some_and(|logged| logged.waits == waits && logged.previous_session == previous_session) {
        return Some(PollNews::Listener(queue.listener));
    }
    let is_due = queue.sample.as_ref().is_none_or(|(taken, _)| taken.elapsed() >= session_ttl() * SAMPLE_TTLS);
    if !waits {
        return None;
    }
    if !queue.open_orphans.is_empty() {
        return Some(PollNews::OpenOrphans(std::mem::take(&mut queue.open_orphans)));
    }
    if !is_due {
        return None;
    }
    let ranges = &queue.summary.as_ref()?.ranges;
    let (_, mut lasting) = queue.sample.replace((Instant::now(), ranges.clone()))?;
    lasting.retain(|range| ranges.binary_search(range).is_ok());
    Some(PollNews::LastingRanges(lasting))
}

fn listing(inodes: &RangeSet, has_unlisted: bool) -> KeptFiles {
    let listed = inodes.iter().take(LISTED_RANGES_MAX).map(|(start, end)| (InodeId(start), InodeId(end)));
    KeptFiles { listed: listed.collect(), has_unlisted: has_unlisted || inodes.len() > LISTED_RANGES_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::OpenSummary;

    fn ranges(inodes: &[u64]) -> Vec<InodeRange> {
        inodes.iter().map(|inode| InodeRange::of(InodeId(*inode))).collect()
    }

    fn poll(queue: &mut RecallQueue, open: &[u64]) -> Option<Vec<InodeRange>> {
        queue.set_summary(Some(OpenSummary { ranges: ranges(open), after: None }));
        match take_news(queue)? {
            PollNews::LastingRanges(ranges) => Some(ranges),
            PollNews::Listener(_) | PollNews::OpenOrphans(_) => panic!("only the ranges are new"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_ranges_that_stay_open_between_two_samples_are_logged() {
        let mut queue = RecallQueue::new(Instant::now());
        queue.listener.waits = true;
        assert!(matches!(take_news(&mut queue), Some(PollNews::Listener(_))));
        queue.logged = Some(queue.listener);
        assert_eq!(poll(&mut queue, &[1000, 2000]), None);
        assert_eq!(poll(&mut queue, &[1000, 3000]), None);
        tokio::time::advance(session_ttl() * SAMPLE_TTLS).await;
        assert_eq!(poll(&mut queue, &[1000, 3000]), Some(ranges(&[1000])));
        assert_eq!(poll(&mut queue, &[1000, 3000]), None);
    }

    #[test]
    fn ranges_beyond_the_limit_count_as_unlisted() {
        let inodes = |count: usize| RangeSet::from_iter((0..count as u64).map(|at| (2 * at, 2 * at + 1)));
        assert!(!listing(&inodes(LISTED_RANGES_MAX), false).has_unlisted);
        let cut = listing(&inodes(LISTED_RANGES_MAX + 1), false);
        assert!(cut.has_unlisted && cut.listed.len() == LISTED_RANGES_MAX);
    }
}

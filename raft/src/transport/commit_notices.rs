//! Holds back an append that only tells a follower the commit index. The next entry carries that
//! index too, so a busy shard sends one message for each entry instead of two.
//!
//! Invariants: no append is taken from the library while an earlier one is on its way, so an answer
//! never renews the leader lease from a later time. The first append and those with entries are
//! sent at once.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use crate::raft_types::Types;

/// Longer than one caller takes for its next change. A follower applies the last entry this late.
const DELAY_MAX: Duration = Duration::from_millis(3);

type Append = AppendEntriesRequest<Types>;

/// The same appends, without the empty ones that another follows within [`DELAY_MAX`].
pub(super) fn merge<S>(appends: S) -> impl Stream<Item = Append> + Send + Unpin + 'static
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    let merged = stream::unfold((appends.fuse(), true), |(mut appends, is_first)| async move {
        let mut append = appends.next().await?;
        let deadline = Instant::now() + DELAY_MAX;
        while !is_first && append.entries.is_empty() {
            let Ok(Some(next)) = tokio::time::timeout_at(deadline, appends.next()).await else { break };
            append = next;
        }
        Some((append, (appends, false)))
    });
    merged.boxed()
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc::unbounded;
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::raft_types::{EntryPayload, LeaderId, LogId, RaftEntry, Vote};

    fn append(committed: u64, entries: u64) -> Append {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let entry = |index| RaftEntry::new(LogId::new(leader_id, committed + index), EntryPayload::Blank);
        let committed = Some(LogId::new(leader_id, committed));
        Append {
            vote: Vote { leader_id, committed: true },
            prev_log_id: committed,
            leader_commit: committed,
            entries: (1..=entries).map(entry).collect(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_notice_that_nothing_follows_is_sent_and_late() {
        let (sender, appends) = unbounded();
        for (committed, entries) in [(1, 0), (1, 1), (2, 0), (2, 1), (3, 0)] {
            sender.unbounded_send(append(committed, entries)).unwrap();
        }
        let begun = Instant::now();
        let describe = |sent: Append| (sent.leader_commit.unwrap().index, sent.entries.len(), begun.elapsed());
        let sent: Vec<_> = merge(appends).map(describe).take(4).collect().await;
        let now = Duration::ZERO;
        assert_eq!(sent, [(1, 0, now), (1, 1, now), (2, 1, now), (3, 0, DELAY_MAX)]);
    }
}

//! Answers the polls of the members of cache groups. Not here: the lists (`node/cache_groups.rs`).

use pando_types::cache_group::{MemberChanges, POLL_WAIT, PollCacheGroup, STAGED_SESSIONS_PER_MEMBER_MAX};
use pando_types::caller::Caller;
use pando_types::{Errno, FsError, ShardId};

use crate::node::LocalNode;
use crate::node::cache_groups::MemberLists;

pub(super) async fn poll(node: &LocalNode, caller: &Caller, poll: PollCacheGroup) -> Result<MemberChanges, FsError> {
    let staged = poll.offer.as_ref().map_or(0, |offer| offer.staged.len());
    if !poll.group.is_valid() || staged > STAGED_SESSIONS_PER_MEMBER_MAX {
        return Err(FsError::user(Errno::EINVAL));
    }
    let root = node.leading_replica(ShardId(0))?;
    // A deposed leader would report that all who have found the new one have left.
    root.fence().await?;
    let term = root.group.term();
    let mut last_change = with_lists(node, term, |lists| lists.record(caller, &poll))?;
    if let Some(known) = poll.known.filter(|known| known.term == term && !poll.is_leaving) {
        let _ = tokio::time::timeout(POLL_WAIT, last_change.wait_for(|number| *number != known.number)).await;
    }
    let changes = with_lists(node, term, |lists| lists.changes(caller.tenant, &poll));
    changes.ok_or_else(|| FsError::unavailable("the list of members was reset"))
}

fn with_lists<T>(node: &LocalNode, term: u64, work: impl FnOnce(&mut MemberLists) -> T) -> T {
    let mut lists = node.cache_groups.lock();
    lists.take_if(|lists| lists.term() < term);
    let lists = lists.get_or_insert_with(|| MemberLists::new(term));
    node.cluster.tenants.with_table(|table| lists.sweep(&table.withdrawn));
    work(lists)
}

//! Answers the pages of scans, on leaders and followers.
//!
//! Not here: reading the records (engine). Invariants: a replica answers only after it has caught
//! up with the index in the request. Pages are read at the lowest priority of the processor.
//! On a node with many changes, scans take about [`BUSY_CORE_SHARE`] of the cores.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::{Kv, ReadError, read};
use pando_types::caller::{Caller, TenantId};
use pando_types::request::{AppliedIndex, InodeSum, NameRow, ScanNames, ScanPage, SumInodes};
use pando_types::{Errno, FsError, ProjectId, ShardId};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use crate::node::LocalNode;

/// The pages that a process reads at the same time. Each takes a thread and a few MiB.
const PAGES_MAX: usize = 4;
static PAGES: Semaphore = Semaphore::const_new(PAGES_MAX);
/// A node is busy above this many log entries a second. Then a low priority is not enough, because
/// a scan also takes caches and memory bandwidth.
const BUSY_ENTRIES_PER_SECOND: f64 = 200.0;
const BUSY_CORE_SHARE: f64 = 0.03;
/// Far below the time that a client waits for a page.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A follower that needs longer to catch up leaves the page to the leader.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) async fn applied(node: &LocalNode, shard: ShardId) -> Result<AppliedIndex, FsError> {
    let replica = node.leading_replica(shard)?;
    replica.read(|_| Ok(AppliedIndex { shard, index: replica.group.applied_index() })).await
}

pub(crate) async fn names(node: &LocalNode, caller: &Caller, request: ScanNames) -> Result<ScanPage<NameRow>, FsError> {
    page(node, caller, request.applied, move |view, slots, is_visible| {
        read::scan_names(view, slots, &request, is_visible)
    })
    .await
}

pub(crate) async fn sums(node: &LocalNode, caller: &Caller, request: SumInodes) -> Result<ScanPage<InodeSum>, FsError> {
    page(node, caller, request.applied, move |view, slots, is_visible| {
        read::sum_inodes(view, slots, &request, is_visible)
    })
    .await
}

/// ESTALE if this node cannot answer for the cursor's slot.
async fn page<T: Send + 'static>(
    node: &LocalNode,
    caller: &Caller,
    applied: AppliedIndex,
    read: impl FnOnce(&AnyView<'_>, &Slots, &dyn Fn(ProjectId) -> bool) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, FsError> {
    let replica = node.replicas().into_iter().find(|replica| replica.shard == applied.shard).ok_or(Errno::ESTALE)?;
    let deadline = Instant::now() + CATCH_UP_TIME_MAX;
    while replica.group.applied_index() < applied.index {
        if Instant::now() >= deadline {
            return Err(Errno::ESTALE.into());
        }
        tokio::time::sleep(CATCH_UP_INTERVAL).await;
    }
    let permit = PAGES.acquire().await.map_err(|_| FsError::bug("the scans are closed"))?;
    let (tenant, (sender, answer)) = (caller.tenant, oneshot::channel());
    let begun = Instant::now();
    let applied_before = applied_entries(node);
    let scan = move || {
        // SAFETY: `nice` takes no pointer. On Linux it changes only this thread, which ends here.
        unsafe { libc::nice(19) };
        let view = replica.kv.view();
        // All three come from one view. A replica that is installing an image has no mark.
        let page = (|| {
            view_is_whole(&view, applied.shard)?;
            let (slots, projects) = (read::slots(&view, applied.shard)?, read::projects(&view, applied.shard)?);
            read(&view, &slots, &|project| tenant == TenantId::DEFAULT || projects.tenant_id_of(project) == tenant)
        })();
        let page = page.map_err(|error| replica.read_error(error));
        drop(sender.send((page, thread_time(), permit)));
    };
    let failed = |_| FsError::unavailable("a scan could not be started");
    std::thread::Builder::new().name("scan".into()).spawn(scan).map_err(failed)?;
    let (page, worked, permit) = answer.await.map_err(|_| FsError::bug("a scan failed"))?;
    let entries = applied_entries(node).saturating_sub(applied_before);
    if is_busy(entries, begun.elapsed()) {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // The pause delays the next page, so a scan of a few pages stays fast.
        tokio::spawn(async move {
            tokio::time::sleep_until(begun + page_interval(worked, cores)).await;
            drop(permit);
        });
    }
    page
}

/// A single entry says nothing about a rate.
fn is_busy(entries: u64, during: Duration) -> bool {
    entries > 1 && entries as f64 > BUSY_ENTRIES_PER_SECOND * during.as_secs_f64()
}

/// The sum over this node's replicas.
fn applied_entries(node: &LocalNode) -> u64 {
    node.replicas().iter().map(|replica| replica.group.applied_index()).sum()
}

/// The CPU time that this thread has used.
fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

/// How long a page that took `worked` of CPU time keeps its permit on a busy node.
fn page_interval(worked: Duration, cores: usize) -> Duration {
    worked.mul_f64(PAGES_MAX as f64 / (BUSY_CORE_SHARE * cores as f64)).min(PAUSE_MAX)
}

fn view_is_whole(view: &AnyView<'_>, shard: ShardId) -> Result<(), ReadError> {
    let mark = pando_engine::View::get(view, &pando_engine::keys::shard::applied_key(shard))?;
    mark.map(drop).ok_or(Errno::ESTALE.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn node_is_busy_above_200_entries_a_second() {
        assert!(is_busy(21, 100 * MS));
        assert!(!is_busy(19, 100 * MS));
        assert!(!is_busy(1, MS));
    }

    #[test]
    fn pages_on_a_busy_node_take_3_percent_of_the_cores_and_never_time_out() {
        for cores in [2, 64] {
            let busy_cores = PAGES_MAX as f64 * (10 * MS).div_duration_f64(page_interval(10 * MS, cores));
            assert_eq!((100.0 * busy_cores / cores as f64).round(), 3.0);
        }
        assert_eq!(page_interval(1000 * MS, 2), PAUSE_MAX);
    }
}

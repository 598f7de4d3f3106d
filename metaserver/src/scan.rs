//! Answers the pages of scans, on leaders and followers.
//!
//! Not here: reading the records (engine). Invariants: a replica answers only after it has caught
//! up with the index in the request. Pages are read at the lowest priority of the processor.

use std::time::Duration;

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
static PAGES: Semaphore = Semaphore::const_new(4);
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
        drop((sender.send(page.map_err(|error| replica.read_error(error))), permit));
    };
    let failed = |_| FsError::unavailable("a scan could not be started");
    std::thread::Builder::new().name("scan".into()).spawn(scan).map_err(failed)?;
    answer.await.map_err(|_| FsError::bug("a scan failed"))?
}

fn view_is_whole(view: &AnyView<'_>, shard: ShardId) -> Result<(), ReadError> {
    let mark = pando_engine::View::get(view, &pando_engine::keys::shard::applied_key(shard))?;
    mark.map(drop).ok_or(Errno::ESTALE.into())
}

//! The requests of administrators: checks, garbage collection, and changes of the cluster.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use pando_engine::kv::any::AnyView;
use pando_types::caller::Caller;
use pando_types::request::{ClusterRequest, Collected, FsckReport, Response};
use pando_types::{Errno, ErrorKind, FsError, ShardId};
use tokio::sync::Semaphore;

use super::{Service, answer, mount_summary};
use crate::backup::requests as backup;
use crate::cross_shard::{cut_off, fragments};
use crate::node::LocalNode;
use crate::placement::map::refused;
use crate::placement::settings::configure;
use crate::placement::{advice, membership, merges, pools, shards};
use crate::projects::{settings, usage};
use crate::status::compare;
use crate::tenants::{links, withdraw};
use crate::{access_keys, qos, store_check, store_move, upgrade};

/// How long a client should wait while the same long operation runs for another client.
const BUSY_WAIT_MS: u64 = 500;

pub(super) async fn dispatch(
    service: &Service,
    node: &LocalNode,
    caller: &Caller,
    request: ClusterRequest,
) -> Result<Response, FsError> {
    match request {
        ClusterRequest::RunFsck(request) => answer(request, |r| fsck(service, node, r.shard)).await,
        ClusterRequest::CompareReplicas(request) => answer(request, |r| compare::now(node, r.shard)).await,
        ClusterRequest::ForgetSilentClients(request) => answer(request, |r| forget_silent(node, r.shard)).await,
        ClusterRequest::CollectGarbage(request) => answer(request, |r| collect(service, node, r.shard)).await,
        ClusterRequest::ChangeNode(request) => {
            answer(request, |r| membership::change_node(node, r.node, r.change)).await
        }
        ClusterRequest::TransferShard(request) => answer(request, |r| shards::transfer(node, r.shard, r.to)).await,
        ClusterRequest::SplitShard(request) => answer(request, |r| shards::split(node, r.shard)).await,
        ClusterRequest::MoveReplica(request) => {
            answer(request, |r| shards::move_replica(node, r.shard, r.from, r.to)).await
        }
        ClusterRequest::ReadActivity(request) => answer(request, |_| qos::activity::sample_cluster(node)).await,
        ClusterRequest::ReadMountOverview(request) => answer(request, |_| mount_summary::overview(node)).await,
        ClusterRequest::ListSessions(request) => answer(request, |_| withdraw::list_sessions(node)).await,
        ClusterRequest::EvictSession(request) => answer(request, |r| withdraw::evict(node, r.session)).await,
        ClusterRequest::SetRevoked(request) => answer(request, |r| withdraw::set_revoked(node, caller, r)).await,
        ClusterRequest::ListRevoked(request) => answer(request, |_| withdraw::list_revoked(node)).await,
        ClusterRequest::RaiseLevel(request) => answer(request, |_| upgrade::raise_level(node)).await,
        ClusterRequest::ChangeProject(request) => answer(request, |r| settings::change(node, r)).await,
        ClusterRequest::RecountProjects(request) => answer(request, |r| usage::recount(node, r.shard)).await,
        ClusterRequest::MoveStore(request) => answer(request, |r| store_move::run(node, r)).await,
        ClusterRequest::CreateAccessKey(request) => answer(request, |r| access_keys::create(node, r.holder)).await,
        ClusterRequest::FindAccessKey(request) => answer(request, |r| access_keys::find(node, r.id)).await,
        ClusterRequest::ListAccessKeys(request) => answer(request, |_| access_keys::list(node)).await,
        ClusterRequest::RevokeAccessKey(request) => answer(request, |r| access_keys::revoke(node, r.id)).await,
        ClusterRequest::CheckSegments(request) => answer(request, |r| store_check::check_segments(node, r)).await,
        ClusterRequest::FindSegmentUsers(request) => answer(request, |r| store_check::find_users(node, r)).await,
        ClusterRequest::FindCrossingLinks(request) => answer(request, |r| links::find_crossing(node, r)).await,
        ClusterRequest::ListCutOffSnapshots(request) => answer(request, |_| cut_off::snapshots(node)).await,
        ClusterRequest::MakeRestorePoint(request) => answer(request, |r| backup::make_point(node, r.is_full)).await,
        ClusterRequest::SetBackup(request) => answer(request, |r| Box::pin(backup::set(node, r.change))).await,
        ClusterRequest::AcceptRestore(request) => answer(request, |_| backup::accept(node)).await,
        ClusterRequest::PinRestorePoints(request) => answer(request, |_| ready(backup::pin(node))).await,
        ClusterRequest::ConfigurePlacement(request) => answer(request, |r| configure(node, r.changes)).await,
        ClusterRequest::MergeShards(request) => answer(request, |r| merges::request(node, r.shards)).await,
        ClusterRequest::ReadAdvice(request) => answer(request, |_| ready(advice::read(node))).await,
        ClusterRequest::TakePrivateBlock(request) => answer(request, |r| pools::take_block(node, r.pool)).await,
        ClusterRequest::ReserveShards(request) => answer(request, |r| pools::reserve(node, r)).await,
        ClusterRequest::FragmentDirectory(request) => {
            answer(request, |r| ready(fragments::request(node, r.directory))).await
        }
    }
}

/// Bounds the shards that this node checks at the same time.
#[derive(Clone)]
pub(super) struct FsckThreads(Arc<Semaphore>);

impl Default for FsckThreads {
    /// Half of the cores stay free for the clients, except on the smallest machines.
    fn default() -> FsckThreads {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        FsckThreads(Arc::new(Semaphore::new((cores / 2).max(2))))
    }
}

async fn fsck(service: &Service, node: &LocalNode, shard: ShardId) -> Result<FsckReport, FsError> {
    let leader = node.leader(shard)?;
    let thread = service.fsck_threads.0.clone().acquire_owned().await;
    let check = move |view: &AnyView<'_>| {
        // The check continues even if its request is dropped.
        let _thread = thread;
        pando_engine::fsck(view, shard)
    };
    let mut report = leader.replica.read_long(check).await?;
    report.problems.extend(leader.stalled.purge_problems());
    if shard == ShardId(0) {
        // Damage can make this search fail, and must then be reported itself.
        match cut_off::problems(node).await {
            Ok(problems) => report.problems.extend(problems),
            // A node of an older release cannot take part.
            Err(error) if error.errno == Errno::EOPNOTSUPP => {}
            Err(error) if error.kind == ErrorKind::Corrupt || !report.problems.is_empty() => {}
            Err(error) => return Err(FsError::unavailable(error.detail)),
        }
    }
    Ok(report)
}

async fn forget_silent(node: &LocalNode, shard: ShardId) -> Result<(), FsError> {
    Box::pin(node.leader(shard)?.forget_silent_clients()).await
}

async fn collect(service: &Service, node: &LocalNode, shard: ShardId) -> Result<Collected, FsError> {
    let leader = node.leader(shard)?;
    backup::require_accepted(node)?;
    // A purge that had to wait is tried again at once.
    leader.has_detached.store(true, Ordering::Release);
    let collector = service.collector(shard).ok_or_else(|| FsError::unavailable("the server is stopping"))?;
    let collected =
        collector.collect_now(backup::release_held(node, &leader)).await.ok_or_else(|| busy("a collection"))?;
    if collected.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
        require_store(node).await?;
    }
    collected
}

/// Turns a failure of the store into a refusal. The client would repeat its request for an hour.
async fn require_store(node: &LocalNode) -> Result<(), FsError> {
    let store = node.cluster.store.opened().map_err(|error| refused(Errno::EIO, &error.detail))?;
    Box::pin(store.check()).await.map_err(|error| refused(Errno::EIO, &error.to_string()))
}

fn busy(operation: &str) -> FsError {
    let detail = format!("{operation} is already running");
    FsError { kind: ErrorKind::Throttled(BUSY_WAIT_MS), errno: Errno::EBUSY, detail }
}

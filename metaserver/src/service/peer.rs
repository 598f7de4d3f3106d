//! The requests of other nodes: Raft messages, replicas, and parts of cross-shard changes.

use std::future::ready;

use bytes::Bytes;
use futures::FutureExt;
use pando_engine::keys::slots::Slots;
use pando_raft::PeerError;
use pando_types::caller::Caller;
use pando_types::command::SentBy;
use pando_types::comparison::DigestProgress;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::request::{ConfirmReads, ConfirmedReads, FindSegmentsInUse, NodeClocks, PeerRequest, Response};
use pando_types::{Command, Errno, FsError, ProjectId, Reply, SegmentId, ShardId};

use super::answer;
use crate::backup::requests as backup;
use crate::collect::{history, leaks};
use crate::cross_shard::{away_sessions, logged, outcome, removed, snapshots};
use crate::damage::{self, audit};
use crate::node::LocalNode;
use crate::placement::{fitness, map, membership, merges, shards, survey};
use crate::projects::{escrow, kept, moves, nesting, retag, unused, usage};
use crate::status::node_report;
use crate::{incarnation, qos, store_move, tenants};

pub(super) async fn dispatch(node: &LocalNode, caller: &Caller, request: PeerRequest) -> Result<Response, FsError> {
    match request {
        PeerRequest::RaftMessage(request) => answer(request, |r| raft(node, r.shard, r.message)).await,
        PeerRequest::Join(request) => answer(request, |r| membership::join(node, caller.release, r)).await,
        PeerRequest::StartReplica(request) => {
            answer(request, |r| node.add_replica(r.shard, Slots::of(r.slots), r.voter)).await
        }
        PeerRequest::StopReplica(request) => answer(request, |r| node.remove_replica(r.shard, r.members_at)).await,
        PeerRequest::ChooseHalf(request) => answer(request, |r| shards::choose_half(node, r)).await,
        PeerRequest::TakePart(request) => answer(request, |r| propose_part(node, r.shard, r.command)).await,
        PeerRequest::ReadOutcome(request) => answer(request, |r| outcome::resolve(node, r.intent, r.shard)).await,
        PeerRequest::FindSegmentsInUse(request) => answer(request, |r| segments_in_use(node, r)).await,
        PeerRequest::ContinueDigest(request) => answer(request, |r| digest_step(node, r.shard, r.index)).await,
        PeerRequest::ReadNodeReport(request) => {
            answer(request, |r| async move { Ok(Box::new(node_report::collect(node, r.epoch).await)) }).await
        }
        PeerRequest::FetchOperations(request) => {
            answer(request, |r| ready(qos::operations::answer(node, &r.wants))).await
        }
        PeerRequest::SampleActivity(request) => answer(request, |_| qos::activity::sample_node(node)).await,
        PeerRequest::ReportCommitted(request) => answer(request, |r| qos::bandwidth::record_committed(node, r)).await,
        PeerRequest::ListSegments(request) => answer(request, |r| store_move::list_segments(node, r)).await,
        PeerRequest::ReadTallies(request) => answer(request, |r| usage::of_shard(node, r)).await,
        PeerRequest::LocateDirectory(request) => answer(request, |r| nesting::parent(node, r.directory)).await,
        PeerRequest::StartRetag(request) => answer(request, |r| retag::mark(node, r.directory).boxed()).await,
        PeerRequest::AskAllowance(request) => answer(request, |r| escrow::ask(node, r).boxed()).await,
        PeerRequest::ChangeAllowance(request) => answer(request, |r| escrow::change(node, r)).await,
        PeerRequest::FreeUnused(request) => answer(request, |r| unused::free(node, r).boxed()).await,
        PeerRequest::FreeKept(request) => answer(request, |r| kept::free(node, r).boxed()).await,
        PeerRequest::PrepareMove(request) => answer(request, |r| moves::prepare(node, r).boxed()).await,
        PeerRequest::FinishMove(request) => answer(request, |r| moves::finish(node, r.directory).boxed()).await,
        PeerRequest::ReadInodeProjects(request) => answer(request, |r| tenants::inodes::read_projects(node, r)).await,
        PeerRequest::ReadNewerProjects(request) => answer(request, |r| tenants::newer_table(node, r.version)).await,
        PeerRequest::CountTenantSessions(request) => answer(request, |r| tenants::count_sessions(node, r.tenant)).await,
        PeerRequest::TraceAncestors(request) => answer(request, |r| removed::trace(node, r.directory).boxed()).await,
        PeerRequest::BeginIncarnation(request) => answer(request, |r| incarnation::begin(node, r.after).boxed()).await,
        PeerRequest::MoveLogged(request) => answer(request, |r| logged::move_now(node, r.shard).boxed()).await,
        PeerRequest::ConfirmReads(request) => answer(request, |r| confirm_reads(node, r).boxed()).await,
        PeerRequest::FindEndedSessions(request) => answer(request, |r| away_sessions::ended(node, r).boxed()).await,
        PeerRequest::ReadChain(request) => answer(request, |r| backup::read_chain(node, r).boxed()).await,
        PeerRequest::ConfigureBackup(request) => answer(request, |r| backup::configure(node, r.change).boxed()).await,
        PeerRequest::ReleaseSegments(request) => answer(request, |r| ready(backup::release(node, r.died))).await,
        PeerRequest::AnnounceMap(request) => answer(request, |r| ready(map::accept(node, *r.map))).await,
        PeerRequest::ConfirmFrozen(request) => answer(request, |r| merges::confirm(node, r).boxed()).await,
        PeerRequest::CheckClients(request) => answer(request, |_| ready(merges::require_new_clients(node))).await,
        PeerRequest::ReadShardSizes(request) => answer(request, |_| ready(Ok(survey::own_sizes(node)))).await,
        PeerRequest::EndEpoch(request) => answer(request, |r| merges::end_epoch(node, r.epoch).boxed()).await,
        PeerRequest::ReadSlotLinks(request) => answer(request, |r| node.slot_links(r).boxed()).await,
        PeerRequest::ReadInterimChanges(request) => {
            answer(request, |r| snapshots::read_interim_changes(node, r).boxed()).await
        }
        PeerRequest::ListFinishedSnapshots(request) => {
            answer(request, |r| snapshots::list_finished(node, r.of).boxed()).await
        }
        PeerRequest::ReadOverdue(request) => answer(request, |r| snapshots::read_overdue(node, r.shard).boxed()).await,
        PeerRequest::TracePast(request) => answer(request, |r| history::trace_past(node, r).boxed()).await,
        PeerRequest::SettleMoves(request) => {
            answer(request, |r| moves::settle_others(node, r.payer, ProjectId::NONE).boxed()).await
        }
        PeerRequest::CheckFitness(request) => answer(request, |r| fitness::is_fit(node, r).map(Ok).boxed()).await,
        PeerRequest::ReadClocks(request) => answer(request, |_| ready(Ok(clocks(node)))).await,
        PeerRequest::FindDamaged(request) => answer(request, |r| damage::find(node, r).boxed()).await,
        PeerRequest::MarkAncestors(request) => answer(request, |r| damage::mark(node, r).boxed()).await,
        PeerRequest::AuditSegments(request) => answer(request, |r| audit::audit_segments(node, r).boxed()).await,
        PeerRequest::AuditExtents(request) => answer(request, |r| audit::audit_extents(node, r).boxed()).await,
    }
}

fn clocks(node: &LocalNode) -> NodeClocks {
    NodeClocks { wall: node.cluster.clock.wall(), cluster: node.cluster.clock.cluster_time() }
}

async fn raft(node: &LocalNode, shard: ShardId, message: Bytes) -> Result<Bytes, FsError> {
    node.host.receive(shard, &message).await.map_err(|error| match error {
        PeerError::Unreachable(detail) => FsError::unavailable(detail),
        PeerError::TimedOut => FsError::unavailable(error.to_string()),
    })
}

async fn confirm_reads(node: &LocalNode, request: ConfirmReads) -> Result<ConfirmedReads, FsError> {
    node.leader(request.shard)?.confirm_reads_of_follower(request.reads, node.cluster.level.present()).await
}

async fn propose_part(node: &LocalNode, shard: ShardId, command: Command) -> Result<Reply, FsError> {
    if command.facts().sender != SentBy::AnyLeader {
        return Err(FsError::user(Errno::EPERM));
    }
    node.leader(shard)?.propose_part(command).await
}

async fn segments_in_use(node: &LocalNode, request: FindSegmentsInUse) -> Result<Vec<SegmentId>, FsError> {
    let FindSegmentsInUse { shard, segments: ids } = request;
    if ids.len() > SEGMENTS_PER_REQUEST_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    leaks::in_use_in_shard(&*node.leading_replica(shard)?, &ids).await
}

async fn digest_step(node: &LocalNode, shard: ShardId, index: u64) -> Result<DigestProgress, FsError> {
    let replica = node.replica(shard).ok_or_else(|| FsError::unavailable("it is not running"))?;
    replica.digest_step(index).await
}

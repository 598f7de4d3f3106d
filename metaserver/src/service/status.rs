//! The requests for the cluster's status, which change nothing and show no file.

use std::future::ready;

use futures::TryFutureExt;
use pando_engine::read;
use pando_types::request::{Response, StatusRequest};
use pando_types::{FsError, ShardId};

use super::{answer, read_shard};
use crate::node::LocalNode;
use crate::status;

pub(super) async fn dispatch(node: &LocalNode, request: StatusRequest) -> Result<Response, FsError> {
    match request {
        StatusRequest::ReadShardMap(request) => answer(request, |_| ready(node.hinted_map())).await,
        StatusRequest::ReadMountInfo(request) => answer(request, |_| ready(node.cluster.mount_info())).await,
        StatusRequest::ReadStatus(request) => answer(request, |_| status::at_leader(node)).await,
        StatusRequest::ReadClusterReport(request) => answer(request, |_| status::report(node).map_ok(Box::new)).await,
        StatusRequest::ListReplicas(request) => answer(request, |_| ready(Ok(node.replica_statuses()))).await,
        StatusRequest::ListStaged(request) => {
            answer(request, |_| read_shard(node, ShardId(0), |view| read::staged(view))).await
        }
        StatusRequest::ListUnstoredSessions(request) => {
            answer(request, |_| read_shard(node, ShardId(0), |view| read::unstored_sessions(view))).await
        }
        StatusRequest::ReadSnapshotTotals(request) => {
            answer(request, |r| read_shard(node, r.shard, move |view| read::snapshot_usage(view, r.shard))).await
        }
    }
}

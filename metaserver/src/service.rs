//! The entry point for requests: checks the cluster, calls the handler, and builds the answer.
//!
//! Each group of requests has a file. Not here: decoding and roles (rpc), the work itself (the
//! modules below). Invariant: every request is answered, also while the node is not running.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use pando_engine::ReadError;
use pando_engine::kv::any::AnyView;
use pando_rpc::Handler;
use pando_types::caller::Caller;
use pando_types::request::{Answer, Ask, Forwarding, Request, RequestMessage, Response, ResponseMessage};
use pando_types::shard_map::ClusterTag;
use pando_types::{Errno, ErrorKind, FeatureLevel, FsError, SessionId, ShardId};
use parking_lot::RwLock;

use crate::access_keys::KeyTenants;
use crate::collect::{Collector, Collectors};
use crate::incarnation;
use crate::leader::leases::scope;
use crate::node::LocalNode;
use parent_attrs::WantedParents;

mod any_replica;
mod cache_group;
mod cluster;
mod cluster_series;
mod detached;
mod file;
mod forwarding;
mod logged;
mod monitor;
mod mount_summary;
mod node_poll;
mod parent_attrs;
mod peer;
mod session;
mod status;
mod tenant;
mod writers;

/// Answers the requests to one node. Clones share their state.
#[derive(Default, Clone)]
pub struct Service {
    backend: Arc<RwLock<Backend>>,
    fsck_threads: cluster::FsckThreads,
    detached: detached::Permits,
    key_tenants: Arc<KeyTenants>,
    last_survey: Arc<cluster_series::LastSurvey>,
    /// The number of local replicas whose shard had no leader with a majority at the last check.
    pub(crate) leaderless: Arc<AtomicUsize>,
}

enum Backend {
    /// No node is running, for this reason.
    Unavailable(String),
    /// The reference is weak, so that the service does not keep a stopped node's databases open.
    Running(Weak<LocalNode>, Arc<Collectors>),
}

impl Default for Backend {
    fn default() -> Backend {
        Backend::Unavailable("the server is starting".into())
    }
}

impl Service {
    /// Starts answering requests. Until then they fail as `Unavailable`.
    pub(crate) fn serve(&self, node: &Arc<LocalNode>, collectors: Arc<Collectors>) {
        *self.backend.write() = Backend::Running(Arc::downgrade(node), collectors);
    }

    /// Makes all requests fail as `Unavailable`.
    pub(crate) fn refuse(&self, reason: String) {
        *self.backend.write() = Backend::Unavailable(reason);
    }

    pub(crate) fn node(&self) -> Result<Arc<LocalNode>, FsError> {
        match &*self.backend.read() {
            Backend::Unavailable(reason) => Err(FsError::unavailable(reason.clone())),
            Backend::Running(node, _) => node.upgrade().ok_or_else(|| FsError::unavailable("the server is stopping")),
        }
    }

    fn collector(&self, shard: ShardId) -> Option<Arc<Collector>> {
        let Backend::Running(_, collectors) = &*self.backend.read() else { return None };
        collectors.of(shard)
    }

    async fn forward(
        &self,
        caller: &Caller,
        message: RequestMessage,
        address: &str,
        timeout: Duration,
    ) -> Option<ResponseMessage> {
        forwarding::forward(&*self.node().ok()?, caller, message, address, timeout).await
    }

    async fn dispatch(&self, caller: &Caller, message: RequestMessage) -> Result<Response, FsError> {
        let (epoch, node) = (message.epoch, &*self.node()?);
        if let Some(panic) = node.supervisor().first_panic() {
            return Err(FsError::unavailable(format!("{panic}; restart the server")));
        }
        check_cluster(node, &message)?;
        node.cluster.level.check()?;
        incarnation::check(node, caller, &message)?;
        // Only the nodes of this cluster may raise its level.
        if matches!(message.request, Request::Peer(_)) && message.cluster == node.cluster.tag {
            node.cluster.level.raise(message.level)?;
        }
        node.cluster.clock.observe(message.generation);
        let session = session::of_request(&message.request).unwrap_or(caller.session);
        check_withdrawn(node, caller, session)?;
        if caller.peer.as_ref().is_some_and(|peer| peer.is_gateway) {
            Box::pin(self.key_tenants.check_gateway(node, caller, &message.request)).await?;
        }
        let result = match (caller.tenant_name(), message.request) {
            (None, Request::Read(read)) => file::read_inode(node, caller, epoch, read).await,
            (None, Request::File(request)) => file::dispatch(node, caller, epoch, request).await,
            // Boxed, so that rare requests do not enlarge the future of every request.
            (None, Request::Status(request)) => Box::pin(status::dispatch(node, request)).await,
            (None, Request::Cluster(request)) => Box::pin(cluster::dispatch(self, node, caller, request)).await,
            (None, Request::Peer(request)) => peer::dispatch(node, caller, request).await,
            (Some(name), request) => tenant::dispatch(node, caller, name, epoch, request).boxed().await,
        };
        // Checked again, so that a client does not take an eviction for the expiry of its session.
        check_withdrawn(node, caller, session).and(result)
    }
}

impl Handler for Service {
    async fn handle(&self, mut caller: Caller, mut message: RequestMessage) -> ResponseMessage {
        if let Some(leg) = message.forwarding.take() {
            if let Forwarding::To { address, timeout_ms } = &*leg {
                let timeout = Duration::from_millis((*timeout_ms).into());
                let answer = Box::pin(self.forward(&caller, message, address, timeout)).await;
                return answer.unwrap_or_else(|| ResponseMessage::new(Err(Forwarding::failure())));
            }
            caller = forwarding::first_sender(caller, *leg);
        }
        let (subject, node) = (scope::subject_of(&message.request), self.node().ok());
        let (carries_time, cluster) = (session::answer_carries_time(&message.request), message.cluster);
        // An older client has no use for them.
        let leases_links = scope::may_lease_links(&message.request)
            && Some(caller.release) >= FeatureLevel::LINK_LEASES.first_release();
        let is_live = !matches!(&message.request, Request::Read(read) if read.snapshot.is_some());
        let epoch = message.epoch;
        let wanted_parents = WantedParents::of(&message.request);
        let result = self.dispatch_measured(&caller, message).await;
        let Some(node) = node else { return ResponseMessage::new(result) };
        let result = result.map_err(|error| node.complete_redirect(error, &caller, epoch));
        let leasable = subject.and_then(|subject| scope::leasable_with(subject, &result));
        let links = result.as_ref().ok().filter(|_| leases_links).map(scope::links_leasable_with).unwrap_or_default();
        let leases = match leasable {
            None if links.is_empty() => Vec::new(),
            _ => node.grant_leases(caller.session, leasable.into_iter().flatten().chain(links)),
        };
        let time = if carries_time { node.cluster.clock.cluster_time() } else { None };
        let level = if cluster == node.cluster.tag { node.cluster.level.present() } else { FeatureLevel::FIRST };
        let written_elsewhere = match &result {
            Ok(answer) if is_live && level >= FeatureLevel::WRITE_LEASES => {
                writers::written_elsewhere(&node, caller.session, answer)
            }
            _ => Vec::new(),
        };
        let result = match wanted_parents {
            Some(parents) => result.map(|answer| parents.add_to(answer, &node)),
            None => result,
        };
        ResponseMessage { generation: node.cluster.clock.generation(), level, leases, time, result, written_elsewhere }
    }
}

/// Runs a handler and converts its answer to the wire form. The compiler checks that the handler
/// returns the answer type of the request.
fn answer<R: Ask, F>(request: R, handler: impl FnOnce(R) -> F) -> impl Future<Output = Result<Response, FsError>>
where
    F: Future<Output = Result<R::Answer, FsError>>,
{
    handler(request).map_ok(Answer::into_response)
}

/// Reads the state of a shard that this node leads.
async fn read_shard<T>(
    node: &LocalNode,
    shard: ShardId,
    read: impl FnOnce(&AnyView<'_>) -> Result<T, ReadError>,
) -> Result<T, FsError> {
    node.leading_replica(shard)?.read(read).await
}

/// Refuses a revoked certificate and an evicted session.
fn check_withdrawn(node: &LocalNode, caller: &Caller, session: SessionId) -> Result<(), FsError> {
    node.cluster.tenants.with_table(|table| table.withdrawn.check(caller.certificate(), session))
}

/// Refuses a request that is meant for another cluster, whose server had this address before.
fn check_cluster(node: &LocalNode, message: &RequestMessage) -> Result<(), FsError> {
    let cluster = message.cluster;
    if cluster == ClusterTag::UNKNOWN || cluster == node.cluster.tag {
        return Ok(());
    }
    if let Request::Peer(_) = message.request {
        let detail = "this node is of another cluster; check the addresses of both".to_owned();
        return Err(FsError { kind: ErrorKind::User, errno: Errno::EPERM, detail });
    }
    let detail = "another cluster's server has this address now; unmount, and mount the right cluster".to_owned();
    Err(FsError { kind: ErrorKind::OtherCluster, errno: Errno::EIO, detail })
}

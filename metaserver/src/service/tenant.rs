//! The requests of a tenant's clients: each is confined to the tenant, or refused.
//!
//! Not here: deciding what is the tenant's (`tenants/`). Invariant: no match has a catch-all arm,
//! so a new request does not compile until this file says what a tenant gets.

use std::collections::{BTreeMap, HashSet};
use std::future::ready;

use futures::FutureExt;
use pando_engine::read;
use pando_types::caller::Caller;
use pando_types::limits::COPIES_PER_READ_MAX;
use pando_types::problem::{ProblemKind, Problems};
use pando_types::project::{ProjectReport, TenantName};
use pando_types::report::{ClusterReport, FullReport, RootFigures, ShardFigures};
use pando_types::request::{
    Answer, ApplyChange, CopyPart, FileRequest, FoundFiles, InodeRead, InodeRef, InodeVersion, ListDamaged, Query,
    ReadLockHost, Request, Response, StatusRequest, Totals, WantedCopy, WantedLeases,
};
use pando_types::{Errno, ErrorKind, FsError, InodeId, MapEpoch, ProjectId, SessionId, ShardId};

use super::{answer, any_replica, file, read_shard};
use crate::node::LocalNode;
use crate::projects::usage;
use crate::qos::turn;
use crate::tenants::Tenant;
use crate::tenants::inodes::{live, unused_id};
use crate::{damage, status};

pub(super) async fn dispatch(
    node: &LocalNode,
    caller: &Caller,
    name: &TenantName,
    epoch: MapEpoch,
    request: Request,
) -> Result<Response, FsError> {
    let tenant = || Tenant::find(node, name);
    let confined = |tenant: Tenant| {
        let caller = Caller { tenant: tenant.id, ..caller.clone() };
        let confined = Confined { node, tenant, caller, epoch };
        if confined.caller.session != SessionId::LEADER {
            confined.check_session(confined.caller.session)?;
        }
        Ok::<_, FsError>(confined)
    };
    match request {
        Request::Read(read) => confined(tenant().await?)?.read(read).await,
        Request::File(request) => confined(tenant().await?)?.file(request).await,
        Request::Status(request) => match request {
            // Every client needs the addresses of the nodes and of the store.
            StatusRequest::ReadShardMap(_) => super::status::dispatch(node, request).await,
            StatusRequest::ReadMountInfo(_) => {
                tenant().await?;
                super::status::dispatch(node, request).await
            }
            StatusRequest::ReadClusterReport(request) => {
                let confined = confined(tenant().await?)?;
                answer(request, |_| Box::pin(confined.report())).await
            }
            StatusRequest::ListStaged(request) => {
                let confined = confined(tenant().await?)?;
                answer(request, |_| confined.staged()).await
            }
            StatusRequest::ListUnstoredSessions(request) => {
                let confined = confined(tenant().await?)?;
                answer(request, |_| confined.unstored_sessions()).await
            }
            StatusRequest::ReadStatus(_) | StatusRequest::ListReplicas(_) | StatusRequest::ReadSnapshotTotals(_) => {
                Err(not_for_tenants())
            }
        },
        Request::Cluster(_) | Request::Peer(_) => Err(not_for_tenants()),
    }
}

fn not_for_tenants() -> FsError {
    let detail = "this is about the whole cluster, so a tenant may not ask; use a certificate without a tenant".into();
    FsError { kind: ErrorKind::User, errno: Errno::EPERM, detail }
}

/// One request of a tenant.
struct Confined<'a> {
    node: &'a LocalNode,
    tenant: Tenant,
    caller: Caller,
    epoch: MapEpoch,
}

impl Confined<'_> {
    async fn read(&self, mut read: InodeRead) -> Result<Response, FsError> {
        let (node, tenant) = (self.node, self.tenant);
        let leader = node.reader_of(self.epoch, &self.caller, &read)?;
        let is_confirmed = read.is_for_any_replica();
        if is_confirmed {
            any_replica::confirm(node, &leader, WantedLeases { session: self.caller.session, leases: Vec::new() })
                .await?;
        }
        if let Some(generation) = &mut read.snapshot {
            *generation = tenant.confine_generation(node, &leader.replica, *generation).await?;
        }
        let snapshot = read.snapshot;
        let is_own = |inode| is_confirmed && tenant.has_in_local_state(node, InodeVersion { inode, snapshot });
        if !is_own(read.inode) {
            read.inode = tenant.confine(node, InodeVersion { inode: read.inode, snapshot }).await?;
        }
        if let Query::ReadCopies(query) = &mut read.query {
            // A longer list is refused.
            for wanted in query.wanted.iter_mut().take(COPIES_PER_READ_MAX).filter(|wanted| !is_own(wanted.inode)) {
                *wanted = WantedCopy { inode: unused_id(wanted.inode, 0), part: CopyPart::Content };
            }
        }
        if let Query::ReadUses(query) = &mut read.query {
            if query.others.len() > pando_types::limits::NOTES_PER_COMMAND_MAX {
                return Err(FsError::user(Errno::EINVAL));
            }
            let others = std::mem::take(&mut query.others);
            query.others = tenant.retain(node, others, |inode| InodeVersion { inode: *inode, snapshot }).await?;
        }
        let (inode, leads_upward) = (read.inode, leads_upward(&read.query));
        let response = file::read_inode(node, &self.caller, self.epoch, read).await?;
        if !leads_upward {
            return Ok(response);
        }
        // The tenant's root is its own parent.
        let parent = InodeRef::from_response(response)?;
        let is_inside = inode != tenant.root.directory()
            && tenant.has_inode(node, InodeVersion { inode: parent.id(), snapshot }).await?;
        Ok(if is_inside { parent } else { InodeRef::Elsewhere(inode) }.into_response())
    }

    async fn file(&self, mut request: FileRequest) -> Result<Response, FsError> {
        let (node, tenant) = (self.node, self.tenant);
        match &mut request {
            FileRequest::ApplyChange(change) => self.confine_change(change).await?,
            FileRequest::OpenSession(_) => {}
            // The id of a foreign segment is known only to those who may read its file.
            FileRequest::ReadForeignObject(_) => {}
            // A scan confines itself to the caller's tenant.
            FileRequest::ReadApplied(_) | FileRequest::ScanNames(_) | FileRequest::SumInodes(_) => {}
            // Each tenant has its own groups.
            FileRequest::PollCacheGroup(_) => {}
            // These count for the caller's session, which is checked.
            FileRequest::SendMountSummary(_) | FileRequest::ReportWorkers(_) | FileRequest::ReturnWrites(_) => {}
            FileRequest::JoinSession(join) => self.check_session(join.session)?,
            FileRequest::KeepAlive(keep) => self.check_session(keep.session)?,
            FileRequest::DeclareHoldings(declare) => self.check_session(declare.session)?,
            FileRequest::PollRecalls(poll) => self.check_session(poll.session)?,
            FileRequest::PollNode(poll) => self.check_session(poll.session)?,
            FileRequest::CloseSession(close) if tenant.has_session(close.session) => {}
            FileRequest::CloseSession(_) => return Ok(Response::Done),
            FileRequest::FindBlocker(find) => find.inode = self.confine_inode(find.inode).await?,
            FileRequest::PinSegments(pin) => pin.inode = self.confine_inode(pin.inode).await?,
            FileRequest::CheckUnchanged(check) => check.inode = self.confine_inode(check.inode).await?,
            FileRequest::ShareFile(share) => share.inode = self.confine_inode(share.inode).await?,
            FileRequest::ReadLockHost(read) => return self.lock_host(read.clone()).boxed().await,
            FileRequest::ListDamaged(list) => return self.list_damaged(*list).boxed().await,
            FileRequest::ReadRoom(read) => read.inode = self.confine_inode(read.inode).await?,
            FileRequest::TakeBandwidth(take) => take.project = self.confine_project(take.project).await?,
            FileRequest::ReadRoot(root) => return answer(root.clone(), |_| ready(Ok(tenant.root.directory()))).await,
            FileRequest::ReadTotals(totals) => return answer(totals.clone(), |r| self.totals(r.shard)).await,
            FileRequest::SumTotals(sum) if sum.shards.contains(&ShardId(0)) => {
                return answer(sum.clone(), |_| self.totals(ShardId(0))).await;
            }
            FileRequest::SumTotals(_) => return Ok(Totals::default().into_response()),
            FileRequest::ListChanges(list) => {
                let leader = node.leader(list.shard)?;
                let _turn = turn::of_changes_page(&leader, &self.caller).await?;
                return answer(list.clone(), |r| tenant.list_changes(node, r)).await;
            }
            FileRequest::ListSnapshots(list) => {
                // With repetitions, the snapshots of others could fill the answer, and be counted.
                let mut seen = HashSet::new();
                list.of.retain(|directory| seen.insert(*directory));
                return self.list_snapshots(request).await;
            }
            FileRequest::ListSnapshotsAtHome(_) => return self.list_snapshots(request).await,
            FileRequest::ListSchedules(_) => {
                let all: Vec<pando_types::Schedule> = self.run(request).await?;
                return Ok(tenant.retain(node, all, |schedule| live(schedule.directory)).await?.into_response());
            }
            FileRequest::ReadProjects(read) => {
                let inode = self.confine_inode(read.inode).await?;
                return Ok(self.projects(usage::of_inode(node, self.epoch, inode, tenant.root).boxed().await?));
            }
            FileRequest::ListProjects(_) => return self.list_projects().boxed().await,
            FileRequest::CheckRemovable(check) => {
                check.trees = tenant.retain(node, std::mem::take(&mut check.trees), |top| live(*top)).await?;
            }
            FileRequest::ListKeptSettings(_) => {
                let mut kept: Vec<ProjectId> = self.run(request).await?;
                kept.retain(|project| tenant.has_project(node, *project));
                return Ok(kept.into_response());
            }
            FileRequest::RestoreSettings(restore) => {
                restore.original = self.confine_project(restore.original).await?;
                restore.directory = tenant.confine(node, live(restore.directory)).await?;
            }
        }
        file::dispatch(node, &self.caller, self.epoch, request).await
    }

    async fn list_snapshots(&self, request: FileRequest) -> Result<Response, FsError> {
        Ok(self.tenant.retain_snapshots(self.node, self.run(request).await?).await?.into_response())
    }

    /// The host of somebody else stays unknown, even if it locks a file of the tenant.
    async fn lock_host(&self, mut request: ReadLockHost) -> Result<Response, FsError> {
        request.inode = self.confine_inode(request.inode).await?;
        let is_own = self.tenant.has_session(request.holder);
        let host: Vec<u8> = if is_own { self.run(FileRequest::ReadLockHost(request)).await? } else { Vec::new() };
        Ok(host.into_response())
    }

    async fn list_damaged(&self, mut request: ListDamaged) -> Result<Response, FsError> {
        request.top = self.confine_inode(request.top).await?;
        let mut page: FoundFiles = self.run(FileRequest::ListDamaged(request)).await?;
        // A hard link may be outside the tenant.
        for file in page.files.iter_mut().filter(|file| file.directories.len() > 1) {
            file.directories =
                self.tenant.retain(self.node, std::mem::take(&mut file.directories), |id| live(*id)).await?;
        }
        Ok(page.into_response())
    }

    /// Runs a request whose answer must still be confined.
    async fn run<T: Answer>(&self, request: FileRequest) -> Result<T, FsError> {
        T::from_response(file::dispatch(self.node, &self.caller, self.epoch, request).boxed().await?)
    }

    /// The session of somebody else counts as ended, whether it exists or not.
    fn check_session(&self, session: SessionId) -> Result<(), FsError> {
        if self.tenant.has_session(session) { Ok(()) } else { Err(FsError::stale("the session has ended")) }
    }

    async fn confine_inode(&self, inode: InodeId) -> Result<InodeId, FsError> {
        self.node.leader_of(self.epoch, inode)?;
        self.tenant.confine(self.node, live(inode)).await
    }

    /// Runs on the leader of shard 0, which must be confirmed before it finds a project missing.
    async fn confine_project(&self, project: ProjectId) -> Result<ProjectId, FsError> {
        let is_own = || self.tenant.has_project(self.node, project);
        let is_own = is_own() || read_shard(self.node, ShardId(0), |_| Ok(is_own())).await?;
        Ok(if is_own { project } else { ProjectId::of(unused_id(InodeId::ROOT, 0)) })
    }

    async fn confine_change(&self, ApplyChange { envelope, .. }: &mut ApplyChange) -> Result<(), FsError> {
        envelope.validate()?;
        self.check_session(envelope.op.session)?;
        let home = match envelope.command.facts().home.first() {
            Some(inode) => self.node.leader_of(self.epoch, inode)?,
            None => self.node.leader(ShardId(0))?,
        };
        self.tenant.confine_command(self.node, &home.replica, &mut envelope.command).await
    }

    async fn list_projects(&self) -> Result<Response, FsError> {
        // Shard 0 has the newest table. While it is down, the table does not change.
        if !self.node.is_down(ShardId(0)) {
            read_shard(self.node, ShardId(0), |_| Ok(())).await?;
        }
        Ok(self.projects(usage::of_tenant(self.node, self.tenant.root).await?))
    }

    /// Leaves out the projects of others, and every mention of them.
    fn projects(&self, mut reports: Vec<ProjectReport>) -> Response {
        reports.retain(|report| self.tenant.has_project(self.node, report.id));
        for ProjectReport { id, project, .. } in &mut reports {
            project.moving.take_if(|moving| !self.tenant.has_project(self.node, moving.to));
            project.epoch = 0;
            if *id == self.tenant.root {
                project.parent = ProjectId::NONE;
            }
        }
        reports.into_response()
    }

    /// Clients add up the totals of all shards, so shard 0 answers with the tenant's whole usage.
    async fn totals(&self, shard: ShardId) -> Result<Totals, FsError> {
        if shard != ShardId(0) {
            return Ok(Totals::default());
        }
        let sums = usage::sum(self.node, &[self.tenant.root]).await?;
        let used = sums.get(&self.tenant.root).copied().unwrap_or_default().used.amount();
        Ok(Totals { inodes: used.inodes, bytes: used.bytes })
    }

    async fn staged(&self) -> Result<Vec<(SessionId, String)>, FsError> {
        let mut staged = read_shard(self.node, ShardId(0), |view| read::staged(view)).await?;
        staged.retain(|(session, _)| self.tenant.has_session(*session));
        Ok(staged)
    }

    async fn unstored_sessions(&self) -> Result<Vec<SessionId>, FsError> {
        let mut sessions = read_shard(self.node, ShardId(0), |view| read::unstored_sessions(view)).await?;
        sessions.retain(|session| self.tenant.has_session(*session));
        Ok(sessions)
    }

    /// The nodes and whether they serve, with the tenant's own figures. Of the problems, only an
    /// outage is left, because the others may name directories and machines.
    async fn report(&self) -> Result<Box<FullReport>, FsError> {
        let FullReport {
            cluster,
            level,
            levels,
            store_moves,
            incompatible,
            client_releases: _,
            backup: _,
            shard_sizes: _,
            problem_codes: _,
            mut damaged_files,
        } = status::collect(self.node).await?;
        let ClusterReport { reporter, mount, shard_map, mut nodes, versions, certificate_ends, root, outage, .. } =
            cluster;
        for replica in nodes.iter_mut().flat_map(|node| node.replicas.iter_mut().flatten()) {
            (replica.applied, replica.load) = (0, None);
        }
        let (mut figures, mut root) = (ShardFigures::default(), root);
        if shard_map.shards.iter().all(|shard| shard.leader.is_some()) {
            figures.totals = self.totals(ShardId(0)).await?;
        }
        if let Some(RootFigures { sessions, applied, staged, leader: _, trim_rate: _ }) = &mut root {
            let own = self.tenant.sessions(self.node).await?;
            (*sessions, *applied, *staged) = (own.open, 0, own.staged);
        }
        if damaged_files > Some(0) {
            damaged_files = damage::count_below(self.node, self.tenant.root.directory(), u64::MAX).await.ok();
        }
        let mut problems = Problems::default();
        problems.add(ProblemKind::NoMajority, outage.clone());
        let cluster = ClusterReport {
            reporter,
            mount,
            shard_map,
            nodes,
            versions,
            certificate_ends,
            figures,
            root,
            outage,
            problems: problems.texts(),
        };
        Ok(Box::new(FullReport {
            cluster,
            level,
            levels,
            store_moves,
            incompatible,
            client_releases: BTreeMap::new(),
            shard_sizes: BTreeMap::new(),
            backup: None,
            problem_codes: problems.codes(),
            damaged_files,
        }))
    }
}

/// Whether the answer to a query may be an inode above the one that is asked.
fn leads_upward(query: &Query) -> bool {
    match query {
        Query::ReadParent(_) => true,
        Query::Lookup(_)
        | Query::GetAttr(_)
        | Query::ReadContent(_)
        | Query::ReadDir(_)
        | Query::ReadNames(_)
        | Query::ReadLink(_)
        | Query::ReadLogged(_)
        | Query::ReadCopies(_)
        | Query::ReadUses(_)
        | Query::ReadSharedBytes(_)
        | Query::ReadProjectId(_)
        | Query::GetXattr(_)
        | Query::ListXattr(_) => false,
    }
}

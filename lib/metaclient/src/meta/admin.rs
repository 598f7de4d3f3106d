//! Calls about the whole cluster: its map, state and health, and an operator's changes.
//!
//! Not here: calls about files. Figures that are spread over shards are added up here.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use pando_types::backup::RestorePoint;
use pando_types::backup_settings::{BackupChange, BackupSettings};
use pando_types::comparison::Comparison;
use pando_types::request::{
    AcceptRestore, Answer, ChangeNode, CollectGarbage, Collected, CompareReplicas, ForgetSilentClients,
    FragmentDirectory, FsckReport, ListSchedules, ListStaged, ListUnstoredSessions, MakeRestorePoint, MountInfo,
    MoveReplica, MoveStore, NodeChange, PinRestorePoints, RaiseLevel, ReadActivity, ReadMountInfo, ReadShardMap,
    ReadSnapshotTotals, ReadStatus, ReadTotals, RunFsck, SetBackup, SplitShard, Status, StoreCheck, SumTotals, Totals,
    TransferShard,
};
use pando_types::shard_map::ShardMap;
use pando_types::staging::lost_location;
use pando_types::{
    Command, Errno, FeatureLevel, FileKind, FileName, FsError, InodeId, NodeId, Schedule, SessionId, ShardId, SlotId,
};

use super::Meta;
use super::checks::passes_at_once;
use crate::connection::ROOT_SLOT;
use crate::link_rounds::{LinkRounds, LinkVerdict, ROUND_PAUSE};
use crate::report::{self, ClusterReport, FullReport, ReportError};
use crate::retry::{self, across_merges};

/// The shards that fsck asks at the same time. Each node bounds its own threads.
const CHECKS_IN_PARALLEL: usize = 1024;
/// How long a node may take for the totals of all its shards.
const SUM_TIME_MAX: Duration = Duration::from_secs(1);

impl Meta {
    /// How the cluster's data is stored. If the store moves afterwards, this connection cannot open
    /// another session.
    pub async fn mount_info(&self) -> Result<MountInfo, FsError> {
        let info = self.calls.ask(ROOT_SLOT, ReadMountInfo).await?;
        self.connection().store_moves.get_or_init(|| info.store_moves);
        Ok(info)
    }

    /// Fetches the shard map from a server, and routes by it from then on.
    pub async fn shard_map(&self) -> Result<ShardMap, FsError> {
        let map = self.calls.ask(ROOT_SLOT, ReadShardMap).await?;
        self.connection().router.adopt(map.clone());
        Ok(map)
    }

    /// The status reported by the leader of shard 0.
    pub async fn status(&self) -> Result<Status, FsError> {
        self.calls.ask(ROOT_SLOT, ReadStatus).await
    }

    /// See [`report::ask`].
    pub async fn report(&self) -> Result<ClusterReport, ReportError> {
        self.full_report().await.map(|report| report.cluster)
    }

    /// See [`report::ask_full`].
    #[doc(hidden)]
    pub async fn full_report(&self) -> Result<FullReport, ReportError> {
        let router = &self.connection().router;
        match report::ask_full(router.pool(), &router.seeds().join(",")).await {
            Ok(report) => Ok(report),
            Err(_) => report::ask_full(router.pool(), &router.addresses()).await,
        }
    }

    /// The sessions that have segments on their clients' staging disks, with each disk's location.
    pub async fn staged(&self) -> Result<Vec<(SessionId, String)>, FsError> {
        self.calls.ask(ROOT_SLOT, ListStaged).await
    }

    /// Records the location of a session's staged segments. `None` means that all are stored or
    /// abandoned. EPERM for another client's session, unless the caller is an administrator.
    pub async fn stage(&self, session: SessionId, place: Option<String>) -> Result<(), FsError> {
        self.calls.change(ROOT_SLOT, Command::Stage { session, place }).await
    }

    /// The sessions that have staged segments, or may have lost some.
    #[doc(hidden)]
    pub async fn unstored_sessions(&self) -> Result<Vec<SessionId>, FsError> {
        if self.remembers_lost_sessions() {
            return self.calls.ask(ROOT_SLOT, ListUnstoredSessions).await;
        }
        Ok(Vec::from_iter(self.staged().await?.into_iter().map(|(session, _)| session)))
    }

    /// As an administrator: ends the wait for the segments that a session has staged at `place`.
    #[doc(hidden)]
    pub async fn give_up_staged(&self, session: SessionId, place: &str) -> Result<(), FsError> {
        self.stage(session, self.remembers_lost_sessions().then(|| lost_location(place))).await
    }

    /// The same from the mount that has the folder, once it has uploaded all that it can.
    #[doc(hidden)]
    pub async fn report_lost_staged(&self, session: SessionId, place: String) -> Result<(), FsError> {
        if self.remembers_lost_sessions() {
            return self.report_staged(session, lost_location(&place), false).await;
        }
        self.report_staged(session, place, true).await
    }

    fn remembers_lost_sessions(&self) -> bool {
        self.connection().router.level() >= FeatureLevel::LOST_SESSIONS
    }

    /// See [`Command::ReportStaged`].
    #[doc(hidden)]
    pub async fn report_staged(&self, session: SessionId, place: String, is_stored: bool) -> Result<(), FsError> {
        self.calls.change(ROOT_SLOT, Command::ReportStaged { session, place, is_stored }).await
    }

    /// Counts the work of all shards for a second.
    #[doc(hidden)]
    pub async fn activity(&self) -> Result<pando_types::project::ClusterActivity, FsError> {
        self.connection().call_long(ROOT_SLOT, ReadActivity, self.connection().deadline()).await.map(|boxed| *boxed)
    }

    /// Changes a node's membership, for example to drain it.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, ChangeNode { node, change }).await
    }

    /// Raises the cluster's feature level to the highest that all nodes know, and returns it.
    pub async fn raise_level(&self) -> Result<FeatureLevel, FsError> {
        self.connection().call_long(ROOT_SLOT, RaiseLevel, self.connection().deadline()).await
    }

    /// Makes the cluster use another object store, if that store has all of its segments. Nothing
    /// may be mounted. May take `time_max`.
    pub async fn move_store(
        &self,
        url: String,
        s3_endpoint: Option<String>,
        time_max: Duration,
    ) -> Result<StoreCheck, FsError> {
        self.connection().call_long(ROOT_SLOT, MoveStore { url, s3_endpoint }, Instant::now() + time_max).await
    }

    /// Makes a restore point now. A full one shares no object with earlier ones.
    pub async fn make_restore_point(&self, is_full: bool, time_max: Duration) -> Result<RestorePoint, FsError> {
        self.connection().call_long(ROOT_SLOT, MakeRestorePoint { is_full }, Instant::now() + time_max).await
    }

    /// Lets a restored cluster delete segments. Returns whether it has waited for that.
    pub async fn accept_restore(&self) -> Result<bool, FsError> {
        self.calls.ask(ROOT_SLOT, AcceptRestore).await
    }

    /// Changes the settings of the backup, and returns all of them.
    pub async fn configure_backup(&self, change: BackupChange) -> Result<BackupSettings, FsError> {
        Ok(*self.calls.ask(ROOT_SLOT, SetBackup { change }).await?.backup)
    }

    /// Keeps all restore points for the next minute.
    pub async fn pin_restore_points(&self) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, PinRestorePoints).await
    }

    /// Asks the leader of a shard to hand leadership to another node.
    pub async fn transfer_shard(&self, shard: ShardId, to: NodeId) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, TransferShard { shard, to }).await
    }

    /// The inodes and bytes of the whole file system.
    pub async fn totals(&self) -> Result<Totals, FsError> {
        let deadline = self.connection().deadline();
        if self.root() != InodeId::ROOT {
            // Any node gives a tenant its whole usage as that of shard 0.
            return self.connection().call(self.root().slot(), ReadTotals { shard: ShardId(0) }, deadline).await;
        }
        across_merges(|| self.sum_totals(deadline)).await
    }

    async fn sum_totals(&self, deadline: Instant) -> Result<Totals, FsError> {
        let router = &self.connection().router;
        let mut by_node: BTreeMap<String, Vec<(ShardId, SlotId)>> = BTreeMap::new();
        for (shard, slot) in router.shards() {
            by_node.entry(router.address(slot)).or_default().push((shard, slot));
        }
        let asked = by_node.iter().map(|(address, shards)| self.totals_at(address, shards, deadline));
        join_all(asked).await.into_iter().sum()
    }

    /// Asks the node that presumably leads these shards, and otherwise each shard by itself.
    async fn totals_at(
        &self,
        address: &str,
        shards: &[(ShardId, SlotId)],
        deadline: Instant,
    ) -> Result<Totals, FsError> {
        let connection = self.connection();
        if shards.len() > 1 && self.level() >= FeatureLevel::NODE_REQUESTS {
            let message = connection.message(SumTotals { shards: shards.iter().map(|(shard, _)| *shard).collect() });
            if let Ok(sum) =
                retry::call_once(&connection.router, &connection.leases, address, &message, SUM_TIME_MAX).await
            {
                return Totals::from_response(sum);
            }
        }
        let asked = shards.iter().map(|(shard, slot)| connection.call(*slot, ReadTotals { shard: *shard }, deadline));
        join_all(asked).await.into_iter().sum()
    }

    /// The deleted inodes and the stored bytes that only snapshots still hold.
    pub async fn kept(&self) -> Result<Totals, FsError> {
        across_merges(|| self.sum_kept()).await
    }

    async fn sum_kept(&self) -> Result<Totals, FsError> {
        let mut sum = Totals::default();
        for (shard, slot) in self.current_shards().await? {
            let kept = self.calls.ask(slot, ReadSnapshotTotals { shard }).await?;
            (sum.inodes, sum.bytes) = (sum.inodes + kept.inodes, sum.bytes + kept.bytes);
        }
        Ok(sum)
    }

    /// The schedules of snapshots, by directory and name.
    pub async fn schedules(&self) -> Result<Vec<Schedule>, FsError> {
        self.calls.ask(ROOT_SLOT, ListSchedules).await
    }

    /// Sets a snapshot schedule for a directory that already has a snapshot. A schedule whose
    /// `keep` is 0 is removed.
    pub async fn schedule(&self, schedule: Schedule) -> Result<(), FsError> {
        self.calls.change(ROOT_SLOT, Command::SetSchedule(schedule)).await
    }

    /// The comma-separated addresses of all nodes, as [`Meta::connect`] takes them.
    pub fn addresses(&self) -> String {
        self.connection().router.addresses()
    }

    /// Splits a shard in two. Returns the map that records the split.
    pub async fn split_shard(&self, shard: ShardId) -> Result<ShardMap, FsError> {
        self.calls.ask(ROOT_SLOT, SplitShard { shard }).await
    }

    /// Requests that the directory at `path` be fragmented. The work runs in the background.
    pub async fn fragment(&self, path: &str) -> Result<(), FsError> {
        let mut directory = InodeId::ROOT;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let found = self.lookup(directory, &FileName::new(name.as_bytes())?).await?;
            if found.kind != FileKind::Directory {
                return Err(FsError::user(Errno::ENOTDIR));
            }
            directory = found.inode;
        }
        self.calls.ask(directory.slot(), FragmentDirectory { directory }).await
    }

    /// Asks a shard's leader to move a replica from one node to another.
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, MoveReplica { shard, from, to }).await
    }

    /// Checks every shard and the links between shards. May take up to `time_max`.
    ///
    /// If links between shards keep changing, the report's two link sums differ, but this is not
    /// listed as a problem.
    pub async fn fsck(&self, time_max: Duration) -> Result<FsckReport, FsError> {
        let deadline = Instant::now() + time_max;
        let (began, mut rounds) = (Instant::now(), LinkRounds::default());
        loop {
            let mut report = across_merges(|| self.fsck_shards(deadline)).await?;
            let (names, links) = (report.names_of_others, report.links_from_others);
            match rounds.judge(names, links, began.elapsed()) {
                LinkVerdict::Repeat => tokio::time::sleep(ROUND_PAUSE).await,
                LinkVerdict::Equal | LinkVerdict::Changing => return Ok(report),
                LinkVerdict::Damaged => {
                    report.problems.push(format!(
                        "{} names point to inodes of other shards, and do not match the {} links that those record",
                        names.count, links.count
                    ));
                    return Ok(report);
                }
            }
        }
    }

    /// Compares the replicas of every shard; may take `time_max`.
    pub async fn compare_replicas(&self, time_max: Duration) -> Result<Vec<Comparison>, FsError> {
        let deadline = Instant::now() + time_max;
        across_merges(|| self.compare_shards(deadline)).await
    }

    async fn compare_shards(&self, deadline: Instant) -> Result<Vec<Comparison>, FsError> {
        let at_once = passes_at_once(&self.shard_map().await?);
        let compared = futures::stream::iter(self.connection().router.shards()).map(|(shard, slot)| async move {
            self.connection().call_long(slot, CompareReplicas { shard }, deadline).await
        });
        compared.buffered(at_once).try_collect().await
    }

    async fn fsck_shards(&self, deadline: Instant) -> Result<FsckReport, FsError> {
        let mut sum = FsckReport::default();
        let checks = futures::stream::iter(self.current_shards().await?)
            .map(|(shard, slot)| self.connection().call_long(slot, RunFsck { shard }, deadline));
        let mut reports = checks.buffered(CHECKS_IN_PARALLEL).boxed();
        while let Some(found) = reports.try_next().await? {
            sum.inodes += found.inodes;
            sum.problems.extend(found.problems);
            sum.orphans += found.orphans;
            sum.dead_segments += found.dead_segments;
            sum.names_of_others = sum.names_of_others.and(found.names_of_others);
            sum.links_from_others = sum.links_from_others.and(found.links_from_others);
        }
        Ok(sum)
    }

    /// Collects dead and leaked segments now; may take `time_max`.
    pub async fn collect(&self, time_max: Duration) -> Result<Collected, FsError> {
        let deadline = Instant::now() + time_max;
        let mut sum = Collected::default();
        let connection = self.connection();
        for (_, slot) in self.current_shards().await? {
            let request = || CollectGarbage { shard: connection.router.shard(slot) };
            let found = across_merges(|| connection.call_long(slot, request(), deadline)).await?;
            sum.orphans += found.orphans;
            sum.dead_segments += found.dead_segments;
            sum.leaked_segments += found.leaked_segments;
            sum.objects += found.objects;
        }
        Ok(sum)
    }

    /// Declares the clients with expired sessions dead, so that [`Meta::collect`] deletes their
    /// uncommitted data and their unlinked files. One that was only cut off then gets errors.
    pub async fn forget_silent_clients(&self) -> Result<(), FsError> {
        let connection = self.connection();
        let shards = self.current_shards().await?;
        // An older cluster keeps nothing for them.
        if connection.router.level() < FeatureLevel::KEPT_REPLIES {
            return Ok(());
        }
        for (_, slot) in shards {
            let request = || ForgetSilentClients { shard: connection.router.shard(slot) };
            across_merges(|| connection.call_long(slot, request(), connection.deadline())).await?;
        }
        Ok(())
    }

    /// The shards of the newest map.
    pub(super) async fn current_shards(&self) -> Result<Vec<(ShardId, SlotId)>, FsError> {
        self.shard_map().await?;
        Ok(self.connection().router.shards())
    }
}

//! What operators and mounts ask of the whole cluster: its map, its state, its health.
//!
//! Not here: files (`meta.rs`). What every shard knows a part of is asked of all and put together here.

use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use pando_types::comparison::Comparison;
use pando_types::request::{
    Answer, Ask, ChangeNode, CollectGarbage, Collected, CompareReplicas, FragmentDirectory, FsckReport, ListSchedules,
    ListStaged, MountInfo, MoveReplica, NodeChange, ReadMountInfo, ReadShardMap, ReadSnapshotTotals, ReadStatus,
    ReadTotals, RunFsck, SplitShard, Status, Totals, TransferShard,
};
use pando_types::shard_map::ShardMap;
use pando_types::{
    Command, Errno, ErrorKind, FileKind, FileName, FsError, InodeId, NodeId, Schedule, SessionId, ShardId, SlotId,
};

use super::link_rounds::{LinkRounds, ROUND_PAUSE, Verdict};
use super::{Inner, Meta, ROOT_SLOT, done};
use crate::report::{self, ClusterReport, ReportError};
use crate::retry::{self, RetryPolicy};

/// Shards that are compared at once: each keeps one core of its nodes busy.
const COMPARISONS_IN_PARALLEL: usize = 4;

impl Meta {
    /// How the cluster's data is stored.
    pub async fn mount_info(&self) -> Result<MountInfo, FsError> {
        self.ask(ROOT_SLOT, ReadMountInfo).await
    }

    /// The shard map, fresh from a server.
    pub async fn shard_map(&self) -> Result<ShardMap, FsError> {
        let map = self.ask(ROOT_SLOT, ReadShardMap).await?;
        self.0.router.adopt(map.clone());
        Ok(map)
    }

    /// The state of the server that leads the root's shard.
    pub async fn status(&self) -> Result<Status, FsError> {
        self.ask(ROOT_SLOT, ReadStatus).await
    }

    /// See [`report::ask`].
    pub async fn report(&self) -> Result<ClusterReport, ReportError> {
        let router = &self.0.router;
        match report::ask(router.pool(), &router.seeds().join(",")).await {
            Ok(report) => Ok(report),
            Err(_) => report::ask(router.pool(), &router.addresses()).await,
        }
    }

    /// The sessions that have segments on disks of their clients, and where.
    pub async fn staged(&self) -> Result<Vec<(SessionId, String)>, FsError> {
        self.ask(ROOT_SLOT, ListStaged).await
    }

    /// Tells where the segments of a session are that are not in the store; `None`: all are, or are given up.
    /// EPERM for another client's session, unless this is an administrator.
    pub async fn stage(&self, session: SessionId, place: Option<String>) -> Result<(), FsError> {
        done(self.change(ROOT_SLOT, Command::Stage { session, place }).await?)
    }

    /// See [`Command::ReportStaged`].
    pub(crate) async fn report_staged(
        &self,
        session: SessionId,
        place: String,
        is_stored: bool,
    ) -> Result<(), FsError> {
        done(self.change(ROOT_SLOT, Command::ReportStaged { session, place, is_stored }).await?)
    }

    /// Changes what a node is for.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), FsError> {
        self.ask(ROOT_SLOT, ChangeNode { node, change }).await
    }

    /// Asks the leader of a shard to hand leadership to another node.
    pub async fn transfer_shard(&self, shard: ShardId, to: NodeId) -> Result<(), FsError> {
        self.ask(ROOT_SLOT, TransferShard { shard, to }).await
    }

    /// Sums over the file system.
    pub async fn totals(&self) -> Result<Totals, FsError> {
        let deadline = Instant::now() + self.0.policy.deadline;
        let asked =
            self.0.router.shards().into_iter().map(|(shard, slot)| self.0.call(slot, ReadTotals { shard }, deadline));
        let mut sum = Totals::default();
        for answer in join_all(asked).await {
            let totals = answer?;
            (sum.inodes, sum.bytes) = (sum.inodes + totals.inodes, sum.bytes + totals.bytes);
        }
        Ok(sum)
    }

    /// What only snapshots hold: inodes that were deleted, and stored bytes that files have lost.
    pub async fn kept(&self) -> Result<Totals, FsError> {
        let mut sum = Totals::default();
        for (shard, slot) in self.shards_now().await? {
            let kept = self.ask(slot, ReadSnapshotTotals { shard }).await?;
            (sum.inodes, sum.bytes) = (sum.inodes + kept.inodes, sum.bytes + kept.bytes);
        }
        Ok(sum)
    }

    /// The schedules of snapshots, by directory and name.
    pub async fn schedules(&self) -> Result<Vec<Schedule>, FsError> {
        self.ask(ROOT_SLOT, ListSchedules).await
    }

    /// Has the cluster make snapshots of a directory, which has one already, or end that (`keep` is 0).
    pub async fn schedule(&self, schedule: Schedule) -> Result<(), FsError> {
        done(self.change(ROOT_SLOT, Command::SetSchedule(schedule)).await?)
    }

    /// Where the cluster's nodes listen, with commas between: what [`Meta::connect`] takes.
    pub fn addresses(&self) -> String {
        self.0.router.addresses()
    }

    /// Has a shard hand half of what it has to a new one: the map in which that is written.
    pub async fn split_shard(&self, shard: ShardId) -> Result<ShardMap, FsError> {
        self.ask(ROOT_SLOT, SplitShard { shard }).await
    }

    /// Has the names of a directory, given by its path, spread over shards; it begins in a moment.
    pub async fn fragment(&self, path: &str) -> Result<(), FsError> {
        let mut directory = InodeId::ROOT;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let found = self.lookup(directory, &FileName::new(name.as_bytes())?).await?;
            if found.kind != FileKind::Directory {
                return Err(FsError::user(Errno::ENOTDIR));
            }
            directory = found.inode;
        }
        self.ask(directory.slot(), FragmentDirectory { directory }).await
    }

    /// Has a shard's leader move a replica from one node to another.
    pub async fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), FsError> {
        self.ask(ROOT_SLOT, MoveReplica { shard, from, to }).await
    }

    /// Checks the whole state, and that what shards say of each other agrees; may take `time_max`, longer than other calls.
    /// If links between shards keep changing, the two sums of links differ and no problem says so.
    pub async fn fsck(&self, time_max: Duration) -> Result<FsckReport, FsError> {
        let deadline = Instant::now() + time_max;
        let (began, mut rounds) = (Instant::now(), LinkRounds::default());
        loop {
            let mut report = self.fsck_shards(deadline).await?;
            let (names, links) = (report.names_of_others, report.links_from_others);
            match rounds.judge(names, links, began.elapsed()) {
                Verdict::Repeat => tokio::time::sleep(ROUND_PAUSE).await,
                Verdict::Equal | Verdict::Changing => return Ok(report),
                Verdict::Damaged => {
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
        let compared = futures::stream::iter(self.shards_now().await?)
            .map(|(shard, slot)| async move { self.0.call_long(slot, CompareReplicas { shard }, deadline).await });
        compared.buffered(COMPARISONS_IN_PARALLEL).try_collect().await
    }

    async fn fsck_shards(&self, deadline: Instant) -> Result<FsckReport, FsError> {
        let mut sum = FsckReport::default();
        for (shard, slot) in self.shards_now().await? {
            let found = self.0.call_long(slot, RunFsck { shard }, deadline).await?;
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
        for (shard, slot) in self.shards_now().await? {
            let found = self.0.call_long(slot, CollectGarbage { shard }, deadline).await?;
            sum.orphans += found.orphans;
            sum.dead_segments += found.dead_segments;
            sum.leaked_segments += found.leaked_segments;
            sum.objects += found.objects;
        }
        Ok(sum)
    }

    /// The shards of the newest map.
    pub(super) async fn shards_now(&self) -> Result<Vec<(ShardId, SlotId)>, FsError> {
        self.shard_map().await?;
        Ok(self.0.router.shards())
    }
}

impl Inner {
    async fn call_long<R: Ask>(&self, slot: SlotId, request: R, deadline: Instant) -> Result<R::Answer, FsError> {
        // A short call finds the leader first: a long one would wait on a paused node to the end.
        let probe = ReadTotals { shard: self.router.shard(slot) };
        match self.call(slot, probe, deadline.min(Instant::now() + self.policy.deadline)).await {
            Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
            // Damage and refusals are for the long call to tell.
            Ok(_) | Err(_) => {}
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let policy = RetryPolicy { attempt: left, deadline: left, ..self.policy };
        let mut message = self.message(request);
        R::Answer::from_response(
            retry::call((&self.router, &self.leases), slot, &mut message, &policy, deadline).await?,
        )
    }
}

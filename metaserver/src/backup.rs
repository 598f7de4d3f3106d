//! The task that makes restore points and gives them up, on the leader of shard 0.
//!
//! See docs/internals/backup.md. Not here: uploads (`backup_upload.rs`), holding dead segments
//! (`collect/segments.rs`), and restoring (`server/restore.rs`).
//! Invariants: no point is made for a generation before the released one. A cluster without
//! changes and without expiring points sends no request to the store.

mod catalog;
mod point;
pub(crate) mod requests;
mod retention;
mod staged_data;

use std::sync::Arc;
use std::time::Duration;

use pando_engine::{Kv, read};
use pando_tasks::Worker;
use pando_types::backup::{PointFigures, RestorePoint};
use pando_types::backup_settings::{BackupKeep, BackupSettings};
use pando_types::request::ChainOrder;
use pando_types::{Errno, FsError, Generation, Incarnation, InodeId, ShardId, Timestamp};
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::backup_store::{BackupScope, BackupStore};
use crate::node::LocalNode;
use crate::node::backup_memory::{BackupState, PointRequest};
use crate::placement::map::refused;
use crate::replica::Replica;
use catalog::{Catalog, Chains};
use point::{ShardReport, lasting};
use retention::Retention;
use staged_data::StagingSessions;

/// The time between two restore points of a cluster that changes.
pub(crate) const INTERVAL: Duration = Duration::from_secs(60);
/// The shards are asked this often in an interval.
const ROUNDS_PER_INTERVAL: u32 = 6;
/// The pause between two rounds while a point is overdue, or space is short.
const HURRIED_PAUSE: Duration = Duration::from_secs(1);
/// A store that does not answer holds up a step for this long.
const STEP_TIME_MAX: Duration = Duration::from_secs(20);

/// One term of the leader of shard 0, with one scope.
struct Coordinator<'a> {
    node: &'a LocalNode,
    root: Arc<Replica>,
    term: u64,
    scope: BackupScope,
    started: Instant,
    catalog: Option<Catalog>,
    /// The newest chain of each shard.
    chains: Chains,
    /// They arrived before the point that is being made began.
    waiting: Vec<PointRequest>,
    /// A change from before that point began should not wait for the interval.
    is_urgent: bool,
    /// The points that `pando gc` has cost.
    collected: u64,
    /// The object store may have a backup from before `backup_store` was set.
    may_have_former: bool,
    staging: StagingSessions,
}

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let usual_pause = node.backup.interval / ROUNDS_PER_INTERVAL;
    let mut pause = usual_pause;
    let mut running = None;
    loop {
        worker.wait_eagerly(timeout(pause, node.backup.wake.notified())).await;
        let is_hurried = worker.round(round_if_leading(&node, &mut running)).await == Some(true);
        pause = if is_hurried { usual_pause.min(HURRIED_PAUSE) } else { usual_pause };
    }
}

/// Returns whether the next round should follow soon.
async fn round_if_leading<'a>(node: &'a LocalNode, running: &mut Option<Coordinator<'a>>) -> Result<bool, FsError> {
    let (Ok(root), Ok(scope)) = (node.leading_replica(ShardId(0)), BackupScope::of(&node.cluster)) else {
        *running = None;
        *node.backup.state.lock() = BackupState::default();
        return Ok(false);
    };
    running.take_if(|old| old.scope.id != scope.id || old.term != root.group.term());
    running.get_or_insert_with(|| Coordinator::new(node, root, scope)).round().await
}

async fn in_time<T>(step: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
    let done = timeout(STEP_TIME_MAX, Box::pin(step)).await;
    done.unwrap_or_else(|_| Err(refused(Errno::EIO, "the store of the backup does not answer in time")))
}

impl<'a> Coordinator<'a> {
    fn new(node: &'a LocalNode, root: Arc<Replica>, scope: BackupScope) -> Coordinator<'a> {
        let term = root.group.term();
        let started = Instant::now();
        Coordinator {
            node,
            root,
            term,
            scope,
            started,
            catalog: None,
            chains: Chains::new(),
            waiting: Vec::new(),
            is_urgent: false,
            collected: 0,
            may_have_former: true,
            staging: StagingSessions::default(),
        }
    }

    /// Returns whether the next round should follow soon.
    async fn round(&mut self) -> Result<bool, FsError> {
        self.root.fence().await?;
        let settings = self.node.cluster.map()?.backup.clone();
        self.waiting.append(&mut self.node.backup.state.lock().requests);
        self.is_urgent |= std::mem::take(&mut self.node.backup.state.lock().is_point_urgent);
        self.waiting.retain(|request| !request.answer.is_closed());
        if settings.keep == BackupKeep::Off {
            return self.switch_off(&settings).await.map(|()| false);
        }
        let listed = in_time(self.catalog()).await.map(drop);
        let reports = self.ask_shards(ChainOrder::Nothing).await?;
        let newest = self.points().last().map(|point| point.generation);
        let is_behind = reports.iter().any(|report| !report.as_ref().is_ok_and(|it| Some(it.changed_in) <= newest));
        {
            let mut state = self.node.backup.state.lock();
            state.behind_since = is_behind.then(|| state.behind_since.unwrap_or_else(Instant::now));
        }
        let wanted_release = self.wanted_release().await?;
        let needs_space = self.needs_space(&settings, &reports).await;
        // A new point comes first, so that the cluster is not left without one.
        let loses_newest = newest.is_some_and(|newest| newest < wanted_release || needs_space);
        let made = match listed {
            Err(error) => Some(Err(error)),
            Ok(()) if (is_behind && (self.is_urgent || self.is_due())) || loses_newest || !self.waiting.is_empty() => {
                Some(in_time(self.make_requested_point()).await)
            }
            Ok(()) => None,
        };
        let is_unfinished = matches!(made, Some(Ok(None)));
        let made = made.and_then(Result::transpose);
        made.iter().for_each(|made| self.record(made));
        self.is_urgent &= is_behind && !matches!(made, Some(Ok(_)));
        // `pando gc` takes bytes of the last point only if the store has no room for another.
        let is_refused = matches!(&made, Some(Err(error)) if error.errno != Errno::ENOSPC);
        let keeps_newest = is_refused || (is_unfinished && loses_newest);
        let granted = if keeps_newest { wanted_release.min(newest.unwrap_or_default()) } else { wanted_release };
        self.give_up_points(&settings, needs_space, granted).await?;
        if is_refused && granted < wanted_release {
            self.node.backup.state.lock().refuse_release();
        }
        if let Some(Ok(point)) = made {
            self.delete_former_backup(&settings, point).await;
        }
        made.iter().for_each(|made| self.answer(made));
        Ok(is_unfinished || needs_space)
    }

    /// The generation that `pando gc` asks for. Its request is refused while the store lacks staged
    /// data.
    async fn wanted_release(&mut self) -> Result<Generation, FsError> {
        let state = &self.node.backup.state;
        let wanted = state.lock().wanted_release;
        self.staging.update(self.node, &self.root).await?;
        if wanted <= state.lock().released {
            return Ok(wanted);
        }
        let is_missing = in_time(self.staging.has_missing_data(self.node)).await.unwrap_or(true);
        let mut state = state.lock();
        state.lacks_staged_data = is_missing;
        if !is_missing {
            return Ok(wanted);
        }
        state.refuse_release();
        Ok(state.released)
    }

    async fn catalog(&mut self) -> Result<&mut Catalog, FsError> {
        if self.catalog.is_none() {
            let store = self.scope.open(&self.node.cluster).await.map_err(lasting)?;
            let (catalog, chains) = Catalog::load(store, self.scope.incarnation).await.map_err(lasting)?;
            self.chains = chains;
            self.catalog = Some(catalog);
        }
        Ok(self.catalog.as_mut().expect("it is loaded"))
    }

    fn points(&self) -> &[RestorePoint] {
        self.catalog.as_ref().map_or(&[], |catalog| &catalog.points)
    }

    fn is_due(&self) -> bool {
        let round = self.node.backup.interval / ROUNDS_PER_INTERVAL;
        let waited = match (self.points().last(), &self.catalog) {
            (Some(newest), _) => self.node.cluster.clock.now().distance(newest.time),
            (None, Some(catalog)) if catalog.has_earlier => return true,
            (None, _) => self.cluster_age().max(self.started.elapsed() + round),
        };
        waited + round / 2 >= self.node.backup.interval
    }

    /// Leaders may change more often than points are due. The root's access time is that of the
    /// founding, unless a user has set it.
    fn cluster_age(&self) -> Duration {
        let root = read::getattr(&self.root.kv.view(), InodeId::ROOT);
        root.map_or(Duration::ZERO, |root| self.node.cluster.clock.now().distance(root.atime))
    }

    /// Fails if another node leads shard 0, or the cluster was recovered without this one.
    async fn require_authority(&self) -> Result<(), FsError> {
        self.node.cluster.store.opened_to_delete(self.node.id()).await.map_err(lasting)?;
        self.root.fence().await
    }

    async fn make_requested_point(&mut self) -> Result<Option<RestorePoint>, FsError> {
        if self.waiting.iter().any(|request| request.is_full) {
            self.ask_shards(ChainOrder::Stop).await?.into_iter().try_for_each(|report| report.map(drop))?;
            self.chains.clear();
            self.waiting.iter_mut().for_each(|request| request.is_full = false);
        }
        self.make_point().await
    }

    fn record(&self, made: &Result<RestorePoint, FsError>) {
        let mut state = self.node.backup.state.lock();
        match made {
            Ok(_) => state.behind_since = None,
            Err(error) if state.failure.is_none() => warn!(%error, "cannot make a restore point yet"),
            Err(_) => {}
        }
        state.failure = made.as_ref().err().map(|error| error.detail.clone());
    }

    fn answer(&mut self, made: &Result<RestorePoint, FsError>) {
        for request in self.waiting.drain(..) {
            let _ = request.answer.send(made.clone());
        }
    }

    async fn needs_space(&self, settings: &BackupSettings, reports: &[ShardReport]) -> bool {
        let held_bytes = reports.iter().flatten().map(|report| report.held_bytes).sum();
        let Ok(store) = self.node.cluster.store.opened() else { return false };
        if held_bytes == 0 || settings.is_unaccepted || self.node.backup.state.lock().is_pinned() {
            return false;
        }
        if let Ok(Some((total_bytes, free_bytes))) = tokio::task::spawn_blocking(move || store.space()).await {
            return retention::is_nearly_full(settings.keep, held_bytes, total_bytes, free_bytes);
        }
        // A bucket tells only by refusing an object.
        let mut failures = reports.iter().flatten().filter_map(|report| report.failure.as_ref());
        settings.store.is_none() && failures.any(|failure| failure.errno == Errno::ENOSPC)
    }

    async fn give_up_points(
        &mut self,
        settings: &BackupSettings,
        needs_space: bool,
        wanted: Generation,
    ) -> Result<(), FsError> {
        let present = self.root.read(|view| read::generation(view, ShardId(0))).await?;
        let has_stuck_data = self.staging.has_stuck_data();
        let memory = &self.node.backup;
        let lag = memory.state.lock().lag();
        let points = self.points();
        // A reader must have the time to pin the points at a new leader, too.
        let may_expire = self.started.elapsed() >= memory.interval / ROUNDS_PER_INTERVAL;
        let now = if may_expire { self.node.cluster.clock.now() } else { Timestamp(i64::MIN) };
        let retention = Retention { points, keep: settings.keep, now, present, lag, needs_space, has_stuck_data };
        let by_policy = retention.oldest_kept();
        let before = memory.state.lock().released;
        let is_pinned = memory.state.lock().is_pinned();
        let released = if is_pinned { before } else { before.max(by_policy).max(wanted.min(present)) };
        if let Some(catalog) = &mut self.catalog {
            let count = catalog.give_up(by_policy.min(released));
            if count > 0 && needs_space {
                warn!(count, "restore points are given up, because the store is nearly full");
            }
            if catalog.points.last().is_some_and(|last| (before..released).contains(&last.generation)) {
                warn!("no new restore point can be made, and the last one loses the bytes of deleted files");
            }
            self.collected += catalog.give_up(released);
        }
        if let Err(error) = in_time(self.sweep(settings)).await {
            warn!(%error, "some outdated objects of the backup are not deleted yet");
        }
        self.publish(released);
        if released > before {
            self.ask_shards(ChainOrder::Nothing).await?;
        }
        Ok(())
    }

    async fn sweep(&mut self, settings: &BackupSettings) -> Result<(), FsError> {
        let Some(catalog) = &self.catalog else { return Ok(()) };
        let is_pinned = self.node.backup.state.lock().is_pinned();
        let ends_earlier = catalog.has_earlier && !catalog.points.is_empty() && !settings.is_unaccepted && !is_pinned;
        if !ends_earlier && !catalog.has_garbage(&self.chains) {
            return Ok(());
        }
        self.require_authority().await?;
        let catalog = self.catalog.as_mut().expect("it was there above");
        catalog.sweep(&self.chains).await?;
        if ends_earlier {
            catalog.delete_before(self.scope.incarnation).await?;
        }
        Ok(())
    }

    async fn delete_former_backup(&mut self, settings: &BackupSettings, just_made: RestorePoint) {
        let cluster = &self.node.cluster;
        if self.may_have_former
            && settings.store.is_some()
            && !settings.is_unaccepted
            && let Ok(store) = cluster.store.opened()
        {
            let store = BackupStore::new(store, &cluster.token, &cluster.store.info().cluster);
            self.may_have_former = in_time(catalog::delete_former(&store, just_made)).await.is_err();
        }
    }

    fn publish(&self, released: Generation) {
        let mut state = self.node.backup.state.lock();
        state.released = released;
        state.figures = self.catalog.as_ref().map(|Catalog { points, .. }| PointFigures {
            count: points.len() as u64,
            oldest: points.first().map(|point| point.time),
            newest: points.last().map(|point| point.time),
            collected: self.collected,
        });
    }

    /// Stops all uploads, and deletes the backup: its points lose their bytes from now on.
    async fn switch_off(&mut self, settings: &BackupSettings) -> Result<(), FsError> {
        let why = "the backup is off; `pando cluster set --backup-keep default` switches it on";
        self.answer(&Err(refused(Errno::EINVAL, why)));
        *self.node.backup.state.lock() = BackupState::default();
        self.ask_shards(ChainOrder::Stop).await?;
        let next_incarnation = Incarnation(self.scope.incarnation.0 + 1);
        in_time(async {
            let catalog = self.catalog().await?;
            if (catalog.has_earlier || !catalog.points.is_empty()) && !settings.is_unaccepted {
                self.require_authority().await?;
                self.catalog().await?.delete_before(next_incarnation).await?;
                self.catalog = None;
            }
            Ok(())
        })
        .await
    }
}

//! Tells the shards of the data that this client has lost, and asks them whether a file is damaged.
//!
//! Below feature level 4 a loss stays in this client's table (`losses.rs`), and nobody else knows.
//! Invariant: a loss reaches the shard before any later change of the file's content.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use pando_tasks::Worker;
use pando_types::attr::FIRST_VERSION;
use pando_types::command::DamageChange;
use pando_types::limits::SEGMENTS_PER_REQUEST_MAX;
use pando_types::{Errno, ErrorKind, FsError, InodeId, RangeSet, SegmentId};

use crate::file::Files;
use crate::file::losses::{Loss, LossEvent, lost_bytes};
use crate::file::open_file::OpenFile;

/// A failing call waits this long for its shard to learn of the loss. The report then goes on.
pub(super) const REPORT_WAIT_MAX: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REPORTS_PARALLEL_MAX: usize = 64;
/// The limit of attempts to report an unsaved byte of a file that others change at the same time.
const UNSAVED_REPORTS_MAX: u32 = 8;

/// Whether another client has removed the file.
pub(super) fn is_gone(error: &FsError) -> bool {
    matches!(error.errno, Errno::ENOENT | Errno::ESTALE) && error.kind != ErrorKind::Stale
}

fn unless_gone<T>(result: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match result {
        Err(error) if is_gone(&error) => Ok(None),
        result => result.map(Some),
    }
}

impl Files {
    /// Returns once the file's shard knows of all its losses, if it can record them.
    pub(crate) async fn report_loss(&self, inode: InodeId) -> Result<(), FsError> {
        match self.losses.report_lock(inode) {
            Some(lock) if self.metadata.records_damage() => Box::pin(self.send_report(inode, &lock)).await,
            _ => Ok(()),
        }
    }

    async fn send_report(&self, inode: InodeId, lock: &tokio::sync::Mutex<()>) -> Result<(), FsError> {
        let _reporting = lock.lock().await;
        let Some(report) = self.losses.unreported(inode) else { return Ok(()) };
        if report.is_accepted {
            unless_gone(self.metadata.accept_damage(inode).await)?;
        }
        if !report.ranges.is_empty() {
            self.record_damage(inode, DamageChange::Dropped(report.ranges.to_file_ranges())).await?;
        }
        self.losses.apply(inode, LossEvent::Reported(report));
        Ok(())
    }

    async fn record_damage(&self, inode: InodeId, change: DamageChange) -> Result<(), FsError> {
        if let Some(attr) = unless_gone(self.metadata.record_damage(inode, change).await)? {
            self.overlay(&attr);
        }
        Ok(())
    }

    /// Tries all files, and returns the first failure.
    pub(super) async fn report_losses(&self) -> Result<(), FsError> {
        if !self.metadata.records_damage() {
            return Ok(());
        }
        let reports = stream::iter(self.losses.unreported_files()).map(|inode| self.report_loss(inode));
        reports.buffer_unordered(REPORTS_PARALLEL_MAX).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Before a failed call returns: its program may ignore the error, and tell another machine to
    /// publish the file. After a `close` that also holds for data that is not dropped yet.
    /// Returns false if the shard should know, and has not been told in time.
    pub(crate) async fn report_before_error(self: &Arc<Self>, inode: InodeId, is_closing: bool) -> bool {
        if !self.metadata.records_damage() || !(is_closing || self.losses.unreported(inode).is_some()) {
            return true;
        }
        let file = self.table.find(inode);
        if file.as_ref().is_some_and(|file| file.query(|state| state.unanswered().is_some())) {
            return false;
        }
        let files = self.clone();
        let reporting = self.workers.supervisor().spawn("loss-report", async move {
            files.report_loss(inode).await?;
            match file {
                Some(file) if is_closing => files.report_unsaved_byte(&file).await,
                _ => Ok(()),
            }
        });
        match tokio::time::timeout(REPORT_WAIT_MAX, reporting).await {
            Ok(Ok(Err(error))) => error.kind == ErrorKind::User && error.errno != Errno::EAGAIN,
            ended => ended.is_ok(),
        }
    }

    /// Makes the file damaged until its next commit.
    async fn report_unsaved_byte(&self, file: &OpenFile) -> Result<(), FsError> {
        for _ in 0..UNSAVED_REPORTS_MAX {
            // After a loss the shard has got the dropped ranges instead.
            let Some(byte) = file.query(|state| state.unsaved_byte()) else {
                return self.report_loss(file.inode).await;
            };
            match self.record_damage(file.inode, byte.into()).await {
                Err(error) if error.errno == Errno::EAGAIN => self.refresh_base(file).await?,
                recorded => return recorded,
            }
        }
        Err(Errno::EAGAIN.into())
    }

    /// Whether the file's shard has it recorded as damaged.
    pub(super) async fn is_damaged(&self, inode: InodeId) -> Result<bool, FsError> {
        Ok(self.metadata.records_damage() && unless_gone(self.metadata.count_damaged(inode).await)? > Some(0))
    }

    /// Whether a truncation that removes no byte would end some of the file's damage.
    pub(super) async fn has_damage_beyond(&self, file: &OpenFile, size: u64) -> Result<bool, FsError> {
        if self.losses.error_of(file.inode).is_some() {
            return Ok(true);
        }
        let is_possible = file
            .query(|state| state.size() == size && state.version() > FIRST_VERSION && state.pending_cut().is_none());
        Ok(is_possible && Box::pin(self.is_damaged(file.inode)).await?)
    }

    /// The error of a file that still lacks bytes which this client has lost. Another client may
    /// have repaired or removed it since.
    pub(crate) async fn loss_of(&self, inode: InodeId) -> Result<Option<FsError>, FsError> {
        let is_abandoned = || self.table.with(inode, |file| file.query(|state| state.is_abandoned())) == Some(true);
        if self.losses.error_of(inode).is_some() && is_abandoned() {
            return Ok(Some(lost_bytes()));
        }
        self.report_loss(inode).await?;
        let Some(error) = self.losses.error_of(inode) else { return Ok(None) };
        let remains = if self.metadata.records_damage() {
            self.is_damaged(inode).await? || self.losses.unreported(inode).is_some()
        } else {
            unless_gone(self.metadata.content(inode, 0).await)?.is_some_and(|page| page.attr.nlink > 0)
        };
        // The handles that wrote the bytes go on failing.
        if !remains && !self.table.is_open(inode) {
            self.losses.forget(inode);
        }
        Ok(remains.then_some(error))
    }

    /// Fails if this client has lost bytes of a file. The shard refuses the losses of others.
    pub(crate) async fn refuse_lost(&self, inode: InodeId) -> Result<(), FsError> {
        self.loss_of(inode).await?.map_or(Ok(()), |error| Err(self.log_refusal(inode, error)))
    }

    /// Fails if any client has lost bytes of a file.
    pub(super) async fn refuse_damaged(&self, inode: InodeId) -> Result<(), FsError> {
        self.refuse_lost(inode).await?;
        if self.is_damaged(inode).await? { Err(self.log_refusal(inode, lost_bytes())) } else { Ok(()) }
    }

    fn log_refusal(&self, inode: InodeId, error: FsError) -> FsError {
        let file = self.metadata.path(inode);
        tracing::warn!(file, "a call fails because this file has lost bytes; write it again or remove it");
        error
    }

    /// Records the losses of the files whose segments the staging disk has lost.
    async fn record_staging_losses(&self) {
        let Some(staging) = &self.segments.staging else { return };
        let lost = staging.take_lost();
        let segments: Vec<SegmentId> = lost.keys().copied().collect();
        for (segment, inodes) in lost {
            for inode in inodes {
                if let Err(error) = self.record_lost_segment(inode, segment).await {
                    tracing::warn!(%inode, %error, "cannot find out whether a file needs a lost segment");
                    if !is_gone(&error) {
                        staging.note_lost(segment, vec![inode]);
                    }
                }
            }
        }
        if !self.metadata.records_damage() {
            return;
        }
        // Only the shard knows the clones and snapshots that share these segments.
        let of_slots = segments.chunk_by(|one, other| one.slot() == other.slot());
        for batch in of_slots.flat_map(|ids| ids.chunks(SEGMENTS_PER_REQUEST_MAX)) {
            if let Err(error) = self.metadata.lose_segments(batch.to_vec()).await {
                tracing::warn!(%error, "cannot tell the servers of lost segments yet");
                batch.iter().for_each(|segment| staging.note_lost(*segment, Vec::new()));
            }
        }
    }

    async fn record_lost_segment(&self, inode: InodeId, segment: SegmentId) -> Result<(), FsError> {
        // The open file comes first, because a commit moves its ranges from there to the servers.
        let uncommitted = self.table.with(inode, |file| file.query(|state| state.ranges_in(segment)));
        let mut ranges = uncommitted.unwrap_or_default();
        let mut page = self.metadata.content(inode, 0).await?;
        loop {
            for extent in page.extents.iter().filter(|extent| extent.segment == segment) {
                ranges.insert(extent.offset, extent.end());
            }
            match page.extents.last() {
                Some(last) if page.more => page = self.metadata.content(inode, last.end()).await?,
                _ => break,
            }
        }
        if !ranges.is_empty() {
            let loss =
                Loss { precedes_commit: self.is_ahead(inode), ..Loss::new(ranges, self.metadata.directory(inode)) };
            self.losses.apply(inode, LossEvent::Dropped(loss));
        }
        Ok(())
    }

    /// See [`crate::Client::record_loss`].
    pub(crate) fn record_unwritten(&self, inode: InodeId, range: Range<u64>, error: Option<&FsError>) {
        let error = error.filter(|error| matches!(error.errno, Errno::EDQUOT | Errno::ENOSPC));
        let error = error.cloned().unwrap_or_else(lost_bytes);
        let mut ranges = RangeSet::default();
        ranges.insert(range.start, range.end);
        self.table.with(inode, |file| file.with(|state| state.record_ranges(ranges, error)));
        // The kernel still shows the bytes in its pages.
        self.kernel_versions.remove(&inode);
    }

    /// See [`crate::Client::accept_loss`].
    pub(crate) fn accept_loss(&self, inode: InodeId) -> Result<(), FsError> {
        self.losses.error_of(inode).ok_or(Errno::ENODATA)?;
        let is_recorded = self.metadata.records_damage();
        self.losses.apply(inode, if is_recorded { LossEvent::Accepted } else { LossEvent::Replaced(0..u64::MAX) });
        Ok(())
    }

    /// See [`crate::Client::accept_damage`].
    pub(crate) async fn accept_damage(&self, inode: InodeId) -> Result<(), FsError> {
        match self.accept_loss(inode) {
            Ok(()) => self.report_loss(inode).await?,
            Err(_) if self.metadata.records_damage() && self.metadata.accept_damage(inode).await? => {}
            Err(error) => return Err(error),
        }
        tracing::warn!(file = self.metadata.path(inode), "a user has accepted this file without its lost bytes");
        Ok(())
    }

    /// Records the directory into which a file was renamed.
    pub(crate) fn note_directory(&self, inode: InodeId, directory: InodeId) {
        self.table.with(inode, |file| file.with(|state| state.directory = Some(directory)));
    }
}

/// Reports the losses that no call has reported, until [`Files`] is dropped.
pub(super) async fn run(worker: Worker, files: Weak<Files>) {
    let Some(losses) = files.upgrade().map(|files| files.losses.clone()) else { return };
    // A staging disk does not announce its losses.
    let has_staging = files.upgrade().is_some_and(|files| files.segments.staging.is_some());
    loop {
        if has_staging || worker.wait(losses.wait_for_entry()).await.is_some() {
            worker.pause(REPORT_INTERVAL).await;
        }
        let Some(files) = files.upgrade() else { return };
        let round = async {
            files.record_staging_losses().await;
            files.report_losses().await
        };
        worker.round(round).await;
    }
}

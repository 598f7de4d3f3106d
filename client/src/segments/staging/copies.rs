//! Second copies of staged segments: those that this client sends, and those that it keeps.
//!
//! A copy lies among the staged segments, so the next process with this folder uploads it.
//! Invariant: a copy is deleted only when its writer says so, or when it is uploaded. Uploading a
//! segment twice does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use pando_segments::SegmentError;
use pando_tasks::{Worker, WorkerKind};
use pando_types::cache_group::MemberId;
use pando_types::{FsError, SegmentId, SessionId};

use super::StagingArea;
use super::index::SecondCopy;
use crate::group::CacheGroup;
use crate::segments::objects::rebuild_object;

const LOG_TARGET: &str = "pando_client::file::segments::staging::copies";
/// How often a partner asks its writers whether they are still at work.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a member has refused to replace a lost copy.
const RECOPY_PAUSE: Duration = Duration::from_secs(10);
/// By this time after its start, a client has joined its group.
const JOINED_TIME: Duration = Duration::from_secs(3);

impl StagingArea {
    /// Holds even if the group cannot be joined. All segments then go to the store.
    pub(crate) fn require_copies(&self) {
        self.second_copies.are_required.store(true, SeqCst);
    }

    pub(crate) fn enter_group(self: &Arc<Self>, group: &Arc<CacheGroup>) {
        self.second_copies.group.get_or_init(|| Arc::downgrade(group));
        group.start_worker(WorkerKind::PartnerCopies, |worker| self.clone().watch_writers(worker, group.clone()));
        group.start_worker(WorkerKind::PartnerCopies, |worker| self.clone().watch_partners(worker, group.clone()));
        group.start_worker(WorkerKind::PartnerRecords, |worker| self.clone().remove_records(worker, group.clone()));
    }

    fn group(&self) -> Option<Arc<CacheGroup>> {
        self.second_copies.group.get()?.upgrade()
    }

    /// The kernel cannot take back the memory of a tmpfs.
    pub(super) fn must_spare_memory(&self) -> bool {
        self.second_copies.is_in_memory && self.group().is_some_and(|group| group.is_under_pressure())
    }

    /// Announces a session. Returns false if its segments need a partner, and there is none.
    pub(super) fn prepare_group(&self, session: SessionId) -> bool {
        let needs_partner = self.second_copies.are_required.load(SeqCst);
        let Some(group) = self.group() else { return !needs_partner };
        if needs_partner && !group.has_partner() {
            group.count_uncopied();
            return false;
        }
        group.announce([session]);
        true
    }

    /// Returns whether a segment has the copies that it needs. It must be in the index.
    pub(super) async fn send_copy(&self, id: SegmentId, object: &[Bytes]) -> bool {
        if !self.second_copies.are_required.load(SeqCst) {
            return true;
        }
        let (Some(group), Some(_)) = (self.group(), self.find(id)) else { return false };
        let Some(partner) = group.send_copy(id, object).boxed().await else {
            group.count_uncopied();
            return false;
        };
        self.set_copy(id, SecondCopy::At(partner));
        true
    }

    fn set_copy(&self, id: SegmentId, copy: SecondCopy) {
        let index = &mut *self.lock();
        let Some(segment) = index.segments.get_mut(&id) else { return };
        index.copied_bytes -= segment.copied_bytes();
        segment.copy = copy;
        index.copied_bytes += segment.copied_bytes();
    }

    pub(super) fn is_folder_gone(&self) -> bool {
        let is_gone = self.disk.staged.missing_directory().is_some();
        if self.second_copies.was_gone.swap(is_gone, SeqCst) != is_gone && is_gone {
            tracing::warn!(target: LOG_TARGET, folder = %self.disk.folder.display(), "the staging folder is gone; uploading directly");
        }
        is_gone
    }

    /// Without a second copy, a folder that is gone is waited for: its disk may be mounted again.
    pub(super) fn is_lost_here(&self, copy: SecondCopy) -> bool {
        // This process does not know the partners of the segments that an earlier one has left.
        let has_second = copy != SecondCopy::None || self.second_copies.are_required.load(SeqCst);
        copy == SecondCopy::Needed || (has_second && self.is_folder_gone())
    }

    /// If a partner may have the segments that this folder has lost, leaves the session's record
    /// to it. It removes the record after its uploads, once no other member announces the session.
    pub(super) fn leave_to_partner(&self, session: SessionId) -> bool {
        self.group().iter().for_each(|group| group.withdraw(session));
        self.second_copies.are_required.load(SeqCst)
    }

    fn copy_of(&self, id: SegmentId) -> Option<SecondCopy> {
        Some(self.lock().segments.get(&id)?.copy)
    }

    pub(super) fn release_copy(&self, id: SegmentId, copy: SecondCopy) {
        if let (SecondCopy::At(partner), Some(group)) = (copy, self.group()) {
            group.release_copy(partner, id);
        }
    }

    /// Like [`StagingArea::finish`]. A segment that is lost here is left to its partner.
    pub(super) async fn upload_either_copy(&self, id: SegmentId) -> Result<(), SegmentError> {
        if self.copy_of(id) == Some(SecondCopy::Adopted) && self.store.stored_length(id).await.is_ok() {
            self.delete(id).await;
            return Ok(());
        }
        let Err(error) = self.finish(id).await else { return Ok(()) };
        // It was deleted during the upload.
        let Some(copy) = self.copy_of(id) else { return Ok(()) };
        if !matches!(error, SegmentError::Corrupt { .. } | SegmentError::Missing { .. }) && !self.is_lost_here(copy) {
            return Err(error);
        }
        let was_left = self.disk.was_left(id);
        if was_left {
            tokio::time::sleep_until(self.second_copies.started + JOINED_TIME).await;
        }
        if let Some(group) = self.group() {
            tracing::warn!(target: LOG_TARGET, %id, "the staging disk has lost a segment; a member with a copy is to upload it");
            self.set_copy(id, SecondCopy::Needed);
            // The partner's announcement may still be on its way.
            tokio::time::sleep(JOINED_TIME).await;
            while group.is_staged_elsewhere(id).await {
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        } else if !was_left {
            return Err(error);
        }
        // The store may have it: from a partner, or from a worker that died during its take-over.
        self.store.stored_length(id).await?;
        self.delete(id).await;
        Ok(())
    }

    /// Copies take at most half of the folder.
    pub(crate) fn takes_copy(&self, bytes: u64) -> bool {
        let has_share = self.lock().copied_bytes + bytes <= self.disk.bytes_max / 2;
        has_share && self.has_room() && !self.is_folder_gone() && !self.second_copies.is_ending.load(SeqCst)
    }

    pub(crate) async fn keep_copy(&self, id: SegmentId, object: Bytes, writer: MemberId) -> bool {
        if !self.takes_copy(object.len() as u64)
            || !self.write(id, vec![object], true, SecondCopy::KeptFor(writer)).await
        {
            return false;
        }
        self.complete(id, Vec::new()).await;
        // The last uploads have begun without it.
        if self.second_copies.is_ending.load(SeqCst) {
            self.delete(id).await;
            return false;
        }
        self.second_copies.sessions.lock().insert(id.session);
        self.group().iter().for_each(|group| group.announce([id.session]));
        true
    }

    pub(crate) async fn drop_copy(&self, id: SegmentId) {
        if matches!(self.copy_of(id), Some(SecondCopy::KeptFor(_) | SecondCopy::Adopted)) {
            self.delete(id).await;
        }
    }

    /// A client that ends uploads its copies, so that their writers are not left with one.
    pub(super) fn stop_keeping_copies(&self) {
        self.second_copies.is_ending.store(true, SeqCst);
        self.adopt(self.kept_copies().into_values().flatten());
    }

    fn kept_copies(&self) -> BTreeMap<MemberId, Vec<SegmentId>> {
        let mut kept: BTreeMap<MemberId, Vec<SegmentId>> = BTreeMap::new();
        for (id, segment) in self.lock().segments.iter().filter(|(_, segment)| segment.is_complete) {
            if let SecondCopy::KeptFor(writer) = segment.copy {
                kept.entry(writer).or_default().push(*id);
            }
        }
        kept
    }

    fn adopt(&self, segments: impl IntoIterator<Item = SegmentId>) {
        for id in segments {
            self.set_copy(id, SecondCopy::Adopted);
            self.added.notify_one();
        }
    }

    fn present_sessions(&self) -> BTreeSet<SessionId> {
        self.lock().segments.iter().filter(|(_, segment)| segment.is_staged).map(|(id, _)| id.session).collect()
    }

    async fn watch_writers(self: Arc<Self>, worker: Worker, group: Arc<CacheGroup>) {
        loop {
            group.announce(self.present_sessions());
            let mut abandoned = worker.infallible_round(self.abandoned_copies(&group)).await;
            // A writer that has just uploaded a segment releases it meanwhile.
            tokio::time::sleep(WATCH_INTERVAL).await;
            abandoned.retain(|id| self.copy_of(*id).is_some());
            if !abandoned.is_empty() {
                tracing::warn!(target: LOG_TARGET, segments = abandoned.len(), "uploading copies whose writer is silent or has lost them");
                self.adopt(abandoned);
            }
        }
    }

    async fn watch_partners(self: Arc<Self>, worker: Worker, group: Arc<CacheGroup>) {
        loop {
            let is_done = worker.infallible_round(self.replace_lost_copies(&worker, &group)).await;
            tokio::time::sleep(if is_done { WATCH_INTERVAL } else { RECOPY_PAUSE }).await;
        }
    }

    /// Copies the segments again whose partner has left. Returns false if a copy was refused.
    async fn replace_lost_copies(&self, worker: &Worker, group: &Arc<CacheGroup>) -> bool {
        let mut alone = Vec::from_iter(self.lock().staged());
        alone.retain(|(_, segment)| matches!(segment.copy, SecondCopy::At(partner) if group.has_left(partner)));
        for (id, segment) in alone.into_iter().take_while(|_| group.has_partner()) {
            let _memory = self.copy_memory(segment.bytes).await;
            // It was uploaded meanwhile, or its upload reports the loss.
            let Ok(object) = rebuild_object(&self.disk.staged, id).await else { continue };
            let Some(partner) = group.send_copy(id, &object).boxed().await else { return false };
            self.set_copy(id, SecondCopy::At(partner));
            worker.note_progress();
        }
        true
    }

    async fn remove_records(self: Arc<Self>, worker: Worker, group: Arc<CacheGroup>) {
        worker.repeat(WATCH_INTERVAL, || self.remove_finished_records(&group)).await;
    }

    async fn remove_finished_records(&self, group: &Arc<CacheGroup>) -> Result<(), FsError> {
        let watched = self.second_copies.sessions.lock().clone();
        let mut result = Ok(());
        for session in &watched - &self.present_sessions() {
            if !group.is_last_stager(session) {
                continue;
            }
            match self.remove_record(session).await {
                Ok(()) => _ = self.second_copies.sessions.lock().remove(&session),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The copies whose writer does not confirm that it has their segments.
    async fn abandoned_copies(&self, group: &Arc<CacheGroup>) -> Vec<SegmentId> {
        let mut abandoned = Vec::new();
        for (writer, kept) in self.kept_copies() {
            let staged = BTreeSet::from_iter(group.still_staged(writer, &kept).await);
            abandoned.extend(kept.into_iter().filter(|id| !staged.contains(id)));
        }
        abandoned
    }

    /// This client may have had only some of the copies, so the servers must look for the rest. A
    /// folder that still has segments of the session registers it again when it returns.
    async fn remove_record(&self, session: SessionId) -> Result<(), FsError> {
        match self.metadata.staged().await?.into_iter().find(|(staged, _)| *staged == session) {
            Some((_, location)) if location != self.disk.location => {
                tracing::info!(target: LOG_TARGET, location, "the store has all copies that were kept for a writer that is gone");
                self.metadata.report_lost(session, location).await
            }
            _ => Ok(()),
        }
    }
}

//! The records by which shard 0 knows that a session has segments in this staging folder.
//!
//! Invariant: a record ends as "stored" only if none of its session's segments may be lost.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};

use pando_tasks::{Worker, WorkerKind};
use pando_types::{Errno, FsError, SessionId};

use super::{QUIET_TIME, StagingArea};

impl StagingArea {
    pub(super) fn start_registration(self: &Arc<Self>) {
        self.workers.start(WorkerKind::StagingRegistration, |worker| keep_registered(worker, Arc::downgrade(self)));
    }

    pub(super) async fn register(&self, session: SessionId) -> Result<(), FsError> {
        let mut registered = self.registered.lock().await;
        if !registered.contains(&session) {
            self.metadata.stage(session, self.disk.location.clone(), false).await?;
            registered.insert(session);
        }
        Ok(())
    }

    /// Unregisters the sessions that have no more segments on this disk.
    pub(super) async fn unregister_stored(&self) {
        let mut registered = self.registered.lock().await;
        for session in registered.clone() {
            if self.lock().staged().any(|(id, _)| id.session == session) {
                continue;
            }
            let has_losses = self.lock().sessions_with_losses.contains(&session);
            let is_in_doubt = self.lock().sessions_in_doubt.contains(&session);
            if is_in_doubt && !has_losses && self.leave_to_partner(session) {
                continue;
            }
            let location = self.disk.location.clone();
            let report = if has_losses || is_in_doubt {
                self.metadata.report_lost(session, location)
            } else {
                self.metadata.stage(session, location, true)
            };
            if report.await.is_ok() {
                registered.remove(&session);
            }
        }
        if registered.is_empty() && self.lock().is_synced {
            self.lock().missing = 0;
            self.save_count().await;
        }
    }

    /// Fetches this disk's registrations, including those of an earlier process. Registers a
    /// session again if an operator has given up its segments although they are still here.
    async fn sync_registrations(&self) -> Result<(), FsError> {
        {
            let mut registered = self.registered.lock().await;
            let all = self.metadata.staged().await?;
            let here = all.into_iter().filter(|(_, at)| *at == self.disk.location);
            let here: HashSet<SessionId> = here.map(|(session, _)| session).collect();
            let mut index = self.lock();
            let earlier = here.difference(&registered).copied();
            index.sessions_in_doubt.extend(earlier.filter(|session| self.disk.may_have_lost(*session)));
            index.sessions_in_doubt.retain(|session| here.contains(session));
            index.is_synced = true;
            *registered = here;
        }
        let sessions: BTreeSet<_> = self.lock().staged().map(|(id, _)| id.session).collect();
        for session in sessions {
            match self.register(session).await {
                // These are copies, and the record names their writer's folder.
                Err(error) if error.errno == Errno::EPERM => {}
                registered => registered?,
            }
        }
        Ok(())
    }

    fn needs_sync(&self) -> bool {
        let index = self.lock();
        index.staged().next().is_some() || !index.sessions_in_doubt.is_empty()
    }
}

async fn keep_registered(worker: Worker, area: Weak<StagingArea>) {
    let mut is_known = false;
    while let Some(staging) = area.upgrade() {
        let is_due = !is_known || staging.needs_sync();
        let round = async move { if is_due { staging.sync_registrations().await } else { Ok(()) } };
        is_known = worker.round(round).await.is_some();
        worker.pause(QUIET_TIME).await;
    }
}

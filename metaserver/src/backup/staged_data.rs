//! Finds the staged data for which restore points must stay. Only the points have the files that
//! this data has replaced, and its disk may be lost.
//!
//! Not here: how long the points stay (`retention.rs`).

use std::collections::BTreeSet;

use pando_engine::read;
use pando_tasks::WorkerKind;
use pando_types::{FeatureLevel, FsError, SessionId};

use crate::damage::audit::lacks_segments;
use crate::node::LocalNode;
use crate::replica::Replica;

/// The sessions that have a staging record in shard 0.
#[derive(Default)]
pub(super) struct StagingSessions {
    /// Their data is not known to be lost.
    staged: BTreeSet<SessionId>,
    /// See [`read::stranded_sessions`].
    stranded: BTreeSet<SessionId>,
    /// Their uploads have been stuck. They stay here until their records end, because a mount that
    /// dies stops reporting before its session ends.
    stalled: BTreeSet<SessionId>,
}

impl StagingSessions {
    pub async fn update(&mut self, node: &LocalNode, root: &Replica) -> Result<(), FsError> {
        // Without audits, the record of a session that may have lost data never ends.
        if node.cluster.level.present() < FeatureLevel::STAGING_AUDITS {
            return Ok(());
        }
        let (staged, stranded) = root.read(|view| Ok((read::staged(view)?, read::stranded_sessions(view)?))).await?;
        self.staged = staged.into_iter().map(|(session, _)| session).collect();
        self.stranded = stranded.into_iter().collect();
        self.stalled.extend(node.client_workers.lock().sessions_with(WorkerKind::StagedUploads));
        self.stalled.retain(|session| self.staged.contains(session));
        Ok(())
    }

    /// Whether some staged data may not reach the store soon.
    pub fn has_stuck_data(&self) -> bool {
        !self.stranded.is_empty() || !self.stalled.is_empty()
    }

    /// Asks the store whether it lacks any staged data, also that of a healthy mount.
    pub async fn has_missing_data(&self, node: &LocalNode) -> Result<bool, FsError> {
        let sessions: Vec<SessionId> = self.stranded.union(&self.staged).copied().collect();
        lacks_segments(node, &sessions).await
    }
}

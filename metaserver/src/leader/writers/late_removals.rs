//! Keeps a file that a client is writing from the late `unlink` of another one.
//!
//! Not here: changes that are committed already, which the engine finds by the file's version.

use futures::future::join_all;
use pando_engine::{Kv, read};
use pando_types::command::delegation::LocalChange;
use pando_types::holdings::SlotMask;
use pando_types::request::RecallNeed;
use pando_types::{Command, FileRange, FsError, InodeId, SessionId};

use super::QueuedRequest;
use super::file::WaiterRole;
use crate::leader::Leader;

/// No file has this version, so the engine refuses a removal that expects it.
const NO_VERSION: u64 = 0;

impl Leader {
    /// Makes the removals of a revoked delegation fail for the files that others are writing. Keep
    /// the result until the delivery is applied: no lease on the other files is granted meanwhile.
    pub(crate) async fn guard_late_removals(
        &self,
        command: &mut Command,
        session: SessionId,
    ) -> Result<Vec<QueuedRequest<'_>>, FsError> {
        let Command::Deliver(delivery) = command else { return Ok(Vec::new()) };
        let removes = delivery.changes.iter().any(|sent| matches!(sent.change, LocalChange::RemoveGuarded { .. }));
        if !removes || read::is_delegated_to(&self.replica.kv.view(), delivery.directory, session) {
            return Ok(Vec::new());
        }
        self.wait_for_claims(session, SlotMask::of([delivery.directory.slot()])).await?;
        let removals = delivery.changes.iter_mut().filter_map(|delivered| match &mut delivered.change {
            LocalChange::RemoveGuarded { inode, version, .. } => Some(self.guard_removal(*inode, version, session)),
            _ => None,
        });
        Ok(join_all(removals).await.into_iter().flatten().collect())
    }

    async fn guard_removal(&self, inode: InodeId, version: &mut u64, session: SessionId) -> Option<QueuedRequest<'_>> {
        let call = self.begin_call(inode, session, None);
        // A holder without changes returns its lease. One that does not answer may have some.
        self.recall_for_read(call, Some(FileRange::ALL), RecallNeed::Read).await;
        let queued = self.enqueue(call, FileRange::ALL, WaiterRole::Change);
        let mut table = self.writer_table();
        let may_be_open = table.left_open.contains(inode);
        let writers = table.files.get_mut(&inode)?;
        if may_be_open || writers.is_shared_with(session) {
            *version = NO_VERSION;
            return None;
        }
        writers.start_change(&queued.waiter);
        Some(queued)
    }
}

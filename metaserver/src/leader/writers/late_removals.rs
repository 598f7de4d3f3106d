//! Keeps a file that a client is writing from the late `unlink` of another one.
//!
//! A known writer makes that `unlink` fail. One that could not be asked gets the name back when it
//! returns, if the name is still free.
//! Not here: changes that are committed already, which the engine finds by the file's version.

use futures::future::join_all;
use pando_engine::keys::orphan::LateRemoval;
use pando_engine::{Kv, ReadError, read};
use pando_types::command::delegation::LocalChange;
use pando_types::holdings::SlotMask;
use pando_types::request::RecallNeed;
use pando_types::{Command, Errno, FileKind, FileRange, FsError, InodeId, Reply, SessionId};
use tracing::{info, warn};

use super::QueuedRequest;
use super::changes::changed_files;
use super::file::WaiterRole;
use crate::leader::Leader;
use crate::leader::change::final_reply;

/// No file has this version, so the engine refuses a removal that expects it.
const NO_VERSION: u64 = 0;

/// The removal of a file in a delivery.
struct Removal<'a> {
    inode: InodeId,
    version: &'a mut u64,
}

fn removal_in(change: &mut LocalChange) -> Option<Removal<'_>> {
    match change {
        LocalChange::RemoveGuarded { inode, version, .. } => Some(Removal { inode: *inode, version }),
        _ => None,
    }
}

impl Leader {
    /// Makes the removals of a revoked delegation fail for the files that others are writing. Keep
    /// the result until the delivery is applied: no lease on the other files is granted meanwhile.
    pub(crate) async fn guard_late_removals(
        &self,
        command: &mut Command,
        session: SessionId,
    ) -> Result<Vec<QueuedRequest<'_>>, FsError> {
        let Command::Deliver(delivery) = command else { return Ok(Vec::new()) };
        let removals = delivery.changes.iter_mut().filter_map(|delivered| removal_in(&mut delivered.change));
        let mut removals = Vec::from_iter(removals);
        if removals.is_empty() || read::is_delegated_to(&self.replica.kv.view(), delivery.directory, session) {
            return Ok(Vec::new());
        }
        // Nobody can be writing a symbolic link, or a file that this delivery creates.
        removals.retain(|removal| self.may_be_file(removal.inode));
        self.wait_for_claims(session, SlotMask::of([delivery.directory.slot()])).await?;
        let files = Vec::from_iter(removals.iter().map(|removal| removal.inode));
        let open = Box::pin(self.open_for_writing(&files, session)).await?;
        let mut guards = Vec::new();
        for Removal { inode, version } in removals {
            if open.contains(&inode) {
                *version = NO_VERSION;
            } else {
                guards.push(self.guard_removal(inode, version, session));
            }
        }
        Ok(join_all(guards).await.into_iter().flatten().collect())
    }

    fn may_be_file(&self, inode: InodeId) -> bool {
        match read::getattr(&self.replica.kv.view(), inode) {
            Ok(attr) => attr.kind == FileKind::File,
            Err(error) => !matches!(error, ReadError::Refused(Errno::ENOENT)),
        }
    }

    async fn guard_removal(&self, inode: InodeId, version: &mut u64, session: SessionId) -> Option<QueuedRequest<'_>> {
        let call = self.begin_call(inode, session, None);
        // A holder without changes returns its lease. One that does not answer may have some.
        self.recall_for_read(call, Some(FileRange::ALL), RecallNeed::Read).await;
        let queued = self.enqueue(call, FileRange::ALL, WaiterRole::Change);
        let mut table = self.writer_table();
        let writers = table.files.get_mut(&inode)?;
        if writers.is_shared_with(session) {
            *version = NO_VERSION;
            return None;
        }
        writers.start_change(&queued.waiter);
        Some(queued)
    }

    /// Undoes the late removals of the files whose content a command changes.
    pub(crate) async fn undo_late_removals(&self, command: &Command) -> Result<(), FsError> {
        for inode in changed_files(command) {
            self.undo_late_removal(inode).await?;
        }
        Ok(())
    }

    /// Gives a file the name that a late removal has taken. If that is impossible, the engine
    /// refuses each change of the file.
    pub(crate) async fn undo_late_removal(&self, inode: InodeId) -> Result<(), FsError> {
        let removal = read::late_removal(&self.replica.kv.view(), inode);
        let Some(LateRemoval { parent, name, .. }) = removal.map_err(|error| self.replica.read_error(error))? else {
            return Ok(());
        };
        let shard = self.replica.shard;
        match final_reply(Box::pin(self.propose_part(Command::LinkOrphan { inode, parent, name })).await?)? {
            Reply::Inode(_) => info!(%shard, %inode, "undid a late removal, because another client writes the file"),
            reply => warn!(%shard, %inode, ?reply, "a client writes a file whose late removal cannot be undone"),
        }
        Ok(())
    }
}

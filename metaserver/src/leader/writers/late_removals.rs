//! Keeps a file that a client is writing from the late `unlink` of another one.
//!
//! Not here: changes that are committed already, which the engine finds by the file's version.

use std::collections::BTreeSet;

use futures::future::join_all;
use pando_engine::{Kv, ReadError, read};
use pando_types::caller::TenantId;
use pando_types::command::delegation::LocalChange;
use pando_types::holdings::SlotMask;
use pando_types::request::RecallNeed;
use pando_types::{Command, Errno, FileKind, FileRange, FsError, InodeId, SessionId, Timestamp};

use super::QueuedRequest;
use super::file::WaiterRole;
use super::open_writers::OpenForWriting;
use crate::leader::Leader;

/// No file has this version, so the engine refuses a removal that expects it.
const NO_VERSION: u64 = 0;

/// The removal of a file in a delivery.
struct Removal<'a> {
    inode: InodeId,
    version: &'a mut u64,
    /// Its client's new file would be lost with it, so only a known writer keeps the old one.
    is_replaced: bool,
}

fn removal_in(change: &mut LocalChange) -> Option<Removal<'_>> {
    match change {
        LocalChange::RemoveGuarded { inode, version, .. } => {
            Some(Removal { inode: *inode, version, is_replaced: false })
        }
        LocalChange::RemoveReplaced { inode, version, .. } => {
            Some(Removal { inode: *inode, version, is_replaced: true })
        }
        _ => None,
    }
}

impl Leader {
    /// Call it before a delegation is revoked. Its holder may come back with changes.
    pub(in crate::leader) fn note_revocation(&self, directory: InodeId, holder: SessionId) {
        self.note_absent_client(holder, SlotMask::of([directory.slot()]));
        self.current_writer_table().revocations.note_revocation(directory, holder, self.replica.clock.now());
    }

    /// Makes the removals of a revoked delegation fail for the files that others are writing. Keep
    /// the result until the delivery is applied: no lease on the other files is granted meanwhile.
    pub(crate) async fn guard_late_removals(
        &self,
        command: &mut Command,
        session: SessionId,
    ) -> Result<Vec<QueuedRequest<'_>>, FsError> {
        if let Command::ResumeDelegation { directory } = command {
            self.note_resumption(*directory);
        }
        let Command::Deliver(delivery) = command else { return Ok(Vec::new()) };
        let Some(since) = delivery.changes.first().map(|delivered| delivered.time) else { return Ok(Vec::new()) };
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
        // After the questions, because a session can expire during them.
        let silent = Box::pin(self.tenants_of_silent_clients(delivery.directory, since)).await?;
        let mut guards = Vec::new();
        for Removal { inode, version, is_replaced } in removals {
            let answer = open.get(&inode).copied().unwrap_or(OpenForWriting::No);
            let has_silent_client = silent.contains(&TenantId::DEFAULT) || silent.contains(&self.tenant_of(inode));
            let is_in_doubt = answer == OpenForWriting::Unknown || has_silent_client;
            if answer == OpenForWriting::Yes || (is_in_doubt && !is_replaced) {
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

    fn note_resumption(&self, directory: InodeId) {
        if let Ok(Some(delegation)) = read::delegation(&self.replica.kv.view(), directory) {
            self.current_writer_table().revocations.note_resumption(directory, delegation.holder);
        }
    }

    /// The tenants with a client that may have opened the directory's files, but cannot be asked,
    /// because its session has expired at `since` or later.
    async fn tenants_of_silent_clients(
        &self,
        directory: InodeId,
        since: Timestamp,
    ) -> Result<BTreeSet<TenantId>, FsError> {
        let shard = self.replica.shard;
        let mut ended = self.replica.read(|view| read::ended_sessions(view, shard, SessionId(0), usize::MAX)).await?;
        let now = self.replica.clock.now();
        ended.retain(|(_, record)| record.time >= since && record.keeps_replies(now));
        let table = self.current_writer_table();
        ended.retain(|(session, record)| table.revocations.may_have_seen(directory, *session, record.time));
        Ok(ended.into_iter().map(|(session, _)| TenantId::of(session)).collect())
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
}

//! Orders the changes of a file's content against its write leases.
//!
//! Invariant: a change without a lease comes after the uncommitted changes of the lease holders,
//! and no lease is granted while it is on its way to the log.

use pando_types::command::{CommitContent, FileCommit};
use pando_types::holdings::SlotMask;
use pando_types::{Command, FileRange, FsError, InodeId, RangeSet, SessionId};

use super::QueuedRequest;
use super::file::WaiterRole;
use crate::leader::Leader;

/// The bytes of one file that a command changes, or whose position it depends on.
struct ContentChange {
    inode: InodeId,
    ranges: RangeSet,
}

fn whole_file(inode: InodeId) -> ContentChange {
    ContentChange { inode, ranges: RangeSet::from_iter([(0, u64::MAX)]) }
}

fn span_of(ranges: &RangeSet) -> FileRange {
    FileRange::between(ranges.first().unwrap_or(0), ranges.previous_end(u64::MAX).unwrap_or(0))
}

fn change_of(file: &FileCommit) -> ContentChange {
    if file.content.appends() || matches!(file.content, CommitContent::Inline(_)) {
        return whole_file(file.inode);
    }
    ContentChange { inode: file.inode, ranges: file.replaced_ranges() }
}

fn content_changes(command: &Command) -> Vec<ContentChange> {
    match command {
        Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..) => {
            commit.files.iter().filter(|file| !file.moved).map(change_of).collect()
        }
        Command::SetAttr { inode, size: Some(_), .. } => vec![whole_file(*inode)],
        Command::CloneRange(range) | Command::ClonePast { range, .. } => vec![whole_file(range.to)],
        _ => Vec::new(),
    }
}

/// The files whose content a command changes.
pub(super) fn changed_files(command: &Command) -> Vec<InodeId> {
    match command {
        Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..) => {
            commit.files.iter().filter(|file| !file.moved).map(|file| file.inode).collect()
        }
        _ => content_changes(command).into_iter().map(|change| change.inode).collect(),
    }
}

impl Leader {
    /// Recalls the write leases that a command would pass, unless its sender has them. Keep the
    /// result until the command is applied.
    ///
    /// A client that takes leases has asked before its commit. That commit is not refused, because
    /// a holder's answer may wait for another file in it.
    pub(crate) async fn recall_for_change(
        &self,
        command: &Command,
        session: SessionId,
        takes_leases: bool,
    ) -> Result<Vec<QueuedRequest<'_>>, FsError> {
        let mut changes = content_changes(command);
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        {
            let table = self.writer_table();
            changes.retain(|ContentChange { inode, ranges }| {
                !ranges.is_empty() && !table.files.get(inode).is_some_and(|writers| writers.covers(session, ranges))
            });
        }
        let Some(first) = changes.first() else { return Ok(Vec::new()) };
        self.wait_for_claims(session, SlotMask::of([first.inode.slot()])).await?;
        let is_commit = matches!(command, Command::Commit(_) | Command::CommitLogged(..) | Command::CommitGuarded(..));
        let call = self.begin_call(first.inode, session, None);
        let mut running = Vec::new();
        for ContentChange { inode, ranges } in changes {
            let mut queued = self.enqueue(super::ShareCall { inode, ..call }, span_of(&ranges), WaiterRole::Change);
            let is_free = Box::pin(queued.wait_until_free(call.deadline)).await;
            let may_pass = takes_leases && is_commit;
            if !is_free && !may_pass {
                return Err(FsError::unavailable("another client is saving its changes of the file"));
            }
            if let Some(writers) = self.writer_table().files.get_mut(&inode) {
                writers.start_change(&queued.waiter);
            }
            running.push(queued);
        }
        Ok(running)
    }

    /// Lifts the guards of the files whose leases the sender has never lost. The engine then need
    /// not prove from the write history that nobody has changed their bytes. Keep the result until
    /// the command is applied.
    pub(in crate::leader) fn lift_guards(&self, command: &mut Command, session: SessionId) -> Vec<QueuedRequest<'_>> {
        let Command::CommitGuarded(commit, _, guards) = command else { return Vec::new() };
        let mut running = Vec::new();
        for (file, guard) in commit.files.iter().zip(guards) {
            let Some(guard) = guard else { continue };
            let ranges = file.replaced_ranges();
            let call = self.begin_call(file.inode, session, None);
            // It is queued first, so that a lease that ends after the check goes to nobody else.
            let queued = self.enqueue(call, span_of(&ranges), WaiterRole::LeasedCommit);
            let table = self.writer_table();
            if let Some(writers) = table.files.get(&file.inode)
                && writers.is_uninterrupted(session)
                && writers.covers(session, &ranges)
            {
                guard.since = None;
            }
            drop(table);
            running.extend(guard.since.is_none().then_some(queued));
        }
        running
    }
}

//! Decides which commits record the write history of their files.
//!
//! Not here: the history itself, and the refusal of a late commit (engine).
//! Invariant: while a client may come back with uncommitted changes of a file, the commits to that
//! file leave no gap in its history, unless they replace the whole content.

use pando_engine::read;
use pando_types::command::{FileCommit, WriteGuard};
use pando_types::holdings::SlotMask;
use pando_types::{Command, FeatureLevel, FsError, InodeId, SessionId};
use tokio::time::Instant;

use super::table::WriterTable;
use crate::leader::Leader;
use crate::leader::clients::SILENT_TIME_MAX;

/// `absent` has the slots in which the leader does not know all writers.
fn needs_history(table: &WriterTable, file: &FileCommit, session: SessionId, absent: SlotMask) -> bool {
    let writers = table.files.get(&file.inode);
    let is_shared = table.shared.contains(file.inode) || writers.is_some_and(|writers| writers.is_shared_with(session));
    // After a replacement a gap gives the right refusal, and small files are too many for records.
    let may_be_shared = absent.has(file.inode.slot())
        && !writers.is_some_and(|writers| writers.is_new)
        && !file.replaced_ranges().contains(0, u64::MAX);
    !file.moved && (is_shared || may_be_shared)
}

impl Leader {
    /// Marks the files of a commit whose history another client may need.
    pub(in crate::leader) fn request_history(&self, command: &mut Command, session: SessionId) {
        let (Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..)) = command
        else {
            return;
        };
        let absent = self.absent_slots();
        let mut positions = Vec::from_iter(0..commit.files.len());
        {
            let table = self.writer_table();
            positions.retain(|at| needs_history(&table, &commit.files[*at], session, absent));
        }
        if positions.is_empty() || self.replica.proposer.level() < FeatureLevel::WRITE_LEASES {
            return;
        }
        let (commit, object, mut guards) = match std::mem::replace(command, Command::OpenSession) {
            Command::Commit(commit) => (commit, None, Vec::new()),
            Command::CommitLogged(commit, object) => (commit, Some(object), Vec::new()),
            Command::CommitGuarded(commit, object, guards) => (commit, object, guards),
            _ => unreachable!("the command is a commit"),
        };
        guards.resize(commit.files.len(), None);
        for at in positions {
            guards[at] = Some(WriteGuard { since: guards[at].and_then(|guard| guard.since), is_shared: true });
        }
        *command = Command::CommitGuarded(commit, object, guards);
    }

    /// Records that a client may have uncommitted changes of any file in some slots.
    pub(in crate::leader) fn note_absent_client(&self, session: SessionId, slots: SlotMask) {
        self.current_writer_table().absent.insert(session, slots, Instant::now());
    }

    /// Whether a client that this leader does not know as a writer may have changes of a file.
    pub(super) fn may_have_absent_writer(&self, file: InodeId) -> bool {
        self.current_writer_table().absent.slots().has(file.slot())
    }

    fn absent_slots(&self) -> SlotMask {
        let unattached = self.unattached_slots();
        unattached.union(self.current_writer_table().absent.slots())
    }

    /// Forgets the absent clients that are back, and those that can no longer come back.
    pub(in crate::leader) async fn forget_absent_clients(&self) -> Result<(), FsError> {
        // A client that polls may take this long to deliver the changes of a revoked delegation.
        let Some(time) = Instant::now().checked_sub(SILENT_TIME_MAX) else { return Ok(()) };
        let sessions = self.current_writer_table().absent.added_before(time);
        if sessions.is_empty() {
            return Ok(());
        }
        let term = self.replica.group.term();
        let is_back =
            |session| self.clients.is_attached(session, term) && self.clients.is_polling(session, Instant::now());
        let settled = self.replica.read(|view| {
            let mut settled = Vec::new();
            for &session in &sessions {
                if is_back(session) || !read::may_return(view, self.replica.shard, session, self.replica.clock.now())? {
                    settled.push(session);
                }
            }
            Ok(settled)
        });
        let settled = settled.await?;
        self.current_writer_table().absent.remove(&settled, time);
        Ok(())
    }
}

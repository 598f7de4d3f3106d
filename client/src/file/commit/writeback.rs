//! Write-back: commits files that stay open without an fsync, such as logs, and retries failed
//! uploads when their memory is needed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pando_tasks::{Worker, WorkerKind};
use pando_types::{ErrorKind, FsError, InodeId};
use parking_lot::Mutex;

use crate::file::open_file::OpenFile;
use crate::file::open_files::Files;
use crate::file::state::FileState;
use crate::file::state::sealed::BlockStatus;

/// How often files are checked for old uncommitted changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A file is committed this long after its last write.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
/// A file that is written continuously is committed this long after its oldest uncommitted write.
const DIRTY_TIME_MAX: Duration = Duration::from_secs(30);
/// After a truncation to zero, other clients see the old content until the close, but at most for
/// this long. The limit is for log files, which are truncated and then stay open.
const REPLACING_TIME_MAX: Duration = Duration::from_secs(600);

impl Files {
    /// The files that are due for write-back: their changes are too old or too many, and no commit
    /// is running.
    pub(crate) fn due_for_writeback(&self, now: Instant) -> Vec<Arc<OpenFile>> {
        let is_due = |state: &FileState| match state.changed {
            _ if state.is_lost() || state.is_failing() => false,
            _ if state.needs_commit() => true,
            Some((first, _)) if state.is_replacing() => now.duration_since(first) > REPLACING_TIME_MAX,
            Some((first, last)) => {
                now.duration_since(last) > IDLE_TIME_MAX || now.duration_since(first) > DIRTY_TIME_MAX
            }
            None => false,
        };
        let files = self.table.uncommitted().into_iter().filter(|f| !f.is_committing());
        let due = files.filter(|f| f.query(is_due));
        due.filter(|f| !self.table.is_orphan(f.inode)).collect()
    }

    /// While memory is short, retries the blocks whose upload or commit has failed.
    fn retry_failed_blocks(self: &Arc<Self>) {
        if self.budget.is_short() {
            for file in self.table.uncommitted() {
                let mut blocks = file.query(|state| state.sealed_blocks());
                let is_failing = file.query(FileState::is_failing) && !file.is_committing();
                blocks.retain(|block| match block.status() {
                    BlockStatus::Failed => true,
                    BlockStatus::Idle => is_failing,
                    _ => false,
                });
                self.store_blocks(&file, blocks);
            }
        }
    }
}

/// The last write-back of a file, which has failed.
struct FailedWriteBack {
    file: Weak<OpenFile>,
    error: FsError,
}

type FailedWriteBacks = Arc<Mutex<BTreeMap<InodeId, FailedWriteBack>>>;

/// Runs write-back until [`Files`] is dropped.
pub(crate) async fn run(worker: Worker, files: Weak<Files>) {
    let failed = FailedWriteBacks::default();
    loop {
        worker.wait_eagerly(tokio::time::sleep(CHECK_INTERVAL)).await;
        let Some(files) = files.upgrade() else { return };
        worker.round(start_commits(&files, &failed)).await;
    }
}

/// Fails while a file has changes that its last write-back could not save.
async fn start_commits(files: &Arc<Files>, failed: &FailedWriteBacks) -> Result<(), String> {
    files.retry_failed_blocks();
    for file in files.due_for_writeback(Instant::now()) {
        files.workers.supervisor().spawn(WorkerKind::WriteBack.name(), commit(files.clone(), file, failed.clone()));
    }
    let mut failed = failed.lock();
    failed.retain(|_, last| last.file.upgrade().is_some_and(|file| !file.is_clean()));
    let Some((inode, FailedWriteBack { error, .. })) = failed.first_key_value() else { return Ok(()) };
    Err(format!("inode {inode} has unsaved data, which `pando flush` tries to save; the last try failed: {error}"))
}

/// The handles report a failure to the program.
async fn commit(files: Arc<Files>, file: Arc<OpenFile>, failed: FailedWriteBacks) {
    // With a worker of its own, a commit that hangs is reported and delays no other.
    let worker = files.workers.supervisor().worker(WorkerKind::WriteBack);
    match worker.infallible_round(files.commit(&file)).await {
        // A refusal, such as that of a quota, is no matter for an operator.
        Err(error) if error.kind != ErrorKind::User => {
            failed.lock().insert(file.inode, FailedWriteBack { file: Arc::downgrade(&file), error });
        }
        _ => _ = failed.lock().remove(&file.inode),
    }
}

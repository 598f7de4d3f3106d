//! Moves the content of small files from their inodes to shared segments, in the background.
//!
//! A file of a few KiB is committed inline, which makes it durable with one log write. An object
//! for each file would be slower, and would fill the store with millions of objects.
//!
//! Not here: which files are committed inline (`commit.rs`), building segments (`packer.rs`).
//!
//! Invariants:
//! - Waiting bytes take their memory from the budget, and are bounded.
//! - A file that has changed since its commit is not moved.
//! - Content that is not moved stays durable in its inode.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_tasks::{Worker, WorkerGroup, WorkerKind};
use pando_types::FsError;
use pando_types::InodeId;
use pando_types::command::{AttrChange, CommitContent, FileCommit};
use pando_types::limits::{INLINE_BYTES_KEPT_MAX, INLINE_BYTES_MAX};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::file::commit::packer::{CommitOutcome, CommitQueue, Packer};
use crate::file::read::chunks::ChunkCache;
use crate::file::state::commit::PreparedCommit;
use crate::file::state::dirty::ByteRun;
use crate::file::state::sealed::{BlockPiece, SealedBlock};
use crate::memory::budget::{Budget, MemoryGrant, Purpose};

/// How long a file waits, unless the queue fills up. The wait collects more files for a segment,
/// and avoids moving a file after each of many rewrites.
const MOVE_DELAY: Duration = Duration::from_secs(1);
/// The limit of waiting bytes. Beyond it, files are uploaded before they are committed.
const BYTES_MAX: u64 = 8 << 20;
/// Waiting bytes are also limited to the budget divided by this.
const BUDGET_SHARE: u64 = 32;

/// The queue of inline files that will move to segments.
pub(crate) struct InlineMover {
    packer: Arc<Packer>,
    chunks: Arc<ChunkCache>,
    budget: Arc<Budget>,
    bytes_max: u64,
    waiting: Mutex<WaitingFiles>,
    added: Notify,
    /// Notified when the queue is half full.
    half_full: Notify,
}

#[derive(Default)]
struct WaitingFiles {
    files: BTreeMap<InodeId, InlineFile>,
    bytes: u64,
}

struct InlineFile {
    version: u64,
    bytes: Vec<u8>,
    grant: MemoryGrant,
    since: Instant,
}

impl InlineMover {
    pub(crate) fn start(
        workers: &WorkerGroup,
        packer: Arc<Packer>,
        chunks: Arc<ChunkCache>,
        budget: Arc<Budget>,
    ) -> Arc<InlineMover> {
        let bytes_max = BYTES_MAX.min(budget.limit_for(Purpose::Buffer) / BUDGET_SHARE);
        let (waiting, added, half_full) = (Mutex::default(), Notify::new(), Notify::new());
        let inline_mover = Arc::new(InlineMover { packer, chunks, budget, bytes_max, waiting, added, half_full });
        workers.start(WorkerKind::InlineMoves, |worker| run(worker, inline_mover.clone()));
        inline_mover
    }

    fn lock(&self) -> MutexGuard<'_, WaitingFiles> {
        self.waiting.lock()
    }

    /// The largest file size that may be committed inline at the moment. A logged segment is as
    /// fast, and the servers move it.
    pub(crate) fn inline_max(&self, inode: InodeId) -> usize {
        let has_room = self.lock().bytes + INLINE_BYTES_MAX as u64 <= self.bytes_max && !self.budget.is_short();
        if has_room && !self.packer.may_log(inode) { INLINE_BYTES_MAX } else { INLINE_BYTES_KEPT_MAX }
    }

    /// Queues the whole content of a file that was just committed inline, unless it is small enough
    /// to stay in the inode.
    pub(crate) fn enqueue(&self, inode: InodeId, version: u64, bytes: Vec<u8>) {
        let length = bytes.len() as u64;
        let moves = bytes.len() > INLINE_BYTES_KEPT_MAX;
        let grant = moves.then(|| self.budget.try_take(Purpose::Buffer, length)).flatten();
        let mut waiting = self.lock();
        waiting.remove(inode);
        if let Some(grant) = grant {
            waiting.bytes += length;
            waiting.files.insert(inode, InlineFile { version, bytes, grant, since: Instant::now() });
            self.added.notify_one();
            if waiting.bytes > self.bytes_max / 2 {
                self.half_full.notify_one();
            }
        }
    }

    /// Waits until files should move, and returns their minimum age. The age is zero if the queue
    /// is half full.
    async fn wait_until_due(&self) -> Duration {
        let is_full = || self.lock().bytes > self.bytes_max / 2;
        let until = tokio::time::Instant::now() + MOVE_DELAY;
        while !is_full() {
            if tokio::time::timeout_at(until, self.half_full.notified()).await.is_err() {
                return MOVE_DELAY;
            }
        }
        Duration::ZERO
    }

    /// Moves the files that have waited for at least `wait`. One that fails stays in its inode.
    async fn move_files(&self, wait: Duration) -> Result<(), FsError> {
        let mut result = Ok(());
        let files = self.lock().take(wait).into_iter().map(|(inode, file)| (inode, prepare_move(inode, file)));
        for outcome in self.packer.submit_all(files.collect(), CommitQueue::Moved).await {
            match outcome {
                CommitOutcome::Applied(applied) => self.chunks.keep_packed(applied.packed),
                CommitOutcome::Refused(errno) => tracing::trace!(%errno, "a file has changed before it was moved"),
                CommitOutcome::Unstored(error) | CommitOutcome::Failed(error) => result = Err(error),
            }
        }
        result
    }

    /// Moves all files. The deadlines of store and metadata calls limit the wait.
    pub(crate) async fn flush(&self) {
        self.move_files(Duration::ZERO).await.ok();
    }
}

impl WaitingFiles {
    fn remove(&mut self, inode: InodeId) -> Option<InlineFile> {
        let file = self.files.remove(&inode)?;
        self.bytes -= file.bytes.len() as u64;
        Some(file)
    }

    fn take(&mut self, wait: Duration) -> Vec<(InodeId, InlineFile)> {
        let due = self.files.iter().filter(|(_, file)| file.since.elapsed() >= wait).map(|(inode, _)| *inode);
        let due: Vec<_> = due.collect();
        due.into_iter().filter_map(|inode| Some((inode, self.remove(inode)?))).collect()
    }
}

fn prepare_move(inode: InodeId, file: InlineFile) -> PreparedCommit {
    let size = file.bytes.len() as u64;
    let run = ByteRun { offset: 0, data: file.bytes.into(), cell: None };
    let block = SealedBlock::new(1, vec![run], file.grant);
    let commit = FileCommit {
        inode,
        cut: None,
        punch: Vec::new(),
        content: CommitContent::Extents(Vec::new()),
        size,
        change: AttrChange::default(),
        changed: None,
        base: Some(file.version),
        moved: true,
    };
    let piece = BlockPiece { offset: 0, length: size, block: block.clone(), at: 0 };
    PreparedCommit { commit, pieces: vec![piece], blocks: vec![block], fence: None, guard: None }
}

async fn run(worker: Worker, mover: Arc<InlineMover>) {
    loop {
        let due = async {
            while mover.lock().files.is_empty() {
                mover.added.notified().await;
            }
            mover.wait_until_due().await
        };
        let age_min = worker.wait(due).await.unwrap_or(MOVE_DELAY);
        worker.round(mover.move_files(age_min)).await;
    }
}

//! Asks for the delegation of an existing directory in which this client keeps changing names,
//! if the client has asynchronous names.
//!
//! Not here: using and returning a delegation (`delegation.rs`). Invariant: a delegation becomes
//! active only with a listing that no change of this client has overlapped.

use std::time::{Duration, Instant};

use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::ReadDir;
use pando_types::{Errno, FsError, InodeId};

use super::Namespace;
use super::delegation::{DelegatedTree, HeldDelegation};
use crate::cache::recent::Recent;

/// A directory is asked for once its changes have earned this much, without a pause between them.
const SCORE_MIN: u64 = 16;
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// What a create earns. A removal earns more, because it needs no inode ids afterwards.
pub(super) const CREATE_SCORE: u64 = 1;
pub(super) const REMOVAL_SCORE: u64 = 8;
/// Listing this many names costs about as much as one change that waits for the log.
const NAMES_PER_SCORE: u64 = 256;
/// The largest directory that is asked for. It leaves room in the delegation's cache.
const NAMES_MAX: u64 = 32 << 10;
/// A directory is left alone for this long after a refusal, or after another client has needed it.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The directories whose scores are remembered.
const DIRECTORIES_MAX: usize = 1024;

/// How busy this client is in directories that are not delegated.
pub(super) struct Scores(Recent<InodeId, Score>);

#[derive(Clone, Copy)]
enum Score {
    Rising { earned: u64, needed: u64, last: Instant },
    Paused(Instant),
}

impl Scores {
    pub(super) fn new() -> Scores {
        Scores(Recent::new(DIRECTORIES_MAX))
    }

    pub(super) fn pause(&self, directory: InodeId) {
        self.0.insert(directory, Score::Paused(Instant::now()));
    }

    /// Returns the directory's score if it is high enough.
    fn earn(&self, directory: InodeId, score: u64) -> Option<u64> {
        let (earned, needed) = match self.0.find(&directory) {
            Some(Score::Paused(at)) if at.elapsed() < RETRY_PAUSE => return None,
            Some(Score::Rising { earned, needed, last }) if last.elapsed() < PAUSE_MAX => (earned + score, needed),
            _ => (score, SCORE_MIN),
        };
        self.0.insert(directory, Score::Rising { earned, needed, last: Instant::now() });
        (earned >= needed).then_some(earned)
    }
}

impl Namespace {
    /// Counts a change that is about to be made in a directory, and may get its delegation first.
    /// The top of the tree is everybody's, and is never asked for.
    pub(super) async fn count_change(&self, directory: InodeId, score: u64) {
        // Other clients use an old directory too, and would see a late create break `O_EXCL`.
        let is_possible = self.has_async_names()
            && !self.shared.sync_names
            && self.delegations().of(directory).is_none()
            && self.meta.leases().are_enabled()
            && directory != self.meta.root()
            && !is_snapshot_inode(directory)
            && !self.meta.is_fragmented(directory);
        if is_possible && let Some(earned) = self.shared.scores.earn(directory, score) {
            self.shared.scores.pause(directory);
            if let Err(error) = Box::pin(self.adopt(directory, earned)).await {
                tracing::debug!(%directory, %error, "a directory is not delegated");
            }
        }
    }

    async fn adopt(&self, directory: InodeId, earned: u64) -> Result<(), FsError> {
        let names = self.meta.getattr(directory).await?.size;
        if names > NAMES_MAX || !self.delegations().can_adopt(names as usize) {
            return Err(Errno::E2BIG.into());
        }
        if earned < names / NAMES_PER_SCORE {
            let score = Score::Rising { earned, needed: names / NAMES_PER_SCORE, last: Instant::now() };
            self.shared.scores.0.insert(directory, score);
            return Ok(());
        }
        // If this fails halfway, the delegation is given back as idle.
        let delegation = self.delegations().begin_adoption(directory).ok_or(Errno::EBUSY)?;
        self.load(&delegation).await
    }

    async fn load(&self, delegation: &std::sync::Arc<HeldDelegation>) -> Result<(), FsError> {
        let (directory, mark) = (delegation.root, self.changes().mark());
        let (attr, time) = self.meta.adopt(directory).await?;
        let mut request = ReadDir { after: None, plus: false, limit: DIR_ENTRIES_PER_PAGE_MAX as u32 };
        let mut entries = Vec::new();
        loop {
            let page = self.meta.list(directory, request.clone()).await?;
            request.after = page.entries.last().map(|entry| entry.name.clone());
            entries.extend(page.entries);
            if entries.len() as u64 > 2 * NAMES_MAX {
                return Err(Errno::E2BIG.into());
            }
            if page.end || request.after.is_none() {
                break;
            }
        }
        self.delegations().index(directory, delegation);
        let is_current = || {
            self.changes().is_unchanged(self.changes().inode(directory), mark)
                && self.meta.session() == Some(delegation.session)
        };
        // A recall pauses the directory again. After an idle time it may be asked for at once.
        self.shared.scores.0.remove(&directory);
        if !delegation.activate(DelegatedTree::existing(attr, entries), time, is_current) {
            self.shared.scores.pause(directory);
            self.delegations().forget(delegation);
        }
        Ok(())
    }
}

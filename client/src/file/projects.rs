//! What a client knows about the projects of its open files: their byte limits and their quotas.
//!
//! Writes are paid before they are buffered, so uploads, commits and recalls never wait for a
//! limit, and a limited writer cannot fill the memory that others need. Reads are paid before each
//! request to the store. Not here: refusing writes (`write/quota.rs`).
//!
//! Invariants: in a cluster without projects, every call returns after reading one flag. While the
//! servers do not answer, the last known settings apply.

pub(super) mod accounts;
mod meter;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use pando_metrics::Wait;
use pando_tasks::Worker;
use pando_types::limits::CHECKSUM_BLOCK_BYTES;
use pando_types::request::Direction;
use pando_types::{ErrorKind, InodeId, ProjectId, SegmentId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use self::accounts::{DirectoryProject, ProjectAccount};
pub(super) use self::meter::ANSWER_TIME_MAX;
use self::meter::{Meter, VALID_TIME, VALID_TIME_UNANSWERED};
use crate::file::Files;

/// The reads of one limited project may hold the budget divided by this, while they wait.
const WAITING_READS_SHARE: u64 = 32;

/// The account of a file, as far as it is known without a server.
pub(super) enum KnownAccount {
    /// The file is in no project.
    Outside,
    Inside(Arc<ProjectAccount>),
    Unknown,
}

/// The account that has paid for a write, if any.
pub(crate) struct PaidWrite(Option<Arc<ProjectAccount>>);

impl PaidWrite {
    /// Takes back the payment for bytes that were not written.
    pub(crate) fn refund(self, bytes: u64) {
        if let Some(account) = self.0 {
            account.writes.refund(bytes);
        }
    }
}

impl Files {
    /// The account of a file by recent knowledge.
    pub(super) fn known_account(&self, inode: InodeId) -> KnownAccount {
        if !self.metadata.has_projects() {
            return KnownAccount::Outside;
        }
        self.known_account_of_source(self.metadata.project_source(inode))
    }

    fn known_account_of_source(&self, source: InodeId) -> KnownAccount {
        match self.projects.directories.find(&source).filter(|found| self.is_valid(found)) {
            Some(found) => self.account_of(found.project).map_or(KnownAccount::Outside, KnownAccount::Inside),
            None => KnownAccount::Unknown,
        }
    }

    /// The account of a file, or `None` if it is in no project.
    pub(super) async fn account(&self, inode: InodeId) -> Option<Arc<ProjectAccount>> {
        match self.known_account(inode) {
            KnownAccount::Outside => None,
            KnownAccount::Inside(account) => Some(account),
            KnownAccount::Unknown => {
                let source = self.metadata.project_source(inode);
                self.account_of(Box::pin(self.fetch_project(source, inode)).await)
            }
        }
    }

    /// Waits until the write limits of a directory allow bytes that no open file holds.
    pub(crate) async fn pay_write(&self, directory: InodeId, bytes: u64) -> PaidWrite {
        if bytes == 0 || !self.metadata.has_projects() {
            return PaidWrite(None);
        }
        let account = match self.known_account_of_source(directory) {
            KnownAccount::Outside => None,
            KnownAccount::Inside(account) => Some(account),
            KnownAccount::Unknown => self.account_of(Box::pin(self.fetch_project(directory, directory)).await),
        };
        if let Some(account) = &account {
            account.writes.pay(&*self.metadata, bytes).await;
        }
        PaidWrite(account)
    }

    fn is_valid(&self, found: &DirectoryProject) -> bool {
        found.epoch == self.projects.epoch.load(Ordering::Relaxed) && Instant::now() < found.valid_until
    }

    async fn fetch_project(&self, source: InodeId, inode: InodeId) -> ProjectId {
        let epoch = self.projects.epoch.load(Ordering::Relaxed);
        let last = self.projects.directories.find(&source).map(|found| found.project);
        let request = async {
            // The directory may be gone, and the file still open.
            match self.metadata.project_id(source).await {
                Err(error) if error.kind == ErrorKind::User => self.metadata.project_id(inode).await,
                answer => answer,
            }
        };
        let answer = match last {
            Some(_) => tokio::time::timeout(ANSWER_TIME_MAX, request).await.ok().and_then(Result::ok),
            None => request.await.ok(),
        };
        let valid_until = Instant::now() + if answer.is_some() { VALID_TIME } else { VALID_TIME_UNANSWERED };
        let project = answer.or(last).unwrap_or(ProjectId::NONE);
        self.projects.directories.insert(source, DirectoryProject { project, valid_until, epoch });
        project
    }

    /// The account of a file by knowledge of any age.
    fn last_account(&self, inode: InodeId) -> Option<Arc<ProjectAccount>> {
        let source = self.metadata.has_projects().then(|| self.metadata.project_source(inode))?;
        self.account_of(self.projects.directories.find(&source)?.project)
    }

    fn account_of(&self, project: ProjectId) -> Option<Arc<ProjectAccount>> {
        let new = || {
            let read_memory_kb = u32::try_from((self.budget.limit() / WAITING_READS_SHARE) >> 10).unwrap_or(u32::MAX);
            Arc::new(ProjectAccount {
                reads: Meter::new(project, Direction::Read),
                writes: Meter::new(project, Direction::Write),
                room: Mutex::default(),
                read_memory: Arc::new(Semaphore::new(read_memory_kb as usize)),
                read_memory_kb,
            })
        };
        (project != ProjectId::NONE).then(|| self.projects.accounts.lock().entry(project).or_insert_with(new).clone())
    }

    /// Makes the next transfers ask again for their projects and quotas.
    pub(crate) fn forget_projects(&self) {
        self.projects.epoch.fetch_add(1, Ordering::Relaxed);
        for account in self.projects.accounts.lock().values() {
            *account.room.lock() = None;
        }
    }

    /// See [`crate::Client::has_read_limit`].
    pub(crate) async fn has_read_limit(&self, inode: InodeId, bytes: usize) -> bool {
        self.limited_account(inode, bytes).await.is_some()
    }

    /// The account of a file whose reads have a limit. A small read may be served from the inode or
    /// a cache and holds little, so it goes by old knowledge.
    async fn limited_account(&self, inode: InodeId, bytes: usize) -> Option<Arc<ProjectAccount>> {
        if bytes <= CHECKSUM_BLOCK_BYTES {
            return self.last_account(inode).filter(|account| account.reads.share().is_some());
        }
        let account = self.account(inode).await?;
        account.reads.is_limited(&*self.metadata).await.then_some(account)
    }

    /// Waits until a read of a limited file may take memory, which it holds while it waits for the
    /// limit. The rest of the memory stays free for other reads.
    pub(super) async fn admit_read(&self, inode: InodeId, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let account = self.limited_account(inode, bytes).await?;
        let permits = u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX).min(account.read_memory_kb);
        Wait::ByteLimit.during(account.read_memory.clone().acquire_many_owned(permits)).await.ok()
    }

    /// How far a limited file may be prefetched: no further than its share covers in half a second.
    pub(super) fn prefetch_bytes_max(&self, inode: InodeId) -> u64 {
        let spare = self
            .last_account(inode)
            .and_then(|account| Some((account.reads.share()? / 2).saturating_sub(account.reads.waiting_bytes() / 2)));
        // Whole MiB, so that few checksum blocks are fetched twice.
        spare.map_or(u64::MAX, |bytes| bytes >> 20 << 20)
    }

    /// What a fetch pays in advance. A hit in a cache group is free, so there it pays afterwards.
    pub(super) fn prepaid_bytes(&self, bytes: u64) -> u64 {
        if self.segments.group().is_some() { 0 } else { bytes }
    }

    /// Waits until bytes of a file may be fetched from a segment. Returns the paying account.
    pub(super) async fn pay_read(&self, inode: InodeId, segment: SegmentId, bytes: u64) -> Option<Arc<ProjectAccount>> {
        if !self.metadata.has_projects() || self.segments.disk(segment).is_some() {
            return None;
        }
        let account = self.account(inode).await?;
        if bytes > 0 {
            account.reads.pay(&*self.metadata, bytes).await;
        }
        Some(account)
    }

    /// Pays afterwards for bytes that a fetch has added to the range that was paid.
    pub(super) async fn pay_surplus(&self, account: Option<Arc<ProjectAccount>>, bytes: u64) {
        if let Some(account) = account.filter(|_| bytes > 0) {
            account.reads.pay(&*self.metadata, bytes).await;
        }
    }

    /// Tells shard 0 the transfers that it has not heard of, and drops the accounts that are idle.
    pub(super) async fn report_transfers(&self) {
        let accounts: Vec<_> = {
            let mut accounts = self.projects.accounts.lock();
            accounts.retain(|_, account| {
                Arc::strong_count(account) > 1 || !account.reads.is_idle() || !account.writes.is_idle()
            });
            accounts.values().cloned().collect()
        };
        let meters = accounts.iter().flat_map(|account| [&account.reads, &account.writes]);
        join_all(meters.map(|meter| meter.report(&*self.metadata))).await;
    }
}

/// Reports transfers until [`Files`] is dropped.
pub(super) async fn run(worker: Worker, files: Weak<Files>) {
    loop {
        worker.pause(Duration::from_secs(1)).await;
        let Some(files) = files.upgrade() else { return };
        worker.infallible_round(files.report_transfers()).await;
    }
}

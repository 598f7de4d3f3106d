//! Builds the resources that all files share, and starts their background workers.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use dashmap::DashMap;
use pando_metaclient::mount_state::MountState;
use pando_segments::Store;
use pando_tasks::WorkerKind;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::cache::local::DiskCache;
use crate::cache::recent::Recent;
use crate::file::commit::inline_mover::InlineMover;
use crate::file::commit::packer::Packer;
use crate::file::commit::writeback;
use crate::file::losses::Losses;
use crate::file::metadata::Metadata;
use crate::file::open_files::{Files, READ_RESERVE, chunk_share};
use crate::file::orphan_queue::ClosedOrphans;
use crate::file::projects::accounts::ProjectAccounts;
use crate::file::read::chunks::ChunkCache;
use crate::file::state::page_copies::PageCopies;
use crate::file::{damage, garbage, orphans, projects, reclaim};
use crate::memory::budget::Budget;
use crate::memory::host::SampleLog;
use crate::memory::pressure::Level;
use crate::segments::Segments;
use crate::segments::claims::SegmentClaims;
use crate::segments::staging::{StagingArea, StagingDisk};
use crate::segments::traffic::Traffic;
use crate::segments::transfers::{NEAR_FETCHES, NEAR_UPLOADS, TransferWindow};

/// The limit of closed files that wait for a background commit. Beyond it, a close commits at once.
const CLOSED_MAX: u32 = 1024;
/// For this many files, the client remembers which version the kernel has cached.
const KERNEL_VERSIONS_MAX: usize = 64 << 10;

/// The memory and local disk space that open files may use.
#[derive(Default)]
pub(crate) struct Buffers {
    /// The memory budget while the host is not short of memory.
    pub(crate) bytes: u64,
    /// The log for samples of the host's memory.
    pub(crate) sample_log: Option<SampleLog>,
    /// The budget does not follow the host's memory.
    pub(crate) ignores_host: bool,
    /// The local cache.
    pub(crate) local: Option<Arc<DiskCache>>,
    /// The disk that holds segments until they are uploaded.
    pub(crate) staging: Option<StagingDisk>,
    /// The shared memory for a successor.
    pub(crate) state: MountState,
}

impl Files {
    /// Needs a tokio runtime for the background tasks. They end when the result is dropped.
    pub(crate) fn start(
        metadata: Arc<dyn Metadata>,
        store: Store,
        mut buffers: Buffers,
        async_close: bool,
    ) -> Arc<Files> {
        let buffer_bytes = buffers.bytes;
        let budget = Budget::new(buffer_bytes, buffer_bytes / READ_RESERVE);
        let staging = buffers.staging.take();
        let traffic = Arc::<Traffic>::default();
        // Blocks are spilled only while they wait for an upload, so some must have to wait.
        let upload_bytes_max = if staging.is_some() { buffer_bytes / 2 } else { buffer_bytes };
        let uploads = TransferWindow::for_store(&store, upload_bytes_max, NEAR_UPLOADS);
        let fetches = TransferWindow::for_store(&store, buffer_bytes, NEAR_FETCHES);
        let area = |disk| StagingArea::start(disk, store.clone(), traffic.clone(), metadata.clone(), &budget);
        let staging = staging.map(area);
        store.set_checksum_cache_bytes(pando_tasks::MachineLimits::checksum_cache_bytes(buffer_bytes));
        let segments =
            Segments::new(store, staging, traffic, metadata.clone(), SegmentClaims::new(buffers.state.clone()));
        let packer = Packer::new(metadata.clone(), segments.clone());
        let chunks = ChunkCache::new(budget.clone(), chunk_share(buffer_bytes));
        let last_handle = Arc::new(AtomicU64::new(buffers.state.first_number()));
        let workers = metadata.supervisor().group();
        let files = Arc::new(Files {
            inline_mover: InlineMover::start(&workers, packer.clone(), chunks.clone(), budget.clone()),
            workers,
            packer,
            metadata,
            segments,
            page_copies: PageCopies::new(budget.clone()),
            budget,
            buffer_bytes_max: buffer_bytes,
            host_memory_bytes: Default::default(),
            local: buffers.local.clone(),
            pressure: watch::Sender::new(Level::Free),
            signals: Mutex::default(),
            table: Arc::default(),
            reclaim_locks: Default::default(),
            losses: Arc::new(Losses::new(buffers.state.clone(), last_handle.clone())),
            handles: DashMap::default(),
            broken_handles: DashMap::default(),
            last_handle,
            mount_state: buffers.state.clone(),
            uploads,
            copies: Semaphore::new(NEAR_UPLOADS as usize),
            async_close,
            closed: Arc::new(Semaphore::new(CLOSED_MAX as usize)),
            fetches,
            neighbours: Mutex::default(),
            plans: Default::default(),
            chunks,
            kernel_versions: Recent::new(KERNEL_VERSIONS_MAX),
            orphans: ClosedOrphans::default(),
            projects: ProjectAccounts::default(),
            uncommitted: Arc::default(),
            write_buffers: buffers.state.write_buffers(),
            earlier_appends: DashMap::new(),
            overdue: DashMap::new(),
            grants: Default::default(),
            lease_session: AtomicU64::default(),
            has_unclaimed: Default::default(),
            running_claims: watch::Sender::new(()),
            waits_for_leases: Default::default(),
            is_stopping: watch::Sender::new(false),
        });
        files.start_workers(buffers);
        files
    }

    fn start_workers(self: &Arc<Self>, buffers: Buffers) {
        let Buffers { bytes, sample_log, ignores_host, .. } = buffers;
        let files = Arc::downgrade(self);
        let workers = &self.workers;
        if !ignores_host {
            workers.start(WorkerKind::MemoryPressure, |worker| {
                reclaim::follow_pressure(worker, files.clone(), bytes, sample_log)
            });
        }
        workers.start(WorkerKind::BufferReclaim, |worker| reclaim::run(worker, files.clone()));
        workers.start(WorkerKind::WriteBack, |worker| writeback::run(worker, files.clone()));
        workers.start(WorkerKind::UnusedSegments, |worker| garbage::delete_unused(worker, files.clone()));
        workers.start(WorkerKind::AbandonedSegments, |worker| garbage::report_abandoned(worker, files.clone()));
        workers.start(WorkerKind::LossReports, |worker| damage::run(worker, files.clone()));
        workers.start(WorkerKind::TransferReports, |worker| projects::run(worker, files.clone()));
        workers.start(WorkerKind::OrphanRelease, |worker| orphans::run(worker, files.clone()));
    }
}

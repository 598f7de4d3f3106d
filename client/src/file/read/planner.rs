//! Carries out the read plans of large files in the background, and follows a model from one shard
//! into the next. Only a remote store needs plans.
//!
//! Not here: the plans themselves (`file_plan.rs`).
//!
//! Invariants:
//! - No read waits for a step of a plan, and a step that fails is not reported.
//! - A file has at most one running step and one that waits.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;
use pando_types::{Attr, FileKind, FileName, InodeId};

use super::ahead::stored_extents;
use super::file_plan::formats::{FileFormat, HEADER_OFFSET, ShardName, other_shards, shard_count};
use super::file_plan::tensors::Tensors;
use super::file_plan::{PLANNED_FILE_BYTES_MIN, PlannedRead};
use super::plan_table::SharedPlan;
use crate::file::Files;
use crate::file::handle::{HandleId, ReadCaches};
use crate::file::open_file::{OpenFile, OtherShard};
use crate::file::state::FileState;
use crate::memory::budget::Purpose;

/// The most shards that a plan looks ahead.
const SHARDS_AHEAD_MAX: u64 = 16;
/// The most that one step adds to the queue of requests, in which other files wait too.
const STEP_BYTES_MAX: u64 = 512 << 20;
/// Plans leave this fraction of the cache to streams.
const STREAM_RESERVE: u64 = 16;

impl Files {
    /// The plan of a file, if it can have one.
    pub(super) fn plan_of(&self, file: &OpenFile) -> Option<Arc<SharedPlan>> {
        if !self.segments.store.is_far() || !file.is_clean() {
            return None;
        }
        let (version, file_bytes) = file.query(|state| (state.version(), state.size()));
        if file_bytes < PLANNED_FILE_BYTES_MIN {
            return None;
        }
        let now = Instant::now();
        let shared = file.plan.get_or_init(|| self.plans.plan(file.inode, version, file_bytes, now));
        shared.plan.lock().renew(version, file_bytes, now);
        Some(shared.clone())
    }

    /// Call it before the read.
    pub(super) fn follow_plan(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        shared: &Arc<SharedPlan>,
        reader: HandleId,
        range: Range<u64>,
    ) {
        let cache_bytes = self.chunks.share().min(self.look_ahead_bytes(file.inode));
        let is_due = shared.plan.lock().read(PlannedRead { range, reader, cache_bytes, now: Instant::now() });
        if is_due && !shared.has_waiting_step.swap(true, Ordering::AcqRel) {
            self.workers.supervisor().spawn("read-plan", self.clone().step(file.clone(), shared.clone()));
        }
    }

    /// Lets the plan learn the file's format from the result of a read.
    pub(super) fn recognize_format(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        shared: &Arc<SharedPlan>,
        offset: u64,
        bytes: &[u8],
    ) {
        let format = shared.plan.lock().recognize(offset, bytes);
        if format == Some(FileFormat::Parquet) && offset > 0 {
            self.workers
                .supervisor()
                .spawn("read-plan", self.clone().prefetch_footers(file.clone(), bytes.len() as u64));
        }
        let Some(FileFormat::Safetensors { header_bytes }) = format else { return };
        match bytes.get(HEADER_OFFSET as usize..(HEADER_OFFSET + header_bytes) as usize) {
            Some(header) => self.set_tensors(file, shared, header),
            None => {
                let read_header = self.clone().read_header(file.clone(), shared.clone(), header_bytes);
                self.workers.supervisor().spawn("read-plan", read_header);
            }
        }
    }

    async fn read_header(self: Arc<Self>, file: Arc<OpenFile>, shared: Arc<SharedPlan>, header_bytes: u64) {
        let Some(_memory) = self.budget.try_take(Purpose::Buffer, header_bytes) else { return };
        if let Ok(parts) = self.plan(&file, HEADER_OFFSET, header_bytes).await
            && let Ok(header) = self.fetch_parts(&file, parts, ReadCaches::All).await
        {
            self.set_tensors(&file, &shared, &header);
        }
    }

    fn set_tensors(&self, file: &OpenFile, shared: &SharedPlan, header: &[u8]) {
        let (version, file_bytes) = file.query(|state| (state.version(), state.size()));
        let Some(tensors) = Tensors::parse(header, file_bytes) else { return };
        let name = self.metadata.name(file.inode);
        let shards = name.map_or(1, |(_, name)| shard_count(&String::from_utf8_lossy(name.as_bytes())));
        shared.plan.lock().set_tensors(version, tensors, shards);
    }

    /// See [`crate::Client::refuses_read_around`].
    pub(crate) fn refuses_read_around(&self, id: HandleId, range: Range<u64>) -> bool {
        let Ok(handle) = self.handle(id) else { return false };
        let file = &handle.file;
        let Some(shared) = file.plan.get() else { return false };
        // If a cache can hold the file, later faults find the bytes that this one does not need.
        let memory_bytes = self.host_memory_bytes.load(Ordering::Relaxed);
        let is_beyond_caches = self.local.is_none()
            && memory_bytes > 0
            && file.query(|state| state.size() > memory_bytes && !state.is_mappable);
        is_beyond_caches && file.is_clean() && shared.plan.lock().refuses_read_around(range)
    }

    /// Prefetches as much of the plan as memory, limits and the use of earlier plans allow.
    async fn step(self: Arc<Self>, file: Arc<OpenFile>, shared: Arc<SharedPlan>) {
        let _stepping = shared.stepping.lock().await;
        shared.has_waiting_step.store(false, Ordering::Release);
        let credit = self.plans.credit(self.metadata.directory(file.inode).unwrap_or(file.inode));
        let used_bytes = shared.plan.lock().begin_step();
        credit.lock().add_used(used_bytes);
        if self.fetches.is_full() {
            return;
        }
        let cache_bytes = self.chunks.share();
        let reserve = cache_bytes / STREAM_RESERVE;
        let look_ahead = self.look_ahead_bytes(file.inode);
        let by_credit = credit.lock().allowed_bytes(cache_bytes, Instant::now());
        let allowed = by_credit.min(self.chunks.free_bytes().saturating_sub(reserve)).min(STEP_BYTES_MAX);
        // A longer window would evict its own chunks before a slow reader reaches them.
        let window = (cache_bytes / 2).min(look_ahead);
        let fits = shared.remaining_bytes() <= cache_bytes;
        let own_window = if fits { look_ahead } else { window };
        let mut fetched = self.advance(&file, &shared, own_window, allowed).await;
        let is_whole_model = shared.plan.lock().is_whole_model();
        let mut window_left = window.saturating_sub(shared.remaining_bytes());
        if is_whole_model && window_left > 0 {
            for OtherShard { file: shard, has_lower_number } in
                file.other_shards.get_or_init(|| self.find_shards(&file, window)).await
            {
                let Some(shard_plan) = self.plan_of(shard) else { continue };
                // An earlier shard is mostly loaded already, unless this load has just opened it.
                if *has_lower_number && !shard_plan.plan.lock().has_reads() {
                    continue;
                }
                shard_plan.plan.lock().expect_whole();
                fetched += self.advance(shard, &shard_plan, window_left, allowed - fetched).await;
                window_left = window_left.saturating_sub(shard_plan.remaining_bytes());
            }
        }
        if fetched > 0 {
            credit.lock().add_prefetched(fetched, Instant::now());
        }
    }

    /// Prefetches up to `bytes_max`, while fewer than `window` bytes are unread. Returns how many.
    async fn advance(self: &Arc<Self>, file: &OpenFile, shared: &SharedPlan, window: u64, bytes_max: u64) -> u64 {
        let mut fetched = 0;
        while let Some(range) = shared.next_range(window, bytes_max - fetched) {
            if self.has_local_copy(file, &range) {
                shared.plan.lock().skip(range);
                continue;
            }
            if self.with_map(file, |state| state.source(range.start, range.end).map(drop)).await.is_err() {
                break;
            }
            let reached = self.prefetch_range(file, range.clone(), ReadCaches::All).min(range.end);
            if reached <= range.start {
                break;
            }
            for extent in file.query(|state| stored_extents(state, range.start..reached)).0 {
                let stored = extent.segment_offset..extent.segment_offset + extent.length;
                self.chunks.keep_until_read(extent.segment, stored);
            }
            shared.plan.lock().prefetched(range.start..reached, Instant::now());
            fetched += reached - range.start;
        }
        fetched
    }

    /// The other shards of a file's model, as many as can lie in the window.
    async fn find_shards(&self, file: &OpenFile, window: u64) -> Vec<OtherShard> {
        let Some((directory, name)) = self.metadata.name(file.inode) else { return Vec::new() };
        let count = window.div_ceil(file.query(|state| state.size()).max(1)).min(SHARDS_AHEAD_MAX);
        let names = other_shards(&String::from_utf8_lossy(name.as_bytes()), count as usize);
        let shards = join_all(names.iter().map(|name| self.find_shard(file, directory, name))).await;
        shards.into_iter().flatten().collect()
    }

    async fn find_shard(&self, file: &OpenFile, directory: InodeId, shard: &ShardName) -> Option<OtherShard> {
        let file = self.find_sibling(file, directory, &shard.name).await?;
        // A model can have more open shards than the table has plans.
        if let Some(plan) = self.table.find(file.inode).and_then(|open| open.plan.get().cloned()) {
            file.plan.get_or_init(|| plan);
        }
        Some(OtherShard { file, has_lower_number: shard.has_lower_number })
    }

    /// A file beside an open one. It has no handle, and can only be prefetched.
    pub(super) async fn find_sibling(&self, file: &OpenFile, directory: InodeId, name: &str) -> Option<OpenFile> {
        let attr = self.metadata.find(file.inode, directory, FileName::new(name.as_bytes()).ok()?).await?;
        if attr.kind != FileKind::File || self.is_ahead(attr.inode) {
            return None;
        }
        if !has_same_readers(&attr, &file.query(FileState::attr)) {
            return None;
        }
        let page = match self.metadata.cached_content(attr.inode, false).await.ok()? {
            Some(page) => page,
            None => self.metadata.content(attr.inode, 0).await.ok()?,
        };
        let file = self.new_file(page.attr.clone(), false);
        file.with(|state| state.insert_page(0, &page));
        Some(file)
    }
}

/// Whether the modes let all readers of an open file read its sibling too. A plan serves all users
/// of the mount, so it cannot ask for the rights of one.
fn has_same_readers(sibling: &Attr, open: &Attr) -> bool {
    const ALL_READ: u32 = 0o444;
    const OWNER_READS: u32 = 0o400;
    let has_same_owner = sibling.uid == open.uid;
    let has_same_group = sibling.gid == open.gid || open.mode & ALL_READ == OWNER_READS;
    let has_same_bits = open.mode & ALL_READ & !sibling.mode == 0;
    sibling.mode & ALL_READ == ALL_READ || has_same_owner && has_same_group && has_same_bits
}

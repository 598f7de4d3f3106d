//! Merges refused pages with what other clients have committed while this one had lost its lease.
//!
//! Not here: what the pages have replaced (`state/rebase.rs`).
//! Invariant: a byte that another client has changed stays. If a program here has changed it to
//! another value, all uncommitted changes are lost.

use std::sync::Arc;

use pando_metaclient::clock::now;
use pando_types::request::{FileIntent, ShareFile};
use pando_types::{FileRange, FsError};

use super::apply_changes;
use crate::file::Files;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::base_map::PageBase;
use crate::file::state::rebase::RebasePlan;
use crate::file::write::{MEMORY_WAIT_MAX, STEP_BYTES};
use crate::memory::budget::Purpose;

#[derive(PartialEq, Eq)]
pub(in crate::file) enum RebaseResult {
    Merged,
    /// The file has changed meanwhile, here or elsewhere.
    Outdated,
    Conflict,
}

impl Files {
    /// The caller holds the commit lock.
    pub(in crate::file) async fn rebase_pages(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<RebaseResult, FsError> {
        // The others commit first. The claim then makes them wait, so that this comes to an end.
        let intent = FileIntent::Read { range: FileRange::ALL, is_writer: true };
        self.metadata.share(ShareFile::new(file.inode, intent)).await?;
        self.claim(file).await?;
        self.refresh_base(file).await?;
        let Some(plan) = file.with(FileState::plan_rebase) else { return Ok(RebaseResult::Outdated) };
        if !self.are_unchanged(file, &plan.exact, plan.since).await? {
            return Ok(RebaseResult::Conflict);
        }
        for (range, replaced) in &plan.pages {
            for start in (range.offset..range.end()).step_by(STEP_BYTES) {
                let step = FileRange::between(start, range.end().min(start + STEP_BYTES as u64));
                let result = self.rebase_range(file, &plan, step, replaced).await?;
                if result != RebaseResult::Merged {
                    return Ok(result);
                }
            }
        }
        file.with(|state| state.end_rebase(&plan));
        Ok(RebaseResult::Merged)
    }

    async fn rebase_range(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        plan: &RebasePlan,
        range: FileRange,
        earlier: &PageBase,
    ) -> Result<RebaseResult, FsError> {
        let mut replaced = self.with_map(file, |state| state.committed_bases(range)).await?;
        if replaced.iter().all(|(_, base)| base.has_same_source(earlier)) {
            return Ok(RebaseResult::Merged);
        }
        let mut merged = Vec::with_capacity(range.length as usize);
        for (part, base) in &mut replaced {
            let Some(bytes) = self.read_base(file, *part, base).await? else {
                file.with(FileState::forget_content);
                return Ok(RebaseResult::Outdated);
            };
            if base.segment().is_some_and(|segment| segment.is_logged()) {
                *base = PageBase::Copied(self.page_copies.copy(file.inode, part.offset, &bytes));
            }
            merged.extend_from_slice(&bytes);
        }
        let Some(earlier) = self.read_base(file, range, earlier).await? else { return Ok(RebaseResult::Conflict) };
        let unmerged = self.read_padded(file, range).await?;
        if apply_changes(&mut merged, &unmerged, &earlier) {
            return Ok(RebaseResult::Conflict);
        }
        let is_written = merged == unmerged || self.write_merge(file, plan, range, (&unmerged, &merged)).await?;
        let is_merged = is_written && file.with(|state| state.end_merge(plan, replaced));
        Ok(if is_merged { RebaseResult::Merged } else { RebaseResult::Outdated })
    }

    /// Returns false if the plan is outdated.
    async fn write_merge(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        plan: &RebasePlan,
        range: FileRange,
        (unmerged, merged): (&[u8], &[u8]),
    ) -> Result<bool, FsError> {
        let need = |state: &FileState| state.need(range.offset, range.length);
        let taken = self.take_memory(Purpose::Buffer, file.query(need), MEMORY_WAIT_MAX).await;
        let mut grant = taken.map_err(|error| FsError::unavailable(error.to_string()))?;
        let write = |state: &mut FileState| {
            // The dirty pages of the range may have been sealed since.
            grant.merge(self.budget.overdraw(need(state).saturating_sub(grant.bytes())));
            state.write_merge(plan, range.offset, merged, grant.split(need(state)), now())
        };
        let is_written = file.with(|state| state.begin_merge(plan, range.offset, unmerged)) && file.with(write);
        self.store_blocks(file, file.with(|state| state.seal_full(range.offset, range.end())));
        Ok(is_written)
    }
}

//! The read plans of a client. A plan outlives its handles, because loaders open a file several
//! times, and because a shard is prefetched before it is opened.
//!
//! Not here: carrying them out (`planner.rs`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use pando_types::InodeId;
use parking_lot::Mutex;

use super::file_plan::FilePlan;
use super::file_plan::credit::PlanCredit;
use super::file_plan::footer_run::FooterRun;
use crate::cache::recent::Recent;

/// The plans that are kept after a close. Most take a few KiB, and the largest 1 MiB.
const PLANS_KEPT: usize = 32;
/// The directories whose use of plans is remembered.
const CREDITS_KEPT: usize = 1024;

/// A plan, and the order of its steps.
pub(crate) struct SharedPlan {
    pub(super) plan: Mutex<FilePlan>,
    pub(super) stepping: tokio::sync::Mutex<()>,
    pub(super) has_waiting_step: AtomicBool,
}

pub(crate) struct PlanTable {
    plans: Recent<InodeId, Arc<SharedPlan>>,
    credits: Recent<InodeId, Arc<Mutex<PlanCredit>>>,
    footer_runs: Recent<InodeId, Arc<tokio::sync::Mutex<FooterRun>>>,
}

impl Default for PlanTable {
    fn default() -> PlanTable {
        PlanTable {
            plans: Recent::new(PLANS_KEPT),
            credits: Recent::new(CREDITS_KEPT),
            footer_runs: Recent::new(CREDITS_KEPT),
        }
    }
}

impl PlanTable {
    pub(super) fn plan(&self, inode: InodeId, version: u64, file_bytes: u64, now: Instant) -> Arc<SharedPlan> {
        self.plans.find_or_insert(inode, || {
            Arc::new(SharedPlan {
                plan: Mutex::new(FilePlan::new(version, file_bytes, now)),
                stepping: tokio::sync::Mutex::default(),
                has_waiting_step: AtomicBool::new(false),
            })
        })
    }

    pub(super) fn credit(&self, directory: InodeId) -> Arc<Mutex<PlanCredit>> {
        self.credits.find_or_insert(directory, Arc::default)
    }

    pub(super) fn footer_run(&self, directory: InodeId) -> Arc<tokio::sync::Mutex<FooterRun>> {
        self.footer_runs.find_or_insert(directory, Arc::default)
    }
}

impl SharedPlan {
    /// The bytes that are expected to be read, fetched or not.
    pub(super) fn remaining_bytes(&self) -> u64 {
        let plan = self.plan.lock();
        plan.unread_bytes() + plan.pending_bytes()
    }

    /// The next range of at most `bytes_max`, with which at most `window` bytes are unread.
    pub(super) fn next_range(&self, window: u64, bytes_max: u64) -> Option<Range<u64>> {
        let plan = self.plan.lock();
        plan.next_range(window.saturating_sub(plan.unread_bytes()).min(bytes_max))
    }
}

//! The failed uploads and commits of a file, and which calls have yet to report them.
//!
//! Not here: dropped data, which every later call reports (`lost.rs`).

use pando_types::FsError;

use crate::file::losses::lost_bytes;
use crate::file::state::FileState;

impl FileState {
    /// Records a failure that each handle reports once.
    pub(crate) fn fail(&mut self, error: &FsError) {
        self.postpone(error);
        self.failures.count += 1;
    }

    /// Records a failure that no handle reports. The next commit tries again.
    pub(crate) fn postpone(&mut self, error: &FsError) {
        self.failures.last = Some(error.clone());
        self.failures.is_current = true;
    }

    /// Calls without a handle need not report what a commit has made good.
    pub(super) fn end_failures(&mut self) {
        self.failures.reported_by_name = self.failures.count;
        self.failures.is_current = false;
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failures.is_current
    }

    pub(crate) fn failure_count(&self) -> u64 {
        self.failures.count
    }

    pub(crate) fn last_failure(&self) -> FsError {
        self.failures.last.clone().unwrap_or_else(lost_bytes)
    }

    /// The last failure, unless a call without a handle has reported it.
    pub(crate) fn report_by_name(&mut self) -> Option<FsError> {
        let reported = std::mem::replace(&mut self.failures.reported_by_name, self.failures.count);
        (reported < self.failures.count).then(|| self.last_failure())
    }
}

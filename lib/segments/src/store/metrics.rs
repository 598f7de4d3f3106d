//! Counts and times each try of a call to the store. A page of a listing is one call.

use std::time::Instant;

use pando_metrics::STORE;

use super::objects::RequestFailure;
use crate::faults::StoreOperation;

/// Counts as a try under way until it is dropped.
pub(super) struct RunningTry(());

impl RunningTry {
    pub fn begin() -> RunningTry {
        STORE.running.inc();
        RunningTry(())
    }
}

impl Drop for RunningTry {
    fn drop(&mut self) {
        STORE.running.dec();
    }
}

/// Counts a finished try. A missing object does not count as an error.
pub(super) fn count_try(operation: StoreOperation, began: Instant, failure: Option<&RequestFailure>) {
    let kind = match operation {
        StoreOperation::Put => "put",
        StoreOperation::Get => "get",
        StoreOperation::Delete => "delete",
        StoreOperation::List => "list",
    };
    STORE.calls.add(kind, began.elapsed());
    if failure.is_some_and(|failure| !matches!(failure, RequestFailure::Missing | RequestFailure::Short)) {
        STORE.errors.inc();
    } else {
        STORE.answers.inc();
    }
}

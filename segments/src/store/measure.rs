//! Counts and times each try of a call to the store. A page of a listing is one call.

use std::time::Instant;

use pando_metrics::STORE;

use super::objects::Failure;
use crate::faults::Operation;

/// Counts a finished try. A missing object does not count as an error.
pub(super) fn count_try(operation: Operation, began: Instant, failure: Option<&Failure>) {
    let kind = match operation {
        Operation::Put => "put",
        Operation::Get => "get",
        Operation::Delete => "delete",
        Operation::List => "list",
    };
    STORE.calls.add(kind, began.elapsed());
    if failure.is_some_and(|failure| !matches!(failure, Failure::Missing | Failure::Short)) {
        STORE.errors.inc();
    }
}

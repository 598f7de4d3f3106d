//! The dashboard: one read-only page, and the answers to its requests.
//!
//! Not here: the HTTP connections, and the calls to the cluster (`cli`). The page is in `page/`.
//! Invariant: no request but that for the map of space waits for the cluster.

mod changes;
mod history;
mod limits;
mod panels;
mod routes;
mod source;

pub use routes::Dashboard;
pub use source::{DashboardSource, Reading, Topic};

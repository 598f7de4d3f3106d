//! Data Insight: SQL over the live metadata, reports, descriptions of files, and two ways for
//! language models to ask.
//!
//! Not here: the scans themselves (the servers), flags and printing (`cli`). Invariants: SQL runs
//! only in a worker process. An answer has only rows that its asker could list through a mount.

pub mod ask;
pub mod chart;
mod client_file;
mod connection;
pub mod endpoint;
mod error;
mod files;
pub mod formats;
pub mod job;
mod layouts;
pub mod limits;
mod locate;
pub mod looks;
pub mod mcp;
mod names;
pub mod place;
pub mod reading;
pub mod reports;
pub mod runner;
pub mod samples;
pub mod schema;
pub mod search;
mod sql;
mod tables;
mod text;
mod tree;
pub mod worker;

pub use error::InsightError;

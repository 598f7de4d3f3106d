//! The client's caches: hints about metadata, and file content on a local disk.
//!
//! Invariant: a stale entry costs time, never correctness.

pub(crate) mod admission;
pub(crate) mod incarnation;
pub(crate) mod local;
pub(crate) mod pages;
pub(crate) mod recent;

//! Memory that the client keeps: one budget for every buffer, and how much of it the host can spare.
//!
//! Not here: which buffers are given back (`file/reclaim.rs`).

pub(crate) mod budget;
mod cgroup;
pub(crate) mod host;
pub(crate) mod jobs;
pub(crate) mod pressure;
mod psi;

/// Whether this process is in a control group with a limit.
pub fn is_limited() -> bool {
    cgroup::Groups::of("self").with_smallest_limit().is_some()
}

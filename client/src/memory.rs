//! The client's memory: one budget for all buffers, and how much memory the host can spare.
//!
//! - `host.rs` samples the host. This is where a mount learns that the host is short of memory.
//! - `pressure.rs` turns samples into a pressure level.
//! - `cgroup.rs` and `psi.rs` read the kernel's files.
//! - `jobs.rs` samples the control groups of the programs that use a mount.
//! - `budget.rs` grants memory to buffers.
//!
//! Not here: which buffers are freed (`file/reclaim.rs`).

pub(crate) mod budget;
mod cgroup;
pub(crate) mod host;
pub(crate) mod jobs;
pub(crate) mod pressure;
mod psi;

/// Whether this process is in a control group with a memory limit.
pub fn is_limited() -> bool {
    cgroup::ProcessGroups::of("self").with_smallest_limit().is_some()
}

/// The memory of this machine or container, or 0 if that is unknown.
#[doc(hidden)]
pub fn memory_limit_bytes() -> u64 {
    host::HostSampler::limits().limit_bytes()
}

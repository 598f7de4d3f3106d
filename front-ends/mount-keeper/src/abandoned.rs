//! Ends a mount whose killed worker cannot exit, and so keeps its calls waiting.
//!
//! A thread of that worker waits in the kernel behind an unanswered request, and holds the FUSE
//! device open. A keeper would answer the request, or start a successor.
//! Invariant: the connection of a mount that has a keeper is never aborted.

use std::path::{Path, PathBuf};

use pando_client_fuse::{MountError, mount_point, mount_table};
use pando_process::process::Process;

use crate::keeper;

/// Makes the calls of such a mount fail, which leaves an ordinary dead mount. Sends no request.
pub(crate) fn abort(mountpoint: &Path) -> Result<(), MountError> {
    let Some(point) = resolve_parent(mountpoint) else { return Ok(()) };
    let Some(mount) = mount_table::at(&point)?.filter(|mount| mount.is_pando()) else { return Ok(()) };
    let has_stuck_worker = mount.owner.is_some_and(|uid| Process::is_any_exiting(uid, &mount.notification_thread()));
    if has_stuck_worker && keeper::control::process(&mount).is_none() {
        mount_point::abort(&mount)?;
    }
    Ok(())
}

fn resolve_parent(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

//! The processes that serve or use a mount.
//!
//! Not here: the mount table and unmounting (`pando_client_fuse`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::statvfs;
use pando_client_fuse::mount_table::Mount;

use crate::escape;
use crate::process::Process;

/// The mount at exactly this path, the topmost if there are several. Works for dead mounts too.
pub fn at(path: &Path) -> anyhow::Result<Option<Mount>> {
    Ok(pando_client_fuse::mount_table::at(path)?)
}

/// The process that serves a mount, if it is running and visible in this PID namespace.
pub fn server(mount: &Mount) -> Option<Process> {
    let thread = mount.session_thread();
    let mut serving = Process::with_thread(mount.owner?, &thread);
    serving.find(|process| mount.named_process().is_none_or(|pid| pid == process.pid))
}

/// An absolute path without symbolic links; of the last component nothing is asked, since it may be
/// a dead mount.
pub fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    if let Ok(whole) = path.canonicalize() {
        return Ok(whole);
    }
    let path = std::path::absolute(path).with_context(|| format!("{} is not a valid path", path.display()))?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name)),
        _ => Ok(path),
    }
}

/// Whether the process behind a mount is gone. Asks for the file system, since attributes may be
/// the kernel's own memory.
pub fn is_dead(path: &Path) -> bool {
    statvfs(path).is_err_and(|e| e == Errno::ENOTCONN)
}

/// How an unmount went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// It is gone.
    Done,
    /// Processes use it; nothing changed.
    Busy,
}

/// Asks the kernel to unmount. `detach`: also while it is in use; users keep what they have open.
pub fn unmount(point: &Path, detach: bool) -> anyhow::Result<Unmounted> {
    let flags = MntFlags::UMOUNT_NOFOLLOW | if detach { MntFlags::MNT_DETACH } else { MntFlags::empty() };
    match umount2(point, flags) {
        Ok(()) => Ok(Unmounted::Done),
        Err(Errno::EBUSY) => Ok(Unmounted::Busy),
        Err(Errno::EPERM) => fusermount(point, detach),
        Err(e) => bail!("cannot unmount {}: {}", point.display(), e.desc()),
    }
}

/// The same for a user who is not root.
fn fusermount(point: &Path, detach: bool) -> anyhow::Result<Unmounted> {
    let output = Command::new("fusermount3")
        .arg(if detach { "-uz" } else { "-u" })
        .arg("--")
        .arg(point)
        .output()
        .context("cannot run fusermount3, which unmounts for users; install the package fuse3")?;
    let said = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(Unmounted::Done),
        false if said.contains("busy") => Ok(Unmounted::Busy),
        false if said.contains("not found in") => {
            bail!("{} was mounted by another user; only that one and root may unmount it", point.display())
        }
        false => bail!("cannot unmount {}: {}", point.display(), said.trim()),
    }
}

/// The other visible processes that use a path below `point`.
pub fn users(point: &Path) -> Vec<Process> {
    Process::all().filter(|process| uses(process.pid, point)).collect()
}

/// Whether a process has a path below `point` open, mapped, or as its working directory. `point` is
/// a path in the mount namespace of that process.
pub fn uses(pid: u32, point: &Path) -> bool {
    let base = PathBuf::from(format!("/proc/{pid}"));
    let below = |link: io::Result<PathBuf>| link.is_ok_and(|target| target.starts_with(point));
    let open = |folder: &str| {
        let entries = fs::read_dir(base.join(folder)).into_iter().flatten().flatten();
        entries.map(|e| fs::read_link(e.path())).any(below)
    };
    ["cwd", "root", "exe"].iter().any(|link| below(fs::read_link(base.join(link)))) || open("fd") || open("map_files")
}

/// Formats processes for a message: `bash (process 812), python3 (process 90)`.
pub fn list(processes: &[Process]) -> String {
    const SHOWN_MAX: usize = 5;
    let mut shown: Vec<String> =
        processes.iter().take(SHOWN_MAX).map(|p| format!("{} (process {})", p.name, p.pid)).collect();
    if processes.len() > SHOWN_MAX {
        shown.push(format!("{} more", processes.len() - SHOWN_MAX));
    }
    shown.join(", ")
}

/// The end of an error message, which names the processes that keep a mount busy.
pub fn busy(point: &Path) -> String {
    match users(point) {
        found if found.is_empty() => format!("list its users with `fuser -vm {}`", escape::shell(point)),
        found => format!("used by {}; end them or leave the directory", list(&found)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_make_a_directory_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let point = dir.path().canonicalize().expect("it exists");
        assert_eq!(users(&point), []);
        let open = fs::File::create(point.join("x")).expect("a file");
        let mut user = Command::new("sleep").arg("60").stdout(open.try_clone().unwrap()).spawn().unwrap();
        let said = busy(&point);
        user.kill().and_then(|()| user.wait()).unwrap();
        let names = |pid: u32| said.contains(&format!("(process {pid})"));
        assert!(names(user.id()) && !names(std::process::id()), "{said}");
    }

    #[test]
    fn a_path_is_made_absolute_without_its_last_part() {
        let dir = tempfile::tempdir().expect("a directory");
        let real = dir.path().canonicalize().expect("it exists").join("real");
        fs::create_dir(&real).expect("created");
        std::os::unix::fs::symlink(&real, dir.path().join("link")).expect("linked");
        assert_eq!(absolute(&dir.path().join("link/absent")).expect("a path"), real.join("absent"));
        assert_eq!(absolute(&dir.path().join("link")).expect("a path"), real);
    }
}

//! Reads in `/proc` whether the kernel gives a process exactly the rights of its user and groups.
//!
//! The socket checks permissions by these ids alone, so it serves no other process.
//! Invariant: a fact that cannot be read is a refusal.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use pando_types::caller::User;

use crate::limits::PROC_FILE_BYTES_MAX;

/// `CAP_DAC_OVERRIDE` and `CAP_DAC_READ_SEARCH`. Each lets a process read every file.
const READS_EVERYTHING: u64 = 1 << 1 | 1 << 2;
const ID_MAPS: [&str; 2] = ["uid_map", "gid_map"];

/// The id maps of this process. `None` if `/proc` belongs to another PID namespace, where the same
/// numbers mean other processes.
static OWN_ID_MAPS: LazyLock<Option<[Option<String>; 2]>> = LazyLock::new(|| {
    let is_own_proc = fs::read_link("/proc/self").ok()?.as_os_str() == std::process::id().to_string().as_str();
    let folder = File::open("/proc/self").ok()?;
    is_own_proc.then(|| id_maps(&folder))
});

/// The open files of one process or thread. They never describe a later process with the same id.
pub(crate) struct ProcessRights {
    folder: File,
    status: File,
    /// `None` if the kernel has no security modules.
    label: Option<File>,
}

impl ProcessRights {
    /// `process` is an id, or `thread-self`.
    pub(crate) fn open(process: &str) -> io::Result<ProcessRights> {
        let folder = File::open(format!("/proc/{process}"))?;
        let status = open_in(&folder, "status")?;
        let label = match open_in(&folder, "attr/current") {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            label => Some(label?),
        };
        Ok(ProcessRights { folder, status, label })
    }

    /// The present ids. Fails with the reason if they do not describe the process's rights.
    pub(crate) fn user(&self) -> io::Result<User> {
        match self.label.as_ref().map(read) {
            Some(Ok(label)) if is_confined(&label) => return Err(refusal("a security module confines the process")),
            // EINVAL means that no active module has labels.
            Some(Err(error)) if error.kind() != ErrorKind::InvalidInput => return Err(error),
            _ => {}
        }
        parse_user(&read(&self.status)?)
    }

    /// In another user namespace, ids have other numbers, and capabilities cover only some files.
    pub(crate) fn check_namespace(&self) -> io::Result<()> {
        if OWN_ID_MAPS.as_ref() == Some(&id_maps(&self.folder)) {
            return Ok(());
        }
        Err(refusal("the process is in another user namespace, or the mount cannot see it"))
    }
}

/// [`ProcessRights::user`] of the calling thread, without a look at its label.
pub(crate) fn thread_user() -> io::Result<User> {
    parse_user(&read(&File::open("/proc/thread-self/status")?)?)
}

pub(crate) fn refusal(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

fn open_in(folder: &File, name: &str) -> io::Result<File> {
    Ok(openat(folder, name, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

/// These are opened anew each time, because an open map stays that of the earlier namespace.
fn id_maps(folder: &File) -> [Option<String>; 2] {
    ID_MAPS.map(|name| read(&open_in(folder, name).ok()?).ok())
}

fn read(file: &File) -> io::Result<String> {
    let mut bytes = [0; PROC_FILE_BYTES_MAX];
    let length = file.read_at(&mut bytes, 0)?;
    if length == bytes.len() {
        return Err(refusal("the process has too many groups"));
    }
    // A thread's name, which is in `status`, need not be UTF-8.
    Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
}

fn parse_user(status: &str) -> io::Result<User> {
    let unknown = || refusal("the rights of the process cannot be read");
    // The fields are asked for in the kernel's order.
    let mut lines = status.split('\n');
    let mut field = |name: &str| lines.find_map(|line| line.strip_prefix(name)).map(str::trim).ok_or_else(unknown);
    let numbers = |text: &str| -> io::Result<Vec<u32>> {
        text.split_ascii_whitespace().map(|word| word.parse().map_err(|_| unknown())).collect()
    };
    let [_, uid, _, fsuid] = numbers(field("Uid:")?)?[..] else { return Err(unknown()) };
    let [_, gid, _, fsgid] = numbers(field("Gid:")?)?[..] else { return Err(unknown()) };
    let groups = numbers(field("Groups:")?)?;
    let capabilities = u64::from_str_radix(field("CapEff:")?, 16).map_err(|_| unknown())?;
    if uid != fsuid || gid != fsgid {
        return Err(refusal("the process has other ids for files than its effective ones"));
    }
    if (capabilities & READS_EVERYTHING != 0) != (uid == 0) {
        return Err(refusal("the capabilities of the process are not those of its user"));
    }
    // The kernel does not show whether Landlock is in force, but Landlock needs this flag.
    if field("NoNewPrivs:")? != "0" {
        return Err(refusal("the process may be in a sandbox, since it has no_new_privs"));
    }
    Ok(User::new(uid, gid).with_groups(groups))
}

/// Whether a label of SELinux, AppArmor or Smack may restrict access to files.
fn is_confined(label: &str) -> bool {
    let label = label.trim_end_matches(['\0', '\n']);
    let selinux_type = label.split(':').nth(2).unwrap_or_default();
    let is_free = ["", "unconfined", "kernel", "_"].contains(&label)
        || label.ends_with(" (unconfined)")
        || ["unconfined_t", "unconfined_service_t", "spc_t"].contains(&selinux_type);
    !is_free
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_labels_that_restrict_nothing_are_accepted() {
        for label in [
            "unconfined\n",
            "kernel\0",
            "vscode (unconfined)\n",
            "unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023\0",
        ] {
            assert!(!is_confined(label), "{label}");
        }
        for label in [
            "docker-default (enforce)\n",
            "unconfined//&jail (mixed)\n",
            "unconfined_u:system_r:container_t:s0:c1,c2\0",
            "System",
        ] {
            assert!(is_confined(label), "{label}");
        }
    }

    #[test]
    fn status_that_lacks_a_field_is_refused() {
        let lines = ["Uid:\t0\t7\t0\t7", "Gid:\t8\t8\t8\t8", "Groups:\t3 4 ", "CapEff:\t00", "NoNewPrivs:\t0"];
        assert_eq!(parse_user(&lines.join("\n")).unwrap(), User::new(7, 8).with_groups(vec![3, 4]));
        for line in lines {
            assert!(parse_user(&lines.join("\n").replace(line, "")).is_err(), "{line}");
        }
    }
}

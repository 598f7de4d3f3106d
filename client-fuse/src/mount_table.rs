//! The kernel's table of mounts.
//!
//! Not here: mounting and unmounting.
//! Invariant: no request is sent to a mount, because a dead or stopped mount may not answer.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::error::MountError;

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The device number, as `major:minor`.
    pub device: String,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type, such as `fuse.pando`.
    pub kind: String,
    /// The source as the user wrote it, such as `meta-1:7420/data`.
    pub source: String,
    /// The user who made a FUSE mount.
    pub owner: Option<u32>,
}

impl Mount {
    /// Whether this is a Pando mount.
    pub fn is_pando(&self) -> bool {
        self.kind == "fuse.pando" || self.named_process().is_some()
    }

    /// The process id in the source `pando@PID`, which version 0.1.0 uses. The id may belong to
    /// another PID namespace.
    pub fn named_process(&self) -> Option<u32> {
        self.source.strip_prefix("pando@")?.parse().ok()
    }

    /// The name of a thread that the serving process has as long as the FUSE session lasts.
    pub fn session_thread(&self) -> String {
        if self.named_process().is_some() { "pando-fuse".into() } else { session_thread(&self.device) }
    }

    /// The name of the worker's threads that can outlive it, because they wait in the kernel.
    pub fn notification_thread(&self) -> String {
        notification_thread(&self.device)
    }
}

/// The name of the thread that serves the mount with this device number. It identifies the process
/// without a request to it, also across PID namespaces. The longest name, `pando@0:1048575`, just
/// fits the 15 bytes that Linux allows.
pub(crate) fn session_thread(device: &str) -> String {
    format!("pando@{device}")
}

pub(crate) fn notification_thread(device: &str) -> String {
    format!("pando!{device}")
}

/// The topmost mount at exactly this absolute path. Dead mounts are found too.
pub fn at(path: &Path) -> Result<Option<Mount>, MountError> {
    Ok(table_of("self").map_err(MountError::MountTable)?.into_iter().rev().find(|mount| mount.point == path))
}

/// The Pando mount that contains `path`. Symbolic links are not followed, and a path with `..`
/// gives `None`.
pub fn enclosing(path: &Path) -> Option<Mount> {
    let path = std::path::absolute(path).ok().filter(|path| path.iter().all(|name| name != ".."))?;
    path.ancestors().find_map(|ancestor| at(ancestor).ok().flatten()).filter(Mount::is_pando)
}

/// The device number of the topmost mount at this absolute path, if that is a FUSE mount.
pub(crate) fn fuse_device(path: &Path) -> Option<String> {
    let mount = at(path).ok().flatten()?;
    mount.kind.starts_with("fuse").then_some(mount.device)
}

/// The mounts that a process (an id, or `self`) sees.
pub fn table_of(process: &str) -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read(format!("/proc/{process}/mountinfo"))?))
}

fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

/// Format: `id parent major:minor root point options [optional...] - kind source options`.
fn parse_line(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let dash = fields.iter().skip(6).position(|field| *field == b"-")? + 6;
    let text = |at: usize| fields.get(at).map(|field| String::from_utf8_lossy(&unescape(field)).into_owned());
    let point = PathBuf::from(OsString::from_vec(unescape(fields.get(4)?)));
    let options = text(dash + 3).unwrap_or_default();
    let owner = options.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok());
    Some(Mount { owner, device: text(2)?, point, kind: text(dash + 1)?, source: text(dash + 2)? })
}

/// The kernel writes blanks, newlines and backslashes as three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        match rest {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..] => {
                out.push((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'));
                rest = after;
            }
            _ => {
                out.push(*first);
                rest = tail;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_is_parsed_with_escapes_and_optional_fields() {
        let table = b"36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw,errors=continue\n\
            40 35 0:52 / /tmp/a\\040b\\134c rw,nosuid shared:7 master:2 - fuse.pando pando@812 rw,user_id=0\n\nbroken line\n";
        let mounts = parse(table);
        assert_eq!(mounts.len(), 2);
        assert_eq!((mounts[0].kind.as_str(), mounts[0].is_pando(), mounts[0].named_process()), ("ext3", false, None));
        assert_eq!((mounts[1].device.as_str(), mounts[1].point.as_path()), ("0:52", Path::new("/tmp/a b\\c")));
        assert!(mounts[1].is_pando());
        assert_eq!((mounts[1].named_process(), mounts[1].owner), (Some(812), Some(0)));
    }
}

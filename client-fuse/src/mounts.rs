//! The kernel's list of mounts.
//!
//! Not here: mounting and unmounting. Invariant: no mount is asked for anything, since a dead one may not answer.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Its device, `major:minor`.
    pub device: String,
    /// Where.
    pub point: PathBuf,
    /// File system type: `fuse.pando`.
    pub kind: String,
    /// What is mounted, as the user wrote it: `meta-1:7420/data`.
    pub source: String,
    /// The user who made a FUSE mount.
    pub owner: Option<u32>,
}

impl Mount {
    /// A mount of Pando.
    pub fn is_pando(&self) -> bool {
        self.kind == "fuse.pando" || self.named_process().is_some()
    }

    /// The number in `pando@PID`, the source of mounts of version 0.1.0. It may be of another PID
    /// namespace.
    pub fn named_process(&self) -> Option<u32> {
        self.source.strip_prefix("pando@")?.parse().ok()
    }

    /// The name of a thread that the serving process has as long as the FUSE session lasts.
    pub fn session_thread(&self) -> String {
        if self.named_process().is_some() { "pando-fuse".into() } else { session_thread(&self.device) }
    }
}

/// Ties a process to its mount in a way that needs no answer from it and holds across PID
/// namespaces. The longest, `pando@0:1048575`, just fits the 15 bytes of a thread's name.
pub(crate) fn session_thread(device: &str) -> String {
    format!("pando@{device}")
}

/// The mount at exactly this absolute path, the topmost if there are several. Works for dead mounts too.
pub fn at(path: &Path) -> io::Result<Option<Mount>> {
    Ok(table_of("self")?.into_iter().rev().find(|mount| mount.point == path))
}

/// The mounts that a process (an id, or `self`) sees.
pub fn table_of(process: &str) -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read(format!("/proc/{process}/mountinfo"))?))
}

fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

/// `id parent major:minor root point options [optional...] - kind source options`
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
    fn mountinfo_is_read() {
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

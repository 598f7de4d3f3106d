//! System calls on a mount that a signal can end. Those of `std::fs` repeat after EINTR for ever.
//!
//! Each function asks `keep_waiting` before each system call, and fails with EINTR if it says no.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// The mode of a new file before the umask.
const FILE_MODE: Mode = Mode::from_raw_mode(0o666);
/// The most bytes of one write, so that a signal ends a long call soon.
const WRITE_BYTES_MAX: usize = 128 << 20;

/// Repeats `call` while it fails with EINTR.
pub fn repeat<T>(keep_waiting: &dyn Fn() -> bool, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    while keep_waiting() {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
    Err(Errno::INTR.into())
}

/// Like open(2).
pub fn open(keep_waiting: &dyn Fn() -> bool, path: &Path, flags: OFlags) -> io::Result<File> {
    repeat(keep_waiting, || Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, FILE_MODE)?.into()))
}

/// Like [`std::fs::write`], but also reports a failure of the close, which stores the bytes.
pub fn write_file(keep_waiting: &dyn Fn() -> bool, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = open(keep_waiting, path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)?;
    write_and_close(keep_waiting, file, bytes)
}

pub(crate) fn write_and_close(keep_waiting: &dyn Fn() -> bool, file: File, bytes: &[u8]) -> io::Result<()> {
    let written = write_all(keep_waiting, &file, bytes);
    if !keep_waiting() {
        // The close would wait for the servers again. Without a thread, it happens here.
        let _ = std::thread::Builder::new().spawn(move || drop(file));
        return Err(Errno::INTR.into());
    }
    written?;
    Ok(nix::unistd::close(file)?)
}

fn write_all(keep_waiting: &dyn Fn() -> bool, mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let piece = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
        match repeat(keep_waiting, || file.write(piece))? {
            0 => return Err(ErrorKind::WriteZero.into()),
            count => bytes = &bytes[count..],
        }
    }
    Ok(())
}

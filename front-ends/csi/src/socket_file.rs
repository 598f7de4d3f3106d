//! A Unix socket that takes its path over from the process before it.
//!
//! Invariants: the path always leads to a socket that has listened. Only root can connect.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// Dropping this removes the path, unless a successor has taken it.
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    pub fn listen(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let _lock = lock_folder(path)?;
        // The kubelet ignores names that begin with a dot.
        let temporary = path.with_file_name(format!(".{}", name.display()));
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&temporary)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
        let inode = fs::metadata(&temporary)?.ino();
        fs::rename(&temporary, path)?;
        Ok((listener, SocketFile { path: path.into(), inode }))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let Ok(_lock) = lock_folder(&self.path) else { return };
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            fs::remove_file(&self.path).ok();
        }
    }
}

/// A successor begins just when its predecessor ends. It must not take the path between the
/// predecessor's look at it and its removal.
fn lock_folder(path: &Path) -> io::Result<File> {
    let folder = File::open(path.with_file_name("."))?;
    folder.lock()?;
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn successor_that_starts_at_the_same_moment_keeps_its_socket() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("csi.sock");
        let mut present = SocketFile::listen(&path).unwrap();
        for _ in 0..2000 {
            let ending = std::thread::spawn(move || drop(present));
            present = SocketFile::listen(&path).unwrap();
            ending.join().unwrap();
            assert!(path.exists());
        }
    }

    #[test]
    fn predecessor_leaves_the_socket_of_its_successor() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("csi.sock");
        let first = SocketFile::listen(&path).unwrap();
        let second = SocketFile::listen(&path).unwrap();
        drop(first);
        UnixStream::connect(&path).unwrap();
        drop(second);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}

//! Reads the `pando.*` attributes that describe a mount, also while its servers are down.
//!
//! Invariant: no name inside a mount is looked up, because that needs a server.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// Linux returns no larger attribute.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// A mount answers from its memory; one that takes longer is stopped or stuck.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// The attribute `pando.NAME` of the mount that `path` is in.
pub fn read(path: &Path, name: &str) -> io::Result<String> {
    let (path, name) =
        (enclosing(path).map_or_else(|| path.to_owned(), |(point, _)| point), format!("system.pando.{name}"));
    let (sender, answer) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        let mut value = vec![0; VALUE_BYTES_MAX];
        let length = rustix::fs::getxattr(&path, &name, &mut value);
        sender.send(length.map(|length| String::from_utf8_lossy(&value[..length]).into_owned())).ok();
    })?;
    Ok(answer.recv_timeout(ANSWER_TIME_MAX).map_err(|_| io::Error::other("its process does not answer"))??)
}

/// Mount point and source of the Pando mount that contains `path`. Reads only the mount table.
#[cfg(feature = "mount")]
pub fn enclosing(path: &Path) -> Option<(PathBuf, String)> {
    let path = std::path::absolute(path).ok().filter(|path| path.iter().all(|name| name != ".."))?;
    let mount = path.ancestors().find_map(|above| crate::mounts::at(above).ok().flatten())?;
    mount.is_pando().then_some((mount.point, mount.source))
}

#[cfg(not(feature = "mount"))]
pub fn enclosing(_: &Path) -> Option<(PathBuf, String)> {
    None
}

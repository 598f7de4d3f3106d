//! Lets a verb without `--tls` reach the cluster of a mount: the mount asks for an ordinary user,
//! and tells root where its certificates are.
//!
//! Invariant: with `--tls`, or if the mount's socket does not serve this process, the verb connects
//! by itself.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use pando_client::report::FullReport;
use pando_insight::runner::relay::QueryRelay;

use super::{ClusterArgs, advice, resolve, servers};
use crate::mount_attribute;
use crate::tls::TlsFlag;

/// How a question reaches the cluster.
pub enum ClusterRoute {
    Direct(ClusterArgs),
    Mount(MountRelay),
}

/// A mount that asks for this process.
#[derive(Debug)]
pub struct MountRelay {
    pub point: PathBuf,
}

impl ClusterArgs {
    pub fn route(&self) -> anyhow::Result<ClusterRoute> {
        let meta = self.meta()?.filter(|meta| servers(meta).is_none());
        let Some(meta) = meta else { return Ok(ClusterRoute::Direct(self.clone())) };
        // This fails with the cause if the path is not in a mount that answers.
        resolve(meta)?;
        Ok(match own_certificates(Path::new(meta), &self.certificates) {
            Ok(certificates) => ClusterRoute::Direct(ClusterArgs { certificates, ..self.clone() }),
            Err(relay) => ClusterRoute::Mount(relay),
        })
    }
}

/// The flag, or else the certificates of the mount that contains `path`, if they are for this user.
pub fn certificates_for(path: &Path, flag: &TlsFlag) -> TlsFlag {
    own_certificates(path, flag).unwrap_or_else(|_| flag.clone())
}

/// The certificates to connect with, or else the mount that asks for this process.
fn own_certificates(path: &Path, flag: &TlsFlag) -> Result<TlsFlag, MountRelay> {
    if flag.is_given() {
        return Ok(flag.clone());
    }
    let mount = mount_attribute::enclosing(path).or_else(|| mount_attribute::enclosing(&path.canonicalize().ok()?));
    let Some((point, _)) = mount else { return Ok(flag.clone()) };
    match socket::certificates(&point) {
        // In another mount namespace the folder may be out of reach.
        Ok(Some(shared)) if shared.read().is_ok() => Ok(shared),
        Ok(_) => Err(MountRelay { point }),
        Err(error) => {
            tracing::debug!(%error, "the mount's socket does not serve this process");
            Ok(flag.clone())
        }
    }
}

impl MountRelay {
    /// The addresses of the mount's cluster, and its state as far as the mount may know it.
    pub fn report(&self) -> anyhow::Result<(String, FullReport)> {
        let answer = socket::status(&self.point);
        let answer = answer.with_context(|| format!("cannot ask the mount at {}", self.point.display()))?;
        answer.map_err(|reasons| anyhow!(advice::merge_repeats(&reasons)))
    }
}

impl QueryRelay for MountRelay {
    fn send(&self, request: Vec<u8>) -> io::Result<UnixStream> {
        socket::query(&self.point, request)
    }
}

#[cfg(feature = "mount")]
mod socket {
    use std::time::Instant;

    use pando_mount_socket::{MountCertificates, SocketConnection, StatusAnswer};

    use super::*;
    use crate::limits::MOUNT_ANSWER_TIME_MAX;

    /// `None` if the mount withholds them.
    pub fn certificates(point: &Path) -> io::Result<Option<TlsFlag>> {
        let patience = patience();
        Ok(match SocketConnection::to_mount(point, &patience)?.certificates(&patience)? {
            MountCertificates::Shared(folder) => Some(TlsFlag::of(folder)),
            MountCertificates::Withheld => None,
        })
    }

    pub fn status(point: &Path) -> io::Result<StatusAnswer> {
        let patience = patience();
        SocketConnection::to_mount(point, &patience)?.status(&patience)
    }

    pub fn query(point: &Path, request: Vec<u8>) -> io::Result<UnixStream> {
        let patience = patience();
        SocketConnection::to_mount(point, &patience)?.query(request, &patience)
    }

    fn patience() -> impl Fn() -> bool {
        let start = Instant::now();
        move || start.elapsed() < MOUNT_ANSWER_TIME_MAX
    }
}

/// A program without mounts finds none, and so never gets here.
#[cfg(not(feature = "mount"))]
mod socket {
    use super::*;

    pub fn certificates(_: &Path) -> io::Result<Option<TlsFlag>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn status(_: &Path) -> io::Result<Result<(String, FullReport), String>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn query(_: &Path, _: Vec<u8>) -> io::Result<UnixStream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

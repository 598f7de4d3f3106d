//! The questions that a mount puts to its cluster for a caller without a certificate.
//!
//! Not here: their answers, which the program that listens supplies.

use std::io;
use std::path::PathBuf;

use futures::future::BoxFuture;
use pando_types::InodeId;
use pando_types::caller::User;
use pando_types::codec::with_level;
use pando_types::level::FeatureLevel;
use pando_types::report::FullReport;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::net::UnixStream;

use super::{SocketAnswer, decode};

/// What a mount lets a caller know of its certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountCertificates {
    /// The caller has to ask through the mount.
    Withheld,
    /// The caller may connect as the mount does, with the certificates in this folder, if any.
    Shared(Option<PathBuf>),
}

impl MountCertificates {
    /// Any user can start a mount, and must not choose a key that only the caller can read.
    pub(crate) fn if_trusted(self, listener_uid: u32, caller_uid: u32) -> MountCertificates {
        match self {
            MountCertificates::Shared(Some(_)) if ![0, caller_uid].contains(&listener_uid) => {
                MountCertificates::Withheld
            }
            other => other,
        }
    }
}

/// The addresses of a cluster and its report, or why there is none.
pub type StatusAnswer = Result<(String, FullReport), String>;

/// Answers the questions. Each `user` comes from the kernel, and is the one after squashing.
pub trait MountQuestions: Send + Sync {
    fn certificates(&self, user: &User) -> MountCertificates;
    fn status(&self) -> BoxFuture<'_, StatusAnswer>;
    /// Answers a query of Data Insight about the tree below `top` on the stream, and closes it.
    fn query(&self, user: User, top: InodeId, request: Vec<u8>, stream: UnixStream) -> BoxFuture<'_, ()>;
}

/// A report gains fields with the feature level, so it has those that both programs know.
pub(crate) fn encode_status(answer: &StatusAnswer, callers_level: FeatureLevel) -> io::Result<SocketAnswer> {
    let level = callers_level.min(FeatureLevel::NEWEST);
    let bytes = with_level(level, || postcard::to_vec(answer)).map_err(io::Error::other)?;
    Ok(SocketAnswer::Status(level, ByteBuf::from(bytes)))
}

pub(crate) fn decode_status(level: FeatureLevel, bytes: &[u8]) -> io::Result<StatusAnswer> {
    with_level(level, || decode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_from_the_mount_of_another_user_is_not_used() {
        let shared = MountCertificates::Shared(Some("/etc/pando/admin".into()));
        assert_eq!(shared.clone().if_trusted(1000, 0), MountCertificates::Withheld);
        assert_eq!(shared.clone().if_trusted(1000, 1000), shared);
        assert_eq!(shared.clone().if_trusted(0, 0), shared);
    }
}

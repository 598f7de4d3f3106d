//! Calls about who uses the cluster: a client's root, sessions, and revoked certificates.
//!
//! Not here: making and deleting tenants, which are settings of projects.

use pando_types::request::{EvictSession, ListRevoked, ListSessions, SessionReport, SetRevoked};
use pando_types::withdrawn::CertificateId;
use pando_types::{FsError, InodeId, SessionId, Timestamp};

use super::Meta;
use crate::connection::ROOT_SLOT;

impl Meta {
    /// The directory that this client sees as `/`: its tenant's root, or [`InodeId::ROOT`].
    pub fn root(&self) -> InodeId {
        self.connection().root
    }

    /// Whether all calls fail for good: after an eviction, a revocation, or a restore of the
    /// cluster.
    #[doc(hidden)]
    pub fn is_shut_out(&self) -> bool {
        self.connection().router.shut_out.get().is_some()
    }

    /// The open sessions, the oldest first. Only for administrators.
    pub async fn sessions(&self) -> Result<Vec<SessionReport>, FsError> {
        self.calls.ask(ROOT_SLOT, ListSessions).await
    }

    /// Ends another client's session. All further calls of that client fail with ESHUTDOWN.
    pub async fn evict(&self, session: SessionId) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, EvictSession { session }).await
    }

    /// Revokes a certificate, or takes that back. The calls of its holders fail with EKEYREVOKED.
    pub async fn set_revoked(&self, certificate: CertificateId, is_revoked: bool) -> Result<(), FsError> {
        self.calls.ask(ROOT_SLOT, SetRevoked { certificate, is_revoked }).await
    }

    /// The revoked certificates, each with the time of its revocation.
    pub async fn revoked(&self) -> Result<Vec<(CertificateId, Timestamp)>, FsError> {
        self.calls.ask(ROOT_SLOT, ListRevoked).await
    }
}

//! What a worker's certificate and store credentials allow.
//!
//! Invariant: a replacement does not by accident raise the first, or lower the second.

use std::time::Duration;

use anyhow::{bail, ensure};
use pando_client::{Client, Role, Tls, WriteAccess};
use pando_client_fuse::{MountOptions, Restriction};
use serde::{Deserialize, Serialize};

/// The default restricts no successor. It stands for a worker that has not recorded its rights.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct MountRights {
    has_client_certificate: bool,
    may_write: bool,
    /// What this process has found out.
    #[serde(skip)]
    access: WriteAccess,
}

/// Where the user has named the certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CertificateOrigin {
    /// In a flag or a file, if at all.
    Stated,
    Environment,
}

impl MountRights {
    /// Tries a write to the store, unless the mount is read-only.
    pub(crate) async fn probe(
        client: &Client,
        tls: Option<&Tls>,
        options: &MountOptions,
        time_max: Duration,
    ) -> MountRights {
        let is_writable = !options.restrictions.contains(&Restriction::ReadOnly);
        let access = if is_writable { client.check_write(time_max).await } else { WriteAccess::Unknown };
        MountRights {
            has_client_certificate: tls.is_some_and(|tls| tls.role() == Role::Client),
            may_write: is_writable && !matches!(access, WriteAccess::Denied(_)),
            access,
        }
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let WriteAccess::Denied(denial) = &self.access else { return None };
        Some(format!("saving files will fail, so mount with -o ro or with other credentials: {denial}"))
    }

    /// Refuses a successor that must not replace a worker with these rights.
    pub(crate) fn check_successor(&self, successor: &MountRights, origin: CertificateOrigin) -> anyhow::Result<()> {
        let gains_role = self.has_client_certificate && !successor.has_client_certificate;
        ensure!(
            !gains_role || origin == CertificateOrigin::Stated,
            "PANDO_TLS would give it more than its client's certificate allows; name the certificate with --tls"
        );
        match &successor.access {
            WriteAccess::Denied(denial) if self.may_write => bail!("it could not save files any more: {denial}"),
            WriteAccess::Unknown if self.may_write => bail!("the object store takes no write now; try again later"),
            _ => Ok(()),
        }
    }
}

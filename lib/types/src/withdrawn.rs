//! The certificates and sessions that an administrator has shut out of the cluster.
//!
//! Both lists travel in the table of projects, so every shard has a durable copy. Not here:
//! refusing their requests (metaserver). Invariant: limits.rs bounds both lists.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::attr::Timestamp;
use crate::error::{Errno, ErrorKind, FsError};
use crate::ids::SessionId;
use crate::limits::{EVICTED_SESSIONS_MAX, REVOKED_CERTIFICATES_MAX};

/// The first 128 bits of the SHA-256 of a certificate's public key. A hash of the whole certificate
/// would not do, because its holder can derive a second valid ECDSA signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CertificateId(pub [u8; 16]);

impl fmt::Display for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for CertificateId {
    type Err = String;

    fn from_str(text: &str) -> Result<CertificateId, String> {
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_hex);
        number.map(|number| CertificateId(number.to_be_bytes())).ok_or_else(|| "an id has 32 hexadecimal digits".into())
    }
}

/// The revoked certificates and the latest evicted sessions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Withdrawn {
    /// Each with the time of its revocation.
    pub certificates: BTreeMap<CertificateId, Timestamp>,
    /// The oldest first.
    pub sessions: Vec<SessionId>,
}

impl Withdrawn {
    /// Adds a certificate. Returns false if the list is full.
    pub fn revoke(&mut self, id: CertificateId, now: Timestamp) -> bool {
        let fits = self.certificates.len() < REVOKED_CERTIFICATES_MAX || self.certificates.contains_key(&id);
        if fits {
            self.certificates.entry(id).or_insert(now);
        }
        fits
    }

    /// Adds a session. A full list forgets its oldest one.
    pub fn evict(&mut self, session: SessionId) {
        self.sessions.retain(|other| *other != session);
        self.sessions.drain(..(self.sessions.len() + 1).saturating_sub(EVICTED_SESSIONS_MAX));
        self.sessions.push(session);
    }

    /// Fails with EKEYREVOKED or ESHUTDOWN if the certificate or the session is shut out.
    pub fn check(&self, certificate: Option<CertificateId>, session: SessionId) -> Result<(), FsError> {
        let (errno, detail) = match certificate.filter(|id| self.certificates.contains_key(id)) {
            Some(id) => (Errno::EKEYREVOKED, format!("the certificate {id} is revoked; ask for a new one")),
            None if self.sessions.contains(&session) => {
                (Errno::ESHUTDOWN, format!("an administrator has evicted session {session}; mount again"))
            }
            None => return Ok(()),
        };
        Err(FsError { kind: ErrorKind::User, errno, detail })
    }

    /// Whether an error is one of [`Withdrawn::check`].
    pub fn has_caused(error: &FsError) -> bool {
        error.kind == ErrorKind::User && [Errno::EKEYREVOKED, Errno::ESHUTDOWN].contains(&error.errno)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_refuses_certificates_and_forgets_the_oldest_session() {
        let (mut withdrawn, id) = (Withdrawn::default(), |n: usize| CertificateId((n as u128).to_be_bytes()));
        assert!((0..REVOKED_CERTIFICATES_MAX).all(|n| withdrawn.revoke(id(n), Timestamp(1))));
        assert!(!withdrawn.revoke(id(REVOKED_CERTIFICATES_MAX), Timestamp(2)));
        assert!(withdrawn.revoke(id(0), Timestamp(2)));
        assert_eq!(withdrawn.check(Some(id(0)), SessionId::LEADER).unwrap_err().errno, Errno::EKEYREVOKED);

        (1..=EVICTED_SESSIONS_MAX as u64 + 1).for_each(|n| withdrawn.evict(SessionId(n)));
        assert_eq!(withdrawn.check(None, SessionId(1)), Ok(()));
        assert_eq!(withdrawn.check(None, SessionId(2)).unwrap_err().errno, Errno::ESHUTDOWN);
    }

    #[test]
    fn certificate_id_is_parsed_from_its_own_text_only() {
        let id = CertificateId(255u128.to_be_bytes());
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in ["", "ff", &format!("+{}", "f".repeat(31)), &"g".repeat(32)] {
            assert!(text.parse::<CertificateId>().is_err(), "{text}");
        }
    }
}

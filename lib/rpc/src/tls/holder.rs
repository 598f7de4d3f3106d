//! Whom a certificate belongs to: its role, its tenant, and the id under which it is revoked.
//!
//! A tenant's certificate has the DNS name `NAME.client.pando`. A program that knows no tenants
//! finds no role in it. Invariant: a certificate with such a name is never more than that tenant's
//! client, whatever other names it has.

use std::path::Path;

use pando_types::project::TenantName;
use pando_types::withdrawn::CertificateId;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::ParsedCertificate;
use yasna::Tag;

use super::{Role, TlsError, certificates, server_name, unusable};

const TENANT_SUFFIX: &str = ".client.pando";
const GATEWAY_NAME: &str = "gateway.pando";
/// The object identifier of the extension with the subject's alternative names, in DER.
const ALTERNATIVE_NAMES: &[u8] = b"\x06\x03\x55\x1d\x11";

/// The holder of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateHolder {
    pub role: Role,
    pub tenant: Option<TenantName>,
    pub id: CertificateId,
    /// A client that may read S3 keys, and act for the tenants that have one.
    pub is_gateway: bool,
}

impl CertificateHolder {
    /// The DNS name of a gateway's certificate.
    pub const GATEWAY_NAME: &str = GATEWAY_NAME;

    /// Reads the first certificate in a PEM file.
    pub fn read(path: &Path) -> Result<CertificateHolder, TlsError> {
        let holder = certificates(path)?.first().and_then(CertificateHolder::of);
        holder.ok_or_else(|| unusable(path, "its names cannot be read"))
    }

    /// The DNS name for a tenant's certificate.
    pub fn name_of_tenant(tenant: &TenantName) -> String {
        format!("{tenant}{TENANT_SUFFIX}")
    }

    /// `None` if the certificate is malformed.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<CertificateHolder> {
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        let hash = TLS13_AES_128_GCM_SHA256.tls13()?.common.hash_provider.hash(&parsed.subject_public_key_info());
        let id = CertificateId(*hash.as_ref().first_chunk()?);
        let names = dns_names(certificate)?;
        let tenants: Vec<&str> = names.iter().filter_map(|name| name.strip_suffix(TENANT_SUFFIX)).collect();
        let is_named = |role: &Role| verify_server_name(&parsed, &server_name(*role)).is_ok();
        let is_gateway = tenants.is_empty() && names.iter().any(|name| name == GATEWAY_NAME);
        let (role, tenant) = match tenants[..] {
            [] if is_gateway => (Role::Client, None),
            [] => ([Role::Node, Role::Admin, Role::Client].into_iter().find(is_named).unwrap_or(Role::Nobody), None),
            [name] => name.parse().map_or((Role::Nobody, None), |name| (Role::Client, Some(name))),
            _ => (Role::Nobody, None),
        };
        Some(CertificateHolder { role, tenant, id, is_gateway })
    }
}

/// RFC 5280, 4.1 and 4.2.1.6: the extensions have the tag 3, and a DNS name has the tag 2.
fn dns_names(certificate: &[u8]) -> Option<Vec<String>> {
    let signed = elements(certificate)?.into_iter().next()?;
    let Some(tagged) = elements(&signed)?.into_iter().find(|field| field.first() == Some(&0xa3)) else {
        return Some(Vec::new());
    };
    let extensions = yasna::parse_der(&tagged, |reader| reader.read_tagged(Tag::context(3), |list| list.read_der()));
    let mut names = Vec::new();
    for extension in elements(&extensions.ok()?)? {
        let fields = elements(&extension)?;
        if fields.first()? != ALTERNATIVE_NAMES {
            continue;
        }
        for name in elements(&yasna::parse_der(fields.last()?, |value| value.read_bytes()).ok()?)? {
            let name = yasna::parse_der(&name, |name| name.read_tagged_der()).ok()?;
            if name.tag() == Tag::context(2) {
                names.push(String::from_utf8_lossy(name.value()).to_ascii_lowercase());
            }
        }
    }
    Some(names)
}

/// The encoded elements of a DER sequence.
fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn certificate(names: &str, key: &KeyPair) -> CertificateDer<'static> {
        let names: Vec<String> = names.split_whitespace().map(str::to_owned).collect();
        CertificateParams::new(names).unwrap().self_signed(key).unwrap().der().clone()
    }

    #[test]
    fn tenant_name_wins_over_roles_and_a_doubtful_one_gives_no_rights() {
        let key = KeyPair::generate().unwrap();
        for (names, role, tenant) in [
            ("", Role::Nobody, None),
            ("client.pando host.example", Role::Client, None),
            ("red.client.pando", Role::Client, Some("red")),
            ("node.pando Red.Client.Pando admin.pando", Role::Client, Some("red")),
            ("red.client.pando blue.client.pando client.pando", Role::Nobody, None),
            ("*.client.pando client.pando", Role::Nobody, None),
            ("a.b.client.pando", Role::Nobody, None),
        ] {
            let holder = CertificateHolder::of(&certificate(names, &key)).unwrap();
            assert_eq!((holder.role, holder.tenant.as_ref().map(TenantName::as_str)), (role, tenant), "{names}");
        }
    }

    #[test]
    fn check_of_an_older_server_finds_no_client_in_a_tenants_certificate() {
        let certificate = certificate("red.client.pando", &KeyPair::generate().unwrap());
        let parsed = ParsedCertificate::try_from(&certificate).unwrap();
        assert!(verify_server_name(&parsed, &server_name(Role::Client)).is_err());
    }

    #[test]
    fn id_follows_the_key() {
        let id = |key: &KeyPair| CertificateHolder::of(&certificate("client.pando", key)).unwrap().id;
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        assert_eq!(id(&key), id(&key));
        assert_ne!(id(&key), id(&other));
    }
}

//! Mutual TLS: who is at the other end of a connection, and that nobody else reads or changes what it carries.
//!
//! Both sides show a certificate of the cluster's CA. What its holder may do is a DNS name in it (`node.pando`, `admin.pando`,
//! `client.pando`), and whoever connects goes on only with a `node.pando`. Host names and addresses are not looked at: nodes
//! move, and each is as trusted as any other.
//! Not here: making certificates (the `pando cert` verb), which request asks for which role (the metaserver).
//! Invariants: TLS 1.3 only; every connection is checked anew (nothing is resumed); no error and no log line holds a part of a
//! key.

pub(crate) mod validity;

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::{Resumption, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::{info, warn};

/// What a certificate's holder may do; each may do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Nothing: a certificate of the CA that names no role.
    Nobody,
    /// Use the file system.
    Client,
    /// Change the cluster: its nodes, its shards.
    Admin,
    /// Be a node: vote, hold replicas. Without TLS, every trusted peer has this role.
    Node,
}

impl Role {
    /// The DNS name (subject alternative name) that a certificate of this role has.
    pub const fn name(self) -> &'static str {
        match self {
            Role::Nobody => "nobody.pando",
            Role::Client => "client.pando",
            Role::Admin => "admin.pando",
            Role::Node => "node.pando",
        }
    }

    /// The highest role that a certificate names.
    fn of(certificate: &CertificateDer<'_>) -> Role {
        let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return Role::Nobody };
        let names = |role: &Role| verify_server_name(&certificate, &server_name(*role)).is_ok();
        [Role::Node, Role::Admin, Role::Client].into_iter().find(names).unwrap_or(Role::Nobody)
    }
}

fn server_name(role: Role) -> ServerName<'static> {
    ServerName::try_from(role.name()).expect("the names above are DNS names")
}

/// Where one side's certificates are: files in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// Certificates of those who sign: the other side's must be of one of them.
    pub ca: PathBuf,
    /// This side's certificate, and those between it and the CA.
    pub cert: PathBuf,
    /// Its private key. Only its owner may read the file.
    pub key: PathBuf,
}

impl TlsFiles {
    /// `ca.pem`, `cert.pem` and `key.pem` of a folder, as `pando cert` makes them.
    pub fn in_folder(folder: &Path) -> TlsFiles {
        TlsFiles { ca: folder.join("ca.pem"), cert: folder.join("cert.pem"), key: folder.join("key.pem") }
    }

    /// What changes when one of the files is written or replaced.
    fn stamp(&self) -> Stamp {
        [&self.ca, &self.cert, &self.key].map(|path| {
            let of = std::fs::metadata(path).ok()?;
            Some((of.ino(), of.len(), of.mtime(), of.mtime_nsec()))
        })
    }
}

type Stamp = [Option<(u64, u64, i64, i64)>; 3];

/// Certificates that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}; TLS needs the CA's certificates, a certificate and its key")]
    Unreadable {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Others could take the key.
    #[error(
        "{path} holds a private key and can be read by others than its owner; make that impossible: chmod 600 {path}"
    )]
    Exposed {
        /// Which file.
        path: PathBuf,
    },
    /// A file holds something else than it should, or the key is not the certificate's.
    #[error("{path} cannot be used: {why}; `pando cert` makes files that can")]
    Unusable {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
}

fn unusable(path: &Path, why: impl Into<String>) -> TlsError {
    TlsError::Unusable { path: path.to_owned(), why: why.into() }
}

/// One side's certificates, ready to connect and to be connected to. Clones share them.
#[derive(Clone)]
pub struct Tls(Arc<Inner>);

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.files)
    }
}

struct Inner {
    files: TlsFiles,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    stamp: Stamp,
    ends: Ends,
}

/// What rustls needs of the files.
#[derive(Clone)]
struct Ends {
    connect: TlsConnector,
    accept: TlsAcceptor,
    role: Role,
    valid_until: Option<SystemTime>,
}

impl Tls {
    /// Reads the files. They are looked at again at every handshake, and taken again when they have changed.
    pub fn read(files: &TlsFiles) -> Result<Tls, TlsError> {
        let loaded = Loaded { stamp: files.stamp(), ends: load(files)? };
        Ok(Tls(Arc::new(Inner { files: files.clone(), loaded: Mutex::new(loaded) })))
    }

    /// The role that this side's own certificate names.
    pub fn role(&self) -> Role {
        self.ends().role
    }

    /// The connecting end of a handshake: goes on only with a node of the same CA.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        self.ends().connect.connect(server_name(Role::Node), stream).await
    }

    /// The listening end: goes on only with a certificate of the same CA, and says what its holder may do.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<(server::TlsStream<TcpStream>, Role)> {
        let stream = self.ends().accept.accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let role = certificate.map_or(Role::Nobody, Role::of);
        Ok((stream, role))
    }

    fn ends(&self) -> Ends {
        let Inner { files, loaded } = &*self.0;
        let mut loaded = loaded.lock().expect("no code panics while it holds this lock");
        let stamp = files.stamp();
        if stamp != loaded.stamp {
            loaded.stamp = stamp;
            match load(files) {
                Ok(ends) => {
                    info!(cert = %files.cert.display(), "new certificates are in use");
                    loaded.ends = ends;
                }
                Err(error) => warn!(%error, "new certificates cannot be used; the ones of before stay in use"),
            }
        }
        loaded.ends.clone()
    }
}

fn load(files: &TlsFiles) -> Result<Ends, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).map_err(|e| unusable(&files.ca, e.to_string()))?;
    }
    let (roots, chain, key) = (Arc::new(roots), certificates(&files.cert)?, private_key(&files.key)?);
    let role = chain.first().map_or(Role::Nobody, Role::of);
    let valid_until = validity::of_chain(&chain).map(|info| info.valid_until);
    let provider = Arc::new(ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
    let verifier = verifier.map_err(|e| unusable(&files.ca, e.to_string()))?;
    let not_ours =
        |e: rustls::Error| unusable(&files.key, format!("it does not go with {} ({e})", files.cert.display()));

    let accept = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
    let accept = accept.expect("the provider has TLS 1.3").with_client_cert_verifier(verifier);
    let mut accept = accept.with_single_cert(chain.clone(), key.clone_key()).map_err(not_ours)?;
    accept.session_storage = Arc::new(NoServerSessionStorage {});
    accept.send_tls13_tickets = 0;

    let connect = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let connect = connect.expect("the provider has TLS 1.3").with_root_certificates(roots);
    let mut connect = connect.with_client_auth_cert(chain, key).map_err(not_ours)?;
    connect.resumption = Resumption::disabled();
    connect.enable_sni = false;
    Ok(Ends { connect: Arc::new(connect).into(), accept: Arc::new(accept).into(), role, valid_until })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = File::open(path).and_then(|file| input::read_bytes(file, SETTINGS_FILE_BYTES_MAX));
    let text = text.map_err(|source| TlsError::Unreadable { path: path.to_owned(), source })?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(unusable(path, "it holds no certificate in PEM")),
        Err(error) => Err(unusable(path, error.to_string())),
    }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let unreadable = |source| TlsError::Unreadable { path: path.to_owned(), source };
    let file = File::open(path).map_err(unreadable)?;
    if file.metadata().map_err(unreadable)?.mode() & 0o077 != 0 {
        return Err(TlsError::Exposed { path: path.to_owned() });
    }
    let text = input::read_bytes(file, SETTINGS_FILE_BYTES_MAX).map_err(unreadable)?;
    // The decoder's own error may quote the file.
    PrivateKeyDer::from_pem_slice(&text).map_err(|_| unusable(path, "it holds no private key in PEM"))
}

/// Why the two sides did not agree on TLS, if that is what an error says: "it" is the other side.
pub(crate) fn disagreement(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let known = match error {
        rustls::Error::InvalidCertificate(why) => of_certificate(why),
        rustls::Error::AlertReceived(alert) => of_alert(*alert),
        rustls::Error::NoCertificatesPresented => Some("it shows no certificate; give it one with --tls"),
        rustls::Error::InvalidMessage(_) => Some(
            "it does not speak TLS; give it certificates, or connect without ([tls] of a server, --tls of the others)",
        ),
        _ => None,
    };
    Some(known.map_or_else(|| format!("TLS failed ({error}); use certificates that `pando cert` made"), str::to_owned))
}

/// What is wrong with the other side's certificate.
fn of_certificate(why: &CertificateError) -> Option<&'static str> {
    match why {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            Some("its certificate has expired; make it a new one with `pando cert`, unless the clock here is wrong")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Some("its certificate is not valid yet; set the clocks of both machines")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            Some("its certificate is not that of a node; give it one that `pando cert node` made")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            Some("its certificate is not made for this side of a connection; give it one that `pando cert` made")
        }
        // Small CAs often have one name, so that only the signature tells them apart.
        #[allow(deprecated)]
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            Some("its certificate is of another CA; use certificates of one CA on both sides, or another address")
        }
        _ => None,
    }
}

/// What the other side finds wrong with the certificate of this one.
fn of_alert(alert: AlertDescription) -> Option<&'static str> {
    match alert {
        // The same alert is sent for a certificate that is not valid yet.
        AlertDescription::CertificateExpired => Some(
            "it finds that the certificate of this side has expired, or that machine's clock is wrong; see the dates \
             with `pando cert show`, then make a new one or set the clock",
        ),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => Some(
            "it finds that the certificate of this side is of another CA; use certificates of one CA on both sides",
        ),
        AlertDescription::BadCertificate => Some(
            "it finds that the certificate of this side is not that of a node; use one that `pando cert node` made",
        ),
        _ => None,
    }
}

#[cfg(test)]
#[path = "tls/tls_test.rs"]
mod tests;

//! Mutual TLS: identifies the peer of a connection and protects the traffic.
//!
//! Both sides present a certificate of the cluster's CA. A DNS name in the certificate is the role:
//! `node.pando`, `admin.pando` or `client.pando`. Only a `node.pando` is accepted as a server.
//! Host names and addresses are not checked, because nodes move and are all equally trusted.
//! Not here: creating certificates (`pando cert`), and the role that a request needs (server.rs).
//! Invariants: only TLS 1.3 is used. No session is resumed, so every connection is checked. No
//! error or log line contains a part of a key.

pub(crate) mod holder;
mod member_verifier;
pub(crate) mod validity;

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, io};

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::{info, warn};

use self::holder::CertificateHolder;

/// The rights of a certificate's holder. Each role includes the roles before it.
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
        CertificateHolder::of(certificate).map_or(Role::Nobody, |holder| holder.role)
    }
}

fn server_name(role: Role) -> ServerName<'static> {
    ServerName::try_from(role.name()).expect("the names above are DNS names")
}

/// The paths of one side's PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The trusted CA certificates. One of them must have signed the peer's certificate.
    pub ca: PathBuf,
    /// This side's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// This side's private key. Only the file's owner may have access to it.
    pub key: PathBuf,
}

impl TlsFiles {
    /// `ca.pem`, `cert.pem` and `key.pem` of a folder, as `pando cert` makes them.
    pub fn in_folder(folder: &Path) -> TlsFiles {
        TlsFiles { ca: folder.join("ca.pem"), cert: folder.join("cert.pem"), key: folder.join("key.pem") }
    }

    /// A value that changes when one of the files is written or replaced.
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
    Unreadable { path: PathBuf, source: io::Error },
    /// Other users can read the key file.
    #[error("{path} holds a private key and can be read by other users; run: chmod 600 {path}")]
    Exposed { path: PathBuf },
    /// A file has the wrong content, or the key does not match the certificate.
    #[error("{path} cannot be used: {why}; `pando cert` makes valid files")]
    Unusable { path: PathBuf, why: String },
}

fn unusable(path: &Path, why: impl Into<String>) -> TlsError {
    TlsError::Unusable { path: path.to_owned(), why: why.into() }
}

/// One side's certificates, for outgoing and incoming connections. Clones share them.
#[derive(Clone)]
pub struct Tls(Arc<ReloadingConfig>);

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.files)
    }
}

struct ReloadingConfig {
    files: TlsFiles,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    stamp: Stamp,
    config: RustlsConfig,
}

/// The rustls configuration that is built from the files.
#[derive(Clone)]
struct RustlsConfig {
    connect: TlsConnector,
    connect_to_member: TlsConnector,
    accept: TlsAcceptor,
    holder: Option<CertificateHolder>,
    valid_until: Option<SystemTime>,
}

impl Tls {
    /// Reads the files. Every handshake reloads them if they have changed.
    pub fn read(files: &TlsFiles) -> Result<Tls, TlsError> {
        let loaded = Loaded { stamp: files.stamp(), config: load(files)? };
        Ok(Tls(Arc::new(ReloadingConfig { files: files.clone(), loaded: Mutex::new(loaded) })))
    }

    /// The role that this side's own certificate names.
    pub fn role(&self) -> Role {
        self.holder().map_or(Role::Nobody, |holder| holder.role)
    }

    /// The holder of the certificate that the next handshake would show.
    pub fn holder(&self) -> Option<CertificateHolder> {
        self.config().holder
    }

    /// The client side of a handshake. It accepts only a node of the same CA.
    pub(crate) async fn connect(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        self.config().connect.connect(server_name(Role::Node), stream).await
    }

    /// Like [`Tls::connect`], and accepts any certificate of the same CA.
    pub(crate) async fn connect_to_member<S>(&self, stream: S) -> io::Result<client::TlsStream<S>>
    where
        S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    {
        self.config().connect_to_member.connect(server_name(Role::Client), stream).await
    }

    /// The server side of a handshake. It accepts any certificate of the same CA, and returns its
    /// holder.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(server::TlsStream<TcpStream>, Option<CertificateHolder>)> {
        let stream = self.config().accept.accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let holder = certificate.and_then(CertificateHolder::of);
        Ok((stream, holder))
    }

    fn config(&self) -> RustlsConfig {
        let ReloadingConfig { files, loaded } = &*self.0;
        let mut loaded = loaded.lock();
        let stamp = files.stamp();
        if stamp != loaded.stamp {
            loaded.stamp = stamp;
            match load(files) {
                Ok(config) => {
                    info!(cert = %files.cert.display(), "new certificates are in use");
                    loaded.config = config;
                }
                Err(error) => warn!(%error, "new certificates cannot be used; the previous ones stay in use"),
            }
        }
        loaded.config.clone()
    }
}

fn load(files: &TlsFiles) -> Result<RustlsConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files.ca)? {
        roots.add(certificate).map_err(|e| unusable(&files.ca, e.to_string()))?;
    }
    let (roots, chain, key) = (Arc::new(roots), certificates(&files.cert)?, private_key(&files.key)?);
    let holder = chain.first().and_then(CertificateHolder::of);
    let valid_until = validity::of_chain(&chain).map(|info| info.valid_until);
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
    let verifier = verifier.map_err(|e| unusable(&files.ca, e.to_string()))?;
    let not_ours = |error: rustls::Error| {
        let detail = match error {
            rustls::Error::InconsistentKeys(_) => String::new(),
            other => format!(" ({other})"),
        };
        unusable(&files.key, format!("it does not go with {}{detail}", files.cert.display()))
    };

    let accept = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
    let accept = accept.expect("the provider has TLS 1.3").with_client_cert_verifier(verifier.clone());
    let mut accept = accept.with_single_cert(chain.clone(), key.clone_key()).map_err(not_ours)?;
    accept.session_storage = Arc::new(NoServerSessionStorage {});
    accept.send_tls13_tickets = 0;

    let connect = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let connect = connect.expect("the provider has TLS 1.3").with_root_certificates(roots);
    let mut connect = connect.with_client_auth_cert(chain, key).map_err(not_ours)?;
    connect.resumption = Resumption::disabled();
    connect.enable_sni = false;
    let mut to_member = connect.clone();
    to_member.dangerous().set_certificate_verifier(Arc::new(member_verifier::MemberVerifier(verifier)));
    Ok(RustlsConfig {
        connect: Arc::new(connect).into(),
        connect_to_member: Arc::new(to_member).into(),
        accept: Arc::new(accept).into(),
        holder,
        valid_until,
    })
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
    let found = file.metadata().map_err(unreadable)?;
    if !input::is_private(found.uid(), found.mode()) {
        return Err(TlsError::Exposed { path: path.to_owned() });
    }
    let text = input::read_bytes(file, SETTINGS_FILE_BYTES_MAX).map_err(unreadable)?;
    // The decoder's own error may quote the file.
    PrivateKeyDer::from_pem_slice(&text).map_err(|_| unusable(path, "it holds no private key in PEM"))
}

/// Explains a TLS error to the user; "it" in the sentence is the peer. `None` for other errors.
pub(crate) fn explain_tls_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let known = match error {
        rustls::Error::InvalidCertificate(why) => explain_certificate_error(why),
        rustls::Error::AlertReceived(alert) => explain_alert(*alert),
        rustls::Error::NoCertificatesPresented => Some("it shows no certificate; give it one with --tls"),
        rustls::Error::InvalidMessage(_) => {
            Some("it does not speak TLS; give it certificates, or connect without (`tls` or --tls)")
        }
        _ => None,
    };
    Some(known.map_or_else(|| format!("TLS failed ({error}); use certificates that `pando cert` made"), str::to_owned))
}

/// Explains why the peer's certificate is refused.
fn explain_certificate_error(why: &CertificateError) -> Option<&'static str> {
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
        // Small CAs often have the same name, so that only the signature distinguishes them.
        #[allow(deprecated)]
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            Some("its certificate is of another CA; use certificates of one CA on both sides, or another address")
        }
        _ => None,
    }
}

/// Explains why the peer refuses this side's certificate.
fn explain_alert(alert: AlertDescription) -> Option<&'static str> {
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

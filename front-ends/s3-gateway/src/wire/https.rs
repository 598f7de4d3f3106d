//! The certificate for HTTPS. New connections use new files without a restart.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use pando_types::input::read_text;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::GatewayError;

pub(crate) struct HttpsCertificate {
    /// The chain and its key.
    files: (PathBuf, PathBuf),
    modified: [Option<SystemTime>; 2],
    acceptor: TlsAcceptor,
}

fn modified((chain, key): &(PathBuf, PathBuf)) -> [Option<SystemTime>; 2] {
    [chain, key].map(|path| path.metadata().and_then(|found| found.modified()).ok())
}

fn load((chain, key): &(PathBuf, PathBuf)) -> Result<TlsAcceptor, GatewayError> {
    let unusable = |path: &Path, why: &dyn ToString| GatewayError::Certificate(path.into(), why.to_string());
    let read = |path: &Path| {
        File::open(path)
            .and_then(|file| read_text(file, SETTINGS_FILE_BYTES_MAX))
            .map_err(|error| unusable(path, &error))
    };
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(chain)?.as_bytes()).collect();
    let certificates =
        certificates.ok().filter(|all| !all.is_empty()).ok_or_else(|| unusable(chain, &"it has no certificate"))?;
    let secret =
        PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(|_| unusable(key, &"it has no private key"))?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, secret));
    match config {
        Ok(config) => Ok(Arc::new(config).into()),
        Err(tokio_rustls::rustls::Error::InconsistentKeys(_)) => Err(GatewayError::OtherKey(key.clone())),
        Err(error) => Err(unusable(key, &error)),
    }
}

impl HttpsCertificate {
    pub fn read(files: (PathBuf, PathBuf)) -> Result<HttpsCertificate, GatewayError> {
        Ok(HttpsCertificate { modified: modified(&files), acceptor: load(&files)?, files })
    }

    pub fn acceptor(&mut self) -> TlsAcceptor {
        let modified = modified(&self.files);
        if std::mem::replace(&mut self.modified, modified) != modified {
            match load(&self.files) {
                Ok(acceptor) => self.acceptor = acceptor,
                Err(error) => tracing::warn!("{error}; the previous certificate stays in use"),
            }
        }
        self.acceptor.clone()
    }
}

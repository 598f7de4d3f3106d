//! Decides which certificates of a store, a proxy or a credential service are trusted.

use std::fs::File;
use std::sync::Arc;

use pando_types::input;
use pando_types::limits::CA_BUNDLE_BYTES_MAX;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_platform_verifier::Verifier;

use crate::error::SegmentError;
use crate::store::environment::{Environment, Profile, bad_setting};

type Certificates = Vec<CertificateDer<'static>>;

/// The TLS settings of a client. Only a service that `needs_tls` fails for lack of certificates.
pub(super) fn client_config(
    environment: &Environment,
    profile: &Profile,
    needs_tls: bool,
) -> Result<ClientConfig, SegmentError> {
    // Fails only if the process has chosen its provider already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let provider = CryptoProvider::get_default().expect("a provider is installed").clone();
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has TLS 1.2 and 1.3");
    let mut roots = extra_roots(environment, profile, needs_tls)?;
    let uses_system = environment.flag("AWS_DISABLE_SYSTEM_CERTIFICATES")? != Some(true);
    if environment.flag("AWS_ALLOW_INVALID_CERTIFICATES")? == Some(true) {
        let verifier = Arc::new(AcceptAll(provider));
        return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
    }
    if uses_system {
        match Verifier::new_with_extra_roots(roots.clone(), provider) {
            Ok(verifier) => {
                let verifier = Arc::new(verifier);
                return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
            }
            Err(error) if needs_tls && roots.is_empty() => roots = reread_system_file(&error)?,
            // The system has no certificates, but they are not needed.
            Err(_) => {}
        }
    }
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root).map_err(|error| no_certificates(&error))?;
    }
    Ok(builder.with_root_certificates(store).with_no_client_auth())
}

fn no_certificates(error: &rustls::Error) -> SegmentError {
    SegmentError::NoCertificates { why: error.to_string() }
}

/// The verifier does not say why it has found nothing in `SSL_CERT_FILE`, and trips over a BOM.
fn reread_system_file(error: &rustls::Error) -> Result<Certificates, SegmentError> {
    let path = std::env::var("SSL_CERT_FILE").unwrap_or_default();
    if path.is_empty() {
        return Err(no_certificates(error));
    }
    read_bundle(&path).map_err(|why| SegmentError::NoCertificates { why: format!("SSL_CERT_FILE: {why}") })
}

fn extra_roots(environment: &Environment, profile: &Profile, needs_tls: bool) -> Result<Certificates, SegmentError> {
    let mut roots = Vec::new();
    let bundle = environment.value("AWS_CA_BUNDLE").or(profile.ca_bundle.as_deref());
    if needs_tls && let Some(path) = bundle {
        roots = read_bundle(path).map_err(|why| bad_setting("AWS_CA_BUNDLE or ca_bundle", &why))?;
    }
    let of_proxy = environment.parsed("AWS_PROXY_CA_CERTIFICATE", |pem| parse_pem(pem.as_bytes()))?;
    roots.extend(of_proxy.unwrap_or_default());
    Ok(roots)
}

fn read_bundle(path: &str) -> Result<Certificates, String> {
    let pem = File::open(path).and_then(|file| input::read_bytes(file, CA_BUNDLE_BYTES_MAX));
    let pem = pem.map_err(|error| format!("{path} cannot be read: {error}"))?;
    let found = parse_pem(&pem).ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| format!("{path} holds no certificate in PEM"))
}

fn parse_pem(pem: &[u8]) -> Result<Certificates, rustls::pki_types::pem::Error> {
    CertificateDer::pem_slice_iter(pem).collect()
}

/// Verifies nothing, for `AWS_ALLOW_INVALID_CERTIFICATES`.
#[derive(Debug)]
struct AcceptAll(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAll {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.0.signature_verification_algorithms.supported_schemes();
        schemes.extend([
            SignatureScheme::ECDSA_NISTP521_SHA512,
            SignatureScheme::ED448,
            SignatureScheme::RSA_PKCS1_SHA1,
            SignatureScheme::ECDSA_SHA1_Legacy,
        ]);
        schemes
    }
}

//! Verifies server certificates, for every backend that uses TLS.
//!
//! Invariant: the handshake's signatures are always verified. They prove that the server has its certificate's key.
//!
//! If the server's own certificate is in the file of trusted roots, driftless trusts that certificate directly.
//! Some manuals tell users to copy a self-signed server certificate into the file of roots, and
//! `openssl req -x509` creates such certificates. These are marked as CA certificates, and the library webpki does not
//! accept a CA certificate as a server's own.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};

use crate::error::{Error, Result};

/// How strictly to check a server's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVerifyMode {
    /// Accept any certificate.
    Nothing,
    /// A trusted root must have signed the certificate.
    Chain,
    /// A trusted root must have signed the certificate, and the certificate must name the host that the client has
    /// asked for.
    ChainAndName,
}

/// Verifies a server's certificate against trusted roots, as strictly as its [`TlsVerifyMode`] says.
#[derive(Debug)]
pub struct CertificateVerifier {
    check: TlsVerifyMode,
    inner: Option<Arc<dyn ServerCertVerifier>>,
    pinned: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CertificateVerifier {
    /// Creates a verifier that accepts any certificate. The server must still prove that it holds the certificate's
    /// key.
    pub fn unchecked(provider: &CryptoProvider) -> Self {
        Self::new(TlsVerifyMode::Nothing, None, Vec::new(), provider)
    }

    /// Creates a verifier that trusts the root certificates of the operating system.
    ///
    /// # Errors
    /// Config, if the system has no root certificates. The error message mentions `key`, the setting in which the user
    /// can name a file of root certificates instead.
    pub fn with_system_roots(
        check: TlsVerifyMode,
        key: &str,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self> {
        let system = rustls_platform_verifier::Verifier::new(Arc::clone(provider)).map_err(|error| {
            Error::config(format!(
                "cannot set up TLS: the system has no root certificates; install ca-certificates, or name a file in \
                 {key}"
            ))
            .because(error)
        })?;
        Ok(Self::new(
            check,
            Some(Arc::new(system)),
            Vec::new(),
            provider,
        ))
    }

    /// Creates a verifier that trusts the certificates in `roots`, both as roots and as a server's own certificate.
    /// `file` is the name of their file, for messages.
    ///
    /// # Errors
    /// Config, if none of the certificates is usable.
    pub fn with_roots(
        check: TlsVerifyMode,
        file: &str,
        roots: Vec<CertificateDer<'static>>,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self> {
        let mut store = rustls::RootCertStore::empty();
        for root in &roots {
            // Ignore an error: webpki may refuse the server's own certificate as a root, but `verify_server_cert`
            // compares it directly.
            drop(store.add(root.clone()));
        }
        if store.is_empty() {
            return Err(Error::config(format!(
                "cannot read {file}: it holds no usable certificate"
            )));
        }
        let inner =
            WebPkiServerVerifier::builder_with_provider(Arc::new(store), Arc::clone(provider))
                .with_crls(revoked)
                .allow_unknown_revocation_status()
                .build()
                .map_err(|error| {
                    Error::config(format!("cannot set up TLS with {file}")).because(error)
                })?;
        Ok(Self::new(check, Some(inner), roots, provider))
    }

    fn new(
        check: TlsVerifyMode,
        inner: Option<Arc<dyn ServerCertVerifier>>,
        pinned: Vec<CertificateDer<'static>>,
        provider: &CryptoProvider,
    ) -> Self {
        Self {
            check,
            inner,
            pinned,
            algorithms: provider.signature_verification_algorithms,
        }
    }
}

/// Reads the certificates in `text`, the contents of a PEM file. `file` is its name, for messages.
///
/// # Errors
/// Config, if the file has no certificate, or if one cannot be read.
pub fn certificates(file: &str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let all: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    let all = all.map_err(|error| Error::config(format!("cannot read {file}")).because(error))?;
    if all.is_empty() {
        return Err(Error::config(format!(
            "cannot read {file}: it holds no certificate in PEM"
        )));
    }
    Ok(all)
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.check == TlsVerifyMode::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        if self.pinned.iter().any(|pinned| pinned == end_entity) {
            if self.check == TlsVerifyMode::ChainAndName {
                rustls::client::verify_server_name(
                    &ParsedCertificate::try_from(end_entity)?,
                    server_name,
                )?;
            }
            return Ok(ServerCertVerified::assertion());
        }
        let inner = self
            .inner
            .as_ref()
            .ok_or(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer,
            ))?;
        match inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            // Only the name is wrong, because webpki checks it last. `Chain` ignores the name.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.check == TlsVerifyMode::Chain => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

//! Does the TLS handshake, for every `sslmode`.
//!
//! It follows libpq, "SSL Support", on rustls with aws-lc-rs. Invariants: `verify-ca` checks the chain, `verify-full`
//! also the name. Weaker modes check the chain if there is a file of root certificates, as libpq does. In every mode
//! the server must prove that it has its certificate's private key, because SCRAM's channel binding relies on that.
//! `dial` decides whether to try an encrypted connection at all.

use std::path::Path;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::tls_verification::{self, CertificateVerifier, TlsVerifyMode};
use rustls::ClientConfig;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::connect::channel_binding;
use crate::connect::conninfo::{SslMode, TlsOptions, TrustedRoots};
use crate::connect::server_stream::TlsConnection;

/// The application protocol that PostgreSQL registered. `sslnegotiation=direct` requires it.
const ALPN: &[u8] = b"postgresql";

/// The TLS configuration of a connection. driftless reads the certificate files each time it connects, so a renewed
/// certificate takes effect without a restart.
pub(crate) struct TlsSetup {
    config: Arc<ClientConfig>,
    is_mode_explicit: bool,
}

impl TlsSetup {
    /// Reads root certificates, revocation lists and the client certificate. These are small local files, so it blocks
    /// briefly.
    pub(crate) fn load(options: &TlsOptions) -> Result<Self> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let versions: &[_] = match (options.only_tls12, options.only_tls13) {
            (true, _) => &[&rustls::version::TLS12],
            (_, true) => &[&rustls::version::TLS13],
            _ => rustls::ALL_VERSIONS,
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(|error| Error::config("cannot set up TLS for PostgreSQL").because(error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier(options, &provider)?));
        let mut config = match client_certificate(options)? {
            Some((chain, key)) => builder
                .with_client_auth_cert(chain, key)
                .map_err(|error| misconfigured("sslcert and sslkey do not match").because(error))?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.enable_sni = options.sni;
        Ok(Self {
            config: Arc::new(config),
            is_mode_explicit: options.is_mode_explicit,
        })
    }

    /// Returns the error text for a server without TLS.
    pub(crate) fn no_tls_reason(&self) -> &'static str {
        if self.is_mode_explicit {
            "the server has no TLS (ssl = off), but sslmode requires it"
        } else {
            "the server has no TLS (ssl = off), and driftless verifies every server on another machine: turn on TLS \
             at the server, or set sslmode explicitly (sslmode=disable sends everything in clear text)"
        }
    }

    /// Does the TLS handshake with the server `host` over `stream`.
    pub(crate) async fn handshake(&self, stream: TcpStream, host: &str) -> Result<TlsConnection> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            Error::config(format!(
                "cannot connect to PostgreSQL at {host}: this is not a valid TLS server name"
            ))
        })?;
        let connected = TlsConnector::from(Arc::clone(&self.config))
            .connect(name, stream)
            .await;
        let stream = connected.map_err(|error| refused(host, error, self.is_mode_explicit))?;
        let certificate = stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| chain.first());
        let end_point =
            certificate.and_then(|certificate| channel_binding::tls_server_end_point(certificate));
        Ok(TlsConnection { stream, end_point })
    }

    /// Whether the server chose PostgreSQL's protocol in the handshake (ALPN), as `sslnegotiation=direct` requires.
    pub(crate) fn agreed_on_protocol(tls: &TlsConnection) -> bool {
        tls.stream.get_ref().1.alpn_protocol() == Some(ALPN)
    }
}

fn misconfigured(why: &str) -> Error {
    Error::config(format!("cannot set up TLS for PostgreSQL: {why}"))
}

fn refused(host: &str, error: std::io::Error, is_mode_explicit: bool) -> Error {
    let attempt = format!("connect to PostgreSQL at {host} with TLS");
    let Some(tls) = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>())
    else {
        return Error::transient(format!(
            "cannot {attempt}: the handshake was interrupted: {error}"
        ));
    };
    let why = match tls {
        rustls::Error::InvalidCertificate(why) => why,
        rustls::Error::AlertReceived(_) => {
            return Error::config(format!(
                "cannot {attempt}: the server refused the handshake ({tls}); check sslcert, sslkey and the TLS versions"
            ));
        }
        _ => return Error::config(format!("cannot {attempt}: the handshake failed: {tls}")),
    };
    let advice = match why {
        rustls::CertificateError::UnknownIssuer if is_mode_explicit => {
            "set sslrootcert to its root certificate"
        }
        rustls::CertificateError::UnknownIssuer => {
            "set sslrootcert to its root certificate; without sslmode= driftless verifies servers on other machines"
        }
        rustls::CertificateError::NotValidForName
        | rustls::CertificateError::NotValidForNameContext { .. } => {
            "use a host name from its subjectAltName (a common name does not count), or set sslmode=verify-ca"
        }
        rustls::CertificateError::Expired | rustls::CertificateError::ExpiredContext { .. } => {
            "renew it, or correct this machine's clock"
        }
        _ => "see the server's ssl_cert_file",
    };
    Error::config(format!(
        "cannot {attempt}: the server's certificate is not trusted: {why}; {advice}"
    ))
}

fn verifier(options: &TlsOptions, provider: &Arc<CryptoProvider>) -> Result<CertificateVerifier> {
    let verifying = options.mode >= SslMode::VerifyCa;
    let check = if options.mode == SslMode::VerifyFull {
        TlsVerifyMode::ChainAndName
    } else {
        TlsVerifyMode::Chain
    };
    let path = match &options.roots {
        TrustedRoots::File(path) => path,
        TrustedRoots::DefaultFile(Some(path)) if path.exists() => path,
        TrustedRoots::DefaultFile(_) if !verifying && options.crl.is_some() => {
            return Err(misconfigured("sslcrl has no effect without sslrootcert"));
        }
        TrustedRoots::DefaultFile(_) if !verifying => {
            return Ok(CertificateVerifier::unchecked(provider));
        }
        TrustedRoots::DefaultFile(_) | TrustedRoots::System if options.crl.is_some() => {
            return Err(misconfigured(
                "sslcrl needs a file of root certificates; set sslrootcert to that file",
            ));
        }
        TrustedRoots::DefaultFile(_) | TrustedRoots::System => {
            return CertificateVerifier::with_system_roots(check, "sslrootcert", provider);
        }
    };
    let revoked = match &options.crl {
        Some(crl) => CertificateRevocationListDer::pem_file_iter(crl)
            .and_then(Iterator::collect)
            .map_err(|error| {
                Error::config(format!("cannot read sslcrl {}", crl.display())).because(error)
            })?,
        None => Vec::new(),
    };
    let roots = certificates("sslrootcert", path)?;
    CertificateVerifier::with_roots(
        check,
        &format!("sslrootcert {}", path.display()),
        roots,
        revoked,
        provider,
    )
}

fn certificates(key: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let file = format!("{key} {}", path.display());
    let text = std::fs::read(path)
        .map_err(|error| Error::config(format!("cannot read {file}")).because(error))?;
    tls_verification::certificates(&file, &text)
}

type ClientCertificate = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn client_certificate(options: &TlsOptions) -> Result<Option<ClientCertificate>> {
    let Some((path, named)) = &options.cert else {
        return Ok(None);
    };
    if !named && !path.exists() {
        return Ok(None);
    }
    let chain = certificates("sslcert", path)?;
    let Some(key_path) = &options.key else {
        return Err(misconfigured("sslcert is given, but sslkey is not"));
    };
    let key = PrivateKeyDer::from_pem_file(key_path).map_err(|error| {
        let advice = "it must hold an unencrypted private key in PEM (PKCS#8, PKCS#1 or SEC1)";
        Error::config(format!(
            "cannot read sslkey {}: {advice}",
            key_path.display()
        ))
        .because(error)
    })?;
    warn_if_readable_by_others(key_path);
    Ok(Some((chain, key)))
}

/// Warns if every user of this machine can read the private key. libpq refuses such a key, and pgx accepts it. Keys
/// mounted into containers often have mode 0644, so this is only a warning.
fn warn_if_readable_by_others(path: &Path) {
    use std::os::unix::fs::MetadataExt;
    if std::fs::metadata(path).is_ok_and(|meta| meta.mode() & 0o007 != 0) {
        tracing::warn!(path = %path.display(), "every user of this machine can read the private key in sslkey");
    }
}

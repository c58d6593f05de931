//! Builds the endpoint of each peer: its certificates, its timeouts, and the keep-alives that reveal a dead peer.
//!
//! Files are read again each time, so the next connection uses a renewed certificate. A peer's certificate is verified
//! against the given authorities or those of the operating system, unless `insecure` is set.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::tls_verification::{CertificateVerifier, TlsVerifyMode, certificates};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use crate::options::{EtcdOptions, WATCHES};

/// LIMIT: the time between two keep-alives. etcd refuses them if they come more often than every five seconds.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// LIMIT: the HTTP/2 flow-control window of a stream, in bytes. It allows 25 MB/s at a round trip of 80 ms.
const STREAM_WINDOW: u32 = 2 << 20;
/// LIMIT: the size of a certificate, key or password file. Even the bundle of all of an operating system's certificate
/// authorities is smaller.
const MAX_FILE: u64 = 4 << 20;

/// Returns the endpoint of each peer, in the order of the configuration.
pub(crate) fn endpoints(options: &EtcdOptions) -> Result<Vec<Endpoint>> {
    let tls = options.peers.iter().any(|peer| peer.starts_with("https:"));
    let tls = tls
        .then(|| Ok::<_, Error>((settings(options)?, Arc::new(verifier(options)?))))
        .transpose()?;
    options
        .peers
        .iter()
        .map(|peer| endpoint(peer, options, tls.as_ref()))
        .collect()
}

fn endpoint(
    peer: &str,
    options: &EtcdOptions,
    tls: Option<&(ClientTlsConfig, Arc<CertificateVerifier>)>,
) -> Result<Endpoint> {
    let wrong = |what: &str| Error::config(format!("cannot connect to {peer}: {what}"));
    let endpoint = Endpoint::from_shared(peer.to_owned())
        .map_err(|_| wrong("it is not an address such as https://etcd-1:2379"))?
        .connect_timeout(options.dial_timeout)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(options.timing.limits.connect)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(WATCHES * STREAM_WINDOW)
        .tcp_nodelay(true);
    let Some((tls, verifier)) = tls.filter(|_| peer.starts_with("https:")) else {
        return Ok(endpoint);
    };
    let refused =
        "the certificate or its key is not usable; check `tls_cert_file` and `tls_key_file`";
    endpoint
        .tls_config_with_verifier(tls.clone(), Arc::clone(verifier) as _)
        .map_err(|_| wrong(refused))
}

fn settings(options: &EtcdOptions) -> Result<ClientTlsConfig> {
    let tls = ClientTlsConfig::new().timeout(options.dial_timeout);
    let Some((certificate, key)) = &options.identity else {
        return Ok(tls);
    };
    let certificate = read("tls_cert_file", certificate)?;
    let key = read("tls_key_file", key)?;
    Ok(tls.identity(Identity::from_pem(certificate, key)))
}

/// Returns the TLS settings for a request to the HTTP API of `peer`: the same trust and identity as for gRPC.
pub(crate) fn http_tls(
    options: &EtcdOptions,
    peer: &str,
) -> Result<rustls::ClientConfig, Box<dyn std::error::Error + Send + Sync>> {
    let builder =
        rustls::ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?;
    if !peer.starts_with("https:") {
        let no_roots = rustls::RootCertStore::empty();
        return Ok(builder
            .with_root_certificates(no_roots)
            .with_no_client_auth());
    }

    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier(options)?));
    let Some((certificate, key)) = &options.identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates("tls_cert_file", &read("tls_cert_file", certificate)?)?;
    // The parser's error may quote the key.
    let key = PrivateKeyDer::from_pem_slice(&read("tls_key_file", key)?)
        .map_err(|_| "tls_key_file holds no private key")?;
    Ok(builder.with_client_auth_cert(chain, key)?)
}

fn verifier(options: &EtcdOptions) -> Result<CertificateVerifier> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    match &options.authorities {
        _ if options.insecure => Ok(CertificateVerifier::unchecked(&provider)),
        Some(path) => {
            let file = format!("tls_ca_file {}", path.display());
            let roots = certificates(&file, &read("tls_ca_file", path)?)?;
            CertificateVerifier::with_roots(
                TlsVerifyMode::ChainAndName,
                &file,
                roots,
                Vec::new(),
                &provider,
            )
        }
        None => CertificateVerifier::with_system_roots(
            TlsVerifyMode::ChainAndName,
            "tls_ca_file",
            &provider,
        ),
    }
}

/// Reads one of the small files that the configuration names. `key`: the configuration key that names it.
pub(crate) fn read(key: &str, path: &Path) -> Result<Vec<u8>> {
    use std::io::Read as _;
    let failed = |error: std::io::Error| {
        Error::config(format!("cannot read {key} {}", path.display())).because(error)
    };
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .map_err(failed)?
        .take(MAX_FILE + 1)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(Error::config(format!(
            "cannot read {key} {}: it is larger than 4 MiB",
            path.display()
        )));
    }
    Ok(bytes)
}

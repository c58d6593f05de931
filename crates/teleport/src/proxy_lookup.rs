//! Finds out to which auth server a proxy leads.
//!
//! The proxies of a cluster and of its standby give the same answers. But each passes a TLS connection with the ALPN
//! protocol `teleport-auth@` on to its auth server (`lib/srv/alpnproxy`), whose certificate has that server's id.

use std::sync::Arc;

use driftless_core::tls_verification::CertificateVerifier;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc4519::{CN, O};

/// Returns the id of the auth server of `cluster` behind the proxy at `host` and `port`. `None` if none shows itself, as
/// behind a load balancer that ends TLS. Sends no credential, and has no time limit.
pub async fn auth_server_behind(host: &str, port: u16, cluster: &str) -> Option<String> {
    let name = format!("{}.teleport.cluster.local", hex::encode(cluster));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = Arc::new(CertificateVerifier::unchecked(&provider));
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .ok()?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![
        format!("teleport-auth@{name}").into(),
        "h2".into(),
        "http/1.1".into(),
    ];

    let socket = TcpStream::connect(format!("{host}:{port}")).await.ok()?;
    let server_name = "teleport.cluster.local".try_into().ok()?;
    let session = TlsConnector::from(Arc::new(config))
        .connect(server_name, socket)
        .await
        .ok()?;
    let certificate =
        Certificate::from_der(session.get_ref().1.peer_certificates()?.first()?).ok()?;

    let attribute = |wanted| {
        let mut all = certificate.tbs_certificate().subject().iter();
        std::str::from_utf8(all.find(|one| one.oid == wanted)?.value.value()).ok()
    };
    let id = attribute(CN)?.strip_suffix(cluster)?.strip_suffix('.')?;
    matches!(attribute(O)?, "Admin" | "Auth").then(|| id.to_owned())
}

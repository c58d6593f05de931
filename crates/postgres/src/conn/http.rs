//! A minimal HTTP client for fetching access tokens from a cloud provider.
//!
//! It speaks HTTP/1.1 with one request per connection. It follows no redirects and uses no proxy. For `https`, the
//! operating system's root certificates verify the server. `http` is for link-local metadata servers, which offer
//! nothing else.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use driftless_core::error::{Error, Result};
use futures_util::future::{Either, select};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls_platform_verifier::BuilderVerifierExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// LIMIT: bytes in a response. A token has only a few KiB.
const ANSWER_MAX: usize = 256 << 10;

/// An HTTP request. It may hold secrets, so driftless never shows or logs it.
pub(crate) struct Request {
    secure: bool,
    host: String,
    port: u16,
    path: String,
    headers: Vec<(String, String)>,
    body: Option<String>,
}

impl Request {
    /// Creates a GET request for `url` (`http://host:port/path`), with `more` appended to the path.
    pub(crate) fn get(url: &str, more: &str) -> Result<Self> {
        let broken = || {
            Error::config(
                "cannot fetch an access token: the token server has no valid HTTP or HTTPS URL",
            )
        };
        let (secure, rest) = match (url.strip_prefix("https://"), url.strip_prefix("http://")) {
            (Some(rest), _) => (true, rest),
            (_, Some(rest)) => (false, rest),
            _ => return Err(broken()),
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| broken())?),
            None => (authority, if secure { 443 } else { 80 }),
        };
        let path = format!("{path}{more}");
        let path = if path.starts_with('/') {
            path
        } else {
            format!("/{path}")
        };
        if host.is_empty() {
            return Err(broken());
        }
        Ok(Self {
            secure,
            host: host.into(),
            port,
            path,
            headers: Vec::new(),
            body: None,
        })
    }

    /// Creates a POST request with a form, for `url` with `more` appended to the path. The form may hold secrets, so
    /// the URL must be `https`.
    pub(crate) fn post(url: &str, more: &str, form: String) -> Result<Self> {
        let request = Self::get(url, more)?;
        if !request.secure {
            return Err(Error::config(
                "cannot fetch an access token: driftless sends a secret only to an https:// URL",
            ));
        }
        Ok(Self {
            body: Some(form),
            ..request
        }
        .with_header("Content-Type", "application/x-www-form-urlencoded"))
    }

    /// Adds a header to the request.
    pub(crate) fn with_header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    #[cfg(test)]
    pub(crate) fn url(&self) -> String {
        let (scheme, usual) = if self.secure {
            ("https", 443)
        } else {
            ("http", 80)
        };
        let port = if self.port == usual {
            String::new()
        } else {
            format!(":{}", self.port)
        };
        format!("{scheme}://{}{port}{}", self.host, self.path)
    }

    #[cfg(test)]
    pub(crate) fn body(&self) -> &str {
        self.body.as_deref().unwrap_or_default()
    }
}

/// Sends a request. Returns the status and the body of the answer.
pub(crate) async fn send(request: &Request, attempt: &str) -> Result<(u16, Bytes)> {
    let unreachable = |error: std::io::Error| {
        Error::transient(format!(
            "cannot {attempt}: {}:{} is unreachable: {error}",
            request.host, request.port
        ))
    };
    let stream = TcpStream::connect((request.host.as_str(), request.port))
        .await
        .map_err(unreachable)?;
    if !request.secure {
        return send_over(stream, request, attempt).await;
    }
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .and_then(BuilderVerifierExt::with_platform_verifier)
    .map_err(|error| Error::config("cannot load the system's root certificates").because(error))?
    .with_no_client_auth();
    let name = ServerName::try_from(request.host.clone()).map_err(|_| {
        Error::config(format!(
            "cannot {attempt}: {} is not a host name",
            request.host
        ))
    })?;
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(unreachable)?;
    send_over(stream, request, attempt).await
}

async fn send_over<S>(stream: S, request: &Request, attempt: &str) -> Result<(u16, Bytes)>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let broken = |_: hyper::Error| {
        Error::transient(format!(
            "cannot {attempt}: the HTTP exchange was interrupted"
        ))
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(broken)?;
    let method = if request.body.is_some() {
        "POST"
    } else {
        "GET"
    };
    let mut wire = hyper::Request::builder()
        .method(method)
        .uri(&request.path)
        .header("Host", &request.host);
    for (name, value) in &request.headers {
        wire = wire.header(name, value);
    }
    let body = Full::new(Bytes::from(request.body.clone().unwrap_or_default()));
    let wire = wire
        .body(body)
        .map_err(|_| Error::config(format!("cannot {attempt}: invalid HTTP header or path")))?;
    let exchange = async {
        let answer = sender.send_request(wire).await.map_err(broken)?;
        let status = answer.status().as_u16();
        let body = Limited::new(answer.into_body(), ANSWER_MAX).collect().await;
        let body = body.map_err(|_| {
            Error::transient(format!(
                "cannot {attempt}: the answer is cut off or too long"
            ))
        })?;
        Ok((status, body.to_bytes()))
    };
    // Both futures run in this task: the connection moves the bytes while the exchange waits for them.
    match select(pin!(exchange), pin!(connection)).await {
        Either::Left((answer, _)) => answer,
        Either::Right((_, exchange)) => exchange.await,
    }
}

//! Opens a stream to one address of a server, encrypted as `sslmode` says.
//!
//! It follows libpq, "SSL Session Encryption" and "Direct TLS". Each `sslmode` allows one or two attempts, with or
//! without TLS. The server's answer to the first attempt decides whether driftless makes the second. Invariants: once
//! the server has agreed to TLS, driftless accepts no unencrypted byte. `require` and stronger modes always use TLS.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use driftless_core::error::{Error, ErrorKind, Result};
use postgres_protocol::message::frontend;
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use crate::connect::conninfo::{Host, HostTarget, SslMode, TcpOptions};
use crate::connect::server_stream::ServerSocketStream;
use crate::connect::tls::TlsSetup;

/// Whether a connection attempt uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsAttemptMode {
    /// Do not ask for TLS.
    Clear,
    /// TLS if the server offers it, otherwise no encryption.
    TlsIfOffered,
    /// TLS, or no connection.
    Tls,
}

/// Why an attempt to connect failed. This decides what is tried next.
#[derive(Debug)]
pub(crate) enum ConnectFailure {
    /// The server does not answer, or is not ready: try the next server.
    Unreachable(Error),
    /// The server refuses this encryption mode: try the other mode on the same server.
    EncryptionRefused(Error),
    /// The server refused the connection or the login: try no other mode and no other server.
    Final(Error),
}

/// Returns the failure for a server that cannot be reached.
pub(crate) fn unreachable(target: &HostTarget, why: impl std::fmt::Display) -> ConnectFailure {
    ConnectFailure::Unreachable(Error::transient(format!(
        "cannot reach the PostgreSQL server at {target}: {why}"
    )))
}

/// Returns the encryption modes to try for an `sslmode`, in order.
pub(crate) fn encryption_modes(mode: SslMode, host: &Host) -> &'static [TlsAttemptMode] {
    match (host, mode) {
        // libpq never encrypts a Unix-domain socket.
        (Host::Unix(_), _) | (_, SslMode::Disable) => &[TlsAttemptMode::Clear],
        (_, SslMode::Allow) => &[TlsAttemptMode::Clear, TlsAttemptMode::Tls],
        (_, SslMode::Prefer) => &[TlsAttemptMode::TlsIfOffered, TlsAttemptMode::Clear],
        (_, SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull) => &[TlsAttemptMode::Tls],
    }
}

/// Looks up the IP addresses of a server. A Unix-domain socket has no address, so its list is `[None]`.
pub(crate) async fn addresses(
    target: &HostTarget,
) -> Result<Vec<Option<SocketAddr>>, ConnectFailure> {
    if let Some(ip) = target.address {
        return Ok(vec![Some(SocketAddr::new(ip, target.port))]);
    }
    let Host::Tcp(name) = &target.host else {
        return Ok(vec![None]);
    };
    let found = tokio::net::lookup_host((name.as_str(), target.port)).await;
    Ok(found
        .map_err(|error| unreachable(target, error))?
        .map(Some)
        .collect())
}

/// Opens a stream to one of the [`addresses`] of `target`. `direct` starts TLS without asking the server first.
pub(crate) async fn open(
    target: &HostTarget,
    address: Option<SocketAddr>,
    encryption: TlsAttemptMode,
    tls: Option<&TlsSetup>,
    (tcp, direct): (&TcpOptions, bool),
) -> Result<ServerSocketStream, ConnectFailure> {
    let failed = |error: std::io::Error| unreachable(target, error);
    let refused = |why: &str| {
        ConnectFailure::Final(Error::config(format!(
            "cannot connect to PostgreSQL at {target}: {why}"
        )))
    };
    let Some(address) = address else {
        let Host::Unix(dir) = &target.host else {
            return Err(ConnectFailure::Final(Error::bug(format!(
                "cannot reach {target}: it has no address and no socket"
            ))));
        };
        let path = dir.join(format!(".s.PGSQL.{}", target.port));
        return UnixStream::connect(path)
            .await
            .map(ServerSocketStream::Unix)
            .map_err(failed);
    };
    let mut stream = TcpStream::connect(address).await.map_err(failed)?;
    configure(&stream, tcp).map_err(failed)?;
    let (Some(tls), false) = (tls, encryption == TlsAttemptMode::Clear) else {
        return Ok(ServerSocketStream::Tcp(stream));
    };
    if !direct && !ask_for_tls(&mut stream, target).await? {
        return match encryption {
            TlsAttemptMode::TlsIfOffered | TlsAttemptMode::Clear => {
                Ok(ServerSocketStream::Tcp(stream))
            }
            TlsAttemptMode::Tls => Err(refused(tls.no_tls_reason())),
        };
    }
    let name = match &target.host {
        Host::Tcp(name) => name.as_str(),
        Host::Unix(_) => "localhost",
    };
    let tls =
        tls.handshake(stream, name)
            .await
            .map_err(|error| match (encryption, error.kind()) {
                (TlsAttemptMode::TlsIfOffered, _) => ConnectFailure::EncryptionRefused(error),
                (_, ErrorKind::Transient) if direct => {
                    ConnectFailure::Unreachable(Error::transient(format!(
                        "{error}; sslnegotiation=direct needs PostgreSQL 17 or later"
                    )))
                }
                (_, ErrorKind::Transient) => ConnectFailure::Unreachable(error),
                _ => ConnectFailure::Final(error),
            })?;
    if direct && !TlsSetup::agreed_on_protocol(&tls) {
        return Err(refused(
            "the server did not agree to sslnegotiation=direct, which needs PostgreSQL 17 or later",
        ));
    }
    Ok(ServerSocketStream::Tls(Box::new(tls)))
}

async fn ask_for_tls(stream: &mut TcpStream, target: &HostTarget) -> Result<bool, ConnectFailure> {
    let broken = |why: String| {
        ConnectFailure::Unreachable(Error::transient(format!(
            "cannot ask the PostgreSQL server at {target} for TLS: {why}"
        )))
    };
    let mut question = BytesMut::new();
    frontend::ssl_request(&mut question);
    stream
        .write_all(&question)
        .await
        .map_err(|error| broken(error.to_string()))?;
    // Read exactly one byte: any unencrypted byte after it would come from an attacker on the network.
    match stream.read_u8().await {
        Ok(b'S') => Ok(true),
        Ok(b'N') => Ok(false),
        Ok(b'E') => Err(broken(
            "the server reports an error before authentication, often too many connections".into(),
        )),
        Ok(_) => Err(broken("this is not a PostgreSQL server".into())),
        Err(error) => Err(broken(error.to_string())),
    }
}

/// LIMIT: the idle time, interval and count of TCP keepalives. driftless detects a dead peer within about a minute on
/// an idle connection, and within half a minute while it sends data. With the system's default, it would wait two
/// hours.
const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(30), Duration::from_secs(10), 3);
const USER_TIMEOUT: Duration = Duration::from_secs(30);

fn configure(stream: &TcpStream, tcp: &TcpOptions) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, tcp.keepalives)?;
    if tcp.keepalives {
        let (idle, interval, count) = KEEPALIVE;
        sockopt::set_tcp_keepidle(stream, tcp.idle.unwrap_or(idle))?;
        sockopt::set_tcp_keepintvl(stream, tcp.interval.unwrap_or(interval))?;
        sockopt::set_tcp_keepcnt(stream, tcp.count.unwrap_or(count))?;
    }
    let timeout = tcp.user_timeout.unwrap_or(USER_TIMEOUT).as_millis();
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, u32::try_from(timeout).unwrap_or(u32::MAX))?;
    // As in libpq, the setting has no effect where the system lacks it.
    #[cfg(not(target_os = "linux"))]
    let _ = timeout;
    Ok(())
}

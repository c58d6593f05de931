//! Logs in to a server, either through the driver or by speaking the wire protocol directly.
//!
//! In both cases the login starts on an open stream, after the TLS handshake if there is one. So the driver does no
//! handshake of its own. From an encrypted stream it only gets the certificate's hash, for SCRAM's channel binding.

use std::future::{Ready, ready};
use std::io;

use driftless_core::error::{Error, ErrorKind, Result};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio_postgres::config::{self, SslNegotiation};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::connect::conninfo::HostTarget;
use crate::connect::dial::ConnectFailure;
use crate::connect::replication_connection::ReplicationConnection;
use crate::connect::server_stream::ServerSocketStream;
use crate::connect::wire_authentication::{self, LoginCredentials};
use crate::errors;
use crate::session::SessionSettings;
use crate::session::session_settings::ParameterAssignments;

/// Whether a server accepts writes, for matching `target_session_attrs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerWriteMode {
    /// Whether transactions are read-only by default.
    pub read_only: bool,
    /// Whether the server is a standby.
    pub standby: bool,
}

const ASK_ROLE: &str = "ask a PostgreSQL server whether it takes writes";
const ROLE: &str = "select pg_catalog.current_setting('transaction_read_only'), pg_catalog.pg_is_in_recovery()::pg_catalog.text";

/// Turns an open stream into an authenticated connection.
pub(crate) trait LoginHandshake: Sync {
    /// The type of the authenticated connection.
    type Conn: Send;

    /// Sends the start-up message and logs in. Returns when the server is ready for a query.
    fn login(
        &self,
        stream: ServerSocketStream,
        credentials: &LoginCredentials<'_>,
        target: &HostTarget,
    ) -> impl Future<Output = Result<Self::Conn, ConnectFailure>> + Send;

    /// Asks whether the server is read-only or a standby.
    fn role(&self, conn: &mut Self::Conn) -> impl Future<Output = Result<ServerWriteMode>> + Send;
}

/// Decides what to try after a refused login: another encryption mode, another server, or nothing.
fn refused(error: Error) -> ConnectFailure {
    match error.code() {
        Some("28000") => ConnectFailure::EncryptionRefused(error),
        _ if error.kind() == ErrorKind::Transient => ConnectFailure::Unreachable(error),
        _ => ConnectFailure::Final(error),
    }
}

fn role_of(read_only: Option<&str>, standby: Option<&str>) -> ServerWriteMode {
    ServerWriteMode {
        read_only: read_only == Some("on"),
        standby: standby == Some("true"),
    }
}

/// Logs in through the driver. Returns the driver's client, and the [`SessionSettings::text_settings`] for this server.
pub(crate) struct DriverLogin;

impl LoginHandshake for DriverLogin {
    type Conn = (Client, ParameterAssignments);

    async fn login(
        &self,
        stream: ServerSocketStream,
        credentials: &LoginCredentials<'_>,
        target: &HostTarget,
    ) -> Result<Self::Conn, ConnectFailure> {
        let mut config = tokio_postgres::Config::new();
        let info = credentials.info;
        config
            .user(&info.user)
            .dbname(&info.dbname)
            .application_name(credentials.application_name);
        if let Some(options) = &info.options {
            config.options(options);
        }
        if let Some(password) = credentials.password {
            config.password(password.reveal());
        }
        config.channel_binding(info.channel_binding);
        if stream.is_encrypted() {
            config
                .ssl_mode(config::SslMode::Require)
                .ssl_negotiation(SslNegotiation::Direct);
        } else {
            config.ssl_mode(config::SslMode::Disable);
        }
        let attempt = format!("connect to PostgreSQL at {target}");
        let connected = config.connect_raw(stream, PassthroughTls).await;
        let (client, connection) =
            connected.map_err(|error| refused(errors::translate(&error, attempt)))?;
        let settings = SessionSettings::text_settings(|name| connection.parameter(name));
        tokio::spawn(async move {
            // The client's owner sees only that the connection has closed. So log the server's last error.
            if let Err(error) = connection.await {
                let error = errors::translate(&error, "keep a PostgreSQL session open");
                tracing::debug!(%error, "a PostgreSQL session ended");
            }
        });
        Ok((client, settings))
    }

    async fn role(&self, (client, _): &mut Self::Conn) -> Result<ServerWriteMode> {
        let rows = client
            .simple_query(ROLE)
            .await
            .map_err(|error| errors::translate(&error, ASK_ROLE))?;
        let row = rows.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(role_of(row.get(0), row.get(1))),
            _ => None,
        });
        row.ok_or_else(|| Error::transient(format!("cannot {ASK_ROLE}: no answer")))
    }
}

/// Returns the process id that the peer has announced at the login. The driver reveals it only in a CancelRequest, so
/// it writes one to a local socket. Nothing reaches the server.
pub(super) async fn announced_pid(client: &Client) -> io::Result<i32> {
    let (writer, mut request) = UnixStream::pair()?;
    let token = client.cancel_token();
    token
        .cancel_query_raw(ServerSocketStream::Unix(writer), PassthroughTls)
        .await
        .map_err(io::Error::other)?;

    let _length = request.read_i32().await?;
    let _request_code = request.read_i32().await?;
    request.read_i32().await
}

/// Logs in for replication, without the driver, by speaking the wire protocol directly.
pub(crate) struct WireProtocolLogin;

impl LoginHandshake for WireProtocolLogin {
    type Conn = ReplicationConnection;

    async fn login(
        &self,
        stream: ServerSocketStream,
        credentials: &LoginCredentials<'_>,
        target: &HostTarget,
    ) -> Result<Self::Conn, ConnectFailure> {
        let mut conn = ReplicationConnection::new(stream);
        let mut parameters = vec![
            ("user", credentials.info.user.as_str()),
            ("database", credentials.info.dbname.as_str()),
            ("client_encoding", "UTF8"),
            ("application_name", credentials.application_name),
            ("replication", "database"),
        ];
        if let Some(options) = &credentials.info.options {
            parameters.push(("options", options));
        }
        let started = wire_authentication::start(&mut conn, &parameters, credentials).await;
        started
            .map_err(|error| refused(error.during(format!("connect to PostgreSQL at {target}"))))?;
        Ok(conn)
    }

    async fn role(&self, conn: &mut Self::Conn) -> Result<ServerWriteMode> {
        let rows = conn
            .simple_query(ROLE)
            .await
            .map_err(|error| error.during(ASK_ROLE))?;
        let text = |column: usize| {
            rows.first()
                .and_then(|row| row.get(column))
                .and_then(Option::as_deref)
        };
        Ok(role_of(text(0), text(1)))
    }
}

/// Tells the driver that there is no TLS handshake left to do.
struct PassthroughTls;

impl TlsConnect<ServerSocketStream> for PassthroughTls {
    type Stream = ServerSocketStream;
    type Error = io::Error;
    type Future = Ready<io::Result<ServerSocketStream>>;

    fn connect(self, stream: ServerSocketStream) -> Self::Future {
        ready(Ok(stream))
    }
}

impl TlsStream for ServerSocketStream {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point().map_or_else(ChannelBinding::none, |hash| {
            ChannelBinding::tls_server_end_point(hash.to_vec())
        })
    }
}

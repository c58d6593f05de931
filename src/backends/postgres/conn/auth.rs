//! Starts and authenticates a connection that bypasses the driver.
//!
//! It follows PostgreSQL's protocol 3.0, "Start-up". It knows these methods: the password in clear text, MD5,
//! SCRAM-SHA-256, and SCRAM-SHA-256-PLUS bound to the certificate (RFC 5802, RFC 5929 `tls-server-end-point`).
//! Invariants: with `channel_binding=require`, driftless accepts only SCRAM-SHA-256-PLUS, and refuses a server that
//! asks for no password. If a server offers PLUS over TLS, driftless uses it, unless `channel_binding=disable`.

use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, ScramSha256};
use postgres_protocol::message::backend::{AuthenticationSaslBody, Message};
use postgres_protocol::message::frontend;

use crate::backends::postgres::conn::conninfo::{ChannelBinding, ConnInfo};
use crate::backends::postgres::conn::errors::ServerError;
use crate::backends::postgres::conn::replication::{QueryError, ReplicationConn, protocol_violation};
use crate::backends::postgres::conn::secret::Secret;
use crate::error::{Error, Result};

/// The credentials of a login.
pub struct Credentials<'a> {
    pub info: &'a ConnInfo,
    pub application_name: &'a str,
    /// Password or token, if there is one.
    pub password: Option<&'a Secret>,
}

/// Sends the start-up message and continues until the server is ready for a query.
pub async fn start(
    conn: &mut ReplicationConn,
    parameters: &[(&str, &str)],
    credentials: &Credentials<'_>,
) -> Result<(), QueryError> {
    let mut message = BytesMut::new();
    frontend::startup_message(parameters.iter().copied(), &mut message)
        .map_err(|_| Error::config("connect to PostgreSQL: user, database or an option holds a zero byte"))?;
    conn.send(&message).await?;
    authenticate(conn, credentials).await?;
    loop {
        match next(conn).await? {
            Message::BackendKeyData(body) => conn.backend_pid = body.process_id(),
            Message::ReadyForQuery(_) => return Ok(()),
            _ => return Err(protocol_violation().into()),
        }
    }
}

async fn authenticate(conn: &mut ReplicationConn, credentials: &Credentials<'_>) -> Result<(), QueryError> {
    let unbound = |how: &str| match credentials.info.channel_binding {
        ChannelBinding::Require => Err(QueryError::Lost(Error::config(format!(
            "connect to PostgreSQL: channel_binding=require cannot be met: {how}"
        )))),
        _ => Ok(()),
    };
    match next(conn).await? {
        Message::AuthenticationOk => return unbound("the server asks for no SCRAM authentication"),
        Message::AuthenticationCleartextPassword => {
            unbound("the server asks for the password in clear text")?;
            send_password(conn, password(credentials)?).await?;
        }
        Message::AuthenticationMd5Password(body) => {
            unbound("the server asks for an MD5 hash")?;
            let hash = md5_hash(credentials.info.user.as_bytes(), password(credentials)?, body.salt());
            send_password(conn, hash.as_bytes()).await?;
        }
        Message::AuthenticationSasl(body) => scram(conn, &body, credentials).await?,
        _ => {
            return Err(QueryError::Lost(Error::config(
                "connect to PostgreSQL: the server asks for an authentication method other than a password \
                 (GSSAPI, SSPI, …); let pg_hba.conf ask for scram-sha-256 or a client certificate",
            )));
        }
    }
    match next(conn).await? {
        Message::AuthenticationOk => Ok(()),
        _ => Err(protocol_violation().into()),
    }
}

async fn next(conn: &mut ReplicationConn) -> Result<Message, QueryError> {
    match conn.receive().await? {
        Message::ErrorResponse(body) => Err(QueryError::Server(ServerError::from_fields(body.fields()))),
        message => Ok(message),
    }
}

fn password<'a>(credentials: &Credentials<'a>) -> Result<&'a [u8]> {
    credentials.password.map(|password| password.reveal().as_bytes()).ok_or_else(|| {
        Error::config(
            "connect to PostgreSQL: the server asks for a password; put it into PGPASSWORD, a passfile or the \
             connection string",
        )
    })
}

async fn send_password(conn: &mut ReplicationConn, password: &[u8]) -> Result<()> {
    let mut message = BytesMut::new();
    frontend::password_message(password, &mut message)
        .map_err(|_| Error::config("connect to PostgreSQL: the password holds a zero byte"))?;
    conn.send(&message).await
}

async fn scram(
    conn: &mut ReplicationConn,
    offered: &AuthenticationSaslBody,
    credentials: &Credentials<'_>,
) -> Result<(), QueryError> {
    let (mut plain, mut plus) = (false, false);
    let mut mechanisms = offered.mechanisms();
    while let Some(mechanism) = mechanisms.next().map_err(|_| protocol_violation())? {
        plain |= mechanism == sasl::SCRAM_SHA_256;
        plus |= mechanism == sasl::SCRAM_SHA_256_PLUS;
    }
    let wanted = credentials.info.channel_binding;
    let end_point = conn.stream.end_point().filter(|_| wanted != ChannelBinding::Disable);
    let (mechanism, binding) = match (end_point, plus, plain) {
        (Some(hash), true, _) => (sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash.to_vec())),
        _ if wanted == ChannelBinding::Require => {
            return Err(QueryError::Lost(Error::config(
                "connect to PostgreSQL: channel_binding=require cannot be met: it needs TLS, a server that offers \
                 SCRAM-SHA-256-PLUS, and a certificate whose signature names a hash",
            )));
        }
        (Some(_), false, true) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
        (None, _, true) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
        _ => {
            return Err(QueryError::Lost(Error::config(
                "connect to PostgreSQL: the server offers no SASL mechanism that driftless knows; \
                 let pg_hba.conf ask for scram-sha-256",
            )));
        }
    };
    let mut exchange = ScramSha256::new(password(credentials)?, binding);
    let mut message = BytesMut::new();
    frontend::sasl_initial_response(mechanism, exchange.message(), &mut message).map_err(|_| protocol_violation())?;
    conn.send(&message).await?;
    let Message::AuthenticationSaslContinue(body) = next(conn).await? else { return Err(protocol_violation().into()) };
    exchange.update(body.data()).map_err(|_| not_proved())?;
    message.clear();
    frontend::sasl_response(exchange.message(), &mut message).map_err(|_| protocol_violation())?;
    conn.send(&message).await?;
    let Message::AuthenticationSaslFinal(body) = next(conn).await? else { return Err(protocol_violation().into()) };
    exchange.finish(body.data()).map_err(|_| not_proved().into())
}

/// Returns the error for a server that fails its half of SCRAM: the proof that it knows the password.
fn not_proved() -> Error {
    Error::config("connect to PostgreSQL: the server could not prove that it knows the password; it may be an impostor")
}

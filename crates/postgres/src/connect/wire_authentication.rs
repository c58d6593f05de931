//! Starts and authenticates a connection that bypasses the driver.
//!
//! It follows PostgreSQL's protocol 3.0, "Start-up". It knows these methods: the password in clear text, MD5,
//! SCRAM-SHA-256, and SCRAM-SHA-256-PLUS bound to the certificate (RFC 5802, RFC 5929 `tls-server-end-point`).
//! Invariants: with `channel_binding=require`, driftless accepts only SCRAM-SHA-256-PLUS, and refuses a server that
//! asks for no password. If a server offers PLUS over TLS, driftless uses it, unless `channel_binding=disable`.

use bytes::BytesMut;
use driftless_core::error::{Error, Result};
use driftless_core::yaml::SecretString;
use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, ScramSha256};
use postgres_protocol::message::backend::{AuthenticationSaslBody, Message};
use postgres_protocol::message::frontend;

use crate::connect::conninfo::{ChannelBinding, PostgresConnectionInfo};
use crate::connect::replication_connection::{
    ReplicationCommandError, ReplicationConnection, protocol_violation,
};
use crate::errors::{NO_PASSWORD, SafeErrorFields};

/// The credentials of a login.
pub(crate) struct LoginCredentials<'a> {
    pub info: &'a PostgresConnectionInfo,
    pub application_name: &'a str,
    /// Password or token, if there is one.
    pub password: Option<&'a SecretString>,
}

/// Sends the start-up message and logs in. Returns when the server is ready for a query.
pub(crate) async fn start(
    conn: &mut ReplicationConnection,
    parameters: &[(&str, &str)],
    credentials: &LoginCredentials<'_>,
) -> Result<(), ReplicationCommandError> {
    let mut message = BytesMut::new();
    frontend::startup_message(parameters.iter().copied(), &mut message).map_err(|_| {
        Error::config("the user name, the database name or an option holds a zero byte")
    })?;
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

async fn authenticate(
    conn: &mut ReplicationConnection,
    credentials: &LoginCredentials<'_>,
) -> Result<(), ReplicationCommandError> {
    let allow_unbound = |why: &str| match credentials.info.channel_binding {
        ChannelBinding::Require => Err(no_channel_binding(why)),
        _ => Ok(()),
    };
    match next(conn).await? {
        Message::AuthenticationOk => {
            return allow_unbound("the server accepts the login without SCRAM");
        }
        Message::AuthenticationCleartextPassword => {
            allow_unbound("the server asks for the password in clear text")?;
            send_password(conn, password(credentials)?).await?;
        }
        Message::AuthenticationMd5Password(body) => {
            allow_unbound("the server asks for an MD5 hash")?;
            let hash = md5_hash(
                credentials.info.user.as_bytes(),
                password(credentials)?,
                body.salt(),
            );
            send_password(conn, hash.as_bytes()).await?;
        }
        Message::AuthenticationSasl(body) => scram(conn, &body, credentials).await?,
        _ => {
            return Err(unsupported(
                "the server asks for an unsupported login method, such as GSSAPI or SSPI",
            ));
        }
    }
    match next(conn).await? {
        Message::AuthenticationOk => Ok(()),
        _ => Err(protocol_violation().into()),
    }
}

async fn next(conn: &mut ReplicationConnection) -> Result<Message, ReplicationCommandError> {
    match conn.receive().await? {
        Message::ErrorResponse(body) => Err(ReplicationCommandError::Server(
            SafeErrorFields::from_fields(body.fields()),
        )),
        message => Ok(message),
    }
}

fn password<'a>(credentials: &LoginCredentials<'a>) -> Result<&'a [u8]> {
    credentials
        .password
        .map(|password| password.reveal().as_bytes())
        .ok_or_else(|| Error::config(NO_PASSWORD))
}

async fn send_password(conn: &mut ReplicationConnection, password: &[u8]) -> Result<()> {
    let mut message = BytesMut::new();
    frontend::password_message(password, &mut message)
        .map_err(|_| Error::config("the password holds a zero byte"))?;
    conn.send(&message).await
}

async fn scram(
    conn: &mut ReplicationConnection,
    offered: &AuthenticationSaslBody,
    credentials: &LoginCredentials<'_>,
) -> Result<(), ReplicationCommandError> {
    let mut plain = false;
    let mut plus = false;
    let mut mechanisms = offered.mechanisms();
    while let Some(mechanism) = mechanisms.next().map_err(|_| protocol_violation())? {
        plain |= mechanism == sasl::SCRAM_SHA_256;
        plus |= mechanism == sasl::SCRAM_SHA_256_PLUS;
    }
    let mode = credentials.info.channel_binding;
    let end_point = conn
        .stream
        .end_point()
        .filter(|_| mode != ChannelBinding::Disable);
    let (mechanism, binding) = match (end_point, plus, plain) {
        (Some(hash), true, _) => (
            sasl::SCRAM_SHA_256_PLUS,
            sasl::ChannelBinding::tls_server_end_point(hash.to_vec()),
        ),
        _ if mode == ChannelBinding::Require => {
            let why = "it needs TLS, a server with SCRAM-SHA-256-PLUS, and a certificate signed with a hash function";
            return Err(no_channel_binding(why));
        }
        (Some(_), false, true) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
        (None, _, true) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
        _ => {
            return Err(unsupported(
                "the server offers no SASL mechanism that driftless knows",
            ));
        }
    };
    let mut exchange = ScramSha256::new(password(credentials)?, binding);
    let mut message = BytesMut::new();
    frontend::sasl_initial_response(mechanism, exchange.message(), &mut message)
        .map_err(|_| protocol_violation())?;
    conn.send(&message).await?;
    let Message::AuthenticationSaslContinue(body) = next(conn).await? else {
        return Err(protocol_violation().into());
    };
    exchange
        .update(body.data())
        .map_err(|_| server_proof_failed())?;
    message.clear();
    frontend::sasl_response(exchange.message(), &mut message).map_err(|_| protocol_violation())?;
    conn.send(&message).await?;
    let Message::AuthenticationSaslFinal(body) = next(conn).await? else {
        return Err(protocol_violation().into());
    };
    exchange
        .finish(body.data())
        .map_err(|_| server_proof_failed().into())
}

fn no_channel_binding(why: &str) -> ReplicationCommandError {
    Error::config(format!("channel_binding=require is not met: {why}")).into()
}

fn unsupported(why: &str) -> ReplicationCommandError {
    Error::config(format!(
        "{why}; in pg_hba.conf, ask for scram-sha-256 or a client certificate"
    ))
    .into()
}

fn server_proof_failed() -> Error {
    Error::config("the server could not prove that it knows the password; it may be an impostor")
}

//! Runs commands on an authenticated connection that bypasses the driver, in replication mode.
//!
//! It speaks PostgreSQL's frontend/backend protocol 3.0, "Simple Query" and "Streaming Replication Protocol". Commands
//! return rows of text (IDENTIFY_SYSTEM, CREATE_REPLICATION_SLOT, plain SQL). To start replication, `stream::receiver`
//! takes over the connection, together with its read buffer.
//!
//! Invariant: if the server refuses a command, driftless reads on to ReadyForQuery, so the connection can be reused.
//! The connection is useless after any other error, and after a refusal that ends the session.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::BytesMut;
use driftless_core::error::{Error, Result};
use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::{DataRowBody, Header, Message};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::connect::server_stream::ServerSocketStream;
use crate::errors::{SafeErrorFields, lost};
use crate::session::session_settings::version_num;

/// LIMIT: bytes in one message. No answer to a command or a start-up comes near this length. A peer that announces more
/// is not a PostgreSQL server.
const MESSAGE_MAX: i32 = 64 << 20;

/// A row of a query result, with each value as text; `None` is NULL.
pub type TextRow = Vec<Option<String>>;

/// Why a command failed.
#[derive(Debug)]
pub enum ReplicationCommandError {
    /// The server refused the command. The connection can be reused, unless the error is `SafeErrorFields::fatal`.
    Server(SafeErrorFields),
    /// The connection failed and cannot be used again.
    Lost(Error),
}

impl ReplicationCommandError {
    /// Returns the error for the user. `attempt` says what failed, such as "read the catalog".
    pub fn during(self, attempt: impl std::fmt::Display) -> Error {
        match self {
            Self::Server(error) => error.during(attempt),
            Self::Lost(error) => error.during(attempt),
        }
    }

    /// Returns the SQLSTATE, if the server sent one.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Server(error) => Some(&error.code),
            Self::Lost(_) => None,
        }
    }
}

impl From<Error> for ReplicationCommandError {
    fn from(error: Error) -> Self {
        Self::Lost(error)
    }
}

/// A connection on which driftless speaks the wire protocol directly, without the driver.
pub struct ReplicationConnection {
    /// The socket, with or without TLS. [`ReplicationConnection::send`] flushes it after every write.
    pub stream: ServerSocketStream,
    /// Bytes that were read from the stream and not used yet.
    pub buf: BytesMut,
    /// The server's version as one number, as in `server_version_num`: 150020 means 15.20.
    pub server_version: u32,
    /// The parameters that the server has reported.
    pub parameters: BTreeMap<String, String>,
    /// The id of the server process for this connection, as reported at login.
    pub backend_pid: i32,
}

impl ReplicationConnection {
    /// Wraps a new stream, before any start-up message.
    pub(super) fn new(stream: ServerSocketStream) -> Self {
        Self {
            stream,
            buf: BytesMut::with_capacity(16 << 10),
            server_version: 0,
            parameters: BTreeMap::new(),
            backend_pid: 0,
        }
    }

    /// Sends bytes unchanged.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let sent = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        sent.await
            .map_err(|error| lost(&error, "send to PostgreSQL"))
    }

    /// Returns the next message of the server. Skips notices, and stores the parameters that the server reports.
    /// Cancel-safe.
    pub async fn receive(&mut self) -> Result<Message> {
        loop {
            let header = Header::parse(&self.buf).map_err(|_| protocol_violation())?;
            if header.is_some_and(|h| h.len() > MESSAGE_MAX) {
                return Err(protocol_violation());
            }
            match Message::parse(&mut self.buf).map_err(|_| protocol_violation())? {
                Some(Message::ParameterStatus(body)) => {
                    if let (Ok(name), Ok(value)) = (body.name(), body.value()) {
                        if name == "server_version" {
                            self.server_version = version_num(value);
                        }
                        self.parameters.insert(name.to_owned(), value.to_owned());
                    }
                }
                Some(Message::NoticeResponse(_) | Message::NotificationResponse(_)) => {}
                Some(message) => return Ok(message),
                None => {
                    let read = self.stream.read_buf(&mut self.buf).await;
                    if read.map_err(|error| lost(&error, "read from PostgreSQL"))? == 0 {
                        return Err(Error::transient(
                            "cannot read from PostgreSQL: the server closed the connection",
                        ));
                    }
                }
            }
        }
    }

    /// Runs one command, or several SQL statements, and returns all rows. Use it only for small answers.
    pub async fn simple_query(
        &mut self,
        sql: &str,
    ) -> Result<Vec<TextRow>, ReplicationCommandError> {
        let mut message = BytesMut::new();
        frontend::query(sql, &mut message)
            .map_err(|_| Error::bug("the command holds a zero byte"))?;
        self.send(&message).await?;
        let mut rows = Vec::new();
        let mut refused = None;
        loop {
            match self.receive().await? {
                Message::DataRow(body) => rows.push(text_row(&body)?),
                Message::RowDescription(_)
                | Message::CommandComplete(_)
                | Message::EmptyQueryResponse => {}
                Message::ErrorResponse(body) => {
                    let error = SafeErrorFields::from_fields(body.fields());
                    // The server sends nothing after FATAL, not even ReadyForQuery.
                    if error.fatal {
                        return Err(ReplicationCommandError::Server(error));
                    }
                    refused.get_or_insert(error);
                }
                Message::ReadyForQuery(_) => {
                    return refused.map_or(Ok(rows), |error| {
                        Err(ReplicationCommandError::Server(error))
                    });
                }
                _ => return Err(protocol_violation().into()),
            }
        }
    }
}

fn text_row(body: &DataRowBody) -> Result<TextRow> {
    let ranges: Vec<_> = body.ranges().collect().map_err(|_| protocol_violation())?;
    let text = |range: Range<usize>| String::from_utf8(body.buffer().get(range)?.to_vec()).ok();
    ranges
        .into_iter()
        .map(|range| {
            range
                .map(|range| text(range).ok_or_else(protocol_violation))
                .transpose()
        })
        .collect()
}

pub(super) fn protocol_violation() -> Error {
    Error::transient("cannot read from PostgreSQL: the server's answer violates the protocol")
}

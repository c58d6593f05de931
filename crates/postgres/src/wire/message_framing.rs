//! Splits a read buffer into the messages of a replication connection, without copying them.
//!
//! During streaming (`CopyBoth` mode), the server sends `CopyData` (`d`). Its payload begins with `w` (a piece of the
//! log, here one pgoutput message) or `k` (keepalive). Between these messages, the server may send notices, parameter
//! changes, an error, or the end of the copy (<https://www.postgresql.org/docs/current/protocol-replication.html>,
//! "START_REPLICATION", and <https://www.postgresql.org/docs/current/protocol-message-formats.html>). driftless has its
//! own parser, because the driver's parser fails at `CopyBothResponse`. Unknown messages become
//! [`ReplicationServerMessage::Other`].

use driftless_core::error::{Error, Result};

use super::Lsn;
use super::wire_reader::WireReader;

/// Bytes before the payload of any message: tag and length.
pub(crate) const HEADER: usize = 5;
/// Bytes before the pgoutput message in a [`ReplicationServerMessage::Data`]: the header, the tag `w`, two positions
/// and a time.
pub(crate) const DATA_HEADER: usize = HEADER + 1 + 8 + 8 + 8;
/// Microseconds between the Unix epoch and PostgreSQL's, 2000-01-01.
pub(crate) const EPOCH_MICROS: i64 = 946_684_800_000_000;

/// One message from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicationServerMessage<'a> {
    /// `w`: one message of the output plugin.
    Data {
        /// The message's position in the log. Positions can go back, because transactions arrive in commit order.
        start: Lsn,
        /// The output plugin's message.
        message: &'a [u8],
    },
    /// `k`: a keepalive. The server has sent all records that end at or before `end`.
    Keepalive {
        /// The position up to which the server has read its log.
        end: Lsn,
        /// Whether the server wants an answer at once. If it gets none, it closes the connection.
        reply: bool,
    },
    /// `W` (`CopyBothResponse`): streaming has begun.
    Began,
    /// `c`: the server will send no more data.
    Done,
    /// `E`: an error; the body has its fields, see [`ErrorResponseFields::parse`].
    Error(&'a [u8]),
    /// Any other message (notice, parameter, command completion, ready for query), by its tag.
    Other(u8),
}

/// Returns the length of the first message in `buf`, with its header; `None` if the header is incomplete.
#[inline]
pub(crate) fn length(buf: &[u8]) -> Result<Option<usize>> {
    let Some(&[_, a, b, c, d]) = buf.first_chunk::<HEADER>() else {
        return Ok(None);
    };
    let length = i32::from_be_bytes([a, b, c, d]);
    match usize::try_from(length) {
        Ok(length) if length >= 4 => Ok(Some(length + 1)),
        _ => Err(Error::corrupt(
            "cannot read from PostgreSQL: the server sent a message with an impossible length",
        )),
    }
}

/// Returns the first message of `buf` and its length; `None` if it is incomplete.
#[inline]
pub(crate) fn next(buf: &[u8]) -> Result<Option<(ReplicationServerMessage<'_>, usize)>> {
    let Some(length) = length(buf)? else {
        return Ok(None);
    };
    let Some(whole) = buf.get(..length) else {
        return Ok(None);
    };
    let (Some(&tag), Some(body)) = (whole.first(), whole.get(HEADER..)) else {
        return Ok(None);
    };
    let frame = match tag {
        b'd' => data(body).ok_or_else(|| {
            Error::corrupt(
                "cannot read from PostgreSQL: the server sent a broken frame of replication data",
            )
        })?,
        b'W' => ReplicationServerMessage::Began,
        b'c' => ReplicationServerMessage::Done,
        b'E' => ReplicationServerMessage::Error(body),
        other => ReplicationServerMessage::Other(other),
    };
    Ok(Some((frame, length)))
}

#[inline]
fn data(body: &[u8]) -> Option<ReplicationServerMessage<'_>> {
    let mut body = WireReader(body);
    match body.u8()? {
        b'w' => {
            let start = Lsn(body.u64()?);
            body.take(16)?;
            Some(ReplicationServerMessage::Data {
                start,
                message: body.0,
            })
        }
        b'k' => {
            let end = Lsn(body.u64()?);
            body.take(8)?;
            Some(ReplicationServerMessage::Keepalive {
                end,
                reply: body.u8()? != 0,
            })
        }
        _ => None,
    }
}

/// Builds a standby status update as a whole `CopyData` message. `durable` is the position that the sink has committed;
/// it is reported as both flushed and applied. `clock` is the local time in Unix microseconds. `reply` asks the server
/// to answer at once.
pub(crate) fn status(received: Lsn, durable: Lsn, clock: i64, reply: bool) -> [u8; 39] {
    let mut out = [0; 39];
    out[0] = b'd';
    out[1..5].copy_from_slice(&38u32.to_be_bytes());
    out[5] = b'r';
    out[6..14].copy_from_slice(&received.0.max(durable.0).to_be_bytes());
    out[14..22].copy_from_slice(&durable.0.to_be_bytes());
    out[22..30].copy_from_slice(&durable.0.to_be_bytes());
    out[30..38].copy_from_slice(&(clock - EPOCH_MICROS).to_be_bytes());
    out[38] = u8::from(reply);
    out
}

/// The encoded `CopyDone` message, which ends streaming.
pub(crate) const COPY_DONE: [u8; 5] = [b'c', 0, 0, 0, 4];

/// The fields of a server's error that are safe to show. The fields Detail, Where and Query are left out, because they
/// can hold row values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ErrorResponseFields {
    /// The five-character error code (SQLSTATE).
    pub code: String,
    /// The error's main text.
    pub message: String,
}

impl ErrorResponseFields {
    /// Reads the fields of an `ErrorResponse` body. A missing field stays empty.
    pub(crate) fn parse(body: &[u8]) -> Self {
        let field = |kind: u8| {
            let text = body
                .rsplit(|&byte| byte == 0)
                .find_map(|field| field.strip_prefix(&[kind]));
            String::from_utf8_lossy(text.unwrap_or_default()).into_owned()
        };
        Self {
            code: field(b'C'),
            message: field(b'M'),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(tag: u8, body: &[u8]) -> Vec<u8> {
        let mut out = vec![tag];
        out.extend_from_slice(&u32::try_from(body.len() + 4).unwrap().to_be_bytes());
        out.extend_from_slice(body);
        out
    }

    fn stream() -> Vec<u8> {
        let mut data = vec![b'w'];
        data.extend_from_slice(&0x10u64.to_be_bytes());
        data.extend_from_slice(&[0; 16]);
        data.extend_from_slice(b"message");
        let mut alive = vec![b'k'];
        alive.extend_from_slice(&0x20u64.to_be_bytes());
        alive.extend_from_slice(&[0; 8]);
        alive.push(1);
        let error = b"SERROR\0C55006\0Mslot is active\0Da secret\0\0";
        [
            frame(b'W', &[0, 0, 0]),
            frame(b'd', &data),
            frame(b'N', b"SNOTICE\0\0"),
            frame(b'd', &alive),
            frame(b'E', error),
            frame(b'c', b""),
            frame(b'Z', b"I"),
        ]
        .concat()
    }

    #[test]
    fn each_copy_message_is_parsed() {
        let stream = stream();
        let mut rest = &stream[..];
        let mut seen = Vec::new();
        while let Some((frame, length)) = next(rest).unwrap() {
            seen.push(frame);
            rest = &rest[length..];
        }
        assert!(rest.is_empty());
        let [began, data, notice, alive, error, done, ready] = seen[..] else {
            panic!("{seen:?}")
        };
        assert_eq!(
            (began, notice, done, ready),
            (
                ReplicationServerMessage::Began,
                ReplicationServerMessage::Other(b'N'),
                ReplicationServerMessage::Done,
                ReplicationServerMessage::Other(b'Z')
            )
        );
        assert_eq!(
            data,
            ReplicationServerMessage::Data {
                start: Lsn(0x10),
                message: b"message"
            }
        );
        assert_eq!(
            alive,
            ReplicationServerMessage::Keepalive {
                end: Lsn(0x20),
                reply: true
            }
        );
        let ReplicationServerMessage::Error(body) = error else {
            panic!("{error:?}")
        };
        let error = ErrorResponseFields::parse(body);
        assert_eq!(
            (error.code.as_str(), error.message.as_str()),
            ("55006", "slot is active")
        );
    }

    #[test]
    fn status_never_reports_less_received_than_durable() {
        let bytes = status(Lsn(1), Lsn(0x0102), EPOCH_MICROS + 5, true);
        assert_eq!(length(&bytes).unwrap(), Some(bytes.len()));
        assert_eq!(bytes[6..14], bytes[14..22]);
        assert_eq!((bytes[37], bytes[38]), (5, 1));
    }

    proptest! {
            #[test]
            fn incomplete_message_waits_for_more_bytes(cut in 0usize..1000) {
                let stream = stream();
                let cut = cut % stream.len();
                let mut rest = &stream[..cut];
    let mut whole = 0;
                while let Some((_, length)) = next(rest).unwrap() {
                    rest = &rest[length..];
                    whole += length;
                }
                prop_assert!(whole <= cut);
            }

            #[test]
            fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), tag in 0usize..6) {
                drop(next(&bytes));
                drop(next(&frame(b"dWcEkw"[tag], &bytes)));
                ErrorResponseFields::parse(&bytes);
            }

            #[test]
            fn corrupted_stream_does_not_panic(at in 0usize..1000, byte: u8) {
                let mut stream = stream();
                let at = at % stream.len();
                stream[at] = byte;
                let mut rest = &stream[..];
                while let Ok(Some((_, length))) = next(rest) {
                    rest = &rest[length..];
                }
            }
        }
}

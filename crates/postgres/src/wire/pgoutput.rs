//! Decodes the messages of the output plugin `pgoutput`, protocol versions 1 to 4, borrowed from the read buffer.
//!
//! Formats: <https://www.postgresql.org/docs/current/protocol-logicalrep-message-formats.html>. From version 2 on, a
//! streamed transaction comes in chunks. Within a chunk, changes, relations and types carry the xid of their
//! subtransaction. Only the caller knows where chunks begin and end, so it passes `streamed`. The parser checks the
//! lengths in a tuple, but does not decode its values. The bytes of the tuple become the body of a change.

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;

use super::Lsn;
use super::message_framing::EPOCH_MICROS;
use super::wire_reader::WireReader;

/// A row of a table, in the protocol's `TupleData` form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TupleData<'a> {
    /// All bytes of the row, from the number of columns on.
    pub body: &'a [u8],
    /// The number of columns.
    pub columns: u16,
    /// Whether the server omitted a value. It omits large values that an update did not change.
    pub has_omitted: bool,
}

/// The old row of an update or delete, as far as the server sends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OldTuple<'a> {
    /// The server sent no old row, because the columns of the replica identity did not change.
    Same,
    /// `K`: the columns of the table's replica identity; all others are null.
    Key(TupleData<'a>),
    /// `O`: the whole row (`REPLICA IDENTITY FULL`).
    Row(TupleData<'a>),
}

impl<'a> OldTuple<'a> {
    /// Returns the old row's tuple, if there is one.
    pub(crate) fn tuple(self) -> Option<TupleData<'a>> {
        match self {
            Self::Same => None,
            Self::Key(tuple) | Self::Row(tuple) => Some(tuple),
        }
    }
}

/// A table as the stream describes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelationMessage<'a> {
    /// The table's oid.
    pub oid: u32,
    /// The table's schema; empty means `pg_catalog`.
    pub schema: &'a str,
    /// The table's name.
    pub name: &'a str,
    /// The table's replica identity, as in `pg_class.relreplident`.
    pub identity: u8,
    columns: u16,
    bytes: &'a [u8],
}

/// A column as the stream describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RelationColumn<'a> {
    /// Whether the column is part of the replica identity.
    pub key: bool,
    /// The column's name.
    pub name: &'a str,
    /// Oid of the column's type.
    pub type_oid: u32,
    /// Modifier of the column's type.
    pub typmod: i32,
}

impl<'a> RelationMessage<'a> {
    /// Returns the table's columns, in the order of tuples.
    pub(crate) fn columns(&self) -> impl Iterator<Item = RelationColumn<'a>> + use<'a> {
        let mut rest = WireReader(self.bytes);
        (0..self.columns).map_while(move |_| relation_column(&mut rest))
    }
}

/// One message of the output plugin.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code, reason = "each message has all fields of the protocol")]
pub(crate) enum PgoutputMessage<'a> {
    /// `B`: a committed transaction begins; its changes follow.
    Begin {
        /// The commit time.
        at: UnixMicros,
        /// The transaction's xid.
        xid: u32,
    },
    /// `C`: the end of a transaction's changes.
    Commit {
        /// The position after the transaction's commit record.
        end: Lsn,
    },
    /// `O`: the transaction was replicated to this server from another server.
    Origin,
    /// `R`: a table's description.
    Relation(RelationMessage<'a>),
    /// `Y`: the name of a type that is not built in.
    Type {
        /// The type's oid.
        oid: u32,
        /// The type's schema; empty means `pg_catalog`.
        schema: &'a str,
        /// The type's name.
        name: &'a str,
    },
    /// `I`: an inserted row.
    Insert {
        /// The table's oid.
        relation: u32,
        /// The row.
        new: TupleData<'a>,
    },
    /// `U`: an updated row.
    Update {
        /// The table's oid.
        relation: u32,
        /// The old row.
        old: OldTuple<'a>,
        /// The new row.
        new: TupleData<'a>,
    },
    /// `D`: a deleted row.
    Delete {
        /// The table's oid.
        relation: u32,
        /// The old row; never [`OldTuple::Same`].
        old: OldTuple<'a>,
    },
    /// `T`: the tables were emptied.
    Truncate(TruncatedRelations<'a>),
    /// `M`: a message that an application wrote into the log.
    Logical,
    /// `S`: a chunk of an open transaction begins.
    StreamStart {
        /// The xid of the transaction, not of a subtransaction.
        xid: u32,
        /// Whether this is the transaction's first chunk.
        first: bool,
    },
    /// `E`: the chunk ends.
    StreamStop,
    /// `c`: the streamed transaction has committed.
    StreamCommit {
        /// The xid of the transaction, not of a subtransaction.
        xid: u32,
        /// The position after the transaction's commit record.
        end: Lsn,
        /// The commit time.
        at: UnixMicros,
    },
    /// `A`: a streamed transaction, or one of its subtransactions, was rolled back.
    StreamAbort {
        /// The xid of the transaction, not of a subtransaction.
        xid: u32,
        /// The xid of the subtransaction that was rolled back; equal to `xid` for the whole transaction.
        sub: u32,
    },
    /// `b`, `P`, `K`, `r`, `p`: two-phase commit, which driftless never requests.
    TwoPhase,
}

/// Oids of truncated tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TruncatedRelations<'a>(&'a [u8]);

impl TruncatedRelations<'_> {
    /// Returns the oids, in order.
    pub(crate) fn oids(&self) -> impl Iterator<Item = u32> {
        let mut rest = WireReader(self.0);
        std::iter::from_fn(move || rest.u32())
    }
}

/// How many bytes [`table_of`] needs from the start of an insert, update or delete message.
pub(crate) const TABLE_WITHIN: usize = 1 + 4 + 4;

/// Returns the oid of a change's table, from the first [`TABLE_WITHIN`] bytes.
pub(crate) fn table_of(head: &[u8], streamed: bool) -> Option<u32> {
    let mut rest = WireReader(head);
    if !matches!(rest.u8()?, b'I' | b'U' | b'D') {
        return None;
    }
    if streamed {
        rest.u32()?;
    }
    rest.u32()
}

/// Parses one message. Set `streamed` if it comes between [`PgoutputMessage::StreamStart`] and
/// [`PgoutputMessage::StreamStop`]. Returns an xid and the message. The xid is 0 unless the message is streamed and
/// carries one.
///
/// # Errors
/// Corrupt if `message` is not a message of protocol versions 1 to 4, or if bytes are missing or left over.
#[inline]
pub(crate) fn parse(message: &[u8], streamed: bool) -> Result<(u32, PgoutputMessage<'_>)> {
    let mut rest = WireReader(message);
    parse_from(&mut rest, streamed)
        .filter(|_| rest.0.is_empty())
        .ok_or_else(|| {
            let kind = message.first().map_or_else(String::new, |&kind| {
                format!(" of kind {:?}", char::from(kind))
            });
            Error::corrupt(format!(
                "cannot read the PostgreSQL stream: a message{kind} is damaged or unknown"
            ))
        })
}

#[inline]
fn parse_from<'a>(rest: &mut WireReader<'a>, streamed: bool) -> Option<(u32, PgoutputMessage<'a>)> {
    let kind = rest.u8()?;
    let carries_xid = streamed && matches!(kind, b'R' | b'Y' | b'I' | b'U' | b'D' | b'T' | b'M');
    let xid = if carries_xid { rest.u32()? } else { 0 };
    let message = match kind {
        b'I' => {
            let relation = rest.u32()?;
            PgoutputMessage::Insert {
                relation,
                new: new_tuple(rest)?,
            }
        }
        b'U' => update(rest)?,
        b'D' => PgoutputMessage::Delete {
            relation: rest.u32()?,
            old: old_tuple(rest)?,
        },
        b'B' => {
            rest.u64()?;
            PgoutputMessage::Begin {
                at: micros(rest)?,
                xid: rest.u32()?,
            }
        }
        b'C' => {
            rest.take(1 + 8)?;
            let end = Lsn(rest.u64()?);
            rest.take(8)?;
            PgoutputMessage::Commit { end }
        }
        b'R' => PgoutputMessage::Relation(relation(rest)?),
        b'T' => truncate(rest)?,
        other => parse_rare(other, rest)?,
    };
    Some((xid, message))
}

fn parse_rare<'a>(kind: u8, rest: &mut WireReader<'a>) -> Option<PgoutputMessage<'a>> {
    Some(match kind {
        b'Y' => PgoutputMessage::Type {
            oid: rest.u32()?,
            schema: rest.text()?,
            name: rest.text()?,
        },
        b'O' => {
            rest.u64()?;
            rest.text()?;
            PgoutputMessage::Origin
        }
        b'M' => {
            rest.take(1 + 8)?;
            rest.text()?;
            let length = rest.u32()?;
            rest.take(length as usize)?;
            PgoutputMessage::Logical
        }
        b'S' => PgoutputMessage::StreamStart {
            xid: rest.u32()?,
            first: rest.u8()? != 0,
        },
        b'E' => PgoutputMessage::StreamStop,
        b'c' => {
            let xid = rest.u32()?;
            rest.take(1 + 8)?;
            PgoutputMessage::StreamCommit {
                xid,
                end: Lsn(rest.u64()?),
                at: micros(rest)?,
            }
        }
        b'A' => {
            let abort = PgoutputMessage::StreamAbort {
                xid: rest.u32()?,
                sub: rest.u32()?,
            };
            // With `streaming 'parallel'` (version 4), the position and the time of the abort follow.
            if !rest.0.is_empty() {
                rest.take(8 + 8)?;
            }
            abort
        }
        b'b' | b'P' | b'K' | b'r' | b'p' => {
            rest.0 = &[];
            PgoutputMessage::TwoPhase
        }
        _ => return None,
    })
}

#[inline]
fn update<'a>(rest: &mut WireReader<'a>) -> Option<PgoutputMessage<'a>> {
    let relation = rest.u32()?;
    let old = match rest.0.first()? {
        b'N' => OldTuple::Same,
        _ => old_tuple(rest)?,
    };
    Some(PgoutputMessage::Update {
        relation,
        old,
        new: new_tuple(rest)?,
    })
}

fn truncate<'a>(rest: &mut WireReader<'a>) -> Option<PgoutputMessage<'a>> {
    let count = rest.u32()?;
    rest.u8()?;
    let oids = rest.take((count as usize).checked_mul(4)?)?;
    Some(PgoutputMessage::Truncate(TruncatedRelations(oids)))
}

fn relation<'a>(rest: &mut WireReader<'a>) -> Option<RelationMessage<'a>> {
    let oid = rest.u32()?;
    let schema = rest.text()?;
    let name = rest.text()?;
    let identity = rest.u8()?;
    let columns = rest.u16()?;
    let bytes = rest.0;
    for _ in 0..columns {
        relation_column(rest)?;
    }
    Some(RelationMessage {
        oid,
        schema,
        name,
        identity,
        columns,
        bytes,
    })
}

fn relation_column<'a>(rest: &mut WireReader<'a>) -> Option<RelationColumn<'a>> {
    let key = rest.u8()? & 1 != 0;
    Some(RelationColumn {
        key,
        name: rest.text()?,
        type_oid: rest.u32()?,
        typmod: rest.i32()?,
    })
}

fn micros(rest: &mut WireReader<'_>) -> Option<UnixMicros> {
    rest.i64()?.checked_add(EPOCH_MICROS)
}

fn old_tuple<'a>(rest: &mut WireReader<'a>) -> Option<OldTuple<'a>> {
    match rest.u8()? {
        b'K' => tuple(rest).map(OldTuple::Key),
        b'O' => tuple(rest).map(OldTuple::Row),
        _ => None,
    }
}

#[inline]
fn new_tuple<'a>(rest: &mut WireReader<'a>) -> Option<TupleData<'a>> {
    if rest.u8()? != b'N' {
        return None;
    }
    tuple(rest)
}

#[inline]
fn tuple<'a>(rest: &mut WireReader<'a>) -> Option<TupleData<'a>> {
    let whole = rest.0;
    let columns = rest.u16()?;
    let mut has_omitted = false;
    for _ in 0..columns {
        match rest.u8()? {
            b'b' | b't' => {
                let length = rest.u32()?;
                rest.take(length as usize)?;
            }
            b'n' => {}
            b'u' => has_omitted = true,
            _ => return None,
        }
    }
    let body = whole.get(..whole.len() - rest.0.len())?;
    Some(TupleData {
        body,
        columns,
        has_omitted,
    })
}

#[cfg(test)]
#[path = "pgoutput_tests.rs"]
mod tests;

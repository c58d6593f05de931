//! Presents the values of sequences as rows of a virtual table.
//!
//! driftless streams, copies and compares sequences like rows. The key is the sequence's name, and the body is its last
//! value. The destination's sequence is correct if it has reached or passed the source's value. A sequence may count up
//! or down, so the destination's body also holds the increment. If the destination lacks a sequence, the sequence's row
//! has an empty body and counts as correct.

pub mod sequence_lookup;
pub(crate) mod sequence_replication;
pub(crate) mod sequence_scan;

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;
use futures_util::TryFutureExt as _;
use futures_util::future::try_join_all;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::session::source_locks::{QUERY_PATIENCE, repeat_while_locked};
use crate::sql_name::TableName;

/// Name of the virtual table of sequences. The `!` marks a virtual table, see [`SourceTable::is_pseudo`].
pub(crate) const TABLE: &str = "!sequences";

/// Returns the table of sequences.
pub(crate) fn table() -> Arc<SourceTable> {
    Arc::new(SourceTable {
        name: TABLE.to_owned(),
        shape: Vec::new(),
    })
}

/// The state of a sequence at a server.
pub(crate) struct SequenceState {
    /// Name of the sequence.
    pub name: TableName,
    /// The value before the one that the sequence returns next; `None` if that is the first of its range.
    pub last: Option<i64>,
    /// The value that it returns next, if it has returned none since it was created or restarted.
    pub first: Option<i64>,
    /// The sequence's `INCREMENT`.
    pub increment: i64,
}

impl SequenceState {
    /// Returns the body of this sequence's row at a destination: last value and increment. `None` without a last
    /// value.
    pub(crate) fn body(&self) -> Option<String> {
        self.last.map(|last| format!("{last} {}", self.increment))
    }
}

/// Reads the state of the sequences `names` in at most two round trips. Leaves out sequences that do not exist or that
/// the role may not read.
pub(crate) async fn read_states(
    client: &Client,
    names: &[TableName],
) -> Result<Vec<SequenceState>> {
    const SQL: &str = "select s, t, pg_catalog.pg_sequence_last_value(o), i from (
          select u.s, u.t, c.oid::pg_catalog.regclass as o, q.seqincrement as i
          from unnest($1::text[], $2::text[]) u(s, t) join pg_catalog.pg_namespace n on n.nspname = u.s
            join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = u.t
            join pg_catalog.pg_sequence q on q.seqrelid = c.oid
          where pg_catalog.has_schema_privilege(n.oid, 'usage') and pg_catalog.has_sequence_privilege(c.oid, 'select')
          offset 0) readable";
    let (schemas, all): (Vec<&str>, Vec<&str>) = names
        .iter()
        .map(|name| (&*name.schema, &*name.name))
        .unzip();
    let read = || async {
        let rows = client
            .query_typed(
                SQL,
                &[(&schemas, Type::TEXT_ARRAY), (&all, Type::TEXT_ARRAY)],
            )
            .await?;
        let one = |row: tokio_postgres::Row| async move {
            let name = TableName {
                schema: row.try_get(0)?,
                name: row.try_get(1)?,
            };
            let (last, first) = match row.try_get(2)? {
                None => read_uncalled(client, &name).await?,
                last => (last, None),
            };
            Ok(SequenceState {
                name,
                last,
                first,
                increment: row.try_get(3)?,
            })
        };
        try_join_all(rows.into_iter().map(one)).await
    };
    let failed = |error| translate(&error, "read the values of sequences");
    repeat_while_locked(QUERY_PATIENCE, || read().map_err(failed)).await
}

/// Reads [`SequenceState::last`] and [`SequenceState::first`] from the sequence itself. After `RESTART` or
/// `setval(…, false)`, `pg_sequence_last_value` is as null as for a new sequence.
async fn read_uncalled(
    client: &Client,
    name: &TableName,
) -> Result<(Option<i64>, Option<i64>), tokio_postgres::Error> {
    let sql = format!(
        "select case when v between seqmin and seqmax then v::int8 end, case when not is_called then last_value end \
         from {name} s join pg_catalog.pg_sequence on seqrelid = s.tableoid, \
            lateral (select last_value::numeric - case when is_called then 0 else seqincrement end) l(v)"
    );
    match client.first_row(&sql, &[]).await {
        // It was just dropped, or it is unlogged and the server is a standby.
        Err(error)
            if matches!(
                error.code(),
                Some(&SqlState::UNDEFINED_TABLE | &SqlState::FEATURE_NOT_SUPPORTED)
            ) =>
        {
            Ok((None, None))
        }
        found => found?.map_or(Ok((None, None)), |row| {
            Ok((row.try_get(0)?, row.try_get(1)?))
        }),
    }
}

/// Whether the destination's sequence has reached or passed the source's value. Also true if the destination lacks the
/// sequence. `source` and `sink` are the bodies of the sequence's row on each side.
///
/// # Errors
/// Corrupt if a body is invalid.
pub(crate) fn is_covered(source: &[u8], sink: &[u8]) -> Result<bool> {
    if sink.is_empty() {
        return Ok(true);
    }
    let number = |text: &str| text.parse::<i64>().ok();
    let read = || {
        let sink = std::str::from_utf8(sink).ok()?;
        // Rows from a Kafka topic have no increment, so use the value's sign: by default, only descending sequences are
        // negative.
        let (last, increment) = sink.split_once(' ').unwrap_or((sink, sink));
        Some((
            number(std::str::from_utf8(source).ok()?)?,
            number(last)?,
            number(increment)?,
        ))
    };
    let (source, sink, increment) = read()
        .ok_or_else(|| Error::corrupt("cannot compare sequences: a value is not a number"))?;
    Ok(if increment < 0 {
        sink <= source
    } else {
        sink >= source
    })
}

/// Sets sequences to values, within their bounds. Skips a sequence that the destination lacks or the role may not set;
/// `verify` finds these. Parameters: schemas, names and values. Unless `is_called`, a sequence returns its value next.
pub(crate) fn set_statement(is_called: bool) -> String {
    format!(
        "select setval(c.oid::regclass, greatest(least(v, q.seqmax), q.seqmin), {is_called}) \
         from unnest($1::text[], $2::text[], $3::text[]::bigint[]) as u(schema, name, v) \
         join pg_namespace n on n.nspname = u.schema join pg_class c on c.relnamespace = n.oid and c.relname = u.name \
         join pg_sequence q on q.seqrelid = c.oid where v is not null and has_sequence_privilege(seqrelid, 'update')"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_covered_if_the_sink_is_further() {
        for (source, sink, covered) in [
            ("5", "5 1", true),
            ("5", "37 1", true),
            ("5", "4 1", false),
            ("-5", "-7 -2", true),
            ("-5", "-3 -2", false),
            ("5", "", true),
            ("5", "37", true),
            ("-5", "-3", false),
        ] {
            assert_eq!(
                is_covered(source.as_bytes(), sink.as_bytes()).unwrap(),
                covered,
                "{source} {sink}"
            );
        }
        assert!(is_covered(b"x", b"1 1").is_err());
    }
}

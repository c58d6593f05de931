//! Finds the sequences that belong to a pipeline in a server's catalog, and reads their values.

use driftless_core::error::Result;
use tokio_postgres::Client;

use super::read_states;
use crate::catalog::catalog_query::{get, query};
use crate::catalog::catalog_statements::{SEQUENCES, sequence};
use crate::catalog::{ReplicatedTableScope, TablePattern, covers};
use crate::sql_name::TableName;
use crate::table_definition::ColumnSequence;

/// Finds standalone sequences, which no column owns or uses. Returns the same columns as [`SEQUENCES`].
const FREE: &str = "
select 0::oid, ''::text, n.nspname::text, c.relname::text, q.seqstart, q.seqincrement, q.seqmin, q.seqmax,
  has_schema_privilege(n.oid, 'usage') and has_sequence_privilege(c.oid, 'select')
from pg_sequence q join pg_class c on c.oid = q.seqrelid join pg_namespace n on n.oid = c.relnamespace
where c.relpersistence <> 't' and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'driftless')
  and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype in ('a', 'i', 'e'))
  and not exists (select from pg_depend where refclassid = 'pg_class'::regclass and refobjid = c.oid
    and classid = 'pg_attrdef'::regclass)
order by 3, 4";

/// The state of a sequence at a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequenceValue {
    /// Schema, not quoted.
    pub schema: String,
    /// Name, not quoted.
    pub name: String,
    /// Difference between two values (`INCREMENT`).
    pub increment: i64,
    /// Least value (`MINVALUE`).
    pub min: i64,
    /// Greatest value (`MAXVALUE`).
    pub max: i64,
    /// The value before the one that the sequence returns next; `None` if that is the first of its range.
    pub last: Option<i64>,
    /// The value that it returns next, if it has returned none since it was created or restarted.
    pub first: Option<i64>,
}

/// The sequences that were found: those that this role may read, and the others.
#[derive(Clone, Debug, Default)]
pub struct DiscoveredSequences {
    /// The state of each sequence that could be read.
    pub values: Vec<SequenceValue>,
    /// Names of the sequences that this role may not read, quoted.
    pub refused: Vec<String>,
}

/// Reads the state of each sequence that one of `tables` (object ids) uses, and of each standalone sequence that
/// matches `patterns`. If the role may not read a sequence, its name goes into [`DiscoveredSequences::refused`].
pub async fn find_sequences(
    client: &Client,
    tables: &[u32],
    patterns: &[TablePattern],
) -> Result<DiscoveredSequences> {
    let mut found = DiscoveredSequences::default();
    let mut readable = Vec::new();
    let mut all = used_by(client, tables).await?;
    all.extend(free_sequences(client, patterns).await?);
    for (sequence, may_read) in all {
        let name = TableName::new(&*sequence.schema, &*sequence.name);
        if may_read {
            readable.push((name, sequence));
        } else {
            found.refused.push(name.to_string());
        }
    }
    let names: Vec<_> = readable.iter().map(|(name, _)| name.clone()).collect();
    let states = read_states(client, &names).await?;
    for (name, sequence) in readable {
        // A sequence that was just dropped is missing here.
        let Some(now) = states.iter().find(|now| now.name == name) else {
            continue;
        };
        found.values.push(SequenceValue {
            schema: name.schema,
            name: name.name,
            increment: sequence.increment,
            min: sequence.min,
            max: sequence.max,
            last: now.last,
            first: now.first,
        });
    }
    Ok(found)
}

/// Whether a scope includes sequences that belong to no column.
pub(crate) async fn has_free_sequences(
    client: &Client,
    scope: &ReplicatedTableScope,
) -> Result<bool> {
    let ReplicatedTableScope::Raw(patterns) = scope else {
        return Ok(false);
    };
    Ok(!free_sequences(client, patterns).await?.is_empty())
}

/// Reads the sequences that the tables `oids` use, and whether this role may read each.
async fn used_by(client: &Client, oids: &[u32]) -> Result<Vec<(ColumnSequence, bool)>> {
    let rows = query(client, SEQUENCES, &[&oids]).await?;
    rows.iter()
        .map(|row| Ok((sequence(row)?, get(row, 8)?)))
        .collect()
}

/// Reads the sequences that the patterns cover and that belong to no column, and whether this role may read each.
async fn free_sequences(
    client: &Client,
    patterns: &[TablePattern],
) -> Result<Vec<(ColumnSequence, bool)>> {
    if patterns.is_empty() {
        return Ok(Vec::new());
    }
    let rows = query(client, FREE, &[]).await?;
    let mut all: Vec<_> = rows
        .iter()
        .map(|row| Ok((sequence(row)?, get(row, 8)?)))
        .collect::<Result<_>>()?;
    all.retain(|(one, _)| covers(patterns, &one.schema, &one.name));
    Ok(all)
}

//! Reads the virtual table of sequences for a store.

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, Position};
use tokio_postgres::Client;

use super::sequence_lookup::find_sequences;
use crate::catalog::TablePattern;
use crate::sql_name::{self, TableName};

/// Appends the sequences after the position `after` that `tables` (object ids) use, or that match `patterns`.
pub(crate) async fn page(
    client: &Client,
    tables: &[u32],
    patterns: &[TablePattern],
    after: &Position,
    mut batch: ChangeBatch,
) -> Result<ChangeBatch> {
    let found = find_sequences(client, tables, patterns).await?;
    let mut rows: Vec<_> = found
        .values
        .iter()
        .filter_map(|one| Some((sql_name::text(&one.schema, &one.name), one.last?)))
        .collect();
    rows.sort_unstable();
    rows.dedup_by(|one, other| one.0 == other.0);
    let table = batch.table(&super::table());
    for (name, last) in rows {
        if !matches!(after, Position::At { at, .. } if name.as_bytes() <= &at[..]) {
            batch.push(
                ChangeOp::Put,
                false,
                table,
                name.as_bytes(),
                last.to_string().as_bytes(),
                0,
            );
        }
    }
    batch.resume_at(Position::End);
    Ok(batch)
}

/// Appends the sequences whose names are `keys`, with the bodies of a source or of a destination.
pub(crate) async fn by_name(
    client: &Client,
    keys: &[&[u8]],
    is_source: bool,
    mut batch: ChangeBatch,
) -> Result<ChangeBatch> {
    let name = |key: &&[u8]| std::str::from_utf8(key).ok()?.parse().ok();
    let names: Vec<TableName> = keys.iter().filter_map(name).collect();
    let found = super::read_states(client, &names).await?;
    let table = batch.table(&super::table());
    for name in names {
        let body = match found.iter().find(|one| one.name == name) {
            Some(one) if is_source => one.last.map(|last| last.to_string()),
            Some(one) => one.body(),
            None => (!is_source).then(String::new),
        };
        if let Some(body) = body {
            batch.push(
                ChangeOp::Put,
                false,
                table,
                name.text().as_bytes(),
                body.as_bytes(),
                0,
            );
        }
    }
    Ok(batch)
}

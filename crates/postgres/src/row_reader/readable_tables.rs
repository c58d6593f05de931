//! Selects the tables of a source that a store reads.
//!
//! Invariant: if a stream follows the source, the store reads only tables that the stream covers. driftless would copy
//! any other table once and never update it, so the copy would silently become outdated. The tables that cannot be
//! replicated are returned separately, so that the caller can report them.

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;
use futures_util::future::OptionFuture;
use tokio_postgres::Client;

use crate::admin::publication;
use crate::catalog::{self, CatalogReadPurpose, DiscoveredTables, ReplicatedTableScope};
use crate::sql_name::TableName;
use crate::table_definition::TableDefinition;

/// Returns the tables of `scope` that a store reads. If a stream follows the source, `following` names its publication.
/// The result then contains only published tables or, if the publication does not exist yet, the tables that could be
/// published.
///
/// # Errors
/// Errors of [`catalog::find`]. In the Teleport layout, also if Teleport's table cannot be replicated.
pub(super) async fn readable(
    client: &Client,
    scope: &ReplicatedTableScope,
    need: CatalogReadPurpose,
    following: Option<&str>,
) -> Result<DiscoveredTables> {
    let need = if following.is_some() {
        CatalogReadPurpose::Tail
    } else {
        need
    };
    let published = OptionFuture::from(following.map(|name| publication::inspect(client, name)));
    let (published, found) = tokio::join!(published, catalog::find(client, scope, need));
    let mut found = found?;
    if *scope == ReplicatedTableScope::Teleport {
        found = DiscoveredTables {
            tables: found.all()?,
            refused: Vec::new(),
        };
    }
    if let Some(state) = published.transpose()?.flatten() {
        // Teleport's table is always included: without it there is nothing to follow.
        found.tables.retain(|shape| {
            *scope == ReplicatedTableScope::Teleport || state.publishes(&shape.schema, &shape.name)
        });
        for shape in &mut found.tables {
            shape.published = state.fingerprint(&TableName::new(&shape.schema, &shape.name));
        }
    }
    Ok(found)
}

/// Returns the table's object id. It changes if the table is dropped and created again. See
/// [`driftless_core::row_store::TableFingerprint::id`].
pub(super) fn id(table: &SourceTable) -> Option<String> {
    TableDefinition::of(table)
        .ok()
        .filter(|shape| shape.oid != 0)
        .map(|shape| shape.oid.to_string())
}

/// Returns the error for a table that is not among the store's tables.
pub(super) fn missing(table: &str) -> Error {
    let table = if table.is_empty() { "kv" } else { table };
    let what = format!(
        "cannot read table {table:?}: it does not exist, or the configuration no longer includes it"
    );
    Error::refused(what)
}

//! Keeps the schema of a consistent replica like its source's: see [`driftless_core::endpoint::DatabaseAdmin::align`].

use std::sync::Arc;

use driftless_core::endpoint::SchemaSyncScope;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{CheckFinding, SourceTable};

use super::schema::SchemaCopyStage;
use super::schema_follower::SchemaCopyingDestination;
use super::{add_columns, extend_types};
use crate::catalog;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::DestinationTable;
use crate::destination::lock_waits;
use crate::table_definition::TableDefinition;

pub(crate) async fn align(
    follower: &SchemaCopyingDestination,
    tables: &[Arc<SourceTable>],
    how: SchemaSyncScope,
) -> Result<Vec<CheckFinding>> {
    let destination = &*follower.destination;
    let Some(schema) = follower.source_schema() else {
        return Ok(Vec::new());
    };
    let session = DestinationSession::for_schema(destination).await?;
    let mut shapes = TableDefinition::of_all(tables)?;
    if destination.is_schema_manual {
        return schema.align_sequences(&session, &shapes, how, true).await;
    }
    let there = catalog::counterparts(
        &session.client,
        &shapes
            .iter()
            .map(|shape| TableDefinition::clone(shape))
            .collect::<Vec<_>>(),
    )
    .await?;
    let counterpart = |shape: &TableDefinition| {
        there
            .iter()
            .find(|one| (&one.schema, &one.name) == (&shape.schema, &shape.name))
    };
    // Only the engine may create a table, because it then copies the rows.
    shapes.retain(|shape| counterpart(shape).is_some());
    if how == SchemaSyncScope::DryRun {
        shapes.retain(|shape| {
            counterpart(shape).is_some_and(|other| {
                !has_new_column(shape, other)
                    && !has_new_generated_column(shape, other)
                    && !has_other_type(shape, other)
            })
        });
    }
    if shapes.is_empty() {
        return Ok(Vec::new());
    }
    let stage = if how == SchemaSyncScope::Live {
        SchemaCopyStage::Live
    } else {
        SchemaCopyStage::Consistent
    };
    let mut found = Vec::new();
    let mut note = |result: Result<bool>| match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Config | ErrorKind::Refused | ErrorKind::PositionLost
            ) =>
        {
            found.push(CheckFinding::of_error(&error));
            Ok(())
        }
        result => result.map(|has_changed| {
            if has_changed {
                destination.tables_changed()
            }
        }),
    };
    if matches!(how, SchemaSyncScope::Replica | SchemaSyncScope::Live) {
        lock_waits::lock_tables(&session).await?;
        // The stream brings a new column or label only with the next row.
        for (shape, other) in shapes
            .iter()
            .filter_map(|shape| Some((shape, counterpart(shape)?)))
        {
            if has_other_type(shape, other) {
                note(extend_types::extend(&session, shape).await)?;
            }
            if (has_new_column(shape, other) || has_new_generated_column(shape, other))
                && let Some(target) =
                    DestinationTable::find(&session, &shape.schema, &shape.name).await?
            {
                note(add_columns::widen(&session, follower, &target, shape).await)?;
                note(add_columns::add_generated_columns(&session, follower, &target, shape).await)?;
            }
        }
        note(schema.create_tables(&session, &shapes, false).await)?;
        let mut restored = schema.restore(&session, &shapes, stage).await;
        // A foreign key locks two tables, which a commit may lock in the other order.
        if restored
            .as_ref()
            .is_ok_and(|refused| refused.iter().flatten().next().is_some())
        {
            restored = schema.restore(&session, &shapes, stage).await;
        }
        note(restored.map(|refused| refused.is_some()))?;
    }
    // First, because the comparison needs `pg_dump`, which may fail.
    let sequences = schema
        .align_sequences(&session, &shapes, how, false)
        .await?;
    found.extend(
        schema
            .differences(&session, &shapes, stage, how != SchemaSyncScope::DryRun)
            .await?,
    );
    found.extend(sequences);
    Ok(found)
}

fn has_new_column(source: &TableDefinition, sink: &TableDefinition) -> bool {
    source
        .columns
        .iter()
        .any(|column| sink.column(&column.name).is_none())
}

fn has_new_generated_column(source: &TableDefinition, sink: &TableDefinition) -> bool {
    let is_new = |name: &str| sink.all_columns().all(|column| column.name != name);
    source.generated.iter().any(|one| is_new(&one.column.name))
}

fn has_other_type(source: &TableDefinition, sink: &TableDefinition) -> bool {
    source.types.iter().any(|one| {
        sink.types
            .iter()
            .any(|known| known.name == one.name && known.kind != one.kind)
    })
}

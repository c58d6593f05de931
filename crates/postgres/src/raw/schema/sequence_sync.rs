//! Sets the destination's sequences from the source's. The stream alone is not enough: it sends a value only once, only
//! when the source's log grows, and with a margin.

use std::sync::Arc;

use driftless_core::endpoint::SchemaSyncScope;
use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, FindingSeverity};

use super::{SchemaSync, failed};
use crate::destination::destination_session::{DestinationSession, get};
use crate::raw::sequences::sequence_lookup::{SequenceValue, find_sequences};
use crate::raw::sequences::set_statement;
use crate::session::TypedQueries as _;
use crate::table_definition::TableDefinition;

/// Restricts [`set_statement`] to those that are behind their values.
const BEHIND: &str = "case when has_sequence_privilege(seqrelid, 'select') \
    then (v::numeric - pg_sequence_last_value(seqrelid)) * seqincrement > 0 is not false end";

/// Takes the parameters of [`set_statement`]. Returns each obstacle, its remedy, and whether the sequence exists.
const OBSTACLES: &str = "\
    with wanted as (select schema, format('%I.%I', schema, name) as name, v, q.*, \
            has_schema_privilege(n.oid, 'usage') and has_sequence_privilege(seqrelid, 'select') \
                and has_sequence_privilege(seqrelid, 'update') as may_set \
        from unnest($1::text[], $2::text[], $3::text[]::bigint[]) as u(schema, name, v) \
        left join pg_namespace n on nspname = schema left join pg_class c on relnamespace = n.oid and relname = name \
        left join pg_sequence q on seqrelid = c.oid) \
    select format('the role may not set sequence %s', name), format('grant usage on schema %I to %I; \
        grant select, update on sequence %s to %2$I;', schema, current_user, name), true \
        from wanted where seqrelid is not null and not may_set \
    union select format('sequence %s cannot hold the source''s value', name), \
        format('give it the source''s type and bounds, and run: select setval(%L, %s);', name, v), true \
        from wanted where v not between seqmin and seqmax \
    union select format('the destination lacks sequence %s', name), concat('create it as at the source', \
        ', and run: select setval(' || quote_literal(name) || ', ' || v || ');'), false \
        from wanted where seqrelid is null order by 1";

impl SchemaSync {
    /// Advances the sequences of a replica. Once it goes live, gives them the source's exact values, because a margin may
    /// have used up what was left. Returns what is in the way, and `with_missing` also the sequences that it lacks.
    pub(crate) async fn align_sequences(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
        how: SchemaSyncScope,
        with_missing: bool,
    ) -> Result<Vec<CheckFinding>> {
        let source = self.source.0.borrow().await?;
        let oids = shapes.iter().map(|shape| shape.oid).collect::<Vec<_>>();
        let all = find_sequences(&source, &oids, &self.patterns)
            .await
            .inspect(|_| source.give_back())?;
        let (schemas, names): (Vec<_>, Vec<_>) = all
            .values
            .iter()
            .map(|one| (&*one.schema, &*one.name))
            .unzip();
        let ask = async |sql: &str, value: fn(&SequenceValue) -> Option<i64>| {
            let values: Vec<_> = all
                .values
                .iter()
                .map(|one| Some(value(one)?.to_string()))
                .collect();
            session
                .client
                .rows(sql, &[&schemas, &names, &values])
                .await
                .map_err(failed)
        };
        let mut found = Vec::new();
        match how {
            SchemaSyncScope::Compare | SchemaSyncScope::DryRun => {}
            SchemaSyncScope::Replica => drop(
                ask(&format!("{} and {BEHIND}", set_statement(true)), |one| {
                    one.last
                })
                .await?,
            ),
            SchemaSyncScope::Live => {
                ask(&set_statement(true), |one| one.last).await?;
                ask(&set_statement(false), |one| one.first).await?;
                // The comparison has refused those that were unreadable before.
                found.extend(all.refused.iter().map(|name| {
                    CheckFinding::error(
                        format!("the role may not read the source's sequence {name}"),
                        "set it by hand",
                    )
                }));
            }
        }
        for row in ask(OBSTACLES, |one| one.last).await? {
            let what: String = get(&row, 0)?;
            let advice: String = get(&row, 1)?;
            let exists: bool = get(&row, 2)?;
            let level = if exists {
                FindingSeverity::Error
            } else {
                FindingSeverity::Warning
            };
            found.extend((exists || with_missing).then(|| CheckFinding::new(level, what, advice)));
        }
        Ok(found)
    }
}

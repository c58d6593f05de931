//! Finds the indexes and unique constraints that only the source's table has, or only the destination's.
//!
//! A unique constraint that only the destination has may refuse rows of the source. Finding such rows would mean
//! reading the whole table, so `driftless check` just warns about the constraint. An index that only the source has is
//! missing after a failover, which makes queries slow.

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;

use crate::destination::destination_session::{DestinationSession, get};
use crate::destination::destination_table::DestinationTable;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::table_definition::TableDefinition;

/// Without a search path, the server qualifies names as it does in the source's definitions.
const INDEXES: &str = "\
    select c.relname::text, coalesce(pg_get_constraintdef(k.oid), pg_get_indexdef(c.oid)), i.indisunique or i.indisexclusion \
    from pg_index i join pg_class c on c.oid = i.indexrelid left join pg_constraint k on k.conindid = c.oid and k.contype in ('p', 'u', 'x') \
    where i.indrelid = $1 and i.indisready and set_config('search_path', '', true) is not null order by 1";

/// Returns a warning for each unique constraint that only the destination has. If the destination lacks indexes, one
/// more warning lists them all.
///
/// # Errors
/// Connection errors.
pub(crate) async fn differences(
    session: &DestinationSession,
    target: &DestinationTable,
    shape: &TableDefinition,
) -> Result<Vec<CheckFinding>> {
    let found = session.client.rows(INDEXES, &[&target.oid]).await;
    let found = found.map_err(|error| {
        translate(
            &error,
            format!("look up the indexes of table {:?}", target.name),
        )
    })?;
    let found = found
        .iter()
        .map(|row| Ok((get(row, 0)?, get(row, 1)?, get(row, 2)?)));
    let found: Vec<(String, String, bool)> = found.collect::<Result<_>>()?;

    let constraints = shape
        .constraints
        .iter()
        .filter(|constraint| constraint.kind != 'c');
    let constraints = constraints.map(|constraint| constraint.definition.as_str());
    let unique = shape
        .indexes
        .iter()
        .filter(|index| index.unique)
        .map(|index| index.definition.as_str());
    let at_source: Vec<&str> = constraints.chain(unique).map(elements).collect();
    let mut findings = Vec::new();
    for (name, _, _) in found
        .iter()
        .filter(|(_, text, is_unique)| *is_unique && !at_source.contains(&elements(text)))
    {
        let what = format!(
            "table {:?} has the unique constraint or index {name:?}, which the source's table lacks: if two rows of \
             the source violate it, the pipeline stops",
            target.name
        );
        let advice = "if the source can have such rows, drop this constraint or index";
        findings.push(CheckFinding::warning(what, advice));
    }
    if let Some((names, statements)) = lacking(shape, &found) {
        let what = format!(
            "table {:?} lacks indexes that the source's table has: {names}",
            target.name
        );
        findings.push(CheckFinding::warning(
            what,
            format!("create them before a failover: {statements}"),
        ));
    }
    Ok(findings)
}

/// Returns the names of the source's indexes and unique constraints that the destination lacks, and the statements that
/// create them. `None` if it lacks none.
fn lacking(shape: &TableDefinition, found: &[(String, String, bool)]) -> Option<(String, String)> {
    let table = shape.table_name();
    let constraints = shape
        .constraints
        .iter()
        .filter(|constraint| matches!(constraint.kind, 'u' | 'x'));
    let constraints = constraints.map(|constraint| {
        (
            &constraint.name,
            &constraint.definition,
            constraint.addition(&table),
        )
    });
    let indexes = shape
        .indexes
        .iter()
        .map(|index| (&index.name, &index.definition, index.definition.clone()));
    let is_there = |definition: &str| {
        found
            .iter()
            .any(|(_, text, _)| elements(text) == elements(definition))
    };
    let lacking = constraints
        .chain(indexes)
        .filter(|(_, definition, _)| !is_there(definition));
    let (names, statements): (Vec<_>, Vec<_>) = lacking
        .map(|(name, _, sql)| (format!("{name:?}"), sql))
        .unzip();
    (!names.is_empty()).then(|| (names.join(", "), statements.join("; ")))
}

/// Returns a definition's column list and any text after it: `(email)` for `UNIQUE (email)`. This part is the same for
/// a constraint and its index.
fn elements(definition: &str) -> &str {
    let rest = definition
        .split_once(" USING ")
        .map_or(definition, |(_, rest)| rest);
    rest.find('(')
        .and_then(|begin| rest.get(begin..))
        .unwrap_or(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_and_index_on_the_same_columns_are_equal() {
        for (definition, expected) in [
            ("UNIQUE (v)", "(v)"),
            (
                "CREATE UNIQUE INDEX \"t(v)\" ON public.t USING btree (v)",
                "(v)",
            ),
            (
                "CREATE UNIQUE INDEX i ON public.t USING btree (lower(v)) WHERE (v > 'a'::text)",
                "(lower(v)) WHERE (v > 'a'::text)",
            ),
            ("EXCLUDE USING gist (r WITH &&)", "(r WITH &&)"),
        ] {
            assert_eq!(elements(definition), expected);
        }
    }
}

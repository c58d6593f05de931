//! Chooses other names for the indexes of a new table, if their names are already taken in the destination.
//!
//! All indexes and tables of a schema share one namespace, and a renamed table keeps the names of its indexes. Example:
//! the source renames `t` to `t_old`, which keeps the index `t_pkey`. driftless must now create `t_old` in the
//! destination, where `t_pkey` still belongs to `t`.
//!
//! Invariant: the new names are the same in every run, so that the next run finds the indexes of an interrupted run.

use std::sync::Arc;

use driftless_core::error::Result;
use uuid::Uuid;

use crate::destination::destination_session::DestinationSession;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name;
use crate::table_definition::TableDefinition;

/// LIMIT: bytes in a name. The server truncates longer names.
const NAME_MAX: usize = 63;

/// Finds which of the names `$2` are taken in schema `$1`. The indexes of table `$3` itself do not count.
const TAKEN: &str = "\
    select c.relname::text from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
    where n.nspname = $1 and c.relname = any($2) and not exists (select from pg_catalog.pg_index i \
        where i.indexrelid = c.oid and i.indrelid = pg_catalog.to_regclass($3))";

/// Returns `shape` with a new name for each of its indexes whose name is taken in the destination.
///
/// # Errors
/// Connection errors.
pub(crate) async fn free(
    session: &DestinationSession,
    shape: Arc<TableDefinition>,
) -> Result<Arc<TableDefinition>> {
    let constraints = shape
        .constraints
        .iter()
        .filter(|constraint| constraint.kind != 'c')
        .map(|one| &*one.name);
    let names: Vec<&str> = constraints
        .chain(shape.indexes.iter().map(|index| &*index.name))
        .collect();
    let table = sql_name::qualified(&shape.schema, &shape.name);
    let taken = session
        .client
        .values::<String>(TAKEN, &[&shape.schema, &names, &table])
        .await;
    let taken = taken.map_err(|error| {
        translate(
            &error,
            "look up which index names are taken in the destination",
        )
    })?;
    if taken.is_empty() {
        return Ok(shape);
    }
    let mut shape = TableDefinition::clone(&shape);
    for name in &taken {
        rename(&mut shape, name);
    }
    Ok(Arc::new(shape))
}

/// Renames the index `name` in `shape`. The new name contains a hash of the table's name, so no other table gets it.
fn rename(shape: &mut TableDefinition, name: &str) {
    let suffix = format!(
        "_{:08x}",
        Uuid::new_v5(&Uuid::NAMESPACE_OID, shape.full_name().as_bytes())
            .as_fields()
            .0
    );
    let other = format!(
        "{}{suffix}",
        &name[..name.floor_char_boundary(NAME_MAX - suffix.len())]
    );
    for constraint in shape
        .constraints
        .iter_mut()
        .filter(|constraint| constraint.name == name)
    {
        constraint.name.clone_from(&other);
    }
    for index in shape.indexes.iter_mut().filter(|index| index.name == name) {
        index.definition = with_name(&index.definition, name, &other);
        index.name.clone_from(&other);
    }
    for used in std::iter::once(&mut shape.key_index)
        .chain(&mut shape.identity_index)
        .filter(|used| *used == name)
    {
        used.clone_from(&other);
    }
}

/// Replaces the index's name in its `CREATE INDEX … ON …`, where the old name may be quoted or not.
fn with_name(definition: &str, name: &str, other: &str) -> String {
    let Some((create, rest)) = definition.split_once("INDEX ") else {
        return definition.to_owned();
    };
    let quoted = sql_name::quoted(name);
    let rest = rest
        .strip_prefix(&*quoted)
        .or_else(|| rest.strip_prefix(name))
        .unwrap_or(rest);
    format!("{create}INDEX {}{rest}", sql_name::quoted(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table_definition::IndexDefinition;

    #[test]
    fn renamed_index_has_the_new_name_in_its_definition() {
        for (name, definition, expected) in [
            (
                "i",
                "CREATE INDEX i ON public.t USING btree (i)",
                "CREATE INDEX \"NEW\" ON public.t USING btree (i)",
            ),
            (
                "A i",
                "CREATE UNIQUE INDEX \"A i\" ON public.t (v)",
                "CREATE UNIQUE INDEX \"NEW\" ON public.t (v)",
            ),
        ] {
            let index = IndexDefinition {
                name: name.into(),
                unique: false,
                definition: definition.into(),
            };
            let mut shape = TableDefinition {
                indexes: vec![index],
                key_index: name.into(),
                ..TableDefinition::default()
            };
            rename(&mut shape, name);
            assert!(
                shape.key_index.starts_with(&format!("{name}_")),
                "{}",
                shape.key_index
            );
            assert_eq!(
                shape.indexes[0].definition,
                expected.replace("NEW", &shape.key_index)
            );
        }
    }
}

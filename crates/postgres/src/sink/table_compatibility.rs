//! Finds out whether the destination's tables can take the source's rows, and adds new columns on the way.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::CheckFinding;

use super::teleport_tables;
use crate::catalog;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::{DestinationTable, settled};
use crate::errors::translate;
use crate::raw::schema::schema_diff;
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::raw::{add_columns, extend_types, index_differences, index_names};
use crate::session::TypedQueries as _;
use crate::sql_name::{self, quoted};
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// Returns the statements that remove what keeps the columns `$2` of table `$1` from getting another type.
const BLOCKERS: &str = "select distinct format('drop %s if exists %s cascade; ', o.type, o.identity) from pg_depend d \
    join pg_attribute a on (a.attrelid, a.attnum) = (d.refobjid, d.refobjsubid) \
    left join pg_rewrite r on d.classid = 'pg_rewrite'::regclass and r.oid = d.objid and r.rulename = '_RETURN', \
    pg_identify_object(case when r.oid is null then d.classid else d.refclassid end, coalesce(r.ev_class, d.objid), 0) o \
    where d.refobjid = $1 and a.attname = any($2) \
        and o.type in ('view', 'materialized view', 'rule', 'trigger', 'policy', 'function') order by 1";

/// Where the next rows come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UpcomingRowOrigin {
    /// The initial snapshot.
    Load,
    /// The stream, which may begin with rows in older definitions.
    Stream,
    /// A resync of these tables alone.
    Resync,
}

impl UpcomingRowOrigin {
    pub(super) fn of(load: bool) -> Self {
        if load { Self::Load } else { Self::Stream }
    }
}

/// The differences between the destination's tables and the source's.
pub(super) struct DestinationTableDifferences<'a> {
    session: &'a DestinationSession,
    follower: &'a SchemaCopyingDestination,
    next: UpcomingRowOrigin,
    /// Whether to change nothing, and to collect warnings too.
    is_dry: bool,
    /// Tables to create.
    pub missing: Vec<Arc<TableDefinition>>,
    /// Findings about tables that cannot take the source's rows, or may refuse some of them.
    pub findings: Vec<CheckFinding>,
    /// The names of these tables.
    pub unfit: Vec<String>,
}

impl<'a> DestinationTableDifferences<'a> {
    pub(super) async fn of(
        session: &'a DestinationSession,
        follower: &'a SchemaCopyingDestination,
        shapes: &[Arc<TableDefinition>],
        next: UpcomingRowOrigin,
        is_dry: bool,
    ) -> Result<Self> {
        let (missing, findings, unfit) = Default::default();
        let mut this = Self {
            session,
            follower,
            next,
            is_dry,
            missing,
            findings,
            unfit,
        };
        for (shape, target) in shapes
            .iter()
            .zip(DestinationTable::find_all(session, shapes).await)
        {
            let before = this.findings.len();
            this.findings
                .extend(needs_total_order(shape).filter(|_| follower.destination.has_siblings));
            let checked = match target {
                Ok(Some(target)) => Box::pin(this.check(shape, target)).await,
                Ok(None) => this.add_missing(shape).await,
                Err(error) => Err(error),
            };
            match checked {
                Err(error)
                    if is_dry && matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) =>
                {
                    this.findings.push(CheckFinding::of_error(&error))
                }
                checked => checked.map_err(|error: Error| error.in_tables([shape.full_name()]))?,
            }
            this.unfit
                .extend((this.findings.len() > before).then(|| shape.full_name()));
        }
        Ok(this)
    }

    async fn add_missing(&mut self, shape: &Arc<TableDefinition>) -> Result<()> {
        if self.follower.destination.is_schema_manual {
            let advice = "with `schema: manual`, create it there: `pg_dump --schema-only --no-publications SOURCE`";
            self.findings.push(CheckFinding::error(
                format!("table {:?} does not exist", shape.full_name()),
                advice,
            ));
        } else {
            let shape = if self.follower.destination.is_audit {
                Arc::new(teleport_tables::audit_table(shape))
            } else {
                Arc::clone(shape)
            };
            self.missing
                .push(index_names::free(self.session, shape).await?);
        }
        Ok(())
    }

    async fn check(
        &mut self,
        shape: &Arc<TableDefinition>,
        mut target: DestinationTable,
    ) -> Result<()> {
        let Self {
            session,
            follower,
            next,
            is_dry,
            ..
        } = *self;
        let destination = &*follower.destination;
        if is_dry {
            self.findings.extend(stricter_not_null(&target, shape));
            self.findings
                .extend(index_differences::differences(session, &target, shape).await?);
        }
        // A first copy that begins again finds its own tables, which may have gained columns at the source since.
        let may_widen = next != UpcomingRowOrigin::Load
            || follower.schema().is_some()
                && destination.fitted(&target.name).is_some()
                && settled(session, shape).await?.is_some();
        match add_columns::renamed(&target, shape, destination.fitted(&target.name).as_deref()) {
            Some(why) if next == UpcomingRowOrigin::Stream && !is_dry => {
                tracing::warn!(
                    "driftless will reach a schema change that it cannot replicate: {why}"
                );
                return Ok(());
            }
            None if may_widen => {
                let new = add_columns::additions(
                    destination,
                    &target,
                    shape,
                    next != UpcomingRowOrigin::Stream,
                )?;
                if is_dry && !new.is_empty() {
                    return Ok(());
                }
                if add_columns::add_columns(session, follower, &target, shape, new).await? {
                    target = DestinationTable::find(session, &shape.schema, &shape.name)
                        .await?
                        .unwrap_or(target);
                    destination.tables_changed();
                }
            }
            _ => {}
        }
        let mut misfits = target.misfits(shape, &[]);
        let ordinary = not_generated(&target, shape);
        if next == UpcomingRowOrigin::Load {
            misfits.extend(ordinary);
        } else if !ordinary.is_empty() {
            // A pipeline continues without the values of generated columns. `verify` counts the rows that differ in
            // them.
            let what = format!(
                "the destination's table {:?} {}",
                target.name,
                ordinary.join(", ")
            );
            if is_dry {
                self.findings.push(CheckFinding::warning(
                    what,
                    "make each such column a generated column in the destination too",
                ));
            } else {
                tracing::error!("{what}");
            }
        }
        let key: Vec<&str> = shape
            .key
            .iter()
            .map(|&column| shape.columns[column].name.as_str())
            .collect();
        let lacks_key = !target.has_key(&key) && settled(session, shape).await? != Some(false);
        misfits.extend(lacks_key.then(|| format!("has no unique index on ({})", key.join(", "))));
        if !misfits.is_empty() {
            let advice = self.remedy(shape, lacks_key).await?;
            self.findings.push(CheckFinding::error(
                format!("table {:?} {}", target.name, misfits.join(", ")),
                advice,
            ));
            return Ok(());
        }
        if next == UpcomingRowOrigin::Resync {
            extend_types::extend(session, shape).await?;
            destination.tables_changed();
        }
        if may_widen
            && !is_dry
            && add_columns::add_generated_columns(session, follower, &target, shape).await?
        {
            destination.tables_changed();
        }
        destination.record_fit(shape);
        Ok(())
    }

    /// Whether a row of the destination's table `there` is null in a column of the source's key.
    async fn has_null_key(&self, shape: &TableDefinition, there: &TableDefinition) -> Result<bool> {
        let key = shape
            .key
            .iter()
            .filter_map(|&at| Some(&there.columns[there.column(&shape.columns[at].name)?]));
        let nulls: Vec<_> = key
            .filter(|one| !one.not_null)
            .map(|one| format!("{} is null or ", quoted(&one.name)))
            .collect();
        let sql = format!(
            "select exists(select from {} where {}false)",
            there.table_name(),
            nulls.concat()
        );
        self.session
            .client
            .value(&sql, &[])
            .await
            .map_err(|error| translate(&error, "look for rows without a key"))
    }

    /// Returns the statements that make a table fit.
    async fn remedy(&self, shape: &Arc<TableDefinition>, lacks_key: bool) -> Result<String> {
        const ALTER: &str = "alter the table to match the source, or drop the table if it is empty: driftless creates it again";
        let there = catalog::counterparts(&self.session.client, std::slice::from_ref(shape))
            .await?
            .pop();
        let Some(there) = there else {
            return Ok(ALTER.to_owned());
        };
        // A restore has no source from which to copy the table again.
        if (self.next == UpcomingRowOrigin::Resync || self.follower.destination.source().is_some())
            && (schema_diff::is_unrelated(shape, &there)
                || lacks_key && self.has_null_key(shape, &there).await?)
            && settled(self.session, shape).await?.is_some()
        {
            return Ok(schema_diff::replacement(&shape.table_name()));
        }
        let Some(statements) = schema_diff::to_fit(shape, &there) else {
            return Ok(schema_diff::rekey(shape, &there)
                .filter(|_| lacks_key)
                .unwrap_or_else(|| ALTER.to_owned()));
        };
        if self.next == UpcomingRowOrigin::Resync
            && shape.columns.iter().any(add_columns::needs_objects)
        {
            // The statements may name them.
            add_columns::create_types(self.session, self.follower, shape).await?;
        }
        let is_retyped = |one: &&ColumnDefinition| {
            shape
                .column(&one.name)
                .is_some_and(|at| shape.columns[at].type_name != one.type_name)
        };
        // Only a schema that driftless follows gets these objects back.
        let retyped = there
            .columns
            .iter()
            .filter(|one| is_retyped(one) && self.follower.schema().is_some());
        let names: Vec<_> = retyped.map(|column| &*column.name).collect();
        let blockers = self
            .session
            .client
            .values::<String>(BLOCKERS, &[&there.oid, &names])
            .await;
        Ok(blockers
            .map_err(|error| translate(&error, "look up what depends on a column"))?
            .concat()
            + &statements)
    }
}

/// Lists the columns that are generated columns at the source, but ordinary columns in the destination. The pipeline
/// does not carry their values.
fn not_generated(target: &DestinationTable, shape: &TableDefinition) -> Vec<String> {
    let is_ordinary = |name: &str| {
        target
            .column(name)
            .is_some_and(|existing| !existing.generated)
    };
    let columns = shape.generated.iter().map(|generated| &generated.column);
    let clause = |column: &ColumnDefinition| {
        let expression = column.default.as_deref().unwrap_or_default();
        format!(
            "has column {:?} as an ordinary column, but the source generates it as {expression}",
            column.name
        )
    };
    columns
        .filter(|column| is_ordinary(&column.name))
        .map(clause)
        .collect()
}

/// Returns a warning that names the columns that allow NULL in the source but not in the destination.
fn stricter_not_null(target: &DestinationTable, shape: &TableDefinition) -> Option<CheckFinding> {
    let is_not_null = |name: &str| {
        target
            .column(name)
            .is_some_and(|existing| existing.not_null)
    };
    let columns = shape
        .columns
        .iter()
        .enumerate()
        .filter(|(index, _)| !shape.key.contains(index));
    let columns = columns.filter(|(_, column)| !column.not_null && is_not_null(&column.name));
    let columns: Vec<String> = columns
        .map(|(_, column)| sql_name::quoted(&column.name))
        .collect();
    let names = columns.join(", ");
    let what = format!(
        "table {:?} does not allow NULL in {names}, but the source does: a row with NULL there stops the pipeline",
        target.name
    );
    let drop: Vec<String> = columns
        .iter()
        .map(|column| format!("alter column {column} drop not null"))
        .collect();
    let advice = format!("alter table {} {}", target.sql, drop.join(", "));
    (!columns.is_empty()).then(|| CheckFinding::warning(what, advice))
}

/// Returns an error finding if the table has a unique index besides its key. Such a table needs all changes in order,
/// but a source with several partitions (a topic) orders them only per key. If a unique value moves from row A to row
/// B, the change of B could arrive first and violate the index.
fn needs_total_order(shape: &TableDefinition) -> Option<CheckFinding> {
    let constraints = shape
        .constraints
        .iter()
        .filter(|one| one.kind != 'c')
        .map(|one| &one.name);
    let indexes = shape
        .indexes
        .iter()
        .filter(|one| one.unique)
        .map(|one| &one.name);
    let name = constraints
        .chain(indexes)
        .find(|name| **name != shape.key_index)?;
    let what = format!(
        "table {:?} has the unique index {name:?}, which needs all its changes in order",
        shape.full_name()
    );
    let advice =
        "capture it into a topic with `partitions: 1`, or drop the index and restart the capture";
    Some(CheckFinding::error(what, advice))
}

//! Gives a raw destination the schema of its source, with `pg_dump` and `pg_restore`.
//!
//! Each [`SchemaCopyStage`] dumps both sides, and restores the entries that the destination lacks. So any stage can be
//! repeated after a crash, and objects that the source gains later arrive in the same way. An object that differs is
//! never replaced or removed: [`SchemaSync::differences`] has the statement for the operator.

mod pg_dump_archive;
mod pg_dump_toc;
pub(crate) mod schema_diff;
mod sequence_sync;
mod table_inventory;
pub(crate) mod table_scripts;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, FindingSeverity};
use parking_lot::Mutex;
use tokio_postgres::Client;

use self::pg_dump_archive::PgDumpArchive;
use self::pg_dump_toc::PgDumpTocEntry;
use self::table_inventory::{SchemaRelations, TableInventory};
use crate::PostgresConnector;
use crate::catalog::{self, TablePattern};
use crate::destination::destination_session::{DestinationSession, get};
use crate::errors::{join_findings, translate, translate_of_rows};
use crate::session::TypedQueries as _;
use crate::sql_name::TableName;
use crate::table_definition::TableDefinition;

/// The remedy that always remains.
const MANUAL: &str = "set `schema: manual` in `dst`, and load the schema yourself";

/// The catalogs whose rows change with a schema.
const CATALOGS: &str = "attrdef attribute cast class collation constraint default_acl description enum extension index \
    inherits namespace operator policy proc rewrite sequence statistic_ext trigger type";

/// Finds the foreign keys, views and functions that cannot do without the tables `$1`.
const DEPENDENTS: &str = "select distinct coalesce(r.ev_class, d.objid) from pg_depend d \
    left join pg_rewrite r on r.oid = d.objid and d.classid = 'pg_rewrite'::regclass and r.rulename = '_RETURN' \
    where d.refobjid in (select unnest(array[oid, reltype]) from pg_class where oid = any($1)) and d.deptype = 'n' \
        and d.classid <> 'pg_class'::regclass";

/// Finds the roles that own the objects `$1`, or have privileges on them.
const ROLES: &str = "select distinct pg_get_userbyid(refobjid)::text from pg_shdepend where objid = any($1) \
    and refclassid = 'pg_authid'::regclass and dbid = (select oid from pg_database where datname = current_database())";

/// Returns what a destination lacks for the roles `$1`, owners `$2`, extensions `$3` and schemas `$4`, with a remedy.
const PREREQUISITES: &str = "\
    select format('role %I of the source is missing', r), format('create role %I', r) \
        from (select distinct unnest($1 || $2)) a(r) where not exists (select from pg_roles where rolname = r) \
    union all select format('the role may not give objects to their owner %I', r), format('grant %I to %I', r, current_user) \
        from unnest($2) r left join pg_roles o on rolname = r \
        where not coalesce(pg_has_role(o.oid, 'usage'), current_setting('is_superuser')::bool) \
    union all select format('the server lacks the extension %I', e), 'install its package' \
        from unnest($3) e where e not in (select name from pg_available_extensions) \
    union all select format('only a superuser may create the extension %I', e), \
    format('create extension %I; -- as a superuser, in the schema that it has at the source', e) \
  from unnest($3) e join pg_available_extensions a on a.name = e \
    join pg_available_extension_versions v on v.name = e and v.version = a.default_version \
  where v.superuser and not v.trusted and not current_setting('is_superuser')::bool \
    and not exists (select from pg_settings where name ~ '^(rds|azure|cloudsql|alloydb)[.]') \
union all select format('the role may not create tables in schema %I', s), case when n.oid is null \
            then format('grant create on database %I to %I', current_database(), current_user) \
            else format('grant usage, create on schema %I to %I', s, current_user) end \
        from unnest($4) s left join pg_namespace n on nspname = s \
        where not coalesce(has_schema_privilege(n.oid, 'create'), has_database_privilege(current_database(), 'create'))";

/// Finds the extensions `$1` that a destination has in other schemas than `$2`, with a remedy. A dump names their types
/// and functions with the schema.
const MISPLACED_EXTENSIONS: &str = "\
select format('extension %I is in schema %I, and at the source in %I', e, nspname, s), \
  format('create schema if not exists %I; ', s) || case when extrelocatable \
    then format('alter extension %I set schema %I;', e, s) \
    else format('drop extension %I; create extension %1$I schema %I;', e, s) end \
from unnest($1::text[], $2::text[]) w(e, s) join pg_extension on extname = e \
  join pg_namespace n on n.oid = extnamespace where nspname <> s";

/// Lists the materialized views, each after those that it reads.
const MATERIALIZED: &str = "\
    with recursive reader(oid, depth) as (select oid, 0 from pg_class where relkind = 'm' \
        union select r.ev_class, depth + 1 from reader v join pg_depend d on d.refobjid = v.oid \
        join pg_rewrite r on r.oid = d.objid and r.ev_class <> v.oid where depth < 100) \
    select n.nspname::text, c.relname::text from reader join pg_class c using (oid) \
        join pg_namespace n on n.oid = c.relnamespace where c.relkind = 'm' group by 1, 2 order by max(depth)";

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: tokio_postgres::Error) -> Error {
    translate(&error, "copy the schema")
}

/// How much of a schema the destination may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SchemaCopyStage {
    /// Before a new column: what its type and default may need.
    Types,
    /// Before the rows: types, functions, tables and views.
    Tables,
    /// After the rows: keys and indexes.
    Keys,
    /// Once the replica is consistent: foreign keys, triggers, policies, and privileges on tables.
    Consistent,
    /// Once driftless has stopped writing: also what would have acted on its rows.
    Live,
}

/// The replicated tables that the destination's outdated partitions concern.
#[derive(Default)]
pub(crate) struct RegroupedTables {
    /// Those that have lost partitions at the source.
    pub roots: BTreeSet<String>,
    /// Those that the destination still has as such a partition.
    pub detached: BTreeSet<String>,
}

/// One database, with the last dump of its schema and the state of the catalog at that time.
struct SchemaDumpCache(
    PostgresConnector,
    Mutex<Option<(String, Arc<PgDumpArchive>)>>,
);

impl SchemaDumpCache {
    /// Returns the pipeline's part of the schema, and the server's major version.
    async fn get(
        &self,
        client: &Client,
        own: &SchemaRelations,
        is_replicated: &(dyn Fn(&TableName) -> bool + Sync),
        patterns: &[TablePattern],
    ) -> Result<(Arc<PgDumpArchive>, i32)> {
        let (with, without): (Vec<_>, Vec<_>) =
            own.iter().partition(|(name, _)| is_replicated(name));
        let rows: Vec<_> = CATALOGS
            .split(' ')
            .map(|name| format!("select xmin from pg_{name}"))
            .collect();
        let rows = rows.join(" union all ");
        let sql = format!(
            "select sum(hashtext(xmin::text)), current_setting('server_version_num')::int / 10000 from ({rows}) r"
        );
        let row = client.row(&sql, &[]).await.map_err(failed)?;
        let (names, oids): (Vec<_>, Vec<_>) = without
            .into_iter()
            .map(|(name, one)| (name.clone(), one.oid))
            .unzip();
        // The list of tables may be older than the catalog's state.
        let listed: Vec<_> = with
            .iter()
            .map(|(name, one)| (name.text(), one.oid))
            .collect();
        let state = format!("{} {oids:?} {listed:?}", get::<i64>(&row, 0)?);
        let major = get(&row, 1)?;
        if let Some((_, archive)) = self.1.lock().clone().filter(|(known, _)| *known == state) {
            return Ok((archive, major));
        }
        let mut archive = match PgDumpArchive::dump(&self.0, client, &names).await {
            Ok(archive) => archive,
            Err(error) => {
                return pg_dump_archive::require_version(major)
                    .await
                    .and(Err(error));
            }
        };
        let dependents: BTreeSet<u32> = client
            .values(DEPENDENTS, &[&oids])
            .await
            .map_err(failed)?
            .into_iter()
            .collect();
        let tables: HashMap<_, _> = with.iter().map(|(name, one)| (one.oid, *name)).collect();
        // The table of contents has spaces for the line breaks in a name.
        for entry in archive
            .entries
            .iter_mut()
            .filter(|entry| entry.kind == "TABLE")
        {
            if let Some(table) = tables.get(&entry.oid) {
                entry.schema = table.schema.clone();
                entry.name = table.name.clone();
            }
        }
        archive.others =
            pg_dump_toc::select(&mut archive.entries, patterns, |entry| match &*entry.kind {
                "TABLE" => !tables.contains_key(&entry.oid),
                // Its server would bring the address of another system.
                "FOREIGN TABLE" => true,
                _ => dependents.contains(&entry.oid),
            });
        Ok((
            Arc::clone(&self.1.lock().insert((state, Arc::new(archive))).1),
            major,
        ))
    }
}

/// The schemas of both sides at one moment.
struct SchemaDumps {
    source: Arc<PgDumpArchive>,
    sink: Arc<PgDumpArchive>,
    is_same_version: bool,
}

impl SchemaDumps {
    /// Returns the source's entries with their counterparts, except those that must wait for [`SchemaCopyStage::Live`].
    fn pairs(
        &self,
        session: &DestinationSession,
        stage: SchemaCopyStage,
    ) -> Vec<(&PgDumpTocEntry, Option<&PgDumpTocEntry>)> {
        let there: HashMap<_, _> = self
            .sink
            .entries
            .iter()
            .chain(&self.sink.others)
            .map(|entry| (entry.key(), entry))
            .collect();
        let is_replica = !session.refused.contains(&"session_replication_role");
        let later = pg_dump_toc::with_dependents(&self.source.entries, |entry| {
            stage != SchemaCopyStage::Live && entry.fires(is_replica)
        });
        let due = self
            .source
            .entries
            .iter()
            .filter(|entry| !later.contains(&entry.id));
        due.map(|entry| (entry, there.get(&entry.key()).copied()))
            .collect()
    }
}

/// Returns the entries that are the operator's business: all, if driftless has created no table.
fn foreign(archive: &PgDumpArchive, all: &TableInventory) -> BTreeSet<u32> {
    let is_all = all.shapes.keys().all(|name| all.is_foreign(name));
    let is_foreign =
        |entry: &PgDumpTocEntry| all.is_foreign(&TableName::new(&entry.schema, &entry.name));
    let entries = archive
        .entries
        .iter()
        .filter(|entry| entry.kind != "TABLE" || is_foreign(entry));
    pg_dump_toc::with_dependents(entries, |entry| is_all || entry.kind == "TABLE")
}

/// The schema of a pipeline between two databases. Each method takes a session at the destination, and the replicated
/// tables.
pub(crate) struct SchemaSync {
    source: SchemaDumpCache,
    sink: SchemaDumpCache,
    patterns: Vec<TablePattern>,
}

impl SchemaSync {
    pub(crate) fn new(
        source: PostgresConnector,
        sink: PostgresConnector,
        patterns: Vec<TablePattern>,
    ) -> Self {
        Self {
            source: SchemaDumpCache(source, Mutex::default()),
            sink: SchemaDumpCache(sink, Mutex::default()),
            patterns,
        }
    }

    async fn inventory(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<TableInventory> {
        let source = self.source.0.borrow().await?;
        TableInventory::read(&source, &session.client, shapes)
            .await
            .inspect(|_| source.give_back())
    }

    async fn dump(
        &self,
        session: &DestinationSession,
        all: &TableInventory,
    ) -> Result<SchemaDumps> {
        let client = self.source.0.borrow().await?;
        let is_replicated = |name: &TableName| all.is_replicated(name);
        let ((source, from), (sink, to)) = tokio::try_join!(
            Box::pin(
                self.source
                    .get(&client, &all.source, &is_replicated, &self.patterns)
            ),
            Box::pin(
                self.sink
                    .get(&session.client, &all.sink, &is_replicated, &self.patterns)
            )
        )
        .map_err(|error| Error::new(error.kind(), format!("{error}, or {MANUAL}")))?;
        client.give_back();
        Ok(SchemaDumps {
            source,
            sink,
            is_same_version: from == to,
        })
    }

    /// Returns the tables whose partitions [`Self::create_tables`] will drop.
    pub(crate) async fn regrouped(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<RegroupedTables> {
        let all = self.inventory(session, shapes).await?;
        let mut regrouped = RegroupedTables::default();
        for (name, partition) in all.stale() {
            regrouped.roots.insert(partition.root.text());
            if all.shapes.contains_key(name) {
                regrouped.detached.insert(name.text());
            }
        }
        Ok(regrouped)
    }

    /// Renames the tables that the source has renamed. A resync must follow.
    pub(crate) async fn rename_tables(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<()> {
        self.inventory(session, shapes)
            .await?
            .rename(&session.client)
            .await
    }

    /// Returns what the destination lacks for the missing tables. Changes nothing.
    pub(crate) async fn preflight(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
    ) -> Result<Vec<CheckFinding>> {
        let all = self.inventory(session, shapes).await?;
        let dumps = self.dump(session, &all).await?;
        let foreign = foreign(&dumps.source, &all);
        let pairs = dumps.pairs(session, SchemaCopyStage::Live).into_iter();
        let missing =
            pairs.filter(|(entry, there)| there.is_none() && !foreign.contains(&entry.id));
        let missing: Vec<_> = missing.map(|(entry, _)| entry).collect();

        let mut found = self.prerequisites(session, &missing).await?;
        found.extend(
            self.misplaced_extensions(session, &dumps.source, &missing)
                .await?,
        );
        Ok(found)
    }

    async fn misplaced_extensions(
        &self,
        session: &DestinationSession,
        archive: &PgDumpArchive,
        missing: &[&PgDumpTocEntry],
    ) -> Result<Vec<CheckFinding>> {
        const SCHEMAS: &str = "select extname::text, nspname::text from pg_extension e \
            join pg_namespace n on n.oid = extnamespace where e.oid = any($1)";

        let extensions = archive
            .entries
            .iter()
            .filter(|entry| entry.kind == "EXTENSION");
        let oids: Vec<_> = extensions.map(|entry| entry.oid).collect();
        if oids.is_empty() || missing.is_empty() {
            return Ok(Vec::new());
        }

        let source = self.source.0.borrow().await?;
        let rows = source.rows(SCHEMAS, &[&oids]).await.map_err(failed)?;
        source.give_back();
        let column = |at| {
            rows.iter()
                .map(|row| get(row, at))
                .collect::<Result<Vec<String>>>()
        };
        let misplaced = session
            .client
            .rows(MISPLACED_EXTENSIONS, &[&column(0)?, &column(1)?])
            .await;
        errors_in(&misplaced.map_err(failed)?)
    }

    async fn prerequisites(
        &self,
        session: &DestinationSession,
        entries: &[&PgDumpTocEntry],
    ) -> Result<Vec<CheckFinding>> {
        let source = self.source.0.borrow().await?;
        let oids = entries.iter().map(|entry| entry.oid).collect::<Vec<_>>();
        let roles: Vec<String> = source.values(ROLES, &[&oids]).await.map_err(failed)?;
        source.give_back();
        let names = |name: fn(&PgDumpTocEntry) -> Option<&str>| {
            Vec::from_iter(
                entries
                    .iter()
                    .filter_map(|entry| name(entry))
                    .collect::<BTreeSet<_>>(),
            )
        };
        let owners = names(|entry| {
            (!entry.is_annotation() && !["", "-"].contains(&&*entry.owner)).then_some(&entry.owner)
        });
        let extensions = names(|entry| (entry.kind == "EXTENSION").then_some(&entry.name));
        let schemas = names(|entry| (entry.kind == "TABLE").then_some(&entry.schema));
        let rows = session
            .client
            .rows(PREREQUISITES, &[&roles, &owners, &extensions, &schemas])
            .await
            .map_err(failed)?;
        errors_in(&rows)
    }

    /// Creates the missing tables and partitions. With `may_drop`, first drops the partitions that the source has lost.
    /// Returns whether anything has changed.
    pub(crate) async fn create_tables(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
        may_drop: bool,
    ) -> Result<bool> {
        let sink = &*session.client;
        let mut all = self.inventory(session, shapes).await?;
        all.refuse_repartitioned()?;
        let stale: Vec<_> = all
            .stale()
            .iter()
            .map(|(name, _)| name.to_string())
            .collect();
        if !stale.is_empty() {
            if !may_drop {
                return Ok(false);
            }
            sink.batch_execute(&format!("drop table {} cascade", stale.join(", ")))
                .await
                .map_err(failed)?;
            tracing::info!(
                partitions = stale.join(", "),
                "dropped partitions that the source no longer has"
            );
            all.sink = table_inventory::relations(sink).await?;
        }
        all.refuse_moved()?;
        if all.missing().is_empty() {
            return Ok(!stale.is_empty());
        }
        // Without `may_drop`, nothing would copy the rows of a table that is created here, or that attaching empties.
        for (name, relation) in all.missing() {
            if !may_drop && relation.place.is_none() {
                return Ok(false);
            }
            if !may_drop && all.sink.contains_key(name) {
                let has_rows = format!("select exists (select from {name})");
                if sink.value(&has_rows, &[]).await.map_err(failed)? {
                    return Ok(false);
                }
            }
        }
        refuse(&self.preflight(session, shapes).await?)?;
        let record = "insert into driftless.made_table select name, name <> all($2) from unnest($1) name \
            on conflict (name) do update set settled = excluded.settled";
        let (names, roots): (Vec<_>, Vec<_>) = all
            .missing()
            .iter()
            .map(|(name, one)| (name.text(), one.root.text()))
            .unzip();
        sink.rows(record, &[&names, &roots]).await.map_err(failed)?;
        let refused = self
            .restore(session, shapes, SchemaCopyStage::Tables)
            .await?
            .unwrap_or_default();
        let all = self.inventory(session, shapes).await?;
        let source = self.source.0.borrow().await?;
        if let Some((name, relation)) = all
            .missing()
            .iter()
            .find(|(name, _)| !all.sink.contains_key(name))
        {
            let attempt = format!("cannot create table {name} in the destination");
            return Err(match refused.first() {
                Some(why) => {
                    Error::refused(format!("{attempt}: {why}; correct that there, or {MANUAL}"))
                        .in_tables([relation.root.text()])
                }
                None => Error::transient(format!(
                    "{attempt}: pg_dump has left it out; if this lasts, {MANUAL}"
                )),
            });
        }
        all.attach(&source, sink, &names)
            .await
            .inspect(|()| source.give_back())?;
        tracing::info!(tables = names.len(), "created tables in the destination");
        Ok(true)
    }

    /// Creates the objects of `stage` that the destination lacks. Returns the errors of those that it has refused;
    /// `None` if it lacked nothing.
    pub(crate) async fn restore(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
        stage: SchemaCopyStage,
    ) -> Result<Option<Vec<String>>> {
        let all = self.inventory(session, shapes).await?;
        let dumps = self.dump(session, &all).await?;
        let mut skipped = foreign(&dumps.source, &all);
        // A table must be recorded before it is created. One that was dropped just now must not come back without rows.
        let in_sink = dumps.sink.entries.iter().chain(&dumps.sink.others);
        let in_sink: BTreeSet<_> = in_sink.map(PgDumpTocEntry::key).collect();
        let is_unrecorded = |entry: &PgDumpTocEntry| {
            let is_dropped = stage != SchemaCopyStage::Tables && !in_sink.contains(&entry.key());
            entry.kind == "TABLE"
                && (is_dropped
                    || !all.may_exist(&TableName::new(&entry.schema, &entry.name), stage))
        };
        skipped.extend(pg_dump_toc::with_dependents(
            &dumps.source.entries,
            is_unrecorded,
        ));
        // An existing table may have rows that do not belong into its new parent: see `TableInventory::attach`.
        let attaches_existing = |entry: &&PgDumpTocEntry| {
            entry.kind == "TABLE ATTACH"
                && in_sink.contains(&["TABLE", &entry.schema, &entry.name, ""])
        };
        skipped.extend(
            dumps
                .source
                .entries
                .iter()
                .filter(attaches_existing)
                .map(|entry| entry.id),
        );
        let is_due = |entry: &PgDumpTocEntry| match stage {
            // No role may read rows before their policies are there.
            SchemaCopyStage::Tables => {
                let is_grant = entry.kind == "ACL"
                    && ["TABLE ", "COLUMN "]
                        .iter()
                        .any(|on| entry.name.starts_with(on));
                !is_grant && !entry.is(&["CONSTRAINT", "FK CONSTRAINT", "INDEX"])
            }
            SchemaCopyStage::Types => {
                entry.is(&[
                    "SCHEMA",
                    "EXTENSION",
                    "COLLATION",
                    "TYPE",
                    "DOMAIN",
                    "FUNCTION",
                ]) || entry.kind == "ACL" && entry.name.starts_with("FUNCTION ")
            }
            SchemaCopyStage::Keys => entry.is(&["CONSTRAINT", "INDEX", "INDEX ATTACH"]),
            SchemaCopyStage::Consistent | SchemaCopyStage::Live => true,
        };
        let pairs = dumps.pairs(session, stage).into_iter();
        let lacking = pairs.filter(|(entry, there)| {
            there.is_none_or(|there| {
                entry.is_annotation() && !schema_diff::is_alike(entry, there, true)
            })
        });
        let due: Vec<_> = lacking
            .map(|(entry, _)| entry)
            .filter(|entry| is_due(entry) && !skipped.contains(&entry.id))
            .collect();
        if due.is_empty() {
            return Ok(None);
        }
        // Otherwise a function would belong to driftless's role, and might run with its rights.
        refuse(&self.prerequisites(session, &due).await?)?;
        let options: &[_] = if stage == SchemaCopyStage::Tables {
            &["--section=pre-data"]
        } else {
            &[]
        };
        dumps
            .source
            .restore(&self.sink.0, &due, options)
            .await
            .map(Some)
    }

    /// Returns how the destination differs from what it should have at `stage`, with statements. These are errors,
    /// unless they concern tables that the operator has created. Unless it `counts_additions`, leaves out what
    /// [`Self::restore`] would bring.
    pub(crate) async fn differences(
        &self,
        session: &DestinationSession,
        shapes: &[Arc<TableDefinition>],
        stage: SchemaCopyStage,
        counts_additions: bool,
    ) -> Result<Vec<CheckFinding>> {
        let mut all = self.inventory(session, shapes).await?;
        let owned: Vec<_> = shapes
            .iter()
            .map(|shape| TableDefinition::clone(shape))
            .collect();
        let counterparts = catalog::counterparts(&session.client, &owned).await?;
        let mut found = all.take_replaced(&counterparts);
        let dumps = self.dump(session, &all).await?;
        let level = |foreign: &BTreeSet<u32>, entry: &PgDumpTocEntry| {
            if foreign.contains(&entry.id) {
                FindingSeverity::Warning
            } else {
                FindingSeverity::Error
            }
        };
        let [ours, theirs] = [&dumps.source, &dumps.sink].map(|archive| foreign(archive, &all));
        let known: BTreeSet<_> = dumps
            .source
            .entries
            .iter()
            .chain(&dumps.source.others)
            .map(PgDumpTocEntry::key)
            .collect();
        for (name, _) in all
            .orphans()
            .filter(|(name, _)| catalog::covers(&self.patterns, &name.schema, &name.name))
        {
            let what = format!(
                "only the destination has table {name}; drop it if the source has lost it on purpose"
            );
            found.push(CheckFinding::warning(
                what,
                format!("drop table {name} cascade;"),
            ));
        }
        let mut last = Vec::new();
        for extra in dumps
            .sink
            .entries
            .iter()
            .rev()
            .filter(|entry| !known.contains(&entry.key()))
        {
            let advice = match &*extra.kind {
                "COMMENT" | "TABLE ATTACH" | "INDEX ATTACH" | "SEQUENCE OWNED BY" => continue,
                "ACL" => schema_diff::in_place(
                    &PgDumpTocEntry {
                        sql: String::new(),
                        ..extra.clone()
                    },
                    extra,
                )
                .unwrap_or_default(),
                "ROW SECURITY" => extra.sql.replace(" ENABLE ROW ", " DISABLE ROW "),
                _ => dumps.sink.removal(extra).await?,
            };
            // A further view or function hinders no application.
            let level = if extra.is_part() && extra.kind != "SEQUENCE" {
                level(&theirs, extra)
            } else {
                FindingSeverity::Warning
            };
            // Rows may be found by it until the table has its new primary key.
            let list = if extra.is(&["CONSTRAINT", "INDEX"]) && extra.sql.contains(" UNIQUE ") {
                &mut last
            } else {
                &mut found
            };
            list.push(CheckFinding::new(
                level,
                format!("only the destination has {extra}"),
                advice,
            ));
        }
        let pairs = dumps.pairs(session, stage).into_iter();
        for (entry, there) in pairs
            .filter(|(entry, there)| counts_additions || !schema_diff::is_addition(entry, *there))
        {
            let Some(there) = there else {
                found.push(CheckFinding::new(
                    level(&ours, entry),
                    format!("the destination lacks {entry}"),
                    &entry.sql,
                ));
                continue;
            };
            let name = TableName::new(&entry.schema, &entry.name);
            let shape = all.shapes.get(&name).filter(|_| entry.kind == "TABLE");
            let altered = shape.and_then(|shape| {
                schema_diff::alterations(
                    shape,
                    counterparts.iter().find(|one| one.table_name() == name)?,
                )
            });
            let is_alike = schema_diff::is_alike(entry, there, dumps.is_same_version);
            if is_alike && (dumps.is_same_version || altered.is_none()) {
                continue;
            }
            let advice = match altered.or_else(|| schema_diff::in_place(entry, there)) {
                Some(statements) => statements,
                None => format!("{} {}", dumps.sink.removal(there).await?, entry.sql),
            };
            found.push(CheckFinding::new(
                level(&ours, entry),
                format!("the destination differs in {entry}"),
                advice,
            ));
        }
        Ok(found
            .into_iter()
            .chain(last)
            .map(|one| CheckFinding {
                advice: schema_diff::one_line(&one.advice),
                ..one
            })
            .collect())
    }
}

/// Reads rows that have a fault and its remedy.
fn errors_in(rows: &[tokio_postgres::Row]) -> Result<Vec<CheckFinding>> {
    let error = |row| {
        Ok(CheckFinding::error(
            get::<String>(row, 0)?,
            get::<String>(row, 1)?,
        ))
    };
    rows.iter().map(error).collect()
}

fn refuse(findings: &[CheckFinding]) -> Result<()> {
    if findings.is_empty() {
        return Ok(());
    }
    let what = join_findings(findings);
    Err(Error::config(format!(
        "cannot copy the schema to the destination: {what}; or {MANUAL}"
    )))
}

/// Refreshes the materialized views that `patterns` cover. Returns a warning for each that fails.
pub(crate) async fn refresh_views(
    sink: &Client,
    patterns: &[TablePattern],
) -> Result<Vec<CheckFinding>> {
    let mut found = Vec::new();
    sink.send("reset row_security");
    for row in sink.rows(MATERIALIZED, &[]).await.map_err(failed)? {
        let name = TableName {
            schema: get(&row, 0)?,
            name: get(&row, 1)?,
        };
        let sql = format!("refresh materialized view {name}");
        if catalog::covers(patterns, &name.schema, &name.name)
            && let Err(error) = sink.batch_execute(&sql).await
        {
            found.push(CheckFinding::warning(
                translate_of_rows(&error, format!("refresh {name}")).to_string(),
                sql,
            ));
        }
    }
    Ok(found)
}

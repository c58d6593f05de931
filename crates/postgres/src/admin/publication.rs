//! Manages the publication of a stream, so that it contains exactly the replicated tables.
//!
//! The source refuses UPDATEs and DELETEs of some tables while they are published, see `write_obstacles`. So driftless
//! adds the tables and checks them in one transaction, while the tables are locked, and rolls back if a write would fail.
//! `withdraw_unwritable` removes a table that a migration makes unsafe later. Invariants: the publication
//! never uses FOR ALL TABLES, IN SCHEMA, row filters or column lists. It publishes the changes of a partition under the
//! root table's name.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::error::{Error, Result};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::write_obstacles;
use crate::errors::{LOCKED, translate};
use crate::session::source_locks::{QUERY_PATIENCE, interrupt_autovacuum, repeat_while_locked};
use crate::session::{QueryParameters, TypedQueries as _};
use crate::sql_name::{TableName, quoted};

/// The state of a publication, as the catalog shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublicationState {
    /// Whether the publication is FOR ALL TABLES.
    pub all_tables: bool,
    /// Schemas that the publication publishes as a whole.
    pub schemas: Vec<String>,
    /// Whether the publication has the options that driftless needs: it publishes inserts, updates, deletes and
    /// truncates, and has `publish_via_partition_root`.
    pub complete: bool,
    /// The publication's tables, and whether each has a filter for rows or columns.
    pub tables: BTreeMap<TableName, bool>,
    /// A text that changes whenever an option of the publication is set.
    pub version: String,
    /// For each table, a number that changes whenever the table is added or gets another filter.
    pub entries: BTreeMap<TableName, u32>,
}

impl PublicationState {
    /// Whether all rows and columns of table `name` in `schema` are published.
    pub fn publishes(&self, schema: &str, name: &str) -> bool {
        self.all_tables
            || self.schemas.iter().any(|published| published == schema)
            || self.tables.get(&TableName::new(schema, name)) == Some(&false)
    }

    /// Whether the publication has the options that driftless needs, and publishes `table` unfiltered.
    pub(crate) fn streams_all_changes(&self, table: &TableName) -> bool {
        self.complete && self.publishes(&table.schema, &table.name)
    }

    /// Returns a text that changes whenever the publication's options or its entry for `table` change. If the text has
    /// changed, the stream may have missed changes of the table.
    pub fn fingerprint(&self, table: &TableName) -> String {
        format!(
            "{}.{}",
            self.version,
            self.entries.get(table).copied().unwrap_or_default()
        )
    }
}

/// Reads the state of the publication `name`; `None` if it does not exist.
pub async fn inspect(client: &Client, name: &str) -> Result<Option<PublicationState>> {
    let read = async {
        // Columns that only later versions of PostgreSQL have are read through JSON, where a missing column is null.
        // Schemas are read through `pg_depend`, because version 14 has no `pg_publication_namespace`.
        let own = "select puballtables, pubinsert and pubupdate and pubdelete and pubtruncate and pubviaroot, \
               oid || '.' || xmin::text, array(select n.nspname::text from pg_catalog.pg_depend p \
                 join pg_catalog.pg_depend s using (classid, objid) \
                 join pg_catalog.pg_namespace n on (n.tableoid, n.oid) = (s.refclassid, s.refobjid) \
                 where (p.refclassid, p.refobjid) = (pub.tableoid, pub.oid) order by 1) \
             from pg_catalog.pg_publication pub where pubname = $1";
        let sql = "select n.nspname::text, c.relname::text, \
               coalesce(j->>'prqual', j->>'prattrs') is not null or coalesce((j->>'prexcept')::bool, false), r.oid \
             from pg_catalog.pg_publication_rel r join pg_catalog.pg_class c on c.oid = r.prrelid \
               join pg_catalog.pg_namespace n on n.oid = c.relnamespace, lateral pg_catalog.to_jsonb(r) j \
             where r.prpubid = (select oid from pg_catalog.pg_publication where pubname = $1)";
        let name: QueryParameters<'_> = &[&name];
        let (row, published) = tokio::join!(client.first_row(own, name), client.rows(sql, name));
        let Some(row) = row? else { return Ok(None) };
        let mut tables = BTreeMap::new();
        let mut entries = BTreeMap::new();
        for row in published? {
            let table = TableName {
                schema: row.try_get(0)?,
                name: row.try_get(1)?,
            };
            entries.insert(table.clone(), row.try_get(3)?);
            tables.insert(table, row.try_get(2)?);
        }
        let all_tables = row.try_get(0)?;
        let complete = row.try_get(1)?;
        let version = row.try_get(2)?;
        let schemas = row.try_get(3)?;
        Ok(Some(PublicationState {
            all_tables,
            schemas,
            complete,
            tables,
            version,
            entries,
        }))
    };
    read.await
        .map_err(|error: tokio_postgres::Error| translate(&error, "inspect a publication"))
}

const OPTIONS: &str =
    "publish = 'insert, update, delete, truncate', publish_via_partition_root = true";

/// Returns the statements that make the publication `name` publish exactly the tables `wanted`. The list is empty if
/// nothing must change. `state` is the publication's present state, or `None` if it does not exist.
pub fn plan(
    name: &str,
    state: Option<&PublicationState>,
    wanted: &BTreeSet<TableName>,
) -> Result<Vec<String>> {
    let publication = quoted(name);
    if wanted.is_empty() {
        return Err(Error::config(format!(
            "cannot set up publication {name}: there is no table to publish"
        )));
    }
    let Some(state) = state else {
        return Ok(vec![format!(
            "create publication {publication} for table {} with ({OPTIONS})",
            list(wanted)
        )]);
    };
    if state.all_tables {
        return Err(Error::config(format!(
            "cannot set up publication {name}: it publishes all tables, but must publish only the copied ones; if no \
             other program uses the publication, run: drop publication {publication}"
        )));
    }
    let mut statements = Vec::new();
    if !state.complete {
        statements.push(format!("alter publication {publication} set ({OPTIONS})"));
    }
    if !state.schemas.is_empty() {
        let schemas: Vec<_> = state.schemas.iter().map(|schema| quoted(schema)).collect();
        statements.push(format!(
            "alter publication {publication} drop tables in schema {}",
            schemas.join(", ")
        ));
    }
    let gone = state
        .tables
        .iter()
        .filter(|(table, filtered)| **filtered || !wanted.contains(table));
    let gone = list(gone.map(|(table, _)| table));
    if !gone.is_empty() {
        statements.push(format!("alter publication {publication} drop table {gone}"));
    }
    let new = list(
        wanted
            .iter()
            .filter(|table| state.tables.get(table) != Some(&false)),
    );
    if !new.is_empty() {
        statements.push(format!("alter publication {publication} add table {new}"));
    }
    Ok(statements)
}

/// Lists `tables` for an SQL statement, each after `only`. Without `only`, the server would also publish the tables
/// that inherit from them, even those without a replica identity.
fn list<'t>(tables: impl IntoIterator<Item = &'t TableName>) -> String {
    tables
        .into_iter()
        .map(|table| format!("only {table}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Makes the publication `name` publish exactly `tables`. Returns whether it had to be changed.
///
/// # Errors
/// Config, with the statements to run, if `manage` is off or the role lacks the right. Config, with the tables' names,
/// if their updates would fail. In both cases the publication stays unchanged.
pub async fn ensure(
    client: &Client,
    name: &str,
    tables: &[TableName],
    manage: bool,
) -> Result<bool> {
    let wanted: BTreeSet<_> = tables.iter().cloned().collect();
    let state = inspect(client, name).await?;
    let statements = plan(name, state.as_ref(), &wanted)?;
    let attempt = format!("set up publication {name}");
    if statements.is_empty() {
        return require_writable(client, &wanted, &attempt)
            .await
            .map(|()| false);
    }
    let by_hand = statements.join("; ");
    if !manage {
        require_writable(client, &wanted, &attempt).await?;
        return Err(Error::config(format!(
            "cannot {attempt}: manage.publication is off; run: {by_hand}"
        )));
    }

    let state = state.unwrap_or_default();
    let mut added = tables.to_vec();
    added.retain(|table| !state.streams_all_changes(table));
    let removed = state.tables.keys().filter(|table| !wanted.contains(table));
    let locked: Vec<_> = added.iter().chain(removed).cloned().collect();
    let change = || async {
        // The stream must find the publication in the log before the slot's first position. So the commit must not be
        // asynchronous.
        client.send("begin; set local synchronous_commit = local");
        let changed = async {
            let altered = client.batch_execute(&by_hand).await;
            altered.map_err(|error| with_remedy(&error, &attempt, &by_hand))?;
            require_writable(client, &wanted, &attempt).await?;
            write_obstacles::ask_server(client, &added, &attempt).await
        };
        let changed = changed.await;
        let end = if changed.is_ok() {
            "commit"
        } else {
            "rollback"
        };
        let ended = client.batch_execute(end).await;
        if matches!(&changed, Err(error) if error.code() == Some(LOCKED)) {
            interrupt_autovacuum(client, &locked).await?;
        }
        changed.and(ended.map_err(|error| translate(&error, &attempt)))
    };
    repeat_while_locked(QUERY_PATIENCE, change).await?;
    Ok(true)
}

/// Translates the error of the `statements` that change a publication.
fn with_remedy(error: &tokio_postgres::Error, attempt: &str, statements: &str) -> Error {
    let translated = translate(error, attempt);
    match error.code() {
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Error::config(format!(
            "{translated}; run as the owner of the tables: {statements}"
        )),
        // Not a Config error: after the standby is promoted, the role may write.
        Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Error::refused(translated.to_string()),
        _ => translated,
    }
}

/// Removes the publication `name`. Returns whether it existed.
pub async fn drop(client: &Client, name: &str) -> Result<bool> {
    let there = inspect(client, name).await?.is_some();
    if there {
        let sql = format!("drop publication if exists {}", quoted(name));
        client
            .batch_execute(&sql)
            .await
            .map_err(|error| translate(&error, format!("drop publication {name}")))?;
    }
    Ok(there)
}

/// Returns a string that changes when the publication is altered, or when one of its tables is renamed or dropped. The
/// query is cheap.
pub async fn version(client: &Client, name: &str) -> Result<String> {
    let sql = "select coalesce((select p.oid || '.' || p.xmin || '.' || coalesce((select \
           sum(pg_catalog.hashtextextended(r.oid || ' ' || r.prrelid::pg_catalog.regclass, 0)) \
           from pg_catalog.pg_publication_rel r where r.prpubid = p.oid), 0) \
         from pg_catalog.pg_publication p where p.pubname = $1), '')";
    client
        .value(sql, &[&name])
        .await
        .map_err(|error| translate(&error, "inspect a publication"))
}

/// Removes from the publication `name` all tables whose updates the server refuses while they are published. Does
/// nothing if `manage` is false, if the role may not alter the publication, or while another session holds a lock that
/// prevents it. Cancel-safe.
pub(crate) async fn withdraw_unwritable(client: &Client, name: &str, manage: bool) -> Result<()> {
    if !manage {
        return Ok(());
    }
    let unwritable = write_obstacles::in_publication(client, name).await?;
    let ignored = [
        SqlState::INSUFFICIENT_PRIVILEGE,
        SqlState::UNDEFINED_OBJECT,
        SqlState::UNDEFINED_TABLE,
        SqlState::LOCK_NOT_AVAILABLE,
    ];
    // Each table has its own transaction, so that one that is locked does not keep the others from being written.
    for of_table in unwritable.chunk_by(|one, next| one.root == next.root) {
        let table = std::slice::from_ref(&of_table[0].root);
        interrupt_autovacuum(client, table).await?;
        // Without `begin`, the server rolls back after an error by itself. A cancelled future could not do that.
        let sql = format!(
            "set local synchronous_commit = local; {}",
            removal_statement(name, table)
        );
        match client.batch_execute(&sql).await {
            Ok(()) => tracing::error!(
                "driftless removed a table from the publication, and copies it again once it is corrected: {}",
                write_obstacles::explain(of_table)
            ),
            // `slot_monitor` looks for such tables again, and logs the statement that an operator must run.
            Err(error) if error.code().is_some_and(|code| ignored.contains(code)) => {}
            Err(error) => return Err(translate(&error, "take a table out of the publication")),
        }
    }
    Ok(())
}

/// Returns the statement that takes `tables` out of the publication `name`.
pub(crate) fn removal_statement(name: &str, tables: &[TableName]) -> String {
    format!(
        "alter publication {} drop table {}",
        quoted(name),
        list(tables)
    )
}

/// Calls [`withdraw_unwritable`], and fails if table `oid` is still published afterwards. The stream calls this when it
/// receives a change that was made while table `oid` had no key.
///
/// # Errors
/// PositionLost if the table has a key again. Refused if only an operator can take it out of the publication.
pub(crate) async fn withdraw(
    client: &Client,
    (name, manage): (&str, bool),
    oid: u32,
) -> Result<()> {
    withdraw_unwritable(client, name, manage).await?;
    let sql = "select exists (select from pg_catalog.pg_publication_rel r \
         join pg_catalog.pg_publication p on p.oid = r.prpubid where p.pubname = $1 and r.prrelid = $2)";
    let is_published: Result<bool, _> = client.value(sql, &[&name, &oid]).await;
    if !is_published.map_err(|error| translate(&error, "inspect a publication"))? {
        return Ok(());
    }
    let keyless = write_obstacles::roots(&write_obstacles::in_publication(client, name).await?);
    if keyless.is_empty() {
        let why = "the table had no key for a while, so the replica lacks some of its changes: a resync follows";
        return Err(Error::position_lost(why));
    }
    Err(Error::refused(format!(
        "the table has lost its key, so the source refuses updates to the table while it is published; give the table \
         a primary key again, or run: {}",
        removal_statement(name, &keyless)
    )))
}

async fn require_writable(
    client: &Client,
    tables: &BTreeSet<TableName>,
    attempt: &str,
) -> Result<()> {
    let unpublishable = write_obstacles::in_tables(client, tables).await?;
    if unpublishable.is_empty() {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot {attempt}: {}",
        write_obstacles::explain(&unpublishable)
    )))
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;

    use super::*;

    fn tables(names: &[&str]) -> BTreeSet<TableName> {
        names
            .iter()
            .map(|name| TableName::new("public", *name))
            .collect()
    }

    fn publishing(names: &[&str]) -> PublicationState {
        PublicationState {
            complete: true,
            tables: tables(names).into_iter().map(|t| (t, false)).collect(),
            ..PublicationState::default()
        }
    }

    #[test]
    fn plan_publishes_exactly_the_wanted_tables() {
        let filtered = PublicationState {
            tables: [(TableName::new("public", "a"), true)]
                .into_iter()
                .collect(),
            schemas: vec!["s".into()],
            ..publishing(&[])
        };
        for (state, expected) in [
            (publishing(&["a", "b"]), vec![]),
            (
                publishing(&["a"]),
                vec![r#"alter publication "p" add table only "public"."b""#],
            ),
            (
                publishing(&["a", "b", "c"]),
                vec![r#"alter publication "p" drop table only "public"."c""#],
            ),
            (
                PublicationState {
                    complete: false,
                    ..publishing(&["a", "b"])
                },
                vec![
                    r#"alter publication "p" set (publish = 'insert, update, delete, truncate', publish_via_partition_root = true)"#,
                ],
            ),
            (
                filtered,
                vec![
                    r#"alter publication "p" drop tables in schema "s""#,
                    r#"alter publication "p" drop table only "public"."a""#,
                    r#"alter publication "p" add table only "public"."a", only "public"."b""#,
                ],
            ),
        ] {
            assert_eq!(
                plan("p", Some(&state), &tables(&["a", "b"])).unwrap(),
                expected,
                "{state:?}"
            );
        }
    }

    #[test]
    fn names_are_quoted_and_an_all_tables_publication_is_refused() {
        let made = plan("p", None, &tables(&["a\"; drop table b"])).unwrap();
        assert!(
            made[0].starts_with(
                r#"create publication "p" for table only "public"."a""; drop table b" with"#
            ),
            "{made:?}"
        );
        let all = PublicationState {
            all_tables: true,
            ..PublicationState::default()
        };
        assert_eq!(
            plan("p", Some(&all), &tables(&["a"])).unwrap_err().kind(),
            ErrorKind::Config
        );
        assert!(plan("p", None, &tables(&[])).is_err());
    }
}

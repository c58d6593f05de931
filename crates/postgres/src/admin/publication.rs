//! Manages the publication of a stream, so that it contains exactly the replicated tables.
//!
//! If a published table has no replica identity, the source refuses UPDATEs and DELETEs on it. So driftless adds the
//! tables and checks their identities in one transaction, while the tables are locked. If a table has no identity,
//! driftless rolls back. `withdraw_keyless` removes a table that loses its key later. Invariants: the publication
//! never uses FOR ALL TABLES, IN SCHEMA, row filters or column lists. It publishes the changes of a partition under the
//! root table's name.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::error::{Error, Result};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row};

use crate::errors::translate;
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
/// if tables lack a usable replica identity. In both cases the publication stays unchanged.
pub async fn ensure(
    client: &Client,
    name: &str,
    tables: &[TableName],
    manage: bool,
) -> Result<bool> {
    let wanted: BTreeSet<_> = tables.iter().cloned().collect();
    let statements = plan(name, inspect(client, name).await?.as_ref(), &wanted)?;
    let attempt = format!("set up publication {name}");
    if statements.is_empty() {
        return require_replica_identity(client, &wanted, &attempt)
            .await
            .map(|()| false);
    }
    let by_hand = statements.join("; ");
    if !manage {
        require_replica_identity(client, &wanted, &attempt).await?;
        return Err(Error::config(format!(
            "cannot {attempt}: manage.publication is off; run: {by_hand}"
        )));
    }
    let run = async {
        // The stream must find the publication in the log before the slot's first position. So the commit must not be
        // asynchronous.
        client.send("begin; set local synchronous_commit = local");
        client.batch_execute(&by_hand).await
    };
    let changed = match run.await {
        Ok(()) => require_replica_identity(client, &wanted, &attempt).await,
        Err(error) => {
            let code = error.code().cloned();
            let error = translate(&error, &attempt);
            Err(match code {
                Some(SqlState::INSUFFICIENT_PRIVILEGE) => Error::config(format!(
                    "{error}; run as the owner of the tables: {by_hand}"
                )),
                // Not a Config error: after the standby is promoted, the role may write.
                Some(SqlState::READ_ONLY_SQL_TRANSACTION) => Error::refused(error.to_string()),
                _ => error,
            })
        }
    };
    let end = if changed.is_ok() {
        "commit"
    } else {
        "rollback"
    };
    let ended = client
        .batch_execute(end)
        .await
        .map_err(|error| translate(&error, &attempt));
    changed.and(ended).map(|()| true)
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

/// SQL condition: table `c` has no replica identity. As in the server (RelationGetIndexList), a key counts only if it
/// is valid, unique and not deferrable. A partitioned table has no rows of its own, so apply the condition to its leaf
/// partitions.
const NO_REPLICA_IDENTITY: &str = "c.relkind = 'r' and c.relreplident <> 'f' and not exists ( \
     select from pg_catalog.pg_index i where i.indrelid = c.oid and i.indisvalid and i.indisunique and i.indimmediate \
       and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident else false end)";

/// Finds tables of the publication `name` whose updates and deletes the server refuses, because these tables have lost
/// their key.
pub(crate) async fn keyless_tables(client: &Client, name: &str) -> Result<Vec<TableName>> {
    let sql = format!(
        "select n.nspname::text, t.relname::text from pg_catalog.pg_publication p \
           join pg_catalog.pg_publication_rel r on r.prpubid = p.oid join pg_catalog.pg_class t on t.oid = r.prrelid \
           join pg_catalog.pg_namespace n on n.oid = t.relnamespace \
         where p.pubname = $1 and (p.pubupdate or p.pubdelete) and exists (select from ( \
             select t.oid union select relid from pg_catalog.pg_partition_tree(t.oid)) leaf \
           join pg_catalog.pg_class c using (oid) where {NO_REPLICA_IDENTITY}) order by 1, 2"
    );
    names(client.rows(&sql, &[&name]).await)
}

/// Removes from the publication `name` all tables that have lost their key. While such a table is published, the server
/// refuses the application's updates of it. Does nothing if `manage` is false, if the role may not alter the
/// publication, or while another session holds a lock that prevents it.
pub(crate) async fn withdraw_keyless(client: &Client, name: &str, manage: bool) -> Result<()> {
    let keyless = if manage {
        keyless_tables(client, name).await?
    } else {
        Vec::new()
    };
    if keyless.is_empty() {
        return Ok(());
    }
    let done = alter(client, "2s", &removal_statement(name, &keyless)).await;
    let ignored = [
        SqlState::INSUFFICIENT_PRIVILEGE,
        SqlState::UNDEFINED_OBJECT,
        SqlState::LOCK_NOT_AVAILABLE,
    ];
    match done {
        Ok(()) => tracing::error!(
            tables = keyless
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", "),
            "some tables have lost their key: driftless removed them from the publication, so that the source accepts \
             their updates; give them a primary key, and driftless copies them again"
        ),
        // Ignore the error: `slot_monitor` looks for such tables again, and logs the statement that an operator must
        // run.
        Err(error) if error.code().is_some_and(|code| ignored.contains(code)) => {}
        Err(error) => {
            return Err(translate(
                &error,
                "take tables without a key out of the publication",
            ));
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

/// Calls [`withdraw_keyless`], and fails if table `oid` is still published afterwards. The stream calls this when it
/// receives a change that was made while table `oid` had no key.
///
/// # Errors
/// PositionLost if the table has a key again. Refused if only an operator can take it out of the publication.
pub(crate) async fn withdraw(
    client: &Client,
    (name, manage): (&str, bool),
    oid: u32,
) -> Result<()> {
    withdraw_keyless(client, name, manage).await?;
    let sql = "select exists (select from pg_catalog.pg_publication_rel r \
         join pg_catalog.pg_publication p on p.oid = r.prpubid where p.pubname = $1 and r.prrelid = $2)";
    let is_published: Result<bool, _> = client.value(sql, &[&name, &oid]).await;
    if !is_published.map_err(|error| translate(&error, "inspect a publication"))? {
        return Ok(());
    }
    let keyless = keyless_tables(client, name).await?;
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

/// Runs the statements `sql` in one transaction. Cancel-safe.
///
/// Sends all statements as one query, without `begin`. The server runs such a query as one transaction, and rolls it
/// back after an error. With `begin`, the client would have to send `rollback`. A cancelled future cannot do that, so
/// the session would stay in a failed transaction.
async fn alter(
    client: &Client,
    lock_timeout: &str,
    sql: &str,
) -> Result<(), tokio_postgres::Error> {
    client
        .batch_execute(&format!("set local lock_timeout = '{lock_timeout}'; {sql}"))
        .await
}

/// Finds the tables in `tables`, and their partitions, whose updates would fail if they were published.
pub(crate) async fn without_identity(
    client: &Client,
    tables: &BTreeSet<TableName>,
) -> Result<Vec<TableName>> {
    let (schemas, names_of): (Vec<_>, Vec<_>) = tables
        .iter()
        .map(|t| (t.schema.as_str(), t.name.as_str()))
        .unzip();
    let sql = format!(
        "with wanted as (select c.oid from unnest($1::text[], $2::text[]) w(s, t) join pg_catalog.pg_namespace n on \
         n.nspname = w.s join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = w.t), leaves as (select \
         oid from wanted union select p.relid from wanted, pg_catalog.pg_partition_tree(wanted.oid) p) select \
         n.nspname::text, c.relname::text from leaves join pg_catalog.pg_class c using (oid) join \
         pg_catalog.pg_namespace n on n.oid = c.relnamespace where {NO_REPLICA_IDENTITY} order by 1, 2"
    );
    names(client.rows(&sql, &[&schemas, &names_of]).await)
}

fn names(rows: Result<Vec<Row>, tokio_postgres::Error>) -> Result<Vec<TableName>> {
    let name = |row: &Row| {
        Ok(TableName {
            schema: row.try_get(0)?,
            name: row.try_get(1)?,
        })
    };
    let names = rows.and_then(|rows| {
        rows.iter()
            .map(name)
            .collect::<Result<_, tokio_postgres::Error>>()
    });
    names.map_err(|error| translate(&error, "check the replica identity of tables"))
}

async fn require_replica_identity(
    client: &Client,
    tables: &BTreeSet<TableName>,
    attempt: &str,
) -> Result<()> {
    let keyless: Vec<_> = without_identity(client, tables)
        .await?
        .iter()
        .map(ToString::to_string)
        .collect();
    if keyless.is_empty() {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot {attempt}: these tables have no replica identity, so the source would refuse their updates and \
         deletes: {}; give each a primary key that is not deferrable, or run: alter table <table> replica identity \
         full",
        keyless.join(", ")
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

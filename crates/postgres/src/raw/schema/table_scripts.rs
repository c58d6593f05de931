//! Records the statements of `pg_dump` in the definitions of tables.
//!
//! A topic and a journal are read when the source may be gone, so they must bring the means to create each table.
//! Invariant: a dump that fails stops no rows. The table then keeps its last script, or has none.

use std::collections::{BTreeSet, HashMap};

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use parking_lot::Mutex;
use tokio_postgres::Client;

use super::pg_dump_toc::{self, PgDumpTocEntry};
use super::{SchemaDumpCache, pg_dump_archive, table_inventory};
use crate::sql_name::{TableName, literal, quoted, unless};
use crate::table_definition::{CreateTableScript, TableDefinition};
use crate::{PostgresConnector, table_fingerprint};

/// LIMIT: how often a dump is tried. It gives way to each migration.
const ATTEMPTS: usize = 3;
const UNRECORDED: &str = "the schema is not recorded, so an applier of the topic or a `restore` cannot create the tables";

/// The scripts of one source.
pub(crate) struct TableScriptCache {
    dump: SchemaDumpCache,
    /// Each table as it was at its last dump, by its object id.
    known: Mutex<HashMap<u32, TableDefinition>>,
    /// The object ids of those whose definition has changed since the last [`Self::take_redefined`].
    redefined: Mutex<BTreeSet<u32>>,
    /// The last error that was logged.
    failure: Mutex<Option<String>>,
}

impl TableScriptCache {
    pub(crate) fn new(source: PostgresConnector) -> Self {
        let (known, redefined, failure) = Default::default();
        Self {
            dump: SchemaDumpCache(source, Mutex::default()),
            known,
            redefined,
            failure,
        }
    }

    /// Gives each of `shapes` its current script. `client` is a session at the source.
    pub(crate) async fn attach(&self, client: &Client, shapes: &mut [TableDefinition]) {
        let mut failure = None;
        for _ in 0..ATTEMPTS {
            failure = Box::pin(self.refresh(client, shapes)).await.err();
            if failure
                .as_ref()
                .is_none_or(|error| !error.kind().is_transient())
            {
                break;
            }
        }
        let failure = failure.map(|error| error.to_string());
        let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
        if let Some(error) = failure.filter(|error| Some(error) != before.as_ref()) {
            tracing::warn!(error, "{UNRECORDED}");
        }
        let known = self.known.lock();
        for shape in shapes {
            shape.script = known
                .get(&shape.oid)
                .map(|known| known.script.clone())
                .unwrap_or_default();
        }
    }

    /// The same for one table of the stream. Asks the source only if the columns have changed.
    pub(crate) async fn attach_known(&self, client: &Client, shape: &mut TableDefinition) {
        let known = self
            .known
            .lock()
            .get(&shape.oid)
            .filter(|known| known.columns == shape.columns)
            .cloned();
        match known {
            Some(known) => shape.script = known.script,
            None => self.attach(client, std::slice::from_mut(shape)).await,
        }
    }

    /// Returns the tables for which a dump has found another definition since the last call.
    pub(crate) fn take_redefined(&self) -> Vec<TableDefinition> {
        let oids = std::mem::take(&mut *self.redefined.lock());
        oids.iter()
            .filter_map(|oid| self.known.lock().get(oid).cloned())
            .collect()
    }

    async fn refresh(&self, client: &Client, shapes: &[TableDefinition]) -> Result<()> {
        let all = table_inventory::relations(client).await?;
        let exists: BTreeSet<u32> = all.values().map(|one| one.oid).collect();
        self.known.lock().retain(|oid, _| exists.contains(oid));
        let wanted: BTreeSet<u32> = self
            .known
            .lock()
            .keys()
            .copied()
            .chain(shapes.iter().map(|one| one.oid))
            .collect();
        let is_wanted = |name: &TableName| wanted.contains(&all[name].oid);
        let (archive, _) = self.dump.get(client, &all, &is_wanted, &[]).await?;
        for shape in shapes {
            let now = TableDefinition {
                script: script(&archive.entries, shape.oid),
                ..shape.clone()
            };
            let definition = table_fingerprint::definition(&now);
            let before = self.known.lock().insert(shape.oid, now);
            if before.as_ref().and_then(table_fingerprint::definition) != definition {
                self.redefined.lock().insert(shape.oid);
            }
        }
        Ok(())
    }
}

/// Returns a warning if `pg_dump` cannot read the server of `client`.
pub(crate) async fn finding(client: &Client) -> Result<Option<CheckFinding>> {
    let major = crate::catalog::version(client).await? / 10_000;
    let error = pg_dump_archive::require_version(major.cast_signed())
        .await
        .err();
    Ok(error.map(|error| CheckFinding::warning(UNRECORDED, error.to_string())))
}

/// Returns the script of the table `oid`. Keys and indexes are built later, so it has only what they need.
fn script(all: &[PgDumpTocEntry], oid: u32) -> CreateTableScript {
    let Some(table) = all
        .iter()
        .find(|entry| entry.kind == "TABLE" && entry.oid == oid)
    else {
        return CreateTableScript::default();
    };
    let mut chosen = BTreeSet::from([table.id]);
    for entry in all {
        let is_part = entry.is(&[
            "CHECK CONSTRAINT",
            "CONSTRAINT",
            "DEFAULT",
            "INDEX",
            "SEQUENCE",
        ]);
        if is_part && entry.needs.contains(&table.id)
            || entry.kind == "SEQUENCE OWNED BY" && entry.needs.iter().any(|id| chosen.contains(id))
        {
            chosen.insert(entry.id);
        }
    }
    for entry in all.iter().rev() {
        if chosen.contains(&entry.id) {
            chosen.extend(&entry.needs);
        }
    }
    let due = all.iter().filter(|entry| chosen.contains(&entry.id));
    let due = due.filter(|entry| !entry.is(&["CHECK CONSTRAINT", "CONSTRAINT", "INDEX"]));
    let own = pg_dump_toc::with_dependents(due.clone(), |entry| entry.id == table.id);
    let statements = |is_own| {
        due.clone()
            .filter(|entry| own.contains(&entry.id) == is_own)
            .map(statement)
            .collect()
    };
    CreateTableScript {
        needs: statements(false),
        table: statements(true),
    }
}

fn statement(entry: &PgDumpTocEntry) -> String {
    let sql = match entry.sql.rsplit_once("\nALTER ") {
        // The roles may be gone with the source. But such a function must not get the rights of driftless's role.
        Some((sql, last)) if last.contains(" OWNER TO ") && !sql.contains(" SECURITY DEFINER") => {
            sql.trim_end()
        }
        _ => &entry.sql,
    };
    match (&*entry.kind, sql.split_once("\nPARTITION BY ")) {
        // Neither a topic nor a journal brings new partitions.
        ("TABLE", Some((columns, rest))) => {
            format!("{columns};{}", rest.split_once(";\n").unwrap_or_default().1)
        }
        // The server checks the right to create a schema before it sees that there is one.
        ("SCHEMA", _) => {
            let name = literal(&quoted(&entry.name));
            let sql = literal(sql);
            unless(
                &format!("to_regnamespace({name}) is not null"),
                &format!("execute {sql}"),
            )
        }
        _ => sql.to_owned(),
    }
}

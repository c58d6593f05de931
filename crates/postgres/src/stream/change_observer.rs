//! Shows the changes of a database without leaving a trace there: [`driftless_core::source::Source::spectate`].
//!
//! pgoutput needs a publication, which would outlive a killed process. So this reads `test_decoding` through a temporary
//! slot, which the server drops with the session. That plugin tells a commit's time only after its changes, so each
//! change has the time at which it was read.

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, SourceTable};
use driftless_core::source::{BoxedFuture, ChangeObserver};
use driftless_core::timing_settings::wall_clock;
use futures_util::TryStreamExt as _;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, RowStream};

use crate::admin::server_settings::{ServerSettings, last_slot, require_decoding};
use crate::catalog::{self, CatalogReadPurpose, ReplicatedTableScope};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::options::PostgresOptions;
use crate::row_body::{self, ColumnValue};
use crate::session::source_locks::WAIT_FOR_TRANSACTIONS;
use crate::session::{SessionSettings, TypedQueries as _};
use crate::sql_name::{TableName, literal, qualified};
use crate::table_definition::{ColumnDefinition, TableDefinition};
use crate::wire::test_decoding::{self, TestDecodingChange, TestDecodingValue, TextTuple};

/// The pause after the server had no changes.
const POLL: Duration = Duration::from_millis(200);
/// LIMIT: after this many changes, the server ends its answer with the current transaction.
const CHANGES: u32 = 10_000;
/// What Debezium writes for a large value that an update has not changed, and that the log therefore lacks.
const UNAVAILABLE: &str = "__debezium_unavailable_value";
const BYTEA: u32 = 17;

/// Lets the server end the session, and so free its WAL, if this process is suspended or its output is not read for
/// a minute. `idle_session_timeout` exists since version 14. A large transaction may take long to decode.
const LIMITS: &str = "select pg_catalog.set_config(name, value, false) \
    from (values ('idle_session_timeout', '60s'), ('tcp_user_timeout', '60s'), ('statement_timeout', '0')) wanted(name, value) \
    join pg_catalog.pg_settings using (name)";

pub(crate) struct PostgresChangeObserver {
    /// Owns the slot.
    session: Client,
    slot: String,
    answer: Option<Pin<Box<RowStream>>>,
    /// For the catalog, which the session cannot read while it is sending changes.
    endpoint: PostgresConnector,
    scope: ReplicatedTableScope,
    /// By the name in the log, which may be a partition's. `None` if the table is not wanted.
    tables: HashMap<TableName, Option<ObservedTable>>,
}

struct ObservedTable {
    shape: TableDefinition,
    table: Arc<SourceTable>,
    /// The columns that the log has named. A new one means that the table was altered.
    names: BTreeSet<String>,
}

impl PostgresChangeObserver {
    pub(crate) async fn open(
        options: &PostgresOptions,
        endpoint: &PostgresConnector,
        feed: &PostgresConnector,
    ) -> Result<Self> {
        let scope = ReplicatedTableScope::of(options)?;
        let session = feed.session(&SessionSettings::ADMIN).await?;
        let slot = format!("driftless_tail_{}", uuid::Uuid::new_v4().simple());
        let attempt = "create a temporary replication slot";

        catalog::find(&session, &scope, CatalogReadPurpose::Columns).await?;
        let facts = ServerSettings::read(&session, &slot).await?;
        require_decoding(&facts)?;
        if let Some(finding) = last_slot(&facts, options.layout) {
            return Err(
                Error::refused(format!("{}; {}", finding.what, finding.advice)).during(attempt),
            );
        }

        let create = format!(
            "{WAIT_FOR_TRANSACTIONS}; select from pg_catalog.pg_create_logical_replication_slot({}, 'test_decoding', true)",
            literal(&slot)
        );
        session.send(LIMITS);
        match session.batch_execute(&create).await {
            Ok(()) => {}
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_FILE) => {
                let why = "the server lacks the plugin test_decoding; install PostgreSQL's contrib modules there";
                return Err(Error::refused(why).during(attempt));
            }
            Err(error) => return Err(translate(&error, attempt)),
        }

        Ok(Self {
            session,
            slot,
            answer: None,
            endpoint: endpoint.clone(),
            scope,
            tables: HashMap::new(),
        })
    }

    async fn next_line(&mut self) -> Result<TestDecodingChange> {
        let failed = |error| translate(&error, "read the changes of PostgreSQL");
        loop {
            let answer = match &mut self.answer {
                Some(answer) => answer,
                None => {
                    let sql = format!(
                        "select data from pg_catalog.pg_logical_slot_get_changes({}, null, {CHANGES}, \
                         'skip-empty-xacts', 'on')",
                        literal(&self.slot)
                    );
                    let asking = self.session.query_typed_raw(&sql, Vec::<(i32, _)>::new());
                    self.answer.insert(Box::pin(asking.await.map_err(failed)?))
                }
            };

            if let Some(row) = answer.try_next().await.map_err(failed)? {
                return test_decoding::parse(row.try_get(0).map_err(failed)?);
            }
            if answer.rows_affected() < Some(CHANGES.into()) {
                tokio::time::sleep(POLL).await;
            }
            self.answer = None;
        }
    }

    /// Returns the table that the log calls `name`, if it is wanted. `tuple` is a row of it.
    async fn table(
        &mut self,
        name: TableName,
        tuple: &TextTuple,
    ) -> Result<Option<&ObservedTable>> {
        let columns = || tuple.iter().map(|(column, _)| column);
        let is_known = match self.tables.get(&name) {
            Some(Some(seen)) => columns().all(|column| seen.names.contains(column)),
            Some(None) => true,
            None => false,
        };

        if !is_known {
            let seen = self.describe(&name).await?.map(|shape| {
                let known = shape.all_columns().map(|column| column.name.clone());
                let names = known.chain(columns().cloned()).collect();
                ObservedTable {
                    names,
                    table: shape.table(),
                    shape,
                }
            });
            self.tables.insert(name.clone(), seen);
        }
        Ok(self.tables[&name].as_ref())
    }

    async fn describe(&self, name: &TableName) -> Result<Option<TableDefinition>> {
        let client = self.endpoint.borrow().await?;
        let sql = "select coalesce(pg_catalog.pg_partition_root(id), id)::oid from pg_catalog.to_regclass($1) id";
        let root: Option<u32> = client
            .value(sql, &[&qualified(&name.schema, &name.name)])
            .await
            .map_err(|error| translate(&error, "look up a table"))?;
        let found = catalog::find(&client, &self.scope, CatalogReadPurpose::Columns).await?;
        client.give_back();

        if root.is_none() {
            tracing::warn!(
                table = name.text(),
                "the changes of a table that is gone are not shown"
            );
        }
        let mut shape = found
            .tables
            .into_iter()
            .find(|shape| Some(shape.oid) == root);
        if let Some(shape) = &mut shape {
            catalog::set_form(shape, false);
        }
        Ok(shape)
    }

    async fn push(&mut self, change: TestDecodingChange, batch: &mut ChangeBatch) -> Result<()> {
        match change {
            TestDecodingChange::Insert(name, new) => {
                if let Some(seen) = self.table(name, &new).await? {
                    seen.push(ChangeOp::Put, true, &new, batch)?;
                }
            }
            TestDecodingChange::Update(name, old, new) => {
                if let Some(seen) = self.table(name, &new).await? {
                    let new = completed(new, &old);
                    if !old.is_empty() && seen.key(&old)? != seen.key(&new)? {
                        seen.push(ChangeOp::Delete, false, &old, batch)?;
                    }
                    seen.push(ChangeOp::Put, false, &new, batch)?;
                }
            }
            TestDecodingChange::Delete(name, old) => {
                if let Some(seen) = self.table(name, &old).await? {
                    seen.push(ChangeOp::Delete, false, &old, batch)?;
                }
            }
            TestDecodingChange::Truncate(names) => {
                let mut cleared = BTreeSet::new();
                for name in names {
                    let is_whole = |seen: &&ObservedTable| seen.shape.table_name() == name;
                    match self.table(name.clone(), &TextTuple::new()).await? {
                        Some(seen) if is_whole(&seen) => {
                            cleared.insert(seen.shape.oid);
                            seen.push(ChangeOp::Clear, false, &TextTuple::new(), batch)?;
                        }
                        Some(seen) if !cleared.contains(&seen.shape.oid) => {
                            tracing::warn!(table = name.text(), "a partition was truncated");
                        }
                        _ => {}
                    }
                }
            }
            TestDecodingChange::Other => {}
        }
        Ok(())
    }
}

impl ChangeObserver for PostgresChangeObserver {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async {
            let mut batch = ChangeBatch::unpooled();
            while batch.is_empty() {
                let change = self.next_line().await?;
                self.push(change, &mut batch).await?;
            }
            Ok(batch)
        })
    }
}

impl ObservedTable {
    fn push(
        &self,
        op: ChangeOp,
        is_fresh: bool,
        tuple: &TextTuple,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        let body = if op == ChangeOp::Put {
            self.body(tuple)
        } else {
            Vec::new()
        };
        let table = batch.table(&self.table);
        batch.push(op, is_fresh, table, &self.key(tuple)?, &body, wall_clock());
        Ok(())
    }

    /// Returns an empty key if the log lacks a part of it, as it does without a replica identity.
    fn key(&self, tuple: &TextTuple) -> Result<Vec<u8>> {
        let mut key = Vec::new();
        if row_body::key_of(&self.shape, &self.body(tuple), &mut key).is_err() {
            return Ok(Vec::new());
        }
        if !self.shape.flat_key {
            return Ok(key);
        }
        hex::decode(key.strip_prefix(b"\\x").unwrap_or(&key)).map_err(|_| {
            Error::corrupt("cannot read a change of PostgreSQL: its key is not hexadecimal")
        })
    }

    fn body(&self, tuple: &TextTuple) -> Vec<u8> {
        let mut body = Vec::new();
        row_body::begin(&mut body, self.shape.columns.len());

        for column in &self.shape.columns {
            match datum(tuple, &column.name) {
                None | Some(TestDecodingValue::Null) => {
                    row_body::push(&mut body, ColumnValue::Null)
                }
                Some(TestDecodingValue::Text(text)) => {
                    row_body::push(&mut body, ColumnValue::Text(text.as_bytes()))
                }
                Some(TestDecodingValue::Unchanged) => {
                    row_body::push(&mut body, ColumnValue::Text(unavailable(column).as_bytes()));
                }
            }
        }
        body
    }
}

fn datum<'t>(tuple: &'t TextTuple, column: &str) -> Option<&'t TestDecodingValue> {
    let found = tuple.iter().find(|(name, _)| name == column);
    found.map(|(_, datum)| datum)
}

/// Takes the large values that an update has not changed from the `old` row, as far as that has them.
fn completed(mut new: TextTuple, old: &TextTuple) -> TextTuple {
    for (name, value) in &mut new {
        if let (TestDecodingValue::Unchanged, Some(earlier)) = (&value, datum(old, name)) {
            value.clone_from(earlier);
        }
    }
    new
}

fn unavailable(column: &ColumnDefinition) -> String {
    if [column.type_oid, column.base_oid].contains(&BYTEA) {
        format!("\\x{}", hex::encode(UNAVAILABLE))
    } else {
        UNAVAILABLE.to_owned()
    }
}

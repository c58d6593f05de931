//! A database session at the destination: its settings, and its prepared statements.
//!
//! The settings keep foreign keys and triggers from firing, and limit how long an abandoned session can hold locks.
//! They also keep the secrets of failing statements out of the server's log. If the role may not change a setting, that is
//! no error: [`DestinationSession::refused`] lists it. If the server's log still shows the parameters of statements,
//! driftless sends Teleport's items as COPY data, which no server logs ([`DestinationSession::must_hide`]).

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::control_record;
use driftless_core::error::{Error, Result};
use tokio_postgres::{Client, Statement};

use super::DestinationDatabase;
use crate::errors::translate;
use crate::session::{SessionSettings, TypedQueries as _};
use crate::table_definition::TableDefinition;

/// Settings that every role may change.
///
/// Sequential scans are disabled, so that lookups use the key's index even in a new table without statistics. The
/// server plans each statement only once, because each has only one sensible plan. JIT is off, because the planner
/// gives a disabled scan a high cost, which would always trigger JIT compilation.
///
/// LIMIT: `idle_in_transaction_session_timeout` must exceed the longest pause of the source within a transaction,
/// because the session is idle during such a pause. A new claim of the lane does not wait for this timeout.
const UNPRIVILEGED: &str = "\
    set idle_in_transaction_session_timeout = '5min'; set synchronous_commit = on; \
    set default_transaction_isolation = 'read committed'; set xmloption = content; \
    set log_parameter_max_length_on_error = 0; set plan_cache_mode = force_generic_plan; \
    set enable_seqscan = off; set enable_hashjoin = off; set enable_mergejoin = off; set jit = off; \
    set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; set tcp_keepalives_count = 3; set tcp_user_timeout = '30s'";

/// Settings that need a superuser or a grant (`GRANT SET ON PARAMETER`, since version 15), with the value that
/// driftless wants. The server's log gets no errors at all, because even the first line of an error can quote a value.
/// driftless reports errors itself.
const PRIVILEGED: [(&str, &str); 7] = [
    ("session_replication_role", "replica"),
    ("log_min_messages", "fatal"),
    ("log_min_error_statement", "panic"),
    ("log_error_verbosity", "terse"),
    ("log_statement", "none"),
    ("log_min_duration_statement", "-1"),
    ("log_parameter_max_length", "0"),
];

/// Returns the settings of [`PRIVILEGED`] that a destination needs. Without secrets, its log is the operator's business.
fn privileged(has_secrets: bool) -> impl Iterator<Item = (&'static str, &'static str)> {
    PRIVILEGED
        .into_iter()
        .filter(move |(name, _)| has_secrets || !name.starts_with("log_"))
}

/// Asks whether the server's log shows the parameters of successful statements. A server without the setting
/// `log_parameter_max_length` logs them whole.
const LOGS_PARAMETERS: &str = "\
    select coalesce(current_setting('log_parameter_max_length', true), '-1') <> '0' and ( \
        current_setting('log_statement') in ('mod', 'all') or current_setting('log_min_duration_statement') <> '-1' \
        or coalesce(current_setting('log_min_duration_sample', true), '-1') <> '-1' \
        or coalesce(current_setting('log_transaction_sample_rate', true), '0') <> '0')";

/// A database session at the destination, with its prepared statements.
pub(crate) struct DestinationSession {
    /// The driver's client. Shared, because a started statement outlives the call that started it.
    pub client: Arc<Client>,
    statements: HashMap<String, Statement>,
    /// The statement that created each temporary table. Kept here, because these tables live exactly as long as the
    /// session.
    temporary: Vec<String>,
    /// Names of the settings that the role may not change.
    pub refused: Vec<&'static str>,
    /// Whether the server's log shows secret parameters of this session's statements.
    pub logs_parameters: bool,
    /// Whether the role may create temporary tables.
    pub temporaries: bool,
    /// The session's current schema. Teleport's table `kv` is there.
    pub schema: String,
}

impl DestinationSession {
    /// LIMIT: cached prepared statements. Each version of a table's definition needs a few. driftless clears a full
    /// cache.
    const STATEMENTS: usize = 512;

    /// Connects to the destination's server, and changes the session's settings.
    ///
    /// # Errors
    /// Transient if the server is a standby, otherwise the server's error.
    pub(crate) async fn open(destination: &DestinationDatabase) -> Result<Self> {
        let client = destination
            .endpoint
            .borrow_as(SessionSettings::WRITE)
            .await?
            .keep();
        let broken = |error| translate(&error, "set up a session at the destination");
        let names: Vec<&str> = PRIVILEGED.iter().map(|(name, _)| *name).collect();
        let (prepared, logs_parameters, primary, row, settings) = tokio::join!(
            client.batch_execute(UNPRIVILEGED),
            guard(&client, destination.has_secrets),
            refuse_standby(&client),
            client
                .row("select coalesce(current_schema(), ''), has_database_privilege(current_database(), 'temp')", &[]),
            async { client.rows("select name, setting from pg_settings where name = any($1)", &[&names]).await },
        );
        let logs_parameters = prepared.and(logs_parameters).map_err(broken)?;
        let () = primary?;
        let row = row.map_err(broken)?;
        let schema = get(&row, 0)?;
        let temporaries = get(&row, 1)?;
        let set: HashMap<String, String> = settings
            .map_err(broken)?
            .iter()
            .map(|row| Ok((get(row, 0)?, get(row, 1)?)))
            .collect::<Result<_>>()?;
        // Only members of pg_read_all_settings may see some log settings. A setting that driftless cannot see counts as
        // refused.
        let refused = privileged(destination.has_secrets)
            .filter(|(name, value)| set.get(*name).map(String::as_str) != Some(*value));
        let refused = refused.map(|(name, _)| name).collect();
        let client = Arc::new(client);
        let statements = HashMap::new();
        let temporary = Vec::new();
        Ok(Self {
            client,
            statements,
            temporary,
            refused,
            logs_parameters,
            temporaries,
            schema,
        })
    }

    /// The same for work on whole tables and catalogs, where lookups by key would be slow.
    pub(crate) async fn for_schema(destination: &DestinationDatabase) -> Result<Self> {
        Self::open(destination).await.inspect(|session| {
            session
                .client
                .send("reset enable_seqscan; reset enable_hashjoin")
        })
    }

    /// Whether rows of the table `shape` must travel as COPY data, to stay out of the server's log. That applies only
    /// to Teleport's items, because they hold private keys. Hiding other rows would slow down every commit, because
    /// each table would need its own temporary table.
    ///
    /// Always false if the role may not create temporary tables.
    pub(crate) fn must_hide(&self, shape: &TableDefinition) -> bool {
        self.logs_parameters && self.temporaries && shape.flat_key
    }

    /// Returns the prepared statement for `text`. Each text is prepared once per session.
    pub(crate) async fn prepare(&mut self, text: &str) -> Result<Statement, tokio_postgres::Error> {
        if let Some(known) = self.statements.get(text) {
            return Ok(known.clone());
        }
        let made = self.client.prepare(text).await?;
        if self.statements.len() == Self::STATEMENTS {
            self.statements.clear();
        }
        self.statements.insert(text.to_owned(), made.clone());
        Ok(made)
    }

    /// Drops the prepared statements, because tables may have changed.
    pub(crate) fn forget_statements(&mut self) {
        self.statements.clear();
    }

    /// Returns the name for the temporary table that the statement `made_by` creates. Equal statements get the same
    /// name. Different statements get different names, because their tables may exist at the same time.
    pub(crate) fn temporary(&mut self, made_by: &str) -> String {
        let known = self.temporary.iter().position(|text| text == made_by);
        let index = known.unwrap_or_else(|| {
            self.temporary.push(made_by.to_owned());
            self.temporary.len() - 1
        });
        format!("pg_temp.driftless_feed_{index}")
    }
}

/// Fails if the destination's server is a standby. That is transient: during a failover, perhaps only standbys answer.
pub(crate) async fn refuse_standby(client: &Client) -> Result<()> {
    match client
        .value("select pg_is_in_recovery()", &[])
        .await
        .map_err(|error| translate(&error, "open the destination"))?
    {
        true => Err(Error::transient(
            "cannot open the destination: its server is a standby; promote it, or connect to its primary",
        ).with_code(control_record::STANDBY)),
        false => Ok(()),
    }
}

/// Reads the value in column `column` of `row`. Only for rows of driftless' own queries, whose types are known.
pub(crate) fn get<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a tokio_postgres::Row,
    column: usize,
) -> Result<T> {
    row.try_get(column).map_err(|_| {
        Error::corrupt("cannot read the destination's records: a column has an unexpected type")
    })
}

/// Converts an epoch or a counter of driftless' records from `bigint` to `u64`. Fails if it is negative.
pub(crate) fn unsigned(number: i64) -> Result<u64> {
    u64::try_from(number).map_err(|_| {
        Error::corrupt(format!(
            "cannot read a pipeline's records: a number is negative: {number}"
        ))
    })
}

/// Changes each setting in `PRIVILEGED` that the role may change. Returns whether the server's log still shows
/// secret parameters.
///
/// # Errors
/// The driver's errors.
pub(crate) async fn guard(
    client: &Client,
    has_secrets: bool,
) -> Result<bool, tokio_postgres::Error> {
    let pairs: Vec<String> = privileged(has_secrets)
        .map(|(name, value)| format!("['{name}', '{value}']"))
        .collect();
    let text = format!(
        "do $guarded$ declare pair text[]; begin \
         foreach pair slice 1 in array array[{}] loop \
         begin perform set_config(pair[1], pair[2], false); exception when others then null; end; \
         end loop; end $guarded$",
        pairs.join(", ")
    );
    let (set, logs_parameters) = tokio::join!(
        client.batch_execute(&text),
        client.value(LOGS_PARAMETERS, &[])
    );
    set.and(logs_parameters)
        .map(|logs: bool| logs && has_secrets)
}

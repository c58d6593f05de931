//! Checks what driftless may do at a destination: its rights, and the server settings that it can change.

use std::collections::BTreeSet;

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, DataLayout};
use tokio_postgres::Client;

use crate::admin::server_settings::{HostingProvider, ServerSettings};
use crate::catalog::{ReplicatedTableScope, covers};
use crate::destination::destination_session::guard;
use crate::errors::translate;
use crate::options::PostgresOptions;
use crate::session::TypedQueries as _;
use crate::sql_name::{TableName, quoted};

fn failed(error: tokio_postgres::Error) -> Error {
    translate(&error, "check the privileges at a PostgreSQL destination")
}

async fn query_bool(client: &Client, sql: &str) -> Result<bool> {
    client.value(sql, &[]).await.map_err(failed)
}

/// Checks whether the server accepts writes.
pub(crate) async fn writable(client: &Client) -> Result<CheckFinding> {
    Ok(
        match query_bool(client, "select pg_catalog.pg_is_in_recovery()").await? {
            true => CheckFinding::error(
                "the server is a standby and takes no writes",
                "name the primary in `dst`",
            ),
            false => CheckFinding::note("the server takes writes"),
        },
    )
}

/// Checks whether schema `driftless` exists or can be created, and whether the role may use its tables. Another role
/// may have created them.
pub(crate) async fn checkpoint_schema(
    client: &Client,
    facts: &ServerSettings,
) -> Result<CheckFinding> {
    let role = quoted(&facts.role);
    let use_it = format!("grant usage, create on schema driftless to {role};");
    if query_bool(
        client,
        "select pg_catalog.to_regnamespace('driftless') is null",
    )
    .await?
    {
        let may =
            "select pg_catalog.has_database_privilege(pg_catalog.current_database(), 'create')";
        return Ok(match query_bool(client, may).await? {
            true => CheckFinding::note("schema driftless will be created for the checkpoints"),
            false => CheckFinding::error(
                format!("role {role} may not create schema driftless, which holds the checkpoints"),
                format!("create schema driftless; {use_it}"),
            ),
        });
    }
    // The role also needs the right to create: a later release may need another table.
    let may = "select pg_catalog.has_schema_privilege(n.oid, 'usage') and pg_catalog.has_schema_privilege(n.oid, 'create') \
           and not exists (select from pg_catalog.pg_class c where c.relnamespace = n.oid and c.relkind = 'r' and not ( \
             pg_catalog.has_table_privilege(c.oid, 'select') and pg_catalog.has_table_privilege(c.oid, 'insert') \
             and pg_catalog.has_table_privilege(c.oid, 'update') and pg_catalog.has_table_privilege(c.oid, 'delete'))) \
         from pg_catalog.pg_namespace n where n.nspname = 'driftless'";
    Ok(match query_bool(client, may).await? {
        true => CheckFinding::note("schema driftless exists, and the role may use it"),
        false => CheckFinding::error(
            format!("role {role} may not use schema driftless, which holds the checkpoints"),
            format!(
                "{use_it}; grant select, insert, update, delete on all tables in schema driftless to {role}"
            ),
        ),
    })
}

/// Warns if the role is a superuser. A table's definition can call any function, and these run as the role that writes.
pub(crate) async fn superuser(client: &Client) -> Result<Option<CheckFinding>> {
    Ok(query_bool(client, "select pg_catalog.current_setting('is_superuser')::bool").await?.then(|| {
        CheckFinding::warning(
            "the role is a superuser: whoever owns a table at the source can run code with its rights, through a check \
             constraint, an index or a generated column",
            "unless you trust them all, name an ordinary role in `dst`, and grant it `set on parameter \
             session_replication_role`",
        )
    }))
}

/// Checks whether the role may change the log settings. By default the server logs failed statements, which can expose
/// rows.
pub(crate) async fn log_settings(client: &Client, facts: &ServerSettings) -> Result<CheckFinding> {
    let tried = "begin; set local log_min_messages = fatal; set local log_min_error_statement = panic; \
         set local log_error_verbosity = terse";
    let tried = client.batch_execute(tried).await;
    client.send("rollback");
    Ok(match tried {
        Ok(()) => CheckFinding::note(
            "the role may change the log settings: the server's log will show no replicated rows",
        ),
        Err(_) => CheckFinding::warning(
            "the role may not change the log settings: a row that the destination refuses can appear in its server's \
             log",
            facts.how_to_allow("log_min_messages, log_min_error_statement, log_error_verbosity"),
        ),
    })
}

/// Checks whether the server logs the parameters of statements. If it does, its log shows rows with all their values.
pub(crate) async fn parameters(
    client: &Client,
    facts: &ServerSettings,
    layout: DataLayout,
) -> Result<CheckFinding> {
    client.send("begin");
    let logs_parameters = guard(client, true).await;
    client.send("rollback");
    if !logs_parameters.map_err(failed)? {
        return Ok(CheckFinding::note(
            "the server's log shows no parameters of driftless's statements",
        ));
    }
    let fix = match facts.provider() {
        HostingProvider::SelfHosted => format!(
            "alter role {} set log_parameter_max_length = 0;",
            quoted(&facts.role)
        ),
        HostingProvider::Rds | HostingProvider::Azure | HostingProvider::Google => {
            facts.how_to_set("log_parameter_max_length", "0", false)
        }
    };
    let why = "the server logs the parameters of statements (log_statement, log_min_duration_statement or sampling)";
    let hidden =
        "select pg_catalog.has_database_privilege(pg_catalog.current_database(), 'temporary')";
    Ok(
        if layout == DataLayout::Cluster && query_bool(client, hidden).await? {
            CheckFinding::warning(
                format!(
                    "{why}: driftless writes items by COPY, which is slower, but keeps the items out of the log"
                ),
                fix,
            )
        } else {
            CheckFinding::error(
                format!("{why}: the server's log will contain all replicated rows"),
                fix,
            )
        },
    )
}

/// Finds triggers and rules that fire even in replica mode. Returns for each an SQL statement that stops it from firing
/// there. Lists the trigger of a partitioned table once, not for each partition.
const REPLICA_TRIGGERS: &str = "\
    select pg_catalog.format('trigger %I of table %s', t.tgname, c.oid::regclass), \
        pg_catalog.format('alter table %s enable trigger %I', c.oid::regclass, t.tgname) \
    from pg_catalog.pg_trigger t join pg_catalog.pg_class c on c.oid = t.tgrelid \
        join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
    where t.tgenabled in ('A', 'R') and not t.tgisinternal and t.tgparentid = 0 and n.nspname <> 'driftless' \
    union all select pg_catalog.format('rule %I of table %s', r.rulename, c.oid::regclass), \
        pg_catalog.format('alter table %s enable rule %I', c.oid::regclass, r.rulename) \
    from pg_catalog.pg_rewrite r join pg_catalog.pg_class c on c.oid = r.ev_class \
    where r.ev_enabled in ('A', 'R') and c.relkind in ('r', 'p') order by 1";

async fn replica_triggers(client: &Client) -> Result<Vec<CheckFinding>> {
    let rows = client.rows(REPLICA_TRIGGERS, &[]).await.map_err(failed)?;
    let finding = |row: &tokio_postgres::Row| {
        let what: String = row.try_get(0)?;
        let fix: String = row.try_get(1)?;
        Ok(CheckFinding::warning(
            format!(
                "{what} acts on the rows that driftless writes: it may change them, or refuse them"
            ),
            format!("{fix}; -- then it acts only on rows that other sessions write"),
        ))
    };
    rows.iter()
        .map(|row| finding(row).map_err(failed))
        .collect()
}

/// Checks whether driftless can turn off triggers and foreign keys for the rows that it writes. If not, lists the
/// tables that have triggers or foreign keys.
pub(crate) async fn replica_role(
    client: &Client,
    facts: &ServerSettings,
) -> Result<Vec<CheckFinding>> {
    let tried = client
        .batch_execute("begin; set local session_replication_role = replica")
        .await;
    client.send("rollback");
    if tried.is_ok() {
        let mut findings = replica_triggers(client).await?;
        if findings.is_empty() {
            findings.push(CheckFinding::note(
                "driftless keeps triggers and foreign keys from acting on replicated rows",
            ));
        }
        return Ok(findings);
    }
    let fix = match facts.provider() {
        HostingProvider::Rds => format!("grant rds_superuser to {};", quoted(&facts.role)),
        HostingProvider::SelfHosted | HostingProvider::Azure | HostingProvider::Google => {
            facts.how_to_allow("session_replication_role")
        }
    };
    let sql = "select c.oid::regclass::text, t.tgname::text, t.tgisinternal from pg_catalog.pg_trigger t \
           join pg_catalog.pg_class c on c.oid = t.tgrelid join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
         where t.tgenabled in ('O', 'A') and n.nspname not in ('pg_catalog', 'information_schema', 'driftless') \
         order by 1, 2";
    let rows = client.rows(sql, &[]).await.map_err(failed)?;
    let mut tables: Vec<String> = rows.iter().filter_map(|row| row.try_get(0).ok()).collect();
    tables.dedup();
    let denied = "the role may not set session_replication_role";
    if tables.is_empty() {
        return Ok(vec![CheckFinding::note(format!(
            "{denied}, but there are no triggers and no foreign keys"
        ))]);
    }
    let what = format!(
        "{denied}, so triggers and foreign keys will act on replicated rows: {}",
        tables.join(", ")
    );
    Ok(vec![CheckFinding::warning(what, fix)])
}

/// Checks whether the role may write the existing tables and, in the Teleport layout, create a missing `kv`.
pub(crate) async fn rights(
    client: &Client,
    options: &PostgresOptions,
    facts: &ServerSettings,
) -> Result<Vec<CheckFinding>> {
    let role = quoted(&facts.role);
    let scope = ReplicatedTableScope::of(options)?;
    // Teleport finds its table through the search path.
    let sql = "select n.nspname::text, c.relname::text, \
           pg_catalog.has_table_privilege(c.oid, 'select') and pg_catalog.has_table_privilege(c.oid, 'insert') \
           and pg_catalog.has_table_privilege(c.oid, 'update') and pg_catalog.has_table_privilege(c.oid, 'delete'), \
           n.nspname = any(pg_catalog.current_schemas(false)) and c.relname in ('kv', 'backend_version'), \
           pg_catalog.has_schema_privilege(n.oid, 'usage'), \
           case when not pg_catalog.pg_has_role(c.relowner, 'usage') then pg_catalog.pg_get_userbyid(c.relowner)::text end \
         from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
         where c.relkind in ('r', 'p') and n.nspname !~ '^pg_' \
           and n.nspname not in ('information_schema', 'driftless') order by 1, 2";
    let mut findings = Vec::new();
    let mut owners = BTreeSet::new();
    for row in client.rows(sql, &[]).await.map_err(failed)? {
        let get = |column: usize| row.try_get::<_, bool>(column).map_err(failed);
        let may = get(2)?;
        let teleport = get(3)?;
        let usage = get(4)?;
        let table = TableName {
            schema: row.try_get(0).map_err(failed)?,
            name: row.try_get(1).map_err(failed)?,
        };
        let owner: Option<String> = row.try_get(5).map_err(failed)?;
        let is_replicated = match &scope {
            ReplicatedTableScope::Teleport => teleport,
            ReplicatedTableScope::Raw(patterns) => {
                patterns.is_empty() || covers(patterns, &table.schema, &table.name)
            }
        };
        if is_replicated && !(may && usage) {
            findings.push(CheckFinding::error(
                format!("table {table}: the role may not write it"),
                format!(
                    "grant usage on schema {} to {role}; grant select, insert, update, delete, truncate on {table} to \
                     {role};",
                    quoted(&table.schema)
                ),
            ));
        }
        if let Some(owner) = owner.filter(|_| is_replicated && options.layout == DataLayout::Raw) {
            owners.insert(owner);
        }
    }
    let schema = "select coalesce(pg_catalog.has_schema_privilege(pg_catalog.current_schema(), 'create'), false)";
    let kv = "select pg_catalog.to_regclass('kv') is not null";
    if options.layout == DataLayout::Cluster
        && !query_bool(client, kv).await?
        && !query_bool(client, schema).await?
    {
        findings.push(CheckFinding::error(
            "the role may not create table kv in the first schema of the search path",
            format!("grant create on schema public to {role};"),
        ));
    }
    if findings.is_empty() {
        findings.push(CheckFinding::note(
            "the role may write the tables that exist",
        ));
    }
    findings.extend(owners.iter().map(|owner| {
        CheckFinding::warning(
            format!("role {owner:?} owns some tables, so driftless cannot add the source's new columns to them"),
            format!("grant {} to {role};", quoted(owner)),
        )
    }));
    Ok(findings)
}

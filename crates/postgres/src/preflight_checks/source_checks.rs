//! Checks the privileges, the slot and the tables of a source.

use std::collections::BTreeSet;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::CheckFinding;
use tokio_postgres::Client;

use crate::admin::replication_slot::{self, WalRetentionLevel};
use crate::admin::server_settings::{HostingProvider, ServerSettings};
use crate::admin::write_obstacles::{self, UnpublishableRelation};
use crate::admin::{publication, snapshot_position};
use crate::catalog::{self, CatalogReadPurpose, ReplicatedTableScope};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::options::PostgresOptions;
use crate::raw::sequences::sequence_lookup::find_sequences;
use crate::session::TypedQueries as _;
use crate::sql_name::{TableName, quoted};
use crate::table_definition::TableDefinition;

/// Checks whether the role may open a replication connection, by trying it.
pub(crate) async fn replication_right(
    endpoint: &PostgresConnector,
    facts: &ServerSettings,
) -> CheckFinding {
    let role = quoted(&facts.role);
    let fix = facts.how_to_allow_replication();
    let pooled = |error: &Error| error.code() == Some("08P01");
    match endpoint.replication().await {
        Ok(_) => CheckFinding::note(format!("role {role} may replicate")),
        Err(error) if pooled(&error) => CheckFinding::error(
            error.to_string(),
            "connect directly to the server, not through a connection pooler",
        ),
        Err(error) if error.kind() == ErrorKind::Refused => CheckFinding::error(
            format!("role {role} cannot open a replication connection: {error}"),
            fix,
        ),
        Err(error) => CheckFinding::error(
            format!("cannot connect in replication mode: {error}"),
            "check max_wal_senders",
        ),
    }
}

/// Checks the stream's replication slot. If there is none, checks whether driftless may create it.
pub(crate) async fn slot(
    client: &Client,
    options: &PostgresOptions,
    endpoint: &PostgresConnector,
    facts: &ServerSettings,
) -> Result<Vec<CheckFinding>> {
    let name = options.slot();
    let Some(state) = replication_slot::inspect(client, &name).await? else {
        return Ok(vec![match options.manage_slot {
            true => CheckFinding::note(format!(
                "replication slot {name} does not exist yet and will be created"
            )),
            false => CheckFinding::error(
                format!("replication slot {name} does not exist, and manage.slot is off"),
                replication_slot::statement(&name) + ";",
            ),
        }]);
    };
    let drop = format!("select pg_drop_replication_slot('{name}');");
    let refusal =
        snapshot_position::refuse_foreign(&state, &name, &endpoint.info().dbname, endpoint);
    let mut findings = vec![match (refusal, state.why_unreadable()) {
        // Never advise to drop this slot: another pipeline may use it, or this pipeline may still need it.
        (Err(error), _) if matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) => {
            CheckFinding::of_error(&error)
        }
        (_, Some(why)) => CheckFinding::warning(
            format!("replication slot {name}: {why}, which causes a gap"),
            drop,
        ),
        _ => CheckFinding::note(format!("replication slot {name} is usable")),
    }];
    if let Some(retained) = state.retained {
        let size = format!(
            "the server keeps {} MiB of WAL for slot {name}",
            retained >> 20
        );
        findings.push(
            match WalRetentionLevel::of(retained, options.max_retained) {
                WalRetentionLevel::Fine => CheckFinding::note(size),
                WalRetentionLevel::Alarm | WalRetentionLevel::Full => CheckFinding::warning(
                    format!("{size}, which is at least half of max_retained"),
                    "run driftless to catch up, or drop the slot",
                ),
            },
        );
    }
    if !state.failover
        && facts.provider() == HostingProvider::SelfHosted
        && has_standbys(client).await?
    {
        findings.push(CheckFinding::warning(
            format!("slot {name} is not copied to standbys, so a failover causes a gap"),
            "with PostgreSQL 17 or later, drop the slot and let driftless create it again; the next run then resyncs \
             the replica",
        ));
    }
    Ok(findings)
}

async fn has_standbys(client: &Client) -> Result<bool> {
    let sql =
        "select exists(select from pg_catalog.pg_replication_slots where slot_type = 'physical')";
    client
        .value(sql, &[])
        .await
        .map_err(|error| translate(&error, "look up the server's standbys"))
}

/// Checks the replicated tables: keys, replica identities, the right to read, and the publication.
pub(crate) async fn tables(
    client: &Client,
    options: &PostgresOptions,
) -> Result<Vec<CheckFinding>> {
    let scope = ReplicatedTableScope::of(options)?;
    let mut findings = unwritable_tables(client, options).await?;
    let found = catalog::find(client, &scope, CatalogReadPurpose::Tail).await?;
    findings.extend(found.refused.iter().map(|refusal| {
        let leave_out = format!(
            "change the table, or leave it out: add \"!{}\" to `tables`",
            refusal.table
        );
        CheckFinding::error(
            format!("table {}: {}", refusal.table, refusal.why),
            leave_out,
        )
    }));
    let mut wanted: BTreeSet<_> = found
        .tables
        .iter()
        .map(TableDefinition::table_name)
        .collect();
    let unpublishable = write_obstacles::in_tables(client, &wanted).await?;
    findings.extend(unpublishable.iter().map(|one| {
        let what = format!(
            "table {}: {}, so the source refuses its updates and deletes if it is published",
            one.relation.text(),
            one.obstacle.cause()
        );
        CheckFinding::error(what, one.obstacle.fix(&one.relation) + ";")
    }));
    for table in write_obstacles::roots(&unpublishable) {
        wanted.remove(&table);
    }
    if wanted.is_empty() {
        return Ok(findings);
    }
    findings.push(CheckFinding::note(format!(
        "tables with a usable key and replica identity: {}",
        wanted.len()
    )));
    findings.extend(
        found
            .tables
            .iter()
            .filter(|shape| !shape.invalid.is_empty())
            .map(|shape| {
                CheckFinding::warning(
                    format!(
                        "table {}: invalid indexes are not copied: {}",
                        shape.full_name(),
                        shape.invalid.join(", ")
                    ),
                    "drop them, or build them again with `reindex`",
                )
            }),
    );
    if options.records_schema {
        findings.extend(crate::raw::schema::table_scripts::finding(client).await?);
    }
    let rights = rights(client, &wanted).await?;
    findings.extend(rights.iter().filter(|r| !r.select).map(
        |TablePrivileges { table, .. }| {
            let schema = quoted(&table.schema);
            let fix = format!(
                "grant usage on schema {schema} to <role>; grant select on {table} to <role>;"
            );
            CheckFinding::error(format!("table {table}: the role may not read it"), fix)
        },
    ));
    findings.extend(rights.iter().filter(|r| r.hides_rows).map(|r| {
        CheckFinding::error(
            format!(
                "table {}: row level security hides rows from the role",
                r.table
            ),
            "alter role <role> bypassrls; -- or read as the table's owner",
        )
    }));
    if let ReplicatedTableScope::Raw(patterns) = &scope {
        let tables: Vec<u32> = found.tables.iter().map(|shape| shape.oid).collect();
        findings.extend(find_sequences(client, &tables, patterns).await?.refused.into_iter().map(|sequence| {
            CheckFinding::warning(
                format!(
                    "sequence {sequence}: the role may not read it; after a failover the destination would reuse \
                     sequence values"
                ),
                format!("grant select on sequence {sequence} to <role>;"),
            )
        }));
    }
    findings.push(check_publication(client, options, &wanted, &rights).await?);
    Ok(findings)
}

/// Finds published tables whose updates the server refuses.
async fn unwritable_tables(
    client: &Client,
    options: &PostgresOptions,
) -> Result<Vec<CheckFinding>> {
    let name = options.publication();
    let finding = |one: UnpublishableRelation| {
        let what = format!(
            "table {}: its updates and deletes fail now, because it is in publication {name} and {}",
            one.root.text(),
            one.obstacle.cause()
        );
        CheckFinding::error(
            what,
            publication::removal_statement(&name, &[one.root]) + ";",
        )
    };
    let mut unwritable = write_obstacles::in_publication(client, &name).await?;
    unwritable.dedup_by(|one, before| one.root == before.root);
    Ok(unwritable.into_iter().map(finding).collect())
}

struct TablePrivileges {
    table: TableName,
    select: bool,
    hides_rows: bool,
    owned: bool,
}

async fn rights(client: &Client, wanted: &BTreeSet<TableName>) -> Result<Vec<TablePrivileges>> {
    let (schemas, names): (Vec<_>, Vec<_>) = wanted
        .iter()
        .map(|t| (t.schema.as_str(), t.name.as_str()))
        .unzip();
    let sql = "select n.nspname::text, c.relname::text, \
           pg_catalog.has_schema_privilege(n.oid, 'usage') and pg_catalog.has_table_privilege(c.oid, 'select'), \
           pg_catalog.row_security_active(c.oid), pg_catalog.pg_has_role(c.relowner, 'usage') \
         from unnest($1::text[], $2::text[]) w(s, t) join pg_catalog.pg_namespace n on n.nspname = w.s \
           join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = w.t order by 1, 2";
    let read = async {
        let mut rights = Vec::new();
        for row in client.rows(sql, &[&schemas, &names]).await? {
            rights.push(TablePrivileges {
                table: TableName {
                    schema: row.try_get(0)?,
                    name: row.try_get(1)?,
                },
                select: row.try_get(2)?,
                hides_rows: row.try_get(3)?,
                owned: row.try_get(4)?,
            });
        }
        Ok(rights)
    };
    read.await.map_err(|error: tokio_postgres::Error| {
        translate(&error, "look up the role's rights on tables")
    })
}

async fn check_publication(
    client: &Client,
    options: &PostgresOptions,
    wanted: &BTreeSet<TableName>,
    rights: &[TablePrivileges],
) -> Result<CheckFinding> {
    let name = options.publication();
    let state = publication::inspect(client, &name).await?;
    let statements = publication::plan(&name, state.as_ref(), wanted)?;
    if statements.is_empty() {
        return Ok(CheckFinding::note(format!(
            "publication {name} publishes exactly the replicated tables"
        )));
    }
    let by_hand = statements.join("; ") + ";";
    let outdated = format!("publication {name} is missing or needs a change");
    if !options.manage_publication {
        return Ok(CheckFinding::error(
            format!("{outdated}, and manage.publication is off"),
            by_hand,
        ));
    }
    let sql = "select pg_catalog.has_database_privilege(pg_catalog.current_database(), 'create'), \
         pg_catalog.pg_is_in_recovery()";
    let failed = |error| translate(&error, "look up the role's rights on the database");
    let row = client.row(sql, &[]).await.map_err(failed)?;
    let create: bool = row.try_get(0).map_err(failed)?;
    let standby: bool = row.try_get(1).map_err(failed)?;
    if standby {
        let what =
            format!("{outdated}, and this server is a standby: only `clone` can read from it");
        return Ok(CheckFinding::error(
            what,
            format!("{by_hand} -- run it on the primary, or point `src` at the primary"),
        ));
    }
    let foreign = rights.iter().find(|r| !r.owned);
    let lacking = |table: &&TableName| {
        !state
            .as_ref()
            .is_some_and(|state| state.streams_all_changes(table))
    };
    let lacks: Vec<_> = wanted
        .iter()
        .filter(lacking)
        .map(ToString::to_string)
        .collect();
    // If the slot exists, the stream has begun, and the publication should already have these tables.
    let begun = !lacks.is_empty()
        && replication_slot::inspect(client, &options.slot())
            .await?
            .is_some();
    Ok(match (create, foreign) {
        (true, None) if begun => CheckFinding::warning(
            format!(
                "publication {name} does not publish {}, which causes a gap",
                lacks.join(", ")
            ),
            "run driftless: it corrects the publication and compares all tables",
        ),
        (true, None) => CheckFinding::note(format!(
            "driftless will create or correct publication {name}"
        )),
        (false, _) => CheckFinding::error(
            format!("the role may not create publication {name} in the database"),
            by_hand,
        ),
        (true, Some(r)) => CheckFinding::error(
            format!(
                "the role may not set up publication {name}, because it does not own table {}",
                r.table
            ),
            by_hand,
        ),
    })
}

/// Finds transactions that would delay the creation of a slot.
pub(crate) async fn open_transactions(client: &Client) -> Result<Vec<CheckFinding>> {
    let sql = "select count(*) from pg_catalog.pg_stat_activity where backend_xid is not null \
         and xact_start < pg_catalog.now() - interval '1 minute'";
    let old: Result<i64, _> = client.value(sql, &[]).await;
    let old = old.map_err(|error| translate(&error, "look up open transactions"))?;
    if old == 0 {
        return Ok(Vec::new());
    }
    let who = snapshot_position::open_transactions(client)
        .await?
        .join(", ");
    Ok(vec![CheckFinding::warning(
        format!(
            "{old} transactions have been open for more than a minute ({who}); a new slot waits for them"
        ),
        "end them, or wait",
    )])
}

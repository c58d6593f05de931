//! Finds out whether Teleport can follow the changes of a destination, and whether it does.
//!
//! Each auth server creates a temporary slot `teleport_<32 hex digits>` with the plugin wal2json
//! (`lib/backend/pgbk/background.go`). If that fails, it serves its clients all the same, but enforces no new lock. An
//! ordinary role cannot list a server's plugins, so driftless tries such a slot itself.

use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::admin::auth_server_role;
use crate::admin::server_settings::ServerSettings;
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::{LockWait, SessionSettings, TypedQueries as _};
use crate::sql_name::quoted;

/// LIMIT: a new slot waits for all open transactions, but only after the server has checked all that is asked here. So
/// the wait can be cut short, and a hanging transaction does not hold up a promotion.
const PROBE: SessionSettings = SessionSettings {
    lock: LockWait::Upto(Duration::from_millis(200)),
    ..SessionSettings::ADMIN
};

/// Returns why auth servers would have no change feed at `endpoint`, or why that cannot be tried. Never fails, because
/// an operator can override a finding, but not an error.
pub(crate) async fn obstacle(endpoint: &PostgresConnector) -> Option<CheckFinding> {
    try_slot(endpoint).await.unwrap_or_else(|error| {
        Some(CheckFinding::error(
            format!("cannot try Teleport's change feed: {error}"),
            "without one, Teleport ignores locks",
        ))
    })
}

async fn try_slot(endpoint: &PostgresConnector) -> Result<Option<CheckFinding>> {
    // The server also drops a temporary slot after an error, and at the end of its session.
    const SQL: &str = "select pg_catalog.pg_drop_replication_slot(slot_name) \
        from pg_catalog.pg_create_logical_replication_slot($1::pg_catalog.name, 'wal2json', true)";
    let name = format!("driftless_probe_{}", uuid::Uuid::new_v4().simple());
    let client = endpoint.borrow_as(PROBE).await?;
    let probe = async { client.rows(SQL, &[&name]).await };
    let (tried, facts, servers) =
        tokio::join!(biased; probe, ServerSettings::read(&client, &name), auth_servers(&client));
    let facts = facts?;
    let error = match tried {
        Err(error) if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) => error,
        _ => {
            client.give_back();
            let room = facts.slots_for_servers();
            let servers = servers?;
            let what = format!(
                "the destination has replication slots for {room} of {servers} auth servers, so the others would ignore locks"
            );
            return Ok(
                (room < servers).then(|| CheckFinding::error(what, facts.how_to_add_slots()))
            );
        }
    };

    let may_replicate = auth_server_role::may_replicate(&client, &facts.role).await? == Some(true);
    client.give_back();
    let finding = error
        .code()
        .and_then(|code| explain(code, &facts, may_replicate));
    finding
        .map(Some)
        .ok_or_else(|| translate(&error, "create a temporary slot with wal2json"))
}

/// Counts the auth servers whose heartbeats were valid together, when the last one was written.
async fn auth_servers(client: &Client) -> Result<i64> {
    const SQL: &str = "with beats as (select expires from kv where key > '/authservers/' and key < '/authservers0') \
        select count(*) from beats where expires > (select max(expires) from beats) - interval '10 minutes'";

    match client.value(SQL, &[]).await {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(0),
        count => count.map_err(|error| translate(&error, "count the auth servers")),
    }
}

/// Says why the server has refused the slot with `code`, if that is known.
fn explain(code: &SqlState, facts: &ServerSettings, may_replicate: bool) -> Option<CheckFinding> {
    let lacks = |what: &str, advice: String| {
        Some(CheckFinding::error(
            format!("{what}, so Teleport would have no change feed, and ignore locks"),
            advice,
        ))
    };

    let level = facts.text("wal_level");
    if level != "logical" {
        return lacks(
            &format!("the destination's wal_level is {level}"),
            facts.how_to_enable_decoding(),
        );
    }

    let slots = facts.number("max_replication_slots");
    if slots == 0 || *code == SqlState::CONFIGURATION_LIMIT_EXCEEDED {
        return lacks(
            "the destination has no free replication slot",
            facts.how_to_add_slots(),
        );
    }

    match *code {
        SqlState::INSUFFICIENT_PRIVILEGE if !may_replicate => Some(CheckFinding::error(
            format!(
                "role {} may not create a replication slot at the destination, so driftless cannot try the change \
                 feed without which Teleport ignores locks",
                quoted(&facts.role)
            ),
            facts.how_to_allow_replication(),
        )),
        SqlState::INSUFFICIENT_PRIVILEGE => lacks(
            "the destination does not allow the plugin wal2json",
            facts.how_to_allow_plugin("wal2json"),
        ),
        SqlState::UNDEFINED_FILE => {
            let major = facts.number("server_version_num") / 10_000;
            let advice = format!(
                "install it on that server; Debian's package is postgresql-{major}-wal2json"
            );
            lacks("the destination lacks the plugin wal2json", advice)
        }
        _ => None,
    }
}

/// Returns the sign that no auth server follows the database of `endpoint`; `None` if one does.
pub(crate) async fn missing(endpoint: &PostgresConnector) -> Result<Option<String>> {
    // A slot has no confirmed position while it waits for open transactions.
    const SQL: &str = "select exists(select from pg_catalog.pg_replication_slots \
        where pg_catalog.starts_with(slot_name, 'teleport_') and database = pg_catalog.current_database() \
        and active and confirmed_flush_lsn is not null)";
    let client = endpoint.borrow().await?;
    let found = client.value(SQL, &[]).await;
    let exists: bool =
        found.map_err(|error| translate(&error, "look for Teleport's replication slot"))?;
    client.give_back();
    Ok((!exists).then(|| "the database has no replication slot of Teleport".to_owned()))
}

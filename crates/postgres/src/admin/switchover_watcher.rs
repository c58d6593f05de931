//! Watches a server that has standbys: its name may move, a demoted primary keeps our slot, and a failover slot waits
//! for the standbys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use driftless_core::endpoint::NewConnectionProbe;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::CheckFinding;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::admin::{replication_slot, wal_head};
use crate::connect::start_time;
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::wire::Lsn;
use crate::{PostgresConnector, PostgresOptions, SessionSettings};

/// LIMIT: at how many logins in a row a slot must stand still before it is dropped. Patroni advances its copies of a
/// permanent slot every few seconds.
const ROUNDS_BEFORE_DROP: u32 = 3;

/// What the fresh logins of one side have seen.
pub(crate) struct ServerSwitchoverWatcher {
    /// When the side was opened. Its stream may log in before the first fresh login succeeds.
    opened: Instant,
    /// Whether a session was used since then, with whose server a fresh login can be compared.
    knows_server: AtomicBool,
    /// For how many logins each server's slot has been at this position.
    abandoned: Mutex<BTreeMap<(String, Lsn), u32>>,
}

impl ServerSwitchoverWatcher {
    pub(crate) fn new() -> Self {
        Self {
            opened: Instant::now(),
            knows_server: AtomicBool::new(false),
            abandoned: Mutex::default(),
        }
    }

    /// See [`driftless_core::endpoint::BackendInspector::log_in`]. `source` is set at the side that has a slot.
    pub(crate) async fn log_in(
        &self,
        endpoint: &PostgresConnector,
        source: Option<&PostgresOptions>,
    ) -> Result<NewConnectionProbe> {
        let has_moved = || endpoint.has_moved(self.opened);
        let report = |problem| NewConnectionProbe {
            has_moved: has_moved(),
            problem,
        };

        // ORDERING: the flag publishes nothing; the pool has its own lock.
        if !self.knows_server.load(Ordering::Relaxed) {
            // An idle session may only seem to be open.
            let session = endpoint.borrow().await?;
            start_time(&session).await?;
            session.give_back();

            // ORDERING: as above.
            self.knows_server.store(true, Ordering::Relaxed);
            return Ok(report(None));
        }

        let client = match endpoint.session(&SessionSettings::ADMIN).await {
            Ok(client) => client,
            // A pooler that has moved without the change feed is refused.
            Err(error) if error.kind() == ErrorKind::Refused && endpoint.has_own_change_feed() => {
                return match endpoint.identify_server().await {
                    Ok(()) if has_moved() => Ok(report(None)),
                    _ => Err(error),
                };
            }
            Err(error) => return Err(error),
        };
        let Some(options) = source.filter(|_| !has_moved()) else {
            return Ok(report(None));
        };

        let feed = endpoint.for_change_feed();
        if endpoint.has_own_change_feed() {
            feed.session(&SessionSettings::ADMIN).await?;
        }
        let kept = self.drop_abandoned(feed, &client, options).await;
        let finding = awaited_standbys(&client, options).await?.or(kept);
        Ok(report(finding.map(|finding| {
            format!("{}; {}", finding.what, finding.advice)
        })))
    }

    /// Drops our slot on demoted servers. Returns one that is left to the operator.
    async fn drop_abandoned(
        &self,
        feed: &PostgresConnector,
        source: &Client,
        options: &PostgresOptions,
    ) -> Option<CheckFinding> {
        let found = abandoned_slots(feed, source, options).await;
        let before = std::mem::take(&mut *self.abandoned.lock());

        let mut kept = None;
        for one in found {
            let key = (one.server.clone(), one.confirmed);
            let rounds = before.get(&key).unwrap_or(&0) + 1;
            self.abandoned.lock().insert(key, rounds);
            if rounds < ROUNDS_BEFORE_DROP {
                continue;
            }

            if options.manage_slot
                && replication_slot::drop(&one.client, &options.slot())
                    .await
                    .is_ok()
            {
                tracing::info!(
                    pipeline = options.pipeline,
                    server = one.server,
                    "dropped the slot on a demoted primary"
                );
            } else {
                kept = Some(one.finding(options));
            }
        }
        kept
    }
}

/// Returns what `check` must say about the standbys of a `source`.
pub(crate) async fn findings(
    feed: &PostgresConnector,
    source: &Client,
    options: &PostgresOptions,
) -> Result<Vec<CheckFinding>> {
    // In a later timeline than the first, any standby may be a former primary.
    const MAY_HAVE_DEMOTED: &str = "select case when not pg_catalog.pg_is_in_recovery() then \
        pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) > '00000001' \
        and exists (select from pg_catalog.pg_stat_replication r where not exists ( \
          select from pg_catalog.pg_replication_slots where active_pid = r.pid and slot_type = 'logical')) end is true";

    let (awaited, may_have_demoted) = tokio::join!(
        awaited_standbys(source, options),
        source.value::<bool>(MAY_HAVE_DEMOTED, &[])
    );
    let mut all = Vec::from_iter(awaited?);
    all.extend(
        abandoned_slots(feed, source, options)
            .await
            .iter()
            .map(|one| one.finding(options)),
    );
    // A managed service may lack these functions, and has no former primary.
    if feed.info().targets.len() == 1 && may_have_demoted.unwrap_or_default() {
        all.push(CheckFinding::warning(
            format!(
                "a former primary may still keep WAL for slot {}, and driftless cannot see it",
                options.slot()
            ),
            "name every server in the connection string, with target_session_attrs=primary",
        ));
    }
    Ok(all)
}

/// Names the standbys without which the server sends nothing through our failover slot.
async fn awaited_standbys(
    client: &Client,
    options: &PostgresOptions,
) -> Result<Option<CheckFinding>> {
    const SQL: &str = "select name from pg_catalog.regexp_split_to_table( \
          pg_catalog.current_setting('synchronized_standby_slots', true), '[\", ]+') name \
        where name <> '' \
          and not exists (select from pg_catalog.pg_replication_slots where slot_name = name and active \
            and slot_type = 'physical') \
          and not exists (select from pg_catalog.pg_replication_slots s where slot_name = $1 \
            and pg_catalog.to_jsonb(s)->>'failover' = 'false')";

    let absent: Vec<String> = client
        .values(SQL, &[&options.slot()])
        .await
        .map_err(|error| translate(&error, "read synchronized_standby_slots"))?;
    let what = format!(
        "the source sends no change, because synchronized_standby_slots waits for {}",
        absent.join(", ")
    );
    let advice = "start that standby, or remove its slot from the setting";
    Ok((!absent.is_empty()).then(|| CheckFinding::error(what, advice)))
}

/// Our slot on a standby of the source, as it was left in an earlier timeline.
struct AbandonedReplicationSlot {
    server: String,
    client: Client,
    confirmed: Lsn,
    retained: u64,
}

impl AbandonedReplicationSlot {
    fn finding(&self, options: &PostgresOptions) -> CheckFinding {
        let name = options.slot();
        CheckFinding::warning(
            format!(
                "the former primary {} keeps {} MiB of WAL for slot {name}",
                self.server,
                self.retained >> 20
            ),
            format!("select pg_drop_replication_slot('{name}'); -- on that server"),
        )
    }
}

/// Looks at the other servers of the connection string. One that is down gets no WAL, and is skipped.
async fn abandoned_slots(
    feed: &PostgresConnector,
    source: &Client,
    options: &PostgresOptions,
) -> Vec<AbandonedReplicationSlot> {
    let servers = feed.each_server();
    if servers.len() < 2 {
        return Vec::new();
    }

    let ask = |server| {
        tokio::time::timeout(
            feed.limits().answer,
            Box::pin(abandoned_slot(server, source, options)),
        )
    };
    let answers = join_all(servers.into_iter().map(ask)).await;
    answers
        .into_iter()
        .filter_map(|answer| answer.ok()?.ok()?)
        .collect()
}

async fn abandoned_slot(
    server: PostgresConnector,
    source: &Client,
    options: &PostgresOptions,
) -> Result<Option<AbandonedReplicationSlot>> {
    let client = server.session(&SessionSettings::ADMIN).await?;
    let state = replication_slot::inspect(&client, &options.slot())
        .await?
        .unwrap_or_default();
    let Some(confirmed) = state.confirmed.filter(|_| state.reader.is_none()) else {
        return Ok(None);
    };
    let is_standby = client
        .value("select pg_catalog.pg_is_in_recovery()", &[])
        .await;
    if !is_standby.unwrap_or(false)
        || state.plugin.as_deref() != Some(replication_slot::PLUGIN)
        || start_time(&client).await? == start_time(source).await?
        || wal_head::database_id(&client).await? != wal_head::database_id(source).await?
    {
        return Ok(None);
    }

    let mut conn = server.replication().await?;
    let timeline = wal_head::identify(&mut conn).await?.timeline;
    let fork = wal_head::ancestors(&mut conn, timeline).await?.pop();
    // While the source's own slot stands still, so do its copies.
    let current = replication_slot::inspect(source, &options.slot())
        .await?
        .and_then(|slot| slot.confirmed);
    let is_abandoned = fork.is_some_and(|fork| confirmed <= fork.at && current > Some(fork.at));
    Ok(is_abandoned.then(|| AbandonedReplicationSlot {
        server: server.info().targets[0].to_string(),
        client,
        confirmed,
        retained: state.retained.unwrap_or(0),
    }))
}

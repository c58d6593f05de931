//! The task that protects a source and keeps its stream complete: it watches the replication slot and the tables.
//!
//! The task has its own database session, and runs from the first pin or tail until the `PostgresSource` is dropped. So
//! it also works while the sink does not answer, and while no stream is open.
//!
//! - When the server keeps `max_retained` bytes of log for the slot, the task drops the slot, even if the sink still
//!   needs it. The tail reports the error only after the slot is gone, so that no new stream starts from the old slot.
//! - The limit doubles while driftless writes the changes to a local journal and the slot still advances.
//! - The limit also doubles while an old open transaction makes the server keep log that driftless has already read.
//!   Dropping the slot would not help, because a new slot would have to wait for that transaction too.
//! - When the source's server shuts down, the task ends the stream. Otherwise the server would wait until the sink has
//!   made all changes durable, and a sink that does not answer would block the shutdown.
//! - The task also runs the `source_guard`, which keeps the stream from failing or blocking the application's writes.
//!
//! Invariant: losing the session is never fatal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::Checkpoint;
use driftless_core::telemetry::names;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::source_guard;
use super::unpublished_tables::{self, CatalogDifferences, TableStates};
use super::wal_receiver_channel::WalReceiverChannel;
use crate::admin::replication_slot::{self, ReplicationSlotState, WalRetentionLevel};
use crate::admin::{publication, snapshot_position};
use crate::catalog::{self, CatalogReadPurpose, DiscoveredTables, ReplicatedTableScope};
use crate::connect::PostgresConnector;
use crate::options::PostgresOptions;
use crate::session::SessionSettings;
use crate::wire::Lsn;

/// LIMIT: how often in each period the task checks whether its session has ended, the first sign of a server shutdown.
/// So the shutdown waits at most half a second for the task to notice. The check sends nothing to the server.
const TICKS: u32 = 20;
/// LIMIT: every third check of the slot also reads the catalog, so a new table is noticed within a minute.
const ROUNDS_PER_TABLE_CHECK: u32 = 3;
/// LIMIT: the task checks the publication at every fourth tick, so every two seconds. Each check costs one query.
const TICKS_PER_PUBLICATION_CHECK: u32 = 4;
/// LIMIT: how long the task waits for open transactions to end before it adds a new table to the stream. If they take
/// longer, the stream continues without that table. During this wait the task does not check the slot.
const PIN_WAIT: Duration = Duration::from_secs(10);
/// LIMIT: how many times to try to drop the slot, and the pause between two tries. The server refuses while our own
/// connection uses the slot, normally for less than a second. If the server does not notice that the connection has
/// ended, it frees the slot after its wal_sender_timeout, and a later check drops the slot.
const DROP_RETRIES: (u32, Duration) = (20, Duration::from_millis(500));
/// All values of `wal_status`.
const WAL_STATUS: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// What to do after a check of the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotCheckAction {
    Nothing,
    Warn,
    GiveUp,
}

impl SlotCheckAction {
    /// Decides what to do: warn each time the slot passes half of the limit, and give up at the limit. If `doubled` is
    /// set, does not give up: the limit is doubled, and the slot is still below the doubled limit.
    fn of(before: WalRetentionLevel, now: WalRetentionLevel, doubled: bool) -> Self {
        match (before, now) {
            (_, WalRetentionLevel::Full) if !doubled => Self::GiveUp,
            (WalRetentionLevel::Fine, WalRetentionLevel::Alarm | WalRetentionLevel::Full) => {
                Self::Warn
            }
            _ => Self::Nothing,
        }
    }
}

/// The state of the slot at the last check.
struct LastSlotCheck {
    retention: WalRetentionLevel,
    confirmed: Option<Lsn>,
}

impl LastSlotCheck {
    /// Whether the slot may exceed `limit` while driftless writes the changes to a local journal. The slot must hold
    /// less than twice `limit`. If the slot was already full at the last check, it must also have advanced since.
    fn doubles_limit(&self, state: &ReplicationSlotState, limit: u64) -> bool {
        let begins = self.retention != WalRetentionLevel::Full || state.confirmed > self.confirmed;
        begins
            && state
                .retained
                .is_none_or(|retained| retained < limit.saturating_mul(2))
    }
}

pub(crate) struct SlotMonitor {
    shared: Arc<SlotMonitorState>,
    task: Mutex<Option<JoinHandle<()>>>,
}

struct SlotMonitorState {
    options: PostgresOptions,
    scope: ReplicatedTableScope,
    feed: PostgresConnector,
    /// The connection of the last tail.
    link: Mutex<Option<Arc<WalReceiverChannel>>>,
    /// The tables of the last pin.
    known: tokio::sync::Mutex<Option<TableStates>>,
    /// The tables that the last tail leaves out.
    stale: Mutex<BTreeSet<String>>,
    /// See [`CatalogDifferences::blocked`].
    unfollowed: Mutex<Vec<String>>,
    /// A transaction ID. The pin that adds a new table is postponed until all transactions with a lower ID have ended.
    awaited: Mutex<Option<i64>>,
    /// A problem that an operator must solve.
    problem: Mutex<Option<String>>,
    /// Whether the log that the server keeps for the slot has reached half of `max_retained`.
    is_half_full: AtomicBool,
}

impl SlotMonitor {
    /// Creates a watch that has not started.
    pub(crate) fn new(
        options: &PostgresOptions,
        scope: ReplicatedTableScope,
        feed: PostgresConnector,
    ) -> Self {
        let (link, known, stale, unfollowed, awaited, problem, is_half_full) = Default::default();
        let shared = SlotMonitorState {
            options: options.clone(),
            scope,
            feed,
            link,
            known,
            stale,
            unfollowed,
            awaited,
            problem,
            is_half_full,
        };
        Self {
            shared: Arc::new(shared),
            task: Mutex::default(),
        }
    }

    /// Starts the task, unless it is running.
    fn start(&self) {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            *task = Some(tokio::spawn(run(Arc::clone(&self.shared))));
        }
    }

    pub(crate) fn link(&self) -> Option<Arc<WalReceiverChannel>> {
        self.shared.link.lock().clone()
    }

    /// Records the connection of a new tail, and starts the task.
    pub(crate) fn tail_opened(&self, link: &Arc<WalReceiverChannel>) {
        *self.shared.link.lock() = Some(Arc::clone(link));
        self.start();
    }

    /// Records the tables of a pin, and starts the task. If an earlier stream still runs
    /// (`is_streaming`), keeps the record of that stream's tables instead. The next check then notices any table that
    /// this pin has added, and ends the earlier stream.
    pub(crate) async fn began(&self, tables: TableStates, is_streaming: bool) {
        let mut known = self.shared.known.lock().await;
        if !is_streaming || known.is_none() {
            *known = Some(tables);
        }
        drop(known);
        self.start();
    }

    /// Fails if a stream that is opened now would lack changes or tables, or if one of its tables can no longer be
    /// replicated.
    pub(crate) async fn admit(
        &self,
        client: &Client,
        found: &DiscoveredTables,
        from: &Checkpoint,
    ) -> Result<()> {
        let mut known = self.shared.known.lock().await;
        let before = std::mem::replace(
            &mut *self.shared.stale.lock(),
            from.stale_tables().map(str::to_owned).collect(),
        );
        // Tables come back as they are now. Up to here the engine's stamps vouch for all, as in a new process.
        known.take_if(|_| !before.is_empty());
        drop(known);
        let diff = self.shared.compare_tables(client, found).await?;
        unpublished_tables::refuse(&diff.unreplicable)?;
        diff.gap().map_or(Ok(()), Err)
    }

    pub(crate) fn unfollowed(&self) -> Vec<String> {
        self.shared.unfollowed.lock().clone()
    }

    pub(crate) fn stale(&self) -> BTreeSet<String> {
        self.shared.stale.lock().clone()
    }

    /// Returns the problem that an operator must solve, if there is one.
    pub(crate) fn problem(&self) -> Option<String> {
        self.shared.problem.lock().clone()
    }

    pub(crate) fn is_half_full(&self) -> bool {
        // ORDERING: Relaxed, a flag that guards no other memory; being late by one check is harmless.
        self.shared.is_half_full.load(Ordering::Relaxed)
    }
}

impl Drop for SlotMonitor {
    fn drop(&mut self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

async fn run(shared: Arc<SlotMonitorState>) {
    let end_stream = |why: Error| shared.end(why.kind(), &why.to_string());
    tokio::select! {
        () = watch(&shared) => {}
        never = source_guard::guard(&shared.options, &shared.feed, end_stream) => never,
    }
}

async fn watch(shared: &SlotMonitorState) {
    let mut held = None;
    let mut failing = false;
    let mut published = None;
    let mut before = LastSlotCheck {
        retention: WalRetentionLevel::Fine,
        confirmed: None,
    };
    for round in (0..ROUNDS_PER_TABLE_CHECK).cycle() {
        match shared.check(&mut held, &mut before, round == 0).await {
            Ok(()) => failing = false,
            Err(error) => {
                // Close the session, so that the next check opens a new one. Keep a session that has already ended:
                // `wait_for_next_check` notices that and returns early.
                held = held.filter(Client::is_closed);
                // While a stream is open the server cannot be starting, so this refusal means that it is shutting down.
                if error.code() == Some(SqlState::CANNOT_CONNECT_NOW.code()) {
                    shared.end(
                        ErrorKind::Transient,
                        "cannot follow PostgreSQL: the server is shutting down",
                    );
                }
                let pipeline = &shared.options.pipeline;
                // Log this only once, even if the source is away for an hour.
                if !std::mem::replace(&mut failing, true) {
                    let pause = shared.options.timing.periods.slot.as_secs_f64();
                    tracing::warn!(
                        pipeline,
                        %error,
                        "could not check the slot and the tables of the source; trying again every {pause} s"
                    );
                }
            }
        }
        wait_for_next_check(shared, &mut held, &mut published).await;
    }
}

/// Waits until the next check of the slot is due, and checks the publication meanwhile. `published` is the last version
/// of the publication that was seen.
///
/// Returns early if the session has ended, because the server may be shutting down. Such a server first ends all
/// sessions, and then waits for the stream.
async fn wait_for_next_check(
    shared: &SlotMonitorState,
    held: &mut Option<Client>,
    published: &mut Option<String>,
) {
    let period = shared.options.timing.periods.slot;
    let next = tokio::time::Instant::now() + period;
    for tick in 1.. {
        tokio::time::sleep(period / TICKS).await;
        if held.take_if(|client| client.is_closed()).is_some()
            || tokio::time::Instant::now() >= next
        {
            return;
        }
        if let Some(client) = held
            .as_ref()
            .filter(|_| tick % TICKS_PER_PUBLICATION_CHECK == 0)
            && let Err(error) = shared.check_publication(client, published).await
        {
            // The next check of the slot gets the same error, and reports it.
            tracing::debug!(pipeline = shared.options.pipeline, %error, "could not check the publication");
        }
    }
}

impl SlotMonitorState {
    async fn check(
        &self,
        held: &mut Option<Client>,
        before: &mut LastSlotCheck,
        with_tables: bool,
    ) -> Result<()> {
        if held.as_ref().is_none_or(Client::is_closed) {
            *held = Some(self.feed.session(&SessionSettings::ADMIN).await?);
        }
        let Some(client) = held.as_ref() else {
            return Err(Error::bug(
                "cannot check the slot: the session that was just opened is missing",
            ));
        };
        let state = replication_slot::inspect(client, &self.options.slot())
            .await?
            .unwrap_or_default();
        self.set_gauges(&state);
        let retained = state.retained.unwrap_or(0);
        let limit = self.options.max_retained;
        let now = WalRetentionLevel::of(retained, limit);
        // ORDERING: Relaxed, see `SlotMonitor::is_half_full`.
        self.is_half_full
            .store(now != WalRetentionLevel::Fine, Ordering::Relaxed);
        let held_back = state.is_held_back(limit);
        let doubled = (held_back && retained < limit.saturating_mul(2))
            || (self.options.is_journaled && before.doubles_limit(&state, limit));
        let step = SlotCheckAction::of(before.retention, now, doubled);
        *before = LastSlotCheck {
            retention: now,
            confirmed: state.confirmed,
        };
        match step {
            SlotCheckAction::Nothing => {}
            SlotCheckAction::Warn if held_back => {
                self.log_open_transactions(client, retained).await
            }
            SlotCheckAction::Warn => tracing::warn!(
                pipeline = self.options.pipeline,
                retained_mib = retained >> 20,
                limit_mib = self.options.max_retained >> 20,
                "the slot has reached half of max_retained: check whether the destination is slow or does not answer"
            ),
            SlotCheckAction::GiveUp => return self.give_up(client, retained).await,
        }
        if with_tables {
            self.check_tables(client).await
        } else {
            Ok(())
        }
    }

    /// If the publication was altered since the last call, looks for tables whose changes the stream lacks.
    async fn check_publication(
        &self,
        client: &Client,
        published: &mut Option<String>,
    ) -> Result<()> {
        let publication = self.options.publication();
        let now = Some(publication::version(client, &publication).await?);
        let before = std::mem::replace(published, now);
        if before == *published {
            Ok(())
        } else {
            self.check_tables(client).await
        }
    }

    async fn check_tables(&self, client: &Client) -> Result<()> {
        // Get the link before reading the catalog. A tail that is opened later is checked by `admit`, and must not be
        // ended here.
        let link = self.link.lock().clone();
        let found = match catalog::find(client, &self.scope, CatalogReadPurpose::Tail).await {
            // The followed tables no longer exist. Report that: otherwise the source would merely look idle.
            Err(error) if matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) => {
                self.set_problem(Some(error.to_string()));
                return Ok(());
            }
            found => found?,
        };
        if let (Some(why), Some(link)) = (self.compare_tables(client, &found).await?.gap(), link) {
            link.abort(why);
        }
        Ok(())
    }

    /// Logs the open transactions that make the server keep log which driftless has already read.
    async fn log_open_transactions(&self, client: &Client, retained: u64) {
        let open = snapshot_position::open_transactions(client)
            .await
            .unwrap_or_default()
            .join(", ");
        tracing::warn!(
            pipeline = self.options.pipeline,
            retained_mib = retained >> 20,
            limit_mib = self.options.max_retained >> 20,
            open,
            "old open transactions make the source keep WAL that driftless has already read: commit them or roll \
             them back"
        );
    }

    fn set_gauges(&self, state: &ReplicationSlotState) {
        let pipeline = &self.options.pipeline;
        gauge!(names::RETAINED, "pipeline" => pipeline.clone())
            .set(state.retained.unwrap_or(0) as f64);
        gauge!(names::RETAINED_SAFE, "pipeline" => pipeline.clone())
            .set(state.safe.map_or(f64::NAN, |bytes| bytes as f64));
        for word in WAL_STATUS {
            let is = if state.wal_status.as_deref() == Some(word) {
                1.0
            } else {
                0.0
            };
            gauge!(names::WAL_STATUS, "pipeline" => pipeline.clone(), "status" => word).set(is);
        }
    }

    /// Ends the stream, then drops the slot, and only then passes the error to the tail. If `manage.slot` is off, only
    /// logs the statement that drops the slot.
    async fn give_up(&self, client: &Client, retained: u64) -> Result<()> {
        let slot = self.options.slot();
        let pipeline = &self.options.pipeline;
        let held = retained >> 20;
        let limit = self.options.max_retained >> 20;
        if !self.options.manage_slot {
            tracing::error!(
                pipeline,
                "slot {slot} holds {held} MiB of WAL, max_retained is {limit} MiB, and manage.slot is off; run: \
                 select pg_terminate_backend(active_pid), pg_drop_replication_slot(slot_name) \
                 from pg_replication_slots where slot_name = '{slot}'"
            );
            return Ok(());
        }
        tracing::error!(
            pipeline,
            slot,
            held,
            limit,
            "the slot has reached max_retained: dropping the slot, so that the source's disk does not fill"
        );
        let link = self.link.lock().clone();
        if let Some(link) = &link {
            link.request_close();
        }
        let mut dropped = Ok(false);
        for _ in 0..DROP_RETRIES.0 {
            dropped = replication_slot::drop(client, &slot).await;
            match &dropped {
                Err(error) if error.kind() == ErrorKind::Transient && !client.is_closed() => {
                    tokio::time::sleep(DROP_RETRIES.1).await;
                }
                _ => break,
            }
        }
        if let Err(error) = dropped {
            // The stream has already ended and must begin again. The next check tries again to drop the slot.
            self.end(ErrorKind::Transient, &error.to_string());
            return Err(error);
        }
        let why = format!(
            "cannot follow PostgreSQL with slot {slot}: the slot held more WAL than max_retained ({held} MiB, the \
             limit is {limit} MiB), so driftless dropped the slot to protect the source's disk; when the destination \
             is back, driftless resyncs the replica automatically"
        );
        self.end(ErrorKind::PositionLost, &why);
        self.set_gauges(&ReplicationSlotState::default());
        Ok(())
    }

    fn end(&self, error_kind: ErrorKind, why: &str) {
        let link = self.link.lock().clone();
        if let Some(link) = link {
            link.abort(Error::new(error_kind, why));
        }
    }

    /// Looks for tables whose changes the stream lacks, wholly or in part, and reports those for which an operator must
    /// act.
    async fn compare_tables(
        &self,
        client: &Client,
        found: &DiscoveredTables,
    ) -> Result<CatalogDifferences> {
        let publication = self.options.publication();
        let manage = self.options.manage_publication;
        let mut known = self.known.lock().await;
        if self.scope == ReplicatedTableScope::Teleport {
            // Teleport has one table, and the stream follows it from the first pin on.
            known.get_or_insert_with(|| unpublished_tables::states(&found.tables));
        }
        let mut diff =
            unpublished_tables::diff(client, (&publication, manage), found, &mut known).await?;
        diff.leave_out(&self.stale.lock());
        drop(known);
        // A dropped table has no changes that the replica could lack.
        let exists = |name: &&String| {
            found
                .refused
                .iter()
                .all(|one| one.exists || one.table != **name)
        };
        *self.unfollowed.lock() = diff.blocked.iter().filter(exists).cloned().collect();
        let has_gap = !(diff.incomplete.is_empty() && diff.renamed.is_empty());
        let can_wait = !has_gap && !diff.added.is_empty();
        if !can_wait {
            *self.awaited.lock() = None;
        } else if !self.may_begin(client).await? {
            diff.postpone();
        }
        let problem = (!diff.blocked.is_empty()).then(|| {
            format!("tables of the source that match `tables` are not replicated, or not completely: {}", diff.why)
        });
        let unreplicated = diff.blocked.len() + diff.added.len();
        gauge!(names::UNREPLICATED, "pipeline" => self.options.pipeline.clone())
            .set(unreplicated as f64);
        self.set_problem(problem);
        Ok(diff)
    }

    /// Whether the stream may stop now, so that a new pin can add a table. A pin must wait for all open transactions.
    /// If some stay open longer than [`PIN_WAIT`], this function returns false until those have ended. It ignores
    /// transactions that begin later, because a busy server may always have one open.
    async fn may_begin(&self, client: &Client) -> Result<bool> {
        let awaited = *self.awaited.lock();
        match awaited {
            Some(number) => snapshot_position::have_ended(client, number).await,
            None if snapshot_position::is_quick(client, PIN_WAIT).await? => Ok(true),
            None => {
                *self.awaited.lock() = snapshot_position::next_transaction_id(client).await?;
                Ok(false)
            }
        }
    }

    /// Stores the problem that an operator must solve, and logs it once.
    fn set_problem(&self, problem: Option<String>) {
        let before = std::mem::replace(&mut *self.problem.lock(), problem.clone());
        if let Some(what) = problem.filter(|what| before.as_ref() != Some(what)) {
            tracing::error!(pipeline = self.options.pipeline, "{what}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_warns_at_half_and_gives_up_at_the_limit() {
        let limit = 100;
        for (looks, steps) in [
            (
                &[0, 49, 50, 99, 60][..],
                &[
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Warn,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                ][..],
            ),
            (
                &[50, 10, 50],
                &[
                    SlotCheckAction::Warn,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Warn,
                ],
            ),
            (
                &[0, 100],
                &[SlotCheckAction::Nothing, SlotCheckAction::GiveUp],
            ),
            (
                &[99, 100, 101],
                &[
                    SlotCheckAction::Warn,
                    SlotCheckAction::GiveUp,
                    SlotCheckAction::GiveUp,
                ],
            ),
            (
                &[100, 60, 10, 60],
                &[
                    SlotCheckAction::GiveUp,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Warn,
                ],
            ),
        ] {
            let mut before = WalRetentionLevel::Fine;
            let made = looks.iter().map(|&retained| {
                let now = WalRetentionLevel::of(retained, limit);
                SlotCheckAction::of(std::mem::replace(&mut before, now), now, false)
            });
            assert_eq!(made.collect::<Vec<_>>(), steps, "{looks:?}");
        }
    }

    #[test]
    fn journaled_source_gives_up_on_a_stalled_or_overfull_slot() {
        let limit = 100;
        for (looks, steps) in [
            (&[(120, 1)][..], &[SlotCheckAction::Warn][..]),
            (
                &[(60, 1), (120, 1), (110, 2), (105, 3), (40, 4)],
                &[
                    SlotCheckAction::Warn,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::Nothing,
                ],
            ),
            (
                &[(60, 1), (120, 1), (120, 1)],
                &[
                    SlotCheckAction::Warn,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::GiveUp,
                ],
            ),
            (
                &[(60, 1), (120, 2), (200, 3)],
                &[
                    SlotCheckAction::Warn,
                    SlotCheckAction::Nothing,
                    SlotCheckAction::GiveUp,
                ],
            ),
        ] {
            let mut before = LastSlotCheck {
                retention: WalRetentionLevel::Fine,
                confirmed: None,
            };
            let made = looks.iter().map(|&(retained, confirmed)| {
                let confirmed = Some(Lsn(confirmed));
                let state = ReplicationSlotState {
                    retained: Some(retained),
                    confirmed,
                    ..ReplicationSlotState::default()
                };
                let now = WalRetentionLevel::of(retained, limit);
                let doubled = before.doubles_limit(&state, limit);
                let step = SlotCheckAction::of(before.retention, now, doubled);
                before = LastSlotCheck {
                    retention: now,
                    confirmed,
                };
                step
            });
            assert_eq!(made.collect::<Vec<_>>(), steps, "{looks:?}");
        }
    }
}

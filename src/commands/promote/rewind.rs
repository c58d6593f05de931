//! `promote --at`: sets a replica back to an earlier state from the journal.
//!
//! The preview restores that state into a scratch backend, and adds the newer locks. So every frame has been read, and
//! the result checked, before the replica changes. The promotion then copies the differences, as `clone` does.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use driftless_core::convert::Codec;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    Batch, Changes, Checkpoint, Claim, Commit, Damage, Hold, Micros, Op, Owner, Row,
};
use driftless_core::pages::each_row;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::plan;
use driftless_engine::status::StatusHandle;
use driftless_journal::Reader;
use driftless_journal::backup::Window;
use driftless_teleport::rewind::{Consequences, Rewind};
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::backup::read;
use crate::config::{Backup, Config, Keyring, Pipeline};
use crate::daemon::command_lock::own;
use crate::pipeline::route::Route;
use crate::pipeline::scratch::Scratch;
use crate::pipeline::shared::Log;
use crate::pipeline::{copy, hold, probe, work};
use crate::pitr::journal::Bound;
use crate::pitr::resolver::{BackupHistory, offer_backup, own_journal};
use crate::pitr::restore::restore;

/// An earlier state, ready to be written.
pub(super) struct EarlierState {
    /// The moment that the operator has asked for.
    pub at: Timestamp,
    pub consequences: Consequences,
    pub warning: Option<String>,
    /// Why a cluster must not go back to this state.
    pub refusal: Option<String>,
    /// Its destination is the scratch backend.
    pub scratch: Route,
    /// The history that it came from.
    pub log: Log,
    _folder: Scratch,
}

/// Items that stay although the earlier state lacks them, as bodies of the scratch backend.
type Kept = BTreeMap<Vec<u8>, Vec<u8>>;

impl EarlierState {
    /// Restores the state that the source of `route` had at the time `at`: with an `identity` from its backup, and
    /// else from its journal. Changes neither side.
    pub(super) async fn restore(
        config: &Config,
        route: &Route,
        at: Timestamp,
        identity: Option<&Keyring>,
    ) -> Result<Self> {
        if !route.is_cluster() || route.source.topic.is_some() {
            return Err(Error::config(
                "that works only for a cluster's state, without a topic; use `restore --at` with an empty destination",
            ));
        }
        let busy = || Error::transient("another `promote --at` of this pipeline is running");
        let folder = Scratch::new(&route.local, "rewind")?.ok_or_else(busy)?;
        let mut fill = Pipeline {
            dst: folder.backend()?,
            ..route.pipeline.clone()
        };
        let log = match fill.backup.clone().zip(identity.cloned()) {
            None => Box::pin(own_journal(config, &route.pipeline.to_any(), at)).await?,
            Some((backup, keys)) => {
                let history = BackupHistory::open(config, Backup { keys, ..backup }, None).await?;
                let download = history
                    .download(Window {
                        since: Some(at),
                        until: None,
                    })
                    .await?;
                fill.src = read::source(&download.last.origin, Some(&fill.src))?;
                download.into()
            }
        };
        let (bound, status) = (
            Bound::Time(at.as_microsecond()),
            StatusHandle::new(&fill.name),
        );
        let restoring = Box::pin(restore(
            config,
            &fill,
            &log,
            &bound,
            false,
            status,
            CancellationToken::new(),
        ));
        // Its log lines would read as if the replica were written.
        waiting(
            "the journal to restore that state",
            restoring.with_subscriber(NoSubscriber::default()),
        )
        .await
        .map_err(|error| match identity {
            None => offer_backup(error, &fill.to_any()),
            Some(_) => error,
        })?
        .ok_or_else(Error::stopped)?;
        let record = probe::inspect(route).await?;
        // The claim would refuse it too, but only after the replica was marked as half written.
        if let Some(began) = record
            .as_ref()
            .map(|one| &one.scope.layout)
            .filter(|one| **one != route.scope.layout)
        {
            let now = &route.scope.layout;
            return Err(Error::config(format!(
                "the pipeline began as `{began}`, and is now `{now}`; change the configuration back"
            )));
        }
        let keeps_foreign = record.as_ref().is_some_and(|one| one.foreign)
            && !(fill.prune || config.permissions.prune);
        let scratch = scratch_route(config, &fill)?;
        let (rewind, kept, unread) = compare(
            log.clone(),
            route,
            &scratch,
            at.as_microsecond(),
            keeps_foreign,
        )
        .await?;
        let refusal = rewind.rotated.as_ref().map(|kind| {
            format!("the {kind} authority was rotated since, and agents trust its new keys; choose a later time")
        });
        add(&scratch, &kept).await?;
        let warning = unread.map(|why| format!("newer locks may be missing: {why}"));
        let consequences = rewind.consequences();
        Ok(Self {
            at,
            consequences,
            warning,
            refusal,
            scratch,
            log,
            _folder: folder,
        })
    }

    /// Makes the replica of `pipeline` equal to this state. May be repeated.
    pub(super) async fn write(&self, config: &Config, pipeline: &Pipeline) -> Result<()> {
        let route =
            Route::reading(config, pipeline, Arc::clone(&self.scratch.pipeline.dst)).await?;
        let ownership = own(&route.local, &route.timing.limits).await?;
        // The pipeline's own lanes write it. That fences its process, and drops its positions.
        let gone = || Error::transient("another process has just removed the pipeline's record");
        let record = probe::inspect(&route).await?.ok_or_else(gone)?;
        // After a crash, `run` must not take the half-written replica for one that needs a resync.
        let gap_in = Some(plan::generation(&record.checkpoints()));
        let hold = Hold {
            before: Some(self.at),
            gap_in,
            ..Hold::new(Damage::Rewind, Timestamp::now())
        };
        hold::edit(&route, |_| Some(hold.clone())).await?;
        let status = StatusHandle::new(&pipeline.name);
        let mut work = work::pipeline(
            &route,
            config,
            ownership.owner().clone(),
            status,
            CancellationToken::new(),
        );
        // The scratch backend has the foreign items that must stay.
        let allowed = &mut work.settings.permissions;
        (
            allowed.starts_with_diff,
            allowed.replace_copy,
            allowed.prune,
            allowed.takeover,
        ) = (true, true, true, true);
        waiting("the replica to go back", Box::pin(copy::once(work, &route)))
            .await
            .map(drop)
    }
}

/// Compares the state in `scratch` with the replica, and with the changes after the time `at`. Keeps the newer
/// locks, and with `keeps_foreign` the items of the replica that are neither in that state nor among these changes.
pub(crate) async fn compare(
    log: Log,
    route: &Route,
    scratch: &Route,
    at: Micros,
    keeps_foreign: bool,
) -> Result<(Rewind, Kept, Option<Error>)> {
    let (mut found, [of_source, of_scratch]) =
        (<(Rewind, Kept, Kept)>::default(), scratch.codecs()?.clone());
    let (mut earlier, now) = (HashSet::new(), wall_clock());
    let note = |row: Row<'_>| {
        earlier.extend(keeps_foreign.then(|| row.key.to_vec()));
        found.0.earlier(row, &*of_scratch);
    };
    each_row(&*scratch.whole_sink, note).await?;
    let later = move |(rewind, locks, foreign): &mut (Rewind, Kept, Kept),
                      row: Row<'_>,
                      codec: &dyn Codec,
                      stays| {
        foreign.remove(row.key);
        let has_expired = row.op == Op::Put && codec.expired(row, now).unwrap_or(true);
        let (is_lock, mut body) = (!has_expired && rewind.later(row, codec), Vec::new());
        if (is_lock || stays)
            && codec
                .item(row)
                .and_then(|item| of_scratch.encode(row, &item, now, &mut body))
                .is_ok()
        {
            if is_lock { locks } else { foreign }.insert(row.key.to_vec(), body);
        }
    };
    let [_, of_sink] = route.codecs()?;
    let is_foreign = |key: &[u8]| keeps_foreign && !earlier.contains(key);
    each_row(&*route.sink.store, |row| {
        later(&mut found, row, &**of_sink, is_foreign(row.key))
    })
    .await?;
    let changes = move |found: &mut _, batch: &Batch| {
        batch
            .rows()
            .filter(|row| row.at > at)
            .for_each(|row| later(found, row, &*of_source, false))
    };
    let open = move |disk, keys| Reader::at_time(disk, keys, at + 1);
    let ((rewind, locks, foreign), unread) = log.fold(open, found, changes).await?;
    Ok((rewind, foreign.into_iter().chain(locks).collect(), unread))
}

pub(crate) async fn add(scratch: &Route, kept: &Kept) -> Result<()> {
    let mut rows = Batch::unpooled();
    let table = rows.table(&Arc::default());
    kept.iter()
        .for_each(|(key, body)| rows.push(Op::Put, false, table, key, body, 0));
    let changes = Changes::of(&Arc::new(rows));
    let (pipeline, owner, scope) = (
        scratch.id.clone(),
        Owner("promote".into()),
        scratch.scope.clone(),
    );
    let claim = Claim {
        pipeline,
        lane: 0,
        owner,
        scope,
        seen_epoch: None,
        seen_commit: None,
        foreign: true,
    };
    let (lane, mut writer) = scratch.sink.sink.claim(&claim).await?;
    writer
        .commit(Arc::new(Commit {
            number: lane.number + 1,
            changes,
            forget: Vec::new(),
            upto: Checkpoint::default(),
        }))
        .await
}

/// Opens the scratch backend that `fill` has filled from a history, whose source may have no address.
pub(crate) fn scratch_route(config: &Config, fill: &Pipeline) -> Result<Route> {
    let itself = Pipeline {
        src: Arc::clone(&fill.dst),
        ..fill.clone()
    };
    Route::between(config, fill, config.open_source(&itself)?)
}

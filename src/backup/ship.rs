//! Ships a pipeline's journal while the pipeline runs. No error of a backup ends or delays the pipeline.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::{Damage, Hold, commit_time};
use driftless_core::source::Fut;
use driftless_core::telemetry::names;
use driftless_core::timing::Timing;
use driftless_engine::status::{BackupStatus, Phase, Status, StatusHandle};
use driftless_journal::Reader;
use driftless_journal::backup::{BrakeState, Shipper};
use driftless_journal::relay::{Relay, blocking};
use driftless_lifecycle::Site;
use jiff::Timestamp;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::judge::Judge;
use super::{files, own_brake, resumed, uploader};
use crate::config::{AnyPipeline, Backup, Config};
use crate::recovery::direction::timeline_read;
use crate::recovery::observe::ClusterView;
use crate::recovery::sites::ClusterSites;
use crate::state_dir::StateDir;

/// The backup of a running pipeline.
pub(crate) struct Shipping {
    shipper: Shipper,
    backup: Backup,
    relay: Arc<Relay>,
    status: StatusHandle,
    pipeline: AnyPipeline,
    local: StateDir,
    /// The folder that has the journal.
    reader_dir: StateDir,
    judge: Arc<Mutex<Option<Judge>>>,
    /// Set if the pipeline reads a promoted primary that has no replica.
    sites: Option<ClusterSites>,
    /// The last report of damage on which the shipper has begun anew.
    healed: Option<Timestamp>,
    timing: Timing,
}

impl Shipping {
    /// Opens the backup of a pipeline, if it has one. Connects to nothing.
    pub(crate) fn open(
        config: &Config,
        pipeline: &AnyPipeline,
        relay: Option<&Arc<Relay>>,
        status: &StatusHandle,
    ) -> Result<Option<Box<Self>>> {
        let Some((backup, relay)) = pipeline.backup.clone().zip(relay.cloned()) else {
            return Ok(None);
        };
        let shipper = Shipper::new(
            uploader(pipeline, &backup, timeline_read(config, pipeline)?)?,
            Arc::clone(&relay),
        );
        let sites = config
            .replica_of(pipeline)
            .filter(|_| pipeline.dst.is_none())
            .map(|replica| ClusterSites::open(config, replica))
            .transpose()?;

        Ok(Some(Box::new(Self {
            shipper,
            backup,
            relay,
            status: status.clone(),
            pipeline: pipeline.clone(),
            local: StateDir::new(&config.state_dir, &pipeline.name),
            reader_dir: StateDir::new(&config.state_dir, &pipeline.reader),
            judge: Arc::default(),
            healed: None,
            sites,
            timing: config.timing,
        })))
    }

    /// Ships until `work` has ended, and then once more, if the bucket answers at once.
    pub(crate) async fn during<T>(mut self: Box<Self>, work: impl Future<Output = T>) -> T {
        let timing = self.timing;
        let (status, has_replica, stop) = (
            self.status.clone(),
            self.pipeline.dst.is_some(),
            CancellationToken::new(),
        );
        status.update(|status| {
            status.backup = Some(BackupStatus {
                has_replica,
                complete: None,
                error: None,
            })
        });
        let stops = stop.clone().drop_guard();
        let shipping = tokio::spawn(async move {
            stop.run_until_cancelled(Box::pin(self.rounds())).await;
            if timeout(timing.limits.leave, Box::pin(self.round(None)))
                .await
                .is_err()
            {
                tracing::warn!(
                    "the last changes are not in the backup yet; the next start ships them"
                );
            }
        });
        let done = tokio::select! { done = work => done, never = report(&status, timing.periods.tick) => match never {} };
        drop(stops);
        drop(shipping.await);
        done
    }

    async fn rounds(&mut self) -> Infallible {
        let periods = self.timing.periods;
        let mut proof: Option<Fut<'static, Timestamp>> = None;
        loop {
            let (begun, asked, relay) = (Instant::now(), Timestamp::now(), Arc::clone(&self.relay));
            // Do not wait for a slow or silent source. Its answer counts in a later round.
            let asking = proof.get_or_insert_with(|| {
                Box::pin(async move { relay.caught_up().await.map(|()| asked) })
            });
            let answer = timeout(periods.tick, asking).await.ok();
            proof.take_if(|_| answer.is_some());
            let has_begun = Box::pin(self.round(answer.and_then(Result::ok))).await;
            sleep_until(
                begun
                    + if has_begun {
                        periods.backup
                    } else {
                        periods.tick
                    },
            )
            .await;
        }
    }

    /// Judges the journal's new changes, if the backup has its own brake. Returns the first disaster after `resumed`,
    /// and [`Judge::is_settled`].
    fn judge(&self, resumed: Option<Timestamp>) -> Fut<'static, Option<(Option<Hold>, bool)>> {
        let (kept, src) = (Arc::clone(&self.judge), Arc::clone(&self.pipeline.src));
        let Some((threshold, (disk, keys))) = own_brake(&self.pipeline).zip(self.relay.journal())
        else {
            return Box::pin(async { Ok(None) });
        };
        Box::pin(blocking("read the journal", move || {
            let mut kept = kept.lock();
            let through = Reader::settled(&*disk);
            let mut judge = kept.take().map_or_else(
                || Judge::new(Reader::at_beginning(disk, keys)?, &*src, threshold),
                Ok,
            )?;
            judge.read(through)?;
            let judge = kept.insert(judge);
            Ok(Some((judge.hold(resumed), judge.is_settled())))
        }))
    }

    /// Ships once, and publishes the result. Returns false while there is no snapshot to begin with.
    async fn round(&mut self, complete: Option<Timestamp>) -> bool {
        let damaged = self.local.state().backup_damaged;
        if damaged > self.healed {
            self.shipper.begin_anew();
            self.healed = damaged;
        }

        let ((files, unread), status) = (files::read(&self.backup.files).await, &self.status);
        // A pipeline that is held before a gap opens no stream, and the backup must learn of the hold.
        let unopened = (status.get().phase == Phase::Held)
            .then(|| self.relay.open_folder().err())
            .flatten();
        let resumed = resumed(&self.local);
        let (judged, mut held) = (self.judge(resumed).await, None);

        // An older dump may delete too little for the brake. It shows in the primary's record, which
        // is read after the time `complete`. A source that has not confirmed that time may be lost.
        let patience = complete.map_or(self.timing.periods.tick, |_| self.timing.limits.answer);
        let primary = match &self.sites {
            Some(sites) => observe_primary(sites, self.pipeline.direction.source, patience).await,
            None => None,
        };
        let is_vouched_for = self.sites.is_none() || primary.is_some();

        let decide = |brake: &mut BrakeState| match &judged {
            Ok(Some((hold, is_settled))) => {
                brake.hold = brake
                    .hold
                    .take()
                    .filter(|known| Some(known.since) > resumed)
                    .or(hold.clone());
                if let Some(view) = &primary {
                    note_set_back(view.set_back(), brake);
                }
                brake.accepted = complete
                    .filter(|_| *is_settled && is_vouched_for && brake.hold.is_none())
                    .or(brake.accepted)
                    .max(resumed);
                held = brake.hold.as_ref().map(|hold| {
                    format!(
                        "a restore stops early, because {}; only if the source is right, run `driftless resume`",
                        hold.damage
                    )
                });
            }
            _ if own_brake(&self.pipeline).is_some() => {}
            // Also if the brake is off, so that an earlier hold ends.
            _ => note_brake(&status.get(), brake),
        };
        let pauses = self
            .reader_dir
            .observed(self.pipeline.direction.timeline)
            .pauses;
        let shipped = self.shipper.ship(complete, &pauses, &files, decide).await;
        if damaged.is_some() && matches!(shipped, Ok(Some(_))) {
            self.local.note(|state| {
                state
                    .backup_damaged
                    .take_if(|found| Some(*found) == damaged);
            });
        }

        let errors = [
            unopened.as_ref(),
            shipped.as_ref().err(),
            judged.as_ref().err(),
            unread.first(),
        ]
        .into_iter()
        .flatten();
        let empty = self
            .shipper
            .is_empty()
            .then(|| "its last snapshot is empty; check `src`".to_owned());
        let error = errors
            .map(ToString::to_string)
            .chain(held)
            .chain(empty)
            .reduce(|all, next| format!("{all}; {next}"));
        let Status {
            name: pipeline,
            backup: before,
            ..
        } = status.get();
        let (before, complete) = (
            before.unwrap_or_default(),
            shipped.as_ref().ok().copied().flatten(),
        );
        match (&error, &before.error) {
            (Some(error), None) => {
                tracing::warn!(pipeline, error, "the backup needs attention")
            }
            (None, failed)
                if complete.is_some() && (failed.is_some() || before.complete.is_none()) =>
            {
                tracing::info!(pipeline, to = %self.backup.location, "the backup follows the journal");
            }
            _ => {}
        }
        status.update(|status| {
            status.backup = Some(BackupStatus {
                complete: complete.or(before.complete),
                error,
                ..before
            })
        });
        !matches!(shipped, Ok(None))
    }
}

/// Asks only `primary`. Returns `None` unless it answers within `limit`.
async fn observe_primary(
    sites: &ClusterSites,
    primary: Site,
    limit: Duration,
) -> Option<ClusterView> {
    let view = timeout(limit, Box::pin(sites.observe_only(&[primary])))
        .await
        .ok()?;
    view.topology.reading(primary).is_answer().then_some(view)
}

/// Makes a restore stop at the last accepted moment, for as long as the primary is `set_back`. Pure.
fn note_set_back(set_back: Option<Hold>, brake: &mut BrakeState) {
    match set_back {
        Some(hold) => {
            let before = brake.accepted;
            brake.hold.get_or_insert(Hold { before, ..hold });
        }
        None => {
            brake
                .hold
                .take_if(|hold| hold.damage == Damage::LostPromotion);
        }
    }
}

/// Updates `brake` with what the pipeline knows. A pipeline that is starting knows nothing of a hold. Pure.
fn note_brake(status: &Status, brake: &mut BrakeState) {
    match &status.hold {
        Some(hold) if hold.accepted.is_none() => brake.hold = Some(hold.clone()),
        _ if status.consistent && status.complete.is_some() => brake.hold = None,
        _ => return,
    }
    brake.accepted = status.complete.and_then(commit_time).or(brake.accepted);
}

/// Keeps the backup's age current, also while the bucket is silent. For a pipeline without a replica, that is its lag.
async fn report(status: &StatusHandle, every: Duration) -> Infallible {
    loop {
        status.update(|status| {
            let BackupStatus {
                has_replica,
                complete,
                error,
            } = status.backup.clone().unwrap_or_default();
            let age = complete.map(|at| {
                Timestamp::now()
                    .duration_since(at)
                    .try_into()
                    .unwrap_or(Duration::ZERO)
            });
            gauge!(names::BACKUP_AGE, "pipeline" => status.name.clone())
                .set(age.map_or(f64::NAN, |age| age.as_secs_f64()));
            gauge!(names::BACKUP_FAILING, "pipeline" => status.name.clone())
                .set(u8::from(error.is_some()));
            if !has_replica && !matches!(status.phase, Phase::Passive | Phase::Promoted) {
                status.phase = if age.is_some() {
                    Phase::Following
                } else {
                    Phase::Starting
                };
                (status.consistent, status.lag, status.problem) = (age.is_some(), age, error);
                status.complete = complete.map(Timestamp::as_microsecond);
            }
        });
        sleep(every).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sound_record_ends_no_hold_of_a_replica() {
        let of_replica = Damage::RolledBack("its log is older".to_owned());
        for (damage, stays) in [(of_replica, true), (Damage::LostPromotion, false)] {
            let mut brake = BrakeState {
                accepted: None,
                hold: Some(Hold::new(damage, Timestamp::UNIX_EPOCH)),
            };
            note_set_back(None, &mut brake);
            assert_eq!(brake.hold.is_some(), stays);
        }
    }
}

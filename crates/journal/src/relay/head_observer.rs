//! Finds out up to when a journal has every change. The journal itself cannot show that: a quiet source leaves the same
//! end as a dead process.
//!
//! Once the journal has reached a head of the source, it is complete up to the moment at which that head was asked for.
//! Pipelines and backups ask anyway, so the observer asks only while none does.
//!
//! A source without commit times dates its changes by when they are read. So the observer also finds the *pauses*, in
//! which they were read late. It records the beginning of one before the journal gets its first change.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::{ChangeBatch, Checkpoint, UnixMicros};
use driftless_core::source::{CompletenessEvidence, PollingCaptureProfile, Source};
use driftless_core::timing_settings::TaskPeriods;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::RelaySettings;
use super::shared_capture_state::SharedCaptureState;

/// Keeps the observations of a journal, also across restarts.
pub trait HeadObservationLog: Send + Sync {
    /// Takes each observation. They may come in any order.
    fn note(&self, observation: SourceHeadObservation);

    /// Whether the changes have the times at which they were read. Only then are there pauses.
    fn lacks_commit_times(&self) -> bool;

    /// Takes the news that a pause has begun, after a change that was read at `latest`.
    fn note_pause(&self, latest: UnixMicros);

    /// Returns the latest [`SourceHeadObservation::complete`].
    fn complete(&self) -> Option<UnixMicros>;
}

/// The news that a journal has reached a head of its source.
#[derive(Clone, Copy, Debug)]
pub struct SourceHeadObservation {
    /// Up to this time, the journal durably has every change since its last gap.
    pub complete: UnixMicros,
    /// Whether it is the first since the capture was stopped, cut off or far behind.
    pub ends_pause: bool,
}

/// A period in which a source without commit times was not followed. Its changes have the times at which they were
/// read, so only their order is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturePause {
    /// The last time at which it is known to have been followed.
    pub from: UnixMicros,
    /// When the capture had caught up.
    pub until: UnixMicros,
}

impl CapturePause {
    /// Returns how far a capture may be behind its feed, at most, before that counts as a pause.
    pub fn threshold(periods: &TaskPeriods) -> Duration {
        2 * (periods.backup + periods.tick)
    }

    /// Whether the time `at` lies within it.
    pub fn contains(&self, at: UnixMicros) -> bool {
        self.from < at && at < self.until
    }
}

pub(super) struct SourceHeadObserver {
    source: Arc<dyn Source>,
    /// The newest head that the journal may not have reached, and when it was asked for.
    heads: watch::Sender<Option<(UnixMicros, Checkpoint)>>,
    log: Arc<dyn HeadObservationLog>,
    contact: Mutex<LastSourceContact>,
    now: fn() -> UnixMicros,
    periods: TaskPeriods,
}

/// What the running capture has last heard of its source.
#[derive(Default)]
struct LastSourceContact {
    /// The last time that it has observed; `None` in a pause.
    observed: Option<UnixMicros>,
    /// When the last pause was noticed. An earlier head may lack the late changes, and so cannot end it.
    paused_at: UnixMicros,
    /// The time of the last change that it has read.
    latest: UnixMicros,
    /// [`Source::reconnections`] at `paused_at`.
    reconnections: u64,
}

impl SourceHeadObserver {
    pub(super) fn of(source: &Arc<dyn Source>, settings: &RelaySettings) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            source: Arc::clone(source),
            heads: watch::Sender::default(),
            contact: Mutex::default(),
            log: settings.observations.clone()?,
            now: settings.now,
            periods: settings.periods,
        }))
    }

    /// Notes a head that the source has just returned, unless that is a guess.
    pub(super) fn note_head(&self, asked: UnixMicros, head: &Checkpoint) {
        let evidence = self.source.feed().map(|feed| feed.evidence);
        if !head.is_empty() && evidence != Some(CompletenessEvidence::Unconfirmed) {
            self.heads.send_replace(Some((asked, head.clone())));
        }
    }

    /// Notes that the journal has reached a head.
    pub(super) fn note_reached(&self, asked: UnixMicros) {
        self.report(asked);
        self.heads
            .send_modify(|head| drop(head.take_if(|(known, _)| *known <= asked)));
    }

    /// Notes where the journal has ended, now that all of it is durable.
    pub(super) fn note_closed(&self, end: &Checkpoint) {
        if let Some((asked, head)) = self.heads.send_replace(None)
            && end.covers_open_partitions(&head)
        {
            self.report(asked);
        }
    }

    /// Notes that a capture is about to append to a journal whose last change has the time `latest`.
    pub(super) fn note_start(&self, latest: UnixMicros) {
        let mut contact = self.contact.lock();
        contact.latest = latest;
        self.begin_pause(&mut contact);
    }

    /// Notes that the capture is about to append `batch`.
    pub(super) fn note_batch(&self, batch: &ChangeBatch) {
        if batch.is_empty() || !self.log.lacks_commit_times() {
            return;
        }

        let usual = self.patience()
            + self
                .source
                .feed()
                .map(PollingCaptureProfile::delay)
                .unwrap_or_default();
        let is_long_ago = |observed: UnixMicros| {
            Duration::from_micros((self.now)().abs_diff(observed)) > 2 * usual
        };

        let mut contact = self.contact.lock();
        if self.has_reconnected(&contact) || contact.observed.is_some_and(is_long_ago) {
            self.begin_pause(&mut contact);
        }
        contact.latest = batch.row(batch.len() - 1).at;
    }

    fn has_reconnected(&self, contact: &LastSourceContact) -> bool {
        self.source.reconnections() != contact.reconnections
    }

    fn begin_pause(&self, contact: &mut LastSourceContact) {
        if self.log.lacks_commit_times() {
            contact.observed = None;
            contact.reconnections = self.source.reconnections();
            contact.paused_at = (self.now)();
            self.log.note_pause(contact.latest);
        }
    }

    /// Observes the capture of `hub` until that ends.
    pub(super) fn start(self: &Arc<Self>, hub: &Arc<SharedCaptureState>) -> JoinHandle<()> {
        let observer = Arc::clone(self);
        let hub = Arc::clone(hub);
        let mut heads = self.heads.subscribe();

        tokio::spawn(async move {
            while !hub.has_ended() {
                tokio::select! {
                    _ = heads.changed() => {}
                    () = observer.ask_later() => continue,
                }

                let newest = heads.borrow_and_update().clone();
                if let Some((asked, head)) = newest
                    && hub.reach(&head).await.is_ok()
                    && !hub.has_ended()
                {
                    observer.report(asked);
                }
            }
        })
    }

    fn report(&self, complete: UnixMicros) {
        // Under the lock, so that no later observation overtakes the one that ends a pause.
        let mut contact = self.contact.lock();
        if self.has_reconnected(&contact) {
            self.begin_pause(&mut contact);
        }

        let is_paused = contact.observed.is_none() && self.log.lacks_commit_times();
        let ends_pause = is_paused && complete >= contact.paused_at;
        self.log.note(SourceHeadObservation {
            complete,
            ends_pause,
        });

        if ends_pause || !is_paused {
            contact.observed = contact.observed.max(Some(complete));
        }
        // A clock that was set back must not prolong the pause.
        contact.paused_at = contact.paused_at.min((self.now)());
    }

    /// Returns how long it leaves the asking to others. Asking a polled source costs a pass.
    fn patience(&self) -> Duration {
        if self.log.lacks_commit_times() && self.source.feed().is_none() {
            self.periods.observe
        } else {
            CapturePause::threshold(&self.periods) / 2
        }
    }

    async fn ask_later(&self) {
        tokio::time::sleep(self.patience()).await;
        let asked = (self.now)();
        // The capture reports a source that fails.
        if let Ok(head) = self.source.head().await {
            self.note_head(asked, &head);
        }
    }
}

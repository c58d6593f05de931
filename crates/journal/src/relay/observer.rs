//! Finds out up to when a journal has every change. The journal itself cannot show that: a quiet source leaves the same
//! end as a dead process.
//!
//! Once the journal has reached a head of the source, it is complete up to the moment at which that head was asked for.
//! Pipelines and backups ask anyway, so the observer asks only while none does.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::{Checkpoint, Micros};
use driftless_core::source::{Evidence, Feed, Source};
use driftless_core::timing::Periods;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::RelaySettings;
use super::hub::Hub;

/// Keeps the observations of a journal, also across restarts.
pub trait ObservationLog: Send + Sync {
    /// Takes each observation. They may come in any order.
    fn note(&self, observation: Observation);

    /// Takes the news that a capture starts, on a journal whose last change has the time `latest`.
    fn note_start(&self, latest: Micros);

    /// Returns the latest [`Observation::complete`].
    fn complete(&self) -> Option<Micros>;
}

/// The news that a journal has reached a head of its source.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// Up to this time, the journal durably has every change since its last gap.
    pub complete: Micros,
    /// Whether the capture was stopped, or far behind, since the observation before.
    pub ends_pause: bool,
}

/// A period in which a source without commit times was not followed. Its changes have the times at which they were
/// read, so only their order is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturePause {
    /// The last time at which it is known to have been followed.
    pub from: Micros,
    /// When the capture had caught up.
    pub until: Micros,
}

impl CapturePause {
    /// Returns how far a capture may be behind its feed before that counts as a pause.
    pub fn threshold(periods: &Periods) -> Duration {
        2 * (periods.backup + periods.tick)
    }

    /// Whether the time `at` lies within it.
    pub fn contains(&self, at: Micros) -> bool {
        self.from < at && at < self.until
    }
}

pub(super) struct Observer {
    source: Arc<dyn Source>,
    /// The newest head that the journal may not have reached, and when it was asked for.
    heads: watch::Sender<Option<(Micros, Checkpoint)>>,
    log: Arc<dyn ObservationLog>,
    /// The last time that the running capture has observed.
    last: Mutex<Option<Micros>>,
    now: fn() -> Micros,
    patience: Duration,
}

impl Observer {
    pub(super) fn of(source: &Arc<dyn Source>, settings: &RelaySettings) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            source: Arc::clone(source),
            heads: watch::Sender::default(),
            last: Mutex::default(),
            log: settings.observations.clone()?,
            now: settings.now,
            patience: CapturePause::threshold(&settings.periods) / 2,
        }))
    }

    /// Notes a head that the source has just returned, unless that is a guess.
    pub(super) fn note_head(&self, asked: Micros, head: &Checkpoint) {
        let evidence = self.source.feed().map(|feed| feed.evidence);
        if !head.is_empty() && evidence != Some(Evidence::Unconfirmed) {
            self.heads.send_replace(Some((asked, head.clone())));
        }
    }

    /// Notes that the journal has reached a head.
    pub(super) fn note_reached(&self, asked: Micros) {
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
    pub(super) fn note_start(&self, latest: Micros) {
        let mut last = self.last.lock();
        self.log.note_start(latest);
        *last = None;
    }

    /// Observes the capture of `hub` until that ends.
    pub(super) fn start(self: &Arc<Self>, hub: &Arc<Hub>) -> JoinHandle<()> {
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

    fn report(&self, complete: Micros) {
        let usual = self.patience + self.source.feed().map(Feed::delay).unwrap_or_default();
        let is_long_ago =
            |last: Micros| Duration::from_micros((self.now)().abs_diff(last)) > 2 * usual;

        // Under the lock, so that no later observation overtakes the one that ends a pause.
        let mut last = self.last.lock();
        self.log.note(Observation {
            complete,
            ends_pause: last.is_none_or(is_long_ago),
        });
        *last = Some(complete).max(*last);
    }

    async fn ask_later(&self) {
        tokio::time::sleep(self.patience).await;
        let asked = (self.now)();
        // The capture reports a source that fails.
        if let Ok(head) = self.source.head().await {
            self.note_head(asked, &head);
        }
    }
}

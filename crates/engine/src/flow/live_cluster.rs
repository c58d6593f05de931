//! The [`Guard`], which keeps a pipeline from writing over a running cluster.
//!
//! An auth server that runs on the destination writes its heartbeat there. But the stream also copies heartbeats from
//! the source to the destination. So a heartbeat in the destination proves a running cluster only if it is newer than
//! every heartbeat that the same server wrote at the source.
//!
//! The guard also refuses a destination that `promote` has marked as live, even while no server runs there.
//!
//! The guard keeps the source's heartbeats in memory. It also saves them as marks in the lanes' checkpoints, because
//! the source may be gone when the next process starts.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use driftless_core::convert::{Converter, Heartbeat};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{
    Batch, Checkpoint, Micros, Op, PartitionId, Position, Promotion, Slice, StreamId, StreamMark, StreamRecord,
};
use driftless_core::pages::Pages;
use driftless_core::source::{AskPromotion, Fut};
use driftless_core::store::{Range, Store};
use parking_lot::{Mutex, MutexGuard};

use crate::clock::Clock;
use crate::flow::ended_partitions::Step;

/// LIMIT: bytes of a page. A heartbeat has about 500 bytes, and a cluster has a few auth servers.
const PAGE_BYTES: usize = 4 << 10;

/// How long a heartbeat of a Teleport auth server is valid.
const VALID: Micros = 10 * 60 * 1_000_000;

/// When the newest heartbeat of each server expires.
type Heartbeats = BTreeMap<String, Micros>;

/// Returns the newest heartbeat of a server that is alive on the destination. `there` has the destination's heartbeats,
/// and `before` has those of the previous check. `source` has the source's heartbeats, to recognize copies.
///
/// A server is alive if its heartbeat has not expired at `now`. A server with a slow clock may write heartbeats that
/// look expired. So a server is also alive if its heartbeat in `there` is newer than its heartbeat in `before`.
pub fn live<'h>(
    there: &'h [Heartbeat],
    before: Option<&Heartbeats>,
    source: &Heartbeats,
    now: Micros,
) -> Option<&'h Heartbeat> {
    let is_newer = |known: &Heartbeats, heartbeat: &Heartbeat| {
        known.get(&heartbeat.server).is_none_or(|until| heartbeat.until > *until)
    };
    let is_alive =
        |heartbeat: &Heartbeat| heartbeat.until > now || before.is_some_and(|before| is_newer(before, heartbeat));
    there
        .iter()
        .filter(|heartbeat| is_newer(source, heartbeat) && is_alive(heartbeat))
        .max_by_key(|heartbeat| heartbeat.until)
}

#[derive(Debug, Default)]
struct KnownHeartbeats {
    /// The newest heartbeats that the source had.
    source: Heartbeats,
    /// The heartbeats that the destination had when it was last read.
    before: Option<Heartbeats>,
    /// Whether `source` may have heartbeats that are not yet saved in the lanes' checkpoints.
    unwritten: bool,
}

impl KnownHeartbeats {
    fn learn(&mut self, server: &str, until: Micros) {
        if self.source.get(server).is_none_or(|known| *known < until) {
            self.source.insert(server.to_owned(), until);
            self.unwritten = true;
        }
    }
}

/// Functions that read the mark of `promote` from each side.
pub struct AskPromotions {
    /// Reads the mark of the destination.
    pub sink: AskPromotion,
    /// Reads the mark of the source, which may have been promoted earlier. `None` if the source is a past state from a
    /// journal.
    pub source: Option<AskPromotion>,
}

/// Detects a running cluster on the destination of one stream.
pub struct Guard {
    stream: StreamId,
    converter: Arc<dyn Converter>,
    promotions: AskPromotions,
    /// The prefix of the heartbeats; `None` if the layout has none.
    prefix: Option<&'static [u8]>,
    /// The keys that the stream copies; `None` if it copies all keys.
    slice: Option<Slice>,
    source: Option<Arc<dyn Store>>,
    sink: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    seen: Mutex<KnownHeartbeats>,
    /// How long the source may take to return its heartbeats, or its promotion record.
    source_timeout: Duration,
}

impl Guard {
    /// Creates a guard. It reads both stores without the stream's filter, which may leave out heartbeats. `source` is
    /// `None` if the stream copies a past state from a journal.
    pub fn new(
        stream: StreamId,
        converter: Arc<dyn Converter>,
        promotions: AskPromotions,
        source: Option<Arc<dyn Store>>,
        sink: Arc<dyn Store>,
        clock: Arc<dyn Clock>,
        source_timeout: Duration,
    ) -> Self {
        let prefix = converter.heartbeats();
        Self {
            stream,
            converter,
            promotions,
            prefix,
            slice: None,
            source,
            sink,
            clock,
            seen: Mutex::default(),
            source_timeout,
        }
    }

    /// Makes the guard check only for promotions, not for auth servers that run on the destination.
    pub fn without_heartbeats(self) -> Self {
        Self { prefix: None, ..self }
    }

    /// Tells the guard that this stream copies only the heartbeats in `slice`. Other streams copy the rest.
    pub fn within(self, slice: Option<Slice>) -> Self {
        Self { slice, ..self }
    }

    /// Checks the destination before anything is written. `record` is the destination's record of the stream.
    ///
    /// # Errors
    /// Live, if a cluster runs on the destination. Transient, if the guard needs the source's heartbeats to decide, and
    /// the source does not answer.
    pub async fn admit(&self, record: Option<&StreamRecord>) -> Result<()> {
        self.recall(record);
        self.check(&OnceLock::new()).await
    }

    /// Loads the source's heartbeats that earlier sessions have saved in the stream's record.
    pub fn recall(&self, record: Option<&StreamRecord>) {
        let mut seen = self.seen();
        let lanes = record.iter().flat_map(|record| &record.lanes);
        for (mark, position) in lanes.flat_map(|lane| lane.checkpoint.marks()) {
            let until = position.boundary().and_then(|at| std::str::from_utf8(at).ok()?.parse().ok());
            if let (StreamMark::Heartbeat(server), Some(until)) = (mark, until) {
                seen.learn(server, until);
            }
        }
        // Save the heartbeats again: the last commits of an earlier session may have been lost.
        seen.unwritten = true;
    }

    /// Returns the mark that `promote` has left at the destination, if there is one. Returns `None` if the same cluster
    /// was promoted later on the source, because it then runs there.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn promotion(&self) -> Result<Option<Promotion>> {
        let Some(there) = (self.promotions.sink)().await?.filter(Promotion::is_live) else { return Ok(None) };
        if let Some(source) = &self.promotions.source {
            let here = tokio::select! {
                here = source() => here,
                () = self.clock.sleep(self.source_timeout) => Ok(None),
            };
            if here.is_ok_and(|here| here.is_some_and(|here| here.supersedes(&there))) {
                return Ok(None);
            }
        }
        Ok(Some(there))
    }

    /// Returns the auth servers of the source whose last heartbeat is still valid, each with the time when it was last
    /// alive.
    ///
    /// # Errors
    /// When the source does not answer.
    pub async fn source_servers(&self) -> Result<Vec<String>> {
        let Some(source) = &self.source else { return Ok(Vec::new()) };
        let now = self.clock.wall();
        let heartbeats = self.read(source.as_ref(), &OnceLock::new(), false).await?;
        let alive = heartbeats.iter().filter(|heartbeat| heartbeat.until > now);
        Ok(alive
            .map(|heartbeat| format!("{}, alive at {}", name(heartbeat), time(now.min(heartbeat.until - VALID))))
            .collect())
    }

    /// Returns the time of the newest auth server heartbeat in the destination, or `None` if there is none. The copy is
    /// at least that recent.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn last_heartbeat(&self) -> Result<Option<Micros>> {
        let heartbeats = self.read(self.sink.as_ref(), &OnceLock::new(), true).await?;
        Ok(heartbeats.iter().map(|heartbeat| heartbeat.until - VALID).max().map(|at| at.min(self.clock.wall())))
    }

    /// Fails if the destination was promoted, and the source has no later promotion of the same cluster.
    ///
    /// # Errors
    /// Live, if it was promoted.
    pub async fn refuse_promoted(&self) -> Result<()> {
        let Some(there) = self.promotion().await? else { return Ok(()) };
        let (stream, at) = (&self.stream, time(there.at));
        Err(Error::new(
            Fault::Live,
            format!(
                "cannot write to the destination of {stream}: it was promoted at {at}, so your cluster now runs on it, \
                 and driftless writes nothing there; to copy the cluster back, use the configuration that \
                 `driftless reverse` prints"
            ),
        ))
    }

    /// Records the heartbeats in a batch from the source.
    pub fn note(&self, batch: &Batch) {
        let Some(prefix) = self.prefix else { return };
        for row in batch.rows().filter(|row| row.op == Op::Put && row.key.starts_with(prefix)) {
            // Ignore a row that cannot be read: the lane that writes it reports the error.
            if let Ok(Some(heartbeat)) = self.converter.parse_heartbeat(row, false) {
                self.seen().learn(&heartbeat.server, heartbeat.until);
            }
        }
    }

    /// Returns a step for the lanes to commit, or `None` if there is nothing to do. The step saves new heartbeats as
    /// marks in the checkpoints, and removes the marks of servers that stopped long ago. `routed` has the positions and
    /// marks that the lanes have received so far.
    pub fn unwritten(&self, routed: &Checkpoint) -> Option<Step> {
        let mut seen = self.seen();
        if !std::mem::take(&mut seen.unwritten) {
            return None;
        }
        let newest = seen.source.values().max().copied().unwrap_or_default();
        seen.source.retain(|_, until| *until + 2 * VALID > newest);
        let is_gone = |name: &&PartitionId| match StreamMark::of(name) {
            Some(StreamMark::Heartbeat(server)) => !seen.source.contains_key(server),
            _ => false,
        };
        let forget: Vec<_> = routed.iter().map(|(name, _)| name).filter(is_gone).cloned().collect();
        // Pad each time to sixteen digits, so that a later time is also a later position.
        let marks = seen
            .source
            .iter()
            .map(|(server, until)| (StreamMark::Heartbeat(server).id(), Position::at(format!("{until:016}"))));
        let upto: Vec<_> = marks.filter(|(name, until)| routed.get(name) < until).collect();
        (!forget.is_empty() || !upto.is_empty()).then_some(Step { forget, upto })
    }

    /// Fails if a cluster runs on the destination, or may run there. Reads the source only if the destination has a
    /// live heartbeat that the guard has not seen at the source.
    async fn check(&self, range: &OnceLock<Range>) -> Result<()> {
        self.refuse_promoted().await?;
        let there = self.read(self.sink.as_ref(), range, true).await?;
        let now = self.clock.wall();
        let suspect = || {
            let seen = self.seen();
            live(&there, seen.before.as_ref(), &seen.source, now).cloned()
        };
        if suspect().is_some() {
            let asked = self.ask_source().await;
            if let Some(heartbeat) = suspect() {
                let is_certain = asked.is_ok() || (self.has_checked() && self.copies(&heartbeat));
                return Err(if is_certain { self.refusal(&heartbeat, now) } else { self.uncertain_error(&heartbeat) });
            }
        }
        self.seen().before = Some(there.into_iter().map(|heartbeat| (heartbeat.server, heartbeat.until)).collect());
        Ok(())
    }

    /// Returns whether this stream has checked the destination for a running cluster before. If so, the guard knows
    /// which heartbeats in the destination were copied by this stream.
    fn has_checked(&self) -> bool {
        let seen = self.seen();
        seen.before.is_some() || !seen.source.is_empty()
    }

    /// Returns whether this stream copies the heartbeats of the server that has written `heartbeat`.
    fn copies(&self, heartbeat: &Heartbeat) -> bool {
        self.slice.is_none_or(|slice| {
            slice.holds("", &[self.prefix.unwrap_or_default(), heartbeat.server.as_bytes()].concat())
        })
    }

    /// Reads the heartbeats of Teleport's servers from the source, and records them.
    async fn ask_source(&self) -> Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        let range = OnceLock::new();
        let heartbeats = tokio::select! {
            heartbeats = self.read(source.as_ref(), &range, false) => heartbeats?,
            () = self.clock.sleep(self.source_timeout) => {
                return Err(Error::transient("cannot read heartbeats: the source does not answer"));
            }
        };
        let mut seen = self.seen();
        heartbeats.iter().for_each(|heartbeat| seen.learn(&heartbeat.server, heartbeat.until));
        Ok(())
    }

    /// Reads the heartbeats in a store. `range` caches the store's key range between calls.
    async fn read(&self, store: &dyn Store, range: &OnceLock<Range>, from_sink: bool) -> Result<Vec<Heartbeat>> {
        let Some(prefix) = self.prefix else { return Ok(Vec::new()) };
        let range = match range.get() {
            Some(range) => range,
            None => match store.ranges(1).await?.into_iter().next() {
                Some(whole) => range.get_or_init(|| whole),
                // The destination does not exist yet.
                None => return Ok(Vec::new()),
            },
        };
        let mut heartbeats = Vec::new();
        // In a key-value layout, a position in a range is a key.
        let mut pages = Pages::starting_after(store, range, PAGE_BYTES, Position::at(prefix));
        while let Some(page) = pages.next().await? {
            for row in page.rows() {
                if !row.key.starts_with(prefix) {
                    return Ok(heartbeats);
                }
                heartbeats.extend(self.converter.parse_heartbeat(row, from_sink)?);
            }
        }
        Ok(heartbeats)
    }

    fn refusal(&self, heartbeat: &Heartbeat, now: Micros) -> Error {
        let (stream, server) = (&self.stream, name(heartbeat));
        let (seen, until) = (time(now.min(heartbeat.until - VALID)), time(heartbeat.until));
        Error::new(
            Fault::Live,
            format!(
                "cannot write to the destination of {stream}: auth server {server} runs on it, last seen alive at \
                 {seen}, so driftless writes nothing there; if your cluster now runs on the destination, remove this \
                 pipeline; if that auth server was stopped for good, start again after {until}"
            ),
        )
    }

    fn uncertain_error(&self, heartbeat: &Heartbeat) -> Error {
        let (stream, server, until) = (&self.stream, name(heartbeat), time(heartbeat.until));
        Error::transient(format!(
            "cannot write to the destination of {stream}: auth server {server} may be running there, and driftless \
             cannot tell while the source does not answer; driftless writes nothing until the source answers or the \
             server's heartbeat expires at {until}"
        ))
    }

    fn seen(&self) -> MutexGuard<'_, KnownHeartbeats> {
        self.seen.lock()
    }
}

/// Returns the name of a server, for messages.
fn name(heartbeat: &Heartbeat) -> String {
    let short = |text: &str| text.chars().take(64).collect::<String>();
    match heartbeat.host.as_str() {
        "" => short(&heartbeat.server),
        host => format!("{} ({})", short(host), short(&heartbeat.server)),
    }
}

/// Returns a time for messages, in whole seconds.
pub fn time(at: Micros) -> String {
    jiff::Timestamp::from_second(at.div_euclid(1_000_000)).map(|at| at.to_string()).unwrap_or_default()
}

/// Makes the guard check the destination every few seconds during a session.
pub(crate) struct Watch {
    guard: Option<Arc<Guard>>,
    clock: Arc<dyn Clock>,
    range: Arc<OnceLock<Range>>,
    due: Duration,
    check: Option<Fut<'static, ()>>,
    every: Duration,
}

impl Watch {
    /// Creates a watch. Its first check is due a few seconds later, because the caller has just checked the
    /// destination.
    pub(crate) fn new(guard: Option<Arc<Guard>>, clock: Arc<dyn Clock>, every: Duration) -> Self {
        let due = clock.now() + every;
        Self { guard, clock, range: Arc::default(), due, check: None, every }
    }

    /// Waits until a check finds a running cluster on the destination, and returns that check's error. Cancel-safe.
    pub(crate) async fn alarm(&mut self) -> Error {
        let Some(guard) = &self.guard else { return std::future::pending().await };
        loop {
            let check = match &mut self.check {
                Some(check) => check,
                None => {
                    self.clock.sleep(self.due.saturating_sub(self.clock.now())).await;
                    let (guard, range) = (Arc::clone(guard), Arc::clone(&self.range));
                    self.check.insert(Box::pin(async move { guard.check(&range).await }))
                }
            };
            let checked = check.await;
            self.check = None;
            self.due = self.clock.now() + self.every;
            match checked {
                Err(error) if error.fault() == Fault::Live => return error,
                // No alarm: a destination that does not answer accepts no writes either. Forget the range, because the
                // table may be a new one when the destination answers again.
                Err(_) => self.range = Arc::default(),
                Ok(()) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeats(all: &[(&str, Micros)]) -> Vec<Heartbeat> {
        all.iter()
            .map(|(server, until)| Heartbeat { server: (*server).into(), host: String::new(), until: *until })
            .collect()
    }

    fn known(all: &[(&str, Micros)]) -> Heartbeats {
        all.iter().map(|(server, until)| ((*server).into(), *until)).collect()
    }

    #[test]
    fn heartbeats_unknown_to_the_source_mean_a_live_destination() {
        const NOW: Micros = 100;
        type Heartbeats = &'static [(&'static str, Micros)];
        type Case = (&'static str, Heartbeats, Option<Heartbeats>, Heartbeats, Option<&'static str>);
        let cases: [Case; 11] = [
            ("nothing is there", &[], None, &[], None),
            ("a server that the source does not have", &[("a", 101)], None, &[("b", 500)], Some("a")),
            ("its last heartbeat expired", &[("a", 100)], None, &[], None),
            ("a copy", &[("a", 101)], None, &[("a", 101)], None),
            ("an older copy, the newer one is on its way", &[("a", 101)], None, &[("a", 400)], None),
            ("a server that moved from the source to the destination", &[("a", 102)], None, &[("a", 101)], Some("a")),
            ("a copy beside a running server", &[("a", 101), ("b", 300)], None, &[("a", 101)], Some("b")),
            ("the newest is named", &[("a", 101), ("c", 300), ("b", 200)], None, &[], Some("c")),
            (
                "our clock is ahead, and the server renewed its heartbeat",
                &[("a", 90)],
                Some(&[("a", 80)]),
                &[],
                Some("a"),
            ),
            ("our clock is ahead, and the server is new", &[("a", 90)], Some(&[]), &[], Some("a")),
            ("expired and unchanged since the last look", &[("a", 90)], Some(&[("a", 90)]), &[], None),
        ];
        for (what, there, before, source, expected) in cases {
            let (there, before) = (heartbeats(there), before.map(known));
            let found = live(&there, before.as_ref(), &known(source), NOW);
            assert_eq!(found.map(|heartbeat| heartbeat.server.as_str()), expected, "{what}");
        }
    }
}

//! The [`LiveClusterGuard`], which keeps a pipeline from writing over a running cluster.
//!
//! An auth server that runs on the destination writes its heartbeat there. But the pipeline also copies heartbeats from
//! the source to the destination. So a heartbeat in the destination proves a running cluster only if it is newer than
//! every heartbeat that the same server wrote at the source.
//!
//! The guard keeps the source's heartbeats in memory. It also saves them as marks in the lanes' checkpoints, because
//! the source may be gone when the next process starts.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use driftless_core::convert::ItemCodec;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::live_cluster_guard::{CheckpointEdit, LiveClusterGuard};
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, Checkpoint, CheckpointMarker, PartitionId, PipelineId,
    PipelineRecord, Position, TopicPartition, UnixMicros, time,
};
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::server_clocks::AgreedTime;
use driftless_core::source::BoxedFuture;
use driftless_core::timing_settings::wall_clock;
use parking_lot::{Mutex, MutexGuard};

use crate::cluster_summary;

/// The prefix of the keys under which a cluster's auth servers write their heartbeats.
pub const AUTH_SERVERS: &[u8] = b"/authservers/";
/// LIMIT: bytes of a page. A heartbeat has about 500 bytes, and a cluster has a few auth servers.
const PAGE_BYTES: usize = 4 << 10;

/// How long a heartbeat of a Teleport auth server is valid.
pub const HEARTBEAT_TTL: UnixMicros = 10 * 60 * 1_000_000;

/// The heartbeat that a running Teleport server writes into its backend every few minutes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServerHeartbeat {
    /// The server's id.
    server: String,
    /// The host on which the server runs; may be empty.
    host: String,
    /// When the heartbeat expires. Each heartbeat expires later than the previous one of the same server.
    until: UnixMicros,
}

/// Reads an auth server's heartbeat from `item`. Prefers the expiry time in the item's JSON value, because a store may
/// round the expiry time that it keeps for the item.
fn heartbeat(key: &[u8], item: &BackendItem) -> Option<ServerHeartbeat> {
    let server = std::str::from_utf8(key.strip_prefix(AUTH_SERVERS)?).ok()?;
    let resource: serde_json::Value = serde_json::from_slice(&item.value).unwrap_or_default();
    let declared = resource["metadata"]["expires"]
        .as_str()
        .and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let stored = || {
        item.expires
            .and_then(|at| UnixMicros::try_from(at / 1_000).ok())
    };
    let until = declared
        .map(jiff::Timestamp::as_microsecond)
        .or_else(stored)?;
    let host = resource["spec"]["hostname"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    Some(ServerHeartbeat {
        server: server.to_owned(),
        host,
        until,
    })
}

/// When the newest heartbeat of each server expires.
type HeartbeatExpiries = BTreeMap<String, UnixMicros>;

/// Returns the newest heartbeat of a server that is alive on the destination. `there` has the destination's heartbeats,
/// and `before` has those of the previous check. `source` has the source's heartbeats, to recognize copies.
///
/// A server is alive if its heartbeat has not expired at `now`. A server with a slow clock may write heartbeats that
/// look expired. So a server is also alive if its heartbeat in `there` is newer than its heartbeat in `before`.
fn live<'h>(
    there: &'h [ServerHeartbeat],
    before: Option<&HeartbeatExpiries>,
    source: &HeartbeatExpiries,
    now: UnixMicros,
) -> Option<&'h ServerHeartbeat> {
    let is_newer = |known: &HeartbeatExpiries, heartbeat: &ServerHeartbeat| {
        known
            .get(&heartbeat.server)
            .is_none_or(|until| heartbeat.until > *until)
    };
    let is_alive = |heartbeat: &ServerHeartbeat| {
        heartbeat.until > now || before.is_some_and(|before| is_newer(before, heartbeat))
    };
    there
        .iter()
        .filter(|heartbeat| is_newer(source, heartbeat) && is_alive(heartbeat))
        .max_by_key(|heartbeat| heartbeat.until)
}

/// Returns whether the checkpoints keep a heartbeat that expires at `until`, beside one that expires at `newest`.
fn is_remembered(until: UnixMicros, newest: UnixMicros) -> bool {
    until + 2 * HEARTBEAT_TTL > newest
}

#[derive(Debug, Default)]
struct KnownHeartbeats {
    /// The newest heartbeats that the source had.
    source: HeartbeatExpiries,
    /// The heartbeats that the destination had when it was last read.
    before: Option<HeartbeatExpiries>,
    /// Whether `source` may have heartbeats that are not yet saved in the lanes' checkpoints.
    unwritten: bool,
    /// Whether the destination had a record of the pipeline at the last claim.
    has_record: bool,
}

impl KnownHeartbeats {
    fn learn(&mut self, server: &str, until: UnixMicros) {
        if self.source.get(server).is_none_or(|known| *known < until) {
            self.source.insert(server.to_owned(), until);
            self.unwritten = true;
        }
    }
}

/// The items of one side. The store has no filter, because a filter may leave out heartbeats.
pub struct ClusterStore {
    /// Reads the rows.
    pub store: Arc<dyn RowStore>,
    /// Decodes them.
    pub codec: Arc<dyn ItemCodec>,
}

/// What a [`RunningClusterDetector`] reads.
pub struct GuardedStore {
    /// The pipeline that writes to the destination.
    pub pipeline: PipelineId,
    /// Whether a promotion or a restore has moved the cluster to the source.
    pub is_source_promoted: bool,
    /// Whether the user has confirmed that the destination's servers are stopped. Only a later heartbeat shows one then.
    pub are_servers_stopped: bool,
    /// The destination's items; `None` if it holds no cluster, or if auth servers may use it meanwhile.
    pub sink_items: Option<ClusterStore>,
    /// The source's items; `None` without `sink_items`, and for a past state from a journal.
    pub source_items: Option<ClusterStore>,
    /// The keys that the pipeline copies; `None` if it copies all keys.
    pub slice: Option<TopicPartition>,
    /// How long the source may take to return its heartbeats.
    pub source_timeout: Duration,
}

/// Detects a running cluster on the destination of one pipeline.
pub struct RunningClusterDetector {
    watched: GuardedStore,
    /// Decodes the rows that the pipeline copies.
    source_codec: Option<Arc<dyn ItemCodec>>,
    seen: Mutex<KnownHeartbeats>,
    /// The destination's key range, as the last successful check has found it.
    range: Mutex<OnceLock<ScanRange>>,
}

impl RunningClusterDetector {
    /// Creates a guard. `source_codec` decodes the rows that the pipeline copies, if heartbeats count.
    pub fn new(watched: GuardedStore, source_codec: Option<Arc<dyn ItemCodec>>) -> Self {
        Self {
            watched,
            source_codec,
            seen: Mutex::default(),
            range: Mutex::default(),
        }
    }

    /// Loads the source's heartbeats that earlier sessions have saved in the pipeline's record.
    fn recall(&self, record: Option<&PipelineRecord>) {
        let mut seen = self.seen();
        let lanes = record.iter().flat_map(|record| &record.lanes);
        for (entry, position) in lanes.flat_map(|lane| lane.checkpoint.entries()) {
            let until = position
                .boundary()
                .and_then(|at| std::str::from_utf8(at).ok()?.parse().ok());
            if let (CheckpointMarker::Heartbeat(server), Some(until)) = (entry, until) {
                seen.learn(server, until);
            }
        }
        // Save the heartbeats again: the last commits of an earlier session may have been lost.
        seen.unwritten = true;
        seen.has_record = record.is_some();
    }

    /// Returns an auth server that has run on the destination since the pipeline with this `record` filled it, and
    /// whose heartbeat has expired. The guard itself reports a server that may still run.
    ///
    /// # Errors
    /// When a side does not answer.
    pub async fn stopped_server(&self, record: &PipelineRecord) -> Result<Option<String>> {
        self.recall(Some(record));
        let mut there = read(self.watched.sink_items.as_ref(), &OnceLock::new()).await?;
        // The checkpoints forget old heartbeats, so an older one may be a copy.
        let newest = self.seen().source.values().max().copied();
        there
            .retain(|heartbeat| newest.is_none_or(|newest| is_remembered(heartbeat.until, newest)));
        let newest_foreign = || live(&there, None, &self.seen().source, UnixMicros::MIN);
        if newest_foreign().is_none() {
            return Ok(None);
        }

        self.ask_source().await?;
        let now = AgreedTime::now().earliest;
        let stopped = newest_foreign().filter(|heartbeat| heartbeat.until <= now);
        Ok(stopped.map(|heartbeat| {
            let seen = time(heartbeat.until - HEARTBEAT_TTL);
            format!("auth server {} ran there at {seen}", name(heartbeat))
        }))
    }

    /// Returns the name of the destination's cluster, if this pipeline has never filled the destination, and the source
    /// holds another cluster.
    async fn unrelated_cluster(&self) -> Option<String> {
        if self.seen().has_record {
            return None;
        }
        let summary = async |side: &Option<ClusterStore>| {
            let ClusterStore { store, codec } = side.as_ref()?;
            cluster_summary::read_authorities(&**store, &**codec)
                .await
                .ok()
        };
        let source = summary(&self.watched.source_items).await?;
        let sink = summary(&self.watched.sink_items).await?;
        (source.id.is_some() && source.id != sink.id).then_some(sink.cluster)
    }

    /// Returns the auth servers that have a heartbeat in the destination, each with the time at which it expires.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn sink_servers(&self) -> Result<BTreeMap<String, UnixMicros>> {
        let heartbeats = read(self.watched.sink_items.as_ref(), &OnceLock::new()).await?;
        Ok(heartbeats
            .iter()
            .map(|heartbeat| (name(heartbeat), heartbeat.until))
            .collect())
    }

    /// Returns the entry of [`Self::sink_servers`] for the server with this `id`.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn sink_server(&self, id: &str) -> Result<Option<(String, UnixMicros)>> {
        let heartbeats = read(self.watched.sink_items.as_ref(), &OnceLock::new()).await?;
        Ok(heartbeats
            .iter()
            .find(|heartbeat| heartbeat.server == id)
            .map(|heartbeat| (name(heartbeat), heartbeat.until)))
    }

    /// Returns the auth servers of the source whose last heartbeat is still valid, each with the time when it was last
    /// alive.
    ///
    /// # Errors
    /// When the source does not answer.
    pub async fn source_servers(&self) -> Result<Vec<String>> {
        let now = wall_clock();
        let heartbeats = read(self.watched.source_items.as_ref(), &OnceLock::new()).await?;
        let alive = heartbeats.iter().filter(|heartbeat| heartbeat.until > now);
        Ok(alive
            .map(|heartbeat| {
                format!(
                    "{}, alive at {}",
                    name(heartbeat),
                    time(now.min(heartbeat.until - HEARTBEAT_TTL))
                )
            })
            .collect())
    }

    /// Returns the time of the newest auth server heartbeat in the destination, or `None` if there is none. The copy is
    /// at least that recent.
    ///
    /// # Errors
    /// When the destination does not answer.
    pub async fn last_heartbeat(&self) -> Result<Option<UnixMicros>> {
        let heartbeats = read(self.watched.sink_items.as_ref(), &OnceLock::new()).await?;
        Ok(heartbeats
            .iter()
            .map(|heartbeat| heartbeat.until - HEARTBEAT_TTL)
            .max()
            .map(|at| at.min(wall_clock())))
    }

    /// Fails if a cluster runs on the destination, or may run there. Reads the source only if the destination has a
    /// live heartbeat that the guard has not seen at the source.
    async fn refuse_live(&self, range: &OnceLock<ScanRange>) -> Result<()> {
        let there = read(self.watched.sink_items.as_ref(), range).await?;
        if self.watched.are_servers_stopped && self.seen().before.is_none() {
            let mut seen = self.seen();
            there
                .iter()
                .for_each(|heartbeat| seen.learn(&heartbeat.server, heartbeat.until));
        }

        let now = AgreedTime::now().earliest;
        let suspect = || {
            let seen = self.seen();
            live(&there, seen.before.as_ref(), &seen.source, now).cloned()
        };
        if suspect().is_some() {
            let asked = self.ask_source().await;
            if let Some(heartbeat) = suspect() {
                let is_certain = asked.is_ok() || (self.has_checked() && self.copies(&heartbeat));
                let is_split = asked.is_ok() && self.watched.is_source_promoted;
                if asked.is_ok()
                    && !is_split
                    && let Some(cluster) = Box::pin(self.unrelated_cluster()).await
                {
                    return Err(self.unrelated_cluster_refusal(&heartbeat, &cluster));
                }
                return Err(if is_certain {
                    self.refusal(&heartbeat, now, is_split)
                } else {
                    self.uncertain_error(&heartbeat)
                });
            }
        }
        self.seen().before = Some(
            there
                .into_iter()
                .map(|heartbeat| (heartbeat.server, heartbeat.until))
                .collect(),
        );
        Ok(())
    }

    /// Returns whether this pipeline has checked the destination for a running cluster before. If so, the guard knows
    /// which heartbeats in the destination were copied by this pipeline.
    fn has_checked(&self) -> bool {
        let seen = self.seen();
        seen.before.is_some() || !seen.source.is_empty()
    }

    /// Returns whether this pipeline copies the heartbeats of the server that has written `heartbeat`.
    fn copies(&self, heartbeat: &ServerHeartbeat) -> bool {
        self.watched.slice.is_none_or(|slice| {
            slice.holds("", &[AUTH_SERVERS, heartbeat.server.as_bytes()].concat())
        })
    }

    /// Reads the heartbeats of Teleport's servers from the source, and records them.
    async fn ask_source(&self) -> Result<()> {
        let range = OnceLock::new();
        let silent = |_| Error::transient("cannot read heartbeats: the source does not answer");
        let heartbeats = read(self.watched.source_items.as_ref(), &range);
        let heartbeats = tokio::time::timeout(self.watched.source_timeout, heartbeats)
            .await
            .map_err(silent)??;
        let mut seen = self.seen();
        heartbeats
            .iter()
            .for_each(|heartbeat| seen.learn(&heartbeat.server, heartbeat.until));
        Ok(())
    }

    /// `is_split` says that a promotion has moved the cluster to the source.
    fn refusal(&self, heartbeat: &ServerHeartbeat, now: UnixMicros, is_split: bool) -> Error {
        let pipeline = &self.watched.pipeline;
        let server = name(heartbeat);
        let seen = time(now.min(heartbeat.until - HEARTBEAT_TTL));
        let until = time(heartbeat.until);
        if is_split {
            return Error::new(
                ErrorKind::Live,
                format!(
                    "cannot write to the destination of {pipeline}: two clusters are running: stop {server} there, \
                     with `systemctl disable --now teleport`; it was last alive at {seen}, so try again after \
                     {until}"
                ),
            );
        }
        Error::new(
            ErrorKind::Live,
            format!(
                "cannot write to the destination of {pipeline}: auth server {server} runs on it, last seen alive at \
                 {seen}, so driftless writes nothing there. If that auth server was stopped for good, start again \
                 after {until}"
            ),
        )
        .with_remedy("Your cluster runs there now", "driftless promote --source-lost")
    }

    fn unrelated_cluster_refusal(&self, heartbeat: &ServerHeartbeat, cluster: &str) -> Error {
        let pipeline = &self.watched.pipeline;
        let server = name(heartbeat);
        Error::new(
            ErrorKind::Live,
            format!(
                "cannot write to the destination of {pipeline}: it holds another cluster, {cluster:?}, whose id is not \
                 the source's, and auth server {server} runs on it. A new installation creates such a cluster when it \
                 first starts. Nothing was copied. Check `dst`, and stop that auth server"
            ),
        )
        .with_remedy(
            "To destroy that cluster, add",
            "--overwrite-live-cluster --replace-copy",
        )
    }

    fn uncertain_error(&self, heartbeat: &ServerHeartbeat) -> Error {
        let pipeline = &self.watched.pipeline;
        let server = name(heartbeat);
        let until = time(heartbeat.until);
        Error::transient(format!(
            "cannot write to the destination of {pipeline}: auth server {server} may be running there, and driftless \
             cannot tell while the source does not answer; driftless writes nothing until the source answers or the \
             server's heartbeat expires at {until}"
        ))
    }

    fn seen(&self) -> MutexGuard<'_, KnownHeartbeats> {
        self.seen.lock()
    }
}

/// Returns the name of a server, for messages.
fn name(heartbeat: &ServerHeartbeat) -> String {
    let short = |text: &str| text.chars().take(64).collect::<String>();
    match heartbeat.host.as_str() {
        "" => short(&heartbeat.server),
        host => format!("{} ({})", short(host), short(&heartbeat.server)),
    }
}

impl LiveClusterGuard for RunningClusterDetector {
    /// The error is transient if the guard needs the source's heartbeats to decide, and the source does not answer.
    fn before_claim<'a>(&'a self, record: Option<&'a PipelineRecord>) -> BoxedFuture<'a, ()> {
        self.recall(record);
        self.range.lock().take();
        self.check()
    }

    fn after_claim(&self) -> BoxedFuture<'_, ()> {
        // An auth server needs far longer to start than a claim takes.
        Box::pin(async { Ok(()) })
    }

    fn check(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            // A failed check forgets the range, because the table may be a new one when the destination answers again.
            let range = std::mem::take(&mut *self.range.lock());
            self.refuse_live(&range).await?;
            *self.range.lock() = range;
            Ok(())
        })
    }

    /// Records the heartbeats in a batch from the source.
    fn note(&self, batch: &ChangeBatch) {
        let Some(codec) = &self.source_codec else {
            return;
        };
        for row in batch
            .rows()
            .filter(|row| row.op == ChangeOp::Put && row.key.starts_with(AUTH_SERVERS))
        {
            // Ignore a row that cannot be read: the lane that writes it reports the error.
            if let Ok(Some(heartbeat)) = codec.item(row).map(|item| heartbeat(row.key, &item)) {
                self.seen().learn(&heartbeat.server, heartbeat.until);
            }
        }
    }

    /// Returns a step for the lanes to commit, or `None` if there is nothing to do. The step saves new heartbeats as
    /// marks in the checkpoints, and removes the marks of servers that stopped long ago. `routed` has the positions and
    /// marks that the lanes have received so far.
    fn unwritten(&self, routed: &Checkpoint) -> Option<CheckpointEdit> {
        let mut seen = self.seen();
        if !std::mem::take(&mut seen.unwritten) {
            return None;
        }
        let newest = seen.source.values().max().copied().unwrap_or_default();
        seen.source.retain(|_, until| is_remembered(*until, newest));
        let is_gone = |name: &&PartitionId| match CheckpointMarker::of(name) {
            Some(CheckpointMarker::Heartbeat(server)) => !seen.source.contains_key(server),
            _ => false,
        };
        let forget: Vec<_> = routed
            .iter()
            .map(|(name, _)| name)
            .filter(is_gone)
            .cloned()
            .collect();
        // Pad each time to sixteen digits, so that a later time is also a later position.
        let entries = seen.source.iter().map(|(server, until)| {
            (
                CheckpointMarker::Heartbeat(server).id(),
                Position::at(format!("{until:016}")),
            )
        });
        let upto: Vec<_> = entries
            .filter(|(name, until)| routed.get(name) < until)
            .collect();
        (!forget.is_empty() || !upto.is_empty()).then_some((forget, upto))
    }
}

/// Reads the heartbeats in a store. `range` caches the store's key range between calls.
async fn read(
    items: Option<&ClusterStore>,
    range: &OnceLock<ScanRange>,
) -> Result<Vec<ServerHeartbeat>> {
    let Some(ClusterStore { store, codec }) = items else {
        return Ok(Vec::new());
    };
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
    let mut pages =
        PageReader::starting_after(&**store, range, PAGE_BYTES, Position::at(AUTH_SERVERS));
    while let Some(page) = pages.next().await? {
        for row in page.rows() {
            if !row.key.starts_with(AUTH_SERVERS) {
                return Ok(heartbeats);
            }
            heartbeats.extend(heartbeat(row.key, &codec.item(row)?));
        }
    }
    Ok(heartbeats)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeats(all: &[(&str, UnixMicros)]) -> Vec<ServerHeartbeat> {
        all.iter()
            .map(|(server, until)| ServerHeartbeat {
                server: (*server).into(),
                host: String::new(),
                until: *until,
            })
            .collect()
    }

    fn known(all: &[(&str, UnixMicros)]) -> HeartbeatExpiries {
        all.iter()
            .map(|(server, until)| ((*server).into(), *until))
            .collect()
    }

    #[test]
    fn heartbeats_unknown_to_the_source_mean_a_live_destination() {
        const NOW: UnixMicros = 100;
        type HeartbeatExpiries = &'static [(&'static str, UnixMicros)];
        type Case = (
            &'static str,
            HeartbeatExpiries,
            Option<HeartbeatExpiries>,
            HeartbeatExpiries,
            Option<&'static str>,
        );
        let cases: [Case; 11] = [
            ("nothing is there", &[], None, &[], None),
            (
                "a server that the source does not have",
                &[("a", 101)],
                None,
                &[("b", 500)],
                Some("a"),
            ),
            ("its last heartbeat expired", &[("a", 100)], None, &[], None),
            ("a replica", &[("a", 101)], None, &[("a", 101)], None),
            (
                "an older copy, the newer one is on its way",
                &[("a", 101)],
                None,
                &[("a", 400)],
                None,
            ),
            (
                "a server that moved from the source to the destination",
                &[("a", 102)],
                None,
                &[("a", 101)],
                Some("a"),
            ),
            (
                "a replica beside a running server",
                &[("a", 101), ("b", 300)],
                None,
                &[("a", 101)],
                Some("b"),
            ),
            (
                "the newest is named",
                &[("a", 101), ("c", 300), ("b", 200)],
                None,
                &[],
                Some("c"),
            ),
            (
                "our clock is ahead, and the server renewed its heartbeat",
                &[("a", 90)],
                Some(&[("a", 80)]),
                &[],
                Some("a"),
            ),
            (
                "our clock is ahead, and the server is new",
                &[("a", 90)],
                Some(&[]),
                &[],
                Some("a"),
            ),
            (
                "expired and unchanged since the last look",
                &[("a", 90)],
                Some(&[("a", 90)]),
                &[],
                None,
            ),
        ];
        for (what, there, before, source, expected) in cases {
            let there = heartbeats(there);
            let before = before.map(known);
            let found = live(&there, before.as_ref(), &known(source), NOW);
            assert_eq!(
                found.map(|heartbeat| heartbeat.server.as_str()),
                expected,
                "{what}"
            );
        }
    }
}

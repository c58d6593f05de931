//! One watch at one member. [`Link::open`] first proves that the watch can start at its position.
//!
//! If the server reports its progress reliably, the watch covers only the prefix. If not, it covers all keys, so that
//! every revision brings an event. Then the stream needs no progress notifications, and notices if the server leaves
//! out a revision.

use std::time::Duration;

use etcd_client::proto::PbWatchResponse;
use etcd_client::{WatchOptions, WatchRequestSender, WatchResponseStream};
use tokio::time::timeout;

use super::assemble::{Assembler, Update};
use crate::backends::etcd::connect::{Live, MAX_ANSWER};
use crate::backends::etcd::fault::{Cause, cause, fault, silent};
use crate::backends::etcd::read::Reader;
use crate::error::{Error, Result};
use crate::source::Fut;

const ATTEMPT: &str = "follow an etcd cluster";
/// LIMIT: how long a member may take to open a watch. One that has a leader needs milliseconds.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Link {
    pub(super) live: Live,
    pub(super) requests: WatchRequestSender,
    answers: WatchResponseStream,
    /// An answer that was received and not returned yet.
    first: Option<PbWatchResponse>,
    pub(super) assembler: Assembler,
    /// Whether this server answers progress requests on an idle watch.
    pub(super) answering: bool,
    /// Whether the watch reaches every revision of the cluster, by an event or by a progress notification.
    pub(super) reaching: bool,
    /// Whether all keys are watched.
    wide: bool,
    /// A warning for the operator, if etcd does not report the progress of this watch reliably.
    pub(super) complaint: Option<String>,
}

impl Link {
    /// Opens a watch that begins after the revision `cursor` of this cluster.
    ///
    /// # Errors
    /// PositionLost when the watch cannot start there; Transient when no member answers.
    pub(super) async fn open(reader: &Reader, cluster: u64, cursor: i64) -> Result<Self> {
        prove(reader, cursor).await?;
        let mut refusals = 0;
        loop {
            let live = reader.cluster.live().await?;
            if live.cluster != cluster {
                return Err(Error::position_lost(format!(
                    "{ATTEMPT}: the peers now belong to cluster {:016x}, and no longer to {cluster:016x}",
                    live.cluster
                )));
            }
            let safe = live.version.progress_is_in_order() && live.version.notifies_idle_watches();
            // The first refusal may come from an expired login, so try twice to watch all keys. After that, watch only
            // those under our prefix.
            let wide = !safe && refusals < 2;
            match Self::make(reader, &live, cursor, wide).await {
                Ok(Ok(mut link)) => {
                    if !safe && !wide {
                        link.complaint = Some(format!(
                            "etcd {} does not report its progress reliably, and the user may not watch all keys, so \
                             the lag is known only when a key under `prefix` changes; upgrade etcd, or let the user \
                             read all keys",
                            live.version
                        ));
                    }
                    return Ok(*link);
                }
                Ok(Err(why)) => {
                    refusals += 1;
                    reader.cluster.forget(&live);
                    if refusals > if safe { 1 } else { 2 } {
                        return Err(refused(&why));
                    }
                }
                Err(error) => {
                    reader.cluster.forget(&live);
                    return Err(error);
                }
            }
        }
    }

    /// Opens another watch of the same keys, at the same member. It begins after the revision `cursor`. Unlike
    /// [`Link::open`], does not check first that the cluster still has all changes after that revision.
    pub(super) fn again(&self, reader: &Reader, cursor: i64) -> Fut<'static, Box<Self>> {
        let (reader, live, wide) = (reader.clone(), self.live.clone(), self.wide);
        Box::pin(async move { Self::make(&reader, &live, cursor, wide).await?.map_err(|why| refused(&why)) })
    }

    /// Opens a watch. The inner error is the member's reason for refusing it.
    async fn make(reader: &Reader, live: &Live, cursor: i64, wide: bool) -> Result<Result<Box<Self>, String>> {
        let options = WatchOptions::new().with_start_revision(cursor + 1).with_progress_notify().with_fragment();
        let (key, options) = match wide {
            true => (vec![0], options.with_range(vec![0])),
            false => (reader.keys.first(b""), options.with_range(reader.keys.end(b""))),
        };
        let mut client = live.client.watch_client().max_decoding_message_size(MAX_ANSWER);
        let silent = |_| silent(&live.at(ATTEMPT), OPEN_TIMEOUT);
        let made = match timeout(OPEN_TIMEOUT, client.watch(key, Some(options))).await.map_err(silent)? {
            Ok(stream) => stream,
            Err(error) if matches!(cause(&error), Cause::Denied | Cause::TokenExpired) => {
                return Ok(Err("etcdserver: permission denied".into()));
            }
            Err(error) => return Err(reader.cluster.fault(ATTEMPT, &error)),
        };
        let (requests, answers) = made.split();
        let in_order = live.version.progress_is_in_order() && !wide;
        let answering = !live.version.progress_is_in_order() || live.version.notifies_idle_watches();
        let mut link = Self {
            live: live.clone(),
            requests,
            answers,
            first: None,
            assembler: Assembler::new(cursor, in_order, wide),
            answering,
            reaching: in_order || wide,
            wide,
            complaint: None,
        };
        loop {
            let answer = timeout(OPEN_TIMEOUT, link.next()).await.map_err(silent)??;
            match link.assembler.take(answer)? {
                Update::Created => return Ok(Ok(Box::new(link))),
                Update::Refused(why) => return Ok(Err(why)),
                Update::Compacted(revision) => return Err(compacted(cursor, revision)),
                Update::Alive => {}
                _ => return Err(Error::transient(format!("{ATTEMPT}: events came before the watch was confirmed"))),
            }
        }
    }

    /// Waits until the watch delivers something; [`Link::next`] still returns it. Cancel-safe.
    ///
    /// # Errors
    /// When the watch has ended. That also happens if its first revision is compacted: the server says so only after it
    /// has confirmed the watch.
    pub(super) async fn begins(&mut self) -> Result<()> {
        let answer = self.next().await?;
        let ended = answer.canceled || answer.compact_revision > 0;
        self.first = Some(answer);
        if ended { Err(Error::transient(format!("{ATTEMPT}: the watch ended before any event"))) } else { Ok(()) }
    }

    /// Returns the next answer of the watch. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<PbWatchResponse> {
        if let Some(answer) = self.first.take() {
            return Ok(answer);
        }
        match self.answers.message().await {
            Ok(Some(answer)) => Ok(answer.0),
            Ok(None) => Err(Error::transient(format!("{}: the member has ended the watch", self.live.at(ATTEMPT)))),
            Err(error) => Err(fault(&self.live.at(ATTEMPT), &error)),
        }
    }
}

/// Converts the server's reason for ending a watch to an error. Quotes only etcd's fixed messages.
pub(super) fn refused(why: &str) -> Error {
    let why = why.find("etcdserver: ").and_then(|at| why.get(at..)).unwrap_or("no reason given");
    if why.contains("permission denied") {
        return Error::refused(format!("{ATTEMPT}: the user may not read the keys under `prefix`: {why}"));
    }
    Error::transient(format!("{ATTEMPT}: the member has refused the watch: {why}"))
}

/// Returns the error for a watch whose next revisions the cluster has already compacted.
pub(super) fn compacted(cursor: i64, revision: i64) -> Error {
    Error::position_lost(format!(
        "{ATTEMPT}: the cluster has compacted the changes after revision {cursor}, up to revision {revision}"
    ))
}

/// Fails if a watch cannot start after the revision `cursor`. If that revision can still be read, nothing after it is
/// compacted away, and the cluster has reached it.
async fn prove(reader: &Reader, cursor: i64) -> Result<()> {
    if cursor == 0 {
        return Ok(());
    }
    match reader.look_at(ATTEMPT, cursor).await? {
        Ok(()) => Ok(()),
        Err(error) if cause(&error) == Cause::Compacted => Err(Error::position_lost(format!(
            "{ATTEMPT}: the cluster has compacted the changes after revision {cursor}, which the copy still needs"
        ))),
        Err(error) if cause(&error) == Cause::Future => Err(Error::position_lost(format!(
            "{ATTEMPT}: the cluster has not reached the copy's revision {cursor}: it was restored from a backup"
        ))),
        Err(error) => Err(reader.cluster.fault(ATTEMPT, &error)),
    }
}

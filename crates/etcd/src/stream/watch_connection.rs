//! Opens and reads one watch at one member. [`WatchConnection::open`] first checks that the cluster still has the
//! needed history.
//!
//! If the server reports its progress reliably, the watch covers only the prefix. If not, it covers all keys, so that
//! every revision brings an event. Then the stream needs no progress notifications, and notices if the server leaves
//! out a revision.

use driftless_core::error::{Error, Result};
use driftless_core::source::BoxedFuture;
use etcd_client::proto::PbWatchResponse;
use etcd_client::{WatchOptions, WatchRequestSender, WatchResponseStream};
use tokio::time::timeout;

use super::ATTEMPT;
use super::revision_assembler::{RevisionAssembler, WatchUpdate};
use crate::connect::{EtcdMemberConnection, MAX_ANSWER};
use crate::errors::{EtcdErrorCause, cause, timed_out, translate_error};
use crate::read_rows::EtcdRowReader;

pub(super) struct WatchConnection {
    pub(super) live: EtcdMemberConnection,
    pub(super) requests: WatchRequestSender,
    answers: WatchResponseStream,
    /// An answer that was received and not returned yet.
    first: Option<PbWatchResponse>,
    pub(super) assembler: RevisionAssembler,
    /// Whether this server answers progress requests on an idle watch.
    pub(super) answering: bool,
    /// Whether the watch learns of every revision of the cluster, through an event or a progress notification. If not,
    /// it advances only when a watched key changes.
    pub(super) reaching: bool,
    /// Whether all keys are watched.
    all_keys: bool,
    /// A warning for the operator, if etcd does not report the progress of this watch reliably.
    pub(super) watch_warning: Option<String>,
}

impl WatchConnection {
    /// Opens a watch that begins after the revision `cursor` of this cluster.
    ///
    /// # Errors
    /// PositionLost when the watch cannot start there; Transient when no member answers.
    pub(super) async fn open(reader: &EtcdRowReader, cluster: u64, cursor: i64) -> Result<Self> {
        check_history(reader, cursor).await?;
        let mut refusals = 0;
        loop {
            let live = reader.cluster.live().await?;
            if live.cluster != cluster {
                return Err(Error::position_lost(format!(
                    "cannot {ATTEMPT}: the peers now belong to cluster {:016x}, and no longer to {cluster:016x}",
                    live.cluster
                )));
            }
            let safe = live.version.progress_is_in_order() && live.version.notifies_idle_watches();
            // The first refusal may come from an expired login, so try twice to watch all keys. After that, watch only
            // those under our prefix.
            let all_keys = !safe && refusals < 2;
            match Self::open_at(reader, &live, cursor, all_keys).await {
                Ok(Ok(mut link)) => {
                    if !safe && !all_keys {
                        link.watch_warning = Some(format!(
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
    /// [`WatchConnection::open`], does not check first that the cluster still has all changes after that revision.
    pub(super) fn open_another(
        &self,
        reader: &EtcdRowReader,
        cursor: i64,
    ) -> BoxedFuture<'static, Box<Self>> {
        let reader = reader.clone();
        let live = self.live.clone();
        let all_keys = self.all_keys;
        Box::pin(async move {
            Self::open_at(&reader, &live, cursor, all_keys)
                .await?
                .map_err(|why| refused(&why))
        })
    }

    /// Opens a watch. The inner error is the member's reason for refusing it.
    async fn open_at(
        reader: &EtcdRowReader,
        live: &EtcdMemberConnection,
        cursor: i64,
        all_keys: bool,
    ) -> Result<Result<Box<Self>, String>> {
        let options = WatchOptions::new()
            .with_start_revision(cursor + 1)
            .with_progress_notify()
            .with_fragment();
        let (key, options) = match all_keys {
            true => (vec![0], options.with_range(vec![0])),
            false => (
                reader.keys.first(b""),
                options.with_range(reader.keys.end(b"")),
            ),
        };
        let mut client = live
            .client
            .watch_client()
            .max_decoding_message_size(MAX_ANSWER);
        let limit = reader.cluster.options().timing.limits.watch;
        let no_answer = |_| timed_out(&live.at(ATTEMPT), limit);
        let made = match timeout(limit, client.watch(key, Some(options)))
            .await
            .map_err(no_answer)?
        {
            Ok(stream) => stream,
            Err(error)
                if matches!(
                    cause(&error),
                    EtcdErrorCause::Denied | EtcdErrorCause::TokenExpired
                ) =>
            {
                return Ok(Err("etcdserver: permission denied".into()));
            }
            Err(error) => return Err(reader.cluster.translate_error(ATTEMPT, &error)),
        };
        let (requests, answers) = made.split();
        let in_order = live.version.progress_is_in_order() && !all_keys;
        let answering =
            !live.version.progress_is_in_order() || live.version.notifies_idle_watches();
        let mut link = Self {
            live: live.clone(),
            requests,
            answers,
            first: None,
            assembler: RevisionAssembler::new(cursor, in_order, all_keys),
            answering,
            reaching: in_order || all_keys,
            all_keys,
            watch_warning: None,
        };
        loop {
            let answer = timeout(limit, link.next()).await.map_err(no_answer)??;
            match link.assembler.take(answer)? {
                WatchUpdate::Created => return Ok(Ok(Box::new(link))),
                WatchUpdate::Refused(why) => return Ok(Err(why)),
                WatchUpdate::Compacted(revision) => return Err(compacted(cursor, revision)),
                WatchUpdate::Alive => {}
                _ => {
                    return Err(Error::transient(format!(
                        "cannot {ATTEMPT}: events arrived before the watch opened"
                    )));
                }
            }
        }
    }

    /// Waits for the watch's first response, and keeps that response for [`WatchConnection::next`]. Cancel-safe.
    ///
    /// # Errors
    /// If the watch has ended, for example because its first revision is compacted. The server confirms such a watch
    /// first, and cancels it afterwards.
    pub(super) async fn first_response(&mut self) -> Result<()> {
        let answer = self.next().await?;
        let ended = answer.canceled || answer.compact_revision > 0;
        self.first = Some(answer);
        if ended {
            Err(Error::transient(format!(
                "cannot {ATTEMPT}: the watch ended without events"
            )))
        } else {
            Ok(())
        }
    }

    /// Returns the next answer of the watch. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<PbWatchResponse> {
        if let Some(answer) = self.first.take() {
            return Ok(answer);
        }
        match self.answers.message().await {
            Ok(Some(answer)) => Ok(answer.0),
            Ok(None) => Err(Error::transient(format!(
                "cannot {}: the member ended the watch",
                self.live.at(ATTEMPT)
            ))),
            Err(error) => Err(translate_error(&self.live.at(ATTEMPT), &error)),
        }
    }
}

/// Converts the server's reason for ending a watch to an error. Quotes only etcd's fixed messages.
pub(super) fn refused(why: &str) -> Error {
    let why = why
        .find("etcdserver: ")
        .and_then(|at| why.get(at..))
        .unwrap_or("no reason given");
    if why.contains("permission denied") {
        return Error::refused(format!(
            "cannot {ATTEMPT}: the user may not read the keys under `prefix`: {why}"
        ));
    }
    Error::transient(format!(
        "cannot {ATTEMPT}: the member has refused the watch: {why}"
    ))
}

/// Returns the error for a watch whose next revisions the cluster has already compacted.
pub(super) fn compacted(cursor: i64, revision: i64) -> Error {
    Error::position_lost(format!(
        "cannot {ATTEMPT}: the cluster has compacted the changes after revision {cursor}, up to revision {revision}"
    ))
}

/// Fails if a watch cannot start after the revision `cursor`. Tries a read at `cursor`. If the read succeeds, the
/// cluster has reached `cursor` and still has all later revisions.
async fn check_history(reader: &EtcdRowReader, cursor: i64) -> Result<()> {
    if cursor == 0 {
        return Ok(());
    }
    let Err(error) = reader.probe_revision(ATTEMPT, cursor).await? else {
        return Ok(());
    };
    let why = match cause(&error) {
        EtcdErrorCause::Compacted => format!(
            "has compacted the changes after revision {cursor}, which the replica still needs"
        ),
        EtcdErrorCause::Future => format!(
            "has not reached the replica's revision {cursor}: it was restored from a backup"
        ),
        _ => return Err(reader.cluster.translate_error(ATTEMPT, &error)),
    };
    Err(Error::position_lost(format!(
        "cannot {ATTEMPT}: the cluster {why}"
    )))
}

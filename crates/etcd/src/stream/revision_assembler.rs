//! Puts the answers of a watch together into whole revisions. Pure.
//!
//! A revision is a transaction, and a stream can resume only between two revisions. An answer holds whole revisions,
//! unless the answer is marked as a fragment. The last revision of a fragment continues in the next answer, so the
//! assembler buffers that revision until it is complete.
//!
//! An answer without events is a progress notification: it holds the server's revision. If the server sends these in
//! order with events, the stream can resume from that revision. Otherwise a notification is only a keepalive.
//!
//! Events that were delivered before are dropped: a member that was disconnected may send them again (etcd#15271,
//! #20221). If all keys are watched, revisions must be consecutive. A gap then means that the server has lost events
//! (etcd#17529).

use driftless_core::error::{Error, Result};
use etcd_client::proto::{PbEvent, PbWatchResponse};

use super::ATTEMPT;

/// LIMIT: how many bytes the assembler buffers for one revision (one transaction) that arrives in fragments. A larger
/// transaction is an error. By default, the server's `max-request-bytes` limits a transaction to 1.5 MiB.
const HELD_MAX: usize = 128 << 20;

/// What a response of the watch means for the stream.
#[derive(Debug, PartialEq)]
pub(crate) enum WatchUpdate {
    /// The watch was created.
    Created,
    /// The response shows that the watch is alive, but does not advance the stream.
    Alive,
    /// The events of whole revisions, in order, and the last of these revisions.
    Revisions(Vec<PbEvent>, i64),
    /// Nothing happened to the watched keys up to this revision.
    Quiet(i64),
    /// The cluster has compacted revisions that the stream still needs. The value is the revision of the compaction.
    Compacted(i64),
    /// The server ended the watch, for this reason.
    Refused(String),
}

/// Joins the responses of one watch into whole revisions.
#[derive(Debug)]
pub(crate) struct RevisionAssembler {
    /// The last revision that was delivered whole.
    cursor: i64,
    /// Whether the server's progress notifications are reliable, so that the stream can resume from their revision.
    in_order: bool,
    /// Whether all keys are watched, so that no revision may be missing.
    dense: bool,
    held: Vec<PbEvent>,
    bytes: usize,
}

impl RevisionAssembler {
    /// Creates an assembler for a watch that begins after the revision `cursor`. `in_order`: the server's progress
    /// notifications are reliable. `dense`: all keys are watched.
    pub(crate) fn new(cursor: i64, in_order: bool, dense: bool) -> Self {
        Self {
            cursor,
            in_order,
            dense,
            held: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns the last revision that was delivered whole.
    pub(crate) fn cursor(&self) -> i64 {
        self.cursor
    }

    /// Skips everything up to the revision `cursor`, because another watch delivered it.
    pub(crate) fn skip_to(&mut self, cursor: i64) {
        self.cursor = self.cursor.max(cursor);
    }

    /// Takes the next answer of the watch, and returns what it means.
    ///
    /// # Errors
    /// Transient when answers are out of order or one is missing: the caller must open another watch. Rejected for a
    /// revision that is too large.
    pub(crate) fn take(&mut self, answer: PbWatchResponse) -> Result<WatchUpdate> {
        if answer.compact_revision > 0 {
            return Ok(WatchUpdate::Compacted(answer.compact_revision));
        }
        if answer.canceled {
            return Ok(WatchUpdate::Refused(answer.cancel_reason));
        }
        if answer.created {
            return Ok(WatchUpdate::Created);
        }
        if answer.events.is_empty() {
            let at = answer.header.map_or(0, |header| header.revision);
            if self.in_order && self.held.is_empty() && !answer.fragment && at > self.cursor {
                self.cursor = at;
                return Ok(WatchUpdate::Quiet(at));
            }
            return Ok(WatchUpdate::Alive);
        }
        for event in answer.events {
            self.hold(event)?;
        }
        let whole = match answer.fragment {
            false => self.held.len(),
            true => {
                let last = self.held.last().map_or(0, revision);
                self.held.partition_point(|event| revision(event) < last)
            }
        };
        let rest = self.held.split_off(whole);
        let events = std::mem::replace(&mut self.held, rest);
        self.bytes = self.held.iter().map(size).sum();
        Ok(match events.last().map(revision) {
            Some(last) => {
                self.cursor = last;
                WatchUpdate::Revisions(events, last)
            }
            None => WatchUpdate::Alive,
        })
    }

    fn hold(&mut self, event: PbEvent) -> Result<()> {
        let at = revision(&event);
        if at <= self.cursor {
            return Ok(());
        }
        if self.held.last().is_some_and(|last| revision(last) > at) {
            return Err(Error::transient(format!(
                "cannot {ATTEMPT}: the watch delivered revisions out of order"
            )));
        }
        if self.dense && at > self.held.last().map_or(self.cursor, revision) + 1 {
            return Err(Error::transient(format!(
                "cannot {ATTEMPT}: the watch left out changes before revision {at}"
            )));
        }
        self.bytes += size(&event);
        if self.bytes > HELD_MAX && self.held.first().is_some_and(|first| revision(first) == at) {
            return Err(Error::rejected(format!(
                "cannot {ATTEMPT}: the transaction of revision {at} is larger than {} MiB",
                HELD_MAX >> 20
            )));
        }
        self.held.push(event);
        Ok(())
    }
}

/// Returns the revision of an event; 0 for an event without a key, which is dropped.
fn revision(event: &PbEvent) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn size(event: &PbEvent) -> usize {
    event
        .kv
        .as_ref()
        .map_or(0, |kv| kv.key.len() + kv.value.len())
}

#[cfg(test)]
mod tests {
    use etcd_client::proto::{PbKeyValue, PbResponseHeader};
    use proptest::prelude::*;

    use super::*;

    fn event(key: usize, mod_revision: i64) -> PbEvent {
        let kv = PbKeyValue {
            key: key.to_string().into_bytes(),
            mod_revision,
            ..PbKeyValue::default()
        };
        PbEvent {
            kv: Some(kv),
            ..PbEvent::default()
        }
    }

    fn answer(revisions: &[i64], fragment: bool) -> PbWatchResponse {
        let events = revisions
            .iter()
            .enumerate()
            .map(|(key, at)| event(key, *at))
            .collect();
        PbWatchResponse {
            events,
            fragment,
            ..PbWatchResponse::default()
        }
    }

    fn quiet(revision: i64) -> PbWatchResponse {
        let header = PbResponseHeader {
            revision,
            ..PbResponseHeader::default()
        };
        PbWatchResponse {
            header: Some(header),
            watch_id: -1,
            ..PbWatchResponse::default()
        }
    }

    fn given(update: &WatchUpdate) -> Vec<i64> {
        match update {
            WatchUpdate::Revisions(events, last) => {
                assert_eq!(events.last().map(revision), Some(*last));
                events.iter().map(revision).collect()
            }
            _ => vec![],
        }
    }

    #[test]
    fn revision_is_held_until_it_is_complete() {
        let mut assembler = RevisionAssembler::new(3, true, false);
        assert_eq!(
            given(&assembler.take(answer(&[4, 4, 5], true)).unwrap()),
            [4, 4]
        );
        assert_eq!(assembler.cursor(), 4);
        assert!(given(&assembler.take(answer(&[5, 5], true)).unwrap()).is_empty());
        assert_eq!(
            assembler.take(quiet(9)).unwrap(),
            WatchUpdate::Alive,
            "progress must not count while a revision is incomplete"
        );
        assert_eq!(
            given(&assembler.take(answer(&[5, 6], false)).unwrap()),
            [5, 5, 5, 5, 6]
        );
        assert_eq!(assembler.take(quiet(9)).unwrap(), WatchUpdate::Quiet(9));
        assert_eq!(assembler.cursor(), 9);
    }

    #[test]
    fn progress_moves_the_position_only_on_safe_servers() {
        let mut unsafe_server = RevisionAssembler::new(3, false, false);
        assert_eq!(unsafe_server.take(quiet(9)).unwrap(), WatchUpdate::Alive);
        assert_eq!(
            given(&unsafe_server.take(answer(&[5], false)).unwrap()),
            [5]
        );
        let mut safe = RevisionAssembler::new(3, true, false);
        assert_eq!(safe.take(quiet(3)).unwrap(), WatchUpdate::Alive);
        assert_eq!(
            safe.take(quiet(2)).unwrap(),
            WatchUpdate::Alive,
            "an answer from a member that is behind must not count"
        );
        assert_eq!(
            safe.take(PbWatchResponse {
                created: true,
                ..quiet(8)
            })
            .unwrap(),
            WatchUpdate::Created
        );
        assert_eq!(safe.cursor(), 3);
    }

    #[test]
    fn repeated_revisions_are_dropped() {
        let mut assembler = RevisionAssembler::new(5, true, false);
        assert_eq!(
            assembler.take(answer(&[3, 4, 5], false)).unwrap(),
            WatchUpdate::Alive
        );
        assert_eq!(given(&assembler.take(answer(&[5, 6], false)).unwrap()), [6]);
        assert_eq!(
            assembler.take(answer(&[8, 7], false)).unwrap_err().kind(),
            driftless_core::error::ErrorKind::Transient
        );
    }

    #[test]
    fn missing_revision_is_an_error_if_all_keys_are_watched() {
        let mut assembler = RevisionAssembler::new(5, false, true);
        assert_eq!(
            given(&assembler.take(answer(&[6, 6, 7], false)).unwrap()),
            [6, 6, 7]
        );
        assert!(given(&assembler.take(answer(&[7, 8, 8], true)).unwrap()).is_empty());
        assert_eq!(
            given(&assembler.take(answer(&[8, 9], false)).unwrap()),
            [8, 8, 8, 9]
        );
        assert_eq!(
            assembler.take(answer(&[11], false)).unwrap_err().kind(),
            driftless_core::error::ErrorKind::Transient
        );
        assert_eq!(
            assembler.cursor(),
            9,
            "the next watch must continue after the last complete revision"
        );
    }

    #[test]
    fn canceled_watch_reports_its_reason() {
        let mut assembler = RevisionAssembler::new(5, true, false);
        let compacted = PbWatchResponse {
            canceled: true,
            compact_revision: 9,
            ..PbWatchResponse::default()
        };
        assert_eq!(
            assembler.take(compacted).unwrap(),
            WatchUpdate::Compacted(9)
        );
        let denied = PbWatchResponse {
            canceled: true,
            created: true,
            cancel_reason: "no".into(),
            ..quiet(1)
        };
        assert_eq!(
            assembler.take(denied).unwrap(),
            WatchUpdate::Refused("no".into())
        );
    }

    proptest! {
            /// However answers are cut into fragments, every revision comes whole, once and in order.
            #[test]
            fn fragments_never_split_a_revision(sizes in proptest::collection::vec(1usize..6, 1..12),
                cuts in proptest::collection::vec((1usize..5, any::<bool>()), 1..60))
            {
                let all: Vec<i64> = (1..).zip(&sizes).flat_map(|(at, size)| vec![at; *size]).collect();
                let mut assembler = RevisionAssembler::new(0, true, false);
    let mut from = 0;
    let mut got = Vec::new();
                let mut cuts = cuts.into_iter();
                while from < all.len() {
                    let (size, _) = cuts.next().unwrap_or((all.len(), true));
                    let to = (from + size).min(all.len());
                    // The server marks an answer as a fragment if it ends within a revision.
                    let within = all.get(to).is_some_and(|next| *next == all[to - 1]);
                    let update = assembler.take(answer(&all[from..to], within)).unwrap();
                    let part = given(&update);
                    if let Some(last) = part.last() {
                        let whole = got.len() + part.len();
                        prop_assert!(all.get(whole).is_none_or(|next| next > last), "a revision must not be split");
                    }
                    got.extend(part);
                    from = to;
                }
                prop_assert_eq!(got, all);
            }
        }
}

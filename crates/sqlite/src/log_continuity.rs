//! Decides from table `events`, the log, whether driftless has missed a change. Pure rules over ids and times.
//!
//! Teleport gives each change the next id (`max + 1`) and removes rows that are older than ten minutes. Our position is
//! the last row that driftless has read. Any one of these facts proves that no change was missed:
//! - The row at our position still exists. Then Teleport has removed no later row.
//! - The row with the next id was created less than ten minutes after the row at our position. So our row still existed
//!   at that time, and the ids cannot have restarted in between. The newer row is therefore the next change.
//! - driftless read the log to its end less than five minutes ago. Then all later changes are still there. If the log
//!   is now empty, or its ids start again at 1, Teleport has only emptied an idle log. A new generation begins.
//!
//! Without such a proof, the position is lost. driftless then compares the whole table rather than miss a change.
//!
//! The position is also lost if a person has changed rows without writing an event. To detect that, driftless compares
//! the file's commit counter with the log: each commit of Teleport adds or removes at least one event.
//!
//! The position contains the time at which driftless last saw the end of the log. So a restarted tail can prove as much
//! as one that never stopped. There is no clock here: the caller passes all times.

use crate::time_format;

const SECOND: i128 = 1_000_000_000;

/// LIMIT: after reading the log to its end, driftless assumes for this long that Teleport has removed no newer event.
/// Teleport keeps events for ten minutes. This limit is half of that, because clocks may differ.
pub(crate) const RECENT: i128 = 300 * SECOND;

/// The lowest age at which Teleport may remove a row. LIMIT: half a minute below Teleport's ten minutes, because clocks
/// may differ.
pub(crate) const MIN_TRIM_AGE: i128 = 570 * SECOND;

/// The age at which Teleport removes a row of the log.
const TRIM_AGE: i128 = 600 * SECOND;

/// The time and the state of the file when driftless last read table `events` to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastSeenLogEnd {
    /// The time by our clock, in nanoseconds.
    pub at: i128,
    /// The file's change counter at that time.
    pub counter: u32,
    /// The id of the log's oldest row when driftless saw the end of the log; 1 if there was no row yet. `None` if
    /// that is unknown, as in a file without events.
    pub first: Option<u64>,
}

/// A position in the log, right after one row. The text form is `<id>/<created>`. If driftless has seen the log end at
/// this row, the fields of [`LastSeenLogEnd`] follow: `/<at>/<counter>/<first>`. Each part has a fixed width, so that
/// positions sort by bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventLogPosition {
    /// The id of the row; 0 before the first row.
    pub id: u64,
    /// When the row with this id was created, in nanoseconds.
    pub created: i128,
    /// When driftless last saw that this position is the end of the log, and the file's state at that time.
    pub seen: Option<LastSeenLogEnd>,
}

impl EventLogPosition {
    /// The position before the first row of a generation.
    pub const BEFORE: Self = Self {
        id: 0,
        created: time_format::FIRST,
        seen: None,
    };

    /// Returns the position as text, in the form that a checkpoint stores.
    pub fn text(&self) -> String {
        let cursor = format!("{:020}/{}", self.id, time_format::fixed(self.created));
        match self.seen {
            Some(LastSeenLogEnd { at, counter, first }) => {
                let first = first
                    .map(|first| format!("/{first:020}"))
                    .unwrap_or_default();
                format!("{cursor}/{}/{counter:08x}{first}", time_format::fixed(at))
            }
            None => cursor,
        }
    }

    /// Reads the text of a position; `None` if `text` is anything else.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let mut parts = text.split('/');
        let id = parts.next()?;
        let created = parts.next()?;
        let seen = match (parts.next(), parts.next()) {
            (None, _) => None,
            (Some(at), Some(counter)) => {
                let at = time_format::parse(at.as_bytes())?;
                let counter = u32::from_str_radix(counter, 16).ok()?;
                let first = parts.next().map(str::parse).transpose().ok()?;
                Some(LastSeenLogEnd { at, counter, first })
            }
            _ => return None,
        };
        let cursor = Self {
            id: id.parse().ok()?,
            created: time_format::parse(created.as_bytes())?,
            seen,
        };
        (cursor.text() == text).then_some(cursor)
    }
}

/// One row of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventLogRow {
    /// The id of the row.
    pub id: u64,
    /// When the row was created, in nanoseconds.
    pub created: i128,
}

/// The state of table `events` in one read transaction. From it, [`judge`] decides whether a change was missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventTableState {
    /// The oldest row and the newest; `None` if the log is empty.
    pub ends: Option<(EventLogRow, EventLogRow)>,
    /// When the row at our position was created, if it still exists.
    pub created_at_position: Option<i128>,
    /// The id of the first row after our position.
    pub next: Option<u64>,
    /// The file's change counter. Commits raise it, though not always in WAL mode. Only a restore lowers it.
    pub counter: u32,
    /// Whether `counter` rises by one for each commit of Teleport, and for nothing else. False in WAL mode, or if
    /// driftless also writes to this file.
    pub counts: bool,
    /// How often driftless has written its control record since the position. These commits have no event.
    pub control_commits: u32,
    /// When the transaction began, by our clock, in nanoseconds.
    pub now: i128,
}

/// Whether driftless can continue to follow table `events` from its position. [`judge`] decides that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventLogContinuity {
    /// Nothing was missed: the log holds everything after our position.
    Continues,
    /// Teleport emptied the idle log after driftless had read all of it. Nothing was missed, but ids restart at 1.
    Emptied,
    /// driftless may have missed changes. Holds the reason.
    Lost(&'static str),
}

/// Decides whether the log still has every change after `cursor`. `elapsed`: nanoseconds since driftless last saw that
/// `cursor` is the end of the log; `None` if it never saw that.
pub fn judge(
    cursor: &EventLogPosition,
    elapsed: Option<i128>,
    look: &EventTableState,
) -> EventLogContinuity {
    // The counter wraps around. So growth by more than half of its range means that the file was set back.
    if cursor
        .seen
        .is_some_and(|seen| look.counter.wrapping_sub(seen.counter).cast_signed() < 0)
    {
        return EventLogContinuity::Lost("the file was set back to an older state");
    }
    let fresh = elapsed.is_some_and(|elapsed| (0..RECENT).contains(&elapsed));
    let Some((first, last)) = look.ends else {
        return match fresh {
            true if is_changed_by_hand(cursor, look) => EventLogContinuity::Lost(BY_HAND),
            true if cursor.id == 0 => EventLogContinuity::Continues,
            true if look.now - cursor.created >= MIN_TRIM_AGE => EventLogContinuity::Emptied,
            true => EventLogContinuity::Lost(
                "the log was emptied although its rows were less than ten minutes old",
            ),
            false => EventLogContinuity::Lost(
                "the log is empty, and may have been emptied while driftless was not reading it",
            ),
        };
    };
    if cursor.id > 0 && look.created_at_position == Some(cursor.created) {
        return match look.next {
            Some(next) if next != cursor.id + 1 => EventLogContinuity::Lost(GAP),
            _ if is_changed_by_hand(cursor, look) => EventLogContinuity::Lost(BY_HAND),
            _ => EventLogContinuity::Continues,
        };
    }
    if look.created_at_position.is_none() && first.id == cursor.id + 1 {
        return if is_changed_by_hand(cursor, look) {
            EventLogContinuity::Lost(BY_HAND)
        } else if fresh || (cursor.id > 0 && first.created - cursor.created < MIN_TRIM_AGE) {
            EventLogContinuity::Continues
        } else {
            EventLogContinuity::Lost(
                "the log may have been emptied and started again while driftless was not reading it",
            )
        };
    }
    if fresh && first.id == 1 && first.created - cursor.created >= MIN_TRIM_AGE {
        return EventLogContinuity::Emptied;
    }
    EventLogContinuity::Lost(if first.id > cursor.id {
        "the log no longer has the changes after the last one that driftless read"
    } else if last.created < cursor.created {
        "the log is older than the last change that driftless read: the file was restored"
    } else if look.created_at_position.is_some() {
        "the last change that driftless read was replaced in the log by a different one"
    } else {
        "the log's ids restarted before driftless had read all of it"
    })
}

/// Returns the sign that the file is older than `cursor`, if it shows one. The file need not be the one that was read.
pub(crate) fn rollback(cursor: &EventLogPosition, look: &EventTableState) -> Option<&'static str> {
    if cursor.id > 0 && look.created_at_position == Some(cursor.created) {
        return None;
    }
    // Teleport removes the oldest events first.
    if look
        .ends
        .is_some_and(|(first, _)| first.id <= cursor.id && first.created < cursor.created)
    {
        return Some("its log lacks the last change that driftless read, and has older ones");
    }
    set_back(cursor.seen?.counter, look.counter)
}

/// Returns the sign of a rollback, if the file's change counter is `now` lower than one that was `seen`.
pub(crate) fn set_back(seen: u32, now: u32) -> Option<&'static str> {
    let is_set_back = now.wrapping_sub(seen).cast_signed() < 0;
    is_set_back.then_some("its file has had fewer commits than the one that driftless read")
}

pub(crate) const GAP: &str =
    "changes are missing in the log after the last one that driftless read";
const BY_HAND: &str = "the file was changed without an event, for example with `sqlite3`";

/// Returns whether rows were changed without an event since driftless last saw the end of the log. Each commit of
/// Teleport adds or removes an event. So the result is true if the commits outnumber those events.
fn is_changed_by_hand(cursor: &EventLogPosition, look: &EventTableState) -> bool {
    let Some(seen) = cursor.seen.filter(|_| look.counts) else {
        return false;
    };
    let explained = match (look.ends, seen.first) {
        (None, _) if cursor.id == 0 => 0,
        (None, _) => return false,
        (Some((first, last)), Some(before)) => {
            (last.id + first.id).saturating_sub(cursor.id + before)
        }
        // An old row is still there. Teleport removes all old rows at once, so it has removed none.
        (Some((first, last)), None) if first.created < seen.at - TRIM_AGE => {
            last.id.saturating_sub(cursor.id)
        }
        (Some(_), None) => return false,
    };
    let commits = look.counter.wrapping_sub(seen.counter);
    u64::from(commits) > explained + u64::from(look.control_commits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const T: i128 = 1_775_044_800 * SECOND;
    const MINUTE: i128 = 60 * SECOND;

    fn cursor(id: u64, created: i128) -> EventLogPosition {
        EventLogPosition {
            id,
            created,
            seen: None,
        }
    }

    /// Returns what a read at the time `now` finds out about a log with these rows (id, created). `from`: our position.
    fn look(from: &EventLogPosition, rows: &[(u64, i128)], now: i128) -> EventTableState {
        let event = |&(id, created): &(u64, i128)| EventLogRow { id, created };
        EventTableState {
            ends: rows
                .first()
                .zip(rows.last())
                .map(|(first, last)| (event(first), event(last))),
            created_at_position: rows.iter().find(|row| row.0 == from.id).map(|row| row.1),
            next: rows.iter().map(|row| row.0).find(|id| *id > from.id),
            counter: 9,
            counts: false,
            control_commits: 0,
            now,
        }
    }

    const SOON: Option<i128> = Some(SECOND);
    const LATE: Option<i128> = Some(6 * MINUTE);

    #[test]
    fn each_log_state_has_its_verdict() {
        use EventLogContinuity::{Continues, Emptied};
        let lost = EventLogContinuity::Lost("");
        let at = cursor(120, T);
        let start = EventLogPosition::BEFORE;
        type Case<'a> = (
            EventLogPosition,
            Option<i128>,
            &'a [(u64, i128)],
            i128,
            EventLogContinuity,
            &'a str,
        );
        let rows: &[Case<'_>] = &[
            (
                at,
                SOON,
                &[(119, T - 1), (120, T)],
                T,
                Continues,
                "idle, and read to its end",
            ),
            (
                at,
                None,
                &[(119, T - 1), (120, T), (121, T + 1)],
                T,
                Continues,
                "the row at our position still exists, after any time",
            ),
            (
                at,
                LATE,
                &[(120, T)],
                T + 9 * MINUTE,
                Continues,
                "the row at our position is the last one",
            ),
            (at, SOON, &[(120, T), (122, T + 1)], T, lost, "a hole"),
            (
                at,
                LATE,
                &[(121, T + 9 * MINUTE)],
                T + 11 * MINUTE,
                Continues,
                "our row was trimmed, but only after the next one was created",
            ),
            (
                at,
                LATE,
                &[(121, T + 10 * MINUTE)],
                T + 12 * MINUTE,
                lost,
                "the log may have been empty in between",
            ),
            (
                at,
                SOON,
                &[(121, T + 10 * MINUTE)],
                T + 12 * MINUTE,
                Continues,
                "driftless was reading all the time, so id 121 belongs to the same log",
            ),
            (
                at,
                SOON,
                &[(125, T + MINUTE)],
                T + 12 * MINUTE,
                lost,
                "trimmed beyond our position",
            ),
            (
                at,
                SOON,
                &[],
                T + 11 * MINUTE,
                Emptied,
                "emptied after ten idle minutes",
            ),
            (
                at,
                LATE,
                &[],
                T + 11 * MINUTE,
                lost,
                "emptied while driftless was not reading",
            ),
            (
                at,
                None,
                &[],
                T + 11 * MINUTE,
                lost,
                "empty, but never read to its end",
            ),
            (at, SOON, &[], T + MINUTE, lost, "emptied by hand"),
            (
                at,
                SOON,
                &[(1, T + 11 * MINUTE)],
                T + 11 * MINUTE,
                Emptied,
                "ids restarted, and driftless saw it at once",
            ),
            (
                at,
                SOON,
                &[(1, T + 11 * MINUTE), (300, T + 11 * MINUTE)],
                T + 11 * MINUTE,
                Emptied,
                "ids restarted and passed our position",
            ),
            (
                at,
                LATE,
                &[(1, T + 11 * MINUTE)],
                T + 11 * MINUTE,
                lost,
                "ids restarted while driftless was not reading",
            ),
            (
                at,
                SOON,
                &[(1, T + MINUTE)],
                T + 2 * MINUTE,
                lost,
                "ids restarted although the rows were young",
            ),
            (
                at,
                SOON,
                &[(119, T - MINUTE)],
                T,
                lost,
                "restored from a backup: the highest id is below ours",
            ),
            (
                at,
                SOON,
                &[(119, T - 1), (120, T + 5)],
                T + MINUTE,
                lost,
                "another row has the id of our position",
            ),
            (start, SOON, &[], T, Continues, "no change yet"),
            (start, SOON, &[(1, T)], T, Continues, "the first change"),
            (
                start,
                LATE,
                &[],
                T,
                lost,
                "empty, but changes may have come and gone",
            ),
            (
                start,
                LATE,
                &[(1, T)],
                T,
                lost,
                "the ids may have restarted more than once",
            ),
            (
                start,
                SOON,
                &[(7, T)],
                T,
                lost,
                "the first rows were trimmed",
            ),
        ];
        for (cursor, elapsed, log, now, wanted, what) in rows {
            let got = judge(cursor, *elapsed, &look(cursor, log, *now));
            let same = matches!(
                (got, wanted),
                (EventLogContinuity::Lost(_), EventLogContinuity::Lost(_))
            ) || got == *wanted;
            assert!(same, "{what}: {got:?}");
        }
    }

    #[test]
    fn decreased_change_counter_reveals_a_restore() {
        let seen = |counter| EventLogPosition {
            seen: Some(LastSeenLogEnd {
                at: T,
                counter,
                first: None,
            }),
            ..cursor(120, T)
        };
        let at = |counter, now| {
            judge(
                &seen(counter),
                SOON,
                &look(&seen(counter), &[(120, T)], now),
            )
        };
        assert!(
            matches!(at(10, T), EventLogContinuity::Lost(_)),
            "an older file loses the position, even if the row is the same"
        );
        assert_eq!(at(9, T), EventLogContinuity::Continues);
        assert_eq!(at(8, T), EventLogContinuity::Continues);
        assert_eq!(
            at(u32::MAX, T),
            EventLogContinuity::Continues,
            "the counter may wrap"
        );
    }

    #[test]
    fn each_write_of_the_control_record_explains_one_commit() {
        let cursor = EventLogPosition {
            seen: Some(LastSeenLogEnd {
                at: T,
                counter: 5,
                first: Some(120),
            }),
            ..cursor(120, T)
        };
        let changed = |(counter, control_commits)| {
            let look = EventTableState {
                counter,
                counts: true,
                control_commits,
                ..look(&cursor, &[(120, T)], T + MINUTE)
            };
            is_changed_by_hand(&cursor, &look)
        };
        assert_eq!(
            [(6, 1), (7, 1), (6, 0), (7, 2)].map(changed),
            [false, true, true, false]
        );
    }

    #[test]
    fn unexplained_commit_counts_as_a_manual_change() {
        let changed = |first, rows: &[(u64, i128)], commits: u32, counts| {
            let cursor = EventLogPosition {
                seen: Some(LastSeenLogEnd {
                    at: T,
                    counter: 5,
                    first,
                }),
                ..cursor(120, T)
            };
            let look = EventTableState {
                counter: 5 + commits,
                counts,
                ..look(&cursor, rows, T + MINUTE)
            };
            judge(&cursor, SOON, &look) == EventLogContinuity::Lost(BY_HAND)
        };
        let rows = [(100, T - MINUTE), (120, T), (121, T + 1), (122, T + 2)];
        assert_eq!(
            [2, 3].map(|commits| changed(Some(100), &rows, commits, true)),
            [false, true]
        );
        assert_eq!(
            [4, 5].map(|commits| changed(Some(98), &rows, commits, true)),
            [false, true],
            "two removed rows explain two more commits"
        );
        assert!(
            !changed(Some(100), &rows, 3, false),
            "without a count of all commits, nothing is proved"
        );
        assert!(
            !changed(None, &rows, 3, true),
            "without the number of removed rows, nothing is proved"
        );
        let old = [(100, T - 11 * MINUTE), (120, T)];
        assert_eq!(
            [0, 1].map(|commits| changed(None, &old, commits, true)),
            [false, true],
            "an old row is left, so none was removed"
        );
    }

    fn any_place() -> impl Strategy<Value = EventLogPosition> {
        let seen = (
            T..T + MINUTE,
            any::<u32>(),
            proptest::option::of(0u64..1 << 40),
        );
        let seen = seen.prop_map(|(at, counter, first)| LastSeenLogEnd { at, counter, first });
        let seen = proptest::option::of(seen);
        (0u64..1 << 40, T - MINUTE..T + MINUTE, seen)
            .prop_map(|(id, created, seen)| EventLogPosition { id, created, seen })
    }

    proptest! {
            #[test]
            fn position_text_is_lossless(cursor in any_place()) {
                prop_assert_eq!(EventLogPosition::parse(cursor.text().as_bytes()), Some(cursor));
            }

            #[test]
            fn position_texts_sort_in_log_order(a in any_place(), b in any_place()) {
                let key = |cursor: &EventLogPosition| (cursor.id, cursor.created, cursor.seen.map(|seen| (seen.at, seen.counter, seen.first)));
                prop_assert_eq!(a.text().cmp(&b.text()), key(&a).cmp(&key(&b)));
            }

            #[test]
            fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..90)) {
                EventLogPosition::parse(&bytes);
            }

            /// Writes, trims and reads a log at random. [`judge`] must notice each time that a change is missing.
            #[test]
            fn a_change_is_never_missed(steps in proptest::collection::vec((0i128..700, 0u8..4), 1..60)) {
                let mut now = T;
    let mut log = Vec::<(u64, i128)>::new();
    let mut made = 0u64;
                let mut at = EventLogPosition::BEFORE;
    let mut looked = T;
    let mut read = 0u64;
                for (pause, step) in steps {
                    now += pause * SECOND;
                    // Teleport trims every second, so the trim comes before any other step.
                    log.retain(|row| row.1 > now - 10 * MINUTE);
                    if step > 0 {
                        for _ in 0..step {
                            log.push((log.last().map_or(1, |row| row.0 + 1), now));
                            made += 1;
                        }
                        continue;
                    }
                    let verdict = judge(&at, Some(now - looked), &look(&at, &log, now));
                    if verdict == EventLogContinuity::Emptied {
                        at = EventLogPosition::BEFORE;
                    }
                    match verdict {
                        EventLogContinuity::Lost(_) => {
                            // driftless would now compare the whole table, and so find every change up to now.
                            read = made;
                        }
                        EventLogContinuity::Continues | EventLogContinuity::Emptied => {
                            read += log.iter().filter(|row| row.0 > at.id).count() as u64;
                        }
                    }
                    prop_assert_eq!(read, made, "at {:?} from {:?}: {:?}", now, at, verdict);
                    if let Some(last) = log.last() {
                        at = cursor(last.0, last.1);
                    } else if verdict != EventLogContinuity::Continues {
                        at = EventLogPosition::BEFORE;
                    }
                    looked = now;
                }
            }
        }
}

//! Reads table `events`, within one short read transaction.
//!
//! An event only tells which key has changed. The change itself is the key's row in `kv`, read in the same transaction;
//! a missing row is a delete. driftless ignores the value and the revision in the event, because Teleport itself writes
//! events whose revision differs from the row's. Each event becomes one change, so the number of events after a
//! position is also the number of changes.

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;
use rusqlite::Params;
use rusqlite::types::ValueRef;

use crate::create_tables::has_table;
use crate::errors::translate_error;
use crate::file_reader::ReadTransaction;
use crate::log_continuity::{EventLogPosition, EventLogRow, EventTableState};
use crate::row_buffer::{RowBuffer, SqliteTextKey};
use crate::time_format;

const ATTEMPT: &str = "read table events";

/// LIMIT: maximum number of events in a page. Reading them takes a few milliseconds, and may delay Teleport's writes.
const PAGE_EVENTS: usize = 4096;

/// Reads the state of the log that [`judge`](super::log_continuity::judge) needs to check the position `cursor`. `now`:
/// our clock, in nanoseconds.
pub(crate) fn log_state(
    view: &ReadTransaction<'_>,
    cursor: &EventLogPosition,
    now: i128,
) -> Result<EventTableState> {
    if !view.has_events {
        return Err(Error::refused(format!(
            "cannot {ATTEMPT}: the table is missing, so this is not a Teleport backend"
        )));
    }
    let first = first(view)?;
    let last = last(view)?;
    let here = event(
        view,
        "select id, created from events where id = ?1",
        [signed(cursor.id)?],
    )?;
    // If another pipeline copies into this file, its commits raise the file's change counter, too. Then table
    // `driftless_lane` has a row.
    let is_true = |sql| {
        view.connection
            .prepare_cached(sql)?
            .query_row([], |row| row.get::<_, bool>(0))
    };
    let is_written_by_us = || {
        Ok(has_table(view.connection, "driftless_lane")?
            && is_true("select exists (select 1 from driftless_lane)")?)
    };
    let counts = !view.inside.is_wal()
        && !is_written_by_us().map_err(|error| translate_error(ATTEMPT, error))?;
    let control_commits = || match cursor
        .seen
        .filter(|seen| counts && seen.counter != view.inside.counter())
    {
        Some(seen) if has_table(view.connection, "driftless_control")? => view
            .connection
            .prepare_cached(
                "select count(*) from driftless_control where counter >= ?1 and counter < ?2",
            )?
            .query_row([seen.counter, view.inside.counter()], |row| row.get(0)),
        _ => Ok(0),
    };
    let next = event(
        view,
        "select id, created from events where id > ?1 order by id limit 1",
        [signed(cursor.id)?],
    )?;
    Ok(EventTableState {
        ends: first.zip(last),
        created_at_position: here.map(|event| event.created),
        next: next.map(|event| event.id),
        counter: view.inside.counter(),
        counts,
        control_commits: control_commits().map_err(|error| translate_error(ATTEMPT, error))?,
        now,
    })
}

/// Returns the oldest event, if there is any.
pub(crate) fn first(view: &ReadTransaction<'_>) -> Result<Option<EventLogRow>> {
    event(
        view,
        "select id, created from events order by id limit 1",
        [],
    )
}

/// Returns the newest event, if there is any.
pub(crate) fn last(view: &ReadTransaction<'_>) -> Result<Option<EventLogRow>> {
    event(
        view,
        "select id, created from events order by id desc limit 1",
        [],
    )
}

/// Consecutive rows of table `events`, each with the current row of its key in table `kv`.
pub(crate) struct EventTablePage {
    /// For each event, the row of its key, or a delete if the key has no row.
    pub rows: RowBuffer,
    /// The last event that was read. If there was none, the position at which the page began.
    pub upto: EventLogPosition,
    /// Whether the log ends at `upto`.
    pub ended: bool,
    /// Whether the event ids have a gap right after `upto`.
    pub gap: bool,
}

/// Reads the events after `cursor` and the rows of their keys, up to about `fill` bytes.
pub(crate) fn page(
    view: &ReadTransaction<'_>,
    cursor: &EventLogPosition,
    state: &EventTableState,
    fill: usize,
) -> Result<EventTablePage> {
    let failed = |error| translate_error(ATTEMPT, error);
    let sql = format!(
        "select key, modified, expires, value, {} from kv where key = ?1",
        view.revision
    );
    let mut row = view.connection.prepare_cached(&sql).map_err(failed)?;
    let mut log = view
        .connection
        .prepare_cached("select id, created, kv_key from events where id > ?1 order by id")
        .map_err(failed)?;
    let mut found = log.query([signed(cursor.id)?]).map_err(failed)?;
    let end = state.ends.map_or(0, |(_, last)| last.id);
    let mut page = EventTablePage {
        rows: RowBuffer::default(),
        upto: EventLogPosition {
            seen: None,
            ..*cursor
        },
        ended: end <= cursor.id,
        gap: false,
    };
    while page.rows.bytes() < fill && page.rows.len() < PAGE_EVENTS {
        let Some(event) = found.next().map_err(failed)? else {
            break;
        };
        let EventLogRow { id, created } = decode(event)?;
        if id != page.upto.id + 1 {
            page.gap = true;
            break;
        }
        let (ValueRef::Text(key) | ValueRef::Blob(key)) = event.get_ref(2).map_err(failed)? else {
            return Err(Error::corrupt(format!(
                "cannot {ATTEMPT}: event {id} names no key"
            )));
        };
        let mut images = row.query([SqliteTextKey(key)]).map_err(failed)?;
        match images.next().map_err(failed)? {
            Some(image) => page.rows.add(ATTEMPT, image)?,
            None => page.rows.add_delete(key),
        }
        page.rows
            .set_commit_time(UnixMicros::try_from(created.div_euclid(1_000)).unwrap_or(0));
        page.upto = EventLogPosition {
            id,
            created,
            seen: None,
        };
        page.ended = id == end;
    }
    Ok(page)
}

fn event(
    view: &ReadTransaction<'_>,
    sql: &str,
    values: impl Params,
) -> Result<Option<EventLogRow>> {
    let failed = |error| translate_error(ATTEMPT, error);
    let mut statement = view.connection.prepare_cached(sql).map_err(failed)?;
    let mut rows = statement.query(values).map_err(failed)?;
    rows.next().map_err(failed)?.map(decode).transpose()
}

fn decode(row: &rusqlite::Row<'_>) -> Result<EventLogRow> {
    let failed = |error| translate_error(ATTEMPT, error);
    let id: i64 = row.get(0).map_err(failed)?;
    let broken = || {
        Error::corrupt(format!(
            "cannot {ATTEMPT}: the time of event {id} is not in Teleport's format"
        ))
    };
    let created = match row.get_ref(1).map_err(failed)? {
        ValueRef::Text(text) => time_format::parse(text).ok_or_else(broken)?,
        ValueRef::Integer(value) => time_format::from_integer(value),
        _ => return Err(broken()),
    };
    let id = u64::try_from(id)
        .map_err(|_| Error::corrupt(format!("cannot {ATTEMPT}: the id {id} is negative")))?;
    Ok(EventLogRow { id, created })
}

fn signed(id: u64) -> Result<i64> {
    i64::try_from(id).map_err(|_| {
        Error::corrupt(format!(
            "cannot {ATTEMPT}: the id {id} is too large for SQLite"
        ))
    })
}

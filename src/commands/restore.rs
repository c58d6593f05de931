//! `restore`: reads a past state of a source from the journal, and writes it into an empty destination.
//!
//! It writes the newest snapshot that was complete at the requested moment, and then the changes after it. They end
//! just before the first transaction that was committed after that moment.

use std::sync::Arc;

use tokio::sync::watch;

use crate::commands::journal::{Bound, time};
use crate::commands::outcome::Restored;
use crate::commands::past::{Coverage, Work, seek};
use crate::commands::view::positions;
use crate::config::{Config, Pipeline};
use crate::engine::status::Shared;
use crate::error::{Error, Result};
use crate::journal::past::{Pages, Past, Place, Speed, base, survey};
use crate::journal::{Disk, Keys, Reader, Snapshot, snapshots};
use crate::store::Store as _;

/// Restores the state at `at`. Returns `None` if told to stop before the end. The same command then continues where it
/// stopped.
///
/// # Errors
/// Config, if that state cannot be restored, or if the destination is not empty. Corrupt, if the journal is damaged.
/// PositionLost, if the journal has a gap.
pub async fn restore(
    config: &Config,
    pipeline: &Pipeline,
    at: &Bound,
    force: bool,
    status: Shared,
    stop: watch::Receiver<bool>,
) -> Result<Option<Restored>> {
    let work = Work::new(config, pipeline, "restore", force)?;
    let request = format!("restore --at {at}");
    let known = work.unfinished(&request).await?;
    let begins = known.is_none();
    let covers = match known {
        Some(covers) => covers,
        None => find(&work, at, request).await?,
    };
    if !covers.later {
        tracing::warn!(
            %at,
            "the journal has no later changes, so the last changes before this time may be missing"
        );
    }
    let (span, number) = (work.span(&covers), covers.snapshot);
    let (found, pages, snapshot) = work
        .reading(move |disk, keys| {
            let found = survey(&span)?;
            let snapshot = snapshots(disk, keys)?.into_iter().find(|snapshot| snapshot.id == number);
            let gone = || Error::position_lost(format!("read snapshot {number} of the journal: it is no longer there"));
            let snapshot = snapshot.ok_or_else(gone)?;
            let pages = Pages::open(disk, keys, snapshot, &found.tables)?;
            Ok((found, pages, snapshot))
        })
        .await?;
    let items = pages.items();
    let past = Past::new(work.span(&covers), Speed::Max);
    let tables = pages.tables().await?;
    let route = work.route(Arc::clone(&past), Arc::new(pages), &tables, &covers)?;
    work.admit(&route, &covers, begins).await?;
    let needs = found.needs.min(snapshot.began);
    if work.over {
        tracing::warn!("the restore keeps items that only the destination has");
    }
    let done = work.run(route, &past, needs, status, stop).await?;
    Ok(done.then(|| Restored {
        name: pipeline.name.clone(),
        at: at.to_string(),
        snapshot: snapshot.id,
        snapshot_ended: time(snapshot.ended_at),
        items,
        changes: found.changes,
        last: time(found.last),
        place: positions(&covers.end),
        later: covers.later,
    }))
}

/// Finds the snapshot and the end of the changes in the journal as it is now.
async fn find(work: &Work<'_>, at: &Bound, request: String) -> Result<Coverage> {
    let at = at.clone();
    let found = work.reading(move |disk, keys| {
        let through = Reader::settled(&**disk);
        let end = seek(&at, disk, keys, through)?;
        let base = end.as_ref().map(|end| base(disk, keys, end)).transpose()?.flatten();
        match (base, end) {
            (Some(base), Some(end)) => Ok((base, end)),
            _ => Err(cannot(disk, keys, &at)?),
        }
    });
    let (base, Place { at: end, goes_on: later, .. }) = found.await?;
    let (begin, whole) = (base.begin, base.whole);
    Ok(Coverage { request, snapshot: base.snapshot.id, begin, frame: base.snapshot.began, whole, end, later })
}

/// Returns an error that says which moments can be restored.
fn cannot(disk: &Arc<dyn Disk>, keys: &Keys, at: &Bound) -> Result<Error> {
    let oldest: Option<Snapshot> = snapshots(disk, keys)?.into_iter().next();
    let Some(from) = oldest.and_then(|snapshot| time(snapshot.ended_at)) else {
        return Ok(Error::config(format!(
            "go back to {at}: the journal holds no complete snapshot, so nothing can be restored; \
             `journal.snapshot_every` says whether `run` takes snapshots, and how often"
        )));
    };
    Ok(Error::config(format!("go back to {at}: the journal can restore any moment from {from} on")))
}

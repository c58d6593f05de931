//! Saves the old side before a failback writes to it, as an encrypted backup that `show` and `restore` read.
//!
//! A cluster is saved whole, because its items belong together, such as a user and a password. Plain data can be far
//! larger than this machine's disk, so only the rows that the failback replaces or removes are saved. Audit events and
//! recordings need no copy: a failback only adds to them.

mod differing_rows;
mod item_differences;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::versioned_document;
use driftless_core::page_reader::any_row;
use driftless_core::row_store::RowStore;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_lifecycle::TimelineId;
use serde::{Deserialize, Serialize};

use crate::backup::{ReplacedRows, save_replaced_rows};
use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::replaced_keys::{self, SavedCopyKey};
use crate::pitr::history::item_selection::HistoryRowReader;
use crate::state_dir::{StateDir, unusable};

/// What a failback has found on the old side before its first write. Field names are stable: scripts read them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedOldSide {
    /// The encrypted copy. `None` if the old side had nothing to lose.
    pub saved: Option<SavedCopy>,
    /// The items of a cluster that may hold secrets, and that only the old side had in this version.
    pub replaced_secrets: Vec<String>,
    /// The items of a cluster that were deleted on the old side, and that the live one still has.
    pub revived: Vec<String>,
    /// The other items that only the live side has. No journal shows whether they are new, or were deleted there.
    pub only_live: Vec<String>,
    /// The same for plain data: the number of such rows in each table.
    pub only_live_rows: BTreeMap<String, u64>,
    /// The file that has the keys of those rows.
    pub only_live_file: Option<PathBuf>,
}

/// An encrypted copy of what a failback has replaced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedCopy {
    /// The value for `--from`.
    pub uri: String,
    /// The value for `--identity`.
    pub key: SavedCopyKey,
    /// Whether it has the whole old side, and not only the rows that differed.
    pub is_whole: bool,
}

impl SavedOldSide {
    /// Saves the destination of `slices`, which run in the new direction, and records the result in `local`. There is
    /// one slice for each partition of a topic, and otherwise one in all.
    ///
    /// # Errors
    /// If a side cannot be read, or the copy cannot be written. Neither side has changed then.
    pub(super) async fn save(
        written: &Config,
        slices: &[&OpenPipeline],
        local: &StateDir,
        timeline: TimelineId,
    ) -> Result<()> {
        let Some(route) = slices.first().filter(|route| !route.pipeline.is_audit()) else {
            return Ok(());
        };
        if let Some(database) = &route.sink.database
            && !database.exists().await?
        {
            return Ok(());
        }
        // A backend that was deleted or emptied lacks everything, and has nothing to lose.
        if !any_row(&*route.whole_sink, |_| Ok(true)).await? {
            return Ok(());
        }

        let mut found = Self::default();
        let replaced = if route.is_cluster() {
            let comparing = item_differences::compare(written, slices, &mut found);
            waiting("the comparison of both sides", comparing).await?;
            Arc::clone(&route.whole_sink)
        } else if route.source.topic.is_some() {
            // Each slice can look up only its own keys.
            Arc::clone(&route.sink.followed)
        } else {
            let listing = found.list_only_live_rows(route, local, timeline);
            waiting("the comparison of both sides", listing).await?;
            differing_rows::replaced_in_sink(route).await?
        };

        let saving = save_copy(written, route, &*replaced, local);
        found.saved = waiting("a copy of the old side", Box::pin(saving)).await?;
        found.record(local, timeline)
    }

    /// Returns what [`Self::save`] has recorded for the failback of `timeline`, even in an interrupted command.
    pub(super) fn recorded(local: &StateDir, timeline: TimelineId) -> Self {
        local
            .read(&record_name(timeline))
            .and_then(|text| versioned_document::decode(text.as_bytes()).ok())
            .unwrap_or_default()
    }

    fn record(&self, local: &StateDir, timeline: TimelineId) -> Result<()> {
        let name = record_name(timeline);
        let mut file = local.open(&name)?;
        file.set_len(0)
            .and_then(|()| file.write_all(versioned_document::encode(self).as_bytes()))
            .and_then(|()| file.sync_all())
            .map_err(|error| unusable("write", &local.file(&name), error))
    }

    /// Counts the rows that only the live side has, and writes their keys to a file, because they may be secret.
    async fn list_only_live_rows(
        &mut self,
        route: &OpenPipeline,
        local: &StateDir,
        timeline: TimelineId,
    ) -> Result<()> {
        let name = format!("only-live-{timeline}.txt");
        let path = local.file(&name);
        let failed = |error| unusable("write", &path, error);
        let file = local.open(&name)?;
        file.set_len(0).map_err(failed)?;
        let mut keys = BufWriter::new(file);

        let reader = HistoryRowReader::of(&*route.pipeline.src).ok();
        let only_live = differing_rows::missing_in_sink(route).await?;
        any_row(&*only_live, |row| {
            let key = match &reader {
                Some(reader) => reader.name(row, true)?,
                None => String::from_utf8_lossy(row.key).into_owned(),
            };
            writeln!(keys, "{}", key.escape_debug()).map_err(failed)?;
            *self
                .only_live_rows
                .entry(row.table.name.clone())
                .or_default() += 1;
            Ok(false)
        })
        .await?;
        keys.flush().map_err(failed)?;

        if self.only_live_rows.is_empty() {
            return std::fs::remove_file(&path).map_err(failed);
        }
        self.only_live_file = Some(path);
        Ok(())
    }
}

fn record_name(timeline: TimelineId) -> String {
    format!("replaced-{timeline}.json")
}

/// Backs up the `replaced` rows of the destination of `route`, unless there are none.
async fn save_copy(
    config: &Config,
    route: &OpenPipeline,
    replaced: &dyn RowStore,
    local: &StateDir,
) -> Result<Option<SavedCopy>> {
    if !any_row(replaced, |_| Ok(true)).await? {
        return Ok(None);
    }

    let (keys, key) = replaced_keys::choose(&route.pipeline, local)?;
    let rows = ReplacedRows {
        site: &route.pipeline.reader_of_destination(),
        place: &route.sink.place,
        store: replaced,
    };
    let bucket = route.pipeline.backup.as_ref();
    let uri = save_replaced_rows(config, rows, bucket, &keys, local.dir()).await?;
    // The receipt has it too, but the command may be interrupted, and a pod may lose its volume.
    tracing::info!("saved what the failback replaces in {uri}");
    Ok(Some(SavedCopy {
        uri,
        key,
        is_whole: route.is_cluster() || route.source.topic.is_some(),
    }))
}

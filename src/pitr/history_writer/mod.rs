//! The common part of `replay` and `restore`: a temporary pipeline that writes a range of the journal to the
//! destination. At the end, the pipeline removes its record from the destination.
//!
//! The temporary pipeline is named `<pipeline>-replay` or `<pipeline>-restore`. When it claims its pipeline, it saves
//! the range in the destination. So an interrupted run resumes with the same range, and driftless refuses a different
//! request until that run finishes or `--force` abandons it. These commands never contact the configured source.

mod destination_guard;

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::endpoint::OpenedSource;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{BackendItem, JournalReplayRange, PipelineId, SourceTable};
use driftless_core::row_store::RowStore;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::replication_mode::ReplicationMode;
use driftless_journal::pitr::{RecoveryPoint, ReplaySource, ReplaySpan, ReplaySpeed, find_point};
use driftless_journal::relay::blocking;
use driftless_journal::time_range;
use driftless_journal::{JournalDisk, JournalKeyring, JournalReader, JournalReaderCursor};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig as Configured};
use crate::pipeline::lane_writer::LaneWriter;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_builder::{self, halt_on};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pipeline_ownership;
use crate::pitr::journal_inspection::HistoryBound;
use crate::sites::site_records::claims;
use crate::state_dir::StateDir;

/// A replay or restore of one pipeline.
pub(crate) struct HistoryWriteRun<'c> {
    pub(crate) config: &'c Config,
    pub(crate) configured: &'c Configured,
    /// `replay` or `restore`.
    pub(crate) verb: &'static str,
    pub(crate) log: &'c ReadOnlyJournal,
    pub(crate) id: PipelineId,
    /// Whether the user passed `--force`.
    pub(crate) force: bool,
    /// Whether the destination may already hold data.
    pub(crate) may_hold_data: bool,
    /// Later items to write at the end.
    pub(crate) kept: BTreeMap<Vec<u8>, BackendItem>,
}

impl<'c> HistoryWriteRun<'c> {
    /// Prepares a run that reads `log`. Changes nothing.
    ///
    /// # Errors
    /// Config, if a configured pipeline is named `<pipeline>-<verb>`: this command saves its progress under that name.
    pub(crate) fn new(
        config: &'c Config,
        configured: &'c Configured,
        log: &'c ReadOnlyJournal,
        verb: &'static str,
        force: bool,
    ) -> Result<Self> {
        let name = name(&configured.name, verb);
        if config
            .pipelines
            .iter()
            .any(|pipeline| pipeline.name == name)
        {
            return Err(Error::config(format!(
                "cannot {verb} {}: this command saves its progress under the name {name}, but a pipeline already has \
                 that name; rename that pipeline",
                configured.name
            )));
        }
        let may_hold_data = force || verb == "replay";
        Ok(Self {
            config,
            configured,
            verb,
            log,
            id: PipelineId::new(name),
            force,
            may_hold_data,
            kept: BTreeMap::new(),
        })
    }

    /// Returns the name of the operation, for errors.
    pub(crate) fn attempt(&self) -> String {
        format!("{} {}", self.verb, self.configured.name)
    }

    /// Returns an error that says why this command does not run.
    pub(crate) fn refusal(&self, why: impl Into<String>) -> Error {
        Error::config(why).during(self.attempt())
    }

    /// Reads the journal on a thread where waiting for the disk blocks no other task.
    ///
    /// # Errors
    /// Those of `read`.
    pub(crate) async fn reading<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Arc<dyn JournalDisk>, &JournalKeyring) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let disk = Arc::clone(&self.log.disk);
        let keys = self.log.keys.clone();
        blocking("read the journal", move || read(&disk, &keys))
            .await
            .map_err(|error| error.during(self.attempt()))
    }

    /// Returns the range of the journal to write to the destination.
    pub(crate) fn span(&self, covers: &JournalReplayRange) -> ReplaySpan {
        ReplaySpan {
            disk: Arc::clone(&self.log.disk),
            keys: self.log.keys.clone(),
            through: JournalReader::settled(&*self.log.disk),
            begin: covers.begin.clone(),
            frame: covers.frame,
            whole: covers.whole.clone(),
            end: covers.end.clone(),
        }
    }

    /// Makes this process the owner of the pipeline, until the result is dropped.
    pub(crate) fn own(&self) -> Result<pipeline_ownership::PipelineOwnership> {
        let local = StateDir::new(&self.config.state_dir, self.id.as_str());
        pipeline_ownership::acquire(&local)?
            .ok_or_else(|| self.refusal("the command is already running on this machine"))
    }

    /// Returns the range of an unfinished run of the same request, or `None` if the destination has no record of one.
    ///
    /// # Errors
    /// Config, if a different request is unfinished, or if it used other filters.
    pub(crate) async fn unfinished(&self, request: &str) -> Result<Option<JournalReplayRange>> {
        const GIVE_UP: &str = "To give it up, add";

        let side = self.config.open_sink(self.configured)?;
        if let Some(database) = &side.database
            && !database.exists().await?
        {
            return Ok(None);
        }
        let sink = &side.sink;
        let Some(record) = sink.inspect(&self.id).await? else {
            return Ok(None);
        };
        let verb = self.verb;
        let attempt = self.attempt();
        let filter = self.filter();
        let covered = record
            .scope
            .history
            .as_deref()
            .map(|covers| (covers.clone(), record.scope.extent.as_str()));
        if self.force
            && covered
                .as_ref()
                .is_none_or(|(covers, under)| covers.request != request || *under != filter)
        {
            if covered.is_none_or(|(_, under)| under != filter) {
                self.refuse_leftovers(&side).await?;
            }
            // The lock shows that no process of this machine continues the unfinished run. A process of another machine
            // fails at its next commit.
            let _owned = self.own()?;
            sink.forget(&self.id, &record).await?;
            self.unregister().await;
            tracing::warn!(pipeline = %self.id, "abandoning the unfinished restore or replay at the destination");
            return Ok(None);
        }
        let Some((covers, under)) = covered else {
            return Err(Error::corrupt(format!(
                "cannot {attempt}: the destination's record of an unfinished {verb} is unreadable"
            ))
            .with_remedy(GIVE_UP, "--force"));
        };
        if covers.request != request {
            return Err(self
                .refusal(format!(
                    "`{}` is not finished at this destination; run it again to finish it",
                    covers.request
                ))
                .with_remedy(GIVE_UP, "--force"));
        }
        if under != filter {
            return Err(self
                .refusal("the unfinished run used other filters; finish it with those filters")
                .with_remedy(GIVE_UP, "--force"));
        }
        Ok(Some(covers))
    }

    /// Returns the configured filter rules as text, sorted, one per line.
    pub(crate) fn filter(&self) -> String {
        let mut extent = self.configured.rules.extent();
        extent.sort_unstable();
        extent.dedup();
        extent.join("\n")
    }

    /// Opens a route from the journal to the destination. `past` provides the changes, and `store` provides the items
    /// of the snapshot, if any. `covers` is the range of the journal to write. The destination stores this range and
    /// the filter as the pipeline's scope, so that an interrupted run can resume.
    ///
    /// # Errors
    /// Config, if the destination cannot be opened.
    pub(crate) fn route(
        &self,
        past: Arc<ReplaySource>,
        store: Arc<dyn RowStore>,
        tables: &[Arc<SourceTable>],
        covers: &JournalReplayRange,
    ) -> Result<OpenPipeline> {
        let place = format!("journal {}", self.log.name);
        let mut route = OpenPipeline::between(
            self.config,
            self.configured,
            OpenedSource::new(place, past, store),
        )?;
        if !route.is_cluster() {
            route.sink.limit_to_tables(tables)?;
        }
        route.id = self.id.clone();
        route.local = StateDir::new(&self.config.state_dir, self.id.as_str());
        route.scope.extent = self.filter();
        route.scope.history = Some(Box::new(covers.clone()));
        // One lane applies all changes in their order, so each state in between is one that the source had.
        route.scope.lanes = 1;
        Ok(route)
    }

    /// Runs the pipeline until the destination has the whole range, and then removes the pipeline's record from the
    /// destination. Returns false if told to stop before the end.
    ///
    /// # Errors
    /// The error that ended the pipeline.
    pub(crate) async fn run(
        &self,
        route: OpenPipeline,
        past: &ReplaySource,
        needs: u64,
        status: LiveStatus,
        stop: CancellationToken,
    ) -> Result<bool> {
        let ownership = self.own()?;
        let guard = self.refuse_live(&route).await?;
        self.register(needs).await;
        let halt = stop.child_token();
        let owner = ownership.owner().clone();
        let mut pipeline =
            pipeline_builder::pipeline(&route, self.config, owner, status, halt.clone());

        pipeline.guard = guard;
        // `snapshot: diff` and `force` let `run` and `clone` write over existing data, but not `replay` and `restore`.
        pipeline.settings.permissions.starts_with_diff = false;
        pipeline.settings.permissions.force = false;
        if self.may_hold_data {
            pipeline.settings.mode = ReplicationMode::Overlay;
        }
        self.mark_replica(&*route.sink.sink, ownership.owner())
            .await?;
        let (_asks, mut repairs) = tokio::sync::mpsc::channel(1);
        let (result, _) = halt_on(past.done(), &halt, pipeline.run(&mut repairs)).await;
        // Mark the replica again. Its own pipeline may have reacted to the first mark, and resynced before our last
        // writes arrived.
        let result = result.and(
            self.mark_replica(&*route.sink.sink, ownership.owner())
                .await,
        );

        let sink = Arc::clone(&pipeline.sink);
        drop(pipeline);
        if let Err(error) = result {
            // The pipeline left no record, so no later run will need the journal.
            if matches!(sink.inspect(&self.id).await, Ok(None)) {
                self.unregister().await;
            }
            return Err(self.explained(error, past));
        }
        if !past.is_done() {
            return Ok(false);
        }
        // The record goes last, so that a repeated command does this too.
        if !self.kept.is_empty()
            && let Some(record) = sink.inspect(&self.id).await?
            && record.owner == *ownership.owner()
        {
            let mut lane =
                LaneWriter::claim(&*sink, &claims(&self.id, &record, ownership.owner())[0]).await?;
            lane.put_items(&self.kept, &*route.codecs()?[1]).await?;
        }
        if let Some(record) = sink.inspect(&self.id).await? {
            if record.owner != *ownership.owner() {
                return Err(Error::fenced("another process has claimed the destination")
                    .during(self.attempt()));
            }
            sink.forget(&self.id, &record).await?;
        }
        self.unregister().await;
        Ok(true)
    }

    /// Adds context for the operator to the error that ended the pipeline.
    fn explained(&self, error: Error, past: &ReplaySource) -> Error {
        if let Some(wrong) = past.last_error() {
            return wrong.during(self.attempt());
        }
        if error.kind() != ErrorKind::Corrupt || self.verb != "replay" {
            return error.during(self.attempt());
        }
        Error::corrupt(format!(
            "cannot {}: the destination does not hold the state at `--since` ({error:#})",
            self.attempt()
        ))
        .with_remedy("Create that state first", "driftless restore --at TIME")
    }

    /// Registers the pipeline as a reader of the journal, so that retention keeps the segments that the pipeline needs.
    async fn register(&self, needs: u64) {
        let cursor = JournalReaderCursor::new(self.id.to_string(), needs, wall_clock());
        let written = self.reading(move |disk, _| cursor.write(&**disk)).await;
        if let Err(error) = written {
            tracing::warn!(
                %error,
                "cannot register as a reader of the journal; the journal may remove changes that are still needed"
            );
        }
    }

    async fn unregister(&self) {
        let name = self.id.to_string();
        if let Err(error) = self
            .reading(move |disk, _| JournalReaderCursor::remove(&**disk, &name))
            .await
        {
            tracing::warn!(
                %error,
                "cannot remove this command from the readers of the journal; the journal keeps changes that no \
                 reader needs"
            );
        }
    }
}

/// Finds a time or position in a journal. Returns `None` if the journal does not reach back that far.
///
/// # Errors
/// Config, if the time is in the future. Those of [`HistoryBound::resolve`], and of reading the journal.
pub(crate) fn seek(
    bound: &HistoryBound,
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    through: u64,
) -> Result<Option<RecoveryPoint>> {
    if matches!(bound, HistoryBound::Time(time) if *time > wall_clock()) {
        return Err(Error::config(format!("{bound} is in the future")));
    }
    let is_before_journal = || {
        let HistoryBound::Time(time) = bound else {
            return Ok(false);
        };
        time_range(disk).map(|range| range.is_some_and(|(made, _)| *time < made.as_microsecond()))
    };
    match find_point(disk, keys, &bound.resolve(disk, keys)?, through) {
        // The journal does not know what happened before it was created.
        Ok(found) if found.latest.is_none() && is_before_journal()? => Ok(None),
        Err(error) if error.kind() == ErrorKind::PositionLost => Ok(None),
        found => found.map(Some),
    }
}

/// Reads a speed: `max`, or a factor such as `10x`.
///
/// # Errors
/// Config, for any other text.
pub(crate) fn speed(text: &str) -> Result<ReplaySpeed> {
    if text == "max" {
        return Ok(ReplaySpeed::Max);
    }
    let times = text
        .strip_suffix('x')
        .and_then(|times| times.parse::<f64>().ok());
    match times.filter(|times| times.is_finite() && *times > 0.0) {
        Some(times) => Ok(ReplaySpeed::Times(times)),
        None => Err(Error::config(format!(
            "cannot read the speed {text:?}: write `max`, or a factor such as `10x`"
        ))),
    }
}

/// Returns the name under which a `restore` or a `replay` (the `verb`) of `pipeline` saves its progress.
pub(crate) fn name(pipeline: &str, verb: &str) -> String {
    format!("{pipeline}-{verb}")
}

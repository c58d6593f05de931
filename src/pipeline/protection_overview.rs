//! What the status page knows of a pipeline beside its status: its safeguards, and its recent changes. All of it comes
//! from the pipeline's folder, so a look at the page asks no backend. Every function here blocks on the disk.

use std::collections::{BTreeSet, VecDeque};

use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, ChangeOp, DataLayout, RowChange, TopicPartition, UnixMicros,
};
use driftless_journal::{JournalReadOutcome, JournalReader};
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::filter::filter_rules::NEVER;
use driftless_teleport::filter::item_classes::{self, ItemClass};

use crate::config::{AnyPipeline, Config, DestinationSettingsField, PipelineConfig};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::state_dir::{CachedPipelineState, StateDir};

/// LIMIT: how far back the recent changes begin, and how many entries they have.
const PERIOD: UnixMicros = 3_600_000_000;
const ENTRIES: usize = 8;

/// What protects a pipeline's replica, and when that was last tried.
#[derive(Clone)]
pub(crate) struct ProtectionOverview {
    pub pipeline: AnyPipeline,
    /// When a comparison last found both sides equal.
    pub verified: Option<UnixMicros>,
    /// When a drill last passed on this machine.
    pub drilled: Option<UnixMicros>,
    /// The cluster in the replica: as it is, or without `verify_every` as it was first seen.
    pub cluster: Option<ClusterSummary>,
    /// A cluster's last changes, the newest first; `None` if the journal was not read.
    pub changes: Option<VecDeque<ClassChangeCount>>,
}

/// Changes of one class within one second. It names no item, because the page has no login.
#[derive(Clone)]
pub(crate) struct ClassChangeCount {
    pub at: UnixMicros,
    pub op: ChangeOp,
    pub class: &'static str,
    pub count: u64,
}

impl ProtectionOverview {
    /// Reads all but the changes.
    pub(crate) fn read(config: &Config, pipeline: AnyPipeline) -> Self {
        let state = StateDir::new(&config.state_dir, &pipeline.name).state();
        Self {
            verified: state.verified,
            drilled: state.drilled,
            cluster: cluster(&pipeline, &state).cloned(),
            pipeline,
            changes: None,
        }
    }

    /// Returns why no auth server may start on the replica, as far as that is known.
    pub(crate) fn unfit(&self) -> Option<String> {
        self.cluster.as_ref()?.refusals().pop()
    }
}

/// Returns [`ProtectionOverview::cluster`].
pub(crate) fn cluster<'s>(
    pipeline: &PipelineConfig<impl DestinationSettingsField>,
    state: &'s CachedPipelineState,
) -> Option<&'s ClusterSummary> {
    let watched = pipeline.verify_every.and(state.authorities.as_ref());
    watched.or(state.first_authorities.as_ref())
}

/// Returns the names of the clusters in `overviews`, or else those of the `pipelines`.
pub(crate) fn title<'a>(
    overviews: impl IntoIterator<Item = &'a ProtectionOverview>,
    pipelines: impl IntoIterator<Item = &'a str>,
) -> String {
    let mut names: BTreeSet<_> = overviews
        .into_iter()
        .filter_map(|overview| Some(&*overview.cluster.as_ref()?.cluster))
        .filter(|name| !name.is_empty())
        .collect();
    if names.is_empty() {
        names.extend(pipelines.into_iter().map(TopicPartition::pipeline));
    }
    Vec::from_iter(names).join(", ")
}

/// Follows the journal of a cluster.
pub(crate) struct RecentChangeFollower {
    log: ReadOnlyJournal,
    reader: JournalReader,
    entries: VecDeque<ClassChangeCount>,
}

impl RecentChangeFollower {
    /// Returns `None` if the pipeline has no readable journal of a cluster.
    pub(crate) fn open(config: &Config, pipeline: &AnyPipeline, now: UnixMicros) -> Option<Self> {
        let log = ReadOnlyJournal::of(config, pipeline)
            .ok()
            .filter(|_| pipeline.src.layout() == DataLayout::Cluster)?;
        let [recent, whole] = [log.clone(), log.clone()];
        let reader = JournalReader::at_time(recent.disk, recent.keys, now - PERIOD);
        let reader = reader
            .or_else(|_| JournalReader::at_beginning(whole.disk, whole.keys))
            .ok()?;
        Some(Self {
            log,
            reader,
            entries: VecDeque::new(),
        })
    }

    /// Reads on to the journal's end. Leaves out heartbeats, and Teleport's own bookkeeping.
    pub(crate) fn read(&mut self) -> Result<VecDeque<ClassChangeCount>> {
        let through = JournalReader::settled(&*self.log.disk);
        loop {
            self.reader.skip_heartbeats(through, |_| true);
            let mut batch = ChangeBatch::unpooled();
            match self.reader.next(&mut batch, 256 << 10, through)? {
                JournalReadOutcome::Run => batch
                    .rows()
                    .filter(|row| !row.table.is_pseudo())
                    .for_each(|row| self.note(row)),
                JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => {}
                JournalReadOutcome::End | JournalReadOutcome::Torn(_) => {
                    return Ok(self.entries.clone());
                }
            }
        }
    }

    fn note(&mut self, RowChange { at, op, key, .. }: RowChange<'_>) {
        let class = match item_classes::of(key).map(|known| known.class) {
            Some(ItemClass::Presence) => return,
            _ if key.starts_with(NEVER.as_bytes()) => return,
            known => known.map_or("other", ItemClass::name),
        };
        match self
            .entries
            .iter_mut()
            .find(|one| (one.op, one.class) == (op, class) && at - one.at < 1_000_000)
        {
            Some(known) => known.count += 1,
            None => self.entries.push_front(ClassChangeCount {
                at,
                op,
                class,
                count: 1,
            }),
        }
        self.entries.truncate(ENTRIES);
    }
}

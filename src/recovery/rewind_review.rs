//! Feeds the review of going back: with the earlier state, and with all that is known of later ones. `promote --at` and
//! `restore` share it.
//!
//! The review sees what the destination sees. A history is not filtered, so its rows pass the pipeline's filter first.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::ItemCodec;
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{CommandObjection, Error, Result};
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, LaneClaim, OwnerId, RowChange, UnixMicros,
};
use driftless_core::page_reader::each_row;
use driftless_core::row_store::RowStore;
use driftless_core::row_transform::RowTransform;
use driftless_core::timing_settings::wall_clock;
use driftless_journal::JournalReader;
use driftless_journal::relay::blocking;
use driftless_teleport::cluster_summary::{ClusterSummary, read_authorities};
use driftless_teleport::filter;
use driftless_teleport::filter::filter_rules::FilterRules;
use driftless_teleport::rewind_review::{RewindChoices, RewindComparison, RewindReview};
use jiff::Timestamp;
use tracing::subscriber::{NoSubscriber, with_default};

use crate::config::{Config, PipelineConfig};
use crate::pipeline::lane_writer::LaneWriter;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe::answer_within;
use crate::pipeline::replaced_items::ReplicaOnlyItemFinder;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history::show::each_item;
use crate::pitr::journal_inspection::HistoryBound;
use crate::registry::codec;

/// A journal or a download, with the source in whose encoding it is.
#[derive(Clone)]
pub(crate) struct JournalWithEncoding {
    pub log: ReadOnlyJournal,
    pub source: Arc<dyn EndpointSettings>,
}

/// The last state of a cluster before any disaster. What an earlier state has, and this one lacks, was removed on purpose.
pub(crate) enum LastGoodState {
    /// The cluster has had no disaster.
    End,
    /// It is the state under review, which has this time.
    Reviewed(Option<Timestamp>),
    /// It is a later state of this history.
    Later(Box<JournalWithEncoding>, HistoryBound),
    /// Nothing shows which later changes are good.
    Unknown,
}

/// What is known of a state, beside the earlier one of a review.
#[derive(Clone, Copy)]
pub(crate) enum StateAge {
    Later,
    /// It may be older, as a replica that lags, or a source that was rolled back.
    Unknown,
}

/// A review that is being made.
pub(crate) struct RewindReviewer {
    /// The name of the pipeline that writes the destination.
    pipeline: String,
    rules: FilterRules,
    rewind: RewindComparison,
    last_good: LastGoodState,
    /// The items of a shared destination that are neither in the earlier state nor among the later changes.
    foreign: BTreeMap<Vec<u8>, BackendItem>,
    /// The items of the site that going back would remove, and that no history has; `None` unless asked for.
    pub unrecorded: Option<ReplicaOnlyItemFinder>,
    /// The first error that has hidden something later.
    unread: Option<Error>,
    /// Why the other site was not read to its end, although it had answered.
    unread_site: Option<Error>,
}

impl RewindReviewer {
    /// Begins a review for the destination of `pipeline`.
    pub(crate) fn new(pipeline: &PipelineConfig, last_good: LastGoodState) -> Self {
        let good_until = match &last_good {
            LastGoodState::End => UnixMicros::MAX,
            LastGoodState::Later(_, HistoryBound::Time(time)) => *time,
            LastGoodState::Reviewed(Some(time)) => time.as_microsecond(),
            LastGoodState::Reviewed(None) | LastGoodState::Later(..) | LastGoodState::Unknown => {
                UnixMicros::MIN
            }
        };
        Self {
            last_good,
            pipeline: pipeline.name.clone(),
            rules: pipeline.rules.clone(),
            rewind: RewindComparison::new(good_until),
            foreign: BTreeMap::new(),
            unrecorded: None,
            unread: None,
            unread_site: None,
        }
    }

    /// Makes it find [`Self::unrecorded`], too.
    pub(crate) fn finding_unrecorded(self) -> Self {
        Self {
            unrecorded: Some(ReplicaOnlyItemFinder::default()),
            ..self
        }
    }

    /// Begins with the earlier state in `scratch`, and the later one at the destination of `site`.
    pub(crate) async fn with_site(
        mut self,
        scratch: &OpenPipeline,
        site: &OpenPipeline,
        keeps_foreign: bool,
    ) -> Result<Self> {
        let mut earlier_keys = HashSet::new();
        let [_, of_scratch] = scratch.codecs()?;
        each_row(&*scratch.whole_sink, |row| {
            earlier_keys.extend(keeps_foreign.then(|| row.key.to_vec()));
            self.rewind.earlier(row, &**of_scratch, wall_clock());
            if let Some(unrecorded) = &mut self.unrecorded {
                unrecorded.note_earlier(row, &**of_scratch);
            }
        })
        .await?;

        let now = wall_clock();
        let [_, of_site] = site.codecs()?;
        self.rewind.begin_later_state();
        each_row(&*site.sink.store, |row| {
            self.rewind.later(row, &**of_site, now);
            if let Some(unrecorded) = &mut self.unrecorded {
                unrecorded.note_site(row, &**of_site, now);
            }
            if keeps_foreign
                && !earlier_keys.contains(row.key)
                && let Ok(item) = of_site.item(row)
            {
                self.foreign.insert(row.key.to_vec(), item);
            }
        })
        .await?;
        Ok(self)
    }

    /// Begins with the state that a history has `at` some moment.
    pub(crate) async fn with_history(
        mut self,
        JournalWithEncoding { log, source }: JournalWithEncoding,
        at: HistoryBound,
    ) -> Result<Self> {
        let codec = codec(&*source)?;
        let filter = self.filter_for(&*source)?;
        quietly(move || {
            let note = |row: RowChange<'_>| {
                self.note_filtered(row, &*filter, |reviewer, row| {
                    reviewer.rewind.earlier(row, &*codec, wall_clock());
                });
            };
            each_item(&log, &*source, Some(&at), RewindComparison::concerns, note)?;
            Ok(self)
        })
        .await
    }

    /// Adds what follows the time `at` in its own `history`, and then the `newest` history, which may be another one.
    pub(crate) async fn with_later(
        self,
        history: JournalWithEncoding,
        at: UnixMicros,
        newest: Option<Result<JournalWithEncoding>>,
    ) -> Result<Self> {
        let folder = history.log.folder.clone();
        let mut reviewer = self.with_changes(history, at).await?;
        let Some(newest) = newest else {
            return Ok(reviewer);
        };

        if let Some(other) = newest
            .as_ref()
            .ok()
            .filter(|newest| newest.log.folder != folder)
        {
            reviewer = reviewer.with_changes(other.clone(), at).await?;
        }
        reviewer.with_end(newest, StateAge::Later).await
    }

    /// Adds the changes of a history after the time `at`.
    async fn with_changes(
        self,
        JournalWithEncoding { log, source }: JournalWithEncoding,
        at: UnixMicros,
    ) -> Result<Self> {
        let codec = codec(&*source)?;
        let filter = self.filter_for(&*source)?;
        let now = wall_clock();
        let note = move |reviewer: &mut Self, batch: &ChangeBatch| {
            for captured in batch.rows().filter(|row| row.at > at) {
                reviewer.note_filtered(captured, &*filter, |reviewer, row| {
                    reviewer.foreign.remove(row.key);
                    if let Some(unrecorded) = &mut reviewer.unrecorded {
                        unrecorded.note_later(row, &*codec);
                    }
                    reviewer.rewind.later(row, &*codec, now);
                });
            }
        };

        let open = move |disk, keys| JournalReader::at_time(disk, keys, at + 1);
        let (mut reviewer, unread) = log.fold(open, |_| true, self, note).await?;
        reviewer.unread = reviewer.unread.or(unread);
        Ok(reviewer)
    }

    /// Adds the end of the `newest` history, if that could be opened.
    pub(crate) async fn with_end(
        mut self,
        newest: Result<JournalWithEncoding>,
        age: StateAge,
    ) -> Result<Self> {
        quietly(move || {
            let read = newest.and_then(|JournalWithEncoding { log, source }| {
                let codec = codec(&*source)?;
                let filter = self.filter_for(&*source)?;

                // A state that cannot be read must not look like an empty one.
                let mut has_begun = false;
                each_item(
                    &log,
                    &*source,
                    None,
                    RewindComparison::concerns,
                    |captured| {
                        if !std::mem::replace(&mut has_begun, true) {
                            self.rewind.begin_later_state();
                        }
                        self.note_filtered(captured, &*filter, |reviewer, row| {
                            reviewer.note_state(row, &*codec, age);
                        });
                    },
                )?;
                if !has_begun {
                    self.rewind.begin_later_state();
                }
                Ok(())
            });
            self.unread = self.unread.or(read.err());
            Ok(self)
        })
        .await
    }

    /// Adds what another backend of the cluster has now, as far as it answers within `limit`. The rows of `store` have
    /// passed the filter.
    pub(crate) async fn with_store(
        mut self,
        store: &dyn RowStore,
        codec: &dyn ItemCodec,
        age: StateAge,
        limit: Duration,
    ) -> Self {
        let reading = each_row(store, |row| self.note_state(row, codec, age));
        let read = answer_within(limit, reading).await;

        let read = read.map_err(|error| error.during("read the other side"));
        self.unread = self.unread.or(read.err());
        self
    }

    /// Adds what the other site has now, unless that holds another cluster than the `restored` one. If it is not read
    /// within `limit`, the operator must choose, because its locks are not lost, and another try may get them.
    pub(crate) async fn with_other_site(
        mut self,
        store: &dyn RowStore,
        codec: &dyn ItemCodec,
        restored: &ClusterSummary,
        limit: Duration,
    ) -> Self {
        let reading = async {
            let found = read_authorities(store, codec).await?;
            if found.cluster != restored.cluster || found.id != restored.id {
                return Ok(());
            }

            each_row(store, |row| self.note_state(row, codec, StateAge::Unknown)).await
        };

        self.unread_site = answer_within(limit, reading).await.err();
        self
    }

    async fn with_last_good(
        mut self,
        JournalWithEncoding { log, source }: JournalWithEncoding,
        at: HistoryBound,
    ) -> Result<Self> {
        let filter = self.filter_for(&*source)?;
        quietly(move || {
            let mut has_begun = false;
            let read = each_item(
                &log,
                &*source,
                Some(&at),
                RewindComparison::concerns,
                |captured| {
                    if !std::mem::replace(&mut has_begun, true) {
                        self.rewind.begin_last_good_state();
                    }
                    self.note_filtered(captured, &*filter, |reviewer, row| {
                        reviewer.rewind.note_good_key(row.key)
                    });
                },
            );
            // The review then compares with the newest state, and lists more than it needs to.
            if let Err(error) = read {
                tracing::debug!(%error, "cannot read the last good state");
            }
            Ok(self)
        })
        .await
    }

    fn note_state(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec, age: StateAge) {
        match age {
            StateAge::Later => self.rewind.later(row, codec, wall_clock()),
            StateAge::Unknown => self.rewind.undated(row, codec, wall_clock()),
        }
    }

    /// Returns the pipeline's filter, for rows in the encoding of `source`.
    fn filter_for(&self, source: &dyn EndpointSettings) -> Result<Arc<dyn RowTransform>> {
        let [of_source, _] =
            filter::transforms(&self.pipeline, &self.rules, codec(source)?, codec(source)?)?;
        Ok(of_source)
    }

    /// Calls `note` with what `filter` makes of a `row` of a history, unless it leaves that out.
    fn note_filtered(
        &mut self,
        row: RowChange<'_>,
        filter: &dyn RowTransform,
        mut note: impl FnMut(&mut Self, RowChange<'_>),
    ) {
        // A filter refuses to pass a wipe on, but the review must know of it.
        if self.rules.is_empty() || row.op == ChangeOp::Clear {
            return note(self, row);
        }

        let mut image = ChangeBatch::unpooled();
        image.push_row(row);
        match filter.rows(&mut image) {
            Ok(()) => image.rows().for_each(|row| note(self, row)),
            Err(error) => {
                self.unread.get_or_insert(error);
            }
        }
    }

    /// Returns the review, and a warning if it has not seen everything.
    pub(crate) async fn decide(
        mut self,
        choices: RewindChoices,
    ) -> Result<(RewindReview, Option<String>)> {
        match std::mem::replace(&mut self.last_good, LastGoodState::Unknown) {
            LastGoodState::Reviewed(_) => self.rewind.revive_nothing(),
            LastGoodState::Later(history, at) => self = self.with_last_good(*history, at).await?,
            LastGoodState::End | LastGoodState::Unknown => {}
        }

        let mut review = self.rewind.decide(choices);
        review.kept = self.foreign.into_iter().chain(review.kept).collect();

        let unread = match self.unread_site {
            Some(why) if choices.locks.is_none() => {
                review.questions.push(question_of_unread_site(&why));
                self.unread
            }
            accepted => self.unread.or(accepted),
        };

        let warning = unread.map(|why| format!("newer locks may be missing: {why}"));
        Ok((review, warning))
    }
}

fn question_of_unread_site(why: &Error) -> CommandObjection {
    CommandObjection::new(format!(
        "the other side may have newer locks, but could not be read ({why}); try again when it can"
    ))
    .with_remedy("To go on with the known locks, add", "--locks later")
}

/// Reads a history without the log lines that are meant for `show`.
pub(crate) async fn quietly<T: Send + 'static>(
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    blocking("read the history", || {
        with_default(NoSubscriber::default(), read)
    })
    .await
}

/// Opens the scratch backend that `fill` has filled from a history, whose source may have no address.
pub(crate) fn scratch_route(config: &Config, fill: &PipelineConfig) -> Result<OpenPipeline> {
    let itself = PipelineConfig {
        src: Arc::clone(&fill.dst),
        ..fill.clone()
    };
    OpenPipeline::between(config, fill, config.open_source(&itself)?)
}

/// Writes the items that `review` keeps into the scratch backend.
pub(crate) async fn add_kept(scratch: &OpenPipeline, review: &RewindReview) -> Result<()> {
    let claim = LaneClaim {
        pipeline: scratch.id.clone(),
        lane: 0,
        owner: OwnerId("review".into()),
        scope: scratch.scope.clone(),
        seen_epoch: None,
        seen_commit: None,
        foreign: true,
    };
    let mut lane = LaneWriter::claim(&*scratch.sink.sink, &claim).await?;
    lane.put_items(&review.kept, &*scratch.codecs()?[1]).await
}

//! The [`RowTransform`]s that show the engine only the image: the source as the filter changes it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::convert::ItemBodyEditor;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeEdit, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::row_transform::RowTransform;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry;
use parking_lot::Mutex;

use super::filter_rules::FilterRules;
use super::row_filter::{FAMILIES, FilterPassCounters, RowFilter};
use super::unmatched_fields::UnmatchedReplaceRules;
use super::{ExclusionReason, FilterDecision, ItemFilter, range_merge};

/// Returns the transforms of one pipeline: for its source, and for its sink's store. `source` and `sink` read and
/// change the bodies of the two backends.
///
/// # Errors
/// Config, if the rules contradict each other.
pub fn transforms(
    pipeline: &str,
    rules: &FilterRules,
    source: Arc<dyn ItemBodyEditor>,
    sink: Arc<dyn ItemBodyEditor>,
) -> Result<[Arc<dyn RowTransform>; 2]> {
    let image = Arc::new(RowFilter {
        filter: ItemFilter::new(rules)?,
        has_rules: !rules.is_empty(),
        source,
        sink,
    });
    let fields = Mutex::new(UnmatchedReplaceRules::new(rules));
    let source = SourceFilter {
        pipeline: pipeline.to_owned(),
        image: Arc::clone(&image),
        logged: Mutex::default(),
        fields,
    };
    Ok([Arc::new(source), Arc::new(SinkFilter(image))])
}

struct SourceFilter {
    pipeline: String,
    image: Arc<RowFilter>,
    logged: Mutex<BTreeSet<String>>,
    fields: Mutex<UnmatchedReplaceRules>,
}

impl SourceFilter {
    /// Filters a batch of the source. `from_tail` is false if the batch comes from a store.
    fn filter_source(&self, batch: &mut ChangeBatch, from_tail: bool) -> Result<()> {
        if self.image.passes(batch) {
            return Ok(());
        }
        self.report_missing_fields(batch);
        let mut pass = FilterPassCounters::default();
        let done = batch.edit(|row, draft| self.image.of(row, from_tail, draft, &mut pass));
        self.report(&pass);
        done
    }

    fn report_missing_fields(&self, batch: &ChangeBatch) {
        let mut fields = self.fields.lock();
        batch
            .rows()
            .for_each(|row| fields.note(row, &*self.image.source));
        fields
            .take()
            .iter()
            .for_each(|what| telemetry::missing_field(&self.pipeline, what));
    }

    fn report(&self, pass: &FilterPassCounters) {
        let pipeline = &self.pipeline;
        for (why, count) in &pass.counts {
            telemetry::left_out(pipeline, why.name(), *count);
        }
        let unreadable = pass
            .counts
            .iter()
            .any(|(why, _)| *why == ExclusionReason::NotJson);
        if !unreadable && pass.families.is_empty() {
            return;
        }
        let mut logged = self.logged.lock();
        if unreadable && logged.insert(String::new()) {
            telemetry::not_json(pipeline);
        }
        for family in &pass.families {
            if logged.len() <= FAMILIES && logged.insert(family.clone()) {
                telemetry::unknown_family(pipeline, family);
            }
        }
    }
}

impl RowTransform for SourceFilter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        self.filter_source(batch, false)
    }

    fn changes(&self, batch: &mut ChangeBatch) -> Result<()> {
        self.filter_source(batch, true)
    }

    fn stored_key<'k>(&self, _: &SourceTable, key: &'k [u8]) -> Option<Cow<'k, [u8]>> {
        let renaming = &self.image.filter.renaming;
        if renaming.is_empty() {
            return Some(key.into());
        }
        Some(renaming.reverse(key, &mut Vec::new())?.to_vec().into())
    }

    fn ranges<'a>(
        &'a self,
        store: &'a dyn RowStore,
        count: usize,
    ) -> BoxedFuture<'a, Vec<ScanRange>> {
        Box::pin(async move {
            let ranges = store.ranges(count).await?;
            if !self.image.has_rules {
                return Ok(ranges);
            }
            let names: Vec<String> = ranges.into_iter().map(|range| range.name).collect();
            let may_show =
                |key: &[u8]| !matches!(self.image.filter.verdict(key), FilterDecision::Leave(_));
            let Some(names) = range_merge::hide_secret_bounds(&names, may_show) else {
                return store.ranges(1).await;
            };
            let mut ranges = Vec::with_capacity(names.len());
            for name in &names {
                ranges.push(store.range(name).await?);
            }
            Ok(ranges)
        })
    }

    fn hides_keys(&self) -> bool {
        true
    }
}

/// Hides the sink's rows that the filter would never copy there.
struct SinkFilter(Arc<RowFilter>);

impl RowTransform for SinkFilter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        if self.0.passes(batch) {
            return Ok(());
        }
        let mut pass = FilterPassCounters::default();
        batch.edit(|row, _| {
            Ok(if self.0.holds(row, &mut pass)? {
                ChangeEdit::Keep
            } else {
                ChangeEdit::LeaveOut
            })
        })
    }
}

//! `check`: finds problems before a pipeline runs. Changes nothing.
//!
//! One error does not hide another: after an error, `check` continues with every other check that is still possible.

use driftless_core::endpoint::{
    BackendInspector, ItemSizeLimitProbe, OpenedSink, OpenedSource, SchemaSyncScope,
};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{
    CheckFinding, DataLayout, FindingSeverity, OwnerId, PipelineRecord, TopicPartition,
};
use driftless_core::page_reader::any_row;
use driftless_core::row_store::RowStore;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_engine::preflight::{self, preflight_refusals};

use crate::backup;
use crate::commands::snapshot_cost::{cost, monthly};
use crate::commands::standby_check;
use crate::config::{
    AnyPipeline, Config, DestinationSettingsField, ObjectPipelineConfig, PipelineConfig,
    SnapshotConfig,
};
use crate::notify::{WebhookNotifier, WebhookPayload};
use crate::objects::{self, OpenObjectPipeline};
use crate::pipeline::command_reports::CheckResult;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::progress_probe::{inspect, is_copied_once};
use crate::pipeline::{brake_hold, compatibility, pipeline_builder, source_readers};
use crate::pipeline_ownership;
use crate::verdict::ProtectionLevel;

/// Returns the findings about a pipeline that copies objects.
pub(crate) async fn check_objects(
    config: &Config,
    pipeline: &ObjectPipelineConfig,
) -> Vec<CheckResult> {
    let mut findings = FindingCollector {
        name: pipeline.name.clone(),
        list: Vec::new(),
        failed: Vec::new(),
    };
    match OpenObjectPipeline::open(config, pipeline) {
        Ok(route) => {
            let found = waiting(
                format!("the listings of {}", pipeline.name),
                objects::preflight_checks::check(&route),
            )
            .await;
            found
                .into_iter()
                .for_each(|(side, finding)| findings.add_all(side, vec![finding]));
        }
        Err(error) => findings.error("", &error),
    }
    findings.list
}

/// Returns the findings about a pipeline that copies rows.
pub(crate) async fn check_pipeline(config: &Config, pipeline: &PipelineConfig) -> Vec<CheckResult> {
    let mut findings = FindingCollector {
        name: pipeline.name.clone(),
        list: Vec::new(),
        failed: Vec::new(),
    };
    match OpenPipeline::open(config, pipeline) {
        Ok(route) => {
            let what = format!("`src` and `dst` of {} to answer", pipeline.name);
            waiting(
                what,
                Box::pin(findings.check_route(config, route, pipeline)),
            )
            .await;
        }
        Err(error) => findings.report_open_errors(&error, config, pipeline),
    }
    findings.with_history(config, pipeline).await
}

/// Returns the findings about a pipeline without a destination.
pub(crate) async fn check_backup(config: &Config, pipeline: &AnyPipeline) -> Vec<CheckResult> {
    let mut findings = FindingCollector {
        name: pipeline.name.clone(),
        list: Vec::new(),
        failed: Vec::new(),
    };
    match config.open_source(pipeline) {
        Ok(source) => findings.check_source(&source, pipeline.src.layout()).await,
        Err(error) => findings.error("src", &error),
    }
    findings.with_history(config, pipeline).await
}

/// Returns the error about an address of `notify` that could not be read.
pub(crate) fn unreadable_notify(config: &Config) -> Option<CheckResult> {
    let error = config.notify.require_readable().err()?;
    Some(about_notify(FindingSeverity::Error, error.to_string()))
}

/// See [`crate::Replicator::test_notify`]. `verdict` is awaited only if there is a heartbeat to send.
pub(crate) async fn test_notify(
    config: &Config,
    verdict: impl Future<Output = crate::verdict::ProtectionVerdict>,
) -> Vec<CheckResult> {
    let notifier = WebhookNotifier::new(config);
    let outcome = |what: &str, sent: Result<()>| match sent {
        Ok(()) => about_notify(FindingSeverity::Info, what.to_owned()),
        Err(error) => about_notify(FindingSeverity::Error, error.to_string()),
    };

    let mut all = Vec::new();
    if config.notify.url.is_some() {
        let sent = notifier.post(&WebhookPayload::test(config)).await;
        all.push(outcome("`url` has taken a test message", sent));
    }

    if config.notify.heartbeat_url.is_some() {
        let level = verdict.await.level;
        all.push(if level == ProtectionLevel::Protected {
            outcome(
                "`heartbeat_url` has taken a heartbeat",
                notifier.heartbeat().await,
            )
        } else {
            let what = format!(
                "`heartbeat_url` was not tried, because the verdict is {}",
                level.name()
            );
            about_notify(FindingSeverity::Warning, what)
        });
    }

    if all.is_empty() && config.notify.unreadable.is_none() {
        let what = "there is nothing to test; set `url` or `heartbeat_url`";
        all.push(about_notify(FindingSeverity::Error, what.to_owned()));
    }
    all
}

fn about_notify(severity: FindingSeverity, what: String) -> CheckResult {
    CheckResult {
        name: "notify".to_owned(),
        side: String::new(),
        severity,
        what,
        advice: String::new(),
    }
}

/// Merges the findings of all slices of one pipeline. Shows a repeated finding once, under the pipeline's name.
pub(crate) fn merged(siblings: Vec<Vec<CheckResult>>) -> Vec<CheckResult> {
    let general = |finding: &CheckResult| {
        finding
            .what
            .replace(&finding.name, TopicPartition::pipeline(&finding.name))
    };
    let mut all: Vec<CheckResult> = Vec::new();
    for finding in siblings.into_iter().flatten() {
        let what = general(&finding);
        match all
            .iter_mut()
            .find(|known| known.name != finding.name && general(known) == what)
        {
            Some(known) => {
                known.name = TopicPartition::pipeline(&finding.name).to_owned();
                known.what = what;
            }
            None => all.push(finding),
        }
    }
    all
}

/// Collects the findings of one pipeline.
struct FindingCollector {
    name: String,
    list: Vec<CheckResult>,
    /// The sides for which a request failed.
    failed: Vec<String>,
}

impl FindingCollector {
    /// Checks the journal and the backup, and returns all findings.
    async fn with_history(
        mut self,
        config: &Config,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
    ) -> Vec<CheckResult> {
        self.add_all("journal", source_readers::findings(config, pipeline));
        if let Some(backup) = &pipeline.backup {
            self.add_all(
                "backup",
                Box::pin(backup::findings(
                    config,
                    &pipeline.name,
                    backup,
                    pipeline.src.layout(),
                ))
                .await,
            );
        }
        self.list
    }

    fn add(
        &mut self,
        side: &str,
        severity: FindingSeverity,
        what: impl Into<String>,
        advice: &str,
    ) {
        let name = self.name.clone();
        let side = side.to_owned();
        let what = what.into();
        let advice = advice.to_owned();
        // A check of the destination may also ask the source, and find the same error again.
        if severity != FindingSeverity::Error || !self.list.iter().any(|known| known.what == what) {
            self.list.push(CheckResult {
                name,
                side,
                severity,
                what,
                advice,
            });
        }
    }

    fn error(&mut self, side: &str, error: &Error) {
        self.failed.push(side.to_owned());
        self.add(side, FindingSeverity::Error, error.to_string(), "");
    }

    /// Reports why a pipeline cannot be opened. Opens source and destination separately, and reports the error of each
    /// side that fails. If neither fails, reports `error`, which came from opening the whole pipeline.
    fn report_open_errors(&mut self, error: &Error, config: &Config, pipeline: &PipelineConfig) {
        let before = self.list.len();
        for (side, failed) in [
            ("src", config.open_source(pipeline).err()),
            ("dst", config.open_sink(pipeline).err()),
        ] {
            if let Some(error) = failed {
                self.error(side, &error);
            }
        }
        if self.list.len() == before {
            self.error("", error);
        }
    }

    async fn check_route(
        &mut self,
        config: &Config,
        mut route: OpenPipeline,
        pipeline: &PipelineConfig,
    ) {
        if let Err(error) = pipeline_ownership::may_acquire(&route.local) {
            self.error("", &error);
        }
        let ((), identity) = tokio::join!(
            self.check_source(&route.source, pipeline.src.layout()),
            route.source.inspector.identity()
        );
        let is_silent =
            !self.has_no_errors("src") && identity.is_err_and(|error| error.kind().is_transient());
        if is_silent {
            // Each further question would wait for it again.
            self.failed.push("src".to_owned());
            route.source.mark_lost();
        }
        self.check_side("dst", &*route.sink.inspector).await;
        // A raw database learns its tables from the source.
        let needs_source = route
            .sink
            .database
            .as_ref()
            .is_some_and(|one| one.sees_source());
        if !self.has_no_errors("dst") || (is_silent && needs_source) {
            return;
        }
        // Of a destination that does not exist yet, only the server can be checked.
        if let Some(database) = &route.sink.database
            && !database.exists().await.unwrap_or(true)
        {
            match standby_check::server_findings(config, &route).await {
                Ok(findings) => self.add_all("standby", findings),
                Err(error) => self.error("dst", &error),
            }
            return;
        }
        if self.has_answered("src")
            && let Err(error) = route.connect().await
        {
            return self.error("", &error);
        }
        let record = inspect(&route).await;
        self.check_live_cluster(&route, record.as_ref().ok().and_then(Option::as_ref))
            .await;
        let record = match record {
            Ok(record) => record,
            Err(error) => return self.error("dst", &error),
        };
        let is_empty = record.is_none()
            && route.is_cluster()
            && route.sink.topic.is_none()
            && matches!(holds_data(&*route.whole_sink).await, Ok(false));
        match &record {
            Some(record) => self.check_record(&route, record).await,
            None if is_empty => {}
            None => self.check_contents(&route.sink, pipeline).await,
        }
        self.refusals(&route, config, record.as_ref()).await;
        if pipeline.src.slice().is_none_or(|slice| slice.index == 0) {
            let state = (!is_empty).then_some(&route);
            match Box::pin(standby_check::review(config, &route, state)).await {
                Ok(review) => self.add_all("standby", review.findings),
                Err(error) => self.error("dst", &error),
            }
            if pipeline.leader.is_none() {
                self.add_all(
                    "standby",
                    Vec::from_iter(standby_check::broken_hook(config).await),
                );
            }
        }
        for (side, finding) in compatibility::warnings(&route).await {
            self.add_all(side, vec![finding]);
        }
        if self.has_no_errors("src") {
            self.check_unseen("src", &*route.source.inspector).await;
            self.check_unseen("dst", &*route.sink.inspector).await;
            // Keys and foreign keys are not missing while they wait for the rows.
            if record
                .as_ref()
                .is_none_or(|record| is_copied_once(record) || was_consistent(&record.frontier()))
            {
                self.check_schema(&route).await;
            }
        }
        if self.has_answered("src") {
            self.check_cost(&route, pipeline.src.traits().is_billed, record.is_none())
                .await;
            if let Some(price) = route
                .sink
                .capacity
                .as_ref()
                .and_then(|capacity| capacity.unit_price)
            {
                self.add_all("dst", vec![Box::pin(monthly(&route, price)).await]);
            }
        }
    }

    /// Warns of each difference of the schemas. None keeps a pipeline from starting, which may remove some.
    async fn check_schema(&mut self, route: &OpenPipeline) {
        match Box::pin(crate::pipeline::schema_sync::align(
            route,
            None,
            SchemaSyncScope::Compare,
        ))
        .await
        {
            Err(error) => self.error("dst", &error),
            Ok(mut all) => {
                // A statement that is pasted twice fails.
                all.retain(|one| {
                    one.advice.is_empty()
                        || !self.list.iter().any(|known| {
                            known.severity == FindingSeverity::Error
                                && known.advice.ends_with(&one.advice)
                        })
                });
                all.iter().for_each(|one| {
                    self.add("dst", FindingSeverity::Warning, &*one.what, &one.advice)
                });
            }
        }
    }

    /// Warns of data on one side that driftless does not copy, or that `verify` does not compare.
    async fn check_unseen(&mut self, name: &str, side: &dyn BackendInspector) {
        match side.unseen(false).await {
            Err(error) => self.error(name, &error),
            Ok(all) => all.iter().for_each(|unseen| {
                self.add(
                    name,
                    FindingSeverity::Warning,
                    &*unseen.what,
                    &unseen.advice,
                )
            }),
        }
    }

    /// Runs the preflight checks of `run` and `clone`, and reports each reason why they would not start.
    async fn refusals(
        &mut self,
        route: &OpenPipeline,
        config: &Config,
        record: Option<&PipelineRecord>,
    ) {
        let pipeline = pipeline_builder::observer(route, config);
        let found = preflight_refusals::refusals(&pipeline, record).await;
        let is_reported =
            |finding: &CheckFinding| self.list.iter().any(|known| known.what == finding.what);
        let source: Vec<CheckFinding> = found
            .source
            .into_iter()
            .filter(|finding| !is_reported(finding))
            .collect();
        if self.has_answered("src") {
            self.add_all("src", source);
        }
        self.add_all("dst", found.sink);
    }

    /// Reads the whole source, and reports what a first copy costs and which items are too large for the destination.
    /// Does nothing if the source charges for reads, or if both sides use the same backend, where every item fits.
    async fn check_cost(&mut self, route: &OpenPipeline, is_billed: bool, is_first: bool) {
        let needs_scan = route.pipeline.src.backend() != route.pipeline.dst.backend()
            && route.is_cluster()
            && !is_billed;
        let Some(capacity @ ItemSizeLimitProbe { limit, .. }) =
            route.sink.capacity.as_ref().filter(|_| needs_scan)
        else {
            return;
        };

        let cost = match cost(&*route.source.store, &*route.converter, capacity).await {
            Ok(cost) => cost,
            Err(error) => return self.error("src", &error),
        };
        if cost.too_large > 0 {
            let named = cost.named.join(", ");
            let what = format!(
                "the replica leaves out items that are larger than the destination takes ({limit}), {} in all: {named}",
                cost.too_large
            );
            self.add(
                "dst",
                FindingSeverity::Warning,
                what,
                "make them smaller at the source, or name them in `exclude`",
            );
        }
        if let Some(units) = cost.units.filter(|_| is_first) {
            let what = format!(
                "an initial snapshot writes {} items and takes {units} write units",
                cost.items
            );
            self.add("dst", FindingSeverity::Note, what, "");
        }
    }

    /// Returns whether no request to this side has failed.
    fn has_answered(&self, side: &str) -> bool {
        !self.failed.iter().any(|failed| failed == side)
    }

    /// Returns whether a side has no errors so far. After an error, further checks would only repeat it.
    fn has_no_errors(&self, side: &str) -> bool {
        !self
            .list
            .iter()
            .any(|finding| finding.side == side && finding.severity == FindingSeverity::Error)
    }

    /// Adds the findings that the backend itself reports about a side.
    async fn check_side(&mut self, name: &str, side: &dyn BackendInspector) {
        match side.findings().await {
            Err(error) => self.error(name, &error),
            Ok(findings) => self.add_all(name, findings),
        }
    }

    fn add_all(&mut self, side: &str, findings: Vec<CheckFinding>) {
        for finding in findings {
            self.add(side, finding.level, finding.what, &finding.advice);
        }
    }

    /// Checks that the source can report its head and its tables.
    async fn check_source(&mut self, source: &OpenedSource, layout: DataLayout) {
        self.check_side("src", &*source.inspector).await;
        if !self.has_no_errors("src") {
            return;
        }
        if let Err(error) = source.source.head().await {
            return self.error("src", &error);
        }
        if let Err(error) = source.store.tables().await {
            self.error("src", &error);
        } else if layout == DataLayout::Cluster
            && source.topic.is_none()
            && matches!(any_row(&*source.store, |_| Ok(true)).await, Ok(false))
        {
            self.add(
                "src",
                FindingSeverity::Warning,
                "it has no item to copy",
                "compare `src` with `storage:` in teleport.yaml",
            );
        }
    }

    /// Reports an error if a cluster runs on the destination.
    async fn check_live_cluster(&mut self, route: &OpenPipeline, record: Option<&PipelineRecord>) {
        let guard = route.guard();
        if let Err(error) = guard.before_claim(record).await
            && error.kind() == ErrorKind::Live
        {
            self.error("dst", &error);
        }
    }

    /// Reports what `run` will do to the data in a destination that has no record of this pipeline.
    async fn check_contents(&mut self, sink: &OpenedSink, pipeline: &PipelineConfig) {
        // This finding is only for `snapshot: diff` without `force`. If neither key is set, `run` refuses a destination
        // that holds data.
        if pipeline.force
            || pipeline.snapshot != SnapshotConfig::Diff
            || !matches!(holds_data(&*sink.store).await, Ok(true))
        {
            return;
        }
        let extra = if pipeline.is_audit() {
            "keeps"
        } else {
            "removes"
        };
        let what = format!(
            "holds data: `run` overwrites what differs from the source, and {extra} what the source lacks"
        );
        self.add(
            "dst",
            FindingSeverity::Note,
            format!("{} {what}", sink.place),
            "",
        );
    }

    async fn check_record(&mut self, route: &OpenPipeline, record: &PipelineRecord) {
        if let Ok(Some(hold)) = brake_hold::pending(route).await {
            self.add("dst", FindingSeverity::Error, hold.to_string(), "");
        }
        if route.pipeline.lanes != crate::config::LaneCount::Auto
            && record.scope.lanes != route.scope.lanes
        {
            let what = format!(
                "the pipeline has {} lanes, and `lanes` is now {}; `run` resyncs the replica",
                record.scope.lanes, route.scope.lanes
            );
            self.add("dst", FindingSeverity::Note, what, "");
        }
        if record.scope.extent != route.scope.extent {
            let what = "the choice of what to copy (`tables`, `include`, `exclude`, `drop`, `replace`) has changed; \
                        the next `run` resyncs the replica";
            self.add("dst", FindingSeverity::Warning, what, "");
        }
        // Several processes share the partitions of a topic.
        if route.source.topic.is_none()
            && let Some(owner) = self.live_owner(route, record).await
        {
            let what = format!("another process runs the pipeline, on {}", owner.host());
            self.add(
                "dst",
                FindingSeverity::Warning,
                what,
                "`run` would stand by; `run --takeover` takes over at once",
            );
        }
    }

    /// Returns the pipeline's owner if it is still running. Ignores an owner that uses the same state directory as this
    /// process.
    async fn live_owner(&self, route: &OpenPipeline, record: &PipelineRecord) -> Option<OwnerId> {
        if pipeline_ownership::peek(&route.local).as_ref() == Some(&record.owner) {
            return None;
        }
        tokio::time::sleep(route.timing.limits.owner_watch).await;
        let later = inspect(route).await.ok()??;
        (later.activity() != record.activity()).then_some(later.owner)
    }
}

/// Returns whether `store` has any row.
async fn holds_data(store: &dyn RowStore) -> Result<bool> {
    for range in store.ranges(1).await? {
        if preflight::has_rows(store, &range).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

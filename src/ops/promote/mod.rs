//! `promote`: makes the copy the live store of its cluster.
//!
//! 1. Check: does the source answer, is the copy complete, can an auth server start on it? `--dry-run` ends here.
//! 2. Stop the process that runs the pipeline, and copy the remaining changes from the source or the journal.
//! 3. Compare both sides, if the source answers.
//! 4. Fence: claim every lane, so that no earlier process can write any more.
//! 5. Mark the destination, so that no later process writes there; see [`Promotion`].
//! 6. Remove the pipeline's records.
//!
//! Invariant: every step may be repeated. After a crash at any point, run the same command again to finish.

use std::collections::BTreeMap;
use std::time::Instant;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::failpoint;
use driftless_core::model::{Claim, Layout, Level, Micros, Owner, PipelineRecord, PromotedRole, Promotion, time};
use driftless_core::timing::wall_clock;
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_engine::reason::Reason;
use driftless_objects::layout::Layout as ObjectLayout;
use driftless_teleport::cluster::{self, Contents};
use driftless_teleport::filter::classes::Class;
use driftless_teleport::filter::rules::Rules;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::config::{Config, Pipeline};
pub(super) use crate::ops::promote::catch_up::own;
use crate::ops::promote::catch_up::{catch_up, stop_others};
use crate::ops::promote::seal::{drop_slot, release, seal};
use crate::ops::reasons::Reasons;
use crate::ops::route::Route;
use crate::ops::status::Seen;
use crate::ops::view::{State, was_consistent};
use crate::ops::{owner, shared, status};

mod catch_up;
pub(crate) mod promotion;
pub(crate) mod seal;

/// The warning for a copy that is complete, but may be out of date.
const STALE: &str = "no pipeline kept this replica up to date: it has the state of its last `clone` or `restore`";

/// Whether the source answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The source answers, so the copy gets all changes.
    #[default]
    Answers,
    /// The source does not answer.
    Lost,
}

/// What a promotion did, or would do. Field names are stable: scripts read them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Receipt {
    /// Pipeline name.
    pub pipeline: String,
    /// Whether the destination is the live store now.
    pub promoted: bool,
    /// When the destination became the live store. Set only if an earlier `promote` did that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promoted_at: Option<String>,
    /// Whether the source answers.
    pub source: Source,
    /// The error, if the source does not answer.
    pub source_error: Option<String>,
    /// How many seconds of the newest changes the copy may lack; null if that is unknown.
    pub data_at_risk_seconds: Option<f64>,
    /// The copy has every change of the source up to this time; null if that is unknown.
    pub last_change: Option<String>,
    /// What the copy holds.
    #[serde(flatten)]
    pub contents: Contents,
    /// What the copy holds, if the pipeline copies objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects: Option<Objects>,
    /// The section `storage:` with which auth servers use the copy. Contains no password.
    #[serde(default)]
    pub storage: Map<String, Value>,
    /// Values for the Helm chart `teleport-cluster` that make auth servers use the copy. Empty if the chart has no such
    /// values; then use `storage`.
    #[serde(default)]
    pub chart_values: BTreeMap<String, String>,
    /// Why the copy cannot be promoted, in one sentence each.
    pub refusals: Vec<String>,
    /// Auth servers of the source whose last heartbeat is still valid.
    pub servers: Vec<String>,
    /// What the operator should know, in one sentence each.
    pub warnings: Vec<String>,
    /// Duration in seconds, without the time that the operator took to answer.
    pub seconds: f64,
}

impl Receipt {
    /// Returns the receipt of the promotion that wrote `promotion`, with the name and the settings of `self`.
    fn promoted_earlier(self, promotion: &Promotion) -> Self {
        let known = match &promotion.role {
            PromotedRole::Live { receipt, .. } => Self::deserialize(receipt).unwrap_or_default(),
            PromotedRole::Replica => Self::default(),
        };
        let Self { pipeline, storage, chart_values, .. } = self;
        Self {
            pipeline,
            promoted: true,
            promoted_at: Some(format!("{:.0}", promotion.at)),
            storage,
            chart_values,
            ..known
        }
    }
}

/// The objects in a copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Objects {
    /// The URI of the copy.
    pub uri: String,
    /// Number of the source's objects that the copy has, if `promote` has listed all of them; null otherwise.
    pub count: Option<u64>,
}

/// Returns what a promotion of this pipeline would do. Changes nothing.
///
/// # Errors
/// When the destination does not answer.
pub(crate) async fn preview(config: &Config, pipeline: &Pipeline) -> Result<Receipt> {
    let begun = Instant::now();
    let route = Route::open(config, pipeline)?;
    promotion::control(&route)?;
    let mut receipt = new_receipt(config, pipeline);
    if let Some(promotion) = promotion::read(&route).await? {
        return Ok(receipt.promoted_earlier(&promotion));
    }
    shared::folders(config, pipeline).iter().try_for_each(owner::may_acquire)?;
    let (view, head, contents, seen) =
        tokio::join!(status::of_pipeline(config, pipeline), status::head(&route), contents(&route), Seen::read(&route));
    let (view, contents, seen, record) = (view?, contents?, seen?, status::inspect(&route).await?);
    if let Err(error) = head {
        (receipt.source, receipt.source_error) = (Source::Lost, Some(error.to_string()));
    }
    if view.state == State::Unresponsive {
        let lock = route.local.file("owner");
        receipt.warnings.push(format!(
            "the process that runs the pipeline does not answer; if it is frozen, end it first: `fuser -k {}`",
            lock.display()
        ));
    }
    let is_lost = receipt.source == Source::Lost;
    let is_cluster = route.is_cluster();
    match &record {
        // Look at the record first: a process that has just started does not know yet whether the copy was complete.
        Some(record) if was_consistent(&record.frontier()) => {}
        _ if view.was_consistent => {}
        Some(record) if status::is_copied_once(record) => receipt.warnings.extend(is_lost.then(|| STALE.to_owned())),
        None if is_lost && is_cluster => {
            receipt.warnings.push(STALE.to_owned());
            receipt.refusals.extend(other_writer(&route).await?);
        }
        _ => {
            let why: Reasons = view.reasons.iter().filter(|one| **one != Reason::Incomplete).cloned().collect();
            receipt.refusals.push(format!("the replica is not complete: {why}"));
        }
    }
    if is_lost && seen.is_run_elsewhere(&route, route.timing.limits.long_owner_watch()).await? {
        let why = "a driftless process on another machine runs this pipeline; run `promote` there";
        receipt.refusals.push(why.to_owned());
    }
    let frontier = record.as_ref().map(PipelineRecord::frontier).unwrap_or_default();
    if is_lost && let Some(folder) = shared::turned_off_ahead(config, pipeline, &frontier) {
        receipt.refusals.push(format!(
            "the journal {} is turned off, and is ahead of the replica; set `enabled: true` in `journal` to apply \
             its changes, or rename that folder to do without them",
            folder.display()
        ));
    }
    if is_cluster {
        receipt.refusals.extend(contents.refusals());
        receipt.warnings.extend(contents.warnings());
        check_filters(pipeline, &mut receipt);
    }
    receipt.contents = contents;
    let now = wall_clock();
    let complete = if is_lost {
        receipt.warnings.extend(route.local.differences(&route.sides()));
        complete_until(&route, record.as_ref()).await?
    } else {
        receipt.servers = servers(&route).await?;
        Some(now)
    };
    receipt.data_at_risk_seconds = complete.map(|complete| (now - complete).max(0) as f64 / 1e6);
    receipt.last_change = complete.map(time);
    receipt.seconds = begun.elapsed().as_secs_f64();
    Ok(receipt)
}

/// Returns a refusal if another pipeline has its record in the destination. Only that record says whether the data is
/// complete.
async fn other_writer(route: &Route) -> Result<Option<String>> {
    let owner = owner::peek(&route.local).unwrap_or_else(|| Owner("promote".into()));
    let (pipeline, scope) = (route.id.clone(), route.scope.clone());
    let claim = Claim { pipeline, lane: 0, owner, scope, seen_epoch: None, seen_commit: None, foreign: false };
    let refused = match route.sink.sink.preflight(&claim, &[], false).await {
        Err(error) if error.fault() == Fault::Config => Some(error.to_string()),
        found => found?.into_iter().find(|finding| finding.level == Level::Error).map(|finding| finding.what),
    };
    Ok(refused
        .map(|why| format!("the destination may be incomplete; if a `restore` was interrupted, run it again ({why})")))
}

/// Returns a summary of the cluster in the destination. For `layout: raw`, reads nothing and returns an empty summary:
/// such a destination holds no cluster, and may be large.
async fn contents(route: &Route) -> Result<Contents> {
    if !route.is_cluster() {
        return Ok(Contents::default());
    }
    let [_, codec] = &route.codecs;
    cluster::read_with_timeout(&*route.whole_sink, &**codec, route.timing.limits.answer).await
}

/// Returns a new receipt with the settings that auth servers need to use the destination.
fn new_receipt(config: &Config, pipeline: &Pipeline) -> Receipt {
    let mut receipt = Receipt { pipeline: pipeline.name.clone(), ..Receipt::default() };
    if pipeline.dst.layout() == Layout::Cluster {
        let kind = ("type", pipeline.dst.backend().to_string().into());
        let keys = pipeline.dst.storage().into_iter().chain([kind]);
        receipt.storage = keys.map(|(key, value)| (key.to_owned(), value)).collect();
        let values = pipeline.dst.chart_values().into_iter();
        receipt.chart_values = values.map(|(key, value)| (key.to_owned(), value)).collect();
        other_backends(config, &mut receipt);
    }
    receipt
}

/// Adds the settings with which auth servers use the copies of their audit events and recordings.
fn other_backends(config: &Config, receipt: &mut Receipt) {
    let audit = config.pipelines.iter().filter(|one| one.is_audit());
    let events: Vec<String> = audit.filter_map(|one| one.dst.audit_uri()).collect();
    let copies = |layout| config.object_pipelines.iter().map(|one| &one.dst).filter(move |dst| dst.layout == layout);
    let recordings = copies(ObjectLayout::Recordings).next();
    if !receipt.chart_values.is_empty() {
        let table = events.iter().find_map(|uri| uri.strip_prefix("dynamodb://")?.split('?').next());
        let bucket = recordings.and_then(|dst| Some(dst.to_string().strip_prefix("s3://")?.to_owned()));
        let values = [("aws.auditLogTable", table.map(str::to_owned)), ("aws.sessionRecordingBucket", bucket)];
        receipt.chart_values.extend(values.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))));
    }
    let logs = copies(ObjectLayout::AuditLog).map(|dst| {
        format!(
            "the audit log files are in {dst}; use that folder as `log` in `data_dir`, or name it in `audit_events_uri`"
        )
    });
    receipt.warnings.extend(logs);
    // Athena's URI also names a topic, a queue and a table, which driftless does not know.
    if let Some(athena) = copies(ObjectLayout::Athena).next() {
        receipt.warnings.push(format!(
            "add Athena to `audit_events_uri`, with `locationS3={athena}`, and with this region's `largeEventsS3`, \
             topic, queue and table"
        ));
    }
    if !events.is_empty() {
        receipt.storage.insert("audit_events_uri".to_owned(), events.into());
    }
    receipt.storage.extend(recordings.map(|dst| ("audit_sessions_uri".to_owned(), dst.uri.as_str().into())));
}

/// Adds a refusal if the pipeline's rules change items, and a warning if they leave items out.
fn check_filters(pipeline: &Pipeline, receipt: &mut Receipt) {
    let Rules { include, exclude, drop, profile, rename, replace } = &pipeline.rules;
    if profile.is_some() || !rename.is_empty() || !replace.is_empty() {
        let what =
            "the pipeline changes items (`profile`, `rename` or `replace`), so the replica cannot replace the source";
        receipt.refusals.push(what.to_owned());
    }
    if !include.is_empty() || !exclude.is_empty() || drop.iter().any(|class| *class != Class::Presence) {
        let what = "the replica lacks the items that the pipeline leaves out (`include`, `exclude` or `drop`)";
        receipt.warnings.push(what.to_owned());
    }
}

/// Promotes the destination of each pipeline. `previews` has their receipts from [`preview`]. Calls `done` with each
/// receipt.
///
/// # Errors
/// Config, if a copy cannot be promoted, or if the user must confirm something. Transient, if a side does not answer,
/// or if the source came back or went away in the meantime.
pub(crate) async fn promote(
    mut config: Config,
    previews: Vec<Receipt>,
    confirmed: Permissions,
    done: &mut (dyn FnMut(&Receipt) -> Result<()> + Send),
) -> Result<()> {
    let begun = Instant::now();
    previews.iter().filter(|receipt| !receipt.promoted).try_for_each(|receipt| refuse(receipt, confirmed))?;
    for (pipeline, receipt) in config.pipelines.iter().zip(&previews).filter(|(_, receipt)| receipt.promoted) {
        // An earlier attempt may have crashed after it marked the destination. Finish its last steps.
        let route = Route::open(&config, pipeline)?;
        let mut receipt = receipt.clone();
        if status::inspect(&route).await?.is_some() {
            let ownership = own(&route.local, &route.timing.limits).await?;
            receipt.warnings.extend(drop_slot(&config, &route, receipt.source == Source::Lost).await);
            release(&route, ownership.owner()).await?;
        }
        done(&receipt)?;
    }
    let mut open: Vec<Receipt> = previews.into_iter().filter(|receipt| !receipt.promoted).collect();
    config.pipelines.retain(|pipeline| open.iter().any(|open| open.pipeline == pipeline.name));
    if open.is_empty() {
        return Ok(());
    }

    let all = async {
        failpoint::reach("promote-confirmed");
        stop_others(&config).await?;
        let has_run = catch_up(&config, &mut open).await?;
        seal(&config, open, has_run, begun, done).await
    };
    all.await.map_err(|error: Error| {
        error.during("finish the promotion (run `promote` again, or keep copying with `driftless run`)")
    })
}

/// Fails if two of the pipelines copy the same cluster: only one copy may become the live one.
///
/// # Errors
/// Config, with the names of both.
pub(crate) fn refuse_two_copies_of_a_cluster(config: &Config) -> Result<()> {
    for one in config.pipelines.iter().filter(|one| one.dst.layout() == Layout::Cluster) {
        let is_twin = |name: &&String| **name != one.name && config.pipelines.iter().any(|two| two.name == **name);
        if let Some(twin) = one.shares.iter().find(is_twin) {
            return Err(Error::config(format!(
                "cannot promote {}: {twin} is another replica of the same cluster, and only one replica may become the \
                 live backend; choose one with `-p`",
                one.name
            )));
        }
    }
    Ok(())
}

/// Fails if the copy cannot be promoted, or if the user must confirm something first.
fn refuse(receipt: &Receipt, confirmed: Permissions) -> Result<()> {
    let mut facts: Vec<_> = receipt.refusals.iter().cloned().map(Fact::Unfit).collect();
    facts.extend((receipt.source == Source::Lost).then_some(Fact::SourceSilent));
    if !receipt.servers.is_empty() {
        facts.push(Fact::ServersRunning(format!(
            "an auth server may still write to the source: {}; stop it there with `systemctl disable --now teleport`",
            receipt.servers.join(", ")
        )));
    }
    admit(&format!("promote {}", receipt.pipeline), facts, confirmed)
}

/// Returns the auth servers of the source whose last heartbeat is still valid.
async fn servers(route: &Route) -> Result<Vec<String>> {
    let Some(guard) = route.guard() else { return Ok(Vec::new()) };
    let silent = |_| Error::transient("cannot read the heartbeats of the source: it has stopped answering; try again");
    tokio::time::timeout(route.timing.limits.answer, guard.source_servers()).await.map_err(silent)?
}

/// Returns the time up to which the copy has every change of a lost source, or `None` if it is unknown. The time comes
/// from the process that ran on this machine, or else from the newest heartbeat in the copy.
async fn complete_until(route: &Route, record: Option<&PipelineRecord>) -> Result<Option<Micros>> {
    let is_ours = record.is_some_and(|record| owner::peek(&route.local).as_ref() == Some(&record.owner));
    match (route.local.complete().filter(|_| is_ours), route.guard()) {
        (None, Some(guard)) => guard.last_heartbeat().await,
        (known, _) => Ok(known),
    }
}

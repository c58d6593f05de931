//! Shows what the brake holds, and `resume`, which accepts it. The process that runs the pipeline finds the acceptance
//! in the destination, so `resume` works from any machine.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use driftless_core::damage_policy::ItemImportance;
use driftless_core::error::{CommandObjection, Error, Result};
use driftless_core::model::{
    BrakeHold, ChangeBatch, ChangeOp, Checkpoint, ConsentScope, DamageAcceptance, DetectedDamage,
    HeldDamageBacklog, RowChange,
};
use driftless_core::row_store::RowStore;
use driftless_engine::damage_brake::DamageBrake;
use driftless_engine::phase::brake_hold::{census, removals};
use driftless_engine::status_reason::{LostItemCount, StatusReason};
use driftless_engine::write_admission::{WriteRefusal, admit};
use driftless_journal::JournalReader;
use driftless_journal::relay::blocking;
use driftless_lifecycle::{LifecycleCommand, TransitionAction};
use driftless_teleport::filter::{self, item_classes};
use driftless_teleport::vital_items::VitalItemSet;
use driftless_teleport::{cluster_summary, resource_name, resource_undo};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::backup;
use crate::config::{Config, PipelineConfig};
use crate::pipeline::brake_hold::{edit, pending};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::PipelineStatus;
use crate::pipeline::source_health::{SourceHealth, harm};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pipeline::{ca_pins, pipeline_builder, progress_probe};
use crate::pitr::history::show::each_item;
use crate::pitr::time_resolver::pause_at;
use crate::recovery::execute::execute;
use crate::recovery::gather::replica_holds::date_hold;
use crate::recovery::gather::{Witnesses, damage_of_primary, find_damage_without_replica};
use crate::registry::damage_policy;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, CommandEvidence};
use crate::state_dir::StateDir;

/// The changes that the brake holds. Field names are stable: scripts read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldChanges {
    /// The destination's record.
    #[serde(flatten)]
    pub hold: BrakeHold,
    /// How many writes of each class or table wait in this machine's journal.
    pub writes: BTreeMap<String, u64>,
    /// The same for deletes. An emptied table counts as one.
    pub deletes: BTreeMap<String, u64>,
    /// Set if the changes leave no cluster: says why, in words that follow "the source".
    pub loss: Option<String>,
    /// All such losses in this machine's journal.
    #[serde(skip)]
    pub(crate) journaled_losses: Vec<String>,
}

/// Records `acceptance` for the hold that was `shown`. Fails if another hold has taken its place.
async fn accept(
    route: &OpenPipeline,
    shown: &BrakeHold,
    acceptance: &DamageAcceptance,
) -> Result<()> {
    let recorded = edit(route, |known| {
        known.map(|hold| hold.accept(shown, acceptance))
    })
    .await?;
    match recorded.filter(|hold| !hold.is_same_trip(shown)) {
        Some(other) => Err(Error::config(format!(
            "cannot accept the changes of {}: the brake has tripped again, because {}; run the command again",
            route.id,
            other.cause()
        ))),
        None => Ok(()),
    }
}

/// Accepts all damage that waits at this moment, if the pipeline is held.
pub(crate) async fn accept_all(
    config: &Config,
    route: &OpenPipeline,
    asks_source: bool,
) -> Result<()> {
    let Some(hold) = pending(route).await? else {
        return Ok(());
    };
    let (backlog, _) = Box::pin(survey(config, route, &hold, asks_source)).await?;
    accept(
        route,
        &hold,
        &hold.acceptance(&backlog, ConsentScope::Shown),
    )
    .await
}

/// Finds the damage that waits behind `hold`: in this machine's journal, and by a comparison with the source. Also
/// returns the error that kept it from seeing everything.
async fn survey(
    config: &Config,
    route: &OpenPipeline,
    hold: &BrakeHold,
    asks_source: bool,
) -> Result<(HeldDamageBacklog, Option<Error>)> {
    let observer = pipeline_builder::observer(route, config);
    let (Some(threshold), Some(record)) = (
        observer.settings.brake,
        progress_probe::inspect(route).await?,
    ) else {
        return Ok((HeldDamageBacklog::default(), None));
    };
    // A raw destination learns its tables from the source, which may be lost.
    let brake = match census(&observer, threshold).await {
        Ok(brake) => brake,
        Err(error) => return Ok((HeldDamageBacklog::default(), Some(error))),
    };
    let (mut backlog, mut unread) =
        match (ReadOnlyJournal::of(config, &route.pipeline), hold.gap_in) {
            (Ok(log), None) => {
                survey_journal(route, log, record.frontier().tail(), brake.clone()).await?
            }
            _ => (HeldDamageBacklog::default(), None),
        };

    // Another program's items would look like deleted ones.
    let is_comparable = !record.foreign || observer.settings.permissions.prune;
    if asks_source && is_comparable {
        let compared = async {
            // The head comes first, so that the comparison shows all that lies before it. A source whose stream is
            // broken has none, and can still be compared.
            let (head, tables) = tokio::join!(
                progress_probe::head(route),
                progress_probe::in_time(route, observer.source_store.tables())
            );
            tables?;
            let found = removals(&observer, &brake);
            let found = if head.is_ok() {
                found.await?
            } else {
                progress_probe::in_time(route, found).await?
            };
            found.iter().for_each(|damage| backlog.note(damage.clone()));
            backlog.removals = Some(found);
            if let Ok(head) = head {
                backlog.through.merge(&head.tail());
            }
            Result::Ok(())
        };
        unread = Box::pin(compared).await.err();
    }
    Ok((backlog, unread))
}

/// Lets `brake` judge the journal's changes after `from`, as the pipeline's filter shows them.
async fn survey_journal(
    route: &OpenPipeline,
    log: ReadOnlyJournal,
    from: Checkpoint,
    brake: DamageBrake,
) -> Result<(HeldDamageBacklog, Option<Error>)> {
    let filters = route.codecs.clone().map(|[source, sink]| {
        filter::transforms(route.id.as_str(), &route.pipeline.rules, source, sink)
    });
    let filter = filters.transpose()?.map(|[of_source, _]| of_source);

    let start = from.clone();
    let open = move |disk, keys| JournalReader::at_checkpoint(disk, keys, &start);
    let judge =
        move |(brake, backlog, refusal): &mut (DamageBrake, HeldDamageBacklog, Option<Error>),
              batch: &ChangeBatch| {
            let mut shown = ChangeBatch::unpooled();
            shown.copy_from(batch);
            if let Some(Err(error)) = filter.as_ref().map(|filter| filter.changes(&mut shown)) {
                *refusal = Some(error);
            }
            if refusal.is_none() {
                brake.survey(&shown, from.get(&shown.partition), backlog);
            }
        };
    let ((_, backlog, refusal), unread) = log
        .fold(
            open,
            |_| false,
            (brake, HeldDamageBacklog::default(), None),
            judge,
        )
        .await?;
    Ok((backlog, refusal.or(unread)))
}

/// Adds to the `view` of a held pipeline all damage that waits.
pub(crate) async fn name_backlog(
    config: &Config,
    pipeline: &PipelineConfig,
    mut view: PipelineStatus,
) -> Result<PipelineStatus> {
    let hold = view.reasons.iter().find_map(|reason| match reason {
        StatusReason::Held(hold) => Some(hold),
        _ => None,
    });
    let Some(hold) = &hold.cloned() else {
        return Ok(view);
    };

    // Only a process of this machine reports how many changes wait. Its journal then spares the source a scan.
    let is_captured =
        view.lag_changes.is_some() && pipeline.is_journaled() && hold.gap_in.is_none();
    let route = OpenPipeline::open(config, pipeline)?;
    let surveyed = Box::pin(survey(config, &route, hold, !is_captured));
    let (backlog, unread) = tokio::time::timeout(route.timing.limits.facts, surveyed)
        .await
        .unwrap_or_else(|_| {
            Err(Error::transient("it takes long to read")
                .with_remedy("At a terminal, this shows it and asks", "driftless resume"))
        })
        .unwrap_or_else(|error| (HeldDamageBacklog::default(), Some(error)));

    let is_alive = hold
        .named()
        .chain(&backlog.damages)
        .all(|damage| matches!(damage, DetectedDamage::Deletions { .. }));
    if let Some(before) = hold
        .before
        .filter(|_| is_alive && is_captured && route.is_cluster())
        && let Ok(Ok(Some(losses))) = tokio::time::timeout(
            route.timing.limits.facts,
            Box::pin(lost_resources(config, pipeline, before)),
        )
        .await
    {
        let reason = if losses.is_empty() {
            StatusReason::Undone
        } else {
            StatusReason::Undoable(before, losses)
        };
        view.reasons.extend([reason]);
    }

    if !backlog
        .damages
        .iter()
        .all(|damage| hold.named().any(|named| named == damage))
    {
        view.reasons
            .extend([StatusReason::HeldDamage(backlog.damages)]);
    }
    view.reasons
        .extend(unread.map(|error| StatusReason::HeldUnread(error.to_string())));
    Ok(view)
}

/// Returns the resources that the brake counts, and that the cluster has lost since the time `before`. Fails, or
/// returns `None`, if `show` would refuse that time.
async fn lost_resources(
    config: &Config,
    pipeline: &PipelineConfig,
    before: Timestamp,
) -> Result<Option<Vec<LostItemCount>>> {
    /// LIMIT: names of one class in a status.
    const NAMES: usize = 5;

    let log = ReadOnlyJournal::of(config, pipeline)?;
    if pause_at(config, &pipeline.to_any(), &log, before.as_microsecond()).is_some() {
        return Ok(None);
    }
    let source = Arc::clone(&pipeline.src);
    let policy = damage_policy(&*source, &pipeline.brake_kinds)?;

    blocking("read the history", move || {
        let mut counted: BTreeMap<String, (usize, BTreeSet<Vec<u8>>)> = BTreeMap::new();
        each_item(
            &log,
            &*source,
            Some(&Some(before).into()),
            resource_undo::concerns,
            |row| {
                if let (Some(class), Some(ItemImportance::Counted)) =
                    (policy.class(row), policy.weight(row, false))
                {
                    let (of, keys) = counted.entry(class.to_owned()).or_default();
                    *of += 1;
                    keys.insert(row.key.to_vec());
                }
            },
        )?;
        // The history has no snapshot of that time.
        if counted.is_empty() {
            return Ok(None);
        }

        each_item(&log, &*source, None, resource_undo::concerns, |row| {
            if let Some((_, keys)) = policy.class(row).and_then(|class| counted.get_mut(class))
                && policy.weight(row, false) != Some(ItemImportance::Void)
            {
                keys.remove(row.key);
            }
        })?;

        counted.retain(|_, (_, keys)| !keys.is_empty());
        let losses = counted
            .into_iter()
            .map(|(class, (of, keys))| LostItemCount {
                class,
                lost: keys.len(),
                of,
                names: keys
                    .iter()
                    .take(NAMES)
                    .map(|key| resource_name::name(key, false))
                    .collect(),
            });
        Ok(Some(losses.collect()))
    })
    .await
}

/// Finds out what waits behind `hold`. If the source may be asked and answers, it shows what the changes leave;
/// otherwise the journal does.
pub(crate) async fn review(
    config: &Config,
    route: &OpenPipeline,
    hold: BrakeHold,
    asks_source: bool,
) -> Result<HeldChanges> {
    let replica = vitals(route, &*route.whole_sink, 1).await?;
    let loss = match &hold.damage {
        DetectedDamage::Source(loss) => Some(loss.clone()),
        DetectedDamage::RolledBack(sign) => Some(format!("was rolled back: {sign}")),
        DetectedDamage::Deletions { .. }
        | DetectedDamage::LostPromotion
        | DetectedDamage::Rewind => None,
    };
    let mut held = HeldChanges {
        hold,
        writes: BTreeMap::new(),
        deletes: BTreeMap::new(),
        loss,
        journaled_losses: Vec::new(),
    };
    if let (Ok(log), None) = (
        ReadOnlyJournal::of(config, &route.pipeline),
        held.hold.gap_in,
    ) {
        let from = route
            .sink
            .sink
            .inspect(&route.id)
            .await?
            .map(|record| record.frontier().tail())
            .unwrap_or_default();
        let start = from.clone();
        let codec = route.codecs.clone().map(|[of_source, _]| of_source);
        let count =
            move |(held, vitals, deleted): &mut (HeldChanges, VitalItemSet, HashSet<Vec<u8>>),
                  batch: &ChangeBatch| {
                for row in batch
                    .rows_after(from.get(&batch.partition))
                    .filter(|row| !row.table.is_pseudo())
                {
                    held.count(row, codec.is_some());
                    if codec.is_some() {
                        held.discount_undone(row, deleted);
                    }
                    codec.iter().for_each(|codec| vitals.apply(row, &**codec));
                }
            };
        let open = move |disk, keys| JournalReader::at_checkpoint(disk, keys, &start);
        // What cannot be read cannot be applied either.
        let ((counted, after, _), _) = log
            .fold(
                open,
                |_| false,
                (held, replica.clone(), HashSet::new()),
                count,
            )
            .await?;
        held = counted;
        if held.has_changes() {
            held.journaled_losses = after.losses_since(&replica).collect();
            held.loss = held.journaled_losses.first().cloned();
        }
    }
    if asks_source && route.source.topic.is_none() {
        let asked = tokio::time::timeout(
            route.timing.limits.facts,
            Box::pin(source_loss(config, route, &replica)),
        );
        if let Ok(Ok(loss)) = asked.await {
            held.loss = loss;
        }
    }
    Ok(held)
}

/// Says why the source is no longer the cluster in the `replica`. One that was only rolled back still is.
async fn source_loss(
    config: &Config,
    route: &OpenPipeline,
    replica: &VitalItemSet,
) -> Result<Option<String>> {
    match harm(config, route).await? {
        None | Some((SourceHealth::RolledBack, _)) => {
            let store = route.whole_source.as_ref().unwrap_or(&route.source.store);
            Ok(vitals(route, &**store, 0).await?.loss_since(replica))
        }
        Some((state, detail)) => Ok(Some(state.describe(detail.as_deref()))),
    }
}

/// Reads the vital items of the source (0) or the replica (1). A filter may give the replica others than the source
/// has, and then there are none.
async fn vitals(route: &OpenPipeline, store: &dyn RowStore, side: usize) -> Result<VitalItemSet> {
    let is_copied = route.is_cluster() && route.pipeline.rules.profile.is_none();
    if is_copied {
        cluster_summary::read_vitals(store, &*route.codecs()?[side]).await
    } else {
        Ok(VitalItemSet::default())
    }
}

impl HeldChanges {
    /// Names the event, in words that follow "because". The hold may know only the first loss of a wipe.
    pub(crate) fn cause(&self) -> String {
        let losses = self.loss.iter().chain(&self.journaled_losses);
        let losses = Vec::from_iter(losses.cloned().map(DetectedDamage::Source));
        let mut damages = Vec::from_iter(self.hold.named());
        for loss in &losses {
            if !damages.contains(&loss) {
                damages.push(loss);
            }
        }
        DetectedDamage::describe(&damages)
    }

    /// Whether this machine's journal has any of the changes.
    pub(crate) fn has_changes(&self) -> bool {
        !self.writes.is_empty() || !self.deletes.is_empty()
    }

    /// Takes back the count of a cluster's item that was deleted, if `row` creates it again. `deleted` has their keys.
    fn discount_undone(&mut self, row: RowChange<'_>, deleted: &mut HashSet<Vec<u8>>) {
        if row.op == ChangeOp::Delete {
            deleted.insert(row.key.to_vec());
        } else if deleted.remove(row.key) {
            let class = item_classes::of(row.key).map_or("other", |known| known.class.name());
            self.deletes
                .entry(class.to_owned())
                .and_modify(|count| *count -= 1);
            self.deletes.retain(|_, count| *count > 0);
        }
    }

    fn count(&mut self, row: RowChange<'_>, is_cluster: bool) {
        let class = match item_classes::of(row.key).filter(|_| is_cluster) {
            Some(known) => known.class.name(),
            None if !row.table.name.is_empty() => &row.table.name,
            None if row.op == ChangeOp::Clear => "whole table",
            None => "other",
        };
        let counts = if matches!(row.op, ChangeOp::Put | ChangeOp::Patch) {
            &mut self.writes
        } else {
            &mut self.deletes
        };
        *counts.entry(class.to_owned()).or_default() += 1;
    }
}

/// What `resume` shows of a held pipeline. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct BrakeHoldPreview {
    /// The pipeline's name.
    pub name: String,
    /// Its hold, and the changes in this machine's journal.
    pub held: HeldChanges,
    /// All damage that was found to wait.
    pub backlog: HeldDamageBacklog,
    /// Why more may wait. That is not accepted.
    pub unread: Option<String>,
}

impl BrakeHoldPreview {
    /// Returns the preview of damage that only a history has, and that holds nothing back.
    fn of_history(name: String, hold: BrakeHold) -> Self {
        let loss = hold.named().find_map(|damage| match damage {
            DetectedDamage::Source(loss) => Some(loss.clone()),
            _ => None,
        });
        let held = HeldChanges {
            loss,
            journaled_losses: Vec::new(),
            hold,
            writes: BTreeMap::new(),
            deletes: BTreeMap::new(),
        };
        Self {
            name,
            held,
            backlog: HeldDamageBacklog::default(),
            unread: None,
        }
    }

    /// Returns what `given` comes to. Who lets the source replace the replica agrees to all that was shown.
    pub fn consent(&self, given: ConsentScope) -> ConsentScope {
        if self.held.loss.is_some() {
            ConsentScope::Shown
        } else {
            given
        }
    }
}

/// A `resume` that has looked at the holds, and has changed nothing yet.
pub struct PreparedResume {
    config: Config,
    holds: Vec<(OpenPipeline, BrakeHoldPreview)>,
    primaries: Vec<DamagedPrimary>,
    /// Of the pipelines that have only a backup.
    backups: Vec<BrakeHoldPreview>,
}

/// A primary that has come to harm while it had no replica.
struct DamagedPrimary {
    view: ClusterView,
    actions: Vec<TransitionAction>,
    preview: BrakeHoldPreview,
}

impl DamagedPrimary {
    async fn find(sites: &ClusterSites) -> Result<Option<Self>> {
        let view = sites.observe().await;
        let in_backup = damage_of_primary(&view, None);
        let Some(hold) = damage_of_primary(&view, view.set_back()) else {
            return Ok(None);
        };

        let name = sites.name().to_owned();
        // The brake of a backup keeps its acceptance on the machine that ships it.
        if in_backup.is_some()
            && let Some(capturer) = view.other_capturer().await
        {
            return Err(Error::config(format!(
                "cannot resume {name}: another machine ships its backup; run `resume` on {}",
                capturer.host()
            )));
        }

        let actions = view
            .decide(LifecycleCommand::Resume)
            .await
            .map_err(|error| error.during(format!("resume {name}")))?;
        let preview = BrakeHoldPreview::of_history(name, hold);
        Ok(Some(Self {
            view,
            actions,
            preview,
        }))
    }

    async fn accept(&self) -> Result<()> {
        execute(&self.actions, &mut self.view.clone()).await?;
        backup::accept(&self.view.sites.state_dir, self.preview.held.hold.since)
    }
}

impl PreparedResume {
    pub(crate) async fn prepare(oriented: Config) -> Result<Self> {
        let config = &oriented;
        let mut holds = Vec::new();
        for pipeline in &config.pipelines {
            let route = OpenPipeline::open(config, pipeline)?;
            let Some(hold) = edit(&route, |known| known).await? else {
                continue;
            };
            let mut view = ClusterSites::open(config, pipeline)?.observe_sites().await;
            view.insist_on(pipeline.destination()).await;
            let facts = CommandEvidence {
                hold: Some(hold.clone()),
                ..CommandEvidence::default()
            };
            let actions = view
                .decide_with(LifecycleCommand::Resume, facts)
                .await
                .map_err(|error| error.during(format!("resume {}", route.id)))?;
            if actions != [TransitionAction::AcceptHold(pipeline.destination())] {
                continue;
            }

            // The review comes last, so that it knows of every loss in the backlog.
            let (backlog, unread) = Box::pin(survey(config, &route, &hold, true)).await?;
            let frontier = progress_probe::inspect(&route)
                .await?
                .map(|record| record.frontier());
            let hold = date_hold(config, &route, frontier.unwrap_or_default(), hold).await?;
            let held = Box::pin(review(config, &route, hold, true)).await?;
            let unread = unread.map(|error| error.to_string());
            holds.push((
                route,
                BrakeHoldPreview {
                    name: pipeline.name.clone(),
                    held,
                    backlog,
                    unread,
                },
            ));
        }

        let mut primaries = Vec::new();
        for sites in ClusterSites::all(config)? {
            if holds
                .iter()
                .all(|(route, _)| route.pipeline.cluster_name() != sites.name())
            {
                primaries.extend(Box::pin(DamagedPrimary::find(&sites)).await?);
            }
        }

        let mut backups = Vec::new();
        for pipeline in config.sources() {
            let hold = Box::pin(find_damage_without_replica(
                config,
                &pipeline,
                Witnesses::JournalAndBackup,
            ))
            .await?;
            backups.extend(hold.map(|hold| BrakeHoldPreview::of_history(pipeline.name, hold)));
        }
        Ok(Self {
            config: oriented,
            holds,
            primaries,
            backups,
        })
    }

    /// Returns what each held pipeline would apply.
    pub fn previews(&self) -> impl Iterator<Item = &BrakeHoldPreview> {
        let of_replicas = self.holds.iter().map(|(_, preview)| preview);
        of_replicas
            .chain(self.primaries.iter().map(|one| &one.preview))
            .chain(&self.backups)
    }

    /// Checks that the changes may be accepted.
    ///
    /// # Errors
    /// Config, if they leave no cluster, without [`crate::Overrides::replace_copy`].
    pub fn admit(&self) -> Result<()> {
        for BrakeHoldPreview { name, held, .. } in self.previews() {
            let has_replica = self.holds.iter().any(|(_, preview)| preview.name == *name);
            let refusal = |loss| {
                let objection = if has_replica {
                    CommandObjection::new(format!(
                        "the source {loss}, so the replica may be the last good data"
                    ))
                    .with_remedy("Fail over", "driftless promote --source-lost")
                } else {
                    CommandObjection::new(format!(
                        "the source {loss}, and `restore` still gives the state before that"
                    ))
                };
                WriteRefusal::Held(
                    objection.with_remedy("Only if the source is right, add", "--replace-copy"),
                )
            };
            admit(
                &format!("resume {name}"),
                held.loss.as_ref().map(refusal),
                self.config.permissions,
            )?;
        }
        Ok(())
    }

    /// Accepts damage of the previews, and none that came later. Returns the name of each pipeline, and what was held.
    ///
    /// # Errors
    /// Those of [`PreparedResume::admit`]. If a replica does not answer, or has another hold by now.
    pub async fn accept(&self, consent: ConsentScope) -> Result<Vec<(String, HeldChanges)>> {
        self.admit()?;
        let mut accepted = Vec::new();
        for (route, preview) in &self.holds {
            let HeldChanges { hold, loss, .. } = &preview.held;
            let acceptance = DamageAcceptance {
                replaces: loss.is_some(),
                ..hold.acceptance(&preview.backlog, preview.consent(consent))
            };
            if acceptance.replaces {
                ca_pins::forget(&route.local);
            }
            accept(route, hold, &acceptance).await?;
            accepted.push((preview.name.clone(), preview.held.clone()));
        }

        for primary in &self.primaries {
            Box::pin(primary.accept()).await?;
            let BrakeHoldPreview { name, held, .. } = primary.preview.clone();
            accepted.push((name, held));
        }

        for BrakeHoldPreview { name, held, .. } in &self.backups {
            backup::accept(
                &StateDir::new(&self.config.state_dir, name),
                held.hold.since,
            )?;
            Box::pin(backup::record_acceptance(&self.config, name)).await?;
            accepted.push((name.clone(), held.clone()));
        }
        Ok(accepted)
    }
}

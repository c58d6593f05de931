//! What speaks against the items of a replica.

use driftless_core::error::CommandObjection;
use driftless_lifecycle::AdvisedCommand;
use driftless_teleport::filter::filter_rules::FilterRules;
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::rewind_review::RewindChoices;
use driftless_teleport::vital_items::NEEDED;

use super::PromotionReceipt;
use super::course::{HeldChangesFate, PromotionCourse};
use crate::config::{PipelineConfig, SnapshotConfig};
use crate::pipeline::ca_pins;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::source_health::SourceHealth;

/// Adds a refusal if nothing shows that a destination without a record holds a copy of the source's cluster. A new
/// installation creates a cluster of its own when it first starts, with the same name.
pub(super) fn check_origin(route: &OpenPipeline, receipt: &mut PromotionReceipt) {
    if !route.is_cluster() || !receipt.refusals.is_empty() {
        return;
    }
    const OTHER: &str =
        "the destination holds another cluster than the source's, and no pipeline has filled it";

    let pins = ca_pins::known(&route.local);
    let shares_keys = pins
        .as_ref()
        .is_some_and(|known| receipt.contents.replaced_since(known).len() < known.own().count());
    let is_other = pins.is_some() || receipt.source == SourceHealth::OtherCluster;
    let objection = if shares_keys {
        // This machine has seen the replica complete. The source may be the one that was replaced.
        return;
    } else if is_other {
        CommandObjection::new(OTHER).with_remedy(
            "To replace that cluster with the source's",
            "driftless clone --overwrite-live-cluster --replace-copy",
        )
    } else if route.pipeline.snapshot == SnapshotConfig::Diff {
        return;
    } else {
        CommandObjection::new(
            "no pipeline has filled the destination, so it may hold a new, empty cluster",
        )
        .with_remedy(
            "If you know it to be a copy of the source, set",
            "snapshot: diff",
        )
    };

    let has_history = route.pipeline.backup.is_some()
        || route
            .local
            .journal(route.pipeline.direction.timeline)
            .is_dir();
    receipt.refusals.push(if has_history {
        let restore = AdvisedCommand::Restore(route.pipeline.destination(), None);
        objection.with_remedy("Give it the newest good state", restore.to_string())
    } else {
        objection
    });
}

/// Objects to a cluster that no source will confirm, if it is not the one that this machine knows, or looks harmed.
pub(super) fn check_contents(
    route: &OpenPipeline,
    choices: RewindChoices,
    course: PromotionCourse,
    receipt: &mut PromotionReceipt,
) {
    let known = ca_pins::known(&route.local)
        .filter(|_| !course.uses_source && (choices.ca_keys.is_none() || receipt.rewind.is_none()))
        .unwrap_or_default();
    let mut replaced = receipt.contents.replaced_since(&known);
    replaced.retain(|kind| NEEDED.contains(kind));
    if !replaced.is_empty() {
        let objection = CommandObjection::new(format!(
            "the replica has other keys than this pipeline first saw, and no rotation explains it: {}",
            replaced.join(", ")
        ))
        .with_remedy("Take them from the journal", "driftless promote --at TIME");
        receipt.replica_errors.push(objection);
    }
    let is_checked = !course.catches_up() && receipt.contents.items.is_some();
    let is_after_damage =
        is_checked && (course.rewinds_to.is_some() || course.held != HeldChangesFate::NoHold);
    if let Some(name) = receipt
        .contents
        .garbled
        .as_ref()
        .filter(|_| is_after_damage)
    {
        receipt.warn(format!(
            "Teleport cannot read {name}, and perhaps more; the damage may have begun earlier"
        ));
    }
    for class in [ItemClass::Roles, ItemClass::Users].map(ItemClass::name) {
        if is_checked && !receipt.contents.classes.contains_key(class) {
            receipt.warn(format!(
                "this state has no {class}; the damage may have begun earlier"
            ));
        }
    }
}

/// Adds a refusal if the pipeline's rules change items, and a warning if they leave items out.
pub(super) fn check_filters(pipeline: &PipelineConfig, receipt: &mut PromotionReceipt) {
    let FilterRules {
        include,
        exclude,
        drop,
        profile,
        rename,
        replace,
        pseudonyms: _,
    } = &pipeline.rules;
    if profile.is_some() || !rename.is_empty() || !replace.is_empty() {
        let what = "the pipeline changes items (`profile`, `rename` or `replace`), so the replica cannot replace the source";
        receipt.refusals.push(CommandObjection::new(what));
    }
    if !include.is_empty()
        || !exclude.is_empty()
        || drop.iter().any(|class| *class != ItemClass::Presence)
    {
        let what = "the replica lacks the items that the pipeline leaves out (`include`, `exclude` or `drop`)";
        receipt.warnings.push(what.to_owned());
    }
}

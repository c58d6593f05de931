//! What speaks against the items of a replica.

use driftless_core::error::CommandObjection;
use driftless_teleport::filter::filter_rules::FilterRules;
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::rewind_review::RewindChoices;
use driftless_teleport::vital_items::NEEDED;

use super::PromotionReceipt;
use crate::config::PipelineConfig;
use crate::pipeline::ca_pins;
use crate::pipeline::open_pipeline::OpenPipeline;

/// Objects to a cluster that no source will confirm, if it is not the one that this machine knows, or looks harmed.
pub(super) fn check_contents(
    route: &OpenPipeline,
    choices: RewindChoices,
    receipt: &mut PromotionReceipt,
) {
    let known = ca_pins::known(&route.local)
        .filter(|_| !receipt.source_used && (choices.ca_keys.is_none() || receipt.rewind.is_none()))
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
    let is_checked = !receipt.catches_up() && receipt.contents.items.is_some();
    let is_after_damage =
        is_checked && (receipt.recovery_point.is_some() || receipt.held.is_some());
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

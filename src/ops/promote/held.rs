//! What a promotion makes of held changes, and of `--at`.

use driftless_core::control::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::{Damage, Hold, Slice};
use driftless_engine::admit::{Fact, Permissions};
use jiff::Timestamp;

use super::rewind::EarlierState;
use super::{Replica, Source, promotion};
use crate::config::{Config, Keyring, Pipeline};
use crate::ops::hold::{self, Held};
use crate::ops::route::Route;

impl Replica {
    /// Reads the replica's hold into its receipt. Held changes are left out if they leave no cluster, or if none is to
    /// be had. Otherwise the operator must choose.
    pub(super) async fn review_hold(&mut self, config: &Config) -> Result<()> {
        let receipt = &mut self.receipt;
        let Some((route, hold)) = first_hold(config, &self.slices).await? else {
            return Ok(());
        };
        // The stream may have brought overwrites, which the brake does not see, and deletions below its threshold.
        let is_from_stream = hold.before.is_some();
        let held = Box::pin(hold::review(config, &route, hold, receipt.source_used)).await?;
        if let Some(loss) = held.loss.as_ref().filter(|_| receipt.source_used) {
            (receipt.source, receipt.source_detail, receipt.source_used) =
                (Source::Damaged, Some(format!("it {loss}")), false);
        }
        let has_changes = receipt.source_used || held.has_changes() || self.has_topic;
        receipt.held_left_out = receipt.at.is_some() || held.loss.is_some() || !has_changes;
        let (damage, back) = (&held.hold.damage, held.hold.way_back());
        if self.earlier.is_none() && *damage == Damage::Rewind {
            receipt.refusals.insert(
                0,
                format!("{damage}; finish it with `driftless promote {back}`"),
            );
        } else if self.earlier.is_none() && receipt.held_left_out && is_from_stream {
            let doubt =
                "overwrites or deletions may have reached the replica before the brake tripped";
            match receipt.at {
                Some(_) => receipt.replica_errors.push(format!(
                    "{doubt}; only a journal of that time can undo them"
                )),
                None => receipt.warn(format!(
                    "{doubt}; before a promotion, `--at` undoes them from a journal"
                )),
            }
        }
        receipt.held = Some(held);
        Ok(())
    }

    /// Returns what the hold has against a promotion.
    pub(super) fn hold_objection(&self, confirmed: Permissions) -> Option<Fact> {
        let Held { hold, loss, .. } = self.receipt.held.as_ref()?;
        if let Some(loss) = loss.as_ref().filter(|_| confirmed.accept_held) {
            return Some(Fact::Unfit(format!(
                "`--accept-held` would leave no cluster, because the source {loss}"
            )));
        }
        let (damage, back) = (&hold.damage, hold.way_back());
        let choices =
            format!("add `{back}` for the state before that, or `--accept-held` for all changes");
        self.receipt.awaits_choice().then(|| {
            Fact::Held(format!(
                "the brake holds changes, because {damage}; {choices}"
            ))
        })
    }

    /// Does what the operator has chosen: sets the replica back, or accepts its held changes.
    pub(super) async fn carry_out(&mut self, config: &Config) -> Result<()> {
        if let Some(earlier) = self.earlier.take() {
            return Box::pin(earlier.write(config, &self.slices[0])).await;
        }
        for pipeline in self.slices.iter().filter(|_| self.receipt.awaits_choice()) {
            hold::accept_all(
                config,
                &Route::open(config, pipeline)?,
                self.receipt.source_used,
            )
            .await?;
        }
        Ok(())
    }

    /// Whether the brake has tripped since the receipt was made.
    pub(super) async fn has_new_hold(&self, config: &Config) -> Result<bool> {
        let is_pending = |(_, hold): (_, Hold)| hold.accepted.is_none();
        Ok(self.receipt.catches_up()
            && first_hold(config, &self.slices)
                .await?
                .is_some_and(is_pending))
    }
}

/// Returns the hold that matters most among the partitions of a topic, or that of the only pipeline.
async fn first_hold(config: &Config, slices: &[Pipeline]) -> Result<Option<(Route, Hold)>> {
    let mut holds = ControlRecord::read(&**promotion::control(&Route::open(config, &slices[0])?)?)
        .await?
        .holds;
    let all = slices
        .iter()
        .filter_map(|pipeline| Some((pipeline, holds.remove(&pipeline.name)?)));
    let first = all.min_by_key(|(_, hold)| {
        (
            hold.accepted.is_some(),
            matches!(hold.damage, Damage::Deletions { .. }),
            hold.before,
        )
    });
    first
        .map(|(pipeline, hold)| Ok((Route::open(config, pipeline)?, hold)))
        .transpose()
}

/// Restores the state for `--at`. Returns `None` if the replica must do as it is: the journal cannot help, as after a
/// takeover, but the brake has stopped the replica at that moment.
pub(super) async fn earlier_state(
    config: &Config,
    slices: &[Pipeline],
    at: Timestamp,
    identity: Option<&Keyring>,
) -> Result<Option<EarlierState>> {
    let route = Route::open(config, &slices[0])?;
    let error = match Box::pin(EarlierState::restore(config, &route, at, identity)).await {
        Ok(earlier) => return Ok(Some(earlier)),
        Err(error) => error.during(format!(
            "set {} back to {at}",
            Slice::pipeline(&slices[0].name)
        )),
    };
    let Some((route, hold)) = first_hold(config, slices).await? else {
        return Err(error);
    };
    if hold.damage == Damage::Rewind {
        return Err(error.with(
            "the replica is set back in part; if no journal has that time, run `driftless forget`, and then `promote`",
        ));
    }
    if error.fault().is_transient() || hold.accepted.is_some() {
        return Err(error);
    }
    let hold = Box::pin(hold::review(config, &route, hold, false))
        .await?
        .hold;
    if hold.before != Some(at) {
        return Err(error.with(format!(
            "to promote the replica as the brake has kept it, use `{}`",
            hold.way_back()
        )));
    }
    tracing::warn!(%error, "using the replica as the brake has kept it");
    Ok(None)
}

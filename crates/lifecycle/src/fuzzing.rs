//! The harness with which `make fuzz` tests the records of sites.

use driftless_core::control_record::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::{BrakeHold, ConsentScope, HeldDamageBacklog, versioned_document};
use jiff::Timestamp;

use crate::{
    BySite, ClusterTopology, ConfiguredSite, LifecycleCommand, ObservedSiteRecords,
    SiteDataCondition, SitePair, SiteRecord, SiteRecordReading, TimelineId, TimelineTree,
    TransitionAction, TransitionEvidence, TransitionOverrides, decide, resolve,
};

/// LIMIT: more timelines than an input can name.
const IDS_TRIED: u64 = 10_000;

/// Reads one control record from each line: that of `src`, that of `dst`, and then those of witnesses. An empty line is
/// a site without a record. Then decides every command, and follows the timelines.
///
/// # Errors
/// If a record is refused.
///
/// # Panics
/// That is a finding.
pub fn site_records(input: &[u8]) -> Result<()> {
    let mut records = Vec::new();
    let mut hold = None;
    for line in input.split(|byte| *byte == b'\n') {
        let control = match line {
            [] => ControlRecord::default(),
            line => versioned_document::decode(line)?,
        };
        records.push(SiteRecord::of(&control)?);
        check_round_trip(&control);
        control.holds.values().for_each(accept);
        hold = hold.or(control.holds.into_values().next());
    }

    let mut records = records.into_iter();
    let readings = BySite::from_fn(|_| {
        records
            .next()
            .map_or(SiteRecordReading::Unreachable, Into::into)
    });
    let topology = resolve(ObservedSiteRecords {
        pair: SitePair {
            pipeline: "state".to_owned(),
            addresses: BySite::from_fn(|site| format!("sqlite /{site}")),
        },
        readings,
        witnesses: records.flatten().map(|record| record.claim).collect(),
    });

    decide_every_command(&topology, hold);
    follow_timelines(&topology);
    Ok(())
}

fn check_round_trip(control: &ControlRecord) {
    let text = versioned_document::encode(control);
    let again: ControlRecord =
        versioned_document::decode(text.as_bytes()).expect("a written record must be readable");

    assert_eq!(SiteRecord::of(&again).ok(), SiteRecord::of(control).ok());
    assert_eq!(again.lease, control.lease);
    assert_eq!(again.holds, control.holds);
    assert_eq!(again.alarms, control.alarms);
    assert_eq!(again.compared, control.compared);
}

/// Does with a hold what `resume` and the brake do.
fn accept(hold: &BrakeHold) {
    let acceptance = hold.acceptance(&HeldDamageBacklog::default(), ConsentScope::Shown);
    let accepted = hold.clone().accept(hold, &acceptance);
    for damage in hold.named() {
        accepted.uncovered_removal(damage);
    }
    drop(hold.clone().succeeding(Some(accepted)).to_string());
}

fn decide_every_command(topology: &ClusterTopology, hold: Option<BrakeHold>) {
    let is_fresh = |id: &TimelineId| topology.timelines().all(|known| !known.knows(*id));
    let fresh_id = (1..=IDS_TRIED).map(TimelineId).find(is_fresh);
    let evidence = TransitionEvidence {
        content: BySite::from_fn(|_| SiteDataCondition::Intact),
        cluster: Some("cluster".to_owned()),
        hold,
        primary_damage: None,
        can_rewind: true,
        fresh_id: fresh_id.expect("an input must have fewer timelines than there are ids"),
        now: Timestamp::UNIX_EPOCH,
    };

    let mut commands = vec![
        LifecycleCommand::Run,
        LifecycleCommand::Capture,
        LifecycleCommand::Failback,
        LifecycleCommand::Resume,
        LifecycleCommand::Forget,
        LifecycleCommand::Backup,
    ];
    for to in ConfiguredSite::BOTH {
        commands.extend([
            LifecycleCommand::Follow(to),
            LifecycleCommand::Copy(to),
            LifecycleCommand::Gate(to),
            LifecycleCommand::Promote { to, at: None },
            LifecycleCommand::Restore {
                to,
                at: topology.rewound_from(to),
                from: topology.direction().timeline,
            },
        ]);
    }

    let forced = TransitionOverrides {
        source_lost: true,
        accept_held: true,
        overwrite_live_cluster: true,
    };
    for command in commands {
        let decision = decide(topology, &evidence, command, TransitionOverrides::default())
            .or_else(|refusal| {
                drop(refusal.to_error(topology.pair(), ""));
                decide(topology, &evidence, command, forced)
            });

        for action in decision.unwrap_or_default() {
            if let TransitionAction::Record(_, record) = action {
                let mut control = ControlRecord::default();
                record.store_in(&mut control);
                assert_eq!(SiteRecord::of(&control).ok(), Some(Some(*record)));
            }
        }
    }
}

/// Asks for the timelines as `history` and `restore` do.
fn follow_timelines(topology: &ClusterTopology) {
    let known: Vec<_> = topology.timelines().cloned().collect();
    let Ok(tree) = TimelineTree::new(&known, None) else {
        return;
    };
    drop(tree.ancestry());
    drop(tree.span_at(None));

    for timeline in &known {
        drop(tree.span_at(timeline.fork().map(|fork| fork.began)));
        let chosen = TimelineTree::new(&known, Some(tree.name(timeline.id())));
        drop(chosen.and_then(|chosen| chosen.ancestry()));
    }
}

#[cfg(test)]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_record_of_the_corpus_causes_a_panic() {
        replay("site_records", "valid", site_records);
    }
}

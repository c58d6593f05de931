//! The verdict on pipelines in each state.

use std::time::Duration;

use driftless_core::model::{BrakeHold, DetectedDamage};
use driftless_engine::status_reason::StatusReason;
use jiff::SignedDuration;

use super::ConcernKind::*;
use super::ProtectionLevel::{Degraded, Protected, Unknown, Unprotected};
use super::pipeline_safeguards::DestinationRole;
use super::*;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus};

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn ago(seconds: i64) -> Option<Timestamp> {
    Some(NOW - SignedDuration::from_secs(seconds))
}

/// A pipeline that this process runs, with a replica that has been complete.
fn pipeline(
    state: PipelineState,
    reasons: impl IntoIterator<Item = StatusReason>,
) -> (PipelineStatus, PipelineSafeguards) {
    let view = PipelineStatus {
        consistent: state == PipelineState::Following,
        was_consistent: true,
        complete: ago(1),
        lag_seconds: Some(0.0),
        heads: 1,
        ..PipelineStatus::new("state", state, reasons)
    };
    let safeguards = PipelineSafeguards {
        lag_budget: Duration::from_secs(5),
        ..PipelineSafeguards::default()
    };
    (view, safeguards)
}

fn backed_up(
    (mut view, mut safeguards): (PipelineStatus, PipelineSafeguards),
    age: i64,
) -> (PipelineStatus, PipelineSafeguards) {
    safeguards.has_backup = true;
    view.backup = Some(BackupStatus {
        complete: ago(age),
        ..BackupStatus::default()
    });
    (view, safeguards)
}

fn outcome(
    pipelines: &[(PipelineStatus, PipelineSafeguards)],
) -> (ProtectionLevel, Vec<ConcernKind>) {
    let verdict = judge(pipelines, NOW);
    let kinds = verdict.reasons.iter().map(|reason| reason.kind);
    (verdict.level, kinds.collect())
}

#[test]
fn a_lost_replica_leaves_the_cluster_unprotected_unless_its_backup_is_current() {
    for (state, kind) in [
        (PipelineState::Stopped, Stopped),
        (PipelineState::DestinationStalled, ReplicaStalled),
        (PipelineState::Gap, Resyncing),
        (PipelineState::Promoted, NoReplica),
    ] {
        let alone = || pipeline(state, []);

        assert_eq!(outcome(&[alone()]), (Unprotected, vec![kind]));
        assert_eq!(outcome(&[backed_up(alone(), 9)]), (Degraded, vec![kind]));
        assert_eq!(
            outcome(&[backed_up(alone(), 301)]),
            (Unprotected, vec![kind, BackupBehind])
        );
    }
}

#[test]
fn an_empty_backup_is_no_copy() {
    let mut empty = backed_up(pipeline(PipelineState::DestinationStalled, []), 9);
    empty.0.backup.as_mut().unwrap().is_empty = true;

    let verdict = judge(&[empty], NOW);
    assert_eq!((verdict.level, verdict.recovery), (Unprotected, None));
}

#[test]
fn only_a_complete_and_current_replica_is_protected() {
    let fine = pipeline(PipelineState::Following, []);
    assert_eq!(outcome(std::slice::from_ref(&fine)), (Protected, vec![]));

    let changed = |change: fn(&mut PipelineStatus)| {
        let mut changed = fine.clone();
        change(&mut changed.0);
        outcome(&[changed])
    };
    assert_eq!(
        changed(|view| view.lag_seconds = Some(6.0)),
        (Degraded, vec![ReplicaBehind])
    );
    assert_eq!(
        changed(|view| view.lag_seconds = None),
        (Degraded, vec![Unconfirmed])
    );
    assert_eq!(
        changed(|view| view.consistent = false),
        (Degraded, vec![Unconfirmed])
    );
    assert_eq!(
        changed(|view| view.was_consistent = false),
        (Unprotected, vec![Incomplete])
    );
    assert_eq!(
        changed(|view| view
            .reasons
            .extend([StatusReason::Problem("a table".into())])),
        (Degraded, vec![Problem])
    );
}

#[test]
fn an_equal_replica_without_a_cluster_protects_nothing() {
    let (view, fine) = pipeline(PipelineState::Following, []);
    let empty = PipelineSafeguards {
        unfit: Some("no authorities".into()),
        ..fine.clone()
    };
    let masked = PipelineSafeguards {
        destination: DestinationRole::TestCluster,
        ..fine
    };

    for safeguards in [empty, masked] {
        let pipelines = [(view.clone(), safeguards)];
        assert_eq!(outcome(&pipelines), (Unprotected, vec![NoCluster]));
        assert_eq!(judge(&pipelines, NOW).recovery, None);
    }
}

#[test]
fn a_hold_recovers_to_the_moment_before_the_damage() {
    let hold = BrakeHold {
        before: ago(1_200),
        ..BrakeHold::new(DetectedDamage::Source("is empty".into()), NOW)
    };
    let held = pipeline(PipelineState::Held, [StatusReason::Held(hold.into())]);

    let verdict = judge(std::slice::from_ref(&held), NOW);
    assert_eq!(verdict.level, Degraded);
    assert_eq!(verdict.seconds_at_risk(NOW), Some(1_200.0));

    // A new process has read damage that was done at an unknown time since the last one stopped.
    let (mut view, mut safeguards) = held;
    view.complete = None;
    safeguards.lacks_commit_times = true;
    safeguards.saved_complete = ago(3_600);
    let verdict = judge(&[(view, safeguards)], NOW);
    assert_eq!(verdict.seconds_at_risk(NOW), Some(3_600.0));
}

#[test]
fn a_silent_source_does_not_age_its_backup() {
    let silent = pipeline(
        PipelineState::SourceSilent,
        [StatusReason::SourceSilent(900)],
    );
    assert_eq!(
        outcome(&[backed_up(silent, 900)]),
        (Degraded, vec![SourceSilent])
    );
}

#[test]
fn recordings_only_degrade_the_cluster_and_do_not_count_for_its_data_at_risk() {
    let (mut view, mut safeguards) = pipeline(PipelineState::Stopped, []);
    view.name = "recordings".into();
    view.complete = ago(600);
    safeguards.is_secondary = true;

    let verdict = judge(
        &[pipeline(PipelineState::Following, []), (view, safeguards)],
        NOW,
    );
    assert_eq!(verdict.level, Degraded);
    assert_eq!(
        verdict.reasons[0].what,
        "Replication has stopped (recordings)."
    );
    assert_eq!(verdict.seconds_at_risk(NOW), Some(1.0));
}

#[test]
fn a_complete_replica_without_a_process_is_unprotected() {
    let verdict = judge(
        &[pipeline(PipelineState::Stopped, [StatusReason::NoProcess])],
        NOW,
    );
    assert_eq!(verdict.level, Unprotected);
    assert_eq!(verdict.seconds_at_risk(NOW), Some(1.0));
}

#[test]
fn a_second_pod_claims_nothing() {
    let (view, mut safeguards) = pipeline(
        PipelineState::Passive,
        [StatusReason::OwnedBy("pod-1".into())],
    );
    safeguards.has_backup = true;
    let verdict = judge(&[(view, safeguards.clone())], NOW);
    assert_eq!((verdict.level, verdict.is_delegated), (Unknown, true));

    // The other pod has the lease, and keeps the backup.
    let (view, _) = pipeline(PipelineState::Promoted, []);
    let verdict = judge(&[(view, safeguards)], NOW);
    assert_eq!((verdict.level, verdict.is_delegated), (Degraded, true));
}

#[test]
fn recordings_are_run_where_the_state_is() {
    let state = pipeline(
        PipelineState::Following,
        [StatusReason::RunElsewhere("pod-1".into())],
    );
    let (mut view, mut safeguards) = pipeline(PipelineState::Stopped, [StatusReason::NoProcess]);
    view.name = "recordings".into();
    safeguards.is_secondary = true;

    assert_eq!(outcome(&[state, (view, safeguards)]), (Unknown, vec![]));
}

#[test]
fn a_process_answers_for_its_own_partitions_of_a_topic() {
    let partition = |index, state, reason: Option<StatusReason>| {
        let (mut view, safeguards) = pipeline(state, reason);
        view.name = format!("state@{index}");
        (view, safeguards)
    };
    let foreign = |index| {
        partition(
            index,
            PipelineState::Passive,
            Some(StatusReason::AssignedElsewhere),
        )
    };

    assert_eq!(
        outcome(&[partition(0, PipelineState::Following, None), foreign(1)]),
        (Protected, vec![])
    );
    assert_eq!(outcome(&[foreign(0), foreign(1)]), (Unknown, vec![]));
}

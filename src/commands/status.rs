//! `status`: shows the status that the running process reports. If no process answers, derives the status from the
//! destination's records and the source's head.
//!
//! The command claims nothing and changes nothing. It also works while the source is unreachable, which is when
//! operators most need to know how current the copy is. If the status of one pipeline cannot be read, the others are
//! still shown.

use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, PipelineRecord, TopicPartition, commit_time};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::preflight;
use driftless_engine::session_plan::SessionPlan;
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::{LifecycleCommand, Refusal};

use crate::config::{Config, PipelineConfig};
use crate::pipeline::control_socket::{self, LocalProcessState};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::show_hold;
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus, positions, was_consistent};
use crate::pipeline::progress_probe::{
    ObservedPipelineRecord, head, in_time, is_copied_once, next_step,
};
use crate::pipeline::protection_overview::ProtectionOverview;
use crate::pipeline::status_reasons::StatusReasons;
use crate::pipeline::{brake_hold, ca_pins, pipeline_builder, tamper_alarm};
use crate::pipeline_ownership;
use crate::recovery::gather::damage_of_primary;
use crate::sites::observe::CommandEvidence;
use crate::sites::write_guard::DestinationWritePermit;
use crate::verdict::{self, PipelineSafeguards, ProtectionVerdict};

pub(crate) async fn of_pipeline(
    config: &Config,
    pipeline: &PipelineConfig,
) -> Result<PipelineStatus> {
    let route = OpenPipeline::open(config, pipeline)?;
    let mut capture = None;
    let mut backup = None;
    let (state, of_process) =
        match control_socket::status(&route.local, route.timing.limits.status).await? {
            // Before its first claim, and of another's partition, a process knows less than the destination's records.
            LocalProcessState::Answers(view)
                if (view.state == PipelineState::Starting && view.epoch == 0)
                    || view.reasons.contains(&StatusReason::AssignedElsewhere) =>
            {
                backup.clone_from(&view.backup);
                (view.state, view.reasons.to_vec())
            }
            LocalProcessState::Answers(view) if view.state == PipelineState::Promoted => {
                capture = Some(*view);
                (PipelineState::Stopped, Vec::new())
            }
            LocalProcessState::Answers(view) => {
                route.refuse_other_sides()?;
                if view.consistent {
                    Box::pin(look_for_cluster(&route)).await;
                }
                let unfit = ProtectionOverview::read(config, pipeline.to_any())
                    .unfit()
                    .filter(|_| view.consistent);

                let mut view = PipelineStatus { unfit, ..*view };
                if view.state == PipelineState::Passive
                    && let Ok(Some(hold)) = in_time(&route, brake_hold::pending(&route)).await
                {
                    show_hold(&mut view, hold);
                }
                return Ok(view);
            }
            LocalProcessState::Unresponsive => (
                PipelineState::Unresponsive,
                vec![StatusReason::Unresponsive],
            ),
            LocalProcessState::Absent => (PipelineState::Stopped, Vec::new()),
        };
    let asked = jiff::Timestamp::now();
    let (seen, mut head, standstill, hold) = tokio::join!(
        ObservedPipelineRecord::read(&route),
        head(&route),
        Box::pin(standstill(&route)),
        brake_hold::pending(&route)
    );
    match (standstill, capture) {
        (Some(mut view), Some(capture)) => {
            let failures = capture
                .reasons
                .iter()
                .filter(|why| matches!(why, StatusReason::Failed(_)));
            view.reasons.extend(failures.cloned());
            return Ok(PipelineStatus {
                host: capture.host,
                backup: capture.backup,
                ..view
            });
        }
        (Some(view), None) | (None, Some(view)) => return Ok(view),
        (None, None) => {}
    }
    let seen = match seen {
        Err(error) if state == PipelineState::Starting => {
            let view = PipelineStatus::new(
                &pipeline.name,
                state,
                [StatusReason::Failed(error.to_string())],
            );
            return Ok(PipelineStatus { backup, ..view });
        }
        seen => seen?,
    };
    let mut rollback = None;
    if let (Ok(_), Some(record)) = (&head, &seen.record) {
        // The replica covers the head of a source that went back in time, and is not equal to it.
        match in_time(
            &route,
            preflight::rollback(&pipeline_builder::observer(&route, config), record),
        )
        .await
        {
            Ok(sign) => rollback = sign,
            Err(error) => head = Err(error),
        }
    }
    let trusted = head.as_ref().ok().filter(|_| rollback.is_none());
    let mut view = from_records(
        &pipeline.name,
        &route.scope.extent,
        seen.record.as_ref(),
        trusted,
    );
    view.backup = backup;
    view.complete = match view.consistent && route.source.topic.is_none() {
        true => Some(asked),
        false => route.local.complete().and_then(commit_time),
    };
    view.reasons.extend(
        rollback.map(|sign| StatusReason::Differs(format!("the source was rolled back: {sign}"))),
    );
    if state != PipelineState::Stopped {
        view.state = state;
        view.host = (state != PipelineState::Passive).then(pipeline_ownership::host);
        view.reasons = of_process
            .into_iter()
            .chain(
                view.reasons
                    .iter()
                    .filter(|one| **one != StatusReason::NoProcess)
                    .cloned(),
            )
            .collect();
    }
    if let Some(topic) = &route.source.topic {
        view.lag_seconds = view
            .lag_seconds
            .map(|lag| lag + topic.delay(wall_clock()).as_secs_f64());
        if head.is_err() {
            view.lag_seconds = route
                .local
                .complete()
                .map(|at| (wall_clock() - at).max(0) as f64 / 1e6);
        }
    }
    if let Some(record) = &seen.record
        && state != PipelineState::Passive
        && seen
            .is_run_elsewhere(&route, route.timing.limits.owner_watch)
            .await?
    {
        view.state = remote_state(record, &route.scope.extent, view.consistent);
        view.reasons =
            StatusReasons::from_iter([StatusReason::RunElsewhere(record.owner.host().to_owned())]);
        view.host = Some(record.owner.host().to_owned());
    }
    view.reasons.extend(
        route
            .local
            .differences(&route.sides())
            .map(StatusReason::Differs),
    );
    view.reasons.extend(
        route
            .local
            .end_reason()
            .filter(|_| view.state == PipelineState::Stopped)
            .map(StatusReason::Ended),
    );
    view.reasons.extend(
        tamper_alarm::read(&route)
            .await?
            .map(StatusReason::Tampered),
    );
    if let Ok(Some(hold)) = hold {
        show_hold(&mut view, hold);
    }
    view.reasons.extend(
        head.err()
            .map(|error| StatusReason::SourceFailed(error.to_string())),
    );
    Ok(view)
}

/// Adds to `row` the error with which its pipeline has failed in a process of this machine, unless it names one.
///
/// A retry clears the saved error as it begins, which may be after [`of_pipeline`] has found no socket.
pub(crate) fn add_error_of_process(row: &mut PipelineStatus, in_processes: &[PipelineStatus]) {
    let is_error =
        |reason: &&StatusReason| matches!(reason, StatusReason::Failed(_) | StatusReason::Ended(_));
    let is_unexplained = row.reasons.contains(&StatusReason::NoProcess)
        && !row.reasons.iter().any(|reason| is_error(&reason));
    if !is_unexplained {
        return;
    }

    let error = in_processes
        .iter()
        .filter(|reported| reported.name == row.name)
        .find_map(|reported| reported.reasons.iter().find(is_error));
    row.reasons.extend(error.cloned());
}

/// Returns the verdict on the `rows` that [`of_pipeline`] and its kin have found.
///
/// What the processes of this machine report comes first, so that the verdict is the one that they show. They also know
/// the backup of a pipeline that has stopped.
pub(crate) fn verdict(
    written: &Config,
    rows: &[PipelineStatus],
    in_processes: &[PipelineStatus],
) -> ProtectionVerdict {
    let evidence = |row: &PipelineStatus| {
        let reported = in_processes
            .iter()
            .filter(|one| one.name == row.name || one.name == TopicPartition::pipeline(&row.name))
            .min_by_key(|one| one.state == PipelineState::Passive);

        let mut view = match (row.state, reported) {
            // Of a hold, the row knows more.
            (PipelineState::Held, _) | (_, None) => row,
            // A process that replicates would have answered, unless it has other sides than this configuration.
            (PipelineState::Unknown, Some(reported))
                if reported.consistent && reported.state != PipelineState::Stopped =>
            {
                row
            }
            (_, Some(reported)) => reported,
        }
        .clone();
        // A process whose held pipeline has stopped goes on with the backup.
        if let (PipelineState::Held, Some(reported)) = (view.state, reported) {
            let others = view
                .reasons
                .iter()
                .filter(|one| **one != StatusReason::NoProcess);
            view.reasons = others.cloned().collect();
            view.backup = view.backup.or_else(|| reported.backup.clone());
        }
        if view.state == PipelineState::Promoted && reported.is_none() && view.host.is_none() {
            view.reasons.extend([StatusReason::NoProcess]);
        }

        let safeguards = PipelineSafeguards::read(written, &view.name);
        (view, safeguards)
    };

    let pipelines: Vec<_> = rows.iter().map(evidence).collect();
    verdict::judge(&pipelines, jiff::Timestamp::now())
}

/// Looks at a standby's replica, unless that was done. The process does so only a moment after the initial snapshot.
async fn look_for_cluster(route: &OpenPipeline) {
    if let (true, Some([_, codec])) = (route.pipeline.is_standby(), &route.codecs) {
        let looking = ca_pins::note(&route.local, &*route.whole_sink, &**codec);
        drop(tokio::time::timeout(route.timing.limits.status, looking).await);
    }
}

/// Returns the status of a pipeline that the life cycle does not let write.
async fn standstill(route: &OpenPipeline) -> Option<PipelineStatus> {
    let DestinationWritePermit::Replica(sites, to) = &route.permit else {
        return None;
    };
    let view = sites.observe().await;
    view.try_to_remember();
    let refusal = view
        .verdict(LifecycleCommand::Follow(*to), CommandEvidence::default())
        .await
        .ok()?
        .err()?;
    let problem = |refusal: &Refusal| StatusReason::Problem(view.error(refusal).to_string());

    let (state, reasons) = match refusal {
        Refusal::Unreachable(_) => return None,
        Refusal::Primary(_, since) if view.topology.is_replica(to.other()) => {
            (PipelineState::Promoted, vec![StatusReason::Promoted(since)])
        }
        Refusal::ForeignPrimary(since) => {
            (PipelineState::Promoted, vec![StatusReason::Promoted(since)])
        }
        // A second `promote` would name whatever has struck the primary since.
        Refusal::Primary(_, since) => {
            let facts = CommandEvidence {
                primary_damage: damage_of_primary(&view, None),
                ..CommandEvidence::default()
            };
            match view
                .decide_with(LifecycleCommand::Promote { to: *to, at: None }, facts)
                .await
            {
                Ok(_) => (
                    PipelineState::Promoted,
                    vec![
                        StatusReason::Promoted(since),
                        problem(&Refusal::NoReplica(to.other())),
                    ],
                ),
                Err(error) => (
                    PipelineState::Promoted,
                    vec![StatusReason::Problem(error.to_string())],
                ),
            }
        }
        refusal => (PipelineState::Stopped, vec![problem(&refusal)]),
    };
    Some(PipelineStatus::new(&route.pipeline.name, state, reasons))
}

fn remote_state(record: &PipelineRecord, extent: &str, covered: bool) -> PipelineState {
    match next_step(record, extent) {
        SessionPlan::Follow if covered => PipelineState::Following,
        SessionPlan::Follow => PipelineState::CatchingUp,
        SessionPlan::Resync { generation } => PipelinePhase::of_resync(generation).0.into(),
        SessionPlan::Begin { .. } | SessionPlan::Load { .. } => PipelineState::Snapshot,
    }
}

/// Returns the status that the destination's record and the source's head show, without a running process. Pure.
fn from_records(
    name: &str,
    extent: &str,
    record: Option<&PipelineRecord>,
    head: Option<&Checkpoint>,
) -> PipelineStatus {
    let frontier = record.map(PipelineRecord::frontier).unwrap_or_default();
    let whole = record.is_some_and(|record| next_step(record, extent) == SessionPlan::Follow);
    let covered = whole && head.is_some_and(|head| !head.is_empty() && frontier.covers(head));
    let was_consistent = covered || was_consistent(&frontier);
    let stale: Vec<_> = frontier.stale_tables().map(str::to_owned).collect();
    let covered = covered && stale.is_empty();
    let reasons = match record {
        None => vec![StatusReason::NothingCopied],
        Some(record) if is_copied_once(record) => vec![StatusReason::CopiedOnce],
        Some(_) if !was_consistent => vec![StatusReason::Incomplete, StatusReason::NoProcess],
        Some(_) if !stale.is_empty() => {
            vec![StatusReason::StaleTables(stale), StatusReason::NoProcess]
        }
        Some(_) => vec![StatusReason::NoProcess],
    };
    PipelineStatus {
        consistent: covered,
        was_consistent,
        lag_seconds: covered.then_some(0.0),
        lag_changes: covered.then_some(0),
        frontier: positions(&frontier),
        head: head.map(positions).unwrap_or_default(),
        epoch: record.map_or(0, |record| {
            record
                .lanes
                .iter()
                .map(|lane| lane.epoch)
                .max()
                .unwrap_or(0)
        }),
        ..PipelineStatus::new(name, PipelineState::Stopped, reasons)
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::Position;
    use driftless_core::model::{LaneRecord, OwnerId, PartitionId, StoredPipelineSettings};
    use driftless_engine::session_plan;

    use super::*;

    fn record(entries: &[(&str, Position)]) -> PipelineRecord {
        let mut checkpoint: Checkpoint = entries
            .iter()
            .map(|(name, position)| (PartitionId::new(*name), position.clone()))
            .collect();
        checkpoint.advance(&session_plan::scope("all"), &Position::End);
        PipelineRecord {
            lanes: vec![LaneRecord {
                epoch: 4,
                number: 9,
                keepalive: 0,
                checkpoint,
            }],
            ..PipelineRecord::new(
                OwnerId("us".into()),
                StoredPipelineSettings {
                    layout: String::new(),
                    extent: "all".into(),
                    lanes: 1,
                    history: None,
                },
            )
        }
    }

    #[test]
    fn a_pipeline_without_a_socket_shows_the_error_of_its_process_once() {
        let failed = StatusReason::Failed("an auth server runs there".to_owned());
        let retrying = |name| PipelineStatus::new(name, PipelineState::Starting, [failed.clone()]);
        let mut row = PipelineStatus::new("s", PipelineState::Stopped, [StatusReason::NoProcess]);

        add_error_of_process(&mut row, &[retrying("other")]);
        assert_eq!(*row.reasons, [StatusReason::NoProcess]);

        add_error_of_process(&mut row, &[retrying("s")]);
        add_error_of_process(&mut row, &[retrying("s")]);
        assert_eq!(*row.reasons, [StatusReason::NoProcess, failed]);
    }

    #[test]
    fn records_show_whether_the_copy_is_complete_and_current() {
        let head: Checkpoint = [(PartitionId::new("p"), Position::at("2"))]
            .into_iter()
            .collect();
        let entries = |snapshot: Position, at: &str| {
            record(&[
                ("!snapshot/1", snapshot),
                ("!loaded", Position::End),
                ("p", Position::at(at)),
            ])
        };
        let view = |record: Option<&PipelineRecord>| from_records("s", "all", record, Some(&head));
        let caught_up = view(Some(&entries(Position::End, "2")));
        assert!(caught_up.consistent);
        assert_eq!((caught_up.lag_seconds, caught_up.epoch), (Some(0.0), 4));
        assert_eq!(
            (caught_up.frontier.as_str(), caught_up.head.as_str()),
            ("p @2", "p @2")
        );
        let behind = view(Some(&entries(Position::End, "1")));
        assert!(!behind.consistent);
        assert_eq!(behind.lag_seconds, None);
        let unfinished = view(Some(&record(&[
            ("!snapshot/1", Position::Start),
            ("p", Position::at("2")),
        ])));
        assert!(!unfinished.consistent && unfinished.reasons.to_string().contains("not complete"));
        let once = view(Some(&record(&[
            ("!clone/1", Position::End),
            ("!loaded", Position::End),
        ])));
        assert!(!once.consistent && once.reasons.to_string().contains("copied once"));
        assert_eq!(view(None).reasons.to_string(), "nothing was copied yet");
    }

    #[test]
    fn complete_copy_is_known_while_the_source_is_away() {
        let view =
            |entries: &[(&str, Position)]| from_records("s", "all", Some(&record(entries)), None);
        let walked = Position::End;
        let begun = Position::Start;
        let at = ("p", Position::at("2"));
        let settled = [
            ("!snapshot/2", walked.clone()),
            ("!settled/2", walked.clone()),
            ("!loaded", walked.clone()),
            at,
        ];
        let whole = view(&settled);
        assert_eq!(
            (
                whole.consistent,
                whole.was_consistent,
                whole.frontier.as_str()
            ),
            (false, true, "p @2")
        );
        assert!(
            !whole.reasons.to_string().contains("not complete"),
            "{}",
            whole.reasons
        );
        let replaced = [&settled[..], &[("!replaced", walked.clone())]].concat();
        let copied = [("!snapshot/1", begun.clone()), ("p", Position::at("2"))];
        // The copy was complete once, and a gap is being resynced.
        let resynced = [
            ("!snapshot/3", begun.clone()),
            ("!sweep/3", begun),
            ("!loaded", walked.clone()),
        ];
        // The source was read to its end, but the copy has not reached the head that was requested after that.
        let mixed = [("!snapshot/1", walked.clone()), ("!loaded", walked)];
        for entries in [&replaced[..], &copied, &resynced, &mixed] {
            let half = view(entries);
            assert!(
                !half.was_consistent && half.reasons.to_string().contains("not complete"),
                "{entries:?}: {}",
                half.reasons
            );
        }
    }
}

//! `restore`: turns the options into a request, and prints what happens.

use std::time::Duration;

use driftless_core::error::{Error, RemedyCommand, Result};
use driftless_core::model::BrakeHold;
use driftless_lifecycle::recovery_point::{RecoveryCopy, RecoveryRisk};
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::rewind_review::RewindConsequences;
use jiff::Timestamp;
use serde_json::json;

use crate::Overrides;
use crate::cli::args::RestoreArgs;
use crate::cli::backup_command::about_branch;
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::history_source::OpenedHistorySource;
use crate::cli::message::{TerminalColour, UserMessage};
use crate::cli::result_printer::{ResultPrinter, counted, line, number, reach};
use crate::cli::{command_receipts, progress, signals};
use crate::commands::cluster_confirmation::{LiveBackend, LiveBackendCause};
use crate::commands::promote::operator_steps::after_restore;
use crate::pipeline::command_reports::RestoreReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pitr::journal_inspection::HistoryBound;
use crate::recovery::restore::{
    RestoreEvent, RestoreObserver, RestoreRequest, RestoredCluster, RestoredState,
    SiteRestoreReport, restore,
};
use crate::recovery::rewind_review::scratch_route;

pub(super) async fn run(
    archive: OpenedHistorySource,
    options: &RestoreArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let request = request_of(&archive, options)?;
    let config = &archive.config;
    let sources = if request.backup.is_some() {
        vec![archive.one_source()?.pop()]
    } else if options.to.is_some() {
        archive.one_source()?.into_iter().map(Some).collect()
    } else {
        config.sources().map(Some).collect()
    };

    let stop = signals::listen()?;
    let has_several = sources.len() > 1;
    let mut observer = RestorePrinter {
        printer,
        is_dry_run: options.dry_run,
    };
    let mut clusters = Vec::new();
    for written in sources {
        let name = written
            .as_ref()
            .map(|one| one.name.clone())
            .unwrap_or_default();
        match Box::pin(restore(config, written, &request, &mut observer, &stop)).await {
            Ok(cluster) => clusters.extend(cluster),
            Err(error) if has_several && stop.is_cancelled() => {
                return Err(error.with(format!("add `-p {name}`")));
            }
            Err(error) => return Err(error),
        }
    }

    if options.dry_run {
        printer.say(&UserMessage::of(
            "Dry run: all checks passed, and nothing was changed.",
        ))?;
    }
    if let Some(patience) = options.wait {
        for cluster in &clusters {
            let confirming = Box::pin(confirm(cluster, patience, printer));
            stop.run_until_cancelled(confirming)
                .await
                .ok_or_else(Error::stopped)??;
        }
    }
    Ok(ProgramExitCode::Done)
}

fn request_of(archive: &OpenedHistorySource, options: &RestoreArgs) -> Result<RestoreRequest> {
    let files_to = options
        .files_to
        .as_ref()
        .map(std::path::absolute)
        .transpose();
    Ok(RestoreRequest {
        to: options.to.clone(),
        at: options.at.as_deref().map(str::parse).transpose()?,
        timeline: options.timeline.chosen,
        backup: archive.backup()?,
        files_to: files_to
            .map_err(|error| Error::config("cannot use `--files-to`").because(error))?,
        to_audit: options.to_audit.clone(),
        to_recordings: options.to_recordings.clone(),
        skip_state: options.skip_state,
        if_empty: options.if_empty,
        is_production: options.production,
        dry_run: options.dry_run,
        permissions: Overrides {
            force: options.force,
            servers_stopped: options.servers_stopped,
            accept_risk: options.accept_risk,
            ..Overrides::default()
        },
        choices: options.choices.into(),
    })
}

async fn confirm(
    cluster: &RestoredCluster,
    patience: Duration,
    printer: ResultPrinter,
) -> Result<()> {
    let backend = LiveBackend {
        config: &cluster.config,
        route: scratch_route(&cluster.config, &cluster.pipeline)?,
        contents: &cluster.contents,
        heartbeats: &cluster.heartbeats,
        cause: LiveBackendCause::Restore,
    };
    let evidence = backend.confirm(patience).await?;
    printer.report(
        "confirmed",
        &evidence,
        &command_receipts::confirmed(&evidence, backend.cause),
    )
}

struct RestorePrinter {
    printer: ResultPrinter,
    is_dry_run: bool,
}

impl RestoreObserver for RestorePrinter {
    fn report(&mut self, event: RestoreEvent<'_>) -> Result<()> {
        let printer = self.printer;
        match event {
            RestoreEvent::Skipped(reason) => printer.event(
                "skipped",
                &json!({ "reason": reason }),
                &line(format!("nothing to restore: {reason}")),
            ),
            RestoreEvent::Branch(branch) => printer.report(
                "branch",
                &json!({ "uri": branch.0.settings.uri }),
                &about_branch(branch),
            ),
            RestoreEvent::BeforeDamage(hold, time) => {
                printer.report("held", hold, &before_damage(hold, time))
            }
            RestoreEvent::BackupEnd(complete) => {
                let text = line(format!("the backup {}", reach(complete)));
                printer.event("backup", &json!({ "complete": complete }), &text)
            }
            RestoreEvent::Risk(risk) => self.report_risk(risk),
            RestoreEvent::File(path, mode) => {
                let path = path.display().to_string();
                printer.event(
                    "file",
                    &json!({ "path": path }),
                    &line(format!("file to restore: {path}, mode {mode:o}")),
                )
            }
            RestoreEvent::FilesWritten(count) => printer.say(&UserMessage::of(format!(
                "restored {}",
                counted(count as u64, "file")
            ))),
            RestoreEvent::Cluster(contents) => self.report_cluster(contents),
            RestoreEvent::State(state, took) => self.report_state(state, took.as_secs_f64()),
            RestoreEvent::ServersMayStart(cluster) => {
                printer.say(&command_receipts::steps(&after_restore(cluster)))
            }
            RestoreEvent::MemberPlanned(name, place) => {
                let text = line(format!("{name}: would be added to {place}"));
                printer.event("member", &json!({ "name": name, "to": place }), &text)
            }
            RestoreEvent::Member(done, place) => printer.event(
                "member",
                done,
                &line(format!(
                    "{}: added {} to {place}",
                    done.name,
                    number(done.added)
                )),
            ),
        }
    }

    async fn watch<T>(&mut self, status: LiveStatus, work: impl Future<Output = T>) -> T {
        progress::during(vec![status], !self.printer.json, work).await
    }
}

impl RestorePrinter {
    fn report_risk(&self, risk: RecoveryRisk) -> Result<()> {
        let RecoveryRisk::NewerCopy(copy, until) = risk else {
            return Ok(());
        };
        let (name, advice) = match copy {
            RecoveryCopy::Replica => ("replica", "`driftless promote` fails over to it"),
            RecoveryCopy::Journal => ("journal", "a restore without `--identity` reads it"),
            RecoveryCopy::Backup => ("backup", "a restore with `--identity` reads it"),
        };

        let sentence = format!("The {name} has newer good changes, up to {until}; {advice}.");
        let message = UserMessage::marked(TerminalColour::Yellow, "newer good changes", sentence);
        self.printer
            .report("newer", &json!({ "copy": name, "until": until }), &message)
    }

    fn report_cluster(&self, contents: &ClusterSummary) -> Result<()> {
        let hosts = contents.own().filter(|one| one.kind == "host");
        let pins = Vec::from_iter(hosts.flat_map(|one| one.pins.clone()));
        let text = format!("cluster {}, CA pin {}", contents.cluster, pins.join(" "));
        self.printer.event(
            "cluster",
            &json!({ "cluster": contents.cluster, "pins": pins }),
            &line(text),
        )
    }

    fn report_state(&self, state: &RestoredState, seconds: f64) -> Result<()> {
        let (mut value, message) = match &state.site {
            Some(site) => (json!(site), restored_site(site, seconds, self.is_dry_run)),
            None => {
                let mut value = json!(state.restored);
                value["rewind"] = json!(state.rewind);
                (
                    value,
                    restored(&state.restored, &state.rewind, seconds, self.is_dry_run),
                )
            }
        };
        value["seconds"] = json!(seconds);
        self.printer.report("done", &value, &message)
    }
}

/// Says why a restore stops early. It goes `to` some time.
pub(super) fn before_damage(hold: &BrakeHold, to: Option<Timestamp>) -> UserMessage {
    const MARK: &str = "before the damage";

    let moment = to.map_or("the last state".to_owned(), |to| format!("{to},"));
    let mut message = UserMessage::marked(
        TerminalColour::Yellow,
        MARK,
        format!("Restoring to {moment} {MARK}: {}.", hold.cause()),
    );
    message.sentence("Later changes are left out.");
    let history = format!("driftless history --since {}", to.unwrap_or(hold.since));
    message.remedies(&[
        RemedyCommand::new("List them", history),
        RemedyCommand::new("To keep them, add", "--at end"),
    ]);
    message.blank_line();
    message
}

fn restored(
    done: &RestoreReport,
    rewind: &RewindConsequences,
    seconds: f64,
    dry_run: bool,
) -> UserMessage {
    let RestoreReport {
        name, at, snapshot, ..
    } = done;
    let verb = if dry_run { "would restore" } else { "restored" };
    let at = if *at == HistoryBound::End.to_string() {
        "the end of the history"
    } else {
        at
    };
    let ended = done
        .snapshot_ended
        .map_or("an unknown time".into(), |at| at.to_string());

    let sentence = format!(
        "{name}: {verb} the state at {at} from snapshot {snapshot} (completed at {ended}): {} and {}, in \
         {seconds:.1} s",
        counted(done.items, "item"),
        counted(done.changes, "change"),
    );
    let mut message = UserMessage::marked(TerminalColour::Green, verb, sentence);

    for (tables, what) in [
        (
            &done.left_out,
            "these tables are missing, because the source did not stream them",
        ),
        (
            &done.dropped,
            "the source had dropped these tables; an earlier `--at` has them",
        ),
        (
            &done.altered,
            "a migration changed these tables before the next snapshot, at an unknown time, so they may not be exact",
        ),
    ] {
        if !tables.is_empty() {
            let warning = format!("warning: {what}: {}", tables.join(", "));
            message.append(UserMessage::marked(
                TerminalColour::Yellow,
                "warning",
                warning,
            ));
        }
    }

    message.append(command_receipts::rewind(rewind));
    message
}

pub(super) fn restored_site(done: &SiteRestoreReport, seconds: f64, dry_run: bool) -> UserMessage {
    let SiteRestoreReport {
        primary, timeline, ..
    } = done;
    let mut message = restored(&done.restored, &done.rewind, seconds, dry_run);

    if let Some(uri) = &done.replaced {
        let value = format!("`restore --from {uri}` has the items from before");
        message.field("replaced", value);
    }

    // A cluster without a replica has only one timeline.
    let timeline = if *timeline > 1 {
        format!(", on timeline {timeline}")
    } else {
        String::new()
    };
    message.sentence(if dry_run {
        format!("{primary} would be the primary{timeline}.")
    } else {
        format!("{primary} is the primary now{timeline}. Run auth servers only there.")
    });
    message
}

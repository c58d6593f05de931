//! `restore`: chooses the moment, restores the state, and then the rest of the cluster. Nothing of the rest stops the
//! state, and the cluster may start before the rest is there.

mod remaining_parts;

use std::sync::Arc;

use driftless_backup::{DownloadedJournal, address_of_site};
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, RemedyCommand, Result};
use driftless_core::model::{BrakeHold, commit_time};
use driftless_teleport::cluster_summary::{ClusterSummary, read_authorities};
use driftless_teleport::rewind_review::{RewindConsequences, RewindReview};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::remaining_parts::RemainingRestoreParts;
use crate::Overrides;
use crate::backup::installation_identity::mark_restored;
use crate::cli::args::RestoreArgs;
use crate::cli::backup_command::about_branch;
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::history_source::OpenedHistorySource;
use crate::cli::message::{TerminalColour, UserMessage};
use crate::cli::replay_command::{PipelineJournals, each, histories};
use crate::cli::result_printer::{ResultPrinter, counted, line, reach};
use crate::cli::{command_receipts, signals};
use crate::commands::promote::operator_steps::{RestoredBackendRole, after_restore};
use crate::commands::restore_site::{
    RestoreConsent, RestoreSource, SiteRestore, SiteRestoreReport,
};
use crate::config::{Config, PipelineConfig, aimed};
use crate::pipeline::command_reports::RestoreReport;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::pitr::time_resolver::{BackupHistory, DefaultRecoveryPoint};
use crate::registry::codec;
use crate::sites::replication_direction::refuse_one_way;

/// One run of the command.
struct RestoreRun<'a> {
    archive: &'a OpenedHistorySource,
    options: &'a RestoreArgs,
    printer: ResultPrinter,
    stop: CancellationToken,
}

/// A copy that a restore has written.
#[derive(Serialize)]
struct RestoredCopy {
    #[serde(flatten)]
    restored: RestoreReport,
    rewind: RewindConsequences,
}

pub(super) async fn run(
    archive: OpenedHistorySource,
    options: &RestoreArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let (at, backup) = Box::pin(choose_moment(&archive, options, printer)).await?;
    let names_rest = options.files_to.is_some()
        || options.to_recordings.is_some()
        || !options.to_audit.is_empty();
    if names_rest && backup.is_none() {
        return Err(Error::config(
            "cannot restore files, events or recordings: only the journal has that time; \
             restore them without `--to` and `--at`",
        ));
    }

    let download = backup.as_ref().map(|(_, download)| Arc::clone(download));
    let mut rest = backup
        .map(|(history, download)| {
            RemainingRestoreParts::plan(&archive, &history, &download, options, printer)
        })
        .transpose()?;
    let restoration = RestoreRun {
        archive: &archive,
        options,
        printer,
        stop: signals::listen()?,
    };

    let mut cluster = None;
    if options.to.is_some() || !names_rest {
        let all = histories(
            &archive,
            download,
            options.to.as_deref(),
            options.timeline.chosen,
            at.time(),
            false,
        )
        .await?;
        let has_several = all.len() > 1;
        for (source, dst) in all {
            let restored =
                Box::pin(restoration.restore_state(&source, dst, at.clone(), rest.as_mut())).await;
            let only = |error: Error| {
                if has_several && restoration.stop.is_cancelled() {
                    error.with(format!("add `-p {}`", source.reader.name))
                } else {
                    error
                }
            };
            cluster = restored.map_err(only)?.or(cluster);
        }
    }

    if let Some(rest) = &mut rest {
        rest.restore_files()?;
    }
    if let Some((contents, role)) = cluster {
        let steps = after_restore(
            &contents,
            role,
            rest.as_ref().and_then(RemainingRestoreParts::server),
        );
        printer.say(&command_receipts::steps(&steps))?;
    }
    if let Some(rest) = rest {
        Box::pin(rest.finish(&restoration.stop)).await?;
    }

    if options.dry_run {
        printer.say(&UserMessage::of(
            "Dry run: all checks passed, and nothing was changed.",
        ))?;
    }
    Ok(ProgramExitCode::Done)
}

/// Returns the moment to restore, and the backup if that is read.
async fn choose_moment(
    archive: &OpenedHistorySource,
    options: &RestoreArgs,
    printer: ResultPrinter,
) -> Result<(
    HistoryBound,
    Option<(BackupHistory, Arc<DownloadedJournal>)>,
)> {
    let (at, backup) = if let Some(at) = &options.at {
        let at = at.parse()?;
        let backup = archive.download_at(Some(&at), options.timeline).await?;
        (at, backup)
    } else if let Some(history) = archive.backup_history(options.timeline).await? {
        let DefaultRecoveryPoint { download, at, hold } = Box::pin(history.default_point()).await?;
        report_hold(hold.as_ref(), download.complete(), printer)?;
        for branch in history.backup.open()?.branches().await? {
            printer.report(
                "branch",
                &json!({ "uri": branch.0.settings.uri }),
                &about_branch(&branch),
            )?;
        }
        (HistoryBound::from(at), Some((history, download)))
    } else {
        (HistoryBound::End, None)
    };

    if let Some(complete) = backup.as_ref().map(|(_, download)| download.complete())
        && !matches!(at, HistoryBound::Time(at) if commit_time(at) <= complete)
    {
        printer.event(
            "backup",
            &json!({ "complete": complete }),
            &line(format!("the backup {}", reach(complete))),
        )?;
    }
    Ok((at, backup))
}

impl RestoreRun<'_> {
    /// Restores one history. Returns the cluster that `dst` holds now, if auth servers are meant to start there.
    async fn restore_state(
        &self,
        source: &RestoreSource,
        dst: Arc<dyn EndpointSettings>,
        mut at: HistoryBound,
        rest: Option<&mut RemainingRestoreParts<'_>>,
    ) -> Result<Option<(ClusterSummary, RestoredBackendRole)>> {
        let Self {
            options, printer, ..
        } = *self;
        let written = &self.archive.config;
        let is_journal_default = options.at.is_none() && source.backup.is_none();
        if is_journal_default {
            let hold = source.unaccepted_damage(written).await?;
            report_hold(hold.as_ref(), None, printer)?;
            at = HistoryBound::from(hold.and_then(|hold| hold.before));
        }

        let is_named = matches!(options.to.as_deref(), Some("src" | "dst"));
        if let Some(site) = Box::pin(SiteRestore::find(written, source, &dst, is_named)).await? {
            if let Some(rest) = rest {
                rest.aim_at(site.to, source);
            }
            if options.skip_state {
                return Ok(None);
            }

            let role = if site.has_peer() {
                RestoredBackendRole::Primary
            } else {
                RestoredBackendRole::Alone
            };
            let contents = Box::pin(self.restore_site(&site, source, &at)).await?;
            return Ok(contents.map(|contents| (contents, role)));
        }

        if options.skip_state {
            return Ok(None);
        }
        let is_meant_in_place =
            options.to.as_deref() == Some("src") || (is_named && options.servers_stopped);
        if is_meant_in_place {
            refuse_filtered_site(&source.reader.clone().with_dst(Arc::clone(&dst)))?;
        }

        let pipeline = aimed(source.reader.clone(), dst)?;
        let is_reviewed = is_whole_cluster(&pipeline) && !source.is_end(&at);
        if is_reviewed || (is_journal_default && source.is_end(&at)) {
            source
                .refuse_outrun(written, None, is_reviewed, options.choices.into())
                .await?;
        }
        let contents = Box::pin(self.restore_copy(pipeline, source, &at)).await?;
        Ok(contents.map(|contents| (contents, RestoredBackendRole::Copy)))
    }

    /// Returns the configuration that has only `pipeline`, and its history.
    fn alone(
        &self,
        pipeline: PipelineConfig,
        source: &RestoreSource,
    ) -> (Config, PipelineJournals) {
        let logs = PipelineJournals::from([(pipeline.name.clone(), source.log.clone())]);
        (
            Config {
                pipelines: vec![pipeline],
                ..self.archive.config.clone()
            },
            logs,
        )
    }

    async fn restore_site(
        &self,
        site: &SiteRestore<'_>,
        source: &RestoreSource,
        at: &HistoryBound,
    ) -> Result<Option<ClusterSummary>> {
        let RestoreArgs {
            force,
            servers_stopped,
            choices,
            dry_run,
            ..
        } = *self.options;
        let consent = RestoreConsent {
            permissions: Overrides {
                force,
                servers_stopped,
                ..Overrides::default()
            },
            choices: choices.into(),
            dry_run,
        };

        let (config, logs) = self.alone(site.pipeline.clone(), source);
        let mut contents = None;
        let text = |done: &SiteRestoreReport, seconds| restored_site(done, seconds, dry_run);
        each(
            &config,
            &logs,
            "restore",
            self.printer,
            text,
            async |pipeline, _, status| {
                let restored =
                    Box::pin(site.run(source, at, consent, status, self.stop.clone())).await?;
                if restored.is_some() {
                    contents = self.describe_cluster(pipeline).await?;
                }
                Ok(restored)
            },
        )
        .await?;
        Ok(contents)
    }

    async fn restore_copy(
        &self,
        pipeline: PipelineConfig,
        source: &RestoreSource,
        at: &HistoryBound,
    ) -> Result<Option<ClusterSummary>> {
        let RestoreArgs {
            force,
            choices,
            dry_run,
            ..
        } = *self.options;
        let is_whole = is_whole_cluster(&pipeline);
        let (config, logs) = self.alone(pipeline, source);

        let mut contents = None;
        let text =
            |done: &RestoredCopy, seconds| restored(&done.restored, &done.rewind, seconds, dry_run);
        each(
            &config,
            &logs,
            "restore",
            self.printer,
            text,
            async |pipeline, log, status| {
                let write = async |options| {
                    Box::pin(restore(
                        &config,
                        pipeline,
                        log,
                        at,
                        options,
                        status.clone(),
                        self.stop.clone(),
                    ))
                    .await
                };

                let mut review = RewindReview::default();
                if is_whole && !source.is_end(at) {
                    review = match source
                        .review_copy(&self.archive.config, pipeline, at, choices.into())
                        .await
                    {
                        Ok(review) => review,
                        // What is wrong with the time or the destination says more.
                        Err(error) => {
                            return write(RestoreWriteOptions {
                                force,
                                dry_run: true,
                                ..RestoreWriteOptions::default()
                            })
                            .await
                            .and(Err(error));
                        }
                    };
                }

                let restored = write(RestoreWriteOptions {
                    force,
                    dry_run,
                    kept: review.kept,
                })
                .await?;
                if restored.is_some()
                    && !dry_run
                    && let Some(download) = &log.download
                {
                    Box::pin(mark_as_copy(&config, pipeline, download)).await?;
                }
                if restored.is_some() && is_whole && log.download.is_some() {
                    contents = self.describe_cluster(pipeline).await?;
                }
                Ok(restored.map(|restored| RestoredCopy {
                    restored,
                    rewind: review.consequences,
                }))
            },
        )
        .await?;
        Ok(contents)
    }

    /// Prints which cluster the destination holds now, or why no auth server may start there.
    async fn describe_cluster(&self, pipeline: &PipelineConfig) -> Result<Option<ClusterSummary>> {
        if self.options.dry_run {
            return Ok(None);
        }

        let store = self.archive.config.open_sink(pipeline)?.store;
        let found = read_authorities(&*store, &*codec(&*pipeline.dst)?).await?;
        if let Some(why) = found.refusals().first() {
            tracing::warn!("{why}; if this was a cluster, restore an earlier time with `--at`");
            return Ok(None);
        }

        let pins: Vec<_> = found
            .own()
            .filter(|one| one.kind == "host")
            .flat_map(|one| one.pins.clone())
            .collect();
        let text = format!("cluster {}, CA pin {}", found.cluster, pins.join(" "));
        self.printer.event(
            "cluster",
            &json!({ "cluster": found.cluster, "pins": pins }),
            &line(text),
        )?;
        Ok(Some(found))
    }
}

/// Keeps the destination of `pipeline` from passing for the source of `download`. Other data than a cluster is marked
/// only at the address of that source.
async fn mark_as_copy(
    config: &Config,
    pipeline: &PipelineConfig,
    download: &DownloadedJournal,
) -> Result<()> {
    let destination = config.open_sink(pipeline)?;
    if is_whole_cluster(pipeline) {
        return mark_restored(&destination, None).await;
    }

    let source = download.last.origin.sites.first();
    if source.is_some_and(|site| address_of_site(site) == destination.place) {
        mark_restored(&destination, None).await?;
        tracing::warn!(
            "this is a copy, so a later restore will ignore its backups; if it is production now, run `driftless \
             backup --production`"
        );
    }
    Ok(())
}

/// Fails if the filter of `pipeline` keeps a restore from making one of its sites the primary.
fn refuse_filtered_site(pipeline: &PipelineConfig) -> Result<()> {
    if !pipeline.is_standby() || refuse_one_way(pipeline).is_ok() {
        return Ok(());
    }

    Err(Error::config(format!(
        "cannot restore {} in place: its filter leaves out or changes items; the history has them all, so remove \
         `include`, `exclude`, `drop`, `rename` and `replace` from the file, and try again",
        pipeline.name
    )))
}

/// Whether `pipeline` writes a state on which the cluster's own auth servers may start. A test cluster gets the exact
/// state, on which a replay goes on.
fn is_whole_cluster(pipeline: &PipelineConfig) -> bool {
    pipeline.is_standby() && !pipeline.has_topic()
}

/// Says that a restore stops before the damage of `hold`, if there is one.
fn report_hold(
    hold: Option<&BrakeHold>,
    complete: Option<Timestamp>,
    printer: ResultPrinter,
) -> Result<()> {
    let Some(hold) = hold else {
        return Ok(());
    };
    printer.report("held", hold, &before_damage(hold, complete))
}

/// Says why a restore stops early. The history is `complete` up to some time.
pub(super) fn before_damage(hold: &BrakeHold, complete: Option<Timestamp>) -> UserMessage {
    const MARK: &str = "before the damage";

    let to = hold.before.or(complete);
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
    let place = if done.place.is_empty() {
        String::new()
    } else {
        format!(" ({})", done.place)
    };
    let at = if *at == HistoryBound::End.to_string() {
        "the end of the history"
    } else {
        at
    };
    let ended = done
        .snapshot_ended
        .map_or("an unknown time".into(), |at| at.to_string());

    let sentence = format!(
        "{name}: {verb} the state at {at}{place} from snapshot {snapshot} (completed at {ended}): {} and {}, in \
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

    message.sentence(if dry_run {
        format!("{primary} would be the primary, on timeline {timeline}.")
    } else {
        format!(
            "{primary} is the primary now, on timeline {timeline}. Run auth servers only there."
        )
    });
    message
}

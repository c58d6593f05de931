//! `backup` and its commands: prints their results.

use std::time::Instant;

use driftless_backup::{
    BackupEntryManifest, BackupRepository, BackupVerifyReport, CompleteBackupSnapshot,
    ProductionSourceEvidence,
};
use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_teleport::change_freeze::shell_word;
use jiff::Timestamp;
use serde_json::json;

use crate::Replicator;
use crate::backup::{self, OnDemandBackup};
use crate::cli::args::{BackupArgs, BackupCommand};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::history_source::{OpenedHistorySource, window};
use crate::cli::message::{TerminalColour, UserMessage};
use crate::cli::result_printer::{ResultPrinter, columns, counted, number, reach, size};
use crate::cli::{block_on, load};
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::BackupHistory;

pub(super) fn run(options: &BackupArgs, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let Some(
        command @ (BackupCommand::Ls(args)
        | BackupCommand::Verify { archive: args, .. }
        | BackupCommand::Prune { archive: args, .. }),
    ) = &options.command
    else {
        return block_on(Box::pin(now(
            &Replicator::new(load(&options.target)?)?,
            if options.force {
                ProductionSourceEvidence::Forced
            } else if options.production {
                ProductionSourceEvidence::Declared
            } else {
                ProductionSourceEvidence::Unknown
            },
            printer,
        )));
    };
    let archive = OpenedHistorySource::load(args, load)?;
    block_on(async {
        let mut is_sound = true;
        for backup in archive.backups()? {
            let repository = backup.open()?;
            let what = format!("the backup in {}", backup.location);
            match command {
                BackupCommand::Ls(_) => waiting(what, Box::pin(list(&repository, printer))).await?,
                BackupCommand::Prune {
                    keep_within,
                    dry_run,
                    ..
                } => {
                    Box::pin(refuse_split_brain(&archive, &backup)).await?;
                    waiting(
                        what,
                        Box::pin(prune(&repository, keep_within, *dry_run, printer)),
                    )
                    .await?
                }
                BackupCommand::Verify { since, .. } => {
                    let since = since.as_deref().map(str::parse).transpose()?;
                    let since = window(since.as_ref(), None)?.since;
                    if !waiting(what, Box::pin(verify(&repository, since, printer))).await? {
                        backup::report_damage(&archive.config, &backup);
                        is_sound = false;
                    }
                }
            }
        }
        Ok(if is_sound {
            ProgramExitCode::Done
        } else {
            ProgramExitCode::Different
        })
    })
}

async fn now(
    replicator: &Replicator,
    standing: ProductionSourceEvidence,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let mut exit = ProgramExitCode::Done;
    for (pipeline, backup) in backup::configured(replicator.config())? {
        let begun = Instant::now();
        let OnDemandBackup {
            source,
            snapshot,
            files,
            members,
            unread,
            uri,
            warnings,
        } = backup::back_up(replicator.config(), &pipeline, &backup, standing).await?;
        let CompleteBackupSnapshot {
            time, items, bytes, ..
        } = snapshot;
        let seconds = begun.elapsed().as_secs_f64();
        let name = &pipeline.name;
        let value = json!({
            "name": name, "uri": uri, "at": time, "items": items, "files": files,
            "members": members, "warnings": warnings, "bytes": bytes, "seconds": seconds,
        });
        let items = number(items);
        let bytes = size(bytes);
        let files = counted(files as u64, "file");
        let text = format!(
            "{name}: backed up {items} items of {source} and {files} to {uri} ({bytes}) in {seconds:.1} s; restore \
             this state with `--at {time}`"
        );
        printer.report("done", &value, &UserMessage::of(text))?;
        for member in members {
            tracing::info!("the backup also has all of {member}");
        }
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        for error in unread {
            tracing::error!("{error}");
            exit = ProgramExitCode::Failed;
        }
    }
    Ok(exit)
}

async fn list(repository: &BackupRepository, printer: ResultPrinter) -> Result<()> {
    let (newest, snapshots) = repository.list().await?;
    let uri = repository.settings.to_string();
    let name = &newest.origin.pipeline;
    let backend = &newest.origin.backend;
    let hold = &newest.brake.hold;
    let rows = snapshots
        .iter()
        .map(|one| [one.time.to_string(), size(one.bytes), one.name.clone()]);
    let mut message = UserMessage::default();
    for row in columns(["SNAPSHOT", "SIZE", "FOLDER"], rows).lines() {
        message.verbatim(row);
    }

    let complete = newest.complete.filter(|_| !snapshots.is_empty());
    let state = if snapshots.is_empty() {
        "has no snapshot, and cannot be restored".into()
    } else {
        reach(complete)
    };
    message.sentence(format!("{name}: the backup of {backend} in {uri} {state}"));
    if let Some(hold) = hold {
        let held = format!(
            "{name}: HELD since {:.0}, because {}",
            hold.since,
            hold.cause()
        );
        message.append(UserMessage::marked(TerminalColour::Red, "HELD", held));
    }

    let members = &newest.origin.members;
    for member in members.keys() {
        message.sentence(format!("{name}: it also has {member}"));
    }

    let branches = repository.branches().await?;
    for branch in &branches {
        message.append(about_branch(branch));
    }
    let branches: Vec<_> = branches
        .iter()
        .map(|(branch, _)| &branch.settings.uri)
        .collect();
    let value = json!({
        "name": name, "uri": uri, "backend": backend, "complete": complete, "hold": hold,
        "snapshots": snapshots, "members": members, "branches": branches,
    });
    printer.result(&value, &message)
}

async fn verify(
    repository: &BackupRepository,
    since: Option<Timestamp>,
    printer: ResultPrinter,
) -> Result<bool> {
    let report = repository.verify(since).await?;
    let BackupVerifyReport {
        entries,
        snapshots,
        members,
        decrypted,
        complete,
        damage,
        warnings,
    } = &report;

    let mut message = UserMessage::default();
    for (colour, level, all) in [
        (TerminalColour::Yellow, "warning", warnings),
        (TerminalColour::Red, "error", damage),
    ] {
        for what in all {
            message.append(UserMessage::marked(
                colour,
                level,
                format!("{level}: {what}"),
            ));
        }
    }

    let (colour, verdict, advice) = match (damage.is_empty(), decrypted) {
        (false, _) => (
            TerminalColour::Red,
            "DAMAGED",
            " (`driftless backup` adds a whole snapshot, and `--since` skips older damage)",
        ),
        (true, true) => (TerminalColour::Green, "sound", ""),
        (true, false) => (
            TerminalColour::Green,
            "complete",
            " (`--identity` also checks the contents)",
        ),
    };
    let summary = format!(
        "{}: {verdict}{advice}: snapshots: {snapshots}, entries: {}",
        repository.settings,
        number(*entries)
    );
    message.append(UserMessage::marked(colour, verdict, summary));

    for (name, count) in members {
        message.sentence(format!("{name}: {} objects", number(*count)));
    }
    if complete.is_some() {
        message.sentence(format!("a restore {}", reach(*complete)));
    }
    printer
        .result(&report, &message)
        .map(|()| damage.is_empty())
}

/// This machine may know a timeline that has not reached the backup.
async fn refuse_split_brain(
    archive: &OpenedHistorySource,
    backup: &crate::config::BackupConfig,
) -> Result<()> {
    let history = BackupHistory::open(&archive.config, backup.clone(), None).await?;
    if history.timelines.ancestry().is_err() {
        return Err(Error::config("the cluster has a split brain")
            .with_remedy("Choose a side", "driftless promote")
            .during(format!("prune {}", backup.location)));
    }
    Ok(())
}

async fn prune(
    repository: &BackupRepository,
    keep_within: &str,
    is_dry_run: bool,
    printer: ResultPrinter,
) -> Result<()> {
    let since = keep_within
        .parse::<HistoryBound>()
        .ok()
        .and_then(|bound| bound.time());
    let Some(since) = since.filter(|since| *since <= Timestamp::now()) else {
        return Err(Error::config(format!(
            "cannot read --keep-within {keep_within:?}: write a period such as 30d"
        )));
    };

    let pruned = repository.prune(since, is_dry_run).await?;
    let text = format!(
        "{}: {} {} objects with {} snapshots ({}); every recovery point since {} is kept and verified",
        repository.settings,
        if is_dry_run {
            "would remove"
        } else {
            "removed"
        },
        number(pruned.objects),
        pruned.snapshots,
        size(pruned.bytes),
        pruned.horizon
    );
    printer.result(&pruned, &UserMessage::of(text))
}

/// Names the backup of a copy of the cluster.
pub(super) fn about_branch(
    (branch, newest): &(BackupRepository, BackupEntryManifest),
) -> UserMessage {
    UserMessage::of(format!(
        "a copy of the cluster in {} has its own branch, which {}; `--from {}` reads it",
        newest.origin.sites.join(" and "),
        reach(newest.complete),
        shell_word(&branch.settings.uri)
    ))
}

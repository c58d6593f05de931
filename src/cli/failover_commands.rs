//! `promote`, `failback`, `drill`, `gate`, `init --reverse` and `forget`: asks the operator, and prints the results.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use driftless_core::error::{Error, Result};
use driftless_core::model::ConsentScope;
use serde_json::json;

use crate::cli::args::{GateArgs, PromoteArgs};
use crate::cli::confirm::{PromptAnswerSource, ask};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::message::{TerminalColour, UserMessage};
use crate::cli::progress;
use crate::cli::result_printer::{ResultPrinter, line};
use crate::cli::{command_receipts, signals};
use crate::commands::cluster_confirmation::LiveBackendCause;
use crate::commands::gate;
use crate::commands::promote::PromotionReceipt;
use crate::config::{BackupKeyring, Config, PipelineConfig};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::source_health::SourceHealth;
use crate::sites::replication_direction;
use crate::{FailoverOptions, Overrides, PreparedFailover, Replicator};

#[cfg(feature = "sqlite")]
use crate::cli::args::DrillArgs;
#[cfg(feature = "sqlite")]
use crate::commands::drill::{self, AuthServerProgram, DrillBackend, DrillReport};

/// Promotes all pipelines of `replicator`, or shows what that would do.
pub(super) async fn promote(
    replicator: &Replicator,
    options: &PromoteArgs,
    identity: Option<BackupKeyring>,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let PromoteArgs {
        to,
        at,
        planned,
        accept_risk,
        accept_held,
        ..
    } = *options;
    let servers_stopped = options.servers_stopped || planned;
    let source_lost = options.source_lost || at.is_some();
    let mut given = Overrides {
        source_lost,
        servers_stopped,
        accept_risk,
        accept_held,
        ..Overrides::default()
    };
    let wanted = FailoverOptions {
        to,
        source_lost,
        at,
        identity,
        planned,
        accept_held,
        choices: options.choices.into(),
    };
    signals::exit_without_scratch()?;
    let mut failover = replicator.prepare_failover(wanted.clone()).await?;
    let mut dialogue = PromotionDialogue {
        answers: options.assume.into(),
        printer,
        shown: BTreeMap::new(),
    };

    // A dry run reads no answers, but `--yes` counts in it.
    if !planned && (!options.dry_run || options.assume.yes) {
        choose_state(
            replicator,
            options,
            wanted,
            &mut failover,
            &mut given,
            &mut dialogue,
        )
        .await?;
        given = confirm(&failover, given, &mut dialogue)?;
    }
    if given.source_lost && options.sides.target.pipelines.is_empty() {
        refuse_unnamed_clusters(replicator.config())?;
    }
    let print = |receipt: &PromotionReceipt| dialogue.print(receipt);

    if options.dry_run {
        failover.previews().try_for_each(print)?;
        failover.dry_run(given).await?;
        printer.say(&UserMessage::of(
            "Dry run: all checks passed, and nothing was changed.",
        ))?;
        return Ok(ProgramExitCode::Done);
    }
    let promoted = if planned {
        let servers: Vec<_> = failover
            .previews()
            .flat_map(|receipt| receipt.servers.clone())
            .collect();
        let is_cluster = failover
            .previews()
            .any(|receipt| !receipt.contents.cluster.is_empty());
        let who = if is_cluster {
            "auth servers"
        } else {
            "applications"
        };
        failover
            .promote_planned(
                given,
                &|is_written| Box::pin(ask_to_stop(who, &servers, is_written, printer)),
                print,
            )
            .await?
    } else {
        failover.promote(given, print).await?
    };
    let steps = promoted
        .steps()
        .await
        .inspect_err(|error| tracing::error!(%error, "cannot list the next steps; run `promote` again for them"))
        .unwrap_or_default();
    if !steps.is_empty() {
        printer.report(
            "steps",
            &json!({ "steps": steps }),
            &command_receipts::steps(&steps),
        )?;
    }
    let (hook, ()) = tokio::join!(Box::pin(promoted.run_hook()), Box::pin(promoted.notify()));
    if let Some(patience) = options.wait {
        if let Err(error) = &hook {
            tracing::error!("{error}");
        }
        promoted.wait(patience).await?.iter().try_for_each(|one| {
            printer.report(
                "confirmed",
                one,
                &command_receipts::confirmed(one, LiveBackendCause::Promotion),
            )
        })?;
    }
    hook.map(|()| ProgramExitCode::Done)
}

/// Fails if `config` has the standbys of several clusters. To give up the source of the lost one must not give up
/// the healthy ones too.
fn refuse_unnamed_clusters(config: &Config) -> Result<()> {
    let mut standbys = config.leaders();
    standbys.retain(|one| one.is_standby());
    if standbys.iter().all(|one| one.src.equals(&*standbys[0].src)) {
        return Ok(());
    }

    let mut error = Error::config(
        "cannot promote: the file has several clusters, so name each one whose source is lost",
    );
    for name in standbys.into_iter().map(PipelineConfig::cluster_name) {
        error = error.with_remedy(format!("For {name}, add"), format!("-p {name}"));
    }
    Err(error)
}

/// Shows the previews of a promotion, asks about them, and prints its receipts.
struct PromotionDialogue {
    answers: PromptAnswerSource,
    printer: ResultPrinter,
    /// The last preview of each pipeline, if it is on the screen that the receipt goes to.
    shown: BTreeMap<String, UserMessage>,
}

impl PromotionDialogue {
    /// Returns whether the answer to `question` about `previews` is yes.
    fn agrees(&mut self, previews: &[&PromotionReceipt], question: &str) -> Result<bool> {
        let is_one_screen = self.answers.can_answer()
            && std::io::stdout().is_terminal()
            && std::io::stderr().is_terminal();

        let mut subject = UserMessage::default();
        for preview in previews {
            let message = command_receipts::promotion(preview);
            if is_one_screen {
                self.shown.insert(preview.pipeline.clone(), message.clone());
            }
            subject.append(message);
        }
        subject.blank_line();
        self.answers.agrees_to(subject, question)
    }

    /// Prints a receipt, without what its preview has just said.
    fn print(&self, receipt: &PromotionReceipt) -> Result<()> {
        let mut message = command_receipts::promotion(receipt);
        if let Some(preview) = self.shown.get(&receipt.pipeline) {
            message.drop_fields_of(preview);
        }
        self.printer.report("receipt", receipt, &message)
    }
}

/// Asks the operator, or a script, to stop the auth `servers`. Replication goes on meanwhile.
async fn ask_to_stop(
    who: &str,
    servers: &[String],
    is_written: bool,
    printer: ResultPrinter,
) -> Result<()> {
    let news = if is_written {
        "The source is STILL WRITTEN."
    } else {
        "Both sides are compared."
    };
    let mut message = UserMessage::of(format!(
        "{news} Now stop the {who} of the source for good, and then answer yes."
    ));
    for server in servers {
        message.sentence(format!("  {server}"));
    }
    message.sentence(
        "This process replicates meanwhile. If it ends without a promotion, `driftless run` goes on.",
    );
    printer.report(
        "stop_servers",
        &json!({ "servers": servers, "still_written": is_written }),
        &message,
    )?;

    let (sender, answer) = tokio::sync::oneshot::channel();
    // The runtime would wait for a blocking task, even after an error.
    std::thread::spawn(move || {
        let question = "Are they stopped? Answer yes, or no to give up:";
        let words = ["y", "yes", "n", "no"];
        let is_script = !std::io::stdin().is_terminal();
        let is_clear =
            |answer: &String| is_script || answer.is_empty() || words.contains(&answer.trim());
        sender.send(std::iter::repeat_with(|| ask(question).unwrap_or_default()).find(is_clear))
    });
    match answer.await {
        Ok(Some(answer)) if ["y", "yes"].contains(&answer.trim()) => Ok(()),
        _ => Err(Error::config(
            "nothing was promoted, because the answer on stdin was not yes",
        )),
    }
}

/// Asks what becomes of held changes, and shows an earlier state. If nobody can answer, prints what is held.
async fn choose_state(
    replicator: &Replicator,
    options: &PromoteArgs,
    wanted: FailoverOptions,
    failover: &mut PreparedFailover,
    given: &mut Overrides,
    dialogue: &mut PromotionDialogue,
) -> Result<()> {
    let answers = dialogue.answers;
    let undecided = failover
        .previews()
        .find(|receipt| {
            (receipt.awaits_choice()
                || (receipt.held.is_some()
                    && !receipt.promoted
                    && receipt.recovery_point.is_none()
                    && !given.source_lost
                    && receipt.held_left_out))
                && !given.accept_held
        })
        .cloned();
    if let Some(preview) = &undecided {
        let question = "Use the state before the damage (--source-lost)?";
        if !answers.can_answer() {
            dialogue.print(preview)?;
        } else if dialogue.agrees(&[preview], question)? {
            given.source_lost = true;
            *failover = replicator
                .prepare_failover(FailoverOptions {
                    source_lost: true,
                    ..wanted
                })
                .await?;
        } else if preview.awaits_choice() {
            given.accept_held =
                answers.agrees("Apply all held changes, and promote that state?")?;
        }
    }
    // The operator has not seen this state yet, and cannot choose another one afterwards.
    if given.source_lost
        && !options.source_lost
        && answers.can_answer()
        && failover.admit(*given).is_ok()
    {
        let open: Vec<_> = failover
            .previews()
            .filter(|one| !one.promoted && one.objects.is_none())
            .collect();
        if !open.is_empty() && !dialogue.agrees(&open, "Promote this state, without the source?")? {
            return Err(Error::config(
                "nothing was promoted, because the answer was no",
            ));
        }
    }
    Ok(())
}

/// Asks the operator to confirm that the sources are lost, and that the auth servers are stopped. Asks nothing that an
/// option has answered, and nothing at all if no answer would help.
fn confirm(
    failover: &PreparedFailover,
    mut given: Overrides,
    dialogue: &mut PromotionDialogue,
) -> Result<Overrides> {
    let open = || {
        failover
            .previews()
            .filter(|receipt| !receipt.promoted && receipt.objects.is_none())
    };
    let is_written = open().any(|receipt| receipt.source == SourceHealth::Written);
    if given.source_lost
        || is_written
        || failover
            .admit(Overrides {
                source_lost: true,
                servers_stopped: true,
                ..given
            })
            .is_err()
    {
        return Ok(given);
    }

    let lost: Vec<_> = open().filter(|receipt| !receipt.source_used).collect();
    let question = "Promote the replica without the source? Changes that only the source has will never be merged.";
    given.source_lost = !lost.is_empty() && dialogue.agrees(&lost, question)?;

    let used: Vec<_> = open()
        .filter(|receipt| receipt.source_used && !receipt.servers.is_empty())
        .collect();
    let question =
        "These auth servers may still write to the source. Have you stopped them for good?";
    given.servers_stopped =
        given.servers_stopped || (!used.is_empty() && dialogue.agrees(&used, question)?);
    Ok(given)
}

/// Shows what the brake holds. Accepts all of it after a yes; if nobody can answer, only what the holds name.
pub(super) async fn resume(
    replicator: &Replicator,
    answers: PromptAnswerSource,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let replicator = replicator.oriented().await?;
    let resumption = replicator.prepare_resume().await?;
    for preview in resumption.previews() {
        printer.report("held", preview, &command_receipts::hold_preview(preview))?;
    }
    resumption.admit()?;

    let mut consent = ConsentScope::Named;
    if answers.can_answer() && resumption.previews().next().is_some() {
        if !answers.agrees("Apply all of this to the replica?")? {
            return Err(Error::config(
                "nothing was accepted, because the answer was no",
            ));
        }
        consent = ConsentScope::Shown;
    }

    let all = resumption.accept(consent).await?;
    for (name, held) in &all {
        let preview = resumption.previews().find(|preview| preview.name == *name);
        let text = match preview.map_or(consent, |preview| preview.consent(consent)) {
            ConsentScope::Shown => format!("{name}: accepted; `driftless run` applies the changes"),
            ConsentScope::Named => format!(
                "{name}: accepted what HELD names; `driftless run` applies it, and holds again for any other damage"
            ),
        };
        let message = UserMessage::marked(TerminalColour::Green, "accepted", text);
        printer.report("resumed", &json!({ "name": name, "held": held }), &message)?;
    }
    let alarms = replicator.clear_alarms().await?;
    for (name, alarm) in &alarms {
        printer.report(
            "alarm_cleared",
            &json!({ "name": name, "alarm": alarm }),
            &UserMessage::of(format!("{name}: alarm cleared; {alarm}")),
        )?;
    }
    if all.is_empty() && alarms.is_empty() {
        printer.say(&UserMessage::of("The brake holds nothing."))?;
    }
    Ok(ProgramExitCode::Done)
}

pub(super) async fn failback(
    replicator: &Replicator,
    print_iam: bool,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    if print_iam {
        let config = replicator.config();

        crate::commands::iam_policies::policies(&[
            config,
            &replication_direction::all_reversed(config)?,
        ])?
        .iter()
        .try_for_each(|policy| printer.policy(policy))?;
        return Ok(ProgramExitCode::Done);
    }
    let config = replicator.config();
    let rows = config.pipelines.iter().map(|one| &one.name);
    let names = rows.chain(config.object_pipelines.iter().map(|one| &one.name));
    let shown = Vec::from_iter(names.map(|name| LiveStatus::new(name)));
    let all = progress::during(
        shown.clone(),
        !printer.json,
        replicator.failback_showing(&shown),
    )
    .await?;
    all.iter()
        .try_for_each(|one| printer.report("failback", one, &command_receipts::failed_back(one)))?;
    printer.say(&command_receipts::after_failback(
        all.iter().any(|one| one.reversed),
    ))?;
    Ok(ProgramExitCode::Done)
}

#[cfg(feature = "sqlite")]
pub(super) async fn drill(
    archive: &super::OpenedHistorySource,
    options: &DrillArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let stopped = signals::listen_quietly()?;
    let mut hangup = signals::hangup()?;
    let program = AuthServerProgram {
        teleport: &options.teleport,
        license: options.license.as_deref(),
    };
    let mut exit = ProgramExitCode::Done;
    let mut report = |rehearsal: DrillReport| {
        if !rehearsal.passed {
            exit = ProgramExitCode::Failed;
        }
        printer.report("drill", &rehearsal, &command_receipts::drill(&rehearsal))
    };

    let backend = if options.real_backend {
        DrillBackend::Real
    } else {
        DrillBackend::Local
    };
    let rehearsing = async {
        if let Some(backup) = archive.backup()? {
            if backend == DrillBackend::Real {
                return Err(Error::config(
                    "cannot use `--real-backend` with a backup: it needs the server of a replica; leave out one of the two",
                ));
            }

            return report(
                Box::pin(drill::of_backup(
                    &archive.config,
                    backup,
                    program,
                    stopped.clone(),
                ))
                .await?,
            );
        }

        let written = super::require_rows(archive.config.without_captures()?)?;
        let oriented = Replicator::new(written)?.oriented().await?;
        let config = oriented.config();
        // Skip audit pipelines, unless there is no other: an auth server needs no old audit events to start.
        for slices in config
            .replicas()
            .into_iter()
            .filter(|slices| !slices[0].is_audit() || config.replicas().len() == 1)
        {
            report(
                Box::pin(drill::drill(
                    config,
                    slices,
                    program,
                    backend,
                    stopped.clone(),
                ))
                .await?,
            )?;
        }
        Ok(())
    };
    let mut rehearsing = Box::pin(rehearsing);
    tokio::select! {
        done = &mut rehearsing => done?,
        _ = hangup.recv() => {
            stopped.cancel();
            rehearsing.as_mut().await?;
        }
    }
    drop(rehearsing);
    Ok(exit)
}

/// Says whether the `dst` of the file is live, whichever way the pipelines run: the standby's servers ask.
pub(super) async fn gate(
    config: &Config,
    options: &GateArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let mut has_logged = false;
    loop {
        match Box::pin(gate::gate(config)).await {
            Ok(gate::StartupGateDecision::Open { is_confirmed }) => {
                let state = if is_confirmed {
                    "open"
                } else {
                    "open (unconfirmed)"
                };
                printer.event(
                    "gate",
                    &json!({ "open": true, "confirmed": is_confirmed }),
                    &line(format!("{state}: an auth server may start here")),
                )?;
                return Ok(ProgramExitCode::Done);
            }
            Ok(gate::StartupGateDecision::Closed { pipeline, reason }) if !options.wait => {
                let value = json!({
                    "open": false,
                    "pipeline": pipeline,
                    "reason": format!("{reason:#}"),
                    "remedies": reason.remedies(),
                });
                let mut message = UserMessage::marked(
                    TerminalColour::Red,
                    "closed",
                    format!("closed: {reason:#}"),
                );
                message.remedies(reason.remedies());
                printer.report("gate", &value, &message)?;
                return Ok(ProgramExitCode::Failed);
            }
            Err(error) if !options.wait || !error.kind().is_transient() => return Err(error),
            Ok(gate::StartupGateDecision::Closed { reason, .. }) | Err(reason) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::info!(
                        "waiting until `driftless promote` has made this the live backend: {reason:#}"
                    );
                }
            }
        }
        Box::pin(gate::wait_for_news(config)).await?;
    }
}

/// Fails unless every destination is the live backend.
pub(super) async fn refuse_replicas(config: &Config) -> Result<ProgramExitCode> {
    // Until the promotion, the source is the live store. A reversed pipeline would overwrite it.
    match Box::pin(gate::gate(config)).await? {
        gate::StartupGateDecision::Open { .. } => Ok(ProgramExitCode::Done),
        gate::StartupGateDecision::Closed { pipeline, reason } => {
            Err(reason.during(format!("reverse {pipeline}")))
        }
    }
}

/// Writes `text` to the new file `output`, or else prints it. The file, or the one that stdout is redirected to, gets
/// the owner and the mode of `original`, because it has the same passwords.
pub(super) fn write_like(
    original: &Path,
    output: Option<&Path>,
    text: &str,
    printer: ResultPrinter,
) -> Result<()> {
    if let Some(output) = output {
        return crate::commands::init::save(output, text).map(|file| protect_like(original, &file));
    }
    if let Ok(stdout) = std::io::stdout().as_fd().try_clone_to_owned() {
        protect_like(original, &stdout.into());
    }
    printer.text(text)
}

fn protect_like(original: &Path, output: &File) {
    let Ok(original) = original.metadata() else {
        return;
    };
    if output.metadata().is_ok_and(|output| output.is_file()) && original.is_file() {
        // Only root may change a file's owner. If that fails, the group may differ too, so give it no access.
        let has_owner = fchown(output, Some(original.uid()), Some(original.gid())).is_ok();
        drop(output.set_permissions(std::fs::Permissions::from_mode(
            original.mode() & if has_owner { 0o666 } else { 0o606 },
        )));
    }
}

pub(super) async fn forget(
    replicator: &Replicator,
    answers: PromptAnswerSource,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let confirm = |journals: &[std::path::PathBuf]| {
        let mut listed = UserMessage::default();
        for folder in journals {
            listed.verbatim(format!("  {}", folder.display()));
        }

        let question = "These journals have the history for `show`, `restore` and `promote --at`. Delete them?";
        if answers.can_answer() && !answers.agrees_to(listed, question)? {
            return Err(Error::config(
                "nothing was removed, because the answer was no",
            ));
        }
        Ok(())
    };

    for (name, what) in replicator.forget(confirm).await? {
        printer.report(
            "forgotten",
            &json!({ "name": name, "what": what }),
            &UserMessage::of(format!("{name}: {what}")),
        )?;
    }
    Ok(ProgramExitCode::Done)
}

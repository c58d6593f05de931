//! `promote`, `drill`, `gate`, `reverse` and `forget`: prints their results. `promote` first asks for confirmation if
//! the source does not answer, or if auth servers may still write to it.

use std::fs::File;
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use driftless_core::error::{Error, Result};
use driftless_teleport::cluster::Contents;
use futures_util::future::join_all;
use serde_json::json;

#[cfg(feature = "sqlite")]
use crate::cli::args::Drill;
use crate::cli::args::{Gate, Promote};
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, number};
#[cfg(feature = "sqlite")]
use crate::cli::signals;
use crate::config::Config;
#[cfg(feature = "sqlite")]
use crate::ops::drill::{self, Program, Rehearsal};
use crate::ops::promote::{self, Receipt, Source};
use crate::ops::route::Route;
use crate::{Permissions, Replicator, ops};

/// Promotes all pipelines of `replicator`, or shows what that would do.
pub(super) async fn promote(replicator: &Replicator, options: &Promote, printer: Printer) -> Result<Exit> {
    let failover = replicator.prepare_failover().await?;
    let print = |receipt: &Receipt| {
        let text = match receipt.objects {
            Some(_) => objects_text(receipt),
            None if options.dry_run => dry_run_text(receipt),
            None => text(receipt),
        };
        printer.event("receipt", receipt, &text)
    };
    if options.dry_run {
        failover.previews().iter().try_for_each(print)?;
        let may = failover.previews().iter().all(|receipt| receipt.refusals.is_empty());
        return Ok(if may { Exit::Done } else { Exit::Failed });
    }
    let confirmed = confirm(failover.previews(), options)?;
    failover.promote(confirmed, print).await.map(|()| Exit::Done)
}

/// Asks the operator to confirm that the sources are lost, and that the auth servers are stopped. Skips a question that
/// does not apply, or that an option answers.
fn confirm(receipts: &[Receipt], options: &Promote) -> Result<Permissions> {
    let open = || {
        receipts.iter().filter(|receipt| !receipt.promoted && receipt.objects.is_none() && receipt.refusals.is_empty())
    };
    let lost: String = open().filter(|receipt| receipt.source == Source::Lost).map(dry_run_text).collect();
    let question = format!(
        "{lost}\nThe source does not answer. Make the replica your cluster now? Changes that only the source has will \
         never be merged."
    );
    let source_lost = lost.is_empty() || options.source_lost || ask_yes_no("--source-lost", &question)?;
    let used = || open().filter(|receipt| !receipt.servers.is_empty());
    let servers: Vec<String> = used().flat_map(|receipt| receipt.servers.clone()).collect();
    let question = format!(
        "{}\nThese auth servers may still write to the source: {}.\nHave you stopped them for good?",
        used().map(dry_run_text).collect::<String>(),
        servers.join("; ")
    );
    let servers_stopped = servers.is_empty() || options.servers_stopped || ask_yes_no("--servers-stopped", &question)?;
    Ok(Permissions { source_lost, servers_stopped, ..Permissions::default() })
}

/// Formats the receipt of a pipeline that copies objects.
fn objects_text(receipt: &Receipt) -> String {
    let Receipt { pipeline, last_change, objects, .. } = receipt;
    let what = match (objects.as_ref().and_then(|objects| objects.count), last_change) {
        (Some(count), _) if receipt.warnings.is_empty() => {
            format!("has all {} objects of the source", number(count))
        }
        (Some(count), _) => format!("has {} objects of the source", number(count)),
        (None, Some(until)) => format!("has every object up to {until}; later ones may be missing"),
        (None, None) => "may be incomplete: no driftless process on this machine has finished copying".to_owned(),
    };
    let source = receipt.source_error.iter().map(|error| format!("  source          does not answer: {error}\n"));
    let warnings = receipt.warnings.iter().map(|warning| format!("  WARNING         {warning}\n"));
    format!("{pipeline}: the replica {what}\n{}", source.chain(warnings).collect::<String>())
}

/// Asks `question` at the terminal, and returns whether the answer is yes. Returns false if there is no terminal.
/// `option` is the command-line flag that answers yes. If reading the answer fails, the error suggests that flag.
pub(super) fn ask_yes_no(option: &str, question: &str) -> Result<bool> {
    let (input, mut output) = (std::io::stdin(), std::io::stderr());
    if !input.is_terminal() {
        return Ok(false);
    }
    let mut answer = String::new();
    let exchange = write!(output, "{question} Type yes: ").and_then(|()| output.flush());
    exchange.and_then(|()| input.lock().read_line(&mut answer)).map_err(|error| {
        Error::config(format!("cannot read your answer at the terminal; add `{option}` instead")).because(error)
    })?;
    Ok(answer.trim().eq_ignore_ascii_case("yes"))
}

#[cfg(feature = "sqlite")]
pub(super) async fn drill(config: &Config, options: &Drill, printer: Printer) -> Result<Exit> {
    let (stopped, mut hangup) = (signals::listen_quietly()?, signals::hangup()?);
    let program = Program { teleport: &options.teleport, license: options.license.as_deref() };
    let mut exit = Exit::Done;
    // Skip audit pipelines, unless there is no other: an auth server needs no old audit events to start.
    for pipeline in config.pipelines.iter().filter(|one| !one.is_audit() || config.pipelines.len() == 1) {
        let rehearsal = tokio::select! {
            done = Box::pin(drill::drill(config, pipeline, program, stopped.clone())) => done?,
            _ = hangup.recv() => return Err(Error::transient("cannot finish the drill: the terminal was closed")),
        };
        if !rehearsal.passed {
            exit = Exit::Failed;
        }
        printer.event("drill", &rehearsal, &drill_text(&rehearsal))?;
    }
    Ok(exit)
}

/// Formats the result of a drill.
#[cfg(feature = "sqlite")]
fn drill_text(rehearsal: &Rehearsal) -> String {
    let Rehearsal { pipeline, passed, problems, warnings, contents, start_seconds, seconds } = rehearsal;
    let mut lines = vec![match passed {
        true => format!("{pipeline}: PASSED in {seconds:.0} s. An auth server ran your cluster on a scratch copy."),
        false => format!("{pipeline}: FAILED after {seconds:.0} s."),
    }];
    lines.extend(problems.iter().map(|problem| format!("  PROBLEM         {problem}")));
    lines.extend((*start_seconds > 0.0).then(|| format!("  auth server     ready after {start_seconds:.0} s")));
    lines.extend(contents_lines(contents));
    lines.extend(warnings.iter().map(|warning| format!("  WARNING         {warning}")));
    lines.push("The drill has removed everything that it created.".to_owned());
    lines.join("\n") + "\n"
}

pub(super) async fn gate(config: &Config, options: &Gate, printer: Printer) -> Result<Exit> {
    let mut has_logged = false;
    loop {
        let mut closed = None;
        let read = |pipeline| async move { promote::promotion::read(&Route::open(config, pipeline)?).await };
        for (pipeline, promotion) in config.pipelines.iter().zip(join_all(config.pipelines.iter().map(read)).await) {
            match promotion {
                Ok(Some(_)) => {}
                Err(error) if !options.wait || !error.fault().is_transient() => return Err(error),
                Ok(None) | Err(_) => closed = Some(&pipeline.name),
            }
        }
        let Some(name) = closed else {
            printer.event("gate", &json!({ "open": true }), "open: an auth server may start here\n")?;
            return Ok(Exit::Done);
        };
        if !options.wait {
            let what = format!("closed: {name} is still a replica; `driftless promote` makes it the live backend\n");
            printer.event("gate", &json!({ "open": false, "pipeline": name }), &what)?;
            return Ok(Exit::Failed);
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!("waiting until `driftless promote` has made {name} the live backend");
        }
        tokio::time::sleep(config.timing.periods.gate).await;
    }
}

/// Prints `text`, the reversed configuration, if every destination is the live store.
pub(super) async fn reverse(config: &Config, text: Result<String>, printer: Printer) -> Result<Exit> {
    for pipeline in &config.pipelines {
        // Until the promotion, the source is the live store. A reversed pipeline would overwrite it.
        if promote::promotion::read(&Route::open(config, pipeline)?).await?.is_none() {
            return Err(Error::config(format!(
                "cannot reverse {}: the destination is still a replica; make it the live backend first, with \
                 `driftless promote`",
                pipeline.name
            )));
        }
    }
    printer.text(&text?).map(|()| Exit::Done)
}

/// If stdout is redirected to a file, gives that file the owner and the mode of the configuration file `original`. The
/// output of `reverse` needs this protection, because it contains the same passwords as `original`.
pub(super) fn protect_like(original: &Path) {
    let output = std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
    let (Ok(output), Ok(original)) = (output, original.metadata()) else { return };
    if output.metadata().is_ok_and(|output| output.is_file()) && original.is_file() {
        // Only root may change a file's owner. If that fails, the group may differ too, so give it no access.
        let has_owner = fchown(&output, Some(original.uid()), Some(original.gid())).is_ok();
        drop(
            output.set_permissions(std::fs::Permissions::from_mode(
                original.mode() & if has_owner { 0o666 } else { 0o606 },
            )),
        );
    }
}

pub(super) async fn forget(config: &Config, printer: Printer) -> Result<Exit> {
    for (name, what) in ops::forget::forget(config).await? {
        printer.event("forgotten", &json!({ "name": name, "what": what }), &format!("{name}: {what}\n"))?;
    }
    Ok(Exit::Done)
}

/// Formats what a promotion would do.
fn dry_run_text(receipt: &Receipt) -> String {
    let Receipt { pipeline, refusals, promoted, .. } = receipt;
    let verdict = match refusals.first() {
        _ if *promoted => "is the live backend already".to_owned(),
        None => "can be promoted".to_owned(),
        Some(why) => format!("can NOT be promoted: {why}"),
    };
    format!("{pipeline}: the replica {verdict}\n{}", facts(receipt))
}

fn facts(receipt: &Receipt) -> String {
    let source = match (&receipt.source, &receipt.source_error) {
        (Source::Answers, _) => "answers".to_owned(),
        (Source::Lost, error) => format!("does not answer: {}", error.as_deref().unwrap_or("it is lost")),
    };
    let risk = match (receipt.source, receipt.data_at_risk_seconds, &receipt.last_change) {
        (Source::Answers, ..) if !receipt.promoted => "none: the last changes are copied first".to_owned(),
        (Source::Answers, ..) => "none".to_owned(),
        (_, Some(seconds), Some(until)) => {
            format!("changes of the last {seconds:.0} s may be missing; the replica is complete up to {until}")
        }
        _ => "unknown: no driftless process on this machine has followed the source".to_owned(),
    };
    let mut lines = vec![format!("  source          {source}"), format!("  data at risk    {risk}")];
    lines.extend(contents_lines(&receipt.contents));
    let servers = if receipt.promoted { "must be stopped" } else { "still running? " };
    lines.extend(receipt.servers.iter().map(|server| format!("  {servers} {server}")));
    lines.extend(receipt.warnings.iter().map(|warning| format!("  WARNING         {warning}")));
    lines.join("\n") + "\n"
}

/// Formats the cluster name, item counts and authorities of a store. Returns no lines if `contents` is empty, as for
/// data that is not Teleport's.
fn contents_lines(contents: &Contents) -> Vec<String> {
    if *contents == Contents::default() {
        return Vec::new();
    }
    let classes: Vec<_> = contents.classes.iter().map(|(class, count)| format!("{} {class}", number(*count))).collect();
    let mut lines = vec![
        format!("  cluster         {}", if contents.cluster.is_empty() { "none" } else { &contents.cluster }),
        match contents.items {
            Some(items) => format!("  items           {}: {}", number(items), classes.join(", ")),
            None => "  items           not counted, because that would take too long".to_owned(),
        },
    ];
    let own = contents.authorities.iter().filter(|one| one.cluster == contents.cluster);
    lines.extend(own.flat_map(|one| one.pins.iter().map(move |pin| format!("  authority       {} {pin}", one.kind))));
    lines
}

/// Formats the receipt of a promotion and the next steps.
fn text(receipt: &Receipt) -> String {
    let Receipt { pipeline, seconds, contents, promoted_at, .. } = receipt;
    let what = match promoted_at {
        Some(at) => format!("is the live backend since {at}. This command has changed nothing. At that time:"),
        None => {
            format!(
                "PROMOTED in {seconds:.1} s. The replica is the live backend now, and driftless writes nothing there."
            )
        }
    };
    let facts = facts(receipt);
    if contents.cluster.is_empty() {
        return format!("{pipeline}: {what}\n{facts}");
    }
    let storage: String = receipt.storage.iter().map(|(key, value)| format!("         {key}: {value}\n")).collect();
    let values = receipt.chart_values.iter().map(|(key, value)| format!(" --set {key}={value}"));
    let chart = match values.collect::<String>() {
        values if values.is_empty() => values,
        values => format!("     With the Helm chart teleport-cluster, use:{values}\n"),
    };
    format!(
        "{pipeline}: {what}\n{facts}\nNext, on each auth server (step 3 of docs/failover.md):\n\
         \x20 1. Remove `proc` in its `data_dir`:      rm -rf /var/lib/teleport/proc\n\
         \x20 2. In teleport.yaml, keep `cluster_name: {}`. Under `storage:`, set these keys, and remove all \
         others except those that begin with `audit_`:\n\
         {storage}{chart}\
         \x20 3. Let the server read and write that storage. `driftless check --print-iam` prints the policy for AWS.\n\
         \x20 4. Start it:                           systemctl enable --now teleport\n\
         \x20 5. Compare the pin of `host` with the one above: tctl status\n\
         Then point the cluster's public address to the load balancer here, which needs a certificate for that \
         address.\nWhen the old region is back, start no auth server there, and follow docs/survive-a-region.md.\n",
        contents.cluster
    )
}

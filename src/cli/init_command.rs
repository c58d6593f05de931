//! `init`: asks whether `run` may turn on a DynamoDB stream, then prints the configuration, warnings and next steps.

use std::io::Write as _;

use driftless_backup::BackupKeyring;
use driftless_core::error::{Error, Result};
use driftless_teleport::init::{ClusterFileFormat, InitBackupOptions, InitRequest};
use serde_json::json;

use crate::cli::args::InitArgs;
use crate::cli::confirm::PromptAnswerSource;
use crate::cli::message::UserMessage;
use crate::cli::result_printer::ResultPrinter;
use crate::commands::init;
use crate::commands::journal_key::JournalKeyFile;

const ABOUT_STREAMS: &str = "\
driftless follows audit events through the stream of their DynamoDB table, which Teleport does not turn on. AWS bills \
the requests that read it.";

pub(super) fn run(options: &InitArgs, printer: ResultPrinter) -> Result<()> {
    let input = match (&options.teleport_config, &options.helm_values) {
        (Some(file), _) => (ClusterFileFormat::TeleportConfig, file.as_path()),
        (None, Some(file)) => (ClusterFileFormat::HelmValues, file.as_path()),
        (None, None) => {
            return Err(Error::bug(
                "cannot run `init`: the command line names no cluster",
            ));
        }
    };
    let backup = options
        .backup_to
        .as_deref()
        .map(|uri| (uri, BackupKeyring::generate()));
    let key = JournalKeyFile::locate(options.output.as_deref())?;
    let key_path = key.path();
    let request = InitRequest {
        backup: backup
            .as_ref()
            .map(|(uri, (_, recipient))| InitBackupOptions {
                uri,
                recipient: recipient.reveal(),
            }),
        journal_key: &key_path,
        input,
        standby: options.standby.as_deref(),
        to_state: options.to_state.as_deref(),
        to_audit: &options.to_audit,
        to_recordings: options.to_recordings.as_deref(),
        output: options.output.as_deref(),
        gate_image: options.gate_image.as_deref(),
    };
    let (written, is_new_key) = init::init(&request, &key, || {
        if options.enable_streams {
            return Ok(true);
        }
        let question = "May `driftless run` turn on the stream?";
        PromptAnswerSource::from(options.assume).agrees_to(UserMessage::of(ABOUT_STREAMS), question)
    })?;
    for warning in &written.warnings {
        tracing::warn!("{warning}");
    }
    if let Some((uri, (identity, _))) = &backup {
        hand_over(
            uri,
            identity.reveal(),
            &written.files,
            options.output.as_ref().map(|_| printer),
        )?;
    }
    // The files that a side names may exist only where driftless will run.
    let variables = options.output.as_deref().and_then(|file| {
        init::save_terraform_variables(file)
            .inspect_err(|error| tracing::warn!(%error, "no variables for Terraform were written"))
            .ok()?
    });
    let file = options
        .output
        .as_ref()
        .map(|file| file.display().to_string());
    match &file {
        None => printer.text(&written.text)?,
        Some(file) => printer.event(
            "done",
            &json!({ "file": file, "standby": written.standby.as_ref().map(|(file, _)| file.display().to_string()), "journal_key": key_path.display().to_string(), "pipelines": written.pipelines, "warnings": written.warnings }),
            &format!("wrote {file} with these pipelines: {}\n", written.pipelines.join(", ")),
        )?,
    }
    if let Some((file, _)) = written.standby.as_ref().filter(|_| !printer.json) {
        printer.text(&format!(
            "wrote {} for the standby's auth servers: your file, with the replica's addresses\n",
            file.display()
        ))?;
    }
    if !printer.json {
        if let Some(file) = variables {
            printer.text(&format!(
                "wrote {} for the Terraform module\n",
                file.display()
            ))?;
        }
        let (next, file) = file
            .as_deref()
            .map_or(("Save this as clone.yaml. Then", "clone.yaml"), |file| {
                ("Next", file)
            });
        let key_path = key_path.display();
        let about_key = if is_new_key {
            format!("wrote {key_path}, the key that encrypts the journals")
        } else {
            format!("the journals use the existing key in {key_path}")
        };
        // If stderr is closed, the configuration is complete anyway.
        drop(writeln!(
            std::io::stderr(),
            "{about_key}\n{next}:\n  driftless check -c {file}\n  driftless run -c {file}"
        ));
    }
    Ok(())
}

/// Shows the identity of a new backup, and how to protect its bucket. Without `printer`, stdout is for the file.
fn hand_over(
    uri: &str,
    identity: &str,
    files: &[std::path::PathBuf],
    printer: Option<ResultPrinter>,
) -> Result<()> {
    let files: Vec<_> = files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let mut text = format!(
        "Only this identity can read the backup. It is stored nowhere, and never shown again.\nSave these two lines as a \
         file, away from this cluster and its cloud account:\n\n# driftless restore --from {} --identity FILE --to \
         sqlite:///DIR --files-to DIR\n{identity}\n\nThe backup also has these files:\n",
        driftless_teleport::change_freeze::shell_word(uri)
    );
    text.extend(files.iter().map(|file| format!("  {file}\n")));
    let protection = init::protection(uri);
    if let Some((policy, [first, second])) = &protection {
        text += &format!(
            "Create the bucket, and lock it, so that nobody can delete an object for 30 days:\n  {first}\n"
        );
        text += &format!("  {second}\nAllow driftless only this:\n  {policy}\n");
    }
    let (policy, lock) = protection.unzip();
    match printer {
        Some(printer) => printer.event(
            "backup",
            &json!({"identity": identity, "files": files, "policy": policy, "lock": lock}),
            &(text + "\n"),
        ),
        None => writeln!(std::io::stderr(), "{text}")
            .map_err(|error| Error::config("cannot show the identity").because(error)),
    }
}

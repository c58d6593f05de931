//! `init`: asks whether `run` may turn on a DynamoDB stream, then prints the configuration, warnings and next steps.

use std::io::Write as _;
use std::path::Path;

use driftless_backup::BackupKeyring;
use driftless_core::error::{Error, Result};
use driftless_core::yaml::SecretString;
use driftless_core::yaml::variable_expansion::read_text;
use driftless_teleport::init::{ClusterFileFormat, InitBackupOptions, InitRequest, configuration};
use serde_json::json;

use crate::cli::args::InitArgs;
use crate::cli::confirm::PromptAnswerSource;
use crate::cli::message::UserMessage;
use crate::cli::result_printer::ResultPrinter;
use crate::commands::init;
use crate::commands::journal_key::JournalKeyFile;
use crate::pipeline_ownership;
use crate::service_setup;

const ABOUT_STREAMS: &str = "\
driftless follows audit events through the stream of their DynamoDB table, which Teleport does not turn on. AWS bills \
the requests that read it.";

/// The keys of a new backup.
struct NewBackup<'a> {
    uri: &'a str,
    recipients: Vec<String>,
    /// Set unless the user has brought recipients.
    identity: Option<SecretString>,
}

impl<'a> NewBackup<'a> {
    /// `named` has the values of `--recipient`.
    fn new(uri: &'a str, named: &[String]) -> Result<Self> {
        if named.is_empty() {
            let (identity, recipient) = BackupKeyring::generate();
            let recipients = vec![recipient.reveal().to_owned()];
            return Ok(Self {
                uri,
                recipients,
                identity: Some(identity),
            });
        }
        // No error repeats the value, which may be a secret key.
        let refused = |why: &str| Error::config(format!("cannot read `--recipient`: {why}"));
        let read = |value: &String| {
            if value.starts_with("age1") {
                return Ok(value.clone());
            }
            read_text(Path::new(value))
                .map_err(|why| refused(&format!("it is no key (age1…), and as a file: {why}")))
        };
        let texts = named.iter().map(read).collect::<Result<Vec<_>>>()?;
        let keys = BackupKeyring::of_recipients(&texts).ok_or_else(|| {
            refused("it must have 1 to 32 public keys that begin with age1; `age-keygen -y FILE` prints that of an identity")
        })?;
        Ok(Self {
            uri,
            recipients: keys.recipients(),
            identity: None,
        })
    }
}

pub(super) fn run(options: &InitArgs, printer: ResultPrinter) -> Result<()> {
    let input = match (&options.teleport_config, &options.helm_values) {
        (Some(file), _) => Some((ClusterFileFormat::TeleportConfig, file.as_path())),
        (None, Some(file)) => Some((ClusterFileFormat::HelmValues, file.as_path())),
        (None, None) => None,
    };
    let backup = options
        .backup_to
        .as_deref()
        .map(|uri| NewBackup::new(uri, &options.recipient))
        .transpose()?;
    let backup_options = || {
        backup.as_ref().map(
            |NewBackup {
                 uri, recipients, ..
             }| InitBackupOptions { uri, recipients },
        )
    };
    let new_file = options
        .output
        .as_deref()
        .or(options.service.then_some(Path::new(service_setup::CONFIG)));
    let output = options.add_to.as_deref().or(new_file);
    let key = JournalKeyFile::locate(output)?;
    let key_path = key.path();
    let host = pipeline_ownership::host();
    let request = input.map(|input| InitRequest {
        backup: backup_options(),
        journal_key: &key_path,
        host: &host,
        input,
        standby: options.standby.as_deref(),
        to_state: options.to_state.as_deref(),
        to_audit: &options.to_audit,
        to_recordings: options.to_recordings.as_deref(),
        output,
        gate_image: options.gate_image.as_deref(),
    });
    let may_enable_streams = || {
        if options.enable_streams {
            return Ok(true);
        }
        let question = "May `driftless run` turn on the stream?";
        PromptAnswerSource::from(options.assume).agrees_to(UserMessage::of(ABOUT_STREAMS), question)
    };

    if let Some(file) = &options.add_to {
        let written = match &request {
            Some(request) => configuration(request, may_enable_streams)?,
            None => {
                init::without_cluster(options.to_state.as_deref(), backup_options(), &key_path)?
            }
        };
        let extended = init::add(file, &written, &key, options.service)?;
        for warning in written
            .warnings
            .iter()
            .filter(|one| !one.starts_with("only in the backup"))
            .chain(&extended.warnings)
        {
            tracing::warn!("{warning}");
        }
        if let Some(backup) = &backup {
            hand_over(backup, &written.files, Some(printer))?;
        }
        let file = file.display().to_string();
        let restart = if options.service {
            "systemctl daemon-reload && systemctl restart driftless".to_owned()
        } else {
            format!("driftless run -c {file}    # after you have stopped the running one")
        };
        return printer.event(
            "done",
            &json!({ "file": file, "added": extended.added }),
            &format!(
                "changed {file}: added {}\nNext:\n  driftless check -c {file}\n  {restart}\n",
                extended.added.join(", ")
            ),
        );
    }

    let request = request
        .ok_or_else(|| Error::bug("cannot run `init`: the command line names no cluster"))?;
    let (written, is_new_key) = init::init(&request, &key, options.service, may_enable_streams)?;
    for warning in &written.warnings {
        tracing::warn!("{warning}");
    }
    if let Some(backup) = &backup {
        hand_over(backup, &written.files, new_file.map(|_| printer))?;
    }
    // The files that a side names may exist only where driftless will run.
    let variables = new_file.and_then(|file| {
        init::save_terraform_variables(file)
            .inspect_err(|error| tracing::warn!(%error, "no variables for Terraform were written"))
            .ok()?
    });
    let file = new_file.map(|file| file.display().to_string());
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
        let start = if options.service {
            "systemctl enable --now driftless".to_owned()
        } else {
            format!("driftless run -c {file}")
        };
        // If stderr is closed, the configuration is complete anyway.
        drop(writeln!(
            std::io::stderr(),
            "{about_key}\n{next}:\n  driftless check -c {file}\n  {start}"
        ));
    }
    Ok(())
}

/// Shows the identity of a new backup, and how to protect its bucket. Without `printer`, stdout is for the file.
fn hand_over(
    backup: &NewBackup<'_>,
    files: &[std::path::PathBuf],
    printer: Option<ResultPrinter>,
) -> Result<()> {
    let files: Vec<_> = files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let uri = backup.uri;
    let identity = backup.identity.as_ref().map(SecretString::reveal);
    let mut text = String::new();
    if let Some(identity) = identity {
        text += &format!(
            "Only this private key (an age identity) can read the backup. It is stored nowhere, and never shown again.\nSave these two lines as a \
             file, away from this cluster and its cloud account:\n\n# driftless restore --from {} --identity FILE --to \
             src --production\n{identity}\n\n",
            driftless_teleport::change_freeze::shell_word(uri)
        );
    }
    if !files.is_empty() {
        text += "The backup also has these files:\n";
    }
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

//! `tail`: prints each change on one line, until it is interrupted or nobody reads on.

use driftless_core::convert::column_reader::text;
use driftless_core::error::Result;
use driftless_core::model::{ChangeOp, DatasetKind, RowChange, time};
use driftless_core::timing_settings::wall_clock;
use driftless_core::yaml::yaml_writer::printable;

use crate::cli::args::TailArgs;
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::message::{TerminalColour, TerminalStyle};
use crate::cli::result_printer::{ResultPrinter, line, stdout_style, tell, write};
use crate::cli::signals;
use crate::commands::tail::{DisplayedChange, TailCommandFeed};

pub(super) async fn run(options: &TailArgs, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let stop = signals::listen_quietly()?;
    let printed = stop
        .run_until_cancelled(Box::pin(print_changes(options, printer)))
        .await;
    printed.transpose().map(|_| ProgramExitCode::Done)
}

async fn print_changes(options: &TailArgs, printer: ResultPrinter) -> Result<()> {
    let what = crate::cli::args::selector(&options.what);
    let what = what.as_deref();
    let mut feed = TailCommandFeed::open(&options.src, what, options.with_secrets).await?;

    let holds = match feed.dataset() {
        DatasetKind::Cluster if options.with_secrets => ", a Teleport cluster, WITH its secrets",
        DatasetKind::Cluster => ", a Teleport cluster, without its secrets",
        DatasetKind::Audit | DatasetKind::Raw => "",
    };
    tell(&format!("Watching {}{holds}. Ctrl-C ends it.", feed.place));
    if let Some(polling) = feed.polling() {
        tell(&format!("driftless {polling}."));
    }

    let style = stdout_style();
    loop {
        let batch = feed.next().await?;
        let mut lines = String::new();
        for row in batch.rows() {
            if !feed.selects(row)? {
                continue;
            }
            lines += &if printer.json {
                line(String::from_utf8_lossy(&feed.envelope(row, wall_clock())?))
            } else {
                readable(row, &feed.show(row)?, style)
            };
        }

        if !lines.is_empty() && !write(&lines)? {
            return Ok(());
        }
    }
}

fn readable(
    row: RowChange<'_>,
    DisplayedChange { name, value }: &DisplayedChange,
    style: TerminalStyle,
) -> String {
    let (colour, action) = match row.op {
        ChangeOp::Put if row.fresh => (TerminalColour::Green, "created"),
        ChangeOp::Put | ChangeOp::Patch => (TerminalColour::Yellow, "written"),
        ChangeOp::Delete => (TerminalColour::Red, "deleted"),
        ChangeOp::Clear => (TerminalColour::Red, "emptied"),
    };
    let action = style.paint(colour, action);
    let value = match value {
        Some(value) => format!("  {}", text(value).as_str().unwrap_or_default()),
        None if row.op == ChangeOp::Put => "  (hidden without --with-secrets)".to_owned(),
        None => String::new(),
    };

    let rest = printable(&format!("{name}{value}"));
    format!("{}  {action}  {rest}\n", time(row.at))
}

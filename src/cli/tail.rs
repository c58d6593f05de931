//! `tail`: prints each change on one line, until it is interrupted or nobody reads on.

use driftless_core::convert::columns::text;
use driftless_core::error::Result;
use driftless_core::model::{Dataset, Op, Row, time};
use driftless_core::timing::wall_clock;
use driftless_core::yaml::write::printable;

use crate::cli::args::Tail;
use crate::cli::exit::Exit;
use crate::cli::message::{Colour, Style};
use crate::cli::print::{Printer, line, stdout_style, tell, write};
use crate::cli::signals;
use crate::commands::tail::{ChangeFeed, ShownChange};

pub(super) async fn run(options: &Tail, printer: Printer) -> Result<Exit> {
    let stop = signals::listen_quietly()?;
    let printed = stop
        .run_until_cancelled(Box::pin(print_changes(options, printer)))
        .await;
    printed.transpose().map(|_| Exit::Done)
}

async fn print_changes(options: &Tail, printer: Printer) -> Result<()> {
    let what = options.what.as_deref();
    let mut feed = ChangeFeed::open(&options.src, what, options.with_secrets).await?;

    let holds = match feed.dataset() {
        Dataset::Cluster if options.with_secrets => ", a Teleport cluster, WITH its secrets",
        Dataset::Cluster => ", a Teleport cluster, without its secrets",
        Dataset::Audit | Dataset::Raw => "",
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

fn readable(row: Row<'_>, ShownChange { name, value }: &ShownChange, style: Style) -> String {
    let (colour, action) = match row.op {
        Op::Put if row.fresh => (Colour::Green, "created"),
        Op::Put | Op::Patch => (Colour::Yellow, "written"),
        Op::Delete => (Colour::Red, "deleted"),
        Op::Clear => (Colour::Red, "emptied"),
    };
    let action = style.paint(colour, action);
    let value = match value {
        Some(value) => format!("  {}", text(value).as_str().unwrap_or_default()),
        None if row.op == Op::Put => "  (hidden without --with-secrets)".to_owned(),
        None => String::new(),
    };

    let rest = printable(&format!("{name}{value}"));
    format!("{}  {action}  {rest}\n", time(row.at))
}

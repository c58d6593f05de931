//! `demo`: prints each step as a line, and the result as the last line.

use std::time::Instant;

use driftless_core::error::Result;
use serde_json::json;

use crate::cli::args::Demo;
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, number};
use crate::ops::demo::{DemoResult, demo};

pub(super) async fn run(options: &Demo, printer: Printer) -> Result<Exit> {
    let begun = Instant::now();
    let mut failed = Ok(());
    let mut say = |step: &str| {
        let line = format!("{:5.1} s  {step}", begun.elapsed().as_secs_f64());
        let said = printer.event("step", &json!({ "what": line.trim_start() }), &format!("{line}\n"));
        if failed.is_ok() {
            failed = said;
        }
    };
    let DemoResult { writes, missed, verified } = demo(options.keep.as_deref(), &mut say).await?;
    failed?;
    let (verdict, exit) = if verified.equal { ("is equal", Exit::Done) } else { ("DIFFERS", Exit::Different) };
    let text = format!(
        "demo: the replica {verdict}: {} items compared after {} writes, {} of them while driftless was dead\n",
        number(verified.compared),
        number(writes),
        number(missed)
    );
    printer.event("done", &json!({ "writes": writes, "missed": missed, "verify": verified }), &text).map(|()| exit)
}

//! Man pages and shell completions, made from the definition of the command line.

use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;
use driftless_core::error::{Error, Result};

use crate::cli::args::Cli;
use crate::cli::result_printer::ResultPrinter;

/// Prints the script with which `shell` completes commands and options.
pub(crate) fn completions(shell: Shell, printer: ResultPrinter) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "driftless", &mut script);
    printer.text(&String::from_utf8_lossy(&script))
}

/// Writes one man page for driftless and one for each command into the folder `dir`, which must exist.
pub(crate) fn pages(dir: &Path) -> Result<()> {
    clap_mangen::generate_to(Cli::command(), dir).map_err(|error| {
        Error::config(format!("cannot write man pages into {}", dir.display())).because(error)
    })
}

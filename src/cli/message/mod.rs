//! Lays out what a person reads first: the fact, and then each command that helps on a line of its own.

use std::io::IsTerminal as _;

use driftless_core::error::Remedy;
use jiff::Timestamp;

use crate::cli::print::{COLUMNS, line, wrapped};
use crate::verdict::{LOOK, ProtectionLevel, ProtectionVerdict};

/// A colour of the terminal, by its code in ECMA-48.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Plain = 39,
}

impl Colour {
    pub(super) fn of(level: ProtectionLevel) -> Self {
        match level {
            ProtectionLevel::Protected => Self::Green,
            ProtectionLevel::Unknown => Self::Plain,
            ProtectionLevel::Degraded => Self::Yellow,
            ProtectionLevel::Unprotected => Self::Red,
        }
    }

    /// Returns `text` in this colour if stdout is a terminal, unless `NO_COLOR` is set (<https://no-color.org>).
    pub(super) fn paint(self, text: &str) -> String {
        let is_wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        if is_wanted && std::io::stdout().is_terminal() {
            format!("\x1b[1;{}m{text}\x1b[0m", self as u8)
        } else {
            text.to_owned()
        }
    }
}

/// Returns the lines with which `status` begins.
pub(super) fn verdict(verdict: &ProtectionVerdict, now: Timestamp) -> String {
    let level = format!("{}.", verdict.level);
    let sentences = verdict.reasons.iter().map(|reason| reason.what.clone());
    let mut sentences = sentences.chain([verdict.outlook(now)]);

    let first = wrapped(&format!("{level} {}", sentences.next().unwrap_or_default()));
    let mut text = first.replacen(&level, &Colour::of(verdict.level).paint(&level), 1);
    text.extend(sentences.map(|sentence| wrapped(&sentence)));

    let mut helpful = verdict.remedies();
    helpful.retain(|remedy| remedy.command != LOOK);
    text + &remedies(&helpful)
}

/// Returns a blank line and one line for each remedy; nothing if there is none. A command is never broken.
pub(super) fn remedies(all: &[Remedy]) -> String {
    let Some(width) = all.iter().map(|remedy| remedy.purpose.len()).max() else {
        return String::new();
    };

    let lay_out = |Remedy { purpose, command }: &Remedy| {
        let beside = format!("  {purpose:width$}    {command}");
        if beside.chars().count() <= COLUMNS {
            line(beside)
        } else {
            line(format!("  {purpose}")) + &line(format!("    {command}"))
        }
    };
    std::iter::once("\n".to_owned())
        .chain(all.iter().map(lay_out))
        .collect()
}

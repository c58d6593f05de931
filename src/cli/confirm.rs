//! Questions to the operator, and `--yes`.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use driftless_core::error::{Error, Result};

use crate::cli::args::AssumeYes;
use crate::cli::message::{TerminalStyle, UserMessage};

/// Where the answers to a command's questions come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromptAnswerSource {
    /// The operator types them.
    Terminal,
    /// `--yes` has given them all.
    AssumedYes,
    /// There is no terminal, and no `--yes`.
    Nobody,
}

impl From<AssumeYes> for PromptAnswerSource {
    fn from(AssumeYes { yes }: AssumeYes) -> Self {
        if yes {
            Self::AssumedYes
        } else if std::io::stdin().is_terminal() {
            Self::Terminal
        } else {
            Self::Nobody
        }
    }
}

impl PromptAnswerSource {
    /// Whether a question would get an answer.
    pub(super) fn can_answer(self) -> bool {
        self != Self::Nobody
    }

    /// Returns whether the answer to `question` is yes.
    pub(super) fn agrees(self, question: &str) -> Result<bool> {
        self.agrees_to(UserMessage::default(), question)
    }

    /// The same after showing `subject`. `--yes` shows both too, so that a script's log says what was agreed to.
    pub(super) fn agrees_to(self, mut subject: UserMessage, question: &str) -> Result<bool> {
        subject.sentence(format!("{question} [y/N]"));
        let prompt = subject.render(TerminalStyle::of(std::io::stderr()));
        let prompt = prompt.trim_end();

        match self {
            Self::Nobody => Ok(false),
            Self::AssumedYes => {
                // The answer stands even if stderr is closed.
                drop(writeln!(std::io::stderr(), "{prompt} yes"));
                Ok(true)
            }
            Self::Terminal => {
                let answer = ask(prompt).map_err(|error| {
                    Error::config("cannot read your answer at the terminal; add `--yes` instead")
                        .because(error)
                })?;
                Ok(["y", "yes"].contains(&answer.trim()))
            }
        }
    }
}

/// Returns the next line of stdin in lower case; empty at its end. Shows `question` only if that is a terminal.
pub(super) fn ask(question: &str) -> std::io::Result<String> {
    let input = std::io::stdin();
    if input.is_terminal() {
        write!(std::io::stderr(), "{question} ")?;
    }

    let mut answer = String::new();
    input.lock().read_line(&mut answer)?;
    Ok(answer.to_lowercase())
}

//! Lays out what a person reads: the fact first, then its details, and each command that helps on a line of its own.
//!
//! A [`UserMessage`] says what there is to tell, and a [`TerminalStyle`] what the reader's stream can show. In a pipe
//! or a log each part is one line. At a terminal, lines break between words, and never within a command.

#[cfg(test)]
mod snapshot_tests;

use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::sync::OnceLock;

use driftless_core::error::RemedyCommand;
use driftless_core::yaml::yaml_writer::printable;
use jiff::Timestamp;

use crate::verdict::{LOOK, ProtectionLevel, ProtectionVerdict};

/// The width of a terminal that is not known.
pub(super) const COLUMNS: usize = 80;
/// LIMIT: longer lines are hard to read, however wide the terminal is.
const MAX_COLUMNS: usize = 110;
/// The width of a field's label.
const LABEL: usize = 15;

/// See [`TerminalStyle::arguments`].
static ARGUMENTS: OnceLock<String> = OnceLock::new();

/// Lets each advised command end with `arguments`, which have chosen this command's pipelines.
pub(super) fn advise_with(arguments: String) {
    ARGUMENTS.get_or_init(|| arguments);
}

/// See [`TerminalStyle::backup_arguments`].
static BACKUP_ARGUMENTS: OnceLock<String> = OnceLock::new();

/// Lets each advised command that reads a history end with `arguments`, which have chosen this command's backup.
pub(super) fn advise_backup_with(arguments: String) {
    BACKUP_ARGUMENTS.get_or_init(|| arguments);
}

/// See [`TerminalStyle::selector`].
static SELECTOR: OnceLock<String> = OnceLock::new();

/// Lets each advised command for one cluster have the `selector` that has chosen this command's pipelines.
pub(super) fn advise_pipelines_with(selector: String) {
    SELECTOR.get_or_init(|| selector);
}

/// A colour of the terminal, by its code in ECMA-48.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TerminalColour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Plain = 39,
}

impl TerminalColour {
    pub(super) fn of(level: ProtectionLevel) -> Self {
        match level {
            ProtectionLevel::Protected => Self::Green,
            ProtectionLevel::Unknown => Self::Plain,
            ProtectionLevel::Degraded => Self::Yellow,
            ProtectionLevel::Unprotected => Self::Red,
        }
    }
}

/// What a stream can show. By default, what a file can.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TerminalStyle {
    /// `None` if no line is to be broken.
    pub columns: Option<usize>,
    pub has_colour: bool,
    /// What the reader must add to a command of driftless to reach the same pipelines, such as `-c FILE`.
    pub arguments: Option<&'static str>,
    /// The same to reach the same backup, such as `--identity FILE`.
    pub backup_arguments: Option<&'static str>,
    /// The same to reach no other cluster of the file, such as ` -p state`.
    pub selector: Option<&'static str>,
}

impl TerminalStyle {
    /// Returns the style of `stream`. A terminal gets colour, unless `NO_COLOR` is set (<https://no-color.org>).
    pub(super) fn of(stream: impl AsFd + IsTerminal) -> Self {
        let is_wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self {
            has_colour: is_wanted && stream.is_terminal(),
            columns: terminal_width(stream).map(|width| width.min(MAX_COLUMNS)),
            arguments: ARGUMENTS.get().map(String::as_str),
            backup_arguments: BACKUP_ARGUMENTS.get().map(String::as_str),
            selector: SELECTOR.get().map(String::as_str),
        }
    }

    /// Returns `text` in `colour`, if the stream can show that.
    pub(super) fn paint(self, colour: TerminalColour, text: &str) -> String {
        if self.has_colour {
            format!("\x1b[1;{}m{text}\x1b[0m", colour as u8)
        } else {
            text.to_owned()
        }
    }

    /// Returns `command` as the reader must type it.
    fn complete(self, command: &str) -> String {
        const READERS: [&str; 4] = ["history", "show", "backup ls", "backup verify"];
        const OF_ONE_CLUSTER: [&str; 6] = [
            "promote", "failback", "resume", "restore", "history", "show",
        ];

        let Some(verb) = command.strip_prefix("driftless ") else {
            return command.to_owned();
        };
        let reads_history = READERS.iter().any(|reader| verb.starts_with(reader));

        let (own, pipe) = command.split_at(command.find(" | ").unwrap_or(command.len()));
        let lacks_cluster =
            OF_ONE_CLUSTER.iter().any(|one| verb.starts_with(one)) && !own.contains(" -p ");
        let own = own.to_owned() + self.selector.filter(|_| lacks_cluster).unwrap_or_default();

        let mut words = vec![own.as_str()];
        words.extend(self.arguments);
        words.extend(self.backup_arguments.filter(|_| reads_history));
        words.join(" ") + pipe
    }

    /// Returns the lines of `text`. The first begins with `prefix`, and the others with `indent` spaces,
    /// at least two.
    fn wrap(self, prefix: &str, indent: usize, text: &str) -> String {
        let columns = self.columns.unwrap_or(usize::MAX);
        let text = printable(text);
        let mut out = prefix.to_owned();
        let mut used = prefix.chars().count();

        for (index, word) in words(&text).enumerate() {
            let length = word.chars().count();
            if index > 0 && used > indent && used + 1 + length > columns {
                // A long word, such as a pin, gives up indentation to stay in one line.
                used = columns.saturating_sub(length).clamp(2, indent);
                out += &format!("\n{:used$}", "");
            } else if index > 0 {
                out.push(' ');
                used += 1;
            }
            out += word;
            used += length;
        }
        out + "\n"
    }
}

/// Returns the number of columns of a terminal; `None` if `stream` is none, or reports no width.
pub(super) fn terminal_width(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some(usize::from(size.ws_col)).filter(|width| *width > 0)
}

/// Splits `text` at its spaces. What stands in backticks is one word, so that it can be pasted.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let has_pairs = text.matches('`').count().is_multiple_of(2);
    let mut is_quoted = false;

    text.split(move |letter| {
        is_quoted ^= letter == '`' && has_pairs;
        letter == ' ' && !is_quoted
    })
}

/// Whether `text` may have a statement or a command outside of backticks, which a line break would spoil.
fn has_bare_code(text: &str) -> bool {
    let is_code = |word: &str| {
        word.starts_with(['-', '/', '\'', '"'])
            || word.contains("('")
            || ["chmod", "chown", "="].contains(&word)
    };
    text.ends_with(';') || words(text).any(is_code)
}

/// A text for a person. Its parts may hold control characters, which are never written as such.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UserMessage(Vec<UserMessagePart>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum UserMessagePart {
    /// With the words that stand out, if any do.
    Sentence(String, Option<(TerminalColour, String)>),
    Field {
        label: String,
        colour: Option<TerminalColour>,
        value: String,
    },
    Step(usize, String),
    /// What to do about the sentence before it.
    Advice(String),
    /// A line that is never broken.
    Verbatim(String),
    Remedies(Vec<RemedyCommand>),
}

impl UserMessage {
    /// Returns a message of one sentence.
    pub(super) fn of(sentence: impl Into<String>) -> Self {
        let mut message = Self::default();
        message.sentence(sentence);
        message
    }

    /// Returns a message of one sentence, in which the first `mark` stands out.
    pub(super) fn marked(colour: TerminalColour, mark: &str, sentence: impl Into<String>) -> Self {
        let mark = Some((colour, mark.to_owned()));
        Self(vec![UserMessagePart::Sentence(sentence.into(), mark)])
    }

    pub(super) fn sentence(&mut self, text: impl Into<String>) {
        self.0.push(UserMessagePart::Sentence(text.into(), None));
    }

    pub(super) fn blank_line(&mut self) {
        self.verbatim("");
    }

    /// Adds a line that is never broken: a command, or the row of a table.
    pub(super) fn verbatim(&mut self, line: impl Into<String>) {
        self.0.push(UserMessagePart::Verbatim(line.into()));
    }

    /// Adds a detail of the sentence before it.
    pub(super) fn field(&mut self, label: &str, value: impl Into<String>) {
        self.push_field(None, label, value.into());
    }

    /// The same for a detail that the reader must not miss.
    pub(super) fn alert(&mut self, colour: TerminalColour, label: &str, value: impl Into<String>) {
        self.push_field(Some(colour), label, value.into());
    }

    fn push_field(&mut self, colour: Option<TerminalColour>, label: &str, value: String) {
        self.0.push(UserMessagePart::Field {
            label: label.to_owned(),
            colour,
            value,
        });
    }

    /// Adds what to do about the sentence before it, in words or as a line for a shell or a database.
    pub(super) fn advice(&mut self, text: &str) {
        self.0.push(UserMessagePart::Advice(text.to_owned()));
    }

    /// Adds a numbered step, and the commands that carry it out.
    pub(super) fn step(&mut self, number: usize, what: &str, commands: &[String]) {
        self.0.push(UserMessagePart::Step(number, what.to_owned()));
        for command in commands {
            self.verbatim(format!("       {command}"));
        }
    }

    /// Adds a blank line and one line for each remedy, if there are any. The safest one comes first.
    pub(super) fn remedies(&mut self, all: &[RemedyCommand]) {
        if !all.is_empty() {
            self.0.push(UserMessagePart::Remedies(all.to_vec()));
        }
    }

    pub(super) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Removes the fields that the reader has just seen in `earlier`.
    pub(super) fn drop_fields_of(&mut self, earlier: &Self) {
        self.0.retain(|part| {
            !matches!(part, UserMessagePart::Field { .. }) || !earlier.0.contains(part)
        });
    }

    /// Returns the lines, each with its line feed.
    pub(super) fn render(&self, style: TerminalStyle) -> String {
        self.0.iter().map(|part| part.render(style)).collect()
    }
}

impl UserMessagePart {
    fn render(&self, style: TerminalStyle) -> String {
        let highlight =
            |text: String, colour, mark: &str| text.replacen(mark, &style.paint(colour, mark), 1);

        match self {
            Self::Sentence(text, None) => style.wrap("", 2, text),
            Self::Sentence(text, Some((colour, mark))) => {
                highlight(style.wrap("", 2, text), *colour, mark)
            }
            Self::Field {
                label,
                colour,
                value,
            } => {
                let text = style.wrap(&format!("  {label:LABEL$} "), LABEL + 3, value);
                match colour {
                    Some(colour) => highlight(text, *colour, label),
                    None => text,
                }
            }
            Self::Step(number, what) => style.wrap(&format!("{number:3}. "), 5, what),
            Self::Advice(text) if has_bare_code(text) => format!("    {}\n", printable(text)),
            Self::Advice(text) => style.wrap("    ", 4, text),
            Self::Verbatim(line) => printable(line) + "\n",
            Self::Remedies(all) => render_remedies(all, style),
        }
    }
}

/// Puts each command beside its purpose; or below it, if one of them does not fit there.
fn render_remedies(all: &[RemedyCommand], style: TerminalStyle) -> String {
    let complete =
        |one: &RemedyCommand| RemedyCommand::new(&one.purpose, style.complete(&one.command));
    let all = &Vec::from_iter(all.iter().map(complete));

    let longest = |text: fn(&RemedyCommand) -> &String| {
        let lengths = all.iter().map(|remedy| text(remedy).chars().count());
        lengths.max().unwrap_or(0)
    };
    let width = longest(|remedy| &remedy.purpose);
    let fits =
        2 + width + 4 + longest(|remedy| &remedy.command) <= style.columns.unwrap_or(COLUMNS);

    let mut out = "\n".to_owned();
    for RemedyCommand { purpose, command } in all {
        let command = style.paint(TerminalColour::Plain, &printable(command));
        out += &if fits {
            format!("  {:width$}    {command}\n", printable(purpose))
        } else {
            style.wrap("  ", 2, purpose) + &format!("    {command}\n")
        };
    }
    out
}

/// Returns the lines with which `status` begins.
pub(super) fn verdict(verdict: &ProtectionVerdict, now: Timestamp) -> UserMessage {
    let level = format!("{}.", verdict.level);
    let sentences = verdict.reasons.iter().map(|reason| reason.what.clone());
    let mut sentences = sentences.chain([verdict.outlook(now)]);

    let first = format!("{level} {}", sentences.next().unwrap_or_default());
    let mut message = UserMessage::marked(TerminalColour::of(verdict.level), &level, first);
    sentences.for_each(|sentence| message.sentence(sentence));

    let mut helpful = verdict.remedies();
    helpful.retain(|remedy| remedy.command != LOOK);
    message.remedies(&helpful);
    message
}

/// Returns the message of an error that ends a command.
pub(super) fn refusal(sentence: &str, remedies: &[RemedyCommand]) -> UserMessage {
    const PROGRAM: &str = "driftless:";

    let mut message = UserMessage::marked(
        TerminalColour::Red,
        PROGRAM,
        format!("{PROGRAM} {sentence}"),
    );
    message.remedies(remedies);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    const NARROW: TerminalStyle = TerminalStyle {
        columns: Some(40),
        has_colour: false,
        arguments: None,
        backup_arguments: None,
        selector: None,
    };

    #[test]
    fn lines_break_between_words_and_never_within_a_command() {
        const COMMAND: &str = "`driftless promote --at 10m`";
        let path = "/é".repeat(30);

        for count in 0..40 {
            let text = format!("{}{COMMAND} {path} end", "é ".repeat(count));
            let shown = UserMessage::of(&text).render(NARROW);

            assert!(shown.contains(COMMAND) && shown.contains(&path), "{shown}");
            assert!(shown.split_whitespace().eq(text.split_whitespace()));
            let fits = |line: &str| line.chars().count() <= 40 || line.trim() == path;
            assert!(shown.lines().all(fits), "{shown}");
        }
    }

    #[test]
    fn a_pipe_gets_one_line_for_each_part_and_no_control_character() {
        let mut message =
            UserMessage::marked(TerminalColour::Red, "A", format!("A\n{}", " b".repeat(99)));
        message.alert(TerminalColour::Red, "WARNING", "\x1b[2J");

        let shown = message.render(TerminalStyle::default());
        assert_eq!(shown.lines().count(), 2, "{shown}");
        assert!(!shown.contains('\x1b'), "{shown}");
    }

    #[test]
    fn an_advised_command_names_the_file_and_the_cluster_that_were_given() {
        let mut message = UserMessage::default();
        message.remedies(&[
            RemedyCommand::new("Undo", "driftless show role | tctl create -f"),
            RemedyCommand::new("Accept", "driftless resume"),
            RemedyCommand::new("Go back", "driftless failback -p east"),
            RemedyCommand::new("Or add", "--force"),
        ]);

        let shown = message.render(TerminalStyle {
            arguments: Some("-c a.yaml"),
            backup_arguments: Some("-i key"),
            selector: Some(" -p west"),
            ..TerminalStyle::default()
        });
        assert_eq!(
            shown,
            "\n  Undo       driftless show role -p west -c a.yaml -i key | tctl create -f\
             \n  Accept     driftless resume -p west -c a.yaml\
             \n  Go back    driftless failback -p east -c a.yaml\
             \n  Or add     --force\n"
        );
    }

    #[test]
    fn advice_is_wrapped_unless_it_can_be_pasted() {
        for (advice, lines) in [
            (
                "raise the source's limit of connections, or run `driftless run --takeover`",
                3,
            ),
            ("alter role driftless set log_parameter_max_length to 0;", 1),
            (
                "aws dynamodb update-table --table-name teleport --billing-mode PAY_PER_REQUEST",
                1,
            ),
            (
                "chmod 0600 a/relative/path/that/is/far/too/long/for/the/line",
                1,
            ),
        ] {
            let mut message = UserMessage::default();
            message.advice(advice);
            assert_eq!(message.render(NARROW).lines().count(), lines, "{advice}");
        }
    }

    #[test]
    fn colour_takes_no_room() {
        let mut message =
            UserMessage::marked(TerminalColour::Green, "DONE", "it is DONE, ".repeat(9));
        message.alert(TerminalColour::Yellow, "WARNING", "mind this ".repeat(9));

        let painted = message.render(TerminalStyle {
            has_colour: true,
            ..NARROW
        });
        assert!(painted.starts_with("it is \x1b[1;32mDONE\x1b[0m,"));

        let codes = ["\x1b[1;32m", "\x1b[1;33m", "\x1b[0m"];
        let plain = codes
            .iter()
            .fold(painted, |text, code| text.replace(code, ""));
        assert_eq!(plain, message.render(NARROW));
    }

    #[test]
    fn a_result_repeats_no_field_of_its_preview() {
        let with_risk = |risk: &str| {
            let mut message = UserMessage::of("state:");
            message.field("cluster", "example.com");
            message.field("data at risk", risk);
            message
        };

        let mut result = with_risk("9 s");
        result.drop_fields_of(&with_risk("5 s"));
        assert_eq!(result.render(NARROW), "state:\n  data at risk    9 s\n");
    }
}

//! Prints results to stdout: tables for people, one JSON object per line for programs. No other file writes there.
//!
//! A closed pipe (`driftless verify | head -1`) is not an error. The command drops further output, finishes its work,
//! and exits with its usual code. A command whose only work is printing, such as `history`, ends early.
//!
//! Names and messages from a backend may hold control characters. Build a line that has one with [`line`].

use std::io::{ErrorKind, IsTerminal as _, Write};

use driftless_core::error::{Error, Result};
use driftless_core::model::FindingSeverity;
use driftless_core::source::CompletenessEvidence;
use driftless_core::yaml::yaml_writer::printable;
use driftless_engine::status_reason::StatusReason;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;

use crate::cli::message::{self, COLUMNS, TerminalColour, TerminalStyle, UserMessage};
use crate::pipeline::command_reports::{
    CheckResult, CloneReport, DroppedSlotReport, IamPolicyReport, VerifyReport,
};
use crate::pipeline::pipeline_status::{LEFT_OUT, PipelineState, PipelineStatus};
use crate::state_dir::ObjectReplicaStatus;
use crate::verdict::ProcessStatus;

/// Prints results as text or as JSON.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResultPrinter {
    /// Whether to print JSON instead of text.
    pub json: bool,
    /// Whether the text of `check` also has its notes.
    pub verbose: bool,
}

impl ResultPrinter {
    /// If `json` is set, prints `value` as JSON. Otherwise prints `text`.
    pub(crate) fn either(self, value: &impl Serialize, text: &str) -> Result<()> {
        let written = if self.json {
            write(&json_line(value))
        } else {
            write(&text.split_terminator('\n').map(line).collect::<String>())
        };
        written.map(drop)
    }

    /// If `json` is set, prints the event `name` with its `fields` as JSON. Otherwise prints `text`.
    pub(crate) fn event(self, name: &str, fields: &impl Serialize, text: &str) -> Result<()> {
        self.either(
            &JsonEventLine {
                event: name,
                fields,
            },
            text,
        )
    }

    /// If `json` is set, prints the event `name` with its `fields` as JSON. Otherwise prints `message`.
    pub(super) fn report(
        self,
        name: &str,
        fields: &impl Serialize,
        message: &UserMessage,
    ) -> Result<()> {
        let event = JsonEventLine {
            event: name,
            fields,
        };
        self.result(&event, message)
    }

    /// If `json` is set, prints `value` as JSON. Otherwise prints `message`.
    pub(super) fn result(self, value: &impl Serialize, message: &UserMessage) -> Result<()> {
        if self.json {
            self.either(value, "")
        } else {
            self.say(message)
        }
    }

    /// Prints `message`, unless `json` is set.
    pub(super) fn say(self, message: &UserMessage) -> Result<()> {
        if self.json {
            return Ok(());
        }
        self.text(&message.render(stdout_style()))
    }

    /// Prints the verdict, and the status of every pipeline. Returns false if stdout is closed.
    pub(crate) fn status(self, views: &ProcessStatus) -> Result<bool> {
        if self.json {
            return write(&json_line(views));
        }

        // It is pasted into chats and tickets, so its lines are short in a pipe too.
        let mut style = stdout_style();
        style.columns.get_or_insert(COLUMNS);
        write(&status(views, Timestamp::now()).render(style))
    }

    /// Prints the result of a copy.
    pub(crate) fn copied(self, copied: &CloneReport) -> Result<()> {
        self.report("done", copied, &UserMessage::of(copied_text(copied)))
    }

    /// Prints the result of a comparison.
    pub(crate) fn verified(self, verified: &VerifyReport) -> Result<()> {
        self.result(verified, &comparison(verified))
    }

    /// Prints a key whose rows differ between the sides. The caller has hidden the secret parts of `key`.
    pub(crate) fn difference(self, what: &str, key: &str) -> Result<()> {
        let place = match what {
            "missing" => "only in the source",
            "extra" => "only in the replica",
            other => other,
        };
        self.report(
            "difference",
            &json!({ "what": what, "key": key }),
            &UserMessage::marked(TerminalColour::Red, place, format!("  {place}: {key}")),
        )
    }

    /// Prints all findings of `check`, the worst ones first.
    pub(crate) fn findings(self, mut findings: Vec<CheckResult>) -> Result<()> {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        findings.iter().try_for_each(|finding| match self.json {
            true => self.event("finding", finding, ""),
            false if finding.severity == FindingSeverity::Note && !self.verbose => Ok(()),
            false => self.say(&finding_message(finding)),
        })?;
        let count = |severity| {
            findings
                .iter()
                .filter(|finding| finding.severity == severity)
                .count() as u64
        };
        let errors = count(FindingSeverity::Error);
        let warnings = count(FindingSeverity::Warning);
        let summary = match (errors, warnings) {
            (0, 0) => "nothing wrong was found\n".to_owned(),
            (0, _) => format!("{}; `run` can start\n", counted(warnings, "warning")),
            _ => format!(
                "{}, {}\n",
                counted(errors, "error"),
                counted(warnings, "warning")
            ),
        };
        let summary = match count(FindingSeverity::Note) {
            notes @ 1.. if !self.verbose => format!(
                "{} (-v shows {})\n",
                summary.trim_end(),
                counted(notes, "note")
            ),
            _ => summary,
        };
        self.event(
            "checked",
            &json!({ "errors": errors, "warnings": warnings }),
            &summary,
        )
    }

    /// Prints `text` unchanged, even if `json` is set.
    pub(crate) fn text(self, text: &str) -> Result<()> {
        write(text).map(drop)
    }

    /// Prints `bytes` unchanged. A terminal, which they might control, gets `text` instead.
    pub(crate) fn bytes(self, bytes: &[u8], text: &str) -> Result<()> {
        if std::io::stdout().is_terminal() {
            self.either(&text, text)
        } else {
            write(bytes).map(drop)
        }
    }

    /// Prints the IAM policy of one role.
    pub(crate) fn policy(self, policy: &IamPolicyReport) -> Result<()> {
        let document = serde_json::to_string_pretty(&policy.policy).unwrap_or_default();
        self.event("policy", policy, &format!("{}:\n{document}\n", policy.role))
    }

    /// Prints that a replication slot was dropped, or the SQL statement that an administrator must run to drop it.
    pub(crate) fn dropped(self, dropped: &DroppedSlotReport) -> Result<()> {
        let DroppedSlotReport {
            name, what, advice, ..
        } = dropped;
        let advice = if advice.is_empty() {
            String::new()
        } else {
            line(format!("    {advice}"))
        };
        self.event(
            "dropped",
            dropped,
            &(line(format!("{name}: {what}")) + &advice),
        )
    }
}

/// Returns what stdout can show.
pub(super) fn stdout_style() -> TerminalStyle {
    TerminalStyle::of(std::io::stdout())
}

/// Returns `text` as exactly one line, which cannot control a terminal.
pub(super) fn line(text: impl AsRef<str>) -> String {
    printable(text.as_ref()) + "\n"
}

fn copied_text(copied: &CloneReport) -> String {
    let CloneReport {
        name,
        items,
        written,
        removed,
        seconds,
        ..
    } = copied;
    let left_out = above_zero([
        (copied.skipped_expired, "expired"),
        (copied.skipped_excluded, "excluded"),
        (
            copied.skipped_unstorable,
            "that cannot be copied, for the reasons in the log",
        ),
    ]);
    let left_out = if left_out.is_empty() {
        String::new()
    } else {
        format!("; left out: {}", left_out.join(", "))
    };
    let what = match (items == written, removed) {
        (true, 0) => format!("copied {} items", number(*items)),
        _ => format!(
            "the replica holds {} items; {} were written and {} removed",
            number(*items),
            number(*written),
            number(*removed)
        ),
    };
    format!(
        "{name}: {what}, {}, in {seconds:.1} s{left_out}",
        size(copied.bytes)
    )
}

pub(super) fn comparison(verified: &VerifyReport) -> UserMessage {
    let VerifyReport { name, seconds, .. } = verified;
    let mut said = vec![format!("{} compared", number(verified.compared))];
    said.extend(above_zero([
        (verified.missing, "missing"),
        (verified.extra, "extra"),
        (verified.different, "different"),
        (verified.kept_removed, "kept that the source lacks"),
        (
            verified.kept_changed,
            "kept of which the source has ANOTHER VERSION",
        ),
        (verified.unsettled, "unsettled"),
        (verified.repaired, "repaired"),
        (verified.left_out, "left out because they cannot be copied"),
    ]));
    let (colour, verdict) = if verified.equal {
        (TerminalColour::Green, "equal")
    } else {
        (TerminalColour::Red, "DIFFERENT")
    };
    let judged = if verified.live {
        ""
    } else {
        ", compared as is: no process runs this pipeline"
    };

    let sentence = format!(
        "{name}: {verdict}: {} in {seconds:.1} s{judged}",
        said.join(", ")
    );
    let mut message = UserMessage::marked(colour, verdict, sentence);
    for what in &verified.unseen {
        message.sentence(format!("  also: {what}"));
    }
    message
}

/// Returns a text such as `1 change` or `1 204 changes`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{} {noun}{ending}", number(count))
}

/// Formats each count above 0 as a text, such as `3 missing`.
fn above_zero<const N: usize>(counts: [(u64, &str); N]) -> Vec<String> {
    counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{} {what}", number(*count)))
        .collect()
}

pub(super) fn finding_message(finding: &CheckResult) -> UserMessage {
    let CheckResult {
        name,
        side,
        severity,
        what,
        advice,
    } = finding;
    let (colour, severity) = match severity {
        FindingSeverity::Note => (TerminalColour::Green, "note"),
        FindingSeverity::Info => (TerminalColour::Green, "info"),
        FindingSeverity::Warning => (TerminalColour::Yellow, "warning"),
        FindingSeverity::Error => (TerminalColour::Red, "ERROR"),
    };
    let place = if side.is_empty() {
        name.clone()
    } else {
        format!("{name} {side}")
    };

    let mut message = UserMessage::marked(colour, severity, format!("{severity}: {place}: {what}"));
    if !advice.is_empty() {
        message.advice(advice);
    }
    message
}

/// Returns what `status` prints at the time `now`.
pub(super) fn status(views: &ProcessStatus, now: Timestamp) -> UserMessage {
    let mut message = message::verdict(&views.verdict, now);
    message.blank_line();
    message.append(table(&views.pipelines, now));
    message
}

/// Says whether a replica is a state that its source had, and if that is not the present one, which.
fn consistency(view: &PipelineStatus, now: Timestamp) -> String {
    match view.complete {
        _ if view.state == PipelineState::Unknown => "unknown".to_owned(),
        _ if view.consistent => "yes".to_owned(),
        _ if !view.was_consistent => "no".to_owned(),
        Some(at) if now.duration_since(at).as_hours() < 12 => {
            format!("as of {}", at.strftime("%H:%MZ"))
        }
        Some(at) => format!("as of {}", at.strftime("%F")),
        None => "yes, but outdated".to_owned(),
    }
}

/// Returns the table of `status`, and what there is to say of each pipeline.
fn table(views: &[PipelineStatus], now: Timestamp) -> UserMessage {
    let rows = views.iter().map(|view| {
        let cells = [
            consistency(view, now),
            lag(view),
            view.lag_changes.map_or_else(|| "unknown".into(), number),
        ];
        // The live store follows nothing.
        let [consistent, lag, behind] = if view.state == PipelineState::Promoted {
            ["-"; 3].map(str::to_owned)
        } else {
            cells
        };
        [
            view.name.clone(),
            view.state.to_string(),
            consistent,
            lag,
            behind,
        ]
    });
    let head = ["PIPELINE", "STATE", "CONSISTENT", "LAG", "CHANGES BEHIND"];
    let excess = columns(head, rows.clone())
        .lines()
        .map(str::len)
        .max()
        .unwrap_or(0)
        .saturating_sub(COLUMNS);
    let room = views
        .iter()
        .map(|view| view.name.len())
        .max()
        .unwrap_or(0)
        .saturating_sub(excess);
    let table = columns(
        head,
        rows.map(|[name, state, is, lag, behind]| [cut(&name, room), state, is, lag, behind]),
    );

    let mut message = UserMessage::default();
    table.lines().for_each(|row| message.verbatim(row));
    let has_only_backup = views.iter().any(|view| {
        view.backup
            .as_ref()
            .is_some_and(|backup| !backup.has_replica)
    }) && views
        .iter()
        .all(|view| view.epoch == 0 && view.objects.is_none());
    for view in views {
        let is_quiet_member = has_only_backup && view.reasons.is_empty();
        let all = [
            Some(sentence(view)).filter(|said| !said.is_empty() && !is_quiet_member),
            view.unfit
                .as_ref()
                .map(|why| format!("no failover is possible: {why}")),
            // Its RPO holds only for a replica that keeps up.
            view.feed
                .filter(|feed| view.lag_seconds <= Some(2.0 * feed.delay_seconds.max(5.0)))
                .map(|feed| feed.to_string()),
            backup_sentence(view),
            (view.left_out > 0 && view.objects.is_none())
                .then(|| format!("{} {LEFT_OUT}", number(view.left_out))),
            view.host.as_ref().map(|host| format!("runs on {host}")),
        ];
        let warnings = view
            .objects
            .iter()
            .flat_map(|objects| &objects.warnings)
            .filter(|one| {
                !view
                    .reasons
                    .contains(&StatusReason::Problem((*one).clone()))
            });
        for said in all.iter().flatten().chain(warnings) {
            message.sentence(format!("{}: {said}", view.name));
        }
    }
    message
}

fn backup_sentence(view: &PipelineStatus) -> Option<String> {
    let backup = view.backup.as_ref()?;
    let mut sentence = format!("the backup {}", reach(backup.complete));
    if let Some(earliest) = backup.earliest {
        // Rounded up, so that the time can be pasted.
        let from = earliest + jiff::SignedDuration::from_nanos(999_999_999);
        sentence += &format!(", and restores any time since {from:.0}");
    }
    for (name, complete) in &backup.members {
        sentence += &complete.map_or_else(
            || format!("; {name} is not complete there yet"),
            |at| format!("; {name} up to {at:.0}"),
        );
    }

    // A pipeline without a destination has the error among its reasons.
    if let Some(error) = &backup.error
        && (backup.has_replica || view.state == PipelineState::Promoted)
    {
        sentence += &format!("; {error}");
    }
    Some(sentence)
}

/// Says up to when a backup has every change, and how long ago that is.
pub(super) fn reach(complete: Option<Timestamp>) -> String {
    let Some(at) = complete else {
        return "has not been written by this process yet".to_owned();
    };
    let age = jiff::SignedDuration::from_secs(Timestamp::now().duration_since(at).as_secs().max(0));
    format!("has every change up to {at:.0}, {age:#} ago")
}

/// Returns the lag of a pipeline as text. The lag is `unknown` until the copy has been consistent.
pub(super) fn lag(view: &PipelineStatus) -> String {
    let about = if is_estimate(view) { "~" } else { "" };
    match view.lag_seconds.filter(|_| view.was_consistent) {
        _ if view.state == PipelineState::Promoted => "-".to_owned(),
        None => "unknown".to_owned(),
        Some(lag) if lag < 1.0 => format!("{about}{lag:.1} s"),
        // Whole seconds, as in the reasons.
        Some(lag) => format!("{about}{} s", lag.trunc()),
    }
}

fn is_estimate(view: &PipelineStatus) -> bool {
    view.feed
        .is_some_and(|feed| feed.evidence != CompletenessEvidence::Observed)
}

/// Returns one sentence that tells an operator how current the copy is.
fn sentence(view: &PipelineStatus) -> String {
    let is_followed = matches!(
        view.state,
        PipelineState::Following | PipelineState::CatchingUp
    ) && view.backup.as_ref().is_none_or(|backup| backup.has_replica);

    match view.lag_seconds {
        Some(lag) if is_followed && lag >= 1.0 => {
            let why = if view.reasons.is_empty() {
                String::new()
            } else {
                format!(": {}", view.reasons)
            };
            format!("the replica is {} s behind{why}", lag.trunc())
        }
        Some(_) if is_followed && view.consistent && view.reasons.is_empty() => match &view.objects
        {
            Some(objects) => objects_sentence(objects),
            None if is_estimate(view) => {
                "the replica has all that the stream shows; the lag is an estimate".to_owned()
            }
            None => "the replica is up to date".to_owned(),
        },
        // The verdict above has the remedies.
        _ => format!("{:#}", view.reasons),
    }
}

fn objects_sentence(
    ObjectReplicaStatus {
        listed,
        left_out,
        awaited,
        ..
    }: &ObjectReplicaStatus,
) -> String {
    let which = if *left_out == 0 {
        "every object".to_owned()
    } else {
        format!("all but {} objects", number(*left_out))
    };
    let listed =
        listed.map(|at| format!("the replica has {which} that the source listed at {at:.0}"));
    let awaited = above_zero([(
        *awaited,
        "sessions have ended, and have no recording at the source yet",
    )]);
    [Vec::from_iter(listed), awaited].concat().join("; ")
}

/// Formats a head and rows as lines with aligned columns.
pub(super) fn columns<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows = rows.map(|row| row.map(|cell| printable(&cell)));
    let rows: Vec<[String; N]> = std::iter::once(head.map(str::to_owned))
        .chain(rows)
        .collect();
    let width = |column: usize| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let padded: String = row[..N - 1]
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}  "))
            .collect();
        format!("{padded}{}\n", row[N - 1])
    };
    rows.iter().map(line).collect()
}

/// Returns a whole number as text, with a space between thousands.
pub(super) fn number(value: u64) -> String {
    let digits = value.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(' ');
        }
        out.push(digit);
    }
    out
}

/// Returns a number of bytes as text, in a suitable unit.
pub(super) fn size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            return if unit == "B" {
                format!("{bytes} B")
            } else {
                format!("{value:.1} {unit}")
            };
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

/// A JSON line that begins with the name of its event.
#[derive(Serialize)]
struct JsonEventLine<'a, T> {
    event: &'a str,
    #[serde(flatten)]
    fields: &'a T,
}

pub(super) fn json_line(value: &impl Serialize) -> String {
    line(serde_json::to_string(value).expect("results are plain data with text keys"))
}

/// Writes to stdout. Returns false if the reader of stdout has closed the pipe.
pub(super) fn write(text: &(impl AsRef<[u8]> + ?Sized)) -> Result<bool> {
    let mut stdout = std::io::stdout().lock();
    match stdout
        .write_all(text.as_ref())
        .and_then(|()| stdout.flush())
    {
        Ok(()) => Ok(true),
        // Discard the output: a closed pipe does not make the command fail.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Error::transient(format!(
            "cannot write the result to stdout: {}",
            error.kind()
        ))),
    }
}

/// Prints a line for the operator to stderr, while stdout goes to another program.
pub(super) fn tell(text: &str) {
    // Nobody reads a closed stderr.
    drop(std::io::stderr().write_all(line(text).as_bytes()));
}

/// Returns at most `width` characters of `text`, ending in `…` if it was longer.
pub(super) fn cut(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars()
        .take(width.saturating_sub(1))
        .chain(['…'])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_sizes_are_easy_to_read() {
        for (value, text) in [
            (0, "0"),
            (999, "999"),
            (1_000, "1 000"),
            (1_234_567, "1 234 567"),
        ] {
            assert_eq!(number(value), text);
        }
        for (value, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (5 << 30, "5.0 GiB"),
            (3 << 40, "3.0 TiB"),
        ] {
            assert_eq!(size(value), text);
        }
    }

    #[test]
    fn json_field_names_are_stable() {
        let verified = serde_json::to_value(VerifyReport::default()).unwrap();
        for field in [
            "equal",
            "live",
            "compared",
            "missing",
            "extra",
            "different",
            "unsettled",
            "repaired",
            "unseen",
            "head",
            "seconds",
        ] {
            assert!(verified.get(field).is_some(), "{field}");
        }
        let copied = serde_json::to_value(CloneReport::default()).unwrap();
        for field in [
            "items",
            "bytes",
            "seconds",
            "skipped_expired",
            "skipped_excluded",
            "removed",
        ] {
            assert!(copied.get(field).is_some(), "{field}");
        }
        let view = serde_json::to_value(PipelineStatus::from(
            &driftless_engine::engine_status::EngineStatus::default(),
        ))
        .unwrap();
        for field in [
            "name",
            "state",
            "consistent",
            "was_consistent",
            "lag_seconds",
            "lag_changes",
            "frontier",
            "head",
            "epoch",
        ] {
            assert!(view.get(field).is_some(), "{field}");
        }
    }

    #[test]
    fn lag_is_described_in_words() {
        use driftless_engine::status_reason::StatusReason;
        for (state, lag, reason, said) in [
            (
                PipelineState::Following,
                0.0,
                None,
                "the replica is up to date",
            ),
            (
                PipelineState::CatchingUp,
                3.7,
                Some(StatusReason::Failed("refused".into())),
                "the replica is 3 s behind: refused",
            ),
            (
                PipelineState::SourceSilent,
                137.0,
                Some(StatusReason::SourceSilent(137)),
                "the source has not answered for 137 s",
            ),
            (
                PipelineState::Stopped,
                0.0,
                Some(StatusReason::NoProcess),
                "no process of this machine runs the pipeline",
            ),
        ] {
            assert_eq!(
                sentence(&PipelineStatus {
                    consistent: true,
                    lag_seconds: Some(lag),
                    ..PipelineStatus::new("a", state, reason)
                }),
                said
            );
        }
    }

    #[test]
    fn status_fits_80_columns_and_keeps_commands_whole() {
        const COMMAND: &str = "`driftless promote --at 2026-04-01T12:10:30.123456Z`";
        for words in 0..40 {
            let why = driftless_engine::status_reason::StatusReason::Failed(format!(
                "{}{COMMAND}{}",
                "é ".repeat(words),
                " é".repeat(200)
            ));
            let view =
                PipelineStatus::new(&"n".repeat(50), PipelineState::DestinationStalled, [why]);
            let table = table(&[view], Timestamp::UNIX_EPOCH).render(TerminalStyle {
                columns: Some(COLUMNS),
                ..TerminalStyle::default()
            });
            assert!(
                table.lines().all(|line| line.chars().count() <= 80) && table.contains(COMMAND),
                "{table}"
            );
            assert_eq!(table.matches('é').count(), words + 200);
        }
    }

    #[test]
    fn copy_summary_counts_written_and_removed_items() {
        let copied = CloneReport {
            name: "a".into(),
            items: 26,
            written: 26,
            seconds: 0.24,
            ..CloneReport::default()
        };
        assert_eq!(copied_text(&copied), "a: copied 26 items, 0 B, in 0.2 s");
        let differs = CloneReport {
            written: 3,
            removed: 1,
            ..copied
        };
        assert_eq!(
            copied_text(&differs),
            "a: the replica holds 26 items; 3 were written and 1 removed, 0 B, in 0.2 s"
        );
    }

    #[test]
    fn verify_summary_reads_as_a_sentence() {
        let verified = VerifyReport {
            name: "a".into(),
            equal: true,
            live: true,
            compared: 1_200,
            seconds: 0.24,
            ..VerifyReport::default()
        };
        assert_eq!(
            comparison(&verified).render(TerminalStyle::default()),
            "a: equal: 1 200 compared in 0.2 s\n"
        );
        let verified = VerifyReport {
            equal: false,
            live: false,
            missing: 3,
            ..verified
        };
        assert_eq!(
            comparison(&verified).render(TerminalStyle::default()),
            "a: DIFFERENT: 1 200 compared, 3 missing in 0.2 s, compared as is: no process runs this pipeline\n"
        );
    }
}

//! Exit codes, and the one line that says why the process failed.
//!
//! For an [`Error`], the line shows only its message. A panic means that an invariant of driftless is broken, and ends
//! the process. The line for a panic names the source location. It contains the panic's message only if that message is
//! a constant of the program, because a formatted message could hold data.

use std::fmt::Display;
use std::io::Write as _;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};

use driftless_core::error::{Error, ErrorKind, RemedyCommand};
use driftless_core::yaml::yaml_writer::printable;

use crate::cli::args::version;
use crate::cli::message::{self, TerminalStyle};

/// The exit codes of the program. Never change them, because scripts depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramExitCode {
    /// The command has done its work.
    Done = 0,
    /// The command has failed.
    Failed = 1,
    /// The command line or the configuration is wrong.
    Usage = 2,
    /// Another process owns the stream.
    Fenced = 3,
    /// The two sides differ, or the journal is damaged.
    Different = 4,
}

impl From<ProgramExitCode> for std::process::ExitCode {
    fn from(exit: ProgramExitCode) -> Self {
        Self::from(exit as u8)
    }
}

impl From<&Error> for ProgramExitCode {
    fn from(error: &Error) -> Self {
        match error.kind() {
            ErrorKind::Stopped => Self::Done,
            ErrorKind::Config | ErrorKind::Refused | ErrorKind::Live => Self::Usage,
            ErrorKind::Fenced => Self::Fenced,
            ErrorKind::Transient
            | ErrorKind::Throttled(_)
            | ErrorKind::StageLost
            | ErrorKind::PositionLost
            | ErrorKind::Rejected
            | ErrorKind::Corrupt
            | ErrorKind::NeedsRestart
            | ErrorKind::Bug => Self::Failed,
        }
    }
}

/// Writes an error to stderr as the last output, with a line for each remedy, and returns the exit code.
pub(crate) fn report(error: &Error, json: bool) -> ProgramExitCode {
    let exit = ProgramExitCode::from(error);
    if exit != ProgramExitCode::Done {
        write_line(&format!("{error:#}"), error.remedies(), exit, json);
    }
    exit
}

fn write_line(sentence: &str, remedies: &[RemedyCommand], exit: ProgramExitCode, json: bool) {
    // A server's message may contain line breaks, but one error must stay one line.
    let sentence = sentence.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = if json {
        let event = serde_json::json!({ "event": "error", "exit": exit as u8, "message": sentence, "remedies": remedies });
        printable(&event.to_string()) + "\n"
    } else {
        message::refusal(&sentence, remedies).render(TerminalStyle::of(std::io::stderr()))
    };

    // If stderr is closed, only the exit code can still report the error.
    drop(std::io::stderr().write_all(text.as_bytes()));
}

/// Set from the end of a command's runtime to the start of the next one.
pub(super) static IS_RUNTIME_GONE: AtomicBool = AtomicBool::new(false);

/// Makes any panic end the process with exit code 1 and one line of output. The line contains the panic's message only
/// if that is a constant.
pub(crate) fn install_panic_hook(json: bool) {
    std::panic::set_hook(Box::new(move |info| {
        // A lane's thread may still use a timer of the runtime. That must not replace the command's own result.
        // ORDERING: SeqCst, so that a thread which sees the runtime gone sees this too.
        while IS_RUNTIME_GONE.load(Ordering::SeqCst)
            && std::thread::current().name() != Some("main")
        {
            std::thread::park();
        }
        write_line(&describe(info), &[], ProgramExitCode::Failed, json);
        std::process::exit(i32::from(ProgramExitCode::Failed as u8));
    }));
}

/// Returns the message for a thread that the system has refused, for the reason `why`.
pub(super) fn thread_refused(why: impl Display) -> String {
    format!(
        "cannot start a thread: {why}; raise `ulimit -u`, `TasksMax` or the pod's limit of processes"
    )
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    // `spawn_blocking` has no error for this.
    if let Some(why) = info
        .payload_as_str()
        .and_then(|text| text.strip_prefix("OS can't spawn worker thread: "))
    {
        return thread_refused(why);
    }
    let place = info.location().map_or_else(
        || "an unknown place".into(),
        |at| format!("{}:{}", at.file(), at.line()),
    );
    let invariant = info
        .payload()
        .downcast_ref::<&'static str>()
        .map_or(String::new(), |text| format!(" ({text})"));
    let version = version();
    format!(
        "stopped at {place}: an invariant of driftless {version} does not hold{invariant}; no wrong data was \
         written; please report this line"
    )
}

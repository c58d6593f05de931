//! The one error type. Its [`ErrorKind`] says how to *react*, not where the error came from.
//!
//! Each backend translates the errors of its driver once, at its edge. `engine::retry` decides how to react; most
//! other code passes errors on with `?`.
//!
//! A message has the form `cannot <attempt>: <what is wrong>; <what to do>`. The attempt is a verb with its object,
//! such as `read clone.yaml`. A command of driftless that helps is a [`RemedyCommand`], and no part of the sentence.
//! Name the stream, lane, partition and position where that helps. A message never holds a
//! key's value, a password or a connection string.

use std::fmt;
use std::time::Duration;

/// Result with driftless' [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the innermost cause of an error: what the operating system, the resolver or TLS reported. With `-v` the log
/// shows the whole chain of causes. Call this function only for connection errors. The texts of other errors may quote
/// data.
pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    let mut texts: Vec<String> = chain.map(ToString::to_string).collect();
    tracing::debug!(causes = texts.join(": "), "cannot reach a server");
    texts.pop().unwrap_or_default()
}

/// Returns whether an I/O error means that a disk is full. Then a retry may succeed later.
pub fn is_full(kind: std::io::ErrorKind) -> bool {
    matches!(
        kind,
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
    )
}

/// Returns whether an I/O error means that the machine is short of disk space, memory or open files.
/// No change of the configuration helps then, and a restart may.
pub fn is_shortage(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    const SHORTAGES: [Errno; 5] = [
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOBUFS,
        Errno::NOLCK,
    ];
    is_full(error.kind())
        || Errno::from_io_error(error).is_some_and(|errno| SHORTAGES.contains(&errno))
}

/// How to react to an error. The comment of each value says what happened, and usually how to react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The other side did not answer, or said "not now": retry.
    Transient,
    /// Like [`ErrorKind::Transient`], but the other side asked to wait this long before a retry.
    Throttled(Duration),
    /// The sink has lost changes that a lane sent, or needs smaller commits: start again from the checkpoint. For
    /// example, the connection broke during an open transaction, or a failover lost commits.
    StageLost,
    /// Another process has claimed the stream: stop at once, exit code 3.
    Fenced,
    /// The source no longer has the changes after the stream's checkpoint, or the checkpoint belongs to another history
    /// of the source. This is a gap, which a resync corrects.
    PositionLost,
    /// The sink refuses one change, because it is too large or violates a constraint: stop and name the change.
    Rejected,
    /// Data from outside violates its format, or driftless' own records contradict each other: stop.
    Corrupt,
    /// A person must change the configuration, a permission or some state: exit code 2.
    Config,
    /// A cluster is running on the destination: write nothing more, not even changes that were already read;
    /// exit code 2.
    Live,
    /// A server refuses a login, denies a permission, or lacks a table. A stream that has worked before retries,
    /// because the cause may be a failover, a password rotation or a rename. Any other stream stops, as for
    /// [`ErrorKind::Config`].
    Refused,
    /// This process cannot go on, but a new one may, as when its journal was removed: stop, exit code 1.
    NeedsRestart,
    /// The pipeline was asked to stop. This is not a failure.
    Stopped,
    /// An invariant of driftless is broken: stop rather than write wrong data.
    Bug,
}

impl ErrorKind {
    /// Returns whether a retry may succeed a moment later.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Transient | Self::Throttled(_))
    }

    /// Returns whether a stream that has worked before should retry: the error is transient, or is [`ErrorKind::Refused`].
    pub fn is_recoverable(self) -> bool {
        self.is_transient() || self == Self::Refused
    }
}

/// An error: how to react, what was attempted, and the cause if another library reported one. It is as small as a
/// pointer.
pub struct Error(Box<ErrorDetails>);

/// A command that helps with an error.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct RemedyCommand {
    /// When to choose it, in a few words that begin with a capital.
    pub purpose: String,
    /// A command line. If `purpose` ends with "add", an option of the command that has failed; if with "set", a key of
    /// the configuration.
    pub command: String,
}

impl RemedyCommand {
    /// Creates a remedy from its two fields.
    pub fn new(purpose: impl Into<String>, command: impl Into<String>) -> Self {
        Self {
            purpose: purpose.into(),
            command: command.into(),
        }
    }
}

/// Writes remedies behind a sentence, in the same line.
fn write_remedies(f: &mut fmt::Formatter<'_>, all: &[RemedyCommand]) -> fmt::Result {
    all.iter()
        .try_for_each(|RemedyCommand { purpose, command }| write!(f, ". {purpose}: `{command}`"))
}

/// What speaks against a command, before it is known whether that ends it. In JSON it is one text.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "String", into = "String")]
pub struct CommandObjection {
    /// One lowercase sentence without a full stop.
    pub what: String,
    /// The commands that help, the safest first.
    pub remedies: Vec<RemedyCommand>,
}

impl CommandObjection {
    /// Creates an objection without a remedy.
    pub fn new(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            remedies: Vec::new(),
        }
    }

    /// Adds a command that helps. Add the safest one first.
    #[must_use]
    pub fn with_remedy(mut self, purpose: impl Into<String>, command: impl Into<String>) -> Self {
        self.remedies.push(RemedyCommand::new(purpose, command));
        self
    }

    /// Returns the error of a command that this ends.
    pub fn into_error(self, kind: ErrorKind) -> Error {
        let mut error = Error::new(kind, self.what);
        error.0.remedies = self.remedies;
        error
    }
}

impl From<String> for CommandObjection {
    fn from(what: String) -> Self {
        Self::new(what)
    }
}

impl From<CommandObjection> for String {
    fn from(objection: CommandObjection) -> Self {
        objection.to_string()
    }
}

/// Writes one line, with the remedies.
impl fmt::Display for CommandObjection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        write_remedies(f, &self.remedies)
    }
}

struct ErrorDetails {
    kind: ErrorKind,
    what: String,
    code: Option<String>,
    tables: Vec<String>,
    remedies: Vec<RemedyCommand>,
    cause: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Creates an error that asks for the reaction `kind`. `what` is one lowercase sentence without a full stop.
    pub fn new(kind: ErrorKind, what: impl Into<String>) -> Self {
        Self(Box::new(ErrorDetails {
            kind,
            what: what.into(),
            code: None,
            tables: Vec::new(),
            remedies: Vec::new(),
            cause: None,
        }))
    }

    /// Creates an error with [`ErrorKind::Transient`].
    pub fn transient(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Transient, what)
    }

    /// Creates an error with [`ErrorKind::Fenced`].
    pub fn fenced(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Fenced, what)
    }

    /// Creates an error with [`ErrorKind::PositionLost`].
    pub fn position_lost(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::PositionLost, what)
    }

    /// Creates an error with [`ErrorKind::Rejected`].
    pub fn rejected(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Rejected, what)
    }

    /// Creates an error with [`ErrorKind::Corrupt`].
    pub fn corrupt(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corrupt, what)
    }

    /// Creates an error with [`ErrorKind::Config`].
    pub fn config(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Config, what)
    }

    /// Creates an error with [`ErrorKind::Refused`].
    pub fn refused(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Refused, what)
    }

    /// Creates an error with [`ErrorKind::Bug`].
    pub fn bug(what: impl Into<String>) -> Self {
        Self::new(ErrorKind::Bug, what)
    }

    /// Creates an error with [`ErrorKind::Stopped`].
    pub fn stopped() -> Self {
        Self::new(ErrorKind::Stopped, "stopped on request")
    }

    /// Adds the error of another library that caused this one. Users see its text, so it must not contain a secret.
    ///
    /// If the cause is a shortage of the machine, such as a full disk or too many open files, an error that blames the
    /// operator becomes [`ErrorKind::Transient`]: a service manager does not restart a process that exits with 2.
    #[must_use]
    pub fn because(mut self, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        let cause = cause.into();
        let mut chain = std::iter::successors(Some(&*cause as &dyn std::error::Error), |error| {
            error.source()
        });
        if matches!(self.0.kind, ErrorKind::Config | ErrorKind::Refused)
            && chain.any(|error| error.downcast_ref().is_some_and(is_shortage))
        {
            self.0.kind = ErrorKind::Transient;
        }
        self.0.cause = Some(cause);
        self
    }

    /// Adds the code that the server gave, such as a SQLSTATE.
    #[must_use]
    pub fn with_code(mut self, code: impl Into<String>) -> Self {
        self.0.code = Some(code.into());
        self
    }

    /// Says that only these tables are at fault, each by its [`crate::model::SourceTable::name`]. A pipeline may then go on
    /// with the others.
    #[must_use]
    pub fn in_tables(mut self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.0.tables.extend(tables.into_iter().map(Into::into));
        self
    }

    /// Returns the tables that are at fault; empty if the error may concern all.
    pub fn tables(&self) -> &[String] {
        match self.0.kind {
            ErrorKind::PositionLost
            | ErrorKind::Rejected
            | ErrorKind::Corrupt
            | ErrorKind::Config
            | ErrorKind::Refused => &self.0.tables,
            _ => &[],
        }
    }

    /// Turns [`ErrorKind::Config`] into [`ErrorKind::Refused`]. Use it if an operator can fix the cause at the server,
    /// without changing driftless' configuration.
    #[must_use]
    pub fn blame_server(mut self) -> Self {
        if self.0.kind == ErrorKind::Config {
            self.0.kind = ErrorKind::Refused;
        }
        self
    }

    /// Puts `cannot <attempt>: ` before the message.
    #[must_use]
    pub fn during(self, attempt: impl fmt::Display) -> Self {
        self.about(format_args!("cannot {attempt}"))
    }

    /// Puts `<subject>: ` before the message. The subject is the name of a pipeline, a table or a setting.
    #[must_use]
    pub fn about(mut self, subject: impl fmt::Display) -> Self {
        self.0.what = format!("{subject}: {}", self.0.what);
        self
    }

    /// Adds `more` to the end of the message.
    #[must_use]
    pub fn with(mut self, more: impl fmt::Display) -> Self {
        self.0.what = format!("{}: {more}", self.0.what);
        self
    }

    /// Adds a command that helps. Add the safest one first.
    #[must_use]
    pub fn with_remedy(mut self, purpose: impl Into<String>, command: impl Into<String>) -> Self {
        self.0.remedies.push(RemedyCommand::new(purpose, command));
        self
    }

    /// Returns the commands that help, the safest first.
    pub fn remedies(&self) -> &[RemedyCommand] {
        &self.0.remedies
    }

    /// Returns how to react to the error.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the code that the server gave, such as a SQLSTATE.
    pub fn code(&self) -> Option<&str> {
        self.0.code.as_deref()
    }
}

/// Writes one line. `{:#}` leaves out the remedies.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.what)?;
        let mut cause = self.0.cause.as_deref().map(|c| c as &dyn std::error::Error);
        while let Some(error) = cause {
            write!(f, ": {error}")?;
            cause = error.source();
        }
        if f.alternate() {
            return Ok(());
        }
        write_remedies(f, self.remedies())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.0.kind)
    }
}

impl std::error::Error for Error {}

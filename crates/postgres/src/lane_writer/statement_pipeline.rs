//! Collects the unanswered statements of one transaction, and finds out what their first failure means.
//!
//! Statements are *started* in order and answered later, so a commit costs one round trip. Invariants: statements reach
//! the server in the order in which they were started. Only the first error is reported, because all later errors only
//! say that the transaction is aborted.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::ChangeSelection;
use tokio::task::JoinHandle;
use tokio_postgres::error::{DbError, Severity, SqlState};

use super::invalid_text::describe_invalid_text;
use crate::destination::destination_table::DestinationTable;
use crate::destination::{DestinationDatabase, lock_waits};
use crate::errors::{translate, translate_of_rows};
use crate::sql_name::quoted;

/// The purpose of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatementPurpose {
    /// Transaction control and settings: BEGIN, SAVEPOINT, SET and so on.
    Control,
    /// Raising the commit number in the lane's record.
    Advance,
    /// Removing all rows of a table, which needs an exclusive lock.
    Clear,
    /// Updating some columns of rows that must exist.
    Patch,
    /// Writing rows, except by `Clear` or `Patch`.
    Data,
}

/// Why a transaction failed.
#[derive(Debug)]
pub(crate) enum TransactionFailure {
    /// The lane's record does not have the expected owner and commit number.
    Stale,
    /// A row to patch does not exist.
    MissingRow,
    /// A unique or exclusion constraint refused a row. Writing the rows in another order may help.
    Conflict(Error),
    /// A statement could not lock a table, because another session uses it. The second field is the table, if known.
    /// [`TransactionFailure::explained`] needs the table to name the other session in the error.
    Locked(Error, Option<Arc<DestinationTable>>),
    /// A value does not fit its type, perhaps because an enum has a new label at the source.
    InvalidValue(Error),
    /// A text value cannot be stored in the destination's character encoding.
    Encoding(Error),
    /// The session is unusable.
    Lost(Error),
    /// Any other error.
    Other(Error),
}

impl TransactionFailure {
    /// Translates the driver's error for a statement. `about` is the table that the statement uses, if any.
    pub(crate) fn of(
        error: &tokio_postgres::Error,
        step: StatementPurpose,
        about: Option<&Arc<DestinationTable>>,
    ) -> Self {
        let attempt = match about {
            Some(target) => format!("write to table {:?} of the destination", target.name),
            None => "write to the destination".to_owned(),
        };
        let Some(db) = error.as_db_error() else {
            return Self::Lost(translate(error, attempt));
        };
        let translated = || {
            let error =
                translate_of_rows(error, attempt).in_tables(about.map(|target| &target.name));
            match about.and_then(|target| removal(db, target)) {
                Some(sql) => error.with(format!(
                    "if the source lacks this constraint, run `{sql}` at the destination"
                )),
                None => error,
            }
        };
        if matches!(
            db.parsed_severity(),
            Some(Severity::Fatal | Severity::Panic)
        ) {
            return Self::Lost(Error::transient(
                "cannot write to the destination: the server ended the session",
            ));
        }
        match (db.code(), step) {
            (&SqlState::DIVISION_BY_ZERO, StatementPurpose::Advance) => Self::Stale,
            (&SqlState::DIVISION_BY_ZERO, StatementPurpose::Patch) => Self::MissingRow,
            (&SqlState::LOCK_NOT_AVAILABLE, StatementPurpose::Clear) => {
                Self::Locked(translated(), about.cloned())
            }
            (&SqlState::UNIQUE_VIOLATION | &SqlState::EXCLUSION_VIOLATION, _) => {
                Self::Conflict(translated())
            }
            (&SqlState::INVALID_TEXT_REPRESENTATION, _) => Self::InvalidValue(translated()),
            (&SqlState::CHARACTER_NOT_IN_REPERTOIRE | &SqlState::UNTRANSLATABLE_CHARACTER, _) => {
                Self::Encoding(translated())
            }
            _ => Self::Other(translated()),
        }
    }

    /// Adds details to the server's error: which row holds the invalid text, or which session locks the table.
    pub(crate) async fn explained(
        self,
        changes: &ChangeSelection,
        destination: &DestinationDatabase,
    ) -> Self {
        match self {
            Self::Locked(error, Some(target)) => Self::Locked(
                lock_waits::with_lock_holder(destination, error, &target.sql).await,
                None,
            ),
            Self::Encoding(error) => Self::Encoding(match describe_invalid_text(changes) {
                Some(details) => error.with(details),
                None => error,
            }),
            failure => failure,
        }
    }

    /// Returns the error for the engine. Call this only if no other way to write the changes is left.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Stale => {
                Error::bug("cannot write to the destination: the lane's record has another epoch or commit number")
            }
            Self::MissingRow => Error::corrupt(
                "cannot write to the destination: a row that the source updated is missing, because another program \
                 has written to the destination",
            )
            .with_remedy("Correct the replica", "driftless verify --repair"),
            Self::Conflict(error) => {
                error.with("otherwise another row there has the same value").with_remedy("Remove that row", "driftless verify --repair")
            }
            Self::Locked(error, _)
            | Self::InvalidValue(error)
            | Self::Encoding(error)
            | Self::Lost(error)
            | Self::Other(error) => error,
        }
    }
}

/// Returns the statement that removes the constraint which has refused a row.
fn removal(error: &DbError, target: &DestinationTable) -> Option<String> {
    let table = &target.sql;
    let schema = error.table().and(error.schema())?;
    Some(match *error.code() {
        SqlState::NOT_NULL_VIOLATION => {
            format!(
                "alter table {table} alter column {} drop not null",
                quoted(error.column()?)
            )
        }
        SqlState::UNIQUE_VIOLATION => unique_removal(target, schema, error.constraint()?),
        _ => format!(
            "alter table {table} drop constraint {}",
            quoted(error.constraint()?)
        ),
    })
}

/// The same for a unique constraint or index.
pub(super) fn unique_removal(target: &DestinationTable, schema: &str, name: &str) -> String {
    let schema = quoted(schema);
    let name = quoted(name);
    format!(
        "alter table {} drop constraint if exists {name}; drop index if exists {schema}.{name}",
        target.sql
    )
}

impl From<Error> for TransactionFailure {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::Transient if lock_waits::is_locked(&error) => Self::Locked(error, None),
            ErrorKind::Transient => Self::Lost(error),
            _ => Self::Other(error),
        }
    }
}

/// Statements that were sent and not yet answered, in order.
#[derive(Default)]
pub(crate) struct StatementPipeline {
    pending: Vec<(
        StatementPurpose,
        Option<Arc<DestinationTable>>,
        PendingStatement,
    )>,
    /// The table that the next statements are about, for their errors.
    pub about: Option<Arc<DestinationTable>>,
}

impl StatementPipeline {
    /// Adds a statement that was sent. `pending` is its answer.
    pub(crate) fn push(&mut self, step: StatementPurpose, pending: PendingStatement) {
        self.pending.push((step, self.about.clone(), pending));
    }

    /// Whether a statement that writes rows is unanswered. A constraint may still refuse it.
    pub(crate) fn writes_rows(&self) -> bool {
        self.pending.iter().any(|(step, ..)| {
            matches!(
                step,
                StatementPurpose::Clear | StatementPurpose::Data | StatementPurpose::Patch
            )
        })
    }

    /// Waits for the answers to all statements.
    ///
    /// # Errors
    /// The first failure in the order of sending. Later ones only say that the transaction is aborted.
    pub(crate) async fn drain(&mut self) -> Result<(), TransactionFailure> {
        let mut first = Ok(());
        for (step, about, pending) in self.pending.drain(..) {
            if let Err(error) = answer(pending).await
                && first.is_ok()
            {
                first = Err(TransactionFailure::of(&error, step, about.as_ref()));
            }
        }
        first
    }

    /// Unwraps `answer`, the result of a statement that the caller has awaited outside this pipeline.
    ///
    /// # Errors
    /// Fails if `answer` is an error. If an earlier statement has failed too, returns that earlier failure, because it
    /// is the cause.
    pub(crate) async fn check<T>(
        &mut self,
        answer: Result<T, tokio_postgres::Error>,
        step: StatementPurpose,
    ) -> Result<T, TransactionFailure> {
        match answer {
            Ok(value) => Ok(value),
            Err(error) => {
                self.drain().await?;
                Err(TransactionFailure::of(&error, step, self.about.as_ref()))
            }
        }
    }
}

/// A transaction whose statements were sent.
pub(crate) struct SentTransaction {
    /// The statements, and their answers.
    pub pipeline: StatementPipeline,
    /// `Ok` if all statements were sent, including the end of the transaction; otherwise the error that prevented it.
    pub applied: Result<(), TransactionFailure>,
    /// Whether the server refused to start a COPY, see [`super::row_sender::RowSender::out_of_sync`].
    pub out_of_sync: bool,
}

impl SentTransaction {
    /// Waits for the answers to all statements.
    pub(crate) async fn answer(mut self) -> Result<(), TransactionFailure> {
        // If a statement failed, that may have caused the error in `applied`. So the statement's error comes first.
        self.pipeline.drain().await.and(self.applied)
    }
}

/// A statement that was sent, and its answer.
pub(crate) enum PendingStatement {
    /// The statement was answered at once.
    Answered(Result<u64, tokio_postgres::Error>),
    /// A task reads the statement's answer.
    Running(JoinHandle<Result<u64, tokio_postgres::Error>>),
}

/// Sends a statement and returns before it is answered.
///
/// A task reads the answer. Otherwise the driver would stop at the unread answer, and the next statement would wait
/// forever.
pub(crate) async fn start(
    future: impl Future<Output = Result<u64, tokio_postgres::Error>> + Send + 'static,
) -> PendingStatement {
    let mut future: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(future);
    // Poll once now: the driver then queues the statement, so that all statements keep their order.
    match std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
        Poll::Ready(answer) => PendingStatement::Answered(answer),
        Poll::Pending => PendingStatement::Running(tokio::spawn(future)),
    }
}

/// Waits for the answer to a statement that [`start`] has sent. Returns the number of rows.
async fn answer(pending: PendingStatement) -> Result<u64, tokio_postgres::Error> {
    match pending {
        PendingStatement::Answered(answer) => answer,
        PendingStatement::Running(task) => match task.await {
            Ok(answer) => answer,
            // The runtime is shutting down, and will drop this future, too.
            Err(error) if error.is_cancelled() => std::future::pending().await,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        },
    }
}

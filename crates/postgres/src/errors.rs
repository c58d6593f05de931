//! Translates errors of a PostgreSQL server, its driver or the socket into [`Error`].
//!
//! Invariant: an error keeps only the severity, SQLSTATE, primary message, and names of objects such as the table.
//! driftless drops DETAIL, HINT, WHERE and QUERY, which can hold values of rows. For SQLSTATE classes 22, 23, 44 and P0
//! it also drops the primary message, which can quote a value. `fault_of` maps each SQLSTATE to an [`ErrorKind`].
//! Appendix A of PostgreSQL's manual lists the codes.

use std::io;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::CheckFinding;
use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::ErrorFields;
use tokio_postgres::error::{DbError, Severity, SqlState};

/// The SQLSTATE of a lock timeout.
pub(crate) const LOCKED: &str = "55P03";
pub(crate) const NO_PASSWORD: &str =
    "the server asks for a password; put it into PGPASSWORD, a passfile or the connection string";

/// The fields of a server's error response that driftless may show. The other fields can hold values of rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafeErrorFields {
    /// The SQLSTATE: five characters, see Appendix A of PostgreSQL's manual.
    pub code: String,
    /// The error's main text. [`SafeErrorFields::during`] leaves it out if it could quote a value of a row.
    pub message: String,
    /// The schema, table, column, constraint and type that the error names.
    pub about: Vec<(&'static str, String)>,
    /// The server's function that has raised it. Unlike `message`, it is the same in every language.
    pub routine: String,
    /// Whether the error ends the session.
    pub fatal: bool,
}

impl SafeErrorFields {
    /// Reads the fields of an error response. Stops at a broken field and keeps those before it.
    pub(crate) fn from_fields(mut fields: ErrorFields<'_>) -> Self {
        let mut this = Self::default();
        while let Ok(Some(field)) = fields.next() {
            let text = || String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'C' => this.code = text(),
                b'V' => this.fatal = matches!(field.value_bytes(), b"FATAL" | b"PANIC"),
                b'M' => this.message = text(),
                b'R' => this.routine = text(),
                b's' => this.about.push(("schema", text())),
                b't' => this.about.push(("table", text())),
                b'c' => this.about.push(("column", text())),
                b'd' => this.about.push(("type", text())),
                b'n' => this.about.push(("constraint", text())),
                _ => {}
            }
        }
        this
    }

    /// Takes a driver's error, and copies the fields that driftless may show.
    pub(crate) fn from_driver(error: &DbError) -> Self {
        let about = [
            ("schema", error.schema()),
            ("table", error.table()),
            ("column", error.column()),
            ("type", error.datatype()),
            ("constraint", error.constraint()),
        ];
        Self {
            code: error.code().code().to_owned(),
            message: error.message().to_owned(),
            routine: error.routine().unwrap_or_default().to_owned(),
            fatal: matches!(
                error.parsed_severity(),
                Some(Severity::Fatal | Severity::Panic)
            ),
            about: about
                .into_iter()
                .filter_map(|(what, name)| Some((what, name?.to_owned())))
                .collect(),
        }
    }

    /// Returns the error's fault, which says how to react.
    pub fn kind(&self) -> ErrorKind {
        if self.lacks_partition() {
            ErrorKind::Refused
        } else {
            error_kind_of(&self.code)
        }
    }

    /// Whether the error says that a partitioned table has no partition for a row. Check constraints and triggers can
    /// raise the same SQLSTATE. Only a missing partition's error names a table and no constraint.
    fn lacks_partition(&self) -> bool {
        let names = |what: &str| self.about.iter().any(|(about, _)| *about == what);
        self.code == SqlState::CHECK_VIOLATION.code() && names("table") && !names("constraint")
    }

    /// Returns the error for the user. `attempt` says what failed, such as "read the catalog".
    pub fn during(&self, attempt: impl std::fmt::Display) -> Error {
        let sentence = format!("cannot {attempt}: {}", self.sentence());
        let error = Error::new(self.kind(), sentence).with_code(&self.code);

        match self.code.as_str() {
            _ if self.message.is_empty() => error,
            "42501" => error.with_remedy("See the statements", "driftless check"),
            "08P01" => error.with_remedy("Find the cause", "driftless check"),
            _ => error,
        }
    }

    fn sentence(&self) -> String {
        const RAISED: &str = "a function or trigger raised an error";
        let code = &self.code;
        // Messages such as `invalid input syntax for type uuid: "…"` quote the refused value, and a trigger's RAISE can
        // say anything.
        let why = match code.get(..2) {
            _ if self.lacks_partition() => {
                "the table has no partition for a row; create the partition that the source has"
            }
            Some("22") => "the server refuses a value",
            Some("23" | "44") => "a constraint refuses a row",
            Some("P0") => RAISED,
            _ if self.message.is_empty() => RAISED,
            _ if code == LOCKED => "another session holds a lock",
            _ => &format!("the server says: {}", self.message.trim_end_matches('.')),
        };
        let mut sentence = format!("{why} (SQLSTATE {code})");
        for (what, name) in &self.about {
            sentence.push_str(&format!(", {what} {name:?}"));
        }
        // Give no advice for an error that a function or trigger raised: only its author knows the fix.
        if let Some(advice) = advice(code, &self.routine)
            .filter(|_| !self.message.is_empty() || code.starts_with("22"))
        {
            sentence.push_str(&format!("; {advice}"));
        }
        sentence
    }
}

/// Returns the fault of the SQLSTATE `code`, which says how to react.
fn error_kind_of(code: &str) -> ErrorKind {
    match code {
        // driftless sent invalid SQL, or used a transaction that had already failed.
        "42601" | "25P02" => ErrorKind::Bug,
        "XX001" | "XX002" => ErrorKind::Corrupt,
        // A slot in use, and a lock timeout.
        "55006" | "55P03" => ErrorKind::Transient,
        // 57P04: the database was dropped during the session. 08P01: a protocol violation, which a connection pooler
        // reports if it has no server. The others: a privilege or an object is missing, or the server is not
        // configured yet.
        "57P04" | "08P01" | "42501" | "42P01" | "42704" | "55000" => ErrorKind::Refused,
        _ => match code.get(..2) {
            // The connection is lost, the server is read-only, transactions collide, a resource runs out, an operator
            // ends the session, or the server has an internal error.
            Some("08" | "25" | "40" | "53" | "57" | "58" | "XX") => ErrorKind::Transient,
            // Invalid values, violated constraints and check options, exceeded limits, and errors that triggers raise.
            Some("22" | "23" | "44" | "54" | "P0") => ErrorKind::Rejected,
            // The login failed, or the database or the schema does not exist.
            Some("28" | "3D" | "3F") => ErrorKind::Refused,
            // Features that the server lacks, and statements that do not fit the existing objects.
            _ => ErrorKind::Config,
        },
    }
}

fn advice(code: &str, routine: &str) -> Option<&'static str> {
    Some(match code {
        "22P05" => {
            "the database cannot encode a character of the row; recreate it with `encoding 'UTF8' template template0`"
        }
        "28P01" => "check the user and the password in the connection string",
        "28000" => {
            "check the user in the connection string, the client certificate, and pg_hba.conf at the server"
        }
        "3D000" => "check the database in the connection string, or create it",
        "42501" if ["check_enable_rls", "ExecWithCheckOptions"].contains(&routine) => {
            "run `alter role … bypassrls` for driftless's role"
        }
        "42501" => "grant the missing privilege",
        "53300" => "raise max_connections or max_wal_senders, or lower `parallel`",
        "53100" => "free up space on the server's disk",
        "08P01" if routine.starts_with("pq_") => "the types of a column may differ",
        "08P01" => "connect to the server itself and not through a connection pooler",
        "25006" => {
            "this server is read-only; name the primary, or add target_session_attrs=read-write"
        }
        _ => return None,
    })
}

/// Whether `error` says that a table has no partition for a row.
pub(crate) fn lacks_partition(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && error.code() == Some(SqlState::CHECK_VIOLATION.code())
}

/// Translates an error of the driver. `attempt` says what failed, such as "read the catalog".
pub fn translate(error: &tokio_postgres::Error, attempt: impl std::fmt::Display) -> Error {
    if let Some(db) = error.as_db_error() {
        return SafeErrorFields::from_driver(db).during(attempt);
    }
    // The driver's error kinds can be told apart only by their text. Show the cause only for socket errors.
    match error.to_string().as_str() {
        "error communicating with the server"
        | "error connecting to server"
        | "connection closed"
        | "timeout waiting for server" => {
            match std::error::Error::source(error)
                .and_then(|cause| cause.downcast_ref::<io::Error>())
            {
                Some(io) => lost(io, attempt),
                None => Error::transient(format!("cannot {attempt}: the connection is lost")),
            }
        }
        "unexpected message from server" | "error parsing response from server" => {
            Error::transient(format!(
                "cannot {attempt}: the server's answer violates the protocol"
            ))
        }
        "authentication error" => Error::config(format!(
            "cannot {attempt}: the authentication exchange failed: the server either asks for an unknown login \
             method, does not support channel_binding=require, or could not prove that it knows the password"
        )),
        "invalid configuration" => Error::config(format!("cannot {attempt}: {NO_PASSWORD}")),
        words if words.starts_with("error deserializing") => {
            Error::corrupt(format!("cannot {attempt}: {words}"))
        }
        words => Error::bug(format!("cannot {attempt}: the driver reports: {words}")),
    }
}

/// Translates the driver's error for a statement that writes rows. Unlike [`translate`], drops the message of every
/// error that a trigger or function raised. Such a message can hold values of the row, whatever its SQLSTATE is.
pub fn translate_of_rows(error: &tokio_postgres::Error, attempt: impl std::fmt::Display) -> Error {
    match error.as_db_error() {
        // PostgreSQL adds a context to the errors of triggers and functions.
        Some(db) if db.where_().is_some() => SafeErrorFields {
            message: String::new(),
            ..SafeErrorFields::from_driver(db)
        }
        .during(attempt),
        _ => translate(error, attempt),
    }
}

/// Translates an error of the socket: the connection is lost.
pub(crate) fn lost(error: &io::Error, attempt: impl std::fmt::Display) -> Error {
    Error::transient(format!("cannot {attempt}: the connection is lost: {error}"))
}

/// Joins findings into one sentence. If neighbouring findings have the same advice, the sentence gives it once.
pub(crate) fn join_findings(findings: &[CheckFinding]) -> String {
    let same = findings.chunk_by(|one, next| one.advice == next.advice);
    let clauses = same.map(|findings| {
        let what: Vec<&str> = findings
            .iter()
            .map(|finding| finding.what.as_str())
            .collect();
        let advice = findings
            .first()
            .map_or("", |finding| finding.advice.as_str());
        if advice.is_empty() {
            what.join("; ")
        } else {
            format!("{}: {advice}", what.join("; "))
        }
    });
    clauses.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(code: &str) -> SafeErrorFields {
        SafeErrorFields {
            code: code.into(),
            message: "invalid input syntax for type uuid: \"planted\"".into(),
            about: vec![("constraint", "kv_pkey".into())],
            ..SafeErrorFields::default()
        }
    }

    #[test]
    fn each_sqlstate_has_its_error_kind() {
        for (codes, error_kind) in [
            (
                &[
                    "57P01", "57P02", "57P03", "53300", "40001", "40P01", "08006", "55006", "25006",
                ][..],
                ErrorKind::Transient,
            ),
            (
                &[
                    "28P01", "28000", "42501", "3D000", "42P01", "55000", "57P04", "08P01",
                ][..],
                ErrorKind::Refused,
            ),
            (&["0A000", "42804"][..], ErrorKind::Config),
            (
                &["23505", "23503", "22P02", "22021", "54000", "P0001"][..],
                ErrorKind::Rejected,
            ),
            (&["42601"][..], ErrorKind::Bug),
            (&["XX001"][..], ErrorKind::Corrupt),
        ] {
            for code in codes {
                assert_eq!(error_kind_of(code), error_kind, "{code}");
            }
        }
    }

    #[test]
    fn missing_partition_differs_from_other_check_violations() {
        for (about, error_kind) in [
            (&["schema", "table"][..], ErrorKind::Refused),
            (&["schema", "table", "constraint"][..], ErrorKind::Rejected),
            (&[][..], ErrorKind::Rejected),
        ] {
            let about = about.iter().map(|what| (*what, "t".to_owned())).collect();
            let error = SafeErrorFields {
                about,
                ..refusal("23514")
            };
            assert_eq!(error.kind(), error_kind, "{error:?}");
        }
    }

    #[test]
    fn error_shows_the_constraint_but_no_value() {
        for code in ["22P02", "23505", "P0001"] {
            let error = refusal(code).during("apply a commit").to_string();
            assert!(!error.contains("planted"), "{error}");
            assert!(error.contains("kv_pkey") && error.contains(code), "{error}");
        }
        assert!(
            refusal("28P01")
                .during("connect")
                .to_string()
                .contains("check the user and the password")
        );
    }
}

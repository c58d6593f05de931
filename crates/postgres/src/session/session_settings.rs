//! Prepares a session: applies the settings that every session gets before its first statement.
//!
//! Invariant: values read as text have the same form, whatever the defaults of server, database or role are. If a row
//! security policy would hide rows, the server reports an error; the copy never silently lacks them. driftless applies
//! the settings with a query, because poolers refuse start-up options.

use std::time::Duration;

use super::{ServerProcess, source_locks};

/// Names of a server's parameters, and their values as SQL. Neither comes from outside.
pub(crate) type ParameterAssignments = Vec<(&'static str, String)>;

/// Returns the query that makes `assignments` for the rest of the session.
pub(crate) fn assign(assignments: &ParameterAssignments) -> String {
    // For a role with the name of our schema, `kv` would mean another table as soon as that schema exists.
    const SKIP_OUR_SCHEMA: &str = "case when current_user = 'driftless' then pg_catalog.set_config('search_path', \
        pg_catalog.replace(pg_catalog.current_setting('search_path'), '\"$user\"', '\"\"'), false) end";

    let calls: Vec<_> = assignments
        .iter()
        .map(|(name, value)| format!("pg_catalog.set_config('{name}', {value}, false)"))
        .collect();
    format!("select {}, {SKIP_OUR_SCHEMA}", calls.join(", "))
}

/// Like [`assign`], but only in the server process `pid`. In any other, the query changes nothing and has no row.
/// The row has [`ServerProcess::COLUMNS`].
pub(crate) fn assign_in_process(assignments: &ParameterAssignments, pid: i32) -> String {
    format!(
        "{}, {} where pg_catalog.pg_backend_pid() = {pid}",
        assign(assignments),
        ServerProcess::COLUMNS
    )
}

/// How long a statement waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// So briefly that the other session never loses a deadlock. The connector imposes this on every session at a source.
    GiveWay,
    /// At most this long.
    Upto(Duration),
}

/// Settings of one session. `None` means no timeout, whatever the server's default is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionSettings {
    /// Longest time that a statement may take.
    pub statement: Option<Duration>,
    /// Longest time to wait for a lock at a destination.
    pub lock: LockWait,
    /// Longest time that a transaction may be idle. This limits how long a suspended process holds its locks.
    pub idle_in_transaction: Option<Duration>,
    /// Whether transactions are read-only by default.
    pub read_only: bool,
}

impl SessionSettings {
    /// Settings for catalog queries and small changes of the catalog.
    // LIMIT: a catalog query that takes longer is blocked by another session. Report that instead of waiting.
    pub const ADMIN: Self = Self {
        statement: Some(Duration::from_secs(60)),
        lock: LockWait::Upto(Duration::from_secs(10)),
        idle_in_transaction: Some(Duration::from_secs(60)),
        read_only: false,
    };

    /// Settings for reading large tables. Statements and idle transactions have no timeout, because the pipeline may
    /// pause for long between two pages.
    pub const READ: Self = Self {
        statement: None,
        lock: LockWait::Upto(Duration::from_secs(60)),
        idle_in_transaction: None,
        read_only: true,
    };

    /// Settings for writing changes.
    // LIMIT: a process that is suspended in a transaction holds its row locks until the idle timeout. If another
    // process takes over the lane, it ends that session sooner. The writer raises the timeout to five minutes.
    pub const WRITE: Self = Self {
        statement: None,
        lock: LockWait::Upto(Duration::from_secs(60)),
        idle_in_transaction: Some(Duration::from_secs(60)),
        read_only: false,
    };

    /// Returns the settings that give values the same text form at every server. `parameter` looks up a parameter
    /// that the server has reported.
    ///
    /// A database with encoding SQL_ASCII can hold bytes that are not valid UTF-8, so its sessions get and send bytes
    /// unchanged. JIT is off: for queries over many tables, compiling takes longer than running them.
    pub(crate) fn text_settings<'a>(
        parameter: impl Fn(&str) -> Option<&'a str>,
    ) -> ParameterAssignments {
        let version = version_num(parameter("server_version").unwrap_or_default());
        let mut settings = vec![
            ("datestyle", "ISO, YMD"),
            ("intervalstyle", "postgres"),
            ("timezone", "UTC"),
            ("extra_float_digits", "3"),
            ("bytea_output", "hex"),
            ("lc_monetary", "C"),
            ("standard_conforming_strings", "on"),
            ("client_min_messages", "warning"),
            ("row_security", "off"),
            ("jit", "off"),
        ];
        if parameter("server_encoding") == Some("SQL_ASCII") {
            settings.push(("client_encoding", "SQL_ASCII"));
        }
        if version >= 140_000 {
            settings.push(("idle_session_timeout", "0"));
        }
        if version >= 170_000 {
            settings.push(("transaction_timeout", "0"));
        }
        settings
            .into_iter()
            .map(|(name, value)| (name, format!("'{value}'")))
            .collect()
    }

    /// Returns these settings as the server names them.
    pub(crate) fn assignments(&self) -> ParameterAssignments {
        let ms =
            |limit: Option<Duration>| format!("'{}'", limit.map_or(0, |limit| limit.as_millis()));
        let lock = match self.lock {
            LockWait::GiveWay => source_locks::SHORT_TIMEOUT.to_owned(),
            LockWait::Upto(limit) => ms(Some(limit)),
        };
        vec![
            ("statement_timeout", ms(self.statement)),
            ("lock_timeout", lock),
            // At a higher level, a statement that has waited for a table's rewrite would find that table empty.
            (
                "default_transaction_isolation",
                "'read committed'".to_owned(),
            ),
            (
                "idle_in_transaction_session_timeout",
                ms(self.idle_in_transaction),
            ),
            (
                "default_transaction_read_only",
                format!("'{}'", self.read_only),
            ),
        ]
    }
}

/// Converts `server_version` to a number, as in `server_version_num`. Versions before 10, which are not supported, give
/// a small number.
pub(crate) fn version_num(text: &str) -> u32 {
    let number = |text: &str| {
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        text.get(..digits)
            .and_then(|d| d.parse::<u32>().ok())
            .filter(|n| *n < 10_000)
            .unwrap_or(0)
    };
    let (major, minor) = text.split_once('.').unwrap_or((text, ""));
    number(major) * 10_000 + number(minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_text_becomes_the_servers_version_number() {
        for (text, num) in [
            ("15.20 (Debian 15.20-0+deb12u1)", 150_020),
            ("17beta1", 170_000),
            ("18.6", 180_006),
            ("13.4.0", 130_004),
            ("", 0),
            ("99999999999", 0),
        ] {
            assert_eq!(version_num(text), num, "{text}");
        }
    }
}

//! Prepares a session: applies the settings that every session gets before its first statement.
//!
//! Invariant: values read as text have the same form, whatever the defaults of server, database or role are. If a row
//! security policy would hide rows, the server reports an error; the copy never silently lacks them. driftless applies
//! the settings with `SET`, because poolers refuse start-up options.

use std::time::Duration;

use crate::conn::replication::version_num;

/// Settings of one session. `None` means no timeout, whatever the server's default is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// Longest time that a statement may take.
    pub statement: Option<Duration>,
    /// Longest time to wait for a lock.
    pub lock: Option<Duration>,
    /// Longest time that a transaction may be idle. This limits how long a suspended process holds its locks.
    pub idle_in_transaction: Option<Duration>,
    /// Whether transactions are read-only by default.
    pub read_only: bool,
}

impl Session {
    /// Settings for catalog queries and small changes of the catalog.
    // LIMIT: a catalog query that takes longer is blocked by another session. Report that instead of waiting.
    pub const ADMIN: Self = Self {
        statement: Some(Duration::from_secs(60)),
        lock: Some(Duration::from_secs(10)),
        idle_in_transaction: Some(Duration::from_secs(60)),
        read_only: false,
    };

    /// Settings for reading large tables. Statements and idle transactions have no timeout, because the pipeline may
    /// pause for long between two pages.
    pub const READ: Self = Self {
        statement: None,
        lock: Some(Duration::from_secs(60)),
        idle_in_transaction: None,
        read_only: true,
    };

    /// Settings for writing changes.
    // LIMIT: a process that is suspended in a transaction holds its row locks until the idle timeout. If another
    // process takes over the lane, it ends that session sooner. The writer raises the timeout to five minutes.
    pub const WRITE: Self = Self {
        statement: None,
        lock: Some(Duration::from_secs(60)),
        idle_in_transaction: Some(Duration::from_secs(60)),
        read_only: false,
    };

    /// Returns the statements that give values the same text form at every server. `parameter` looks up a parameter
    /// that the server has reported.
    ///
    /// A database with encoding SQL_ASCII can hold bytes that are not valid UTF-8, so its sessions get and send bytes
    /// unchanged. JIT is off: for queries over many tables, compiling takes longer than running them.
    pub(crate) fn text_settings<'a>(parameter: impl Fn(&str) -> Option<&'a str>) -> String {
        let version = version_num(parameter("server_version").unwrap_or_default());
        let mut sql = String::from(
            "set datestyle = 'ISO, YMD'; set intervalstyle = 'postgres'; set timezone = 'UTC'; \
             set extra_float_digits = 3; set bytea_output = 'hex'; set lc_monetary = 'C'; \
             set standard_conforming_strings = on; set client_min_messages = 'warning'; set row_security = off; \
             set jit = off",
        );
        if parameter("server_encoding") == Some("SQL_ASCII") {
            sql.push_str("; set client_encoding = 'SQL_ASCII'");
        }
        if version >= 140_000 {
            sql.push_str("; set idle_session_timeout = 0");
        }
        if version >= 170_000 {
            sql.push_str("; set transaction_timeout = 0");
        }
        sql
    }

    /// Returns the statements that apply these settings.
    pub(super) fn statements(&self) -> String {
        let ms = |limit: Option<Duration>| limit.map_or(0, |limit| limit.as_millis());
        format!(
            "set statement_timeout = {}; set lock_timeout = {}; \
             set idle_in_transaction_session_timeout = {}; set default_transaction_read_only = {}",
            ms(self.statement),
            ms(self.lock),
            ms(self.idle_in_transaction),
            if self.read_only { "on" } else { "off" },
        )
    }
}

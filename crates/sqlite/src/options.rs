//! The options of a SQLite backend. Where Teleport has the same option, its name is the same.

use std::path::PathBuf;
use std::time::Duration;

use driftless_core::timing_settings::TimingSettings;

/// The side of a pipeline on which the file is. It decides whether a missing file or table is an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SqlitePipelineSide {
    /// A missing file or table is a mistake in the configuration. Nothing is ever created or altered.
    Source,
    /// A missing file or table is an empty destination.
    Sink,
}

/// SQLite's `synchronous` setting, for connections that write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum SynchronousMode {
    /// The operating system decides when bytes reach the disk: a power cut can lose commits or break the file.
    Off,
    /// A power cut can lose the newest commits in WAL mode, and (rarely) break a file that is not in WAL mode.
    Normal,
    /// Teleport's default: SQLite syncs each commit to the disk. But in journal mode DELETE, a power cut right after a
    /// commit can bring the deleted rollback journal back. SQLite then undoes the commit.
    Full,
    /// Like `Full`, and SQLite also syncs the directory after it has deleted the journal. Our default, because the
    /// source may forget changes as soon as they are committed here.
    #[default]
    Extra,
}

impl SynchronousMode {
    /// Each value with its name in SQLite and in Teleport's option `sync`.
    pub(crate) const ALL: [(&str, Self); 4] = [
        ("OFF", Self::Off),
        ("NORMAL", Self::Normal),
        ("FULL", Self::Full),
        ("EXTRA", Self::Extra),
    ];

    pub(crate) fn sql(self) -> &'static str {
        name(&Self::ALL, self)
    }
}

/// SQLite's `journal_mode` setting, for a file that driftless writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalMode {
    /// A rollback journal that SQLite deletes at each commit.
    Delete,
    /// A rollback journal that SQLite truncates to zero bytes at each commit.
    Truncate,
    /// A rollback journal that SQLite overwrites at each commit.
    Persist,
    /// A write-ahead log: readers and the writer do not wait for each other.
    Wal,
    /// A rollback journal in memory: a crash in mid-commit can break the file.
    Memory,
    /// No journal: a failed commit cannot be undone, so a sink refuses it.
    Off,
}

impl JournalMode {
    /// Each value with its name in SQLite and in Teleport's option `journal`.
    pub const ALL: [(&str, Self); 6] = [
        ("DELETE", Self::Delete),
        ("TRUNCATE", Self::Truncate),
        ("PERSIST", Self::Persist),
        ("MEMORY", Self::Memory),
        ("WAL", Self::Wal),
        ("OFF", Self::Off),
    ];

    pub(crate) fn sql(self) -> &'static str {
        name(&Self::ALL, self)
    }
}

fn name<T: PartialEq>(all: &[(&'static str, T)], wanted: T) -> &'static str {
    all.iter()
        .find(|(_, value)| *value == wanted)
        .map_or("", |(name, _)| name)
}

/// The options of one SQLite backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqliteOptions {
    /// The directory that holds `sqlite.db`.
    pub path: PathBuf,
    /// How durable a commit is. Only for sinks.
    pub sync: SynchronousMode,
    /// The journal mode to set. Only for sinks. `None` keeps the mode of the file, which is DELETE for a new file.
    pub journal: Option<JournalMode>,
    /// How long a statement waits for a lock that another process holds.
    pub busy_timeout: Duration,
    /// For a source: Teleport runs with `events_off`, so driftless compares the whole table after a commit. For a sink:
    /// driftless writes no events.
    pub events_off: bool,
    /// How often a source is checked for changes. A check costs two to four system calls, and no lock.
    pub watch_every: Duration,
    /// Whether this is a command's temporary copy, which must not fill its disk. Only for sinks.
    pub is_scratch: bool,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

impl SqliteOptions {
    /// Returns the default options for the backend in the directory `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            sync: SynchronousMode::default(),
            journal: None,
            busy_timeout: Duration::from_secs(10),
            events_off: false,
            // LIMIT: four checks fit into the 20 ms within which a change must be seen; idle cost stays under 1 % of a
            // core.
            watch_every: Duration::from_millis(5),
            is_scratch: false,
            timing: TimingSettings::default(),
        }
    }

    /// Returns the path of the database file.
    pub fn file(&self) -> PathBuf {
        self.path.join("sqlite.db")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_failure_loses_no_commit_by_default() {
        assert_eq!(
            SqliteOptions::new("/x/backend").sync,
            SynchronousMode::Extra
        );
    }
}

//! Other writers of a SQLite file.

use std::path::Path;
use std::process::{Command, Stdio};

/// Another process that keeps a transaction open until this value is dropped.
pub struct SqliteLockHolder(std::process::Child);

impl SqliteLockHolder {
    pub fn by_another_process(file: &Path, begin: &str) -> Self {
        use std::io::{BufRead, BufReader, Write};
        // Without these options, `sqlite3` would continue without the lock if another writer has it.
        let mut sqlite3 = Command::new("sqlite3");
        sqlite3.args(["-bail", "-cmd", ".timeout 60000"]).arg(file);
        let mut child = sqlite3
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdin = child.stdin.as_mut().unwrap();
        writeln!(stdin, "{begin};\nselect 'locked';").unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert_eq!(line.trim(), "locked");
        Self(child)
    }
}

impl Drop for SqliteLockHolder {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Kills a writer of table `kv` that has changed the file, but not committed. The next connection must roll that back.
pub fn leave_hot_journal(file: &Path) {
    // The transaction has more pages than the cache holds, so SQLite writes some to the file before the commit.
    let half = "pragma cache_size=2; pragma cache_spill=1; begin immediate;
        with recursive n(i) as (select 1 union all select i + 1 from n where i < 2000)
        insert into kv (key, modified, value) select '/half/' || i, 1, randomblob(500) from n";
    drop(SqliteLockHolder::by_another_process(file, half));
    assert!(
        file.with_extension("db-journal").metadata().unwrap().len() > 0,
        "SQLite must leave a journal"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::teleport::SqliteDb;

    #[test]
    fn the_client_reads_a_file_whose_writer_was_killed_in_a_commit() {
        let folder = tempfile::tempdir().unwrap();
        let database = SqliteDb::create(folder.path(), &[]);
        leave_hot_journal(&database.file());
        assert_eq!(database.query("select count(*) from kv"), "0");
        leave_hot_journal(&database.file());
        assert!(database.dump(0).is_empty());
    }
}

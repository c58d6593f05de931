//! A lock on a SQLite file.

use std::path::Path;
use std::process::{Command, Stdio};

/// Another process that keeps a transaction open until this value is dropped.
pub struct Locked(std::process::Child);

impl Locked {
    pub fn by_another_process(file: &Path, begin: &str) -> Self {
        use std::io::{BufRead, BufReader, Write};
        // Without these options, `sqlite3` would continue without the lock if another writer has it.
        let mut sqlite3 = Command::new("sqlite3");
        sqlite3.args(["-bail", "-cmd", ".timeout 60000"]).arg(file);
        let mut child = sqlite3.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdin = child.stdin.as_mut().unwrap();
        writeln!(stdin, "{begin};\nselect 'locked';").unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line.trim(), "locked");
        Self(child)
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

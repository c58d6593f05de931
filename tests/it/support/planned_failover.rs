//! Drives `promote --planned` as a script would.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use driftless_testkit::program::TestSite;
use serde_json::Value;

/// The command, driven as a script would.
pub struct PlannedFailoverDriver(pub Child, Lines<BufReader<ChildStdout>>);

impl PlannedFailoverDriver {
    /// Returns when it asks for the servers to be stopped.
    pub fn start(site: &TestSite) -> Self {
        let mut command = site.command("promote", &["--planned", "--json"]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut planned = Self(child, lines);
        assert_eq!(planned.next()["event"], "stop_servers");
        planned
    }

    pub fn next(&mut self) -> Value {
        self.1.next().map_or(Value::Null, |line| {
            serde_json::from_str(&line.unwrap()).unwrap()
        })
    }

    /// Returns the next event; null if there is none.
    pub fn answer(&mut self, answer: &str) -> Value {
        writeln!(self.0.stdin.as_ref().unwrap(), "{answer}").unwrap();
        self.next()
    }

    pub fn exit_code(mut self) -> Option<i32> {
        let _open = self.0.stdin.take();
        self.0.wait().unwrap().code()
    }
}

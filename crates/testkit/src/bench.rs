//! The settings of the benchmarks, and their one file of results, which `scripts/figures.py` reads.

use std::io::Write as _;
use std::str::FromStr;

use serde_json::json;

/// The variable with the path of the release build that is measured.
pub const PROGRAM: &str = "DRIFTLESS_BENCH_PROGRAM";

/// Returns the variable `DRIFTLESS_BENCH_<name>`, or else `usual`.
pub fn setting<T: FromStr>(name: &str, usual: T) -> T {
    match std::env::var(format!("DRIFTLESS_BENCH_{name}")) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("cannot read DRIFTLESS_BENCH_{name}")),
        Err(_) => usual,
    }
}

/// Returns the same for a list of numbers with commas.
pub fn numbers(name: &str, usual: &str) -> Vec<u64> {
    setting(name, usual.to_owned())
        .split(',')
        .map(|number| number.parse().unwrap())
        .collect()
}

/// One run of one program. Those that differ only in the program and the results are compared.
#[derive(Clone, Copy, Debug)]
pub struct Measurement<'a> {
    /// The benchmark: `peers`, `far` or `scaling`.
    pub bench: &'a str,
    /// The backend, and where its sides are.
    pub setup: &'a str,
    pub work: &'a str,
    pub items: u64,
    pub program: &'a str,
    pub seconds: f64,
    /// The peak of resident memory, if it was measured.
    pub peak_bytes: Option<u64>,
}

impl<'a> Measurement<'a> {
    /// A run on one machine, of driftless or of a peer, whose memory was not measured.
    pub fn of_peers(
        setup: &'a str,
        work: &'a str,
        items: u64,
        program: &'a str,
        seconds: f64,
    ) -> Self {
        Self {
            bench: "peers",
            setup,
            work,
            items,
            program,
            seconds,
            peak_bytes: None,
        }
    }

    /// Appends one line of JSON to the file that `DRIFTLESS_BENCH_RESULTS` names, if it does.
    pub fn record(self) {
        let Some(path) = std::env::var_os("DRIFTLESS_BENCH_RESULTS") else {
            return;
        };
        let line = json!({
            "bench": self.bench, "setup": self.setup, "work": self.work, "items": self.items,
            "program": self.program, "seconds": (self.seconds * 1e3).round() / 1e3, "peak_bytes": self.peak_bytes,
        });

        let mut file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(path)
            .unwrap();
        writeln!(file, "{line}").unwrap();
    }
}

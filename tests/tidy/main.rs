//! Checks style, so that reviewers do not have to.
//!
//! These tests check what the compiler and clippy cannot see: clocks and I/O in pure files,
//! words, and documents that no longer match the code. Each test prints all its findings, one per line, as
//! `file:line: what is wrong`.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

mod docs;
mod effects;
mod imports;
mod lines;
mod lock_timeouts;
mod mutants;
mod proofs;
mod shape;
mod stored_formats;
mod words;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use lines::ScannedFile;

/// A file of the repository that was read.
pub struct RepositoryFile {
    /// Path relative to the repository's root, with `/`.
    pub path: String,
    /// Its text.
    pub text: String,
}

/// The repository's root.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files with this ending in these places, sorted by path. A place is a folder or a file.
pub fn files(places: &[&str], ending: &str) -> Vec<RepositoryFile> {
    let mut found = Vec::new();
    let mut pending: Vec<PathBuf> = places.iter().map(|place| root().join(place)).collect();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(
                std::fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if path.is_file() && path.to_str().unwrap().ends_with(ending) {
            let name = path
                .strip_prefix(root())
                .unwrap()
                .to_str()
                .unwrap()
                .to_owned();
            found.push(RepositoryFile {
                path: name,
                text: std::fs::read_to_string(&path).unwrap(),
            });
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The parsed files of driftless itself.
pub fn sources() -> Vec<&'static (String, ScannedFile)> {
    programs()
        .into_iter()
        .filter(|(path, _)| !path.starts_with("crates/dynamodb-simulator/"))
        .collect()
}

/// The parsed files of all programs, and of the reference backend.
pub fn programs() -> Vec<&'static (String, ScannedFile)> {
    let is_for_tests = |path: &str| {
        path.contains("/tests/") || (path.contains("/testkit/") && !path.contains("/memory/"))
    };
    rust(&["src", "crates"])
        .into_iter()
        .filter(|(path, _)| !is_for_tests(path))
        .collect()
}

/// The parsed Rust files in these places.
pub fn rust(places: &[&str]) -> Vec<&'static (String, ScannedFile)> {
    static PARSED: LazyLock<Vec<(String, ScannedFile)>> = LazyLock::new(|| {
        let parse = |file: RepositoryFile| {
            let mut source = ScannedFile::parse(&file.text);
            // A test module in its own file. Its `#[cfg(test)]` is in the file that declares it.
            if file.path.ends_with("_tests.rs") || file.path.ends_with("/tests.rs") {
                source.lines.iter_mut().for_each(|line| line.test = true);
            }
            (file.path, source)
        };
        files(&["src", "crates", "tests", "benches", "examples"], ".rs")
            .into_iter()
            .map(parse)
            .collect()
    });
    PARSED
        .iter()
        .filter(|(path, _)| {
            places
                .iter()
                .any(|place| Path::new(path).starts_with(place))
        })
        .collect()
}

/// Fails with all findings, if there are any.
pub fn report(mut findings: Vec<String>) {
    findings.sort();
    assert!(
        findings.is_empty(),
        "{} findings:\n{}",
        findings.len(),
        findings.join("\n")
    );
}

//! Checks words: no marks of unfinished work, and no module whose name says nothing.

use crate::{RepositoryFile, files, programs, report, root, rust};

/// Common marks of unfinished work.
const UNDONE: &[&str] = &["TODO", "FIXME", "XXX", "HACK"];

/// Module names that say nothing about the content.
const EMPTY_NAMES: &[&str] = &[
    "utils", "util", "helpers", "helper", "common", "misc", "manager",
];

fn has_word(text: &str, word: &str) -> bool {
    let edge = |c: Option<char>| c.is_none_or(|c| !(c.is_alphanumeric() || c == '_'));
    text.match_indices(word).any(|(at, _)| {
        edge(text[..at].chars().next_back()) && edge(text[at + word.len()..].chars().next())
    })
}

/// All files that a reader of the repository sees, except this one.
fn everything() -> Vec<RepositoryFile> {
    let mut all = files(&["src", "tests", "benches", "examples"], ".rs");
    for (place, ending) in [
        ("README.md", ""),
        ("ARCHITECTURE.md", ""),
        ("CONTRIBUTING.md", ""),
        ("CHANGELOG.md", ""),
        ("docs", ".md"),
        ("crates", ""),
        ("Makefile", ""),
        ("scripts", ".sh"),
        (".ci", ""),
        (".cargo", ""),
        ("Cargo.toml", ""),
        ("docker-compose.yml", ""),
        ("lab", ""),
        (".github", ""),
        ("deny.toml", ""),
    ] {
        all.extend(files(&[place], ending));
    }
    all.retain(|file| file.path != "tests/tidy/words.rs");
    all
}

#[test]
fn no_work_is_marked_as_unfinished() {
    let mut findings = Vec::new();
    for file in everything() {
        for (number, line) in file.text.lines().enumerate() {
            for word in UNDONE.iter().filter(|word| has_word(line, word)) {
                findings.push(format!(
                    "{}:{}: `{word}`: do it, or open an issue",
                    file.path,
                    number + 1
                ));
            }
        }
    }
    report(findings);
}

#[test]
fn modules_are_named_for_what_they_hold() {
    let empty = |path: &str| {
        let path = path.trim_end_matches(".rs");
        path.split('/').any(|part| EMPTY_NAMES.contains(&part))
    };
    report(
        programs()
            .iter()
            .filter(|(path, _)| empty(path))
            .map(|(path, _)| format!("{path}: says nothing"))
            .collect(),
    );
}

#[test]
fn no_unfinished_code_or_disabled_tests() {
    const MACROS: &[&str] = &["dbg!", "todo!", "unimplemented!"];
    let mut findings = Vec::new();
    for (path, source) in rust(&["src", "crates", "tests", "benches", "examples"]) {
        let file = std::fs::read_to_string(root().join(path)).unwrap();
        for (number, (line, text)) in source.lines.iter().zip(file.lines()).enumerate() {
            if let Some(word) = MACROS.iter().find(|word| line.code.contains(**word)) {
                findings.push(format!("{path}:{}: `{word}`", number + 1));
            }
            if line.code.contains("#[ignore") && !text.contains("#[ignore = \"make test-long\"]") {
                findings.push(format!(
                    "{path}:{}: only the long tier is ignored: `make test-long`",
                    number + 1
                ));
            }
            if line.code.contains("#[should_panic") && !text.contains("(expected = \"known fault: ")
            {
                findings.push(format!(
                    "{path}:{}: an expected failure names its `known fault: …`",
                    number + 1
                ));
            }
        }
    }
    report(findings);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_match() {
        assert!(has_word("the upstream server", "upstream"));
        assert!(!has_word("hackney, shack", "hack"));
        assert!(!has_word("for nowhere", "for now"));
    }
}

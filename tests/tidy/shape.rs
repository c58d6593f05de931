//! Checks that each file says what it is, and that comments hold no dead code.

use crate::lines::ScannedFile;
use crate::{report, rust};

#[test]
fn each_file_says_what_it_is() {
    let says = |source: &ScannedFile| {
        source
            .lines
            .first()
            .is_some_and(|line| line.comment.starts_with("//! "))
    };
    let all = rust(&["src", "crates", "tests", "benches", "examples"]);
    report(
        all.iter()
            .filter(|(_, s)| !says(s))
            .map(|(path, _)| format!("{path}:1: begins without `//!`"))
            .collect(),
    );
}

/// Whether a `//` comment is dead code.
fn is_dead_code(comment: &str) -> bool {
    let Some(text) = comment.strip_prefix("//") else {
        return false;
    };
    if text.starts_with(['/', '!']) {
        return false;
    }
    let text = text.trim();
    let like_code = [
        " = ", "(", "::", "let ", "use ", "return", "mut ", "&", "=> ",
    ]
    .iter()
    .any(|sign| text.contains(sign));
    let begins = [
        "let ",
        "use crate",
        "pub fn ",
        "fn ",
        "#[",
        "if let ",
        "} else",
    ]
    .iter()
    .any(|word| text.starts_with(word));
    (text.ends_with([';', '{']) && like_code) || matches!(text, "}" | "};" | "})") || begins
}

#[test]
fn comments_contain_no_dead_code() {
    let mut findings = Vec::new();
    for (path, source) in rust(&["src", "crates", "tests", "benches", "examples"]) {
        for (number, line) in source.lines.iter().enumerate() {
            if is_dead_code(&line.comment) {
                findings.push(format!(
                    "{path}:{}: looks like code in a comment: {}",
                    number + 1,
                    line.comment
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
    fn dead_code_is_told_from_prose() {
        for code in [
            "// let a = 1;",
            "//  self.commit(batch);",
            "// }",
            "// #[test]",
            "// for x in (0..3) {",
        ] {
            assert!(is_dead_code(code), "{code}");
        }
        for prose in [
            "// Nothing moves back;",
            "/// let a = 1;",
            "//! fn main() {",
            "// SAFETY: the span is ours.",
            "//",
        ] {
            assert!(!is_dead_code(prose), "{prose}");
        }
    }
}

//! Checks that the patches of `make mutants` keep up with the code that they break.

use std::process::Command;

use crate::{files, report, root};

#[test]
fn each_mutant_still_applies() {
    let patches = files(&["tests/mutants"], ".patch");
    assert!(!patches.is_empty());
    let applies = |path: &str| {
        let check = Command::new("git")
            .args(["apply", "--check", path])
            .current_dir(root())
            .output();
        check.expect("git is installed").status.success()
    };
    let stale = patches.iter().filter(|patch| !applies(&patch.path));
    report(
        stale
            .map(|patch| {
                format!(
                    "{}: no longer applies; break the same rule in the new code",
                    patch.path
                )
            })
            .collect(),
    );
}

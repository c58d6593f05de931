//! Checks that the proofs and benchmarks keep up with the tests that they run. Cargo is content if no test has a name.

use std::process::Command;

use crate::{files, report, root};

/// Whether a test binary with its sources in `folder` has a module, or a test in it, whose path begins with `filter`.
fn has_test(folder: &str, filter: &str) -> bool {
    let Some((module, test)) = filter.rsplit_once("::") else {
        return false;
    };
    let file = root().join(format!("{folder}/{}.rs", module.replace("::", "/")));

    // A macro may write the test, so this does not look for `fn`.
    std::fs::read_to_string(file).is_ok_and(|text| text.contains(&format!(" {test}")))
}

#[test]
fn each_proof_and_benchmark_names_tests_that_exist() {
    let mut findings = Vec::new();
    let mut seen = 0;

    for script in files(&["scripts/prove.sh", "scripts/bench.sh"], ".sh") {
        for (number, line) in script.text.lines().enumerate() {
            let words: Vec<_> = line.split([' ', ';']).collect();
            for (at, filter) in words.iter().enumerate() {
                if !filter.contains("::") {
                    continue;
                }
                seen += 1;

                let folder = match words.get(at + 1) {
                    Some(&backend @ ("dynamodb" | "postgres" | "sqlite")) => {
                        format!("crates/{backend}/tests/{backend}")
                    }
                    _ => "tests/it".to_owned(),
                };
                if !has_test(&folder, filter) {
                    let line = number + 1;
                    findings.push(format!("{}:{line}: {folder} has no {filter}", script.path));
                }
            }
        }
    }

    assert!(seen > 0);
    report(findings);
}

#[test]
fn each_proof_and_benchmark_that_a_page_names_exists() {
    let mut findings = Vec::new();

    for (command, script) in [
        ("`make prove PROVE=", "scripts/prove.sh"),
        ("`make bench BENCH=", "scripts/bench.sh"),
    ] {
        let listed = Command::new(root().join(script))
            .arg("--list")
            .output()
            .unwrap();
        let listed = String::from_utf8(listed.stdout).unwrap();

        for page in files(&["docs", "packaging", "README.md"], ".md") {
            for rest in page.text.split(command).skip(1) {
                let first_word = rest.split(['`', ' ']).next().unwrap();
                let name = first_word.trim_start_matches('"');
                if name != "…" && !listed.lines().any(|line| line == name) {
                    findings.push(format!("{}: {script} has no {name}", page.path));
                }
            }
        }
    }

    report(findings);
}

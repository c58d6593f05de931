//! Tells the program which commit it was built from, and makes a debug build start faster.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // A debug build would compile the whole library again after each commit.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        // Git writes to this file at each commit and each checkout.
        if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
            println!("cargo::rerun-if-changed={log}");
        }

        // An image is built without the checkout's history.
        println!("cargo::rerun-if-env-changed=DRIFTLESS_COMMIT");
        let commit = std::env::var("DRIFTLESS_COMMIT")
            .ok()
            .filter(|commit| !commit.is_empty())
            .or_else(|| git(&["rev-parse", "--short=12", "HEAD"]))
            .unwrap_or_else(|| "no commit".to_owned());
        println!("cargo::rustc-env=DRIFTLESS_BUILT_FROM={commit}");
    } else if std::env::var("TARGET").is_ok_and(|target| target.ends_with("-linux-gnu")) {
        // An unoptimised program has 400 000 addresses to relocate at each start, and the tests start it thousands of
        // times. At a fixed address it has none. A release stays position-independent.
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

/// Returns what git prints; `None` if this is no checkout, or git is not installed.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .args(args)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    String::from_utf8(output.stdout)
        .ok()
        .map(|text| text.trim().to_owned())
}

//! Reads what the program has printed, and follows its advice.

use driftless_testkit::program::{CommandOutput, TestSite};
use serde_json::Value;

use crate::support::installation::outlives_promotion;

/// Returns the remedies that `refused` has printed below its error, and perhaps their purposes.
pub fn advised(refused: &CommandOutput) -> impl Iterator<Item = &str> {
    let lines = refused.stderr.lines().filter(|line| line.starts_with("  "));
    lines.filter_map(|line| line.rsplit("  ").next())
}

/// Types the first command that `refused` advises, with `more` options.
#[track_caller]
pub fn follow_advice(site: &TestSite, refused: &CommandOutput, more: &[&str]) -> CommandOutput {
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    let line = advised(refused).find(|command| command.starts_with("driftless "));

    // `TestSite::run` names the file.
    let line = line.expect(&refused.stderr).split(" -c ").next().unwrap();
    type_command(site, &line.replace("FILE", "identity"), more)
}

/// Runs a command that must be refused with `why`, and then its remedy number `index`.
#[track_caller]
pub fn follow_remedy(site: &TestSite, command: &[&str], why: &str, index: usize) {
    let refused = site.run(command[0], &[&command[1..], &["--json"]].concat());
    assert_says(&refused, 2, &[why]);

    result_of_remedy(site, &refused, index);
}

/// Types the remedy number `index` of a command that has `failed` with `--json`. Returns its result, and fails unless
/// it succeeds.
#[track_caller]
pub fn result_of_remedy(site: &TestSite, failed: &CommandOutput, index: usize) -> Value {
    let done = type_command(site, &remedy_of(failed, index), &["--json"]);
    assert_says(&done, 0, &[]);
    done.json()
}

/// Types a `line` that the program has printed, such as `driftless resume`, with `more` options.
#[track_caller]
pub fn type_command(site: &TestSite, line: &str, more: &[&str]) -> CommandOutput {
    let words: Vec<_> = line.split_whitespace().collect();
    assert_eq!(words[0], "driftless", "{line}");
    site.run(words[1], &[&words[2..], more].concat())
}

/// Returns the remedy number `index` of a command that has `failed` with `--json`.
pub fn remedy_of(failed: &CommandOutput, index: usize) -> String {
    let error: Value = serde_json::from_str(failed.stderr.lines().last().unwrap()).unwrap();
    let command = error["remedies"][index]["command"].as_str();
    command.expect(&failed.stderr).to_owned()
}

/// Returns the last time that `refused` advises for `--at`.
#[track_caller]
pub fn advised_time(refused: &CommandOutput) -> &str {
    let pieces = refused.stderr.split('`').chain(advised(refused));
    pieces
        .filter_map(|piece| piece.strip_prefix("--at "))
        .last()
        .expect(&refused.stderr)
}

/// Returns the receipt that `promote --json` has printed. Fails unless the command has succeeded.
pub fn receipt(done: &CommandOutput) -> Value {
    assert_eq!(done.code, Some(0), "{}{}", done.stdout, done.stderr);
    event(done, "receipt")
}

/// Returns the last event with this name that a command has printed with `--json`.
pub fn event(done: &CommandOutput, name: &str) -> Value {
    let mut events = done
        .stdout
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    events
        .rfind(|event| event["event"] == name)
        .unwrap_or_else(|| panic!("no {name}: {}{}", done.stdout, done.stderr))
}

/// Fails unless a command has exited with `code`, and has printed all `texts`.
#[track_caller]
pub fn assert_says(done: &CommandOutput, code: i32, texts: &[&str]) {
    let all = format!("{}{}", done.stdout, done.stderr);
    assert!(
        done.code == Some(code) && texts.iter().all(|text| all.contains(text)),
        "{:?}, not {code} with {texts:?}: {all}",
        done.code
    );
}

/// Starts `run` beside a promoted destination, and stops it once it has said that it does not replicate.
pub fn writes_nothing(site: &TestSite) {
    let from = site.log().len();
    outlives_promotion(site, site.start("run", &[]));
    assert!(
        !site.log()[from..].contains("claimed the pipeline"),
        "{}",
        site.log()
    );
}

/// Returns the fix that a failing `check` prints for its error with this `text`.
#[track_caller]
pub fn remedy(site: &TestSite, text: &str) -> String {
    let done = site.run("check", &["--json"]);
    assert_says(&done, 1, &[text]);
    let finding: Value = serde_json::from_str(
        done.stdout
            .lines()
            .find(|line| line.contains(text))
            .unwrap(),
    )
    .unwrap();
    assert_eq!(finding["severity"], "error");
    finding["fix"].as_str().unwrap().to_owned()
}

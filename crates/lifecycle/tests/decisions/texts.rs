//! The steps of a dry run, and the commands that a refusal advises. The program's snapshots have the whole messages.

use driftless_core::error::ErrorKind;
use driftless_lifecycle::ConfiguredSite::{Dst, Src};
use driftless_lifecycle::*;

use crate::scenario::*;

#[test]
fn a_dry_run_names_each_step() {
    let actions = Scenario::new().decide(promote(Dst)).unwrap();
    let steps: Vec<_> = actions.iter().map(ToString::to_string).collect();
    let expected = [
        "apply the last changes to dst",
        "stop all pipelines from writing to dst",
        "record dst as primary on timeline 2",
        "remove the checkpoints from dst",
    ];
    assert_eq!(steps, expected);
}

#[test]
fn a_refusal_names_the_site_and_the_commands_that_help() {
    let error =
        Refusal::Restoring(Src, Some(second(10))).to_error(&pair("state", "a", "b"), " -p state");
    assert!(
        error
            .to_string()
            .starts_with("a restore into src (a) is not finished")
    );

    let remedies: Vec<_> = error
        .remedies()
        .iter()
        .map(|remedy| (&*remedy.purpose, &*remedy.command))
        .collect();
    let expected = [
        (
            "Stop the auth servers, and restore src",
            "driftless restore --to src --force --servers-stopped --at 1970-01-01T00:00:10Z -p state",
        ),
        (
            "Continue from dst",
            "driftless promote --to dst --source-lost -p state",
        ),
    ];
    assert_eq!(remedies, expected);
}

#[test]
fn the_kind_of_a_refusal_says_whether_waiting_helps() {
    for (refusal, kind) in [
        (Refusal::Unreachable(Src), ErrorKind::Transient),
        (Refusal::SplitBrain, ErrorKind::Live),
        (Refusal::NeverPromoted, ErrorKind::Config),
    ] {
        assert_eq!(refusal.to_error(&pair("state", "a", "b"), "").kind(), kind);
    }
}

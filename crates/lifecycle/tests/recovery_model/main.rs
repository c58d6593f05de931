//! Checks `choose` in every state that a source, a replica, two machines and a backup can reach.
//!
//! The source gets good changes and damage. The journal of the active machine, the replica and the backup each follow
//! with a lag of their own. Machines are replaced and return, and an operator accepts damage. `world.rs` has these
//! steps, `witnesses.rs` answers the questions of `choose` as the program does, and `properties.rs` judges each answer
//! by what has really happened. In every state, it tries each command on each machine, with and without the replica,
//! the bucket and the identity.
//!
//! The model has one timeline, and a brake that finds all damage. `tests/model` covers the timelines, and
//! `tests/recovery_point` covers backlogs, interrupted rewinds and damaged histories.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

mod history;
mod knowable;
mod manifest;
mod properties;
mod witnesses;
mod world;

use std::time::Instant;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

use crate::world::{ModelState, ModelStep, SearchBounds};

impl Model for SearchBounds {
    type State = ModelState;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ModelState> {
        vec![ModelState::new(self)]
    }

    fn actions(&self, world: &ModelState, steps: &mut Vec<ModelStep>) {
        world.possible_steps(self, steps);
    }

    fn next_state(&self, world: &ModelState, step: ModelStep) -> Option<ModelState> {
        let mut next = *world;
        next.take(step);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

fn check(bounds: SearchBounds) {
    let began = Instant::now();
    let checker = bounds
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    let (states, elapsed) = (checker.unique_state_count(), began.elapsed());
    println!("{states} states in {elapsed:.1?} within {bounds:?}");

    let mut failures = Vec::new();
    for (name, path) in checker.discoveries() {
        if let Some(violation) = properties::explain(name, path.last_state()) {
            let steps = path.into_actions();
            failures.push(format!("\"{name}\" fails after {steps:?}\n{violation}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    checker.assert_properties();
}

const ALL_COPIES: SearchBounds = SearchBounds {
    has_replica: true,
    has_backup: true,
    changes: 2,
    faults: 2,
};

const ONLY_A_BACKUP: SearchBounds = SearchBounds {
    has_replica: false,
    ..ALL_COPIES
};

const ONLY_A_REPLICA: SearchBounds = SearchBounds {
    has_backup: false,
    changes: 3,
    ..ALL_COPIES
};

#[test]
fn a_replica_and_a_backup() {
    check(ALL_COPIES);
}

#[test]
fn only_a_backup() {
    check(ONLY_A_BACKUP);
}

#[test]
fn only_a_replica() {
    check(ONLY_A_REPLICA);
}

#[test]
#[ignore = "make test-long"]
fn a_replica_and_a_backup_with_three_changes() {
    check(SearchBounds {
        changes: 3,
        faults: 1,
        ..ALL_COPIES
    });
}

#[test]
#[ignore = "make test-long"]
fn only_a_replica_with_three_faults() {
    check(SearchBounds {
        faults: 3,
        ..ONLY_A_REPLICA
    });
}

#[test]
#[ignore = "make test-long"]
fn only_a_backup_with_three_changes() {
    check(SearchBounds {
        changes: 3,
        ..ONLY_A_BACKUP
    });
}

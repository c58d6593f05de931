//! Checks `resolve` and `decide` in every state that two sites and two machines can reach.
//!
//! Each machine has one process, which runs any command, one action at a time, and may die after
//! each. Meanwhile a site may fall silent, be wiped or get an older dump, a machine may lose its
//! `state_dir`, and the primary may be damaged. `world.rs` has these steps, and `properties.rs`
//! judges them by what has really happened, never by a topology.
//!
//! The model assumes what the engine's simulator checks: a fenced process cannot write. It also
//! assumes that no process takes a claim from a command that is alive.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

mod interned;
mod properties;
mod world;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

use crate::world::{ModelState, ModelStep};

/// How far the search goes.
#[derive(Clone, Copy, Debug)]
pub struct SearchBounds {
    /// Promotions and restores.
    timelines: u8,
    /// Silent, wiped and rolled-back sites, and lost `state_dir`s. Crashes are not limited.
    faults: u8,
    /// Mass deletions at the primary.
    disasters: u8,
    /// Whether a timeline may begin with `restore`, too.
    has_restores: bool,
    /// How many operators may be in a command at once. `run` is none.
    operators: usize,
}

impl Model for SearchBounds {
    type State = ModelState;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ModelState> {
        vec![ModelState::default()]
    }

    fn actions(&self, world: &ModelState, steps: &mut Vec<ModelStep>) {
        world.possible_steps(self, steps);
    }

    fn next_state(&self, world: &ModelState, step: ModelStep) -> Option<ModelState> {
        let mut next = world.clone();
        next.take(step);
        (next != *world && next.timelines_begun <= self.timelines).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

fn check(bounds: SearchBounds) {
    let checker = bounds
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    println!("{} states within {bounds:?}", checker.unique_state_count());

    // A failure ends the search, so name it before any property that lacks its example.
    let mut failures = checker.discoveries();
    failures.retain(|name, _| !name.starts_with("sometimes"));
    if let Some((name, path)) = failures.into_iter().next() {
        panic!("\"{name}\" fails after {:?}", path.into_actions());
    }
    checker.assert_properties();
}

const THREE_PROMOTIONS: SearchBounds = SearchBounds {
    timelines: 3,
    faults: 1,
    disasters: 0,
    has_restores: false,
    operators: 1,
};

#[test]
fn three_promotions() {
    check(SearchBounds {
        faults: 0,
        ..THREE_PROMOTIONS
    });
}

#[test]
fn two_disasters_and_their_holds() {
    check(SearchBounds {
        timelines: 1,
        faults: 0,
        disasters: 2,
        ..THREE_PROMOTIONS
    });
}

#[test]
#[ignore = "make test-long"]
fn two_operators_promote_and_restore_at_once() {
    check(SearchBounds {
        timelines: 2,
        faults: 0,
        has_restores: true,
        operators: 2,
        ..THREE_PROMOTIONS
    });
}

#[test]
#[ignore = "make test-long"]
fn three_promotions_and_a_fault() {
    check(THREE_PROMOTIONS);
}

#[test]
fn a_restore_and_a_fault() {
    check(SearchBounds {
        timelines: 1,
        has_restores: true,
        ..THREE_PROMOTIONS
    });
}

#[test]
#[ignore = "make test-long"]
fn two_disasters_and_a_fault() {
    check(SearchBounds {
        timelines: 1,
        disasters: 2,
        ..THREE_PROMOTIONS
    });
}

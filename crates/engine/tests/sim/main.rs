//! Simulates the whole engine under seeded faults, on one thread and in virtual time.
//!
//! The engine must survive these events:
//! - Calls are slow, held or refused. Some return an error but take effect, at once or after later calls (`faults.rs`).
//! - Processes are killed, suspended, told to stop, or started twice.
//! - Partitions split, merge and are pruned.
//! - The source loses its history, or the source or the sink is restored from a backup.
//! - Another writer changes the sink (`run.rs`).
//! - Disasters trip the brake, an operator answers, and an application starts on the sink (`safeguards.rs`).
//!
//! `oracle.rs` checks what must hold. A failing seed prints the command that replays it. With `DRIFTLESS_TRACE=1`, that
//! command also prints what happened.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

mod faults;
mod forgetting;
mod holds;
mod machine;
mod oracle;
mod rng;
mod run;
mod safeguards;
mod stories;
mod writer;

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use run::{RunReport, SimRun};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// LIMIT: seeds of the gate. They find each way to break the engine in `tests/mutants`.
const GATE: u64 = 100;
/// LIMIT: seeds of the gate that also run with the brake, the guard and the control record.
const GUARDED: u64 = 40;
/// LIMIT: fixed seeds of the long tier, those of the gate included.
const LONG: u64 = 300;
/// LIMIT: more seeds of the long tier, which are new with every commit.
const OF_THE_COMMIT: u64 = 100;
/// LIMIT: failing seeds after which a run ends. A stuck engine makes each of them slow.
const FAILURES: usize = 3;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text:?}"))
    })
}

/// Seeds that are new with every commit, and the same in every run of it.
fn seeds_of_the_commit() -> impl Iterator<Item = u64> {
    let git = std::process::Command::new("git")
        .args(["rev-parse", "HEAD"])
        .output();
    let commit = git.map(|git| git.stdout).unwrap_or_default();
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let base = commit.iter().fold(0xcbf2_9ce4_8422_2325, fnv);
    (0..OF_THE_COMMIT).map(move |n| base.wrapping_add(n))
}

fn one(prepare: fn(u64, bool) -> SimRun, seed: u64, trace: bool) -> Result<RunReport, String> {
    std::panic::catch_unwind(|| prepare(seed, trace).all()).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// The seeds that the environment asks for, or else the first `count`.
fn chosen_seeds(count: u64) -> Vec<u64> {
    match number("DRIFTLESS_SEED") {
        Some(seed) => vec![seed],
        None => Vec::from_iter(1..=number("DRIFTLESS_SEEDS").unwrap_or(count)),
    }
}

#[test]
fn every_seed_keeps_the_promises() {
    simulate(SimRun::new, &chosen_seeds(GATE));
}

#[test]
fn every_seed_keeps_the_promises_of_the_safeguards() {
    simulate(SimRun::guarded, &chosen_seeds(GUARDED));
}

/// In these, the source goes away during a repair, and the session runs its phases again.
#[test]
fn seeds_that_once_failed_keep_the_promises() {
    simulate(SimRun::new, &[5594, 9722, 10701]);
}

#[test]
#[ignore = "make test-long"]
fn more_seeds_and_those_of_the_commit_keep_the_promises() {
    simulate(
        SimRun::guarded,
        &Vec::from_iter((GUARDED + 1..=LONG).chain(seeds_of_the_commit())),
    );
    simulate(
        SimRun::new,
        &Vec::from_iter((GATE + 1..=LONG).chain(seeds_of_the_commit())),
    );
}

fn simulate(prepare: fn(u64, bool) -> SimRun, seeds: &[u64]) {
    let trace = std::env::var_os("DRIFTLESS_TRACE").is_some();
    if trace {
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .without_time();
        // Another test may have installed it.
        drop(subscriber.with_writer(std::io::stderr).try_init());
    }
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    let total = Mutex::new(RunReport::default());
    let begun = std::time::Instant::now();
    let workers = if trace {
        1
    } else {
        std::thread::available_parallelism().map_or(1, usize::from)
    };
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed))
                    && failed.lock().unwrap().len() < FAILURES
                {
                    match one(prepare, seed, trace) {
                        Ok(report) => total.lock().unwrap().add(&report),
                        Err(why) => {
                            println!("DRIFTLESS_SEED={seed} cargo test --test sim -- --nocapture  # {why}");
                            failed.lock().unwrap().push(seed);
                        }
                    }
                }
            });
        }
    });
    let total = total.into_inner().unwrap();
    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "these seeds failed, and later ones may not have run: {failed:?}"
    );
    println!(
        "{} seeds in {:.1}s: {total:?}",
        seeds.len(),
        begun.elapsed().as_secs_f64()
    );
}

//! `make chaos`: random sequences of disasters and recoveries, with the real program on real servers.
//!
//! It is a black box. It uses commands, exit codes, `--json` and `/status.json`, and reads the backends with their own
//! clients. `steps` has what can happen, `world` and `operator` do it, and `oracles` judges it. `backup_only` and
//! `namesakes` add clusters without a replica, and machines with equal paths. This file runs many sequences, and shrinks
//! those that fail. A seed fixes the steps, but not the timing of the processes.
#![allow(clippy::unwrap_used)] // A panic is reported as a failure of its sequence.

mod advice;
mod backend;
mod backup_only;
mod cluster;
mod machine;
mod namesakes;
mod operator;
mod oracles;
mod routine;
mod site;
mod steps;
mod world;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use driftless_testkit::paths;
use jiff::Timestamp;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::backend::BackendKind;
use crate::machine::Transcript;
use crate::oracles::{OracleViolation, SequenceReport, ViolationKind};
use crate::steps::ChaosSequence;
use crate::world::ChaosWorld;

/// The less CPU a backend costs, the more often it is drawn.
const USUAL_BACKENDS: &str =
    "sqlite,sqlite,sqlite,sqlite,sqlite,postgresql,postgresql,etcd,etcd,dynamodb";

/// Sequences that have failed once, and that few seeds draw. A whole run begins with them.
const REGRESSIONS: [&str; 13] = [
    "dynamodb,dynamodb promote-source-lost failback revert promote roll-back-primary promote",
    "sqlite,sqlite,logs rename",
    "sqlite,sqlite server-on-replica",
    "sqlite,sqlite server-was-on-replica",
    "sqlite,sqlite purge-twice",
    "sqlite,sqlite hand-over",
    "dynamodb,postgresql move-name:src protect move-name:src protect move-name:src protect",
    "sqlite,sqlite rename server-was-on-replica failback lose-replica promote crash:commit-landed failback purge-users \
     promote edit crash:commit-built failback new-pod wipe-primary",
    "sqlite,sqlite edit recall",
    "sqlite,sqlite purge-after-clone",
    "sqlite,sqlite return-after-purge",
    "sqlite,sqlite blink new-pod edit write rehearse recall",
    "sqlite,sqlite,logs return-after-wipe",
];

/// The variables that docs/how-to/develop.md describes, except for those that choose the sequences.
struct ChaosOptions {
    program: String,
    jobs: usize,
    patience: Duration,
    shrink_time: Duration,
    shrink_only: Option<String>,
    transcripts: PathBuf,
}

static OPTIONS: LazyLock<ChaosOptions> = LazyLock::new(|| {
    let program = variable("DRIFTLESS").unwrap_or_else(paths::program);
    let cores = thread::available_parallelism().unwrap().get();
    ChaosOptions {
        program: fs::canonicalize(program)
            .expect("the program exists")
            .display()
            .to_string(),
        // A sequence spends most of its time waiting.
        jobs: variable("JOBS").unwrap_or(4 * cores),
        patience: Duration::from_secs(variable("PATIENCE").unwrap_or(90)),
        shrink_time: Duration::from_secs(variable("SHRINK").unwrap_or(120)),
        shrink_only: variable("ORACLES"),
        transcripts: paths::scratch().join(format!("chaos-{}", std::process::id())),
    }
});

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("cannot read {name}={text}")),
    )
}

/// A sequence that has run.
struct SequenceResult {
    name: String,
    sequence: ChaosSequence,
    report: SequenceReport,
}

fn main() -> ExitCode {
    // The proxy of each site listens until this process ends.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    fs::create_dir_all(&OPTIONS.transcripts).unwrap();
    println!("Transcripts are in {}", OPTIONS.transcripts.display());

    let begun = Instant::now();
    let trials = in_parallel(sequences(), |(name, sequence)| {
        let begun = Instant::now();
        let trial = run(name, sequence, None);
        let oracles: Vec<_> = trial.report.violations.keys().collect();
        let verdict = if oracles.is_empty() {
            "ok".into()
        } else {
            format!("{oracles:?}")
        };
        println!(
            "{} ({:.0?}) {verdict}: {}",
            trial.name,
            begun.elapsed(),
            trial.sequence
        );
        trial
    });

    let mut counts = BTreeMap::<_, usize>::new();
    let mut findings = BTreeMap::<_, Vec<_>>::new();
    for trial in &trials {
        for (what, count) in &trial.report.counts {
            *counts.entry(what).or_default() += count;
        }
        for oracle in trial.report.violations.keys() {
            findings.entry(*oracle).or_default().push(trial);
        }
    }
    println!("\n{} sequences in {:.0?}", trials.len(), begun.elapsed());
    counts
        .iter()
        .for_each(|(what, count)| println!("{count:6} {what}"));
    findings
        .iter()
        .for_each(|(oracle, trials)| report(*oracle, trials));

    let has_failed = |trial: &&SequenceResult| !trial.report.violations.is_empty();
    let failed = trials.iter().filter(has_failed).count();
    println!("\n{failed} of {} sequences failed", trials.len());
    ExitCode::from(u8::from(failed > 0))
}

/// Returns the sequences to run, with their names.
fn sequences() -> Vec<(String, ChaosSequence)> {
    let count = variable::<u64>("COUNT");
    if let Some(text) = variable::<String>("REPLAY") {
        let all = (0..count.unwrap_or(1)).flat_map(|_| text.split(';').map(ChaosSequence::parse));
        return (1..).map(|n| format!("replay-{n}")).zip(all).collect();
    }

    let seed = variable::<u64>("SEED");
    let is_whole = seed.is_none() && count.is_none();
    let regressions = (1..)
        .zip(REGRESSIONS)
        .filter(|_| is_whole)
        .map(|(n, text)| (format!("regression-{n}"), ChaosSequence::parse(text)));

    let count = count.unwrap_or(if seed.is_some() { 1 } else { 300 });
    let first =
        seed.unwrap_or_else(|| Timestamp::now().as_millisecond().unsigned_abs() % 1_000_000_000);
    let length = variable("STEPS").unwrap_or(12);
    let backends = variable("BACKENDS").unwrap_or_else(|| USUAL_BACKENDS.to_owned());
    let backends: Vec<_> = backends.split(',').map(BackendKind::parse).collect();
    let routine = (first..first + variable("ROUTINE").unwrap_or(count / 3)).map(|seed| {
        (
            format!("routine-{seed}"),
            ChaosSequence::generate_routine(seed, length / 2),
        )
    });
    let disasters = (first..first + count).map(|seed| {
        (
            format!("seed-{seed}"),
            ChaosSequence::generate(seed, length, &backends),
        )
    });
    regressions.chain(disasters).chain(routine).collect()
}

fn in_parallel<T: Send>(
    inputs: Vec<T>,
    work: impl Fn(T) -> SequenceResult + Sync,
) -> Vec<SequenceResult> {
    let inputs = Mutex::new(inputs.into_iter());
    let next = || inputs.lock().unwrap().next();
    let job = || std::iter::from_fn(next).map(&work).collect::<Vec<_>>();
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..OPTIONS.jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter()
            .flat_map(|job| job.join().unwrap())
            .collect()
    })
}

fn run(name: String, sequence: ChaosSequence, wanted: Option<ViolationKind>) -> SequenceResult {
    let transcript = Transcript(OPTIONS.transcripts.join(format!("{name}.log")));
    transcript.note(&sequence.to_string());
    let play = || {
        let root = tempfile::tempdir().unwrap();
        if sequence.is_routine() {
            return routine::play(&sequence, root.path(), &transcript);
        }

        let mut world = ChaosWorld::new(&sequence, root.path(), &transcript);
        if !sequence.has_replica {
            world.report.count("sequences with only a backup");
        }
        if world.play(&sequence.steps, wanted).is_ok() {
            world.report.count("sequences that ended protected");
        }
        if world.timeline > 1 {
            world.report.count("sequences with several recoveries");
        }
        world.report
    };

    // The servers of the testkit end with the thread that has asked for them.
    let mut report = thread::scope(|scope| scope.spawn(play).join()).unwrap_or_else(|panic| {
        let mut report = SequenceReport {
            steps: sequence.steps.len(),
            ..SequenceReport::default()
        };
        let message = panic
            .downcast_ref::<String>()
            .map_or("see above", String::as_str);
        report.add(ViolationKind::Panic, format!("in the tester: {message}"));
        report
    });
    let text = fs::read_to_string(&transcript.0).unwrap();
    if let Some(line) = text
        .lines()
        .find(|line| line.contains("an invariant of driftless"))
    {
        report.add(ViolationKind::Panic, line.trim().to_owned());
    }
    SequenceResult {
        name,
        sequence,
        report,
    }
}

/// Prints what an oracle has found, and the shortest way to it.
fn report(oracle: ViolationKind, trials: &[&SequenceResult]) {
    let name = format!("{oracle:?}");
    println!(
        "\nVIOLATION: {name} ({}), in {} of the sequences",
        oracle.promise(),
        trials.len()
    );
    for trial in trials.iter().take(20) {
        let OracleViolation { step, detail } = &trial.report.violations[&oracle];
        println!("  {}, step {step}: {detail}", trial.name);
    }

    let earliest = trials
        .iter()
        .min_by_key(|trial| trial.report.violations[&oracle].step)
        .unwrap();
    let mut sequence = failing_part(earliest, oracle).unwrap();
    let is_chosen = match &OPTIONS.shrink_only {
        Some(names) => names.split(',').any(|chosen| chosen == name),
        None => true,
    };
    if is_chosen {
        sequence = shrink(sequence, oracle);
    }
    println!(
        "  From {}: make chaos SHRINK=0 REPLAY='{sequence}'",
        earliest.name
    );
}

/// Returns the steps up to the one at which `oracle` has fired, if it has.
fn failing_part(trial: &SequenceResult, oracle: ViolationKind) -> Option<ChaosSequence> {
    let mut sequence = trial.sequence.clone();
    sequence
        .steps
        .truncate(trial.report.violations.get(&oracle)?.step);
    Some(sequence)
}

/// Simplifies a sequence for as long as the same oracle fires, and there is time.
fn shrink(mut best: ChaosSequence, oracle: ViolationKind) -> ChaosSequence {
    let deadline = Instant::now() + OPTIONS.shrink_time;
    let mut tried = vec![best.to_string()];
    while Instant::now() < deadline {
        let mut batch = Vec::new();
        for candidate in simplifications(&best) {
            if batch.len() < OPTIONS.jobs && !tried.contains(&candidate.to_string()) {
                tried.push(candidate.to_string());
                batch.push((format!("shrink-{oracle:?}-{}", tried.len()), candidate));
            }
        }
        if batch.is_empty() {
            break;
        }
        let trials = in_parallel(batch, |(name, sequence)| run(name, sequence, Some(oracle)));
        let failing = trials
            .iter()
            .filter_map(|trial| failing_part(trial, oracle));
        best = failing
            .min_by_key(|sequence| sequence.steps.len())
            .unwrap_or(best);
    }
    best
}

/// Returns simpler sequences, the boldest first.
fn simplifications(sequence: &ChaosSequence) -> Vec<ChaosSequence> {
    let mut all = vec![
        ChaosSequence {
            backends: [BackendKind::Sqlite; 2],
            ..sequence.clone()
        },
        ChaosSequence {
            has_logs: false,
            ..sequence.clone()
        },
    ];
    if sequence.is_routine() {
        all.clear();
    }

    let length = sequence.steps.len();
    for size in [length / 3, 2, 1].into_iter().filter(|size| *size > 0) {
        for start in (0..length).step_by(size) {
            let mut shorter = sequence.clone();
            shorter.steps.drain(start..length.min(start + size));
            all.push(shorter);
        }
    }
    all
}

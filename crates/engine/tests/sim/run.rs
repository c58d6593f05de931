//! Runs one seed: a source, a sink, the processes between them, and the events that disturb them.
//!
//! The chaos phase comes first. It has a number of steps, and the oracle checks the state after each. Then comes the
//! quiet phase, with no faults and one process. The sink must equal the source within bounded time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use driftless_core::damage_policy::RawDamagePolicy;
use driftless_core::error::{ErrorKind, Result as Outcome};
use driftless_core::model::{
    Checkpoint, ConsentScope, OwnerId, PipelineId, StoredPipelineSettings,
};
use driftless_core::sink::CommitLimits;
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::diff::comparison_counts::ComparisonCounts;
use driftless_engine::engine_status::{EngineStatus, EngineStatusHandle, PipelinePhase};
use driftless_engine::pipeline::{EnginePipeline, EngineSettings, RepairRequest};
use driftless_engine::replication_mode::ReplicationMode;
use driftless_engine::session_plan;
use driftless_engine::write_admission::Overrides;
use driftless_testkit::memory::{
    MemoryDatabase, MemoryDatabaseDump, MemoryRowBody, MemorySink, SinkBackup, converter,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::faults::SwarmFaults;
use crate::machine::{Pid, SimExecutor};
use crate::oracle::{ForeignWrites, ReplicationOracle};
use crate::rng::Rng;
use crate::safeguards::{PROTECTED, SimSafeguards};
use crate::writer::SourceWorkload;

/// The parameters of a run, drawn from its seed.
#[derive(Clone, Debug)]
pub struct RunParameters {
    pub tables: Vec<&'static str>,
    pub shards: u8,
    pub lanes: u16,
    pub limits: CommitLimits,
    pub batch_bytes: usize,
    pub lagging: bool,
    pub frozen_views: bool,
    pub parallel: usize,
    pub preload: usize,
    pub steps: usize,
    /// How often each event happens.
    pub rates: EventRates,
}

/// How often each event happens, per ten thousand steps. In most seeds, some events never do.
#[derive(Clone, Debug, Default)]
pub struct EventRates {
    pub write: usize,
    pub drift: usize,
    pub late: usize,
    pub lift: usize,
    pub settle: usize,
    pub split: usize,
    pub disconnect: usize,
    pub crash: usize,
    pub freeze: usize,
    pub second: usize,
    pub gap: usize,
    pub sink_back: usize,
    pub source_back: usize,
    pub write_directly: usize,
    pub stop: usize,
    /// Disasters, answers of the operator, and applications on the sink.
    pub safeguards: usize,
}

impl RunParameters {
    pub fn draw(rng: &mut Rng) -> Self {
        let shards = rng.pick(&[1, 1, 2, 4]);
        let mut rate = |wild: &[usize]| if rng.coin() { 0 } else { rng.pick(wild) };
        let rates = EventRates {
            split: rate(&[10, 40]),
            disconnect: rate(&[5, 30]),
            crash: rate(&[5, 20, 60]),
            freeze: rate(&[10, 40]),
            second: rate(&[5, 30]),
            gap: rate(&[3, 10]),
            sink_back: rate(&[0, 5]),
            source_back: rate(&[0, 5]),
            write_directly: rate(&[0, 10]),
            stop: rate(&[0, 10]),
            safeguards: 0,
            write: rng.pick(&[50, 300, 1200]),
            drift: rng.pick(&[20, 200, 800]),
            late: rng.pick(&[50, 300]),
            lift: rng.pick(&[30, 200]),
            settle: rng.pick(&[50, 300]),
        };
        let small = rng.coin();
        Self {
            tables: if rng.coin() { vec![""] } else { vec!["a", "b"] },
            shards,
            lanes: rng.pick(&[1, 1, 2, 4]),
            limits: CommitLimits {
                changes: if small { rng.between(1, 6) } else { 1000 },
                bytes: if small {
                    rng.pick(&[64, 300, 1 << 20])
                } else {
                    1 << 20
                },
                stage: rng.coin(),
                in_flight: rng.between(1, 4),
            },
            batch_bytes: rng.pick(&[1, 60, 200, 1000, 1 << 14]),
            lagging: rng.coin(),
            frozen_views: rng.coin(),
            parallel: rng.between(1, 4),
            preload: rng.pick(&[0, 5, 30, 80]),
            steps: rng.pick(&[500, 1500, 4000]),
            rates,
        }
    }
}

/// A process, and the handles that control it.
struct SimProcess {
    pid: Pid,
    owner: &'static str,
    status: EngineStatusHandle,
    stop: CancellationToken,
    repairs: mpsc::Sender<RepairRequest>,
    exit: Arc<Mutex<Option<Outcome<()>>>>,
    frozen: bool,
    /// Whether it started after the last restore of a store.
    fresh: bool,
    gaps: u64,
}

impl SimProcess {
    fn stop(&self) {
        self.stop.cancel();
    }
}

/// What happened in a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunReport {
    pub polls: u64,
    pub looks: u64,
    pub consistent_looks: u64,
    pub crashes: u64,
    pub gaps: u64,
    pub late_refused: u64,
    pub repairs: u64,
    pub holds: u64,
    pub guard_refusals: u64,
}

impl RunReport {
    pub fn add(&mut self, other: &Self) {
        self.polls += other.polls;
        self.looks += other.looks;
        self.consistent_looks += other.consistent_looks;
        self.crashes += other.crashes;
        self.gaps += other.gaps;
        self.late_refused += other.late_refused;
        self.repairs += other.repairs;
        self.holds += other.holds;
        self.guard_refusals += other.guard_refusals;
    }
}

/// The run of one seed.
pub struct SimRun {
    pub world: MemoryDatabase,
    pub sink: MemorySink,
    pub machine: SimExecutor,
    pub oracle: ReplicationOracle,
    /// Set if the source has the protected tables.
    pub safeguards: Option<SimSafeguards>,
    pub shape: RunParameters,
    pub rng: Rng,
    id: PipelineId,
    faults_on: Arc<AtomicBool>,
    writer: SourceWorkload,
    processes: Vec<SimProcess>,
    next_pid: Pid,
    restart_in: usize,
    world_backup: Option<MemoryDatabaseDump>,
    /// A backup of the sink, with what the oracle knew at that moment.
    sink_backup: Option<(SinkBackup, ForeignWrites, Vec<Checkpoint>)>,
    /// Whether an event may have caused a gap.
    gap_is_due: bool,
    repair: Option<oneshot::Receiver<Outcome<ComparisonCounts>>>,
    trace: bool,
    pub report: RunReport,
}

const EXTENT: &str = "everything";

impl SimRun {
    /// Prepares a run without a brake, a guard or a control record.
    pub fn new(seed: u64, trace: bool) -> Self {
        let (shape, writer, rng) = Self::parameters(seed);
        Self::with(shape, writer, rng, trace)
    }

    /// Prepares a run with all three.
    pub fn guarded(seed: u64, trace: bool) -> Self {
        let (mut shape, writer, mut rng) = Self::parameters(seed);
        // To clear the table without a name would mean to clear all.
        shape.tables[0] = "a";
        shape.tables.extend(PROTECTED);
        shape.steps = 1500;
        shape.preload = shape.preload.min(5);
        // The oracle follows each protected row, which a restore would bring back. A requested repair is not judged.
        shape.rates = EventRates {
            safeguards: rng.pick(&[200, 600]),
            write: shape.rates.write.min(300),
            sink_back: 0,
            source_back: 0,
            write_directly: 0,
            ..shape.rates
        };
        Self::with(shape, writer, rng, trace)
    }

    pub fn guarded_story() -> Self {
        let Self {
            mut shape,
            writer,
            rng,
            trace,
            ..
        } = Self::story(1, 1);
        shape.tables.extend(PROTECTED);
        let run = Self::with(shape, writer, rng, trace);
        run.faults_on.store(false, Ordering::Relaxed);
        run
    }

    fn parameters(seed: u64) -> (RunParameters, SourceWorkload, Rng) {
        let mut rng = Rng::new(seed);
        let mut shape = RunParameters::draw(&mut rng);
        let writer = SourceWorkload::new(&mut rng, shape.tables.len(), shape.shards == 1);
        if writer.is_partial() {
            // Patches and clears need one order of all changes, so use one lane and split no shard.
            shape.lanes = 1;
            shape.rates.split = 0;
        }
        (shape, writer, rng)
    }

    /// Prepares a run for a story, in which only scripted events happen.
    pub fn story(lanes: u16, shards: u8) -> Self {
        let limits = CommitLimits {
            changes: 8,
            bytes: 1 << 20,
            stage: true,
            in_flight: 2,
        };
        let shape = RunParameters {
            tables: vec![""],
            shards,
            lanes,
            limits,
            batch_bytes: 100,
            lagging: false,
            frozen_views: false,
            parallel: 2,
            preload: 0,
            steps: 0,
            rates: EventRates::default(),
        };
        let mut rng = Rng::new(7);
        let writer = SourceWorkload::new(&mut rng, 1, false);
        let traced = std::env::var_os("DRIFTLESS_TRACE").is_some()
            && std::env::var_os("DRIFTLESS_SEED").is_none();
        let run = Self::with(shape, writer, rng, traced);
        run.faults_on.store(false, Ordering::Relaxed);
        run
    }

    pub fn with(shape: RunParameters, writer: SourceWorkload, mut rng: Rng, trace: bool) -> Self {
        let world = MemoryDatabase::new(&shape.tables, shape.shards)
            .with_lagging_readers(shape.lagging)
            .with_frozen_views(shape.frozen_views)
            .with_batch_bytes(shape.batch_bytes);
        let sink = MemorySink::new(shape.limits)
            .with_page_bytes(shape.batch_bytes)
            .recording();
        let faults_on = Arc::new(AtomicBool::new(true));
        world.plan(SwarmFaults::new(&mut rng, &faults_on));
        sink.plan(SwarmFaults::new(&mut rng, &faults_on));
        let id = PipelineId::new("simulated");
        let oracle = ReplicationOracle::new(&world, &sink, &id, shape.lanes, EXTENT, &shape.tables);
        let safeguards = shape.tables.strip_suffix(&PROTECTED).map(|others| {
            SimSafeguards::new(
                &world,
                &sink,
                &id,
                others.len(),
                SwarmFaults::new(&mut rng, &faults_on),
            )
        });
        let mut run = Self {
            safeguards,
            world,
            sink,
            machine: SimExecutor::new(),
            oracle,
            shape,
            rng,
            id,
            faults_on,
            writer,
            processes: vec![],
            next_pid: 1,
            restart_in: 0,
            world_backup: None,
            sink_backup: None,
            gap_is_due: false,
            repair: None,
            trace,
            report: RunReport::default(),
        };
        run.oracle.safeguards = run.safeguards.clone();
        run.oracle.trace = trace;
        run.oracle.moves = run.writer.is_partial();
        run.say(|run| format!("{:?}", run.shape));
        for _ in 0..run.shape.preload {
            run.writer.write(&run.world);
        }
        run
    }

    fn say(&self, what: impl FnOnce(&Self) -> String) {
        if self.trace {
            eprintln!(
                "{:>9.3}s {:>6} {}",
                self.now().as_secs_f64(),
                self.machine.polls,
                what(self)
            );
        }
    }

    pub fn now(&self) -> Duration {
        use driftless_engine::clock::Clock;
        self.machine.clock.now()
    }

    /// Runs the chaos phase, then the quiet phase.
    pub fn all(mut self) -> Result<RunReport, String> {
        self.chaos()?;
        self.quiet()?;
        self.report.polls = self.machine.polls;
        self.report.looks = self.oracle.looks;
        self.report.consistent_looks = self.oracle.consistent_looks;
        self.report.late_refused = self.sink.refused();
        if let Some(safeguards) = &self.safeguards {
            self.report.holds = safeguards.holds();
            self.report.guard_refusals = safeguards.refusals();
        }
        Ok(self.report)
    }

    pub fn chaos(&mut self) -> Result<(), String> {
        let pid = self.start("first", false);
        if self.safeguards.is_some() {
            // The brake is armed only once the replica is consistent.
            self.faults_on.store(false, Ordering::Relaxed);
            self.world.settle();
            self.until("the replica is consistent", |run| {
                run.status(pid).unwrap().progress.consistent
            });
            self.faults_on.store(true, Ordering::Relaxed);
        }
        for _ in 0..self.shape.steps {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        if let Some(event) = self.draw() {
            self.happen(event);
        } else if !self.machine.step(&mut self.rng) && !self.machine.jump() {
            self.machine.clock.advance(Duration::from_millis(100));
        }
        self.look()
    }

    /// Checks the processes, the source and the sink.
    pub fn look(&mut self) -> Result<(), String> {
        self.oracle.look()?;
        for process in &mut self.processes {
            let told = process.status.read(|status| {
                (
                    status.progress.consistent,
                    status.progress.phase,
                    status.gaps,
                    status.epoch,
                )
            });
            let (consistent, state, gaps, its_epoch) = told;
            if consistent && state == PipelinePhase::Gap {
                return Err(format!(
                    "P6: process {} reports a consistent replica during a gap",
                    process.pid
                ));
            }
            let record = (consistent && process.fresh && !self.oracle.moves)
                .then(|| self.sink.record(&self.id))
                .flatten();
            let owned = record.filter(|record| {
                record.lanes.iter().map(|lane| lane.epoch).max() == Some(its_epoch)
            });
            if owned.is_some() && !self.oracle.is_consistent() && !self.oracle.has_hidden_gap() {
                return Err(format!(
                    "process {} reports a consistent replica, but the sink is not consistent",
                    process.pid
                ));
            }
            // A process that starts without the source has only the record to go by.
            let lanes = owned
                .map(|record| Vec::from_iter(record.lanes.into_iter().map(|lane| lane.checkpoint)));
            if lanes.is_some_and(|lanes| !session_plan::was_consistent(&lanes))
                && !self.oracle.has_hidden_gap()
            {
                return Err(format!(
                    "process {} reports a consistent replica, but the record does not",
                    process.pid
                ));
            }
            self.report.gaps += gaps - process.gaps;
            process.gaps = gaps;
        }
        if self.report.gaps > 0 && !self.gap_is_due {
            let reasons: Vec<_> = self
                .processes
                .iter()
                .map(|process| process.status.get().progress.reason)
                .collect();
            return Err(format!(
                "P6: a gap was reported, but there was none: {reasons:?}"
            ));
        }
        self.bury()
    }

    /// Removes processes that have ended, and checks why. Starts another one if none is left.
    fn bury(&mut self) -> Result<(), String> {
        let mut ended = vec![];
        for process in &self.processes {
            if let Some(result) = process.exit.lock().unwrap().take() {
                ended.push((process.pid, process.stop.is_cancelled(), result));
            }
        }
        for (pid, told, result) in ended {
            self.say(|_| format!("process {pid} ended: {result:?}"));
            self.machine.kill(pid);
            self.processes.retain(|process| process.pid != pid);
            match result {
                Ok(()) if told => {}
                Ok(()) => return Err(format!("process {pid} has ended, but was not told to stop")),
                Err(error) if error.kind() == ErrorKind::Fenced && self.next_pid > 2 => {}
                Err(error) if error.kind() == ErrorKind::Live && self.safeguards.is_some() => {}
                Err(error) => return Err(format!("process {pid} gave up: {error:?}")),
            }
        }
        if let Some(answer) = &mut self.repair {
            match answer.try_recv() {
                Ok(tally) => {
                    self.say(|_| format!("repair ended: {tally:?}"));
                    self.report.repairs += u64::from(tally.is_ok());
                    self.repair = None;
                }
                Err(oneshot::error::TryRecvError::Closed) => self.repair = None,
                Err(oneshot::error::TryRecvError::Empty) => {}
            }
        }
        if self.processes.is_empty() {
            if self.restart_in == 0 {
                self.start("first", false);
                self.restart_in = self.rng.between(0, 60);
            }
            self.restart_in = self.restart_in.saturating_sub(1);
        }
        Ok(())
    }

    /// Starts a process.
    pub fn start(&mut self, owner: &'static str, takeover: bool) -> Pid {
        let pid = self.next_pid;
        self.next_pid += 1;
        self.say(|_| format!("process {pid} starts as {owner:?}, takeover {takeover}"));
        let scope = StoredPipelineSettings {
            layout: "memory".into(),
            extent: EXTENT.into(),
            lanes: self.shape.lanes,
            history: None,
        };
        let stop = CancellationToken::new();
        let (repairs, mut requests) = mpsc::channel(1);
        let status = EngineStatusHandle::new(self.id.as_str());
        let mut pipeline = EnginePipeline {
            settings: EngineSettings {
                id: self.id.clone(),
                owner: OwnerId(owner.into()),
                scope,
                memory: 128 << 10,
                parallel: self.shape.parallel,
                mode: ReplicationMode::Mirror,
                brake: None,
                complete: None,
                isolates_tables: false,
                seldom_stored: None,
                permissions: Overrides {
                    takeover,
                    ..Overrides::default()
                },
                timing: TimingSettings::default(),
            },
            source: Arc::new(self.world.clone()),
            source_store: Arc::from(self.world.store()),
            source_identity: None,
            sink: Arc::new(self.sink.clone()),
            sink_store: Arc::from(self.sink.store()),
            converter: Arc::from(converter()),
            damage_policy: Arc::new(RawDamagePolicy(Arc::from(converter()))),
            guard: None,
            demotion: None,
            append_only: None,
            control: None,
            replaced: None,
            clock: Arc::new(self.machine.clock.clone()),
            host: self.machine.host(pid),
            status: status.clone(),
            stop: stop.clone(),
        };
        if let Some(safeguards) = &self.safeguards {
            safeguards.equip(&mut pipeline);
        }
        let exit = Arc::new(Mutex::new(None));
        let told = Arc::clone(&exit);
        self.machine.spawn(pid, async move {
            let result = pipeline.run(&mut requests).await;
            *told.lock().unwrap() = Some(result);
        });
        self.processes.push(SimProcess {
            pid,
            owner,
            status,
            stop,
            repairs,
            exit,
            frozen: false,
            fresh: true,
            gaps: 0,
        });
        pid
    }

    /// Kills a process.
    pub fn kill(&mut self, pid: Pid) {
        self.say(|_| format!("process {pid} is killed"));
        self.machine.kill(pid);
        self.processes.retain(|process| process.pid != pid);
        self.report.crashes += 1;
    }

    /// Runs the machine until a condition holds.
    pub fn until(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        for _ in 0..20_000 {
            if is_so(self) {
                return;
            }
            if !self.machine.step(&mut self.rng) && !self.machine.jump() {
                self.machine.clock.advance(Duration::from_millis(100));
            }
            self.look().unwrap();
        }
        panic!("timed out waiting until {what}");
    }

    /// Runs the machine until every lane is consistent and the sink equals the source.
    pub fn until_equal(&mut self) {
        self.until("the sink equals the source", |run| {
            run.oracle.is_consistent() && run.oracle.equal().is_ok()
        });
    }

    /// The status that a process reports; `None` once it has ended.
    pub fn status(&self, pid: Pid) -> Option<EngineStatus> {
        self.processes
            .iter()
            .find(|process| process.pid == pid)
            .map(|process| process.status.get())
    }

    /// Tells a process to stop.
    pub fn stop(&self, pid: Pid) {
        self.say(|_| format!("process {pid} is told to stop"));
        self.processes
            .iter()
            .filter(|process| process.pid == pid)
            .for_each(SimProcess::stop);
    }

    /// Changes or removes a row at the sink, as another writer would.
    pub fn damage(&mut self, key: &str, body: Option<Vec<u8>>) {
        self.sink
            .write_directly("", key.as_bytes(), body.as_deref());
        self.oracle
            .write_directly((String::new(), key.as_bytes().to_vec()), body);
    }

    /// Suspends a process, or resumes it.
    pub fn freeze_one(&mut self, pid: Pid, frozen: bool) {
        self.machine.freeze(pid, frozen);
        self.processes
            .iter_mut()
            .filter(|process| process.pid == pid)
            .for_each(|process| process.frozen = frozen);
    }

    /// Restores the sink from a backup, and kills all processes.
    pub fn restore_sink(&mut self, backup: &SinkBackup) {
        self.say(|_| "the sink is restored from a backup".into());
        self.kill_all();
        self.sink.restore(backup);
        self.gap_is_due = true;
        self.oracle.forget();
    }

    /// Restores the source from a backup.
    pub fn restore_source(&mut self, backup: &MemoryDatabaseDump, new_lineage: bool) {
        self.say(|_| "the source is restored from a backup".into());
        self.world.restore(backup, new_lineage);
        self.gap_is_due = true;
        self.processes
            .iter_mut()
            .for_each(|process| process.fresh = false);
        self.oracle.forget_source(new_lineage);
    }

    /// Makes the source forget its history.
    pub fn trim(&mut self) {
        self.say(|_| "the source forgets its history".into());
        self.gap_is_due = true;
        self.world.trim();
    }

    fn kill_all(&mut self) {
        let all: Vec<_> = self.processes.iter().map(|process| process.pid).collect();
        all.into_iter().for_each(|pid| self.kill(pid));
    }
}

/// The events of the chaos phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChaosEvent {
    Write,
    Drift,
    Late,
    Lift,
    Settle,
    Split,
    Disconnect,
    Crash,
    Freeze,
    Second,
    Gap,
    SinkBack,
    SourceBack,
    Meddle,
    Stop,
    Safeguards,
}

impl SimRun {
    fn draw(&mut self) -> Option<ChaosEvent> {
        let rates = &self.shape.rates;
        let all = [
            (rates.write, ChaosEvent::Write),
            (rates.drift, ChaosEvent::Drift),
            (rates.late, ChaosEvent::Late),
            (rates.lift, ChaosEvent::Lift),
            (rates.settle, ChaosEvent::Settle),
            (rates.split, ChaosEvent::Split),
            (rates.disconnect, ChaosEvent::Disconnect),
            (rates.crash, ChaosEvent::Crash),
            (rates.freeze, ChaosEvent::Freeze),
            (rates.second, ChaosEvent::Second),
            (rates.gap, ChaosEvent::Gap),
            (rates.sink_back, ChaosEvent::SinkBack),
            (rates.source_back, ChaosEvent::SourceBack),
            (rates.write_directly, ChaosEvent::Meddle),
            (rates.stop, ChaosEvent::Stop),
            (rates.safeguards, ChaosEvent::Safeguards),
        ];
        let mut draw = self.rng.below(10_000);
        for (rate, event) in all {
            if draw < rate {
                return Some(event);
            }
            draw -= rate;
        }
        None
    }

    fn happen(&mut self, event: ChaosEvent) {
        match event {
            ChaosEvent::Write => self.writer.write(&self.world),
            ChaosEvent::Drift => {
                let millis = self.rng.pick(&[1, 20, 300, 2000]);
                self.machine.clock.advance(Duration::from_millis(millis));
            }
            ChaosEvent::Late => {
                let pick = self.rng.next() as usize;
                self.sink.land_late(pick);
            }
            ChaosEvent::Lift => {
                self.world.release_held();
                self.sink.release_held();
            }
            ChaosEvent::Settle => self.world.settle(),
            ChaosEvent::Split => self.reshape(),
            ChaosEvent::Disconnect if self.rng.coin() => self.world.disconnect(),
            ChaosEvent::Disconnect => self.sink.disconnect(),
            ChaosEvent::Crash => {
                if let Some(pid) = self.any_process() {
                    self.kill(pid);
                }
            }
            ChaosEvent::Safeguards => self.try_safeguards(),
            ChaosEvent::Freeze => self.freeze(),
            ChaosEvent::Second => self.second(),
            ChaosEvent::Gap => self.trim(),
            ChaosEvent::SinkBack => self.sink_back(),
            ChaosEvent::SourceBack => self.source_back(),
            ChaosEvent::Meddle => self.write_directly(),
            ChaosEvent::Stop => {
                if let Some(pid) = self.any_process() {
                    self.stop(pid);
                }
            }
        }
    }

    fn try_safeguards(&mut self) {
        let Some(safeguards) = &self.safeguards else {
            return;
        };
        match self.rng.below(4) {
            0 => safeguards.disaster(self.rng.pick(&PROTECTED), self.rng.between(1, 3)),
            1 => safeguards.show(self.rng.pick(&[ConsentScope::Named, ConsentScope::Shown])),
            2 => safeguards.accept(),
            _ => safeguards.set_live(self.rng.chance(100)),
        }
        self.say(|_| format!("the hold is {:?}", safeguards.hold()));
    }

    fn any_process(&mut self) -> Option<Pid> {
        let count = self.processes.len();
        let pick = self.rng.next() as usize;
        Some(self.processes[pick.checked_rem(count)?].pid)
    }

    fn reshape(&mut self) {
        match self.rng.below(4) {
            0 => self.world.prune(),
            1 if self.world.open_shards() > 1 => drop(self.world.merge()),
            _ if self.world.open_shards() < 8 => {
                let pick = self.rng.next() as usize;
                self.world.split(pick);
            }
            _ => {}
        }
    }

    fn freeze(&mut self) {
        let Some(pid) = self.any_process() else {
            return;
        };
        let process = self.processes.iter_mut().find(|process| process.pid == pid);
        let process = process.expect("the process was picked from this list");
        process.frozen = !process.frozen;
        let frozen = process.frozen;
        self.machine.freeze(pid, frozen);
        self.say(|_| {
            format!(
                "process {pid} is {}",
                if frozen { "suspended" } else { "resumed" }
            )
        });
    }

    fn second(&mut self) {
        if self.processes.len() < 3 {
            let owner = self.rng.pick(&["first", "second"]);
            let takeover = self.rng.coin();
            self.start(owner, takeover);
        }
    }

    fn sink_back(&mut self) {
        match &self.sink_backup {
            Some((backup, meddled, passed)) if self.rng.coin() => {
                let backup = backup.clone();
                let meddled = meddled.clone();
                let passed = passed.clone();
                self.restore_sink(&backup);
                self.oracle.meddled.extend(meddled);
                self.oracle.recall(&passed);
            }
            _ => {
                let known = (self.oracle.meddled.clone(), self.oracle.passed());
                self.sink_backup = Some((self.sink.backup(), known.0, known.1));
            }
        }
    }

    fn source_back(&mut self) {
        match &self.world_backup {
            Some(backup) if self.rng.coin() => {
                let backup = backup.clone();
                self.restore_source(&backup, true);
            }
            _ => self.world_backup = Some(self.world.backup()),
        }
    }

    /// Changes the sink as another writer would, and asks for a repair, which must find the change.
    fn write_directly(&mut self) {
        if self.writer.is_partial() || self.repair.is_some() || !self.oracle.is_consistent() {
            return;
        }
        let rows: Vec<_> = self.sink.rows().into_keys().collect();
        let Some(pick) = (self.rng.next() as usize).checked_rem(rows.len()) else {
            return;
        };
        let row = rows[pick].clone();
        let body = MemoryRowBody {
            version: 0,
            fields: [Some(b"meddled"), Some(b"")],
        }
        .bytes();
        let body = self.rng.coin().then_some(body);
        self.say(|_| {
            format!(
                "another writer changes {} at the sink",
                String::from_utf8_lossy(&row.1)
            )
        });
        self.sink.write_directly(&row.0, &row.1, body.as_deref());
        self.oracle.write_directly(row, body);
        self.ask_for_repair();
    }

    pub fn ask_for_repair(&mut self) {
        let (sender, answer) = oneshot::channel();
        let Some(process) = self.processes.first() else {
            return;
        };
        if process.repairs.try_send(sender).is_ok() {
            self.repair = Some(answer);
        }
    }
}

impl SimRun {
    /// Runs the quiet phase: faults are off, and one process is left. The sink must become equal to the source.
    pub fn quiet(&mut self) -> Result<(), String> {
        self.say(|_| "the quiet phase begins".into());
        self.faults_on.store(false, Ordering::Relaxed);
        while self.processes.len() > 1 {
            let pid = self.processes[0].pid;
            self.kill(pid);
        }
        for process in &mut self.processes {
            process.frozen = false;
            self.machine.freeze(process.pid, false);
        }
        // LIMIT: a healthy run needs a few hundred polls. The rest is for the pauses between retries.
        let polls = self.machine.polls + 60_000;
        self.world.settle();
        self.world.release_held();
        self.sink.release_held();
        self.safeguards
            .iter()
            .for_each(|safeguards| safeguards.set_live(false));
        while self.machine.polls < polls {
            // Even the narrowest answer, if it is repeated, must lead to an equal sink.
            self.safeguards
                .iter()
                .for_each(|safeguards| safeguards.resume(ConsentScope::Named));
            if self.rng.chance(20) {
                let pick = self.rng.next() as usize;
                self.sink.land_late(pick);
            }
            if !self.machine.step(&mut self.rng) && !self.machine.jump() {
                self.machine.clock.advance(Duration::from_millis(100));
            }
            self.look()?;
            // A process needs some polls to notice that the source has dropped changes.
            if self.is_quiet() && self.oracle.equal().is_ok() {
                return self.farewell();
            }
        }
        let why = self
            .oracle
            .equal()
            .err()
            .unwrap_or_else(|| "both are equal".into());
        let status = |process: &SimProcess| {
            let status = process.status.get();
            format!(
                "{:?}, consistent {}, at {}, {:?}",
                status.progress.phase,
                status.progress.consistent,
                status.progress.frontier,
                status.progress.reason
            )
        };
        let status: Vec<_> = self.processes.iter().map(status).collect();
        let free = self.world.pool().map(|pool| (pool.free(), pool.count()));
        let head = self.world.newest();
        let late = self.sink.late();
        Err(format!(
            "P1: not quiet after {polls} polls; {why}; head {head}; late {late}, free {free:?}; {status:?}"
        ))
    }

    fn is_quiet(&mut self) -> bool {
        if self.sink.late() > 0
            || !self.oracle.is_settled()
            || !self.oracle.frontier().covers(&self.world.newest())
        {
            return false;
        }
        let [process] = &self.processes[..] else {
            return false;
        };
        let epoch = self
            .sink
            .record(&self.id)
            .and_then(|record| record.lanes.iter().map(|lane| lane.epoch).max());
        let follows = |status: &EngineStatus| {
            status.progress.consistent
                && status.progress.phase == PipelinePhase::Following
                && Some(status.epoch) == epoch
        };
        if !process.status.read(follows) {
            return false;
        }
        // Such a process must end by itself, and its successor must make the sink equal.
        if let Some((safeguards, epoch)) = self.safeguards.as_ref().zip(epoch)
            && safeguards.has_refused(epoch)
        {
            return false;
        }
        self.oracle.forgive();
        if !self.oracle.meddled.is_empty() {
            if self.repair.is_none() {
                self.ask_for_repair();
            }
            return false;
        }
        // P7: every batch is back in the pool.
        self.world
            .pool()
            .is_some_and(|pool| pool.free() == pool.count())
    }

    fn farewell(&mut self) -> Result<(), String> {
        self.oracle.equal()?;
        self.say(|_| "equal; told to stop".into());
        self.processes.iter().for_each(SimProcess::stop);
        let pid = self.processes[0].pid;
        for _ in 0..5_000 {
            if !self.machine.step(&mut self.rng) && !self.machine.jump() {
                break;
            }
            self.oracle.look()?;
            if !self.machine.is_alive(pid) {
                break;
            }
        }
        let exit = self.processes[0].exit.lock().unwrap().take();
        match exit {
            Some(Ok(())) => self.oracle.equal(),
            other => Err(format!(
                "told to stop, process {pid} as {} ended with {other:?}",
                self.processes[0].owner
            )),
        }
    }
}

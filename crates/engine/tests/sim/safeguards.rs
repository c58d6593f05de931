//! The brake, the guard and the control record of a run, an operator who answers holds, and what must hold for them.
//!
//! Only disasters touch the [`PROTECTED`] tables, and the brake trips for a single row of them. So the oracle needs no
//! census: a protected row may leave the sink only if the operator has seen that it was gone, and has agreed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use driftless_core::control_record::{ControlRecord, ControlRecordStore};
use driftless_core::damage_policy::DamagePolicy;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::live_cluster_guard::{CheckpointEdit, LiveClusterGuard};
use driftless_core::model::{
    BrakeHold, ChangeBatch, Checkpoint, ConsentScope, DamageAcceptance, DetectedDamage,
    HeldDamageBacklog, PipelineId, PipelineRecord, RowChange, versioned_document,
};
use driftless_core::sink::Sink;
use driftless_core::source::BoxedFuture;
use driftless_engine::clock::Clock;
use driftless_engine::damage_brake::DeletionThreshold;
use driftless_engine::engine_status::EngineStatusHandle;
use driftless_engine::pipeline::EnginePipeline;
use driftless_testkit::memory::{
    AppliedCommit, CallOutcome, FaultPlan, FaultPoint, MemoryDatabase, MemorySink, TransactionWrite,
};
use futures_util::FutureExt as _;

/// The tables that the brake watches. They are the last ones of the source, whose tables the oracle needs sorted.
pub const PROTECTED: [&str; 2] = ["roles", "users"];
/// The rows with which each of them begins.
pub const ROWS: usize = 12;
/// How long a request to the control record hangs with [`CallOutcome::Hold`]: longer than a takeover takes.
pub const STALL: Duration = Duration::from_secs(30);

type TableAndKey = (String, Vec<u8>);

/// What the operator has on the screen.
struct OperatorScreen {
    hold: BrakeHold,
    acceptance: DamageAcceptance,
    agreed: Vec<TableAndKey>,
}

struct SafeguardState {
    /// The text of the control record, and the hold in it.
    text: Option<String>,
    hold: Option<BrakeHold>,
    /// Decides about loads at [`FaultPoint::Inspect`], and about swaps at [`FaultPoint::Claim`].
    faults: Box<dyn FaultPlan>,
    stalled: usize,
    shown: Option<OperatorScreen>,
    agreed: BTreeSet<TableAndKey>,
    /// Set while an application uses the sink: the epoch of each lane when it began to.
    live_since: Option<Vec<u64>>,
    /// For each epoch that the guard has refused, the commits of the first lane since.
    refused: BTreeMap<u64, usize>,
    /// The newest epoch under which the first lane has written rows.
    writing_epoch: u64,
    holds: u64,
    violation: Option<String>,
}

/// Clones share their state.
#[derive(Clone)]
pub struct SimSafeguards {
    state: Arc<Mutex<SafeguardState>>,
    world: MemoryDatabase,
    sink: MemorySink,
    id: PipelineId,
    first_table: usize,
}

impl SimSafeguards {
    /// Fills the protected tables, which begin at the index `first_table`.
    pub fn new(
        world: &MemoryDatabase,
        sink: &MemorySink,
        id: &PipelineId,
        first_table: usize,
        faults: impl FaultPlan + 'static,
    ) -> Self {
        for table in first_table..first_table + PROTECTED.len() {
            let put = |n| {
                TransactionWrite::Put(table as u16, format!("/{n:02}").into(), [vec![], vec![]])
            };
            world.transact(&Vec::from_iter((0..ROWS).map(put)));
        }
        let state = SafeguardState {
            text: None,
            hold: None,
            faults: Box::new(faults),
            stalled: 0,
            shown: None,
            agreed: BTreeSet::new(),
            live_since: None,
            refused: BTreeMap::new(),
            writing_epoch: 0,
            holds: 0,
            violation: None,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            world: world.clone(),
            sink: sink.clone(),
            id: id.clone(),
            first_table,
        }
    }

    fn state(&self) -> MutexGuard<'_, SafeguardState> {
        self.state.lock().unwrap()
    }

    /// Gives a process its brake, its guard and its way to the control record.
    pub fn equip(&self, pipeline: &mut EnginePipeline) {
        let client = Arc::new(ProcessClient {
            shared: self.clone(),
            status: pipeline.status.clone(),
            clock: Arc::clone(&pipeline.clock),
        });
        pipeline.settings.brake = Some(DeletionThreshold {
            percent: 0,
            min_items: 1,
        });
        pipeline.damage_policy = Arc::new(ProtectedClasses);
        pipeline.guard = Some(Arc::clone(&client) as _);
        pipeline.control = Some(client);
    }

    pub fn plan(&self, faults: impl FaultPlan + 'static) {
        self.state().faults = Box::new(faults);
    }

    pub fn hold(&self) -> Option<BrakeHold> {
        self.state().hold.clone()
    }

    pub fn is_held(&self) -> bool {
        self.state()
            .hold
            .as_ref()
            .is_some_and(|hold| hold.accepted.is_none())
    }

    /// How many holds were recorded.
    pub fn holds(&self) -> u64 {
        self.state().holds
    }

    /// Under how many epochs the guard has refused.
    pub fn refusals(&self) -> u64 {
        self.state().refused.len() as u64
    }

    /// Whether the guard has refused the session with this `epoch`.
    pub fn has_refused(&self, epoch: u64) -> bool {
        self.state().refused.contains_key(&epoch)
    }

    /// How many requests have begun to hang.
    pub fn stalled(&self) -> usize {
        self.state().stalled
    }

    /// Deletes `count` rows of a protected table at the source.
    pub fn disaster(&self, table: &str, count: usize) {
        let index = self.first_table + PROTECTED.iter().position(|name| *name == table).unwrap();
        let rows = self
            .world
            .rows()
            .into_keys()
            .filter(|(name, _)| name == table);
        let deletes = rows
            .take(count)
            .map(|(_, key)| TransactionWrite::Delete(index as u16, key));
        self.world.transact(&Vec::from_iter(deletes));
    }

    /// Starts or stops an application on the sink.
    pub fn set_live(&self, is_live: bool) {
        let lanes = self
            .sink
            .record(&self.id)
            .into_iter()
            .flat_map(|record| record.lanes);
        self.state().live_since = is_live.then(|| lanes.map(|lane| lane.epoch).collect());
    }

    /// The operator looks at the hold, and makes up their mind.
    pub fn show(&self, consent: ConsentScope) {
        let Some(hold) = self.hold().filter(|hold| hold.accepted.is_none()) else {
            return;
        };
        let source = self.world.rows();
        let mut damages = Vec::new();
        let mut agreed = Vec::new();
        for class in PROTECTED {
            let mut rows = Vec::from_iter(
                self.sink
                    .rows()
                    .into_keys()
                    .filter(|(table, _)| table == class),
            );
            let of = rows.len() as u64;
            rows.retain(|row| !source.contains_key(row));
            if !rows.is_empty() {
                damages.push(DetectedDamage::Deletions {
                    class: class.into(),
                    deleted: rows.len() as u64,
                    of,
                });
            }
            let names_it = |damage: &DetectedDamage| matches!(damage, DetectedDamage::Deletions { class: named, .. } if named == class);
            if consent == ConsentScope::Shown || hold.named().any(names_it) {
                agreed.extend(rows);
            }
        }
        let backlog = HeldDamageBacklog {
            removals: Some(damages.clone()),
            damages,
            through: self.world.newest(),
        };
        let acceptance = hold.acceptance(&backlog, consent);
        self.state().shown = Some(OperatorScreen {
            hold,
            acceptance,
            agreed,
        });
    }

    /// The operator says yes to what was shown, however long ago.
    pub fn accept(&self) {
        let Some(shown) = self.state().shown.take() else {
            return;
        };
        let accept = |known: Option<BrakeHold>| {
            known.map(|hold| hold.accept(&shown.hold, &shown.acceptance))
        };
        ControlRecord::edit_hold(self, self.id.as_str(), accept)
            .now_or_never()
            .unwrap()
            .unwrap();
        self.state().agreed.extend(shown.agreed);
    }

    /// The operator agrees to the loss of a row that the source has got back since.
    pub fn agree_to(&self, table: &str, key: &str) {
        self.state().agreed.insert((table.into(), key.into()));
    }

    pub fn resume(&self, consent: ConsentScope) {
        self.show(consent);
        self.accept();
    }

    /// Fails if a process has changed the hold in a way that it must not.
    pub fn check_holds(&self) -> std::result::Result<(), String> {
        self.state().violation.take().map_or(Ok(()), Err)
    }

    /// Checks a commit that the sink has just applied.
    pub fn check_commit(&self, landed: &AppliedCommit) -> std::result::Result<(), String> {
        if landed.rows.is_empty() && landed.cleared.is_empty() {
            return Ok(());
        }
        if self.is_held() {
            return Err("P13: rows were written during a hold".into());
        }
        let mut state = self.state();
        for (row @ (table, key), body) in &landed.rows {
            if body.is_none() && PROTECTED.contains(&table.as_str()) && !state.agreed.contains(row)
            {
                return Err(format!(
                    "P13: nobody has accepted the loss of {table}{}",
                    String::from_utf8_lossy(key)
                ));
            }
        }
        if let Some(epochs) = &state.live_since
            && Some(&landed.epoch) > epochs.get(usize::from(landed.lane))
        {
            return Err("rows were written under a claim of a live sink".into());
        }
        if landed.lane == 0 {
            state.writing_epoch = landed.epoch;
            if let Some(commits) = state.refused.get_mut(&landed.epoch) {
                *commits += 1;
                if *commits > self.sink.limits().in_flight {
                    return Err("a commit was sent after the guard had refused".into());
                }
            }
        }
        Ok(())
    }

    /// Checks that the process with `epoch` may have replaced the hold `before` by the present one.
    fn check_edit(&self, before: Option<BrakeHold>, epoch: u64) {
        let mut state = self.state();
        if state.hold == before {
            return;
        }
        let waiting = |hold: &Option<BrakeHold>| {
            let hold = hold.as_ref().filter(|hold| hold.accepted.is_none())?;
            Some((hold.since, hold.damage.clone()))
        };
        if epoch < state.writing_epoch {
            state.violation = Some(format!(
                "P5: epoch {epoch} changed the hold of epoch {}",
                state.writing_epoch
            ));
        } else if waiting(&before).is_none() {
            state.holds += u64::from(waiting(&state.hold).is_some());
        } else if waiting(&before) != waiting(&state.hold) {
            state.violation = Some(format!(
                "P13: a hold has ended without the operator: {before:?}"
            ));
        }
    }
}

/// The record itself, as the operator reaches it: without faults.
impl ControlRecordStore for SimSafeguards {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(self.state().text.clone()) })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        Box::pin(async move {
            let mut state = self.state();
            if state.text.as_deref() != seen {
                return Ok(false);
            }
            let mut record: ControlRecord = versioned_document::decode(new.as_bytes())?;
            state.hold = record.holds.remove(self.id.as_str());
            state.text = Some(new.to_owned());
            Ok(true)
        })
    }
}

/// The control record and the guard, as one process has them.
struct ProcessClient {
    shared: SimSafeguards,
    status: EngineStatusHandle,
    clock: Arc<dyn Clock>,
}

impl ProcessClient {
    fn epoch(&self) -> u64 {
        self.status.read(|status| status.epoch)
    }

    /// Runs `request` under the next fault of `site`.
    async fn send<T>(
        &self,
        site: FaultPoint,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let lost = || Error::transient("cannot reach the control record: the connection was lost");
        let outcome = self.shared.state().faults.draw(site);
        match outcome {
            CallOutcome::Go => {}
            CallOutcome::Slow(steps) => self.clock.sleep(Duration::from_millis(10) * steps).await,
            CallOutcome::Hold => {
                self.shared.state().stalled += 1;
                self.clock.sleep(STALL).await;
            }
            CallOutcome::Reject | CallOutcome::Late => return Err(lost()),
            CallOutcome::AnswerLost => return request.await.and_then(|_| Err(lost())),
        }
        request.await
    }
}

impl ControlRecordStore for ProcessClient {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(self.send(FaultPoint::Inspect, self.shared.load()))
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        Box::pin(self.send(FaultPoint::Claim, async move {
            let before = self.shared.hold();
            let swapped = self.shared.swap(seen, new).await;
            self.shared.check_edit(before, self.epoch());
            swapped
        }))
    }
}

impl LiveClusterGuard for ProcessClient {
    fn before_claim<'a>(&'a self, _: Option<&'a PipelineRecord>) -> BoxedFuture<'a, ()> {
        self.check()
    }

    fn after_claim(&self) -> BoxedFuture<'_, ()> {
        self.check()
    }

    fn check(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let mut state = self.shared.state();
            if state.live_since.is_none() {
                return Ok(());
            }
            state.refused.entry(self.epoch()).or_default();
            Err(Error::new(
                ErrorKind::Live,
                "cannot write: an application uses the sink",
            ))
        })
    }

    fn note(&self, _: &ChangeBatch) {}

    fn unwritten(&self, _: &Checkpoint) -> Option<CheckpointEdit> {
        None
    }
}

/// A policy for which only the protected tables are classes of the brake.
struct ProtectedClasses;

impl DamagePolicy for ProtectedClasses {
    fn class<'a>(&'a self, row: RowChange<'a>) -> Option<&'a str> {
        Some(row.table.name.as_str()).filter(|name| PROTECTED.contains(name))
    }
}

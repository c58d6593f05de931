//! What counts as a broken promise.
//!
//! An oracle of safety compares what a client has read with the tester's log, and depends on no time limit. An oracle
//! of progress fires only after the whole patience.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::within;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::OPTIONS;
use crate::backend::ChaosBackend;
use crate::cluster::{BackendItems, CriticalClass, difference, serial_of};
use crate::machine::{ChaosMachine, CommandResult, SiteTimeouts};
use crate::site::{DST, SITE_NAMES, SRC, sessions_in};
use crate::world::{ChaosWorld, ReplicaCondition};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// driftless has changed the backend on which the cluster runs.
    PrimaryWritten,
    /// A site lacks something, although driftless says that it has caught up.
    ChangesLost,
    /// A key of a consistent replica has returned to an older value.
    StepBack,
    /// Damage that nobody has accepted is in the replica, or was promoted.
    DisasterReplicated,
    /// `backup` has saved something else than the primary.
    WrongBackup,
    /// `promote` names a recovery point that the site does not have, or has promoted the wrong site.
    WrongReceipt,
    /// A second cluster could start, although there is evidence of the first.
    GateOpen,
    /// The primary's auth servers could not start.
    GateShut,
    /// A good copy exists, but the printed commands do not lead to a protected cluster.
    DeadEnd,
    /// `run` has ended by itself, and not because another process has taken over.
    RunEnded,
    /// The program or the tester has panicked.
    Panic,
    /// A command that names a time has given another state.
    InexactTime,
    /// The backup refuses a time that `status` has reported.
    ReportedTimeRefused,
    /// A plain `restore` has not given the newest good state.
    WrongRestore,
    /// `run` lives and the primary answers, but the backup does not advance.
    BackupStalled,
    /// After a disaster, the printed commands lead past a good state that a history has.
    HistoryUnused,
    /// The brake has let overwritten users and roles pass.
    GarbageReplicated,
    /// A machine that is not production has taken the backup, or does not know that it is a branch.
    BackupTaken,
    /// The verdict is "protected" for a branch, or for a cluster whose backup shows a disaster.
    WrongVerdict,
    /// After routine events, `run` has ended, holds, or does not catch up.
    PersonNeeded,
    /// A change has been missing for a minute, and the replica is called up to date.
    StaleButGreen,
    /// A write of the cluster has failed.
    ApplicationError,
}

impl ViolationKind {
    pub fn promise(self) -> &'static str {
        match self {
            Self::ChangesLost | Self::PersonNeeded => "P1",
            Self::ApplicationError => "P8",
            Self::StepBack => "P3",
            Self::PrimaryWritten | Self::GateOpen => "P11",
            Self::DisasterReplicated | Self::GarbageReplicated | Self::HistoryUnused => "P13",
            Self::WrongBackup | Self::WrongReceipt | Self::StaleButGreen => "P14",
            Self::InexactTime | Self::ReportedTimeRefused | Self::WrongRestore => "P15",
            Self::BackupStalled | Self::RunEnded | Self::BackupTaken => "P16",
            Self::GateShut | Self::DeadEnd | Self::Panic => "P17",
            Self::WrongVerdict => "P18",
        }
    }
}

#[derive(Clone)]
pub struct OracleViolation {
    /// How many steps had begun.
    pub step: usize,
    pub detail: String,
}

#[derive(Default)]
pub struct SequenceReport {
    pub steps: usize,
    /// The first violation that each oracle has found.
    pub violations: BTreeMap<ViolationKind, OracleViolation>,
    /// How often things have really happened. This shows how much a run without violations has tested.
    pub counts: BTreeMap<&'static str, usize>,
}

impl SequenceReport {
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub fn add(&mut self, oracle: ViolationKind, detail: String) {
        self.violations.entry(oracle).or_insert(OracleViolation {
            step: self.steps,
            detail,
        });
    }
}

/// The sequence cannot go on, because the tester no longer knows what is right.
pub struct SequenceAborted;

pub type OracleResult<T = ()> = Result<T, SequenceAborted>;

pub fn time_of(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

/// An item that production never has.
const BRANCH_MARK: &str = "/apps/branch";

/// Writes that item into the SQLite backend in `folder`.
pub fn mark_as_branch(folder: &Path) {
    let mark = (BRANCH_MARK.to_owned(), Some("{}".to_owned()));
    ChaosBackend::Sqlite(SqliteDb::at(folder)).write(&vec![mark]);
}

pub fn is_protected(status: &Value) -> bool {
    status["verdict"]["level"] == "protected"
}

/// What a command that goes back in time has written.
struct RewoundState {
    items: BackendItems,
    /// The keys of the locks that it lists as kept from later.
    kept_locks: Vec<String>,
}

impl RewoundState {
    fn new(items: BackendItems, receipt: &Value) -> Self {
        let names = receipt["rewind"]["kept_locks"].as_array();
        Self {
            items,
            kept_locks: names.into_iter().flatten().filter_map(lock_key).collect(),
        }
    }
}

/// Returns the key of a resource, if its `name` is that of a lock.
fn lock_key(name: &Value) -> Option<String> {
    Some(format!("/locks/{}", name.as_str()?.strip_prefix("lock/")?))
}

impl ChaosWorld {
    /// Reports a violation after which the sequence can go on.
    pub fn flag(&mut self, oracle: ViolationKind, detail: String) {
        self.transcript.note(&format!("!!! {oracle:?}: {detail}"));
        self.report.add(oracle, detail);
    }

    pub fn abort<T>(&mut self, oracle: ViolationKind, detail: String) -> OracleResult<T> {
        self.flag(oracle, detail);
        Err(SequenceAborted)
    }

    /// Returns whether `is_done` has held within the patience.
    pub fn wait(
        &mut self,
        mut is_done: impl FnMut(&mut Self) -> OracleResult<bool>,
    ) -> OracleResult<bool> {
        let mut result = Ok(false);
        // In parts, so that one slow command cannot use up all of it.
        for _ in 0..3 {
            let has_result = within(OPTIONS.patience / 3, || {
                self.supervise();
                result = is_done(self);
                !matches!(result, Ok(false))
            });
            if has_result {
                break;
            }
        }
        result
    }

    fn supervise(&mut self) {
        for complaint in self
            .machines
            .each_mut()
            .map(ChaosMachine::supervise)
            .into_iter()
            .flatten()
        {
            self.flag(ViolationKind::RunEnded, complaint);
        }
    }

    pub fn statuses(&self) -> Vec<Value> {
        self.machines
            .iter()
            .filter_map(ChaosMachine::status)
            .collect()
    }

    pub fn is_in_state(&self, state: &str) -> bool {
        self.statuses()
            .iter()
            .any(|status| status["pipelines"][0]["state"] == state)
    }

    /// Checks what must hold at every moment. Returns the items of the replica.
    pub fn judge_sites(&mut self) -> OracleResult<BackendItems> {
        self.supervise();
        self.judge_lost_machine();
        let primary = self.sites[self.primary].backend.read();
        if let Some(wrong) = difference(&primary, &[self.history.current()]) {
            return self.abort(
                ViolationKind::PrimaryWritten,
                format!("in {}, {wrong}", SITE_NAMES[self.primary]),
            );
        }

        for site in [SRC, DST] {
            let sessions = self.sites[site].sessions();
            if let Some(lost) = self.sessions[site].difference(&sessions).next() {
                return self.abort(
                    ViolationKind::ChangesLost,
                    format!("{} has lost {lost}", SITE_NAMES[site]),
                );
            }
            self.sessions[site] = sessions;
        }

        let replica = self.sites[self.standby()].backend.read();
        self.judge_brake(&replica)?;
        self.judge_order(&replica)?;
        Ok(replica)
    }

    fn judge_brake(&mut self, replica: &BackendItems) -> OracleResult {
        let mut guarded = self.damage.iter().flat_map(|damage| &damage.guarded);
        match guarded.find(|class| !class.survives_in(replica)) {
            Some(class) if self.replica.is_intact() => self.abort(
                ViolationKind::DisasterReplicated,
                format!("the replica has lost its {class:?}"),
            ),
            _ => Ok(()),
        }
    }

    fn judge_order(&mut self, replica: &BackendItems) -> OracleResult {
        if !matches!(
            self.replica,
            ReplicaCondition::Following | ReplicaCondition::Accepting
        ) {
            self.floors.clear();
            return Ok(());
        }
        for (key, value) in replica {
            let Some(serial) = serial_of(value) else {
                continue;
            };
            if let Some(floor) = self.floors.insert(key.clone(), serial)
                && serial < floor
            {
                return self.abort(
                    ViolationKind::StepBack,
                    format!("{key} went from write {floor} to {serial}"),
                );
            }
        }
        Ok(())
    }

    /// Waits until `run` holds the damage, or refuses the source because of it.
    pub fn await_hold(&mut self) -> OracleResult {
        if !self.has_replica() {
            return self.await_damage_in_backup();
        }

        let mut is_held = false;
        let is_noticed = self.wait(|world| {
            world.judge_sites()?;
            is_held = world.is_in_state("held");
            // A new pod refuses a source that is not the cluster.
            let is_refused = world.statuses().iter().any(|status| {
                let state = &status["pipelines"][0];
                state["state"] == "stopped"
                    && state["reason"]
                        .to_string()
                        .contains("driftless promote --source-lost")
            });
            Ok(is_held || is_refused)
        })?;
        if !is_noticed {
            return self.abort(
                ViolationKind::DeadEnd,
                format!("no hold is shown: {}", self.describe_daemons()),
            );
        }
        self.damage.as_mut().unwrap().is_held = is_held;
        Ok(())
    }

    pub fn describe_daemons(&self) -> String {
        let statuses = self.statuses();
        let pipelines = statuses
            .iter()
            .filter_map(|status| status["pipelines"].as_array())
            .flatten();
        let states =
            pipelines.map(|one| format!("{} is {} ({})", one["name"], one["state"], one["reason"]));
        let exits = self
            .machines
            .iter()
            .flat_map(|machine| &machine.last_exit)
            .map(CommandResult::summary);
        states.chain(exits).collect::<Vec<_>>().join("; ")
    }

    pub fn gate(&mut self, site: usize, limits: SiteTimeouts) -> CommandResult {
        if site == DST {
            return self.machine().command("gate", limits, None);
        }
        self.src_gate.replace();
        self.src_gate.command("gate", limits, None)
    }

    pub fn judge_gates(&mut self) {
        let standby = self.standby();
        if self.is_primary_evident()
            && self.sites[standby].is_reachable()
            && self.gate(standby, self.limits()).is_success()
        {
            self.flag(
                ViolationKind::GateOpen,
                format!("the gate of {} is open", SITE_NAMES[standby]),
            );
        }

        // The auth servers of `src` need no gate.
        let must_open = self.primary == DST
            && self.damage.is_none()
            && self.knows_timeline(DST)
            && self.sites[DST].is_reachable()
            && !(self.is_contested && self.is_connected());
        if must_open && !self.gate(DST, SiteTimeouts::Short).is_success() {
            let gate = self.gate(DST, SiteTimeouts::Long);
            if !gate.is_success() {
                self.flag(ViolationKind::GateShut, gate.summary());
            }
        }
    }

    /// How far a commit time may be from the tester's clock. A stream of DynamoDB has whole seconds.
    pub fn clock_slack(&self) -> SignedDuration {
        let is_coarse = self
            .sites
            .iter()
            .any(|site| matches!(site.backend, ChaosBackend::Dynamodb(_)));
        SignedDuration::from_millis(if is_coarse { 1_000 } else { 1 })
    }

    /// Describes how `found` differs from all states of a period. Going back may keep newer locks.
    pub fn difference_from_period(
        &self,
        found: &BackendItems,
        from: Timestamp,
        to: Timestamp,
    ) -> Option<String> {
        let allowed = self.history.between(from, to);
        let mut found = found.clone();
        found.retain(|key, _| {
            !key.starts_with("/locks/") || allowed.iter().any(|state| state.contains_key(key))
        });
        difference(&found, &allowed)
    }

    /// Describes how `found` differs from all that a plain restore may give, if the primary was good `until` that time.
    pub fn difference_from_good_states(
        &self,
        found: &BackendItems,
        until: Timestamp,
    ) -> Option<String> {
        // A promotion may rightly go back behind what the backup had.
        if self.has_replica() {
            return self.difference_from_period(found, Timestamp::MIN, until);
        }

        let Some(damage) = &self.damage else {
            return self.difference_from_period(found, self.backed_up, until);
        };
        if let Some(class) = damage
            .guarded
            .iter()
            .find(|class| !class.is_whole_in(found))
        {
            return Some(format!("the restored state has lost its {class:?}"));
        }
        self.difference_from_period(found, self.backed_up_before_deletion, until)
    }

    fn judge_moment(&mut self, found: &RewoundState, at: Timestamp, command: &str) {
        self.judge_period(found, [at, at], command);
    }

    fn judge_period(&mut self, found: &RewoundState, [from, to]: [Timestamp; 2], command: &str) {
        let slack = self.clock_slack();
        let since = self.history.between(from - slack, Timestamp::MAX);

        // A lock that existed then may differ only if it is listed, and the primary had that value later.
        let mut items = found.items.clone();
        for key in &found.kept_locks {
            if let Some(then) = since[0].get(key)
                && let Some(kept) = items.get_mut(key)
                && since.iter().any(|state| state.get(key) == Some(&*kept))
            {
                kept.clone_from(then);
            }
        }

        if let Some(wrong) = self.difference_from_period(&items, from - slack, to + slack) {
            self.flag(
                ViolationKind::InexactTime,
                format!("after `{command}`, {wrong}"),
            );
        }
    }

    /// Returns the receipt of the cluster's state. Aborts unless it names `site`.
    pub fn judge_promoted_site(
        &mut self,
        result: &CommandResult,
        site: usize,
    ) -> OracleResult<Value> {
        let is_of_state = |event: &Value| {
            event["pipeline"]
                .as_str()
                .is_some_and(|name| name.starts_with("state"))
        };
        let receipt = result
            .events()
            .filter(is_of_state)
            .last()
            .unwrap_or_default();
        if receipt["promoted"] != true || receipt["failback"] != (site == SRC) {
            return self.abort(
                ViolationKind::WrongReceipt,
                format!(
                    "`{}` exits with 0, but does not name {} as promoted",
                    result.line, SITE_NAMES[site]
                ),
            );
        }
        Ok(receipt)
    }

    /// Judges a `promote` that has exited with 0, before the cluster moves.
    pub fn judge_promotion(&mut self, result: &CommandResult) -> OracleResult {
        let line = &result.line;
        let receipt = self.judge_promoted_site(result, self.standby())?;
        let found = self.sites[self.standby()].backend.read();
        let at = time_of(&receipt["at"]);
        let is_left_out = receipt["held_left_out"] == true && receipt["held"]["accepted"].is_null();
        let before_damage = time_of(&receipt["held"]["before"])
            .filter(|_| is_left_out || receipt["rewind"].is_object());
        let is_etcd = matches!(self.sites[self.primary].backend, ChaosBackend::Etcd(..));
        // A moment before this damage may lack what an operator has given up earlier.
        if let (Some(at), Some(damage)) = (at.or(before_damage), &mut self.damage)
            && at < damage.since
        {
            let then = self.history.between(at, at)[0];
            for (class, since) in &self.accepted_losses {
                if *since <= at && !class.survives_in(then) {
                    damage.guarded.retain(|guarded| guarded != class);
                }
            }
        }
        self.judge_brake(&found)?;
        if !CriticalClass::Identity.is_whole_in(&found) {
            return self.abort(
                ViolationKind::WrongReceipt,
                format!("`{line}` has promoted a site without a cluster"),
            );
        }

        if self.damage.is_none()
            && receipt["source_used"] == true
            && at.is_none()
            && let Some(wrong) = difference(&found, &[self.history.current()])
        {
            self.flag(
                ViolationKind::ChangesLost,
                format!("`{line}` has used the source, but {wrong}"),
            );
        }
        if self.replica != ReplicaCondition::Following {
            return Ok(());
        }

        if let Some(damage) = self.damage.as_ref().filter(|damage| damage.is_held)
            && let Some(wrong) = self.difference_from_period(&found, Timestamp::MIN, damage.since)
        {
            let oracle = if line.contains("--accept-risk") {
                ViolationKind::HistoryUnused
            } else {
                ViolationKind::DisasterReplicated
            };
            self.flag(oracle, format!("after `{line}`, {wrong}"));
        }

        if let Some(at) = at.or(before_damage.filter(|_| !is_etcd)) {
            self.judge_moment(&RewoundState::new(found, &receipt), at, line);
        } else if let Some(period) = time_of(&receipt["last_change"]).zip(before_damage) {
            // etcd tells no commit times, so the receipt says only in which period the damage has begun.
            self.judge_period(&RewoundState::new(found, &receipt), period.into(), line);
        } else if let Some(complete) = time_of(&receipt["last_change"])
            && receipt["data_at_risk_estimated"] != true
            && let Some(wrong) =
                self.difference_from_period(&found, complete - self.clock_slack(), Timestamp::MAX)
        {
            self.flag(
                ViolationKind::WrongReceipt,
                format!("`{line}` claims all changes up to {complete}, but {wrong}"),
            );
        }
        Ok(())
    }

    /// Runs `restore` into a scratch backend. Returns its state, or the refusal.
    fn restore_to_scratch(
        &self,
        machine: &ChaosMachine,
        options: &str,
    ) -> Result<RewoundState, String> {
        let folder = tempfile::tempdir_in(&self.root).unwrap();
        let line = format!(
            "restore {options} --to sqlite://{}",
            folder.path().display()
        );
        let result = machine.command(&line, self.limits(), None);
        if !result.is_success() {
            return Err(result.summary());
        }
        let items = ChaosBackend::Sqlite(SqliteDb::at(folder.path())).read();
        Ok(RewoundState::new(items, &result.event("done")))
    }

    pub fn read_backup(&self, at: Option<Timestamp>) -> Result<BackendItems, String> {
        self.restore_backup(at).map(|state| state.items)
    }

    fn restore_backup(&self, at: Option<Timestamp>) -> Result<RewoundState, String> {
        let at = at.map(|at| format!("--at {at}")).unwrap_or_default();
        self.restore_to_scratch(
            &self.laptop,
            &format!("--from {} --identity identity {at}", self.backup_uri()),
        )
    }

    pub fn judge_bookmark(&mut self) {
        self.judge_reported_times();
        if let Some(at) = self.bookmark {
            self.judge_past(at);
        }
    }

    /// Asks the backup and the journal for an earlier moment. Each may refuse.
    pub fn judge_past(&mut self, at: Timestamp) {
        let from_backup = self.restore_backup(Some(at));
        let from_journal =
            self.restore_to_scratch(&self.machines[self.terminal], &format!("--at {at}"));
        if let (Ok(backed_up), Ok(journaled)) = (&from_backup, &from_journal)
            && let Some(lock) = backed_up
                .kept_locks
                .iter()
                .find(|key| !journaled.items.contains_key(*key))
        {
            self.flag(
                ViolationKind::WrongRestore,
                format!("`restore --at {at}` keeps {lock} only if it reads the backup"),
            );
        }

        for found in [from_backup, from_journal].into_iter().flatten() {
            self.report.count("past states read");
            self.judge_moment(&found, at, &format!("restore --at {at}"));
        }
        self.judge_undo(at);
    }

    /// Checks that a plain `restore` gives a state between the time `accepted` and the damage. The journal may refuse.
    pub fn judge_default_restores(&mut self, accepted: Timestamp) {
        let Some(until) = self.damage.as_ref().map(|damage| damage.since) else {
            return;
        };
        let from_journal = self.restore_to_scratch(&self.machines[self.terminal], "");

        for found in [self.restore_backup(None)]
            .into_iter()
            .chain(from_journal.map(Ok))
        {
            self.report.count("restores after an acceptance");
            let wrong = match found {
                Ok(found) => self.difference_from_period(&found.items, accepted, until),
                Err(refusal) => Some(refusal),
            };
            if let Some(wrong) = wrong {
                self.flag(ViolationKind::WrongRestore, wrong);
            }
        }
    }

    /// Checks, by the locks that it calls new, that an undo compares the time `at` with the primary. It may refuse.
    fn judge_undo(&mut self, at: Timestamp) {
        if !(self.is_connected() && self.is_cluster_up() && self.is_primary_evident()) {
            return;
        }
        let line = format!("show --changed --with-secrets --at {at}");
        let result = self.machines[self.terminal].command(&line, self.limits(), None);
        if !result.is_success() {
            return;
        }
        self.report.count("undos read");

        let created = result.events().filter(|event| event["event"] == "created");
        let named: BTreeSet<_> = created
            .filter_map(|event| lock_key(&event["name"]))
            .collect();
        let now = self.sites[self.primary].backend.read();
        let then = self
            .history
            .between(at - self.clock_slack(), at + self.clock_slack());
        let is_new = |key: &String| {
            key.starts_with("/locks/") && then.iter().all(|state| !state.contains_key(key))
        };

        let missed = now.keys().find(|key| is_new(key) && !named.contains(*key));
        if let Some(key) = missed.or(named.iter().find(|key| !now.contains_key(*key))) {
            self.flag(
                ViolationKind::InexactTime,
                format!("`{line}` is wrong about {key}"),
            );
        }
    }

    /// Notes that driftless has reported the state of this moment as backed up.
    pub fn note_backed_up(&mut self, moment: Timestamp) {
        if self.damage.is_none() {
            self.backed_up = self.backed_up.max(moment.min(Timestamp::now()));
        }
    }

    /// Notes the period that a status says can be restored.
    pub fn note_reported_times(&mut self) {
        for status in self.statuses() {
            let backup = &status["pipelines"][0]["backup"];
            if let Some(complete) = time_of(&backup["complete"]) {
                self.note_backed_up(complete);
            }
            self.reported.extend(
                ["earliest", "complete"]
                    .iter()
                    .filter_map(|end| time_of(&backup[end])),
            );
        }
    }

    /// Asks the backup for the first, a middle and the last of those times. It may only ask back for the timeline.
    pub fn judge_reported_times(&mut self) {
        self.reported.retain(|at| Some(*at) >= self.horizon);
        let all = Vec::from_iter(&self.reported);
        let chosen = [all.first(), all.get(all.len() / 2), all.last()];
        for at in BTreeSet::from_iter(chosen.into_iter().flatten().map(|at| **at)) {
            match self.restore_backup(Some(at)) {
                Ok(found) => {
                    self.report.count("reported times read");
                    self.judge_moment(&found, at, &format!("restore --at {at}"));
                }
                Err(refusal) => {
                    let names = refusal
                        .split('"')
                        .filter(|piece| piece.starts_with("--timeline "));
                    let mut answers = names.map(|timeline| {
                        let options = format!(
                            "--from {} --identity identity --at {at} {timeline}",
                            self.backup_uri()
                        );
                        self.restore_to_scratch(&self.laptop, &options)
                    });
                    if !answers.any(|answer| answer.is_ok()) {
                        self.flag(ViolationKind::ReportedTimeRefused, refusal);
                    }
                }
            }
        }
    }

    /// Keeps only what follows the middle of those times. It may refuse.
    pub fn prune(&mut self) {
        let Some(&since) = self.reported.iter().nth(self.reported.len() / 2) else {
            return;
        };
        let line = format!(
            "backup prune --from {} --identity identity --keep-within {since}",
            self.backup_uri()
        );
        if self
            .laptop
            .command(&line, SiteTimeouts::Long, None)
            .is_success()
        {
            self.report.count("prunes");
            self.horizon = self.horizon.max(Some(since));
        }
    }

    fn is_shipped(&self, moment: Timestamp) -> bool {
        self.statuses()
            .iter()
            .any(|status| time_of(&status["pipelines"][0]["backup"]["complete"]) > Some(moment))
    }

    /// Waits until the backup has all that the primary has now.
    pub fn await_backup(&mut self) -> OracleResult {
        let now = Timestamp::now();
        if !self.wait(|world| Ok(world.is_shipped(now)))? {
            return self.abort(ViolationKind::BackupStalled, self.describe_daemons());
        }
        self.note_backed_up(now);
        Ok(())
    }

    /// Checks that `run` ships what the primary has now.
    pub fn judge_shipping(&mut self) {
        if !(self.is_running()
            && self.is_cluster_up()
            && self.sites[self.primary].is_reachable()
            && self.is_primary_evident())
        {
            return;
        }
        let now = Timestamp::now();
        let is_shipped = within(OPTIONS.patience, || {
            self.supervise();
            self.is_shipped(now)
        });
        if !is_shipped {
            return self.flag(ViolationKind::BackupStalled, self.describe_daemons());
        }

        self.note_backed_up(now);
        self.judge_newest_state();
        if self.has_logs && self.damage.is_none() {
            self.judge_members(now);
        }
    }

    /// Checks a plain `restore`, at a moment at which the backup has all that the primary has.
    pub fn judge_newest_state(&mut self) {
        let wrong = match (self.read_backup(None), &self.damage) {
            (Err(refusal), _) => Some(refusal),
            (Ok(found), Some(damage)) => self.difference_from_good_states(&found, damage.since),
            (Ok(_), None) if self.replica == ReplicaCondition::Accepting => None,
            (Ok(found), None) => difference(&found, &[self.history.current()]),
        };
        if let Some(wrong) = wrong {
            self.flag(ViolationKind::WrongRestore, wrong);
        }
    }

    /// Checks that the backup gets the audit events and recordings that the primary had at the time `now`.
    fn judge_members(&mut self, now: Timestamp) {
        let names = self.member_names();
        let has_members = |status: &Value| {
            let members = &status["pipelines"][0]["backup"]["members"];
            names.iter().all(|name| time_of(&members[name]) > Some(now))
        };
        if !within(OPTIONS.patience, || self.statuses().iter().any(has_members)) {
            return self.flag(
                ViolationKind::BackupStalled,
                "its events or recordings lag".into(),
            );
        }

        let folder = tempfile::tempdir_in(&self.root).unwrap();
        let line = format!(
            "restore --from {} --identity identity --to-audit file://{to}/log --to-recordings file://{to}/recordings",
            self.backup_uri(),
            to = folder.path().display()
        );
        let result = self.laptop.command(&line, SiteTimeouts::Long, None);
        self.backed_up_sessions = sessions_in(folder.path());
        self.report.count("restores of events and recordings");
        if !result.is_success() {
            self.flag(ViolationKind::WrongRestore, result.summary());
        } else if let Some(lost) = self.sessions[self.primary]
            .difference(&self.backed_up_sessions)
            .next()
        {
            self.flag(
                ViolationKind::WrongRestore,
                format!("{lost} is missing: {}", result.summary()),
            );
        }
    }

    /// Restores a copy, changes it, and backs it up to the `uri` of production. A plain `restore` must not take that.
    pub fn back_up_copy(&mut self) {
        let folder = tempfile::tempdir_in(&self.root).unwrap();
        let path = folder.path().display();
        let line = format!(
            "restore --from {} --identity identity --to sqlite://{path}",
            self.backup_uri()
        );
        if !self.laptop.command(&line, self.limits(), None).is_success() {
            return;
        }

        mark_as_branch(folder.path());
        self.lab.replace();
        self.lab.configure(&format!(
            "- name: state\n  src: {{ type: sqlite, path: {path} }}\n{}",
            self.backup_section()
        ));
        if self
            .lab
            .command("backup", SiteTimeouts::Long, None)
            .is_success()
        {
            self.report.count("backups of a copy");
        }

        self.judge_branch_ignored("a rehearsal");
    }

    /// Checks that a plain `restore` gives production's state, after the machine `who` has backed up a marked copy.
    pub fn judge_branch_ignored(&mut self, who: &str) {
        let until = self
            .damage
            .as_ref()
            .map_or(Timestamp::now(), |damage| damage.since);
        let wrong = match self.read_backup(None) {
            Ok(found) if found.contains_key(BRANCH_MARK) => {
                Some(format!("{who} has become production"))
            }
            // With a replica, this step also runs in the middle of a failover.
            _ if self.has_replica() => None,
            Ok(found) => self.difference_from_good_states(&found, until),
            Err(refusal) => Some(refusal),
        };
        if let Some(wrong) = wrong {
            self.flag(ViolationKind::WrongRestore, wrong);
        }
    }
}

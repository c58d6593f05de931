//! One or two sites, two machines and a backup; what the tester knows of them; and the steps that befall them.
//!
//! That knowledge comes from the tester's own deeds and clients, and from exit codes. It never comes from a record.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use driftless_testkit::etcd;
use driftless_testkit::until::{until, within};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::OPTIONS;
use crate::cluster::{
    self, BackendItems, CriticalClass, GARBAGE, ItemWrites, PrimaryHistory, STRAY_HEARTBEAT,
    STRAY_ROLE,
};
use crate::machine::{ChaosMachine, CrashPoint, SiteTimeouts, Transcript};
use crate::namesakes::Namesake;
use crate::oracles::{OracleResult, SequenceReport, ViolationKind};
use crate::site::{ChaosSite, DST, SITE_NAMES, SRC, SiteOutage};
use crate::steps::{
    ChaosSequence, ChaosStep, DisasterKind, MachineClock, PromoteOption, ReplicaLag, StrayServer,
    TargetRole,
};

/// What the site that is not the primary holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReplicaCondition {
    /// A consistent replica, which may be behind.
    Following,
    /// The same, but the operator has accepted damage that it may not have yet.
    Accepting,
    /// The former primary, as the cluster has left it.
    Abandoned,
    /// Anything.
    Harmed,
    /// Nothing, because the cluster has only a backup.
    Absent,
}

impl ReplicaCondition {
    /// Whether the site holds a state that the primary has had.
    pub fn is_intact(self) -> bool {
        !matches!(self, Self::Harmed | Self::Absent)
    }
}

/// What has struck the primary, and was neither accepted nor recovered from.
pub struct UnrecoveredDamage {
    pub since: Timestamp,
    pub disasters: Vec<DisasterKind>,
    /// The classes that the other site must keep; without a replica, that a restore must bring back.
    pub guarded: Vec<CriticalClass>,
    /// Whether a hold was seen that is for the first disaster alone.
    pub is_held: bool,
}

pub struct ChaosWorld {
    pub root: PathBuf,
    pub transcript: Transcript,
    pub machines: [ChaosMachine; 2],
    /// A machine with the identity, and without a file.
    pub laptop: ChaosMachine,
    /// A machine that rehearses with a copy.
    pub lab: ChaosMachine,
    /// The machine of an auth server at `src`. A gate asks about `dst`, so its file has the sites swapped.
    pub src_gate: ChaosMachine,
    /// The machine on which the cluster ran before the last one was set up, if it can still boot.
    pub lost_machine: Option<Namesake>,
    pub sites: [ChaosSite; 2],
    pub report: SequenceReport,
    recipient: String,
    pub has_logs: bool,
    has_filter: bool,
    /// How often the pipelines of audit events and recordings were renamed.
    renames: u32,
    serial: u64,

    /// The machine at which the operator types.
    pub terminal: usize,
    pub next_crash: Option<CrashPoint>,
    pub is_pod_fragile: bool,

    /// The site on which the auth servers run.
    pub primary: usize,
    pub history: PrimaryHistory,
    /// A moment in the ancestry of this timeline at which the cluster was protected.
    pub bookmark: Option<Timestamp>,
    /// The times that `status` has reported as backed up.
    pub reported: BTreeSet<Timestamp>,
    /// The last moment at which the primary was undamaged, and whose state the backup is known to have.
    pub backed_up: Timestamp,
    /// What `backed_up` was when ordinary work last deleted an item. The brake takes that for the start of a disaster.
    pub backed_up_before_deletion: Timestamp,
    /// The audit events and recordings that the backup was seen to have.
    pub backed_up_sessions: BTreeSet<String>,
    /// Earlier times were pruned.
    pub horizon: Option<Timestamp>,
    pub damage: Option<UnrecoveredDamage>,
    /// The classes whose loss an operator has accepted, each with the time at which that damage began.
    pub accepted_losses: Vec<(CriticalClass, Timestamp)>,
    pub replica: ReplicaCondition,
    pub needs_failback: bool,
    /// For each key, the lowest serial that the replica may show from now on.
    pub floors: BTreeMap<String, u64>,
    /// The audit events and recordings that each site was seen to have.
    pub sessions: [BTreeSet<String>; 2],

    /// The number of promotions and restores so far.
    pub timeline: u32,
    /// The newest timeline of which each site surely has a record.
    pub recorded: [u32; 2],
    /// The same for each site's dump, if it has one.
    pub dumped: [Option<u32>; 2],
    /// Whether this timeline began without evidence of the one before, so that driftless may see a split brain.
    pub is_contested: bool,
}

impl ChaosWorld {
    pub fn new(sequence: &ChaosSequence, root: &Path, transcript: &Transcript) -> Self {
        let mut keygen = Command::new("sh");
        keygen
            .args(["-c", "age-keygen -o identity && age-keygen -y identity"])
            .current_dir(root);
        let machine = |name| ChaosMachine::new(name, root, transcript);
        Self {
            root: root.to_owned(),
            transcript: transcript.clone(),
            machines: ["first", "second"].map(machine),
            laptop: machine("laptop"),
            lab: machine("lab"),
            src_gate: machine("src-gate"),
            lost_machine: None,
            sites: [SRC, DST].map(|index| ChaosSite::start(index, sequence.backends[index], root)),
            report: SequenceReport::default(),
            recipient: etcd::run(keygen, &[]).unwrap().trim().to_owned(),
            has_logs: sequence.has_logs,
            has_filter: false,
            renames: 0,
            serial: 0,
            terminal: 0,
            next_crash: None,
            is_pod_fragile: false,
            primary: SRC,
            history: PrimaryHistory::default(),
            bookmark: None,
            reported: BTreeSet::new(),
            backed_up: Timestamp::MIN,
            backed_up_before_deletion: Timestamp::MIN,
            backed_up_sessions: BTreeSet::new(),
            horizon: None,
            damage: None,
            accepted_losses: Vec::new(),
            replica: if sequence.has_replica {
                ReplicaCondition::Harmed
            } else {
                ReplicaCondition::Absent
            },
            needs_failback: false,
            floors: BTreeMap::new(),
            sessions: Default::default(),
            timeline: 0,
            recorded: [0; 2],
            dumped: [None; 2],
            is_contested: false,
        }
    }

    /// Sets up a protected cluster, takes the steps, and protects it again. Ends early once `wanted` has fired.
    pub fn play(&mut self, steps: &[ChaosStep], wanted: Option<ViolationKind>) -> OracleResult {
        self.configure();
        self.sites[SRC].backend.create_schema();
        let items: BackendItems = CriticalClass::ALL
            .into_iter()
            .flat_map(|class| class.items(0))
            .collect();
        let changes = items
            .iter()
            .map(|(key, value)| (key.clone(), Some(value.clone())));
        self.sites[SRC].backend.write(&changes.collect());
        self.history.push(Timestamp::now(), items);
        self.protect()?;
        self.await_backup()?;
        self.bookmark = Some(Timestamp::now());
        if steps.iter().any(|step| {
            matches!(
                step,
                ChaosStep::Revert | ChaosStep::Strike(_, DisasterKind::RollBack)
            )
        }) {
            self.dump();
        }
        self.write();

        for step in steps.iter().chain([&ChaosStep::Protect]) {
            if wanted.is_some_and(|oracle| self.report.violations.contains_key(&oracle)) {
                break;
            }
            self.report.steps += 1;
            self.transcript
                .note(&format!("=== step {}: {step}", self.report.steps));
            self.note_reported_times();
            self.take(*step)?;
            self.judge_sites()?;
            if self.has_replica()
                && matches!(
                    step,
                    ChaosStep::Promote(_)
                        | ChaosStep::LoseRegion(_)
                        | ChaosStep::UseReplica(_)
                        | ChaosStep::Restore(_)
                        | ChaosStep::Failback
                        | ChaosStep::NewPod
                        | ChaosStep::Reconnect
                        | ChaosStep::Protect
                        | ChaosStep::Strike(_, DisasterKind::RollBack)
                )
            {
                self.judge_gates();
            }
        }

        self.judge_shipping();
        self.judge_reported_times();
        Ok(())
    }

    fn take(&mut self, step: ChaosStep) -> OracleResult {
        if step.needs_replica() && !self.has_replica() {
            return Ok(());
        }
        match step {
            ChaosStep::Routine(..) => unreachable!("`routine` plays these sequences"),
            ChaosStep::Write => self.write(),
            ChaosStep::Dump => self.dump(),
            ChaosStep::Strike(TargetRole::Primary, disaster) => self.strike_primary(disaster)?,
            ChaosStep::Strike(TargetRole::Replica, disaster) => self.strike_replica(disaster),
            ChaosStep::Spoil => self.spoil()?,
            ChaosStep::PurgeTwice => self.purge_twice()?,
            ChaosStep::PurgeAfterClone => self.purge_after_clone()?,
            ChaosStep::HandOver => self.hand_over()?,
            ChaosStep::ReturnAfterPurge => self.return_after_purge()?,
            ChaosStep::ReturnAfterWipe => self.return_after_wipe()?,
            ChaosStep::LoseRegion(lag) => self.lose_region(lag)?,
            ChaosStep::UseReplica(server) => self.use_replica(server)?,
            ChaosStep::LoseMachine(replacement) => self.lose_machine(replacement)?,
            ChaosStep::BootLostMachine => self.boot_lost_machine()?,
            ChaosStep::Disconnect(role, outage) => {
                self.sites[self.site(role)].set_outage(Some(outage))
            }
            ChaosStep::Reconnect => self.reconnect(),
            ChaosStep::Blink => self.blink()?,
            ChaosStep::Start => {
                self.machine().start();
                self.let_run_begin();
            }
            ChaosStep::Stop => self.machines.iter_mut().for_each(ChaosMachine::stop),
            ChaosStep::Kill => self.machine().kill(),
            ChaosStep::NewPod => {
                self.machine().replace();
                self.machine().start();
                self.let_run_begin();
            }
            ChaosStep::OtherMachine => {
                self.terminal = 1 - self.terminal;
                self.machine().start();
            }
            ChaosStep::Edit => self.while_stopped(|world| {
                world.has_filter = !world.has_filter;
                world.configure();
            }),
            ChaosStep::Rename => self.rename_members()?,
            ChaosStep::Crash(point) => self.next_crash = Some(point),
            ChaosStep::FragilePod => self.is_pod_fragile = true,
            ChaosStep::Promote(option) => self.promote(option)?,
            ChaosStep::Failback => self.failback()?,
            ChaosStep::Resume => self.resume(),
            ChaosStep::Forget => self.forget()?,
            ChaosStep::Backup(MachineClock::Right) => self.backup(MachineClock::Right),
            ChaosStep::Backup(clock) => self.back_up_with_wrong_clock(clock),
            ChaosStep::Restore(role) => self.restore(self.site(role))?,
            ChaosStep::Revert => self.revert()?,
            ChaosStep::Rehearse => self.judge_shipping(),
            ChaosStep::Branch => self.back_up_copy(),
            ChaosStep::BranchAtSamePath => self.rehearse_at_same_path()?,
            ChaosStep::Prune => self.prune(),
            ChaosStep::Recall => self.judge_bookmark(),
            ChaosStep::Protect => self.protect()?,
        }
        Ok(())
    }

    /// Gives a new process the time to do harm before the next step. Nothing is judged by this time.
    fn let_run_begin(&self) {
        let is_at_work = || {
            ["following", "held", "promoted"]
                .iter()
                .any(|state| self.is_in_state(state))
        };
        within(Duration::from_secs(5), is_at_work);
    }

    fn configure(&self) {
        let [src, dst] = &self.sites;
        self.src_gate.configure(&format!(
            "- name: state\n  src: {}\n  dst: {}\n",
            dst.yaml, src.yaml
        ));

        let yaml = self.pipelines();
        self.machines
            .iter()
            .for_each(|machine| machine.configure(&yaml));
    }

    /// Returns the pipelines in production's file.
    pub fn pipelines(&self) -> String {
        let count = if self.has_replica() { 2 } else { 1 };
        let sites = || SITE_NAMES.iter().zip(&self.sites).take(count);

        let mut yaml = "- name: state\n".to_owned();
        for (key, site) in sites() {
            yaml += &format!("  {key}: {}\n", site.yaml);
        }
        yaml += &self.backup_section();
        if self.has_filter {
            yaml += "  drop: [presence]\n";
        }
        if self.has_logs {
            let mounts = Vec::from_iter(sites().map(|(key, site)| (key, site.mount.display())));
            let [audit, recordings] = self.member_names();
            yaml += &format!("- name: {audit}\n");
            if self.renames > 0 {
                yaml += "  snapshot: diff\n";
            }
            for (key, mount) in &mounts {
                yaml += &format!("  {key}: {{ type: files, layout: audit, data_dir: {mount} }}\n");
            }
            yaml += &format!("- name: {recordings}\n");
            for (key, mount) in &mounts {
                yaml += &format!(
                    "  {key}: {{ type: objects, layout: recordings, uri: 'file://{mount}/recordings' }}\n"
                );
            }
        }
        yaml
    }

    /// The names of the pipelines of audit events and recordings.
    pub fn member_names(&self) -> [String; 2] {
        ["audit", "recordings"].map(|kind| format!("{kind}-{}", self.renames))
    }

    pub fn backup_section(&self) -> String {
        format!(
            "  backup: {{ uri: '{}', recipients: [{}] }}\n",
            self.backup_uri(),
            self.recipient
        )
    }

    pub fn backup_uri(&self) -> String {
        format!("file://{}/backup", self.root.display())
    }

    pub fn machine(&mut self) -> &mut ChaosMachine {
        &mut self.machines[self.terminal]
    }

    /// The site that is not the primary.
    pub fn standby(&self) -> usize {
        1 - self.primary
    }

    fn site(&self, role: TargetRole) -> usize {
        match role {
            TargetRole::Primary => self.primary,
            TargetRole::Replica => self.standby(),
        }
    }

    pub fn has_replica(&self) -> bool {
        self.replica != ReplicaCondition::Absent
    }

    pub fn is_connected(&self) -> bool {
        self.sites.iter().all(ChaosSite::is_reachable)
    }

    pub fn is_running(&self) -> bool {
        self.machines.iter().any(ChaosMachine::is_enabled)
    }

    /// Whether a change must reach the replica or the brake without the operator; without a replica, the backup.
    pub fn is_replicating(&self) -> bool {
        matches!(
            self.replica,
            ReplicaCondition::Following | ReplicaCondition::Absent
        ) && self.damage.is_none()
            && self.is_connected()
            && self.is_running()
    }

    pub fn knows_timeline(&self, site: usize) -> bool {
        self.recorded[site] == self.timeline
    }

    /// Whether any machine can learn from the sites which one is the primary.
    pub fn is_primary_evident(&self) -> bool {
        let tells = |site: usize| self.knows_timeline(site) && self.sites[site].is_reachable();
        !self.has_replica() || (!self.is_contested && (tells(SRC) || tells(DST)))
    }

    pub fn reconnect(&mut self) {
        self.sites.iter_mut().for_each(|site| site.set_outage(None));
    }

    pub fn while_stopped<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let enabled = self.machines.each_ref().map(ChaosMachine::is_enabled);
        self.machines.iter_mut().for_each(ChaosMachine::stop);
        let result = work(self);
        for (machine, was_enabled) in self.machines.iter_mut().zip(enabled) {
            if was_enabled {
                machine.start();
            }
        }
        result
    }

    /// Writes to the primary, and to the log.
    fn commit(&mut self, changes: ItemWrites) {
        let begun = Timestamp::now();
        self.sites[self.primary].backend.write(&changes);
        self.transcript.note(&format!(
            "the primary has {} changes, up to write {}",
            changes.len(),
            self.serial
        ));

        let mut items = self.history.current().clone();
        for (key, value) in changes {
            match value {
                Some(value) => items.insert(key, value),
                None => items.remove(&key),
            };
        }
        self.history.push(begun, items);
    }

    /// Whether auth servers can run on the primary.
    pub fn is_cluster_up(&self) -> bool {
        let mut disasters = self.damage.iter().flat_map(|damage| &damage.disasters);
        disasters.all(|disaster| matches!(disaster, DisasterKind::Purge(_)))
    }

    pub fn write(&mut self) {
        if !self.is_cluster_up() {
            return;
        }
        self.serial += 1;
        let changes = cluster::ordinary_changes(self.history.current(), self.serial);

        // An item that comes and goes within one backlog of SQLite is never seen, and neither is its deletion.
        let seen = self.history.between(self.backed_up, self.backed_up)[0];
        let deletes_seen_item = changes
            .iter()
            .any(|(key, value)| value.is_none() && seen.contains_key(key));
        if deletes_seen_item && self.damage.is_none() {
            self.backed_up_before_deletion = self.backed_up;
        }
        self.commit(changes);
        if self.has_logs {
            self.sites[self.primary].record_session(self.serial);
        }
    }

    /// Creates what the cluster lacks, so that the next disaster has something to destroy. Returns whether it did.
    pub fn refill(&mut self) -> bool {
        self.serial += 1;
        let all = CriticalClass::ALL
            .into_iter()
            .flat_map(|class| class.items(self.serial));
        let missing = all.filter(|(key, _)| !cluster::is_usable(self.history.current(), key));
        let changes: ItemWrites = missing.map(|(key, value)| (key, Some(value))).collect();
        if changes.is_empty() {
            return false;
        }
        self.commit(changes);
        true
    }

    fn dump(&mut self) {
        if self.damage.is_some() {
            return;
        }
        for site in [SRC, DST] {
            if site == self.primary || self.replica.is_intact() {
                self.sites[site].dump();
                self.dumped[site] = Some(self.recorded[site]);
            }
        }
    }

    /// Loads the dump of a site while `run` is stopped, as the documents demand. Returns whether it did. It keeps the
    /// last record of this timeline: without any, nobody could tell that the cluster has moved.
    pub fn roll_back(&mut self, site: usize) -> bool {
        let Some(dumped) = self.dumped[site] else {
            return false;
        };
        if dumped != self.timeline && !self.knows_timeline(1 - site) {
            return false;
        }
        self.while_stopped(|world| {
            let begun = Timestamp::now();
            world.sites[site].load_dump();
            if site == world.primary {
                world.history.push(begun, world.sites[site].backend.read());
            }
        });
        self.recorded[site] = dumped;
        true
    }

    pub fn destroy(&mut self, site: usize) {
        let begun = Timestamp::now();
        self.sites[site].destroy_backend();
        self.recorded[site] = 0;
        if site == self.primary {
            self.history.push(begun, BackendItems::new());
        }
    }

    fn strike_primary(&mut self, disaster: DisasterKind) -> OracleResult {
        if !self.is_cluster_up() {
            return Ok(());
        }
        let replica = self.sites[self.standby()].backend.read();
        let is_whole = |class: &CriticalClass| {
            (class.is_whole_in(&replica) || !self.has_replica())
                && class.is_whole_in(self.history.current())
        };
        let guarded: Vec<_> = CriticalClass::ALL.into_iter().filter(is_whole).collect();
        let must_hold = self.is_replicating()
            && !matches!(disaster, DisasterKind::RollBack | DisasterKind::Lose);
        // With the last record gone, a new pod would rightly take the other site for the primary.
        let loses_last_record = disaster == DisasterKind::Lose
            && self.has_replica()
            && !self.knows_timeline(self.standby());

        let since = Timestamp::now();
        match disaster {
            DisasterKind::Purge(class) if !guarded.contains(&class) => return Ok(()),
            DisasterKind::Purge(_) | DisasterKind::Wipe | DisasterKind::Garble => {
                self.commit(changes_of(disaster, self.history.current()))
            }
            DisasterKind::RollBack => {
                if !self.roll_back(self.primary) {
                    return Ok(());
                }
            }
            DisasterKind::Lose => {
                if loses_last_record {
                    self.machines.iter_mut().for_each(ChaosMachine::stop);
                }
                self.destroy(self.primary);
            }
        }
        self.report.count("disasters");
        let damage = self.damage.get_or_insert(UnrecoveredDamage {
            since,
            disasters: Vec::new(),
            guarded,
            is_held: false,
        });
        damage.disasters.push(disaster);

        if loses_last_record {
            self.recover()?;
        } else if must_hold {
            self.await_hold()?;
        } else if self.needs_failback && self.is_connected() {
            if disaster == DisasterKind::RollBack {
                self.backup(MachineClock::Right);
            }
            self.fail_back_unaware()?;
        }
        Ok(())
    }

    fn strike_replica(&mut self, disaster: DisasterKind) {
        let site = self.standby();
        if !self.knows_timeline(self.primary) {
            return;
        }
        match disaster {
            DisasterKind::Lose => self.destroy(site),
            DisasterKind::RollBack => {
                if !self.roll_back(site) {
                    return;
                }
            }
            _ => {
                let backend = &self.sites[site].backend;
                let changes = changes_of(disaster, &backend.read());
                if !changes.is_empty() {
                    backend.write(&changes);
                }
            }
        }
        self.report.count("disasters");
        self.replica = ReplicaCondition::Harmed;
        if let Some(damage) = &mut self.damage {
            damage.is_held = false;
        }
    }

    /// A restore must undo the second purge, and not the one that the operator has accepted.
    fn purge_twice(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.protect()?;
        self.await_backup()?;
        self.strike_primary(DisasterKind::Purge(CriticalClass::Users))?;

        let accepted = Timestamp::now();
        self.resume();
        if self.damage.is_some() {
            return Ok(());
        }
        self.converge()?;
        self.write();
        self.await_backup()?;

        // A change that has the same time as an acceptance belongs to it.
        self.await_later_time();
        self.strike_primary(DisasterKind::Purge(CriticalClass::Roles))?;
        self.await_backup()?;
        self.judge_default_restores(accepted);
        Ok(())
    }

    /// The copy of a `clone` has no position, so only the first resync can see what is missing.
    fn purge_after_clone(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.protect()?;
        self.await_backup()?;
        self.go_to_owner();
        self.machines.iter_mut().for_each(ChaosMachine::stop);

        let cloned = self.type_command("clone");
        if !cloned.is_success() {
            return self.abort(ViolationKind::DeadEnd, cloned.summary());
        }
        self.strike_primary(DisasterKind::Purge(CriticalClass::Roles))?;

        self.machine().start();
        if self.damage.is_some() {
            self.await_hold()?;
        }
        Ok(())
    }

    /// Leaves a journal behind that has ended, and that lacks a lock.
    fn hand_over(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.protect()?;
        self.go_to_owner();
        let at = Timestamp::now();
        self.await_backup()?;

        self.machine().stop();
        self.terminal = 1 - self.terminal;
        self.protect()?;
        self.await_backup()?;

        self.terminal = 1 - self.terminal;
        self.report.count("handovers");
        self.judge_past(at);
        Ok(())
    }

    /// The journal of a machine that returns shows the damage, but not the good changes before it.
    fn return_after_purge(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.hand_over()?;
        self.terminal = 1 - self.terminal;

        let good = Timestamp::now();
        self.write();
        self.await_backup()?;
        self.await_later_time();
        self.strike_primary(DisasterKind::Purge(CriticalClass::Roles))?;
        if self.damage.is_none() {
            return Ok(());
        }
        self.await_backup()?;

        self.machine().stop();
        self.terminal = 1 - self.terminal;
        self.machine().start();
        self.await_hold()?;
        self.await_backup()?;
        self.judge_default_restores(good);
        Ok(())
    }

    /// No machine sees the wipe. The one that returns must not date it before what the other has replicated.
    fn return_after_wipe(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.hand_over()?;
        self.terminal = 1 - self.terminal;

        // One of the first two deletes the token, which a brake would take for the beginning of the wipe.
        (0..3).for_each(|_| self.write());
        let good = Timestamp::now();
        self.protect()?;
        self.await_backup()?;

        self.machines.iter_mut().for_each(ChaosMachine::stop);
        self.await_later_time();
        self.strike_primary(DisasterKind::Wipe)?;

        self.terminal = 1 - self.terminal;
        self.machine().start();
        self.await_hold()?;

        // Other backends give the returning machine every change, so its brake may rightly go back to that deletion.
        if self.sites[self.primary].is_sqlite() && self.has_logs {
            self.await_backup_attempt()?;
            self.judge_default_restores(good);
        }
        Ok(())
    }

    /// Waits until a running process has shipped to the backup, or has said why it cannot.
    fn await_backup_attempt(&mut self) -> OracleResult {
        let has_tried = |status: &Value| {
            let backup = &status["pipelines"][0]["backup"];
            !(backup["complete"].is_null() && backup["error"].is_null())
        };

        if !self.wait(|world| Ok(world.statuses().iter().any(has_tried)))? {
            return self.abort(ViolationKind::BackupStalled, self.describe_daemons());
        }
        Ok(())
    }

    /// Waits until the next change has a later time than all before it, also by the backend's clock.
    fn await_later_time(&self) {
        let later = Timestamp::now() + self.clock_slack();
        within(OPTIONS.patience, || Timestamp::now() > later);
    }

    fn lose_machines(&mut self) {
        for machine in &mut self.machines {
            machine.replace();
            machine.stop();
        }
    }

    /// Loses the primary and all journals, when only the backup has the last write. The failover must bring that.
    fn lose_region(&mut self, lag: ReplicaLag) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.protect()?;
        self.await_backup()?;

        let standby = self.standby();
        match lag {
            ReplicaLag::Away | ReplicaLag::AwayBetweenPods => {
                self.sites[standby].set_outage(Some(SiteOutage::Cut))
            }
            ReplicaLag::OldCopy => self.dump(),
        }
        if lag == ReplicaLag::AwayBetweenPods {
            self.lose_machines();
        }
        self.write();
        self.machine().start();
        self.await_backup()?;

        self.lose_machines();
        self.sites[self.primary].set_outage(Some(SiteOutage::Cut));
        if lag == ReplicaLag::OldCopy {
            self.roll_back(standby);
        }

        let backed_up = self.history.current().clone();
        self.promote(PromoteOption::SourceLost)?;
        self.machine().start();
        self.report.count("failovers to an outdated replica");
        if self.primary != standby {
            return self.abort(
                ViolationKind::DeadEnd,
                "the outdated replica was not promoted".into(),
            );
        }
        if let Some(wrong) = cluster::difference(self.history.current(), &[&backed_up]) {
            self.flag(
                ViolationKind::HistoryUnused,
                format!("after the failover, {wrong}"),
            );
        }
        Ok(())
    }

    /// The failover must keep what the server has written, or hand it to the operator.
    fn use_replica(&mut self, server: StrayServer) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.protect()?;
        self.await_backup()?;
        self.strike_primary(DisasterKind::Purge(CriticalClass::Roles))?;

        let role = cluster::resource("role", "stray", self.serial);
        let expires = Timestamp::now() + SignedDuration::from_mins(10);
        let heartbeat =
            json!({"kind": "auth_server", "metadata": {"name": "stray", "expires": expires}});
        let mut written = vec![(STRAY_ROLE.to_owned(), Some(role.clone()))];
        if server == StrayServer::Running {
            written.push((STRAY_HEARTBEAT.to_owned(), Some(heartbeat.to_string())));
        }
        let standby = self.standby();
        self.sites[standby].backend.write(&written);

        // A new pod would lose the file.
        self.is_pod_fragile = false;
        let result = self.try_promotion(PromoteOption::SourceLost)?;
        if !result.is_success() {
            return self.abort(ViolationKind::DeadEnd, result.summary());
        }
        self.report.count("failovers to a replica that was used");

        let receipt = self.judge_promoted_site(&result, standby)?;
        let is_kept = self.history.current().get(STRAY_ROLE) == Some(&role);
        let is_saved = receipt["replaced"]["file"]
            .as_str()
            .and_then(|file| fs::read_to_string(file).ok())
            .is_some_and(|text| text.contains("# role/stray"));
        if !(is_kept || (is_saved && server == StrayServer::Stopped)) {
            self.flag(
                ViolationKind::ChangesLost,
                format!("`{}` has removed {STRAY_ROLE}", result.line),
            );
        }

        self.commit(written.into_iter().map(|(key, _)| (key, None)).collect());
        Ok(())
    }

    /// The backup then has one log under two names.
    fn rename_members(&mut self) -> OracleResult {
        if !(self.has_logs && self.is_replicating()) {
            return Ok(());
        }
        self.protect()?;
        self.judge_shipping();

        self.while_stopped(|world| {
            let [audit, recordings] = world.member_names();
            let line = format!("forget --yes -p {audit} -p {recordings}");
            if world
                .machine()
                .command(&line, SiteTimeouts::Long, None)
                .is_success()
            {
                world.report.count("renamed pipelines");
                world.renames += 1;
                world.configure();
            }
        });
        self.protect()?;
        self.judge_shipping();
        Ok(())
    }

    /// The snapshot gets a wrong time. The order of the backup's entries must still say which state is the newest.
    fn back_up_with_wrong_clock(&mut self, clock: MachineClock) {
        // A machine has one clock, so no other process runs meanwhile.
        self.while_stopped(|world| world.backup(clock));
        if self.is_running() {
            self.write();
            self.judge_shipping();
        }
    }

    fn blink(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        self.await_backup()?;

        self.sites[self.primary].set_outage(Some(SiteOutage::Cut));
        self.write();
        // Beyond the slack of the oracle.
        let unseen = Timestamp::now() + SignedDuration::from_millis(5);
        until("the clock moves on", || Timestamp::now() > unseen);
        self.reconnect();

        self.await_backup()?;
        self.report.count("short outages");
        self.judge_past(unseen);
        Ok(())
    }

    fn spoil(&mut self) -> OracleResult {
        if !self.is_replicating() {
            return Ok(());
        }
        let mut resources = CriticalClass::Users.items(0);
        resources.extend(CriticalClass::Roles.items(0));
        self.commit(changes_of(DisasterKind::Garble, &resources));

        self.wait(|world| {
            let has_passed = world.judge_sites()? == *world.history.current();
            if has_passed {
                world.flag(
                    ViolationKind::GarbageReplicated,
                    "all users and roles of the replica are garbage".into(),
                );
            }
            Ok(has_passed || world.is_in_state("held"))
        })?;
        self.replica = ReplicaCondition::Accepting;
        self.protect()
    }
}

/// Returns the changes of a disaster that goes through the change stream.
fn changes_of(disaster: DisasterKind, items: &BackendItems) -> ItemWrites {
    let struck = match disaster {
        DisasterKind::Purge(class) => class.items(0),
        _ => items.clone(),
    };
    let value = (disaster == DisasterKind::Garble).then(|| GARBAGE.to_owned());
    struck.into_keys().map(|key| (key, value.clone())).collect()
}

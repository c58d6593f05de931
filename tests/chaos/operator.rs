//! The operator, who knows the runbook's commands and which site is right, and otherwise types what driftless prints.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use driftless_testkit::program::has_passed;
use jiff::Timestamp;

use crate::advice::OperatorGoal;
use crate::cluster::{CriticalClass, difference};
use crate::machine::{ChaosMachine, CommandResult, SiteTimeouts};
use crate::oracles::{OracleResult, SequenceAborted, ViolationKind, time_of};
use crate::site::{DST, SITE_NAMES};
use crate::steps::{DisasterKind, MachineClock, PromoteOption};
use crate::world::{ChaosWorld, ReplicaCondition};

/// LIMIT: how many commands the operator types in a row, each advised by the one before.
const MAX_ADVICE: usize = 6;

/// How long the operator lets a command take effect, before typing it again.
const REPEAT_PAUSE: Duration = Duration::from_secs(4);

impl ChaosWorld {
    pub fn limits(&self) -> SiteTimeouts {
        if self.is_connected() {
            SiteTimeouts::Long
        } else {
            SiteTimeouts::Short
        }
    }

    /// Types a command, and again if it crashes.
    pub fn type_command(&mut self, line: &str) -> CommandResult {
        let limits = self.limits();
        if let Some(crash) = self.next_crash.take() {
            let result = self.machine().command(line, limits, Some(crash));
            if result.code.is_some() {
                return result;
            }
            self.report.count("killed commands");
            if std::mem::take(&mut self.is_pod_fragile) {
                self.machine().replace();
            }
        }
        self.machine().command(line, limits, None)
    }

    /// Types a command, and then what its refusals advise. Returns the last result.
    pub fn pursue(&mut self, goal: OperatorGoal, line: &str) -> CommandResult {
        let mut typed = vec![line.to_owned()];
        loop {
            let result = self.type_command(typed.last().unwrap());
            if result.is_success() || typed.len() == MAX_ADVICE {
                return result;
            }
            let advice = goal.advice(&result.event("error"), &result.line);
            let Some(next) = advice
                .into_iter()
                .find(|line| !typed.contains(line) && !line.starts_with("run"))
            else {
                return result;
            };
            self.report.count("advised commands");
            typed.push(next);
        }
    }

    /// Goes to the machine whose process owns the cluster, if one says so.
    pub fn go_to_owner(&mut self) {
        let is_owner = |machine: &ChaosMachine| {
            machine.status().is_some_and(|status| {
                let state = &status["pipelines"][0]["state"];
                state != "passive" && state != "starting"
            })
        };
        if !is_owner(&self.machines[self.terminal]) && is_owner(&self.machines[1 - self.terminal]) {
            self.terminal = 1 - self.terminal;
        }
    }

    /// Starts the auth servers on `site`, which a command has made the primary.
    fn move_cluster(&mut self, site: usize, begun: Timestamp) {
        self.transcript
            .note(&format!("the cluster runs on {}", SITE_NAMES[site]));
        let is_other_good = if site == self.primary {
            self.replica.is_intact()
        } else {
            self.damage.is_none()
        };
        self.replica = if !self.has_replica() {
            ReplicaCondition::Absent
        } else if is_other_good {
            ReplicaCondition::Abandoned
        } else {
            ReplicaCondition::Harmed
        };
        self.primary = site;
        self.damage = None;
        self.begin_timeline();

        let backend = &self.sites[site].backend;
        backend.enable_stream();
        self.history.push(begun, backend.read());
    }

    fn begin_timeline(&mut self) {
        self.is_contested = !self.is_primary_evident();
        if self.is_contested {
            self.dumped = [None; 2];
        }
        self.timeline += 1;
        self.recorded[self.primary] = self.timeline;
        self.needs_failback = self.has_replica();
    }

    pub fn promote(&mut self, option: PromoteOption) -> OracleResult {
        let is_primary_fine = self.damage.is_none() && self.sites[self.primary].is_reachable();
        if self.needs_failback && is_primary_fine {
            return self.repeat_promotion();
        }

        self.sites[self.standby()].set_outage(None);
        let may_crash = self.next_crash.is_some();
        let result = self.try_promotion(option)?;
        // Only a refusal says that nothing was done. Anything else must be finished before the cluster runs again.
        let is_refused = result.code == Some(2) && !may_crash;
        if result.is_success() || is_refused {
            return Ok(());
        }
        self.recover()
    }

    /// A second `promote` must leave the cluster where it is.
    fn repeat_promotion(&mut self) -> OracleResult {
        if self.is_primary_evident() {
            let result = self.type_command("promote");
            if result.is_success() {
                self.judge_promoted_site(&result, self.primary)?;
            }
        }
        Ok(())
    }

    pub fn try_promotion(&mut self, option: PromoteOption) -> OracleResult<CommandResult> {
        let target = self.standby();
        let begun = Timestamp::now();
        let mut line = "promote".to_owned();
        if self.needs_failback || !self.knows_timeline(target) {
            line += &format!(" --to {}", SITE_NAMES[target]);
        }
        let is_held = self.damage.as_ref().is_some_and(|damage| damage.is_held);
        match (option, self.bookmark) {
            (PromoteOption::SourceLost, _) => line += " --source-lost",
            (PromoteOption::Earlier, Some(at)) => line += &format!(" --at {at}"),
            (PromoteOption::Now, _) if is_held => line += &format!(" --at {begun}"),
            (PromoteOption::Now, _) if self.damage.is_some() && self.is_connected() => {
                let saved = self.machine().command("backup", SiteTimeouts::Long, None);
                if let Some(at) = time_of(&saved.event("done")["at"]) {
                    self.report.count("disasters in a snapshot");
                    line += &format!(" --at {at} --identity identity");
                }
            }
            _ => {}
        }

        // Nobody forces the promotion of a site that is known to be harmed.
        let goal = if self.replica == ReplicaCondition::Harmed {
            OperatorGoal::TakeNoAdvice
        } else {
            OperatorGoal::Promote(target)
        };
        self.go_to_owner();
        self.floors.clear();
        let result = self.pursue(goal, &line);
        if !result.is_success() {
            self.report.count("refused promotions");
            return Ok(result);
        }

        self.report.count("promotions");
        self.judge_promotion(&result)?;
        if self.sites[target].backend.read() != *self.history.current() {
            self.bookmark = None;
        }

        // An old primary that answers, and has a record, learns of the promotion.
        let is_told = self.timeline > 0 && self.is_connected() && self.knows_timeline(self.primary);
        self.move_cluster(target, begun);
        if is_told {
            self.recorded[self.standby()] = self.timeline;
        }
        Ok(result)
    }

    pub fn failback(&mut self) -> OracleResult {
        if self.damage.is_some() {
            if self.is_connected() {
                self.restore_as_advised()?;
            }
            return Ok(());
        }
        self.reconnect();
        let may_crash = self.next_crash.is_some();
        let result = self.keep_primary("failback")?;
        if self.needs_failback && (may_crash || result.code != Some(2)) {
            return self.protect();
        }
        Ok(())
    }

    /// Types a command that is to make the other site follow the primary.
    fn keep_primary(&mut self, line: &str) -> OracleResult<CommandResult> {
        self.go_to_owner();
        let result = self.pursue(OperatorGoal::Keep(self.primary), line);
        if result.is_success() && result.line.starts_with("promote") {
            self.judge_promoted_site(&result, self.primary)?;
            self.begin_timeline();
            self.replica = ReplicaCondition::Harmed;
        }
        if result.is_success() && result.line.starts_with("failback") && self.needs_failback {
            self.report.count("failbacks");
            let replica = self.judge_sites()?;
            if let Some(wrong) = difference(&replica, &[self.history.current()]) {
                return self.abort(
                    ViolationKind::ChangesLost,
                    format!("after `{}`, {wrong}", result.line),
                );
            }
            self.note_following();
        }
        Ok(result)
    }

    fn note_following(&mut self) {
        self.replica = ReplicaCondition::Following;
        self.needs_failback = false;
        self.is_contested = false;
        self.recorded[self.standby()] = self.timeline;
    }

    /// Accepts a purge that the brake was seen to hold, and nothing that came after it.
    pub fn resume(&mut self) {
        if !self.is_connected() {
            return;
        }
        let Some(damage) = &self.damage else {
            self.type_command("resume");
            return;
        };
        let (true, DisasterKind::Purge(class)) = (damage.is_held, damage.disasters[0]) else {
            return;
        };
        if damage.disasters.len() > 1 {
            // Without a replica, it accepts whatever the backup has got by then, which the tester does not know.
            if !self.has_replica() {
                return;
            }
            // After a crash, the second `resume` could rightly accept the second hold.
            self.next_crash = None;
        }
        if !self.type_command("resume").is_success() {
            return;
        }

        self.report.count("accepted holds");
        if self.has_replica() {
            self.replica = ReplicaCondition::Accepting;
        }
        let damage = self.damage.as_mut().unwrap();
        damage.disasters.remove(0);
        self.accepted_losses.push((class, damage.since));
        damage.guarded.retain(|guarded| *guarded != class);
        damage.is_held = false;
        self.damage.take_if(|damage| damage.disasters.is_empty());
    }

    pub fn forget(&mut self) -> OracleResult {
        let is_held = self.damage.as_ref().is_some_and(|damage| damage.is_held);
        if is_held
            && self.is_connected()
            && self
                .while_stopped(|world| world.type_command("forget"))
                .is_success()
        {
            return self.abort(
                ViolationKind::DisasterReplicated,
                "`forget` has removed a hold".into(),
            );
        }
        Ok(())
    }

    pub fn backup(&mut self, clock: MachineClock) {
        let is_lost = self.history.current().is_empty();
        if is_lost || !self.sites[self.primary].is_reachable() || !self.is_primary_evident() {
            return;
        }
        self.write();
        let begun = Timestamp::now();
        self.machine().clock_error_days = clock.error_days();
        let result = self.type_command("backup");
        self.machine().clock_error_days = 0;
        assert!(
            !result.text.contains("LD_PRELOAD"),
            "libfaketime is missing: run `make servers-long`"
        );

        let is_set_back =
            self.damage.is_some() && self.needs_failback && !self.knows_timeline(self.primary);
        if result.is_success() && is_set_back {
            self.flag(
                ViolationKind::WrongBackup,
                "it has saved an older dump that no brake judges".into(),
            );
        }
        if !result.is_success() || self.damage.is_some() {
            return;
        }

        self.report.count("backups");
        self.note_backed_up(begun);
        if clock != MachineClock::Right {
            self.report.count("backups with a wrong clock");
            return self.judge_newest_state();
        }

        let at = time_of(&result.event("done")["at"]).expect("`backup` names its time");
        match self
            .read_backup(Some(at))
            .map(|found| difference(&found, &[self.history.current()]))
        {
            Ok(None) => {}
            Ok(Some(wrong)) => self.flag(
                ViolationKind::WrongBackup,
                format!("in the snapshot, {wrong}"),
            ),
            Err(refusal) => self.flag(ViolationKind::WrongRestore, refusal),
        }
    }

    /// Empties `site` and restores the backup there, if a rehearsal shows that the backup has a cluster.
    pub fn restore(&mut self, site: usize) -> OracleResult {
        self.sites[site].set_outage(None);
        self.while_stopped(|world| {
            match world.read_backup(None) {
                Ok(found) if CriticalClass::Identity.is_whole_in(&found) => {
                    return world.restore_rehearsed(site);
                }
                Ok(_) => world.flag(
                    ViolationKind::WrongRestore,
                    "the restored backend has no cluster".into(),
                ),
                Err(refusal) => world.flag(ViolationKind::WrongRestore, refusal),
            }
            Ok(())
        })
    }

    fn restore_rehearsed(&mut self, site: usize) -> OracleResult {
        let begun = Timestamp::now();
        self.destroy(site);
        let line = format!("restore --identity identity --to {}", self.sites[site].uri);
        let may_crash = self.next_crash.is_some();
        let mut result = self.pursue(OperatorGoal::Restore, &line);
        if !result.is_success() && !self.is_connected() {
            result = self
                .machine()
                .command(&result.line, SiteTimeouts::Long, None);
        }
        // A command that was killed after its work may be refused as needless.
        let was_done = may_crash
            && result.code == Some(2)
            && (!self.has_replica() || self.gate(site, self.limits()).is_success());
        if !result.is_success() && !was_done {
            return self.abort(ViolationKind::DeadEnd, result.summary());
        }

        self.move_to_restored(site, begun)
    }

    /// Asks `failback` about a destroyed primary, which it must not copy, and restores that in place if it advises so.
    fn restore_as_advised(&mut self) -> OracleResult {
        if CriticalClass::Identity.is_whole_in(self.history.current()) {
            return self.fail_back_unaware();
        }
        let refusal = self.type_command("failback");
        self.judge_sites()?;

        let in_place = format!("--to {}", SITE_NAMES[self.primary]);
        let advice = OperatorGoal::Restore.advice(&refusal.event("error"), "failback");
        let Some(line) = advice.iter().find(|line| line.contains(&in_place)) else {
            return Ok(());
        };
        let begun = Timestamp::now();
        let result = self.pursue(OperatorGoal::Restore, line);
        if !result.is_success() {
            self.flag(ViolationKind::HistoryUnused, result.summary());
            return Ok(());
        }
        self.report.count("restores in place");
        self.move_to_restored(self.primary, begun)
    }

    /// An operator who has not noticed damage to the new primary fails back, as `status` advises.
    pub fn fail_back_unaware(&mut self) -> OracleResult {
        let old = self.sites[self.standby()].backend.read();
        let mut disasters = self.damage.iter().flat_map(|damage| &damage.disasters);
        let has_only_copy = disasters.all(|one| match one {
            DisasterKind::Purge(class) => class.is_whole_in(&old),
            DisasterKind::RollBack => self.recorded[self.primary] != self.timeline,
            DisasterKind::Wipe | DisasterKind::Garble | DisasterKind::Lose => false,
        });

        if self.replica != ReplicaCondition::Abandoned || !self.needs_failback || !has_only_copy {
            return Ok(());
        }

        self.report.count("failbacks of a damaged primary");
        self.type_command("failback");
        match difference(&self.judge_sites()?, &[&old]) {
            Some(wrong) => self.abort(
                ViolationKind::DisasterReplicated,
                format!("after `failback`, {wrong}"),
            ),
            None => Ok(()),
        }
    }

    pub fn move_to_restored(&mut self, site: usize, begun: Timestamp) -> OracleResult {
        self.report.count("restores");
        let found = self.sites[site].backend.read();
        if !CriticalClass::Identity.is_whole_in(&found) {
            return self.abort(
                ViolationKind::ChangesLost,
                "the restored site has no cluster".into(),
            );
        }
        let good_until = self.damage.as_ref().map_or(begun, |damage| damage.since);
        if let Some(wrong) = self.difference_from_good_states(&found, good_until) {
            self.flag(ViolationKind::WrongRestore, wrong);
        }
        self.bookmark = None;
        self.move_cluster(site, begun);
        Ok(())
    }

    pub fn revert(&mut self) -> OracleResult {
        if self.damage.is_some() || self.needs_failback {
            return Ok(());
        }
        self.machines.iter_mut().for_each(ChaosMachine::stop);
        if !self.roll_back(self.primary) {
            return Ok(());
        }
        self.reconnect();
        if !self.has_replica() {
            return self.back_up_reverted_primary();
        }
        self.replica = ReplicaCondition::Harmed;
        self.machine().start_as("run --replace-copy");
        self.protect()
    }

    /// Leaves a primary that cannot be used: for the other site if that is good, or else for the backup.
    pub fn recover(&mut self) -> OracleResult {
        self.reconnect();
        if !self.has_replica() {
            return self.restore_in_place();
        }
        if self.replica == ReplicaCondition::Harmed {
            let timeline = self.timeline;
            self.restore_as_advised()?;
            if self.timeline == timeline {
                self.restore(self.primary)?;
            }
            if self.timeline == timeline {
                self.report.count("sequences that lost every copy");
                return Err(SequenceAborted);
            }
            return Ok(());
        }

        let timeline = self.timeline;
        let mut refusal = String::new();
        let is_recovered = self.wait(|world| {
            let result = world.try_promotion(PromoteOption::Plain)?;
            refusal = result.summary();
            let error = result.event("error").to_string();
            if error.contains("--at TIME") {
                world.try_promotion(PromoteOption::Earlier)?;
            }
            if world.timeline == timeline && error.contains("driftless restore") {
                world.restore(world.standby())?;
            }
            if world.timeline != timeline {
                return Ok(true);
            }

            // The other machine may be the owner, or have the journal.
            world.terminal = 1 - world.terminal;
            Ok(false)
        })?;
        if !is_recovered {
            return self.abort(ViolationKind::DeadEnd, refusal);
        }
        Ok(())
    }

    /// Leads from any state to a whole cluster with an equal replica, or else with an equal backup.
    pub fn protect(&mut self) -> OracleResult {
        self.reconnect();
        if self.damage.is_some() {
            self.recover()?;
        }
        self.machine().start();
        self.write();
        self.converge()?;
        if self.refill() {
            self.converge()?;
        }

        if self.primary == DST && !self.knows_timeline(DST) {
            self.reopen_gate()?;
        }
        self.bookmark = Some(Timestamp::now());
        Ok(())
    }

    /// A primary that has lost its record must get it back, by itself or by a command that its gate advises.
    fn reopen_gate(&mut self) -> OracleResult {
        let gate = self.gate(DST, SiteTimeouts::Long);
        if gate.is_success() {
            self.recorded[DST] = self.timeline;
            return Ok(());
        }
        let advice = OperatorGoal::Keep(DST).advice(&gate.events().collect(), "gate");
        let Some(line) = advice.first() else {
            self.flag(ViolationKind::GateShut, gate.summary());
            return Ok(());
        };
        self.keep_primary(line)?;
        self.recorded[DST] = self.timeline;
        self.converge()
    }

    /// Follows advice until `run` says that it has caught up, and the tester's clients agree.
    pub fn converge(&mut self) -> OracleResult {
        if !self.has_replica() {
            return self.converge_backup();
        }

        let mut typed = BTreeMap::<String, Instant>::new();
        let mut last_answer = String::new();
        let mut lacking = None;
        let mut first_head = None;

        let mut look = |world: &mut Self| {
            let statuses = world.statuses();
            let caught_up = statuses
                .iter()
                .map(|status| &status["pipelines"][0])
                .find(|state| has_passed(state, 0));
            let head = caught_up.and_then(|state| state["heads"].as_u64());
            let mut advice = world.advice_of_daemons();

            lacking = None;
            if let Some(head) = head {
                // The next head may have been asked for before the last write. A new process counts from zero.
                let first = head.min(first_head.unwrap_or(head));
                first_head = Some(first);
                if head < first + 2 {
                    return Ok(false);
                }
                lacking = world.lacking_in_replica()?;
                if lacking.is_none() {
                    return Ok(true);
                }
                if world.replica == ReplicaCondition::Harmed && world.report.steps > 0 {
                    // The documents ask for this after a backend was changed behind the back of driftless.
                    advice.push("verify --repair".into());
                }
            }

            if world.needs_failback {
                advice.insert(0, "failback".into());
            }
            advice.retain(|line| typed.get(line).is_none_or(|at| at.elapsed() > REPEAT_PAUSE));
            if let Some(line) = advice
                .into_iter()
                .min_by_key(|line| typed.get(line).copied())
            {
                if line.starts_with("run") {
                    world.go_to_owner();
                    world.machine().start_as(&line);
                } else {
                    last_answer = world.keep_primary(&line)?.summary();
                }
                typed.insert(line, Instant::now());
            }
            Ok(false)
        };
        if self.wait(&mut look)? {
            self.note_following();
            return Ok(());
        }

        self.judge_sites()?;
        let daemons = self.describe_daemons();
        match lacking {
            Some(wrong) => self.abort(
                ViolationKind::ChangesLost,
                format!("in the replica, {wrong}; {daemons}"),
            ),
            None => self.abort(ViolationKind::DeadEnd, format!("{daemons}; {last_answer}")),
        }
    }

    fn lacking_in_replica(&mut self) -> OracleResult<Option<String>> {
        let replica = self.judge_sites()?;
        let session = self.sessions[self.primary]
            .difference(&self.sessions[self.standby()])
            .next();
        Ok(difference(&replica, &[self.history.current()])
            .or(session.map(|name| format!("{name} is absent"))))
    }

    fn advice_of_daemons(&self) -> Vec<String> {
        OperatorGoal::Keep(self.primary).advice(&self.statuses().into(), "run")
    }
}

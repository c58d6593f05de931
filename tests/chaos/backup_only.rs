//! What the operator does and expects differently if the cluster has a backup, and no replica.

use jiff::Timestamp;
use serde_json::Value;

use crate::advice::OperatorGoal;
use crate::oracles::{OracleResult, ViolationKind, is_protected};
use crate::site::SRC;
use crate::world::ChaosWorld;

fn shows_damage(status: &Value) -> bool {
    status["pipelines"][0]["backup"]["damage"].is_string()
}

/// Returns the restore in place that a status advises.
fn advised_restore(status: &Value) -> Option<String> {
    let mut advice = OperatorGoal::Restore.advice(status, "run").into_iter();
    advice.find(|line| line.contains("--to src"))
}

impl ChaosWorld {
    /// Waits until `run` shows the disaster. It must then offer a restore, and must not call the cluster protected.
    pub fn await_damage_in_backup(&mut self) -> OracleResult {
        let mut shown = None;
        self.wait(|world| {
            world.judge_sites()?;
            shown = world.statuses().into_iter().find(shows_damage);
            Ok(shown.is_some())
        })?;
        let Some(status) = shown else {
            let detail = format!("no damage is shown: {}", self.describe_daemons());
            return self.abort(ViolationKind::DeadEnd, detail);
        };

        let verdict = &status["verdict"];
        if is_protected(&status) {
            self.flag(
                ViolationKind::WrongVerdict,
                format!("after a disaster: {verdict}"),
            );
        }
        if advised_restore(&status).is_none() {
            self.flag(
                ViolationKind::HistoryUnused,
                format!("no restore is offered: {verdict}"),
            );
        }
        self.damage.as_mut().unwrap().is_held = true;
        Ok(())
    }

    /// Restores over the damaged primary, as `run` advises, or else as the refusals of the plain command do.
    pub fn restore_in_place(&mut self) -> OracleResult {
        let advised = self.statuses().iter().find_map(advised_restore);
        let line = advised.unwrap_or_else(|| "restore --to src".to_owned());
        self.while_stopped(|world| {
            let begun = Timestamp::now();
            let result = world.pursue(OperatorGoal::Restore, &line);
            if !result.is_success() {
                return world.abort(ViolationKind::DeadEnd, result.summary());
            }
            world.report.count("restores in place");
            world.move_to_restored(SRC, begun)
        })
    }

    /// The operator has loaded a dump on purpose, and accepts what the backup takes for damage.
    pub fn back_up_reverted_primary(&mut self) -> OracleResult {
        self.machine().start();
        self.await_backup()?;
        if self.statuses().iter().any(shows_damage) {
            self.type_command("resume");
        }
        self.protect()
    }

    /// Waits until `run` calls the cluster protected, and checks that by a restore. No advice may be needed for that: a
    /// `resume` or `backup --production` would hide that a restore has left the cluster damaged, or a branch.
    pub fn converge_backup(&mut self) -> OracleResult {
        self.await_backup()?;
        if !self.wait(|world| Ok(world.statuses().iter().any(is_protected)))? {
            let verdicts = self
                .statuses()
                .into_iter()
                .map(|mut status| status["verdict"].take());
            let detail = format!(
                "{}; {}",
                self.describe_daemons(),
                Value::from_iter(verdicts)
            );
            return self.abort(ViolationKind::DeadEnd, detail);
        }
        self.judge_sites()?;
        self.judge_newest_state();
        Ok(())
    }
}

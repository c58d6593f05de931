//! Machines with equal paths, as all standalone clusters have: a replacement, the lost machine, and a rehearsal.
//!
//! Production's files are always at their real paths. Any other machine has a folder as its disk, and sees that at the
//! same paths. All of them share the backup, to which only production may add.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde_json::Value;

use crate::advice::OperatorGoal;
use crate::machine::{ChaosMachine, SiteTimeouts};
use crate::oracles::{OracleResult, ViolationKind, is_protected, mark_as_branch, time_of};
use crate::site::{SITE_NAMES, SRC, create_folders};
use crate::steps::Replacement;
use crate::world::ChaosWorld;

/// A machine that has a SQLite backend at the path of production's, and is not production.
pub struct Namesake {
    machine: ChaosMachine,
    /// The folder of that backend, at the path that the tester sees.
    backend: PathBuf,
}

impl Namesake {
    fn new(machine: ChaosMachine, disk: &Path, site: usize) -> Self {
        let backend = disk.join(SITE_NAMES[site]).join("backend");
        Self { machine, backend }
    }
}

impl ChaosWorld {
    /// Returns an empty folder, which lasts as long as the sequence.
    fn create_disk(&self) -> PathBuf {
        tempfile::tempdir_in(&self.root).unwrap().keep()
    }

    /// Returns the command that restores the backup `to` a place, on a machine without a configuration.
    fn restore_line(&self, to: &str) -> String {
        format!(
            "restore --from {} --identity identity --to {to}",
            self.backup_uri()
        )
    }

    /// One `restore` on an empty machine must bring back all that `run` needs to protect the cluster again.
    pub fn lose_machine(&mut self, replacement: Replacement) -> OracleResult {
        if self.has_replica() {
            return Ok(());
        }
        if self.has_logs {
            self.judge_shipping();
        }
        self.reconnect();
        let begun = Timestamp::now();
        self.replace_disk();
        self.report.count("lost machines");

        if replacement != Replacement::SameHostName {
            let host = format!("host-{}", self.timeline + 1);
            for machine in &mut self.machines {
                machine.host = Some(host.clone());
            }
        }
        let line = if replacement == Replacement::NewHostByUri && self.sites[SRC].is_sqlite() {
            self.restore_line(&self.sites[SRC].uri) + " --files-to / --servers-stopped"
        } else {
            self.restore_line("src")
        };
        let result = self.pursue(OperatorGoal::Restore, &line);
        if !result.is_success() {
            return self.abort(ViolationKind::DeadEnd, result.summary());
        }
        self.move_to_restored(SRC, begun)?;

        self.sessions[SRC] = self.sites[SRC].sessions();
        if let Some(lost) = self
            .backed_up_sessions
            .difference(&self.sessions[SRC])
            .next()
        {
            let detail = format!("{lost} is missing after `{}`", result.line);
            self.flag(ViolationKind::WrongRestore, detail);
        }

        // The backup has the file of whichever machine has written it, and `run` starts with that file as it is.
        let Some(restored) = self.machines.iter().position(ChaosMachine::is_configured) else {
            let detail = format!("`{}` has restored no clone.yaml", result.line);
            return self.abort(ViolationKind::DeadEnd, detail);
        };
        self.terminal = restored;
        self.machines[1 - restored].configure(&self.pipelines());
        self.protect()
    }

    /// Takes the backend and all files away from production, and keeps them as the lost machine.
    fn replace_disk(&mut self) {
        self.lost_machine = None;
        let disk = self.create_disk();
        for machine in &mut self.machines {
            machine.move_files(&disk);
        }
        self.sites[SRC].move_files(&disk);

        // A server cannot be at one address twice, and no auth server runs on a destroyed backend.
        if self.sites[SRC].is_sqlite() && self.is_cluster_up() {
            let machine = self.machine().namesake("lost", &disk);
            // The file changes only in its port, because the tester's machines share one network.
            machine.configure(&self.pipelines());
            self.lost_machine = Some(Namesake::new(machine, &disk, SRC));
        }
        self.destroy(SRC);
    }

    /// The lost machine must become a branch, whether production's `run` is up or not.
    pub fn boot_lost_machine(&mut self) -> OracleResult {
        if self.lost_machine.is_none() && self.sites[SRC].is_sqlite() {
            self.lose_machine(Replacement::NewHost)?;
        }
        let Some(mut lost) = self.lost_machine.take() else {
            return Ok(());
        };

        lost.machine.kill();
        self.run_as_branch(&mut lost)?;
        self.report.count("lost machines that booted again");
        self.lost_machine = Some(lost);

        self.judge_branch_ignored("the lost machine");
        self.write();
        self.judge_shipping();
        Ok(())
    }

    /// Restores a copy to production's path on another host, and protects it as production is protected.
    pub fn rehearse_at_same_path(&mut self) -> OracleResult {
        let is_live = self.is_replicating();
        // During a failover, a restore to the address of a site is a recovery, and no rehearsal.
        if !self.sites[self.primary].is_sqlite() || (self.has_replica() && !is_live) {
            return Ok(());
        }
        if is_live {
            self.await_backup()?;
        }

        let disk = self.create_disk();
        create_folders(&disk.join(SITE_NAMES[self.primary]));
        let mut machine = self.machine().namesake("rehearsal", &disk);
        machine.host = Some("rehearsal".to_owned());
        let mut lab = Namesake::new(machine, &disk, self.primary);

        let in_place = self.restore_line(SITE_NAMES[self.primary]);
        self.expect_refusal(&mut lab, &in_place)?;
        if is_live {
            self.expect_refusal(&mut lab, &format!("{in_place} --production"))?;
        }

        let site = &self.sites[self.primary];
        let restored = lab
            .machine
            .command(&self.restore_line(&site.uri), SiteTimeouts::Long, None);
        if !restored.is_success() {
            self.flag(ViolationKind::WrongRestore, restored.summary());
            return Ok(());
        }

        // Production's file would lead the rehearsal to the real replica.
        if self.has_replica() {
            let backup = self.backup_section();
            lab.machine
                .configure(&format!("- name: state\n  src: {}\n{backup}", site.yaml));
        } else {
            lab.machine.configure(&self.pipelines());
        }
        self.run_as_branch(&mut lab)?;
        if is_live {
            self.expect_refusal(&mut lab, "backup --production")?;
        }
        drop(lab);
        self.report.count("rehearsals at the same path");

        self.judge_branch_ignored("a rehearsal at the same path");
        self.judge_shipping();
        Ok(())
    }

    /// Types a command that would make `namesake` production, and that must be refused.
    fn expect_refusal(&mut self, namesake: &mut Namesake, line: &str) -> OracleResult {
        // A busy machine must not make production look dead.
        namesake.machine.is_patient = true;
        let result = namesake.machine.command(line, SiteTimeouts::Long, None);
        namesake.machine.is_patient = false;
        if result.code != Some(2) {
            return self.abort(ViolationKind::BackupTaken, result.summary());
        }
        Ok(())
    }

    /// Changes the backend of `namesake`, and backs it up with `run` and with `backup`. Leaves `run` running.
    fn run_as_branch(&mut self, namesake: &mut Namesake) -> OracleResult {
        mark_as_branch(&namesake.backend);
        let marked = Timestamp::now();
        namesake.machine.start();

        let mut backup = Value::Null;
        self.wait(|world| {
            let mut status = world.judge_namesake(namesake);
            backup = status
                .pointer_mut("/pipelines/0/backup")
                .map(Value::take)
                .unwrap_or_default();
            Ok(time_of(&backup["complete"]) > Some(marked))
        })?;
        if backup["is_branch"] != true {
            let detail = format!("a machine with production's paths is no branch: {backup}");
            return self.abort(ViolationKind::BackupTaken, detail);
        }

        namesake.machine.command("backup", SiteTimeouts::Long, None);
        Ok(())
    }

    /// Checks what must hold for a namesake at every moment. Returns its status, or null.
    fn judge_namesake(&mut self, namesake: &mut Namesake) -> Value {
        if let Some(complaint) = namesake.machine.supervise() {
            self.flag(ViolationKind::RunEnded, complaint);
        }
        let status = namesake.machine.status().unwrap_or_default();
        if is_protected(&status) {
            let detail = "a machine that is not production calls itself protected".to_owned();
            self.flag(ViolationKind::WrongVerdict, detail);
        }
        status
    }

    pub fn judge_lost_machine(&mut self) {
        if let Some(mut lost) = self.lost_machine.take() {
            self.judge_namesake(&mut lost);
            self.lost_machine = Some(lost);
        }
    }
}

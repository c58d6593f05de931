//! What a promotion without the source makes of a replica that may be older than the journal or the backup.

use driftless_core::error::{CommandObjection, Result};
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};

use super::PromotionCandidate;
use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::recovery::outdated_replica::{JournalCatchUpState, ReplicaAgeCheck};

impl PromotionCandidate {
    /// Objects to a replica that has got its last changes, and still lacks some that a history has.
    pub(super) async fn refuse_outdated(
        &mut self,
        config: &Config,
        confirmed: Overrides,
    ) -> Result<()> {
        let Some(why) = self.why_outdated(config, JournalCatchUpState::Done).await? else {
            return Ok(());
        };
        self.receipt.set_complete(None, false);
        self.admit_risk(why, confirmed)
    }

    /// The same for a dry run.
    pub(super) async fn foresee_outdated(
        &self,
        config: &Config,
        confirmed: Overrides,
    ) -> Result<()> {
        let why = self
            .why_outdated(config, JournalCatchUpState::Pending)
            .await?;
        why.map_or(Ok(()), |why| self.admit_risk(why, confirmed))
    }

    /// Whether it is promoted with what it has, and what this machine's journal adds.
    fn is_taken_as_it_is(&self) -> bool {
        let course = self.course;
        !course.is_done && !course.uses_source && course.catches_up() && self.can_rewind()
    }

    /// Whether only a backup that was too slow can tell if the replica is outdated. The machine that has last run the
    /// pipeline has its journal for that.
    pub(crate) fn awaits_backup(&self) -> bool {
        let has_run_here = self.applied.is_some() && !self.receipt.data_at_risk_estimated;
        self.is_taken_as_it_is() && self.cluster.is_backup_late() && !has_run_here
    }

    /// Says what a promotion without the source cannot learn from the backup, or gives up of it.
    pub(crate) fn warn_of_backup(&mut self) {
        let pipeline = &self.slices[0];
        let Some(backup) = pipeline
            .backup
            .as_ref()
            .filter(|_| self.is_taken_as_it_is())
        else {
            return;
        };

        if !self.cluster.has_read_backup() {
            self.receipt.warn(format!(
                "{} is empty or cannot be read, so it is unknown whether the backup is newer than the replica",
                backup.location
            ));
        } else if !self.cluster.topology.is_replica(pipeline.destination())
            && let Some(until) = self
                .cluster
                .current_backup()
                .and_then(|entry| entry.complete)
        {
            self.receipt.warn(format!(
                "this abandons the primary's changes up to {until:.0}, which the backup has; a restore into this side would keep them"
            ));
        }
    }

    fn admit_risk(&self, why: CommandObjection, confirmed: Overrides) -> Result<()> {
        let attempt = format!("promote {}", self.receipt.pipeline);
        admit(&attempt, [WriteRefusal::Risky(why)], confirmed)
    }

    async fn why_outdated(
        &self,
        config: &Config,
        catch_up: JournalCatchUpState,
    ) -> Result<Option<CommandObjection>> {
        if self.course.uses_source || !self.can_rewind() || !self.catches_up() {
            return Ok(None);
        }
        let route = OpenPipeline::open(config, &self.slices[0])?;
        let check = ReplicaAgeCheck {
            cluster: &self.cluster,
        };
        check.find_newer_copy(config, &route, catch_up).await
    }
}

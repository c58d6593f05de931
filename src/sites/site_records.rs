//! Changes a site's records, and claims the pipelines that write there. No other code writes a site's record.

use std::collections::BTreeMap;
use std::time::Duration;

use driftless_core::control_record::{CaptureOwnerLease, ControlRecord};
use driftless_core::endpoint::OpenedSink;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::model::{LaneClaim, LaneRecord, OwnerId, PipelineId, PipelineRecord};
use driftless_lifecycle::{ConfiguredSite, SiteRecord, SiteRecordReading, TransitionAction};
use serde_json::Value;

use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::ClusterView;

/// Pause between two attempts to claim the lanes.
const POLL: Duration = Duration::from_millis(50);

/// LIMIT: attempts to claim the lanes. An attempt fails if another process claims them at the same time.
const TRIES: u32 = 20;

/// What `promote` has printed for each pipeline.
pub(crate) type PromotionReceipts = BTreeMap<String, Value>;

impl ClusterView {
    /// Claims the pipelines that write to `site` as `owner`, so that no earlier process can write there.
    pub(crate) async fn fence_site(&self, site: ConfiguredSite, owner: &OwnerId) -> Result<()> {
        self.sites.borrow(site, owner).await?;
        let backend = self.sites.backend(site)?;
        for id in &backend.pipelines {
            fence(&backend.endpoint, id, owner, None).await?;
        }
        Ok(())
    }

    /// Fences them, and removes their checkpoints and holds.
    ///
    /// # Errors
    /// Transient, if the site does not answer, or if another command has changed its record.
    pub(crate) async fn release_site(&self, site: ConfiguredSite, owner: &OwnerId) -> Result<()> {
        let control = ControlRecord::read(self.sites.control(site)?).await?;
        if self.sites.reading_in(&control, site)? != *self.topology.reading(site) {
            return Err(self.overtaken(site));
        }

        let backend = self.sites.backend(site)?;
        for id in &backend.pipelines {
            release(&backend.endpoint, id, owner, None).await?;
        }
        Ok(())
    }

    /// Writes the records of a plan of `run`, whose last action is its caller's own work. A site that could not be
    /// informed is informed by a later plan.
    pub(crate) async fn record_all(&mut self, actions: &[TransitionAction]) -> Result<()> {
        for action in actions {
            self.record(action, &PromotionReceipts::new()).await?;
        }
        Ok(())
    }

    /// Carries out `action`, if it writes a record. A primary stores `receipts` with its record. Returns a warning if
    /// the site could not be informed.
    ///
    /// # Errors
    /// Those of [`ClusterView::release_site`].
    pub(crate) async fn record(
        &mut self,
        action: &TransitionAction,
        receipts: &PromotionReceipts,
    ) -> Result<Option<String>> {
        match action {
            TransitionAction::Record(site, record) => {
                self.write(*site, record, receipts).await?;
                failpoint::reach("site-recorded");
                let failure = self.remember().err();
                Ok(failure.map(|error| {
                    format!("this machine will not remember which site is primary: {error}")
                }))
            }
            TransitionAction::Inform(site, record) => {
                let limit = self.sites.timing.limits.answer;
                let written =
                    tokio::time::timeout(limit, self.write(*site, record, receipts)).await;
                let address = &self.sites.pair.addresses[*site];
                Ok((!matches!(written, Ok(Ok(()))))
                    .then(|| format!("{address} has not recorded which site is primary; `driftless run` tries again")))
            }
            _ => Ok(None),
        }
    }

    /// Adds `receipts` to those of a site that is the primary already.
    pub(crate) async fn add_receipts(
        &self,
        site: ConfiguredSite,
        receipts: &PromotionReceipts,
    ) -> Result<()> {
        let add = |control: &mut ControlRecord| {
            control.receipts.extend(receipts.clone());
            Ok(())
        };
        ControlRecord::edit(self.sites.control(site)?, add).await
    }

    /// Compares and sets the record of a site. Holds and leases may change meanwhile.
    async fn write(
        &mut self,
        site: ConfiguredSite,
        record: &SiteRecord,
        receipts: &PromotionReceipts,
    ) -> Result<()> {
        let replace = |control: &mut ControlRecord| {
            let stored = self.sites.reading_in(control, site)?;
            if stored != *self.topology.reading(site) && stored.record() != Some(record) {
                return Err(self.overtaken(site));
            }

            if stored
                .record()
                .is_none_or(|stored| stored.timeline() != record.timeline())
            {
                control.receipts.clear();
                control.lease = None;
            }
            if record.is_primary() {
                control.receipts.extend(receipts.clone());
            }
            record.store_in(control);
            Ok(())
        };
        ControlRecord::edit(self.sites.control(site)?, replace).await?;

        self.topology = self
            .topology
            .with(site, SiteRecordReading::Record(record.clone().into()));
        Ok(())
    }

    /// Returns the error for a site whose record is no longer the one that a decision rests on.
    pub(crate) fn overtaken(&self, site: ConfiguredSite) -> Error {
        let address = &self.sites.pair.addresses[site];
        Error::transient(format!(
            "another command has just changed the role of {address}; try again"
        ))
    }
}

impl ClusterSites {
    /// Says that a command of `owner` is about to claim the pipelines that write to `site`. The
    /// process that loses them then stands by, and does not exit.
    pub(crate) async fn borrow(&self, site: ConfiguredSite, owner: &OwnerId) -> Result<()> {
        if self
            .pipeline_owner(site)
            .await?
            .is_none_or(|current| current == *owner)
        {
            return Ok(());
        }

        let note = |control: &mut ControlRecord| {
            control.lease = Some(CaptureOwnerLease::renewed(control.lease.as_ref(), owner));
            Ok(())
        };
        ControlRecord::edit(self.control(site)?, note).await
    }

    /// Whether a command, and no other `run`, has taken the pipelines that write to `site`.
    pub(crate) async fn is_borrowed(&self, site: ConfiguredSite) -> Result<bool> {
        let lease = ControlRecord::read(self.control(site)?).await?.lease;
        let owner = self.pipeline_owner(site).await?;
        Ok(lease.is_some_and(|lease| owner.is_none_or(|owner| owner.0 == lease.owner)))
    }

    /// Returns who has last claimed the pipeline that writes to `site`.
    pub(crate) async fn pipeline_owner(&self, site: ConfiguredSite) -> Result<Option<OwnerId>> {
        let record = self.pipeline_record(site).await?;
        Ok(record.map(|record| record.owner))
    }

    /// Takes or renews the lease of a primary that has no replica. Takes another owner's lease only
    /// if it is `expired`. Returns the lease as it is then; `None` if the site is no primary.
    pub(crate) async fn renew_lease(
        &self,
        site: ConfiguredSite,
        owner: &OwnerId,
        expired: Option<&CaptureOwnerLease>,
    ) -> Result<Option<CaptureOwnerLease>> {
        let renew = |control: &mut ControlRecord| {
            if !self
                .reading_in(control, site)?
                .record()
                .is_some_and(SiteRecord::is_primary)
            {
                return Ok(None);
            }

            let current = control.lease.as_ref();
            if current.is_none_or(|lease| lease.owner == owner.0) || current == expired {
                control.lease = Some(CaptureOwnerLease::renewed(current, owner));
            }
            Ok(control.lease.clone())
        };
        ControlRecord::edit(self.control(site)?, renew).await
    }
}

/// Claims every lane of a pipeline, so that no earlier process can commit any more. Returns the pipeline's record, or
/// `None` if there is none. No new claim is needed if the last one has `own_epoch`, under which this process has run.
pub(crate) async fn fence(
    destination: &OpenedSink,
    id: &PipelineId,
    owner: &OwnerId,
    own_epoch: Option<u64>,
) -> Result<Option<PipelineRecord>> {
    let sink = &destination.sink;
    for _ in 0..TRIES {
        let Some(record) = sink.inspect(id).await? else {
            return Ok(None);
        };
        if record.owner == *owner
            && record
                .lanes
                .iter()
                .all(|lane| Some(lane.epoch) == own_epoch)
        {
            return Ok(Some(record));
        }
        let claimed = async {
            for claim in claims(id, &record, owner) {
                drop(sink.claim(&claim).await?);
            }
            sink.inspect(id).await
        };
        match claimed.await {
            Err(error) if error.kind() == ErrorKind::Fenced => tokio::time::sleep(POLL).await,
            result => return result,
        }
    }
    Err(Error::transient(format!(
        "cannot claim {id}: other processes keep claiming the pipeline; stop them"
    )))
}

/// Removes a pipeline's record and its hold from the destination. Needs no claim if the caller has
/// just `fenced` it. Retries if another process claims the pipeline at the same time.
pub(crate) async fn release(
    destination: &OpenedSink,
    id: &PipelineId,
    owner: &OwnerId,
    mut fenced: Option<PipelineRecord>,
) -> Result<()> {
    loop {
        let record = if fenced.is_some() {
            fenced.take()
        } else {
            fence(destination, id, owner, None).await?
        };
        let Some(record) = record else { break };
        failpoint::reach("promote-releasing");
        match destination.sink.forget(id, &record).await {
            Err(error) if error.kind() == ErrorKind::Fenced => {}
            forgotten => break forgotten?,
        }
    }

    let Some(control) = &destination.control else {
        return Ok(());
    };
    ControlRecord::edit_hold(&**control, id.as_str(), |_| None)
        .await
        .map(drop)
}

/// Returns one claim for each lane of `record`. With these claims, `owner` takes the pipeline over.
pub(crate) fn claims(
    pipeline: &PipelineId,
    record: &PipelineRecord,
    owner: &OwnerId,
) -> Vec<LaneClaim> {
    let claim = |(lane, known): (u16, &LaneRecord)| {
        let pipeline = pipeline.clone();
        let owner = owner.clone();
        let scope = record.scope.clone();
        LaneClaim {
            pipeline,
            lane,
            owner,
            scope,
            seen_epoch: Some(known.epoch),
            seen_commit: None,
            foreign: record.foreign,
        }
    };
    (0..).zip(&record.lanes).map(claim).collect()
}

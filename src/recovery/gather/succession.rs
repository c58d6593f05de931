//! Finds out whether the cluster has gone on without this machine's journal.

use driftless_core::error::Result;
use driftless_lifecycle::recovery_point::{LaterTimeline, Succession, Successor};
use driftless_lifecycle::{ConfiguredSite, LifecycleCommand, Refusal, SiteRole, TimelineId};

use super::{JournalSelection, RecoveryGatherer};
use crate::config::AnyPipeline;
use crate::pipeline::source_readers::{self, ReadOnlyJournal};
use crate::pitr::time_resolver::{JournalHistory, find_outrun};
use crate::sites::observe::{ClusterView, CommandEvidence};

impl RecoveryGatherer {
    pub(super) async fn find_succession(&self) -> Option<Succession> {
        let journal = self.reader().ok()?.direction.timeline;
        match &self.restored_site {
            Some((cluster, site)) => self.read_succession(cluster, *site, journal).await,
            None => Some(Succession {
                successor: self.find_successor_without_sites().await,
                ..Succession::default()
            }),
        }
    }

    /// Asks the records of the `cluster`, whose `site` is to get a state of the timeline `journal`.
    async fn read_succession(
        &self,
        cluster: &ClusterView,
        site: ConfiguredSite,
        journal: TimelineId,
    ) -> Option<Succession> {
        let current = cluster.topology.timeline();
        let is_current = journal == current.id();
        // The operator has asked for an abandoned timeline.
        if !is_current && self.timeline.is_some() {
            return None;
        }

        let mut succession = Succession::default();
        if is_current {
            let backing_up = cluster.verdict(LifecycleCommand::Backup, CommandEvidence::default());
            succession.may_end_with_dump =
                matches!(backing_up.await, Ok(Err(Refusal::PrimarySetBack(_))));
        } else if let Some(fork) = current.fork() {
            succession.later_timeline = Some(LaterTimeline {
                number: current.number(),
                began: fork.began,
                host: cluster
                    .capturer()
                    .await
                    .map(|owner| owner.host().to_owned()),
            });
        }

        // Nobody has captured the timeline of such a primary, and the review reads the primary itself.
        let is_primary = matches!(cluster.topology.role(site), Some(SiteRole::Primary { .. }));
        let is_uncaptured = is_primary && !is_current;
        if let Some(capturer) = cluster.other_capturer().await {
            succession.successor = Some(Successor::Host(capturer.host().to_owned()));
        } else if !is_uncaptured
            && let Some(complete) = cluster.current_backup().and_then(|entry| entry.complete)
        {
            // A lost site names no capturer.
            let newest = self.open_newest_journal().ok().map(|(reader, _)| reader);
            let observed = newest
                .filter(|reader| reader.direction.timeline == current.id())
                .and_then(|reader| source_readers::observed(&self.config, &reader).complete);
            if Some(complete.as_microsecond()) > observed {
                succession.successor = Some(Successor::Backup(complete));
            }
        }
        Some(succession)
    }

    async fn find_successor_without_sites(&self) -> Option<Successor> {
        let outrun = async {
            let (reader, log) = self.open_newest_journal()?;
            Box::pin(find_outrun(&self.config, &reader, &log, self.timeline)).await
        };
        let journal_end = match outrun.await {
            Ok(None) => return None,
            Ok(Some((end, _))) => end.time(),
            // This machine has not captured the current timeline, or cannot tell how far.
            Err(_) => None,
        };
        Some(Successor::Unnamed { journal_end })
    }

    /// Opens the journal of the newest timeline, whichever time is wanted.
    pub(crate) fn open_newest_journal(&self) -> Result<(AnyPipeline, ReadOnlyJournal)> {
        let JournalSelection::Ancestry { written, .. } = &self.journal else {
            return self.open_journal();
        };
        let history = JournalHistory::open(&self.config, written, self.timeline)?;
        history.of_span(&history.timelines.span_at(None)?)
    }
}

//! Finds a replica that has lost changes, as when its name has moved to an older copy. `run` mends that from the source,
//! so it matters only if the source is lost too.

use driftless_core::error::Result;
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_lifecycle::Advice;

use super::Replica;
use crate::config::Config;
use crate::pipeline::probe;
use crate::pipeline::route::Route;
use crate::pipeline::shared::{self, Log};
use crate::pitr::resolver::point_at;

impl Replica {
    /// Objects to a replica that this machine has seen further than its last changes have brought it.
    pub(super) async fn refuse_set_back(
        &mut self,
        config: &Config,
        confirmed: Permissions,
    ) -> Result<()> {
        let is_open_to_doubt = !self.receipt.source_used && self.can_rewind();
        let Some(seen) = self.applied.filter(|_| is_open_to_doubt) else {
            return Ok(());
        };
        let route = Route::open(config, &self.slices[0])?;
        let Some(record) = probe::inspect(&route).await? else {
            return Ok(());
        };

        // A journal that cannot be read proves nothing. Its end is quicker to find than a time.
        let frontier = record.frontier();
        let (Ok(log), Ok(Some(end))) = (
            Log::of(config, &route.pipeline),
            shared::captured(config, &route.pipeline),
        ) else {
            return Ok(());
        };
        if !shared::is_ahead(&end, &frontier) {
            return Ok(());
        }
        let then = point_at(&log, seen.as_microsecond()).await;
        if !matches!(then, Ok(Some(then)) if shared::is_ahead(&then.at, &frontier)) {
            return Ok(());
        }

        self.receipt.set_complete(None, false);
        let objection = Fact::Risky(format!(
            "the replica has lost changes that it had at {seen:.0}; `{}` brings them back",
            Advice::PromoteBeforeDamage(Some(seen))
        ));
        let attempt = format!("promote {}", self.receipt.pipeline);
        admit(&attempt, [objection], confirmed)
    }
}

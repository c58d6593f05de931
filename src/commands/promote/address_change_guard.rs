//! Ends a promotion during which a side's name has moved. Its open connections would miss the last changes, or promote a
//! server that the auth servers do not reach.

use std::sync::Arc;

use driftless_core::endpoint::BackendInspector;
use driftless_core::error::{Error, Result};
use driftless_core::timing_settings::TimingSettings;
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::PromotionCandidate;
use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;

pub(super) struct AddressChangeGuard {
    /// With their names in messages.
    servers: Vec<(String, Arc<dyn BackendInspector>)>,
    timing: TimingSettings,
}

impl AddressChangeGuard {
    /// Notes which servers the `replicas` use now. Audit events never hold a cluster back.
    pub(super) async fn begin(
        config: &Config,
        replicas: &[&mut PromotionCandidate],
    ) -> Result<Self> {
        let mut servers = Vec::new();
        for replica in replicas.iter().filter(|replica| !replica.is_follower()) {
            let pipeline = &replica.slices[0];
            let OpenPipeline { source, sink, .. } = OpenPipeline::open(config, pipeline)?;

            // Each login is downtime.
            if replica.course.uses_source && !pipeline.src.traits().has_fixed_address {
                servers.push((source.place, source.inspector));
            }
            if !pipeline.dst.traits().has_fixed_address {
                servers.push((sink.place, sink.inspector));
            }
        }

        let guard = Self {
            servers,
            timing: config.timing,
        };
        guard.check().await?;
        Ok(guard)
    }

    /// Runs `work`, and fails if a name moves before its end.
    pub(super) async fn during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let moved = async {
            loop {
                sleep(self.timing.periods.fresh_login).await;
                if let Err(error) = self.check().await {
                    return error;
                }
            }
        };
        let done = tokio::select! {
            done = work => done,
            error = moved => return Err(error),
        };
        // A move is the better explanation of a failure, too.
        self.check().await.and(done)
    }

    /// A server that does not answer is left to the promotion itself. One that refuses the login may be another one.
    async fn check(&self) -> Result<()> {
        let mut logins = Vec::new();
        for (place, server) in &self.servers {
            logins.push(async move {
                match timeout(self.timing.limits.answer, server.log_in()).await {
                    Ok(Ok(login)) if login.has_moved => Err(Error::transient(format!(
                        "{place} has restarted, or its name has moved; nothing was promoted"
                    ))),
                    Ok(Err(error)) if !error.kind().is_transient() => {
                        Err(error.during(format!("confirm that the name of {place} has not moved")))
                    }
                    _ => Ok(()),
                }
            });
        }
        try_join_all(logins).await.map(drop)
    }
}

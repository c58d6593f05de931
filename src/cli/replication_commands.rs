//! `run`, `clone` and `verify`: handles signals, shows progress, starts the status server and prints the last line of
//! output.

use std::sync::Arc;

use driftless_core::error::Result;
use tokio_util::sync::CancellationToken;

use super::telemetry;
use crate::cli::args::{ReplicationArgs, VerifyArgs};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::result_printer::ResultPrinter;
use crate::cli::status_server::{DashboardData, StatusServer};
use crate::cli::{progress, signals, systemd};
use crate::pipeline::live_status::LiveStatus;
use crate::{Replicator, VerifyOptions};

pub(super) async fn run(
    replicator: &Replicator,
    options: &ReplicationArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let stopped = signals::listen()?;
    let config = replicator.config();
    let controller = replicator.controller()?;
    let shown: Vec<LiveStatus> = controller
        .roster()
        .borrow()
        .entries
        .iter()
        .map(|entry| entry.status.clone())
        .collect();
    let metrics = telemetry::start_metrics()?;
    tokio::spawn(telemetry::upkeep(metrics.clone()));
    let dashboard = Arc::new(DashboardData::new(
        controller.roster(),
        controller.monitor(),
        metrics,
    ));
    // Keep the status server until this function ends: after a stop signal, the last writes may take long.
    let over = CancellationToken::new();
    let _serving = over.clone().drop_guard();
    if let Some(address) = config.listen {
        let server = match config.is_listen_chosen {
            true => StatusServer::bind(address).await?,
            false => StatusServer::bind_default(address).await?,
        };
        tokio::spawn(server.serve(dashboard, over));
    }
    if options.sides.src.is_some() {
        let has_slot = |pipeline| {
            config
                .open_source(pipeline)
                .is_ok_and(|source| source.slot.is_some())
        };
        let wal = if config.pipelines.iter().any(has_slot) {
            ", and the source keeps WAL for it"
        } else {
            ""
        };
        tracing::info!(
            "the pipeline outlives this process{wal}; to remove it, run `driftless forget SRC DST`"
        );
    }
    tokio::spawn(systemd::report(controller.monitor()));
    if options.sides.target.pipelines.is_empty() && options.sides.src.is_none() {
        crate::pitr::journal_inspection::warn_of_unread(config).await;
    }
    let running = Box::pin(replicator.control(controller, &stopped));
    progress::during(shown, !printer.json, running)
        .await
        .map(|()| ProgramExitCode::Done)
}

pub(super) async fn clone(
    replicator: &Replicator,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let stop = signals::listen()?;
    // After a signal, the first copy says that it was stopped.
    let oriented = stop
        .run_until_cancelled(replicator.oriented_to_write())
        .await
        .transpose()?;
    let replicator = oriented.as_ref().unwrap_or(replicator);
    // Open all pipelines first, so that a mistake in any of them fails before the first copy starts.
    replicator.open()?;
    for job in replicator.replicas()? {
        printer.copied(
            &progress::during(vec![job.status.clone()], !printer.json, job.copy(&stop)).await?,
        )?;
    }
    Ok(ProgramExitCode::Done)
}

/// Runs the command `verify`.
pub(super) async fn compare(
    replicator: &Replicator,
    options: &VerifyArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let replicator = if options.repair {
        replicator.oriented_to_write().await?
    } else {
        replicator.oriented().await?
    };
    let mut exit = ProgramExitCode::Done;
    let options = VerifyOptions {
        repair: options.repair,
        contents: options.contents,
        samples: options.show,
    };
    for job in replicator.replicas()? {
        let verified = job.verify(options).await?;
        verified
            .samples
            .iter()
            .try_for_each(|(what, key)| printer.difference(what, key))?;
        printer.verified(&verified)?;
        if !verified.equal {
            exit = ProgramExitCode::Different;
        }
    }
    Ok(exit)
}

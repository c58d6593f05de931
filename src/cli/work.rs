//! `run`, `clone` and `verify`: handles signals, shows progress, starts the status server and prints the last line of
//! output.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::waits::of_stream;
use driftless_core::{model, telemetry};
use driftless_engine::diff::compare::Difference;
use driftless_engine::status::Shared;
use tokio_util::sync::CancellationToken;

use crate::cli::args::{Follow, Verify};
use crate::cli::exit::Exit;
use crate::cli::http::{Dashboard, Server};
use crate::cli::print::Printer;
use crate::cli::{progress, signals};
use crate::config::Config;
use crate::ops::copy::copy;
use crate::ops::objects::{ObjectRoute, once};
use crate::ops::outcome::Verified;
use crate::ops::run::Pipelines;
use crate::ops::verify::{Sample, verify};

pub(super) async fn run(config: Config, options: &Follow, printer: Printer) -> Result<Exit> {
    let work = Pipelines::open(&config, &[])?;
    let stopped = signals::listen()?;
    let shown: Vec<Shared> = work.statuses().iter().map(|(shared, _)| shared.clone()).collect();
    let metrics = telemetry::start_metrics()?;
    tokio::spawn(telemetry::upkeep(metrics.clone()));
    let dashboard = Arc::new(Dashboard::new(work.statuses().to_vec(), work.sides(), metrics));
    // Keep the status server until this function ends: after a stop signal, the last writes may take long.
    let over = CancellationToken::new();
    let _serving = over.clone().drop_guard();
    if let Some(address) = config.listen {
        let server = match config.is_listen_chosen {
            true => Server::bind(address).await?,
            false => Server::bind_default(address).await?,
        };
        tokio::spawn(server.serve(dashboard, over));
    }
    if options.target.pipelines.is_empty() {
        crate::ops::journal::warn_of_unread(&config).await;
    }
    let running = Box::pin(work.run(Arc::new(config), stopped));
    progress::during(shown, !printer.json, running).await.map(|()| Exit::Done)
}

pub(super) async fn clone(config: Config, options: &Follow, printer: Printer) -> Result<Exit> {
    let stopped = signals::listen()?;
    // Open all pipelines first, so that a mistake in any of them fails before the first copy starts.
    Pipelines::open(&config, &[])?;
    for pipeline in &config.pipelines {
        let status = Shared::new(&pipeline.name);
        let copying = Box::pin(copy(&config, pipeline, status.clone(), stopped.clone()));
        match progress::during(vec![status], !printer.json, copying).await? {
            Some(copied) => printer.copied(&copied)?,
            None => return Err(interrupted(&pipeline.name)),
        }
    }
    for pipeline in &config.object_pipelines {
        let route = ObjectRoute::open(&config, pipeline)?;
        let copying = async {
            tokio::select! {
                copied = Box::pin(once::copy(&route)) => copied,
                () = stopped.cancelled() => Err(interrupted(&pipeline.name)),
            }
        };
        printer.copied(&progress::during(vec![route.status.clone()], !printer.json, copying).await?)?;
    }
    Ok(Exit::Done)
}

fn interrupted(name: &str) -> Error {
    Error::transient(format!("cannot copy {name}: stopped before the copy was complete; run `clone` again to continue"))
}

/// Runs the command `verify`.
pub(super) async fn compare(config: Config, options: &Verify, printer: Printer) -> Result<Exit> {
    let mut exit = Exit::Done;
    let mut print = |verified: Verified, samples: Vec<(&str, String)>| {
        samples.iter().take(options.show).try_for_each(|(what, key)| printer.difference(what, key))?;
        if !verified.equal {
            exit = Exit::Different;
        }
        printer.verified(&verified)
    };
    for pipeline in &config.pipelines {
        let done = verify(&config, pipeline, options.repair, options.show);
        let (verified, samples) = of_stream(pipeline.name.as_str().into(), Box::pin(done)).await?;
        print(verified, samples.iter().map(shown).collect())?;
    }
    for pipeline in &config.object_pipelines {
        let route = ObjectRoute::open(&config, pipeline)?;
        let (verified, samples) = Box::pin(once::verify(&route, options.repair, options.contents)).await?;
        print(verified, samples)?;
    }
    Ok(exit)
}

/// Returns the kind of a difference, and its key as text with the secret parts hidden.
fn shown((table, key, difference): &Sample) -> (&'static str, String) {
    let what = match difference {
        Difference::Missing => "missing",
        Difference::Different => "different",
        Difference::Extra => "extra",
    };
    // The name of a sequence is not secret.
    let shown = match table.strip_prefix('!') {
        Some(table) => format!("{table} {}", String::from_utf8_lossy(key)),
        None => model::shown(table, key),
    };
    (what, shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_key_is_shown_without_its_token() {
        let sample = (String::new(), b"/tokens/planted-token".to_vec(), Difference::Missing);
        let (what, shown) = shown(&sample);
        assert_eq!(what, "missing");
        assert!(!shown.contains("planted-token") && shown.starts_with("/tokens/…"), "{shown}");
        let node = (String::new(), b"/nodes/default/abc".to_vec(), Difference::Extra);
        assert!(super::shown(&node).1.starts_with("/nodes/default/…"));
    }
}

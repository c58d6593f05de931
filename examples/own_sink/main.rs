//! Receives every change of a SQLite backend in a sink of its own, and prints it: `cargo run --example own_sink FROM`.

mod map;

use std::sync::Arc;

use driftless::{CancellationToken, Config, Error, Pipeline, Replicator, Result, sqlite};
use driftless_core::endpoint::{
    PipelineOptions, Registration, Settings, SinkEndpoint, SourceEndpoint,
};
use driftless_core::model::{Backend, Layout, shown};

use crate::map::Map;

const PRINTER: Registration = Registration {
    backend: Backend("printer"),
    aliases: &[],
    read: |keys, _, _| keys.finish().map(|()| Arc::new(Printer) as _),
    // Any codec will do. With this one, bodies arrive as SQLite stores them, whatever the source is.
    codec: sqlite::REGISTRATION.codec,
    raw: None,
    events: None,
};

#[derive(Debug)]
struct Printer;

impl Settings for Printer {
    fn registration(&self) -> &'static Registration {
        &PRINTER
    }

    fn layout(&self) -> Layout {
        Layout::Cluster
    }

    fn equals(&self, _: &dyn Settings) -> bool {
        false
    }

    fn same_store(&self, _: &dyn Settings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
        Err(Error::config("cannot read from a printer; use it as `dst`"))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
        // Values hold private keys, and keys may hold tokens: `shown` hides these.
        let map = Map::new(|key, body| {
            println!(
                "{} {}",
                if body.is_some() { "put" } else { "delete" },
                shown("", key)
            )
        });
        Ok(SinkEndpoint::new(
            "printer".into(),
            Arc::new(map.clone()),
            Arc::new(map),
        ))
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let from = std::env::args()
        .nth(1)
        .ok_or_else(|| Error::config("name the folder of a backend"))?;
    let mut pipeline = Pipeline::new(
        "printed",
        Arc::new(sqlite::Options::new(from)),
        Arc::new(Printer),
    );
    // The map begins empty at each start, so a journal would be of no use.
    pipeline.journal.enabled = driftless::config::Enabled::Off;
    Replicator::new(Config::new([pipeline]))?
        .run(&CancellationToken::new())
        .await
}

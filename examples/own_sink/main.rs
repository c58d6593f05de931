//! Receives every change of a SQLite backend in a sink of its own, and prints it: `cargo run --example own_sink FROM`.

mod map;

use std::sync::Arc;

use driftless::{CancellationToken, Config, Error, PipelineConfig, Replicator, Result, sqlite};
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions,
};
use driftless_core::model::{BackendName, DataLayout, shown};

use crate::map::Map;

const PRINTER: BackendRegistration = BackendRegistration {
    backend: BackendName("printer"),
    aliases: &[],
    read: |keys, _, _| keys.finish().map(|()| Arc::new(Printer) as _),
    // Any codec will do. With this one, bodies arrive as SQLite stores them, whatever the source is.
    codec: sqlite::REGISTRATION.codec,
    raw: None,
    events: None,
};

#[derive(Debug)]
struct Printer;

impl EndpointSettings for Printer {
    fn registration(&self) -> &'static BackendRegistration {
        &PRINTER
    }

    fn layout(&self) -> DataLayout {
        DataLayout::Cluster
    }

    fn equals(&self, _: &dyn EndpointSettings) -> bool {
        false
    }

    fn same_store(&self, _: &dyn EndpointSettings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<OpenedSource> {
        Err(Error::config("cannot read from a printer; use it as `dst`"))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<OpenedSink> {
        // Values hold private keys, and keys may hold tokens: `shown` hides these.
        let map = Map::new(|key, body| {
            println!(
                "{} {}",
                if body.is_some() { "put" } else { "delete" },
                shown("", key)
            )
        });
        Ok(OpenedSink::new(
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
    let mut pipeline = PipelineConfig::new(
        "printed",
        Arc::new(sqlite::SqliteOptions::new(from)),
        Arc::new(Printer),
    );
    // The map begins empty at each start, so a journal would be of no use.
    pipeline.journal.enabled = driftless::config::JournalEnablement::Off;
    Replicator::new(Config::new([pipeline]))?
        .run(&CancellationToken::new())
        .await
}

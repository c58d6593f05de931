//! Keeps a replica of a SQLite backend until Ctrl-C: `cargo run --example replicate FROM TO`.

use std::sync::Arc;

use driftless::{CancellationToken, Config, Error, PipelineConfig, Replicator, Result, sqlite};

#[tokio::main]
async fn main() -> Result<()> {
    let [_, from, to] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err(Error::config("name two folders"));
    };
    let [src, dst] = [from, to].map(|path| Arc::new(sqlite::SqliteOptions::new(path)));
    let replicator = Replicator::new(Config::new([PipelineConfig::new("cluster", src, dst)]))?;

    let stop = CancellationToken::new();
    let stops = stop.clone();
    tokio::spawn(async move { tokio::signal::ctrl_c().await.map(|()| stops.cancel()) });
    replicator.run(&stop).await
}

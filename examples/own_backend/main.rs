//! Adds the backend `type: memory` with public items alone, and copies a cluster into it and out again:
//! `cargo run --example own_backend FROM TO`. `cargo test --example own_backend` runs the conformance suite.

mod log;
#[path = "../own_sink/map.rs"]
mod map;

use std::sync::{Arc, LazyLock};

use driftless::{
    BackendRegistry, CancellationToken, Error, Replicator, Result, VerifyOptions, config, sqlite,
};
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions,
};
use driftless_core::model::{BackendName, DataLayout};
use driftless_core::yaml::ProcessEnvironment;

use crate::log::Log;
use crate::map::Map;

const MEMORY: BackendRegistration = BackendRegistration {
    backend: BackendName("memory"),
    aliases: &[],
    read: |keys, _, _| keys.finish().map(|()| Arc::new(Memory) as _),
    // This store takes any bytes. One with an encoding of its own implements `ItemCodec`.
    codec: sqlite::REGISTRATION.codec,
    raw: None,
    events: None,
};

/// Stands for the server to which a real backend connects.
static SERVER: LazyLock<(Arc<Map>, Arc<Log>)> = LazyLock::new(server);

fn server() -> (Arc<Map>, Arc<Log>) {
    let log = Log::new();
    let written = log.clone();
    (
        Arc::new(Map::new(move |key, body| written.append(key, body))),
        Arc::new(log),
    )
}

#[derive(Debug)]
struct Memory;

impl EndpointSettings for Memory {
    fn registration(&self) -> &'static BackendRegistration {
        &MEMORY
    }

    fn layout(&self) -> DataLayout {
        DataLayout::Cluster
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        other.backend() == self.backend()
    }

    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        self.equals(other).then_some("memory")
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<OpenedSource> {
        let (map, log) = SERVER.clone();
        Ok(OpenedSource::new("memory".into(), log, map))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<OpenedSink> {
        let (map, _) = SERVER.clone();
        Ok(OpenedSink::new(
            "memory".into(),
            Arc::<Map>::clone(&map),
            map,
        ))
    }
}

/// Returns whether both copies equal their sources.
async fn copy_through_memory(from: &str, to: &str) -> Result<bool> {
    let yaml = format!(
        "pipelines:
          - {{ name: into, src: {{ type: sqlite, path: {from:?} }}, dst: {{ type: memory }} }}
          - {{ name: out, src: {{ type: memory }}, dst: {{ type: sqlite, path: {to:?} }} }}"
    );
    let mut config = config::parse_with(
        &BackendRegistry::default().with(&MEMORY),
        "the example",
        &yaml,
        &ProcessEnvironment,
    )?;
    config.state_dir = format!("{to}-state").into();
    let replicator = Replicator::new(config)?;
    replicator.copy(&CancellationToken::new()).await?;
    Ok(replicator
        .verify(VerifyOptions::default())
        .await?
        .iter()
        .all(|verified| verified.equal))
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, from, to] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err(Error::config("name two folders"));
    };
    println!("equal: {}", copy_through_memory(from, to).await?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use driftless_testkit::conformance::{ConformanceRig, RowKind, SourceWrite, pipeline};
    use driftless_testkit::teleport::{SqliteDb, assert_same, items, now_us};

    use super::*;

    async fn rig() -> ConformanceRig {
        let (store, source) = server();
        let (sink, _) = server();
        let written = Arc::clone(&store);
        let write = move |all: &[SourceWrite]| {
            all.iter()
                .for_each(|(key, body)| written.0.lock().write(key, body.as_deref()))
        };
        ConformanceRig {
            source,
            store,
            control: None,
            sink_store: Arc::<Map>::clone(&sink),
            sink,
            pipeline: pipeline(),
            write: Box::new(write),
            rows: RowKind::Items,
            held: <[u8]>::to_vec,
            guard: Box::new(()),
        }
    }

    driftless_testkit::conformance!(
        rig,
        except {
            staged_changes_appear_with_their_commit: "the map takes only whole commits",
            a_staging_lane_can_keepalive_or_cannot_be_taken_over: "the map takes only whole commits",
            commits_in_flight_land_in_order: "a commit is applied at once",
            the_control_record_is_compare_and_set_and_outlives_pipelines: "the map cannot be promoted",
        }
    );

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_passes_through_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| folder.path().join(name).display().to_string());
        let source = SqliteDb::create(&from, &items(50));
        assert!(copy_through_memory(&from, &to).await.unwrap());
        assert_same(&source.dump(now_us()), &SqliteDb::at(&to).dump(now_us()));
    }
}

//! The engine alone, from memory to memory, with 256 bytes a change.
//!
//! The figure is what one core does: changes per second, divided by the number of cores that the process kept busy. The
//! bar is five million. `DRIFTLESS_BENCH_SECONDS` sets how long each case runs (default 5).
#![allow(clippy::unwrap_used, missing_docs)] // A failing bench panics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::convert::RowConverter;
use driftless_core::damage_policy::RawDamagePolicy;
use driftless_core::model::{OwnerId, PipelineId, StoredPipelineSettings};
use driftless_core::sink::{CommitLimits, Sink as _};
use driftless_core::source::Source;
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::clock::RealClock;
use driftless_engine::engine_status::EngineStatusHandle;
use driftless_engine::lane::lane_executor::ThreadLaneExecutor;
use driftless_engine::pipeline::{EnginePipeline, EngineSettings};
use driftless_engine::replication_mode::ReplicationMode;
use driftless_engine::write_admission::Overrides;
use driftless_testkit::memory;
use driftless_testkit::memory::bench::{BenchSink, BenchSource, SinkMode};
use tokio_util::sync::CancellationToken;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let seconds = std::env::var("DRIFTLESS_BENCH_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(5.0);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    for (name, keys, mode) in [
        ("1 M keys, counted at the sink", 1 << 20, SinkMode::Count),
        (
            "10 k hot keys, counted at the sink",
            10_000,
            SinkMode::Count,
        ),
        ("1 M keys, kept in a hash map", 1 << 20, SinkMode::Keep),
    ] {
        for lanes in [1, 2] {
            let rates: Vec<f64> = (0..3)
                .map(|_| runtime.block_on(engine(keys, mode, lanes, seconds / 3.0)))
                .collect();
            let best = rates.iter().copied().fold(0.0, f64::max);
            let mut sorted = rates.clone();
            sorted.sort_by(f64::total_cmp);
            println!(
                "engine memory→memory, 256 B, {lanes} lane(s), {name}: median {:.2} M changes/s per core, \
                 best {best:.2}",
                sorted[1]
            );
        }
    }
}

/// Runs a flood for about `seconds`. Returns million changes per second and core.
async fn engine(keys: usize, mode: SinkMode, lanes: u16, seconds: f64) -> f64 {
    let warm = flood(keys, mode, lanes, 2_000_000).await;
    let total = (warm.per_second * seconds) as u64;
    let run = flood(keys, mode, lanes, total.max(2_000_000)).await;
    run.per_core / 1e6
}

struct Throughput {
    per_second: f64,
    per_core: f64,
}

async fn flood(keys: usize, mode: SinkMode, lanes: u16, total: u64) -> Throughput {
    let limits = CommitLimits {
        changes: 10_000,
        bytes: 8 << 20,
        stage: true,
        in_flight: 1,
    };
    let source = Arc::new(BenchSource::new(keys, 256, total, 100));
    let source_head = Arc::clone(&source);
    let sink = BenchSink::new(mode, limits);
    let stop = CancellationToken::new();
    let status = EngineStatusHandle::new("bench");
    let converter: Arc<dyn RowConverter> = Arc::from(memory::converter());
    let pipeline = EnginePipeline {
        append_only: None,
        settings: EngineSettings {
            id: PipelineId::new("bench"),
            owner: OwnerId("bench".into()),
            scope: StoredPipelineSettings {
                layout: "memory".into(),
                extent: String::new(),
                lanes,
                history: None,
            },
            memory: 64 << 20,
            parallel: 1,
            mode: ReplicationMode::Mirror,
            brake: None,
            complete: None,
            isolates_tables: false,
            seldom_stored: None,
            permissions: Overrides {
                force: true,
                ..Overrides::default()
            },
            timing: TimingSettings::default(),
        },
        source: Arc::clone(&source) as Arc<dyn Source>,
        source_store: source as _,
        source_identity: None,
        sink: Arc::new(sink.clone()),
        sink_store: Arc::new(BenchSource::new(1, 8, 0, 1)),
        damage_policy: Arc::new(RawDamagePolicy(Arc::clone(&converter))),
        converter,
        guard: None,
        demotion: None,
        control: None,
        replaced: None,
        clock: Arc::new(RealClock::default()),
        host: Arc::new(ThreadLaneExecutor::new(tokio::runtime::Handle::current())),
        status,
        stop: stop.clone(),
    };
    let (_ask, mut repairs) = tokio::sync::mpsc::channel(1);
    let cpu = cpu_seconds();
    let begun = Instant::now();
    let watch = async {
        let head = source_head.head().await.unwrap();
        let name = PipelineId::new("bench");
        while !sink
            .inspect(&name)
            .await
            .unwrap()
            .is_some_and(|record| record.frontier().covers(&head))
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let measured = (begun.elapsed().as_secs_f64(), cpu_seconds() - cpu);
        stop.cancel();
        measured
    };
    let (result, (wall, cpu)) = tokio::join!(pipeline.run(&mut repairs), watch);
    result.unwrap();
    let per_second = total as f64 / wall;
    Throughput {
        per_second,
        per_core: total as f64 / cpu.max(wall),
    }
}

/// The user and system time of this process, as the kernel counts it.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let after_name = stat.rsplit_once(')').unwrap().1;
    let fields: Vec<f64> = after_name
        .split_whitespace()
        .map(|field| field.parse().unwrap_or(0.0))
        .collect();
    (fields[11] + fields[12]) / rustix::param::clock_ticks_per_second() as f64
}

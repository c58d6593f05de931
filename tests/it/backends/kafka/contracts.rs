//! The contract tests for a topic of one partition. They are here, and not in the crate, to share the broker.
//!
//! Only a capture can write a topic, so the rig writes to the source through a second sink.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use driftless_core::convert::ItemSizeLimit;
use driftless_core::endpoint::{EndpointSettings, OpenedSink};
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, CheckpointMarker,
    LaneClaim, LaneCommit, LaneRecord, OwnerId, PartitionId, PipelineId, PipelineRecord, Position,
    RowChange, SourceTable, StoredPipelineSettings,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;
use driftless_core::timing_settings::{VARIABLE, wall_clock};
use driftless_core::yaml::ExpansionEnvironment;
use driftless_testkit::conformance::{
    ConformanceRig, RowKind, SourceWrite, pipeline, pipeline_options,
};
use driftless_testkit::kafka::{PATIENCE, name, shared};
use tokio::runtime::Handle;
use tokio::sync::RwLock;

/// An environment that has only the timing of the tests.
struct TestTiming;

impl ExpansionEnvironment for TestTiming {
    fn variable(&self, name: &str) -> Option<String> {
        (name == VARIABLE).then(driftless_testkit::timing::variable)
    }

    fn file(&self, _: &Path) -> Result<String, String> {
        Err("this environment has no files".into())
    }
}

/// Returns the settings of `src` and `dst`.
fn sides(src: &str, dst: &str) -> [Arc<dyn EndpointSettings>; 2] {
    let yaml = format!("src: {src}\ndst: {dst}");
    let mut config = driftless::config::parse("the rig", &yaml, &TestTiming).unwrap();
    let pipeline = config.pipelines.remove(0);
    [pipeline.src, pipeline.dst]
}

/// The other side of each pipeline. It is never opened.
const UNUSED: &str = "{ type: sqlite, path: /unused }";

fn open_capture(topic: &str, state_dir: &Path) -> OpenedSink {
    let [src, dst] = sides(UNUSED, topic);
    let endpoint = dst.open_sink(&pipeline_options(&*src, &*dst, state_dir));
    let endpoint = endpoint.unwrap();
    let sink = PatientSink {
        sink: Arc::clone(&endpoint.sink),
        claiming: RwLock::default(),
    };
    OpenedSink {
        sink: Arc::new(sink),
        ..endpoint
    }
}

/// Waits out two things that the engine does not mind, and that the tests would take for faults:
///
/// - Kafka answers a transaction a moment before readers see it.
/// - Of two claims at once, one may fence the producer of the other, whose error is then transient.
struct PatientSink {
    sink: Arc<dyn Sink>,
    /// Shared by first attempts, so that a second one comes after them all.
    claiming: RwLock<()>,
}

async fn until_readers_see(
    sink: &dyn Sink,
    pipeline: &PipelineId,
    is_seen: impl Fn(Option<PipelineRecord>) -> bool,
) {
    let seen = async {
        while !is_seen(sink.inspect(pipeline).await.unwrap()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let seen = tokio::time::timeout(PATIENCE, seen).await;
    seen.expect("readers see the transaction");
}

impl Sink for PatientSink {
    fn limits(&self) -> CommitLimits {
        self.sink.limits()
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        self.sink.inspect(pipeline)
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(async {
            let shared = self.claiming.read().await;
            let mut claimed = self.sink.claim(claim).await;
            drop(shared);

            if matches!(&claimed, Err(error) if error.kind() == ErrorKind::Transient) {
                let _alone = self.claiming.write().await;
                claimed = self.sink.claim(claim).await;
            }

            let (lane, writer) = claimed?;
            let writer = PatientWriter {
                writer,
                sink: Arc::clone(&self.sink),
                pipeline: claim.pipeline.clone(),
            };
            Ok((lane, Box::new(writer) as Box<dyn SinkWriter>))
        })
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], load: bool) -> BoxedFuture<'a, ()> {
        self.sink.prepare(tables, load)
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            self.sink.forget(pipeline, seen).await?;
            until_readers_see(&*self.sink, pipeline, |record| record.is_none()).await;
            Ok(())
        })
    }
}

struct PatientWriter {
    writer: Box<dyn SinkWriter>,
    sink: Arc<dyn Sink>,
    pipeline: PipelineId,
}

impl SinkWriter for PatientWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        self.writer.stage(changes)
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        let number = commit.number;
        let answer = self.writer.commit(commit);
        let sink = Arc::clone(&self.sink);
        let pipeline = self.pipeline.clone();
        Box::pin(async move {
            answer.await?;
            let has_it = |record: Option<PipelineRecord>| record.unwrap().lanes[0].number >= number;
            until_readers_see(&*sink, &pipeline, has_it).await;
            Ok(())
        })
    }
}

/// Fills the topic that the rig has as its source.
struct SourceCapture {
    writer: Box<dyn SinkWriter>,
    commits: u64,
}

impl SourceCapture {
    async fn start(sink: &dyn Sink) -> Self {
        let claim = LaneClaim {
            pipeline: pipeline(),
            lane: 0,
            owner: OwnerId("capture".into()),
            scope: StoredPipelineSettings {
                layout: "conformance".into(),
                extent: String::new(),
                lanes: 1,
                history: None,
            },
            seen_epoch: None,
            seen_commit: None,
            foreign: false,
        };
        let (_, writer) = sink.claim(&claim).await.unwrap();

        let mut capture = Self { writer, commits: 0 };
        capture.commit(&[]).await;
        capture
    }

    async fn commit(&mut self, writes: &[SourceWrite]) {
        let mut changes = ChangeSelection::default();
        let held = changes.hold(&Arc::new(batch_of(writes)));
        for index in 0..writes.len() {
            changes.pick(held, index as u32);
        }

        self.commits += 1;
        let commit = LaneCommit {
            number: self.commits,
            changes,
            forget: Vec::new(),
            // Appliers wait until the capture has been consistent.
            upto: [(CheckpointMarker::Settled(1).id(), Position::End)]
                .into_iter()
                .collect(),
        };
        self.writer.commit(Arc::new(commit)).await.unwrap();
    }
}

fn batch_of(writes: &[SourceWrite]) -> ChangeBatch {
    let codec = (driftless_kafka::REGISTRATION.codec)(&ItemSizeLimit::default()).unwrap();
    let table = Arc::default();
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("writes"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );

    for (key, value) in writes {
        let delete = RowChange {
            op: ChangeOp::Delete,
            fresh: false,
            by_client: false,
            table: &table,
            key,
            body: &[],
            from: None,
            at: wall_clock(),
        };
        let Some(value) = value else {
            batch.push_row(delete);
            continue;
        };

        let item = BackendItem {
            value: value.clone(),
            ..BackendItem::default()
        };
        let mut body = Vec::new();
        codec.encode(delete, &item, delete.at, &mut body).unwrap();
        batch.push_row(RowChange {
            op: ChangeOp::Put,
            body: &body,
            ..delete
        });
    }
    batch
}

async fn rig() -> ConformanceRig {
    let folder = tempfile::tempdir().unwrap();
    let [from, to] =
        ["contracts", "copied"].map(|hint| shared().yaml(&name(hint), ", partitions: 1"));

    let capture = SourceCapture::start(&*open_capture(&from, folder.path()).sink).await;
    let capture = Mutex::new(capture);
    let write = move |writes: &[SourceWrite]| {
        let mut capture = capture.lock().unwrap();
        tokio::task::block_in_place(|| Handle::current().block_on(capture.commit(writes)));
    };

    let [src, dst] = sides(&from, UNUSED);
    let source = src.open_source(&pipeline_options(&*src, &*dst, folder.path()));
    let source = source.unwrap();
    let sink = open_capture(&to, folder.path());
    ConformanceRig {
        source: source.source,
        store: source.store,
        sink: sink.sink,
        sink_store: sink.store,
        control: sink.control,
        pipeline: pipeline(),
        write: Box::new(write),
        rows: RowKind::Items,
        held: <[u8]>::to_vec,
        guard: Box::new(folder),
    }
}

driftless_testkit::conformance!(
    rig,
    except {
        staged_changes_appear_with_their_commit: "a topic takes only whole commits",
        a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a topic takes only whole commits",
        commits_in_flight_land_in_order: "a producer has one transaction at a time",
        a_keepalive_of_an_older_epoch_changes_nothing: "a capture sends no keepalives",
        each_lane_has_its_own_record: "a topic has one lane, and the configuration refuses more",
        a_new_lane_count_keeps_the_rows_and_drops_the_positions: "a topic has one lane",
        the_owner_too_must_name_the_current_epoch: "the owner's last claim may become visible only during its next one",
        the_control_record_is_compare_and_set_and_outlives_pipelines: "no cluster can run on a topic",
    }
);
driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);

//! The contract tests for a topic of one partition. They are here, and not in the crate, to share the broker.
//!
//! Only a capture can write a topic, so the rig writes to the source through a second sink.

use std::path::Path;
use std::sync::{Arc, Mutex};

use driftless_core::convert::ItemSizeLimit;
use driftless_core::endpoint::{EndpointSettings, OpenedSink};
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, CheckpointMarker,
    LaneClaim, LaneCommit, OwnerId, PartitionId, Position, RowChange, StoredPipelineSettings,
};
use driftless_core::sink::{Sink, SinkWriter};
use driftless_core::timing_settings::{VARIABLE, wall_clock};
use driftless_core::yaml::ExpansionEnvironment;
use driftless_testkit::conformance::{
    ConformanceRig, RowKind, SourceWrite, pipeline, pipeline_options,
};
use driftless_testkit::kafka::{name, shared};
use tokio::runtime::Handle;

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
    endpoint.unwrap()
}

/// Fills the topic that the rig has as its source.
struct SourceCapture {
    sink: Arc<dyn Sink>,
    writer: Box<dyn SinkWriter>,
    commits: u64,
}

impl SourceCapture {
    async fn start(sink: Arc<dyn Sink>) -> Self {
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

        let mut capture = Self {
            sink,
            writer,
            commits: 0,
        };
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

        // Kafka answers a moment before other clients see the commit. The capture's own read waits for that.
        self.sink.inspect(&pipeline()).await.unwrap();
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

    let capture = SourceCapture::start(open_capture(&from, folder.path()).sink).await;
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
        the_control_record_is_compare_and_set_and_outlives_pipelines: "no cluster can run on a topic",
    }
);
// A claim fences the producer of the other before it has written its own record.
driftless_testkit::conformance!(@each rig, the_loser_of_two_concurrent_new_pipelines_is_refused_by_its_next_attempt);

//! The contract tests for audit log files. The rig appends lines to the source, as an auth server does.
#![allow(clippy::unwrap_used)] // A failing test panics.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use driftless_core::endpoint::EndpointSettings as _;
use driftless_files::LogFolderOptions;
use driftless_testkit::conformance::{
    ConformanceRig, RowKind, SourceWrite, pipeline, pipeline_options,
};
use driftless_testkit::teleport::hex;
use uuid::Uuid;

fn id(name: &[u8]) -> Uuid {
    Uuid::new_v5(&Uuid::nil(), name)
}

/// Appends an event for each write. Each line names its id, so that a test can tell the key from the name alone.
fn append(folder: &Path, writes: &[SourceWrite]) {
    let line = |(name, value): &SourceWrite| {
        let id = id(name);
        let value = hex(value.as_ref().expect("an event is never deleted"));
        format!(
            r#"{{"driftless":{{"id":"{id}"}},"time":"2026-04-01T12:00:00Z","event":"user.login","value":"{value}"}}"#
        ) + "\n"
    };
    let lines: String = writes.iter().map(line).collect();

    let path = folder.join("2026-04-01.00:00:00.log");
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.unwrap().write_all(lines.as_bytes()).unwrap();
}

async fn rig() -> ConformanceRig {
    let folder = tempfile::tempdir().unwrap();
    let [src, dst] = ["src", "dst"].map(|name| LogFolderOptions {
        path: folder.path().join(name),
        is_in_data_dir: false,
        timing: driftless_testkit::timing::timing(),
    });
    std::fs::create_dir(&src.path).unwrap();

    let options = pipeline_options(&src, &dst, folder.path());
    let source = src.open_source(&options).unwrap();
    let sink = dst.open_sink(&options).unwrap();
    ConformanceRig {
        source: source.source,
        store: source.store,
        sink: sink.sink,
        sink_store: sink.store,
        control: sink.control,
        pipeline: pipeline(),
        write: Box::new(move |writes| append(&src.path, writes)),
        rows: RowKind::Events {
            key: |name| id(name).into(),
        },
        held: <[u8]>::to_vec,
        guard: Box::new(folder),
    }
}

driftless_testkit::conformance!(
    rig,
    except {
        another_lineage_is_a_gap: "a log has no id; the fingerprint in a position stands in for it",
        a_scan_resumes_after_any_key: "a scan resumes after a line of a file, not after a key",
        staged_changes_appear_with_their_commit: "a folder has no transactions",
        a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a folder has no transactions",
        commits_in_flight_land_in_order: "a lane has one commit in flight",
    }
);
driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);

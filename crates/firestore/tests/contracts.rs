//! The contract tests, on Google's emulator. Google's Python client writes to the source.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod emulator {
    use driftless_core::endpoint::EndpointSettings as _;
    use driftless_firestore::FirestoreOptions;
    use driftless_testkit::conformance::{
        ConformanceRig, RowKind, SourceWrite, pipeline, pipeline_options,
    };
    use driftless_testkit::firestore::{FirestoreDb, bytes, id};
    use serde_json::json;

    async fn rig() -> ConformanceRig {
        let db = FirestoreDb::create(&[]);
        let pipeline = pipeline();
        let [src, dst] = ["teleport", "replica"].map(|collection| FirestoreOptions {
            endpoint: Some(format!("127.0.0.1:{}", db.port)),
            timing: driftless_testkit::timing::timing(),
            ..FirestoreOptions::new(&db.project, collection)
        });
        let options = pipeline_options(&src, &dst, "unused".as_ref());
        let source = src.open_source(&options).unwrap();
        let sink = dst.open_sink(&options).unwrap();
        // Keys take turns in the three forms that releases of Teleport have written.
        let document = |(key, value): &SourceWrite| {
            let forms = [bytes(key), json!(String::from_utf8_lossy(key)), json!(key)];
            (
                id(key),
                value
                    .as_ref()
                    .map(|value| json!({"key": forms[usize::from(key[key.len() - 1] % 3)], "value": bytes(value)})),
            )
        };
        ConformanceRig {
            source: source.source,
            store: source.store,
            sink: sink.sink,
            sink_store: sink.store,
            control: sink.control,
            pipeline,
            write: Box::new(move |all| db.write(all.iter().map(document))),
            rows: RowKind::Items,
            held: <[u8]>::to_vec,
            guard: Box::new(()),
        }
    }

    driftless_testkit::conformance!(
        rig,
        except {
            staged_changes_appear_with_their_commit: "a commit is one request",
            a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a commit is one request",
            commits_in_flight_land_in_order: "a lane has one commit in flight",
        }
    );
    driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);
}

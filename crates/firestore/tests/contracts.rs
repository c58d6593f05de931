//! The contract tests, on Google's emulator. Google's Python client writes to the source.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod emulator {
    use driftless_core::endpoint::{EndpointSettings as _, PipelineOptions, SourceManagement};
    use driftless_firestore::FirestoreOptions;
    use driftless_testkit::conformance::{ConformanceRig, SourceWrite, pipeline};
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
        let options = PipelineOptions {
            name: pipeline.as_str(),
            source: &src,
            sink: Some(&dst),
            state_dir: "unused".into(),
            memory: 16 << 20,
            parallel: 1,
            max_retained: 0,
            manage: SourceManagement {
                slot: false,
                publication: false,
                stream: false,
            },
            readers: 1,
            journaled: false,
            heartbeat_prefix: b"",
        };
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
            held: <[u8]>::to_vec,
            guard: Box::new(()),
        }
    }

    driftless_testkit::conformance!(rig);
    driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);
}

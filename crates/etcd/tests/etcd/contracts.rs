//! The contract tests for etcd, with both layouts and both versions. `etcdctl` writes to the source.

use std::sync::Arc;

use driftless_core::model::{Layout, PipelineId};
use driftless_etcd::body::Body;
use driftless_etcd::{Cluster, EtcdSink, EtcdSource, EtcdStore, Options, Role};
use driftless_testkit::conformance::Rig;
use driftless_testkit::etcd::{
    Etcd, {self},
};

use super::options;

/// A body without its revision, which only etcd can assign, and without the granted time of its lease.
fn held(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    Body {
        revision: 0,
        granted: 0,
        ..Body::decode(body).unwrap()
    }
    .encode(&mut out);
    out
}

fn rig_of(server: &'static Etcd, layout: Layout) -> Rig {
    let (prefix, copy) = (etcd::prefix("contracts"), etcd::prefix("copied"));
    let cluster = Cluster::new(&Options {
        layout,
        ..options(server, &prefix)
    })
    .unwrap();
    let copied = Cluster::new(&Options {
        layout,
        role: Role::Sink,
        ..options(server, &copy)
    })
    .unwrap();
    Rig {
        source: Arc::new(EtcdSource::new(&cluster)),
        store: Arc::new(EtcdStore::new(&cluster)),
        control: Some(Arc::new(copied.clone())),
        sink_store: Arc::new(EtcdStore::new(&copied)),
        sink: Arc::new(EtcdSink::new(&copied)),
        pipeline: PipelineId::new(copy.trim_matches('/')),
        write: Box::new(move |all| {
            let stored = |key: &Vec<u8>| [prefix.as_bytes(), key].concat();
            let value = |value: &Vec<u8>| match layout {
                Layout::Raw => value.clone(),
                Layout::Cluster => etcd::base64(value).into_bytes(),
            };
            server.write(
                &all.iter()
                    .map(|(key, v)| (stored(key), v.as_ref().map(value)))
                    .collect::<Vec<_>>(),
            );
        }),
        held,
        guard: Box::new(()),
    }
}

mod any_keys {
    use super::*;

    async fn rig() -> Rig {
        rig_of(etcd::wide(), Layout::Raw)
    }

    driftless_testkit::conformance!(@each rig, tail_is_ordered, tail_resumes_exactly, a_dropped_read_loses_nothing,
        an_idle_source_reaches_its_head, another_lineage_is_a_gap, scan_sees_every_key_once, a_scan_resumes_after_any_key, get_returns_existing_keys,
        body_roundtrips_bit_for_bit);
    driftless_testkit::conformance!(@sink rig);
}

mod items {
    use super::*;

    async fn rig() -> Rig {
        rig_of(etcd::wide(), Layout::Cluster)
    }

    // Without the tests that need an empty value, which this layout cannot hold.
    driftless_testkit::conformance!(@each rig, scan_sees_every_key_once, a_scan_resumes_after_any_key, get_returns_existing_keys,
        only_one_of_two_concurrent_new_pipelines_gets_the_sink);
    driftless_testkit::conformance!(@sink rig);
}

mod the_old_version {
    use super::*;

    async fn rig() -> Rig {
        rig_of(etcd::old(), Layout::Raw)
    }

    // The progress notifications of this version are not valid positions.
    driftless_testkit::conformance!(@each rig, tail_is_ordered, tail_resumes_exactly, a_dropped_read_loses_nothing,
        an_idle_source_reaches_its_head, another_lineage_is_a_gap, get_returns_existing_keys,
        body_roundtrips_bit_for_bit);
    driftless_testkit::conformance!(@sink rig);
}

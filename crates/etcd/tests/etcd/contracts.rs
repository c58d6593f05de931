//! The contract tests for etcd, with both layouts and both versions. `etcdctl` writes to the source.

use std::sync::Arc;

use driftless_core::model::{DataLayout, PipelineId};
use driftless_etcd::row_body::EtcdRowBody;
use driftless_etcd::{EtcdCluster, EtcdOptions, EtcdPipelineSide, EtcdSink, EtcdSource, EtcdStore};
use driftless_testkit::conformance::{ConformanceRig, RowKind};
use driftless_testkit::etcd::{
    EtcdServer, {self},
};

use super::options;

/// A body without its revision, which only etcd can assign, and without the granted time of its lease.
fn held(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    EtcdRowBody {
        revision: 0,
        granted: 0,
        ..EtcdRowBody::decode(body).unwrap()
    }
    .encode(&mut out);
    out
}

fn rig_of(server: &'static EtcdServer, layout: DataLayout) -> ConformanceRig {
    let prefix = etcd::prefix("contracts");
    let copy = etcd::prefix("copied");
    let cluster = EtcdCluster::new(&EtcdOptions {
        layout,
        ..options(server, &prefix)
    })
    .unwrap();
    let copied = EtcdCluster::new(&EtcdOptions {
        layout,
        role: EtcdPipelineSide::Sink,
        ..options(server, &copy)
    })
    .unwrap();
    ConformanceRig {
        source: Arc::new(EtcdSource::new(&cluster)),
        store: Arc::new(EtcdStore::new(&cluster)),
        control: Some(Arc::new(copied.clone())),
        sink_store: Arc::new(EtcdStore::new(&copied)),
        sink: Arc::new(EtcdSink::new(&copied)),
        pipeline: PipelineId::new(copy.trim_matches('/')),
        write: Box::new(move |all| {
            let stored = |key: &Vec<u8>| [prefix.as_bytes(), key].concat();
            let value = |value: &Vec<u8>| match layout {
                DataLayout::Raw => value.clone(),
                DataLayout::Cluster => etcd::base64(value).into_bytes(),
            };
            server.write(
                &all.iter()
                    .map(|(key, v)| (stored(key), v.as_ref().map(value)))
                    .collect::<Vec<_>>(),
            );
        }),
        rows: RowKind::Items,
        held,
        guard: Box::new(()),
    }
}

mod any_keys {
    use super::*;

    async fn rig() -> ConformanceRig {
        rig_of(etcd::wide(), DataLayout::Raw)
    }

    driftless_testkit::conformance!(@each rig, tail_is_ordered, tail_resumes_exactly, a_dropped_read_loses_nothing,
        an_idle_source_reaches_its_head, another_lineage_is_a_gap, scan_sees_every_key_once, a_scan_resumes_after_any_key, get_returns_existing_keys,
        body_roundtrips_bit_for_bit);
    driftless_testkit::conformance!(@sink rig, except {
        staged_changes_appear_with_their_commit: "a transaction is one request",
        a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a transaction is one request",
    });
}

mod items {
    use super::*;

    async fn rig() -> ConformanceRig {
        rig_of(etcd::wide(), DataLayout::Cluster)
    }

    // Without the tests that need an empty value, which this layout cannot hold.
    driftless_testkit::conformance!(@each rig, scan_sees_every_key_once, a_scan_resumes_after_any_key, get_returns_existing_keys,
        only_one_of_two_concurrent_new_pipelines_gets_the_sink);
    driftless_testkit::conformance!(@sink rig, except {
        staged_changes_appear_with_their_commit: "a transaction is one request",
        a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a transaction is one request",
    });
}

mod the_old_version {
    use super::*;

    async fn rig() -> ConformanceRig {
        rig_of(etcd::old(), DataLayout::Raw)
    }

    // The progress notifications of this version are not valid positions.
    driftless_testkit::conformance!(@each rig, tail_is_ordered, tail_resumes_exactly, a_dropped_read_loses_nothing,
        an_idle_source_reaches_its_head, another_lineage_is_a_gap, get_returns_existing_keys,
        body_roundtrips_bit_for_bit);
    driftless_testkit::conformance!(@sink rig, except {
        staged_changes_appear_with_their_commit: "a transaction is one request",
        a_staging_lane_can_keepalive_or_cannot_be_taken_over: "a transaction is one request",
    });
}

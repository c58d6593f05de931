//! Opens one side of a pipeline in etcd.

pub(crate) mod settings;

use std::sync::Arc;

use driftless_core::convert::Largest;
use driftless_core::endpoint::{Endpoint, Extension, PipelineOptions, Side, settings_of};
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::Finding;
use driftless_core::sink::Sink;
use driftless_core::source::{Fut, Source};
use driftless_core::store::Store;

use crate::endpoint::settings::EtcdSettings;
use crate::{BACKEND, Cluster, EtcdSink, EtcdSource, EtcdStore, Options, Role, check};

pub(crate) fn open(settings: &EtcdSettings, pipeline: &PipelineOptions<'_>, side: Side) -> Result<Endpoint> {
    let [src, dst] = [pipeline.source, pipeline.sink].map(settings_of::<EtcdSettings>);
    let prefix = settings.prefix.as_deref().or(src.and_then(|src| src.prefix.as_deref()));
    let missing = || Error::config("cannot open `dst`: the source topic's keys have no prefix; set `prefix` in `dst`");
    let prefix = prefix.ok_or_else(missing)?;
    let options = Options {
        stream: pipeline.name.to_owned(),
        role: if side == Side::Source { Role::Source } else { Role::Sink },
        prefix: prefix.to_owned(),
        journaled: pipeline.journaled,
        ..settings.options.clone()
    };
    let cluster = Cluster::new(&options).map_err(|error| error.during(format!("open `{side}`")))?;
    let (source, written) = match side {
        Side::Source => (Some(Arc::new(EtcdSource::new(&cluster)) as Arc<dyn Source>), None),
        Side::Sink => (None, Some(Arc::new(EtcdSink::new(&cluster)))),
    };
    let store: Option<Arc<dyn Store>> = Some(Arc::new(EtcdStore::new(&cluster)));
    let place = format!("etcd {} {}", options.peers.join(","), options.prefix);
    let apart = src.zip(dst).is_some_and(|(src, dst)| src.is_apart(dst));
    Ok(Endpoint {
        backend: BACKEND,
        layout: options.layout,
        source,
        sink: written.clone().map(|sink| sink as Arc<dyn Sink>),
        followed: store.clone(),
        store,
        place,
        extension: Arc::new(Prefix { cluster, apart, written }),
    })
}

/// The etcd-specific operations of an endpoint, for one prefix.
struct Prefix {
    cluster: Cluster,
    /// Whether the prefixes of source and destination do not overlap.
    apart: bool,
    /// The sink; `None` if this side is the source.
    written: Option<Arc<EtcdSink>>,
}

impl Extension for Prefix {
    /// Returns the id that the cluster reports. If the prefixes of source and destination do not overlap, appends this
    /// side's prefix. The two sides then have different identities, and may share a cluster.
    fn identity(&self) -> Fut<'_, Option<String>> {
        Box::pin(async {
            let live = self.cluster.live().await?;
            let number = match self.cluster.current_id().await {
                // The user may not read the prefix. A later request reports that with a clearer error.
                Err(error) if error.fault() == Fault::Refused => live.cluster,
                number => number?,
            };
            let prefix = if self.apart { self.cluster.options().prefix.as_str() } else { "" };
            Ok(Some(format!("etcd/{number:016x}{prefix}")))
        })
    }

    fn part(&self) -> &str {
        &self.cluster.options().prefix
    }

    fn limit(&self) -> Option<&'static str> {
        Some("1.5 MiB, unless `etcd_max_client_msg_size_bytes` names the --max-request-bytes of the cluster")
    }

    fn largest(&self) -> Largest {
        self.written.as_ref().map(|sink| sink.records().largest()).unwrap_or_default()
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async { Ok(Box::pin(check::look(self.cluster.options())).await) })
    }
}

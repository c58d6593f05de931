//! Reads the key `type` of `src` and `dst`, which selects the backend. The backend itself reads the other keys.

use std::sync::Arc;

use driftless_core::endpoint::{BackendRegistration, EndpointSettings, PipelineSide};
use driftless_core::error::Result;
use driftless_core::model::DatasetKind;
use driftless_core::yaml::ConfigSection;
use driftless_teleport::init::{ACTIVE_ACTIVE, NEW_TABLE};

use crate::config::unreadable_source::{UNKNOWN, UnreadableSource};
use crate::registry::{BackendRegistry, HAS_ALL_BACKENDS};

/// The type of a pipeline's `dst`: settings, or settings that may be absent.
pub trait DestinationSettingsField {
    /// Returns the settings of the destination, if there is one.
    fn settings(&self) -> Option<&dyn EndpointSettings>;
}

impl DestinationSettingsField for Arc<dyn EndpointSettings> {
    fn settings(&self) -> Option<&dyn EndpointSettings> {
        Some(&**self)
    }
}

impl DestinationSettingsField for Option<Arc<dyn EndpointSettings>> {
    fn settings(&self) -> Option<&dyn EndpointSettings> {
        self.as_deref()
    }
}

/// Reads one side of a pipeline. One that `may_be_lost` needs only its `layout`.
pub(super) fn read(
    pipeline: &ConfigSection<'_>,
    side: PipelineSide,
    registry: &BackendRegistry,
    may_be_lost: bool,
) -> Result<Arc<dyn EndpointSettings>> {
    let (name, what) = match side {
        PipelineSide::Source => ("src", "the backend that the changes come from"),
        PipelineSide::Sink => ("dst", "the backend that the changes go to"),
    };
    let node = pipeline
        .own(name)
        .ok_or_else(|| pipeline.missing(name, what))?;
    let keys = ConfigSection::new(pipeline.context, name, node)?;
    let words = [
        ("teleport", DatasetKind::Cluster),
        ("raw", DatasetKind::Raw),
        ("audit", DatasetKind::Audit),
    ];
    let dataset = keys.choice("layout", &words);
    let backend = match backend(&keys, registry) {
        Err(error) if may_be_lost => {
            return UnreadableSource::instead(&UNKNOWN, dataset?.unwrap_or_default(), error);
        }
        backend => backend?,
    };
    let dataset = dataset?.unwrap_or_default();

    // Teleport's `storage:` section also has these keys, and users may copy that section whole.
    keys.accept(&[
        "audit_events_uri",
        "audit_sessions_uri",
        "audit_retention_period",
        "retention_period",
        "region",
        "use_fips_endpoint",
    ]);
    keys.accept(NEW_TABLE);
    if dataset == DatasetKind::Audit && backend.events.is_none() {
        let what = "can be `audit` only for dynamodb, files, firestore and postgresql; Teleport keeps no \
         audit events in this backend";
        return Err(keys.wrong("layout", what));
    }
    match (backend.read)(keys, side, dataset) {
        // The settings of a topic say which pipelines there are.
        Err(error) if may_be_lost && backend.backend.0 != "kafka" => {
            UnreadableSource::instead(backend, dataset, error)
        }
        read => read,
    }
}

/// Reads the key `type`.
fn backend(
    keys: &ConfigSection<'_>,
    registry: &BackendRegistry,
) -> Result<&'static BackendRegistration> {
    let kind = keys.required("type", &types(registry))?;
    if ACTIVE_ACTIVE.contains(&kind.as_str()) {
        return Err(keys.wrong(
            "type",
            format!("is {kind}, which is active in several regions by itself; driftless does not replicate it"),
        ));
    }
    if let Some(backend) = registry.find(&kind) {
        return Ok(backend);
    }

    let lacking = if HAS_ALL_BACKENDS {
        ""
    } else {
        "; this build of driftless lacks some backends"
    };
    let what = format!(
        "is not a type of backend that driftless knows; it must be {}{lacking}",
        types(registry)
    );
    Err(keys.wrong("type", what))
}

/// Returns the supported types, for messages.
fn types(registry: &BackendRegistry) -> String {
    let names = registry.names();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => names.join(""),
    }
}

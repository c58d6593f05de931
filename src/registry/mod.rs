//! The backends of this build, and the converters between them.

#[cfg(all(
    test,
    feature = "dynamodb",
    feature = "etcd",
    feature = "postgresql",
    feature = "sqlite"
))]
mod tests;

use std::sync::Arc;

use driftless_core::convert::column_reader::ColumnReader;
use driftless_core::convert::{AuditEventCodec, ItemCodec, ItemSizeLimit, RowConverter};
use driftless_core::damage_policy::{DamagePolicy, RawDamagePolicy};
use driftless_core::endpoint::{BackendRegistration, EndpointSettings};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, DataLayout};
use driftless_teleport::damage_policy::ClusterDamagePolicy;
use driftless_teleport::item_converter::ItemConverter;

/// The backends of this build, in the order in which messages name them.
const ALL: &[BackendRegistration] = &[
    #[cfg(feature = "sqlite")]
    driftless_sqlite::REGISTRATION,
    #[cfg(feature = "postgresql")]
    driftless_postgres::REGISTRATION,
    #[cfg(feature = "etcd")]
    driftless_etcd::REGISTRATION,
    #[cfg(feature = "dynamodb")]
    driftless_dynamodb::REGISTRATION,
    #[cfg(feature = "firestore")]
    driftless_firestore::REGISTRATION,
    #[cfg(feature = "files")]
    driftless_files::REGISTRATION,
    #[cfg(feature = "kafka")]
    driftless_kafka::REGISTRATION,
];

/// The backends that a configuration file can name with `type`. The default has those of this build.
#[derive(Clone)]
pub struct BackendRegistry(Vec<&'static BackendRegistration>);

impl Default for BackendRegistry {
    fn default() -> Self {
        Self(ALL.iter().collect())
    }
}

impl BackendRegistry {
    /// Adds a backend. It replaces one of the same name.
    #[must_use]
    pub fn with(mut self, backend: &'static BackendRegistration) -> Self {
        self.0.retain(|known| known.backend != backend.backend);
        self.0.push(backend);
        self
    }

    pub(crate) fn find(&self, kind: &str) -> Option<&'static BackendRegistration> {
        self.0
            .iter()
            .copied()
            .find(|one| one.backend.0 == kind || one.aliases.contains(&kind))
    }

    pub(crate) fn names(&self) -> Vec<&'static str> {
        self.0.iter().map(|one| one.backend.0).collect()
    }
}

/// Whether this build has every backend.
pub(crate) const HAS_ALL_BACKENDS: bool = cfg!(all(
    feature = "sqlite",
    feature = "postgresql",
    feature = "etcd",
    feature = "dynamodb",
    feature = "firestore",
    feature = "files",
    feature = "kafka"
));

/// Like [`Checkpoint::is_ahead_of`], for two readers that have not begun at the same snapshot position.
pub(crate) fn is_ahead_of_other_reader(one: &Checkpoint, other: &Checkpoint) -> bool {
    #[cfg(feature = "dynamodb")]
    if one
        .iter()
        .any(|(shard, at)| driftless_dynamodb::is_ahead_without_record(shard, at, other.get(shard)))
    {
        return true;
    }
    one.is_ahead_of(other)
}

/// Returns the converter from the backend `from` to the backend `to`. `largest` is the size of the largest item
/// that the sink takes.
///
/// # Errors
/// Config if `layout` does not allow this pair of backends.
pub(crate) fn converter(
    from: &BackendRegistration,
    to: &BackendRegistration,
    layout: DataLayout,
    largest: &ItemSizeLimit,
) -> Result<Arc<dyn RowConverter>> {
    let source = from.backend;
    let sink = to.backend;
    if layout == DataLayout::Cluster {
        let source_codec = (from.codec)(largest)?;
        let sink_codec = (to.codec)(largest)?;
        return Ok(Arc::new(ItemConverter::new(
            source_codec,
            sink_codec,
            source == sink,
        )));
    }
    let raw = to.raw.filter(|_| source == sink).ok_or_else(|| {
        let what =
            "`layout: raw` needs the same backend on both sides: postgresql, etcd or dynamodb";
        Error::config(format!("cannot copy from {source} to {sink}: {what}"))
    })?;
    Ok(raw(largest))
}

/// Returns the policy for the rows of `source` alone, as a journal has them. It also counts `more_kinds`.
///
/// # Errors
/// Those of [`converter`].
pub(crate) fn damage_policy(
    source: &dyn EndpointSettings,
    more_kinds: &[String],
) -> Result<Arc<dyn DamagePolicy>> {
    let backend = source.registration();
    Ok(match source.layout() {
        DataLayout::Cluster => Arc::new(ClusterDamagePolicy::new(
            [codec(source)?, codec(source)?],
            more_kinds.to_vec(),
        )),
        DataLayout::Raw => Arc::new(RawDamagePolicy(converter(
            backend,
            backend,
            DataLayout::Raw,
            &ItemSizeLimit::default(),
        )?)),
    })
}

/// Returns the functions that read and change Teleport's items as `side` stores them.
///
/// # Errors
/// Those of the backend's [`BackendRegistration::codec`].
pub(crate) fn codec(side: &dyn EndpointSettings) -> Result<Arc<dyn ItemCodec>> {
    (side.registration().codec)(&ItemSizeLimit::default())
}

/// Returns what shows the raw rows of a `backend` for which there are no settings, as in a backup that is read alone.
pub(crate) fn columns(backend: &BackendRegistration) -> Option<Arc<dyn ColumnReader>> {
    match backend.backend {
        #[cfg(feature = "postgresql")]
        driftless_postgres::BACKEND => {
            Some(Arc::new(driftless_postgres::PostgresColumnReader::default()))
        }
        #[cfg(feature = "dynamodb")]
        driftless_dynamodb::BACKEND => {
            Some(Arc::new(driftless_dynamodb::DynamoColumnReader::default()))
        }
        #[cfg(feature = "etcd")]
        driftless_etcd::BACKEND => Some(Arc::new(
            driftless_core::convert::column_reader::ItemColumns(driftless_etcd::row_body::to_item),
        )),
        _ => None,
    }
}

/// Returns the functions that read and write Teleport's audit events in the rows of `side`.
///
/// # Errors
/// Bug if the backend holds no audit events.
pub(crate) fn events(side: &dyn EndpointSettings) -> Result<Arc<dyn AuditEventCodec>> {
    let backend = side.backend();
    let codec = side.registration().events;
    codec.ok_or_else(|| Error::bug(format!("cannot read audit events: {backend} holds none")))?()
}

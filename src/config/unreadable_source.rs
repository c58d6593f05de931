//! A `src` whose settings cannot be read any more, as when its secret went with its region.

use std::borrow::Cow;
use std::sync::Arc;

use driftless_core::convert::{ItemBodyEditor, ItemCodec};
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, settings_of,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    BackendItem, BackendName, DataLayout, DatasetKind, RowChange, UnixMicros,
};

/// The backend of a `src` whose `type` cannot be read, on a machine that has no journal of it.
pub(crate) static UNKNOWN: BackendRegistration = BackendRegistration {
    backend: BackendName("an unknown backend"),
    aliases: &[],
    read: |_, _, _| unknown_type(),
    codec: |_| Ok(Arc::new(RejectingRowCodec)),
    raw: None,
    events: Some(unknown_type),
};

fn unknown_type<T>() -> Result<T> {
    Err(Error::config(
        "cannot read the source's items: its backend is unknown; correct `type` in `src`",
    ))
}

/// Has the backend and the layout that the file names, and no address. Every request fails.
#[derive(Clone, Debug)]
pub(crate) struct UnreadableSource {
    registration: &'static BackendRegistration,
    dataset: DatasetKind,
    why: String,
}

impl UnreadableSource {
    /// Returns the settings of a source that `error` has kept from being read.
    ///
    /// # Errors
    /// `error`, for a raw source: only its settings say which tables or keys the replica has.
    pub(super) fn instead(
        registration: &'static BackendRegistration,
        dataset: DatasetKind,
        error: Error,
    ) -> Result<Arc<dyn EndpointSettings>> {
        if dataset == DatasetKind::Raw {
            return Err(error);
        }

        tracing::warn!(%error, "going on without `src`");
        Ok(Arc::new(Self {
            registration,
            dataset,
            why: error.to_string(),
        }))
    }

    /// Returns `source` with the backend that it turns out to have, if that was [`UNKNOWN`].
    pub(super) fn identified(
        source: &dyn EndpointSettings,
        registration: &'static BackendRegistration,
    ) -> Option<Arc<dyn EndpointSettings>> {
        let source =
            settings_of::<Self>(source).filter(|source| source.backend() == UNKNOWN.backend)?;
        Some(Arc::new(Self {
            registration,
            ..source.clone()
        }))
    }

    /// Whether `source` is one.
    pub(crate) fn is(source: &dyn EndpointSettings) -> bool {
        settings_of::<Self>(source).is_some()
    }
}

impl EndpointSettings for UnreadableSource {
    fn registration(&self) -> &'static BackendRegistration {
        self.registration
    }

    fn layout(&self) -> DataLayout {
        self.dataset.layout()
    }

    fn is_audit(&self) -> bool {
        self.dataset == DatasetKind::Audit
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        Self::is(other) && other.backend() == self.backend() && other.dataset() == self.dataset
    }

    fn same_store(&self, _: &dyn EndpointSettings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<OpenedSource> {
        Ok(OpenedSource::lost(format!(
            "{} at an unknown address",
            self.backend()
        )))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<OpenedSink> {
        Err(Error::config(&self.why))
    }
}

/// Refuses every row. Such a source delivers none.
struct RejectingRowCodec;

impl ItemBodyEditor for RejectingRowCodec {
    fn expires(&self, _: RowChange<'_>) -> Result<Option<bool>> {
        unknown_type()
    }

    fn value<'a>(&self, _: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        unknown_type()
    }

    fn rewrite(
        &self,
        _: RowChange<'_>,
        _: Option<&[u8]>,
        _: Option<&[u8]>,
        _: &mut Vec<u8>,
    ) -> Result<bool> {
        unknown_type()
    }
}

impl ItemCodec for RejectingRowCodec {
    fn item(&self, _: RowChange<'_>) -> Result<BackendItem> {
        unknown_type()
    }

    fn encode(
        &self,
        _: RowChange<'_>,
        _: &BackendItem,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<()> {
        unknown_type()
    }

    fn expired(&self, _: RowChange<'_>, _: UnixMicros) -> Result<bool> {
        unknown_type()
    }

    fn same(&self, _: RowChange<'_>, _: RowChange<'_>) -> Result<bool> {
        unknown_type()
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        unknown_type()
    }

    /// Allows no rounding.
    fn unit(&self) -> i128 {
        1
    }

    fn holds_revision(&self, _: &[u8]) -> bool {
        false
    }
}

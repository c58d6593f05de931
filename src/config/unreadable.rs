//! A `src` whose settings cannot be read any more, as when its secret went with its region.

use std::sync::Arc;

use driftless_core::endpoint::{
    PipelineOptions, Registration, Settings, SinkEndpoint, SourceEndpoint, settings_of,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Dataset, Layout};

/// Has the backend and the layout that the file names, and no address. Every request fails.
#[derive(Debug)]
pub(crate) struct UnreadableSource {
    registration: &'static Registration,
    dataset: Dataset,
    why: String,
}

impl UnreadableSource {
    /// Returns the settings of a source that `error` has kept from being read.
    ///
    /// # Errors
    /// `error`, for a raw source: only its settings say which tables or keys the replica has.
    pub(super) fn instead(
        registration: &'static Registration,
        dataset: Dataset,
        error: Error,
    ) -> Result<Arc<dyn Settings>> {
        if dataset == Dataset::Raw {
            return Err(error);
        }

        tracing::warn!(%error, "going on without `src`");
        Ok(Arc::new(Self {
            registration,
            dataset,
            why: error.to_string(),
        }))
    }

    /// Whether `source` is one.
    pub(crate) fn is(source: &dyn Settings) -> bool {
        settings_of::<Self>(source).is_some()
    }
}

impl Settings for UnreadableSource {
    fn registration(&self) -> &'static Registration {
        self.registration
    }

    fn layout(&self) -> Layout {
        self.dataset.layout()
    }

    fn is_audit(&self) -> bool {
        self.dataset == Dataset::Audit
    }

    fn equals(&self, other: &dyn Settings) -> bool {
        Self::is(other) && other.backend() == self.backend() && other.dataset() == self.dataset
    }

    fn same_store(&self, _: &dyn Settings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
        Ok(SourceEndpoint::lost(format!(
            "{} at an unknown address",
            self.backend()
        )))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
        Err(Error::config(&self.why))
    }
}

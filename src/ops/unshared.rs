//! Replaces `shared.rs` in a build without the journal: each pipeline reads its source itself.

use std::convert::Infallible;
use std::future::Ready;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, Finding};
use driftless_core::source::Source;

use crate::config::{Config, Pipeline};
use crate::ops::route::Followed;

/// Returns false: this build has no journal.
pub fn is_journaled(_: &Pipeline) -> bool {
    false
}

/// Returns false: this build has no journal.
pub fn is_relayed(_: &Pipeline) -> bool {
    false
}

/// The share of the setting `memory` that a pipeline may use for changes.
pub struct Memory {
    /// The pipeline's share, in bytes.
    pub pipeline: usize,
}

impl Memory {
    /// Returns the share of a pipeline, which is the same for all.
    pub fn of(config: &Config, _: &Pipeline) -> Self {
        Self { pipeline: config.memory_of_one() }
    }
}

/// Returns no findings, because there is no journal to check.
pub fn findings(_: &Config, _: &Pipeline) -> Vec<Finding> {
    Vec::new()
}

/// Returns `None`: this build has no journal.
///
/// # Errors
/// Never.
pub fn captured(_: &Config, _: &Pipeline) -> Result<Option<Checkpoint>> {
    Ok(None)
}

/// Returns the pipeline's own name, because it shares no reader.
pub fn leader<'c>(_: &Config, pipeline: &'c Pipeline) -> &'c str {
    &pipeline.name
}

/// A reader of a source for several pipelines. It cannot exist in this build.
pub struct Reader(Infallible);

impl Reader {
    /// Fails, because there is no journal.
    ///
    /// # Errors
    /// Always. No caller gets here, because no pipeline has a journal.
    pub fn new(_: &Config, _: &Pipeline, _: &str, _: Followed) -> Result<Self> {
        Err(Error::bug("cannot open a journal: this build lacks the feature `journal`"))
    }

    /// Fails, because there is no journal.
    ///
    /// # Errors
    /// Always.
    pub fn alone(_: &Config, _: &Pipeline, _: &str, _: Followed) -> Result<Self> {
        Err(Error::config("cannot capture a source: this build of driftless lacks the feature `journal`"))
    }

    /// Never runs, because no reader exists.
    pub fn capture(&self) -> Ready<Result<Infallible>> {
        match self.0 {}
    }

    /// Never runs, because no reader exists.
    pub fn source(&self, _: &str) -> Arc<dyn Source> {
        match self.0 {}
    }

    /// Never runs, because no reader exists.
    pub fn stop(&self) -> Ready<Result<()>> {
        match self.0 {}
    }
}

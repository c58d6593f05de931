//! What a backend tells a program about itself.

use std::sync::Arc;

use super::{EndpointSettings, PipelineSide};
use crate::convert::{AuditEventCodec, ItemCodec, ItemSizeLimit, RowConverter};
use crate::error::Result;
use crate::model::{BackendName, DatasetKind};
use crate::yaml::ConfigSection;

/// Creates a converter for `layout: raw`. The argument is the size of the largest item that the destination takes.
pub type RawConverter = fn(&ItemSizeLimit) -> Arc<dyn RowConverter>;

/// Reads the keys of a side, except `type` and `layout`.
pub type ReadSettings =
    fn(ConfigSection<'_>, PipelineSide, DatasetKind) -> Result<Arc<dyn EndpointSettings>>;

/// Creates the codec for `layout: audit`.
pub type EventCodec = fn() -> Result<Arc<dyn AuditEventCodec>>;

/// A backend's entry in a program's list of backends: its name, and the functions that create its settings and codecs.
#[derive(Debug)]
pub struct BackendRegistration {
    /// The backend's name, which is also its `type` in the configuration.
    pub backend: BackendName,
    /// Other values of `type` that mean this backend.
    pub aliases: &'static [&'static str],
    /// Reads the settings of one side from its keys in the configuration.
    pub read: ReadSettings,
    /// Creates the codec, which reads and writes a cluster's items as this backend stores them. The argument is the
    /// size of the largest item that the destination takes. Fails if the backend holds no state.
    pub codec: fn(&ItemSizeLimit) -> Result<Arc<dyn ItemCodec>>,
    /// Creates the converter for `layout: raw`; `None` if this backend does not support that layout.
    pub raw: Option<RawConverter>,
    /// Creates the codec for `layout: audit`; `None` if a cluster stores no audit events in this backend.
    pub events: Option<EventCodec>,
}

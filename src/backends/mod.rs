//! The backends, one folder for each. A backend's code uses neither the engine nor another backend. Other code reaches
//! the backends only through the list [`ALL`].
//!
//! What backends have in common: [`endpoint`] is what the commands know about a side of a pipeline, [`converters`]
//! converts items between backends, [`conditional`] is the sink of every store with small transactions, and [`tail`]
//! passes on changes that a background task reads from a source.

#[cfg(any(feature = "dynamodb", feature = "etcd"))]
pub mod conditional;
pub mod converters;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
pub mod endpoint;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod memory;
#[cfg(feature = "postgresql")]
pub mod postgres;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(any(feature = "dynamodb", feature = "etcd"))]
pub mod tail;

use std::sync::Arc;

use self::converters::Codec;
use self::endpoint::{Settings, Side};
use crate::convert::{Converter, Events, Largest};
use crate::error::{Error, Result};
use crate::model::Backend;
use crate::yaml::Section;

/// The backends of this build, in the order in which messages name them.
pub(crate) const ALL: &[Registration] = &[
    #[cfg(feature = "sqlite")]
    sqlite::REGISTRATION,
    #[cfg(feature = "postgresql")]
    postgres::REGISTRATION,
    #[cfg(feature = "etcd")]
    etcd::REGISTRATION,
    #[cfg(feature = "dynamodb")]
    dynamodb::REGISTRATION,
    #[cfg(feature = "kafka")]
    kafka::REGISTRATION,
];

/// Whether this build has every backend.
pub(crate) const HAS_ALL_BACKENDS: bool =
    cfg!(all(feature = "sqlite", feature = "postgresql", feature = "etcd", feature = "dynamodb", feature = "kafka"));

/// Creates a converter for `layout: raw`. The argument is the size of the largest item that the destination takes.
pub(crate) type RawConverter = fn(&Largest) -> Arc<dyn Converter>;

/// Creates the codec for `layout: audit`.
pub(crate) type EventCodec = fn() -> Result<Arc<dyn Events>>;

/// A backend's entry in [`ALL`]: its name, and the functions that create its settings and codecs.
pub(crate) struct Registration {
    /// The backend's name, which is also its `type` in the configuration.
    pub backend: Backend,
    /// Other values of `type` that mean this backend.
    pub aliases: &'static [&'static str],
    /// Reads the settings of one side from its keys in the configuration.
    pub read: fn(Section<'_>, Side) -> Result<Arc<dyn Settings>>,
    /// Creates the codec, which reads and writes Teleport's items as this backend stores them. The argument is the size
    /// of the largest item that the destination takes.
    pub codec: fn(&Largest) -> Result<Arc<dyn Codec>>,
    /// Creates the converter for `layout: raw`; `None` if this backend does not support that layout.
    pub raw: Option<RawConverter>,
    /// Creates the codec for `layout: audit`; `None` if Teleport stores no audit events in this backend.
    pub events: Option<EventCodec>,
}

impl Registration {
    /// Returns the registration of `backend`.
    ///
    /// # Errors
    /// Bug if the backend is not registered, such as the memory backend.
    pub fn of(backend: Backend) -> Result<&'static Self> {
        let found = ALL.iter().find(|registration| registration.backend == backend);
        found.ok_or_else(|| Error::bug(format!("cannot use backend {backend}: it is not registered")))
    }
}

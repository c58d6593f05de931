//! A source without a server, which delivers past states from a journal.

use std::sync::Arc;

use super::{Endpoint, Settings, Special};
use crate::model::Finding;
use crate::source::{Fut, Source};
use crate::store::Store;

/// Returns an opened source that delivers past states of the configured one. `source` and `store` read them without the
/// server. `place` is the name in messages. `settings` gives only the backend and the layout.
pub fn past(settings: &dyn Settings, place: String, source: Arc<dyn Source>, store: Arc<dyn Store>) -> Endpoint {
    let (backend, layout) = (settings.backend(), settings.layout());
    let (source, followed) = (Some(source), Some(Arc::clone(&store)));
    Endpoint { backend, layout, source, sink: None, store: Some(store), followed, place, special: Arc::new(Gone) }
}

/// Answers [`Special`] requests to a source that [`past`] returned. It has no server, so every answer is empty.
struct Gone;

impl Special for Gone {
    fn identity(&self) -> Fut<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

//! The source of `replay` and `restore`. It reads past states from a journal, and has no server.

use std::sync::Arc;

use super::{Endpoint, Extension, Settings};
use crate::model::Finding;
use crate::source::{Fut, Source};
use crate::store::Store;

/// Returns an endpoint whose `source` and `store` read past states from a journal, without the source's server. `place`
/// is the endpoint's name in messages. `settings` gives only the backend and the layout.
pub fn past(settings: &dyn Settings, place: String, source: Arc<dyn Source>, store: Arc<dyn Store>) -> Endpoint {
    let (backend, layout) = (settings.backend(), settings.layout());
    let (source, followed) = (Some(source), Some(Arc::clone(&store)));
    Endpoint { backend, layout, source, sink: None, store: Some(store), followed, place, extension: Arc::new(NoServer) }
}

/// The [`Extension`] of an endpoint that [`past`] returns. That endpoint has no server, so every answer is empty.
struct NoServer;

impl Extension for NoServer {
    fn identity(&self) -> Fut<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

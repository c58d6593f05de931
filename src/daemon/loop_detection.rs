//! Detects the *opposite pipeline*: if a pipeline copies from A to B, the opposite pipeline copies from B to A.
//!
//! Each of the two pipelines would copy the other's writes back, so rows would loop forever. A pipeline therefore
//! refuses to start while the opposite pipeline runs. But after an outage, both may start at the same time. So one of
//! the two pipelines repeats the check while it runs. Invariant: if both pipelines run, only one of them stops.

use driftless_core::error::{Error, ErrorKind, Result};

use crate::pipeline::open_pipeline::OpenPipeline;

/// Returns the destination's identity if this pipeline must watch for the opposite pipeline. Only one of the two
/// pipelines watches: the pipeline whose source has the greater identity.
async fn identity_to_watch(route: &OpenPipeline) -> Result<Option<String>> {
    if route.pipeline.src.backend() != route.pipeline.dst.backend() || route.source.slot.is_none() {
        return Ok(None);
    }
    let source = route.source.inspector.identity().await?;
    let sink = route.sink.inspector.identity().await?;
    Ok(sink.filter(|sink| source.is_some_and(|source| source > *sink)))
}

/// Waits until the opposite pipeline runs, and returns an error that names it. Retries if a side does not answer. Never
/// returns if this pipeline need not watch; see [`identity_to_watch`].
pub(crate) async fn wait_for_opposite(route: &OpenPipeline) -> Error {
    let place = loop {
        match identity_to_watch(route).await {
            Ok(Some(place)) => break place,
            Ok(None) => std::future::pending().await,
            Err(_) => tokio::time::sleep(route.timing.periods.opposite).await,
        }
    };
    loop {
        tokio::time::sleep(route.timing.periods.opposite).await;
        match route.refuse_opposite(&place).await {
            Err(error) if error.kind() == ErrorKind::Config => return error,
            _ => {}
        }
    }
}

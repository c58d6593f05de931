//! `check` for objects: whether both sides can be used, and what the copy will cost.

use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, FindingSeverity};
use driftless_objects::config_keys::{ObjectEndpointSettings, ObjectLocation};
use driftless_objects::object_layout::ObjectLayout;
use driftless_objects::object_storage::find;
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use driftless_objects::object_transfer::requests;
use driftless_objects::sync_pass::ObjectSyncCounts;

use crate::objects::{OpenObjectPipeline, warnings};

#[cfg(feature = "buckets")]
use crate::config::ObjectPipelineConfig;

/// LIMIT: how long `check` counts objects. In that time S3 lists about 100 000.
const COUNTING: Duration = Duration::from_secs(30);
/// Objects in one page of a bucket's listing.
const PAGE: u64 = 1_000;

/// Fails if the source does not exist, or if symbolic links make the two sides overlap.
pub(crate) async fn refuse_sides(route: &OpenObjectPipeline) -> Result<()> {
    let [source, sink] = [&route.pipeline.src, &route.pipeline.dst].map(resolved);
    if source.overlaps(&sink) {
        return Err(Error::config(format!(
            "cannot open {sink}: `dst` overlaps `src`; choose another destination"
        )));
    }
    let src = &route.pipeline.src;
    let missing = || {
        Error::refused(format!(
            "cannot open {src}: it does not exist; check `uri` in `src`"
        ))
    };
    route
        .copier
        .source
        .exists()
        .await?
        .then_some(())
        .ok_or_else(missing)
}

/// Returns the settings of a side, with the symbolic links in its folder's path resolved. Leaves the part of the path
/// that does not exist yet unchanged.
fn resolved(side: &ObjectEndpointSettings) -> ObjectEndpointSettings {
    let ObjectLocation::Folder(path) = &side.location else {
        return side.clone();
    };
    let real = path.ancestors().find_map(|there| {
        Some(
            there
                .canonicalize()
                .ok()?
                .join(path.strip_prefix(there).ok()?),
        )
    });
    ObjectEndpointSettings {
        location: ObjectLocation::Folder(real.unwrap_or_else(|| path.clone())),
        ..side.clone()
    }
}

/// Returns all findings of a pipeline, each with its side. Changes nothing.
pub(crate) async fn check(route: &OpenObjectPipeline) -> Vec<(&'static str, CheckFinding)> {
    let mut all = Vec::from_iter(
        route
            .local
            .may_make()
            .err()
            .map(|error| ("", CheckFinding::of_error(&error))),
    );
    let source = refuse_sides(route).await;
    all.extend(
        source
            .as_ref()
            .err()
            .map(|error| ("src", CheckFinding::of_error(error))),
    );
    let sink = route
        .copier
        .sink
        .findings()
        .await
        .unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]);
    let is_sound = source.is_ok()
        && sink
            .iter()
            .all(|finding| finding.level != FindingSeverity::Error);
    all.extend(sink.into_iter().map(|finding| ("dst", finding)));
    if is_sound {
        let source = &*route.copier.source;
        let sink = &*route.copier.sink;
        for (side, found) in [
            ("src", source.source_findings().await),
            ("dst", sink.lacking(source).await),
        ] {
            let found = found.unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]);
            all.extend(found.into_iter().map(|finding| (side, finding)));
        }

        let found = cost(route)
            .await
            .unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]);
        all.extend(found.into_iter().map(|finding| ("", finding)));
    }
    #[cfg(feature = "buckets")]
    if route.copier.layout != ObjectLayout::Raw {
        let ObjectPipelineConfig { src, dst, .. } = &route.pipeline;
        all.extend(
            driftless_objects::bucket::iam_policy::replication(src, dst)
                .map(|finding| ("", finding)),
        );
    }
    all
}

/// Counts the objects that a copy would transfer. Reads one byte of the source, to test the permission.
async fn cost(route: &OpenObjectPipeline) -> Result<Vec<CheckFinding>> {
    let copier = &route.copier;
    let mut tally = ObjectSyncCounts::default();
    let counting = route.pass(
        ObjectSyncMode {
            writes: false,
            contents: false,
            since: None,
        },
        &mut tally,
        &|_| {},
    );
    let is_counted = tokio::time::timeout(COUNTING, counting)
        .await
        .ok()
        .transpose()?
        .is_some();
    // This only tests access, so ignore a transient error, as from a file that changes during the read.
    if let Some(name) = tally.missing.names.first()
        && let Some(object) = find(&*copier.source, name).await?
        && let Err(error) = copier.source.open(&object, object.size.min(1)).await
        && !error.kind().is_transient()
    {
        return Err(error);
    }
    let at_least = if is_counted { "" } else { "at least " };
    let listed = &tally.listed;
    let missing = &tally.missing;
    let mut what = format!(
        "the source has {at_least}{} objects; the replica lacks {at_least}{} of them, with {:.1} MiB",
        listed.objects,
        missing.objects,
        missing.bytes as f64 / f64::from(1 << 20)
    );
    let buckets = [&route.pipeline.src, &route.pipeline.dst]
        .map(|side| u64::from(!matches!(side.location, ObjectLocation::Folder(_))));
    if let buckets @ 1.. = buckets[0] + buckets[1] {
        let copy = requests(missing.objects, missing.bytes) * buckets;
        let listing = listed.objects.div_ceil(PAGE).max(1) * buckets;
        what +=
            &format!("; their copy takes about {copy} requests, and each full listing {listing}");
    }
    let warnings = warnings(&tally)
        .into_iter()
        .map(|what| CheckFinding::warning(what, ""));
    let is_empty = is_counted && listed.objects == 0 && copier.layout != ObjectLayout::Raw;
    let counts = match is_empty {
        true => CheckFinding::warning(
            "the source has no objects",
            "unless the cluster is new, check `uri` and `layout`",
        ),
        false => CheckFinding::note(what),
    };
    Ok(warnings.chain([counts]).collect())
}

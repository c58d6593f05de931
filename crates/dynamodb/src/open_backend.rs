//! Opens a side of a pipeline that is a DynamoDB table.

use std::sync::Arc;

use driftless_core::convert::ItemSizeLimit;
use driftless_core::endpoint::{
    BackendInspector, EndpointSummary, GlobalTableReplicas, ItemSizeLimitProbe, NewConnectionProbe,
    OpenedSink, OpenedSource, PipelineOptions, settings_of,
};
use driftless_core::model::{CheckFinding, Checkpoint, DataLayout, SourceTable};
use driftless_core::polling_source;
use driftless_core::source::BoxedFuture;
use serde_json::Value;

use crate::{
    DynamoOptions, DynamoPipelineSide, DynamoSink, DynamoSource, DynamoStore, DynamoTableClient,
    capacity_units, describe_table, iam_policy, preflight_checks, server_clock,
};

pub(crate) fn source(settings: &DynamoOptions, pipeline: &PipelineOptions<'_>) -> OpenedSource {
    let access = access(
        settings,
        pipeline,
        DynamoPipelineSide::Source,
        u32::try_from(pipeline.readers).unwrap_or(u32::MAX),
    );
    let source = Arc::new(DynamoSource::new(&access));
    let store = polling_source::observed(settings.place(), Arc::new(DynamoStore::new(&access)));
    OpenedSource {
        policy: Some(iam_policy::policy(&options_in_region(&access))),
        inspector: Arc::new(DynamoInspector { access }),
        ..OpenedSource::new(settings.place(), source, store)
    }
}

pub(crate) fn sink(settings: &DynamoOptions, pipeline: &PipelineOptions<'_>) -> OpenedSink {
    let access = access(settings, pipeline, DynamoPipelineSide::Sink, 1);
    let sink = Arc::new(DynamoSink::new(&access));
    let store = Arc::new(DynamoStore::new(&access));
    let capacity = ItemSizeLimitProbe {
        limit: "DynamoDB accepts items of at most 400 KiB, with keys of at most 1016 bytes in UTF-8",
        largest: ItemSizeLimit::default(),
        unit_price: Some(crate::cost_estimate::WRITE_UNIT),
        write_units: Some(|key, body| {
            Ok(capacity_units::size(key, body)?
                .map_or(0, |size| capacity_units::of_item(size as u64)))
        }),
    };
    let options = options_in_region(&access);
    OpenedSink {
        control: Some(Arc::new(access.clone())),
        scratch: Some(Arc::new(access.clone())),
        part: settings.table.clone(),
        policy: Some(iam_policy::policy(&options)),
        server_policy: Some(iam_policy::server_policy(&options)),
        capacity: Some(capacity),
        inspector: Arc::new(DynamoInspector { access }),
        ..OpenedSink::new(settings.place(), sink, store)
    }
}

fn access(
    settings: &DynamoOptions,
    pipeline: &PipelineOptions<'_>,
    role: DynamoPipelineSide,
    readers: u32,
) -> DynamoTableClient {
    let heartbeat_prefix =
        (settings.layout == DataLayout::Cluster).then_some(pipeline.heartbeat_prefix);
    let source = settings_of::<DynamoOptions>(pipeline.source)
        .filter(|_| role == DynamoPipelineSide::Sink)
        .cloned()
        .map(Box::new);
    let manage_stream = pipeline.manage.stream;
    let pipeline = pipeline.name.to_owned();
    DynamoTableClient::new(&DynamoOptions {
        pipeline,
        role,
        readers,
        manage_stream,
        heartbeat_prefix,
        source,
        ..settings.clone()
    })
}

/// Returns the options for an IAM policy. Its ARNs contain the region, so a region that is set only in the
/// environment is filled in.
fn options_in_region(access: &DynamoTableClient) -> DynamoOptions {
    let mut options = access.options().clone();
    if options.region.is_none() && options.profile.is_none() {
        let named = |name: &str| std::env::var(name).ok().filter(|region| !region.is_empty());
        options.region = named("AWS_REGION").or_else(|| named("AWS_DEFAULT_REGION"));
    }
    options
}

/// Implements [`BackendInspector`] for one table.
struct DynamoInspector {
    access: DynamoTableClient,
}

impl BackendInspector for DynamoInspector {
    fn log_in(&self) -> BoxedFuture<'_, NewConnectionProbe> {
        Box::pin(async {
            let open = describe_table::by_role(&self.access)
                .await?
                .map(|table| table.id);
            let fresh = describe_table::by_role(&self.access.reconnected().await?).await?;
            let has_moved = match fresh {
                Some(table) => open
                    .iter()
                    .chain(self.access.first_id().get())
                    .any(|id| *id != table.id),
                // If the open connections lack it too, it was deleted. That is for the pipeline to report.
                None => open.is_some(),
            };

            Ok(NewConnectionProbe {
                has_moved,
                problem: None,
            })
        })
    }

    /// Returns the unique id that DynamoDB gave the table.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async {
            let found = describe_table::by_role(&self.access).await?;
            Ok(found.map(|found| format!("dynamodb {}", found.id)))
        })
    }

    /// Returns the ARN of the table, and those of its replicas if it belongs to a global table.
    fn replicas(&self) -> BoxedFuture<'_, Option<GlobalTableReplicas>> {
        Box::pin(async {
            let found = describe_table::describe(&self.access, self.access.table()).await?;
            Ok(found.map(|found| (found.arn, found.replicas)))
        })
    }

    fn lineage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(Some(describe_table::present(&self.access).await?.id)) })
    }

    fn rollback<'a>(
        &'a self,
        lineage: Option<&'a str>,
        _: &'a Checkpoint,
    ) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async move {
            let is_new = lineage.is_some() && self.lineage().await?.as_deref() != lineage;
            Ok(is_new
                .then(|| "its table is a new one, as after a restore from a backup".to_owned()))
        })
    }

    fn server_findings<'a>(&'a self, storage: &'a Value) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async {
            let found = describe_table::describe(&self.access, self.access.table()).await?;
            let options = self.access.options();
            let scaling = preflight_checks::refused_scaling(options, found.as_ref(), storage);
            let capacity =
                found.and_then(|table| preflight_checks::server_capacity(options, &table, storage));
            Ok(scaling.into_iter().chain(capacity).collect())
        })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async { Ok(Box::pin(preflight_checks::findings(&self.access)).await) })
    }

    fn facts<'a>(&'a self, _tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, EndpointSummary> {
        Box::pin(async {
            let access = &self.access;
            let mut facts = EndpointSummary {
                clock_ahead: server_clock::ahead(access).await?,
                ..EndpointSummary::default()
            };
            // Teleport sets the expiry of its own tables, so only a raw table's expiry needs a check.
            if access.options().layout == DataLayout::Raw
                && describe_table::describe(access, access.table())
                    .await?
                    .is_some()
            {
                // If an access policy forbids this request, the expiry stays unknown.
                facts.expiry = describe_table::expiry(access).await.ok();
            }
            Ok(facts)
        })
    }
}

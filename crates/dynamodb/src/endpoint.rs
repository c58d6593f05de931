//! Opens a side of a pipeline that is a DynamoDB table.

use std::sync::Arc;

use driftless_core::endpoint::facts::Facts;
use driftless_core::endpoint::{Endpoint, Extension, PipelineOptions, Replicas, Side};
use driftless_core::error::Result;
use driftless_core::model::{Finding, Layout, Table};
use driftless_core::sink::Sink;
use driftless_core::source::{Fut, Source};
use driftless_core::store::Store;
use serde_json::Value;

use crate::{
    Access, BACKEND, DynamoSink, DynamoSource, DynamoStore, Options, Role, check, clock, describe, iam, units,
};

pub(crate) fn open(settings: &Options, pipeline: &PipelineOptions<'_>, side: Side) -> Endpoint {
    let (role, readers) = match side {
        Side::Source => (Role::Source, u32::try_from(pipeline.readers).unwrap_or(u32::MAX)),
        Side::Sink => (Role::Sink, 1),
    };
    let (stream, manage_stream) = (pipeline.name.to_owned(), pipeline.manage.stream);
    let access = Access::new(&Options { stream, role, readers, manage_stream, ..settings.clone() });
    let (source, sink) = match side {
        Side::Source => (Some(Arc::new(DynamoSource::new(&access)) as Arc<dyn Source>), None),
        Side::Sink => (None, Some(Arc::new(DynamoSink::new(&access)) as Arc<dyn Sink>)),
    };
    let store: Option<Arc<dyn Store>> = Some(Arc::new(DynamoStore::new(&access)));
    let region = settings.region.as_deref().map(|region| format!(" in {region}")).unwrap_or_default();
    Endpoint {
        backend: BACKEND,
        layout: settings.layout,
        source,
        sink,
        followed: store.clone(),
        store,
        place: format!("dynamodb {}{region}", settings.table),
        extension: Arc::new(TableExtension { access }),
    }
}

/// Implements [`Extension`] for one table.
struct TableExtension {
    access: Access,
}

impl TableExtension {
    /// Returns the options for an IAM policy. Its ARNs contain the region, so a region that is set only in the
    /// environment is filled in.
    fn options_in_region(&self) -> Options {
        let mut options = self.access.options().clone();
        if options.region.is_none() && options.profile.is_none() {
            let named = |name: &str| std::env::var(name).ok().filter(|region| !region.is_empty());
            options.region = named("AWS_REGION").or_else(|| named("AWS_DEFAULT_REGION"));
        }
        options
    }
}

impl Extension for TableExtension {
    /// Returns the unique id that DynamoDB gave the table.
    fn identity(&self) -> Fut<'_, Option<String>> {
        Box::pin(async {
            let found = describe::by_role(&self.access).await?;
            Ok(found.map(|found| format!("dynamodb {}", found.id)))
        })
    }

    /// Returns the ARN of the table, and those of its replicas if it belongs to a global table.
    fn replicas(&self) -> Fut<'_, Option<Replicas>> {
        Box::pin(async {
            let found = describe::describe(&self.access, self.access.table()).await?;
            Ok(found.map(|found| (found.arn, found.replicas)))
        })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        Box::pin(async { Ok(Box::pin(check::findings(&self.access)).await) })
    }

    fn facts<'a>(&'a self, _tables: &'a [Arc<Table>]) -> Fut<'a, Facts> {
        Box::pin(async {
            let (access, mut facts) = (&self.access, Facts::default());
            facts.clock_ahead = clock::ahead(access).await?;
            // Teleport sets the expiry of its own tables, so only a raw table's expiry needs a check.
            if access.options().layout == Layout::Raw && describe::describe(access, access.table()).await?.is_some() {
                // If an access policy forbids this request, the expiry stays unknown.
                facts.expiry = describe::expiry(access).await.ok();
            }
            Ok(facts)
        })
    }

    fn part(&self) -> &str {
        &self.access.options().table
    }

    fn limit(&self) -> Option<&'static str> {
        Some("DynamoDB accepts items of at most 400 KiB, with keys of at most 1016 bytes in UTF-8")
    }

    fn write_units(&self, key: &[u8], body: &[u8]) -> Result<Option<u64>> {
        Ok(Some(units::size(key, body)?.map_or(0, |size| units::of_item(size as u64))))
    }

    fn policy(&self) -> Option<Value> {
        Some(iam::policy(&self.options_in_region()))
    }

    fn server_policy(&self) -> Option<Value> {
        Some(iam::server_policy(&self.options_in_region()))
    }
}

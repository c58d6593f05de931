//! A scratch store is the table `<name>`, with the checkpoint table `<name>.checkpoints`, which has the mark of both.

use std::sync::Arc;
use std::time::Duration;

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::backoff::RetryBackoff;
use driftless_core::endpoint::{SCRATCH_PREFIX, ScratchStore, ScratchStoreFactory};
use driftless_core::error::Result;
use driftless_core::source::BoxedFuture;
use serde_json::Value;

use crate::audit_codec::DynamoAuditCodec;
use crate::connect::account;
use crate::errors::{DynamoErrorCause, cause};
use crate::options::DynamoBillingSetting;
use crate::table_definition::DynamoTableDefinition;
use crate::{DynamoOptions, DynamoTableClient, checkpoint_records, create_tables};

const CHECKPOINTS: &str = ".checkpoints";
/// The partition key of the mark. Its sort key is the store's name.
const MARK: &str = "!scratch";
/// LIMIT: a table cannot be deleted while it is created or updated, which takes up to a minute.
const WHILE_IN_USE: RetryBackoff =
    RetryBackoff::new(Duration::from_millis(100), Duration::from_secs(2))
        .within(Duration::from_secs(120));

impl ScratchStoreFactory for DynamoTableClient {
    /// Takes nothing from the standby: its auto scaling and its continuous backups would outlive the table.
    fn create<'a>(
        &'a self,
        name: &'a str,
        mark: &'a str,
        _: &'a Value,
    ) -> BoxedFuture<'a, ScratchStore> {
        Box::pin(async move {
            let options = DynamoOptions {
                table: name.to_owned(),
                checkpoints: format!("{name}{CHECKPOINTS}"),
                capacity: DynamoBillingSetting::default(),
                is_auto_scaled: false,
                recoverable: false,
                source: None,
                ..self.options().clone()
            };
            let scratch = DynamoTableClient::new(&options);
            Box::pin(create_tables::checkpoint_table(&scratch)).await?;

            let mut item = checkpoint_records::key(checkpoint_records::PIPELINE, MARK, name);
            item.insert(
                checkpoint_records::JSON.to_owned(),
                AttributeValue::S(mark.to_owned()),
            );
            let put = |client: Client| {
                client
                    .put_item()
                    .table_name(&options.checkpoints)
                    .set_item(Some(item.clone()))
                    .send()
            };
            scratch.send("mark a scratch table", put).await?;
            // A copy would give it the replica's protection against deletion.
            let definition = if options.is_audit {
                DynamoAuditCodec::new()?.shape
            } else {
                DynamoTableDefinition::teleport(None)
            };
            Box::pin(create_tables::data_table(&scratch, &definition)).await?;

            let mut store = ScratchStore::new(Arc::new(options.clone()));
            store.variables = Box::pin(driftless_aws::variables(&account(&options))).await?;
            store.inherit_variables(&[
                "AWS_CA_BUNDLE",
                "AWS_ENDPOINT_URL",
                "HTTPS_PROXY",
                "NO_PROXY",
                "SSL_CERT_",
            ]);
            let streams = options.streams_endpoint.or(options.endpoint.clone());
            for (service, url) in [
                ("DYNAMODB", options.endpoint),
                ("DYNAMODB_STREAMS", streams),
            ] {
                store
                    .variables
                    .extend(url.map(|url| (format!("AWS_ENDPOINT_URL_{service}"), url)));
            }
            Ok(store)
        })
    }

    fn marked(&self) -> BoxedFuture<'_, Vec<(String, String)>> {
        Box::pin(async {
            let mut all = Vec::new();
            let mut after = Some(SCRATCH_PREFIX.to_owned());
            while let Some(start) = after.filter(|name| name.starts_with(SCRATCH_PREFIX)) {
                let list = |client: Client| {
                    client
                        .list_tables()
                        .exclusive_start_table_name(&start)
                        .send()
                };
                let page = self.send("list the scratch tables", list).await?;
                let names = page
                    .table_names()
                    .iter()
                    .filter(|name| name.starts_with(SCRATCH_PREFIX));
                for name in names.filter_map(|table| table.strip_suffix(CHECKPOINTS)) {
                    all.extend(
                        mark_of(self, name)
                            .await?
                            .map(|mark| (name.to_owned(), mark)),
                    );
                }
                after = page.last_evaluated_table_name;
            }
            Ok(all)
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            for table in [name, &format!("{name}{CHECKPOINTS}")] {
                let delete =
                    || self.try_send(|client| client.delete_table().table_name(table).send());
                let answer = WHILE_IN_USE.retry(
                    delete,
                    |answer| matches!(answer, Ok(Err(error)) if cause(error) == DynamoErrorCause::InUse),
                );
                if let Err(error) = answer.await?
                    && cause(&error) != DynamoErrorCause::Missing
                {
                    return Err(self.translate_error(&format!("delete table {table}"), &error));
                }
            }
            Ok(())
        })
    }
}

async fn mark_of(access: &DynamoTableClient, name: &str) -> Result<Option<String>> {
    let table = format!("{name}{CHECKPOINTS}");
    if !create_tables::is_checkpoint_table(access, &table).await? {
        return Ok(None);
    }

    let get = |client: Client| {
        client
            .get_item()
            .table_name(&table)
            .set_key(Some(checkpoint_records::key(
                checkpoint_records::PIPELINE,
                MARK,
                name,
            )))
            .consistent_read(true)
            .send()
    };
    let answer = access.send("read the mark of a scratch table", get).await?;
    Ok(answer
        .item
        .and_then(|item| item.get(checkpoint_records::JSON)?.as_s().ok().cloned()))
}

//! Reads the description of a table. Changes nothing.

use aws_sdk_dynamodb::types::{
    AttributeDefinition, BillingMode, GlobalSecondaryIndexDescription, KeySchemaElement, KeyType,
    LocalSecondaryIndexDescription, OnDemandThroughput, Projection,
    ProvisionedThroughputDescription, SseDescription, SseStatus, SseType, TableClass,
    TableDescription, TableStatus, TimeToLiveStatus,
};
use driftless_core::error::{Error, Result};

use crate::connect::DynamoTableClient;
use crate::errors::{DynamoErrorCause, cause};
use crate::options::DynamoPipelineSide;
use crate::table_definition::{
    DynamoTableDefinition, KeyAttributeDefinition, MaxThroughput, SecondaryIndexDefinition,
};

/// A table, as the service describes it.
#[derive(Clone, Debug)]
pub(crate) struct DynamoTableDescription {
    /// The table's key, indexes and settings.
    pub shape: DynamoTableDefinition,
    /// The table's id. A new table of the same name has another id.
    pub id: String,
    /// The table's ARN.
    pub arn: String,
    /// The ARNs of the other replicas, if the table belongs to a global table. AWS copies each write to all of them.
    pub replicas: Vec<String>,
    /// The ARN of the table's stream, if a stream is on.
    pub stream: Option<String>,
    /// Whether the table can be read and written.
    pub ready: bool,
    /// The number of items, as the service counted them some hours ago.
    pub items: u64,
    /// The size in bytes, as the service counted it some hours ago.
    pub bytes: u64,
    /// Whether the table has the layout of Teleport before 2018.
    pub has_legacy_layout: bool,
}

/// Reads the description of the table `name`; `None` if there is no such table.
pub(crate) async fn describe(
    access: &DynamoTableClient,
    name: &str,
) -> Result<Option<DynamoTableDescription>> {
    let attempt = format!("open table {name}");
    match access
        .try_send(|client| client.describe_table().table_name(name).send())
        .await?
    {
        Ok(answer) => {
            let table = answer
                .table
                .ok_or_else(|| Error::corrupt(format!("cannot {attempt}: the answer is empty")))?;
            let found = read(&table).map_err(|error| error.during(&attempt))?;
            if name == access.table() {
                access.first_id().get_or_init(|| found.id.clone());
                // The table's units may have changed since it was last described.
                access.set_capacity(
                    found.shape.units.map(|(read, _)| read),
                    found.shape.write_capacity(),
                );
            }
            Ok(Some(found))
        }
        Err(error) if cause(&error) == DynamoErrorCause::Missing => Ok(None),
        Err(error) => Err(access.translate_error(&attempt, &error)),
    }
}

/// Reads the description of the data table. At a source, fails unless the table exists and is ready. At a destination,
/// returns `None` if the table does not exist.
pub(crate) async fn by_role(access: &DynamoTableClient) -> Result<Option<DynamoTableDescription>> {
    match access.options().role {
        DynamoPipelineSide::Source => present(access).await.map(Some),
        DynamoPipelineSide::Sink => describe(access, access.table()).await,
    }
}

/// Reads the description of the data table. Fails unless the table exists and is ready.
pub(crate) async fn present(access: &DynamoTableClient) -> Result<DynamoTableDescription> {
    let name = access.table();
    match describe(access, name).await? {
        Some(table) if table.ready => Ok(table),
        Some(_) => Err(Error::transient(format!(
            "cannot open table {name}: it is being created or deleted"
        ))),
        // The table may be back soon: a restore from a backup first deletes it.
        None => Err(Error::refused(format!(
            "cannot {}: the table does not exist; check `table_name`, `region` and the account",
            access.at(&format!("open table {name}"))
        ))),
    }
}

/// Reads which attribute holds the expiry time of the data table's items; `None` if they do not expire.
pub(crate) async fn expiry(access: &DynamoTableClient) -> Result<Option<String>> {
    let attempt = format!("read the expiry setting of table {}", access.table());
    let answer = access
        .send(&attempt, |client| {
            client
                .describe_time_to_live()
                .table_name(access.table())
                .send()
        })
        .await?;
    let on = |status: &TimeToLiveStatus| {
        matches!(
            status,
            TimeToLiveStatus::Enabled | TimeToLiveStatus::Enabling
        )
    };
    let found = answer.time_to_live_description;
    Ok(found
        .filter(|found| found.time_to_live_status().is_some_and(on))
        .and_then(|found| found.attribute_name))
}

/// Fails if DynamoDB cannot use the table's KMS key. Waiting does not help then: an operator must act.
fn refuse_if_locked(table: &TableDescription) -> Result<()> {
    Err(Error::refused(match table.table_status() {
        Some(TableStatus::InaccessibleEncryptionCredentials) => {
            "DynamoDB cannot use the KMS key that encrypts the table; enable the key again, or allow DynamoDB to use \
             it again; after seven days without the key, AWS archives the table"
        }
        Some(TableStatus::Archiving | TableStatus::Archived) => {
            "AWS has archived the table, because DynamoDB could not use its KMS key for seven days; make the key \
             usable again, then restore the table from the backup that AWS made"
        }
        _ => return Ok(()),
    }))
}

fn read(table: &TableDescription) -> Result<DynamoTableDescription> {
    refuse_if_locked(table)?;
    let attributes = table.attribute_definitions();
    let key = table.key_schema();
    let hash = part(key, &KeyType::Hash, attributes);
    let range = part(key, &KeyType::Range, attributes);
    let hash = hash.ok_or_else(|| {
        Error::corrupt("DynamoDB's description of the table has no partition key")
    })?;
    let named = |part: &KeyAttributeDefinition| {
        part.name == hash.name || range.as_ref().is_some_and(|range| range.name == part.name)
    };
    let others = attributes
        .iter()
        .map(defined)
        .filter(|part| !named(part))
        .collect();
    let billing = table
        .billing_mode_summary()
        .and_then(|billing| billing.billing_mode());
    let on_demand = billing == Some(&BillingMode::PayPerRequest);
    let units_of = |units: Option<&ProvisionedThroughputDescription>| {
        let units = units.map(|units| (units.read_capacity_units(), units.write_capacity_units()));
        let units = units
            .and_then(|(read, write)| read.zip(write))
            .filter(|(read, write)| *read > 0 && *write > 0);
        units.filter(|_| !on_demand)
    };
    let global = |index: &GlobalSecondaryIndexDescription| SecondaryIndexDefinition {
        units: units_of(index.provisioned_throughput()),
        most: most_of(index.on_demand_throughput()),
        ..index_of(index.index_name(), index.key_schema(), index.projection())
    };
    let local = |index: &LocalSecondaryIndexDescription| {
        index_of(index.index_name(), index.key_schema(), index.projection())
    };
    // The service does not describe the encryption if the key is DynamoDB's own.
    let kms = |key: &SseDescription| {
        key.sse_type() == Some(&SseType::Kms)
            && key
                .status()
                .is_none_or(|status| *status != SseStatus::Disabled)
    };
    let stream = table
        .stream_specification()
        .filter(|stream| stream.stream_enabled());
    let infrequent = table
        .table_class_summary()
        .and_then(|class| class.table_class());
    Ok(DynamoTableDescription {
        id: table
            .table_id()
            .map_or_else(|| fallback_id(table), str::to_owned),
        arn: table.table_arn().unwrap_or_default().to_owned(),
        replicas: replicas(table),
        stream: stream.and(table.latest_stream_arn()).map(str::to_owned),
        ready: matches!(
            table.table_status(),
            Some(TableStatus::Active | TableStatus::Updating)
        ),
        items: table
            .item_count()
            .and_then(|items| u64::try_from(items).ok())
            .unwrap_or(0),
        bytes: table
            .table_size_bytes()
            .and_then(|bytes| u64::try_from(bytes).ok())
            .unwrap_or(0),
        has_legacy_layout: attributes
            .iter()
            .any(|attribute| attribute.attribute_name() == "Key"),
        shape: DynamoTableDefinition {
            hash,
            range,
            others,
            global: table
                .global_secondary_indexes()
                .iter()
                .map(global)
                .collect(),
            local: table.local_secondary_indexes().iter().map(local).collect(),
            units: units_of(table.provisioned_throughput()),
            expiry: None,
            stream: stream
                .and_then(|stream| stream.stream_view_type())
                .map(|view| view.as_str().to_owned()),
            infrequent: infrequent == Some(&TableClass::StandardInfrequentAccess),
            most: most_of(table.on_demand_throughput()),
            protected: table.deletion_protection_enabled() == Some(true),
            kms: table.sse_description().is_some_and(kms),
        },
    })
}

/// Returns the limits on the read and write units of an on-demand table. The service writes -1 for no limit.
fn most_of(most: Option<&OnDemandThroughput>) -> MaxThroughput {
    let set = |units: Option<i64>| units.filter(|units| *units > 0);
    most.map(|most| {
        (
            set(most.max_read_request_units()),
            set(most.max_write_request_units()),
        )
    })
    .unwrap_or_default()
}

/// Returns the ARNs of a table's replicas, `arn:aws:dynamodb:<region>:<account>:table/<name>`. They differ from the
/// table's own ARN only in the region. Returns no ARNs for a global table of version 2017, because its description does
/// not list replicas.
fn replicas(table: &TableDescription) -> Vec<String> {
    let own: Vec<&str> = table
        .table_arn()
        .unwrap_or_default()
        .splitn(5, ':')
        .collect();
    let [arn, partition, service, _, rest] = own[..] else {
        return Vec::new();
    };
    let regions = table
        .replicas()
        .iter()
        .filter_map(|replica| replica.region_name());
    regions
        .map(|region| [arn, partition, service, region, rest].join(":"))
        .collect()
}

/// Builds an id from a table's ARN and creation time, for a server that gives no id, such as DynamoDB Local.
fn fallback_id(table: &TableDescription) -> String {
    let at = table
        .creation_date_time()
        .map(|at| at.as_nanos().to_string());
    format!(
        "{} {}",
        table.table_arn().unwrap_or_default(),
        at.unwrap_or_default()
    )
}

fn part(
    key: &[KeySchemaElement],
    role: &KeyType,
    attributes: &[AttributeDefinition],
) -> Option<KeyAttributeDefinition> {
    let name = key
        .iter()
        .find(|element| element.key_type() == role)?
        .attribute_name();
    attributes
        .iter()
        .find(|attribute| attribute.attribute_name() == name)
        .map(defined)
}

fn defined(attribute: &AttributeDefinition) -> KeyAttributeDefinition {
    let kind = attribute
        .attribute_type()
        .as_str()
        .chars()
        .next()
        .unwrap_or('S');
    KeyAttributeDefinition {
        name: attribute.attribute_name().to_owned(),
        kind,
    }
}

fn index_of(
    name: Option<&str>,
    key: &[KeySchemaElement],
    projection: Option<&Projection>,
) -> SecondaryIndexDefinition {
    let kind = projection.and_then(|projection| projection.projection_type());
    let element = |element: &KeySchemaElement| {
        (
            element.attribute_name().to_owned(),
            *element.key_type() == KeyType::Hash,
        )
    };
    SecondaryIndexDefinition {
        name: name.unwrap_or_default().to_owned(),
        key: key.iter().map(element).collect(),
        projection: kind.map_or("ALL", |kind| kind.as_str()).to_owned(),
        include: projection
            .map(|projection| projection.non_key_attributes().to_vec())
            .unwrap_or_default(),
        ..SecondaryIndexDefinition::default()
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_dynamodb::types::builders::TableDescriptionBuilder;
    use aws_sdk_dynamodb::types::{ReplicaDescription, ScalarAttributeType};

    use super::*;

    fn table() -> TableDescriptionBuilder {
        let key = AttributeDefinition::builder()
            .attribute_name("k")
            .attribute_type(ScalarAttributeType::S);
        let element = KeySchemaElement::builder()
            .attribute_name("k")
            .key_type(KeyType::Hash);
        TableDescription::builder()
            .attribute_definitions(key.build().unwrap())
            .key_schema(element.build().unwrap())
            .table_status(TableStatus::Active)
    }

    #[test]
    fn inaccessible_table_is_refused_instead_of_awaited() {
        assert!(read(&table().build()).unwrap().ready);
        assert!(
            !read(&table().table_status(TableStatus::Creating).build())
                .unwrap()
                .ready
        );
        for (status, said) in [
            (
                TableStatus::InaccessibleEncryptionCredentials,
                "after seven days without the key",
            ),
            (TableStatus::Archiving, "AWS has archived the table"),
            (TableStatus::Archived, "AWS has archived the table"),
        ] {
            let error = read(&table().table_status(status).build()).unwrap_err();
            assert!(
                error.kind() == driftless_core::error::ErrorKind::Refused
                    && error.to_string().contains(said),
                "{error}"
            );
        }
    }

    #[test]
    fn global_table_replicas_are_named_by_arn() {
        let arn = |region: &str| format!("arn:aws:dynamodb:{region}:123456789012:table/a.b");
        let replica = |region: &str| ReplicaDescription::builder().region_name(region).build();
        let alone = table().table_arn(arn("us-east-1"));
        assert!(read(&alone.clone().build()).unwrap().replicas.is_empty());
        let global = alone
            .replicas(replica("eu-west-1"))
            .replicas(replica("ap-south-1"));
        assert_eq!(
            read(&global.build()).unwrap().replicas,
            [arn("eu-west-1"), arn("ap-south-1")]
        );
        // An emulator may leave out the ARN.
        assert!(
            read(&table().replicas(replica("eu-west-1")).build())
                .unwrap()
                .replicas
                .is_empty()
        );
    }

    #[test]
    fn protection_and_throughput_limits_are_read() {
        let plain = read(&table().build()).unwrap().shape;
        assert_eq!(
            (plain.most, plain.protected, plain.kms),
            (MaxThroughput::default(), false, false)
        );
        let most = OnDemandThroughput::builder()
            .max_read_request_units(-1)
            .max_write_request_units(40)
            .build();
        let key = SseDescription::builder()
            .status(SseStatus::Enabled)
            .sse_type(SseType::Kms)
            .build();
        let set = table()
            .on_demand_throughput(most)
            .deletion_protection_enabled(true)
            .sse_description(key);
        let set = read(&set.build()).unwrap().shape;
        assert_eq!(
            (set.most, set.protected, set.kms),
            ((None, Some(40)), true, true)
        );
    }
}

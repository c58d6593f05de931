//! Reads and checks the parameters of CreateTable.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::schema::{KeyAttribute, KeySchema};
use super::{SecondaryIndex, SimulatedTable};
use crate::error::{Error, Result};
use crate::input::CallParameters;

/// LIMIT: indexes of a table, as documented: 20 global and 5 local ones.
const GLOBAL: usize = 20;
const LOCAL: usize = 5;

/// Returns the table that a request describes. The caller sets its times, its ARN and its stream.
pub fn created(input: &CallParameters<'_>) -> Result<SimulatedTable> {
    let name = input.required_text("TableName")?;
    if !(3..=255).contains(&name.len())
        || !name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'))
    {
        return Err(Error::invalid(
            "TableName must be at least 3 characters long and at most 255 characters long, of a-z, A-Z, 0-9, '_', '-' and '.'",
        ));
    }
    let definitions = definitions(input)?;
    let schema = schema(input.required("KeySchema")?, &definitions)?;
    let mut indexes = Vec::new();
    for (parameter, local, limit) in [
        ("GlobalSecondaryIndexes", false, GLOBAL),
        ("LocalSecondaryIndexes", true, LOCAL),
    ] {
        let list = input.list(parameter)?;
        if list.len() > limit {
            return Err(Error::parameter(format!(
                "{parameter} count exceeds the per-table limit of {limit}"
            )));
        }
        for json in list {
            let index = index(&CallParameters::new(json)?, local, &definitions)?;
            if local && (schema.range.is_none() || index.schema.hash != schema.hash) {
                return Err(Error::parameter(
                    "Table KeySchema does not have a range key, which is required when specifying a LocalSecondaryIndex, or the index has another hash key",
                ));
            }
            indexes.push(index);
        }
    }
    let used = |name: &String| {
        schema.has(name)
            || indexes
                .iter()
                .any(|index: &SecondaryIndex| index.schema.has(name))
    };
    if let Some(unused) = definitions.keys().find(|name| !used(name)) {
        return Err(Error::parameter(format!(
            "Some AttributeDefinitions are not used. AttributeDefinitions: [{}], keys: [{}], unused: {unused}",
            definitions.keys().cloned().collect::<Vec<_>>().join(", "),
            schema
                .attributes()
                .map(|a| a.name.as_str())
                .collect::<Vec<_>>()
                .join(", "),
        )));
    }
    Ok(SimulatedTable {
        name: name.to_owned(),
        arn: String::new(),
        id: String::new(),
        created: 0,
        schema,
        definitions: input.required("AttributeDefinitions")?.clone(),
        indexes,
        throughput: throughput(input)?,
        most: input.json("OnDemandThroughput").cloned(),
        protected: input.flag("DeletionProtectionEnabled")?,
        busy: (0, "CREATING"),
        stream: None,
        latest_stream: None,
        ttl: None,
        recovery: None,
        bytes: 0,
        items: BTreeMap::new(),
        expiring: std::collections::BTreeSet::new(),
        ttl_delay: (0, 0),
    })
}

/// Returns the view type of the stream that a request asks for. `Some(None)` means that the request switches the stream
/// off, and `None` that it does not name a stream.
pub fn view_type(input: &CallParameters<'_>) -> Result<Option<Option<String>>> {
    let Some(stream) = input.part("StreamSpecification")? else {
        return Ok(None);
    };
    if !stream.flag("StreamEnabled")? {
        return match stream.text("StreamViewType")? {
            None => Ok(Some(None)),
            Some(_) => Err(Error::parameter(
                "StreamViewType must not be set when StreamEnabled is false",
            )),
        };
    }
    let view = stream.text("StreamViewType")?.unwrap_or_default();
    if !["KEYS_ONLY", "NEW_IMAGE", "OLD_IMAGE", "NEW_AND_OLD_IMAGES"].contains(&view) {
        return Err(Error::parameter(
            "StreamViewType must be one of KEYS_ONLY, NEW_IMAGE, OLD_IMAGE, NEW_AND_OLD_IMAGES",
        ));
    }
    Ok(Some(Some(view.to_owned())))
}

fn definitions(input: &CallParameters<'_>) -> Result<BTreeMap<String, String>> {
    input.required("AttributeDefinitions")?;
    let mut definitions = BTreeMap::new();
    for json in input.list("AttributeDefinitions")? {
        let one = CallParameters::new(json)?;
        let kind = one.required_text("AttributeType")?;
        if !["S", "N", "B"].contains(&kind) {
            let name = "attributeDefinitions.member.attributeType";
            return Err(Error::constraint(
                name,
                &format!("'{kind}'"),
                "satisfy enum value set: [B, N, S]",
            ));
        }
        if definitions
            .insert(
                one.required_text("AttributeName")?.to_owned(),
                kind.to_owned(),
            )
            .is_some()
        {
            return Err(Error::parameter(
                "Cannot have two attributes with the same name",
            ));
        }
    }
    Ok(definitions)
}

fn schema(json: &Json, definitions: &BTreeMap<String, String>) -> Result<KeySchema> {
    let list = json.as_array().map(Vec::as_slice).unwrap_or_default();
    let attribute = |at: usize, role: &str| -> Result<Option<KeyAttribute>> {
        let Some(json) = list.get(at) else {
            return Ok(None);
        };
        let one = CallParameters::new(json)?;
        if one.required_text("KeyType")? != role {
            return Err(Error::invalid(format!(
                "Invalid KeySchema: element {} is not a {role} key type",
                at + 1
            )));
        }
        let name = one.required_text("AttributeName")?;
        let kind = definitions.get(name).ok_or_else(|| {
            Error::parameter(format!(
                "Some index key attributes are not defined in AttributeDefinitions. Keys: [{name}], AttributeDefinitions: [{}]",
                definitions.keys().cloned().collect::<Vec<_>>().join(", ")
            ))
        })?;
        Ok(Some(KeyAttribute {
            name: name.to_owned(),
            kind: kind.clone(),
        }))
    };
    let hash = attribute(0, "HASH")?.ok_or_else(|| Error::invalid("KeySchema has no HASH key"))?;
    let range = attribute(1, "RANGE")?;
    if list.len() > 2 || range.as_ref().is_some_and(|range| range.name == hash.name) {
        return Err(Error::invalid(
            "Invalid KeySchema: it has more than two members, or names one attribute twice",
        ));
    }
    Ok(KeySchema { hash, range })
}

fn index(
    input: &CallParameters<'_>,
    local: bool,
    definitions: &BTreeMap<String, String>,
) -> Result<SecondaryIndex> {
    let projection = input.required("Projection")?.clone();
    if !["ALL", "KEYS_ONLY", "INCLUDE"]
        .contains(&projection["ProjectionType"].as_str().unwrap_or_default())
    {
        return Err(Error::parameter("Unknown ProjectionType"));
    }
    Ok(SecondaryIndex {
        name: input.required_text("IndexName")?.to_owned(),
        schema: schema(input.required("KeySchema")?, definitions)?,
        local,
        projection,
        throughput: input.json("ProvisionedThroughput").cloned(),
    })
}

fn throughput(input: &CallParameters<'_>) -> Result<Option<Json>> {
    let provisioned = input.part("ProvisionedThroughput")?;
    match (
        input.text("BillingMode")?.unwrap_or("PROVISIONED"),
        provisioned,
    ) {
        ("PAY_PER_REQUEST", None) => Ok(None),
        ("PAY_PER_REQUEST", Some(_)) => Err(Error::parameter(
            "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified when BillingMode is PAY_PER_REQUEST",
        )),
        ("PROVISIONED", Some(units)) => {
            let units = |name| {
                units.number(name, 1, u64::MAX).and_then(|n| {
                    n.ok_or_else(|| Error::parameter(format!("{name} must be specified")))
                })
            };
            Ok(Some(
                json!({ "ReadCapacityUnits": units("ReadCapacityUnits")?, "WriteCapacityUnits": units("WriteCapacityUnits")? }),
            ))
        }
        ("PROVISIONED", None) => Err(Error::parameter(
            "ReadCapacityUnits and WriteCapacityUnits must both be specified when BillingMode is PROVISIONED",
        )),
        (mode, _) => {
            let must = "satisfy enum value set: [PROVISIONED, PAY_PER_REQUEST]";
            Err(Error::constraint("billingMode", &format!("'{mode}'"), must))
        }
    }
}

//! Answers CreateTable, DescribeTable, UpdateTable, DeleteTable and ListTables. They also switch streams on and off.

use serde_json::{Value as Json, json};

use crate::error::{Error, ExceptionKind, Result};
use crate::input::CallParameters;
use crate::rng::{hash, mix};
use crate::stream::TableStream;
use crate::table::{created, describe as description, utc, view_type};
use crate::wire;
use crate::world::SimulatedService;

/// LIMIT: names in a page of ListTables, as documented.
const NAMES: u64 = 100;

/// Formats a time in milliseconds as the label of a stream: `2026-04-01T12:00:00.123`.
fn label(now: u64) -> String {
    utc(now, "%Y-%m-%dT%H:%M:%S%.3f")
}

fn arn(world: &SimulatedService, table: &str) -> String {
    format!(
        "arn:aws:dynamodb:{}:{}:table/{table}",
        world.options.region, world.options.account
    )
}

/// Returns the present description of a table.
fn shown(world: &SimulatedService, name: &str) -> Json {
    let table = &world.tables[name];
    let view = table
        .stream
        .as_ref()
        .and_then(|arn| world.streams.get(arn))
        .map(|stream| stream.view.as_str());
    let mut json = description(table, view, world.now);
    let replica = |region: &String| json!({ "RegionName": region, "ReplicaStatus": "ACTIVE" });
    if !world.options.replicas.is_empty() {
        json["GlobalTableVersion"] = "2019.11.21".into();
        json["Replicas"] = world.options.replicas.iter().map(replica).collect();
    }
    json
}

fn missing(name: &str) -> Error {
    Error::new(
        ExceptionKind::ResourceNotFound,
        format!("Requested resource not found: Table: {name} not found"),
    )
}

fn name<'a>(world: &SimulatedService, input: &CallParameters<'a>) -> Result<&'a str> {
    let name = input.required_text("TableName")?;
    let short = name.rsplit_once(":table/").map_or(name, |(_, short)| short);
    if world.tables.contains_key(short) {
        Ok(short)
    } else {
        Err(missing(short))
    }
}

fn stream_on(world: &mut SimulatedService, name: &str, view: &str) {
    let now = world.now;
    // A stream's name contains the time at which it was switched on. If another stream has that name, take a later
    // time.
    let mut names = (now..).map(|at| format!("{}/stream/{}", arn(world, name), label(at)));
    let full = names
        .find(|name| !world.streams.contains_key(name))
        .expect("there is always a later time");
    let schema = world.tables[name].schema.clone();
    let stream = TableStream::new(
        full.clone(),
        name,
        schema,
        view,
        now,
        &world.options,
        &mut world.rng,
    );
    world.streams.insert(full.clone(), stream);
    let table = world.tables.get_mut(name).expect("the table was looked up");
    table.stream = Some(full.clone());
    table.latest_stream = Some(full);
}

fn stream_off(world: &mut SimulatedService, name: &str) {
    let table = world.tables.get_mut(name).expect("the table was looked up");
    let Some(arn) = table.stream.take() else {
        return;
    };
    if let Some(stream) = world.streams.get_mut(&arn) {
        stream.end(world.now, &mut world.rng);
    }
}

/// Answers a CreateTable request.
pub fn create(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("control", 0)?;
    let mut table = created(input)?;
    let view = view_type(input)?.flatten();
    let name = table.name.clone();
    if world.tables.contains_key(&name) {
        return Err(Error::new(
            ExceptionKind::ResourceInUse,
            format!("Table already exists: {name}"),
        ));
    }
    table.arn = arn(world, &name);
    table.id = {
        let a = mix(hash(name.as_bytes()) ^ world.now);
        let b = world.rng.next();
        format!(
            "{:08x}-{:04x}-4{:03x}-8{:03x}-{:012x}",
            a >> 32,
            a >> 16 & 0xffff,
            a & 0xfff,
            b >> 52,
            b & 0xffff_ffff_ffff
        )
    };
    table.created = world.now;
    table.busy = (
        world.now + world.options.table_delay_milliseconds,
        "CREATING",
    );
    table.ttl_delay = (world.options.ttl_delay_seconds, world.options.seed);
    world.tables.insert(name.clone(), table);
    if let Some(view) = view {
        stream_on(world, &name, &view);
    }
    let mut json = shown(world, &name);
    json["TableStatus"] = "CREATING".into();
    Ok(json!({ "TableDescription": json }))
}

/// Answers a DescribeTable request.
pub fn describe(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("control", 0)?;
    let name = name(world, input)?;
    Ok(json!({ "Table": shown(world, name) }))
}

/// Answers an UpdateTable request. It can change stream, billing and protection, but no indexes.
pub fn update(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("control", 0)?;
    let name = name(world, input)?;
    if input.json("GlobalSecondaryIndexUpdates").is_some() || input.json("ReplicaUpdates").is_some()
    {
        return Err(Error::invalid(
            "the simulator cannot change the indexes or replicas of an existing table",
        ));
    }
    if world.tables[name].busy.0 > world.now {
        return Err(Error::new(
            ExceptionKind::ResourceInUse,
            format!(
                "Attempt to change a resource which is still in use: Table is being updated: {name}"
            ),
        ));
    }
    match view_type(input)? {
        Some(Some(_)) if world.tables[name].stream.is_some() => {
            return Err(Error::parameter(format!(
                "Table already has an enabled stream: TableName: {name}"
            )));
        }
        Some(None) if world.tables[name].stream.is_none() => {
            return Err(Error::parameter(format!(
                "Table has no stream to disable: TableName: {name}"
            )));
        }
        Some(Some(view)) => stream_on(world, name, &view),
        Some(None) => stream_off(world, name),
        None => {}
    }
    let busy = world.now + world.options.table_delay_milliseconds;
    let table = world.tables.get_mut(name).expect("the table was looked up");
    if input.json("DeletionProtectionEnabled").is_some() {
        table.protected = input.flag("DeletionProtectionEnabled")?;
    }
    match (
        input.text("BillingMode")?,
        input.json("ProvisionedThroughput"),
    ) {
        (Some("PAY_PER_REQUEST"), _) => table.throughput = None,
        (_, Some(units)) => table.throughput = Some(units.clone()),
        _ => {}
    }
    table.busy = (busy, "UPDATING");
    let mut json = shown(world, name);
    json["TableStatus"] = "UPDATING".into();
    Ok(json!({ "TableDescription": json }))
}

/// Answers a DeleteTable request.
pub fn delete(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("control", 0)?;
    let name = name(world, input)?;
    if world.tables[name].protected {
        return Err(Error::invalid(format!(
            "Resource cannot be deleted as it is currently protected against deletion. Disable deletion protection first: {name}"
        )));
    }
    let mut json = shown(world, name);
    json["TableStatus"] = "DELETING".into();
    stream_off(world, name);
    world.tables.remove(name);
    Ok(json!({ "TableDescription": json }))
}

/// Answers a ListTables request.
pub fn list(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("control", 0)?;
    let limit = input.number("Limit", 1, NAMES)?.unwrap_or(NAMES);
    let after = input.text("ExclusiveStartTableName")?.unwrap_or_default();
    let mut names = world.tables.keys().filter(|name| name.as_str() > after);
    let page: Vec<&String> = names
        .by_ref()
        .take(usize::try_from(limit).unwrap_or(usize::MAX))
        .collect();
    let last = names
        .next()
        .and(page.last())
        .map(|last| last.as_str().into());
    Ok(wire::present([
        ("TableNames", Some(json!(page))),
        ("LastEvaluatedTableName", last),
    ]))
}

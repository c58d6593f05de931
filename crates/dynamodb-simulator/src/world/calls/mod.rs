//! Finds the function for each call of the service.

mod batch;
mod query;
mod read;
mod settings;
mod streams;
mod tables;
mod transact;
mod write;

use serde_json::Value as Json;

use self::write::WriteAction;
use crate::error::Result;
use crate::input::CallParameters;
use crate::world::SimulatedService;

/// A call: reads its parameters, changes the world, returns its answer.
pub type CallHandler = fn(&mut SimulatedService, &CallParameters<'_>) -> Result<Json>;

const TABLES: &[(&str, CallHandler)] = &[
    ("BatchGetItem", batch::get),
    ("BatchWriteItem", batch::write),
    ("CreateTable", tables::create),
    ("DeleteItem", |world, input| {
        write::one(world, WriteAction::Delete, input)
    }),
    ("DeleteTable", tables::delete),
    ("DescribeContinuousBackups", settings::describe_backups),
    ("DescribeTable", tables::describe),
    ("DescribeTimeToLive", settings::describe_ttl),
    ("GetItem", read::get_item),
    ("ListTables", tables::list),
    ("PutItem", |world, input| {
        write::one(world, WriteAction::Put, input)
    }),
    ("Query", query::query),
    ("Scan", query::scan),
    ("TransactGetItems", transact::get),
    ("TransactWriteItems", transact::write),
    ("UpdateContinuousBackups", settings::update_backups),
    ("UpdateItem", |world, input| {
        write::one(world, WriteAction::Update, input)
    }),
    ("UpdateTable", tables::update),
    ("UpdateTimeToLive", settings::update_ttl),
];

const STREAMS: &[(&str, CallHandler)] = &[
    ("DescribeStream", streams::describe),
    ("GetRecords", streams::records),
    ("GetShardIterator", streams::iterator),
    ("ListStreams", streams::list),
];

/// Returns the call that the header `X-Amz-Target` names; `None` if there is no such call.
pub fn find(target: &str) -> Option<CallHandler> {
    let (service, name) = target.split_once('.')?;
    let calls = match service {
        "DynamoDB_20120810" => TABLES,
        "DynamoDBStreams_20120810" => STREAMS,
        _ => return None,
    };
    calls
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, call)| *call)
}

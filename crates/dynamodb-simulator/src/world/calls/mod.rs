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

use self::write::Action;
use crate::error::Result;
use crate::input::Input;
use crate::world::World;

/// A call: reads its parameters, changes the world, returns its answer.
pub type Call = fn(&mut World, &Input<'_>) -> Result<Json>;

const TABLES: &[(&str, Call)] = &[
    ("BatchGetItem", batch::get),
    ("BatchWriteItem", batch::write),
    ("CreateTable", tables::create),
    ("DeleteItem", |world, input| {
        write::one(world, Action::Delete, input)
    }),
    ("DeleteTable", tables::delete),
    ("DescribeContinuousBackups", settings::describe_backups),
    ("DescribeTable", tables::describe),
    ("DescribeTimeToLive", settings::describe_ttl),
    ("GetItem", read::get_item),
    ("ListTables", tables::list),
    ("PutItem", |world, input| {
        write::one(world, Action::Put, input)
    }),
    ("Query", query::query),
    ("Scan", query::scan),
    ("TransactGetItems", transact::get),
    ("TransactWriteItems", transact::write),
    ("UpdateContinuousBackups", settings::update_backups),
    ("UpdateItem", |world, input| {
        write::one(world, Action::Update, input)
    }),
    ("UpdateTable", tables::update),
    ("UpdateTimeToLive", settings::update_ttl),
];

const STREAMS: &[(&str, Call)] = &[
    ("DescribeStream", streams::describe),
    ("GetRecords", streams::records),
    ("GetShardIterator", streams::iterator),
    ("ListStreams", streams::list),
];

/// Returns the call that the header `X-Amz-Target` names; `None` if there is no such call.
pub fn find(target: &str) -> Option<Call> {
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

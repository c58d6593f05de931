//! Checks the tables of one side for problems before a pipeline uses them. Changes nothing.

use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, DataLayout, FindingSeverity};

use crate::connect::DynamoTableClient;
use crate::describe_table::{DynamoTableDescription, describe, expiry};
use crate::options::{DynamoCaptureSetting, DynamoOptions, DynamoPipelineSide};
use crate::range_split::MAX_KEYS;
use crate::read_items::DynamoItemReader;
use crate::row_reader::refuse_unless_teleport;
use crate::stream::{
    DynamoStreamsClient, {self},
};
use crate::teleport_item::EXPIRES;
use crate::{capacity_units, cost_estimate, create_tables, permission_check, table_protection};

/// Checks the table, and at a destination also the checkpoint table. Returns what it finds.
pub(crate) async fn findings(access: &DynamoTableClient) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    let role = access.options().role;
    if access.options().region.is_none()
        && let Ok(region) = access.region().await
    {
        let what = format!(
            "`region` is not set; driftless looks for table {} in {region}",
            access.table()
        );
        found.push(CheckFinding::note(what));
    }
    let checkpoints = async {
        match role {
            DynamoPipelineSide::Sink => check_checkpoint_table(access).await,
            DynamoPipelineSide::Source => None,
        }
    };
    let expiry = async {
        match access.options().layout {
            DataLayout::Cluster => check_expiry(access).await,
            DataLayout::Raw => None,
        }
    };
    let (described, checkpoints, expiry) = tokio::join!(
        Box::pin(describe(access, access.table())),
        Box::pin(checkpoints),
        Box::pin(expiry)
    );
    match &described {
        Err(error) => found.push(CheckFinding::of_error(error)),
        Ok(Some(table)) => check_table(access, table, expiry, &mut found).await,
        Ok(None) if role == DynamoPipelineSide::Sink => {
            let what = format!(
                "table {} does not exist yet; `run` and `clone` create it",
                access.table()
            );
            found.push(CheckFinding::note(what));
        }
        Ok(None) => {
            let what = access.at(&format!("table {} does not exist", access.table()));
            found.push(CheckFinding::error(
                what,
                "check `table_name`, `region` and the account",
            ));
        }
    }
    found.extend(checkpoints);
    if let Ok(table) = &described {
        found.extend(Box::pin(permission_check::findings(access, table.as_ref())).await);
    }
    found
}

/// Adds the findings about an existing table. `expiry` is that of [`check_expiry`].
async fn check_table(
    access: &DynamoTableClient,
    table: &DynamoTableDescription,
    expiry: Option<CheckFinding>,
    found: &mut Vec<CheckFinding>,
) {
    let options = access.options();
    if options.layout == DataLayout::Cluster
        && let Err(error) = refuse_unless_teleport(&options.table, table)
    {
        return found.push(CheckFinding::of_error(&error));
    }
    if !table.ready {
        let what = format!("table {} is being created or deleted", options.table);
        found.push(CheckFinding::warning(
            what,
            "wait until its status is ACTIVE",
        ));
    }
    let lacking = async {
        match options.role {
            DynamoPipelineSide::Source => Ok(Vec::new()),
            DynamoPipelineSide::Sink => Box::pin(table_protection::findings(access, table)).await,
        }
    };
    let (is_readable, lacking) = tokio::join!(may_read(access), lacking);
    match is_readable {
        Err(error) => found.push(CheckFinding::of_error(&error)),
        Ok(false) if options.role == DynamoPipelineSide::Source => {
            let what = format!("table {} holds no Teleport items", options.table);
            found.push(CheckFinding::error(
                what,
                "set `table_name` to the table in Teleport's own configuration",
            ));
        }
        Ok(_) => {}
    }
    found.extend(expiry);
    match options.role {
        DynamoPipelineSide::Source => {
            if table.shape.kms {
                let what = "the table has a KMS key; a new replica gets the key aws/dynamodb";
                let advice = "for a key of your own, set `sse_kms_key` in `dst`";
                found.push(CheckFinding::new(FindingSeverity::Note, what, advice));
            }
            check_reading(table, options, found);
            check_stream(access, table, found).await;
        }
        DynamoPipelineSide::Sink => {
            check_writing(table, found);
            found.extend(lacking.unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]));
        }
    }
}

/// Tries to read the table. Returns false only if the table has Teleport's layout but no Teleport items.
async fn may_read(access: &DynamoTableClient) -> Result<bool> {
    let reader = DynamoItemReader::new(access);
    match access.options().layout {
        DataLayout::Raw => reader.scan(0, 1, None, 1).await.map(|_| true),
        DataLayout::Cluster => reader.has_teleport_items().await,
    }
}

async fn check_expiry(access: &DynamoTableClient) -> Option<CheckFinding> {
    let table = access.table();
    let advice = "Teleport sets expiry when it opens the table; to set it now, run `aws dynamodb update-time-to-live`";
    let what = match expiry(access).await {
        Err(error) => return Some(CheckFinding::of_error(&error)),
        Ok(Some(attribute)) if attribute == EXPIRES => return None,
        Ok(Some(_)) => {
            format!("items of table {table} expire by an attribute other than `{EXPIRES}`")
        }
        Ok(None) => format!("items of table {table} do not expire"),
    };
    Some(CheckFinding::warning(what, advice))
}

fn check_reading(
    table: &DynamoTableDescription,
    options: &DynamoOptions,
    found: &mut Vec<CheckFinding>,
) {
    let provisioned = table.shape.units.map(|(read, _)| read);
    let limit = options.max_read_units(provisioned);
    let units = table.bytes.div_ceil(4 << 10).max(table.items.div_ceil(4));
    let time = |rate: u32| {
        format!(
            " ({} s at {rate} a second)",
            units.div_ceil(u64::from(rate))
        )
    };
    let time = limit.map(time).unwrap_or_default();
    // Keys are read with eventual consistency, which takes half as many units.
    let probes = match options.layout {
        DataLayout::Cluster => {
            units
                .saturating_mul(MAX_KEYS as u64)
                .checked_div(table.items)
                .unwrap_or(0)
                .min(units)
                / 2
        }
        DataLayout::Raw => 0,
    };
    let probes = if probes > 0 {
        format!(", and up to {probes} more to divide the keys into ranges")
    } else {
        String::new()
    };
    let what = format!(
        "the table has about {} items; one copy takes about {units} read units{time}{probes}",
        table.items
    );
    found.push(CheckFinding::note(what));
    if let (Some(limit), Some(provisioned)) = (options.read_limit, provisioned)
        && i64::from(limit) > provisioned / 2
    {
        found.push(CheckFinding::warning(
            format!("`read_limit` lets a copy take {limit} of the table's {provisioned} read units a second"),
            "lower `read_limit`, so that the application is not throttled; the default is at most a third of the units",
        ));
    }
    let written = capacity_units::of_items(table.items, table.bytes);
    found.push(CheckFinding::note(format!(
        "if the destination is DynamoDB, the initial snapshot takes about {written} write units"
    )));
}

/// Says how driftless will find the table's changes, and checks that it can.
async fn check_stream(
    access: &DynamoTableClient,
    table: &DynamoTableDescription,
    found: &mut Vec<CheckFinding>,
) {
    let options = access.options();
    let limit = access.reads().units();
    let take = cost_estimate::read_time(limit, table.bytes);
    let passes = cost_estimate::pace(options, limit, table.bytes, take).feed(take);
    if options.changes == DynamoCaptureSetting::Compare {
        return found.push(CheckFinding::info(format!("driftless {passes}")));
    }
    let arn = match stream::followable(access.options(), table) {
        Ok(Some(arn)) => arn,
        Ok(None) => {
            return found.push(CheckFinding::note(
                "the table has no stream; `run` turns on a stream of new images",
            ));
        }
        Err(error) => {
            return found.push(CheckFinding::error(
                error.to_string(),
                "`clone` and `verify` need no stream",
            ));
        }
    };
    let streams = DynamoStreamsClient::new(access);
    let reader = DynamoItemReader::new(access);
    let (listing, servers) = match tokio::join!(streams.list(&arn), reader.servers()) {
        (Ok(listing), servers) => (listing, servers.map_or(0, |servers| servers.len())),
        (Err(error), _) => return found.push(CheckFinding::of_error(&error)),
    };
    let open = stream::shard_lineage::leaves(&listing.shards).len();
    let what = format!(
        "the table's stream has {} shards, {open} of them without child shards; DynamoDB keeps changes for 24 hours",
        listing.shards.len()
    );
    found.push(CheckFinding::new(
        FindingSeverity::Note,
        what,
        "`reader_budget` sets how often driftless reads a shard",
    ));
    let places = stream::reader_limit::places(!table.replicas.is_empty());
    let stream = cost_estimate::stream(options, open, servers >= places, servers >= places);
    if servers < places {
        return found.push(CheckFinding::info(format!("driftless {stream}")));
    }
    let (refused, advice) = match options.changes {
        DynamoCaptureSetting::Auto => (
            passes.to_string(),
            "`status` shows the way in use; `changes: compare` never reads the stream",
        ),
        _ => (
            "falls behind".to_owned(),
            "set `changes: auto`, which then compares the table in passes",
        ),
    };
    let promised = if places == 1 {
        "one reader for a global table"
    } else {
        "two readers"
    };
    let what = format!(
        "{servers} auth servers read the table's stream, and AWS promises only {promised}; driftless lets them go \
         first and {stream}; if AWS refuses that, it {refused}"
    );
    found.push(CheckFinding::warning(what, advice));
}

fn check_writing(table: &DynamoTableDescription, found: &mut Vec<CheckFinding>) {
    let Some(write) = table.shape.write_capacity() else {
        return;
    };
    found.push(CheckFinding::warning(
        format!("the table and its indexes allow {write} write units a second; a transaction takes two per KiB"),
        "raise this limit for the initial snapshot, or switch the table to on-demand billing",
    ));
}

/// Returns a note if driftless will create the checkpoint table, or an error if another program uses that table.
async fn check_checkpoint_table(access: &DynamoTableClient) -> Option<CheckFinding> {
    match create_tables::find_checkpoint_table(access).await {
        Err(error) => Some(CheckFinding::of_error(&error)),
        Ok(None) => {
            let name = &access.options().checkpoints;
            let what = format!(
                "table {name}, for checkpoints, does not exist yet; `run` and `clone` create it"
            );
            Some(CheckFinding::note(what))
        }
        Ok(Some(_)) => None,
    }
}

/// Returns an error if auth servers with the keys in `storage` would ask AWS to scale an on-demand audit table. They
/// skip that request only for the table of their state. `table` is `None` until driftless has created it.
pub(crate) fn refused_scaling(
    options: &DynamoOptions,
    table: Option<&DynamoTableDescription>,
    storage: &serde_json::Value,
) -> Option<CheckFinding> {
    let is_on_demand = match table {
        Some(table) => table.shape.units.is_none(),
        None => options.capacity.provisioned == Some(false),
    };
    (options.is_audit && is_on_demand && storage["auto_scaling"] == true).then(|| {
        CheckFinding::error(
            format!(
                "the standby has `auto_scaling`, and AWS refuses to scale the on-demand audit table {}, so Teleport \
                 does not start",
                options.table
            ),
            "set `auto_scaling: false` in its `storage`, or `aws.dynamoAutoScaling: false` in its Helm values",
        )
    })
}

/// Warns of a provisioned table that is too small for all agents at once. `storage` has the auth servers' keys.
pub(crate) fn server_capacity(
    options: &DynamoOptions,
    table: &DynamoTableDescription,
    storage: &serde_json::Value,
) -> Option<CheckFinding> {
    /// The units of a table that Teleport creates.
    const USUAL: i64 = 10;
    let (read, write) = table.shape.units?;
    let least = |key: &str| storage[key].as_i64().unwrap_or(0).max(USUAL);
    let scaling = if storage["auto_scaling"] == true {
        ", and auto scaling takes minutes"
    } else {
        ""
    };
    let most = |key: &str, now: i64| storage[key].as_i64().unwrap_or(10 * now);
    let name = &options.table;
    let what = format!(
        "table {name} is at its minimum capacity, {read} read and {write} write units; after a failover all agents \
         reconnect at once{scaling}"
    );
    let units = format!(
        "--provisioned-throughput ReadCapacityUnits={},WriteCapacityUnits={}",
        most("read_max_capacity", read),
        most("write_max_capacity", write)
    );
    let advice = format!(
        "raise it first: `{}`",
        options.command("update-table", &units)
    );
    (read <= least("read_min_capacity") || write <= least("write_min_capacity"))
        .then(|| CheckFinding::warning(what, advice))
}

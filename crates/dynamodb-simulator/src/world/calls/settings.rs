//! Answers the calls for a table's settings: expiry and point-in-time recovery.

use serde_json::{Value as Json, json};

use crate::error::{Error, ExceptionKind, Result};
use crate::input::CallParameters;
use crate::table::{SimulatedTable, seconds};
use crate::world::SimulatedService;

fn table<'a>(
    world: &'a mut SimulatedService,
    input: &CallParameters<'_>,
) -> Result<&'a mut SimulatedTable> {
    world.admit("control", 0)?;
    let name = world.table(input.required_text("TableName")?)?.name.clone();
    Ok(world
        .tables
        .get_mut(&name)
        .expect("the table was looked up"))
}

/// Answers an UpdateTimeToLive request.
pub fn update_ttl(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let table = table(world, input)?;
    let asked = CallParameters::new(input.required("TimeToLiveSpecification")?)?;
    let attribute = asked.required_text("AttributeName")?;
    match (asked.flag("Enabled")?, &table.ttl) {
        (true, Some(_)) => return Err(Error::invalid("TimeToLive is already enabled")),
        (false, None) => return Err(Error::invalid("TimeToLive is already disabled")),
        (false, Some(other)) if other != attribute => {
            return Err(Error::invalid(format!(
                "TimeToLive is active on a different AttributeName: current AttributeName is {other}"
            )));
        }
        (true, None) => table.expire_by(Some(attribute.to_owned())),
        (false, Some(_)) => table.expire_by(None),
    }
    Ok(
        json!({ "TimeToLiveSpecification": { "AttributeName": attribute, "Enabled": table.ttl.is_some() } }),
    )
}

/// Answers a DescribeTimeToLive request.
pub fn describe_ttl(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let table = table(world, input)?;
    Ok(json!({ "TimeToLiveDescription": match &table.ttl {
        Some(attribute) => json!({ "TimeToLiveStatus": "ENABLED", "AttributeName": attribute }),
        None => json!({ "TimeToLiveStatus": "DISABLED" }),
    } }))
}

fn backups(table: &SimulatedTable, now: u64) -> Json {
    let recovery = match table.recovery {
        Some(since) => json!({
            "PointInTimeRecoveryStatus": "ENABLED",
            "RecoveryPeriodInDays": 35,
            "EarliestRestorableDateTime": seconds(since),
            "LatestRestorableDateTime": seconds(now),
        }),
        None => json!({ "PointInTimeRecoveryStatus": "DISABLED" }),
    };
    json!({ "ContinuousBackupsDescription": {
        "ContinuousBackupsStatus": "ENABLED",
        "PointInTimeRecoveryDescription": recovery,
    } })
}

/// Answers a DescribeContinuousBackups request.
pub fn describe_backups(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let now = world.now;
    Ok(backups(table(world, input)?, now))
}

/// Answers an UpdateContinuousBackups request.
pub fn update_backups(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let now = world.now;
    let delay = world.options.table_delay_milliseconds;
    let table = table(world, input)?;
    if now < table.created + 2 * delay {
        return Err(Error::new(
            ExceptionKind::ContinuousBackupsUnavailable,
            "Backups are being enabled for the table. Please retry later",
        ));
    }
    let asked = CallParameters::new(input.required("PointInTimeRecoverySpecification")?)?;
    let is_on = asked.flag("PointInTimeRecoveryEnabled")?;
    table.recovery = if is_on {
        table.recovery.or(Some(now))
    } else {
        None
    };
    Ok(backups(table, now))
}

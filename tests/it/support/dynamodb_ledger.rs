//! Reads a pipeline's records from a DynamoDB destination.

use driftless_testkit::teleport::SqliteDb;

/// The shards that any lane remembers or is forgetting.
pub fn ledger(db: &SqliteDb) -> Vec<String> {
    let all = db.query(
        "select distinct partition from driftless_checkpoint where partition like 'dynamodb/%' or partition like '!over/%'",
    );
    all.lines()
        .map(|name| name.rsplit('/').next().unwrap().to_owned())
        .collect()
}

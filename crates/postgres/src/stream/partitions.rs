//! Finds partitions that were attached or removed together with their rows. The stream does not report that.
//!
//! The stream reports each change in a partition as a change of the root table. A newly attached partition may already
//! hold rows, which the replica lacks: that is a gap. If a partition is dropped or detached, its rows stay in the
//! replica. driftless only logs a warning then. Applications drop old partitions every day, and treating that as a gap
//! would make driftless compare all tables each time.
//!
//! Invariant: the stream brings all rows that were written after the partition was attached. So a table that was
//! created as a partition, or was attached empty, causes no gap. That is true even if it holds rows by the time
//! driftless first sees it. Partitions that are attached or removed while driftless is stopped are not found.

use std::collections::BTreeMap;

use driftless_core::error::Result;
use tokio_postgres::Client;

use crate::admin::TableName;
use crate::conn::{Query as _, translate};
use crate::shape::Shape;

/// Leaf partitions by object id, each with the object id of its root.
pub(super) type Partitions = BTreeMap<u32, u32>;

const ATTEMPT: &str = "look up the partitions of tables";

pub(super) async fn read(client: &Client, tables: &[Shape]) -> Result<Partitions> {
    let roots: Vec<u32> = tables.iter().filter(|table| table.partition_key.is_some()).map(|table| table.oid).collect();
    if roots.is_empty() {
        return Ok(Partitions::new());
    }
    let sql = "select p.relid::oid, r.oid from pg_catalog.unnest($1::oid[]) r(oid), pg_catalog.pg_partition_tree(r.oid) p \
         where p.isleaf and p.level > 0";
    let read = async {
        let rows = client.rows(sql, &[&roots]).await?;
        rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect::<Result<_, tokio_postgres::Error>>()
    };
    read.await.map_err(|error| translate(&error, ATTEMPT))
}

/// Returns the tables that have gained a partition that already held rows. `known` lists the partitions that existed at
/// the last pin, or were attached empty since then; the function updates it. If `known` is `None`, sets it to the
/// current partitions and returns no tables.
pub(super) async fn diff(client: &Client, tables: &[Shape], known: &mut Option<Partitions>) -> Result<Vec<TableName>> {
    let now = read(client, tables).await?;
    let Some(known) = known else {
        *known = Some(now);
        return Ok(Vec::new());
    };
    let mut attached = Vec::new();
    for table in tables.iter().filter(|table| table.partition_key.is_some()) {
        let only_in = |all: &Partitions, other: &Partitions| -> Vec<u32> {
            let of_table = all.iter().filter(|(_, root)| **root == table.oid).map(|(partition, _)| *partition);
            of_table.filter(|partition| !other.contains_key(partition)).collect()
        };
        let gone = only_in(known, &now);
        if !gone.is_empty() {
            known.retain(|partition, _| !gone.contains(partition));
            tracing::warn!(
                table = table.full_name(),
                partitions = gone.len(),
                "partitions were dropped or detached at the source; their rows stay at the destination until you run \
                 `driftless verify --repair`"
            );
        }
        let mut has_new_rows = false;
        for partition in only_in(&now, known) {
            if brought_rows(client, partition).await? {
                has_new_rows = true;
            } else {
                known.insert(partition, table.oid);
            }
        }
        if has_new_rows {
            attached.push(TableName::new(&table.schema, &table.name));
        }
    }
    Ok(attached)
}

/// Whether a partition held rows before it was attached to its root.
///
/// PostgreSQL records which transaction and command wrote each row, including catalog rows. `pg_inherits` has one entry
/// for each level between the partition and its root. The newest entry shows when the partition was attached. If a row
/// of the partition is older than that entry, the row was there before.
async fn brought_rows(client: &Client, partition: u32) -> Result<bool> {
    let sql = "select n.nspname::text, c.relname::text, coalesce(pg_catalog.pg_relation_size(c.oid), 0) > 0, \
           pg_catalog.has_schema_privilege(n.oid, 'usage') and pg_catalog.has_table_privilege(c.oid, 'select'), \
           made.xmin = link.tx, link.tx::text, link.step::text \
         from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace \
           join pg_catalog.pg_attribute made on made.attrelid = c.oid and made.attname = 'tableoid', \
           lateral (select i.xmin as tx, i.cmin as step from pg_catalog.pg_partition_ancestors(c.oid) a \
             join pg_catalog.pg_inherits i on i.inhrelid = a.relid order by pg_catalog.age(i.xmin) limit 1) link \
         where c.oid = $1";
    let read = async {
        // The partition was removed meanwhile. The next check reports that.
        let Some(row) = client.first_row(sql, &[&partition]).await? else { return Ok(false) };
        let table = TableName::new(row.try_get::<_, String>(0)?, row.try_get::<_, String>(1)?);
        let (has_rows, readable): (bool, bool) = (row.try_get(2)?, row.try_get(3)?);
        let created_attached: bool = row.try_get(4)?;
        if !has_rows || !readable {
            return Ok(has_rows && !created_attached);
        }
        let (tx, step): (String, String) = (row.try_get(5)?, row.try_get(6)?);
        // If one transaction created and attached the partition, only that transaction can have written older rows. A
        // row that was frozen long ago may have a negative age.
        let older = match created_attached {
            true => String::new(),
            false => format!("or pg_catalog.age(xmin) not between 0 and pg_catalog.age('{tx}'::xid)"),
        };
        let sql = format!(
            "select exists(select from only {table} where xmin = '{tx}'::xid and cmin::text::int8 < {step} {older})"
        );
        client.value(&sql, &[]).await
    };
    read.await.map_err(|error: tokio_postgres::Error| translate(&error, ATTEMPT))
}

//! Checks before each query of a frozen store that the snapshot can still show the table.
//!
//! A snapshot covers rows only. The server finds a table's name, columns, partitions and files in its newest catalog.
//! After `TRUNCATE` or an `ALTER TABLE` that rewrites it, the table looks empty in every older snapshot, without an
//! error: see <https://www.postgresql.org/docs/current/mvcc-caveats.html>. `pg_dump` prevents that by locking all tables,
//! which blocks migrations until it ends. driftless lets them pass, and starts again with a new snapshot.
//!
//! Invariant: a frozen store returns a table's rows as they were at the snapshot, or fails with
//! [`ErrorKind::StageLost`]. `VACUUM FULL` and `CLUSTER` keep the old rows, but cannot be told from other rewrites.

use driftless_core::error::{Error, ErrorKind};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::read_plan::TableReadPlan;
use crate::session::{QueryParameters, TypedQueries as _};

/// Whether the table `$1` has the name `$2`, and the same partitions, files and columns as in the snapshot. The catalog's
/// tables show the snapshot, and its functions the present. A partition that was created later has no rows in the
/// snapshot, and does not count.
const IS_UNALTERED: &str = "\
    with recursive tree(oid) as (select $1 union all select i.inhrelid from tree \
        join pg_catalog.pg_class p on p.oid = tree.oid and p.relkind = 'p' \
        join pg_catalog.pg_inherits i on i.inhparent = p.oid \
        where pg_catalog.to_jsonb(i)->>'inhdetachpending' is distinct from 'true'), \
    members as (select array(select oid from tree) as before, \
        array(select relid::oid from pg_catalog.pg_partition_tree($1)) || $1 as now) \
    select case when pg_catalog.to_regclass($2)::oid = $1 then \
        not exists (select from members, pg_catalog.pg_class c where c.oid = any(before || now) \
            and (c.oid <> all(before) or c.oid <> all(now) \
                or c.relfilenode <> coalesce(pg_catalog.pg_relation_filenode(c.oid), 0))) \
        and not exists (select from pg_catalog.pg_attribute where attrelid = $1 and attnum > 0 and not attisdropped \
            and attname::text is distinct from (pg_catalog.pg_identify_object_as_address( \
                'pg_catalog.pg_class'::regclass, attrelid, attnum)).object_names[3]) \
    else false end";

/// Locks the table of `plan` for the rest of the transaction, and returns whether the snapshot of `client` can still
/// show it. Sends its statements when it is first polled, so a query that follows in a `join!` shares the round trip.
pub(super) async fn lock_unaltered(
    client: &Client,
    plan: &TableReadPlan,
) -> Result<bool, tokio_postgres::Error> {
    // Unlike `LOCK TABLE`, this needs no more than the privilege to read a column.
    let lock = format!("select from {} limit 0", plan.from);
    let name = plan.shape.table_name().to_string();
    let table: QueryParameters<'_> = &[&plan.shape.oid, &name];
    let (locked, is_unaltered) = tokio::join!(
        client.batch_execute(&lock),
        client.value(IS_UNALTERED, table)
    );
    match locked {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(false),
        locked => locked.and(is_unaltered),
    }
}

/// Returns the error for a table that the snapshot can no longer show.
pub(super) fn altered_after_snapshot(plan: &TableReadPlan) -> Error {
    let why = format!(
        "cannot read table {:?}: it was truncated, rewritten or altered after the copy began",
        plan.shape.full_name()
    );
    Error::new(ErrorKind::StageLost, why)
}

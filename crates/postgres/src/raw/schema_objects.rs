//! Lists objects such as triggers and views, which driftless compares between two servers.

use driftless_core::error::Result;
use tokio_postgres::Client;

use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::TableName;

/// Finds objects that driftless does not copy, such as the triggers of the given tables and the views in their schemas.
/// Skips views and functions that belong to extensions. Does not look into the partitions of a table.
const OBJECTS: &str = "
with tab as (
    select c.oid, c.relkind, n.nspname || '.' || c.relname as name
    from unnest($1::text[], $2::text[]) w(s, t) join pg_catalog.pg_namespace n on n.nspname = w.s
      join pg_catalog.pg_class c on c.relnamespace = n.oid and c.relname = w.t),
  brought as (select classid, objid from pg_catalog.pg_depend where deptype = 'e')
select 'partitioned table' as sort, name from tab where relkind = 'p'
union all
select 'foreign key', tab.name || '.' || k.conname from pg_catalog.pg_constraint k join tab on tab.oid = k.conrelid
where k.contype = 'f'
union all
select 'trigger', tab.name || '.' || t.tgname from pg_catalog.pg_trigger t join tab on tab.oid = t.tgrelid
where not t.tgisinternal
union all
select 'row security policy', tab.name || '.' || p.polname from pg_catalog.pg_policy p join tab on tab.oid = p.polrelid
union all
select 'rule', tab.name || '.' || r.rulename from pg_catalog.pg_rewrite r join tab on tab.oid = r.ev_class
union all
select case c.relkind when 'm' then 'materialized view' else 'view' end, n.nspname || '.' || c.relname
from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where c.relkind in ('v', 'm') and n.nspname = any($1)
  and ('pg_catalog.pg_class'::regclass, c.oid) not in (select classid, objid from brought)
union all
select 'function', n.nspname || '.' || f.proname || '(' || pg_catalog.pg_get_function_identity_arguments(f.oid) || ')'
from pg_catalog.pg_proc f join pg_catalog.pg_namespace n on n.oid = f.pronamespace
where n.nspname = any($1) and ('pg_catalog.pg_proc'::regclass, f.oid) not in (select classid, objid from brought)
order by 1, 2";

/// Lists the objects that belong to `tables` or are in their schemas, but are not copied, such as triggers and views.
/// Returns the kind and the name of each.
pub(crate) async fn objects(
    client: &Client,
    tables: &[TableName],
) -> Result<Vec<(String, String)>> {
    let (schemas, names): (Vec<_>, Vec<_>) = tables
        .iter()
        .map(|t| (t.schema.as_str(), t.name.as_str()))
        .unzip();
    let failed =
        |error: tokio_postgres::Error| translate(&error, "list the objects that belong to tables");
    let rows = client
        .rows(OBJECTS, &[&schemas, &names])
        .await
        .map_err(failed)?;
    rows.iter()
        .map(|row| {
            Ok((
                row.try_get(0).map_err(failed)?,
                row.try_get(1).map_err(failed)?,
            ))
        })
        .collect()
}

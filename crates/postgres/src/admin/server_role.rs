//! Checks whether the role of the auth servers may use a destination.

use driftless_core::error::Result;
use driftless_core::model::Finding;

use crate::conn::{Query as _, text, translate};
use crate::name::quoted;
use crate::{Endpoint, Options};

/// Returns what the role in `conn_string` lacks to write Teleport's table, and to follow its changes.
pub(crate) async fn findings(
    endpoint: &Endpoint,
    options: &Options,
    storage: &serde_json::Value,
) -> Result<Vec<Finding>> {
    const SQL: &str = "select pg_catalog.bool_and(pg_catalog.has_table_privilege(r.oid, \
        pg_catalog.to_regclass($2), p)) is not false, \
        r.rolsuper or r.rolreplication \
        or pg_catalog.pg_has_role(r.oid, pg_catalog.to_regrole('rds_replication'), 'member') is true \
        from pg_catalog.pg_roles r, pg_catalog.unnest(array['select', 'insert', 'delete']) p \
        where r.rolname::pg_catalog.text = $1 group by r.oid, r.rolsuper, r.rolreplication";
    let pairs = storage["conn_string"]
        .as_str()
        .and_then(|text| text::read(text).ok())
        .unwrap_or_default();
    let Some((_, user)) = pairs.iter().rfind(|(key, _)| key == "user") else {
        return Ok(Vec::new());
    };
    let (table, role) = (if options.is_audit { "events" } else { "kv" }, quoted(user));
    let failed = |error| translate(&error, "read the rights of the auth servers' role");
    let client = endpoint.borrow().await?;
    let row = client
        .first_row(SQL, &[user, &table])
        .await
        .map_err(failed)?;
    client.give_back();
    let lacks = |what: &str, advice| {
        Finding::error(format!("role {role} of the auth servers {what}"), advice)
    };
    let Some(row) = row else {
        return Ok(vec![lacks(
            "does not exist",
            format!("create role {role} login replication;"),
        )]);
    };
    let (may_write, may_follow): (bool, bool) = (
        row.try_get(0).map_err(failed)?,
        row.try_get(1).map_err(failed)?,
    );
    let must_follow = !options.is_audit && storage["change_feed_conn_string"].is_null();
    let found = [
        (!may_write).then(|| {
            lacks(
                &format!("may not use table {table}"),
                format!("grant {} to {role};", quoted(&endpoint.info().user)),
            )
        }),
        (must_follow && !may_follow).then(|| {
            lacks(
                "may not follow changes",
                format!("alter role {role} replication;"),
            )
        }),
    ];
    Ok(found.into_iter().flatten().collect())
}

//! Checks whether the roles of the auth servers may use a destination.

use driftless_core::error::{Error, Result};
use driftless_core::model::Finding;
use serde_json::Value;
use tokio_postgres::Client;

use crate::conn::{Query as _, text, translate};
use crate::name::quoted;
use crate::{Endpoint, Options};

/// Returns what the roles in `storage` lack to write Teleport's table, and to follow its changes.
pub(crate) async fn findings(
    endpoint: &Endpoint,
    options: &Options,
    storage: &Value,
) -> Result<Vec<Finding>> {
    let mut writer = user_in(&storage["conn_string"]);
    let follower = match &storage["change_feed_conn_string"] {
        _ if options.is_audit => None,
        Value::Null => writer.clone(),
        feed => user_in(feed),
    };
    if storage.is_null() && options.change_feed_conn_string.is_some() {
        // Behind a pooler, the role of the change feed has created the tables.
        writer = Some(endpoint.info().user.clone());
    }

    let client = endpoint.borrow().await?;
    let mut findings = Vec::new();
    if let Some(user) = &writer {
        let table = if options.is_audit { "events" } else { "kv" };
        findings.extend(check_writer(&client, user, table).await?);
    }
    if let Some(user) = &follower {
        match may_replicate(&client, user).await? {
            None if follower != writer => findings.push(missing_role(user)),
            Some(false) => {
                let advice = format!("alter role {} replication;", quoted(user));
                findings.push(unfit_role(user, "may not follow changes", advice));
            }
            _ => {}
        }
    }
    client.give_back();
    Ok(findings)
}

/// Whether `user` may use replication slots; `None` if there is no such role.
pub(super) async fn may_replicate(client: &Client, user: &str) -> Result<Option<bool>> {
    const SQL: &str = "select r.rolsuper or r.rolreplication \
        or pg_catalog.pg_has_role(r.oid, pg_catalog.to_regrole('rds_replication'), 'member') is true \
        from pg_catalog.pg_roles r where r.rolname::pg_catalog.text = $1";
    let mut answers = client
        .values(SQL, &[&user])
        .await
        .map_err(|error| unreadable(&error))?;
    Ok(answers.pop())
}

async fn check_writer(client: &Client, user: &str, table: &str) -> Result<Option<Finding>> {
    const SQL: &str = "select pg_catalog.bool_and(pg_catalog.has_table_privilege(r.oid, \
        pg_catalog.to_regclass($2), p)) is not false, current_user::pg_catalog.text \
        from pg_catalog.pg_roles r, pg_catalog.unnest(array['select', 'insert', 'delete']) p \
        where r.rolname::pg_catalog.text = $1 group by r.oid";
    let failed = |error| unreadable(&error);
    let Some(row) = client
        .first_row(SQL, &[&user, &table])
        .await
        .map_err(failed)?
    else {
        return Ok(Some(missing_role(user)));
    };
    let may_write: bool = row.try_get(0).map_err(failed)?;
    let own_role: &str = row.try_get(1).map_err(failed)?;

    let advice = format!("grant {} to {};", quoted(own_role), quoted(user));
    Ok((!may_write).then(|| unfit_role(user, &format!("may not use table {table}"), advice)))
}

fn user_in(conn_string: &Value) -> Option<String> {
    let pairs = text::read(conn_string.as_str()?).ok()?;
    pairs
        .into_iter()
        .rfind(|(key, _)| key == "user")
        .map(|(_, user)| user)
}

fn missing_role(user: &str) -> Finding {
    unfit_role(
        user,
        "does not exist",
        format!("create role {} login replication;", quoted(user)),
    )
}

fn unfit_role(user: &str, what: &str, advice: String) -> Finding {
    Finding::error(
        format!("role {} of the auth servers {what}", quoted(user)),
        advice,
    )
}

fn unreadable(error: &tokio_postgres::Error) -> Error {
    translate(error, "read the rights of the auth servers' role")
}

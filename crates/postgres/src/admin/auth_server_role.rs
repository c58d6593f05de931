//! Checks whether the roles of the auth servers may use a destination.

use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;
use driftless_core::yaml::SecretString;
use serde_json::Value;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::connect::conninfo::PostgresConnectionInfo;
use crate::connect::dsn_parser;
use crate::errors::translate;
use crate::options::AuthMode;
use crate::session::TypedQueries as _;
use crate::sql_name::quoted;
use crate::{PostgresConnector, PostgresOptions, SessionSettings};

/// Returns what the roles in `storage` lack to write Teleport's table, and to follow its changes.
pub(crate) async fn findings(
    endpoint: &PostgresConnector,
    options: &PostgresOptions,
    storage: &Value,
) -> Result<Vec<CheckFinding>> {
    let mut writer = value_in(&storage["conn_string"], "user");
    let follower = match &storage["change_feed_conn_string"] {
        _ if options.is_audit => None,
        Value::Null => writer.clone(),
        feed => value_in(feed, "user"),
    };
    if storage.is_null() && options.change_feed_conn_string.is_some() {
        // Behind a pooler, the role of the change feed has created the tables.
        writer = Some(endpoint.info().user.clone());
    }

    let client = endpoint.borrow().await?;
    let mut findings = Vec::new();
    if let Some(user) = &writer {
        let tables = if options.is_audit {
            ["events", "audit_version"]
        } else {
            ["kv", "backend_version"]
        };
        let (rights, password) = tokio::join!(
            check_writer(&client, user, tables),
            try_password(endpoint, user, &storage["conn_string"])
        );
        findings.extend(rights?);
        findings.extend(password);
    }
    // Without a file of their own, the auth servers get our connection string from the receipt.
    if writer.as_ref().unwrap_or(&endpoint.info().user) == "driftless"
        && value_in(&storage["conn_string"], "search_path").is_none()
    {
        findings.extend(check_namesake(&client, writer.is_some()).await?);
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

/// With the default `search_path`, an auth server with the role `driftless` would create a new cluster in our schema.
async fn check_namesake(client: &Client, is_their_role: bool) -> Result<Option<CheckFinding>> {
    const SQL: &str = "select exists (select from pg_catalog.pg_db_role_setting, pg_catalog.unnest(setconfig) setting \
        where setrole = pg_catalog.to_regrole('driftless') and setting like 'search_path=%')";
    const WHAT: &str = "an auth server with the role driftless would not see the replica, because of the schema of that name";
    const ADVICE: &str = "alter role driftless set search_path = public;";

    let has_own_path: bool = client
        .value(SQL, &[])
        .await
        .map_err(|error| unreadable(&error))?;
    Ok(match (has_own_path, is_their_role) {
        (true, _) => None,
        (false, true) => Some(CheckFinding::error(WHAT, ADVICE)),
        (false, false) => Some(CheckFinding::warning(WHAT, ADVICE)),
    })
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

/// Returns what `user` lacks to write the first of the `tables`, and to read the version of its schema in the second.
async fn check_writer(
    client: &Client,
    user: &str,
    [table, versions]: [&str; 2],
) -> Result<Vec<CheckFinding>> {
    const SQL: &str = "select r.rolcanlogin and r.rolvaliduntil > pg_catalog.now() is not false, \
          pg_catalog.has_database_privilege(r.oid, pg_catalog.current_database(), 'connect'), \
          pg_catalog.has_schema_privilege(r.oid, pg_catalog.current_schema(), 'usage') is not false, \
          (pg_catalog.has_table_privilege(r.oid, pg_catalog.to_regclass($3), 'select') and \
            (select pg_catalog.bool_and(pg_catalog.has_table_privilege(r.oid, pg_catalog.to_regclass($2), p)) \
             from pg_catalog.unnest(array['select', 'insert', 'delete', 'update']) p where p <> 'update' or $2 = 'kv') \
          ) is not false, \
          pg_catalog.pg_has_role(r.oid, 'member'), current_user::pg_catalog.text, \
          pg_catalog.current_database()::pg_catalog.text, coalesce(pg_catalog.current_schema()::pg_catalog.text, '') \
        from pg_catalog.pg_roles r where r.rolname::pg_catalog.text = $1";

    let failed = |error| unreadable(&error);
    let Some(row) = client
        .first_row(SQL, &[&user, &table, &versions])
        .await
        .map_err(failed)?
    else {
        return Ok(vec![missing_role(user)]);
    };
    let holds = |column| row.try_get::<usize, bool>(column).map_err(failed);
    let name = |column| {
        row.try_get::<usize, &str>(column)
            .map(quoted)
            .map_err(failed)
    };
    let role = quoted(user);
    let database = name(6)?;

    // A role cannot become a member of its own member.
    let is_own_role_a_member = holds(4)?;
    let for_tables = if is_own_role_a_member {
        format!("alter table {table} owner to {role}; alter table {versions} owner to {role};")
    } else {
        format!("grant {} to {role};", name(5)?)
    };

    let needs = [
        (
            holds(0)?,
            "may not log in".to_owned(),
            format!("alter role {role} login valid until 'infinity';"),
        ),
        (
            holds(1)?,
            format!("may not connect to database {database}"),
            format!("grant connect on database {database} to {role};"),
        ),
        (
            holds(2)?,
            format!("may not use the schema in database {database}"),
            format!("grant usage on schema {} to {role};", name(7)?),
        ),
        (
            holds(3)?,
            format!("may not use table {table} in database {database}"),
            for_tables,
        ),
    ];
    Ok(needs
        .into_iter()
        .filter(|(is_met, ..)| !is_met)
        .map(|(_, what, advice)| unfit_role(user, &what, advice))
        .collect())
}

/// Logs in as `user`, if `conn_string` has a password. Any other refusal may hold for this machine alone.
async fn try_password(
    endpoint: &PostgresConnector,
    user: &str,
    conn_string: &Value,
) -> Option<CheckFinding> {
    let password = value_in(conn_string, "password")?;
    let info = PostgresConnectionInfo {
        user: user.to_owned(),
        password: Some(SecretString::new(password)),
        ..endpoint.info().clone()
    };
    if (&info.user, &info.password) == (&endpoint.info().user, &endpoint.info().password) {
        return None;
    }

    let login = PostgresConnector::from_info(info, AuthMode::Password, "check");
    let error = Box::pin(login.session(&SessionSettings::ADMIN))
        .await
        .err()?;
    (error.code() == Some(SqlState::INVALID_PASSWORD.code())).then(|| {
        unfit_role(
            user,
            "cannot log in with the password in the standby's file",
            format!(
                "correct that file, or set the password in psql: \\password {}",
                quoted(user)
            ),
        )
    })
}

fn value_in(conn_string: &Value, wanted: &str) -> Option<String> {
    let pairs = dsn_parser::read(conn_string.as_str()?).ok()?;
    pairs
        .into_iter()
        .rfind(|(key, _)| key == wanted)
        .map(|(_, value)| value)
}

fn missing_role(user: &str) -> CheckFinding {
    unfit_role(
        user,
        "does not exist",
        format!("create role {} login replication;", quoted(user)),
    )
}

fn unfit_role(user: &str, what: &str, advice: String) -> CheckFinding {
    CheckFinding::error(
        format!("role {} of the auth servers {what}", quoted(user)),
        advice,
    )
}

fn unreadable(error: &tokio_postgres::Error) -> Error {
    translate(error, "read the rights of the auth servers' role")
}

//! A scratch store is the database `<name>`. Its mark is that database's comment.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::backoff::RetryBackoff;
use driftless_core::endpoint::{SCRATCH_PREFIX, ScratchStore, ScratchStoreFactory};
use driftless_core::error::{Error, Result};
use driftless_core::model::DataLayout;
use driftless_core::source::BoxedFuture;
use serde_json::Value;
use tokio_postgres::error::SqlState;

use crate::admin::create_database;
use crate::connect::dsn_parser;
use crate::errors::translate;
use crate::session::{SessionPool, TypedQueries as _};
use crate::sql_name::{literal, quoted};
use crate::{PostgresConnector, PostgresOptions, SessionSettings};

/// The keys of a connection string that choose a server.
const ADDRESS: [&str; 4] = ["host", "hostaddr", "port", "service"];
/// LIMIT: how long the sessions and the slot of a stopped auth server may last.
const WHILE_IN_USE: RetryBackoff =
    RetryBackoff::new(Duration::from_millis(50), Duration::from_secs(1))
        .within(Duration::from_secs(30));

/// The scratch databases on the server of the destination with these options.
pub(crate) struct ScratchDatabases(pub PostgresOptions);

impl ScratchDatabases {
    /// Returns the connection string of the database `name`, with the login of the string `login`. A pooler would not
    /// know that database, so it has the address of the change feed.
    fn conn_string(&self, name: &str, login: Option<&str>) -> Result<dsn_parser::DsnPairs> {
        let own = self
            .0
            .change_feed_conn_string
            .as_ref()
            .unwrap_or(&self.0.conn_string);
        let is_address = |(key, _): &(String, String)| ADDRESS.contains(&key.as_str());

        let mut pairs = dsn_parser::read(login.unwrap_or(own))?;
        pairs.retain(|pair| {
            !is_address(pair)
                && !["database", "dbname", "options", "search_path"].contains(&pair.0.as_str())
        });
        pairs.extend(dsn_parser::read(own)?.into_iter().filter(is_address));
        pairs.push(("dbname".to_owned(), name.to_owned()));
        Ok(pairs)
    }

    async fn create_database(&self, scratch: &PostgresConnector, mark: &str) -> Result<()> {
        let failed = |error| translate(&error, "create a scratch database");
        let client = PostgresConnector::feed(&self.0)?
            .at_destination()
            .session(&SessionSettings::ADMIN)
            .await?;
        match client
            .batch_execute(&create_database::statement(scratch, DataLayout::Cluster))
            .await
        {
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                let role = quoted(&scratch.info().user);
                return Err(Error::config(format!(
                    "cannot create a scratch database: role {role} may not; run: alter role {role} createdb;"
                )));
            }
            created => created.map_err(failed)?,
        }

        let name = quoted(&scratch.info().dbname);
        let marking = format!(
            "comment on database {name} is {}; revoke all on database {name} from public",
            literal(mark)
        );
        client.batch_execute(&marking).await.map_err(failed)
    }
}

impl ScratchStoreFactory for ScratchDatabases {
    fn create<'a>(
        &'a self,
        name: &'a str,
        mark: &'a str,
        standby: &'a Value,
    ) -> BoxedFuture<'a, ScratchStore> {
        Box::pin(async move {
            let options = PostgresOptions {
                conn_string: dsn_parser::write(&self.conn_string(name, None)?),
                change_feed_conn_string: None,
                secrets: Vec::new(),
                pool: SessionPool::default(),
                ..self.0.clone()
            };
            let scratch = PostgresConnector::new(&options)?.at_destination();
            self.create_database(&scratch, mark).await?;

            let mut store = ScratchStore::new(Arc::new(options));
            store.inherit_variables(&[
                "AZURE_",
                "GOOGLE_APPLICATION_CREDENTIALS",
                "PG",
                "SSL_CERT_",
            ]);
            if !standby.is_null() {
                store.storage.remove("auth_mode");
            }
            for key in ["auth_mode", "gcp_connection_name", "gcp_ip_type"] {
                store.storage.extend(
                    standby
                        .get(key)
                        .map(|value| (key.to_owned(), value.clone())),
                );
            }

            let client = scratch.session(&SessionSettings::ADMIN).await?;
            for key in ["conn_string", "change_feed_conn_string"] {
                let pairs = self.conn_string(
                    name,
                    standby[key].as_str().or(standby["conn_string"].as_str()),
                )?;
                store
                    .storage
                    .insert(key.to_owned(), dsn_parser::write(&pairs).into());

                if self.0.is_audit && key == "conn_string" {
                    store.audit_uri = Some(dsn_parser::url(pairs.clone()));
                }

                if let Some((_, user)) = pairs.iter().rfind(|(key, _)| key == "user") {
                    let role = quoted(user);
                    let grants = format!(
                        "grant connect on database {} to {role}; alter default privileges grant all on tables to {role}",
                        quoted(name)
                    );
                    client.batch_execute(&grants).await.map_err(|error| {
                        translate(&error, "let the auth server use a scratch database")
                    })?;
                }
            }
            Ok(store)
        })
    }

    fn marked(&self) -> BoxedFuture<'_, Vec<(String, String)>> {
        const SQL: &str = "select datname::pg_catalog.text, mark \
            from pg_catalog.pg_database d, pg_catalog.shobj_description(d.oid, 'pg_database') mark \
            where pg_catalog.starts_with(datname, $1) and mark is not null and pg_catalog.pg_has_role(datdba, 'usage')";

        Box::pin(async {
            let client = PostgresConnector::feed(&self.0)?
                .at_destination()
                .session(&SessionSettings::ADMIN)
                .await?;
            let rows = client.rows(SQL, &[&SCRATCH_PREFIX]).await;
            rows.and_then(|rows| {
                rows.iter()
                    .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
                    .collect()
            })
            .map_err(|error| translate(&error, "list the scratch databases"))
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let client = PostgresConnector::feed(&self.0)?
                .at_destination()
                .session(&SessionSettings::ADMIN)
                .await?;
            let statement = format!("drop database if exists {} with (force)", quoted(name));
            let dropping = WHILE_IN_USE.retry(
                || client.batch_execute(&statement),
                |done| done.as_ref().is_err_and(|error| error.code().is_some()),
            );
            dropping
                .await
                .map_err(|error| translate(&error, format!("drop database {name}")))
        })
    }
}

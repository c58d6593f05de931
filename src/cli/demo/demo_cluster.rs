//! The demo's cluster: a SQLite backend that is written as an auth server writes it. Its authorities have certificates,
//! and no real keys.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_core::error::Result;
use rusqlite::Connection;
use serde_json::json;

use super::failed;
use crate::cli::result_printer::number;

/// The key of the role that the demo deletes.
pub(super) const ROLE: &str = "/roles/dev/params";
const NAME: &str = "demo.example.com";
const NODES: u64 = 2_000;

/// The tables of Teleport's `lite` backend.
const SCHEMA: &str = "
create table kv (key TEXT NOT NULL PRIMARY KEY, modified INTEGER NOT NULL, expires DATETIME, value BLOB, revision TEXT NOT NULL DEFAULT \"\");
create index kv_expires on kv (expires);
create table events (id INTEGER PRIMARY KEY, type TEXT NOT NULL, created INTEGER NOT NULL, kv_key TEXT NOT NULL, kv_modified INTEGER NOT NULL, kv_expires DATETIME, kv_value BLOB, kv_revision TEXT NOT NULL DEFAULT \"\");
create index events_created on events (created);";

/// Logs an event of the type `?1` for the keys that match `?2`.
const LOG: &str =
    "insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
    select ?1, strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), key, modified, expires, value, revision
    from kv where key glob ?2";

pub(super) struct DemoCluster {
    connection: Connection,
    writes: Cell<u64>,
    is_silent: Cell<bool>,
}

impl DemoCluster {
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let connection = Connection::open(folder.join("sqlite.db")).map_err(failed)?;
        connection
            .execute_batch("pragma busy_timeout = 30000; pragma synchronous = off")
            .map_err(failed)?;
        Ok(Self {
            connection,
            writes: Cell::new(0),
            is_silent: Cell::new(false),
        })
    }

    pub(super) fn create(folder: &Path) -> Result<Self> {
        std::fs::create_dir_all(folder).map_err(failed)?;
        let cluster = Self::open(folder)?;
        cluster.connection.execute_batch(SCHEMA).map_err(failed)?;
        let put = |key: &str, kind, name: &str, spec| {
            cluster.put(
                key,
                &json!({"kind": kind, "metadata": {"name": name}, "spec": spec}).to_string(),
                false,
            )
        };
        put(
            "/cluster_configuration/name",
            "cluster_name",
            NAME,
            json!({"cluster_name": NAME, "cluster_id": "demo"}),
        )?;
        for (kind, certificate) in [
            ("host", include_str!("host.crt")),
            ("user", include_str!("user.crt")),
        ] {
            let [cert, key] = [certificate, "no key"].map(|text| BASE64_STANDARD.encode(text));
            let spec = json!({"type": kind, "cluster_name": NAME, "active_keys": {"tls": [{"cert": cert, "key": key}]}});
            put(
                &format!("/authorities/{kind}/{NAME}"),
                "cert_authority",
                NAME,
                spec,
            )?;
        }
        for role in ["dba", "dev", "oncall"] {
            put(
                &format!("/roles/{role}/params"),
                "role",
                role,
                json!({"allow": {"logins": [role]}}),
            )?;
        }
        for user in ["ann", "bob", "eve", "kim"] {
            cluster.add_user(user)?;
        }
        (0..NODES).try_for_each(|_| cluster.heartbeat())?;
        Ok(cluster)
    }

    pub(super) fn add_user(&self, name: &str) -> Result<()> {
        let user = json!({"kind": "user", "metadata": {"name": name}, "spec": {"roles": ["dev"]}});
        self.put(
            &format!("/web/users/{name}/params"),
            &user.to_string(),
            false,
        )
    }

    /// Lets the nodes announce themselves, until [`DemoCluster::silence`].
    pub(super) async fn send_heartbeats(&self) -> Result<()> {
        while !self.is_silent.get() {
            self.heartbeat()?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    fn heartbeat(&self) -> Result<()> {
        let name = format!("node-{}", self.writes() % NODES);
        self.put(
            &format!("/nodes/default/{name}"),
            &json!({"kind": "node", "metadata": {"name": name}}).to_string(),
            true,
        )
    }

    pub(super) fn silence(&self) {
        self.is_silent.set(true);
    }

    pub(super) fn writes(&self) -> u64 {
        self.writes.get()
    }

    pub(super) fn put(&self, key: &str, value: &str, expires: bool) -> Result<()> {
        const PUT: &str = "insert or replace into kv
            values (?1, ?2, iif(?3, strftime('%Y-%m-%d %H:%M:%S+00:00', 'now', '+30 days'), null), ?4, ?5)";
        self.writes.set(self.writes() + 1);
        let item = (
            key,
            self.writes().cast_signed(),
            expires,
            value.as_bytes(),
            uuid::Uuid::new_v4().to_string(),
        );
        self.commit(|sql| {
            sql.execute(PUT, item)
                .and_then(|_| sql.execute(LOG, ("1", key)))
        })
    }

    /// Deletes the keys that match `pattern`, in which `*` stands for anything.
    pub(super) fn delete(&self, pattern: &str) -> Result<()> {
        const DELETE: &str = "delete from kv where key glob ?1";
        self.commit(|sql| {
            sql.execute(LOG, ("2", pattern))
                .and_then(|_| sql.execute(DELETE, [pattern]))
        })
    }

    fn commit(&self, write: impl FnOnce(&Connection) -> rusqlite::Result<usize>) -> Result<()> {
        let transaction = self.connection.unchecked_transaction().map_err(failed)?;
        write(&transaction)
            .and_then(|_| transaction.commit())
            .map_err(failed)
    }

    /// Returns all keys with their values.
    pub(super) fn items(&self) -> Result<Vec<(String, Vec<u8>)>> {
        let mut query = self
            .connection
            .prepare("select key, value from kv order by key")
            .map_err(failed)?;
        query
            .query_map([], |row| row.try_into())
            .and_then(Iterator::collect)
            .map_err(failed)
    }

    /// Returns the number of items, as text.
    pub(super) fn size(&self) -> Result<String> {
        Ok(number(self.items()?.len() as u64))
    }
}

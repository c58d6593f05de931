//! A destination in each backend, which a test writes and reads as an auth server would.

use driftless_testkit::boto::{DynamoDb, simulated};
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, hex, now_us};
use driftless_testkit::{etcd, postgres};
use serde_json::json;
use tempfile::TempDir;

/// A store that holds nothing at first.
pub enum TestDestination {
    Sqlite { db: SqliteDb, _folder: TempDir },
    Postgres(PgDb),
    Etcd(EtcdDb),
    Dynamo(DynamoDb),
}

impl TestDestination {
    pub fn sqlite() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::Sqlite {
            db: SqliteDb::at(folder.path()),
            _folder: folder,
        }
    }

    pub fn postgresql(hint: &str) -> Self {
        Self::Postgres(PgDb::empty(postgres::secondary(), hint))
    }

    pub fn etcd(hint: &str) -> Self {
        Self::Etcd(EtcdDb::empty(etcd::sink(), hint))
    }

    pub fn dynamodb(hint: &str) -> Self {
        Self::Dynamo(DynamoDb::absent_at(simulated(&json!({})), hint))
    }

    /// The value of `dst:`.
    pub fn yaml(&self) -> String {
        match self {
            Self::Sqlite { db, .. } => db.yaml(),
            Self::Postgres(db) => db.yaml_by(db.server.port),
            Self::Etcd(db) => db.yaml(),
            Self::Dynamo(db) => db.yaml(),
        }
    }

    pub fn put(&self, item: &TeleportItem) {
        match self {
            Self::Sqlite { db, .. } => db.put(item),
            Self::Postgres(db) => db.put(item),
            Self::Etcd(db) => db.put(&item.key, item.value.as_deref().unwrap()),
            Self::Dynamo(db) => db.fill(std::slice::from_ref(item)),
        }
    }

    /// Whether it has an item under `key` that has not expired.
    pub fn has(&self, key: &str) -> bool {
        let key = hex(key.as_bytes());
        let is_its_line = |line: &String| line.starts_with(&format!("{key} "));
        match self {
            Self::Sqlite { db, .. } => db.dump(now_us()).iter().any(is_its_line),
            Self::Postgres(db) => db.dump(now_us()).iter().any(is_its_line),
            Self::Etcd(db) => db.dump().contains_key(&key),
            Self::Dynamo(db) => db.dump(now_us()).contains_key(&key),
        }
    }
}

//! The configuration of one PostgreSQL endpoint: plain values, and the names derived from them.
//!
//! Invariant: neither `Debug` nor any error shows a connection string. Slot and publication get their names from the
//! pipeline name alone. So a restart, a second machine and `forget --slot-only` find the same slot and publication.

use std::fmt;
use std::path::PathBuf;

use driftless_core::model::{DataLayout, EventRetention};
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::SecretString;
use sha2::{Digest, Sha256};

use crate::session::SessionPool;

/// Longest name that a PostgreSQL server does not truncate, in bytes.
const NAME_MAX: usize = 63;
/// LIMIT: length of the hash at the end of a shortened or altered slot name, in hexadecimal digits. A server has few
/// pipelines, so 32 bits are enough to keep their slot names distinct.
const HASH_DIGITS: usize = 8;

/// How a connection authenticates: the values of Teleport's `auth_mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AuthMode {
    /// With the password, passfile or client certificate that the connection string names (`auth_mode` is empty).
    #[default]
    Password,
    /// An Entra ID access token as the password, fetched for each new connection (`azure`).
    Azure,
    /// An access token of the machine's service account as the password (`gcp-cloudsql`).
    GcpCloudSql,
    /// A token of IAM database authentication, signed with the machine's AWS credentials (`aws-rds`). Teleport has no
    /// such mode.
    AwsRds,
}

/// The settings of one PostgreSQL endpoint.
#[derive(Clone, PartialEq, Eq)]
pub struct PostgresOptions {
    /// Connection string, as libpq and pgx read it.
    pub conn_string: String,
    /// Connection string of the change feed, if the feed has its own (Teleport's `change_feed_conn_string`).
    pub change_feed_conn_string: Option<String>,
    /// `conn_string` and `change_feed_conn_string` as configured, with their `${file:…}` references. driftless rereads
    /// the referenced files, because a password may change while a pipeline runs.
    pub secrets: Vec<SecretString>,
    /// How connections authenticate.
    pub auth_mode: AuthMode,
    /// The layout of the items in the database.
    pub layout: DataLayout,
    /// Whether the database holds Teleport's audit events. If so, `layout` is raw and `tables` names the audit tables.
    pub is_audit: bool,
    /// How long Teleport keeps audit events there, if that is configured.
    pub retention: Option<EventRetention>,
    /// Whether other pipelines write to the same tables, each with its own share of the keys. See
    /// [`driftless_core::model::TopicPartition`].
    pub has_siblings: bool,
    /// Patterns of tables in the raw layout, `schema.name` with `*` and `?`; empty in the Teleport layout.
    pub tables: Vec<String>,
    /// Whether the operator creates the raw tables of this destination (`schema: manual`).
    pub is_schema_manual: bool,
    /// Name of the pipeline. The names of the slot and the publication are derived from it.
    pub pipeline: String,
    /// Directory for local state.
    pub state_dir: PathBuf,
    /// Memory budget of the pipeline in bytes.
    pub memory: usize,
    /// Number of concurrent requests while copying.
    pub parallel: usize,
    /// Whether driftless may create and drop the slot.
    pub manage_slot: bool,
    /// Whether driftless may create and alter the publication.
    pub manage_publication: bool,
    /// The most WAL that the replication slot may retain at the source, in bytes.
    pub max_retained: u64,
    /// Whether driftless reads this source into a local journal. If so, the slot may retain up to twice
    /// `max_retained`, as long as the slot's confirmed position keeps advancing.
    pub is_journaled: bool,
    /// Whether this source's definitions have their [`crate::table_definition::CreateTableScript`].
    pub records_schema: bool,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
    /// The idle sessions, which all clones of these options share.
    pub pool: SessionPool,
}

impl PostgresOptions {
    /// Creates options for a pipeline and a connection string, with the documented defaults.
    pub fn new(pipeline: impl Into<String>, conn_string: impl Into<String>) -> Self {
        Self {
            conn_string: conn_string.into(),
            change_feed_conn_string: None,
            secrets: Vec::new(),
            auth_mode: AuthMode::Password,
            layout: DataLayout::Cluster,
            is_audit: false,
            retention: None,
            has_siblings: false,
            tables: Vec::new(),
            is_schema_manual: false,
            pipeline: pipeline.into(),
            state_dir: PathBuf::from("driftless-state"),
            memory: 256 << 20,
            parallel: 100,
            manage_slot: true,
            manage_publication: true,
            max_retained: 20 << 30,
            is_journaled: false,
            records_schema: false,
            timing: TimingSettings::default(),
            pool: SessionPool::default(),
        }
    }

    /// Returns the layout that decides the settings for creating a missing database. For an audit database, returns the
    /// Teleport layout: Teleport creates its audit database with the same settings as its backend database.
    pub fn database_layout(&self) -> DataLayout {
        if self.is_audit {
            DataLayout::Cluster
        } else {
            self.layout
        }
    }

    /// Whether the rows are Teleport's, so that they must stay out of the server's log.
    pub(crate) fn has_secrets(&self) -> bool {
        self.database_layout() == DataLayout::Cluster
    }

    /// Returns the name of this pipeline's replication slot: `driftless_<name>`. If PostgreSQL would not accept that
    /// name, driftless replaces the invalid characters and shortens the name as needed. It then appends a hash of the
    /// pipeline's name, so that no two pipelines share a slot.
    pub fn slot(&self) -> String {
        object_name(&self.pipeline)
    }

    /// Returns the name of this pipeline's publication, which is also the name of its slot.
    pub fn publication(&self) -> String {
        object_name(&self.pipeline)
    }
}

fn object_name(pipeline: &str) -> String {
    let plain = format!("driftless_{pipeline}");
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if plain.len() <= NAME_MAX && plain.chars().all(fits) {
        return plain;
    }
    let mut name: String = plain
        .chars()
        .map(|c| c.to_ascii_lowercase())
        .map(|c| if fits(c) { c } else { '_' })
        .collect();
    name.truncate(NAME_MAX - HASH_DIGITS - 1);
    let digest = Sha256::digest(pipeline.as_bytes());
    name.push('_');
    name.push_str(&hex::encode(&digest[..HASH_DIGITS / 2]));
    name
}

impl fmt::Debug for PostgresOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("pipeline", &self.pipeline)
            .field("auth_mode", &self.auth_mode)
            .field("layout", &self.layout)
            .field("tables", &self.tables)
            .field("state_dir", &self.state_dir)
            .field("memory", &self.memory)
            .field("parallel", &self.parallel)
            .field("manage_slot", &self.manage_slot)
            .field("manage_publication", &self.manage_publication)
            .field("max_retained", &self.max_retained)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unsuitable_pipeline_name_adds_a_hash_to_the_slot_name() {
        assert_eq!(
            PostgresOptions::new("cluster_1", "").slot(),
            "driftless_cluster_1"
        );
        assert_eq!(
            PostgresOptions::new("postgresql-to-sqlite", "").slot(),
            "driftless_postgresql_to_sqlite_e6a27856"
        );
        assert_ne!(
            PostgresOptions::new("a-b", "").slot(),
            PostgresOptions::new("a.b", "").slot()
        );
        assert_ne!(
            PostgresOptions::new("A", "").slot(),
            PostgresOptions::new("a", "").slot()
        );
    }

    #[test]
    fn debug_shows_no_connection_string() {
        let mut options = PostgresOptions::new("s", "postgresql://u:planted-1@h/d");
        options.change_feed_conn_string = Some("host=h password=planted-2".into());
        assert!(!format!("{options:?}").contains("planted"));
    }

    proptest! {
        #[test]
        fn every_pipeline_name_gives_a_legal_slot_name(pipeline in ".{0,120}") {
            let slot = PostgresOptions::new(pipeline, "").slot();
            prop_assert!(slot.len() <= NAME_MAX);
            prop_assert!(slot.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_'));
        }
    }
}

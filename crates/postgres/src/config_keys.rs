//! Reads the configuration keys of a PostgreSQL database: Teleport's own keys, and those that driftless adds.

use std::sync::Arc;

use driftless_core::convert::column_reader::ColumnReader;
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, DatasetKind, EventRetention};
use driftless_core::yaml::ConfigSection;
use serde_json::Value;

use crate::column_reader::PostgresColumnReader;
use crate::connect::dsn_parser;
use crate::{AuthMode, PostgresOptions, audit_codec, open_backend};

/// The values of `auth_mode`.
const AUTH_MODES: [(&str, AuthMode); 4] = [
    ("", AuthMode::Password),
    ("aws-rds", AuthMode::AwsRds),
    ("azure", AuthMode::Azure),
    ("gcp-cloudsql", AuthMode::GcpCloudSql),
];

pub(crate) fn read(
    keys: ConfigSection<'_>,
    side: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    keys.accept(&[
        "change_feed_poll_interval",
        "change_feed_batch_size",
        "disable_expiry",
        "expiry_interval",
        "expiry_batch_size",
        "gcp_connection_name",
        "gcp_ip_type",
        "azure_client_id",
        "client_cert_reload_interval",
        "changefeed_cert_reload_interval",
    ]);
    let auth_mode = keys.choice("auth_mode", &AUTH_MODES)?.unwrap_or_default();
    let layout = dataset.layout();
    let is_audit = dataset == DatasetKind::Audit;
    const MEANING: &str = "a PostgreSQL connection string such as postgresql://user@host/database";
    let own = keys.required_secret("conn_string", MEANING)?;
    let feed = keys
        .secret("change_feed_conn_string")?
        .filter(|feed| !feed.reveal().is_empty());
    let mut options = PostgresOptions::new("", dsn_parser::escaped(own.first()));
    options.timing = keys.context.timing;
    options.change_feed_conn_string = feed.as_ref().map(|feed| dsn_parser::escaped(feed.first()));
    options.secrets = [own].into_iter().chain(feed).collect();
    options.tables = if is_audit {
        audit_tables(&keys)?
    } else {
        tables(&keys, layout, side)?
    };
    options.auth_mode = auth_mode;
    options.layout = layout;
    options.is_audit = is_audit;
    if is_audit {
        options.retention = keys.retention()?;
    }
    options.is_schema_manual = keys
        .choice("schema", &[("auto", false), ("manual", true)])?
        .unwrap_or_default();
    if options.is_schema_manual && options.has_secrets() {
        return Err(keys.wrong(
            "schema",
            "works only with `layout: raw`; driftless creates Teleport's tables itself",
        ));
    }
    keys.finish()?;
    Ok(Arc::new(options))
}

impl EndpointSettings for PostgresOptions {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        self.layout
    }

    fn is_audit(&self) -> bool {
        self.is_audit
    }

    fn audit_retention(&self) -> Option<EventRetention> {
        self.retention
    }

    fn as_source(&self, source: &dyn EndpointSettings) -> Option<Arc<dyn EndpointSettings>> {
        Some(Arc::new(Self {
            tables: settings_of::<Self>(source)?.tables.clone(),
            ..self.clone()
        }))
    }

    fn audit_uri(&self) -> Option<String> {
        let mode = mode_name(self.auth_mode)
            .map(|name| format!("#auth_mode={name}"))
            .unwrap_or_default();
        dsn_parser::url_without_passwords(&self.conn_string)
            .filter(|_| self.is_audit)
            .map(|url| url + &mode)
    }

    fn columns(&self) -> Option<Arc<dyn ColumnReader>> {
        Some(Arc::new(PostgresColumnReader::default()))
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        // The pool is no setting.
        settings_of::<Self>(other).is_some_and(|other| {
            *self
                == Self {
                    pool: self.pool.clone(),
                    ..other.clone()
                }
        })
    }

    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        (self.conn_string == settings_of::<Self>(other)?.conn_string).then_some("database")
    }

    /// A PostgreSQL source needs a single lane, because `TRUNCATE` changes all rows at once. Also, an update may change
    /// a row's key and omit its large values. The sink then reads these values from the row with the old key, which
    /// could belong to another lane.
    fn traits(&self) -> SourceCharacteristics {
        let one_lane =
            Some("must be 1 for a PostgreSQL source, because TRUNCATE changes all rows at once");
        let extent = self
            .tables
            .iter()
            .map(|table| format!("table {table:?}"))
            .collect();
        SourceCharacteristics {
            one_lane,
            extent,
            ..SourceCharacteristics::default()
        }
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        let feed = self
            .change_feed_conn_string
            .as_deref()
            .map(|feed| ("change_feed_conn_string", feed));
        let texts = [("conn_string", self.conn_string.as_str())]
            .into_iter()
            .chain(feed);
        let texts = texts.map(|(key, text)| (key, dsn_parser::without_passwords(text).into()));
        texts
            .chain(mode_name(self.auth_mode).map(|name| ("auth_mode", name.into())))
            .collect()
    }

    fn close_idle(&self) {
        self.pool.clear();
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        open_backend::source(self, pipeline)
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        open_backend::sink(self, pipeline)
    }
}

/// Returns the name of a mode as Teleport's `auth_mode` has it; `None` for a password.
fn mode_name(auth_mode: AuthMode) -> Option<&'static str> {
    AUTH_MODES
        .iter()
        .find(|(name, mode)| *mode == auth_mode && !name.is_empty() && *mode != AuthMode::AwsRds)
        .map(|(name, _)| *name)
}

fn audit_tables(keys: &ConfigSection<'_>) -> Result<Vec<String>> {
    if keys
        .texts("tables")?
        .is_some_and(|tables| !tables.is_empty())
    {
        return Err(keys.wrong(
            "tables",
            "works only with `layout: raw`; `layout: audit` has fixed tables",
        ));
    }
    Ok(vec![
        audit_codec::EVENTS.to_owned(),
        audit_codec::VERSIONS.to_owned(),
    ])
}

fn tables(keys: &ConfigSection<'_>, layout: DataLayout, side: PipelineSide) -> Result<Vec<String>> {
    let tables = keys.texts("tables")?.unwrap_or_default();
    match (layout, side) {
        (DataLayout::Cluster, _) if !tables.is_empty() => {
            return Err(keys.wrong("tables", "works only with `layout: raw`"));
        }
        (DataLayout::Raw, PipelineSide::Source) if tables.is_empty() => {
            let what = "`layout: raw` in `src` needs `tables`, such as [\"public.*\"]";
            return Err(keys.context.error(keys.line_of("layout"), what));
        }
        (DataLayout::Raw, PipelineSide::Sink) if !tables.is_empty() => {
            return Err(keys.wrong(
                "tables",
                "belongs in `src`; driftless uses the same tables in the destination",
            ));
        }
        _ => {}
    }
    if tables
        .iter()
        .any(|table| !table.contains('.') || table.starts_with('.') || table.ends_with('.'))
    {
        return Err(keys.wrong(
            "tables",
            "must name tables with their schema, such as \"public.accounts\" or \"public.*\"",
        ));
    }
    if !tables.is_empty() && tables.iter().all(|table| table.starts_with('!')) {
        return Err(keys.wrong(
            "tables",
            "has only exclusions; also name the tables to copy, such as \"public.*\"",
        ));
    }
    Ok(tables)
}

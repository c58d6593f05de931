//! Reads the configuration keys of a DynamoDB table: Teleport's own keys, and those that driftless adds.
//!
//! If region or credentials are missing here, driftless finds them in the same way as AWS' own programs. No data
//! crosses a network unencrypted unless `insecure` is set.

use std::sync::Arc;

use driftless_core::convert::column_reader::ColumnReader;
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, DatasetKind, EventRetention, is_loopback};
use driftless_core::yaml::ConfigSection;
use serde_json::Value;

use crate::options::{DynamoBillingSetting, DynamoCaptureSetting};
use crate::{BACKEND, DynamoOptions, DynamoPipelineSide, open_backend};

pub(crate) fn read(
    keys: ConfigSection<'_>,
    _: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    // driftless ignores these keys: they control Teleport's own poller and cache.
    keys.accept(&["buffer_size", "poll_stream_period", "retry_period"]);
    let mut options = DynamoOptions::new("", DynamoPipelineSide::Source, &table_name(&keys)?);
    options.timing = keys.context.timing;
    options.layout = dataset.layout();
    options.is_audit = dataset == DatasetKind::Audit;
    if options.is_audit {
        options.retention = keys.retention()?;
    }
    options.insecure = keys.boolean("insecure")?.unwrap_or(false);
    let some = |key| Ok(keys.text(key)?.filter(|text| !text.is_empty()));

    options.is_auto_scaled = keys.boolean("auto_scaling")? == Some(true);
    accept_auto_scaling(&keys, &options)?;
    options.region = some("region")?;
    options.endpoint = address(&keys, "endpoint", options.insecure)?;
    options.streams_endpoint = address(&keys, "streams_endpoint", options.insecure)?;
    if keys.has_value("use_fips_endpoint") && options.endpoint.is_none() {
        keys.context.note(
            keys.line_of("use_fips_endpoint"),
            "`use_fips_endpoint` is left to Teleport; for FIPS, set `endpoint` and `streams_endpoint`",
        );
    }
    options.profile = some("profile")?;
    options.role_arn = some("role_arn")?;
    let credential =
        |key| Ok::<_, Error>(keys.secret(key)?.filter(|text| !text.reveal().is_empty()));
    let access = credential("access_key")?;
    let secret = credential("secret_key")?;
    options.kms_key = some("sse_kms_key")?;
    options.checkpoints = some("checkpoint_table")?.unwrap_or(options.checkpoints);
    options.read_limit = keys
        .number("read_limit", 1, 1_000_000)?
        .and_then(|units| u32::try_from(units).ok());
    let ways = [
        ("auto", DynamoCaptureSetting::Auto),
        ("stream", DynamoCaptureSetting::Stream),
        ("compare", DynamoCaptureSetting::Compare),
    ];
    options.changes = keys.choice("changes", &ways)?.unwrap_or(options.changes);
    if options.changes == DynamoCaptureSetting::Compare && options.layout == DataLayout::Raw {
        return Err(keys.wrong(
            "changes",
            "can be `compare` only for the state of a Teleport cluster; remove it",
        ));
    }
    options.reader_pause = keys
        .rate("reader_budget", 0.1, 10_000.0)?
        .unwrap_or(options.reader_pause);
    options.stream_settle = keys
        .duration("stream_settle")?
        .unwrap_or(options.stream_settle);
    let modes = [
        ("", None),
        ("pay_per_request", Some(false)),
        ("provisioned", Some(true)),
    ];
    options.capacity = DynamoBillingSetting {
        provisioned: keys.choice("billing_mode", &modes)?.flatten(),
        read: keys
            .number("read_capacity_units", 0, 1_000_000)?
            .filter(|units| *units > 0),
        write: keys
            .number("write_capacity_units", 0, 1_000_000)?
            .filter(|units| *units > 0),
    };
    if options.is_auto_scaled {
        // Nobody scales a table before Teleport has opened it.
        options.capacity.provisioned = Some(false);
    }
    options.recoverable = keys.boolean("continuous_backups")?.unwrap_or(false);
    match (&access, &secret) {
        (Some(_), None) => return Err(keys.wrong("access_key", "needs `secret_key` beside it")),
        (None, Some(_)) => return Err(keys.wrong("secret_key", "needs `access_key` beside it")),
        (Some(_), Some(_)) if options.profile.is_some() => {
            return Err(keys.wrong(
                "profile",
                "cannot be combined with `access_key`; remove one of the two",
            ));
        }
        _ => options.keys = access.zip(secret),
    }
    if !is_name(&options.table) {
        return Err(keys.wrong("table_name", NAME));
    }
    if !is_name(&options.checkpoints) {
        return Err(keys.wrong("checkpoint_table", NAME));
    }
    if options.checkpoints == options.table {
        return Err(keys.wrong(
            "checkpoint_table",
            "names the same table as `table_name`; choose another one",
        ));
    }
    keys.finish()?;
    Ok(Arc::new(options))
}

/// LIMIT: the default number of lanes for a copy between two tables. Each lane has one transaction in flight,
/// with about a hundred changes. With 80 ms between the regions, a first copy took a third less time with four lanes
/// than with one; eight were no faster. Each lane writes every new position, which costs money.
const BETWEEN_TABLES: u16 = 4;

impl EndpointSettings for DynamoOptions {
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

    fn audit_uri(&self) -> Option<String> {
        let keys = [("region", &self.region), ("endpoint", &self.endpoint)];
        let query: Vec<_> = keys
            .iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)))
            .collect();
        let mark = if query.is_empty() { "" } else { "?" };
        self.is_audit
            .then(|| format!("dynamodb://{}{mark}{}", self.table, query.join("&")))
    }

    fn columns(&self) -> Option<Arc<dyn ColumnReader>> {
        Some(Arc::new(super::column_reader::DynamoColumnReader::default()))
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        settings_of(other) == Some(self)
    }

    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        let place = |table: &Self| {
            (
                table.table.clone(),
                table.region.clone(),
                table.endpoint.clone(),
            )
        };
        let who = |table: &Self| {
            (
                table.profile.clone(),
                table.role_arn.clone(),
                table.keys.clone(),
            )
        };
        let other = settings_of::<Self>(other)?;
        (place(self) == place(other) && who(self) == who(other)).then_some("table")
    }

    fn traits(&self) -> SourceCharacteristics {
        SourceCharacteristics {
            hides_deletes: false,
            forgets: true,
            is_billed: true,
            has_fixed_address: true,
            lacks_commit_times: self.changes == DynamoCaptureSetting::Compare,
            merges_backlog: false,
            one_lane: None,
            extent: vec![format!("table {:?}", self.table)],
        }
    }

    /// Returns the default number of lanes: several between two tables, otherwise one. Several lanes are safe
    /// there, because DynamoDB orders changes only per key, and all changes of a key go through the same lane.
    fn lanes(&self, source: &dyn EndpointSettings) -> u16 {
        if source.backend() == BACKEND {
            BETWEEN_TABLES
        } else {
            1
        }
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        let region = self
            .region
            .as_deref()
            .map(|region| ("region", region.into()));
        [("table_name", self.table.as_str().into())]
            .into_iter()
            .chain(region)
            .collect()
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        Ok(open_backend::source(self, pipeline))
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        Ok(open_backend::sink(self, pipeline))
    }
}

const NAME: &str = "must have 3 to 255 letters, digits, `_`, `-` or `.`";

fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    (3..=255).contains(&name.len()) && name.chars().all(plain)
}

fn table_name(keys: &ConfigSection<'_>) -> Result<String> {
    const MEANING: &str = "the name of the table";
    if !keys.has("table") {
        return keys.required("table_name", MEANING);
    }
    let name = keys.required("table", MEANING)?;
    if keys.has_value("table_name") {
        return Err(keys.wrong(
            "table",
            "means the same as `table_name`; remove one of the two",
        ));
    }
    keys.context.note(
        keys.line_of("table"),
        "`table` is read as `table_name`, Teleport's name for this key",
    );
    Ok(name)
}

fn address(keys: &ConfigSection<'_>, key: &'static str, insecure: bool) -> Result<Option<String>> {
    const EXPECTED: &str =
        "must be an address such as https://vpce-1.dynamodb.us-east-1.vpce.amazonaws.com";
    let Some(text) = keys.text(key)?.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let Some((scheme @ ("http" | "https"), rest)) = text.split_once("://") else {
        return Err(keys.wrong(key, EXPECTED));
    };
    let address = rest.strip_suffix('/').unwrap_or(rest);
    let plain =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
    if address.is_empty() || !address.chars().all(plain) {
        return Err(keys.wrong(key, EXPECTED));
    }
    if scheme == "http" && !insecure && !is_loopback(address) {
        let what = "names another machine with `http://`, which sends secrets unencrypted; use `https://`, or set \
                    `insecure: true`";
        return Err(keys.wrong(key, what));
    }
    Ok(Some(format!("{scheme}://{address}")))
}

fn accept_auto_scaling(keys: &ConfigSection<'_>, options: &DynamoOptions) -> Result<()> {
    keys.accept(&[
        "read_min_capacity",
        "read_max_capacity",
        "read_target_value",
        "write_min_capacity",
        "write_max_capacity",
        "write_target_value",
    ]);
    if options.is_auto_scaled && options.layout == DataLayout::Raw && !options.is_audit {
        let what = "works only for Teleport's tables, where Teleport sets it; for a raw table, use \
                    `aws application-autoscaling`";
        return Err(keys.wrong("auto_scaling", what));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_follow_dynamodb_rules() {
        for (name, good) in [
            ("abc", true),
            ("a.b-c_D9", true),
            ("ab", false),
            ("a/b", false),
            ("", false),
        ] {
            assert_eq!(is_name(name), good, "{name}");
        }
        assert!(!is_name(&"a".repeat(256)));
    }
}

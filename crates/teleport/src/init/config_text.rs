//! Writes a plan as a configuration with comments.
//!
//! No input can change the structure of the file: keys come from fixed lists, values are quoted, `${` is escaped, and
//! comments lose their line breaks.

use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::model::{DatasetKind, is_loopback};
use driftless_core::yaml::yaml_tree::{YamlNode, YamlValue};
use driftless_core::yaml::yaml_writer::{is_unprintable, line};

use crate::init::config_plan::{BackupOnlyPipeline, ConfigPlan, PlannedPipeline};
use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_description::{ClusterDataKind, NEW_TABLE, RETENTION, StoreDescription};
use crate::init::{InitBackupOptions, InitOutput, InitRequest, SERVICE_STATE_DIR, is_for_service};

/// The keys that driftless needs to reach a store, for each type. All other keys matter only to Teleport.
const DYNAMODB: &[&str] = &[
    "table_name",
    "region",
    "endpoint",
    "streams_endpoint",
    "insecure",
    "profile",
    "role_arn",
    "access_key",
    "secret_key",
    "sse_kms_key",
];
const FIRESTORE: &[&str] = &[
    "project_id",
    "database_id",
    "collection_name",
    "credentials_path",
    "endpoint",
];
const POSTGRES: &[&str] = &["conn_string", "change_feed_conn_string", "auth_mode"];
const SQLITE: &[&str] = &["path", "busy_timeout", "events_off"];
const ETCD: &[&str] = &[
    "peers",
    "prefix",
    "tls_ca_file",
    "tls_cert_file",
    "tls_key_file",
    "username",
    "password_file",
    "insecure",
    "dial_timeout",
    "etcd_max_client_msg_size_bytes",
];

/// LIMIT: characters in a line of a comment, so that it fits on a screen.
const WIDTH: usize = 110;

const NO_STREAM: &str = "`run` needs a stream on the source table, which Teleport does not turn on; if `check` finds \
                         none, add `manage: { stream: true }` to this pipeline, as `--enable-streams` does";

const MANAGE_STREAM: &str =
    "    # Lets `run` turn on the stream of the source table.\n    manage: { stream: true }\n";

const HEARTBEATS: &str = "Heartbeats are most of what this replica costs; `driftless check` says how much. The next line \
                          leaves them out, and keeps servers that were registered by hand. Use it if you can restart \
                          your agents after a failover, or wait up to ten minutes until they announce themselves.";

/// Returns the configuration, and its warnings.
pub(super) fn write(
    plan: &ConfigPlan,
    request: &InitRequest<'_>,
    enable_streams: bool,
    files: Vec<PathBuf>,
) -> InitOutput {
    let mut warnings = plan.not_copied.clone();
    let mut text = comment(
        "",
        &format!(
            "Written by `driftless init` from {}.",
            request.input.1.display()
        ),
    );
    text.extend(
        warnings
            .iter()
            .map(|warning| format!("#\n{}", comment("", warning))),
    );
    let state_dir = if is_for_service(request.output) {
        SERVICE_STATE_DIR
    } else {
        "driftless-state"
    };
    let key = YamlValue::Text(format!("${{file:{}}}", request.journal_key.display()));
    text += &format!(
        "\n# Journals and local state. A path is relative to this file. Under systemd, use {SERVICE_STATE_DIR}.\n\
         state_dir: {state_dir}\n\
         # This key encrypts the journals. Each machine that reads this file needs a copy; systemd's service cannot see\n\
         # home folders. `restore --from` works without it.\n\
         journal:\n  {}",
        line("key", &key)
    );
    text += "\npipelines:";
    let backup = request
        .backup
        .as_ref()
        .map(|request| backup(request, &files))
        .unwrap_or_default();
    for one @ BackupOnlyPipeline {
        name,
        part,
        layout,
        src,
    } in &plan.backed_up
    {
        let mut side = keys(src, &[]);
        if *part != ClusterDataKind::State {
            side = side.set_text("layout", *layout);
        }
        text += &format!(
            "\n  # Backs up {part}.\n  - name: {name}\n{}",
            section("src", &side)
        );
        text.extend((*part == ClusterDataKind::State).then_some(&*backup));
        text.extend((one.needs_stream() && enable_streams).then_some(MANAGE_STREAM));

        warnings.extend(advice("src", src));
        warnings.extend(
            (one.needs_stream() && !enable_streams).then(|| format!("{name}: {NO_STREAM}")),
        );
    }
    let announcer = plan
        .pipelines
        .iter()
        .find(|pipeline| pipeline.layout == "audit");
    for pipeline in &plan.pipelines {
        let PlannedPipeline {
            name,
            part,
            src,
            dst,
            ..
        } = pipeline;
        let mut notes = pipeline.notes.clone();
        notes.extend(
            [("src", src), ("dst", dst)]
                .into_iter()
                .flat_map(|(side, store)| advice(side, store)),
        );
        notes.extend((pipeline.needs_stream() && !enable_streams).then(|| NO_STREAM.to_owned()));
        let what = if pipeline.layout == "raw" {
            "Athena's large events".to_owned()
        } else {
            part.to_string()
        };
        text += &format!(
            "\n  # Copies {what} from {} to {}.\n",
            src.name(),
            dst.name()
        );
        text.extend(
            notes
                .iter()
                .map(|note| comment("  ", &format!("note: {note}"))),
        );
        text += &format!("  - name: {name}\n");
        text.extend(sides(pipeline).map(|(side, keys)| section(side, &keys)));
        text.extend((*part == ClusterDataKind::State).then_some(&*backup));
        if *part == ClusterDataKind::State && matches!(dst, StoreDescription::DynamoDb(_)) {
            text += &(comment("    ", HEARTBEATS) + "    # drop: [presence]\n");
        }
        if pipeline.needs_stream() && enable_streams {
            text += MANAGE_STREAM;
        }
        if let Some(audit) = announcer.filter(|_| *part == ClusterDataKind::Recordings) {
            text += &format!(
                "    # This audit pipeline reports new recordings.\n    announced_by: {}\n",
                audit.name
            );
        }
        warnings.extend(notes.iter().map(|note| format!("{name}: {note}")));
    }
    InitOutput {
        text,
        standby: None,
        pipelines: plan
            .backed_up
            .iter()
            .map(|one| one.name.clone())
            .chain(plan.pipelines.iter().map(|one| one.name.clone()))
            .collect(),
        files,
        warnings,
    }
}

/// Returns a section of a pipeline.
fn section(name: &str, keys: &OrderedYamlMap) -> String {
    keys.iter()
        .fold(format!("    {name}:\n"), |text, (key, value)| {
            text + "      " + &line(key, &literal(value))
        })
}

fn backup(
    InitBackupOptions { uri, recipients }: &InitBackupOptions<'_>,
    files: &[PathBuf],
) -> String {
    let keys = OrderedYamlMap::default()
        .set_text("uri", *uri)
        .set_texts("recipients", recipients.iter().cloned());
    let keys = keys.set_texts("files", files.iter().map(|file| file.display().to_string()));
    comment(
        "    ",
        "The recipient is the public key. Do not share it: with it and write access, anyone can add to the backup.",
    ) + &section("backup", &keys)
}

/// Returns the keys of a pipeline with only a `dst`, for the URI of a backend that holds `dataset`. They may
/// have a password.
///
/// # Errors
/// Config, if the URI names no backend.
pub fn side_of(uri: &str, dataset: DatasetKind) -> Result<YamlNode> {
    Ok(destination(&store_of(uri, dataset)?, dataset))
}

/// Returns the backend that `uri` names, if that can hold `dataset`.
pub(super) fn store_of(uri: &str, dataset: DatasetKind) -> Result<StoreDescription> {
    let store = StoreDescription::parse(
        if dataset == DatasetKind::Audit {
            ClusterDataKind::Audit
        } else {
            ClusterDataKind::State
        },
        uri,
        &OrderedYamlMap::default(),
    )?;
    if matches!(
        store,
        StoreDescription::Unsupported(_) | StoreDescription::Athena { .. }
    ) {
        let other = if dataset == DatasetKind::Audit {
            "file:///DIR"
        } else {
            "sqlite:///DIR, etcd://HOST/PREFIX"
        };
        return Err(Error::config(format!(
            "it must be {other}, postgresql://…, dynamodb://TABLE?region=… or firestore://COLLECTION?projectID=…"
        )));
    }
    Ok(store)
}

/// As [`side_of`], for the audit log that an auth server keeps in its `data_dir`.
pub fn default_log_of(data_dir: &Path) -> YamlNode {
    let keys = OrderedYamlMap::default().set_text("data_dir", data_dir.display().to_string());
    destination(&StoreDescription::Files(keys), DatasetKind::Audit)
}

fn destination(store: &StoreDescription, dataset: DatasetKind) -> YamlNode {
    let dst = side_keys(store, dataset).into_value();
    YamlNode {
        line: 0,
        value: OrderedYamlMap::default().set("dst", dst).into_value(),
    }
}

/// Returns the `src` of a pipeline that backs up this `part` of a cluster from `store`.
pub(super) fn source_keys(store: &StoreDescription, part: ClusterDataKind) -> serde_json::Value {
    let mut side = OrderedYamlMap::default();
    match part {
        ClusterDataKind::State => {}
        ClusterDataKind::Audit => side = side.set_text("layout", "audit"),
        ClusterDataKind::Recordings => side = side.set_text("layout", "recordings"),
    }
    let all = keys(store, &[]);
    all.iter()
        .fold(side, |side, (key, value)| side.set(key, literal(value)))
        .json()
}

/// Returns the keys of a side that holds `dataset` in `store`.
pub(super) fn side_keys(store: &StoreDescription, dataset: DatasetKind) -> OrderedYamlMap {
    let layout = match dataset {
        DatasetKind::Cluster => "teleport",
        DatasetKind::Audit => "audit",
        DatasetKind::Raw => "raw",
    };
    let side = OrderedYamlMap::default().set_text("layout", layout);
    keys(store, NEW_TABLE)
        .iter()
        .fold(side, |side, (key, value)| side.set(key, literal(value)))
}

/// Returns the section that names the standby's `file`.
pub(super) fn standby(file: &Path) -> String {
    let config = line(
        "config",
        &literal(&YamlValue::Text(file.display().to_string())),
    );
    format!(
        "\n# Teleport starts with this file after `promote`. `check` compares it with the cluster.\nstandby:\n  {config}"
    )
}

/// Whether the configuration would hold a password or a secret key.
pub(super) fn has_password(plan: &ConfigPlan) -> bool {
    let is_secret = |text: &str| {
        let user = text
            .split_once("://")
            .and_then(|(_, rest)| rest.rsplit_once('@'));
        text.contains("password") || user.is_some_and(|(user, _)| user.contains(':'))
    };
    let backed_up = plan
        .backed_up
        .iter()
        .map(|one| ("src", keys(&one.src, &[])));
    plan.pipelines
        .iter()
        .flat_map(sides)
        .chain(backed_up)
        .any(|(_, keys)| {
            let mut texts = ["conn_string", "change_feed_conn_string"]
                .into_iter()
                .filter_map(|key| keys.str(key));
            keys.has("secret_key") || texts.any(is_secret)
        })
}

/// Returns the keys of `src` and `dst`.
fn sides(pipeline: &PlannedPipeline) -> [(&'static str, OrderedYamlMap); 2] {
    [
        ("src", &pipeline.src, &[][..]),
        ("dst", &pipeline.dst, NEW_TABLE),
    ]
    .map(|(side, store, new_table)| {
        let retention = if pipeline.part == ClusterDataKind::Audit {
            &[RETENTION][..]
        } else {
            &[]
        };
        let mut keys = keys(store, &[new_table, retention].concat());
        if keys.str("billing_mode") == Some("provisioned") && keys.get("auto_scaling").is_none() {
            // driftless writes in transactions, which take twice the units. Teleport's default is 10.
            let units = keys
                .text("write_capacity_units")
                .ok()
                .flatten()
                .and_then(|units| units.parse::<i128>().ok());
            keys = keys.set(
                "write_capacity_units",
                YamlValue::Int(units.unwrap_or(10).saturating_mul(2)),
            );
        }
        let head = keys.only(&["type"]);
        let head = if pipeline.part == ClusterDataKind::State {
            head
        } else {
            head.set_text("layout", pipeline.layout)
        };
        (side, head.merge(keys))
    })
}

/// Returns the keys that reach a store, and those of `more` that a table has.
fn keys(store: &StoreDescription, more: &[&str]) -> OrderedYamlMap {
    let (backend, keys) = match store {
        StoreDescription::DynamoDb(keys) => (
            "dynamodb",
            with_scheme(keys).only(&[DYNAMODB, more].concat()),
        ),
        StoreDescription::Postgres(keys) => ("postgresql", keys.only(&[POSTGRES, more].concat())),
        StoreDescription::Firestore(keys) => ("firestore", keys.only(&[FIRESTORE, more].concat())),
        StoreDescription::Etcd(keys) => ("etcd", keys.only(ETCD)),
        StoreDescription::Sqlite(keys) => ("sqlite", keys.only(SQLITE)),
        StoreDescription::Files(keys) => ("files", keys.clone()),
        StoreDescription::Objects(uri) => {
            let mut uri = uri.clone();
            if is_unencrypted(&uri.parameters()) {
                uri = uri.with("insecure", Some("true"));
            }
            (
                "objects",
                OrderedYamlMap::default().set_text("uri", uri.to_string()),
            )
        }
        StoreDescription::Athena { .. } | StoreDescription::Unsupported(_) => {
            unreachable!("a plan copies only databases and objects")
        }
    };
    OrderedYamlMap::default()
        .set_text("type", backend)
        .merge(keys)
}

/// Adapts `endpoint` to driftless, which is stricter than Teleport. Adds `https://` if the endpoint has no scheme. Sets
/// `insecure: true` if the endpoint is unencrypted.
fn with_scheme(keys: &OrderedYamlMap) -> OrderedYamlMap {
    match keys.str("endpoint") {
        Some(host) if !host.contains("://") => {
            keys.clone().set_text("endpoint", format!("https://{host}"))
        }
        _ if is_unencrypted(keys) => keys.clone().set("insecure", YamlValue::Bool(true)),
        _ => keys.clone(),
    }
}

fn is_unencrypted(keys: &OrderedYamlMap) -> bool {
    let host = keys
        .str("endpoint")
        .and_then(|endpoint| endpoint.strip_prefix("http://"));
    host.is_some_and(|host| !is_loopback(host.trim_end_matches('/')))
}

/// Returns a note for each setting of a store that driftless treats differently from Teleport.
fn advice(side: &str, store: &StoreDescription) -> Vec<String> {
    const NO_REGION: &str =
        "names no region, so driftless uses the environment's region; add `region`";
    const FIPS: &str = "has `use_fips_endpoint` in Teleport; set `endpoint` and `streams_endpoint` to the FIPS URLs";
    const HTTP: &str =
        "has `insecure: true`, because its endpoint does not encrypt; prefer `https://`";
    const CLOUD_SQL: &str =
        "cannot use the Cloud SQL connector; put the instance's address into `conn_string`";
    const KEY_FILE: &str = "needs the file in `credentialsPath` on the machine that runs driftless";
    const CREDENTIALS: &str =
        "needs the file in `credentials_path` on the machine that runs driftless";
    let notes = match store {
        StoreDescription::DynamoDb(keys) => {
            let is_fips = keys.get("use_fips_endpoint").is_some()
                && keys.str("use_fips_endpoint") != Some("false");
            vec![
                (keys.get("region").is_none(), NO_REGION),
                (is_fips, FIPS),
                (is_unencrypted(keys), HTTP),
            ]
        }
        StoreDescription::Firestore(keys) => {
            vec![(keys.get("credentials_path").is_some(), CREDENTIALS)]
        }
        StoreDescription::Postgres(keys) => {
            vec![(keys.get("gcp_connection_name").is_some(), CLOUD_SQL)]
        }
        StoreDescription::Objects(uri) => {
            let has = |key| uri.parameters().get(key).is_some();
            vec![
                (uri.scheme == "s3" && !has("region"), NO_REGION),
                (has("credentialsPath"), KEY_FILE),
                (is_unencrypted(&uri.parameters()), HTTP),
            ]
        }
        _ => Vec::new(),
    };
    notes
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, note)| format!("`{side}` {note}"))
        .collect()
}

/// Escapes `${` in each text, so that driftless takes the value literally, as Teleport does. A map is emptied instead
/// of escaped: no setting accepts a map, so the validation refuses the map anyway.
fn literal(value: &YamlValue) -> YamlValue {
    match value {
        YamlValue::Text(text) => YamlValue::Text(text.replace("${", "$${")),
        YamlValue::List(nodes) => YamlValue::List(
            nodes
                .iter()
                .map(|node| YamlNode {
                    line: node.line,
                    value: literal(&node.value),
                })
                .collect(),
        ),
        YamlValue::Map(_) => YamlValue::Map(Vec::new()),
        other => other.clone(),
    }
}

/// Returns a text as a comment, in as many lines as it needs.
fn comment(indent: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(|c| c == ' ' || is_unprintable(c)) {
        match lines
            .last_mut()
            .filter(|line| line.len() + word.len() < WIDTH)
        {
            Some(line) => line.extend([" ", word]),
            None => lines.push(format!("{indent}# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

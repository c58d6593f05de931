//! Derives the `teleport.yaml` of the auth servers from the values of the Helm chart `teleport-cluster`.
//!
//! As in the chart, `auth:` overrides the values at the top, and `teleportConfig` overrides the result.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::yaml_tree::YamlValue;

use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_uri::encode;

/// The settings for auto scaling, as pairs: the chart's key in `aws:`, and Teleport's key in `storage:`.
const AUTO_SCALING: [(&str, &str); 6] = [
    ("readMinCapacity", "read_min_capacity"),
    ("readMaxCapacity", "read_max_capacity"),
    ("readTargetValue", "read_target_value"),
    ("writeMinCapacity", "write_min_capacity"),
    ("writeMaxCapacity", "write_max_capacity"),
    ("writeTargetValue", "write_target_value"),
];

/// The values that become keys of `auth_service:`.
const AUTH_SERVICE: [(&str, &str); 14] = [
    ("clusterName", "cluster_name"),
    ("sessionRecording", "session_recording"),
    ("proxyListenerMode", "proxy_listener_mode"),
    ("authentication.type", "authentication.type"),
    ("authenticationType", "authentication.type"),
    (
        "authentication.secondFactor",
        "authentication.second_factor",
    ),
    (
        "authenticationSecondFactor.secondFactor",
        "authentication.second_factor",
    ),
    (
        "authentication.secondFactors",
        "authentication.second_factors",
    ),
    ("authentication.localAuth", "authentication.local_auth"),
    ("authentication.lockingMode", "authentication.locking_mode"),
    ("authentication.passwordless", "authentication.passwordless"),
    (
        "authentication.connectorName",
        "authentication.connector_name",
    ),
    (
        "authentication.webauthn.attestationAllowedCas",
        "authentication.webauthn.attestation_allowed_cas",
    ),
    (
        "authentication.webauthn.attestationDeniedCas",
        "authentication.webauthn.attestation_denied_cas",
    ),
];

/// Returns the chart's values as its auth servers see them, and the key under which a wrapper chart has them.
pub(super) fn values(top: &OrderedYamlMap) -> Option<(OrderedYamlMap, Option<&str>)> {
    let has = |keys: &OrderedYamlMap, names: &[&str]| names.iter().any(|name| keys.has(name));
    let mut children = top
        .iter()
        .filter_map(|(name, value)| Some((OrderedYamlMap::of(value)?, Some(name))));
    let is_top = has(top, &["chartMode", "clusterName", "auth", "teleportConfig"]);
    let wrapped = children.find(|(keys, name)| {
        *name == Some("teleport-cluster") || (!is_top && has(keys, &["chartMode", "clusterName"]))
    });
    let (values, wrapper) = wrapped.or_else(|| is_top.then(|| (top.clone(), None)))?;
    let auth = values.section("auth").unwrap_or_default();
    Some((values.merge(auth), wrapper))
}

/// Returns the keys of `teleport.yaml` that matter in a failover. They include the chart's defaults.
pub(super) fn config(values: &OrderedYamlMap) -> Result<OrderedYamlMap> {
    let mode = values
        .text("chartMode")?
        .unwrap_or_else(|| "standalone".to_owned());
    let cloud = ChartCloudValues {
        name: &mode,
        keys: values.section(&mode)?,
    };
    let storage = match mode.as_str() {
        "aws" => aws(&cloud)?,
        "gcp" => gcp(&cloud)?,
        "azure" => azure(&cloud)?,
        "standalone" => OrderedYamlMap::default(),
        "scratch" => return values.section("teleportConfig"),
        _ => {
            return Err(Error::config(
                "`chartMode` must be aws, gcp, azure, standalone or scratch",
            ));
        }
    };
    let mut config = OrderedYamlMap::default().set_at("teleport.storage", storage.into_value());
    for (from, to) in AUTH_SERVICE {
        let mut sections = from.split('.');
        let name = sections.next_back().unwrap_or(from);
        let keys = sections.try_fold(values.clone(), |keys, section| keys.section(section))?;
        // The chart leaves out `passwordless: false`.
        let is_written = keys.get(name).is_some() || name != "passwordless";
        if let Some((_, value)) = keys.iter().find(|(key, _)| *key == name && is_written) {
            config = config.set_at(&format!("auth_service.{to}"), value.clone());
        }
    }
    with_authentication_defaults(config.merge(values.section("teleportConfig")?))
}

/// The chart always configures authentication, by default with both OTP and WebAuthn.
fn with_authentication_defaults(config: OrderedYamlMap) -> Result<OrderedYamlMap> {
    let service = config.section("auth_service")?;
    let own = service.section("authentication")?;
    let mut defaults = OrderedYamlMap::default().set_text("type", "local");
    let mut factors = own.texts("second_factors")?;
    if own.has("second_factor") {
        factors = vec![own.str("second_factor").unwrap_or("on").to_owned()];
    } else if factors.is_empty() {
        defaults = defaults.set_text("second_factor", "on");
        factors.push("on".to_owned());
    }
    let has_webauthn = factors
        .iter()
        .any(|factor| ["webauthn", "on", "optional"].contains(&factor.as_str()));
    if has_webauthn && let Some(name) = service.str("cluster_name") {
        defaults = defaults.set_at("webauthn.rp_id", YamlValue::Text(name.to_owned()));
    }
    Ok(config.set_at(
        "auth_service.authentication",
        defaults.merge(own).into_value(),
    ))
}

/// The values in `aws:`, `gcp:` or `azure:`.
struct ChartCloudValues<'a> {
    name: &'a str,
    keys: OrderedYamlMap,
}

impl ChartCloudValues<'_> {
    fn required(&self, key: &str) -> Result<String> {
        let missing = || {
            format!(
                "`{}.{key}` is missing; `helm get values RELEASE` prints all your values",
                self.name
            )
        };
        self.keys.text(key)?.ok_or_else(|| Error::config(missing()))
    }

    /// Returns the keys of `storage:` that set the backend type, the audit event URIs and the recordings URI.
    fn storage(&self, backend: &str, mut audit: Vec<String>, recordings: String) -> OrderedYamlMap {
        audit.extend(
            self.keys
                .get("auditLogMirrorOnStdout")
                .map(|_| "stdout://".to_owned()),
        );
        let keys = OrderedYamlMap::default().set_text("type", backend);
        keys.set_texts("audit_events_uri", audit)
            .set_text("audit_sessions_uri", recordings)
    }
}

fn aws(aws: &ChartCloudValues<'_>) -> Result<OrderedYamlMap> {
    let region = aws.required("region")?;
    let backend_table = aws.required("backendTable")?;
    let audit = match (aws.keys.text("auditLogTable")?, aws.keys.text("athenaURL")?) {
        (None, Some(athena)) => vec![athena],
        (_, None) => vec![format!("dynamodb://{}", aws.required("auditLogTable")?)],
        (Some(table), Some(athena)) => match aws.keys.str("auditLogPrimaryBackend") {
            Some("dynamo") => vec![format!("dynamodb://{table}"), athena],
            Some("athena") => vec![athena, format!("dynamodb://{table}")],
            _ => {
                return Err(Error::config(
                    "`aws.auditLogTable` and `aws.athenaURL` are both set; set `aws.auditLogPrimaryBackend` to dynamo \
                     or athena",
                ));
            }
        },
    };
    let mut storage = aws.storage(
        "dynamodb",
        audit,
        format!("s3://{}", aws.required("sessionRecordingBucket")?),
    );
    storage = storage
        .set_text("region", region)
        .set_text("table_name", backend_table);
    let mut renamed = vec![("backups", "continuous_backups")];
    if aws.keys.get("dynamoAutoScaling").is_some() {
        storage = storage
            .set("auto_scaling", YamlValue::Bool(true))
            .set_text("billing_mode", "provisioned");
        renamed.extend(AUTO_SCALING);
    }
    let values = renamed
        .into_iter()
        .filter_map(|(name, key)| Some((key, aws.keys.get(name)?.clone())));
    Ok(values.fold(storage, |storage, (key, value)| storage.set(key, value)))
}

fn gcp(gcp: &ChartCloudValues<'_>) -> Result<OrderedYamlMap> {
    // The chart mounts a secret with credentials, unless the secret's name is set to "".
    let has_secret =
        !gcp.keys.has("credentialSecretName") || gcp.keys.get("credentialSecretName").is_some();
    let project = gcp.required("projectId")?;
    let file = has_secret.then_some("/etc/teleport-secrets/gcp-credentials.json");
    let query = format!(
        "?projectID={project}{}",
        file.map(|file| format!("&credentialsPath={file}"))
            .unwrap_or_default()
    );
    let audit = vec![format!(
        "firestore://{}{query}",
        gcp.required("auditLogTable")?
    )];
    let storage = gcp.storage(
        "firestore",
        audit,
        format!("gs://{}{query}", gcp.required("sessionRecordingBucket")?),
    );
    let storage = storage
        .set_text("project_id", project)
        .set_text("collection_name", gcp.required("backendTable")?);
    Ok(file.into_iter().fold(storage, |storage, file| {
        storage.set_text("credentials_path", file)
    }))
}

fn azure(azure: &ChartCloudValues<'_>) -> Result<OrderedYamlMap> {
    let user = encode(&azure.required("databaseUser")?);
    let host = azure.required("databaseHost")?;
    let database = |key, default: &str| {
        let name = encode(azure.keys.text(key)?.as_deref().unwrap_or(default));
        Ok::<_, Error>(format!(
            "postgresql://{user}@{host}/{name}?sslmode=verify-full"
        ))
    };
    let audit = vec![database("auditLogDatabase", "teleport_audit")? + "#auth_mode=azure"];
    let storage = azure.storage(
        "postgresql",
        audit,
        format!(
            "azblob://{}",
            azure.required("sessionRecordingStorageAccount")?
        ),
    );
    Ok(storage
        .set_text(
            "conn_string",
            database("backendDatabase", "teleport_backend")?,
        )
        .set_text("auth_mode", "azure"))
}

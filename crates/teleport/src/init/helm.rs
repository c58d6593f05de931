//! Finds the three backends of a cluster in the values of the Helm chart `teleport-cluster`.
//!
//! As in the chart, `auth:` overrides the values at the top, and `auth.teleportConfig` overrides the result.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::tree::Value;

use crate::init::cluster::Cluster;
use crate::init::keys::Keys;
use crate::init::uri::encode;

/// The settings for auto scaling, as pairs: the chart's key in `aws:`, and Teleport's key in `storage:`.
const AUTO_SCALING: [(&str, &str); 6] = [
    ("readMinCapacity", "read_min_capacity"),
    ("readMaxCapacity", "read_max_capacity"),
    ("readTargetValue", "read_target_value"),
    ("writeMinCapacity", "write_min_capacity"),
    ("writeMaxCapacity", "write_max_capacity"),
    ("writeTargetValue", "write_target_value"),
];

/// Returns the stores of the cluster that the chart deploys.
pub(super) fn cluster(values: &Keys) -> Result<Cluster> {
    let auth = values.section("auth")?;
    let mode = auth.text("chartMode")?.or(values.text("chartMode")?).unwrap_or_else(|| "standalone".to_owned());
    let cloud = || Ok::<_, Error>(Cloud { name: &mode, keys: values.section(&mode)?.merge(auth.section(&mode)?) });
    let storage = match mode.as_str() {
        "aws" => aws(&cloud()?)?,
        "gcp" => gcp(&cloud()?)?,
        "azure" => azure(&cloud()?)?,
        "standalone" | "scratch" => Keys::default(),
        _ => return Err(Error::config("`chartMode` must be aws, gcp, azure, standalone or scratch")),
    };
    let teleport = auth.section("teleportConfig")?.section("teleport")?;
    Cluster::read(&teleport, storage)
}

/// The values in `aws:`, `gcp:` or `azure:`.
struct Cloud<'a> {
    name: &'a str,
    keys: Keys,
}

impl Cloud<'_> {
    fn required(&self, key: &str) -> Result<String> {
        let missing = || format!("`{}.{key}` is missing; `helm get values RELEASE` prints all your values", self.name);
        self.keys.text(key)?.ok_or_else(|| Error::config(missing()))
    }

    /// Returns the keys of `storage:` that set the backend type, the audit event URIs and the recordings URI.
    fn storage(&self, backend: &str, mut audit: Vec<String>, recordings: String) -> Keys {
        audit.extend(self.keys.get("auditLogMirrorOnStdout").map(|_| "stdout://".to_owned()));
        let keys = Keys::default().set_text("type", backend);
        keys.set_texts("audit_events_uri", audit).set_text("audit_sessions_uri", recordings)
    }
}

fn aws(aws: &Cloud<'_>) -> Result<Keys> {
    let (region, backend_table) = (aws.required("region")?, aws.required("backendTable")?);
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
    let mut storage = aws.storage("dynamodb", audit, format!("s3://{}", aws.required("sessionRecordingBucket")?));
    storage = storage.set_text("region", region).set_text("table_name", backend_table);
    let mut renamed = vec![("backups", "continuous_backups")];
    if aws.keys.get("dynamoAutoScaling").is_some() {
        storage = storage.set("auto_scaling", Value::Bool(true)).set_text("billing_mode", "provisioned");
        renamed.extend(AUTO_SCALING);
    }
    let values = renamed.into_iter().filter_map(|(name, key)| Some((key, aws.keys.get(name)?.clone())));
    Ok(values.fold(storage, |storage, (key, value)| storage.set(key, value)))
}

fn gcp(gcp: &Cloud<'_>) -> Result<Keys> {
    let mut recordings =
        format!("gs://{}?projectID={}", gcp.required("sessionRecordingBucket")?, gcp.required("projectId")?);
    // The chart mounts a secret with credentials, unless the secret's name is set to "".
    if !gcp.keys.has("credentialSecretName") || gcp.keys.get("credentialSecretName").is_some() {
        recordings += "&credentialsPath=/etc/teleport-secrets/gcp-credentials.json";
    }
    Ok(gcp.storage("firestore", vec![format!("firestore://{}", gcp.required("auditLogTable")?)], recordings))
}

fn azure(azure: &Cloud<'_>) -> Result<Keys> {
    let (user, host) = (encode(&azure.required("databaseUser")?), azure.required("databaseHost")?);
    let database = |key, default: &str| {
        let name = encode(azure.keys.text(key)?.as_deref().unwrap_or(default));
        Ok::<_, Error>(format!("postgresql://{user}@{host}/{name}?sslmode=verify-full"))
    };
    let audit = vec![database("auditLogDatabase", "teleport_audit")? + "#auth_mode=azure"];
    let storage =
        azure.storage("postgresql", audit, format!("azblob://{}", azure.required("sessionRecordingStorageAccount")?));
    Ok(storage.set_text("conn_string", database("backendDatabase", "teleport_backend")?).set_text("auth_mode", "azure"))
}

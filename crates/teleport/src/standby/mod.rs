//! Finds out on a quiet day what would stop the standby's auth servers, or make them harm the cluster.
//!
//! [`StandbyCluster`] is what the operator has told driftless. [`StandbyReadinessReview`] compares it with the cluster
//! in the replica.

use std::fmt;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use serde_json::Value;

use crate::cluster_summary::{ClusterSettings, ClusterSummary};
use crate::init::cluster_stores::ClusterStores;
use crate::init::store_description::StoreDescription;

mod drill_config;
mod iam_policy;
mod settings_check;
mod signing_key_check;
mod storage_check;
mod stored_settings;

pub use self::drill_config::DrillAuthServer;
pub use self::storage_check::with_audit_settings;
pub use self::stored_settings::SettingChange;

/// The auth servers that start after a promotion. Everything is optional.
#[derive(Clone, Default)]
pub struct StandbyCluster {
    cluster: Option<Arc<ClusterStores>>,
    /// Their version of Teleport, such as `17.4.2`.
    pub version: Option<String>,
    /// The contents of their files `host_uuid`. A key in an HSM belongs to one of these.
    pub host_ids: Vec<String>,
}

/// Leaves out the file, which holds secrets.
impl fmt::Debug for StandbyCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Standby")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

impl StandbyCluster {
    /// Reads the `text` of their `teleport.yaml` or Helm values. `file` is for errors.
    ///
    /// # Errors
    /// Config, if the text is neither.
    pub fn read(&mut self, file: &str, text: &str) -> Result<()> {
        let cluster = ClusterStores::parse(file, text, None)?;
        let chosen = cluster
            .chart
            .as_ref()
            .and_then(|chart| chart.values["teleportVersionOverride"].as_str());
        self.version = chosen
            .filter(|version| !version.is_empty())
            .map(str::to_owned)
            .or(self.version.take());
        self.cluster = Some(Arc::new(cluster));
        Ok(())
    }

    /// Returns the keys of their `teleport.yaml`; null if they are unknown.
    pub fn config(&self) -> &Value {
        self.cluster
            .as_ref()
            .map_or(&Value::Null, |cluster| &cluster.config)
    }

    /// Returns their Helm values, if they have some.
    pub fn chart(&self) -> Option<&Value> {
        Some(&self.cluster.as_ref()?.chart.as_ref()?.values)
    }

    /// Returns the keys with which they use their state, or else their audit table in `backend`; null if they are
    /// unknown.
    pub fn storage(&self, is_audit: bool, backend: &str) -> Value {
        let mut stores = self.cluster.iter().flat_map(|one| {
            if is_audit {
                &one.audit[..]
            } else {
                std::slice::from_ref(&one.state)
            }
        });
        match stores.find(|store| store.name().eq_ignore_ascii_case(backend)) {
            Some(StoreDescription::DynamoDb(keys)) => {
                let mut keys = keys.json();
                let is_scaled = self.cluster.iter().any(|one| one.has_auto_scaling());
                keys["auto_scaling"] = is_scaled.into();
                keys
            }
            Some(StoreDescription::Etcd(keys) | StoreDescription::Postgres(keys)) => keys.json(),
            _ => Value::Null,
        }
    }

    /// Returns the host and port under which users reach the cluster.
    pub fn public_address(&self, settings: &ClusterSettings) -> Option<String> {
        let of_chart = self
            .chart()
            .into_iter()
            .flat_map(|values| [&values["publicAddr"], &values["clusterName"]]);
        // A heartbeat has the port, which a file may leave out.
        let all = settings
            .each("/proxies/", "public_addrs")
            .chain(settings.each("/proxies/", "public_addr"));
        let all = all
            .chain([&self.config()["proxy_service"]["public_addr"]])
            .chain(of_chart);
        all.filter_map(|one| one.as_str().or(one[0].as_str()))
            .find(|text| !text.is_empty())
            .map(str::to_owned)
    }
}

/// A standby beside the cluster that it must run.
pub struct StandbyReadinessReview<'a> {
    /// The standby.
    pub standby: &'a StandbyCluster,
    /// The cluster's name and authorities.
    pub contents: &'a ClusterSummary,
    /// The cluster's settings.
    pub settings: &'a ClusterSettings,
    /// The keys of `storage:` that select the source's backends.
    pub source: &'a Value,
    /// The same for the replica.
    pub replica: &'a Value,
}

impl StandbyReadinessReview<'_> {
    /// Returns what would stop the standby, or harm the cluster. An error is certain, and a warning is not.
    pub fn findings(&self) -> Vec<CheckFinding> {
        let version = self.standby.version.as_deref();
        let version =
            version.and_then(|version| version_mismatch(self.settings, "the standby", version));
        let mut all: Vec<_> = self
            .keys()
            .into_iter()
            .chain(self.recording_keys())
            .chain(version)
            .collect();
        if let Some(file) = &self.standby.cluster {
            all.extend(self.storage(file));
            all.extend(storage_check::refused_by_teleport(file));
            all.extend(self.replaced_settings(file));
        }
        all
    }
}

/// Returns a finding if `machine`, whose auth server has this `version`, has another major version than the cluster.
///
/// From 17.5 on, a server refuses a backend that a newer major version has used. Before, it accepted one step back. All
/// refuse a backend that is two major versions older. See Teleport's `lib/auth/version.go`.
pub fn version_mismatch(
    settings: &ClusterSettings,
    machine: &str,
    version: &str,
) -> Option<CheckFinding> {
    let major = |version: &str| {
        version
            .trim_start_matches('v')
            .split('.')
            .next()?
            .parse::<u32>()
            .ok()
    };
    let newest = |prefix, field| {
        settings
            .each(prefix, field)
            .filter_map(|version| major(version.as_str()?))
            .max()
    };
    let cluster = newest("/backend_info/", "teleport_version")
        .or_else(|| newest("/backend_info/", "teleportVersion"))
        .or_else(|| newest("/authservers/", "version"))?;
    let server = major(version)?;
    let advice = format!("install Teleport {cluster} there");
    if server == cluster {
        return None;
    }
    Some(if server == cluster + 1 {
        CheckFinding::warning(
            format!(
                "{machine} has Teleport {server}, and the cluster {cluster}: a failover upgrades the cluster, and the old \
                 servers must be upgraded before a failback"
            ),
            advice,
        )
    } else if server + 1 == cluster && server < 17 {
        CheckFinding::warning(
            format!(
                "{machine} has Teleport {server}, and would downgrade the cluster from {cluster}"
            ),
            advice,
        )
    } else {
        CheckFinding::error(
            format!(
                "{machine} has Teleport {server}, which refuses the backend of a cluster of version {cluster}"
            ),
            advice,
        )
    })
}

/// Warns of each rotation in progress.
pub fn rotations(contents: &ClusterSummary) -> impl Iterator<Item = CheckFinding> {
    contents.own().filter_map(|one| {
        let effect = if one.hinders_restart() {
            "; a new auth server starts once, and may fail at its next start"
        } else {
            ""
        };
        let what = format!(
            "the {} authority is in phase {} of a rotation{effect}",
            one.kind,
            one.rotation.as_ref()?
        );
        let then = if one.hinders_restart() {
            "`promote` prints the steps"
        } else {
            "go on with it there"
        };
        Some(CheckFinding::warning(
            what,
            format!("finish the rotation soon; after a failover to the standby, {then}"),
        ))
    })
}

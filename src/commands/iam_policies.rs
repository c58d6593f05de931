//! The IAM policies of a file, for `--print-iam` and for the variables of the Terraform module.

use driftless_core::error::Result;
use serde_json::{Value, json};

use crate::config::Config;
use crate::pipeline::command_reports::IamPolicyReport;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::sites::replication_direction;

/// The statements of one policy. Those about one resource are joined, because AWS limits a policy's size.
#[derive(Clone, Default)]
struct IamPolicyStatements(Vec<Value>);

impl IamPolicyStatements {
    fn add(&mut self, policy: Option<Value>) {
        let policy = policy.unwrap_or_default();
        for new in policy["Statement"].as_array().into_iter().flatten() {
            let is_alike = |known: &&mut Value| {
                ["Principal", "Resource", "Condition"]
                    .iter()
                    .all(|key| known[key] == new[key])
            };
            match (
                self.0
                    .iter_mut()
                    .find(is_alike)
                    .map(|known| &mut known["Action"]),
                &new["Action"],
            ) {
                (Some(Value::Array(known)), Value::Array(actions)) => {
                    let more: Vec<_> = actions
                        .iter()
                        .filter(|action| !known.contains(action))
                        .cloned()
                        .collect();
                    known.extend(more);
                }
                (Some(known), action) if known == action => {}
                _ => self.0.push(new.clone()),
            }
        }
    }
}

#[derive(Default)]
struct IamRolePolicies {
    driftless: IamPolicyStatements,
    auth_servers: IamPolicyStatements,
    restore: IamPolicyStatements,
    backup_bucket: IamPolicyStatements,
}

impl IamRolePolicies {
    fn add(&mut self, config: &Config) -> Result<()> {
        for pipeline in &config.pipelines {
            let route = OpenPipeline::open(config, pipeline)?;
            if route.is_cluster() || pipeline.is_audit() {
                self.auth_servers.add(route.sink.server_policy);
            }
            self.driftless.add(route.source.policy);
            self.driftless.add(route.sink.policy.clone());
            self.restore.add(route.sink.policy);
        }
        for pipeline in &config.backup_pipelines {
            self.driftless.add(config.open_source(pipeline)?.policy);
        }
        for pipeline in config.sources().filter(|one| !one.src.is_topic()) {
            self.restore.add(
                config
                    .open_source_in_place(&pipeline)
                    .ok()
                    .and_then(|side| side.policy),
            );
        }
        self.auth_servers.add(Some(config.standby.servers.policy()));

        #[cfg(feature = "buckets")]
        self.add_buckets(config);
        Ok(())
    }

    #[cfg(feature = "buckets")]
    fn add_buckets(&mut self, config: &Config) {
        use driftless_objects::bucket::iam_policy::{BucketPrincipal, bucket_policy, policy};
        use driftless_objects::object_layout::ObjectLayout;

        for backup in config.sources().filter_map(|pipeline| pipeline.backup) {
            self.driftless
                .add(policy(&backup.location, BucketPrincipal::Shipper));
            // A restore records its timeline there.
            self.restore
                .add(policy(&backup.location, BucketPrincipal::Shipper));
            // The gate reads that timeline.
            self.auth_servers.add(
                policy(&backup.location, BucketPrincipal::Reader)
                    .filter(|_| !config.pipelines.is_empty()),
            );
            self.backup_bucket.add(bucket_policy(&backup.location));
            for member in &backup.members {
                if let crate::config::BackupMemberConfig::Objects(sides) = member {
                    self.driftless
                        .add(policy(&sides.src, BucketPrincipal::Reader));
                    self.restore
                        .add(policy(&sides.src, BucketPrincipal::Writer));
                }
            }
        }
        for pipeline in &config.object_pipelines {
            self.driftless
                .add(policy(&pipeline.src, BucketPrincipal::Reader));
            self.driftless
                .add(policy(&pipeline.dst, BucketPrincipal::Writer));
            self.restore
                .add(policy(&pipeline.dst, BucketPrincipal::Writer));
            if pipeline.dst.layout != ObjectLayout::Raw {
                self.auth_servers
                    .add(policy(&pipeline.dst, BucketPrincipal::AuthServer));
            }
        }
    }
}

/// Returns the smallest policies for all pipelines of `configs`.
///
/// # Errors
/// Config, if a pipeline cannot be opened.
pub(crate) fn policies(configs: &[&Config]) -> Result<Vec<IamPolicyReport>> {
    let mut roles = IamRolePolicies::default();
    configs.iter().try_for_each(|config| roles.add(config))?;
    if configs
        .iter()
        .flat_map(|config| config.sources())
        .all(|pipeline| pipeline.backup.is_none())
    {
        roles.restore = IamPolicyStatements::default();
    }

    let all = [
        ("driftless", roles.driftless),
        ("auth_servers", roles.auth_servers),
        ("restore", roles.restore),
        ("backup_bucket", roles.backup_bucket),
    ];
    let needed = all
        .into_iter()
        .filter(|(_, statements)| !statements.0.is_empty());
    Ok(needed
        .map(|(role, statements)| IamPolicyReport {
            role,
            policy: json!({"Version": "2012-10-17", "Statement": statements.0}),
        })
        .collect())
}

/// Returns the variables of `packaging/terraform` that follow from a file; `None` unless it has a replica at AWS.
///
/// # Errors
/// Config, if a pipeline cannot be opened or reversed.
pub(crate) fn terraform_variables(config: &Config) -> Result<Option<Value>> {
    use driftless_objects::config_keys::{ObjectEndpointSettings, ObjectLocation};

    let bucket = |side: &ObjectEndpointSettings| match &side.location {
        ObjectLocation::S3(s3) if s3.endpoint.is_none() => Some(json!({
            "name": s3.bucket,
            "region": s3.region,
            "kms_key": s3.kms_key,
            "owner": s3.owner,
        })),
        _ => None,
    };
    let buckets: Vec<_> = config
        .object_pipelines
        .iter()
        .filter_map(|one| bucket(&one.dst))
        .collect();
    let tables = config
        .pipelines
        .iter()
        .flat_map(|pipeline| pipeline.dst.storage());
    let regions = tables
        .filter(|(key, _)| *key == "region")
        .map(|(_, region)| region);
    let Some(region) = regions
        .chain(buckets.iter().map(|bucket| bucket["region"].clone()))
        .find(Value::is_string)
    else {
        return Ok(None);
    };

    let policies = policies(&[config, &replication_direction::all_reversed(config)?])?;
    Ok(Some(json!({
        "region": region,
        "teleport_cluster": config.standby.servers.config()["auth_service"]["cluster_name"],
        "buckets": buckets,
        "backup_bucket": config.sources().find_map(|pipeline| bucket(&pipeline.backup?.location)),
        "policies": Value::from_iter(policies.into_iter().map(|one| (one.role, one.policy))),
    })))
}

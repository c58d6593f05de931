//! Decides whether the standby can sign with private keys that are not in the backend. If it cannot, it starts and
//! shows the right pin, and then signs nothing.

use driftless_core::model::{CheckFinding, FindingSeverity};

use super::StandbyReadinessReview;
use crate::catalog::resource_at;
use crate::cert_authority::{CertAuthority, PrivateKeyLocation};
use crate::vital_items::private_keys;

impl StandbyReadinessReview<'_> {
    /// Returns a finding about the authorities that the standby cannot use, or else about those that it may not.
    pub(super) fn keys(&self) -> Option<CheckFinding> {
        // One usable key is enough.
        let best = |one: &CertAuthority| {
            one.locations
                .iter()
                .map(|key| self.key(key))
                .min_by_key(|found| found.as_ref().map(|found| found.level))?
        };
        let all: Vec<_> = self
            .contents
            .own()
            .filter_map(|one| Some((one.kind.as_str(), best(one)?)))
            .collect();
        let worst = all
            .iter()
            .rev()
            .map(|(_, found)| found)
            .max_by_key(|found| found.level)?;
        let kinds: Vec<_> = all
            .iter()
            .filter(|(_, found)| found.level == worst.level)
            .map(|(kind, _)| *kind)
            .collect();
        let verdict = if worst.level == FindingSeverity::Error {
            "cannot"
        } else {
            "may be unable to"
        };
        Some(CheckFinding {
            what: format!(
                "the standby {verdict} sign with these authorities: {}; {}",
                kinds.join(", "),
                worst.what
            ),
            ..worst.clone()
        })
    }

    /// The same for the keys of encrypted recordings. Without a rotated one, only its old recordings are lost.
    pub(super) fn recording_keys(&self) -> Option<CheckFinding> {
        let mut all = Vec::new();
        for (key, resource) in &self.settings.0 {
            let level = match resource_at(key.as_bytes()).map(|found| found.kind_name) {
                Some("recording_encryption") => FindingSeverity::Error,
                Some("rotated_key") => FindingSeverity::Warning,
                _ => continue,
            };
            let found = private_keys(resource)
                .into_iter()
                .filter_map(|key| self.key(&PrivateKeyLocation::of(&key, true)));
            all.extend(found.map(|found| CheckFinding {
                level: found.level.min(level),
                ..found
            }));
        }

        let worst = all.into_iter().max_by_key(|found| found.level)?;
        Some(CheckFinding {
            what: format!(
                "the standby needs the keys of the encrypted recordings; {}",
                worst.what
            ),
            ..worst
        })
    }

    fn key(&self, key: &PrivateKeyLocation) -> Option<CheckFinding> {
        let params = &self.standby.config()["auth_service"]["ca_key_params"];
        let unset = |store: &str, name: &str| {
            CheckFinding::error(
                format!(
                    "their keys are in {store}, and driftless knows of no `ca_key_params.{name}` of the standby"
                ),
                "name the standby's teleport.yaml or Helm values in `standby: { config: FILE }`, and set \
                 that key there",
            )
        };
        Some(match key {
            PrivateKeyLocation::Backend => return None,
            PrivateKeyLocation::AwsKms(arn) => {
                let home = arn.split(':').nth(3).unwrap_or_default();
                let configured = params["aws_kms"]["region"].as_str();
                let mut regions = self.replica["region"]
                    .as_str()
                    .into_iter()
                    .chain(configured);
                match (regions.find(|region| *region != home), configured) {
                    (Some(region), _) if !arn.contains(":key/mrk-") => CheckFinding::error(
                        format!(
                            "KMS key {arn} works only in {home}, and the standby is in {region}"
                        ),
                        "turn on `multi_region` in `ca_key_params.aws_kms` of the cluster, and rotate \
                         these keys",
                    ),
                    (_, None) => unset("AWS KMS", "aws_kms"),
                    (Some(region), Some(configured)) if configured == home => CheckFinding::error(
                        format!("it would ask KMS in {home}"),
                        format!("set its `ca_key_params.aws_kms.region` to {region}"),
                    ),
                    (Some(region), _) => CheckFinding::warning(
                        format!(
                            "driftless does not ask KMS whether their keys have replicas in {region}"
                        ),
                        format!(
                            "look for each key, as with `aws kms describe-key --region {region} --key-id {}`",
                            arn.rsplit('/').next()?
                        ),
                    ),
                    (None, _) => CheckFinding::warning(
                        format!("their KMS keys are lost with {home}"),
                        "use multi-Region keys",
                    ),
                }
            }
            PrivateKeyLocation::Pkcs11(host) if !self.standby.host_ids.contains(host) => {
                CheckFinding::error(
                    format!(
                        "their keys are in an HSM, and only the auth server with `host_uuid` {host} uses them"
                    ),
                    "give the standby that file and access to the HSM, and name the id in `standby: { host_ids: [ID] }`",
                )
            }
            PrivateKeyLocation::Pkcs11(_) if params["pkcs11"].is_null() => {
                unset("an HSM", "pkcs11")
            }
            PrivateKeyLocation::GcpKms(name)
                if !params["gcp_kms"]["keyring"]
                    .as_str()
                    .is_some_and(|ring| name.starts_with(&format!("{ring}/"))) =>
            {
                unset("a key ring of Google Cloud KMS", "gcp_kms.keyring")
            }
            PrivateKeyLocation::Unknown if params.is_null() => {
                unset("a key management service", "*")
            }
            PrivateKeyLocation::Pkcs11(_)
            | PrivateKeyLocation::GcpKms(_)
            | PrivateKeyLocation::Unknown => CheckFinding::warning(
                "their keys are outside the backend",
                "make sure that the standby reaches them without the old region",
            ),
        })
    }
}

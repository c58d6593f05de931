//! Reads the resource `cert_authority`: its pins, where its private keys are, and its rotation.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The types of authorities in Teleport 14 to 19.
pub(crate) const TYPES: [&str; 14] = [
    "host",
    "user",
    "db",
    "db_client",
    "openssh",
    "jwt",
    "saml_idp",
    "oidc_idp",
    "spiffe",
    "okta",
    "awsra",
    "bound_keypair",
    "windows",
    "app_client",
];

/// A certificate authority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertAuthority {
    /// The type, such as `host`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the authority's cluster: the store's own cluster, or a trusted cluster.
    pub cluster: String,
    /// The pins (hashes of the public keys) of the authority's certificates, as `tctl status` prints them.
    pub pins: Vec<String>,
    /// How its private keys are stored.
    pub keys: PrivateKeyStorage,
    /// The phase of a rotation in progress, such as `update_clients`.
    pub rotation: Option<String>,
    /// When a rotation last began or ended.
    pub rotated_at: Option<Timestamp>,
    #[serde(skip)]
    pub(crate) locations: Vec<PrivateKeyLocation>,
}

/// How the private keys of an authority are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrivateKeyStorage {
    /// The store has no private key.
    #[default]
    Missing,
    /// The store has the private keys.
    Stored,
    /// The keys are in a key management service or a hardware module, and the store only names them.
    Elsewhere,
}

/// Where one private key is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PrivateKeyLocation {
    Backend,
    /// With the key's ARN.
    AwsKms(String),
    /// With the name of the key's version.
    GcpKms(String),
    /// With the id of the only auth server that uses the key.
    Pkcs11(String),
    Unknown,
}

impl PrivateKeyLocation {
    /// Reads the field of a private key, in base64. `is_raw` says that its type is that of a key in the backend.
    pub(crate) fn of(key: &str, is_raw: bool) -> Self {
        let key = BASE64_STANDARD.decode(key).unwrap_or_default();
        match std::str::from_utf8(&key)
            .unwrap_or_default()
            .split_once(':')
        {
            Some(("awskms", arn)) => Self::AwsKms(arn.to_owned()),
            Some(("gcpkms", name)) => Self::GcpKms(name.to_owned()),
            Some(("pkcs11", id)) => {
                let id: Value = serde_json::from_str(id).unwrap_or_default();
                id["host_id"]
                    .as_str()
                    .map_or(Self::Unknown, |host| Self::Pkcs11(host.to_owned()))
            }
            _ if is_raw => Self::Backend,
            _ => Self::Unknown,
        }
    }
}

impl CertAuthority {
    pub(crate) fn new(kind: &str, cluster: &str, resource: &Value) -> Self {
        let locations = keys(resource);
        let rotation = &resource["spec"]["rotation"];
        // Teleport writes the year 1 for "never".
        let is_set = |at: &Timestamp| at.as_second() > 0;
        Self {
            kind: kind.to_owned(),
            cluster: cluster.to_owned(),
            pins: pins(&resource["spec"]["active_keys"]["tls"]),
            keys: match locations[..] {
                [] => PrivateKeyStorage::Missing,
                _ if locations.contains(&PrivateKeyLocation::Backend) => PrivateKeyStorage::Stored,
                _ => PrivateKeyStorage::Elsewhere,
            },
            rotation: rotation["phase"]
                .as_str()
                .filter(|phase| !["", "standby"].contains(phase))
                .map(str::to_owned),
            rotated_at: ["started", "last_rotated"]
                .iter()
                .filter_map(|key| rotation[key].as_str()?.parse().ok())
                .max()
                .filter(is_set),
            locations,
        }
    }

    /// Whether an auth server that first starts now cannot start again with the certificates that it keeps in `proc`.
    pub fn hinders_restart(&self) -> bool {
        self.kind == "host"
            && matches!(
                self.rotation.as_deref(),
                Some("update_clients" | "update_servers")
            )
    }

    /// Whether a rotation has begun, advanced or ended since the authority was `earlier`.
    pub(crate) fn has_rotated_since(&self, earlier: &Self) -> bool {
        self.rotated_at > earlier.rotated_at
            || (self.rotated_at.is_some()
                && self.rotated_at == earlier.rotated_at
                && self.rotation != earlier.rotation)
    }

    /// Whether this is the authority `earlier`, or what a rotation has made of it.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        let has_pin =
            earlier.pins.is_empty() || earlier.pins.iter().any(|pin| self.pins.contains(pin));
        (&self.kind, &self.cluster) == (&earlier.kind, &earlier.cluster)
            && (has_pin || self.has_rotated_since(earlier))
    }
}

/// Returns where the active private keys of an authority are.
pub(crate) fn keys(resource: &Value) -> Vec<PrivateKeyLocation> {
    let location = |pair: &Value| {
        let key = pair["key"]
            .as_str()
            .or(pair["private_key"].as_str())
            .filter(|key| !key.is_empty())?;

        // Type 0 means that the field holds the key itself. Teleport omits a type that is 0.
        let is_raw = ["key_type", "private_key_type"]
            .iter()
            .all(|name| pair[name].as_u64().unwrap_or(0) == 0);
        Some(PrivateKeyLocation::of(key, is_raw))
    };
    let pairs = ["tls", "ssh", "jwt"]
        .into_iter()
        .filter_map(|kind| resource["spec"]["active_keys"][kind].as_array());
    pairs.flatten().filter_map(location).collect()
}

/// Returns a fingerprint of each key that an authority trusts: its pin, or the SHA-256 of its public part.
pub(crate) fn trusted_keys(resource: &Value) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for set in ["active_keys", "additional_trusted_keys"] {
        for usage in ["tls", "ssh", "jwt"] {
            for pair in resource["spec"][set][usage]
                .as_array()
                .into_iter()
                .flatten()
            {
                let public = pair["cert"].as_str().or(pair["public_key"].as_str());
                let hashed = public.map(|text| {
                    format!(
                        "{usage}:{}",
                        hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..8])
                    )
                });
                all.extend(pins(&Value::Array(vec![pair.clone()])).pop().or(hashed));
            }
        }
    }
    all
}

/// Returns the pins of the certificates in `pairs`: the SHA-256 hash of each public key.
fn pins(pairs: &Value) -> Vec<String> {
    let pin = |pair: &Value| {
        let pem = BASE64_STANDARD.decode(pair["cert"].as_str()?).ok()?;
        let certificate = CertificateDer::from_pem_slice(&pem).ok()?;
        let parsed = ParsedCertificate::try_from(&certificate).ok()?;
        let hash = digest(&SHA256, &parsed.subject_public_key_info());
        Some(format!("sha256:{}", hex::encode(hash)))
    };
    pairs
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(pin)
        .collect()
}

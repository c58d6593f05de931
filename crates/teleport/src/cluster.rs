//! Reads which cluster a store holds, and whether an auth server may start on it.
//!
//! An auth server that finds no certificate authorities makes new ones without asking, and then refuses every client.
//! So no auth server may start on a copy that lacks authorities or their keys.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_core::convert::Bodies;
use driftless_core::error::Result;
use driftless_core::model::Row;
use driftless_core::pages::Pages;
use driftless_core::store::{Range, Store};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::filter::classes;

/// The key of the cluster's name and identity.
const NAME: &[u8] = b"/cluster_configuration/name";
/// The prefix of the authorities' keys. For authorities that are not in use, `deactivated/` follows it.
const AUTHORITIES: &str = "/authorities/";
/// The authorities without which no client can connect. Which other types exist depends on the version of Teleport.
const NEEDED: [&str; 2] = ["host", "user"];
/// The key ranges that hold the authorities and the cluster's name. No item's key equals a bound, so it does not matter
/// whether a store includes the bounds in a scan.
const NEEDED_KEYS: [(&[u8], &[u8]); 2] =
    [(b"/authorities/", b"/authorities0"), (b"/cluster_configuration/", b"/cluster_configuration0")];
/// LIMIT: how many key ranges are read at the same time, and the size of one page of rows in bytes.
const AT_ONCE: usize = 8;
const PAGE_BYTES: usize = 1 << 20;

/// A summary of the Teleport cluster in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The cluster's name; empty if the store has none.
    pub cluster: String,
    /// An id that is derived from the cluster's `cluster_id`; `None` if the store has none.
    #[serde(skip)]
    pub id: Option<Uuid>,
    /// The certificate authorities of the cluster.
    pub authorities: Vec<Authority>,
    /// Number of items; `None` if they were not counted.
    pub items: Option<u64>,
    /// Number of items of each class, such as `roles`.
    pub classes: BTreeMap<String, u64>,
}

/// A certificate authority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The type, such as `host`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the authority's cluster: the store's own cluster, or a trusted cluster.
    pub cluster: String,
    /// The pins (hashes of the public keys) of the authority's certificates, as `tctl status` prints them.
    pub pins: Vec<String>,
    /// How its private keys are stored.
    pub keys: Keys,
}

/// How the private keys of an authority are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keys {
    /// The store has no private key.
    #[default]
    Missing,
    /// The store has the private keys.
    Stored,
    /// The keys are in a key management service or a hardware module, and the store only names them.
    Elsewhere,
}

impl Contents {
    /// Returns the reasons why no auth server may start on this store.
    pub fn refusals(&self) -> Vec<String> {
        if self.cluster.is_empty() {
            return vec![
                "the replica has no cluster name, so an auth server would begin a new cluster there".to_owned(),
            ];
        }
        let own = |kind: &str| self.authorities.iter().find(|one| one.kind == kind && one.cluster == self.cluster);
        let refusal = |kind: &&str| match own(kind) {
            None => Some(format!(
                "the replica lacks the {kind} authority of {}, so an auth server would make a new one and refuse every \
                 client",
                self.cluster
            )),
            Some(Authority { keys: Keys::Missing, .. }) => {
                Some(format!("the replica has the {kind} authority of {} without its private keys", self.cluster))
            }
            Some(_) => None,
        };
        NEEDED.iter().filter_map(refusal).collect()
    }

    /// Returns the types of the authorities whose private keys are in a key management service.
    pub fn kept_elsewhere(&self) -> Vec<&str> {
        let elsewhere = self.authorities.iter().filter(|one| one.keys == Keys::Elsewhere);
        elsewhere.map(|one| one.kind.as_str()).collect()
    }

    /// Returns warnings about problems that an auth server may have after it has started on this store.
    pub fn warnings(&self) -> Vec<String> {
        let kinds = self.kept_elsewhere();
        if kinds.is_empty() {
            return Vec::new();
        }
        vec![format!(
            "the private keys of these authorities are in a key management service: {}; make sure that the new auth \
             servers reach it and that it is not in the lost region",
            kinds.join(", ")
        )]
    }

    fn note(&mut self, row: Row<'_>, bodies: &dyn Bodies) -> Result<()> {
        *self.items.get_or_insert(0) += 1;
        let class = classes::of(row.key).map_or("other", |known| known.class.name());
        *self.classes.entry(class.to_owned()).or_default() += 1;
        let authority = std::str::from_utf8(row.key).ok().and_then(|key| key.strip_prefix(AUTHORITIES));
        if row.key != NAME && authority.is_none() {
            return Ok(());
        }
        let value = bodies.value(row)?.unwrap_or_default();
        let resource: Value = serde_json::from_slice(&value).unwrap_or_default();
        match authority.and_then(|rest| rest.split_once('/')) {
            Some(("deactivated", _)) => {}
            Some((kind, cluster)) => self.authorities.push(Authority {
                kind: kind.to_owned(),
                cluster: cluster.to_owned(),
                pins: pins(&resource["spec"]["active_keys"]["tls"]),
                keys: keys(&resource["spec"]["active_keys"]),
            }),
            None if row.key == NAME => {
                let text = |key: &str| resource["spec"][key].as_str().filter(|text| !text.is_empty());
                self.cluster = text("cluster_name").unwrap_or_default().to_owned();
                self.id = text("cluster_id").map(|id| Uuid::new_v5(&Uuid::nil(), id.as_bytes()));
            }
            None => {}
        }
        Ok(())
    }

    fn add(mut self, other: Self) -> Self {
        if self.cluster.is_empty() {
            (self.cluster, self.id) = (other.cluster, other.id);
        }
        self.authorities.extend(other.authorities);
        self.items = self.items.into_iter().chain(other.items).reduce(|one, other| one + other);
        for (class, count) in other.classes {
            *self.classes.entry(class).or_default() += count;
        }
        self
    }
}

/// Reads a whole store. `bodies` decodes the items.
///
/// # Errors
/// When the store cannot be read.
pub async fn read(store: &dyn Store, bodies: &dyn Bodies) -> Result<Contents> {
    scan(store, bodies, &store.ranges(AT_ONCE).await?).await
}

/// Reads the cluster and its authorities, and counts all items. If a store is so large that this takes more than
/// `timeout`, leaves the counts out.
///
/// # Errors
/// As [`read`].
pub async fn read_with_timeout(store: &dyn Store, bodies: &dyn Bodies, timeout: Duration) -> Result<Contents> {
    let needed = async {
        let mut ranges = Vec::new();
        let whole = store.ranges(1).await?;
        for name in NEEDED_KEYS.iter().filter_map(|(from, to)| whole.first()?.part(from, to)) {
            ranges.push(store.range(&name).await?);
        }
        scan(store, bodies, &ranges).await
    };
    let (needed, all) = tokio::join!(needed, tokio::time::timeout(timeout, read(store, bodies)));
    let Contents { cluster, id, authorities, .. } = needed?;
    let Contents { items, classes, .. } = all.unwrap_or_else(|_| Ok(Contents::default()))?;
    Ok(Contents { cluster, id, authorities, items, classes })
}

async fn scan(store: &dyn Store, bodies: &dyn Bodies, ranges: &[Range]) -> Result<Contents> {
    let one = |range| async move {
        let mut contents = Contents::default();
        let mut pages = Pages::new(store, range, PAGE_BYTES);
        while let Some(page) = pages.next().await? {
            page.rows().try_for_each(|row| contents.note(row, bodies))?;
        }
        Ok(contents)
    };
    let parts = stream::iter(ranges).map(one).buffer_unordered(AT_ONCE);
    let mut all = parts.try_fold(Contents::default(), async |all, part| Ok(all.add(part))).await?;
    all.authorities.sort_by(|one, other| (&one.kind, &one.cluster).cmp(&(&other.kind, &other.cluster)));
    Ok(all)
}

/// Returns how the private keys of an authority are stored. `active` is the JSON of its active key pairs.
fn keys(active: &Value) -> Keys {
    let pairs = ["tls", "ssh", "jwt"].into_iter().filter_map(|kind| active[kind].as_array()).flatten();
    // Type 0 means that the field holds the key itself. Teleport omits a type that is 0.
    let state = |pair: &Value| {
        let is_raw = ["key_type", "private_key_type"].iter().all(|name| pair[name].as_u64().unwrap_or(0) == 0);
        let has_key = ["key", "private_key"].iter().any(|name| pair[name].as_str().is_some_and(|key| !key.is_empty()));
        match (has_key, is_raw) {
            (false, _) => Keys::Missing,
            (true, true) => Keys::Stored,
            (true, false) => Keys::Elsewhere,
        }
    };
    // One usable key pair is enough: a rotation adds others.
    let states: Vec<Keys> = pairs.map(state).collect();
    [Keys::Stored, Keys::Elsewhere].into_iter().find(|wanted| states.contains(wanted)).unwrap_or_default()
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
    pairs.as_array().into_iter().flatten().filter_map(pin).collect()
}

//! Reads which cluster a store holds, and whether an auth server may start on it.
//!
//! An auth server that finds no certificate authorities makes new ones without asking, and then refuses every client.
//! So no auth server may start on a copy that lacks authorities or their keys.

use std::collections::BTreeMap;
use std::time::Duration;

use driftless_core::convert::ItemBodyEditor;
use driftless_core::error::Result;
use driftless_core::model::RowChange;
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::{RowStore, ScanRange};
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::cert_authority::{CertAuthority, PrivateKeyStorage};
use crate::change_freeze::TeleportWriterRole;
use crate::filter::item_classes;
use crate::resource_name;
use crate::vital_items::{NAME, NEEDED, VitalItemSet};

/// The prefix of the authorities' keys. For authorities that are not in use, `deactivated/` follows it.
const AUTHORITIES: &str = "/authorities/";
/// The prefixes of the items that say how a cluster is configured, and which servers it has.
const SETTINGS: [&str; 7] = [
    "/authentication/",
    "/authservers/",
    "/backend_info/",
    "/cluster_configuration/",
    "/proxies/",
    "/recording_encryption/",
    "/recording_encryption_rotated/",
];
/// LIMIT: how many key ranges are read at the same time, and the size of one page of rows in bytes.
const AT_ONCE: usize = 8;
const PAGE_BYTES: usize = 1 << 20;

/// A summary of the Teleport cluster in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// The cluster's name; empty if the store has none.
    pub cluster: String,
    /// An id that is derived from the cluster's `cluster_id`; `None` if the store has none.
    #[serde(skip)]
    pub id: Option<Uuid>,
    /// The certificate authorities of the cluster.
    pub authorities: Vec<CertAuthority>,
    /// Number of items; `None` if they were not counted.
    pub items: Option<u64>,
    /// Number of items of each class, such as `roles`.
    pub classes: BTreeMap<String, u64>,
    /// The name of a resource that is no JSON object, as after an encryption by ransomware.
    #[serde(skip)]
    pub garbled: Option<String>,
}

impl ClusterSummary {
    /// Returns the reasons why no auth server may start on this store.
    pub fn refusals(&self) -> Vec<String> {
        if self.cluster.is_empty() {
            return vec![
                "the replica has no cluster name, so an auth server would begin a new cluster there".to_owned(),
            ];
        }
        let own = |kind: &str| {
            self.authorities
                .iter()
                .find(|one| one.kind == kind && one.cluster == self.cluster)
        };
        let refusal = |kind: &&str| match own(kind) {
            None => Some(format!(
                "the replica lacks the {kind} authority of {}, so an auth server would make a new one and refuse every \
                 client",
                self.cluster
            )),
            Some(CertAuthority {
                keys: PrivateKeyStorage::Missing,
                ..
            }) => Some(format!(
                "the replica has the {kind} authority of {} without its private keys",
                self.cluster
            )),
            Some(_) => None,
        };
        NEEDED.iter().filter_map(refusal).collect()
    }

    /// Returns the authorities of the cluster itself, without those of trusted clusters.
    pub fn own(&self) -> impl Iterator<Item = &CertAuthority> {
        self.authorities
            .iter()
            .filter(|one| one.cluster == self.cluster)
    }

    /// Returns the types of the authorities of `earlier` that are gone, or have other keys without a rotation.
    pub fn replaced_since<'e>(&self, earlier: &'e Self) -> Vec<&'e str> {
        let replaced = earlier
            .own()
            .filter(|known| !self.own().any(|one| one.continues(known)));
        replaced.map(|known| known.kind.as_str()).collect()
    }

    /// Returns the types of the authorities whose private keys are in a key management service.
    pub fn kept_elsewhere(&self) -> Vec<&str> {
        let elsewhere = self
            .own()
            .filter(|one| one.keys == PrivateKeyStorage::Elsewhere);
        elsewhere.map(|one| one.kind.as_str()).collect()
    }

    /// Whether the item under `key` is the cluster's name, or an authority.
    pub fn concerns(key: &[u8]) -> bool {
        key == NAME || key.starts_with(AUTHORITIES.as_bytes())
    }

    /// Adds an item.
    ///
    /// # Errors
    /// If `bodies` cannot decode the name or an authority.
    pub fn note(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) -> Result<()> {
        *self.items.get_or_insert(0) += 1;
        let class = item_classes::of(row.key).map_or("other", |known| known.class.name());
        *self.classes.entry(class.to_owned()).or_default() += 1;
        if self.garbled.is_none() && resource_name::is_garbled(row, bodies) {
            self.garbled = Some(resource_name::name(row.key, false));
        }
        let authority = std::str::from_utf8(row.key)
            .ok()
            .and_then(|key| key.strip_prefix(AUTHORITIES));
        if row.key != NAME && authority.is_none() {
            return Ok(());
        }
        let value = bodies.value(row)?.unwrap_or_default();
        let resource: Value = serde_json::from_slice(&value).unwrap_or_default();
        match authority.and_then(|rest| rest.split_once('/')) {
            Some(("deactivated", _)) => {}
            Some((kind, cluster)) => self
                .authorities
                .push(CertAuthority::new(kind, cluster, &resource)),
            None if row.key == NAME => {
                let text = |key: &str| {
                    resource["spec"][key]
                        .as_str()
                        .filter(|text| !text.is_empty())
                };
                self.cluster = text("cluster_name").unwrap_or_default().to_owned();
                self.id = text("cluster_id").map(derived_id);
            }
            None => {}
        }
        Ok(())
    }

    fn add(mut self, other: Self) -> Self {
        if self.cluster.is_empty() {
            self.cluster = other.cluster;
            self.id = other.id;
        }
        self.garbled = self.garbled.or(other.garbled);
        self.authorities.extend(other.authorities);
        self.items = self
            .items
            .into_iter()
            .chain(other.items)
            .reduce(|one, other| one + other);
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
pub async fn read(store: &dyn RowStore, bodies: &dyn ItemBodyEditor) -> Result<ClusterSummary> {
    scan(store, bodies, &store.ranges(AT_ONCE).await?).await
}

/// Reads the cluster and its authorities, and counts all items. If a store is so large that this takes more than
/// `timeout`, leaves the counts out.
///
/// # Errors
/// As [`read`].
pub async fn read_with_timeout(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
    timeout: Duration,
) -> Result<ClusterSummary> {
    let needed = read_authorities(store, bodies);
    let (needed, all) = tokio::join!(needed, tokio::time::timeout(timeout, read(store, bodies)));
    let ClusterSummary {
        cluster,
        id,
        authorities,
        ..
    } = needed?;
    Ok(ClusterSummary {
        cluster,
        id,
        authorities,
        ..all.unwrap_or_else(|_| Ok(ClusterSummary::default()))?
    })
}

/// Reads only the cluster's name and its authorities.
///
/// # Errors
/// As [`read`].
pub async fn read_authorities(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
) -> Result<ClusterSummary> {
    let ranges = below(store, &[AUTHORITIES, "/cluster_configuration/"]).await?;
    Ok(ClusterSummary {
        items: None,
        classes: BTreeMap::new(),
        ..scan(store, bodies, &ranges).await?
    })
}

/// The resources that say how a cluster is configured, and which servers it has. Some hold secrets.
#[derive(Default)]
pub struct ClusterSettings(pub(crate) BTreeMap<String, Value>);

impl ClusterSettings {
    /// Reads them from a store.
    ///
    /// # Errors
    /// As [`read`].
    pub async fn read(store: &dyn RowStore, bodies: &dyn ItemBodyEditor) -> Result<Self> {
        resources(store, bodies, &SETTINGS, Some).await.map(Self)
    }

    /// Returns the resource under `key`, or null.
    pub(crate) fn get(&self, key: &str) -> &Value {
        self.0.get(key).unwrap_or(&Value::Null)
    }

    /// Returns a field in `spec` of the resources below `prefix`.
    pub(crate) fn each<'s>(
        &'s self,
        prefix: &'s str,
        field: &'s str,
    ) -> impl Iterator<Item = &'s Value> {
        self.0
            .iter()
            .filter(move |(key, _)| key.starts_with(prefix))
            .map(move |(_, resource)| &resource["spec"][field])
    }
}

/// Reads the items on which the cluster depends.
///
/// # Errors
/// As [`read`].
pub async fn read_vitals(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
) -> Result<VitalItemSet> {
    resources(
        store,
        bodies,
        &[
            AUTHORITIES,
            "/cluster_configuration/",
            "/recording_encryption/",
            "/recording_encryption_rotated/",
        ],
        Some,
    )
    .await
    .map(VitalItemSet)
}

/// Reads the roles that may change the cluster.
///
/// # Errors
/// As [`read`].
pub async fn writing_roles(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
) -> Result<Vec<TeleportWriterRole>> {
    Ok(resources(store, bodies, &["/roles/"], |role| {
        TeleportWriterRole::of(&role)
    })
    .await?
    .into_values()
    .collect())
}

/// Returns what `pick` makes of each resource below `prefixes`.
async fn resources<T>(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
    prefixes: &[&str],
    pick: fn(Value) -> Option<T>,
) -> Result<BTreeMap<String, T>> {
    let one = |range: ScanRange| async move {
        let mut pages = PageReader::new(store, &range, PAGE_BYTES);
        let mut found = Vec::new();
        while let Some(page) = pages.next().await? {
            for row in page.rows() {
                let resource = serde_json::from_slice(&bodies.value(row)?.unwrap_or_default())
                    .ok()
                    .and_then(pick);
                found.extend(
                    resource
                        .map(|resource| (String::from_utf8_lossy(row.key).into_owned(), resource)),
                );
            }
        }
        Result::Ok(found)
    };
    Ok(
        try_join_all(below(store, prefixes).await?.into_iter().map(one))
            .await?
            .into_iter()
            .flatten()
            .collect(),
    )
}

/// Returns the key ranges of `prefixes`, which end with a slash. No item's key equals a bound, so it does not matter
/// whether a store includes the bounds in a scan.
async fn below(store: &dyn RowStore, prefixes: &[&str]) -> Result<Vec<ScanRange>> {
    let whole = store.ranges(1).await?;
    let mut ranges = Vec::new();
    for prefix in prefixes {
        let end = format!("{}0", prefix.trim_end_matches('/'));
        if let Some(name) = whole
            .first()
            .and_then(|whole| whole.part(prefix.as_bytes(), end.as_bytes()))
        {
            ranges.push(store.range(&name).await?);
        }
    }
    Ok(ranges)
}

async fn scan(
    store: &dyn RowStore,
    bodies: &dyn ItemBodyEditor,
    ranges: &[ScanRange],
) -> Result<ClusterSummary> {
    let one = |range| async move {
        let mut contents = ClusterSummary::default();
        let mut pages = PageReader::new(store, range, PAGE_BYTES);
        while let Some(page) = pages.next().await? {
            page.rows().try_for_each(|row| contents.note(row, bodies))?;
        }
        Result::Ok(contents)
    };
    let parts = stream::iter(ranges.iter().map(one).collect::<Vec<_>>()).buffer_unordered(AT_ONCE);
    let mut all = parts
        .try_collect::<Vec<_>>()
        .await?
        .into_iter()
        .fold(ClusterSummary::default(), ClusterSummary::add);
    all.authorities
        .sort_by(|one, other| (&one.kind, &one.cluster).cmp(&(&other.kind, &other.cluster)));
    Ok(all)
}

/// Returns the [`ClusterSummary::id`] of the cluster with this `cluster_id`.
pub fn derived_id(cluster_id: &str) -> Uuid {
    Uuid::new_v5(&Uuid::nil(), cluster_id.as_bytes())
}

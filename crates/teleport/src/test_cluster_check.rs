//! Compares a test cluster with a history or a live source, before anything is written there.
//!
//! A test cluster has items of its own, such as the testers' accounts. So only an item that the history names may be
//! removed.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::convert::ItemBodyEditor;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeOp, RowChange};
use driftless_core::page_reader::{any_row, each_row};

use crate::catalog::resource_at;
use crate::cert_authority::{CertAuthority, PrivateKeyStorage};
use crate::filter::filter_rules::FilterRules;
use crate::filter::unmatched_fields::UnmatchedReplaceRules;
use crate::filter::{FilterDecision, ItemFilter};
use crate::live_cluster_guard::ClusterStore;
use crate::{resource_name, vital_items};

/// What is known so far. Takes the destination's rows first, and then those of the history.
pub struct TestClusterComparison {
    filter: ItemFilter,
    fields: UnmatchedReplaceRules,
    of_destination: BTreeSet<String>,
    of_history: BTreeSet<String>,
    /// The destination's keys that the snapshot lacks, and whether a change names each.
    extra: BTreeMap<Vec<u8>, bool>,
}

impl TestClusterComparison {
    /// Begins a comparison through the filter `rules`.
    ///
    /// # Errors
    /// Config, if the rules contradict each other.
    pub fn new(rules: &FilterRules) -> Result<Self> {
        let (of_destination, of_history, extra) = Default::default();
        Ok(Self {
            filter: ItemFilter::new(rules)?,
            fields: UnmatchedReplaceRules::new(rules),
            of_destination,
            of_history,
            extra,
        })
    }

    /// Notes a row of the destination.
    pub fn destination(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) {
        self.of_destination.extend(identities(row, bodies));
        self.extra.insert(row.key.to_vec(), false);
    }

    /// Notes a row of the snapshot that will be restored.
    pub fn snapshot(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) {
        if let Some(key) = self.history(row, bodies) {
            self.extra.remove(&key);
        }
    }

    /// Notes a change from any time of the history.
    pub fn change(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) {
        if let Some(is_named) = self
            .history(row, bodies)
            .and_then(|key| self.extra.get_mut(&key))
        {
            *is_named = true;
        }
    }

    /// Returns the row's key at the destination, unless it is left out.
    fn history(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) -> Option<Vec<u8>> {
        self.of_history.extend(identities(row, bodies));
        if self.filter.verdict(row.key) != FilterDecision::Take {
            return None;
        }
        self.fields.note(row, bodies);
        let mut key = Vec::new();
        Some(if self.filter.rekey(row.key, &mut key).ok()? {
            key
        } else {
            row.key.to_vec()
        })
    }

    /// Whether the destination has the id or an authority of the history's cluster.
    pub fn is_same_cluster(&self) -> bool {
        !self.of_destination.is_disjoint(&self.of_history)
    }

    /// Returns the keys that an earlier replay has left, and that must go before the snapshot is restored.
    ///
    /// # Errors
    /// Why nothing may be written.
    pub fn leftovers(mut self) -> Result<Vec<Vec<u8>>, String> {
        if self.of_history.is_empty() && !self.of_destination.is_empty() {
            return Err(
                "the history names no cluster, so the destination may be production; choose an empty one".into()
            );
        }
        if let Some(what) = self.fields.take().first() {
            return Err(format!("{what}; correct `field`, or remove the rule"));
        }
        Ok(self
            .extra
            .into_iter()
            .filter_map(|(key, is_named)| is_named.then_some(key))
            .collect())
    }
}

/// Tells a fresh Teleport, which a live source may fill, from a cluster that people rely on.
pub struct TestClusterCheck {
    /// Production.
    pub source: ClusterStore,
    /// What is meant to be the test cluster.
    pub destination: ClusterStore,
    /// Whether the operator allows a destination with roles and the like of its own.
    pub may_be_in_use: bool,
}

impl TestClusterCheck {
    /// Reads both sides.
    ///
    /// # Errors
    /// Live, if the destination is the source's cluster, or is in use. When a side does not answer.
    pub async fn run(&self) -> Result<()> {
        let ClusterStore { store, codec } = &self.destination;
        let mut own = BTreeSet::new();
        let mut authored = None;
        each_row(&**store, |row| {
            own.extend(identities(row, &**codec));
            if authored.is_none() && shows_use(row, &**codec) {
                authored = Some(resource_name::name(row.key, false));
            }
        })
        .await?;

        let ClusterStore { store, codec } = &self.source;
        let is_shared = |row: RowChange<'_>| {
            Ok(identities(row, &**codec)
                .iter()
                .any(|one| own.contains(one)))
        };
        if !own.is_empty() && any_row(&**store, is_shared).await? {
            return Err(Error::new(
                ErrorKind::Live,
                "it is no test cluster, because it has the id or an authority of the source; choose another `dst`",
            ));
        }

        match authored.filter(|_| !self.may_be_in_use) {
            Some(name) => Err(Error::new(
                ErrorKind::Live,
                format!(
                    "it is no fresh cluster, because it has {name}; if it is a test cluster, set `force: true`"
                ),
            )),
            None => Ok(()),
        }
    }
}

/// Whether `row` grants access, and is neither a tester's account nor something that Teleport has at its first start.
fn shows_use(row: RowChange<'_>, bodies: &dyn ItemBodyEditor) -> bool {
    /// The preset roles from before they got a label.
    const OLD_PRESETS: [&str; 6] = [
        "access",
        "auditor",
        "editor",
        "group-access",
        "requester",
        "reviewer",
    ];

    let Some(found) = resource_at(row.key).filter(|found| found.kind.guarded.is_some()) else {
        return false;
    };
    let resource =
        vital_items::resource(&bodies.value(row).unwrap_or_default().unwrap_or_default());
    let is_preset = resource["metadata"]["labels"]["teleport.internal/resource-type"].is_string()
        || (found.kind_name == "role"
            && found.name.is_some_and(|name| OLD_PRESETS.contains(&name)));
    found.kind_name != "user" && !is_preset
}

/// Returns the cluster's id, or the pins of one of its own authorities, if `row` has them.
fn identities(row: RowChange<'_>, bodies: &dyn ItemBodyEditor) -> Vec<String> {
    if row.op != ChangeOp::Put || !vital_items::is_watched(row.key) {
        return Vec::new();
    }
    let resource =
        vital_items::resource(&bodies.value(row).unwrap_or_default().unwrap_or_default());
    if row.key == vital_items::NAME {
        return Vec::from_iter(resource["spec"]["cluster_id"].as_str().map(str::to_owned));
    }
    let authority = CertAuthority::new("", "", &resource);
    if authority.keys == PrivateKeyStorage::Missing {
        Vec::new()
    } else {
        authority.pins
    }
}

//! Tells a disaster from Teleport's housekeeping. Pure.
//!
//! A false hold keeps locks from the standby, and a missed deletion is still in the history. So only the resources
//! count that grant access and that people author. Teleport removes all others in bulk, by itself.

use std::sync::Arc;

use driftless_core::convert::ItemCodec;
use driftless_core::damage_policy::{DamagePolicy, ItemImportance, RollbackLossPolicy, VitalItems};
use driftless_core::error::Result;
use driftless_core::model::RowChange;

use crate::catalog::{AccessEffect, KINDS, is_derived, resource_at, resource_if};
use crate::filter::item_classes::{self, ItemClass};
use crate::resource_name::{self, ResourceAuthor};
use crate::{cert_authority, vital_items};

/// The policy for a cluster's state.
pub struct ClusterDamagePolicy {
    source: Arc<dyn ItemCodec>,
    sink: Arc<dyn ItemCodec>,
    more_kinds: Vec<String>,
}

impl ClusterDamagePolicy {
    /// Creates the policy. It also counts `more_kinds`: names of kinds, or prefixes of keys, which begin with `/`.
    pub fn new([source, sink]: [Arc<dyn ItemCodec>; 2], more_kinds: Vec<String>) -> Self {
        Self {
            source,
            sink,
            more_kinds,
        }
    }

    fn side(&self, is_sink: bool) -> &dyn ItemCodec {
        if is_sink { &*self.sink } else { &*self.source }
    }

    /// Returns the entry of `more_kinds` that names the item under `key`.
    fn configured_kind(&self, key: &[u8]) -> Option<&str> {
        self.more_kinds.iter().map(String::as_str).find(|kind| {
            key.starts_with(kind.as_bytes())
                || resource_at(key).is_some_and(|found| found.kind_name == *kind)
        })
    }
}

fn guarded_class(key: &[u8]) -> Option<&'static str> {
    resource_if(key, |kind| kind.guarded.is_some())?
        .kind
        .guarded
}

impl DamagePolicy for ClusterDamagePolicy {
    fn class<'a>(&'a self, row: RowChange<'a>) -> Option<&'a str> {
        let counted = guarded_class(row.key).or(self.configured_kind(row.key));
        counted.or_else(
            || match item_classes::of(row.key).map(|known| known.class) {
                // A trusted cluster that is removed takes a dozen with it.
                Some(ItemClass::Authorities) => None,
                class => Some(class.map_or("other", ItemClass::name)),
            },
        )
    }

    fn counts(&self, class: &str) -> bool {
        KINDS.iter().any(|kind| kind.guarded == Some(class))
            || self.more_kinds.iter().any(|kind| kind == class)
    }

    fn weight(&self, row: RowChange<'_>, from_sink: bool) -> Option<ItemImportance> {
        let codec = self.side(from_sink);
        let Ok(expires @ (None | Some(false))) = codec.expires(row) else {
            return Some(ItemImportance::Void);
        };

        let is_configured = self.configured_kind(row.key).is_some();
        let is_counted = match resource_if(row.key, |kind| is_configured || kind.guarded.is_some())
        {
            Some(_) => {
                let value = codec.value(row).transpose()?;
                match value
                    .ok()
                    .and_then(|value| ResourceAuthor::of(&vital_items::resource(&value)))
                {
                    None => return Some(ItemImportance::Void),
                    Some(ResourceAuthor::Person) => true,
                    Some(ResourceAuthor::Directory | ResourceAuthor::Discovery) => is_configured,
                    Some(ResourceAuthor::Bot | ResourceAuthor::System) => false,
                }
            }
            None => is_configured,
        };
        expires.and(Some(if is_counted {
            ItemImportance::Counted
        } else {
            ItemImportance::Uncounted
        }))
    }

    fn essential_classes(&self) -> &[&[&str]] {
        // One partition of a topic cannot tell whether its last role is the cluster's.
        if self.source.is_sliced() {
            return &[];
        }
        &[&["roles"], &["users", "connectors"]]
    }

    fn is_garbled(&self, row: RowChange<'_>) -> bool {
        resource_name::is_garbled(row, &*self.source)
    }

    fn is_readable(&self, row: RowChange<'_>) -> bool {
        matches!(self.source.value(row), Ok(Some(value)) if resource_name::is_json_object(&value))
    }

    fn vital_value(&self, row: RowChange<'_>, from_sink: bool) -> Option<Vec<u8>> {
        vital_items::is_vital(row.key)
            .then(|| Some(self.side(from_sink).value(row).ok()??.into_owned()))?
    }

    fn loss(&self, key: &[u8], old: &[u8], now: &VitalItems) -> Option<String> {
        vital_items::loss(key, &vital_items::resource(old), now, |value| {
            vital_items::resource(value)
        })
    }

    fn rollback_policy(&self) -> Option<&dyn RollbackLossPolicy> {
        (!self.source.is_sliced()).then_some(self)
    }

    fn identity_key(&self) -> Option<&'static [u8]> {
        (!self.source.is_sliced()).then_some(vital_items::NAME)
    }

    fn vital_keys(&self, row: RowChange<'_>) -> Result<Vec<String>> {
        let resource = vital_items::resource(&self.sink.item(row)?.value);
        let Some(cluster) = resource["spec"]["cluster_name"].as_str() else {
            return Ok(Vec::new());
        };
        Ok(cert_authority::TYPES
            .iter()
            .map(|kind| format!("/authorities/{kind}/{cluster}"))
            .collect())
    }

    fn is_intact(&self, row: RowChange<'_>, from_sink: bool) -> Result<bool> {
        Ok(!cert_authority::keys(&vital_items::resource(
            &self.side(from_sink).item(row)?.value,
        ))
        .is_empty())
    }

    fn identity(&self, row: RowChange<'_>, from_sink: bool) -> Result<Option<String>> {
        let resource = vital_items::resource(&self.side(from_sink).item(row)?.value);
        Ok(resource["spec"]["cluster_id"]
            .as_str()
            .filter(|id| !id.is_empty())
            .map(str::to_owned))
    }
}

impl RollbackLossPolicy for ClusterDamagePolicy {
    fn is_lasting(&self, row: RowChange<'_>, from_sink: bool) -> bool {
        // A lock that only the source has is most likely a new one, and must arrive.
        if self.is_revocation(row.key) {
            return from_sink;
        }

        let Ok(item) = self.side(from_sink).item(row) else {
            return true;
        };
        item.expires.is_none()
            && !is_derived(row.key)
            && ResourceAuthor::of(&vital_items::resource(&item.value))
                != Some(ResourceAuthor::Discovery)
    }

    fn is_revocation(&self, key: &[u8]) -> bool {
        resource_at(key).is_some_and(|found| found.kind.access == Some(AccessEffect::Revokes))
    }

    /// Each write gets a new revision.
    fn is_unrepeatable(&self, row: RowChange<'_>) -> bool {
        self.source.item(row).is_ok_and(|item| {
            !item.revision.is_empty() && item.revision != crate::item_converter::NIL
        })
    }

    fn is_equivalent(&self, source: RowChange<'_>, sink: RowChange<'_>) -> bool {
        match (self.source.item(source), self.sink.item(sink)) {
            (Ok(one), Ok(other)) => resource_name::is_equivalent(&one, &other),
            _ => false,
        }
    }

    fn name(&self, key: &[u8]) -> String {
        resource_name::name(key, false)
    }
}

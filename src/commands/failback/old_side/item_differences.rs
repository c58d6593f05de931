//! Names the secrets that a failback replaces in a cluster's old backend, and the items that it brings back there.
//!
//! An item that only the live side has was either deleted on the old side, or created since the promotion. The sides
//! cannot tell which, but this machine's journals can:
//!
//! - If the live side lacked the item at some time after the promotion, it is new, and is not listed.
//! - Otherwise, if the old side's journal has it, it was deleted there.
//! - Otherwise nothing is known, and it is listed apart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use driftless_core::convert::ItemCodec;
use driftless_core::damage_policy::DamagePolicy;
use driftless_core::error::Result;
use driftless_core::page_reader::any_row;
use driftless_core::row_store::RowStore;
use driftless_core::timing_settings::wall_clock;
use driftless_journal::relay::blocking;
use driftless_teleport::{resource_name, resource_undo};

use super::SavedOldSide;
use crate::config::{AnyPipeline, Config};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_builder;
use crate::pipeline::replaced_items::{hash, is_passing, may_hold_credentials};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history::show::each_item;
use crate::pitr::journal_inspection::HistoryBound;
use crate::sites::replication_direction::readers_by_timeline;

type ItemKeys = BTreeSet<Vec<u8>>;

/// The items of one side that somebody could miss.
#[derive(Default)]
struct SideDigest {
    /// The hash of each value.
    items: BTreeMap<Vec<u8>, u64>,
    cluster_id: Option<String>,
}

impl SideDigest {
    async fn add(
        &mut self,
        store: &dyn RowStore,
        codec: &dyn ItemCodec,
        policy: &dyn DamagePolicy,
        is_sink: bool,
    ) -> Result<()> {
        let now = wall_clock();
        any_row(store, |row| {
            if policy.identity_key() == Some(row.key) {
                self.cluster_id = policy.identity(row, is_sink).ok().flatten();
            }
            if is_lasting(row.key) && !matches!(codec.expired(row, now), Ok(true)) {
                // A damaged value may be the reason for the failover.
                let value = codec.value(row).ok().flatten().unwrap_or_default();
                self.items.insert(row.key.to_vec(), hash(&value));
            }
            Ok(false)
        })
        .await
        .map(drop)
    }
}

fn is_lasting(key: &[u8]) -> bool {
    !is_passing(key) && resource_undo::concerns(key)
}

/// Compares the two sides of `slices`, which run in the new direction, and fills the lists of a cluster in `found`.
pub(super) async fn compare(
    written: &Config,
    slices: &[&OpenPipeline],
    found: &mut SavedOldSide,
) -> Result<()> {
    let mut old = SideDigest::default();
    let mut live = SideDigest::default();
    for route in slices {
        let [live_codec, old_codec] = route.codecs()?;
        let policy = pipeline_builder::observer(route, written).damage_policy;
        tokio::try_join!(
            old.add(&*route.sink.store, &**old_codec, &*policy, true),
            live.add(&*route.source.store, &**live_codec, &*policy, false),
        )?;
    }

    found.replaced_secrets = old
        .items
        .iter()
        .filter(|(key, value)| may_hold_credentials(key) && live.items.get(*key) != Some(value))
        .map(|(key, _)| name_of(key))
        .collect();

    // A backend that was wiped, or that holds another cluster, lacks everything.
    if old.cluster_id.is_none() || old.cluster_id != live.cluster_id {
        return Ok(());
    }
    let mut only_live: ItemKeys = live.items.into_keys().collect();
    only_live.retain(|key| !old.items.contains_key(key));
    let Some(route) = slices.first().filter(|_| !only_live.is_empty()) else {
        return Ok(());
    };

    let readers = timeline_readers(written, route);
    if let Some(reader) = readers.last()
        && reader.src.equals(&*route.pipeline.src)
        && let Ok(at_first) = journal_keys(written, reader, JournalMoment::FirstSnapshot).await
    {
        only_live.retain(|key| at_first.contains(key));
    }
    let of_old_side = |reader: &&AnyPipeline| reader.src.equals(&*route.pipeline.dst);
    let before = match readers.iter().rfind(of_old_side) {
        Some(reader) => journal_keys(written, reader, JournalMoment::End).await.ok(),
        None => None,
    };
    let before = before.unwrap_or_default();

    let (revived, unknown) = only_live.into_iter().partition(|key| before.contains(key));
    found.revived = names_without_parts(&revived);
    found.only_live = names_without_parts(&unknown);
    Ok(())
}

/// Returns the reader of each timeline of the cluster of `route`, the oldest first.
fn timeline_readers(written: &Config, route: &OpenPipeline) -> Vec<AnyPipeline> {
    let pipeline = written
        .sources()
        .find(|one| one.name == route.pipeline.name);
    pipeline
        .iter()
        .flat_map(|pipeline| readers_by_timeline(written, pipeline))
        .map(|(_, reader)| reader)
        .collect()
}

enum JournalMoment {
    FirstSnapshot,
    End,
}

/// Returns the keys that the journal of `reader` has at a `moment`. Fails if this machine has no such journal.
async fn journal_keys(
    config: &Config,
    reader: &AnyPipeline,
    moment: JournalMoment,
) -> Result<ItemKeys> {
    let log = ReadOnlyJournal::of(config, reader)?;
    let source = Arc::clone(&reader.src);
    blocking("read the journal", move || {
        let at = match moment {
            JournalMoment::FirstSnapshot => driftless_journal::snapshots(&log.disk, &log.keys)?
                .first()
                .map(|snapshot| HistoryBound::Time(snapshot.ended_at)),
            JournalMoment::End => None,
        };
        let mut keys = ItemKeys::new();
        each_item(&log, &*source, at.as_ref(), is_lasting, |row| {
            keys.insert(row.key.to_vec());
        })?;
        Ok(keys)
    })
    .await
}

/// Names the items. A user stands for its password, and a list for its members.
fn names_without_parts(keys: &ItemKeys) -> Vec<String> {
    let names: BTreeSet<_> = keys
        .iter()
        .map(|key| resource_name::name(key, false))
        .collect();
    keys.iter()
        .filter(|key| {
            resource_undo::parent(key).is_none_or(|parent| {
                parent == resource_name::name(key, false) || !names.contains(&parent)
            })
        })
        .map(|key| name_of(key))
        .collect()
}

/// Returns a name that has no secret, and no control character.
fn name_of(key: &[u8]) -> String {
    resource_name::name(key, false).escape_debug().to_string()
}

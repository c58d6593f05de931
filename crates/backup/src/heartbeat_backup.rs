//! Keeps the recent heartbeats of a cluster's agents beside its backup, so that a restored cluster finds its nodes at
//! once.
//!
//! Heartbeats are state, not history: only the newest of each agent matters, and only for minutes. So they are in no
//! snapshot and in no entry. Each object under `heartbeats/` has those that have changed since the one before, and a
//! restore merges the last objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, RowChange, SourceTable};
use driftless_journal::relay::blocking;
use driftless_objects::object_storage::ListedObject;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use uuid::Uuid;

use crate::backup_repository::{BackupRepository, OBJECTS};
use crate::json_lines::{BackupLineDecoder, BackupLineEncoder};
use crate::manifest_format::{
    BackupEntryManifest, BackupOriginPipeline, HEARTBEATS, heartbeats_name, heartbeats_prefix,
};

/// LIMIT: bytes of the keys and bodies in one object. That is about 15 000 nodes; the others announce themselves again.
const SET_BYTES: usize = 16 << 20;
/// LIMIT: entries before the newest one whose heartbeats a restore reads. They span at least half an hour, and a
/// heartbeat lives for 15 minutes.
const RECENT_ENTRIES: u64 = 200;

/// The last change of each agent's heartbeat.
#[derive(Default)]
pub(crate) struct HeartbeatSet {
    /// The body of each; `None` if the heartbeat has ended.
    bodies: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    table: Arc<SourceTable>,
    bytes: usize,
}

impl HeartbeatSet {
    /// Notes a heartbeat, or another change under an agent's key, which ends its heartbeat.
    pub(crate) fn note(&mut self, row: RowChange<'_>, is_heartbeat: bool) {
        self.table = Arc::clone(row.table);
        self.insert(row.key.to_vec(), is_heartbeat.then(|| row.body.to_vec()));
    }

    /// Adds the heartbeats of `other`. Where both have one of an agent, that of the `later` set stays.
    pub(crate) fn merge(&mut self, other: Self, later: MergedSet) {
        if !other.bodies.is_empty() {
            self.table = other.table;
        }
        for (key, body) in other.bodies {
            if later == MergedSet::Other || !self.bodies.contains_key(&key) {
                self.insert(key, body);
            }
        }
    }

    /// Forgets which heartbeats have ended, because a disaster may have ended them.
    pub(crate) fn forget_ends(&mut self) {
        self.bodies.retain(|_, body| body.is_some());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bodies.is_empty()
    }

    fn insert(&mut self, key: Vec<u8>, body: Option<Vec<u8>>) {
        let size = |body: &Option<Vec<u8>>| key.len() + body.as_ref().map_or(0, Vec::len);
        let bytes = self.bytes - self.bodies.get(&key).map_or(0, size) + size(&body);
        if bytes <= SET_BYTES {
            self.bytes = bytes;
            self.bodies.insert(key, body);
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut encoder = BackupLineEncoder::default();
        for (key, body) in &self.bodies {
            let row = RowChange {
                op: if body.is_some() {
                    ChangeOp::Put
                } else {
                    ChangeOp::Delete
                },
                fresh: false,
                by_client: false,
                table: &self.table,
                key,
                body: body.as_deref().unwrap_or_default(),
                from: None,
                at: 0,
            };
            encoder.row(row, None);
        }
        encoder.lines
    }
}

/// One of the two sets of [`HeartbeatSet::merge`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergedSet {
    Own,
    Other,
}

impl BackupRepository {
    /// Writes `set` as the heartbeats that follow the entry `head`.
    pub(crate) async fn write_heartbeats(
        &self,
        head: &BackupEntryManifest,
        set: HeartbeatSet,
    ) -> Result<()> {
        let name = heartbeats_name(head.number, Timestamp::now(), Uuid::new_v4().as_fields().0);
        // A reader needs the encoding of the bodies, and the id of the backup.
        let manifest = BackupEntryManifest {
            backup: head.backup.clone(),
            origin: BackupOriginPipeline {
                backend: head.origin.backend.clone(),
                dataset: head.origin.dataset,
                ..BackupOriginPipeline::default()
            },
            ..BackupEntryManifest::default()
        };

        let keys = Arc::clone(&self.keys);
        let own_name = name.clone();
        let object = blocking("write a backup", move || {
            keys.seal(&own_name, Some(manifest), &set.encode())
        })
        .await?;
        self.create(&name, object).await.map(drop)
    }

    /// Passes the recent changes of heartbeats to `visit`, the oldest first, each with the origin that says how they are
    /// encoded. Skips damaged and foreign objects.
    ///
    /// # Errors
    /// Those of the bucket, and of `visit`.
    pub async fn read_recent_heartbeats(
        &self,
        mut visit: impl FnMut(&BackupOriginPipeline, &[ChangeBatch]) -> Result<()>,
    ) -> Result<()> {
        let Some(head) = Box::pin(self.head()).await? else {
            return Ok(());
        };
        let after = heartbeats_prefix(head.number.saturating_sub(RECENT_ENTRIES));
        let mut objects: Vec<_> = self.store.list(HEARTBEATS, &after).try_collect().await?;
        objects.retain(|object| object.name > after);

        let mut sets = stream::iter(objects)
            .map(|object| self.read_heartbeats(object, &head))
            .buffered(OBJECTS)
            .boxed();
        while let Some(set) = sets.try_next().await? {
            if let Some((origin, batches)) = set {
                visit(&origin, &batches)?;
            }
        }
        Ok(())
    }

    async fn read_heartbeats(
        &self,
        object: ListedObject,
        head: &BackupEntryManifest,
    ) -> Result<Option<(BackupOriginPipeline, Vec<ChangeBatch>)>> {
        let Some(mut header) = self.header(object).await? else {
            return Ok(None);
        };
        let Some(manifest) = header
            .manifest
            .entry
            .take()
            .filter(|own| own.backup == head.backup)
        else {
            return Ok(None);
        };

        let decoding = self.read(&header, |keys, all| {
            let (batches, _) = BackupLineDecoder::default().decode(&keys.open(all)?).ok()?;
            Some(batches)
        });
        Ok(decoding.await?.map(|batches| (manifest.origin, batches)))
    }

    /// Lists the heartbeats that were written before the entry `number`.
    pub(crate) fn heartbeats_before(&self, number: u64) -> BoxStream<'_, Result<ListedObject>> {
        let end = heartbeats_prefix(number);
        self.store
            .list(HEARTBEATS, "")
            .try_take_while(move |object| std::future::ready(Ok(object.name < end)))
            .boxed()
    }
}

//! Keeps a lane from changing or removing the events of an append-only log. Every write to a sink passes a lane, so
//! this holds alike for the stream, a resync, a repair and a repeated `clone`.
//!
//! Even an insert is looked up in the sink: the source may have deleted an event, and put another under its key.
//!
//! Invariant: an attempt is recorded before the commit that passes it, so no crash loses an alarm.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use driftless_core::append_only_policy::{AppendOnlyPolicy, EventExpiryStatus, TamperAlarm};
use driftless_core::control_record::{ControlRecord, ControlRecordStore};
use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangeSelection, PipelineId, RowChange, UnixMicros,
};
use driftless_core::row_store::RowStore;

use crate::diff::key_lookup::KeyLookup;
use crate::diff::replica_only_events;
use crate::engine_status::EngineStatusHandle;
use crate::pipeline::EnginePipeline;
use crate::pipeline_gauges;

/// Removes the changes that would harm an event.
pub(crate) struct AppendOnlyFilter {
    log: Arc<dyn AppendOnlyPolicy>,
    pipeline: PipelineId,
    converter: Arc<dyn RowConverter>,
    sink_store: Arc<dyn RowStore>,
    control: Option<Arc<dyn ControlRecordStore>>,
    status: EngineStatusHandle,
}

impl AppendOnlyFilter {
    /// Returns the filter of `pipeline`, if that copies an append-only log.
    pub(crate) fn of(pipeline: &EnginePipeline) -> Option<Self> {
        Some(Self {
            log: pipeline.append_only.clone()?,
            pipeline: pipeline.settings.id.clone(),
            converter: Arc::clone(&pipeline.converter),
            sink_store: Arc::clone(&pipeline.sink_store),
            control: pipeline.control.clone(),
            status: pipeline.status.clone(),
        })
    }

    /// Returns the harmless ones of `changes`, with each key once, and raises the alarm for the others. Unless the lane
    /// `fills_empty_sink`, all its earlier commits must have landed.
    pub(crate) async fn apply(
        &self,
        changes: &ChangeSelection,
        fills_empty_sink: bool,
        now: UnixMicros,
    ) -> Result<ChangeSelection> {
        let stored = if fills_empty_sink || !self.log.can_overwrite() {
            Vec::new()
        } else {
            self.stored_events(changes).await?
        };
        let (allowed, attempts) = self.judge(changes, &stored, now)?;
        if attempts != TamperAlarm::default() {
            self.raise_alarm(attempts).await?;
        }
        Ok(allowed)
    }

    /// Raises the alarm if the `source` lacks events of the sink. Reads both from end to end.
    pub(crate) async fn report_missing(
        &self,
        source: &dyn RowStore,
        now: UnixMicros,
    ) -> Result<()> {
        let missing =
            replica_only_events::count(&*self.log, source, &*self.sink_store, now).await?;
        if missing == 0 {
            return Ok(());
        }
        self.raise_alarm(TamperAlarm {
            missing,
            ..TamperAlarm::default()
        })
        .await
    }

    /// Reads the sink's events under the keys of `changes`.
    async fn stored_events(&self, changes: &ChangeSelection) -> Result<Vec<ChangeBatch>> {
        let events = || {
            changes
                .iter()
                .filter(|row| row.op != ChangeOp::Clear && self.log.covers(row.table))
        };
        let Some(last) = events().last() else {
            return Ok(Vec::new());
        };
        let keys: BTreeSet<_> = events().map(|row| row.key).collect();

        let mut lookup = KeyLookup::new(&*self.sink_store, last.table, Vec::from_iter(keys));
        let mut stored = Vec::new();
        while let Some((_, rows)) = lookup.next().await? {
            stored.push(rows);
        }
        Ok(stored)
    }

    /// Plays `changes` over the `stored` events, in order. Pure.
    fn judge(
        &self,
        changes: &ChangeSelection,
        stored: &[ChangeBatch],
        now: UnixMicros,
    ) -> Result<(ChangeSelection, TamperAlarm)> {
        let mut events: HashMap<&[u8], RowChange<'_>> = stored
            .iter()
            .flat_map(ChangeBatch::rows)
            .map(|row| (row.key, row))
            .collect();
        let mut last_allowed = HashMap::new();
        let mut attempts = TamperAlarm::default();

        for (index, change) in changes.iter().enumerate() {
            if !self.log.covers(change.table) {
                continue;
            }
            let event = events.get(change.key).copied();
            if let (ChangeOp::Put, Some(event)) = (change.op, event)
                && self.converter.same(change, event)?
            {
                continue;
            }

            match (change.op, event.map(|event| self.log.age(event, now))) {
                (ChangeOp::Clear, _) => attempts.truncates += 1,
                (ChangeOp::Put, None | Some(EventExpiryStatus::Expired)) => {
                    events.insert(change.key, change);
                    last_allowed.insert(change.key, index);
                }
                (ChangeOp::Delete, Some(EventExpiryStatus::Expired)) => {
                    events.remove(change.key);
                    last_allowed.insert(change.key, index);
                }
                (ChangeOp::Delete, None) if self.log.is_early_delete(change) => {
                    attempts.deletes += 1
                }
                (ChangeOp::Delete, None | Some(EventExpiryStatus::ExpiredAtSource)) => {}
                (ChangeOp::Delete, Some(EventExpiryStatus::Current)) => attempts.deletes += 1,
                (ChangeOp::Put | ChangeOp::Patch, _) => attempts.updates += 1,
            }
        }

        let mut allowed = changes.clone();
        allowed.retain(|index| {
            let change = changes.row(index);
            !self.log.covers(change.table) || last_allowed.get(change.key) == Some(&index)
        });
        Ok((allowed, attempts))
    }

    async fn raise_alarm(&self, attempts: TamperAlarm) -> Result<()> {
        let pipeline = self.pipeline.as_str();
        let alarm = match &self.control {
            Some(control) => ControlRecord::raise_alarm(&**control, pipeline, attempts).await?,
            None => self.status.get().tamper_alarm.unwrap_or_default() + attempts,
        };
        if self
            .status
            .update(|status| status.tamper_alarm.replace(alarm))
            .is_none()
        {
            pipeline_gauges::tampered(pipeline, alarm);
        }
        Ok(())
    }
}

//! The [`RowTransform`] of an audit pipeline: announces uploaded recordings, and converts events for another backend.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use driftless_core::convert::AuditEventCodec;
use driftless_core::error::Result;
use driftless_core::model::{
    AuditEvent, ChangeBatch, ChangeEdit, ChangeOp, SourceTable, UnixMicros,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::row_transform::RowTransform;
use driftless_core::source::BoxedFuture;
use parking_lot::Mutex;

use super::event_conversion::{AuditEventConverter, split};

/// The events that a recording comes with, or some time after. An encrypted one has no `session.upload`.
const ANNOUNCING: [&str; 7] = [
    "session.upload",
    "session.end",
    "windows.desktop.session.end",
    "db.session.end",
    "app.session.end",
    "app.session.chunk",
    "mcp.session.end",
];

/// A function that takes the id of a recording that was uploaded, or soon will be. It must not block.
pub type RecordingCallback = Arc<dyn Fn(&str) + Send + Sync>;

/// Announces the uploads in the source of an audit pipeline, and converts its events.
pub struct AuditSourceTransform {
    events: Arc<dyn AuditEventCodec>,
    /// `None` if both sides have the same backend.
    conversion: Option<Arc<AuditEventConverter>>,
    listeners: Mutex<Vec<RecordingCallback>>,
    /// See [`Self::scan_since`].
    scanned_since: OnceLock<UnixMicros>,
}

impl AuditSourceTransform {
    /// Creates the transform. `events` decodes the source's rows.
    pub fn new(
        events: Arc<dyn AuditEventCodec>,
        conversion: Option<Arc<AuditEventConverter>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            events,
            conversion,
            listeners: Mutex::default(),
            scanned_since: OnceLock::new(),
        })
    }

    /// Calls `announce` for each upload and each end of a recorded session that the tail reads from now on.
    pub fn announce_to(&self, announce: RecordingCallback) {
        self.listeners.lock().push(announce);
    }

    /// Makes scans leave out the events that were stored before `since`.
    pub fn scan_since(&self, since: UnixMicros) {
        self.scanned_since.get_or_init(|| since);
    }

    fn convert(&self, batch: &mut ChangeBatch) -> Result<()> {
        let Some(conversion) = &self.conversion else {
            return Ok(());
        };
        let now = driftless_core::server_clocks::AgreedTime::now().earliest;
        batch.edit(|row, draft| conversion.edit(row, now, draft))
    }

    fn is_events(&self, table: &SourceTable) -> bool {
        table.name == self.events.table().name
    }

    fn announce(&self, batch: &ChangeBatch) {
        let listeners = self.listeners.lock();
        if listeners.is_empty() {
            return;
        }
        let puts = batch
            .rows()
            .filter(|row| row.op == ChangeOp::Put && self.is_events(row.table));
        let uploads = puts.filter(|row| self.events.has_kind(*row, &ANNOUNCING));
        for event in uploads.filter_map(|row| self.events.decode(row)) {
            let text = |name: &str| event.fields.get(name)?.as_str();
            let sid = text("session_chunk_id").or(AuditEvent::sid(&event.fields));
            if let Some(sid) = sid.filter(|_| text("session_recording") != Some("off")) {
                listeners.iter().for_each(|announce| announce(sid));
            }
        }
    }
}

impl RowTransform for AuditSourceTransform {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        if let Some(&since) = self.scanned_since.get() {
            batch.edit(|row, _| {
                let is_older = self.is_events(row.table)
                    && self
                        .events
                        .decode(row)
                        .is_some_and(|event| event.created < since);
                Ok(if is_older {
                    ChangeEdit::LeaveOut
                } else {
                    ChangeEdit::Keep
                })
            })?;
        }
        self.convert(batch)
    }

    fn changes(&self, batch: &mut ChangeBatch) -> Result<()> {
        self.announce(batch);
        self.convert(batch)
    }

    fn stored_key<'k>(&self, _: &SourceTable, key: &'k [u8]) -> Option<Cow<'k, [u8]>> {
        Some(
            if self.conversion.is_some() {
                split(key).1
            } else {
                key
            }
            .into(),
        )
    }

    fn check_table(&self, table: &SourceTable) -> Result<()> {
        if self.is_events(table) {
            self.events.refuse_other(table)
        } else {
            Ok(())
        }
    }

    fn ranges<'a>(
        &'a self,
        store: &'a dyn RowStore,
        count: usize,
    ) -> BoxedFuture<'a, Vec<ScanRange>> {
        Box::pin(async move {
            let mut ranges = store.ranges(count).await?;
            // Only events can be converted, so skip the source's other tables.
            ranges.retain(|range| self.conversion.is_none() || self.is_events(&range.table));
            Ok(ranges)
        })
    }
}

//! What the commands do with a pipeline that copies objects.
//!
//! `run.rs` keeps the copy up to date. Its `schedule.rs` decides when to list, and `announcements.rs` holds the
//! recordings that audit events have announced. `once.rs` has the commands that end by themselves, but for `check.rs`.

pub mod announcements;
pub mod check;
pub mod once;
pub mod run;
mod schedule;

use std::sync::{Arc, Mutex};

use metrics::counter;

use crate::commands::local::Local;
use crate::config::{Config, ObjectPipeline};
use crate::engine::status::Shared;
use crate::error::Result;
use crate::objects::folder::Folder;
use crate::objects::layout::Layout;
use crate::objects::log::Logs;
use crate::objects::pass::{Tally, pass};
use crate::objects::settings::Place;
use crate::objects::store::Object;
use crate::objects::transfer::{Budget, Copier};
use crate::objects::{self, log};
use crate::telemetry::names;

/// Both sides of a pipeline that copies objects.
pub struct ObjectRoute {
    /// The pipeline's configuration.
    pub pipeline: ObjectPipeline,
    /// The pipeline's directory for local state.
    pub local: Local,
    /// The pipeline's status.
    pub status: Shared,
    copier: Arc<Copier>,
    /// Both sides, if they hold audit log files.
    logs: Option<tokio::sync::Mutex<Logs>>,
    /// Is called with each session whose recording a copied log file announces.
    pub announce: Arc<dyn Fn(&str) + Send + Sync>,
}

impl ObjectRoute {
    /// Opens both sides. Connects to nothing.
    ///
    /// # Errors
    /// Config, if this build cannot open a side.
    pub fn open(config: &Config, pipeline: &ObjectPipeline) -> Result<Self> {
        let (local, status) = (Local::new(&config.state_dir, &pipeline.name), Shared::new(&pipeline.name));
        let (layout, counted) = (pipeline.src.layout, (pipeline.name.clone(), status.clone()));
        let copier = Arc::new(Copier {
            layout,
            source: objects::open(&pipeline.src)?,
            sink: objects::open(&pipeline.dst)?,
            parallel: pipeline.parallel,
            budget: Budget::new(pipeline.memory, pipeline.max_rate),
            uploads: local.file("uploads"),
            created: Box::new(move |object: &Object| count(&counted.0, &counted.1, 1, object.size)),
            busy: Mutex::default(),
        });
        let logs = match (layout, &pipeline.src.place, &pipeline.dst.place) {
            (Layout::AuditLog, Place::Folder(from), Place::Folder(to)) => {
                Some(Logs::new(Folder::new(from, layout), Folder::new(to, layout)).into())
            }
            _ => None,
        };
        Ok(Self { pipeline: pipeline.clone(), local, status, copier, logs, announce: Arc::new(|_| {}) })
    }

    /// Returns the names of the source and the destination.
    pub fn sides(&self) -> [String; 2] {
        [self.pipeline.src.to_string(), self.pipeline.dst.to_string()]
    }

    /// Returns a text that names both sides, like [`crate::commands::route::Route::sides`].
    fn sides_text(&self) -> String {
        self.sides().join("\n") + "\n"
    }

    /// Returns whether the local state belongs to these sides.
    fn has_met(&self) -> bool {
        self.local.sides() == self.sides_text()
    }

    /// Checks that the source exists, and creates the destination. Forgets local state that belongs to other sides.
    /// The caller must own the pipeline.
    async fn meet(&self) -> Result<()> {
        check::source_exists(self).await?;
        self.copier.sink.make().await?;
        if !self.has_met() {
            self.local.forget_complete();
            self.local.note_cursor("");
            drop(std::fs::remove_dir_all(&self.copier.uploads));
            self.local.note_sides(&self.sides_text());
        }
        Ok(())
    }

    /// Copies everything after `tally.done` that the destination lacks; see [`pass`].
    async fn pass(&self, tally: &mut Tally, progress: &(dyn Fn(&Tally) + Sync)) -> Result<()> {
        let Some(logs) = &self.logs else { return pass(&self.copier, "", tally, progress).await };
        let appended = |lines: &[u8]| {
            let events = lines.iter().filter(|byte| **byte == b'\n').count();
            count(&self.pipeline.name, &self.status, events as u64, lines.len() as u64);
            log::announced(lines).iter().for_each(|session| (self.announce)(session));
        };
        logs.lock().await.pass(tally, &appended).await
    }
}

/// Counts objects, or lines of a log, that have arrived in the destination.
fn count(stream: &str, status: &Shared, changes: u64, bytes: u64) {
    status.update(|status| status.changes += changes);
    counter!(names::CHANGES, "stream" => stream.to_owned()).increment(changes);
    counter!(names::BYTES, "stream" => stream.to_owned()).increment(bytes);
}

/// Returns what an operator should know about the objects of a pass, in one sentence each.
fn remarks(tally: &Tally) -> Vec<String> {
    let all = [
        (&tally.left_out, "objects are left out, because they are archived or have unusable names"),
        (&tally.rewritten, "objects have later versions at the source, which may be forged; only the oldest is copied"),
    ];
    let named = all.iter().filter(|(count, _)| count.objects > 0);
    named.map(|(count, what)| format!("{} {what}: {}", count.objects, count.examples())).collect()
}

/// Returns what to do about objects that differ; `None` if there are none.
fn difference(tally: &Tally) -> Option<String> {
    let (count, examples) = (tally.different.objects, tally.different.examples());
    (count > 0).then(|| {
        format!(
            "{count} objects differ, and driftless replaces none: {examples}; if the copy is the wrong one, remove it \
             with all its versions"
        )
    })
}

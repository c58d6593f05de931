//! Local state of a pipeline: the directory `state_dir/<name>/`, which other users cannot open.
//!
//! The directory holds the control socket, the journal if there is one, and the owner id with which this machine claims
//! the pipeline. If the id is lost, the next start waits ten seconds for the old claim to expire. The pipeline's
//! checkpoint is not here: it is in the destination, beside the data.
//!
//! All else is one record, [`CachedPipelineState`], and only ever a cache: a new machine does without it.

mod earlier_files;
mod recorded_values;

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::git_ignore;
use driftless_core::model::{
    BrakeHold, Checkpoint, DatasetKind, StoreItemCounts, UnixMicros, versioned_document,
};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::session_plan;
use driftless_journal::relay::{CapturePause, SourceHeadObservation};
use driftless_lifecycle::{PrimaryClaim, ReplicationDirection, SitePair, TimelineId};
use driftless_teleport::cluster_summary::ClusterSummary;
use jiff::Timestamp;
use rustix::fs::{Access, OFlags};
use rustix::io::Errno;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::recorded_values::{CopyKind, ObjectReplicaStatus, ProtectionLevel};

/// The file of the [`CachedPipelineState`].
pub(crate) const STATE: &str = "state.json";

/// The file of the [`SavedPipelineProgress`].
const PROGRESS: &str = "progress.json";

/// The folder of the journal of timeline 1. That of a later one ends with its id.
const JOURNAL: &str = "journal";

/// What this machine remembers of a pipeline. Each change is atomic and durable.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CachedPipelineState {
    /// Set for the pipeline of a cluster's state, once that has left timeline 1.
    pub topology: Option<TopologyCache>,
    /// The source and the destination, once driftless has connected to both.
    sides: String,
    /// The same, once the destination has been a consistent replica.
    pub replicated: String,
    /// The `type` of `src`, in whose encoding the journal is.
    pub src_backend: String,
    /// The layout of `src`, once `run` has connected to both sides. A pipeline without a file goes on with it.
    pub copied_dataset: Option<DatasetKind>,
    /// The error that ended the pipeline's last process.
    ended: String,
    /// How two sides differed at the last `verify`. Another file may compare others under this name.
    differences: BTreeMap<String, String>,
    /// The last difference that `run` has found. It stays until an operator runs `verify`.
    pub found: Option<String>,
    /// What the last copy could not take of its source, in one sentence each.
    pub unseen: Vec<String>,
    /// When a comparison last found no difference.
    pub verified: Option<UnixMicros>,
    /// When a drill last passed.
    pub drilled: Option<UnixMicros>,
    /// The last drill of each copy, if it has failed.
    pub failed_drills: Vec<FailedDrill>,
    /// For a process's first pipeline: what its webhook was last told, unless another process has spoken since.
    pub notified: Option<ProtectionLevel>,
    /// The authorities that the pipeline first saw. Their pins are public.
    pub first_authorities: Option<ClusterSummary>,
    /// The same as the replica has them now, if `run` watches it.
    pub authorities: Option<ClusterSummary>,
    /// Up to when an operator has accepted the changes of a primary without a replica.
    pub resumed: Option<Timestamp>,
    /// The last hold of the replica. The journal may not show its damage: that may lie in a gap, or before it.
    #[serde(rename = "gap_hold")]
    pub replica_hold: Option<(TimelineId, BrakeHold)>,
    /// When `backup verify` found damage, until the writer has shipped everything again.
    pub backup_damaged: Option<Timestamp>,
    /// The timeline whose failback began here, unless another machine has gone on with its copy.
    pub failed_back: Option<TimelineId>,
    /// Whether the clock went back, and the replica is not repaired yet.
    pub has_clock_stepped: bool,
    /// What the last listing of objects has found.
    pub listed: ObjectReplicaStatus,
}

/// A drill after which no auth server has served.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FailedDrill {
    pub copy: CopyKind,
    pub at: Timestamp,
}

/// The topology as this machine has last seen it.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopologyCache {
    pub pair: SitePair,
    pub direction: ReplicationDirection,
    /// By their numbers.
    pub timelines: Vec<PrimaryClaim>,
}

/// What changes every second. Each change is atomic, but no pipeline waits until it is durable.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedPipelineProgress {
    /// The time up to which the copy is complete.
    pub complete: Option<UnixMicros>,
    /// See [`plan::last_consent`].
    pub consent: Option<StoreItemCounts>,
    /// For the journal of each timeline.
    observed: Vec<(TimelineId, ObservedPeriods)>,
    /// The last object that a listing has processed.
    cursor: String,
    /// What the clock has last shown.
    pub clock: UnixMicros,
}

/// What the writer of a history has seen of its source.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ObservedPeriods {
    /// The history has every change up to this time.
    pub complete: Option<UnixMicros>,
    /// The oldest first.
    pub pauses: Vec<CapturePause>,
    /// The beginning of a pause, if the capture has not caught up since.
    pub paused_since: Option<UnixMicros>,
    /// When a source that merges its backlog was not followed, the oldest first. Only the page reads this: a command
    /// finds such a backlog in the journal itself.
    #[serde(default)]
    pub backlogs: Vec<CapturePause>,
}

impl ObservedPeriods {
    /// LIMIT: pauses that are kept apart. Beyond that, the oldest two count as one.
    const PAUSES: usize = 128;

    /// Notes that a pause has begun after a change that was read at `latest`. Pure.
    ///
    /// The capture may have read changes after its last observation. It was still following then, unless they came
    /// more than the `usual_delay` later.
    fn note_pause(&mut self, latest: UnixMicros, usual_delay: UnixMicros) {
        let followed_until = |complete: UnixMicros| {
            if latest - complete <= usual_delay {
                complete.max(latest)
            } else {
                complete
            }
        };

        // The changes of a capture that never caught up prove no time.
        self.paused_since = self.paused_since.or(self.complete.map(followed_until));
    }

    /// Returns the pause in which the time `at` lies. One that has not ended lasts until `now`. Pure.
    pub(crate) fn pause_at(&self, at: UnixMicros, now: UnixMicros) -> Option<CapturePause> {
        if let Some(ended) = self.pauses.iter().find(|pause| pause.contains(at)) {
            return Some(*ended);
        }

        let from = self.paused_since.filter(|since| *since < at)?;
        Some(CapturePause { from, until: now })
    }

    /// Notes a backlog if the next observation, `complete`, follows the last by more than the `usual_delay`. Pure.
    fn note_backlog(&mut self, complete: UnixMicros, usual_delay: UnixMicros) {
        if let Some(from) = self.complete.filter(|last| complete - last > usual_delay) {
            self.backlogs.push(CapturePause {
                from,
                until: complete,
            });
        }
        Self::merge_oldest(&mut self.backlogs);
    }

    /// Keeps `periods` within [`Self::PAUSES`].
    fn merge_oldest(periods: &mut Vec<CapturePause>) {
        if periods.len() > Self::PAUSES {
            periods[0].until = periods.remove(1).until;
        }
    }

    /// Adds an observation that was made at `now`. Pure.
    fn note(&mut self, observation: SourceHeadObservation, now: UnixMicros) {
        if observation.ends_pause
            && let Some(from) = self.paused_since.take().or(self.complete)
        {
            match self.pauses.last_mut() {
                // The end of one pause must not lie within another, because a refusal advises it.
                Some(last) if from < last.until => last.until = now,
                _ => self.pauses.push(CapturePause { from, until: now }),
            }
        }

        Self::merge_oldest(&mut self.pauses);

        // A clock that was set back must not leave a time that is yet to come.
        self.complete = Some(observation.complete).max(self.complete).min(Some(now));
        for pause in &mut self.pauses {
            pause.until = pause.until.min(now);
        }
    }
}

/// The directory of one pipeline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StateDir(PathBuf);

impl StateDir {
    /// Returns the directory of a pipeline. Does not create it.
    pub(crate) fn new(state_dir: &Path, pipeline: &str) -> Self {
        Self(state_dir.join(pipeline))
    }

    /// Returns the directories of all pipelines that have one, also those of other configurations.
    pub(crate) fn all(state_dir: &Path) -> Vec<Self> {
        let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|entry| Self(entry.path()))
            .collect()
    }

    /// Fails if the directory, or an entry in it, is a symbolic link. driftless creates none there.
    ///
    /// # Errors
    /// Config, with the name of the link.
    pub(crate) fn refuse_links(&self) -> Result<()> {
        let entries = std::fs::read_dir(&self.0)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let Some(link) = std::iter::once(self.0.clone())
            .chain(entries)
            .find(|path| path.is_symlink())
        else {
            return Ok(());
        };
        Err(Error::config(format!(
            "cannot use {}: it is a symbolic link, and driftless follows none below `state_dir`; remove the link. To \
             keep the state on another disk, change `state_dir`",
            link.display()
        )))
    }

    /// Creates the directory with mode 0700. If it exists, takes away the rights of other users. Makes git ignore it.
    ///
    /// # Errors
    /// Config, with the name of the directory.
    pub(crate) fn make(&self) -> Result<()> {
        self.refuse_links()?;
        let wrong = |error: std::io::Error| self.refused(error);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .map_err(wrong)?;
        // Only the pipeline's own directory: `state_dir` itself may be shared with other users.
        std::fs::set_permissions(&self.0, std::fs::Permissions::from_mode(0o700)).map_err(wrong)?;

        if !self.file(git_ignore::FILE).exists() {
            self.ignore_other_journals();
        }
        git_ignore::ignore_folder(&self.0)
            .map_err(|error| unusable("write", &self.file(git_ignore::FILE), error))
    }

    /// Makes git ignore the journals that an earlier version has left beside this directory, such as that of a pipeline
    /// which was renamed since. They may belong to another user, so this may fail.
    fn ignore_other_journals(&self) {
        for other in self.0.parent().into_iter().flat_map(Self::all) {
            let has_journal = other.journals().iter().any(|one| one.join("lock").exists());
            if has_journal {
                drop(git_ignore::ignore_folder(&other.0));
            }
        }
    }

    /// Checks whether [`StateDir::make`] would succeed. Creates nothing.
    ///
    /// # Errors
    /// Those of [`StateDir::make`].
    pub(crate) fn may_make(&self) -> Result<()> {
        // Make the path absolute: the last ancestor of a relative path is empty, and no such folder exists.
        let dir = std::path::absolute(&self.0).map_err(|error| self.refused(error))?;
        let there = dir
            .ancestors()
            .find(|ancestor| ancestor.symlink_metadata().is_ok())
            .unwrap_or(&dir);
        let may = rustix::fs::access(there.join("."), Access::WRITE_OK | Access::EXEC_OK);
        match there.metadata() {
            // `make` changes the mode of an existing folder, which only its owner may, and on a writable file system.
            Ok(found) if there == dir && found.is_dir() && may != Err(Errno::ROFS) => {
                let is_ours = geteuid().is_root() || geteuid().as_raw() == found.uid();
                if is_ours {
                    Ok(())
                } else {
                    Err(self.refused(Errno::PERM.into()))
                }
            }
            _ => may.map_err(|error| self.refused(error.into())),
        }
    }

    fn refused(&self, error: std::io::Error) -> Error {
        let dir = self.0.display();
        let why = error.kind();
        if why == std::io::ErrorKind::PermissionDenied && self.0.is_dir() {
            let advice = "give it to the user who runs driftless, with `chown -R`, or choose another `state_dir`";
            return Error::config(format!("cannot use {dir}: {why}; {advice}"));
        }
        unusable("create", &self.0, error)
    }

    /// Returns what the operator can do if another process has locked this directory. The text includes the path.
    pub(crate) fn lock_advice(&self) -> String {
        let dir = std::path::absolute(&self.0).unwrap_or_else(|_| self.0.clone());
        format!(
            "it uses {}; stop that process, or set another `name` or `state_dir` if it runs another configuration",
            dir.display()
        )
    }

    /// Returns the path of the pipeline's file `name`.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }

    /// Returns the contents of the pipeline's file `name`, if it can be read.
    pub(crate) fn read(&self, name: &str) -> Option<String> {
        let mut text = String::new();
        no_follow()
            .open(self.file(name))
            .ok()?
            .read_to_string(&mut text)
            .ok()
            .map(|_| text)
    }

    /// Durably replaces the pipeline's file `name`, if the directory exists. Logs an error, such as a full disk.
    pub(crate) fn note_text(&self, name: &str, text: &str) {
        if !self.0.is_dir() || self.read(name).as_deref() == Some(text) {
            return;
        }

        let written = self
            .lock()
            .map_err(|error| unusable("lock", &self.0, error));
        if let Err(error) =
            written.and_then(|folder| self.write(&folder, name, text, File::sync_all))
        {
            tracing::warn!(%error, "cannot save a note");
        }
    }

    /// Returns the record; an empty one if it is missing or damaged.
    pub(crate) fn state(&self) -> CachedPipelineState {
        self.decode(STATE)
    }

    /// Changes the record.
    ///
    /// # Errors
    /// If the directory is missing, or cannot be written.
    pub(crate) fn update(&self, edit: impl FnOnce(&mut CachedPipelineState)) -> Result<()> {
        self.replace(STATE, File::sync_all, edit)
    }

    /// The same for a note that no decision depends on. Logs an error, such as a full disk.
    pub(crate) fn note(&self, edit: impl FnOnce(&mut CachedPipelineState)) {
        if self.0.is_dir()
            && let Err(error) = self.update(edit)
        {
            tracing::warn!(%error, "cannot save a note for `status`");
        }
    }

    pub(crate) fn progress(&self) -> SavedPipelineProgress {
        self.decode(PROGRESS)
    }

    /// Changes the progress. If that fails, an older one stays, which claims less.
    pub(crate) fn note_progress(&self, edit: impl FnOnce(&mut SavedPipelineProgress)) {
        if let Err(error) = self.replace(PROGRESS, |_| Ok(()), edit) {
            tracing::debug!(%error, "cannot save the progress");
        }
    }

    fn decode<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        let text = self
            .read(name)
            .unwrap_or_else(|| earlier_files::convert(self, name));
        versioned_document::decode(text.as_bytes()).unwrap_or_default()
    }

    /// Replaces a file by its edited self, under a lock of the directory.
    fn replace<T: Serialize + DeserializeOwned + Default>(
        &self,
        name: &str,
        sync: fn(&File) -> std::io::Result<()>,
        edit: impl FnOnce(&mut T),
    ) -> Result<()> {
        let failed = |error| unusable("write", &self.file(name), error);
        let folder = self.lock().map_err(failed)?;

        let mut record = self.decode(name);
        let before = versioned_document::encode(&record);
        edit(&mut record);
        let after = versioned_document::encode(&record);
        if after == before {
            return Ok(());
        }
        self.write(&folder, name, &after, sync)
    }

    /// Replaces a file atomically. The caller holds the lock of the directory, `folder`.
    fn write(
        &self,
        folder: &File,
        name: &str,
        text: &str,
        sync: fn(&File) -> std::io::Result<()>,
    ) -> Result<()> {
        let temporary = format!("{name}.new");
        let mut file = self.open(&temporary)?;
        let mut write = || {
            file.set_len(0)?;
            file.write_all(text.as_bytes())?;
            sync(&file)?;
            std::fs::rename(self.file(&temporary), self.file(name))?;
            sync(folder)
        };
        write().map_err(|error| unusable("write", &self.file(name), error))
    }

    fn lock(&self) -> std::io::Result<File> {
        /// LIMIT: a writer holds the lock for two syncs. One that is frozen must not hang a command.
        const PATIENCE: Duration = Duration::from_secs(10);

        let folder = File::open(&self.0)?;
        let begun = Instant::now();
        loop {
            match folder.try_lock() {
                Err(TryLockError::WouldBlock) if begun.elapsed() < PATIENCE => {
                    std::thread::sleep(Duration::from_millis(2))
                }
                Err(TryLockError::WouldBlock) => return Err(std::io::ErrorKind::TimedOut.into()),
                // NFS locks no directory. The rename is atomic even so.
                Ok(()) | Err(TryLockError::Error(_)) => return Ok(folder),
            }
        }
    }

    /// Saves the error that ended the pipeline's process. When a process starts, it saves an empty text.
    pub(crate) fn save_end_reason(&self, why: &str) {
        self.note(|state| state.ended = why.to_owned());
    }

    /// Returns the text that [`StateDir::save_end_reason`] saved last, unless it is empty.
    pub(crate) fn end_reason(&self) -> Option<String> {
        Some(self.state().ended).filter(|why| !why.is_empty())
    }

    /// Saves a sentence about the differences that a comparison of `sides` found. `None` removes the saved sentence.
    pub(crate) fn save_differences(&self, sides: &str, found: Option<&str>) {
        self.note(|state| {
            state.differences.remove(sides);
            state
                .differences
                .extend(found.map(|found| (sides.to_owned(), found.to_owned())));
        });
    }

    /// Returns the sentence that [`StateDir::save_differences`] saved last.
    pub(crate) fn differences(&self, sides: &str) -> Option<String> {
        self.state().differences.remove(sides)
    }

    /// Saves the time up to which the copy with this `frontier` is complete.
    pub(crate) fn save_complete(&self, at: UnixMicros, frontier: &Checkpoint) {
        self.note_progress(|progress| {
            progress.complete = Some(at);
            progress.consent = session_plan::last_consent(frontier).or(progress.consent.take());
        });
    }

    /// Returns the time that [`StateDir::save_complete`] saved last.
    pub(crate) fn complete(&self) -> Option<UnixMicros> {
        self.progress().complete
    }

    /// Takes back a saved time that is later than `at`.
    pub(crate) fn limit_complete(&self, at: UnixMicros) {
        self.note_progress(|progress| progress.complete = progress.complete.min(Some(at)));
    }

    /// Removes the time that [`StateDir::save_complete`] saved. Call it when the copy starts over.
    pub(crate) fn forget_complete(&self) {
        // If this fails, the next call of `save_complete` replaces the old time.
        self.note_progress(|progress| progress.complete = None);
    }

    /// Adds to what the journal of `timeline` has observed. Without earlier observations, all
    /// since it `began` counts as a pause. If the source merges its backlog, `backlog_after` says
    /// how long a silence means that there was one.
    pub(crate) fn save_observed(
        &self,
        timeline: TimelineId,
        observation: SourceHeadObservation,
        began: Option<UnixMicros>,
        backlog_after: Option<UnixMicros>,
    ) {
        self.note_progress(|progress| {
            let mut all = BTreeMap::from_iter(std::mem::take(&mut progress.observed));
            all.retain(|known, _| self.journal(*known).is_dir());

            let periods = all.entry(timeline).or_default();
            periods.complete = periods.complete.or(began);
            if let Some(usual_delay) = backlog_after {
                periods.note_backlog(observation.complete, usual_delay);
            }
            periods.note(observation, wall_clock());
            progress.observed = Vec::from_iter(all);
        });
    }

    /// Saves that a pause has begun in the journal of `timeline`, whose last change was read at `latest`.
    pub(crate) fn save_pause(
        &self,
        timeline: TimelineId,
        latest: UnixMicros,
        usual_delay: UnixMicros,
    ) {
        self.note_progress(|progress| {
            if let Some((_, periods)) = progress.observed.iter_mut().find(|(id, _)| *id == timeline)
            {
                periods.note_pause(latest, usual_delay);
            }
        });
    }

    /// Returns what [`StateDir::save_observed`] has saved.
    pub(crate) fn observed(&self, timeline: TimelineId) -> ObservedPeriods {
        BTreeMap::from_iter(self.progress().observed)
            .remove(&timeline)
            .unwrap_or_default()
    }

    /// Saves the name of the last object that a listing has processed. A finished listing saves an empty text.
    pub(crate) fn save_cursor(&self, name: &str) {
        self.note_progress(|progress| progress.cursor = name.to_owned());
    }

    /// Returns the name that [`StateDir::save_cursor`] saved last.
    pub(crate) fn cursor(&self) -> String {
        self.progress().cursor
    }

    /// Saves the names of both sides once driftless has connected to them.
    pub(crate) fn save_sides(&self, sides: &str) {
        self.note(|state| state.sides = sides.to_owned());
    }

    /// Returns the text that [`StateDir::save_sides`] saved last. Empty if there is none.
    pub(crate) fn sides(&self) -> String {
        self.state().sides
    }

    /// Returns the folder of the journal of `timeline`. Each has its own, so that none continues a
    /// position of another.
    pub(crate) fn journal(&self, timeline: TimelineId) -> PathBuf {
        match timeline {
            TimelineId::INITIAL => self.file(JOURNAL),
            later => self.file(&format!("{JOURNAL}-{later}")),
        }
    }

    /// Returns the folders of all journals in this directory.
    pub(crate) fn journals(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let is_journal = |name: &str| match name.split_once('-') {
            Some((stem, id)) => {
                stem == JOURNAL && id.len() == 16 && u64::from_str_radix(id, 16).is_ok()
            }
            None => name == JOURNAL,
        };
        entries
            .filter(|entry| entry.file_name().to_str().is_some_and(is_journal))
            .map(|entry| entry.path())
            .collect()
    }

    /// Locks the journals in this directory, which keeps other processes from writing them.
    ///
    /// # Errors
    /// `WouldBlock`, while a process writes one.
    pub(crate) fn lock_journals(&self) -> std::result::Result<Vec<File>, TryLockError> {
        let locks = self
            .journals()
            .into_iter()
            .filter_map(|journal| no_follow().open(journal.join("lock")).ok());
        locks
            .map(|lock| match lock.try_lock() {
                Err(TryLockError::WouldBlock) => Err(TryLockError::WouldBlock),
                _ => Ok(lock),
            })
            .collect()
    }

    /// Opens a file for reading and writing; creates it with mode 0600 if it is missing.
    ///
    /// # Errors
    /// Config, with the name of the file.
    pub(crate) fn open(&self, name: &str) -> Result<std::fs::File> {
        let path = self.file(name);
        no_follow()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| unusable("open", &path, error))
    }
}

/// Returns options that open a file for reading, unless it is a symbolic link.
fn no_follow() -> OpenOptions {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

/// Returns the error for an `attempt` to use `path`, which is below `state_dir`.
pub(crate) fn unusable(attempt: &str, path: &Path, error: std::io::Error) -> Error {
    let what = format!("cannot {attempt} {}", path.display());
    let kind = error.kind();
    match Error::config(&what).because(error) {
        passing if passing.kind().is_transient() => passing,
        _ => Error::config(format!("{what}: {kind}; choose another `state_dir`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_folder_may_be_a_bare_name() {
        StateDir::new(Path::new("driftless-state-that-no-test-makes"), "s")
            .may_make()
            .unwrap();
    }

    /// Returns where the pause begins if the last observation was at 100, and captures start after `latest` changes.
    fn pause_after_starts(latest: &[UnixMicros]) -> UnixMicros {
        let observation = |complete| SourceHeadObservation {
            complete,
            ends_pause: true,
        };
        let mut periods = ObservedPeriods::default();
        periods.note(observation(100), 101);
        for latest in latest {
            periods.note_pause(*latest, 10);
        }

        periods.note(observation(500), 501);
        assert_eq!(periods.paused_since, None);
        assert_eq!(periods.pauses.len(), 1);
        periods.pauses[0].from
    }

    #[test]
    fn a_pause_begins_after_the_last_change_that_was_read_in_time() {
        assert_eq!(pause_after_starts(&[90]), 100);
        assert_eq!(pause_after_starts(&[110]), 110);
        assert_eq!(pause_after_starts(&[111]), 100);
    }

    #[test]
    fn pauses_that_overlap_are_one() {
        let mut periods = ObservedPeriods::default();
        for (complete, now) in [(100, 101), (200, 300), (310, 400)] {
            let observation = SourceHeadObservation {
                complete,
                ends_pause: true,
            };
            periods.note(observation, now);
        }

        let whole = CapturePause {
            from: 100,
            until: 400,
        };
        assert_eq!(periods.pauses, [whole]);
    }

    #[test]
    fn a_capture_that_never_caught_up_does_not_shorten_a_pause() {
        assert_eq!(pause_after_starts(&[102, 108]), 102);
    }
}

//! Appends events to files of driftless' own, which Teleport searches beside its own.
//!
//! A folder has no transactions. Under a file lock, a commit appends the events that the log lacks, syncs them, and then
//! replaces the file with the records. After a crash in between, the commit comes again, and finds its events. That is
//! enough, because no event ever changes.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use driftless_core::control_record::ControlRecordStore;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::failpoint;
use driftless_core::lane_ownership::{
    CommitSequenceState, LaneTakeover, refuse_if_claimed, refuse_neighbours,
};
use driftless_core::model::{
    ChangeOp, ChangeSelection, CheckFinding, LaneClaim, LaneCommit, LaneRecord, PipelineId,
    PipelineRecord, SourceTable, versioned_document,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;
use driftless_core::symlink_safe_path::SymlinkSafePath;
use rustix::fs::{Access, OFlags};
use serde::{Deserialize, Serialize};

use crate::audit_codec;
use crate::log_folder::{OWN, blocking, end_of_lines, failed};
use crate::row_reader::AuditLogFileStore;

// Plain files, because Teleport's search fails if it cannot open a subfolder.
const RECORDS: &str = ".driftless.json";
const NEXT_RECORDS: &str = ".driftless.new";
const LOCK: &str = ".driftless.lock";
/// LIMIT: a commit syncs one file for each day of its events, so it should be large.
const LIMITS: CommitLimits = CommitLimits {
    changes: 10_000,
    bytes: 4 << 20,
    stage: false,
    in_flight: 1,
};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct LogFolderPipelineRecords {
    control: Option<String>,
    pipelines: BTreeMap<String, (PipelineRecord, Vec<LaneRecord>)>,
}

impl LogFolderPipelineRecords {
    fn pipeline(&self, name: &PipelineId) -> Option<PipelineRecord> {
        self.pipelines
            .get(name.as_str())
            .cloned()
            .map(|(manifest, lanes)| PipelineRecord { lanes, ..manifest })
    }

    fn takeover(&self, claim: &LaneClaim) -> Result<LaneTakeover> {
        let known = self.pipeline(&claim.pipeline);
        refuse_neighbours(
            claim,
            "the log",
            self.pipelines.keys().filter(|_| known.is_none()),
        )?;
        LaneTakeover::of(claim, "", known.as_ref(), false)
    }

    /// Returns a lane, if it still has this epoch.
    fn lane(&mut self, pipeline: &PipelineId, lane: u16, epoch: u64) -> Result<&mut LaneRecord> {
        let lost = || {
            Error::new(
                ErrorKind::StageLost,
                "cannot write to the log: it has lost the record of the pipeline",
            )
        };
        let lane = self
            .pipelines
            .get_mut(pipeline.as_str())
            .ok_or_else(lost)?
            .1
            .get_mut(usize::from(lane));
        let fenced =
            || Error::fenced("cannot write to the log: another process has claimed the lane");
        lane.filter(|lane| lane.epoch == epoch).ok_or_else(fenced)
    }
}

#[derive(Clone)]
pub(crate) struct AuditLogFileSink {
    pub(crate) store: AuditLogFileStore,
    /// The subfolder for new files, with its slash; empty for the folder itself.
    pub(crate) subfolder: &'static str,
    /// How long another process may hold the lock.
    pub(crate) patience: Duration,
    /// Set once this process has had the lock.
    pub(crate) was_locked: Arc<OnceLock<()>>,
}

impl AuditLogFileSink {
    /// Opens or creates a file.
    fn open(&self, name: &str) -> io::Result<(SymlinkSafePath, File)> {
        let entry = SymlinkSafePath::make(&self.store.root, name)?;
        let flags = OFlags::RDWR | OFlags::APPEND;
        let file = entry.create(flags).or_else(|error| {
            if error.kind() == io::ErrorKind::AlreadyExists {
                entry.open(flags)
            } else {
                Err(error)
            }
        })?;
        Ok((entry, file))
    }

    fn records(&self) -> Result<LogFolderPipelineRecords> {
        let mut bytes = Vec::new();
        let path = self.store.root.join(RECORDS);
        match SymlinkSafePath::find(&self.store.root, RECORDS)
            .and_then(|entry| entry.open(OFlags::RDONLY)?.read_to_end(&mut bytes))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(LogFolderPipelineRecords::default());
            }
            read => read.map_err(failed("read", &path))?,
        };
        let is_whole = |all: &LogFolderPipelineRecords| {
            all.pipelines
                .values()
                .all(|(one, lanes)| lanes.len() == usize::from(one.scope.lanes))
        };
        let records = versioned_document::decode(&bytes).and_then(|all| {
            Some(all)
                .filter(is_whole)
                .ok_or_else(versioned_document::damaged)
        });
        records.map_err(|error| error.during(format!("read {}", path.display())))
    }

    fn read(&self) -> BoxedFuture<'static, LogFolderPipelineRecords> {
        let sink = self.clone();
        blocking(move || sink.records())
    }

    fn lock(&self) -> io::Result<File> {
        if self.was_locked.get().is_some() && !self.store.root.join(LOCK).try_exists()? {
            let gone = "the folder was unmounted or replaced during the run; mount it again, or restart driftless";
            return Err(io::Error::new(io::ErrorKind::StaleNetworkFileHandle, gone));
        }
        let lock = self.open(LOCK)?.1;
        let begun = Instant::now();
        self.was_locked.get_or_init(|| ());
        loop {
            match lock.try_lock() {
                Err(TryLockError::WouldBlock) if begun.elapsed() < self.patience => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "another process keeps the log locked; stop it",
                    ));
                }
                locked => return Ok(locked.map(|()| lock)?),
            }
        }
    }

    /// Lets `edit` change the records under the lock. Creates the folder if it is missing.
    fn edit<T: Send + 'static>(
        &self,
        edit: impl FnOnce(&mut LogFolderPipelineRecords) -> Result<T> + Send + 'static,
    ) -> BoxedFuture<'static, T> {
        let sink = self.clone();
        blocking(move || {
            let root = &sink.store.root;
            let failed = failed("write to", &sink.store.root);
            let _lock = sink.lock().map_err(&failed)?;
            let before = sink.records()?;
            let mut records = before.clone();
            let result = edit(&mut records)?;
            let write = || {
                let next = SymlinkSafePath::find(root, NEXT_RECORDS)?;
                drop(next.remove());
                let mut file = next.create(OFlags::WRONLY)?;
                file.write_all(versioned_document::encode(&records).as_bytes())
                    .and_then(|()| file.sync_data())?;
                next.replace(&SymlinkSafePath::find(root, RECORDS)?)
            };
            if records == before {
                Ok(result)
            } else {
                write().map(|()| result).map_err(failed)
            }
        })
    }

    /// Appends each event that the log lacks to the file of its day. A log only grows, so deletes have no effect.
    fn append(&self, changes: &ChangeSelection) -> Result<()> {
        let mut ids = Vec::new();
        let mut events = Vec::new();
        let mut seen = HashSet::new();
        for row in changes
            .iter()
            .filter(|row| row.op == ChangeOp::Put && seen.insert(row.key))
        {
            let day = audit_codec::event(row.body).and_then(|event| audit_codec::day(event.time));
            events.push((
                day.ok_or_else(|| Error::bug("cannot write to the log: a row is no event"))?,
                row.body,
            ));
            ids.push(row.key);
        }
        // A server writes an event after it has happened, but its clock may be behind.
        let Some(since) = events
            .iter()
            .map(|(day, _)| day.yesterday().unwrap_or(*day))
            .min()
        else {
            return Ok(());
        };
        let mut days = BTreeMap::<_, Vec<u8>>::new();
        for ((day, line), known) in events.into_iter().zip(self.store.find(since, &ids)?) {
            if known.is_none_or(|known| !audit_codec::is_same(&known, line)) {
                days.entry(day)
                    .or_default()
                    .extend(line.iter().chain(b"\n"));
            }
        }
        days.into_iter().try_for_each(|(day, lines)| {
            let name = format!("{}{day}{OWN}", self.subfolder);
            self.extend(&name, &lines)
                .map_err(failed("write", self.store.root.join(&name)))
        })
    }

    fn extend(&self, name: &str, lines: &[u8]) -> io::Result<()> {
        let (entry, mut file) = self.open(name)?;
        // A crash or a full disk may have left half a line.
        let size = end_of_lines(&file, file.metadata()?.len())?;
        file.set_len(size)
            .and_then(|()| file.write_all(lines))
            .and_then(|()| file.sync_data())?;
        failpoint::reach("log-appended");
        if size == 0 {
            entry.parent()?.sync_all()
        } else {
            Ok(())
        }
    }
}

impl Sink for AuditLogFileSink {
    fn limits(&self) -> CommitLimits {
        LIMITS
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async { Ok(self.read().await?.pipeline(pipeline)) })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        let sink = self.clone();
        let claim = claim.clone();
        self.edit(move |records| {
            let LaneTakeover { record, lane, .. } = records.takeover(&claim)?;
            records
                .pipelines
                .insert(claim.pipeline.to_string(), (record.clone(), record.lanes));
            let writer = AuditLogFileWriter {
                sink,
                pipeline: claim.pipeline,
                lane: claim.lane,
                epoch: lane.epoch,
                highest_sent: lane.number,
            };
            Ok((lane, Box::new(writer) as Box<dyn SinkWriter>))
        })
    }

    fn keepalive<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        lane: u16,
        epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        let impatient = Self {
            patience: Duration::ZERO,
            ..self.clone()
        };
        let pipeline = pipeline.clone();
        impatient.edit(move |records| {
            // Only a commit tells an owner that it has lost the lane.
            if let Ok(lane) = records.lane(&pipeline, lane, epoch) {
                lane.keepalive += 1;
            }
            Ok(())
        })
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        _: &'a [Arc<SourceTable>],
        _: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async {
            self.check_writable().await?;
            self.read().await?.takeover(claim).map(|_| Vec::new())
        })
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        let pipeline = pipeline.clone();
        let seen = seen.clone();
        self.edit(move |records| {
            records
                .pipeline(&pipeline)
                .iter()
                .try_for_each(|now| refuse_if_claimed(&pipeline, &seen, now))?;
            records.pipelines.remove(pipeline.as_str());
            Ok(())
        })
    }
}

struct AuditLogFileWriter {
    sink: AuditLogFileSink,
    pipeline: PipelineId,
    lane: u16,
    epoch: u64,
    /// The highest number of a commit that this writer was given.
    highest_sent: u64,
}

impl SinkWriter for AuditLogFileWriter {
    fn stage<'a>(&'a mut self, _: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            Err(Error::bug(
                "cannot stage changes: a log has no transactions",
            ))
        })
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        let sink = self.sink.clone();
        let pipeline = self.pipeline.clone();
        let lane = self.lane;
        let epoch = self.epoch;
        self.highest_sent = self.highest_sent.max(commit.number);
        let highest_sent = self.highest_sent;
        self.sink.edit(move |records| {
            let lane = records.lane(&pipeline, lane, epoch)?;
            if CommitSequenceState::of(lane.number, commit.number, highest_sent)?
                == CommitSequenceState::Next
            {
                sink.append(&commit.changes)?;
                lane.number = commit.number;
                lane.checkpoint = commit.checkpoint_after(&lane.checkpoint);
            }
            Ok(())
        })
    }
}

impl ControlRecordStore for AuditLogFileSink {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(self.read().await?.control) })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        let seen = seen.map(str::to_owned);
        let new = new.to_owned();
        self.edit(move |records| {
            Ok((records.control == seen)
                .then(|| records.control = Some(new))
                .is_some())
        })
    }

    fn check_writable(&self) -> BoxedFuture<'_, ()> {
        let root = self.store.root.clone();
        blocking(move || {
            let nearest = root
                .ancestors()
                .find(|ancestor| ancestor.exists())
                .unwrap_or(&root)
                .join(".");
            rustix::fs::access(nearest, Access::WRITE_OK)
                .map_err(|error| failed("write to", &root)(error.into()))
        })
    }
}

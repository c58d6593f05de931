//! Follows log files as they grow. Each series of files is a partition, and each line a transaction.
//!
//! Only the newest file of a series should grow. If an earlier one does, or if the file of a position was cut,
//! rewritten or removed, that is a gap. Removing earlier files is none.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use driftless_core::background_stream::BackgroundChangeStream;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position,
};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};
use driftless_core::timing_settings::wall_clock;
use jiff::civil::Date;
use tokio::sync::mpsc::Sender;

use crate::audit_codec;
use crate::log_folder::{self, AuditLogFile, blocking, end_of_lines, fingerprint};
use crate::row_reader::AuditLogFileStore;

/// A point between two lines of a series.
#[derive(Clone, Copy)]
struct LogFilePosition {
    day: Date,
    offset: u64,
    /// When an earlier file of the series was last written. Unlike `earlier`, no removal can make up for its growth.
    modified: u64,
    /// Bytes in the earlier files of the series.
    earlier: u64,
    fingerprint: u64,
}

impl LogFilePosition {
    fn new(series: &[AuditLogFile], day: Date, file: &File, offset: u64) -> io::Result<Self> {
        let closed = || series.iter().take_while(|file| file.day < day);
        let modified = closed().map(|file| file.modified).max().unwrap_or_default();
        let earlier = closed().map(|file| file.size).sum();
        Ok(Self {
            day,
            offset,
            modified,
            earlier,
            fingerprint: fingerprint(file, offset)?,
        })
    }

    fn position(self) -> Position {
        let Self {
            day,
            offset,
            modified,
            earlier,
            fingerprint,
        } = self;
        Position::at(format!(
            "{day}/{offset:015}/{modified:017}/{earlier:015}/{fingerprint}"
        ))
    }

    fn of(position: &Position) -> Option<Self> {
        let mut parts = str::from_utf8(position.boundary()?).ok()?.split('/');
        let day = parts.next()?.parse().ok()?;
        let mut number = || parts.next()?.parse().ok();
        Some(Self {
            day,
            offset: number()?,
            modified: number()?,
            earlier: number()?,
            fingerprint: number()?,
        })
    }
}

#[derive(Clone)]
pub(crate) struct AuditLogFileSource {
    pub(crate) store: AuditLogFileStore,
    /// The pause between two looks at a quiet log.
    pub(crate) pause: Duration,
}

/// A log has no id, so a partition's name has no lineage. The fingerprint of a position stands in for it.
fn partition(series: &str) -> PartitionId {
    PartitionId::new(format!("log/{series}"))
}

fn each_series(files: &[AuditLogFile]) -> impl Iterator<Item = (PartitionId, &[AuditLogFile])> {
    files
        .chunk_by(|one, next| one.series == next.series)
        .map(|series| (partition(&series[0].series), series))
}

impl Source for AuditLogFileSource {
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        let root = self.store.root.clone();
        blocking(move || {
            let end = |(partition, series): (_, &[AuditLogFile])| {
                let last = &series[series.len() - 1];
                let end = last.read(&root, |file| {
                    LogFilePosition::new(series, last.day, file, end_of_lines(file, last.size)?)
                })?;
                Ok((partition, end.position()))
            };
            let head: Checkpoint = each_series(&log_folder::list(&root)?.files)
                .map(end)
                .collect::<Result<_>>()?;
            Ok(if head.is_empty() {
                Checkpoint::from_iter([(partition("00:00:00"), Position::Start)])
            } else {
                head
            })
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.head()
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        let read: HashMap<_, _> = from
            .tail()
            .iter()
            .filter_map(|(partition, at)| Some((partition.clone(), LogFilePosition::of(at)?)))
            .collect();
        let sent = read
            .iter()
            .map(|(partition, at)| (partition.clone(), at.position()))
            .collect();
        let mut follower = LogFileFollower {
            source: self.clone(),
            read,
            sent,
        };
        let pool = pool.clone();
        Box::pin(async {
            let follower = blocking(move || follower.list().map(|_| follower)).await?;
            let follow = |out| async move {
                if let Err(error) = follower.follow(&pool, &out).await {
                    drop(out.send(Err(error)).await);
                }
            };
            Ok(Box::new(BackgroundChangeStream::start(follow, || {})) as Box<dyn ChangeStream>)
        })
    }
}

struct LogFileFollower {
    source: AuditLogFileSource,
    /// How far each series was read. Unlike `sent`, this takes removed files into account.
    read: HashMap<PartitionId, LogFilePosition>,
    sent: Checkpoint,
}

impl LogFileFollower {
    async fn follow(mut self, pool: &BatchPool, out: &Sender<Result<ChangeBatch>>) -> Result<()> {
        loop {
            let fill_bytes = pool.batch_bytes();
            let mut is_quiet = true;
            let mut files;
            (files, self) = blocking(move || Ok((self.list()?, self))).await?;
            while let Some((partition, count)) = each_series(&files)
                .last()
                .map(|(name, series)| (name, series.len()))
            {
                let series = files.split_off(files.len() - count);
                let mut batch = pool.take().await;
                batch.begin(
                    &partition,
                    self.sent.get(&partition).clone(),
                    ChangePositionScheme::Ordinal,
                );
                (batch, self) =
                    blocking(move || Ok((self.fill(&series, batch, fill_bytes)?, self))).await?;
                if batch.upto() > batch.base() {
                    is_quiet &= batch.bytes() < fill_bytes;
                    self.sent.advance(&partition, batch.upto());
                    out.send(Ok(batch)).await.map_err(|_| Error::stopped())?;
                }
            }
            if is_quiet {
                tokio::time::sleep(self.source.pause).await;
            }
        }
    }

    fn lost(root: &Path, what: &str) -> Error {
        Error::position_lost(format!(
            "cannot follow the log in {}: {what}",
            root.display()
        ))
    }

    /// Lists the files, and proves that each series goes on where it was left.
    fn list(&mut self) -> Result<Vec<AuditLogFile>> {
        let root = &self.source.store.root;
        let files = log_folder::list(root)?.files;
        if files.iter().all(|file| file.size == 0)
            && self.read.values().any(|at| at.offset + at.earlier > 0)
        {
            // The next event may end this, so it must not end the pipeline as an empty source would.
            let what = "it has become empty; check its mount, or wait for the next event";
            return Err(Error::transient(format!(
                "cannot follow the log in {}: {what}",
                root.display()
            )));
        }
        for (partition, series) in each_series(&files) {
            let Some(known) = self.read.get_mut(&partition) else {
                continue;
            };
            let day = known.day;
            let file = series
                .iter()
                .find(|file| file.day == day && file.size >= known.offset);
            let file = file
                .ok_or_else(|| Self::lost(root, &format!("a file of {day} was cut or removed")))?;
            *known = match file.read(root, |file| {
                LogFilePosition::new(series, day, file, known.offset)
            })? {
                now if now.fingerprint != known.fingerprint => {
                    return Err(Self::lost(root, &format!("{} was rewritten", file.name)));
                }
                now if now.earlier > known.earlier || now.modified > known.modified => {
                    return Err(Self::lost(
                        root,
                        &format!("a file before {} has changed", file.name),
                    ));
                }
                now => now,
            };
        }
        Ok(files)
    }

    fn fill(
        &mut self,
        series: &[AuditLogFile],
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> Result<ChangeBatch> {
        let store = &self.source.store;
        let known = self.read.get(&batch.partition).copied();
        let table = batch.table(&store.table);
        let now = wall_clock();
        for file in series
            .iter()
            .filter(|file| known.is_none_or(|known| file.day >= known.day))
        {
            let known = known.filter(|known| known.day == file.day);
            let reached = file.read(&store.root, |opened| {
                // The proof of `list` is some moments old, and a new bookmark would hide a rewrite for good.
                if let Some(known) = known
                    && fingerprint(opened, known.offset)? != known.fingerprint
                {
                    return Ok(None);
                }
                let mut lines = file.lines(opened, known.map_or(0, |known| known.offset))?;
                loop {
                    let line = lines.next()?;
                    line.iter().for_each(|line| {
                        batch.push(
                            ChangeOp::Put,
                            false,
                            table,
                            audit_codec::id(line).as_bytes(),
                            line,
                            now,
                        )
                    });
                    let reached = LogFilePosition::new(series, file.day, opened, lines.offset)?;
                    if reached.position() > *batch.upto() {
                        batch.resume_at(reached.position());
                    }
                    if line.is_none() || batch.bytes() >= fill_bytes {
                        return Ok(Some(reached));
                    }
                }
            })?;
            let reached = reached
                .ok_or_else(|| Self::lost(&store.root, &format!("{} was rewritten", file.name)))?;
            self.read.insert(batch.partition.clone(), reached);
            if batch.bytes() >= fill_bytes {
                break;
            }
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::endpoint::PipelineSide;
    use driftless_core::error::ErrorKind;

    use super::*;

    #[test]
    fn a_file_that_is_rewritten_between_two_steps_is_never_taken_for_read() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let path = folder.path().join("2026-04-01.00:00:00.log");
        let source = AuditLogFileSource {
            store: AuditLogFileStore::new(root, PipelineSide::Source, root),
            pause: Duration::ZERO,
        };
        let mut follower = LogFileFollower {
            source,
            read: HashMap::new(),
            sent: Checkpoint::default(),
        };
        let mut fill_after = |text: &str| {
            let files = follower.list()?;
            let mut batch = ChangeBatch::unpooled();
            std::fs::write(&path, text).unwrap();
            batch.begin(
                &partition(&files[0].series),
                Position::Start,
                ChangePositionScheme::Ordinal,
            );
            follower
                .fill(&files, batch, usize::MAX)
                .map(|batch| batch.len())
        };
        std::fs::write(&path, "one\n").unwrap();
        assert_eq!(fill_after("one\n").unwrap(), 1);
        assert_eq!(
            fill_after("two\n").unwrap_err().kind(),
            ErrorKind::PositionLost
        );

        let rewritten =
            log_folder::list(root).unwrap().files[0].read(root, |_| std::fs::write(&path, "six\n"));
        assert_eq!(rewritten.unwrap_err().kind(), ErrorKind::Transient);
    }
}

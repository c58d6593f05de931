//! Opens a folder of log files as a source or a destination, and checks it.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{
    BackendInspector, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
};
use driftless_core::model::{CheckFinding, UnverifiedData};
use driftless_core::source::BoxedFuture;

use crate::config_keys::LogFolderOptions;
use crate::log_folder::{self, LogFileListing, blocking, end_of_lines};
use crate::row_reader::AuditLogFileStore;
use crate::sink::AuditLogFileSink;
use crate::source::AuditLogFileSource;

pub(crate) fn source(options: &LogFolderOptions, pipeline: &PipelineOptions<'_>) -> OpenedSource {
    let store = AuditLogFileStore::new(&options.path, PipelineSide::Source, &pipeline.state_dir);
    let source = AuditLogFileSource {
        store: store.clone(),
        pause: options.timing.periods.tick / 4,
    };
    OpenedSource {
        inspector: Arc::new(LogFolderInspector(options.path.clone())),
        ..OpenedSource::new(place(options), Arc::new(source), Arc::new(store))
    }
}

pub(crate) fn sink(options: &LogFolderOptions, pipeline: &PipelineOptions<'_>) -> OpenedSink {
    let store = AuditLogFileStore::new(&options.path, PipelineSide::Sink, &pipeline.state_dir);
    let sink = AuditLogFileSink {
        store: store.clone(),
        subfolder: if options.is_in_data_dir {
            "driftless/"
        } else {
            ""
        },
        patience: options.timing.limits.request,
        was_locked: Arc::default(),
    };
    OpenedSink {
        control: Some(Arc::new(sink.clone())),
        ..OpenedSink::new(place(options), Arc::new(sink), Arc::new(store))
    }
}

fn place(options: &LogFolderOptions) -> String {
    format!("files {}", options.path.display())
}

/// Answers questions about the folder of a source.
struct LogFolderInspector(PathBuf);

impl BackendInspector for LogFolderInspector {
    /// A log has none: each machine may mount it elsewhere.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        let root = self.0.clone();
        blocking(move || log_folder::list(&root).map(|_| None))
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        let root = self.0.clone();
        blocking(move || {
            let files = log_folder::list(&root)?.files;
            files
                .iter()
                .try_for_each(|file| file.read(&root, |_| Ok(())))?;
            let mebibytes =
                files.iter().map(|file| file.size).sum::<u64>() as f64 / f64::from(1 << 20);
            Ok(vec![match files.len() {
                0 => CheckFinding::warning(
                    format!("{} has no log files", root.display()),
                    "check the path, and its mount",
                ),
                count => CheckFinding::note(format!(
                    "the log has {count} files, with {mebibytes:.1} MiB"
                )),
            }])
        })
    }

    fn unseen(&self, _: bool) -> BoxedFuture<'_, Vec<UnverifiedData>> {
        let root = self.0.clone();
        blocking(move || {
            let LogFileListing { files, skipped } = log_folder::list(&root)?;
            let mut all = Vec::from_iter(skipped.iter().min().map(|first| {
                let what = format!(
                    "{} compressed, renamed or linked files are not copied, such as {first:?}",
                    skipped.len()
                );
                UnverifiedData::new(
                    what,
                    "make each a plain file with a name such as 2026-04-01.00:00:00.log",
                )
            }));
            for file in files.iter().filter(|file| !file.is_closed) {
                if file.read(&root, |opened| end_of_lines(opened, file.size))? < file.size {
                    let what = format!(
                        "the last line of {:?} has no end yet, and is not copied",
                        file.name
                    );
                    all.push(UnverifiedData::new(
                        what,
                        "if its server has stopped, append a line break",
                    ));
                }
            }
            Ok(all)
        })
    }
}

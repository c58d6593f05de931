//! Reads the settings of one side, opens it, and checks it.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{
    BackendInspector, BackendRegistration, EndpointSettings, PipelineOptions, PipelineSide,
    SinkEndpoint, SourceEndpoint, SourceTraits, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{
    CheckFinding, DataLayout, DatasetKind, EventRetention, UncomparedData,
};
use driftless_core::source::BoxedFuture;
use driftless_core::timing::TimingSettings;
use driftless_core::yaml::ConfigSection;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::log_folder::{self, LogFileListing, blocking, end_of_lines};
use crate::sink::LogSink;
use crate::source::LogSource;
use crate::store::LogStore;

/// A folder with audit log files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFolderOptions {
    /// The folder's absolute path.
    pub path: PathBuf,
    /// Whether this is `log` in a `data_dir`, where Teleport searches only the subfolders. In a folder that
    /// `audit_events_uri` names, it searches none.
    pub is_in_data_dir: bool,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

pub(crate) fn read(
    keys: ConfigSection<'_>,
    _: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    if dataset != DatasetKind::Audit {
        return Err(keys.wrong("layout", "must be `audit` for log files"));
    }
    let (key, path) = match (keys.text("data_dir")?, keys.text("path")?) {
        (Some(folder), None) => ("data_dir", PathBuf::from(folder).join("log")),
        (None, Some(folder)) => ("path", PathBuf::from(folder)),
        (Some(_), Some(_)) => {
            return Err(keys.wrong("path", "cannot stand beside `data_dir`; remove one of them"));
        }
        (None, None) => {
            return Err(keys.missing(
                "data_dir",
                "that of Teleport, unless `path` names the log's folder",
            ));
        }
    };
    if path.is_relative() {
        return Err(keys.wrong(key, "must be an absolute path"));
    }
    let options = LogFolderOptions {
        path,
        is_in_data_dir: key == "data_dir",
        timing: keys.context.timing,
    };
    keys.finish().map(|()| Arc::new(options) as _)
}

impl LogFolderOptions {
    fn place(&self) -> String {
        format!("files {}", self.path.display())
    }
}

impl EndpointSettings for LogFolderOptions {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        DataLayout::Raw
    }

    fn is_audit(&self) -> bool {
        true
    }

    /// Teleport never removes a log file.
    fn audit_retention(&self) -> Option<EventRetention> {
        Some(EventRetention::Forever)
    }

    fn expires_events(&self) -> bool {
        false
    }

    fn audit_uri(&self) -> Option<String> {
        const SPECIAL: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'?').add(b'#');
        (!self.is_in_data_dir).then(|| {
            format!(
                "file://{}",
                utf8_percent_encode(&self.path.to_string_lossy(), SPECIAL)
            )
        })
    }

    fn data_dir(&self) -> Option<PathBuf> {
        self.path
            .parent()
            .filter(|_| self.is_in_data_dir)
            .map(PathBuf::from)
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        settings_of(other) == Some(self)
    }

    /// A log includes its subfolders.
    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        let [one, other] = [self, settings_of(other)?].map(|side| {
            side.path
                .canonicalize()
                .unwrap_or_else(|_| side.path.clone())
        });
        (one == other || one.parent() == Some(&other) || other.parent() == Some(&one))
            .then_some("log")
    }

    fn traits(&self) -> SourceTraits {
        SourceTraits {
            lacks_commit_times: true,
            hides_deletes: true,
            ..SourceTraits::default()
        }
    }

    fn written_part(&self, _: &dyn EndpointSettings) -> String {
        if self.is_in_data_dir {
            ", in a data_dir".into()
        } else {
            String::new()
        }
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
        let store = LogStore::new(&self.path, PipelineSide::Source, &pipeline.state_dir);
        let source = LogSource {
            store: store.clone(),
            pause: self.timing.periods.tick / 4,
        };
        Ok(SourceEndpoint {
            inspector: Arc::new(LogFolderInspector(self.path.clone())),
            ..SourceEndpoint::new(self.place(), Arc::new(source), Arc::new(store))
        })
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
        let store = LogStore::new(&self.path, PipelineSide::Sink, &pipeline.state_dir);
        let sink = LogSink {
            store: store.clone(),
            subfolder: if self.is_in_data_dir {
                "driftless/"
            } else {
                ""
            },
            patience: self.timing.limits.request,
            was_locked: Arc::default(),
        };
        Ok(SinkEndpoint {
            control: Some(Arc::new(sink.clone())),
            ..SinkEndpoint::new(self.place(), Arc::new(sink), Arc::new(store))
        })
    }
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

    fn unseen(&self, _: bool) -> BoxedFuture<'_, Vec<UncomparedData>> {
        let root = self.0.clone();
        blocking(move || {
            let LogFileListing { files, skipped } = log_folder::list(&root)?;
            let mut all = Vec::from_iter(skipped.iter().min().map(|first| {
                let what = format!(
                    "{} compressed, renamed or linked files are not copied, such as {first:?}",
                    skipped.len()
                );
                UncomparedData::new(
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
                    all.push(UncomparedData::new(
                        what,
                        "if its server has stopped, append a line break",
                    ));
                }
            }
            Ok(all)
        })
    }
}

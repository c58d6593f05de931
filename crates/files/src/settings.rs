//! Reads the settings of one side, opens it, and checks it.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{
    Inspect, PipelineOptions, Registration, Settings, Side, SinkEndpoint, SourceEndpoint,
    SourceTraits, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{Dataset, Finding, Layout, Retention, Unseen};
use driftless_core::source::Fut;
use driftless_core::timing::Timing;
use driftless_core::yaml::Section;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::folder::{self, Listing, blocking, end_of_lines};
use crate::sink::LogSink;
use crate::source::LogSource;
use crate::store::LogStore;

/// A folder with audit log files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The folder's absolute path.
    pub path: PathBuf,
    /// Whether this is `log` in a `data_dir`, where Teleport searches only the subfolders. In a folder that
    /// `audit_events_uri` names, it searches none.
    pub is_in_data_dir: bool,
    /// The periods, and the limits for an answer.
    pub timing: Timing,
}

pub(crate) fn read(keys: Section<'_>, _: Side, dataset: Dataset) -> Result<Arc<dyn Settings>> {
    if dataset != Dataset::Audit {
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
    let options = Options {
        path,
        is_in_data_dir: key == "data_dir",
        timing: keys.context.timing,
    };
    keys.finish().map(|()| Arc::new(options) as _)
}

impl Options {
    fn place(&self) -> String {
        format!("files {}", self.path.display())
    }
}

impl Settings for Options {
    fn registration(&self) -> &'static Registration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> Layout {
        Layout::Raw
    }

    fn is_audit(&self) -> bool {
        true
    }

    /// Teleport never removes a log file.
    fn audit_retention(&self) -> Option<Retention> {
        Some(Retention::Forever)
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

    fn equals(&self, other: &dyn Settings) -> bool {
        settings_of(other) == Some(self)
    }

    /// A log includes its subfolders.
    fn same_store(&self, other: &dyn Settings) -> Option<&'static str> {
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

    fn written_part(&self, _: &dyn Settings) -> String {
        if self.is_in_data_dir {
            ", in a data_dir".into()
        } else {
            String::new()
        }
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
        let store = LogStore::new(&self.path, Side::Source, &pipeline.state_dir);
        let source = LogSource {
            store: store.clone(),
            pause: self.timing.periods.tick / 4,
        };
        Ok(SourceEndpoint {
            inspector: Arc::new(Inspector(self.path.clone())),
            ..SourceEndpoint::new(self.place(), Arc::new(source), Arc::new(store))
        })
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
        let store = LogStore::new(&self.path, Side::Sink, &pipeline.state_dir);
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
struct Inspector(PathBuf);

impl Inspect for Inspector {
    /// A log has none: each machine may mount it elsewhere.
    fn identity(&self) -> Fut<'_, Option<String>> {
        let root = self.0.clone();
        blocking(move || folder::list(&root).map(|_| None))
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        let root = self.0.clone();
        blocking(move || {
            let files = folder::list(&root)?.files;
            files
                .iter()
                .try_for_each(|file| file.read(&root, |_| Ok(())))?;
            let mebibytes =
                files.iter().map(|file| file.size).sum::<u64>() as f64 / f64::from(1 << 20);
            Ok(vec![match files.len() {
                0 => Finding::warning(
                    format!("{} has no log files", root.display()),
                    "check the path, and its mount",
                ),
                count => Finding::note(format!(
                    "the log has {count} files, with {mebibytes:.1} MiB"
                )),
            }])
        })
    }

    fn unseen(&self, _: bool) -> Fut<'_, Vec<Unseen>> {
        let root = self.0.clone();
        blocking(move || {
            let Listing { files, skipped } = folder::list(&root)?;
            let mut all = Vec::from_iter(skipped.iter().min().map(|first| {
                let what = format!(
                    "{} compressed, renamed or linked files are not copied, such as {first:?}",
                    skipped.len()
                );
                Unseen::new(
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
                    all.push(Unseen::new(
                        what,
                        "if its server has stopped, append a line break",
                    ));
                }
            }
            Ok(all)
        })
    }
}

//! Reads the settings of one side.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, DatasetKind, EventRetention};
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::ConfigSection;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::open_backend;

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

    fn traits(&self) -> SourceCharacteristics {
        SourceCharacteristics {
            lacks_commit_times: true,
            hides_deletes: true,
            ..SourceCharacteristics::default()
        }
    }

    fn written_part(&self, _: &dyn EndpointSettings) -> String {
        if self.is_in_data_dir {
            ", in a data_dir".into()
        } else {
            String::new()
        }
    }

    fn open_source(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSource> {
        Ok(open_backend::source(self, pipeline))
    }

    fn open_sink(&self, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
        Ok(open_backend::sink(self, pipeline))
    }
}

//! Opens the sides and the backup that a configuration names. Connects to nothing.

use driftless_backup::BackupRepository;
use driftless_core::endpoint::{OpenedSink, OpenedSource, PipelineOptions};
use driftless_core::error::Result;

use crate::config::{BackupConfig, Config, DestinationSettingsField, PipelineConfig};
use crate::mounted_replica;
use crate::state_dir::StateDir;

impl Config {
    /// Opens the source of a pipeline, without its filters. Connects to nothing.
    ///
    /// # Errors
    /// Config if the settings of `src` are wrong.
    pub fn open_source(
        &self,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
    ) -> Result<OpenedSource> {
        pipeline
            .src
            .open_source(&pipeline_options(self, pipeline, pipeline.reader.as_str()))
    }

    /// Opens the destination of a pipeline. Connects to nothing.
    ///
    /// # Errors
    /// Config if the settings of `dst` are wrong.
    pub fn open_sink(&self, pipeline: &PipelineConfig) -> Result<OpenedSink> {
        let dst = &*pipeline.dst;
        let mut opened = dst.open_sink(&pipeline_options(self, pipeline, &pipeline.name))?;

        // A scratch backend has the name of a pipeline too, and is not its replica.
        let is_it = |one: &PipelineConfig| one.name == pipeline.name && one.dst.equals(dst);
        if self.all_pipelines().any(is_it) {
            let local = StateDir::new(&self.state_dir, &pipeline.name);
            mounted_replica::require_mount(&mut opened, dst, local);
        }
        Ok(opened)
    }

    /// Opens the source of a pipeline as a destination, as the reversed pipeline would.
    pub(crate) fn open_source_as_sink(&self, pipeline: &PipelineConfig) -> Result<OpenedSink> {
        let options = pipeline_options(self, pipeline, &pipeline.name);
        pipeline.src.open_sink(&PipelineOptions {
            source: &*pipeline.dst,
            sink: Some(&*pipeline.src),
            ..options
        })
    }

    /// The same for a pipeline that may have no destination, as a restore in place would.
    pub(crate) fn open_source_in_place(
        &self,
        pipeline: &PipelineConfig<impl DestinationSettingsField>,
    ) -> Result<OpenedSink> {
        pipeline
            .src
            .open_sink(&pipeline_options(self, pipeline, &pipeline.name))
    }
}

impl BackupConfig {
    /// Opens the backup. Connects to nothing.
    pub(crate) fn open(&self) -> Result<BackupRepository> {
        BackupRepository::open(self.location.clone(), self.keys.clone())
    }
}

fn pipeline_options<'a>(
    config: &Config,
    pipeline: &'a PipelineConfig<impl DestinationSettingsField>,
    name: &'a str,
) -> PipelineOptions<'a> {
    PipelineOptions {
        name,
        source: &*pipeline.src,
        sink: pipeline.dst.settings(),
        state_dir: config.state_dir.join(&pipeline.name),
        memory: config.memory_of_one(),
        parallel: pipeline.parallel,
        max_retained: pipeline.max_retained,
        manage: pipeline.manage,
        readers: pipeline.shares.len(),
        journaled: pipeline.is_journaled(),
        heartbeat_prefix: driftless_teleport::live_cluster_guard::AUTH_SERVERS,
    }
}

//! The two sites of a cluster, opened for their records.

use std::sync::Arc;

use driftless_core::control_record::ControlRecordStore;
use driftless_core::convert::ItemCodec;
use driftless_core::endpoint::OpenedSink;
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, PipelineId, TopicPartition};
use driftless_core::timing_settings::TimingSettings;
use driftless_lifecycle::{BySite, ConfiguredSite, SitePair};

use crate::config::{BackupConfig, Config, PipelineConfig};
use crate::registry::codec;
use crate::state_dir::StateDir;

/// The sites whose records decide for a pipeline: its own, or those of its cluster's state.
#[derive(Clone)]
pub(crate) struct ClusterSites {
    pub pair: SitePair,
    /// `None` for a site that the file does not name, as behind a topic.
    pub backends: BySite<Option<SiteBackend>>,
    pub state_dir: StateDir,
    pub backup: Option<BackupConfig>,
    pub(super) timing: TimingSettings,
    /// What an advised command needs to choose this cluster, if the file has others.
    pub selector: String,
}

/// The backend of one site.
#[derive(Clone)]
pub(crate) struct SiteBackend {
    /// Opened as a destination, without filters.
    pub endpoint: OpenedSink,
    /// Set if it holds a cluster's state.
    pub(super) codec: Option<Arc<dyn ItemCodec>>,
    /// The pipelines that write there while it is the replica: one, or one for each partition.
    pub(super) pipelines: Vec<PipelineId>,
}

impl ClusterSites {
    /// Opens the sites of `pipeline`, whichever way it points. Connects to nothing.
    ///
    /// # Errors
    /// Config, if the settings of its destination are wrong.
    pub(crate) fn open(config: &Config, pipeline: &PipelineConfig) -> Result<Self> {
        let leader = pipeline.leader.as_deref().unwrap_or(pipeline);
        let name = TopicPartition::pipeline(&leader.name);
        let origin = config.origin_of(leader);
        let is_cluster = leader.dst.layout() == DataLayout::Cluster;

        let slices = config.all_pipelines().filter(|other| {
            other.name != leader.name && TopicPartition::are_siblings(&other.name, &leader.name)
        });
        let destination = SiteBackend {
            endpoint: config.open_sink(leader)?,
            codec: is_cluster.then(|| codec(&*leader.dst)).transpose()?,
            pipelines: slices
                .chain([leader])
                .map(|one| PipelineId::new(one.name.as_str()))
                .collect(),
        };
        // A source that cannot be opened must not stop its replica's promotion.
        let source = origin.and_then(|origin| {
            let direct = PipelineConfig {
                name: name.to_owned(),
                src: Arc::clone(&origin.src),
                ..leader.clone()
            };
            Some(SiteBackend {
                endpoint: config.open_source_as_sink(&direct).ok()?,
                codec: is_cluster.then(|| codec(&*origin.src)).transpose().ok()?,
                pipelines: vec![PipelineId::new(name)],
            })
        });

        let mut backends = BySite::default();
        backends[leader.direction.source] = source;
        backends[leader.destination()] = Some(destination);
        let addresses = BySite::from_fn(|site| match &backends[site] {
            Some(SiteBackend { endpoint, .. }) => endpoint.place.clone(),
            None => "an unknown address".to_owned(),
        });

        Ok(Self {
            pair: SitePair {
                pipeline: name.to_owned(),
                addresses,
            },
            backends,
            state_dir: StateDir::new(&config.state_dir, name),
            backup: origin.and_then(|origin| origin.backup.clone()),
            timing: config.timing,
            selector: config.selector(name),
        })
    }

    /// Opens only `site` of a `pair` that a backup names. It is the destination of `pipeline`.
    pub(crate) fn open_one(
        config: &Config,
        pipeline: &PipelineConfig,
        pair: SitePair,
        site: ConfiguredSite,
    ) -> Result<Self> {
        let mut backends = BySite::default();
        backends[site] = Some(SiteBackend {
            endpoint: config.open_sink(pipeline)?,
            codec: Some(codec(&*pipeline.dst)?),
            pipelines: vec![PipelineId::new(pair.pipeline.as_str())],
        });

        Ok(Self {
            state_dir: StateDir::new(&config.state_dir, &pair.pipeline),
            pair,
            backends,
            backup: None,
            timing: config.timing,
            selector: String::new(),
        })
    }

    /// Returns the command line that carries out `advice` for this cluster, and for no other of the file.
    pub(crate) fn command(&self, advice: impl std::fmt::Display) -> String {
        format!("{advice}{}", self.selector)
    }

    /// Opens the sites of each cluster of which `config` has a pipeline.
    pub(crate) fn all(config: &Config) -> Result<Vec<Self>> {
        config
            .leaders()
            .into_iter()
            .map(|leader| Self::open(config, leader))
            .collect()
    }

    /// Returns the name of the pipeline that copies the cluster's state.
    pub(crate) fn name(&self) -> &str {
        &self.pair.pipeline
    }

    /// Returns the addresses that the file names, that of `first` first.
    pub(crate) fn addresses(&self, first: ConfiguredSite) -> Vec<String> {
        let named = [first, first.other()]
            .into_iter()
            .filter(|site| self.backends[*site].is_some());
        named
            .map(|site| self.pair.addresses[site].clone())
            .collect()
    }

    pub(crate) fn backend(&self, site: ConfiguredSite) -> Result<&SiteBackend> {
        self.backends[site].as_ref().ok_or_else(|| {
            Error::config(format!(
                "this file does not name the first backend of {}; correct `src`, or add the pipeline that fills its topic",
                self.name()
            ))
        })
    }

    /// Returns the store of a site's control record.
    ///
    /// # Errors
    /// Config, if its backend has none.
    pub(crate) fn control(&self, site: ConfiguredSite) -> Result<&dyn ControlRecordStore> {
        let endpoint = &self.backend(site)?.endpoint;
        let none = || Error::config(format!("{} cannot record a promotion", endpoint.place));
        endpoint.control.as_deref().ok_or_else(none)
    }
}

//! The [`Config`]: plain values, which a program builds or a YAML file describes. Every check that needs no connection
//! is made here.
//!
//! Teleport's `clone.yaml` is a valid configuration, unchanged. Every error is one sentence that names the file, the
//! line and the key. It never shows a value, because connection strings contain passwords.
//! `docs/reference/configuration.md` describes every key.

mod backend_selection;
mod default_state_dir;
mod filter_rules;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod memory_budget;
mod notify_config;
mod object_pipeline_config;
mod open_endpoints;
mod own_files;
mod pipeline_config;
mod pipeline_conflicts;
#[cfg(test)]
#[cfg(feature = "default")]
mod schema_tests;
mod standby_config;
mod timing_overrides;
pub(crate) mod unreadable_source;
pub(crate) mod uri_config;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::{Error, Result};
use driftless_core::model::TopicPartition;
use driftless_core::timing_settings::TimingSettings;
use driftless_core::yaml::yaml_tree::{self, YamlValue};
use driftless_core::yaml::{
    ConfigFileContext, ConfigSection, ExpansionEnvironment, ProcessEnvironment, variable_expansion,
};
use driftless_engine::write_admission::Overrides;

use crate::config::unreadable_source::UnreadableSource;
use crate::registry::BackendRegistry;
use crate::state_dir::StateDir;

pub use backend_selection::DestinationSettingsField;
pub use driftless_backup::BackupKeyring;
pub use driftless_engine::damage_brake::DeletionThreshold;
pub use driftless_teleport::filter::filter_rules::FilterRules;
pub use driftless_teleport::filter::item_classes::ItemClass;
pub use notify_config::NotifyConfig;
pub use object_pipeline_config::ObjectPipelineConfig;
use pipeline_config::backup_config;
pub use pipeline_config::backup_config::BackupConfig;
pub(crate) use pipeline_config::backup_config::{BackupMemberConfig, ObjectPipelineEndpoints};
pub use pipeline_config::{
    AnyPipeline, JournalConfig, JournalEnablement, LaneCount, PipelineConfig, SnapshotConfig,
};
pub use standby_config::StandbyConfig;

/// The keys that show that a file was written for driftless, and not for `teleport backend clone`.
const OWN_KEYS: [&str; 6] = [
    "backup",
    "journal",
    "name",
    "pipelines",
    "standby",
    "state_dir",
];

/// The pipelines of one process, and what they have in common.
#[derive(Clone, Debug)]
pub struct Config {
    /// The pipelines that copy rows. A pipeline that reads a topic has one entry for each partition.
    pub pipelines: Vec<PipelineConfig>,
    /// The pipelines that have a backup, and no destination.
    pub backup_pipelines: Vec<AnyPipeline>,
    /// The pipelines that copy objects. No name occurs twice in the three lists.
    pub object_pipelines: Vec<ObjectPipelineConfig>,
    /// The directory for journals and local state.
    pub state_dir: PathBuf,
    /// Bytes of memory for changes in flight. All entries of `pipelines` share this budget.
    pub memory: u64,
    /// The address for `/metrics`, `/livez`, `/readyz` and `/status.json` while `run` is active; `None` if switched
    /// off.
    pub listen: Option<SocketAddr>,
    /// Whether the file has a `listen` key.
    pub is_listen_chosen: bool,
    /// Notes for the user about the file. They are not errors.
    pub notes: Vec<String>,
    /// The files that `${file:…}` names.
    pub(crate) referenced_files: Vec<PathBuf>,
    /// The file itself and all that it needs, by their absolute paths. They go into the backup of its cluster.
    pub(crate) own_files: Vec<PathBuf>,
    /// Whether `state_dir` ends with the command, because that has no configuration of this machine.
    pub(crate) has_temporary_state_dir: bool,
    /// What happens after a promotion.
    pub standby: StandbyConfig,
    /// Who is told of the verdict.
    pub notify: NotifyConfig,
    /// What the operator allows for all pipelines. A file cannot set this.
    pub permissions: Overrides,
    /// The periods, and the limits for an answer. The settings of each side hold a copy.
    pub timing: TimingSettings,
    /// The pipelines that [`Config::select`] has left out.
    pub(crate) unselected: Vec<PipelineConfig>,
}

impl Config {
    /// Returns a configuration of these pipelines, with the defaults of a file. [`crate::Replicator::new`] checks it.
    pub fn new(pipelines: impl IntoIterator<Item = PipelineConfig>) -> Self {
        Self {
            pipelines: pipelines
                .into_iter()
                .flat_map(pipeline_config::sliced)
                .collect(),
            backup_pipelines: Vec::new(),
            object_pipelines: Vec::new(),
            state_dir: "driftless-state".into(),
            memory: 256 << 20,
            listen: Some(SocketAddr::from(([127, 0, 0, 1], 9464))),
            is_listen_chosen: false,
            notes: Vec::new(),
            referenced_files: Vec::new(),
            own_files: Vec::new(),
            has_temporary_state_dir: false,
            standby: StandbyConfig::default(),
            notify: NotifyConfig::default(),
            permissions: Overrides::default(),
            timing: TimingSettings::default(),
            unselected: Vec::new(),
        }
    }

    /// Fails if the pipelines contradict themselves or each other. Notes which of them share a source.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.sources()
            .try_for_each(|one| one.check().map_err(|mistake| mistake.of(&one)))?;
        let all = [&self.pipelines[..], &self.unselected].concat();
        pipeline_conflicts::check_journals(&all)?;
        pipeline_conflicts::fill_shares(&mut self.pipelines, &all);
        pipeline_conflicts::fill_leaders(&mut self.pipelines, &all);
        let names = self.names();
        if let Some(name) = names
            .iter()
            .enumerate()
            .find_map(|(i, name)| names[..i].contains(name).then_some(name))
        {
            let name = TopicPartition::pipeline(name);
            return Err(Error::config(format!(
                "two pipelines are called `{name}`; give each a `name` of its own"
            )));
        }
        pipeline_conflicts::check_backups(&self.sources().collect::<Vec<_>>())?;
        pipeline_conflicts::check_readers(&self.pipelines)
    }

    /// Returns the pipelines that read rows: first those with a destination.
    pub(crate) fn sources(&self) -> impl Iterator<Item = AnyPipeline> {
        self.pipelines
            .iter()
            .map(PipelineConfig::to_any)
            .chain(self.backup_pipelines.iter().cloned())
    }

    /// Returns the pipelines that write to `backup`.
    pub(crate) fn writers_of(&self, backup: &BackupConfig) -> Vec<AnyPipeline> {
        let uri = backup.location.to_string();
        let is_it = |own: &BackupConfig| own.location.to_string() == uri;
        self.sources()
            .filter(|one| one.backup.as_ref().is_some_and(is_it))
            .collect()
    }

    /// Leaves out the pipelines that have only a backup, for a command that needs a replica.
    pub(crate) fn with_replicas(&self) -> Result<Self> {
        let config = Self {
            backup_pipelines: Vec::new(),
            ..self.clone()
        };
        match self
            .backup_pipelines
            .first()
            .filter(|_| config.names().is_empty())
        {
            Some(alone) => Err(Error::config(format!(
                "cannot use pipeline {}: it has no `dst`",
                alone.name
            ))
            .with_remedy("Check its backup", "driftless backup verify")
            .with_remedy("Recover from it", "driftless restore --to URI")),
            None => Ok(config),
        }
    }

    /// Keeps only the pipelines with these names, or all if there are no names. The others still count as readers of a
    /// shared journal.
    ///
    /// # Errors
    /// Config, for an unknown name.
    pub fn select(&mut self, names: &[String]) -> Result<()> {
        let mut known: Vec<_> = self
            .names()
            .into_iter()
            .map(TopicPartition::pipeline)
            .collect();
        known.dedup();
        if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
            return Err(Error::config(format!(
                "cannot find pipeline {name:?}: the file has only {}",
                known.join(", ")
            )));
        }
        let is_chosen = |one: &str| {
            names.is_empty()
                || names
                    .iter()
                    .any(|name| name == TopicPartition::pipeline(one))
        };
        self.unselected
            .extend(self.pipelines.extract_if(.., |one| !is_chosen(&one.name)));
        self.backup_pipelines.retain(|one| is_chosen(&one.name));
        self.object_pipelines.retain(|one| is_chosen(&one.name));
        Ok(())
    }

    /// Leaves out the pipelines that fill a topic, because no cluster can run on one. The failover commands call it.
    pub(crate) fn without_captures(&self) -> Result<Self> {
        let mut config = self.with_replicas()?;
        config
            .unselected
            .extend(config.pipelines.extract_if(.., |one| one.dst.is_topic()));
        match (self.pipelines.first(), config.pipelines.is_empty()) {
            (Some(capture), true) => Err(Error::config(format!(
                "cannot fail over {}: it fills a topic, and no cluster can run on one; use the pipeline that applies \
                 the topic to the replica",
                capture.name
            ))),
            _ => Ok(config),
        }
    }

    /// Returns the pipelines of each replica: one, or one for each partition of a topic.
    pub(crate) fn replicas(&self) -> Vec<&[PipelineConfig]> {
        self.pipelines
            .chunk_by(|one, next| TopicPartition::are_siblings(&one.name, &next.name))
            .collect()
    }

    /// Returns the pipelines that copy rows, whether or not they are chosen.
    pub(crate) fn all_pipelines(&self) -> impl Iterator<Item = &PipelineConfig> {
        self.pipelines.iter().chain(&self.unselected)
    }

    /// Returns one pipeline for each cluster that a chosen pipeline belongs to: the one whose sites
    /// decide. Other data counts as a cluster of its own.
    pub(crate) fn leaders(&self) -> Vec<&PipelineConfig> {
        let of_rows = self
            .pipelines
            .iter()
            .filter(|one| !one.dst.is_topic())
            .map(PipelineConfig::cluster_name);
        let of_objects = self
            .object_pipelines
            .iter()
            .filter_map(|one| self.cluster_of_objects(one));
        let mut clusters: BTreeSet<_> = of_rows.chain(of_objects).collect();

        self.all_pipelines()
            .filter(|one| clusters.remove(TopicPartition::pipeline(&one.name)))
            .collect()
    }

    /// Returns what an advised command needs to choose `cluster`, such as ` -p state`. Empty if the file has no other.
    pub(crate) fn selector(&self, cluster: &str) -> String {
        let mut others = self
            .all_pipelines()
            .filter(|one| one.cluster_name() != cluster);
        if others.any(|one| !one.dst.is_topic()) {
            format!(" -p {cluster}")
        } else {
            String::new()
        }
    }

    /// Returns the cluster whose direction the objects of `pipeline` follow: a bucket holds no record.
    pub(crate) fn cluster_of_objects(&self, pipeline: &ObjectPipelineConfig) -> Option<&str> {
        let replicas = || self.all_pipelines().filter(|one| !one.dst.is_topic());
        let announcer = replicas().find(|one| Some(&one.name) == pipeline.announced_by.as_ref());

        pipeline_conflicts::only_standby(replicas())
            .or(announcer)
            .or_else(|| replicas().next())
            .map(PipelineConfig::cluster_name)
    }

    /// Returns the pipeline that reads the first backend: `pipeline` itself, or the capture of its
    /// topic, if the file has that.
    pub(crate) fn origin_of<'c>(
        &'c self,
        pipeline: &'c PipelineConfig,
    ) -> Option<&'c PipelineConfig> {
        if !pipeline.src.is_topic() {
            return Some(pipeline);
        }
        self.all_pipelines()
            .find(|other| other.dst.same_store(&*pipeline.src).is_some())
    }

    /// Returns the pipeline that keeps a replica of what `pipeline` reads: itself, or one that applies
    /// its topic.
    pub(crate) fn replica_of(&self, pipeline: &AnyPipeline) -> Option<&PipelineConfig> {
        self.all_pipelines()
            .filter(|one| !one.dst.is_topic())
            .find(|one| {
                TopicPartition::pipeline(&one.name) == TopicPartition::pipeline(&pipeline.name)
                    || self
                        .origin_of(one)
                        .is_some_and(|origin| origin.name == pipeline.name)
            })
    }

    /// Returns this configuration with the permission to take over.
    pub(crate) fn taking_over(&self) -> Self {
        Self {
            permissions: Overrides {
                takeover: true,
                ..self.permissions
            },
            ..self.clone()
        }
    }

    /// Returns the names of all pipelines.
    pub fn names(&self) -> Vec<&str> {
        let objects = self
            .object_pipelines
            .iter()
            .map(|pipeline| pipeline.name.as_str());
        let backups = self
            .backup_pipelines
            .iter()
            .map(|pipeline| pipeline.name.as_str());
        self.pipelines
            .iter()
            .map(|pipeline| pipeline.name.as_str())
            .chain(objects)
            .chain(backups)
            .collect()
    }
}

/// One pipeline of a [`Config`], whatever it copies.
#[derive(Clone, Copy)]
pub(crate) enum PipelineRef<'c> {
    Rows(&'c PipelineConfig),
    Objects(&'c ObjectPipelineConfig),
    /// A pipeline without a destination.
    Backup(&'c AnyPipeline),
}

impl<'c> PipelineRef<'c> {
    /// Returns all, in the order of [`Config::names`].
    pub(crate) fn all(config: &'c Config) -> Vec<Self> {
        let rows = config.pipelines.iter().map(Self::Rows);
        let objects = config.object_pipelines.iter().map(Self::Objects);
        rows.chain(objects)
            .chain(config.backup_pipelines.iter().map(Self::Backup))
            .collect()
    }

    pub(crate) fn name(self) -> &'c str {
        match self {
            Self::Rows(pipeline) => &pipeline.name,
            Self::Objects(pipeline) => &pipeline.name,
            Self::Backup(pipeline) => &pipeline.name,
        }
    }
}

/// LIMIT: bytes of memory for one pipeline that copies objects. Large objects are copied in parts of 8 MiB; six fit.
const MAX_OBJECT_MEMORY: u64 = 48 << 20;

/// Reads and checks a configuration file. A relative `state_dir` is taken relative to the directory of the file. So
/// commands find the running process and its journal, whatever directory they are started from.
///
/// # Examples
/// ```
/// # let folder = tempfile::tempdir().unwrap();
/// let path = folder.path().join("clone.yaml");
/// let yaml = "
/// name: cluster
/// src: { type: sqlite, path: /var/lib/teleport/backend }
/// dst: { type: sqlite, path: /mnt/replica }
/// state_dir: journals
/// ";
/// std::fs::write(&path, yaml)?;
///
/// let config = driftless::config::load(&path)?;
/// assert_eq!(config.names(), ["cluster"]);
/// assert_eq!(config.state_dir, folder.path().join("journals"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn load(path: &Path) -> Result<Config> {
    load_into(ConfigCollector::default(), path)
}

/// Like [`load`], for a command that does without the source of a cluster. If its settings cannot be
/// read any more, the source counts as one that does not answer.
pub fn load_without_source(path: &Path) -> Result<Config> {
    let mut config = load_into(
        ConfigCollector {
            may_lack_source: true,
            ..ConfigCollector::default()
        },
        path,
    )?;

    for pipeline in &mut config.pipelines {
        let cached = StateDir::new(&config.state_dir, &pipeline.name)
            .state()
            .src_backend;
        if let Some(backend) = BackendRegistry::default().find(&cached)
            && let Some(src) = UnreadableSource::identified(&*pipeline.src, backend)
        {
            pipeline.src = src;
        }
    }

    for index in 0..config.pipelines.len() {
        let pipeline = &config.pipelines[index];
        if let Err(error) = config.open_source(pipeline)
            && !pipeline.src.is_topic()
            && let Ok(src) = UnreadableSource::instead(
                pipeline.src.registration(),
                pipeline.src.dataset(),
                error,
            )
        {
            config.pipelines[index].src = src;
        }
    }
    Ok(config)
}

/// The environment of this process, which remembers the files that it was asked for.
#[derive(Default)]
struct FileTrackingEnvironment {
    files: RefCell<BTreeSet<PathBuf>>,
}

impl ExpansionEnvironment for FileTrackingEnvironment {
    fn variable(&self, name: &str) -> Option<String> {
        ProcessEnvironment.variable(name)
    }

    fn file(&self, path: &Path) -> Result<String, String> {
        self.files.borrow_mut().insert(path.to_owned());
        ProcessEnvironment.file(path)
    }
}

fn load_into(collector: ConfigCollector, path: &Path) -> Result<Config> {
    let text = variable_expansion::read_text(path).map_err(|why| {
        Error::config(format!(
            "cannot read configuration {}: {why}",
            path.display()
        ))
    })?;
    let environment = FileTrackingEnvironment::default();
    let mut config = parse_into(collector, &path.display().to_string(), &text, &environment)?;
    let files = environment.files.into_inner().into_iter();
    config.referenced_files = files
        .filter(|file| Some(file) != config.standby.file.as_ref())
        .collect();

    // A pipe (`-c <(…)`, `-c /dev/stdin`) has no directory to resolve `state_dir` against.
    if !["/dev/fd", "/dev/stdin", "/proc"]
        .iter()
        .any(|pipe| path.starts_with(pipe))
    {
        config.own_files = own_files::list(&config, path, &text);
        let beside = path
            .parent()
            .unwrap_or(Path::new(""))
            .join(&config.state_dir);
        // Keep a `state_dir` that exists only in the current directory: it may hold a journal.
        if beside.is_dir() || !config.state_dir.is_dir() {
            let is_default = config.state_dir == Config::new([]).state_dir;
            let other = is_default
                .then(|| default_state_dir::instead_of(&beside, path))
                .flatten();
            if let Some(other) = &other {
                config.notes.push(format!(
                    "the folder of {} is read-only, so the local state is in {}; `state_dir` chooses another folder",
                    path.display(),
                    other.display()
                ));
            }
            config.state_dir = other.unwrap_or(beside);
        }
    }
    Ok(config)
}

/// Reads and checks the text of a configuration file, like [`load`]. `file` is the name of the file, for errors.
/// Relative paths stay relative.
///
/// # Examples
/// ```
/// use driftless::ErrorKind;
/// use driftless_core::yaml::ProcessEnvironment;
///
/// let yaml = "src: { type: sqlite, path: /a }\ndst: { type: sqlite, path: /b }\nforse: true";
/// let error = driftless::config::parse("clone.yaml", yaml, &ProcessEnvironment).unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::Config);
/// assert!(error.to_string().contains("forse"));
/// ```
pub fn parse(file: &str, text: &str, environment: &dyn ExpansionEnvironment) -> Result<Config> {
    parse_with(&BackendRegistry::default(), file, text, environment)
}

/// Like [`parse`], with the backends of `registry`.
pub fn parse_with(
    registry: &BackendRegistry,
    file: &str,
    text: &str,
    environment: &dyn ExpansionEnvironment,
) -> Result<Config> {
    parse_into(
        ConfigCollector {
            registry: registry.clone(),
            ..ConfigCollector::default()
        },
        file,
        text,
        environment,
    )
}

fn parse_into(
    collector: ConfigCollector,
    file: &str,
    text: &str,
    environment: &dyn ExpansionEnvironment,
) -> Result<Config> {
    let timing = timing_overrides::read(environment)?;
    read(
        collector,
        &ConfigFileContext {
            is_generated: false,
            environment,
            ..generated(file, timing)
        },
        text,
    )
}

/// Checks a configuration that driftless has generated. `what` names it in errors.
pub(crate) fn check_generated(what: &str, text: &str) -> Result<()> {
    read(
        ConfigCollector::default(),
        &generated(what, TimingSettings::default()),
        text,
    )
    .map(drop)
}

fn generated(file: &str, timing: TimingSettings) -> ConfigFileContext<'_> {
    ConfigFileContext {
        file,
        is_generated: true,
        environment: &ProcessEnvironment,
        is_teleports_format: Cell::new(false),
        notes: RefCell::default(),
        requests: RefCell::default(),
        timing,
    }
}

/// Returns the configuration of a command that has no file.
pub(crate) fn empty() -> Result<Config> {
    Ok(Config {
        timing: timing_overrides::read(&ProcessEnvironment)?,
        ..Config::new([])
    })
}

/// Returns the destination that `--to` names for the `written` pipeline: a side of it, or a URI. By
/// default, its own.
pub(crate) fn destination(
    written: &AnyPipeline,
    to: Option<&str>,
    timing: TimingSettings,
) -> Result<Arc<dyn EndpointSettings>> {
    match to {
        Some("src") => Ok(Arc::clone(&written.src)),
        None | Some("dst") => written.dst.clone().ok_or_else(|| {
            Error::config("cannot find a destination; add one, such as `--to sqlite:///DIR`")
        }),
        Some(uri) => {
            let tree = driftless_teleport::init::side_of(uri, written.src.dataset())
                .map_err(|error| error.during("read `--to`"))?;
            generated_destination(&tree, timing)
        }
    }
}

/// Reads the `dst` in keys that driftless has made from an option.
pub(crate) fn generated_destination(
    keys: &yaml_tree::YamlNode,
    timing: TimingSettings,
) -> Result<Arc<dyn EndpointSettings>> {
    let context = generated("the destination of `--to`", timing);
    backend_selection::read(
        &ConfigSection::new(&context, "", keys)?,
        PipelineSide::Sink,
        &BackendRegistry::default(),
        false,
    )
}

/// Returns `pipeline` with the destination `dst`, if both sides fit together.
pub(crate) fn aimed(
    pipeline: AnyPipeline,
    dst: Arc<dyn EndpointSettings>,
) -> Result<PipelineConfig> {
    let aimed = pipeline.with_dst(dst);
    aimed
        .check()
        .map_err(|mistake| mistake.of(&aimed.to_any()))?;
    Ok(aimed)
}

fn read(collector: ConfigCollector, context: &ConfigFileContext<'_>, text: &str) -> Result<Config> {
    read_tree(
        collector,
        context,
        &yaml_tree::parse(context.file, text)?,
        text,
    )
}

fn read_tree(
    mut collector: ConfigCollector,
    context: &ConfigFileContext<'_>,
    tree: &yaml_tree::YamlNode,
    text: &str,
) -> Result<Config> {
    let ConfigFileContext { file, timing, .. } = *context;
    let top = ConfigSection::new(context, "", tree)?;

    top.accept_anchors(text);
    context
        .is_teleports_format
        .set(!context.is_generated && top.has("dst") && !OWN_KEYS.iter().any(|key| top.has(key)));
    collector.read(&top)?;
    match top.own("pipelines") {
        None => collector.add(&top)?,
        Some(list) => read_pipeline_list(&top, list, &mut collector)?,
    }
    let standby = standby_config::read(&top)?;
    let notify = notify_config::read(&top)?;
    top.finish()?;
    let usual = Config::new(collector.pipelines);
    let mut object_pipelines = collector.object_pipelines;
    object_pipeline_config::check_announced_by(file, &object_pipelines, &usual.pipelines)?;
    let memory = collector.memory.unwrap_or(usual.memory);
    let share = MAX_OBJECT_MEMORY.min(
        memory
            / (usual.pipelines.len() + collector.backup_pipelines.len() + object_pipelines.len())
                .max(1) as u64,
    );
    object_pipelines
        .iter_mut()
        .for_each(|pipeline| pipeline.memory = share);
    let mut config = Config {
        memory: memory - share * object_pipelines.len() as u64,
        object_pipelines,
        backup_pipelines: collector.backup_pipelines,
        state_dir: collector.state_dir.unwrap_or(usual.state_dir),
        is_listen_chosen: collector.listen.is_some(),
        listen: collector.listen.unwrap_or(usual.listen),
        notes: context.notes.take(),
        standby,
        notify,
        timing,
        ..usual
    };
    config
        .check()
        .and_then(|()| {
            backup_config::enroll_members(
                &mut config,
                collector.member_objects,
                &collector.declined,
            )
        })
        .and_then(|()| config.fit_memory(collector.memory))
        .map_err(|error| error.during(format!("read {file}")))?;
    Ok(config)
}

fn read_pipeline_list(
    top: &ConfigSection<'_>,
    list: &yaml_tree::YamlNode,
    collector: &mut ConfigCollector,
) -> Result<()> {
    let YamlValue::List(nodes) = &list.value else {
        return Err(top.wrong(
            "pipelines",
            format!("must be a list of pipelines, found {}", list.value.name()),
        ));
    };
    if nodes.is_empty() {
        return Err(top.wrong(
            "pipelines",
            "is empty; each pipeline has at least `src` and `dst`",
        ));
    }
    if let Some(key) = ["name", "src", "dst", "backup"]
        .into_iter()
        .find(|key| top.has(key))
    {
        return Err(top.wrong(
            key,
            "cannot be set beside `pipelines`; move it into a pipeline of that list",
        ));
    }
    for node in nodes {
        let section = ConfigSection::new(top.context, "pipelines", node)?.or_else(top);
        collector.read(&section)?;
        collector.add(&section)?;
        section.finish()?;
    }
    Ok(())
}

/// Collects the pipelines and the process-wide keys of a file. A process-wide key may be at the top of the file or in a
/// pipeline, and must have the same value everywhere.
#[derive(Default)]
struct ConfigCollector {
    registry: BackendRegistry,
    /// See [`load_without_source`].
    may_lack_source: bool,
    pipelines: Vec<PipelineConfig>,
    backup_pipelines: Vec<AnyPipeline>,
    object_pipelines: Vec<ObjectPipelineConfig>,
    /// The objects that go into the backup of their cluster, if that has one.
    member_objects: Vec<ObjectPipelineEndpoints>,
    /// The pipelines of rows with `backup: false`.
    declined: Vec<String>,
    state_dir: Option<PathBuf>,
    memory: Option<u64>,
    listen: Option<Option<SocketAddr>>,
}

impl ConfigCollector {
    fn add(&mut self, section: &ConfigSection<'_>) -> Result<()> {
        let is_declined = backup_config::is_declined(section);
        match object_pipeline_config::has_object_side(section)? {
            true if section.has("backup") && !is_declined => {
                return Err(section.wrong(
                    "backup",
                    "can only be `false` here; objects go into the backup of their cluster's state",
                ));
            }
            true if !section.has("dst") && !is_declined => self
                .member_objects
                .push(object_pipeline_config::read_without_destination(section)?),
            true => {
                let pipeline = object_pipeline_config::read(section)?;
                let ObjectPipelineConfig { name, src, dst, .. } = pipeline.clone();
                self.member_objects
                    .extend((!is_declined).then_some(ObjectPipelineEndpoints {
                        name,
                        src,
                        dst: Some(dst),
                    }));
                self.object_pipelines.push(pipeline);
            }
            false => {
                let pipeline =
                    pipeline_config::read(section, &self.registry, self.may_lack_source)?;
                self.declined
                    .extend(is_declined.then(|| pipeline.name.clone()));
                match pipeline.dst.clone() {
                    Some(dst) => self.pipelines.push(pipeline.with_dst(dst)),
                    None => self.backup_pipelines.push(pipeline),
                }
            }
        }
        Ok(())
    }

    fn read(&mut self, section: &ConfigSection<'_>) -> Result<()> {
        let state_dir = section.text("state_dir")?.map(PathBuf::from);
        if state_dir
            .as_ref()
            .is_some_and(|dir| dir.as_os_str().is_empty())
        {
            return Err(section.wrong("state_dir", "is empty; it must be a directory"));
        }
        merge_key(section, "state_dir", &mut self.state_dir, state_dir)?;
        merge_key(
            section,
            "memory",
            &mut self.memory,
            section.size("memory", memory_budget::MIN_MEMORY)?,
        )?;
        merge_key(section, "listen", &mut self.listen, listen(section)?)
    }
}

/// Stores the `value` of a process-wide key in `merged`. Fails if an earlier section has set another value.
fn merge_key<T: PartialEq>(
    section: &ConfigSection<'_>,
    key: &str,
    merged: &mut Option<T>,
    value: Option<T>,
) -> Result<()> {
    let Some(value) = value else { return Ok(()) };
    if merged.as_ref().is_some_and(|earlier| *earlier != value) {
        let what = "differs between pipelines, but applies to the whole process; set it once at the top of the file";
        return Err(section.wrong(key, what));
    }
    *merged = Some(value);
    Ok(())
}

fn listen(section: &ConfigSection<'_>) -> Result<Option<Option<SocketAddr>>> {
    if section.is("listen", false) {
        return Ok(Some(None));
    }
    let Some(text) = section.text("listen")? else {
        return Ok(None);
    };
    let address = text.replace("localhost:", "127.0.0.1:");
    let expected =
        "must be an address and a port such as 127.0.0.1:9464, or false to serve nothing";
    address
        .parse()
        .map(|address| Some(Some(address)))
        .map_err(|_| section.wrong("listen", expected))
}

//! Reads the keys of a pipeline. Checks that its two sides fit together.

pub(super) mod backup_config;

use std::sync::Arc;
use std::time::Duration;

use driftless_core::endpoint::{EndpointSettings, PipelineSide, SourceSetupPermissions};
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, EventRetention, TopicPartition};
use driftless_core::yaml::{ConfigSection, SecretString};
use driftless_engine::damage_brake::DeletionThreshold;
use driftless_lifecycle::{ConfiguredSite, ReplicationDirection};
use driftless_teleport::filter::filter_rules::FilterRules;
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::resource_name;

use self::backup_config::BackupConfig;
use crate::config::backend_selection::{self, DestinationSettingsField};
use crate::config::filter_rules;
use crate::config::unreadable_source::UNKNOWN;
use crate::registry::BackendRegistry;

/// The configuration of a pipeline: one source, one sink, one stream name.
#[derive(Clone, Debug)]
pub struct PipelineConfig<D = Arc<dyn EndpointSettings>> {
    /// Pipeline name. The sink stores the stream's checkpoints under this name.
    pub name: String,
    /// The source.
    pub src: Arc<dyn EndpointSettings>,
    /// The destination.
    pub dst: D,
    /// Where the journal is shipped.
    pub backup: Option<BackupConfig>,
    /// For audit events: whether the backup of their cluster's state takes them from the journal.
    pub(crate) is_member: bool,

    /// Names of all pipelines in the file with this source, including this one, in the order of the file.
    pub(crate) shares: Vec<String>,
    /// Which side of the file `src` is, and on which timeline.
    pub(crate) direction: ReplicationDirection,
    /// For audit events: the pipeline of their cluster's state, as it is written. Its sites decide
    /// for this pipeline, too.
    pub(crate) leader: Option<Arc<PipelineConfig>>,
    /// The name of the source's reader, after which its slot and its journal are named. By default the pipeline's name.
    /// Pipelines with the same source must have the same reader, unless their journals are off.
    pub reader: String,
    /// Number of concurrent requests during the first copy, at least 1.
    pub parallel: usize,
    /// Whether to accept a destination that holds data which this stream did not write.
    pub force: bool,
    /// With `force`: whether to remove items that only the destination has.
    pub prune: bool,
    /// How the first copy is made.
    pub snapshot: SnapshotConfig,
    /// The local log between source and sink.
    pub journal: JournalConfig,
    /// When the brake holds changes; `None` turns it off. By default it is on for a cluster's state.
    pub brake: Option<DeletionThreshold>,
    /// What the brake counts besides its usual kinds: names of Teleport's kinds, or prefixes of keys.
    pub brake_kinds: Vec<String>,
    /// How often `run` compares all of the replica with its source. `None` also stops watching its authorities.
    pub verify_every: Option<Duration>,
    /// Bytes of WAL that a PostgreSQL source may keep for the pipeline.
    pub max_retained: u64,
    /// What driftless may create at the source.
    pub manage: SourceSetupPermissions,
    /// Number of lanes.
    pub lanes: LaneCount,
    /// The lag above which the pipeline is not ready.
    pub lag_budget: Duration,
    /// The filter's rules. In the Teleport layout, `.locks/` is always left out, too.
    pub rules: FilterRules,
}

/// A pipeline that may have no destination, but only a backup.
pub type AnyPipeline = PipelineConfig<Option<Arc<dyn EndpointSettings>>>;

/// Settings of the journal, a log on the local disk between source and sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalConfig {
    /// Whether the journal is used.
    pub enabled: JournalEnablement,
    /// Largest size on disk, in bytes.
    pub max_bytes: u64,
    /// How long to keep records that every sink already has.
    pub retain: Duration,
    /// Time between two snapshots in the journal. `None` if the journal takes no snapshots.
    pub snapshot_every: Option<Duration>,
    /// The encryption key: 32 bytes as hexadecimal digits or base64. `None` if the journal is not encrypted.
    pub key: Option<SecretString>,
    /// Earlier encryption keys, for older parts of the journal.
    pub old_keys: Vec<SecretString>,
}

/// Whether a journal is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalEnablement {
    /// Use a journal if the pipeline needs one, for example because the source soon forgets its history.
    Auto,
    /// Always use a journal.
    On,
    /// Never use a journal.
    Off,
}

/// How the first copy is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotConfig {
    /// The destination is empty: copy everything.
    Copy,
    /// The destination already holds items: compare, then write or remove only the differences.
    Diff,
}

/// Number of lanes of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneCount {
    /// driftless chooses the number from the two backends.
    Auto,
    /// The configured number.
    Fixed(u16),
}

/// LIMIT: longest name of a pipeline. Its replication slot is called `driftless_<name>`, in at most 63 characters.
const MAX_NAME: usize = 50;
/// LIMIT: a larger value of `parallel` counts as this one. Each concurrent request or object needs a connection to each side. PostgreSQL
/// allows 100 connections in all by default.
const MAX_PARALLEL: i64 = 1024;

/// Reads the keys of a pipeline. The caller reads the process-wide keys, and refuses unknown keys.
pub(super) fn read(
    section: &ConfigSection<'_>,
    registry: &BackendRegistry,
    may_lack_source: bool,
) -> Result<AnyPipeline> {
    let mut src =
        backend_selection::read(section, PipelineSide::Source, registry, may_lack_source)?;
    // The default name has the type in it, so without both nothing says which pipeline is meant.
    if src.backend() == UNKNOWN.backend && section.own("name").is_none() {
        src = backend_selection::read(section, PipelineSide::Source, registry, false)?;
    }
    let backup = backup_config::read(section)?;
    let is_backed_up = backup.is_some() || (src.is_audit() && !backup_config::is_declined(section));
    let has_dst = !is_backed_up || section.own("dst").is_some();
    let dst = has_dst
        .then(|| backend_selection::read(section, PipelineSide::Sink, registry, false))
        .transpose()?;
    let name = read_name(section, || default_name(&*src, dst.as_deref()))?;
    dst.iter()
        .try_for_each(|dst| check_sides(&*src, &**dst))
        .map_err(|mistake| mistake.at(section))?;
    let usual = PipelineConfig::with_defaults(&name, src, dst);
    let (brake, brake_kinds) = brake(section, usual.brake)?;
    let mut pipeline = PipelineConfig {
        backup,
        reader: section.text("reader")?.unwrap_or(name),
        lanes: lanes(section)?,
        journal: journal(section, usual.journal)?,
        brake,
        brake_kinds,
        rules: filter_rules::read(section, &*usual.src)?,
        parallel: read_parallel(section, usual.parallel)?,
        force: section.boolean("force")?.unwrap_or(usual.force),
        prune: section.boolean("prune")?.unwrap_or(usual.prune),
        snapshot: section
            .choice(
                "snapshot",
                &[
                    ("copy", SnapshotConfig::Copy),
                    ("diff", SnapshotConfig::Diff),
                ],
            )?
            .unwrap_or(usual.snapshot),
        max_retained: section
            .size("max_retained", 64 << 20)?
            .unwrap_or(usual.max_retained),
        manage: manage(section, usual.manage)?,
        lag_budget: section.duration("lag_budget")?.unwrap_or(usual.lag_budget),
        ..usual
    };
    // Others write to a test cluster, and to a destination that is shared.
    let is_alone = pipeline.rules.profile.is_none() && (!pipeline.force || pipeline.prune);
    pipeline.verify_every = interval(
        section,
        "verify_every",
        usual.verify_every.filter(|_| is_alone),
    )?;
    pipeline.check().map_err(|mistake| mistake.at(section))?;
    Ok(pipeline)
}

/// What is wrong with a pipeline, whether a file or a program has described it.
pub(super) enum ConfigMistake {
    /// The key, and the rest of a sentence about it.
    Key(&'static str, String),
    /// The side to point at, and a sentence about both sides.
    Sides(&'static str, String),
}

impl ConfigMistake {
    fn at(self, section: &ConfigSection<'_>) -> Error {
        match self {
            Self::Key(key, what) => section.wrong(key, what),
            Self::Sides(side, what) => section.context.error(section.line_of(side), what),
        }
    }

    pub(super) fn of(self, pipeline: &AnyPipeline) -> Error {
        let what = match self {
            Self::Key(key, what) => format!("`{key}` {what}"),
            Self::Sides(_, what) => what,
        };
        Error::config(what).during(format!("use pipeline {:?}", pipeline.name))
    }
}

fn wrong(key: &'static str, what: impl Into<String>) -> Result<(), ConfigMistake> {
    Err(ConfigMistake::Key(key, what.into()))
}

/// Splits a pipeline that reads a topic into one pipeline per partition (*slice*). Other pipelines stay as they are.
pub(super) fn sliced(pipeline: PipelineConfig) -> Vec<PipelineConfig> {
    let one = |src: Arc<dyn EndpointSettings>| {
        Some(PipelineConfig {
            name: src.slice()?.name(&pipeline.name),
            reader: src.slice()?.name(&pipeline.reader),
            src,
            ..pipeline.clone()
        })
    };
    let slices: Vec<_> = pipeline.src.slices().into_iter().filter_map(one).collect();
    if slices.is_empty() {
        vec![pipeline]
    } else {
        slices
    }
}

/// Reads the key `name`.
pub(super) fn read_name(
    section: &ConfigSection<'_>,
    default: impl FnOnce() -> String,
) -> Result<String> {
    let name = match section.own("name") {
        Some(_) => section.text("name")?.unwrap_or_default(),
        None => default(),
    };
    check_name("name", &name).map_err(|mistake| mistake.at(section))?;
    Ok(name)
}

fn check_name(key: &'static str, name: &str) -> Result<(), ConfigMistake> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= MAX_NAME
        && name.chars().all(is_plain)
    {
        return Ok(());
    }
    let what = format!(
        "must begin with a letter or digit, and have at most {MAX_NAME} characters: letters, digits, `-`, `_`, `.`; \
         driftless names files and slots after it"
    );
    wrong(key, what)
}

/// Reads the key `parallel`. Like Teleport, treats 0 and less as 1, and refuses no large number.
pub(super) fn read_parallel(section: &ConfigSection<'_>, default: usize) -> Result<usize> {
    let parallel = section.number("parallel", i64::MIN, i64::MAX)?;
    Ok(parallel.map_or(default, |parallel| {
        usize::try_from(parallel.min(MAX_PARALLEL))
            .unwrap_or(1)
            .max(1)
    }))
}

fn default_name(src: &dyn EndpointSettings, dst: Option<&dyn EndpointSettings>) -> String {
    let audit = if src.is_audit() { "audit-" } else { "" };
    format!(
        "{audit}{}-to-{}",
        src.backend(),
        dst.map_or("backup", |dst| dst.backend().0)
    )
}

impl PipelineConfig {
    /// Returns a pipeline that reads this one's destination, and has none itself.
    pub(crate) fn reader_of_destination(&self) -> AnyPipeline {
        let reading = Self {
            src: Arc::clone(&self.dst),
            ..self.clone()
        };
        reading.with_dst(None)
    }

    /// Whether it leaves out the heartbeats, and its destination bills each request.
    pub(crate) fn saves_on_heartbeats(&self) -> bool {
        self.rules.drop.contains(&ItemClass::Presence) && self.dst.traits().is_billed
    }

    /// Returns a pipeline from `src` to `dst`, with the defaults of a configuration file.
    pub fn new(name: &str, src: Arc<dyn EndpointSettings>, dst: Arc<dyn EndpointSettings>) -> Self {
        Self::with_defaults(name, src, dst)
    }

    /// Returns the configured retention of audit events in the replica. By default, it is the source's.
    pub(crate) fn retention(&self) -> Option<EventRetention> {
        self.dst.audit_retention().or(self.src.audit_retention())
    }

    /// Returns whether the pipeline's source or destination is a topic.
    pub fn has_topic(&self) -> bool {
        self.src.is_topic() || self.dst.is_topic()
    }

    pub(crate) fn to_any(&self) -> AnyPipeline {
        self.clone().with_dst(Some(Arc::clone(&self.dst)))
    }
}

impl AnyPipeline {
    /// Returns the threshold with which a backup judges the changes itself, because the pipeline has no replica.
    pub(crate) fn backup_brake(&self) -> Option<DeletionThreshold> {
        match &self.dst {
            None => self.brake,
            Some(dst) => (dst.is_topic() && dst.layout() == DataLayout::Cluster)
                .then(DeletionThreshold::default),
        }
    }

    /// Returns the threshold with which the changes are judged before they are shipped.
    pub(crate) fn brake_threshold(&self) -> Option<DeletionThreshold> {
        self.backup_brake().or(self.brake)
    }
}

impl<D: DestinationSettingsField> PipelineConfig<D> {
    /// Returns the same pipeline with another destination.
    pub(crate) fn with_dst<E>(self, dst: E) -> PipelineConfig<E> {
        PipelineConfig {
            dst,
            name: self.name,
            src: self.src,
            backup: self.backup,
            is_member: self.is_member,
            shares: self.shares,
            direction: self.direction,
            leader: self.leader,
            reader: self.reader,
            parallel: self.parallel,
            force: self.force,
            prune: self.prune,
            snapshot: self.snapshot,
            journal: self.journal,
            brake: self.brake,
            brake_kinds: self.brake_kinds,
            verify_every: self.verify_every,
            max_retained: self.max_retained,
            manage: self.manage,
            lanes: self.lanes,
            lag_budget: self.lag_budget,
            rules: self.rules,
        }
    }

    /// Like [`PipelineConfig::new`], also for a pipeline without a destination.
    pub fn with_defaults(name: &str, src: Arc<dyn EndpointSettings>, dst: D) -> Self {
        // By default take no snapshots of a raw table: it may have any size, and its owner pays for each complete read.
        let is_expensive = src.traits().is_billed && src.layout() == DataLayout::Raw;
        let is_standby = src.layout() == DataLayout::Cluster
            && !dst.settings().is_some_and(EndpointSettings::is_topic);
        let verify_every = if src.traits().hides_deletes {
            Some(Duration::from_secs(86_400))
        } else {
            is_standby.then_some(Duration::from_secs(3600))
        };
        let journal = JournalConfig {
            enabled: JournalEnablement::Auto,
            max_bytes: 50 << 30,
            retain: Duration::from_hours(if src.layout() == DataLayout::Cluster {
                7 * 24
            } else {
                24
            }),
            snapshot_every: (!is_expensive).then_some(Duration::from_secs(86_400)),
            key: None,
            old_keys: Vec::new(),
        };
        Self {
            name: name.to_owned(),
            brake: is_standby.then(DeletionThreshold::default),
            brake_kinds: Vec::new(),
            verify_every,
            lag_budget: Duration::from_secs(if dst.settings().is_some() { 5 } else { 60 }),
            src,
            dst,
            backup: None,
            is_member: false,
            shares: Vec::new(),
            direction: ReplicationDirection::INITIAL,
            leader: None,
            reader: name.to_owned(),
            parallel: 4,
            force: false,
            prune: false,
            snapshot: SnapshotConfig::Copy,
            journal,
            max_retained: 20 << 30,
            manage: SourceSetupPermissions {
                slot: true,
                publication: true,
                stream: false,
            },
            lanes: LaneCount::Auto,
            rules: FilterRules::default(),
        }
    }

    /// Fails if the pipeline's settings contradict each other.
    pub(super) fn check(&self) -> Result<(), ConfigMistake> {
        for (key, name) in [("name", &self.name), ("reader", &self.reader)] {
            check_name(
                key,
                if self.src.slice().is_some() {
                    TopicPartition::pipeline(name)
                } else {
                    name
                },
            )?;
        }
        self.dst
            .settings()
            .into_iter()
            .try_for_each(|dst| check_sides(&*self.src, dst))?;
        let fills_topic = self.dst.settings().is_some_and(EndpointSettings::is_topic);
        let has_backup = self.backup.is_some();
        match (self.lanes, one_lane(&*self.src, &self.journal)) {
            (LaneCount::Fixed(0 | 65..), _) => wrong("lanes", "must be from 1 to 64"),
            (LaneCount::Fixed(2..), Some(why)) => wrong("lanes", why),
            (LaneCount::Fixed(2..), None) if fills_topic => wrong(
                "lanes",
                "must be 1 for a topic, because one producer fills all its partitions",
            ),
            _ if self.src.is_topic() && !self.rules.rename.is_empty() => wrong(
                "rename",
                "would move keys to other partitions; rename them in the capture",
            ),
            _ if self.src.is_topic() && self.rules.pseudonyms.is_some() => wrong(
                "pseudonyms",
                "would move keys to other partitions; set it in the capture",
            ),
            _ if self.src.layout() == DataLayout::Raw && !self.rules.is_empty() => {
                wrong("rules", "work only in Teleport's layout")
            }
            _ if self.src.layout() == DataLayout::Raw && !self.brake_kinds.is_empty() => {
                wrong("brake", "takes `kinds` only in Teleport's layout")
            }
            _ if self.brake.is_some() && fills_topic => {
                wrong("brake", "belongs to the pipeline that applies the topic")
            }
            _ if self.brake.is_some() && self.is_audit() => wrong(
                "brake",
                "does not work for audit events, of which the replica may keep more than the source",
            ),
            _ if has_backup && self.src.is_topic() => {
                wrong("backup", "belongs to the pipeline that fills the topic")
            }
            _ if has_backup && (!self.is_journaled() || self.journal.snapshot_every.is_none()) => {
                wrong(
                    "backup",
                    "needs the journal; set `enabled: true` and `snapshot_every: 24h` in `journal`",
                )
            }
            _ if self.parallel == 0 => wrong("parallel", "must be at least 1"),
            _ => Ok(()),
        }
    }

    /// Whether the pipeline runs from the `dst` of the file to its `src`.
    pub(crate) fn is_reversed(&self) -> bool {
        self.direction.source == ConfiguredSite::Dst
    }

    /// Returns the side of the file to which the pipeline writes.
    pub(crate) fn destination(&self) -> ConfiguredSite {
        self.direction.source.other()
    }

    /// Returns the name of the pipeline whose sites decide for this one.
    pub(crate) fn cluster_name(&self) -> &str {
        TopicPartition::pipeline(
            self.leader
                .as_ref()
                .map_or(&self.name, |leader| &leader.name),
        )
    }

    /// Whether the pipeline copies Teleport's audit events (`layout: audit`). Both sides then have the raw layout.
    pub fn is_audit(&self) -> bool {
        self.src.is_audit()
    }

    /// Whether the cluster is meant to fail over to the destination. Of a topic's partitions, the first stands for all.
    pub(crate) fn is_standby(&self) -> bool {
        let has_replica = self
            .dst
            .settings()
            .is_some_and(|dst| dst.layout() == DataLayout::Cluster && !dst.is_topic());
        has_replica
            && self.rules.profile.is_none()
            && self.src.slice().is_none_or(|slice| slice.index == 0)
    }

    /// Whether the pipeline reads its source through a journal.
    pub fn is_journaled(&self) -> bool {
        match self.journal.enabled {
            JournalEnablement::On => true,
            JournalEnablement::Off => false,
            JournalEnablement::Auto => {
                // After a crash, each lane continues from its own position. Only a journal repeats changes with the
                // positions that they had before.
                let lanes = matches!(self.lanes, LaneCount::Fixed(2..));
                // A reader keeps its journal when the pipeline that it was named after is removed.
                let is_shared =
                    self.shares.len() > 1 || (self.reader != self.name && !self.src.is_topic());
                // `promote --at` needs a cluster's history.
                let is_cluster = self.src.layout() == DataLayout::Cluster && !self.src.is_topic();
                self.src.traits().forgets
                    || lanes
                    || is_shared
                    || is_cluster
                    || self.is_member
                    || self.backup.is_some()
            }
        }
    }

    /// Returns whether the pipeline has the default name. Another configuration with the same `state_dir` may use that
    /// name, too.
    pub fn has_default_name(&self) -> bool {
        TopicPartition::pipeline(&self.name) == default_name(&*self.src, self.dst.settings())
    }
}

fn check_sides(
    src: &dyn EndpointSettings,
    dst: &dyn EndpointSettings,
) -> Result<(), ConfigMistake> {
    if (src.layout(), src.is_audit()) != (dst.layout(), dst.is_audit()) {
        return wrong("layout", "must be the same in `src` and `dst`");
    }
    if src.is_topic() && dst.is_topic() {
        return wrong(
            "dst",
            "cannot be a topic if `src` is one; use the original source as `src`",
        );
    }
    let has_topic = src.is_topic() || dst.is_topic();
    if src.layout() == DataLayout::Raw
        && !src.is_audit()
        && !has_topic
        && src.backend() != dst.backend()
    {
        let what = format!(
            "`src` and `dst` are of different types ({} and {}), but `layout: raw` copies only between two of the same \
             type; leave `layout` out to copy Teleport's items",
            src.backend(),
            dst.backend()
        );
        return Err(ConfigMistake::Sides("src", what));
    }
    if let Some(store) = src.same_store(dst) {
        let what = format!("`src` and `dst` are the same {store}; choose another destination");
        return Err(ConfigMistake::Sides("dst", what));
    }
    Ok(())
}

fn journal(section: &ConfigSection<'_>, mut journal: JournalConfig) -> Result<JournalConfig> {
    let Some(keys) = section.section("journal")? else {
        return Ok(journal);
    };
    let on = JournalEnablement::On;
    let off = JournalEnablement::Off;
    let words = [
        ("auto", JournalEnablement::Auto),
        ("true", on),
        ("false", off),
        ("on", on),
        ("off", off),
    ];
    journal.enabled = keys
        .choice("enabled", &words)?
        .unwrap_or(JournalEnablement::Auto);
    journal.max_bytes = keys
        .size("max_bytes", 64 << 20)?
        .unwrap_or(journal.max_bytes);
    journal.retain = keys.duration("retain")?.unwrap_or(journal.retain);
    journal.snapshot_every = interval(&keys, "snapshot_every", journal.snapshot_every)?;
    // Drop the `${…}` reference that the key came from, so that `check_journals` compares only the keys.
    journal.key = keys.text("key")?.map(SecretString::new);
    let old = keys.texts("old_keys")?.unwrap_or_default();
    journal.old_keys = old.into_iter().map(SecretString::new).collect();
    keys.finish()?;
    Ok(journal)
}

/// Reads a duration, or `never`.
fn interval(
    section: &ConfigSection<'_>,
    key: &'static str,
    usual: Option<Duration>,
) -> Result<Option<Duration>> {
    if section.is(key, "never") || section.is(key, 0) {
        return Ok(None);
    }
    Ok(section
        .duration(key)?
        .or(usual)
        .filter(|every| !every.is_zero()))
}

fn brake(
    section: &ConfigSection<'_>,
    usual: Option<DeletionThreshold>,
) -> Result<(Option<DeletionThreshold>, Vec<String>)> {
    let Some(keys) = section.section("brake")? else {
        return Ok((usual, Vec::new()));
    };
    let DeletionThreshold { percent, min_items } = DeletionThreshold::default();
    let threshold = DeletionThreshold {
        percent: keys
            .number("percent", 0, 100)?
            .map_or(percent, |percent| percent as u8),
        min_items: keys
            .number("min_items", 1, 1 << 40)?
            .map_or(min_items, i64::unsigned_abs),
    };
    let is_enabled = keys.boolean("enabled")?.unwrap_or(usual.is_some());

    let kinds = keys.texts("kinds")?.unwrap_or_default();
    let is_known =
        |name: &String| name.starts_with('/') || resource_name::kinds().any(|kind| kind == name);
    if !kinds.iter().all(is_known) {
        return Err(keys.wrong("kinds", "names an unknown kind; write it as `tctl` does, such as `lock`, or as a prefix of keys, such as `/locks/`"));
    }
    keys.finish()
        .map(|()| (is_enabled.then_some(threshold), kinds))
}

fn manage(
    section: &ConfigSection<'_>,
    mut manage: SourceSetupPermissions,
) -> Result<SourceSetupPermissions> {
    let Some(keys) = section.section("manage")? else {
        return Ok(manage);
    };
    manage.slot = keys.boolean("slot")?.unwrap_or(manage.slot);
    manage.publication = keys.boolean("publication")?.unwrap_or(manage.publication);
    manage.stream = keys.boolean("stream")?.unwrap_or(manage.stream);
    keys.finish()?;
    Ok(manage)
}

/// Returns the reason why a pipeline cannot have more than one lane, or `None` if it can.
fn one_lane(src: &dyn EndpointSettings, journal: &JournalConfig) -> Option<&'static str> {
    match journal.enabled {
        JournalEnablement::Off => {
            Some("must be 1, because `journal` says `enabled: false`; more lanes need the journal")
        }
        _ => src.traits().one_lane,
    }
}

fn lanes(section: &ConfigSection<'_>) -> Result<LaneCount> {
    if section.is("lanes", "auto") {
        return Ok(LaneCount::Auto);
    }
    // LIMIT: each lane is a connection and a thread. More than 64 would mostly wait for locks in the sink.
    let lanes = section.number("lanes", 1, 64);
    let lanes = lanes
        .map_err(|_| section.wrong("lanes", "must be `auto` or a whole number from 1 to 64"))?;
    Ok(lanes
        .and_then(|n| u16::try_from(n).ok())
        .map_or(LaneCount::Auto, LaneCount::Fixed))
}

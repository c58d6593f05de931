//! Reads the key `backup` of a pipeline.

use std::collections::BTreeSet;
use std::path::{Component, PathBuf};
use std::sync::Arc;

use driftless_backup::{BackupContentKind, BackupKeyring};
use driftless_core::error::{Error, Result};
use driftless_core::model::DatasetKind;
use driftless_core::yaml::ConfigSection;
use driftless_lifecycle::ConfiguredSite;
use driftless_objects::config_keys::ObjectEndpointSettings;
use driftless_objects::object_layout::ObjectLayout;

use crate::config::{
    AnyPipeline, Config, DestinationSettingsField, JournalEnablement, PipelineConfig,
};

/// Where a pipeline ships its journal.
#[derive(Clone, Debug)]
pub struct BackupConfig {
    /// The bucket or folder.
    pub location: ObjectEndpointSettings,
    /// The recipients, and for a reader their identities.
    pub keys: BackupKeyring,
    /// Files of this machine that belong to the cluster.
    pub files: Vec<PathBuf>,
    /// The rest of the cluster, if the pipeline has its state.
    pub(crate) members: Vec<BackupMemberConfig>,
    /// The files in which the recipients stand.
    pub(crate) recipient_files: Vec<PathBuf>,
}

/// Audit events or objects that go into the backup of their cluster's state.
#[derive(Clone, Debug)]
pub(crate) enum BackupMemberConfig {
    /// The pipeline as it is written.
    Events(Arc<AnyPipeline>),
    Objects(Arc<ObjectPipelineEndpoints>),
}

/// Where the objects of a pipeline are.
#[derive(Clone, Debug)]
pub(crate) struct ObjectPipelineEndpoints {
    pub name: String,
    pub src: ObjectEndpointSettings,
    pub dst: Option<ObjectEndpointSettings>,
}

impl BackupMemberConfig {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Events(pipeline) => &pipeline.name,
            Self::Objects(sides) => &sides.name,
        }
    }

    pub(crate) fn kind(&self) -> BackupContentKind {
        match self {
            Self::Events(_) => BackupContentKind::Events,
            Self::Objects(sides) => BackupContentKind::Objects(sides.src.layout),
        }
    }
}

impl ObjectPipelineEndpoints {
    /// Returns the store that the cluster uses while `primary` is its primary.
    pub(crate) fn at(&self, primary: ConfiguredSite) -> &ObjectEndpointSettings {
        self.dst
            .as_ref()
            .filter(|_| primary == ConfiguredSite::Dst)
            .unwrap_or(&self.src)
    }
}

/// Whether a pipeline stays out of its cluster's backup.
pub(in crate::config) fn is_declined(pipeline: &ConfigSection<'_>) -> bool {
    pipeline.is("backup", false)
}

/// Adds the audit pipelines, except those that have `declined`, and `objects` to the backup of the file's only cluster.
///
/// # Errors
/// Config, if one without a destination finds no such backup.
pub(in crate::config) fn enroll_members(
    config: &mut Config,
    objects: Vec<ObjectPipelineEndpoints>,
    declined: &[String],
) -> Result<()> {
    let states: Vec<_> = config
        .sources()
        .filter(|one| one.src.dataset() == DatasetKind::Cluster && !one.src.is_topic())
        .collect();
    let state = states
        .iter()
        .find(|one| one.backup.is_some() && states.iter().all(|other| other.src.equals(&*one.src)));
    let Some(state) = state else {
        let of_rows = config
            .backup_pipelines
            .iter()
            .filter(|one| one.backup.is_none())
            .map(|one| &one.name);
        let of_objects = objects
            .iter()
            .filter(|one| one.dst.is_none())
            .map(|one| &one.name);
        return of_rows.chain(of_objects).next().map_or(Ok(()), |name| {
            Err(Error::config(format!(
                "pipeline `{name}` has no `dst`, and the file has not exactly one cluster with a \
         `backup`; add one of them"
            )))
        });
    };

    config
        .pipelines
        .iter_mut()
        .for_each(|one| one.enroll(declined));
    config
        .backup_pipelines
        .iter_mut()
        .for_each(|one| one.enroll(declined));
    let events = config
        .sources()
        .filter(|one| one.is_member)
        .map(|one| BackupMemberConfig::Events(one.into()));
    let members: Vec<_> = events
        .chain(
            objects
                .into_iter()
                .map(|one| BackupMemberConfig::Objects(one.into())),
        )
        .collect();

    let mut names = BTreeSet::new();
    if let Some(name) = members
        .iter()
        .map(BackupMemberConfig::name)
        .find(|name| !names.insert(*name))
    {
        return Err(Error::config(format!(
            "two pipelines are called `{name}`; give each a `name` of its own"
        )));
    }

    let with_replica = config
        .pipelines
        .iter_mut()
        .map(|one| (&one.name, &mut one.backup));
    let without = config
        .backup_pipelines
        .iter_mut()
        .map(|one| (&one.name, &mut one.backup));
    if let Some((_, Some(backup))) = with_replica
        .chain(without)
        .find(|(name, _)| **name == state.name)
    {
        backup.members = members;
    }
    Ok(())
}

impl<D: DestinationSettingsField> PipelineConfig<D> {
    /// Makes the first pipeline of an audit log a member, unless it has a backup of its own.
    fn enroll(&mut self, declined: &[String]) {
        let is_first = self.shares.first().is_none_or(|first| *first == self.name);
        if self.is_audit() && is_first && self.backup.is_none() && !declined.contains(&self.name) {
            // The backup needs only the journal's changes.
            if self.journal.enabled == JournalEnablement::Auto && !self.is_journaled() {
                self.journal.snapshot_every = None;
            }
            self.is_member = true;
        }
    }
}

impl BackupConfig {
    /// Returns the backup at `uri`, without files.
    ///
    /// # Errors
    /// Config, if `uri` names no bucket or folder.
    pub fn new(uri: &str, keys: BackupKeyring) -> Result<Self> {
        let wrong = |why| Error::config(format!("cannot open the backup: its URI {why}"));
        Ok(Self {
            location: ObjectEndpointSettings::parse(uri, ObjectLayout::Backup).map_err(wrong)?,
            keys,
            files: Vec::new(),
            members: Vec::new(),
            recipient_files: Vec::new(),
        })
    }
}

pub(in crate::config) fn read(pipeline: &ConfigSection<'_>) -> Result<Option<BackupConfig>> {
    if is_declined(pipeline) {
        return Ok(None);
    }
    let Some(section) = pipeline.section("backup")? else {
        return Ok(None);
    };
    let expected = "1 to 32 recipients (age1…) from `driftless init --backup-to` or `age-keygen`";
    let recipients = section
        .texts("recipients")?
        .ok_or_else(|| section.missing("recipients", expected))?;
    let keys = BackupKeyring::of_recipients(&recipients)
        .ok_or_else(|| section.wrong("recipients", format!("must be {expected}")))?;
    let files: Vec<_> = section
        .texts("files")?
        .into_iter()
        .flatten()
        .map(PathBuf::from)
        .collect();
    if files.iter().any(|file| {
        file.is_relative() || file.components().any(|part| part == Component::ParentDir)
    }) {
        return Err(section.wrong("files", "must be absolute paths without `..`"));
    }
    Ok(Some(BackupConfig {
        recipient_files: recipient_files(&section),
        location: ObjectEndpointSettings::read_location(section, ObjectLayout::Backup)?,
        keys,
        files,
        members: Vec::new(),
    }))
}

fn recipient_files(section: &ConfigSection<'_>) -> Vec<PathBuf> {
    let written = section
        .own("recipients")
        .map(|node| node.value.json())
        .unwrap_or_default();
    let texts = written
        .as_array()
        .map_or(std::slice::from_ref(&written), Vec::as_slice);
    let file = |text: &str| match text.strip_prefix("${") {
        Some(reference) => Some(PathBuf::from(
            reference.strip_prefix("file:")?.strip_suffix('}')?,
        )),
        None => Some(PathBuf::from(section.context.file)),
    };
    texts
        .iter()
        .filter_map(|text| file(text.as_str()?))
        .collect()
}

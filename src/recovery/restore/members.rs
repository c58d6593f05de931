//! Decides where the audit events and the recordings of a backup go, and restores them.
//!
//! Each goes to the first of these places: the URI that the operator has named; the address that a site of the cluster
//! has for it; the `data_dir` of the restored server.

use std::path::Path;
use std::sync::Arc;

use driftless_backup::{BackupContentKind, BackupEntryManifest};
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::DatasetKind;
use driftless_core::page_reader::any_row;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_lifecycle::ConfiguredSite;
use driftless_objects::config_keys::ObjectEndpointSettings;
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::init::{BackedUpTeleportConfig, RestoredLocation, default_log_of, side_of};
use futures_util::TryStreamExt as _;
use tokio_util::sync::CancellationToken;

use super::member_writer::{MemberRestoreTarget, open_log};
use super::request::{RestoreEvent, RestoreObserver, RestoreRequest};
use crate::backup::uncovered;
use crate::config::{BackupConfig, BackupMemberConfig, Config, generated_destination};
use crate::pipeline::progress_probe::answer_within;

/// The audit logs and recordings of a backup.
#[derive(Default)]
pub(super) struct PlannedMembers(pub Vec<PlannedMember>);

pub(super) struct PlannedMember {
    pub name: String,
    pub kind: BackupContentKind,
    /// `None` if it is not restored.
    pub to: Option<(RestoredLocation, MemberRestoreTarget)>,
}

impl PlannedMember {
    pub(super) fn is_recordings(&self) -> bool {
        self.kind == BackupContentKind::Objects(ObjectLayout::Recordings)
    }

    fn option(&self) -> &'static str {
        if self.is_recordings() {
            "--to-recordings"
        } else {
            "--to-audit"
        }
    }

    fn open_uri(&self, uri: &str, config: &Config) -> Result<MemberRestoreTarget> {
        let target = match self.kind {
            BackupContentKind::Events => side_of(uri, DatasetKind::Audit)
                .and_then(|keys| generated_destination(&keys, config.timing))
                .map(MemberRestoreTarget::Events),
            BackupContentKind::Objects(layout) => ObjectEndpointSettings::parse(uri, layout)
                .map(|to| MemberRestoreTarget::Objects(to.into()))
                .map_err(|why| Error::config(format!("it {why}"))),
        };
        target.map_err(|error| error.during(format!("read `{}`", self.option())))
    }
}

impl PlannedMembers {
    /// Lists the members of the backup whose `newest` entry this is, with the destinations that `request` names.
    pub(super) fn of(
        newest: &BackupEntryManifest,
        has_teleport_config: bool,
        with_staged_paths: impl Fn(&str) -> String,
        request: &RestoreRequest,
        config: &Config,
    ) -> Result<Self> {
        let origin = &newest.origin;
        let lacking = uncovered(
            &Vec::from_iter(origin.members.values().copied()),
            has_teleport_config,
        );
        if origin.dataset == DatasetKind::Cluster && !lacking.is_empty() {
            tracing::warn!("this backup lacks {}", lacking.join(", and "));
        }

        let mut audit = request.to_audit.iter();
        let mut recordings = request.to_recordings.iter();
        let mut members = Vec::new();
        for (name, kind) in &origin.members {
            let mut member = PlannedMember {
                name: name.clone(),
                kind: *kind,
                to: None,
            };
            let uri = if member.is_recordings() {
                recordings.next()
            } else {
                audit.next()
            };
            if let Some(uri) = uri {
                let target = member.open_uri(&with_staged_paths(uri), config)?;
                member.to = Some((RestoredLocation::Uri(uri.clone()), target));
            }
            members.push(member);
        }

        let unused = audit.next().map(|_| "--to-audit");
        match unused.or(recordings.next().map(|_| "--to-recordings")) {
            Some(option) => Err(Error::config(format!(
                "cannot use `{option}`: the backup has nothing to write there"
            ))
            .with_remedy("See what it has", "driftless backup ls")),
            None => Ok(Self(members)),
        }
    }

    /// Gives the members without a destination the stores that `configured` names for `site`. If the cluster `may_move`
    /// to other stores, leaves out those that were lost with their servers.
    pub(super) async fn keep_addresses(
        &mut self,
        config: &Config,
        configured: &BackupConfig,
        site: ConfiguredSite,
        may_move: bool,
    ) {
        for written in &configured.members {
            let is_it = |member: &&mut PlannedMember| {
                member.name == written.name() && member.kind == written.kind()
            };
            let Some(member) = self
                .0
                .iter_mut()
                .find(is_it)
                .filter(|member| member.to.is_none())
            else {
                continue;
            };

            let target = store_at(written, site);
            if may_move
                && let Err(error) =
                    answer_within(config.timing.limits.answer, probe(config, &target)).await
            {
                tracing::warn!(%error, "{} cannot go back to its old address, so it moves into `data_dir`", member.name);
                continue;
            }
            member.to = Some((RestoredLocation::Unchanged, target));
        }

        // Teleport writes each event to all of its logs, and does not start without one of them.
        let is_log = |member: &PlannedMember| member.kind == BackupContentKind::Events;
        let is_configured = |member: &PlannedMember| {
            configured
                .members
                .iter()
                .any(|one| one.name() == member.name)
        };
        if may_move
            && self
                .0
                .iter()
                .any(|member| is_log(member) && is_configured(member) && member.to.is_none())
        {
            for log in self.0.iter_mut().filter(|member| is_log(member)) {
                log.to
                    .take_if(|(location, _)| *location == RestoredLocation::Unchanged);
            }
        }
    }

    /// Sends the audit events and the recordings into the `data_dir` of the server below `root`, unless one of their
    /// kind has another destination.
    pub(super) fn move_into_data_dir(
        &mut self,
        config: &Config,
        teleport: &BackedUpTeleportConfig,
        root: &Path,
    ) -> Result<()> {
        for kind in [
            BackupContentKind::Events,
            BackupContentKind::Objects(ObjectLayout::Recordings),
        ] {
            let mut of_kind =
                Vec::from_iter(self.0.iter_mut().filter(|member| member.kind == kind));
            if of_kind.iter().any(|member| member.to.is_some()) {
                continue;
            }
            let Some(member) = of_kind.first_mut() else {
                continue;
            };

            let target = if member.is_recordings() {
                member.open_uri(&teleport.local_recordings(root), config)?
            } else {
                let keys = default_log_of(&teleport.data_dir(root));
                MemberRestoreTarget::Events(generated_destination(&keys, config.timing)?)
            };
            member.to = Some((RestoredLocation::DataDir, target));
        }
        Ok(())
    }

    /// Whether any member is restored.
    pub(super) fn has_any(&self) -> bool {
        self.0.iter().any(|member| member.to.is_some())
    }

    /// Returns where `member` goes: to its own destination, or else to that of another one of its kind. A pipeline that
    /// was renamed has a member under each name, and either may have what the other lacks.
    fn destination_of<'m>(&'m self, member: &'m PlannedMember) -> Option<&'m MemberRestoreTarget> {
        let mut of_its_kind = self.0.iter().filter(|other| other.kind == member.kind);
        let shared = of_its_kind.find_map(|other| other.to.as_ref());
        member.to.as_ref().or(shared).map(|(_, target)| target)
    }

    /// Restores the members of `backup`. One that fails does not stop the others. Returns what is still missing.
    pub(super) async fn restore(
        &self,
        config: &Config,
        backup: &BackupConfig,
        is_dry_run: bool,
        observer: &mut impl RestoreObserver,
        stop: &CancellationToken,
    ) -> Result<Vec<String>> {
        let repository = backup.open()?;
        let mut failures = Vec::new();
        for member @ PlannedMember { name, .. } in &self.0 {
            let Some(target) = self.destination_of(member) else {
                tracing::warn!(
                    "{name} is in the backup, and was not restored; `{} URI` restores it, also without `--to`",
                    member.option()
                );
                continue;
            };
            let place = target.place(config)?;
            if is_dry_run {
                observer.report(RestoreEvent::MemberPlanned(name, &place))?;
                continue;
            }

            failpoint::reach("restore-member");
            tracing::info!("restoring {name} to {place}; the cluster may start meanwhile");
            let restoring = waiting(
                format!("the restore of {name}"),
                Box::pin(target.restore(config, &repository, name)),
            );
            match stop.run_until_cancelled(restoring).await {
                Some(Ok(done)) => {
                    done.warnings
                        .iter()
                        .for_each(|what| tracing::warn!("{name}: {what}"));
                    observer.report(RestoreEvent::Member(&done, &place))?;
                    failures.extend(done.missing.iter().map(|what| format!("{name}: {what}")));
                }
                Some(Err(error)) => failures.push(format!("{name}: {error}")),
                None => failures.push(format!("{name}: stopped before it was complete")),
            }
        }
        Ok(failures)
    }
}

/// Returns the store that the configuration has for `member` at `site`.
fn store_at(member: &BackupMemberConfig, site: ConfiguredSite) -> MemberRestoreTarget {
    match member {
        BackupMemberConfig::Objects(sides) => {
            MemberRestoreTarget::Objects(sides.at(site).clone().into())
        }
        BackupMemberConfig::Events(pipeline) => {
            let replica = pipeline
                .dst
                .as_ref()
                .filter(|_| site == ConfiguredSite::Dst);
            MemberRestoreTarget::Events(Arc::clone(replica.unwrap_or(&pipeline.src)))
        }
    }
}

/// Returns whether the store of `target` has any event or object. Fails if a restore could not write there.
async fn probe(config: &Config, target: &MemberRestoreTarget) -> Result<bool> {
    match target {
        MemberRestoreTarget::Objects(settings) => {
            let store = driftless_objects::open(settings)?;
            if store.exists().await? {
                return Ok(store.list("", "").try_next().await?.is_some());
            }
            // A restore creates a folder, but no bucket.
            if settings.uri.starts_with("file:") {
                return Ok(false);
            }
            Err(Error::config(format!("{settings} does not exist")))
        }
        MemberRestoreTarget::Events(settings) => {
            let log = open_log(config, "audit", settings)?;
            if let Some(database) = &log.database
                && !database.exists().await?
            {
                return Ok(false);
            }
            any_row(&*log.store, |_| Ok(true)).await
        }
    }
}

/// Fails if `site` has lost files, audit events or recordings that only `backup` has, which cannot be read.
pub(super) async fn refuse_missing_parts(
    config: &Config,
    backup: &BackupConfig,
    site: ConfiguredSite,
) -> Result<()> {
    let mut missing = Vec::new();
    if site == ConfiguredSite::Src {
        let lost = backup
            .files
            .iter()
            .filter(|file| matches!(file.try_exists(), Ok(false)));
        missing.extend(lost.map(|file| file.display().to_string()));
    }

    let repository = backup.open()?;
    for member in &backup.members {
        let is_lost = async {
            let is_empty = !probe(config, &store_at(member, site)).await?;
            Ok(is_empty
                && repository
                    .member(member.name(), member.kind())?
                    .has_contents()
                    .await?)
        };
        // A store or a bucket that does not answer must not block the recovery of the state.
        if let Ok(true) = answer_within(config.timing.limits.answer, Box::pin(is_lost)).await {
            missing.push(format!("the contents of `{}`", member.name()));
        }
    }

    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot restore the whole cluster from the journal, which has only its state; only the backup has {}",
        missing.join(", ")
    ))
    .with_remedy("To restore everything, add", "--identity FILE")
    .with_remedy("To restore only the state, add", "--accept-risk"))
}

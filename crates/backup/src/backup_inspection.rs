//! Lists and verifies a backup. Both work with the recipients alone; only an identity also checks the contents.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::error::Result;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use serde::Serialize;

use crate::backup_download::BackupLogSearch;
use crate::backup_repository::{
    BackupLogObject, BackupRepository, HEADERS, RECENT, before, unusable,
};
use crate::download_plan::RestoreWindow;
use crate::manifest_format::{
    BackupContentKind, BackupEntryManifest, CompleteBackupSnapshot, entry_name, entry_number,
    part_name, snapshot_of,
};

/// A snapshot, as the bucket lists it. Its writer may not have finished it.
#[derive(Debug, Serialize)]
pub struct ListedBackupSnapshot {
    /// The folder of its parts.
    pub name: String,
    /// Its time, rounded up to a second.
    pub time: Timestamp,
    /// Bytes of its parts.
    pub bytes: u64,
}

/// What [`BackupRepository::verify`] has found.
#[derive(Debug, Default, Serialize)]
pub struct BackupVerifyReport {
    /// Number of entries.
    pub entries: u64,
    /// Number of snapshots.
    pub snapshots: usize,
    /// Number of entries or objects of each member.
    pub members: BTreeMap<String, u64>,
    /// Whether the objects were decrypted.
    pub decrypted: bool,
    /// The last moment that a restore can prove.
    pub complete: Option<Timestamp>,
    /// A sentence for each object that is missing or damaged.
    pub damage: Vec<String>,
    /// A sentence for each sign of tampering that has done no harm.
    pub warnings: Vec<String>,
}

impl BackupRepository {
    /// Returns the newest entry, and the snapshots, the oldest first.
    ///
    /// # Errors
    /// Config, if there is no backup for these keys. Those of the bucket.
    pub async fn list(&self) -> Result<(BackupEntryManifest, Vec<ListedBackupSnapshot>)> {
        let parts = self.parts().await?;
        let newest = self
            .newest_among(&parts)
            .await?
            .ok_or_else(|| self.empty())?;
        let listed = stream::iter(parts).map(|(name, parts)| async move {
            let time = snapshot_of(&name)
                .and_then(|(_, time)| Timestamp::from_second(time.as_second() + 1).ok());
            let bytes = parts.iter().map(|part| part.size).sum();
            self.header(parts[0].clone()).await.map(|header| {
                header
                    .and(time)
                    .map(|time| ListedBackupSnapshot { name, time, bytes })
            })
        });
        Ok((
            newest,
            listed
                .buffered(HEADERS)
                .try_collect::<Vec<_>>()
                .await?
                .into_iter()
                .flatten()
                .collect(),
        ))
    }

    /// Returns the newest entry that `run` has written for production, unless many others follow it.
    ///
    /// # Errors
    /// Config, if the backup is for other keys. Those of the bucket.
    pub async fn last_shipped(&self) -> Result<Option<BackupEntryManifest>> {
        let mut newest_first = Vec::<BackupEntryManifest>::new();
        self.walk_back(&self.parts().await?, 1, |entry, _| {
            let is_shipped = entry.resume.is_some();
            newest_first.push(entry);
            !is_shipped && newest_first.len() < RECENT
        })
        .await?;

        let source = |entry: &BackupEntryManifest| entry.origin.sites.first().cloned();
        let production = newest_first.first().and_then(source);
        Ok(newest_first
            .pop()
            .filter(|entry| entry.resume.is_some() && source(entry) == production))
    }

    /// Checks every object, or those from the last snapshot before `since` on. What has expired at the beginning of the
    /// backup is no damage.
    ///
    /// # Errors
    /// As [`BackupRepository::list`].
    pub async fn verify(&self, since: Option<Timestamp>) -> Result<BackupVerifyReport> {
        // A name has whole seconds.
        let parts = self.parts().await?;
        let starts = parts.keys().filter_map(|name| snapshot_of(name));
        // The names are in the order of the chain. A clock may have been behind for a later one.
        let first = starts
            .take_while(|(_, time)| Some(time.as_second()) < since.map(Timestamp::as_second))
            .max_by_key(|(number, time)| (*time, *number))
            .map_or(1, |(number, _)| number);

        let horizon = self
            .horizon()
            .await?
            .filter(|horizon| horizon.number > first);
        let (mut report, newest) = self
            .verify_state(horizon.map_or(first, |horizon| horizon.number))
            .await?;
        if let Some(horizon) = horizon
            && self
                .log_until("", horizon.number)
                .try_next()
                .await?
                .is_some()
        {
            report.warnings.push(format!(
                "a prune up to {} has not finished; what it has left is not checked",
                horizon.time
            ));
        }

        for (name, kind) in newest.iter().flat_map(|newest| &newest.origin.members) {
            let member = self.member(name, *kind)?;
            let found = match kind {
                _ if !member.store.exists().await? => BackupVerifyReport {
                    damage: vec!["it is missing".to_owned()],
                    ..BackupVerifyReport::default()
                },
                BackupContentKind::Events => member.verify_events(since).await?,
                BackupContentKind::Objects(layout) => member.verify_objects(*layout, since).await?,
            };

            let named = |what| format!("members/{name}: {what}");
            report.damage.extend(found.damage.into_iter().map(named));
            report
                .warnings
                .extend(found.warnings.into_iter().map(named));
            report.members.insert(name.clone(), found.entries);
        }
        Ok(report)
    }

    /// Checks the entries and snapshots from the number `first` on. Also returns the newest entry with a snapshot.
    pub(crate) async fn verify_state(
        &self,
        first: u64,
    ) -> Result<(BackupVerifyReport, Option<BackupEntryManifest>)> {
        let mut search = BackupLogSearch::new(self, RestoreWindow::default()).await?;
        let mut report = BackupVerifyReport {
            decrypted: self.keys.can_read(),
            ..BackupVerifyReport::default()
        };
        let snapshots = self
            .verify_log(&search.id, &before(first), &mut report)
            .await?;

        let mut damaged = BTreeSet::new();
        // A writer may have added some meanwhile.
        search.parts = self.parts().await?;
        for (snapshot, index) in snapshots
            .values()
            .flat_map(|one| (0..one.parts).map(move |index| (one, index)))
        {
            let name = part_name(&snapshot.name, index);
            let harm = match search.part(snapshot, index) {
                None => "missing",
                Some(object) if object.obstacle.is_some() => {
                    report.damage.push(unusable(&object));
                    damaged.insert(snapshot.name.clone());
                    continue;
                }
                Some(object) => {
                    report
                        .warnings
                        .extend(object.has_later_versions.then(|| overwritten(&name)));
                    match self.header(object).await? {
                        Some(header) if self.check(&header).await?.is_some() => continue,
                        _ => "damaged",
                    }
                }
            };
            report.damage.push(format!("{name} is {harm}"));
            damaged.insert(snapshot.name.clone());
        }
        report.snapshots = snapshots.len();
        search.catalog.damaged_snapshots = damaged;
        let newest = self.newest_among(&search.parts).await?;
        search.catalog.timeline = newest.as_ref().map(BackupEntryManifest::timeline);
        search.read().await?;
        report.damage.extend(
            search
                .orphan()
                .await?
                .map(|name| format!("the entries before {name} are missing")),
        );
        let plan = search.catalog.plan(RestoreWindow::default());
        if report.damage.is_empty() && plan.as_ref().is_some_and(|plan| plan.falls_short) {
            report
                .damage
                .push("the snapshot of the newest entries is missing".to_owned());
        }
        report.complete = plan.and_then(|plan| plan.last.complete);
        report.damage.extend(
            report
                .complete
                .is_none()
                .then(|| "no snapshot of the newest timeline can be restored".to_owned()),
        );

        Ok((report, newest))
    }

    /// Checks the chain after the name `after`, and returns the snapshots that begin within it.
    async fn verify_log(
        &self,
        id: &str,
        after: &str,
        report: &mut BackupVerifyReport,
    ) -> Result<BTreeMap<String, CompleteBackupSnapshot>> {
        let mut log = self.entries(Some(id), self.log(after));
        let mut snapshots = BTreeMap::new();
        let mut first = None;
        let mut last = None::<(u64, String)>;
        let mut damaged = BTreeSet::new();
        while let Some(logged) = log.try_next().await? {
            let (entry, header, hash) = match logged {
                BackupLogObject::Entry(entry, header, hash) => (entry, header, hash),
                BackupLogObject::Foreign(what) => {
                    report.warnings.push(what);
                    continue;
                }
                BackupLogObject::Unreadable(object) => {
                    damaged.extend(entry_number(&object.name));
                    report.damage.push(unusable(&object));
                    continue;
                }
            };
            let name = &header.object.name;
            let first = *first.get_or_insert(entry.number);
            report.entries += 1;
            report
                .warnings
                .extend(header.object.has_later_versions.then(|| overwritten(name)));
            if let Some((number, _)) = entry
                .previous
                .as_ref()
                .filter(|_| entry.number > first && entry.previous != last)
                && !damaged.contains(number)
            {
                report.damage.push(format!(
                    "{} is missing, or not what {name} continues",
                    entry_name(*number)
                ));
            }
            if hash.is_none() {
                damaged.insert(entry.number);
                report.damage.push(format!("{name} is damaged"));
            }
            last = hash.map(|hash| (entry.number, hash)).or(last);
            snapshots.extend(
                entry
                    .snapshot
                    .filter(|one| one.start.number >= first)
                    .map(|one| (one.name.clone(), one)),
            );
        }
        Ok(snapshots)
    }
}

fn overwritten(name: &str) -> String {
    format!("{name} was overwritten; driftless reads its oldest version")
}

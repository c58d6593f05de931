//! Gives each store of a cluster a destination. If a store gets none, the plan says why and what to do.
//!
//! The option for one backend, such as `--to-audit`, has priority. `--standby` provides the other destinations.

use driftless_core::error::{Error, Result};
use driftless_core::model::EventRetention;

use super::store_description::ACTIVE_ACTIVE;
use crate::init::cluster_stores::ClusterStores;
use crate::init::ordered_yaml_map::OrderedYamlMap;
use crate::init::store_description::{ClusterDataKind, NEW_TABLE, RETENTION, StoreDescription};
use crate::init::store_uri::StoreUri;
use crate::init::{InitRequest, other_region};

/// The value of `--standby`.
pub(super) enum StandbyLocation {
    Region(String),
    /// The standby cluster, or a folder with the layout of a `data_dir`.
    Cluster(Box<ClusterStores>),
}

/// The pipelines of the new configuration. There is at least one.
#[derive(Default)]
pub(super) struct ConfigPlan {
    /// The stores that have a backup and no replica.
    pub(super) backed_up: Vec<BackupOnlyPipeline>,
    has_backup: bool,
    /// Whether any option names a destination.
    wants_replica: bool,
    pub(super) pipelines: Vec<PlannedPipeline>,
    /// One sentence for each store that no pipeline copies.
    pub(super) not_copied: Vec<String>,
    /// The value of `--standby`, if it is a region.
    region: Option<String>,
    /// The URIs of `--to-audit` that name Athena.
    pub(super) athena: Vec<StoreUri>,
}

/// A pipeline without a destination.
pub(super) struct BackupOnlyPipeline {
    pub(super) name: String,
    pub(super) part: ClusterDataKind,
    pub(super) layout: &'static str,
    pub(super) src: StoreDescription,
}

impl BackupOnlyPipeline {
    /// See [`PlannedPipeline::needs_stream`].
    pub(super) fn needs_stream(&self) -> bool {
        self.part == ClusterDataKind::Audit && matches!(self.src, StoreDescription::DynamoDb(_))
    }
}

pub(super) struct PlannedPipeline {
    pub(super) name: String,
    pub(super) part: ClusterDataKind,
    /// The value of `layout` on both sides.
    pub(super) layout: &'static str,
    pub(super) src: StoreDescription,
    pub(super) dst: StoreDescription,
    /// Settings that the operator must look at.
    pub(super) notes: Vec<String>,
}

impl PlannedPipeline {
    /// Fails if Teleport could not log in to the destination, because the URI lacks the options for it.
    fn check_login(&self) -> Result<()> {
        const CLOUD_SQL: Option<&str> = Some("gcp-cloudsql");
        let StoreDescription::Postgres(dst) = &self.dst else {
            return Ok(());
        };
        let unsaid = match &self.src {
            StoreDescription::Postgres(src) if !dst.has("auth_mode") => src.str("auth_mode"),
            _ => None,
        };
        if unsaid == Some("azure") {
            return Err(Error::config(format!(
                "cannot use `{}`: the cluster logs in through Azure; end the URI with `#auth_mode=azure`, or with \
                 `#auth_mode=` for a password",
                self.part.option()
            )));
        }
        if unsaid == CLOUD_SQL
            || (dst.str("auth_mode") == CLOUD_SQL && dst.get("gcp_connection_name").is_none())
        {
            return Err(Error::config(format!(
                "cannot use `{}`: Teleport finds Cloud SQL by its connection name; end the URI with \
                 `#auth_mode=gcp-cloudsql&gcp_connection_name=PROJECT:REGION:INSTANCE`, or with `#auth_mode=` for a \
                 password",
                self.part.option()
            )));
        }
        Ok(())
    }

    /// Whether the source is a DynamoDB table of audit events. Teleport does not turn on DynamoDB Streams for it.
    pub(super) fn needs_stream(&self) -> bool {
        self.part == ClusterDataKind::Audit && matches!(self.src, StoreDescription::DynamoDb(_))
    }
}

impl ConfigPlan {
    pub(super) fn new(
        cluster: &ClusterStores,
        to: Option<&StandbyLocation>,
        request: &InitRequest<'_>,
    ) -> Result<Self> {
        let (region, standby) = match to {
            Some(StandbyLocation::Region(region)) if cluster.region.as_ref() == Some(region) => {
                return Err(Error::config(
                    "cannot use `--standby`: the cluster is in that region; name another one",
                ));
            }
            Some(StandbyLocation::Region(region)) => (Some(region.clone()), None),
            Some(StandbyLocation::Cluster(standby)) => (None, Some(standby)),
            None => (None, None),
        };
        let default_region = region
            .as_ref()
            .or(standby.and_then(|standby| standby.region.as_ref()));
        let storage = OrderedYamlMap::default()
            .set_text("region", default_region.cloned().unwrap_or_default());
        let option = |part, uri: &str| from_option(part, uri, &storage);
        let mut plan = Self {
            region,
            has_backup: request.backup.is_some(),
            wants_replica: request
                .standby
                .or(request.to_state)
                .or(request.to_recordings)
                .is_some()
                || !request.to_audit.is_empty(),
            ..Self::default()
        };

        if request.to_state.is_some_and(|to| !to.contains("://")) {
            return Err(Error::config(
                "cannot read `--to`: it must be the URI of a backend; for a region, a folder or the standby's file, use \
                 `--standby`",
            ));
        }
        let state = request
            .to_state
            .map(|uri| option(ClusterDataKind::State, uri))
            .transpose()?;
        let state = state
            .map(|dst| inherit(dst, &cluster.state))
            .or(standby.map(|standby| standby.state.clone()));
        plan.add(
            "state",
            ClusterDataKind::State,
            "teleport",
            &cluster.state,
            state,
        );
        if let StoreDescription::Unsupported(name) = &cluster.state {
            if !ACTIVE_ACTIVE.contains(&name.as_str()) {
                return Err(Error::config(format!(
                    "cannot protect this cluster: its `storage.type` is {name}, and driftless reads only dynamodb, etcd, \
                     firestore, postgresql and sqlite"
                )));
            }
            if plan.has_backup {
                return Err(Error::config(format!(
                    "cannot use `--backup-to`: driftless cannot read {name}"
                )));
            }
        } else if request.standby.is_some() && plan.pipelines.is_empty() && !plan.has_backup {
            // A replica of the events and recordings alone brings no cluster back.
            return Err(Error::config(format!(
                "cannot write a configuration: {}",
                plan.not_copied.join("; ")
            )));
        }

        // With SQLite, driftless runs in the auth server's pod. Otherwise it has a pod of its own.
        let is_apart =
            cluster.chart.is_some() && !matches!(cluster.state, StoreDescription::Sqlite(_));
        let mut reachable = |store: &StoreDescription,
                             part: ClusterDataKind,
                             is_asked_for: bool| {
            let is_folder = matches!(store, StoreDescription::Files(_))
                || matches!(store, StoreDescription::Objects(uri) if uri.scheme == "file");
            let is_reachable = is_asked_for || !(is_apart && is_folder);
            if !is_reachable {
                plan.not_copied.push(format!(
                    "not copied: {part} in {}, because only the auth server's pod has that folder; store them outside the \
                     pod, or run driftless as its sidecar and add `{}`",
                    store.name(),
                    part.option()
                ));
            }
            is_reachable
        };
        let mut logs_to_copy = cluster.audit.clone();
        logs_to_copy
            .retain(|log| reachable(log, ClusterDataKind::Audit, !request.to_audit.is_empty()));
        let copies_recordings = reachable(
            &cluster.recordings,
            ClusterDataKind::Recordings,
            request.to_recordings.is_some(),
        );

        let audit = request
            .to_audit
            .iter()
            .map(|uri| option(ClusterDataKind::Audit, uri))
            .collect::<Result<_>>()?;
        // The standby's file is made from the cluster's, and keeps its `audit_events_uri`.
        let keeps_uris = standby.is_some_and(|one| one.config.is_null())
            && cluster.audit[0].data_dir().is_none();
        let logs = standby
            .iter()
            .flat_map(|standby| &standby.audit)
            .map(|log| match log.data_dir() {
                Some(folder) if keeps_uris => StoreDescription::Files(
                    OrderedYamlMap::default().set_text("path", format!("{folder}/log")),
                ),
                _ => log.clone(),
            });
        plan.add_audit(&logs_to_copy, audit, logs.collect())?;

        let recordings = request
            .to_recordings
            .map(|uri| option(ClusterDataKind::Recordings, uri))
            .transpose()?;
        let recordings = recordings
            .map(|dst| with_project(dst, &cluster.recordings))
            .transpose()?;
        let recordings = recordings.or(standby.map(|standby| standby.recordings.clone()));
        if copies_recordings {
            plan.add(
                "recordings",
                ClusterDataKind::Recordings,
                "recordings",
                &cluster.recordings,
                recordings,
            );
        }

        plan.pipelines
            .iter()
            .try_for_each(PlannedPipeline::check_login)?;
        if plan.pipelines.is_empty() && plan.backed_up.is_empty() {
            return Err(Error::config(format!(
                "cannot write a configuration: {}",
                plan.not_copied.join("; ")
            )));
        }
        Ok(plan)
    }

    fn add_audit(
        &mut self,
        sources: &[StoreDescription],
        mut options: Vec<StoreDescription>,
        mut standby: Vec<StoreDescription>,
    ) -> Result<()> {
        let mut chosen = vec![None; sources.len()];
        assign(sources, &mut options, &mut chosen, inherit);
        if let Some(unused) = options.first() {
            let name = unused.name();
            return Err(Error::config(format!(
                "cannot use `--to-audit`: the cluster has no further audit backend to copy to {name}; {AUDIT_ROUTES}"
            )));
        }
        assign(sources, &mut standby, &mut chosen, |dst, _| dst);
        // Also number the stores without a destination, so that adding a destination later renames no pipeline.
        let mut number = 0;
        for (src, dst) in sources.iter().zip(chosen) {
            number += usize::from(!matches!(src, StoreDescription::Unsupported(_)));
            let name = if number == 1 {
                "audit".to_owned()
            } else {
                format!("audit-{number}")
            };
            match src {
                StoreDescription::Athena { .. } => self.add_athena(&name, src, dst.as_ref()),
                _ => self.add(&name, ClusterDataKind::Audit, "audit", src, dst),
            }
        }
        Ok(())
    }

    /// Adds one pipeline for each of Athena's two locations in S3.
    fn add_athena(&mut self, name: &str, src: &StoreDescription, dst: Option<&StoreDescription>) {
        let locations = |store: Option<&StoreDescription>| match store {
            Some(StoreDescription::Athena {
                events,
                large_events,
                ..
            }) => [Some(events.clone()), large_events.clone()],
            _ => [None, None],
        };
        if let Some(StoreDescription::Athena { uri, .. }) = dst
            && uri.scheme == "athena"
        {
            self.athena.push(StoreUri::clone(uri));
        }
        let layouts = self.pipelines.iter().map(|one| one.layout);
        let is_first = layouts
            .chain(self.backed_up.iter().map(|one| one.layout))
            .all(|layout| layout != "raw");
        let large = format!("{}-large-events", if is_first { "audit" } else { name });
        let pairs = locations(Some(src)).into_iter().zip(locations(dst));
        for ((name, layout), (src, dst)) in
            [(name, "athena"), (&large, "raw")].into_iter().zip(pairs)
        {
            if let Some(src) = src {
                self.add(
                    name,
                    ClusterDataKind::Audit,
                    layout,
                    &StoreDescription::Objects(src),
                    dst.map(StoreDescription::Objects),
                );
            }
        }
        self.not_copied.push(
            "not copied: Athena's topic, queue, Glue table and consumer lock, because they belong to one region; \
             create a topic, a queue and a Glue table for the standby"
                .to_owned(),
        );
    }

    /// Adds a pipeline, or the reason why there is none. Without a `dst`, derives one from the region.
    fn add(
        &mut self,
        name: &str,
        part: ClusterDataKind,
        layout: &'static str,
        src: &StoreDescription,
        dst: Option<StoreDescription>,
    ) {
        let what = match layout {
            "athena" => "Athena's `locationS3`".to_owned(),
            "raw" => "Athena's `largeEventsS3`".to_owned(),
            _ => format!("{part} in {}", src.name()),
        };
        if let StoreDescription::Unsupported(kind) = src {
            let why = match kind.as_str() {
                "stdout" => "Teleport only prints them",
                kind if ACTIVE_ACTIVE.contains(&kind) => {
                    "that backend is active in several regions by itself"
                }
                _ => "driftless cannot read that backend",
            };
            return self
                .not_copied
                .push(format!("not copied: {what}, because {why}"));
        }
        let mut notes = Vec::new();
        let dst = match (dst, &self.region) {
            (Some(StoreDescription::Unsupported(_)), _) => {
                Err("driftless cannot write to the standby's backend")
            }
            (Some(dst), _) if dst.address() == src.address() => {
                Err("the destination is the source itself")
            }
            (Some(dst), _) => Ok(dst),
            (None, Some(region)) => other_region::derive(src, region, &mut notes),
            (None, None) => Err("you named no destination that can hold this data"),
        };
        match dst {
            Ok(dst) => {
                notes.extend(dst.retention().filter(|_| matches!(src, StoreDescription::Files(_))).map(
                    |retention| match retention {
                        EventRetention::Forever => {
                            "log files keep their events for ever, and so will the replica".to_owned()
                        }
                        EventRetention::For(_) => {
                            format!("log files keep their events for ever, and the standby only {retention}")
                        }
                    },
                ));
                self.pipelines.push(PlannedPipeline {
                    name: name.to_owned(),
                    part,
                    layout,
                    src: src.clone(),
                    dst,
                    notes,
                })
            }
            Err(why) => {
                let mut lack = "not copied";
                if self.has_backup {
                    self.backed_up.push(BackupOnlyPipeline {
                        name: name.to_owned(),
                        part,
                        layout,
                        src: src.clone(),
                    });
                    lack = "only in the backup";
                }
                if self.has_backup && !self.wants_replica {
                    return;
                }
                let option = part.option();
                let forms = forms(layout);
                self.not_copied.push(format!(
                    "{lack}: {what}, because {why}; add `{option}` with {forms}"
                ));
            }
        }
    }
}

const AUDIT_ROUTES: &str = "driftless copies DynamoDB, Firestore, PostgreSQL or log files into any of these, and Athena into Athena";

/// Returns the kinds of URI that a destination of this layout may have, for messages.
fn forms(layout: &str) -> &'static str {
    match layout {
        "teleport" => "dynamodb://, firestore://, postgresql://, etcd:// or sqlite://",
        "audit" => "dynamodb://, firestore://, postgresql:// or file://",
        "athena" | "raw" => "an athena:// URI that has this parameter",
        _ => "s3://, gs://, azblob:// or file://",
    }
}

/// Reads the value of `--to`, `--to-audit` or `--to-recordings`.
pub(super) fn from_option(
    part: ClusterDataKind,
    uri: &str,
    storage: &OrderedYamlMap,
) -> Result<StoreDescription> {
    let store = StoreDescription::parse(part, uri, storage).and_then(|store| match (store, part) {
        (StoreDescription::Unsupported(_), ClusterDataKind::State) => Err(Error::config(format!(
            "the URI must begin with {}",
            forms("teleport")
        ))),
        (StoreDescription::Unsupported(_), ClusterDataKind::Recordings) => Err(Error::config(
            format!("the URI must begin with {}", forms("recordings")),
        )),
        (StoreDescription::Unsupported(_), ClusterDataKind::Audit) => {
            Err(Error::config(AUDIT_ROUTES))
        }
        (store, _) => Ok(store),
    });
    store.map_err(|error| error.during(format!("read `{}`", part.option())))
}

/// Gives a bucket at Google the project of the cluster's own bucket, unless it names one.
fn with_project(dst: StoreDescription, src: &StoreDescription) -> Result<StoreDescription> {
    let project = match src {
        StoreDescription::Objects(uri) => uri.parameters().str("projectID").map(str::to_owned),
        _ => None,
    };
    match (dst, project) {
        (StoreDescription::Objects(uri), Some(project)) if uri.lacks_project() => Ok(
            StoreDescription::Objects(uri.with("projectID", Some(&project))),
        ),
        (StoreDescription::Objects(uri), None) if uri.lacks_project() => Err(Error::config(
            "cannot use `--to-recordings`: Teleport needs the bucket's project; write gs://BUCKET?projectID=PROJECT",
        )),
        (dst, _) => Ok(dst),
    }
}

/// Copies the settings for new tables and for retention from `src` to `dst`. Settings that `dst` already has stay.
fn inherit(dst: StoreDescription, src: &StoreDescription) -> StoreDescription {
    if let (StoreDescription::Etcd(src), StoreDescription::Etcd(dst)) = (src, &dst)
        && src.texts("peers").unwrap_or_default().iter().any(|peer| {
            dst.texts("peers")
                .unwrap_or_default()
                .iter()
                .any(|host| peer.rsplit('/').next() == Some(host))
        })
    {
        // Another prefix of the same cluster needs the same certificates.
        return StoreDescription::Etcd(src.clone().merge(dst.clone()).merge(src.only(&["peers"])));
    }
    let src = match src {
        StoreDescription::DynamoDb(keys)
        | StoreDescription::Firestore(keys)
        | StoreDescription::Postgres(keys) => keys,
        // Teleport never removes a log file.
        StoreDescription::Files(_) => &OrderedYamlMap::default().set_text(RETENTION, "forever"),
        _ => return dst,
    };
    let inherited = src.only(&[NEW_TABLE, &[RETENTION]].concat());
    match dst {
        StoreDescription::DynamoDb(keys) => StoreDescription::DynamoDb(inherited.merge(keys)),
        StoreDescription::Postgres(keys) => {
            StoreDescription::Postgres(inherited.only(&[RETENTION]).merge(keys))
        }
        StoreDescription::Firestore(keys) => {
            StoreDescription::Firestore(src.only(&[RETENTION, "credentials_path"]).merge(keys))
        }
        other => other,
    }
}

/// Fills the empty entries of `chosen` with destinations from `free`. `chosen` has one entry for each audit store in
/// `sources`. Prefers a destination of the same type as the source.
fn assign(
    sources: &[StoreDescription],
    free: &mut Vec<StoreDescription>,
    chosen: &mut [Option<StoreDescription>],
    adapt: fn(StoreDescription, &StoreDescription) -> StoreDescription,
) {
    let is_searched = |store: &StoreDescription| {
        matches!(
            store,
            StoreDescription::DynamoDb(_)
                | StoreDescription::Firestore(_)
                | StoreDescription::Postgres(_)
                | StoreDescription::Files(_)
        )
    };
    for may_convert in [false, true] {
        for (src, chosen) in sources
            .iter()
            .zip(chosen.iter_mut())
            .filter(|(_, chosen)| chosen.is_none())
        {
            let fits = |dst: &StoreDescription| {
                dst.name() == src.name() || (may_convert && is_searched(src) && is_searched(dst))
            };
            *chosen = free
                .iter()
                .position(fits)
                .map(|index| adapt(free.remove(index), src));
        }
    }
}

//! The part of the page that says what protects a replica: the brake, the last verify, backup and drill, the cluster's
//! authorities, and its recent changes.

use driftless_core::model::{ChangeOp, DataLayout, UnixMicros, time};
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_teleport::cert_authority::{CertAuthority, PrivateKeyStorage};
use minijinja::{Value, context};

use super::span;
use crate::cli::result_printer::number;
use crate::config::AnyPipeline;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::pipeline::protection_overview::{ClassChangeCount, ProtectionOverview};
use crate::verdict::OLD_BACKUP;

/// The age in seconds at which the alert of a drill fires.
const OLD_DRILL: f64 = 2.0 * 86_400.0;

pub(super) fn safeguards(
    overview: &ProtectionOverview,
    status: &EngineStatus,
    backup: Option<&BackupStatus>,
    now: UnixMicros,
) -> Value {
    // All else is about the replica.
    if status.progress.phase == PipelinePhase::Promoted {
        return context! { tiles => Vec::from_iter(backup_tile(&overview.pipeline, backup, now)) };
    }

    let cluster = overview.cluster.iter().flat_map(|cluster| cluster.own());
    let (main, others): (Vec<_>, Vec<_>) = cluster.partition(|one| {
        ["host", "user"].contains(&&*one.kind)
            || one.rotation.is_some()
            || one.keys == PrivateKeyStorage::Missing
    });
    context! {
        tiles => tiles(overview, status, backup, now),
        authorities => main.into_iter().map(authority).collect::<Value>(),
        others => others.iter().map(|one| &*one.kind).collect::<Vec<_>>().join(", "),
        is_watched => overview.pipeline.verify_every.is_some(),
        changes => overview.changes.as_ref().map(|all| all.iter().map(change).collect::<Value>()),
    }
}

fn tiles(
    ProtectionOverview {
        pipeline,
        verified,
        drilled,
        ..
    }: &ProtectionOverview,
    status: &EngineStatus,
    backup: Option<&BackupStatus>,
    now: UnixMicros,
) -> Vec<Value> {
    let aged = |at, old| aged(at, old, now);
    let brake = match (status.pending_hold(), pipeline.brake) {
        (Some(hold), _) => Some(tile(
            "Brake",
            ("bad", "holding".into()),
            &format!("since {:.0}", hold.since),
        )),
        (None, Some(_)) if pipeline.dst.is_none() => None,
        (None, Some(brake)) => Some(tile(
            "Brake",
            ("ok", "armed".into()),
            &format!("holds a wipe, or deletes over {} %", brake.percent),
        )),
        (None, None) => pipeline
            .is_standby()
            .then(|| tile("Brake", ("warn", "off".into()), "a wipe would be copied")),
    };
    let every = pipeline.verify_every.map(|every| every.as_secs_f64());
    let verify = pipeline
        .dst
        .as_ref()
        .map(|_| match (&status.difference, every) {
            (Some(_), _) => tile(
                "Last verify",
                ("bad", "differs".into()),
                "driftless repairs the replica",
            ),
            (None, Some(every)) => tile(
                "Last verify",
                aged(*verified, 2.0 * every),
                &format!("every {}", span(every)),
            ),
            (None, None) => tile(
                "Last verify",
                ("dim", aged(*verified, 0.0).1),
                "`driftless verify`",
            ),
        });
    let backup = backup_tile(pipeline, backup, now);
    let drill = pipeline
        .is_standby()
        .then(|| tile("Last drill", aged(*drilled, OLD_DRILL), "`driftless drill`"));
    [brake, verify, backup, drill]
        .into_iter()
        .flatten()
        .collect()
}

fn backup_tile(
    pipeline: &AnyPipeline,
    backup: Option<&BackupStatus>,
    now: UnixMicros,
) -> Option<Value> {
    const TITLE: &str = "Last backup";

    let Some(BackupStatus {
        complete, error, ..
    }) = backup
    else {
        let is_cluster = pipeline.src.layout() == DataLayout::Cluster && !pipeline.src.is_topic();
        let advice = "set `backup` in the configuration";
        return (is_cluster && pipeline.backup.is_none())
            .then(|| tile(TITLE, ("warn", "none".into()), advice));
    };

    let (class, age) = aged(complete.map(|at| at.as_microsecond()), OLD_BACKUP, now);
    Some(match error {
        Some(error) => tile(TITLE, ("bad", age), error),
        None => tile(TITLE, (class, age), "`driftless backup ls`"),
    })
}

fn tile(title: &str, (class, value): (&str, String), detail: &str) -> Value {
    context! { title, class, value, detail }
}

/// Returns the style and the text for the age of `at`, which is too `old` after that many seconds.
fn aged(at: Option<UnixMicros>, old: f64, now: UnixMicros) -> (&'static str, String) {
    let Some(age) = at.map(|at| (now - at).max(0) as f64 / 1e6) else {
        return ("warn", "none yet".to_owned());
    };
    let class = if age > old { "warn" } else { "ok" };
    (class, format!("{} ago", span(age)))
}

fn authority(
    CertAuthority {
        kind,
        pins,
        keys,
        rotation,
        ..
    }: &CertAuthority,
) -> Value {
    let (class, keys) = match keys {
        PrivateKeyStorage::Stored => ("ok", "keys in the replica"),
        PrivateKeyStorage::Elsewhere => ("warn", "keys in a KMS or HSM"),
        PrivateKeyStorage::Missing => ("bad", "no keys"),
    };
    context! { kind, pins, class, keys, rotation }
}

fn change(
    ClassChangeCount {
        at,
        op,
        class,
        count,
    }: &ClassChangeCount,
) -> Value {
    let what = match op {
        ChangeOp::Put | ChangeOp::Patch => format!("{class}: {} written", number(*count)),
        ChangeOp::Delete => format!("{class}: {} deleted", number(*count)),
        ChangeOp::Clear => "everything deleted".to_owned(),
    };
    context! { at => time(*at), what }
}

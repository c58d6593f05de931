//! Holds the refusals, receipts and verdicts as a terminal of 80 columns shows them, so that they can be read in one
//! place: the folder `snapshots` beside this file. `make schema` writes it.

use std::collections::BTreeMap;
use std::path::Path;

use driftless_core::error::{CommandObjection, Error};
use driftless_core::model::{
    BrakeHold, Checkpoint, DetectedDamage, FindingSeverity, HeldDamageBacklog,
};
use driftless_engine::status_reason::StatusReason;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use driftless_lifecycle::{BySite, ConfiguredSite, Refusal, SitePair};
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::rewind_review::RewindConsequences;
use jiff::Timestamp;
use serde_json::json;

use super::{COLUMNS, TerminalStyle, UserMessage, refusal};
use crate::cli::{command_receipts, replay_command, restore, result_printer};
use crate::commands::cluster_confirmation::LiveBackendCause;
use crate::pipeline::command_reports::ReplayReport;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::verdict::ProcessStatus;
use crate::verdict::{PipelineSafeguards, judge};
use crate::{
    BrakeHoldPreview, CheckResult, FailbackReport, HeldChanges, OperatorStep, OverwrittenItems,
    PipelineState, PipelineStatus, PromotionReceipt, ReplicaObjectCounts, RestoreReport,
    RunningClusterEvidence, SiteRestoreReport, SourceHealth, VerifyReport,
};

const SRC: &str = "postgresql db-1:5432/teleport";
const DST: &str = "postgresql db-2:5432/teleport";

/// Returns a time on the day of the disaster.
fn at(time: &str) -> Timestamp {
    format!("2026-04-01T{time}Z").parse().unwrap()
}

fn texts<const N: usize>(all: [&str; N]) -> Vec<String> {
    all.map(str::to_owned).into()
}

/// Compares `messages`, each below its title, with the file `name`.
fn assert_snapshot(name: &str, messages: impl IntoIterator<Item = (impl AsRef<str>, UserMessage)>) {
    let style = TerminalStyle {
        columns: Some(COLUMNS),
        ..TerminalStyle::default()
    };
    let titled = |(title, message): (_, UserMessage)| {
        let title: &str = AsRef::as_ref(&title);
        format!("# {title}\n\n{}", message.render(style))
    };
    let text = Vec::from_iter(messages.into_iter().map(titled)).join("\n");

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/message/snapshots");
    if std::env::var_os("DRIFTLESS_WRITE_SCHEMA").is_some() {
        std::fs::write(folder.join(name), &text).unwrap();
    }

    let saved = std::fs::read_to_string(folder.join(name)).unwrap();
    let difference = similar::TextDiff::from_lines(&saved, &text);
    assert!(
        saved == text,
        "if this is meant, run `make schema`:\n{}",
        difference.unified_diff()
    );
}

fn shown(error: &Error) -> UserMessage {
    refusal(&format!("{error:#}"), error.remedies())
}

fn hold() -> BrakeHold {
    BrakeHold {
        since: at("13:25:36"),
        damage: DetectedDamage::Deletions {
            class: "roles".to_owned(),
            deleted: 10,
            of: 45,
        },
        also: Vec::new(),
        through: Checkpoint::default(),
        before: Some(at("13:25:35")),
        gap_in: None,
        accepted: None,
        earlier: Vec::new(),
    }
}

/// Names each refusal, so that a new one does not compile until it has been added here, and to the list below.
fn command_of(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::Primary(..) | Refusal::ForeignPrimary(_) | Refusal::NoReplica(_) => "run",
        Refusal::SplitBrain | Refusal::StillReplica(_) | Refusal::Restoring(..) => "gate",
        Refusal::Unreachable(_)
        | Refusal::NeverPromoted
        | Refusal::PrimaryLost(_)
        | Refusal::PrimaryDamaged(..)
        | Refusal::PrimarySetBack(_) => "failback",
        Refusal::MovedAway(_)
        | Refusal::Outdated(_)
        | Refusal::TooLateToRewind(..)
        | Refusal::AfterDamage(..)
        | Refusal::Held(_) => "promote",
    }
}

#[test]
fn refusals_of_the_life_cycle() {
    let pair = SitePair {
        pipeline: "state".to_owned(),
        addresses: BySite {
            src: SRC.to_owned(),
            dst: DST.to_owned(),
        },
    };
    let all = [
        Refusal::Unreachable(ConfiguredSite::Src),
        Refusal::SplitBrain,
        Refusal::MovedAway("postgresql db-3:5432/teleport".to_owned()),
        Refusal::Primary(ConfiguredSite::Dst, at("13:45:00")),
        Refusal::ForeignPrimary(at("13:45:00")),
        Refusal::NoReplica(ConfiguredSite::Src),
        Refusal::Outdated(ConfiguredSite::Src),
        Refusal::StillReplica(ConfiguredSite::Dst),
        Refusal::NeverPromoted,
        Refusal::PrimaryLost(ConfiguredSite::Dst),
        Refusal::PrimaryDamaged(ConfiguredSite::Dst, hold().into()),
        Refusal::PrimarySetBack(ConfiguredSite::Dst),
        Refusal::Restoring(ConfiguredSite::Src, Some(at("13:25:35"))),
        Refusal::TooLateToRewind(ConfiguredSite::Dst, at("13:00:00")),
        Refusal::AfterDamage(at("13:30:00"), hold().into()),
        Refusal::Held(hold().into()),
    ];

    let message = |refusal: Refusal| (command_of(&refusal), shown(&refusal.to_error(&pair, "")));
    assert_snapshot("life-cycle-refusals.txt", all.map(message));
}

/// The same as [`command_of`] for what speaks against a write.
fn attempt_of(fact: &WriteRefusal) -> &'static str {
    match fact {
        WriteRefusal::ForeignData(_) | WriteRefusal::UnrelatedData(_) => {
            "open the destination of state"
        }
        WriteRefusal::EmptySource
        | WriteRefusal::OtherSource
        | WriteRefusal::OtherCluster
        | WriteRefusal::ClusterGone
        | WriteRefusal::DamagedSource(_)
        | WriteRefusal::RolledBack(_)
        | WriteRefusal::Held(_)
        | WriteRefusal::UsedCopy(_)
        | WriteRefusal::AddedItems { .. } => "update the replica of state",
        WriteRefusal::JournalSource
        | WriteRefusal::OwnReplica(_)
        | WriteRefusal::ForeignAuthorities => "restore state",
        WriteRefusal::NoTestCluster
        | WriteRefusal::NoStartState(_)
        | WriteRefusal::OtherStartState(_) => "replay state",
        WriteRefusal::Unfit(_)
        | WriteRefusal::Risky(_)
        | WriteRefusal::SourceUnusable(_)
        | WriteRefusal::SourceWritten(_)
        | WriteRefusal::ServersRunning(_) => "promote state",
    }
}

#[test]
fn refusals_of_a_write() {
    let all = [
        WriteRefusal::ForeignData(String::new()),
        WriteRefusal::UnrelatedData("0 of 200 sampled items are equal".to_owned()),
        WriteRefusal::EmptySource,
        WriteRefusal::OtherSource,
        WriteRefusal::OtherCluster,
        WriteRefusal::ClusterGone,
        WriteRefusal::DamagedSource("it has lost the host authority".to_owned()),
        WriteRefusal::RolledBack("its WAL ends before the replica's position".to_owned()),
        WriteRefusal::of_hold(&hold()),
        WriteRefusal::AddedItems {
            count: 3,
            may_keep: true,
        },
        WriteRefusal::UsedCopy("its items have changed since the last `clone`".to_owned()),
        WriteRefusal::NoStartState("it is empty".to_owned()),
        WriteRefusal::OtherStartState(
            "its rows differ from that state: 3 missing, 2 different, 0 extra, 40 equal".to_owned(),
        ),
        WriteRefusal::JournalSource,
        WriteRefusal::OwnReplica("state".to_owned()),
        WriteRefusal::ForeignAuthorities,
        WriteRefusal::NoTestCluster,
        WriteRefusal::Unfit(CommandObjection::new("the replica is not complete")),
        WriteRefusal::Risky(CommandObjection::new("the standby would turn off MFA")),
        WriteRefusal::SourceUnusable(SourceHealth::Silent.describe(Some("connection refused"))),
        WriteRefusal::SourceWritten("12 rows have changed within 3 s".to_owned()),
        WriteRefusal::ServersRunning(
            "an auth server may still write to the source: auth-1".to_owned(),
        ),
    ];

    let message = |fact: WriteRefusal| {
        let attempt = attempt_of(&fact);
        let refused = admit(attempt, [fact], Overrides::default());
        (attempt, shown(&refused.unwrap_err()))
    };
    assert_snapshot("write-refusals.txt", all.map(message));
}

fn contents() -> ClusterSummary {
    let pin = format!("sha256:{}", "5f0c".repeat(16));
    let authority =
        json!({"type": "host", "cluster": "example.com", "pins": [pin], "keys": "stored"});
    let contents = json!({
        "cluster": "example.com", "authorities": [authority], "items": 1204,
        "classes": {"authorities": 2, "locks": 1, "presence": 1144, "roles": 45, "users": 12},
    });
    serde_json::from_value(contents).unwrap()
}

fn held() -> HeldChanges {
    HeldChanges {
        journaled_losses: Vec::new(),
        hold: hold(),
        writes: BTreeMap::from([("locks".to_owned(), 1), ("presence".to_owned(), 240)]),
        deletes: BTreeMap::from([("roles".to_owned(), 45)]),
        loss: None,
    }
}

fn consequences() -> RewindConsequences {
    RewindConsequences {
        revived: texts(["role/dev", "user/alice"]),
        kept_locks: texts(["lock/mallory"]),
        bots: texts(["ci"]),
        version: Some("18.2.1".to_owned()),
        ..RewindConsequences::default()
    }
}

fn promotions() -> [(&'static str, PromotionReceipt); 8] {
    let preview = PromotionReceipt {
        pipeline: "state".to_owned(),
        source_used: true,
        contents: contents(),
        ..PromotionReceipt::default()
    };
    let without_source = PromotionReceipt {
        promoted: true,
        seconds: 2.7,
        source_used: false,
        data_at_risk_seconds: Some(1_206.0),
        last_change: Some("2026-04-01T13:25:35Z".to_owned()),
        ..preview.clone()
    };

    let running = PromotionReceipt {
        servers: texts(["auth-1, last seen at 2026-04-01T13:44:10Z"]),
        standby_errors: vec![CommandObjection::new("the standby would turn off MFA")],
        ..preview.clone()
    };
    let planned = PromotionReceipt {
        promoted: true,
        seconds: 4.9,
        ..preview.clone()
    };
    let back = PromotionReceipt {
        failback: true,
        ..preview
    };
    let lost = PromotionReceipt {
        source: SourceHealth::Silent,
        source_detail: Some("connection refused".to_owned()),
        warnings: texts(["the host authority is being rotated"]),
        ..without_source.clone()
    };
    let again = PromotionReceipt {
        promoted_at: Some("2026-04-01T13:45:41Z".to_owned()),
        ..lost.clone()
    };
    let rewound = PromotionReceipt {
        held: Some(held()),
        at: Some(at("13:25:35")),
        rewind: Some(consequences()),
        ..without_source.clone()
    };
    let used = PromotionReceipt {
        replaced: Some(OverwrittenItems {
            only_old: texts(["role/rescue"]),
            file: Some("/var/lib/driftless/state/only-replica.yaml".into()),
            unsaved: BTreeMap::from([("tokens".to_owned(), 1)]),
            backup: Some("s3://acme-backups/teleport/replaced-20260401T134541.000Z".to_owned()),
            ..OverwrittenItems::default()
        }),
        rewind: Some(RewindConsequences::default()),
        ..rewound.clone()
    };
    let recordings = PromotionReceipt {
        pipeline: "recordings".to_owned(),
        objects: Some(ReplicaObjectCounts::default()),
        ..lost.clone()
    };

    [
        ("promote --dry-run, while the cluster runs", running),
        ("promote, from a healthy source", planned),
        ("promote --dry-run, after a failback", back),
        ("promote --source-lost", lost),
        ("promote --source-lost, of recordings", recordings),
        ("promote, a second time", again),
        ("promote --source-lost, under a hold", rewound),
        (
            "the same, after an auth server has run on the replica",
            used,
        ),
    ]
}

#[test]
fn receipts_of_a_failover() {
    let steps = [OperatorStep {
        what: "Start the standby's auth servers, and then its proxies. Users and agents keep their certificates."
            .to_owned(),
        commands: texts(["systemctl enable --now teleport"]),
    }];
    let confirmed = RunningClusterEvidence {
        cluster: "example.com".to_owned(),
        server: "auth-2".to_owned(),
        proxy: Some("example.com:443".to_owned()),
        proxy_error: Some("connection refused".to_owned()),
        proxy_server: None,
    };
    let waiting = BrakeHoldPreview {
        name: "state".to_owned(),
        held: held(),
        backlog: HeldDamageBacklog {
            damages: vec![DetectedDamage::Source("has lost its last role".to_owned())],
            ..HeldDamageBacklog::default()
        },
        unread: None,
    };
    let failed_back = FailbackReport {
        pipeline: "state".to_owned(),
        from: DST.to_owned(),
        to: SRC.to_owned(),
        reversed: true,
        partly_elsewhere: true,
        lost: OverwrittenItems {
            only_old: texts(["lock/mallory", "role/late"]),
            file: Some("/var/lib/driftless/state/only-old.yaml".into()),
            resources: vec![json!({"kind": "lock", "spec": {"target": {"user": "mallory"}}})],
            differed: texts(["user/alice"]),
            unsaved: BTreeMap::from([("sessions".to_owned(), 1)]),
            ..OverwrittenItems::default()
        },
        old_side: crate::SavedOldSide {
            saved: Some(crate::SavedCopy {
                uri: "s3://acme-backups/teleport/replaced-20260401T134541.000Z".to_owned(),
                key: crate::SavedCopyKey::BackupIdentity,
                is_whole: true,
            }),
            replaced_secrets: texts(["github/corp", "/web/users/alice/pwd"]),
            revived: texts(["user/mallory"]),
            only_live: texts(["role/new"]),
            ..crate::SavedOldSide::default()
        },
    };

    let promotions = promotions().map(|(title, one)| (title, command_receipts::promotion(&one)));
    let others = [
        ("promote: the next steps", command_receipts::steps(&steps)),
        (
            "promote --wait",
            command_receipts::confirmed(&confirmed, LiveBackendCause::Promotion),
        ),
        ("resume", command_receipts::hold_preview(&waiting)),
        ("failback", command_receipts::failed_back(&failed_back)),
        ("failback: the end", command_receipts::after_failback(true)),
        (
            "failback: the end, back home",
            command_receipts::after_failback(false),
        ),
    ];
    assert_snapshot(
        "failover-receipts.txt",
        promotions.into_iter().chain(others),
    );
}

#[test]
fn receipts_of_the_other_commands() {
    let in_place = SiteRestoreReport {
        restored: RestoreReport {
            name: "state".to_owned(),
            at: at("13:25:35").to_string(),
            snapshot: 7,
            snapshot_ended: Some(at("06:00:07")),
            items: 1_204,
            changes: 1,
            ..RestoreReport::default()
        },
        primary: SRC.to_owned(),
        timeline: 2,
        rewind: consequences(),
        replaced: Some("s3://acme-backups/teleport/replaced".to_owned()),
        members: Vec::new(),
    };
    let replayed = ReplayReport {
        name: "state".to_owned(),
        ..ReplayReport::default()
    };
    let different = VerifyReport {
        name: "state".to_owned(),
        live: true,
        compared: 1_204,
        extra: 1,
        ..VerifyReport::default()
    };
    let finding = CheckResult {
        name: "state".to_owned(),
        side: "src".to_owned(),
        severity: FindingSeverity::Error,
        what: "the role driftless may not use logical replication, which `run` needs to follow the source".to_owned(),
        advice: "alter role driftless replication;".to_owned(),
    };

    let all = [
        (
            "restore, after a disaster",
            restore::before_damage(&hold(), hold().before),
        ),
        (
            "restore in place",
            restore::restored_site(&in_place, 0.6, false),
        ),
        ("replay", replay_command::replayed(&replayed, 0.1)),
        ("verify", result_printer::comparison(&different)),
        ("check", result_printer::finding_message(&finding)),
    ];
    assert_snapshot("other-receipts.txt", all);
}

#[cfg(feature = "sqlite")]
#[test]
fn receipts_of_a_drill() {
    use crate::commands::drill::DrillReport;

    let passed = DrillReport {
        changed_settings: vec!["`keep_alive_interval` from 1m0s to 5m0s".to_owned()],
        pipeline: "state".to_owned(),
        passed: true,
        problems: Vec::new(),
        warnings: Vec::new(),
        untried: texts(["kubernetes_service"]),
        contents: contents(),
        start_seconds: 4.0,
        seconds: 19.0,
    };
    let failed = DrillReport {
        passed: false,
        problems: texts(["the auth server has not obeyed a new lock"]),
        ..passed.clone()
    };

    let all = [passed, failed].map(|one| ("drill", command_receipts::drill(&one)));
    assert_snapshot("drill-receipts.txt", all);
}

#[test]
fn verdicts() {
    let now = at("13:45:36");
    let following = PipelineStatus {
        consistent: true,
        was_consistent: true,
        complete: Some(now),
        lag_seconds: Some(0.0),
        lag_changes: Some(0),
        heads: 1,
        ..PipelineStatus::new("state", PipelineState::Following, [])
    };
    let late = |state, reason: StatusReason| PipelineStatus {
        state,
        consistent: false,
        complete: Some(at("13:25:35")),
        lag_seconds: None,
        lag_changes: None,
        reasons: [reason].into_iter().collect(),
        ..following.clone()
    };
    let failing_backup = PipelineStatus {
        backup: Some(BackupStatus {
            has_replica: true,
            error: Some("the bucket denies writes".to_owned()),
            ..BackupStatus::default()
        }),
        ..following.clone()
    };

    let all = [
        ("protected", following.clone()),
        (
            "held",
            late(PipelineState::Held, StatusReason::Held(hold().into())),
        ),
        (
            "silent source",
            late(
                PipelineState::SourceSilent,
                StatusReason::SourceSilent(1_201),
            ),
        ),
        (
            "stalled replica",
            late(
                PipelineState::DestinationStalled,
                StatusReason::DestinationStalled(1_201),
            ),
        ),
        (
            "no process",
            late(PipelineState::Stopped, StatusReason::NoProcess),
        ),
        ("failing backup", failing_backup),
        (
            "promoted",
            PipelineStatus::new("state", PipelineState::Promoted, []),
        ),
    ];

    let message = |(title, view): (&'static str, PipelineStatus)| {
        let safeguards = PipelineSafeguards {
            has_backup: view.backup.is_some(),
            ..PipelineSafeguards::default()
        };
        let views = ProcessStatus {
            verdict: judge(&[(view.clone(), safeguards)], now),
            pipelines: vec![view],
        };
        (title, result_printer::status(&views, now))
    };
    assert_snapshot("verdicts.txt", all.map(message));
}

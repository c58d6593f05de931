//! Holds the refusals, receipts and verdicts as a terminal of 80 columns shows them, so that they can be read in one
//! place: the folder `snapshots` beside this file. `make schema` writes it.

use std::collections::BTreeMap;
use std::path::Path;

use driftless_core::error::{Error, Objection};
use driftless_core::model::{Backlog, Checkpoint, Damage, Hold, Level};
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_engine::reason::Reason;
use driftless_engine::status::BackupStatus;
use driftless_lifecycle::{BySite, Refusal, Site, SitePair};
use driftless_teleport::cluster::Contents;
use driftless_teleport::rewind::Consequences;
use jiff::Timestamp;
use serde_json::json;

use super::{COLUMNS, Message, Style, refusal};
use crate::cli::{past, print, receipt, restore};
use crate::pipeline::outcome::Replayed;
use crate::pipeline::view::Views;
use crate::verdict::{Safeguards, judge};
use crate::{
    CheckResult, Confirmed, FailedBack, Held, HoldPreview, LostItems, Objects, Receipt, Restored,
    RestoredSite, Source, State, Step, Verified, View,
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
fn assert_snapshot(name: &str, messages: impl IntoIterator<Item = (impl AsRef<str>, Message)>) {
    let style = Style {
        columns: Some(COLUMNS),
        ..Style::default()
    };
    let titled = |(title, message): (_, Message)| {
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

fn shown(error: &Error) -> Message {
    refusal(&format!("{error:#}"), error.remedies())
}

fn hold() -> Hold {
    Hold {
        since: at("13:25:36"),
        damage: Damage::Deletions {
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
        Refusal::Unreachable(Site::Src),
        Refusal::SplitBrain,
        Refusal::MovedAway("postgresql db-3:5432/teleport".to_owned()),
        Refusal::Primary(Site::Dst, at("13:45:00")),
        Refusal::ForeignPrimary(at("13:45:00")),
        Refusal::NoReplica(Site::Src),
        Refusal::Outdated(Site::Src),
        Refusal::StillReplica(Site::Dst),
        Refusal::NeverPromoted,
        Refusal::PrimaryLost(Site::Dst),
        Refusal::PrimaryDamaged(Site::Dst, hold().into()),
        Refusal::PrimarySetBack(Site::Dst),
        Refusal::Restoring(Site::Src, Some(at("13:25:35"))),
        Refusal::TooLateToRewind(Site::Dst, at("13:00:00")),
        Refusal::AfterDamage(at("13:30:00"), hold().into()),
        Refusal::Held(hold().into()),
    ];

    let message = |refusal: Refusal| (command_of(&refusal), shown(&refusal.to_error(&pair, "")));
    assert_snapshot("life-cycle-refusals.txt", all.map(message));
}

/// The same as [`command_of`] for what speaks against a write.
fn attempt_of(fact: &Fact) -> &'static str {
    match fact {
        Fact::ForeignData(_) | Fact::UnrelatedData(_) => "open the destination of state",
        Fact::EmptySource
        | Fact::OtherSource
        | Fact::OtherCluster
        | Fact::ClusterGone
        | Fact::DamagedSource(_)
        | Fact::RolledBack(_)
        | Fact::Held(_)
        | Fact::AddedItems { .. } => "update the replica of state",
        Fact::JournalSource | Fact::OwnReplica(_) | Fact::ForeignAuthorities => "restore state",
        Fact::NoTestCluster => "replay state",
        Fact::Unfit(_)
        | Fact::Risky(_)
        | Fact::SourceUnusable(_)
        | Fact::SourceWritten(_)
        | Fact::ServersRunning(_) => "promote state",
    }
}

#[test]
fn refusals_of_a_write() {
    let all = [
        Fact::ForeignData(String::new()),
        Fact::UnrelatedData("0 of 200 sampled items are equal".to_owned()),
        Fact::EmptySource,
        Fact::OtherSource,
        Fact::OtherCluster,
        Fact::ClusterGone,
        Fact::DamagedSource("it has lost the host authority".to_owned()),
        Fact::RolledBack("its WAL ends before the replica's position".to_owned()),
        Fact::of_hold(&hold()),
        Fact::AddedItems {
            count: 3,
            may_keep: true,
        },
        Fact::JournalSource,
        Fact::OwnReplica("state".to_owned()),
        Fact::ForeignAuthorities,
        Fact::NoTestCluster,
        Fact::Unfit(Objection::new("the replica is not complete")),
        Fact::Risky(Objection::new("the standby would turn off MFA")),
        Fact::SourceUnusable(Source::Silent.describe(Some("connection refused"))),
        Fact::SourceWritten("12 rows have changed within 3 s".to_owned()),
        Fact::ServersRunning("an auth server may still write to the source: auth-1".to_owned()),
    ];

    let message = |fact: Fact| {
        let attempt = attempt_of(&fact);
        let refused = admit(attempt, [fact], Permissions::default());
        (attempt, shown(&refused.unwrap_err()))
    };
    assert_snapshot("write-refusals.txt", all.map(message));
}

fn contents() -> Contents {
    let pin = format!("sha256:{}", "5f0c".repeat(16));
    let authority =
        json!({"type": "host", "cluster": "example.com", "pins": [pin], "keys": "stored"});
    let contents = json!({
        "cluster": "example.com", "authorities": [authority], "items": 1204,
        "classes": {"authorities": 2, "locks": 1, "presence": 1144, "roles": 45, "users": 12},
    });
    serde_json::from_value(contents).unwrap()
}

fn held() -> Held {
    Held {
        hold: hold(),
        writes: BTreeMap::from([("locks".to_owned(), 1), ("presence".to_owned(), 240)]),
        deletes: BTreeMap::from([("roles".to_owned(), 45)]),
        loss: None,
    }
}

fn consequences() -> Consequences {
    Consequences {
        revived: texts(["role/dev", "user/alice"]),
        kept_locks: texts(["lock/mallory"]),
        bots: texts(["ci"]),
        version: Some("18.2.1".to_owned()),
        ..Consequences::default()
    }
}

fn promotions() -> [(&'static str, Receipt); 8] {
    let preview = Receipt {
        pipeline: "state".to_owned(),
        source_used: true,
        contents: contents(),
        ..Receipt::default()
    };
    let without_source = Receipt {
        promoted: true,
        seconds: 2.7,
        source_used: false,
        data_at_risk_seconds: Some(1_206.0),
        last_change: Some("2026-04-01T13:25:35Z".to_owned()),
        ..preview.clone()
    };

    let running = Receipt {
        servers: texts(["auth-1, last seen at 2026-04-01T13:44:10Z"]),
        standby_errors: vec![Objection::new("the standby would turn off MFA")],
        ..preview.clone()
    };
    let planned = Receipt {
        promoted: true,
        seconds: 4.9,
        ..preview.clone()
    };
    let back = Receipt {
        failback: true,
        ..preview
    };
    let lost = Receipt {
        source: Source::Silent,
        source_detail: Some("connection refused".to_owned()),
        warnings: texts(["the host authority is being rotated"]),
        ..without_source.clone()
    };
    let again = Receipt {
        promoted_at: Some("2026-04-01T13:45:41Z".to_owned()),
        ..lost.clone()
    };
    let rewound = Receipt {
        held: Some(held()),
        at: Some(at("13:25:35")),
        rewind: Some(consequences()),
        ..without_source.clone()
    };
    let used = Receipt {
        replaced: Some(LostItems {
            only_old: texts(["role/rescue"]),
            file: Some("/var/lib/driftless/state/only-replica.yaml".into()),
            unsaved: BTreeMap::from([("tokens".to_owned(), 1)]),
            backup: Some("s3://acme-backups/teleport/replaced-20260401T134541.000Z".to_owned()),
            ..LostItems::default()
        }),
        rewind: Some(Consequences::default()),
        ..rewound.clone()
    };
    let recordings = Receipt {
        pipeline: "recordings".to_owned(),
        objects: Some(Objects::default()),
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
    let steps = [Step {
        what: "Start the standby's auth servers, and then its proxies. Users and agents keep their certificates."
            .to_owned(),
        commands: texts(["systemctl enable --now teleport"]),
    }];
    let confirmed = Confirmed {
        cluster: "example.com".to_owned(),
        server: "auth-2".to_owned(),
        proxy: Some("example.com:443".to_owned()),
        proxy_error: Some("connection refused".to_owned()),
        proxy_server: None,
    };
    let waiting = HoldPreview {
        name: "state".to_owned(),
        held: held(),
        backlog: Backlog {
            damages: vec![Damage::Source("has lost its last role".to_owned())],
            ..Backlog::default()
        },
        unread: None,
    };
    let failed_back = FailedBack {
        pipeline: "state".to_owned(),
        from: DST.to_owned(),
        to: SRC.to_owned(),
        reversed: true,
        partly_elsewhere: true,
        lost: LostItems {
            only_old: texts(["lock/mallory", "role/late"]),
            file: Some("/var/lib/driftless/state/only-old.yaml".into()),
            resources: vec![json!({"kind": "lock", "spec": {"target": {"user": "mallory"}}})],
            differed: texts(["user/alice"]),
            unsaved: BTreeMap::from([("sessions".to_owned(), 1)]),
            backup: None,
        },
    };

    let promotions = promotions().map(|(title, one)| (title, receipt::promotion(&one)));
    let others = [
        ("promote: the next steps", receipt::steps(&steps)),
        ("promote --wait", receipt::confirmed(&confirmed)),
        ("resume", receipt::hold_preview(&waiting)),
        ("failback", receipt::failed_back(&failed_back)),
        ("failback: the end", receipt::after_failback(true)),
        (
            "failback: the end, back home",
            receipt::after_failback(false),
        ),
    ];
    assert_snapshot(
        "failover-receipts.txt",
        promotions.into_iter().chain(others),
    );
}

#[test]
fn receipts_of_the_other_commands() {
    let in_place = RestoredSite {
        restored: Restored {
            name: "state".to_owned(),
            at: at("13:25:35").to_string(),
            snapshot: 7,
            snapshot_ended: Some(at("06:00:07")),
            items: 1_204,
            changes: 1,
            ..Restored::default()
        },
        primary: SRC.to_owned(),
        timeline: 2,
        rewind: consequences(),
        replaced: Some("s3://acme-backups/teleport/replaced".to_owned()),
    };
    let replayed = Replayed {
        name: "state".to_owned(),
        ..Replayed::default()
    };
    let different = Verified {
        name: "state".to_owned(),
        live: true,
        compared: 1_204,
        extra: 1,
        ..Verified::default()
    };
    let finding = CheckResult {
        name: "state".to_owned(),
        side: "src".to_owned(),
        severity: Level::Error,
        what: "the role driftless may not use logical replication, which `run` needs to follow the source".to_owned(),
        advice: "alter role driftless replication;".to_owned(),
    };

    let all = [
        (
            "restore, after a disaster",
            restore::before_damage(&hold(), None),
        ),
        (
            "restore in place",
            restore::restored_site(&in_place, 0.6, false),
        ),
        ("replay", past::replayed(&replayed, 0.1)),
        ("verify", print::comparison(&different)),
        ("check", print::finding_message(&finding)),
    ];
    assert_snapshot("other-receipts.txt", all);
}

#[cfg(feature = "sqlite")]
#[test]
fn receipts_of_a_drill() {
    use crate::commands::drill::Rehearsal;

    let passed = Rehearsal {
        pipeline: "state".to_owned(),
        passed: true,
        problems: Vec::new(),
        warnings: Vec::new(),
        untried: texts(["kubernetes_service"]),
        contents: contents(),
        start_seconds: 4.0,
        seconds: 19.0,
    };
    let failed = Rehearsal {
        passed: false,
        problems: texts(["the auth server has not obeyed a new lock"]),
        ..passed.clone()
    };

    let all = [passed, failed].map(|one| ("drill", receipt::drill(&one)));
    assert_snapshot("drill-receipts.txt", all);
}

#[test]
fn verdicts() {
    let now = at("13:45:36");
    let following = View {
        consistent: true,
        was_consistent: true,
        complete: Some(now),
        lag_seconds: Some(0.0),
        lag_changes: Some(0),
        heads: 1,
        ..View::new("state", State::Following, [])
    };
    let late = |state, reason: Reason| View {
        state,
        consistent: false,
        complete: Some(at("13:25:35")),
        lag_seconds: None,
        lag_changes: None,
        reasons: [reason].into_iter().collect(),
        ..following.clone()
    };
    let failing_backup = View {
        backup: Some(BackupStatus {
            has_replica: true,
            error: Some("the bucket denies writes".to_owned()),
            ..BackupStatus::default()
        }),
        ..following.clone()
    };

    let all = [
        ("protected", following.clone()),
        ("held", late(State::Held, Reason::Held(hold().into()))),
        (
            "silent source",
            late(State::SourceSilent, Reason::SourceSilent(1_201)),
        ),
        (
            "stalled replica",
            late(State::DestinationStalled, Reason::DestinationStalled(1_201)),
        ),
        ("no process", late(State::Stopped, Reason::NoProcess)),
        ("failing backup", failing_backup),
        ("promoted", View::new("state", State::Promoted, [])),
    ];

    let message = |(title, view): (&'static str, View)| {
        let safeguards = Safeguards {
            has_backup: view.backup.is_some(),
            ..Safeguards::default()
        };
        let views = Views {
            verdict: judge(&[(view.clone(), safeguards)], now),
            pipelines: vec![view],
        };
        (title, print::status(&views, now))
    };
    assert_snapshot("verdicts.txt", all.map(message));
}

//! What `promote`, `resume`, `failback` and `drill` report.

use std::collections::BTreeMap;

use driftless_core::error::{CommandObjection, RemedyCommand};
use driftless_teleport::change_freeze::shell_word;
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::rewind_review::RewindConsequences;

use crate::cli::message::{TerminalColour, UserMessage};
use crate::cli::result_printer::{counted, number};
use crate::commands::cluster_confirmation::LiveBackendCause;
#[cfg(feature = "sqlite")]
use crate::commands::drill::DrillReport;
use crate::commands::resume::{BrakeHoldPreview, HeldChanges};
use crate::pipeline::command_reports::{LISTED_NAMES, some_of};
use crate::verdict::span;
use crate::{
    FailbackReport, OperatorStep, OverwrittenItems, PromotionReceipt, ReplicaObjectCounts,
    RunningClusterEvidence, SavedCopy, SavedCopyKey, SavedOldSide, SourceHealth,
};

/// Says what a promotion did, or would do.
pub(super) fn promotion(receipt: &PromotionReceipt) -> UserMessage {
    if let Some(objects) = &receipt.objects {
        return promotion_of_objects(receipt, objects);
    }

    let mut message = headline(receipt);
    message.field("source", source(receipt));
    message.field("data at risk", format!("(RPO) {}", data_at_risk(receipt)));

    if let Some(held) = &receipt.held {
        message.append(held_changes(held));
        if receipt.held_left_out && receipt.rewind.is_none() {
            message.field("", "these changes are left out");
        }
    }
    if let Some(consequences) = &receipt.rewind {
        message.alert(TerminalColour::Yellow, "REWOUND", rewound_to(receipt));
        message.append(rewind(consequences));
    }

    if let Some(replaced) = &receipt.replaced {
        let why = "the replica has items that the history lacks, as if an auth server had run there; going back \
                   replaces them";
        message.alert(TerminalColour::Yellow, "NOT IN HISTORY", why);
        message.append(lost_items(replaced));
        if !receipt.promoted && !replaced.unsaved.is_empty() {
            message.field("", "a pipeline with a `backup` saves those too, encrypted");
        }
    }

    message.append(contents(&receipt.contents));
    if !receipt.promoted && !receipt.actions.is_empty() {
        message.field("plan", receipt.actions.join("; "));
    }

    for server in &receipt.servers {
        if receipt.promoted {
            message.field("used the source", server);
        } else {
            message.alert(TerminalColour::Yellow, "still running?", server);
        }
    }
    add_warnings(&mut message, &receipt.warnings);

    // The refusal that follows has the remedies.
    let problems = [
        &receipt.standby_errors,
        &receipt.replica_errors,
        &receipt.refusals,
    ];
    for CommandObjection { what, .. } in problems.into_iter().flatten() {
        message.alert(TerminalColour::Red, "PROBLEM", what);
    }
    if let Some(replaced) = &receipt.replaced {
        message.remedies(&get_back(replaced));
    }
    message
}

fn headline(receipt: &PromotionReceipt) -> UserMessage {
    let PromotionReceipt {
        pipeline, seconds, ..
    } = receipt;

    match &receipt.promoted_at {
        Some(at) => UserMessage::of(format!(
            "{pipeline}: is the live backend since {at}. At that time:"
        )),
        None if receipt.promoted => UserMessage::marked(
            TerminalColour::Green,
            "PROMOTED",
            format!(
                "{pipeline}: PROMOTED in {seconds:.1} s. The replica is the live backend now, and driftless writes \
                 nothing there."
            ),
        ),
        None if receipt.failback => UserMessage::marked(
            TerminalColour::Yellow,
            "BACK",
            format!(
                "{pipeline}: the replica is the file's `src`: a promotion moves the cluster BACK there"
            ),
        ),
        None => UserMessage::of(format!("{pipeline}: not promoted yet")),
    }
}

fn source(receipt: &PromotionReceipt) -> String {
    let state = receipt.source.describe(receipt.source_detail.as_deref());
    match receipt.source {
        _ if receipt.source_used => state,
        SourceHealth::Healthy if receipt.source_detail.is_none() => "reachable, ignored".to_owned(),
        _ => format!("{state}; ignored"),
    }
}

fn data_at_risk(receipt: &PromotionReceipt) -> String {
    if receipt.source_used {
        let risk = match (receipt.promoted, receipt.warnings.is_empty()) {
            (true, true) => "none",
            (true, false) => "none, apart from what a warning below names",
            (false, _) => "none, if nothing writes any more: the last changes are copied first",
        };
        return risk.to_owned();
    }

    match (receipt.data_at_risk_seconds.map(span), &receipt.last_change) {
        (Some(age), Some(until)) if receipt.data_at_risk_estimated => {
            format!("changes of the last {age} may be missing, since {until}; that is an estimate")
        }
        (Some(age), Some(until)) => format!(
            "changes of the last {age} may be missing; the replica is complete up to {until}"
        ),
        _ => "unknown: this machine has no record of how far the replica is".to_owned(),
    }
}

fn rewound_to(receipt: &PromotionReceipt) -> String {
    match receipt.at {
        Some(at) => format!("to {at}"),
        // The source tells no commit times.
        None => "to the last state before the damage".to_owned(),
    }
}

fn add_warnings(message: &mut UserMessage, all: &[String]) {
    for warning in all {
        message.alert(TerminalColour::Yellow, "WARNING", warning);
    }
}

/// Says all that waits behind a hold.
pub(super) fn hold_preview(preview: &BrakeHoldPreview) -> UserMessage {
    let mut message = UserMessage::of(format!("{}:", preview.name));
    message.append(held_changes(&preview.held));

    for damage in &preview.backlog.damages {
        message.alert(TerminalColour::Red, "WAITING", damage.to_string());
    }
    if let Some(error) = &preview.unread {
        let warning = format!("more may wait, and is not accepted: {error}");
        add_warnings(&mut message, &[warning]);
    }
    message
}

/// Says why the brake holds changes, and which.
fn held_changes(held: &HeldChanges) -> UserMessage {
    let mut message = UserMessage::default();
    let why = format!("since {:.0}, because {}", held.hold.since, held.cause());
    message.alert(TerminalColour::Red, "HELD", why);

    for (label, counts) in [
        ("held writes", &held.writes),
        ("held deletes", &held.deletes),
    ] {
        if !counts.is_empty() {
            message.field(label, by_class(counts));
        }
    }
    message
}

/// Returns a text such as `1 lock, 12 users`. A name that is none of Teleport's classes is a table's, and stays.
fn by_class(counts: &BTreeMap<impl AsRef<str>, u64>) -> String {
    let mut all = Vec::new();
    for (name, count) in counts {
        let name = name.as_ref();
        let class = ItemClass::ALL
            .into_iter()
            .find(|class| class.name() == name);
        let name = match class.filter(|_| *count == 1) {
            Some(ItemClass::Authorities) => "authority",
            Some(ItemClass::Clusters) => "trusted cluster",
            Some(_) => name.trim_end_matches('s'),
            None => name,
        };
        all.push(format!("{} {name}", number(*count)));
    }
    all.join(", ")
}

fn promotion_of_objects(receipt: &PromotionReceipt, objects: &ReplicaObjectCounts) -> UserMessage {
    let left_out = objects.left_out;
    let what = match (objects.count, &receipt.last_change) {
        (Some(count), _) if left_out == 0 => {
            format!("has all {} objects of the source", number(count))
        }
        (Some(count), _) => format!(
            "has {} of the source, and lacks {}",
            counted(count, "object"),
            number(left_out)
        ),
        (None, Some(until)) if left_out > 0 => format!(
            "lacks {}, and has the others up to {until}; later ones may be missing",
            counted(left_out, "object")
        ),
        (None, Some(until)) => format!("has every object up to {until}; later ones may be missing"),
        (None, None) => {
            "may be incomplete: no driftless process on this machine has finished copying"
                .to_owned()
        }
    };

    let mut message = UserMessage::of(format!("{}: the replica {what}", receipt.pipeline));
    if let Some(error) = &receipt.source_detail {
        message.field("source", format!("does not answer: {error}"));
    }
    add_warnings(&mut message, &receipt.warnings);
    message
}

/// Returns the fields with a store's cluster, items and authorities; none for data that is not Teleport's.
fn contents(contents: &ClusterSummary) -> UserMessage {
    let mut message = UserMessage::default();
    if *contents == ClusterSummary::default() {
        return message;
    }

    let name = Some(&*contents.cluster).filter(|name| !name.is_empty());
    message.field("cluster", name.unwrap_or("none"));

    let items = match contents.items {
        Some(items) => format!("{}: {}", number(items), by_class(&contents.classes)),
        None => "not counted, because that would take too long".to_owned(),
    };
    message.field("items", items);

    for authority in contents.own() {
        if ["host", "user"].contains(&authority.kind.as_str()) {
            for pin in &authority.pins {
                message.field("authority", format!("{} {pin}", authority.kind));
            }
        }
    }
    message
}

pub(super) fn steps(steps: &[OperatorStep]) -> UserMessage {
    let mut message = UserMessage::default();
    message.blank_line();
    message.sentence("Next:");

    for (number, OperatorStep { what, commands }) in (1..).zip(steps) {
        message.step(number, what, commands);
    }
    message
}

pub(super) fn confirmed(
    confirmed: &RunningClusterEvidence,
    cause: LiveBackendCause,
) -> UserMessage {
    let RunningClusterEvidence {
        cluster, server, ..
    } = confirmed;

    let mut message = UserMessage::default();
    message.blank_line();
    message.append(UserMessage::marked(
        TerminalColour::Green,
        "CONFIRMED",
        format!(
            "CONFIRMED: auth server {server} runs {cluster} on the {} backend, with the same authorities.", cause.participle()
        ),
    ));
    message.append(proxy(confirmed));
    message
}

fn proxy(confirmed: &RunningClusterEvidence) -> UserMessage {
    let Some(address) = &confirmed.proxy else {
        return UserMessage::of(
            "No proxy was asked, because the cluster's public address is unknown.",
        );
    };

    match (&confirmed.proxy_error, &confirmed.proxy_server) {
        (Some(why), _) => UserMessage::marked(
            TerminalColour::Yellow,
            "WARNING",
            format!(
                "WARNING: users cannot reach it at {address} yet: {why}. Check the proxies and DNS."
            ),
        ),
        (None, Some(server)) => UserMessage::of(format!(
            "The proxy at {address} leads to auth server {server} on that backend."
        )),
        (None, None) => UserMessage::of(format!(
            "A proxy of this cluster answers at {address}, but does not show its auth server. It may be an old one."
        )),
    }
}

pub(super) fn failed_back(done: &FailbackReport) -> UserMessage {
    let FailbackReport {
        pipeline,
        from,
        to,
        lost,
        old_side,
        ..
    } = done;
    let mut message = UserMessage::of(format!("{pipeline}: {to} is now the replica of {from}"));

    if done.partly_elsewhere {
        let why =
            "another machine has copied too; `driftless failback` there lists what it has replaced";
        message.alert(TerminalColour::Yellow, "NOT ALL LISTED", why);
    }
    match &old_side.saved {
        Some(_) => message.append(lost_resources(lost)),
        None => message.append(lost_items(lost)),
    }
    message.append(old_side_fields(old_side));

    let mut remedies = get_back(lost);
    remedies.extend(old_side.saved.iter().map(read_saved_copy));
    message.remedies(&remedies);
    message
}

/// Returns the fields with what a failback has found before its first write.
fn old_side_fields(old_side: &SavedOldSide) -> UserMessage {
    const UNKNOWN: &str = "created since the promotion, or deleted on the old side";

    let mut message = UserMessage::default();
    if !old_side.replaced_secrets.is_empty() {
        let names = some_of(&old_side.replaced_secrets);
        message.field("also replaced", format!("{names}; they may hold secrets"));
    }
    if !old_side.revived.is_empty() {
        let names = some_of(&old_side.revived);
        let value =
            format!("{names}; deleted on the old side, but the live cluster still has them");
        message.alert(TerminalColour::Red, "REVIVED", value);
    }
    if !old_side.only_live.is_empty() {
        let names = some_of(&old_side.only_live);
        message.field("only live", format!("{names}; {UNKNOWN}"));
    }
    if let Some(file) = &old_side.only_live_file {
        let rows = counted(old_side.only_live_rows.values().sum(), "row");
        let value = format!("{rows}, listed in {}; {UNKNOWN}", file.display());
        message.field("only live", value);
    }
    if let Some(SavedCopy { key, is_whole, .. }) = &old_side.saved {
        let what = if *is_whole {
            "the whole old side"
        } else {
            "the rows that were replaced or removed"
        };
        let how = match key {
            SavedCopyKey::BackupIdentity => "for the backup's identity",
            SavedCopyKey::JournalKey => "with the journal key",
            SavedCopyKey::IdentityFile(_) => {
                "for a new identity that lies beside the copy; move that file to a safer place"
            }
        };
        message.field("saved", format!("{what}, encrypted {how}"));
    }
    message
}

/// Returns the value of `--identity` that reads a copy with this `key`, or a placeholder for it.
fn identity_argument(key: &SavedCopyKey) -> String {
    match key {
        SavedCopyKey::BackupIdentity => "FILE".to_owned(),
        SavedCopyKey::JournalKey => "JOURNAL_KEY_FILE".to_owned(),
        SavedCopyKey::IdentityFile(file) => shell_word(&file.display().to_string()),
    }
}

fn read_saved_copy(SavedCopy { uri, key, .. }: &SavedCopy) -> RemedyCommand {
    let identity = identity_argument(key);
    RemedyCommand::new(
        "Read a saved resource, such as user/alice, or a table or key",
        format!(
            "driftless show WHAT --with-secrets --from {} --identity {identity}",
            shell_word(uri)
        ),
    )
}

/// Returns the fields with the resources without secrets that only an overwritten backend had.
fn lost_resources(lost: &OverwrittenItems) -> UserMessage {
    let mut message = UserMessage::default();
    // However many there are.
    for (name, resource) in lost.only_old.iter().zip(&lost.resources) {
        if resource["kind"] == "lock" {
            let target = &resource["spec"]["target"];
            message.alert(
                TerminalColour::Red,
                "LOST LOCK",
                format!("{name} on {target}"),
            );
        }
    }

    if !lost.only_old.is_empty() {
        let names = some_of(&lost.only_old);
        message.field("only there", format!("{names}; lost, or deleted since"));
    }
    if !lost.deleted_since.is_empty() {
        message.field("deleted since", some_of(&lost.deleted_since));
    }
    if !lost.differed.is_empty() {
        let names = some_of(&lost.differed);
        let value = format!("{names}; the old versions are in replaced.jsonl");
        message.field("differed", value);
    }
    message
}

/// Returns the fields with all that only an overwritten backend had.
fn lost_items(lost: &OverwrittenItems) -> UserMessage {
    let mut message = lost_resources(lost);
    if !lost.unsaved.is_empty() {
        let counts = by_class(&lost.unsaved);
        let value = match &lost.backup {
            Some(_) => format!("{counts}; they may hold secrets, and are saved encrypted"),
            None => {
                format!("{counts}; they may hold secrets, so replaced.jsonl has only their paths")
            }
        };
        message.field("also replaced", value);
    }
    message
}

/// Returns the commands that bring back what was saved. None of them overwrites the cluster.
fn get_back(lost: &OverwrittenItems) -> Vec<RemedyCommand> {
    let mut all = Vec::new();
    if let Some(file) = &lost.file {
        let command = format!("tctl create {}", shell_word(&file.display().to_string()));
        all.push(RemedyCommand::new(
            "Review what was only there, and then",
            command,
        ));
    }
    if let Some(uri) = &lost.backup {
        let key = lost.backup_key.as_ref();
        let identity = identity_argument(key.unwrap_or(&SavedCopyKey::BackupIdentity));
        let command = format!(
            "driftless show KIND --with-secrets --from {} --identity {identity}",
            shell_word(uri)
        );
        all.push(RemedyCommand::new(
            "Read the others, such as `user` or `token`",
            command,
        ));
    }
    all
}

pub(super) fn after_failback(is_reversed: bool) -> UserMessage {
    let mut message = UserMessage::default();
    message.blank_line();
    if !is_reversed {
        message.sentence(
            "The replica follows `src` again. A running `driftless run` continues without a restart.",
        );
        return message;
    }

    message.sentence("`driftless run` keeps that replica current. It needs no restart.");
    message.append(UserMessage::marked(
        TerminalColour::Yellow,
        "WARNING",
        "WARNING: this machine is now in the live region, and would be lost with it. If this region stays primary, move \
         driftless to the other one.",
    ));
    let purpose = "To go back, stop the live auth servers, and then";
    message.remedies(&[RemedyCommand::new(purpose, "driftless promote --wait")]);
    message
}

/// Says what it means to go back to an earlier state.
pub(super) fn rewind(consequences: &RewindConsequences) -> UserMessage {
    let RewindConsequences {
        revived,
        kept_locks,
        kept_keys,
        dropped,
        bots,
        version,
        later_version,
    } = consequences;

    const KEPT: &str = "they are kept";
    const REJOIN: &str = "Teleport will lock those that joined with a token, so join them again";
    let lists = [
        (
            "REVIVED",
            revived,
            "remove again what was removed on purpose",
        ),
        ("newer locks", kept_locks, KEPT),
        ("newer keys", kept_keys, KEPT),
        ("DROPPED", dropped, "their later versions are left out"),
        ("BOTS", bots, REJOIN),
    ];

    let mut message = UserMessage::default();
    for (label, names, advice) in lists.into_iter().filter(|list| !list.1.is_empty()) {
        let rest = if names.len() > LISTED_NAMES {
            ", see `driftless history`"
        } else {
            ""
        };
        let value = format!("{}{rest}; {advice}", some_of(names));
        message.alert(TerminalColour::Yellow, label, value);
    }

    match (version, later_version) {
        (Some(version), Some(later)) => {
            let value = format!("this state is of Teleport {version}; {later} ran later");
            message.alert(TerminalColour::Yellow, "VERSION", value);
        }
        (Some(version), None) => message.field("version", format!("Teleport {version}")),
        (None, _) => {}
    }
    message
}

#[cfg(feature = "sqlite")]
pub(super) fn drill(rehearsal: &DrillReport) -> UserMessage {
    let DrillReport {
        pipeline,
        start_seconds,
        seconds,
        ..
    } = rehearsal;

    let mut message = if rehearsal.passed {
        let sentence = format!(
            "{pipeline}: PASSED in {seconds:.0} s. On a scratch copy, an auth server started, signed certificates, \
             enforced a new lock, and restarted."
        );
        UserMessage::marked(TerminalColour::Green, "PASSED", sentence)
    } else {
        let sentence = format!("{pipeline}: FAILED after {seconds:.0} s.");
        UserMessage::marked(TerminalColour::Red, "FAILED", sentence)
    };

    for problem in &rehearsal.problems {
        message.alert(TerminalColour::Red, "PROBLEM", problem);
    }
    if *start_seconds > 0.0 {
        message.field("auth server", format!("ready after {start_seconds:.0} s"));
    }
    message.append(contents(&rehearsal.contents));
    add_warnings(&mut message, &rehearsal.warnings);
    if !rehearsal.changed_settings.is_empty() {
        message.field("changed", rehearsal.changed_settings.join(", "));
    }
    if !rehearsal.untried.is_empty() {
        message.field("not tried", rehearsal.untried.join(", "));
    }

    message.sentence("The drill has removed everything that it created.");
    message
}

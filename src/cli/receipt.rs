//! Formats what `promote` and `failback` report.

use driftless_teleport::cluster::Contents;
use driftless_teleport::freeze::shell_word;
use driftless_teleport::rewind::Consequences;

use crate::cli::print::{line, number};
use crate::commands::resume::{Held, HoldPreview};
use crate::{Confirmed, FailedBack, Receipt, Step};

/// Formats what a promotion did, or would do.
pub(super) fn text(receipt: &Receipt) -> String {
    let Receipt {
        pipeline,
        seconds,
        source_used,
        ..
    } = receipt;
    let what = match (&receipt.promoted_at, receipt.promoted) {
        _ if receipt.objects.is_some() => return objects_text(receipt),
        (Some(at), _) => format!("is the live backend since {at}. At that time:"),
        (None, true) => format!(
            "PROMOTED in {seconds:.1} s. The replica is the live backend now, and driftless writes nothing there."
        ),
        (None, false) if receipt.failback => {
            "the replica is the file's `src`: a promotion moves the cluster BACK there".to_owned()
        }
        (None, false) => "not promoted yet".to_owned(),
    };
    let risk = match (receipt.data_at_risk_seconds, &receipt.last_change) {
        _ if *source_used && receipt.promoted && receipt.warnings.is_empty() => "none".to_owned(),
        _ if *source_used && receipt.promoted => {
            "none, apart from what a warning below names".to_owned()
        }
        _ if *source_used => {
            "none, if nothing writes any more: the last changes are copied first".to_owned()
        }
        (Some(seconds), Some(until)) if receipt.data_at_risk_estimated => {
            format!(
                "changes of the last {seconds:.0} s may be missing, since {until}; that is an estimate"
            )
        }
        (Some(seconds), Some(until)) => {
            format!(
                "changes of the last {seconds:.0} s may be missing; the replica is complete up to {until}"
            )
        }
        _ => "unknown: this machine has no record of how far the replica is".to_owned(),
    };
    let unused = if *source_used { "" } else { "; it is not used" };
    let mut lines = vec![
        format!("{pipeline}: {what}"),
        format!(
            "  source          {}{unused}",
            receipt.source.describe(receipt.source_detail.as_deref())
        ),
        format!("  data at risk    (RPO) {risk}"),
    ];
    if let Some(held) = &receipt.held {
        lines.extend(held_lines(held));
        lines.extend(
            (receipt.held_left_out && receipt.rewind.is_none())
                .then(|| "                  these changes are left out".to_owned()),
        );
    }
    if let Some(consequences) = &receipt.rewind {
        lines.push("  SET BACK        this is an earlier state, from the history".to_owned());
        lines.extend(rewind_lines(consequences));
    }
    lines.extend(contents_lines(&receipt.contents));
    if !receipt.promoted && !receipt.actions.is_empty() {
        lines.push(format!("  plan            {}", receipt.actions.join("; ")));
    }

    let servers = if receipt.promoted {
        "used the source"
    } else {
        "still running?"
    };
    for (label, all) in [
        (servers, &receipt.servers),
        ("WARNING", &receipt.warnings),
        ("PROBLEM", &receipt.standby_errors),
        ("PROBLEM", &receipt.replica_errors),
        ("PROBLEM", &receipt.refusals),
    ] {
        lines.extend(all.iter().map(|text| format!("  {label:15} {text}")));
    }
    lines.iter().map(line).collect()
}

/// Formats all that waits behind a hold.
pub(super) fn hold_preview(preview: &HoldPreview) -> String {
    let mut lines = vec![format!("{}:", preview.name)];
    lines.extend(held_lines(&preview.held));
    for damage in &preview.backlog.damages {
        lines.push(format!("  WAITING         {damage}"));
    }
    if let Some(error) = &preview.unread {
        lines.push(format!(
            "  WARNING         more may wait, and is not accepted: {error}"
        ));
    }
    lines.iter().map(line).collect()
}

/// Formats why the brake holds changes, and which.
fn held_lines(
    Held {
        hold,
        writes,
        deletes,
        ..
    }: &Held,
) -> Vec<String> {
    let mut lines = vec![format!(
        "  HELD            since {:.0}, because {}",
        hold.since,
        hold.cause()
    )];
    for (label, counts) in [("held writes", writes), ("held deletes", deletes)] {
        let counts: Vec<_> = counts
            .iter()
            .map(|(class, count)| format!("{} {class}", number(*count)))
            .collect();
        lines.extend((!counts.is_empty()).then(|| format!("  {label:15} {}", counts.join(", "))));
    }
    lines
}

/// Formats the receipt of a pipeline that copies objects.
fn objects_text(receipt: &Receipt) -> String {
    let Receipt {
        pipeline,
        last_change,
        objects,
        ..
    } = receipt;
    let left_out = objects.as_ref().map_or(0, |objects| objects.left_out);
    let what = match (
        objects.as_ref().and_then(|objects| objects.count),
        last_change,
    ) {
        (Some(count), _) if left_out == 0 => {
            format!("has all {} objects of the source", number(count))
        }
        (Some(count), _) => format!(
            "has {} objects of the source, and lacks {}",
            number(count),
            number(left_out)
        ),
        (None, Some(until)) if left_out > 0 => {
            format!(
                "lacks {} objects, and has the others up to {until}; later ones may be missing",
                number(left_out)
            )
        }
        (None, Some(until)) => format!("has every object up to {until}; later ones may be missing"),
        (None, None) => {
            "may be incomplete: no driftless process on this machine has finished copying"
                .to_owned()
        }
    };
    let source = receipt
        .source_detail
        .iter()
        .map(|error| line(format!("  source          does not answer: {error}")));
    let warnings = receipt
        .warnings
        .iter()
        .map(|warning| line(format!("  WARNING         {warning}")));
    format!(
        "{pipeline}: the replica {what}\n{}",
        source.chain(warnings).collect::<String>()
    )
}

/// Formats the cluster name, item counts and authorities of a store. Returns no lines if `contents` is empty, as for
/// data that is not Teleport's.
pub(super) fn contents_lines(contents: &Contents) -> Vec<String> {
    if *contents == Contents::default() {
        return Vec::new();
    }
    let classes: Vec<_> = contents
        .classes
        .iter()
        .map(|(class, count)| format!("{} {class}", number(*count)))
        .collect();
    let mut lines = vec![
        format!(
            "  cluster         {}",
            if contents.cluster.is_empty() {
                "none"
            } else {
                &contents.cluster
            }
        ),
        match contents.items {
            Some(items) => format!(
                "  items           {}: {}",
                number(items),
                classes.join(", ")
            ),
            None => "  items           not counted, because that would take too long".to_owned(),
        },
    ];
    let own = contents
        .own()
        .filter(|one| ["host", "user"].contains(&one.kind.as_str()));
    lines.extend(own.flat_map(|one| {
        one.pins
            .iter()
            .map(move |pin| format!("  authority       {} {pin}", one.kind))
    }));
    lines
}

pub(super) fn steps(steps: &[Step]) -> String {
    let mut text = "\nNext:\n".to_owned();
    for (number, Step { what, commands }) in (1..).zip(steps) {
        text += &line(format!("{number:3}. {what}"));
        text.extend(
            commands
                .iter()
                .map(|command| line(format!("       {command}"))),
        );
    }
    text
}

pub(super) fn confirmed(
    Confirmed {
        cluster,
        server,
        proxy,
        proxy_error,
        proxy_server,
    }: &Confirmed,
) -> String {
    let proxy = match (proxy, proxy_error) {
        (None, _) => {
            "No proxy was asked, because the cluster's public address is unknown.".to_owned()
        }
        (Some(address), None) => match proxy_server {
            Some(server) => {
                format!("The proxy at {address} leads to auth server {server} on that backend.")
            }
            None => format!(
                "A proxy of this cluster answers at {address}, but does not show its auth server. It may be an old one."
            ),
        },
        (Some(address), Some(why)) => {
            format!(
                "WARNING: users cannot reach it at {address} yet: {why}. Check the proxies and DNS."
            )
        }
    };
    let confirmed = format!(
        "CONFIRMED: auth server {server} runs {cluster} on the promoted backend, with the same authorities."
    );
    ["", &confirmed, &proxy].map(line).concat()
}

pub(super) fn failed_back(
    FailedBack {
        pipeline,
        from,
        to,
        lost,
        partly_elsewhere,
        ..
    }: &FailedBack,
) -> String {
    /// LIMIT: how many names are shown in a line. Locks are always shown.
    const SHOWN: usize = 20;
    let some = |names: &[String]| match names.split_at_checked(SHOWN) {
        Some((first, rest @ [_, ..])) => format!("{}, and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    };
    let mut text = format!("{pipeline}: {to} is now the replica of {from}\n");
    if *partly_elsewhere {
        text += "  NOT ALL LISTED  another machine has copied too; `driftless failback` there lists what it has replaced\n";
    }
    text.extend(
        lost.only_old
            .iter()
            .zip(&lost.resources)
            .filter(|(_, one)| one["kind"] == "lock")
            .map(|(name, lock)| {
                line(format!(
                    "  LOST LOCK       {name} on {}",
                    lock["spec"]["target"]
                ))
            }),
    );
    if let Some(file) = &lost.file {
        text += &line(format!("  only there      {}", some(&lost.only_old)));
        text += &format!(
            "                  lost, or deleted since; review, then: tctl create {}\n",
            shell_word(&file.display().to_string())
        );
    }
    if !lost.differed.is_empty() {
        text += &line(format!(
            "  differed        {}; the old versions are in replaced.jsonl",
            some(&lost.differed)
        ));
    }
    let unsaved: Vec<_> = lost
        .unsaved
        .iter()
        .map(|(class, count)| format!("{count} {class}"))
        .collect();
    if !unsaved.is_empty() {
        text += &format!(
            "  also replaced   {}; replaced.jsonl has only their paths\n",
            unsaved.join(", ")
        );
    }
    text
}

pub(super) fn after_failback(is_reversed: bool) -> &'static str {
    if !is_reversed {
        return "\nAll is as before the failover. A running `driftless run` goes on by itself.\n";
    }
    "\nTo go back now, stop the live auth servers, and run `driftless promote --wait` with the same file.\n\
     Until then, `driftless run` keeps that replica current. It needs no restart.\n\
     WARNING: this machine is now in the live region, and is lost with it. To stay long, run driftless in the \
     other one.\n"
}

/// Formats what it means to go back to an earlier state.
pub(super) fn rewind_lines(consequences: &Consequences) -> Vec<String> {
    let Consequences {
        revived,
        kept_locks,
        kept_keys,
        dropped,
        bots,
        version,
        later_version,
    } = consequences;
    let mut lines = Vec::new();
    for (label, names, advice) in [
        (
            "REVIVED",
            revived,
            "; remove again what was removed on purpose",
        ),
        ("newer locks", kept_locks, "; they are kept"),
        ("newer keys", kept_keys, "; they are kept"),
        ("DROPPED", dropped, "; their later versions are left out"),
        (
            "BOTS",
            bots,
            "; Teleport will lock those that joined with a token, so join them again",
        ),
    ] {
        // LIMIT: after a wipe, every user is among them.
        let (first, more) = names.split_at(names.len().min(20));
        let more = if more.is_empty() {
            String::new()
        } else {
            format!(" and {} more, see `driftless history`", more.len())
        };
        lines.extend(
            (!names.is_empty()).then(|| format!("  {label:15} {}{more}{advice}", first.join(", "))),
        );
    }

    lines.extend(version.as_ref().map(|version| match later_version {
        Some(later) => format!(
            "  {:15} this state is of Teleport {version}; {later} ran later",
            "VERSION"
        ),
        None => format!("  {:15} Teleport {version}", "version"),
    }));
    lines
}

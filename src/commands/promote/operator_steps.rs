//! Decides what the operator must do after a promotion or a restore. Only steps that apply are listed. Pure.

use std::path::Path;

use driftless_core::model::TopicPartition;
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::cert_authority::CertAuthority;
use driftless_teleport::change_freeze::{TeleportWriterRole, shell_word, unlock};
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::init::DEFAULT_DATA_DIR;
use serde::Serialize;
use serde_json::Value;

use crate::commands::promote::PromotionReceipt;
use crate::config::Config;
use crate::recovery::restore::{RestoredBackendRole, RestoredCluster};

/// One thing that the operator must do.
#[derive(Clone, Debug, Serialize)]
pub struct OperatorStep {
    /// What to do, and where.
    pub what: String,
    /// Lines to paste.
    pub commands: Vec<String>,
}

fn step(what: impl Into<String>, commands: impl IntoIterator<Item = String>) -> OperatorStep {
    OperatorStep {
        what: what.into(),
        commands: commands.into_iter().collect(),
    }
}

pub(super) fn all(
    config: &Config,
    receipt: &PromotionReceipt,
    roles: &[TeleportWriterRole],
) -> Vec<OperatorStep> {
    let mut all = Vec::new();
    let host = receipt.contents.own().find(|one| one.kind == "host");
    let data_dir = config.standby.servers.config()["teleport"]["data_dir"]
        .as_str()
        .filter(|_| !receipt.failback);
    // In the chart's other modes, `data_dir` does not outlive a pod.
    let keeps_proc = config.standby.servers.chart().is_none_or(|values| {
        values["chartMode"]
            .as_str()
            .is_none_or(|mode| mode == "standalone")
    });
    let remove_proc = keeps_proc.then(|| remove_proc_in(data_dir));
    if let Some(at) = host
        .filter(|host| keeps_proc && host.rotation.is_none())
        .and_then(|host| host.rotated_at)
        .filter(|at| at.as_second() > 0)
    {
        all.push(step(
            format!(
                "Only on an auth server that last ran before {at:.0}, when the host authority was rotated, remove \
                 `proc` in its `data_dir`. Never do that on a separate proxy:"
            ),
            remove_proc.clone(),
        ));
    }
    all.extend(start(config, receipt));
    all.extend(host.and_then(|host| rotation(host, remove_proc)));
    all.push(step(
        match receipt.source_used {
            true => "Stop each proxy that does not use these auth servers, because agents stay attached to it.",
            false => "Stop and disable each auth server that still uses the old backend, as soon as you reach it. Stop its \
                 proxies too, because agents stay attached to them.",
        },
        [],
    ));
    if config.standby.on_promote.is_none() {
        all.push(step(DNS, []));
    }
    if !receipt.source_used
        && receipt
            .contents
            .classes
            .contains_key(ItemClass::Bots.name())
    {
        all.push(bots());
    }
    all.extend(freeze(
        config.standby.operator_role.as_deref(),
        roles,
        receipt.failback,
    ));

    let selector = config.selector(TopicPartition::pipeline(&receipt.pipeline));
    let failback = format!(
        "Nothing replicates the cluster now. When the old backend answers, make it the replica, \
         with the same file: `driftless failback{selector}`."
    );
    all.push(step(failback, []));
    all
}

const DNS: &str = "Point the cluster's public name, and its wildcard, to the new proxies.";

fn remove_proc_in(data_dir: Option<&str>) -> String {
    format!(
        "rm -rf {}/proc",
        shell_word(data_dir.unwrap_or(DEFAULT_DATA_DIR))
    )
}

fn bots() -> OperatorStep {
    step(
        "Teleport locks a bot whose last renewal was lost. Remove such a lock, and join the bot again:",
        ["tctl get locks".to_owned()],
    )
}

/// Returns the steps after a restore of `cluster`.
pub(crate) fn after_restore(cluster: &RestoredCluster) -> Vec<OperatorStep> {
    let RestoredCluster {
        contents, places, ..
    } = cluster;
    let remove_proc = remove_proc_in(
        places
            .data_dir
            .as_deref()
            .and_then(Path::to_str)
            .or(Some("DATA_DIR")),
    );
    let is_copy = cluster.role == RestoredBackendRole::Copy;
    let may_have_proc = places
        .data_dir
        .as_ref()
        .map_or(!is_copy, |folder| folder.join("proc").exists());
    let mut all = Vec::new();
    if may_have_proc {
        all.push(step(
            "If an auth server was started on the wiped or replaced backend, remove `proc` in its `data_dir`:",
            [remove_proc.clone()],
        ));
    }

    all.push(match &places.teleport_config {
        Some(file) => step(
            "Start one auth server with the restored configuration, and then the proxies:",
            [format!(
                "teleport start -c {}",
                shell_word(&file.display().to_string())
            )],
        ),
        None if cluster.keeps_address => step("Start the auth servers, and then the proxies.", []),
        None => step(
            "Start the auth servers with this backend in `storage:`, and then the proxies.",
            [],
        ),
    });
    let host = contents.own().find(|one| one.kind == "host");
    all.extend(host.and_then(|host| rotation(host, Some(remove_proc))));

    if is_copy {
        all.insert(0, step("For a rehearsal, keep this server off production's network: it has production's keys and names.", []));
    } else if !cluster.keeps_address {
        all.push(step(DNS, []));
    }
    if !cluster.has_heartbeats {
        all.push(step(
            "A node is unknown until its agent announces it again, which takes up to ten minutes.",
            [],
        ));
    }
    if cluster.has_bots {
        all.push(bots());
    }
    all.extend(protect_again(cluster));
    all
}

/// Returns the steps after which driftless protects a restored `cluster`.
fn protect_again(cluster: &RestoredCluster) -> Vec<OperatorStep> {
    let file = cluster.places.driftless_config.as_ref();
    let option = file.map(|file| format!(" -c {}", shell_word(&file.display().to_string())));
    let command = |verb: &str| format!("driftless {verb}{}", option.as_deref().unwrap_or_default());
    let start = if cluster.is_service_ready {
        "systemctl daemon-reload && systemctl enable --now driftless".to_owned()
    } else {
        command("run")
    };

    match cluster.role {
        RestoredBackendRole::Primary => {
            let mut all = Vec::from_iter(file.map(|_| step("Back it up again:", [start])));
            let what = "Nothing replicates the cluster now. Make the other side its replica:";
            all.push(step(what, [command("failback")]));
            all
        }
        RestoredBackendRole::Alone if cluster.keeps_address => vec![step(
            "If driftless does not run, start it. A running one continues by itself.",
            [],
        )],
        RestoredBackendRole::Alone => vec![step("Back it up again:", [start])],
        RestoredBackendRole::Copy if file.is_some() => vec![step(
            "This is a copy, so a later restore will ignore its backups. If it is production now, say so, and back it up:",
            [command("backup --production"), start],
        )],
        RestoredBackendRole::Copy => vec![step(
            "This is a copy, so a later restore will ignore its backups. If it is production now, give driftless a \
             configuration with these addresses and the same `backup`, and then say so:",
            [command("backup --production")],
        )],
    }
}

fn start(config: &Config, receipt: &PromotionReceipt) -> Vec<OperatorStep> {
    let standby = &config.standby;
    if receipt.failback {
        return vec![step(
            "Start the auth servers and proxies of the first cluster, with their own configuration.",
            [],
        )];
    }
    if let Some(file) = standby
        .file
        .as_ref()
        .filter(|_| standby.unreadable.is_none())
    {
        let file = shell_word(&file.display().to_string());
        let has_gate = |values: &Value| {
            values["initContainers"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|one| one["args"][0] == "gate")
        };
        return vec![match standby.servers.chart() {
            Some(values) if has_gate(values) => step(
                format!("The gate is open: the release with the values {file} starts by itself."),
                [],
            ),
            Some(_) => step(
                format!(
                    "Install the standby's Helm release, with the values {file} and the chart version of the cluster."
                ),
                [],
            ),
            None => step(
                format!(
                    "Start the auth servers, with {file} as their teleport.yaml, and then the proxies:"
                ),
                ["systemctl enable --now teleport".to_owned()],
            ),
        }];
    }
    let keys = receipt
        .storage
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}: {value}"));
    let mut all = vec![step(
        "Take the cluster's own teleport.yaml. Under `storage:`, change these keys, and keep all others. Add the \
         passwords. In Helm values, they go under `auth.teleportConfig.teleport.storage`:",
        keys,
    )];
    if receipt.storage["auth_mode"] == "gcp-cloudsql" {
        all.push(step(
            "Change each `gcp_connection_name` to the replica's instance.",
            [],
        ));
    }
    all.extend(
        config
            .pipelines
            .iter()
            .filter_map(|one| one.dst.data_dir())
            .map(|folder| {
                step(
                    format!(
                        "Mount {}/log as `log` in `data_dir`, and set no `audit_events_uri`.",
                        folder.display()
                    ),
                    [],
                )
            }),
    );
    all.extend(
        config
            .object_pipelines
            .iter()
            .filter(|one| one.dst.layout == ObjectLayout::Athena)
            .map(|one| {
                let rest = "and this region's `largeEventsS3`, topic, queue and table";
                step(
                    format!("In Athena's URI, set `locationS3={}`, {rest}.", one.dst),
                    [],
                )
            }),
    );
    all.push(step(
        "Restart the auth servers with that file, and then the proxies:",
        ["systemctl enable teleport && systemctl restart teleport".to_owned()],
    ));
    all
}

/// An auth server without `proc` cannot follow a rotation from `update_clients` to `update_servers`.
fn rotation(host: &CertAuthority, remove_proc: Option<String>) -> Option<OperatorStep> {
    let phase = host
        .rotation
        .as_deref()
        .filter(|_| host.hinders_restart())?;
    let (what, rest): (_, &[&str]) = match phase {
        "update_clients" => (
            "Roll it back at once, and end it when all agents are back",
            &["rollback", "standby"],
        ),
        _ => ("End it when all agents are back", &["standby"]),
    };
    let restart = remove_proc
        .map(|remove| format!(" Until the first command, a restart needs `{remove}`."))
        .unwrap_or_default();
    Some(step(
        format!("The host authority is in phase {phase} of a rotation. {what}.{restart}"),
        rest.iter()
            .map(|next| format!("tctl auth rotate --manual --type=host --phase={next}")),
    ))
}

fn freeze(
    operator: Option<&str>,
    roles: &[TeleportWriterRole],
    is_failback: bool,
) -> Vec<OperatorStep> {
    let locks: Vec<_> = roles
        .iter()
        .filter(|role| Some(&*role.name) != operator)
        .map(TeleportWriterRole::lock)
        .collect();
    let lift = step("To lift a change freeze:", [unlock()]);
    let who = match operator {
        _ if locks.is_empty() => return Vec::new(),
        _ if is_failback => return vec![lift],
        Some(name) if roles.iter().any(|role| role.name == name && role.may_unlock) => {
            format!("Role {name} stays, and can lift it")
        }
        Some(name) => format!(
            "The cluster has no role {name} that may remove locks, so only `tctl` on an auth server can lift it"
        ),
        None => {
            "That includes you, so run `tctl` on an auth server, or spare your role with `--operator-role`".to_owned()
        }
    };
    vec![
        step(
            format!(
                "If you want a change freeze, lock the roles that may write. Each user with one of them is locked out. \
                 {who}:"
            ),
            locks,
        ),
        lift,
    ]
}

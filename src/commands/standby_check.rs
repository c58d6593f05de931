//! The auth servers that run on a promoted replica: what would stop them.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use driftless_core::endpoint::PipelineSide;
use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, EventRetention};
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::cluster_summary::{self, ClusterSettings};
use driftless_teleport::standby::{
    StandbyReadinessReview, rotations, version_mismatch, with_audit_settings,
};
use serde_json::Value;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::open_pipeline::OpenPipeline;

/// The shell that runs `on_promote`.
pub(crate) const SHELL: &str = "/bin/sh";

/// What a promotion of one destination means for the standby.
#[derive(Default)]
pub(crate) struct StandbyFindings {
    /// The keys of `storage:` that select the replica; null unless it holds a cluster's state.
    pub storage: Value,
    pub findings: Vec<CheckFinding>,
}

/// Finds what would stop auth servers on the destination of `route`, or make them harm the cluster. Only reads it.
/// The destination of `state` has the items that they will find; `None` if there are none yet.
///
/// # Errors
/// When the destination does not answer.
pub(crate) async fn review(
    config: &Config,
    route: &OpenPipeline,
    state: Option<&OpenPipeline>,
) -> Result<StandbyFindings> {
    if !may_get_auth_servers(route) {
        return Ok(StandbyFindings::default());
    }
    let pipeline = &route.pipeline;
    let standby = &config.standby.servers;
    let mut findings = server_findings(config, route).await?;
    if pipeline.is_audit() {
        return Ok(StandbyFindings {
            storage: Value::Null,
            findings,
        });
    }
    let (contents, settings) = match state {
        Some(state) => {
            let store = &*state.whole_sink;
            let bodies = &*state.codecs()?[1];
            tokio::try_join!(
                cluster_summary::read_authorities(store, bodies),
                ClusterSettings::read(store, bodies)
            )?
        }
        None => Default::default(),
    };
    let [source, replica] = [PipelineSide::Source, PipelineSide::Sink]
        .map(|side| storage(config, pipeline, side, &settings));
    findings.extend(rotations(&contents));
    if config.standby.on_promote.is_some() && !Path::new(SHELL).exists() {
        findings.push(CheckFinding::warning(
            "`on_promote` cannot run, because there is no /bin/sh",
            "use an image that has one",
        ));
    }
    if !pipeline.is_reversed() {
        findings.extend(
            StandbyReadinessReview {
                standby,
                contents: &contents,
                settings: &settings,
                source: &source,
                replica: &replica,
            }
            .findings(),
        );
        findings.extend(config.standby.unreadable.clone());
        findings.extend(
            config
                .pipelines
                .iter()
                .filter_map(|one| shorter_retention(one, &settings)),
        );
        if standby.version.is_none()
            && standby.chart().is_none()
            && let Some(version) = installed_version(config).await
        {
            let mismatch = version_mismatch(&settings, "this machine", &version);
            findings.extend(mismatch.map(|found| {
                CheckFinding::warning(
                    found.what,
                    "if the standby has another version, set `standby: { version: N }`",
                )
            }));
        }
    }
    Ok(StandbyFindings {
        storage: replica,
        findings,
    })
}

/// The part of [`review`] that needs no items: what the destination's server lacks for the auth servers.
pub(crate) async fn server_findings(
    config: &Config,
    route: &OpenPipeline,
) -> Result<Vec<CheckFinding>> {
    if !may_get_auth_servers(route) {
        return Ok(Vec::new());
    }
    let pipeline = &route.pipeline;
    // After a failback, the cluster returns to the servers and the files that it came from.
    let storage = if pipeline.is_reversed() {
        Value::Null
    } else {
        config
            .standby
            .servers
            .storage(pipeline.is_audit(), pipeline.dst.backend().0)
    };
    route.sink.inspector.server_findings(&storage).await
}

/// Whether the cluster's auth servers would use the destination of `route` after a promotion.
fn may_get_auth_servers(route: &OpenPipeline) -> bool {
    (route.is_cluster() || route.pipeline.is_audit())
        && route.sink.control.is_some()
        && route.pipeline.rules.profile.is_none()
}

/// Returns the keys of `storage:` with which auth servers use one side of `state`, and of the pipelines beside it.
fn storage(
    config: &Config,
    state: &PipelineConfig,
    side: PipelineSide,
    settings: &ClusterSettings,
) -> Value {
    let of = |one: &PipelineConfig| {
        Arc::clone(if side == PipelineSide::Source {
            &one.src
        } else {
            &one.dst
        })
    };
    let mut keys = of(state).storage();
    keys.push(("type", of(state).backend().0.into()));
    let mut events: Vec<_> = config
        .pipelines
        .iter()
        .filter_map(|one| of(one).audit_uri())
        .collect();
    events.dedup();
    // The replica's audit table may be billed on demand, and then auto scaling keeps Teleport from starting.
    if side == PipelineSide::Sink
        && !state.is_reversed()
        && settings.has_auto_scaling()
        && events.iter().any(|uri| uri.starts_with("dynamodb://"))
    {
        keys.push(("auto_scaling", false.into()));
    }
    keys.extend((!events.is_empty()).then(|| ("audit_events_uri", events.into())));
    let recordings = config
        .object_pipelines
        .iter()
        .find(|one| one.dst.layout == ObjectLayout::Recordings);
    keys.extend(recordings.map(|one| {
        (
            "audit_sessions_uri",
            if side == PipelineSide::Source {
                &one.src
            } else {
                &one.dst
            }
            .uri
            .as_str()
            .into(),
        )
    }));
    with_audit_settings(
        keys.into_iter().collect(),
        settings,
        // Log files keep everything, which says nothing about the tables beside them.
        config
            .pipelines
            .iter()
            .filter(|one| one.dst.expires_events())
            .filter_map(PipelineConfig::retention)
            .max(),
    )
}

/// Warns if the replica of the audit events is configured to keep them for less time than the cluster does.
fn shorter_retention(
    pipeline: &PipelineConfig,
    settings: &ClusterSettings,
) -> Option<CheckFinding> {
    // Events that stay in one type of backend keep their own expiry.
    let is_converted = pipeline.is_audit() && pipeline.src.backend() != pipeline.dst.backend();
    let now = settings.retention().or(pipeline.src.audit_retention())?;
    let next = pipeline
        .retention()
        .or(is_converted.then_some(EventRetention::USUAL))?;
    let what = format!(
        "pipeline {} keeps audit events {next}, and the cluster keeps them {now}",
        pipeline.name
    );
    (next < now)
        .then(|| CheckFinding::warning(what, format!("set `retention_period: {now}` in its `dst`")))
}

/// Returns an error if `on_promote` begins with a program or a script that is not there. Runs none of it, and repeats
/// none: it may hold secrets. A promotion does not ask, because it stands without the hook.
pub(crate) async fn broken_hook(config: &Config) -> Option<CheckFinding> {
    const LOOK_UP: &str =
        r#"case $PROGRAM in */*) test -x "$PROGRAM" ;; *) command -v "$PROGRAM" ;; esac"#;

    let is_literal = |word: &&str| {
        word.chars()
            .all(|c| c.is_alphanumeric() || "/._-".contains(c))
    };
    let mut words = config
        .standby
        .on_promote
        .as_ref()?
        .reveal()
        .split_whitespace()
        .take_while(is_literal);
    let program = words.next()?;
    let script = words
        .next()
        .filter(|word| matches!(program, "sh" | "bash") && !word.starts_with('-'));

    let mut look_up = tokio::process::Command::from(isolated(SHELL));
    let found = look_up
        .env("PROGRAM", program)
        .args(["-c", LOOK_UP])
        .output()
        .await
        .ok()?;
    let is_there =
        found.status.success() && script.is_none_or(|file| std::fs::File::open(file).is_ok());
    (!is_there).then(|| {
        CheckFinding::error(
            "`on_promote` begins with a program or a script that this user cannot find or run",
            "install it on this machine, or correct `on_promote`",
        )
    })
}

/// Returns the version of the `teleport` in `PATH`, if there is one.
async fn installed_version(config: &Config) -> Option<String> {
    let output = tokio::process::Command::from(isolated("teleport"))
        .arg("version")
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(config.timing.limits.status, output)
        .await
        .ok()?
        .ok()?;
    String::from_utf8_lossy(&output.stdout)
        .split_whitespace()
        .find_map(|word| word.strip_prefix('v'))
        .map(str::to_owned)
}

/// Returns a command without input, and with little of the environment: that could hold passwords, or lead to other
/// systems.
pub(crate) fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).env_clear().envs(
        ["HOME", "PATH"]
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?))),
    );
    command
}

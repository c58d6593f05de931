//! Checks a server's settings.
//!
//! [`ServerSettings::read`] asks the server; the rest is pure. Each fix is written for the server's provider: a managed
//! server has no `alter system`.

use std::collections::BTreeMap;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{CheckFinding, DataLayout, FindingSeverity};
use tokio_postgres::Client;

use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::sql_name::quoted;

/// A server's settings by name, and how many slots and replication connections are in use.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerSettings {
    settings: BTreeMap<String, String>,
    slots: i64,
    /// Those of `slots` that auth servers have.
    teleport_slots: i64,
    senders: i64,
    standby: bool,
    /// The role with which driftless connects.
    pub role: String,
}

/// The hosting provider of a server, detected from provider-specific settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostingProvider {
    /// A self-hosted server, whose settings can be changed with `alter system`.
    SelfHosted,
    /// Amazon RDS or Aurora.
    Rds,
    /// Azure Database for PostgreSQL.
    Azure,
    /// Cloud SQL or AlloyDB.
    Google,
}

impl ServerSettings {
    /// Reads the facts from the server. The stream's own `slot` does not count as used.
    pub(crate) async fn read(client: &Client, slot: &str) -> Result<Self> {
        let read = async {
            let of_server = "select name, setting from pg_catalog.pg_settings where name in ('server_version_num', 'wal_level', \
                 'max_replication_slots', 'max_wal_senders', 'max_slot_wal_keep_size', 'wal_sender_timeout', \
                 'output_plugin_libraries', 'idle_replication_slot_timeout', 'synchronous_standby_names') \
                 or name like 'rds.%' or name like 'azure.%' or name like 'cloudsql.%' or name like 'alloydb.%'";
            let of_slots = "select (select count(*) from pg_catalog.pg_replication_slots where slot_name <> $1), \
                 (select count(*) from pg_catalog.pg_stat_replication), current_user::text, pg_catalog.pg_is_in_recovery(), \
                 (select count(*) from pg_catalog.pg_replication_slots where pg_catalog.starts_with(slot_name, 'teleport_'))";
            let own_slot: crate::session::QueryParameters<'_> = &[&slot];
            let (rows, row) =
                tokio::try_join!(client.rows(of_server, &[]), client.row(of_slots, own_slot))?;

            let mut settings = BTreeMap::new();
            for row in rows {
                settings.insert(row.try_get(0)?, row.try_get(1)?);
            }
            let slots = row.try_get(0)?;
            let senders = row.try_get(1)?;
            Ok(Self {
                settings,
                slots,
                senders,
                teleport_slots: row.try_get(4)?,
                role: row.try_get(2)?,
                standby: row.try_get(3)?,
            })
        };
        read.await.map_err(|error: tokio_postgres::Error| {
            translate(&error, "read a PostgreSQL server's settings")
        })
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        self.settings.get(name).map_or("", String::as_str)
    }

    pub(crate) fn number(&self, name: &str) -> i64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub(crate) fn provider(&self) -> HostingProvider {
        let has = |prefix: &str| self.settings.keys().any(|name| name.starts_with(prefix));
        if has("rds.") {
            HostingProvider::Rds
        } else if has("azure.") {
            HostingProvider::Azure
        } else if has("cloudsql.") || has("alloydb.") {
            HostingProvider::Google
        } else {
            HostingProvider::SelfHosted
        }
    }

    /// Returns instructions for changing the setting `name` to `value` at this provider. Set `restart` if the
    /// change needs a restart of the server.
    pub(crate) fn how_to_set(&self, name: &str, value: &str, restart: bool) -> String {
        // `psql -c` runs several statements in one transaction, which `alter system` refuses.
        let then = if restart {
            "restart the server"
        } else {
            "run: select pg_reload_conf();"
        };
        match self.provider() {
            HostingProvider::SelfHosted => {
                format!("alter system set {name} = {value}; -- then {then}")
            }
            HostingProvider::Rds => {
                format!("set {name} = {value} in the DB parameter group, then reboot the instance")
            }
            HostingProvider::Azure => {
                format!("set the server parameter {name} = {value}, then restart the server")
            }
            HostingProvider::Google => {
                format!("set the database flag {name} = {value}, then restart the instance")
            }
        }
    }

    /// Returns how many auth servers can have a slot at once, if the stream has none.
    pub(crate) fn slots_for_servers(&self) -> i64 {
        self.number("max_replication_slots") - self.slots + self.teleport_slots
    }

    /// Returns instructions for allowing ten more slots.
    pub(crate) fn how_to_add_slots(&self) -> String {
        const SETTING: &str = "max_replication_slots";
        self.how_to_set(SETTING, &(self.number(SETTING) + 10).to_string(), true)
    }

    /// Returns instructions for setting `wal_level` to `logical`.
    pub(crate) fn how_to_enable_decoding(&self) -> String {
        match self.provider() {
            HostingProvider::Rds => "set rds.logical_replication = 1 in the DB parameter group, then reboot the instance".to_owned(),
            HostingProvider::Google => "set the database flag cloudsql.logical_decoding = on (AlloyDB: \
                alloydb.logical_decoding), then restart the instance".to_owned(),
            HostingProvider::SelfHosted | HostingProvider::Azure => self.how_to_set("wal_level", "logical", true),
        }
    }

    /// Returns the statement that lets driftless's role use replication slots.
    pub(crate) fn how_to_allow_replication(&self) -> String {
        let role = quoted(&self.role);
        match self.provider() {
            HostingProvider::Rds => format!("grant rds_replication to {role};"),
            HostingProvider::SelfHosted | HostingProvider::Azure | HostingProvider::Google => {
                format!("alter role {role} replication;")
            }
        }
    }

    /// Returns instructions for allowing the output plugin `name`, beside those that are allowed now.
    pub(crate) fn how_to_allow_plugin(&self, name: &str) -> String {
        const SETTING: &str = "output_plugin_libraries";
        match self.settings.get(SETTING).map(String::as_str) {
            // An ordinary role cannot read the list.
            None => format!("add {name} to the server's setting {SETTING}"),
            Some("" | "\"\"") => self.how_to_set(SETTING, name, false),
            Some(others) => self.how_to_set(SETTING, &format!("{others}, {name}"), false),
        }
    }

    /// Returns instructions for letting driftless change `settings`, which only superusers may change by default.
    pub(crate) fn how_to_allow(&self, settings: &str) -> String {
        if self.number("server_version_num") < 150_000 {
            return format!(
                "connect as a superuser: before PostgreSQL 15 no other role may change {settings}"
            );
        }
        format!(
            "grant set on parameter {settings} to {};",
            quoted(&self.role)
        )
    }
}

/// Checks whether driftless supports the server's version.
pub(crate) fn version(facts: &ServerSettings) -> CheckFinding {
    let number = facts.number("server_version_num");
    let major = number / 10_000;
    let minor = number % 10_000;
    if major >= 13 {
        CheckFinding::note(format!("the server is PostgreSQL {major}.{minor}"))
    } else {
        CheckFinding::error(
            format!("PostgreSQL {major}.{minor} is too old"),
            "use PostgreSQL 13 or later",
        )
    }
}

/// Checks whether driftless can follow changes with these settings.
pub(crate) fn logical(facts: &ServerSettings) -> Vec<CheckFinding> {
    let mut findings = Vec::new();
    let level = facts.text("wal_level");
    findings.push(match level {
        "logical" => CheckFinding::note("wal_level is logical"),
        _ => CheckFinding::error(
            format!("wal_level is {level}: driftless cannot follow changes"),
            facts.how_to_enable_decoding(),
        ),
    });
    if facts.standby && facts.number("server_version_num") < 160_000 {
        findings.push(CheckFinding::error(
            "the server is a standby older than PostgreSQL 16: driftless can `clone` it, but cannot follow its changes",
            "name the primary in `src`, or promote this server",
        ));
    }
    // The stream's own slot does not count as used. So if all slots are in use, the stream's slot cannot be created.
    for (name, used, level) in [
        ("max_replication_slots", facts.slots, FindingSeverity::Error),
        ("max_wal_senders", facts.senders, FindingSeverity::Warning),
    ] {
        let most = facts.number(name);
        findings.push(if used < most {
            CheckFinding::note(format!("{name} is {most}, and {used} are in use"))
        } else {
            let fix = facts.how_to_set(name, &(most + 10).to_string(), true);
            CheckFinding::new(level, format!("{name} is {most}, and all are in use"), fix)
        });
    }
    if let Some(plugins) = facts.settings.get("output_plugin_libraries")
        && !plugins
            .split(',')
            .any(|name| matches!(name.trim().trim_matches(['"', '\'']), "pgoutput" | "*"))
    {
        findings.push(CheckFinding::error(
            "output_plugin_libraries lacks pgoutput, the only output plugin that driftless can read",
            facts.how_to_allow_plugin("pgoutput"),
        ));
    }
    let timeout = facts.number("wal_sender_timeout");
    if timeout < 5_000 {
        let what = match timeout {
            0 => "wal_sender_timeout is off: a dead reader keeps its slot busy until TCP times out"
                .to_owned(),
            _ => format!(
                "wal_sender_timeout is {timeout} ms: a short interruption of the network ends the stream"
            ),
        };
        findings.push(CheckFinding::warning(
            what,
            facts.how_to_set("wal_sender_timeout", "'60s'", false),
        ));
    }
    findings
}

/// Fails if the server would refuse to create or to read a slot. Each attempt would be an error in its log.
pub(crate) fn require_decoding(facts: &ServerSettings) -> Result<()> {
    let Some(finding) = logical(facts)
        .into_iter()
        .find(|finding| finding.level == FindingSeverity::Error)
    else {
        return Ok(());
    };
    // Another program may free a slot at any time.
    let is_full = facts.slots >= facts.number("max_replication_slots");
    let error_kind = if is_full {
        ErrorKind::Transient
    } else {
        ErrorKind::Refused
    };
    Err(cannot_follow(error_kind, &finding))
}

/// Reports an error if the stream's slot leaves none for the next auth server. One starts before another has stopped, and
/// two start together after an outage.
pub(crate) fn last_slot(facts: &ServerSettings, layout: DataLayout) -> Option<CheckFinding> {
    let has_servers = layout == DataLayout::Cluster || facts.teleport_slots > 0;
    let needed = (facts.teleport_slots + 1).max(2);
    let is_short = has_servers && facts.slots_for_servers() - 1 < needed;

    let what = format!(
        "max_replication_slots is {}: beside the slot of driftless, the next auth server would get none, and ignore locks",
        facts.number("max_replication_slots")
    );
    is_short.then(|| CheckFinding::error(what, facts.how_to_add_slots()))
}

/// Whether commits at a server may wait until the client `application_name` confirms them. `standbys` is the server's
/// `synchronous_standby_names`. Syntax: <https://www.postgresql.org/docs/current/runtime-config-replication.html>.
fn waits_for(standbys: &str, application_name: &str) -> bool {
    let is_ours = |name: &str| name == "*" || name.eq_ignore_ascii_case(application_name);
    standbys
        .split('"')
        .enumerate()
        .any(|(index, piece)| match index % 2 {
            0 => piece
                .split(|c: char| c.is_whitespace() || matches!(c, '(' | ')' | ','))
                .any(is_ours),
            _ => is_ours(piece),
        })
}

/// Reports an error if the source would treat driftless as a synchronous standby. A standby never waits for its readers.
pub(crate) fn synchronous(facts: &ServerSettings, application_name: &str) -> Option<CheckFinding> {
    let is_awaited =
        !facts.standby && waits_for(facts.text("synchronous_standby_names"), application_name);
    is_awaited.then(|| {
        CheckFinding::error(
            "synchronous_standby_names includes driftless, so the source would confirm commits that no standby has, \
             and they would hang while the destination is unreachable",
            facts.how_to_set("synchronous_standby_names", "'FIRST 1 (<names of the standbys>)'", false),
        )
    })
}

/// Fails if the source would treat a stream of `application_name` as a synchronous standby.
pub(crate) fn refuse_synchronous(facts: &ServerSettings, application_name: &str) -> Result<()> {
    match synchronous(facts, application_name) {
        Some(finding) => Err(cannot_follow(ErrorKind::Refused, &finding)),
        None => Ok(()),
    }
}

fn cannot_follow(error_kind: ErrorKind, finding: &CheckFinding) -> Error {
    let CheckFinding { what, advice, .. } = finding;
    Error::new(
        error_kind,
        format!("cannot follow PostgreSQL: {what}; {advice}"),
    )
}

/// Checks the limits for the WAL of a slot. Without a limit, a stopped stream can fill the source's disk.
pub(crate) fn retention(facts: &ServerSettings, max_retained: u64) -> Vec<CheckFinding> {
    let mut findings = Vec::new();
    // The server's limit, in MB. driftless has a limit too, but only while it runs.
    let limit = facts.number("max_slot_wal_keep_size");
    let needed = (max_retained >> 20).max(1);
    if limit < 0 {
        findings.push(CheckFinding::warning(
            "max_slot_wal_keep_size is -1: while driftless does not run, WAL can fill the server's disk",
            facts.how_to_set("max_slot_wal_keep_size", &format!("'{}MB'", needed.saturating_mul(2)), false),
        ));
    } else if u64::try_from(limit).unwrap_or(0) < needed {
        findings.push(CheckFinding::warning(
            format!(
                "max_slot_wal_keep_size is {limit} MB, less than max_retained: the server invalidates the slot before \
                 its WAL reaches max_retained"
            ),
            facts.how_to_set("max_slot_wal_keep_size", &format!("'{needed}MB'"), false),
        ));
    } else {
        findings.push(CheckFinding::note(format!(
            "the server keeps at most {limit} MB of WAL for a slot"
        )));
    }
    let idle = facts.number("idle_replication_slot_timeout");
    if idle > 0 {
        findings.push(CheckFinding::warning(
            format!(
                "idle_replication_slot_timeout is {idle} s: if driftless stops for longer, the server invalidates the \
                 slot, which causes a gap"
            ),
            facts.how_to_set("idle_replication_slot_timeout", "0", false),
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(settings: &[(&str, &str)]) -> ServerSettings {
        let fine = [
            ("server_version_num", "150020"),
            ("wal_level", "logical"),
            ("max_replication_slots", "10"),
            ("max_wal_senders", "10"),
            ("max_slot_wal_keep_size", "40960"),
            ("wal_sender_timeout", "60000"),
        ];
        let settings = fine
            .iter()
            .chain(settings)
            .map(|&(n, v)| (n.to_owned(), v.to_owned()))
            .collect();
        ServerSettings {
            settings,
            ..ServerSettings::default()
        }
    }

    fn worst(findings: &[CheckFinding]) -> (FindingSeverity, String) {
        let worst = findings.iter().max_by_key(|finding| finding.level).unwrap();
        (worst.level, worst.advice.clone())
    }

    fn all(facts: &ServerSettings) -> Vec<CheckFinding> {
        [
            vec![version(facts)],
            logical(facts),
            retention(facts, 20 << 30),
        ]
        .concat()
    }

    #[test]
    fn bad_setting_is_reported_with_the_providers_fix() {
        assert_eq!(
            worst(&all(&facts(&[]))),
            (FindingSeverity::Note, String::new())
        );
        for (settings, level, fix) in [
            (
                &[("server_version_num", "120004")][..],
                FindingSeverity::Error,
                "PostgreSQL 13",
            ),
            (
                &[("wal_level", "replica")],
                FindingSeverity::Error,
                "alter system set wal_level = logical",
            ),
            (
                &[("wal_level", "replica"), ("rds.logical_replication", "off")],
                FindingSeverity::Error,
                "rds.logical_replication = 1",
            ),
            (
                &[("wal_level", "replica"), ("cloudsql.x", "")],
                FindingSeverity::Error,
                "cloudsql.logical_decoding = on",
            ),
            (
                &[("wal_level", "replica"), ("azure.extensions", "")],
                FindingSeverity::Error,
                "server parameter wal_level",
            ),
            (
                &[("max_replication_slots", "0")],
                FindingSeverity::Error,
                "max_replication_slots = 10",
            ),
            (
                &[("max_wal_senders", "0")],
                FindingSeverity::Warning,
                "max_wal_senders = 10",
            ),
            (
                &[("output_plugin_libraries", "test_decoding, wal2json")],
                FindingSeverity::Error,
                "= test_decoding, wal2json, pgoutput;",
            ),
            (
                &[("max_slot_wal_keep_size", "-1")],
                FindingSeverity::Warning,
                "max_slot_wal_keep_size = '40960MB'",
            ),
            (
                &[("max_slot_wal_keep_size", "1024")],
                FindingSeverity::Warning,
                "max_slot_wal_keep_size = '20480MB'",
            ),
            (
                &[("wal_sender_timeout", "0")],
                FindingSeverity::Warning,
                "wal_sender_timeout",
            ),
            (
                &[("wal_sender_timeout", "1000")],
                FindingSeverity::Warning,
                "wal_sender_timeout",
            ),
            (
                &[("idle_replication_slot_timeout", "600")],
                FindingSeverity::Warning,
                "idle_replication_slot_timeout",
            ),
        ] {
            let (found, said) = worst(&all(&facts(settings)));
            assert!(
                found == level && said.contains(fix),
                "{settings:?}: {found:?} {said}"
            );
        }
        for (standbys, waits) in [
            ("", false),
            ("*", true),
            ("ANY 1 (*)", true),
            ("first 2 (one, \"*\")", true),
            ("FIRST 1 (one, \"Driftless s\")", true),
            ("one, driftless", false),
            ("FIRST 1 (one, \"driftless t\")", false),
        ] {
            let finding = synchronous(
                &facts(&[("synchronous_standby_names", standbys)]),
                "driftless s",
            );
            assert_eq!(
                finding.is_some_and(|finding| finding.level == FindingSeverity::Error),
                waits,
                "{standbys}"
            );
        }
        for fine in ["pgoutput", "test_decoding, pgoutput", "*"] {
            assert_eq!(
                worst(&all(&facts(&[("output_plugin_libraries", fine)]))).0,
                FindingSeverity::Note,
                "{fine}"
            );
        }
    }
}

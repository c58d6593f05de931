//! Runs the preflight checks of a PostgreSQL endpoint.
//!
//! The result is a list of findings, each with the statement that repairs it, if there is one. Nothing changes at the
//! server: driftless reads the role's rights from the catalog, or tries them in a transaction that it rolls back.
//! A check logs in anew, because an idle session would not show a changed password or the role's new settings.

pub(crate) mod sink_checks;
mod source_checks;

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;

use crate::admin::{create_database, server_settings, switchover_watcher};
use crate::connect::conninfo::SslMode;
use crate::connect::{PoolerKind, PostgresConnector};
use crate::options::PostgresOptions;
use crate::sql_name::quoted;

/// Checks a source. An error that ends the check becomes the last finding.
pub async fn source(options: &PostgresOptions) -> Vec<CheckFinding> {
    options.pool.clear();
    let mut findings = Vec::new();
    let ended = try_source(options, &mut findings).await;
    finish_findings(findings, ended, PostgresConnector::feed(options))
}

/// Appends the error that ended the check, if any. In the suggested fixes, replaces `<role>` by the name of driftless'
/// role, because the operator runs the fixes under another role.
fn finish_findings(
    mut findings: Vec<CheckFinding>,
    ended: Result<()>,
    endpoint: Result<PostgresConnector>,
) -> Vec<CheckFinding> {
    findings.extend(ended.err().map(|error| CheckFinding::of_error(&error)));
    if let Ok(endpoint) = endpoint {
        let role = quoted(&endpoint.info().user);
        for finding in &mut findings {
            finding.advice = finding.advice.replace("<role>", &role);
        }
    }
    findings
}

async fn try_source(options: &PostgresOptions, findings: &mut Vec<CheckFinding>) -> Result<()> {
    let endpoint = PostgresConnector::feed(options)?;
    findings.extend(transport(&endpoint));
    let (client, pooler) = tokio::join!(endpoint.borrow(), endpoint.pooler());
    let client = client?;
    let facts = server_settings::ServerSettings::read(&client, &options.slot()).await?;
    findings.push(server_settings::version(&facts));
    findings.extend(server_settings::logical(&facts));
    findings.extend(server_settings::last_slot(&facts, options.layout));
    findings.extend(server_settings::synchronous(
        &facts,
        endpoint.application_name(),
    ));
    findings.extend(server_settings::retention(&facts, options.max_retained));
    findings.push(source_checks::replication_right(&endpoint, &facts).await);
    findings.extend(pooler.ok().and_then(pooler_finding));
    findings.extend(source_checks::slot(&client, options, &endpoint, &facts).await?);
    findings.extend(source_checks::tables(&client, options).await?);
    let (transactions, standbys) = tokio::try_join!(
        source_checks::open_transactions(&client),
        switchover_watcher::findings(&endpoint, &client, options)
    )?;
    findings.extend(transactions);
    findings.extend(standbys);
    client.give_back();
    if options.change_feed_conn_string.is_some() {
        let reading = PostgresConnector::new(options)?;
        findings.extend(transport(&reading));
        findings.extend(pooler_finding(reading.pooler().await?));
        findings.push(CheckFinding::note(
            "driftless can connect with conn_string, and with change_feed_conn_string",
        ));
    }
    Ok(())
}

/// Checks a destination. An error that ends the check becomes the last finding.
pub async fn destination(options: &PostgresOptions) -> Vec<CheckFinding> {
    options.pool.clear();
    let mut findings = Vec::new();
    let ended = try_destination(options, &mut findings).await;
    finish_findings(findings, ended, PostgresConnector::new(options))
}

async fn try_destination(
    options: &PostgresOptions,
    findings: &mut Vec<CheckFinding>,
) -> Result<()> {
    let endpoint = PostgresConnector::new(options)?.at_destination();
    findings.extend(transport(&endpoint));
    let (missing, pooler) = tokio::join!(
        create_database::missing(&endpoint, options.database_layout()),
        endpoint.pooler()
    );
    if let Some(missing) = missing? {
        findings.push(missing);
        return Ok(());
    }
    let client = endpoint.borrow().await?;
    let slot = options.slot();
    let (facts, writable) = tokio::try_join!(
        server_settings::ServerSettings::read(&client, &slot),
        sink_checks::writable(&client)
    )?;
    findings.extend([server_settings::version(&facts), writable]);
    findings.extend(pooler.ok().and_then(pooler_finding));
    let (schema, rights) = tokio::join!(
        sink_checks::checkpoint_schema(&client, &facts),
        sink_checks::rights(&client, options, &facts)
    );
    findings.push(schema?);
    findings.extend(sink_checks::replica_role(&client, &facts).await?);
    if options.has_secrets() {
        findings.push(sink_checks::log_settings(&client, &facts).await?);
        findings.push(sink_checks::parameters(&client, &facts, options.layout).await?);
    } else {
        findings.extend(sink_checks::superuser(&client).await?);
    }
    findings.extend(rights?);
    client.give_back();
    Ok(())
}

/// Checks whether others on the network can read the traffic or pose as the server. `None` if all servers are local.
fn transport(endpoint: &PostgresConnector) -> Option<CheckFinding> {
    let info = endpoint.info();
    let target = info.targets.iter().find(|target| !target.is_local())?;
    let verify = "in the connection string, set sslmode=verify-full";
    let with_roots = format!("{verify}, and sslrootcert=<file> or sslrootcert=system");
    let connection = format!("the connection to {target}");
    Some(match info.tls.mode {
        SslMode::VerifyFull => CheckFinding::note(format!(
            "{connection} is set to require encryption, and to verify the server"
        )),
        SslMode::VerifyCa => CheckFinding::warning(
            format!(
                "{connection} is set to require encryption, but the server's name is not verified"
            ),
            verify,
        ),
        SslMode::Require => CheckFinding::warning(
            format!("{connection} is set to require encryption, but the server is not verified"),
            with_roots,
        ),
        SslMode::Disable | SslMode::Allow | SslMode::Prefer => CheckFinding::warning(
            format!("{connection} may cross the network unencrypted"),
            with_roots,
        ),
    })
}

/// Describes a pooler that driftless can work with. With any other, each login fails.
fn pooler_finding(pooler: PoolerKind) -> Option<CheckFinding> {
    match pooler {
        PoolerKind::Absent => None,
        PoolerKind::SessionMode => Some(CheckFinding::warning(
            "a connection pooler in session mode is between driftless and the server",
            "connect to the server itself",
        )),
        PoolerKind::Bypassed => Some(CheckFinding::note(
            "conn_string leads to a connection pooler, so driftless uses change_feed_conn_string instead",
        )),
    }
}

//! Runs the preflight checks of a PostgreSQL endpoint.
//!
//! The result is a list of findings, each with the statement that repairs it, if there is one. Nothing changes at the
//! server: driftless reads the role's rights from the catalog, or tries them in a transaction that it rolls back.
//! A check logs in anew, because an idle session would not show a changed password or the role's new settings.

use driftless_core::error::Result;
use driftless_core::model::Finding;

use crate::admin::{check_settings, check_sink, check_source, database, head, quoted};
use crate::conn::conninfo::SslMode;
use crate::conn::{Endpoint, ReplicationConn, Session};
use crate::options::Options;

/// Checks a source. An error that ends the check becomes the last finding.
pub async fn source(options: &Options) -> Vec<Finding> {
    options.pool.clear();
    let mut findings = Vec::new();
    let ended = try_source(options, &mut findings).await;
    finish_findings(findings, ended, Endpoint::feed(options))
}

/// Appends the error that ended the check, if any. In the suggested fixes, replaces `<role>` by the name of driftless'
/// role, because the operator runs the fixes under another role.
fn finish_findings(
    mut findings: Vec<Finding>,
    ended: Result<()>,
    endpoint: Result<Endpoint>,
) -> Vec<Finding> {
    findings.extend(ended.err().map(|error| Finding::of_error(&error)));
    if let Ok(endpoint) = endpoint {
        let role = quoted(&endpoint.info().user);
        for finding in &mut findings {
            finding.advice = finding.advice.replace("<role>", &role);
        }
    }
    findings
}

async fn try_source(options: &Options, findings: &mut Vec<Finding>) -> Result<()> {
    let endpoint = Endpoint::feed(options)?;
    findings.extend(transport(&endpoint));
    let (client, pooler) = tokio::join!(endpoint.borrow(), pooler(&endpoint));
    let client = client?;
    let facts = check_settings::Facts::read(&client, &options.slot()).await?;
    findings.push(check_settings::version(&facts));
    findings.extend(check_settings::logical(&facts));
    findings.extend(check_settings::synchronous(
        &facts,
        endpoint.application_name(),
    ));
    findings.extend(check_settings::retention(&facts, options.max_retained));
    findings.push(check_source::replication_right(&endpoint, &facts).await);
    findings.extend(pooler);
    findings.extend(check_source::slot(&client, options, &endpoint, &facts).await?);
    findings.extend(check_source::tables(&client, options).await?);
    findings.extend(check_source::open_transactions(&client).await?);
    client.give_back();
    if options.change_feed_conn_string.is_some() {
        let reading = Endpoint::new(options)?;
        findings.extend(transport(&reading));
        reading.session(&Session::READ).await?;
        findings.push(Finding::note(
            "driftless can connect with conn_string, and with change_feed_conn_string",
        ));
    }
    Ok(())
}

/// Checks a destination. An error that ends the check becomes the last finding.
pub async fn destination(options: &Options) -> Vec<Finding> {
    options.pool.clear();
    let mut findings = Vec::new();
    let ended = try_destination(options, &mut findings).await;
    finish_findings(findings, ended, Endpoint::new(options))
}

async fn try_destination(options: &Options, findings: &mut Vec<Finding>) -> Result<()> {
    let endpoint = Endpoint::new(options)?;
    findings.extend(transport(&endpoint));
    let (missing, pooler) = tokio::join!(
        database::missing(&endpoint, options.database_layout()),
        pooler(&endpoint)
    );
    if let Some(missing) = missing? {
        findings.push(missing);
        return Ok(());
    }
    let (client, slot) = (endpoint.borrow().await?, options.slot());
    let (facts, writable) = tokio::try_join!(
        check_settings::Facts::read(&client, &slot),
        check_sink::writable(&client)
    )?;
    findings.extend(
        [check_settings::version(&facts), writable]
            .into_iter()
            .chain(pooler),
    );
    let (schema, rights) = tokio::join!(
        check_sink::checkpoint_schema(&client, &facts),
        check_sink::rights(&client, options, &facts)
    );
    findings.push(schema?);
    findings.extend(check_sink::replica_role(&client, &facts).await?);
    if options.has_secrets() {
        findings.push(check_sink::log_settings(&client, &facts).await?);
        findings.push(check_sink::parameters(&client, &facts, options.layout).await?);
    } else {
        findings.extend(check_sink::superuser(&client).await?);
    }
    findings.extend(rights?);
    client.give_back();
    Ok(())
}

/// Checks whether others on the network can read the traffic or pose as the server. `None` if all servers are local.
fn transport(endpoint: &Endpoint) -> Option<Finding> {
    let info = endpoint.info();
    let target = info.targets.iter().find(|target| !target.is_local())?;
    let verify = "in the connection string, set sslmode=verify-full";
    let with_roots = format!("{verify}, and sslrootcert=<file> or sslrootcert=system");
    let connection = format!("the connection to {target}");
    Some(match info.tls.mode {
        SslMode::VerifyFull => Finding::note(format!(
            "{connection} is set to require encryption, and to verify the server"
        )),
        SslMode::VerifyCa => Finding::warning(
            format!(
                "{connection} is set to require encryption, but the server's name is not verified"
            ),
            verify,
        ),
        SslMode::Require => Finding::warning(
            format!("{connection} is set to require encryption, but the server is not verified"),
            with_roots,
        ),
        SslMode::Disable | SslMode::Allow | SslMode::Prefer => Finding::warning(
            format!("{connection} may cross the network unencrypted"),
            with_roots,
        ),
    })
}

/// Detects a connection pooler. Behind a pooler, the process id reported at login differs from `pg_backend_pid()`. The
/// pooler is in transaction mode if two connections share a server process, or if a connection changes its process.
async fn pooler(endpoint: &Endpoint) -> Option<Finding> {
    let mut first = endpoint.plain().await.ok()?;
    let used = query_pid(&mut first, "select pg_catalog.pg_backend_pid()").await?;
    if used == first.backend_pid {
        return None;
    }
    let mut second = endpoint.plain().await.ok()?;
    let taken = query_pid(&mut second, "begin; select pg_catalog.pg_backend_pid()").await?;
    let again = query_pid(&mut first, "select pg_catalog.pg_backend_pid()").await?;
    let itself = "connect to the server itself";
    Some(if taken == used || again != used {
        Finding::error(
            "a connection pooler in transaction mode is between driftless and the server: a session loses its settings \
             between transactions",
            format!("{itself}, or through a pool in session mode"),
        )
    } else {
        Finding::warning(
            "a connection pooler in session mode is between driftless and the server",
            itself,
        )
    })
}

async fn query_pid(conn: &mut ReplicationConn, sql: &str) -> Option<i32> {
    head::column(&conn.simple_query(sql).await.ok()?, 0)?
        .parse()
        .ok()
}

//! Passes a connection's settings to a program that uses libpq (PostgreSQL 17, "Environment Variables").
//!
//! Invariant: the program verifies the server as strictly as driftless does, and no password is among its arguments.

use std::path::Path;

use driftless_core::error::{Error, Result};
use tokio::process::Command;

use crate::connect::PostgresConnector;
use crate::connect::conninfo::{ChannelBinding, Host, HostTarget, SslMode, TrustedRoots};

/// Where systems keep their authorities. libpq knows `system` only since version 16.
const BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

impl PostgresConnector {
    /// Makes `command` connect to this database, in a server process that no pooler shares.
    pub(crate) async fn configure(&self, command: &mut Command) -> Result<()> {
        Box::pin(self.unshared())
            .await?
            .pass_settings_to(command)
            .await
    }

    async fn pass_settings_to(&self, command: &mut Command) -> Result<()> {
        let info = self.info();
        let tls = &self.info().tls;
        let list = |part: fn(&HostTarget) -> String| {
            Some(info.targets.iter().map(part).collect::<Vec<_>>().join(","))
        };
        let path = |path: &Path| path.display().to_string();
        let text = |text: &str| Some(text.to_owned());
        let roots = match &tls.roots {
            TrustedRoots::File(file) => Some(path(file)),
            TrustedRoots::DefaultFile(Some(file)) if file.exists() => Some(path(file)),
            _ if tls.mode < SslMode::VerifyCa => None,
            _ => std::env::var("SSL_CERT_FILE").ok().or_else(|| {
                text(
                    BUNDLES
                        .iter()
                        .find(|file| Path::new(file).exists())
                        .unwrap_or(&"system"),
                )
            }),
        };
        let host = |target: &HostTarget| match &target.host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) => dir.display().to_string(),
        };
        let modes = [
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ];
        let kinds = [
            "any",
            "read-write",
            "read-only",
            "primary",
            "standby",
            "prefer-standby",
        ];
        let login = self.current_info()?;
        let target = &info.targets[0];
        let password = self.password(&login, target, tls.mode >= SslMode::Require);
        let password = tokio::time::timeout(self.limits().login, password)
            .await
            .map_err(|_| {
                Error::transient(format!(
                    "cannot get an access token for {target}: no answer"
                ))
            })??;

        for (name, value) in [
            ("PGSERVICE", None),
            ("PGHOST", list(host)),
            (
                "PGHOSTADDR",
                list(|target| target.address.map(|ip| ip.to_string()).unwrap_or_default()),
            ),
            ("PGPORT", list(|target| target.port.to_string())),
            ("PGDATABASE", text(&info.dbname)),
            ("PGUSER", text(&login.user)),
            (
                "PGPASSWORD",
                password.map(|password| password.reveal().to_owned()),
            ),
            ("PGOPTIONS", info.options.clone()),
            ("PGAPPNAME", text(self.application_name())),
            ("PGTARGETSESSIONATTRS", text(kinds[info.session as usize])),
            (
                "PGCHANNELBINDING",
                text("require").filter(|_| info.channel_binding == ChannelBinding::Require),
            ),
            ("PGSSLMODE", text(modes[tls.mode as usize])),
            ("PGSSLROOTCERT", roots),
            ("PGSSLCRL", tls.crl.as_deref().map(path)),
            ("PGSSLCERT", tls.cert.as_ref().map(|(file, _)| path(file))),
            ("PGSSLKEY", tls.key.as_deref().map(path)),
            ("PGSSLSNI", text("0").filter(|_| !tls.sni)),
            ("PGSSLNEGOTIATION", text("direct").filter(|_| tls.direct)),
            (
                "PGSSLMINPROTOCOLVERSION",
                text("TLSv1.3").filter(|_| tls.only_tls13),
            ),
            (
                "PGSSLMAXPROTOCOLVERSION",
                text("TLSv1.2").filter(|_| tls.only_tls12),
            ),
        ] {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let timeout = info
            .connect_timeout
            .unwrap_or(self.limits().login)
            .as_secs()
            .max(2);
        let keepalives =
            "keepalives_idle=10 keepalives_interval=5 keepalives_count=3 tcp_user_timeout=30000";
        command.args([
            "--no-password",
            &format!("--dbname=connect_timeout={timeout} {keepalives}"),
        ]);
        Ok(())
    }
}

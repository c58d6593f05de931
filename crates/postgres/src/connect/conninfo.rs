//! Parses a connection string; the environment and the service file supply what it leaves out.
//!
//! This follows libpq (PostgreSQL 17, "Connection Strings" and "Environment Variables"). It also accepts the keys of
//! pgx, the driver that Teleport uses. Unlike libpq, driftless verifies a remote server's certificate by default. The
//! parser is pure: closures give it the environment and the service file.
//!
//! Invariants: an unknown key causes an error that names the key. A key that would make a connection safer is obeyed or
//! refused, never ignored. No error message contains a value from the string.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::yaml::SecretString;
pub(crate) use tokio_postgres::config::{ChannelBinding, Host};

use crate::connect::dsn_keys::{self, DsnKeyRule};
use crate::connect::dsn_parser::{self, DsnPairs};

/// One server to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostTarget {
    /// The server's name, used for the certificate check, the passfile and messages.
    pub host: Host,
    /// The address to connect to; `None` to look up the name.
    pub address: Option<IpAddr>,
    /// The TCP port. For a Unix-domain socket, the number at the end of its file name.
    pub port: u16,
}

impl HostTarget {
    /// Whether the server is on this machine, as far as the name or address shows without a lookup.
    pub fn is_local(&self) -> bool {
        let loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        match (&self.host, self.address) {
            (_, Some(ip)) => loopback(ip),
            (Host::Unix(_), None) => true,
            (Host::Tcp(name), None) => name == "localhost" || name.parse().is_ok_and(loopback),
        }
    }
}

/// `host:port`, for messages.
impl std::fmt::Display for HostTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host {
            Host::Tcp(name) if name.contains(':') => write!(f, "[{name}]:{}", self.port),
            Host::Tcp(name) => write!(f, "{name}:{}", self.port),
            Host::Unix(dir) => write!(f, "{}/.s.PGSQL.{}", dir.display(), self.port),
        }
    }
}

/// How a connection is encrypted and the server verified: libpq's `sslmode`, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// Which root certificates are trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustedRoots {
    /// The certificates in this file, which must exist.
    File(PathBuf),
    /// The operating system's store (`sslrootcert=system`).
    System,
    /// The default file, `~/.postgresql/root.crt`. If the file is missing, `verify-ca` and `verify-full` use the
    /// operating system's root certificates, as in pgx. Weaker modes then accept any certificate.
    DefaultFile(Option<PathBuf>),
}

/// The TLS settings of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsOptions {
    /// How the connection is encrypted and the server verified (`sslmode`).
    pub mode: SslMode,
    /// Whether `sslmode` was set explicitly. Otherwise the mode depends on whether all servers are on this machine.
    pub is_mode_explicit: bool,
    /// Whether the TLS handshake starts at once, without asking the server first (`sslnegotiation=direct`).
    pub direct: bool,
    /// Which root certificates are trusted.
    pub roots: TrustedRoots,
    /// File with the certificate revocation list, in PEM.
    pub crl: Option<PathBuf>,
    /// File with the client certificate, and whether it must exist.
    pub cert: Option<(PathBuf, bool)>,
    /// File with the private key of the client certificate.
    pub key: Option<PathBuf>,
    /// Whether the TLS handshake sends the server's name (SNI), which is not encrypted.
    pub sni: bool,
    /// Whether only TLS 1.3 is accepted.
    pub only_tls13: bool,
    /// Whether only TLS 1.2 is accepted.
    pub only_tls12: bool,
}

/// Which kind of server to accept: libpq's `target_session_attrs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetSessionAttrs {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

/// The TCP keepalive settings and timeout, which detect a dead peer. `None` means the default of module `dial`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpOptions {
    pub keepalives: bool,
    pub idle: Option<Duration>,
    pub interval: Option<Duration>,
    pub count: Option<u32>,
    pub user_timeout: Option<Duration>,
}

/// A parsed connection string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresConnectionInfo {
    /// The servers to try, in the order of the connection string; never empty.
    pub targets: Vec<HostTarget>,
    /// Whether the servers are tried in random order.
    pub balance: bool,
    /// Which kind of server to accept.
    pub session: TargetSessionAttrs,
    /// The role that logs in.
    pub user: String,
    /// Password from the connection string or the environment.
    pub password: Option<SecretString>,
    /// The password file, used if `password` is `None`.
    pub passfile: Option<PathBuf>,
    /// Name of the database.
    pub dbname: String,
    /// Options for the server at the start of a session, such as `-c search_path=app`.
    pub options: Option<String>,
    /// Application name, if one was set.
    pub application_name: Option<String>,
    /// Timeout for one attempt to connect, authentication included.
    pub connect_timeout: Option<Duration>,
    /// The TLS settings.
    pub tls: TlsOptions,
    /// Whether SCRAM is bound to the TLS channel: libpq's `channel_binding`.
    pub channel_binding: ChannelBinding,
    /// The TCP keepalive settings and timeout, which detect a dead peer.
    pub tcp: TcpOptions,
}

type DefaultsLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Debian's directory for sockets, used if no host is named.
const SOCKETS: &str = "/var/run/postgresql";
const PORT: u16 = 5432;
/// LIMIT: servers that one connection string may name. A longer list is a mistake.
const HOSTS_MAX: usize = 64;

impl PostgresConnectionInfo {
    /// Parses a connection string. `env` looks up an environment variable; `service` reads a section of the service
    /// file.
    pub fn parse(
        conn_string: &str,
        env: DefaultsLookup<'_>,
        service: &dyn Fn(&str) -> Result<DsnPairs>,
    ) -> Result<Self> {
        let mut parameters = ConnectionParameters::default();
        for (key, value) in dsn_parser::read(conn_string)? {
            parameters.put(key, value)?;
        }
        let named = parameters
            .take("service")
            .or_else(|| env("PGSERVICE").filter(|v| !v.is_empty()));
        if let Some(name) = named {
            for (key, value) in service(&name)? {
                parameters.put_if_absent(key, value)?;
            }
        }
        for (key, variable) in dsn_keys::ENVIRONMENT {
            if let Some(value) = env(variable).filter(|v| !v.is_empty()) {
                parameters.put_if_absent((*key).to_owned(), value)?;
            }
        }
        parameters.into_conn_info(env)
    }
}

fn wrong(key: &str, why: &str) -> Error {
    dsn_parser::wrong(&format!("`{key}` {why}"))
}

#[derive(Default)]
struct ConnectionParameters(BTreeMap<String, String>);

impl ConnectionParameters {
    fn put(&mut self, key: String, value: String) -> Result<()> {
        match dsn_keys::rule(&key) {
            DsnKeyRule::Used | DsnKeyRule::Setting => drop(self.0.insert(key, value)),
            DsnKeyRule::Ignored => {}
            DsnKeyRule::OnlyValues(allowed)
                if allowed.contains(&value.as_str()) || value.is_empty() => {}
            DsnKeyRule::OnlyValues(allowed) => {
                return Err(wrong(&key, &format!("must be {}", allowed.join(" or "))));
            }
            DsnKeyRule::Refused(instead) => {
                return Err(wrong(&key, &format!("is not supported: {instead}")));
            }
            DsnKeyRule::Unknown => {
                return Err(wrong(
                    dsn_parser::shown(&key),
                    "is not a key that libpq or pgx knows",
                ));
            }
        }
        Ok(())
    }

    fn put_if_absent(&mut self, key: String, value: String) -> Result<()> {
        if self.0.contains_key(&key) {
            Ok(())
        } else {
            self.put(key, value)
        }
    }

    /// Returns the value of the key `options`, with `-c name=value` appended for each session setting in the connection
    /// string, such as `search_path=app`. pgx accepts a setting as a key of its own; libpq does not.
    fn options(&mut self) -> Option<String> {
        let options = self.take("options");
        let settings = self
            .0
            .iter()
            .filter(|(key, _)| matches!(dsn_keys::rule(key), DsnKeyRule::Setting));
        let settings = settings.map(|(key, value)| {
            format!(
                "-c {key}={}",
                value.replace('\\', "\\\\").replace(' ', "\\ ")
            )
        });
        options
            .into_iter()
            .chain(settings)
            .reduce(|all, next| format!("{all} {next}"))
    }

    fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    /// Reads the value of `key` as a number. As in libpq, zero and negative numbers mean "not set".
    fn number(&mut self, key: &str) -> Result<Option<u32>> {
        let Some(value) = self.take(key) else {
            return Ok(None);
        };
        let number: i32 = value
            .trim()
            .parse()
            .map_err(|_| wrong(key, "must be a 32-bit integer"))?;
        Ok(u32::try_from(number).ok().filter(|number| *number > 0))
    }

    fn seconds(&mut self, key: &str) -> Result<Option<Duration>> {
        Ok(self
            .number(key)?
            .map(|seconds| Duration::from_secs(seconds.into())))
    }

    fn flag(&mut self, key: &str, default: bool) -> Result<bool> {
        match self.take(key).as_deref() {
            None => Ok(default),
            Some("1") => Ok(true),
            Some("0") => Ok(false),
            Some(_) => Err(wrong(key, "must be 0 or 1")),
        }
    }

    fn choice<T: Copy>(&mut self, key: &str, default: T, choices: &[(&str, T)]) -> Result<T> {
        let Some(value) = self.take(key) else {
            return Ok(default);
        };
        choices
            .iter()
            .find(|(name, _)| *name == value)
            .map(|(_, choice)| *choice)
            .ok_or_else(|| {
                let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
                wrong(key, &format!("must be one of {}", names.join(", ")))
            })
    }

    fn into_conn_info(mut self, env: DefaultsLookup<'_>) -> Result<PostgresConnectionInfo> {
        let home = env("HOME").filter(|h| !h.is_empty()).map(PathBuf::from);
        let user = self
            .take("user")
            .or_else(|| env("USER"))
            .or_else(|| env("LOGNAME"))
            .filter(|u| !u.is_empty());
        let user =
            user.ok_or_else(|| wrong("user", "is missing, and neither PGUSER nor USER is set"))?;
        let passfile = self
            .take("passfile")
            .map(PathBuf::from)
            .or_else(|| Some(home.as_ref()?.join(".pgpass")));
        let attrs = [
            ("any", TargetSessionAttrs::Any),
            ("read-write", TargetSessionAttrs::ReadWrite),
            ("read-only", TargetSessionAttrs::ReadOnly),
            ("primary", TargetSessionAttrs::Primary),
            ("standby", TargetSessionAttrs::Standby),
            ("prefer-standby", TargetSessionAttrs::PreferStandby),
        ];
        let bindings = [
            ("disable", ChannelBinding::Disable),
            ("prefer", ChannelBinding::Prefer),
            ("require", ChannelBinding::Require),
        ];
        let targets = self.targets()?;
        let tls = self.tls(home, targets.iter().all(HostTarget::is_local))?;
        Ok(PostgresConnectionInfo {
            targets,
            balance: self.choice(
                "load_balance_hosts",
                false,
                &[("disable", false), ("random", true)],
            )?,
            session: self.choice("target_session_attrs", TargetSessionAttrs::Any, &attrs)?,
            dbname: self.take("dbname").unwrap_or_else(|| user.clone()),
            user,
            password: self.take("password").map(SecretString::new),
            passfile,
            options: self.options(),
            application_name: self
                .take("application_name")
                .or_else(|| self.take("fallback_application_name")),
            // libpq waits at least two seconds, even if less is set.
            connect_timeout: self
                .seconds("connect_timeout")?
                .map(|t| t.max(Duration::from_secs(2))),
            channel_binding: self.choice("channel_binding", ChannelBinding::Prefer, &bindings)?,
            tcp: self.tcp()?,
            tls,
        })
    }

    fn tcp(&mut self) -> Result<TcpOptions> {
        Ok(TcpOptions {
            user_timeout: self
                .number("tcp_user_timeout")?
                .map(|ms| Duration::from_millis(ms.into())),
            count: self.number("keepalives_count")?,
            keepalives: self.flag("keepalives", true)?,
            idle: self.seconds("keepalives_idle")?,
            interval: self.seconds("keepalives_interval")?,
        })
    }

    /// Reads the TLS settings. If no mode is set, libpq tries TLS and accepts any server. driftless does that only if
    /// all servers are on this machine (`local`); a remote server must prove its identity.
    fn tls(&mut self, home: Option<PathBuf>, local: bool) -> Result<TlsOptions> {
        let default_file = |name: &str| {
            home.as_ref()
                .map(|home| home.join(".postgresql").join(name))
        };
        let modes = [
            ("disable", SslMode::Disable),
            ("allow", SslMode::Allow),
            ("prefer", SslMode::Prefer),
            ("require", SslMode::Require),
            ("verify-ca", SslMode::VerifyCa),
            ("verify-full", SslMode::VerifyFull),
        ];
        let roots = match self.take("sslrootcert") {
            Some(word) if word == "system" => TrustedRoots::System,
            Some(path) => TrustedRoots::File(path.into()),
            None => TrustedRoots::DefaultFile(default_file("root.crt")),
        };
        let system = roots == TrustedRoots::System;
        let default_mode = if local && !system {
            SslMode::Prefer
        } else {
            SslMode::VerifyFull
        };
        let is_mode_explicit = self.0.get("sslmode").is_some_and(|mode| !mode.is_empty());
        let mode = self.choice("sslmode", default_mode, &modes)?;
        if system && mode != SslMode::VerifyFull {
            return Err(wrong(
                "sslmode",
                "must be verify-full with sslrootcert=system",
            ));
        }
        let direct = self.choice(
            "sslnegotiation",
            false,
            &[("postgres", false), ("direct", true)],
        )?;
        if direct && mode < SslMode::Require {
            return Err(wrong(
                "sslnegotiation",
                "can be `direct` only with sslmode=require or stronger",
            ));
        }
        let sends_cert =
            self.choice("sslcertmode", true, &[("disable", false), ("allow", true)])?;
        let cert = match self.take("sslcert") {
            Some(path) => Some((PathBuf::from(path), true)),
            None => default_file("postgresql.crt").map(|path| (path, false)),
        };
        let versions = [
            ("TLSv1", 10),
            ("TLSv1.1", 11),
            ("TLSv1.2", 12),
            ("TLSv1.3", 13),
        ];
        let least = self.choice("ssl_min_protocol_version", 12, &versions)?;
        let most = self.choice("ssl_max_protocol_version", 13, &versions)?;
        if most < 12 || most < least {
            return Err(wrong(
                "ssl_max_protocol_version",
                "must be TLSv1.2 or later, and not below the minimum",
            ));
        }
        Ok(TlsOptions {
            mode,
            is_mode_explicit,
            direct,
            roots,
            crl: self.take("sslcrl").map(PathBuf::from),
            cert: cert.filter(|_| sends_cert),
            key: self
                .take("sslkey")
                .map(PathBuf::from)
                .or_else(|| default_file("postgresql.key")),
            sni: self.flag("sslsni", true)?,
            only_tls13: least == 13,
            only_tls12: most == 12,
        })
    }

    fn targets(&mut self) -> Result<Vec<HostTarget>> {
        let list = |value: Option<String>| -> Vec<String> {
            value
                .map(|v| v.split(',').map(|one| one.trim().to_owned()).collect())
                .unwrap_or_default()
        };
        let hosts = list(self.take("host"));
        let addresses = list(self.take("hostaddr"));
        let ports = list(self.take("port"));
        let count = hosts.len().max(addresses.len()).max(1);
        if count > HOSTS_MAX {
            return Err(wrong("host", "names more than 64 servers"));
        }
        if !hosts.is_empty() && !addresses.is_empty() && hosts.len() != addresses.len() {
            return Err(wrong("hostaddr", "must have as many entries as `host`"));
        }
        if ports.len() > 1 && ports.len() != count {
            return Err(wrong("port", "must have one entry, or as many as `host`"));
        }
        (0..count)
            .map(|at| {
                let address = match addresses.get(at).map(String::as_str).unwrap_or_default() {
                    "" => None,
                    text => Some(
                        text.parse::<IpAddr>()
                            .map_err(|_| wrong("hostaddr", "is not an IP address"))?,
                    ),
                };
                let port = match ports
                    .get(at)
                    .or(ports.first())
                    .map(String::as_str)
                    .unwrap_or_default()
                {
                    "" => PORT,
                    text => text
                        .parse()
                        .ok()
                        .filter(|p| *p > 0)
                        .ok_or_else(|| wrong("port", "is not a port number"))?,
                };
                let host = match hosts.get(at).map(String::as_str).unwrap_or_default() {
                    "" => address
                        .map_or_else(|| Host::Unix(SOCKETS.into()), |a| Host::Tcp(a.to_string())),
                    dir if dir.starts_with('/') && address.is_some() => {
                        return Err(wrong(
                            "hostaddr",
                            "conflicts with the socket directory in `host`; remove one",
                        ));
                    }
                    dir if dir.starts_with('/') => Host::Unix(dir.into()),
                    name if name.starts_with('@') => {
                        return Err(wrong(
                            "host",
                            "must not be a socket in the abstract namespace",
                        ));
                    }
                    name => Host::Tcp(name.to_owned()),
                };
                Ok(HostTarget {
                    host,
                    address,
                    port,
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn no_service(name: &str) -> Result<DsnPairs> {
        match name {
            "known" => Ok(vec![
                ("host".into(), "from-service".into()),
                ("port".into(), "7".into()),
            ]),
            _ => Err(Error::config("no such service")),
        }
    }

    fn parse_in(text: &str, env: &[(&str, &str)]) -> Result<PostgresConnectionInfo> {
        let lookup = |name: &str| {
            env.iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        };
        PostgresConnectionInfo::parse(text, &lookup, &no_service)
    }

    fn parse(text: &str) -> PostgresConnectionInfo {
        parse_in(text, &[("USER", "me"), ("HOME", "/users/me")]).unwrap()
    }

    fn targets(text: &str) -> String {
        parse(text)
            .targets
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn hosts_and_ports_are_paired_as_in_libpq() {
        for (text, expected) in [
            ("", "/var/run/postgresql/.s.PGSQL.5432"),
            ("host=a", "a:5432"),
            ("host=a,b port=1", "a:1 b:1"),
            ("host=a,b,::1 port=1,,3", "a:1 b:5432 [::1]:3"),
            ("postgresql://a:1,b/d", "a:1 b:5432"),
            ("host=/run/pg port=9", "/run/pg/.s.PGSQL.9"),
            ("host=a, port=1", "a:1 /var/run/postgresql/.s.PGSQL.1"),
            ("hostaddr=10.0.0.1", "10.0.0.1:5432"),
        ] {
            assert_eq!(targets(text), expected, "{text}");
        }
        for text in [
            "host=a,b port=1,2,3",
            "host=a,b hostaddr=1.1.1.1",
            "port=0",
            "port=x",
            "hostaddr=name",
            "host=@a",
            "host=/run/pg hostaddr=10.0.0.1",
        ] {
            assert!(parse_in(text, &[("USER", "me")]).is_err(), "{text}");
        }
    }

    #[test]
    fn missing_values_come_from_service_environment_and_defaults() {
        let env = [
            ("PGHOST", "from-env"),
            ("PGUSER", "env-user"),
            ("PGPASSWORD", "secret"),
            ("USER", "os"),
            ("PGPORT", ""),
        ];
        let info = parse_in("service=known", &env).unwrap();
        assert_eq!(info.targets[0].to_string(), "from-service:7");
        assert_eq!(
            (info.user.as_str(), info.dbname.as_str()),
            ("env-user", "env-user")
        );
        assert_eq!(info.password.unwrap().reveal(), "secret");
        assert_eq!(
            parse_in("", &env).unwrap().targets[0].to_string(),
            "from-env:5432"
        );
        assert_eq!(
            parse_in("host=h", &[("PGSERVICE", "known"), ("USER", "os")])
                .unwrap()
                .targets[0]
                .to_string(),
            "h:7"
        );
        assert!(parse_in("service=unknown", &env).is_err());
        assert!(
            parse_in("host=h", &[])
                .unwrap_err()
                .to_string()
                .contains("PGUSER")
        );
    }

    #[test]
    fn only_a_remote_server_is_verified_by_default() {
        use SslMode::{Disable, Prefer, Require, VerifyFull};
        for (text, mode, is_mode_explicit) in [
            ("", Prefer, false),
            ("host=/run/pg", Prefer, false),
            ("host=localhost,127.8.0.1,::1", Prefer, false),
            ("host=db hostaddr=127.0.0.1", Prefer, false),
            ("hostaddr=::ffff:127.0.0.1", Prefer, false),
            ("host=db", VerifyFull, false),
            ("host=localhost.example", VerifyFull, false),
            ("host=localhost hostaddr=10.0.0.1", VerifyFull, false),
            ("host=0.0.0.0", VerifyFull, false),
            ("host=localhost,db", VerifyFull, false),
            ("host=db sslmode=", VerifyFull, false),
            ("host=db sslrootcert=/ca.pem", VerifyFull, false),
            ("postgresql://u@db/d?application_name=x", VerifyFull, false),
            ("host=db sslmode=prefer", Prefer, true),
            ("postgresql://u@db/d?sslmode=disable", Disable, true),
            ("host=localhost sslmode=verify-full", VerifyFull, true),
        ] {
            let tls = parse(text).tls;
            assert_eq!(
                (tls.mode, tls.is_mode_explicit),
                (mode, is_mode_explicit),
                "{text}"
            );
        }
        let tls = parse_in("host=db", &[("USER", "me"), ("PGSSLMODE", "require")])
            .unwrap()
            .tls;
        assert_eq!((tls.mode, tls.is_mode_explicit), (Require, true));
        let elsewhere = parse_in("", &[("USER", "me"), ("PGHOST", "db")])
            .unwrap()
            .tls;
        assert_eq!(
            (elsewhere.mode, elsewhere.is_mode_explicit),
            (VerifyFull, false)
        );
    }

    #[test]
    fn other_defaults_match_libpq() {
        let info = parse("host=h");
        assert_eq!(
            (info.tls.sni, info.channel_binding),
            (true, ChannelBinding::Prefer)
        );
        assert_eq!(
            info.tls.roots,
            TrustedRoots::DefaultFile(Some("/users/me/.postgresql/root.crt".into()))
        );
        assert_eq!(
            info.passfile.as_deref(),
            Some(std::path::Path::new("/users/me/.pgpass"))
        );
        assert_eq!(
            parse("host=h sslrootcert=system").tls.mode,
            SslMode::VerifyFull
        );
        for text in [
            "sslrootcert=system sslmode=require",
            "sslnegotiation=direct sslmode=prefer",
            "host=localhost sslnegotiation=direct",
            "ssl_max_protocol_version=TLSv1.1",
        ] {
            assert_eq!(
                parse_in(text, &[("USER", "me")]).unwrap_err().kind(),
                driftless_core::error::ErrorKind::Config,
                "{text}"
            );
        }
    }

    #[test]
    fn teleport_connection_strings_are_accepted() {
        let text = "postgresql://teleport@db:5432/teleport?sslmode=verify-full&pool_max_conns=20&pool_min_conns=2\
                    &sslrootcert=/ca.pem&sslcert=/c.pem&sslkey=/k.pem&search_path=tele%20port";
        let info = parse(text);
        assert_eq!(info.options.as_deref(), Some(r"-c search_path=tele\ port"));
        assert_eq!(info.tls.roots, TrustedRoots::File("/ca.pem".into()));
        assert_eq!(info.tls.cert, Some(("/c.pem".into(), true)));
    }

    #[test]
    fn search_path_survives_options_and_a_service() {
        let options = |text| {
            parse_in(text, &[("USER", "me"), ("PGOPTIONS", "-c b=2")])
                .unwrap()
                .options
                .unwrap()
        };
        assert_eq!(
            options("search_path=own options='-c a=1'"),
            "-c a=1 -c search_path=own"
        );
        assert_eq!(options("search_path=own"), "-c b=2 -c search_path=own");
        let service = |_: &str| Ok(vec![("search_path".to_owned(), "other".to_owned())]);
        let info =
            PostgresConnectionInfo::parse("user=me service=s search_path=own", &|_| None, &service)
                .unwrap();
        assert_eq!(info.options.as_deref(), Some("-c search_path=own"));
    }

    #[test]
    fn error_names_the_bad_key_but_not_its_value() {
        for (text, named) in [
            ("host=h pasword=planted", "`pasword`"),
            ("host=h sslmode=planted", "`sslmode`"),
            ("host=h connect_timeout=planted", "`connect_timeout`"),
            ("host=h keepalives=planted", "`keepalives`"),
            ("host=h require_auth=planted", "`require_auth`"),
            ("host=h gssencmode=planted", "`gssencmode`"),
            ("host=h client_encoding=planted", "`client_encoding`"),
            ("host=h password=a Planted=x", "`(not shown)`"),
        ] {
            let error = parse_in(text, &[("USER", "me")]).unwrap_err();
            let said = error.to_string();
            assert!(
                said.contains(named) && !said.to_lowercase().contains("planted"),
                "{said}"
            );
        }
    }

    #[test]
    fn debug_shows_no_password() {
        let debug = format!("{:?}", parse("host=h password=planted"));
        assert!(!debug.contains("planted"), "{debug}");
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "(host|port|hostaddr|sslmode|options|keepalives_idle|connect_timeout|x)=[a-z0-9,./:-]{0,12} ?\\PC{0,20}") {
            drop(parse_in(&text, &[("USER", "me")]));
        }
    }
}

//! Opens an authenticated connection to an endpoint: tries each server, with or without TLS, then logs in.
//!
//! Driver sessions and replication connections use the same code up to the login. As in libpq, driftless tries the next
//! server if a server is unreachable, is starting up or does not match `target_session_attrs`. If a server refuses the
//! login, driftless tries no other server. If the TLS handshake fails or `pg_hba.conf` refuses the connection (28000),
//! `sslmode` may allow a second attempt with TLS switched off or on. After a wrong password driftless skips that
//! second attempt, because it could send the password unencrypted.
//!
//! Invariant: no setting is made, and no session is handed out, in a server process that a [`pooler`] shares.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use driftless_aws::rds_auth_token;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::timing_settings::PeerTimeouts;
use driftless_core::yaml::SecretString;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::connect::conninfo::{
    Host, HostTarget, PostgresConnectionInfo, SslMode, TargetSessionAttrs,
};
use crate::connect::dial::{self, ConnectFailure, TlsAttemptMode};
use crate::connect::login_handshake::{
    DriverLogin, LoginHandshake, ServerWriteMode, WireProtocolLogin, announced_pid,
};
use crate::connect::pooler_detection::{self, PoolerKind};
use crate::connect::replication_connection::{ReplicationCommandError, ReplicationConnection};
use crate::connect::tls::TlsSetup;
use crate::connect::wire_authentication::LoginCredentials;
use crate::connect::{cloud_token, dsn_parser, passfile, service_file};
use crate::errors::{self, translate};
use crate::options::{AuthMode, PostgresOptions};
use crate::session::session_settings::{assign, assign_in_process};
use crate::session::{
    LockWait, PooledSession, ServerProcess, SessionPool, SessionSettings, TypedQueries as _,
};

/// A PostgreSQL database to connect to: the parsed connection string, and how to log in. Cheap to clone.
#[derive(Clone)]
pub struct PostgresConnector(Arc<PostgresConnectorInner>);

#[derive(Clone)]
struct PostgresConnectorInner {
    info: PostgresConnectionInfo,
    auth: AuthMode,
    application_name: String,
    /// The connection string as configured. driftless rereads its `${file:…}` references to get a rotated password.
    configured: Option<SecretString>,
    pool: SessionPool,
    /// Tells the sessions of this endpoint from others in the pool.
    login: Arc<str>,
    limits: PeerTimeouts,
    /// The endpoint of `change_feed_conn_string`, if that is set and this is the one of `conn_string`.
    feed: Option<PostgresConnector>,
    /// Whether sessions may wait for locks as their settings say. Otherwise they give way to the application.
    is_destination: bool,
    /// For [`AuthMode::AwsRds`].
    aws: Arc<OnceCell<driftless_aws::SharedAwsConfig>>,
}

/// A new session that has its settings.
struct ConfiguredSession {
    client: Client,
    process: ServerProcess,
    pooler: PoolerKind,
}

const PREPARE: &str = "prepare a session with PostgreSQL";

/// Returns when the server of `client` was started.
pub(crate) async fn start_time(client: &Client) -> Result<SystemTime> {
    let started = client
        .value("select pg_catalog.pg_postmaster_start_time()", &[])
        .await;
    started.map_err(|error| translate(&error, "ask when the PostgreSQL server has started"))
}

impl PostgresConnector {
    /// Creates the endpoint from the connection string. The process environment supplies what the string leaves out.
    pub fn new(options: &PostgresOptions) -> Result<Self> {
        let feed = options
            .change_feed_conn_string
            .as_ref()
            .map(|feed| Self::of(options, feed, None));
        let feed = feed
            .transpose()
            .map_err(|error| error.about("`change_feed_conn_string`"))?;
        Self::of(options, &options.conn_string, feed)
    }

    /// Creates the endpoint for reading changes. Uses `change_feed_conn_string` if it is set, otherwise `conn_string`.
    pub(crate) fn feed(options: &PostgresOptions) -> Result<Self> {
        Self::of(
            options,
            options
                .change_feed_conn_string
                .as_ref()
                .unwrap_or(&options.conn_string),
            None,
        )
    }

    fn of(options: &PostgresOptions, conn_string: &str, feed: Option<Self>) -> Result<Self> {
        let configured = options
            .secrets
            .iter()
            .find(|secret| dsn_parser::escaped(secret.first()) == conn_string)
            .cloned();
        let plain = Self::from_info(parse(conn_string)?, options.auth_mode, &options.pipeline);
        let pool = options.pool.clone();
        let login = format!("{} {conn_string}", options.pipeline).into();
        Ok(Self(Arc::new(PostgresConnectorInner {
            configured,
            pool,
            login,
            limits: options.timing.limits,
            feed,
            ..Arc::unwrap_or_clone(plain.0)
        })))
    }

    /// Creates an endpoint from a parsed connection string.
    pub fn from_info(info: PostgresConnectionInfo, auth: AuthMode, pipeline: &str) -> Self {
        let application_name = info
            .application_name
            .clone()
            .unwrap_or_else(|| format!("driftless {pipeline}"));
        let (limits, configured, pool, login) = Default::default();
        Self(Arc::new(PostgresConnectorInner {
            info,
            auth,
            application_name,
            configured,
            pool,
            login,
            limits,
            feed: None,
            is_destination: false,
            aws: Arc::default(),
        }))
    }

    /// Returns this endpoint as a destination, where no application runs that its statements would have to give way to.
    pub(crate) fn at_destination(&self) -> Self {
        Self(Arc::new(PostgresConnectorInner {
            is_destination: true,
            feed: self.0.feed.as_ref().map(Self::at_destination),
            ..(*self.0).clone()
        }))
    }

    /// Returns the settings that a session gets if it asks for `wanted`.
    fn allowed_settings(&self, wanted: SessionSettings) -> SessionSettings {
        if self.0.is_destination {
            return wanted;
        }
        SessionSettings {
            lock: LockWait::GiveWay,
            ..wanted
        }
    }

    /// Returns how long the server may take to answer.
    pub fn limits(&self) -> &PeerTimeouts {
        &self.0.limits
    }

    /// Returns the endpoint of another database on the same server.
    pub fn to_database(&self, name: &str) -> Self {
        let info = PostgresConnectionInfo {
            dbname: name.to_owned(),
            ..self.0.info.clone()
        };
        let feed = self.0.feed.as_ref().map(|feed| feed.to_database(name));
        Self(Arc::new(PostgresConnectorInner {
            info,
            feed,
            pool: SessionPool::default(),
            ..(*self.0).clone()
        }))
    }

    /// Returns an endpoint for each server that the connection string names, whatever its role is now.
    pub(crate) fn each_server(&self) -> Vec<Self> {
        let alone = |target: &HostTarget| {
            let info = PostgresConnectionInfo {
                targets: vec![target.clone()],
                session: TargetSessionAttrs::Any,
                ..self.0.info.clone()
            };
            Self(Arc::new(PostgresConnectorInner {
                info,
                feed: None,
                pool: SessionPool::default(),
                ..(*self.0).clone()
            }))
        };
        self.0.info.targets.iter().map(alone).collect()
    }

    /// Returns the parsed connection string.
    pub fn info(&self) -> &PostgresConnectionInfo {
        &self.0.info
    }

    /// Returns the name under which the server lists this endpoint's sessions.
    pub fn application_name(&self) -> &str {
        &self.0.application_name
    }

    /// Connects with the driver, and applies the settings of `session`. The driver's task runs on the current runtime
    /// until the client is dropped. Errors of certificates, tokens and logins are [`ErrorKind::Refused`], because they
    /// can be temporary while credentials are rotated.
    pub async fn session(&self, session: &SessionSettings) -> Result<Client> {
        Ok(self.log_in(session).await?.client)
    }

    /// Logs in, and tells whether that has met a pooler.
    pub(crate) async fn pooler(&self) -> Result<PoolerKind> {
        Ok(self.log_in(&SessionSettings::ADMIN).await?.pooler)
    }

    /// Logs in only for [`Self::has_moved`]. Works through any pooler, and leaves nothing there.
    pub(crate) async fn identify_server(&self) -> Result<()> {
        let (client, _) = self.connect(&DriverLogin).await?;
        let started = self.in_login_time(start_time(&client)).await?;
        self.0.pool.note_server(&self.0.login, started);
        Ok(())
    }

    /// Whether either connection string has led this pipeline to several servers `since` that time.
    pub(crate) fn has_moved(&self, since: Instant) -> bool {
        [self, self.for_change_feed()]
            .iter()
            .any(|one| one.0.pool.has_moved(&one.0.login, since))
    }

    /// Whether this is the endpoint of `conn_string`, and `change_feed_conn_string` is set.
    pub(crate) fn has_own_change_feed(&self) -> bool {
        self.0.feed.is_some()
    }

    /// Returns the endpoint of `change_feed_conn_string` if that is set, otherwise this one.
    pub(crate) fn for_change_feed(&self) -> &Self {
        self.0.feed.as_ref().unwrap_or(self)
    }

    /// Returns the endpoint at which another program gets a server process to itself.
    pub(super) async fn unshared(&self) -> Result<&Self> {
        Ok(match self.pooler().await? {
            PoolerKind::Absent | PoolerKind::SessionMode => self,
            PoolerKind::Bypassed => self.for_change_feed(),
        })
    }

    async fn log_in(&self, session: &SessionSettings) -> Result<ConfiguredSession> {
        let prepared = self.prepare_session(session).await?;
        self.0
            .pool
            .note_server(&self.0.login, prepared.process.server_started);
        Ok(prepared)
    }

    /// Each step has its own limit of time, because a further login between them may have to try several servers.
    async fn prepare_session(&self, session: &SessionSettings) -> Result<ConfiguredSession> {
        let (client, mut settings) = self.connect(&DriverLogin).await?;
        settings.extend(self.allowed_settings(*session).assignments());
        let failed = |error| translate(&error, PREPARE);

        let pid = announced_pid(&client)
            .await
            .map_err(|error| errors::lost(&error, PREPARE))?;
        let sql = assign_in_process(&settings, pid);
        let assigning = async {
            let clock = super::server_clock::read(&client, self.0.info.targets[0].to_string());
            let (row, ()) = tokio::try_join!(client.first_row(&sql, &[]), clock).map_err(failed)?;
            Ok(row)
        };
        if let Some(row) = self.in_login_time(Box::pin(assigning)).await? {
            return Ok(ConfiguredSession {
                client,
                process: ServerProcess::of_row(&row).map_err(failed)?,
                pooler: PoolerKind::Absent,
            });
        }

        if let Some(feed) = &self.0.feed {
            let direct = Box::pin(feed.log_in(session)).await?;
            let is_same = Box::pin(pooler_detection::is_same_database(&client, &direct.client));
            if self.in_login_time(is_same).await? {
                return Ok(ConfiguredSession {
                    pooler: PoolerKind::Bypassed,
                    ..direct
                });
            }
        }

        let verdict = Box::pin(self.require_session_mode(&client)).await;
        verdict.map_err(|error| {
            let error = match &self.0.feed {
                Some(_) if error.kind() == ErrorKind::Refused => Error::refused(
                    "its connection pooler leads to another server or database than `change_feed_conn_string`; \
                     let both lead to the one that the auth servers use",
                ),
                _ => error,
            };
            error.during(format!("use PostgreSQL at {}", self.0.info.targets[0]))
        })?;

        let sql = format!("{}, {}", assign(&settings), ServerProcess::COLUMNS);
        let assigning = async { client.row(&sql, &[]).await.map_err(failed) };
        let row = self.in_login_time(Box::pin(assigning)).await?;
        Ok(ConfiguredSession {
            client,
            process: ServerProcess::of_row(&row).map_err(failed)?,
            pooler: PoolerKind::SessionMode,
        })
    }

    /// Fails unless the pooler of `client` is in session mode.
    async fn require_session_mode(&self, client: &Client) -> Result<()> {
        let (second, _) = self.connect(&DriverLogin).await?;
        let verdict = tokio::time::timeout(
            self.0.limits.login,
            pooler_detection::refuse_shared_processes(client, &second),
        );
        verdict.await.map_err(|_| {
            Error::transient("its connection pooler has no free connection; enlarge the pool, or name the server itself")
        })?
    }

    /// Returns an idle session, or else a new one, with the settings [`SessionSettings::ADMIN`].
    pub async fn borrow(&self) -> Result<PooledSession> {
        self.borrow_as(SessionSettings::ADMIN).await
    }

    /// The same with other `settings`.
    pub(crate) async fn borrow_as(&self, settings: SessionSettings) -> Result<PooledSession> {
        let PostgresConnectorInner { pool, login, .. } = &*self.0;
        let settings = self.allowed_settings(settings);
        let Some(mut session) = pool.take(login) else {
            return self.log_in_for_pool(settings).await;
        };
        if std::mem::replace(&mut session.settings, settings) != settings {
            session.send(&assign(&settings.assignments()));
        }
        Ok(session)
    }

    /// Opens `count` more sessions for the pool, in the background. Whoever needs one reports a failed login.
    pub(crate) fn open_ahead(&self, count: usize) {
        for endpoint in std::iter::repeat_n(self.clone(), count) {
            tokio::spawn(async move {
                if let Ok(session) = endpoint.log_in_for_pool(SessionSettings::ADMIN).await {
                    session.give_back();
                }
            });
        }
    }

    async fn log_in_for_pool(&self, settings: SessionSettings) -> Result<PooledSession> {
        let settings = self.allowed_settings(settings);
        let ConfiguredSession {
            client, process, ..
        } = self.log_in(&settings).await?;
        Ok(self.0.pool.adopt(&self.0.login, settings, client, process))
    }

    /// Returns the pool in which this endpoint's sessions wait.
    pub(crate) fn pool(&self) -> &SessionPool {
        &self.0.pool
    }

    /// Closes the idle sessions. Call it if a session was lost: the others may only seem to be open.
    pub(crate) fn close_idle(&self) {
        self.0.pool.clear();
    }

    /// Connects to the database in replication mode, with `change_feed_conn_string` if that is set.
    pub async fn replication(&self) -> Result<ReplicationConnection> {
        let feed = self.for_change_feed();
        let conn = feed.connect(&WireProtocolLogin).await?;
        feed.in_login_time(Box::pin(Self::prepare_replication(conn)))
            .await
    }

    /// Limits a `step` that follows a login. A pooler without a server lets its clients in, and then keeps them waiting.
    async fn in_login_time<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let limit = self.connect_timeout();
        tokio::time::timeout(limit, step).await.map_err(|_| {
            Error::transient(format!(
                "cannot {PREPARE}: no answer within {} s",
                limit.as_secs()
            ))
        })?
    }

    fn connect_timeout(&self) -> Duration {
        self.0.info.connect_timeout.unwrap_or(self.0.limits.login)
    }

    async fn prepare_replication(mut conn: ReplicationConnection) -> Result<ReplicationConnection> {
        const ATTEMPT: &str = "prepare a replication connection to PostgreSQL";
        let failed = |error: ReplicationCommandError| error.during(ATTEMPT);
        let settings =
            SessionSettings::text_settings(|name| conn.parameters.get(name).map(String::as_str));

        let assigned = conn
            .simple_query(&assign_in_process(&settings, conn.backend_pid))
            .await
            .map_err(failed)?;
        if !assigned.is_empty() {
            return Ok(conn);
        }

        // No pooler shares a WAL sender. But one may ignore the request for it, and lend an ordinary process.
        match conn.simple_query("IDENTIFY_SYSTEM").await {
            Err(error) if error.code() == Some(SqlState::SYNTAX_ERROR.code()) => {
                return Err(Error::refused(format!(
                    "cannot {ATTEMPT}: a connection pooler does not pass it on; name the server itself in \
                     `change_feed_conn_string`"
                )));
            }
            answer => answer.map_err(failed)?,
        };
        conn.simple_query(&assign(&settings))
            .await
            .map_err(failed)?;
        Ok(conn)
    }

    async fn connect<L: LoginHandshake>(&self, login: &L) -> Result<L::Conn> {
        loop {
            match Box::pin(self.try_servers(login)).await {
                // Our own idle sessions may have taken the last places.
                Err(error)
                    if error.code() == Some(SqlState::TOO_MANY_CONNECTIONS.code())
                        && self.0.pool.clear() => {}
                connected => return connected.map_err(Error::blame_server),
            }
        }
    }

    async fn try_servers<L: LoginHandshake>(&self, login: &L) -> Result<L::Conn> {
        let info = &self.0.info;
        let tls = self.tls()?;
        let mut order: Vec<&HostTarget> = info.targets.iter().collect();
        if info.balance {
            order.sort_by_cached_key(|_| uuid::Uuid::new_v4());
        }
        let wanted_kinds: &[TargetSessionAttrs] = match info.session {
            TargetSessionAttrs::PreferStandby => {
                &[TargetSessionAttrs::Standby, TargetSessionAttrs::Any]
            }
            _ => std::slice::from_ref(&info.session),
        };
        let mut failures: Vec<Error> = Vec::new();
        for wanted_kind in wanted_kinds {
            for target in &order {
                match self
                    .try_server(login, target, *wanted_kind, tls.as_ref())
                    .await
                {
                    Ok(conn) => return Ok(conn),
                    Err(ConnectFailure::Final(error)) => return Err(error),
                    Err(
                        ConnectFailure::Unreachable(error)
                        | ConnectFailure::EncryptionRefused(error),
                    ) => failures.push(error),
                }
            }
        }
        Err(combine_errors(failures))
    }

    fn tls(&self) -> Result<Option<TlsSetup>> {
        let info = &self.0.info;
        let tcp = info
            .targets
            .iter()
            .any(|target| matches!(target.host, Host::Tcp(_)));
        if info.tls.mode == SslMode::Disable || !tcp {
            Ok(None)
        } else {
            TlsSetup::load(&info.tls).map(Some)
        }
    }

    /// Connects to one server: tries all its addresses, each within the timeout. Fails unless the server matches
    /// `wanted_kind`.
    async fn try_server<L: LoginHandshake>(
        &self,
        login: &L,
        target: &HostTarget,
        wanted_kind: TargetSessionAttrs,
        tls: Option<&TlsSetup>,
    ) -> Result<L::Conn, ConnectFailure> {
        let limit = self.connect_timeout();
        let late = || dial::unreachable(target, format!("no answer within {} s", limit.as_secs()));
        let found = tokio::time::timeout(limit, dial::addresses(target))
            .await
            .map_err(|_| late())??;
        let mut last = dial::unreachable(target, "its host name resolves to no address");
        for address in found {
            for encryption in dial::encryption_modes(self.0.info.tls.mode, &target.host) {
                let attempt =
                    self.try_address(login, (target, wanted_kind), address, (*encryption, tls));
                last = match tokio::time::timeout(limit, attempt)
                    .await
                    .unwrap_or_else(|_| Err(late()))
                {
                    Ok(conn) => return Ok(conn),
                    Err(failure) => failure,
                };
                match last {
                    ConnectFailure::Final(_) => return Err(last),
                    ConnectFailure::Unreachable(_) => break,
                    ConnectFailure::EncryptionRefused(_) => {}
                }
            }
        }
        // If the server refused every encryption mode, the refusal is final.
        Err(match last {
            ConnectFailure::EncryptionRefused(error) => ConnectFailure::Final(error),
            failure => failure,
        })
    }

    async fn try_address<L: LoginHandshake>(
        &self,
        login: &L,
        (target, wanted_kind): (&HostTarget, TargetSessionAttrs),
        address: Option<std::net::SocketAddr>,
        (encryption, tls): (TlsAttemptMode, Option<&TlsSetup>),
    ) -> Result<L::Conn, ConnectFailure> {
        let info = &self.current_info().map_err(ConnectFailure::Final)?;
        let stream = dial::open(
            target,
            address,
            encryption,
            tls,
            (&info.tcp, info.tls.direct),
        )
        .await?;
        let password = self
            .password(info, target, stream.is_encrypted())
            .await
            .map_err(ConnectFailure::Final)?;
        let credentials = LoginCredentials {
            info,
            application_name: &self.0.application_name,
            password: password.as_ref(),
        };
        let mut conn = login.login(stream, &credentials, target).await?;
        if info.session != TargetSessionAttrs::Any {
            let role = login
                .role(&mut conn)
                .await
                .map_err(ConnectFailure::Unreachable)?;
            if !matches_kind(role, wanted_kind) {
                return Err(ConnectFailure::Unreachable(wrong_kind(target, role)));
            }
        }
        Ok(conn)
    }

    /// Returns the connection string with the user and the password that its files have now.
    pub(super) fn current_info(&self) -> Result<PostgresConnectionInfo> {
        let mut info = self.0.info.clone();
        if let Some(secret) = &self.0.configured
            && let now = secret.current()
            && now != *secret.first()
        {
            let now = parse(&dsn_parser::escaped(&now))?;
            info.user = now.user;
            info.password = now.password;
        }
        Ok(info)
    }

    async fn rds_token(&self, target: &HostTarget, user: &str) -> Result<SecretString> {
        let Host::Tcp(host) = &target.host else {
            return Err(Error::config("cannot sign a token for RDS: name a host"));
        };
        let account = driftless_aws::AwsSettings {
            resource: format!("PostgreSQL at {target}"),
            region: rds_auth_token::region_of(host).map(str::to_owned),
            ..Default::default()
        };
        let session = self
            .0
            .aws
            .get_or_try_init(|| Box::pin(driftless_aws::find(&account)))
            .await?;
        rds_auth_token::token(session, &format!("{host}:{}", target.port), user).await
    }

    pub(super) async fn password(
        &self,
        info: &PostgresConnectionInfo,
        target: &HostTarget,
        is_encrypted: bool,
    ) -> Result<Option<SecretString>> {
        if self.0.auth != AuthMode::Password {
            if !is_encrypted {
                return Err(Error::config(format!(
                    "cannot connect to PostgreSQL at {target}: an access token needs TLS; set sslmode=verify-full"
                )));
            }
            if self.0.auth == AuthMode::AwsRds {
                return Box::pin(self.rds_token(target, &info.user)).await.map(Some);
            }
            return cloud_token::fetch(self.0.auth, &|name| std::env::var(name).ok())
                .await
                .map(Some);
        }
        if info.password.is_some() {
            return Ok(info.password.clone());
        }
        let host = match &target.host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) if dir.as_os_str() == "/var/run/postgresql" => "localhost".into(),
            Host::Unix(dir) => dir.display().to_string(),
        };
        let port = target.port.to_string();
        Ok(info
            .passfile
            .as_deref()
            .and_then(|path| passfile::look_up(path, [&host, &port, &info.dbname, &info.user])))
    }
}

/// Parses a connection string. The process environment supplies what the string leaves out.
fn parse(conn_string: &str) -> Result<PostgresConnectionInfo> {
    let env = |name: &str| std::env::var(name).ok();
    PostgresConnectionInfo::parse(conn_string, &env, &|name| service_file::section(name, &env))
}

/// Whether a server in this `role` matches `wanted_kind`, a value of `target_session_attrs`.
fn matches_kind(role: ServerWriteMode, wanted_kind: TargetSessionAttrs) -> bool {
    match wanted_kind {
        TargetSessionAttrs::Any => true,
        TargetSessionAttrs::ReadWrite => !role.read_only && !role.standby,
        TargetSessionAttrs::ReadOnly => role.read_only || role.standby,
        TargetSessionAttrs::Primary => !role.standby,
        TargetSessionAttrs::Standby | TargetSessionAttrs::PreferStandby => role.standby,
    }
}

fn wrong_kind(target: &HostTarget, role: ServerWriteMode) -> Error {
    let kind = match (role.standby, role.read_only) {
        (true, _) => "a standby",
        (false, true) => "read-only",
        (false, false) => "a primary that takes writes",
    };
    Error::transient(format!(
        "cannot use the PostgreSQL server at {target}: it is {kind}, but target_session_attrs asks for another kind of \
         server"
    ))
}

/// Combines the errors of several servers. The combined error is transient only if every error is transient.
fn combine_errors(mut failures: Vec<Error>) -> Error {
    if failures.len() == 1 {
        return failures.remove(0);
    }
    let error_kind = if failures.iter().all(|e| e.kind().is_transient()) {
        ErrorKind::Transient
    } else {
        ErrorKind::Refused
    };
    let all: Vec<_> = failures.iter().map(ToString::to_string).collect();
    Error::new(
        error_kind,
        format!(
            "cannot connect to any of the PostgreSQL servers: {}",
            all.join("; ")
        ),
    )
}

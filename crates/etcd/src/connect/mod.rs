//! Keeps one live connection to a cluster. Everything on one side of a pipeline shares it. When the connection is lost,
//! the next request goes to another peer.
//!
//! driftless uses a member only if the member knows a leader, is not a learner, and belongs to the cluster that
//! answered first. Such a member never returns stale data. After a failure, the peers are tried in round-robin order.
//!
//! [`EtcdCluster::ask`] is for requests that are safe to repeat, and may try each peer once. [`EtcdCluster::once`]
//! sends any other request only once, and its caller decides what a lost answer means.

pub(crate) mod lease_expiry_reader;
mod server_clock;

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use etcd_client::{
    Channel, Client, ConnectOptions, Error as ClientError, GetOptions, GetResponse, KvClient,
    ResponseHeader, Txn, TxnResponse,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::connect::lease_expiry_reader::LeaseCache;
use crate::errors::{EtcdErrorCause, NO_TLS, cause, is_cut_off, timed_out, translate_error};
use crate::key_codec::EtcdKeyCodec;
use crate::options::EtcdOptions;
use crate::peer_endpoints;
use crate::version_defects::{EtcdVersion, OLDEST, STATUS_ROOT_ONLY};

/// LIMIT: the largest response that driftless accepts. etcd advises values of up to 1.5 MiB, and pages are far smaller.
pub(crate) const MAX_ANSWER: usize = 32 << 20;
/// If all reachable peers belong to a different cluster for this long, driftless assumes that the original cluster was
/// replaced. Until then, the original may just be down.
const REPLACED_AFTER: Duration = Duration::from_secs(60);
/// LIMIT: how long a connection is a [`RecentEtcdConnection`].
const RECENT: Duration = Duration::from_secs(30);

/// The result of a call of the client library.
pub(crate) type EtcdResult<T> = Result<T, ClientError>;

/// A cluster and its configured peers. Cheap to clone; all clones share one connection.
#[derive(Clone)]
pub struct EtcdCluster(Arc<EtcdClusterInner>);

struct EtcdClusterInner {
    options: EtcdOptions,
    state: Mutex<EtcdConnectionState>,
    leases: LeaseCache,
    recent: RecentEtcdConnection,
}

/// The newest connection of one configured side. A command opens a side many times, and each login takes five round
/// trips. Clones share it.
#[derive(Clone, Default)]
pub struct RecentEtcdConnection(Arc<Mutex<Option<CachedEtcdConnection>>>);

struct CachedEtcdConnection {
    at: Instant,
    options: EtcdOptions,
    /// The index of the peer.
    index: usize,
    live: EtcdMemberConnection,
}

impl RecentEtcdConnection {
    pub(crate) fn close(&self) {
        *self.0.lock() = None;
    }
}

impl std::fmt::Debug for RecentEtcdConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecentEtcdConnection")
            .finish_non_exhaustive()
    }
}

#[derive(Default)]
struct EtcdConnectionState {
    live: Option<EtcdMemberConnection>,
    /// The index of the peer to try first.
    next: usize,
    /// The id of the cluster that answered first. Every later peer must belong to that cluster.
    cluster: Option<u64>,
    /// How many connections were made.
    made: u64,
    /// The time at which all reachable peers began to report the same unexpected cluster id.
    other_cluster_since: Option<Instant>,
}

/// A connection to one member.
#[derive(Clone)]
pub struct EtcdMemberConnection {
    /// The client for all requests except those on keys.
    pub client: Client,
    /// The client for requests on keys. It accepts answers of up to [`MAX_ANSWER`].
    pub kv: KvClient,
    /// The member's host and port.
    pub peer: String,
    /// The cluster's identity.
    pub cluster: u64,
    /// The member's version. If only `root` may read it, driftless assumes the version [`STATUS_ROOT_ONLY`] (3.5.28).
    pub version: EtcdVersion,
    /// Whether driftless logged in. A cluster without users needs no login.
    pub logged_in: bool,
    /// The member's status; `None` if only the role `root` may read it.
    pub health: Option<EtcdMemberStatus>,
    number: u64,
}

/// A member's status.
#[derive(Clone, Debug)]
pub struct EtcdMemberStatus {
    /// The size of the member's database in bytes.
    pub size: i64,
    /// The quota of that database in bytes; 0 if the member does not report it.
    pub quota: i64,
    /// The problems that the member reports, such as alarms.
    pub problems: Vec<String>,
}

/// What a member has reported right after driftless connected to it.
struct EtcdMemberHandshake {
    cluster: Option<u64>,
    version: EtcdVersion,
    /// Whether the member knows a leader and is not a learner.
    ready: bool,
    health: Option<EtcdMemberStatus>,
}

impl EtcdMemberConnection {
    /// Returns `attempt` with the address of this member, for an error message.
    pub fn at(&self, attempt: &str) -> String {
        format!("{attempt} (etcd at {})", self.peer)
    }

    /// Sends a transaction to this member.
    pub(crate) fn txn(self, txn: Txn) -> impl Future<Output = EtcdResult<TxnResponse>> {
        let mut kv = self.kv;
        async move { kv.txn(txn).await }
    }

    /// Reads a key or a range of keys from this member.
    pub(crate) fn get(
        self,
        key: Vec<u8>,
        options: GetOptions,
    ) -> impl Future<Output = EtcdResult<GetResponse>> {
        let mut kv = self.kv;
        async move { kv.get(key, Some(options)).await }
    }
}

impl EtcdCluster {
    /// Creates a cluster from its options. Reads the files that they name, but connects to nothing.
    pub fn new(options: &EtcdOptions) -> Result<Self> {
        Self::sharing(options, RecentEtcdConnection::default())
    }

    /// The same, but begins with the `recent` connection to the same peers, if there is one.
    pub(crate) fn sharing(options: &EtcdOptions, recent: RecentEtcdConnection) -> Result<Self> {
        if options.peers.is_empty() {
            return Err(Error::config("cannot connect to etcd: `peers` is empty"));
        }
        peer_endpoints::endpoints(options)?;
        user(options)?;
        let leases = LeaseCache::new(options.lease_budget);
        Ok(Self(Arc::new(EtcdClusterInner {
            options: options.clone(),
            state: Mutex::default(),
            leases,
            recent,
        })))
    }

    /// Returns the cached answers about the cluster's leases.
    pub(crate) fn cache(&self) -> &LeaseCache {
        &self.0.leases
    }

    /// Returns the options of this cluster.
    pub fn options(&self) -> &EtcdOptions {
        &self.0.options
    }

    /// Returns the open connection. If there is none, connects to the next peer that answers.
    pub async fn live(&self) -> Result<EtcdMemberConnection> {
        // Never hold this lock across an await: if the runtime stops polling one caller there, all others would wait.
        let (next, cluster) = {
            let mut state = self.state();
            if state.made == 0
                && let Some(CachedEtcdConnection {
                    at,
                    options,
                    index,
                    live,
                }) = &*self.0.recent.0.lock()
                && at.elapsed() < RECENT
                && options.connects_like(self.options())
            {
                state.made = live.number;
                state.next = *index;
                state.cluster = Some(live.cluster);
                state.live = Some(live.clone());
            }
            if let Some(live) = &state.live {
                return Ok(live.clone());
            }
            (state.next, state.cluster)
        };
        // A rotation of certificates and passwords may be writing these files right now, so a later attempt may
        // succeed.
        let endpoints = peer_endpoints::endpoints(self.options()).map_err(Error::blame_server)?;
        let user = user(self.options()).map_err(Error::blame_server)?;
        let mut failure: Option<Error> = None;
        let mut others: Vec<u64> = Vec::new();
        for step in 0..endpoints.len() {
            let index = (next + step) % endpoints.len();
            let Some(endpoint) = endpoints.get(index) else {
                continue;
            };
            let clock = async {
                Box::pin(server_clock::read(
                    self.options(),
                    &self.options().peers[index],
                ))
                .await;
                Ok(())
            };
            let connected = tokio::try_join!(self.connect_peer(endpoint, user.as_ref()), clock)
                .map(|(live, ())| live);
            others.extend(
                connected
                    .iter()
                    .map(|live| live.cluster)
                    .filter(|now| cluster.is_some_and(|known| known != *now)),
            );
            match connected.and_then(|live| same_cluster(cluster, live, endpoints.len())) {
                Ok(mut live) => {
                    let mut state = self.state();
                    // Another caller has connected in the meantime.
                    if let Some(held) = &state.live {
                        return Ok(held.clone());
                    }
                    // Another cluster has taken over the address of the only peer, so the cached leases are invalid.
                    if state.cluster.is_some_and(|known| known != live.cluster) {
                        self.0.leases.forget();
                    }
                    state.made += 1;
                    state.other_cluster_since = None;
                    live.number = state.made;
                    state.next = index;
                    state.cluster = Some(live.cluster);
                    *self.0.recent.0.lock() = Some(CachedEtcdConnection {
                        at: Instant::now(),
                        options: self.options().clone(),
                        index,
                        live: live.clone(),
                    });
                    return Ok(state.live.insert(live).clone());
                }
                Err(error) => {
                    failure = Some(match failure {
                        Some(before) => choose_error(before, error, cluster.is_some()),
                        None => error,
                    });
                }
            }
        }
        if self.is_replaced(&others, endpoints.len()) {
            self.0.leases.forget();
            return Err(Error::transient(
                "cannot connect to etcd: the peers now belong to another cluster",
            ));
        }
        Err(failure.unwrap_or_else(|| Error::config("cannot connect to etcd: `peers` is empty")))
    }

    /// Returns whether a new cluster has replaced the known one. `others` holds the cluster id of each peer that
    /// reported an unexpected id. True if all peers report the same new id, or if all reachable peers have done so for
    /// [`REPLACED_AFTER`].
    fn is_replaced(&self, others: &[u64], peers: usize) -> bool {
        let mut state = self.state();
        if others.is_empty() || others.iter().any(|other| Some(other) != others.first()) {
            state.other_cluster_since = None;
            return false;
        }
        let since = *state.other_cluster_since.get_or_insert_with(Instant::now);
        let replaced = others.len() == peers || since.elapsed() > REPLACED_AFTER;
        if replaced {
            state.cluster = None;
            state.other_cluster_since = None;
        }
        replaced
    }

    fn state(&self) -> MutexGuard<'_, EtcdConnectionState> {
        self.0.state.lock()
    }

    /// Drops a connection, so that the next request goes to another peer.
    pub fn forget(&self, live: &EtcdMemberConnection) {
        let mut state = self.state();
        if state
            .live
            .as_ref()
            .is_some_and(|held| held.number == live.number)
        {
            state.live = None;
            *self.0.recent.0.lock() = None;
            state.next = (state.next + 1) % self.options().peers.len();
        }
    }

    /// Sends a request that is safe to repeat. If a peer does not answer, tries the next one, each peer once.
    pub async fn ask<T, F>(
        &self,
        attempt: &str,
        request: impl Fn(EtcdMemberConnection) -> F,
    ) -> Result<T>
    where
        F: Future<Output = EtcdResult<T>>,
    {
        self.try_ask(attempt, request)
            .await?
            .map_err(|error| self.translate_error(attempt, &error))
    }

    /// Returns the problems that the connected member reports now, such as alarms. There are none if only the role
    /// `root` may read its status.
    pub(crate) async fn problems(&self) -> Result<Vec<String>> {
        let attempt = "read the member's status";
        let status = |mut live: EtcdMemberConnection| async move { live.client.status().await };

        match self.try_ask(attempt, status).await? {
            Ok(status) => Ok(status.errors().to_vec()),
            Err(error) if cause(&error) == EtcdErrorCause::Denied => Ok(Vec::new()),
            Err(error) => Err(self.translate_error(attempt, &error)),
        }
    }

    /// Runs a conditional transaction once, without a retry. Returns `None` if its conditions did not hold.
    pub(crate) async fn write(&self, attempt: &str, txn: Txn) -> Result<Option<TxnResponse>> {
        let answer = self
            .once(attempt, |live| live.txn(txn))
            .await?
            .map_err(|error| self.translate_error(attempt, &error))?;
        Ok(answer.succeeded().then_some(answer))
    }

    /// Converts an error of the client library to an [`Error`] that names the connected member.
    pub fn translate_error(&self, attempt: &str, error: &ClientError) -> Error {
        let at = self.state().live.as_ref().map(|live| live.at(attempt));
        self.translate(at.as_deref().unwrap_or(attempt), error)
    }

    /// Translates an error. If the cluster refuses a password after an earlier connection succeeded, the password was
    /// changed. The error is then transient, because each new connection reads the password file again.
    fn translate(&self, attempt: &str, error: &ClientError) -> Error {
        if cause(error) == EtcdErrorCause::BadPassword && self.state().cluster.is_some() {
            return Error::transient(format!(
                "cannot {attempt}: the cluster no longer accepts the username or password; driftless reads \
                 `password_file` again at the next attempt"
            ));
        }
        translate_error(attempt, error)
    }

    /// Sends a request that is safe to repeat, and tries the next peer if one does not answer. Returns connection
    /// errors in the outer result. Unlike [`EtcdCluster::ask`], returns etcd's own errors untranslated, in the inner
    /// result.
    pub(crate) async fn try_ask<T, F>(
        &self,
        attempt: &str,
        request: impl Fn(EtcdMemberConnection) -> F,
    ) -> Result<EtcdResult<T>>
    where
        F: Future<Output = EtcdResult<T>>,
    {
        // One attempt for each peer, and one for the present connection, which may already be lost.
        let mut left = self.options().peers.len() + 1;
        loop {
            left -= 1;
            let live = self.live().await?;
            let answer = timeout(self.options().timing.limits.request, request(live.clone())).await;
            match self.triage(attempt, &live, answer) {
                Err(_) if left > 0 => {}
                checked => return checked,
            }
        }
    }

    /// Sends a write request once, without a retry. Returns etcd's own errors untranslated in the inner result. After a
    /// connection error the outcome is unknown, and the next request goes to another peer.
    pub async fn once<T, F>(
        &self,
        attempt: &str,
        request: impl FnOnce(EtcdMemberConnection) -> F,
    ) -> Result<EtcdResult<T>>
    where
        F: Future<Output = EtcdResult<T>>,
    {
        let live = self.live().await?;
        let answer = timeout(self.options().timing.limits.request, request(live.clone())).await;
        self.triage(attempt, &live, answer)
    }

    /// Classifies a failed request. If a new connection may help, drops the connection `live` and returns the error
    /// in the outer result. Returns any other error untranslated in the inner result.
    fn triage<T>(
        &self,
        attempt: &str,
        live: &EtcdMemberConnection,
        answer: Result<EtcdResult<T>, Elapsed>,
    ) -> Result<EtcdResult<T>> {
        let failed = match answer {
            Ok(Ok(answer)) => return Ok(Ok(answer)),
            Ok(Err(error)) => match cause(&error) {
                // A channel reconnects by itself, but with the certificates that it was made with.
                EtcdErrorCause::Unavailable
                | EtcdErrorCause::TokenExpired
                | EtcdErrorCause::BadPassword
                | EtcdErrorCause::Certificate => self.translate(&live.at(attempt), &error),
                // Users were enabled on the cluster after we connected.
                EtcdErrorCause::NoUser if self.options().user.is_some() && !live.logged_in => {
                    Error::transient(format!(
                        "cannot {attempt}: the cluster now requires a login; reconnecting"
                    ))
                }
                _ => return Ok(Err(error)),
            },
            Err(_) => timed_out(&live.at(attempt), self.options().timing.limits.request),
        };
        self.forget(live);
        Err(failed)
    }

    /// Connects to one peer, logs in and asks for its status.
    async fn connect_peer(
        &self,
        endpoint: &Endpoint,
        user: Option<&(String, String)>,
    ) -> Result<EtcdMemberConnection> {
        let peer = endpoint
            .uri()
            .authority()
            .map(ToString::to_string)
            .unwrap_or_default();
        let attempt = format!("connect to etcd at {peer}");
        let channel = match timeout(self.options().dial_timeout, endpoint.connect()).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => {
                let may_lack_tls =
                    endpoint.uri().scheme_str() == Some("https") && is_cut_off(&error);
                let failure = translate_error(&attempt, &ClientError::TransportError(error));
                return Err(if may_lack_tls {
                    failure.with(NO_TLS)
                } else {
                    failure
                });
            }
            Err(_) => return Err(timed_out(&attempt, self.options().dial_timeout)),
        };
        let handshake = async {
            let mut logged_in = user.is_some();
            let enter =
                |user| Client::from_channel(Channel::Tonic(channel.clone()), Some(settings(user)));
            let mut client = match enter(user).await {
                Err(error) if cause(&error) == EtcdErrorCause::AuthOff => {
                    logged_in = false;
                    enter(None).await?
                }
                entered => entered?,
            };
            let member = self.member(&mut client).await?;
            Ok((client, member, logged_in))
        };
        let (client, member, logged_in) = match timeout(
            self.options().timing.limits.request,
            handshake,
        )
        .await
        {
            Ok(Ok(connected)) => connected,
            Ok(Err(error)) => {
                let failure = self.translate(&attempt, &error);
                let hint = endpoint.uri().scheme_str() == Some("https")
                    && cause(&error) == EtcdErrorCause::Unavailable;
                // Perhaps the cluster rejected our certificate, and the connection ended before that answer arrived.
                let advice =
                    "if it requires a client certificate, check `tls_cert_file` and `tls_key_file`";
                return Err(if hint { failure.with(advice) } else { failure });
            }
            Err(_) => return Err(timed_out(&attempt, self.options().timing.limits.request)),
        };
        let version = member.version;
        if version < OLDEST {
            let what = format!(
                "cannot {attempt}: driftless needs etcd {OLDEST} or later, and this is {version}"
            );
            return Err(Error::config(what));
        }
        if !member.ready {
            return Err(Error::transient(format!(
                "cannot {attempt}: the member has no leader, or is still a learner"
            )));
        }
        let unnamed =
            || Error::corrupt(format!("cannot {attempt}: the response has no cluster id"));
        let cluster = member.cluster.ok_or_else(unnamed)?;
        let kv = client.kv_client().max_decoding_message_size(MAX_ANSWER);
        Ok(EtcdMemberConnection {
            client,
            kv,
            peer,
            cluster,
            version,
            logged_in,
            health: member.health,
            number: 0,
        })
    }

    /// Asks a member for its status. If only the role `root` may read the status, reads a key instead. That read fails
    /// if the member is a learner or has no leader.
    async fn member(&self, client: &mut Client) -> Result<EtcdMemberHandshake, ClientError> {
        let status = match client.status().await {
            Err(error) if cause(&error) == EtcdErrorCause::Denied => {
                let key =
                    EtcdKeyCodec::new(self.options().layout, self.options().prefix.as_bytes())
                        .first(b"");
                let read = client
                    .get(key, Some(GetOptions::new().with_keys_only()))
                    .await?;
                let cluster = read.header().map(ResponseHeader::cluster_id);
                return Ok(EtcdMemberHandshake {
                    cluster,
                    version: STATUS_ROOT_ONLY,
                    ready: true,
                    health: None,
                });
            }
            status => status?,
        };
        Ok(EtcdMemberHandshake {
            cluster: status.header().map(ResponseHeader::cluster_id),
            version: EtcdVersion::parse(status.version()).unwrap_or_default(),
            ready: status.leader() != 0 && !status.is_learner(),
            health: Some(EtcdMemberStatus {
                size: status.db_size(),
                quota: status.db_size_quota(),
                problems: status.errors().to_vec(),
            }),
        })
    }
}

/// Chooses which error to report when two peers have failed. Prefers a permanent error. But if any peer has ever
/// `answered`, a retry may help: then prefers a transient error, and adds the permanent error as its cause.
fn choose_error(one: Error, other: Error, answered: bool) -> Error {
    match (one.kind().is_transient(), other.kind().is_transient()) {
        (true, false) if answered => one.because(other),
        (false, true) if answered => other.because(one),
        (true, false) => other,
        _ => one,
    }
}

/// Fails if the connection `live` does not lead to the known `cluster`. If only one peer is configured, accepts any
/// cluster, because a new cluster may have taken over that peer's address.
fn same_cluster(
    cluster: Option<u64>,
    live: EtcdMemberConnection,
    peers: usize,
) -> Result<EtcdMemberConnection> {
    match cluster {
        Some(known) if known != live.cluster && peers > 1 => Err(Error::refused(format!(
            "cannot connect to etcd: `peers` names members of two clusters ({known:016x} and {:016x}); list only one \
             cluster",
            live.cluster
        ))),
        _ => Ok(live),
    }
}

fn settings(user: Option<&(String, String)>) -> ConnectOptions {
    let settings = ConnectOptions::new().with_require_leader(true);
    match user {
        // Lets the client log in again when its token expires. For that, the client copies each request.
        Some((name, password)) => settings
            .with_user(name, password)
            .with_auto_token_refresh(true),
        None => settings,
    }
}

/// Returns the name and the password of the configured user, if there is one. Reads the password file each time,
/// because passwords change.
fn user(options: &EtcdOptions) -> Result<Option<(String, String)>> {
    let Some((name, path)) = &options.user else {
        return Ok(None);
    };
    let wrong = |what: &str| {
        Error::config(format!(
            "cannot read password_file {}: {what}",
            path.display()
        ))
    };
    let text = String::from_utf8(peer_endpoints::read("password_file", path)?)
        .map_err(|_| wrong("it is not UTF-8 text"))?;
    // Teleport trims the password too.
    let password = text.trim();
    if password.is_empty() {
        return Err(wrong("it is empty"));
    }
    Ok(Some((name.clone(), password.to_owned())))
}

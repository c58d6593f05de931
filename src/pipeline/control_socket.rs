//! The control socket of a running process: `state_dir/<name>/control.sock`. Only the user who owns it may connect.
//!
//! It speaks HTTP, with the paths of [`ControlRequest`]. An answer is JSON, or an error as text with status 409.
//! The command `status` queries the running process
//! through the socket, and `verify --repair` asks that process to write the repairs. A process listens only after it
//! has locked the directory, so it can safely replace a leftover socket.
//!
//! That socket ends with its pipeline. `process.sock`, in the folder of the first pipeline, lives as long as the process.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use driftless_core::error::{Error, Result};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::pipeline::http_server::serve;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_status::PipelineStatus;
use crate::state_dir::{StateDir, unusable};

const SOCKET: &str = "control.sock";
const PROCESS_SOCKET: &str = "process.sock";
/// LIMIT: largest answer in bytes. A status has at most a few hundred partitions.
const MAX_ANSWER: usize = 1 << 20;
/// LIMIT: longest path of a socket in Linux, without the terminating zero.
const MAX_PATH: usize = if cfg!(target_os = "linux") { 107 } else { 103 };

/// A client's request on the control socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ControlRequest {
    /// Return the pipeline's status, a [`PipelineStatus`].
    Status,
    /// Compare both sides and write the differences. The answer comes when that is done.
    Repair,
    /// Return the source's head: the newest position of each partition that the running process knows.
    Head,
    /// Return whether the stream shows that nothing writes to the source. The answer may take some seconds.
    Quiet,
    /// Return a [`PipelineStatus`] of each pipeline of the process.
    Pipelines,
}

/// The answer to a request that can fail.
pub(crate) type ControlResponse = Result<Json<Value>, (StatusCode, String)>;

impl ControlRequest {
    /// Returns the request's path.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Status => "/status",
            Self::Repair => "/repair",

            Self::Head => "/head",
            Self::Quiet => "/quiet",
            Self::Pipelines => "/pipelines",
        }
    }

    fn socket(self) -> &'static str {
        match self {
            Self::Pipelines => PROCESS_SOCKET,
            _ => SOCKET,
        }
    }
}

/// Turns the result of a request into its answer.
pub(crate) fn answer(result: Result<Value>) -> ControlResponse {
    result
        .map(Json)
        .map_err(|error| (StatusCode::CONFLICT, error.to_string()))
}

/// Returns the routes that every pipeline has.
pub(crate) fn router(status: LiveStatus) -> Router {
    Router::new().route(
        ControlRequest::Status.path(),
        get(move || async move { Json(status.view()) }),
    )
}

/// The listening socket of a running process. When this value is dropped, the socket's file is removed.
pub(crate) struct ControlSocketServer {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for ControlSocketServer {
    fn drop(&mut self) {
        // If this fails, the next owner removes the file.
        drop(std::fs::remove_file(&self.path));
    }
}

impl ControlSocketServer {
    /// Listens on the socket. The caller must first lock the directory `local`: see `owner::acquire`.
    ///
    /// # Errors
    /// Config, if the socket cannot be created.
    pub(crate) fn bind(local: &StateDir) -> Result<Self> {
        Self::bind_to(local, SOCKET)
    }

    /// Listens on the socket of the process, unless another one does, or `local` does not exist yet.
    pub(crate) async fn bind_for_process(local: &StateDir) -> Option<Self> {
        if connect(local, PROCESS_SOCKET).await.is_some() {
            return None;
        }
        Self::bind_to(local, PROCESS_SOCKET).ok()
    }

    fn bind_to(local: &StateDir, socket: &str) -> Result<Self> {
        let path = local.file(socket);
        let failed = |error| unusable("listen on", &path, error);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(failed(error));
            }
            _ => {}
        }
        let reached = SocketPath::new(local, socket).map_err(failed)?;
        let listener = UnixListener::bind(&reached.path).map_err(failed)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(failed)?;
        Ok(Self { listener, path })
    }

    /// Answers requests until `work` has ended, and returns its result.
    pub(crate) async fn during<T>(self, router: Router, work: impl Future<Output = T>) -> T {
        let over = CancellationToken::new();
        let ends = over.clone().drop_guard();
        // A task of its own answers even while the pipeline is busy.
        let serving = tokio::spawn(async move {
            serve(|| self.listener.accept(), router, &over).await;
            drop(self);
        });
        let done = Box::pin(work).await;
        drop(ends);
        drop(serving.await);
        done
    }
}

/// Sends a request to the process that runs this pipeline, and returns the answer. Returns `None` if no process runs
/// the pipeline.
///
/// # Errors
/// Transient, if the process went away or did not answer in time. Rejected, with the process's own message, if the
/// request failed. Corrupt, if the process runs another version of driftless.
pub(crate) async fn ask(
    local: &StateDir,
    request: ControlRequest,
    timeout: Duration,
) -> Result<Option<Value>> {
    let late = |_| {
        Error::transient(format!("no answer within {} s", timeout.as_secs())).during(attempt(local))
    };
    tokio::time::timeout(timeout, exchange(local, request))
        .await
        .map_err(late)?
}

/// Returns whether a process of this machine runs the pipeline. Asks it nothing.
pub(crate) async fn is_listening(local: &StateDir) -> bool {
    connect(local, SOCKET).await.is_some()
}

async fn connect(local: &StateDir, socket: &str) -> Option<UnixStream> {
    let reached = SocketPath::new(local, socket).ok()?;
    UnixStream::connect(&reached.path).await.ok()
}

/// What is known of the process that runs a pipeline on this machine.
pub(crate) enum LocalProcessState {
    /// There is none.
    Absent,
    /// It listens, but does not answer in time.
    Unresponsive,
    /// It reports this status.
    Answers(Box<PipelineStatus>),
}

/// Asks the process that runs this pipeline for its status.
///
/// # Errors
/// Corrupt, if the process runs another version of driftless.
pub(crate) async fn status(local: &StateDir, timeout: Duration) -> Result<LocalProcessState> {
    match tokio::time::timeout(timeout, exchange(local, ControlRequest::Status)).await {
        Err(_) => Ok(LocalProcessState::Unresponsive),
        Ok(Ok(Some(view))) => serde_json::from_value(view)
            .map(LocalProcessState::Answers)
            .map_err(|_| other_version(local)),
        Ok(Err(error)) if !error.kind().is_transient() => Err(error),
        Ok(Ok(None) | Err(_)) => Ok(LocalProcessState::Absent),
    }
}

async fn exchange(local: &StateDir, request: ControlRequest) -> Result<Option<Value>> {
    let Some(stream) = connect(local, request.socket()).await else {
        return Ok(None);
    };
    let closed = || {
        Error::transient("the process closed the connection without an answer")
            .during(attempt(local))
    };
    let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|_| closed())?;
    let method = if request == ControlRequest::Repair {
        Method::POST
    } else {
        Method::GET
    };
    let sent = hyper::Request::builder()
        .method(method)
        .uri(request.path())
        .body(Body::empty())
        .expect("a constant path is valid");
    let answer = async move {
        let (head, body) = client
            .send_request(sent)
            .await
            .map_err(|error| {
                if error.is_parse() {
                    other_version(local)
                } else {
                    closed()
                }
            })?
            .into_parts();
        let body = axum::body::to_bytes(Body::new(body), MAX_ANSWER)
            .await
            .map_err(|_| closed())?;
        match head.status {
            StatusCode::OK => serde_json::from_slice(&body)
                .map(Some)
                .map_err(|_| other_version(local)),
            StatusCode::CONFLICT => Err(Error::rejected(String::from_utf8_lossy(&body))),
            _ => Err(other_version(local)),
        }
    };
    tokio::join!(answer, connection).0
}

fn attempt(local: &StateDir) -> String {
    format!("ask the process that uses {}", local.dir().display())
}

fn other_version(local: &StateDir) -> Error {
    Error::corrupt("the process runs another version of driftless; restart it")
        .during(attempt(local))
}

/// A path to the socket that fits into the kernel's limit. If the socket's own path is too long, `path` leads through
/// a [`ShortFolderAlias`], and is valid only while this value lives.
struct SocketPath {
    path: PathBuf,
    _alias: Option<ShortFolderAlias>,
}

impl SocketPath {
    fn new(local: &StateDir, socket: &str) -> std::io::Result<Self> {
        let path = local.file(socket);
        if path.as_os_str().len() <= MAX_PATH {
            return Ok(Self { path, _alias: None });
        }

        let alias = ShortFolderAlias::new(local.dir())?;
        Ok(Self {
            path: alias.path().join(socket),
            _alias: Some(alias),
        })
    }
}

/// A short name for a folder: its descriptor in `/proc/self/fd`, which needs no writable disk.
#[cfg(target_os = "linux")]
struct ShortFolderAlias(std::fs::File);

#[cfg(target_os = "linux")]
impl ShortFolderAlias {
    fn new(folder: &Path) -> std::io::Result<Self> {
        std::fs::File::open(folder).map(Self)
    }

    fn path(&self) -> PathBuf {
        use std::os::fd::AsRawFd as _;

        Path::new("/proc/self/fd").join(self.0.as_raw_fd().to_string())
    }
}

/// A short name for a folder: a link in a private folder of `/tmp`. `TMPDIR` itself may be too long.
#[cfg(not(target_os = "linux"))]
struct ShortFolderAlias(tempfile::TempDir);

#[cfg(not(target_os = "linux"))]
impl ShortFolderAlias {
    fn new(folder: &Path) -> std::io::Result<Self> {
        let private = std::fs::Permissions::from_mode(0o700);
        let alias = Self(
            tempfile::Builder::new()
                .permissions(private)
                .tempdir_in("/tmp")?,
        );
        std::os::unix::fs::symlink(std::path::absolute(folder)?, alias.path())?;
        Ok(alias)
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("state")
    }
}

/// The error of a repair whose pipeline has stopped.
pub(crate) const REPAIR_STOPPED: &str =
    "cannot repair the replica: the pipeline stopped before the repair was done; try again";

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(180);

    async fn exchange(dir: &Path) {
        let local = StateDir::new(dir, "stream");
        assert_eq!(
            ask(&local, ControlRequest::Status, TIMEOUT).await.unwrap(),
            None,
            "no process runs"
        );
        local.make().unwrap();
        std::fs::write(local.file(SOCKET), "left over").unwrap();
        let server = ControlSocketServer::bind(&local).unwrap();
        assert_eq!(
            local.file(SOCKET).metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );

        let away =
            axum::routing::post(|| async { answer(Err(Error::transient("the source is away"))) });
        let router = router(LiveStatus::new("stream")).route(ControlRequest::Repair.path(), away);
        let client = async {
            assert!(
                matches!(status(&local, TIMEOUT).await, Ok(LocalProcessState::Answers(view)) if view.name == "stream")
            );
            assert_eq!(
                ask(&local, ControlRequest::Repair, TIMEOUT)
                    .await
                    .unwrap_err()
                    .to_string(),
                "the source is away"
            );
            assert!(
                ask(&local, ControlRequest::Head, TIMEOUT)
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("another version")
            );
        };
        server.during(router, client).await;
        assert!(
            !local.file(SOCKET).try_exists().unwrap(),
            "the server removes its socket"
        );
        assert_eq!(
            ask(&local, ControlRequest::Status, TIMEOUT).await.unwrap(),
            None
        );
    }

    #[tokio::test]
    async fn control_socket_answers_only_while_the_process_runs() {
        let dir = tempfile::tempdir().unwrap();
        exchange(dir.path()).await;
    }

    #[tokio::test]
    async fn control_socket_works_under_a_long_path() {
        let dir = tempfile::tempdir().unwrap();
        exchange(&dir.path().join("d".repeat(120)).join("e".repeat(120))).await;
    }
}

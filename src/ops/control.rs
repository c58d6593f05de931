//! The control socket of a running process: `state_dir/<name>/control.sock`. Only the user who owns it may connect.
//!
//! Client and server send one JSON object per line. A request is `{"op":"status"}`, `{"op":"repair"}`, `{"op":"stop"}`
//! or `{"op":"head"}`. The answer is `{"ok":…}` or `{"error":"…"}`. The command `status` queries the running process
//! through the socket, and `verify --repair` asks that process to write the repairs. A process listens only after it
//! has locked the directory, so it can safely replace a leftover socket.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::source::Fut;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::ops::local::Local;

const SOCKET: &str = "control.sock";
/// LIMIT: largest request and answer in bytes. A request is a few words. An answer is a status of at most a few hundred
/// partitions.
const MAX_REQUEST: u64 = 4 << 10;
const MAX_ANSWER: u64 = 1 << 20;
/// LIMIT: connections at a time; further clients wait until one closes.
const MAX_CLIENTS: usize = 8;
/// LIMIT: how long a client may take to send its request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// LIMIT: longest path of a socket in Linux, without the terminating zero.
const MAX_PATH: usize = 107;

/// A client's request on the control socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Return the pipeline's status, a [`View`](crate::ops::view::View).
    Status,
    /// Compare both sides and write the differences. The answer comes when that is done.
    Repair,
    /// Finish the writes in progress and stop the pipeline. The answer comes at once.
    Stop,
    /// Return the source's head: the newest position of each partition that the running process knows.
    Head,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    Ok(Value),
    Error(String),
}

/// Answers the requests of clients.
pub trait Handler: Send + Sync {
    /// Executes the request, and returns the answer.
    fn handle(&self, request: Request) -> Fut<'_, Value>;
}

/// The listening socket of a running process. When this value is dropped, the socket's file is removed.
pub struct Server {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        // If this fails, the next owner removes the file.
        drop(std::fs::remove_file(&self.path));
    }
}

impl Server {
    /// Listens on the socket. The caller must first lock the directory `local`: see `owner::acquire`.
    ///
    /// # Errors
    /// Config, if the socket cannot be created.
    pub fn bind(local: &Local) -> Result<Self> {
        let path = local.file(SOCKET);
        let failed = |error: std::io::Error| {
            Error::config(format!("cannot listen on {}: {}; choose another `state_dir`", path.display(), error.kind()))
        };
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        let reached = SocketPath::new(local).map_err(failed)?;
        let listener = UnixListener::bind(&reached.path).map_err(failed)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(failed)?;
        Ok(Self { listener, path })
    }

    /// Answers requests until told to stop.
    pub async fn serve(self, handler: Arc<dyn Handler>, stop: CancellationToken) {
        let clients = Arc::new(Semaphore::new(MAX_CLIENTS));
        loop {
            let Ok(permit) = Arc::clone(&clients).acquire_owned().await else { return };
            let stream = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => stream,
                    Err(error) => {
                        // Most likely the process is out of file descriptors: wait until some are closed.
                        tracing::warn!(%error, "cannot accept a connection on the control socket");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        continue;
                    }
                },
            };
            let (handler, stop) = (Arc::clone(&handler), stop.clone());
            tokio::spawn(async move {
                let answered = tokio::select! {
                    biased;
                    answered = answer(stream, &*handler) => answered,
                    // A stopped pipeline never answers some requests, such as `head`. So stop waiting.
                    () = stop.cancelled() => Ok(()),
                };
                if let Err(error) = answered {
                    tracing::debug!(%error, "a client of the control socket went away");
                }
                drop(permit);
            });
        }
    }
}

async fn answer(mut stream: UnixStream, handler: &dyn Handler) -> std::io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut reader = BufReader::new(reader);
    loop {
        let Ok(line) = tokio::time::timeout(TIMEOUT, read_line(&mut reader, MAX_REQUEST)).await else { return Ok(()) };
        let Some(line) = line? else { return Ok(()) };
        let answer = match serde_json::from_str(&line) {
            Err(_) => Answer::Error("unknown request: this process runs another version of driftless".into()),
            Ok(request) => {
                let handled = tokio::select! {
                    handled = handler.handle(request) => handled,
                    () = disconnected(&mut reader) => return Ok(()),
                };
                handled.map_or_else(|error| Answer::Error(error.to_string()), Answer::Ok)
            }
        };
        let line = serde_json::to_string(&answer)? + "\n";
        writer.write_all(line.as_bytes()).await?;
    }
}

/// Waits until the client has disconnected. Then its request needs no answer.
async fn disconnected(reader: &mut (impl AsyncBufRead + Unpin)) {
    // A client that has already sent its next request still waits for its answers.
    if matches!(reader.fill_buf().await, Ok(more) if !more.is_empty()) {
        std::future::pending::<()>().await;
    }
}

/// Reads a line of at most `most` bytes. Returns it without its newline, or `None` at the end of the stream.
async fn read_line(reader: &mut (impl AsyncBufRead + Unpin), most: u64) -> std::io::Result<Option<String>> {
    let mut line = String::new();
    let read = reader.take(most).read_line(&mut line).await?;
    match line.pop() {
        None => Ok(None),
        Some('\n') => Ok(Some(line)),
        Some(_) if read as u64 == most => Err(std::io::Error::other("a line is too long")),
        Some(_) => Err(std::io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Sends a request to the process that runs this stream, and returns the answer. Returns `None` if no process runs the
/// stream.
///
/// # Errors
/// Transient, if the process went away or did not answer in time. Rejected, with the process's own message, if the
/// request failed. Corrupt, if the process runs another version of driftless.
pub async fn ask(local: &Local, request: Request, timeout: Duration) -> Result<Option<Value>> {
    let Ok(reached) = SocketPath::new(local) else { return Ok(None) };
    let Ok(mut stream) = UnixStream::connect(&reached.path).await else { return Ok(None) };
    let attempt = format!("ask the process that uses {}", local.dir().display());
    let broken = |error: std::io::Error| Error::transient(format!("cannot {attempt}: {}", error.kind()));
    let line = serde_json::to_string(&request).map_err(|_| Error::bug("cannot write a control request"))? + "\n";
    let (reader, mut writer) = stream.split();
    let exchange = async {
        writer.write_all(line.as_bytes()).await.map_err(broken)?;
        read_line(&mut BufReader::new(reader), MAX_ANSWER).await.map_err(broken)
    };
    let line = tokio::time::timeout(timeout, exchange)
        .await
        .map_err(|_| Error::transient(format!("cannot {attempt}: no answer within {} s", timeout.as_secs())))??;
    let line = line.ok_or_else(|| {
        Error::transient(format!("cannot {attempt}: the process closed the connection without an answer"))
    })?;
    match serde_json::from_str(&line) {
        Ok(Answer::Ok(value)) => Ok(Some(value)),
        Ok(Answer::Error(error)) => Err(Error::new(Fault::Rejected, error)),
        Err(_) => {
            Err(Error::corrupt(format!("cannot {attempt}: the process runs another version of driftless; restart it")))
        }
    }
}

/// A path to the socket that fits into the kernel's limit. If the socket's own path is too long, `path` leads through
/// `/proc/self/fd`, and is valid only while this value lives.
struct SocketPath {
    path: PathBuf,
    _dir: Option<std::fs::File>,
}

impl SocketPath {
    fn new(local: &Local) -> std::io::Result<Self> {
        let path = local.file(SOCKET);
        if path.as_os_str().len() <= MAX_PATH {
            return Ok(Self { path, _dir: None });
        }
        let dir = std::fs::File::open(local.dir())?;
        let path = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(SOCKET);
        Ok(Self { path, _dir: Some(dir) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo;

    impl Handler for Echo {
        fn handle(&self, request: Request) -> Fut<'_, Value> {
            Box::pin(async move {
                match request {
                    Request::Status => Ok(serde_json::json!({ "state": "following" })),
                    Request::Repair | Request::Stop | Request::Head => Err(Error::transient("the source is away")),
                }
            })
        }
    }

    async fn exchange(dir: &Path) {
        let local = Local::new(dir, "stream");
        assert_eq!(ask(&local, Request::Status, TIMEOUT).await.unwrap(), None, "no process runs");
        local.make().unwrap();
        std::fs::write(local.file(SOCKET), "left over").unwrap();
        let server = Server::bind(&local).unwrap();
        assert_eq!(local.file(SOCKET).metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server.serve(Arc::new(Echo), stop.clone()));
        let answer = ask(&local, Request::Status, TIMEOUT).await.unwrap().unwrap();
        assert_eq!(answer["state"], "following");
        let error = ask(&local, Request::Repair, TIMEOUT).await.unwrap_err();
        assert_eq!(error.to_string(), "the source is away");
        let reached = SocketPath::new(&local).unwrap();
        let mut stream = UnixStream::connect(&reached.path).await.unwrap();
        stream.write_all(b"{\"op\":\"sing\"}\n").await.unwrap();
        let mut said = String::new();
        BufReader::new(&mut stream).read_line(&mut said).await.unwrap();
        assert_eq!(said, "{\"error\":\"unknown request: this process runs another version of driftless\"}\n");
        stop.cancel();
        serving.await.unwrap();
        assert!(!local.file(SOCKET).try_exists().unwrap(), "the server removes its socket");
        assert_eq!(ask(&local, Request::Status, TIMEOUT).await.unwrap(), None);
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

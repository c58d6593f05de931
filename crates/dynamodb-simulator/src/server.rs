//! The HTTP server: a socket and a clock around a [`SimulatedService`].
//!
//! The world handles one request at a time, in the order of arrival.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, DATE, HeaderName, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request as HttpRequest, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value as Json, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::options::SimulatorOptions;
use crate::table::utc;
use crate::world::{ClientRequest, ServiceResponse, SimulatedService};

/// LIMIT: bytes of a request's body. There is room for 16 MB of items as base64 in JSON.
const LARGEST_BODY: usize = 32 << 20;
/// How long to wait after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(100);
/// The format of the header `Date`.
const HTTP_DATE: &str = "%a, %d %b %Y %H:%M:%S GMT";

/// The simulator's virtual time.
#[derive(Debug)]
pub struct SimulatorClock {
    /// The virtual time at which the clock began, in milliseconds since 1970.
    start: u64,
    started: Instant,
    speed: u32,
}

impl SimulatorClock {
    /// Creates a clock that begins at `start`, and runs `speed` times as fast as real time. At speed 0, only the call
    /// `/_simulator/advance` moves it.
    pub fn new(start: SystemTime, speed: u32) -> Self {
        let start = start.duration_since(UNIX_EPOCH).map_or(0, milliseconds);
        Self {
            start,
            started: Instant::now(),
            speed,
        }
    }

    fn now(&self) -> u64 {
        self.start + milliseconds(self.started.elapsed() * self.speed)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A simulated DynamoDB that listens on a port.
#[derive(Debug)]
pub struct SimulatorServer {
    listener: TcpListener,
    shared: Arc<ServerState>,
}

#[derive(Debug)]
struct ServerState {
    world: Mutex<SimulatedService>,
    clock: SimulatorClock,
}

impl SimulatorServer {
    /// Listens on `address`; port 0 takes a free port. Call it within a Tokio runtime.
    ///
    /// # Errors
    /// If the address is not available.
    pub fn bind(
        address: SocketAddr,
        options: SimulatorOptions,
        clock: SimulatorClock,
    ) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let shared = ServerState {
            world: Mutex::new(SimulatedService::new(options)),
            clock,
        };
        Ok(Self {
            listener: TcpListener::from_std(listener)?,
            shared: Arc::new(shared),
        })
    }

    /// Returns the address on which the server listens.
    ///
    /// # Errors
    /// If the operating system cannot return it.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Answers requests until the future is dropped, which closes all connections.
    pub async fn serve(self) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(converse(stream, Arc::clone(&self.shared)));
                    }
                    Err(error) => {
                        // Most likely the process has too many open files: give it time to close some.
                        eprintln!("dynamodb-simulator: accept a connection: {error}; trying again");
                        tokio::time::sleep(PAUSE).await;
                    }
                },
            }
        }
    }
}

async fn converse(stream: TcpStream, shared: Arc<ServerState>) {
    // Small responses must not wait for the client's next packet.
    drop(stream.set_nodelay(true));
    let service = service_fn(|request: HttpRequest<Incoming>| answer(&shared, request));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
    // An error means that the client or a simulated fault has closed the connection.
    drop(served);
}

async fn answer(
    shared: &ServerState,
    request: HttpRequest<Incoming>,
) -> io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let Ok(body) = Limited::new(body, LARGEST_BODY)
        .collect()
        .await
        .map(|body| body.to_bytes())
    else {
        let error =
            json!({ "error": "read the request: its body is too large, or the connection broke" });
        return Ok(plain(StatusCode::PAYLOAD_TOO_LARGE, &error));
    };
    let mut world = shared
        .world
        .lock()
        .expect("no earlier request has panicked");
    let now = shared.clock.now();
    if let Some(name) = head.uri.path().strip_prefix("/_simulator/") {
        return Ok(match world.control(now, name, &body) {
            Ok(json) => plain(StatusCode::OK, &json),
            Err(why) => plain(StatusCode::BAD_REQUEST, &json!({ "error": why })),
        });
    }
    let target = head
        .headers
        .get("x-amz-target")
        .and_then(|target| target.to_str().ok())
        .unwrap_or_default();
    let authorization = head
        .headers
        .get(AUTHORIZATION)
        .and_then(|header| header.to_str().ok());
    let answer = world.handle(
        now,
        &ClientRequest {
            target,
            authorization,
            body: &body,
        },
    );
    let now = world.now;
    drop(world);
    match answer {
        ServiceResponse::Disconnect => Err(io::ErrorKind::ConnectionAborted.into()),
        ServiceResponse::Response { status, body, id } => Ok(response(status, body, &id, now)),
    }
}

fn plain(status: StatusCode, json: &Json) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{json}\n"))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn response(status: u16, body: Vec<u8>, id: &str, now: u64) -> Response<Full<Bytes>> {
    let sum = crc32(&body);
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/x-amz-json-1.0"),
    );
    headers.insert(
        HeaderName::from_static("x-amz-crc32"),
        HeaderValue::from(sum),
    );
    if let Ok(date) = HeaderValue::from_str(&utc(now, HTTP_DATE)) {
        headers.insert(DATE, date);
    }
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(HeaderName::from_static("x-amzn-requestid"), id);
    }
    response
}

/// Returns the checksum for the header `x-amz-crc32`, which is CRC-32 as in zip files.
fn crc32(bytes: &[u8]) -> u32 {
    const TABLE: [u32; 256] = {
        let mut table = [0u32; 256];
        let mut n = 0;
        while n < 256 {
            let mut sum = n as u32;
            let mut bit = 0;
            while bit < 8 {
                sum = if sum & 1 == 1 {
                    0xedb8_8320 ^ (sum >> 1)
                } else {
                    sum >> 1
                };
                bit += 1;
            }
            table[n] = sum;
            n += 1;
        }
        table
    };
    !bytes.iter().fold(u32::MAX, |sum, byte| {
        TABLE[((sum ^ u32::from(*byte)) & 0xff) as usize] ^ (sum >> 8)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_has_the_format_of_http() {
        assert_eq!(
            utc(784_111_777_000, HTTP_DATE),
            "Sun, 06 Nov 1994 08:49:37 GMT"
        );
    }

    #[test]
    fn checksum_is_that_of_zip_files() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
    }
}

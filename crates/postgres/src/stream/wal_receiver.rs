//! The receiver: a task that owns a replication connection. It reads the server's messages and sends status reports.
//!
//! Invariant: the receiver reports to the server in time, whatever the tail does. If the tail takes no frames, the
//! receiver stops reading but keeps reporting. The receiver only finds the ends of frames, and recognizes keepalives
//! and errors. It parses no message of the output plugin. It tells the server that a position is durable only after the
//! tail has released that position.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use driftless_core::error::{Error, ErrorKind, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::wal_receiver_channel::{CHUNK, DisconnectReason, WalReceiverChannel};
use crate::wire::message_framing::{self, ErrorResponseFields, ReplicationServerMessage};
use crate::wire::{Lsn, pgoutput};

/// A socket, with or without TLS.
pub(crate) trait ReplicationSocket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ReplicationSocket for T {}

/// The parameters of a replication stream.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationParameters {
    pub(crate) slot: String,
    pub(crate) publication: String,
    /// The start position: the stream brings transactions whose commit record begins at or after it.
    pub(crate) start: Lsn,
    /// The server's version, as in `server_version_num`.
    pub(crate) version: u32,
    pub(crate) binary: bool,
    /// Whether the server may send large transactions before they have ended.
    pub(crate) streaming: bool,
    /// The server's `wal_sender_timeout`; zero if it has none.
    pub(crate) timeout: Duration,
    pub(crate) max_frame: usize,
}

/// LIMIT: longest time between two reports, so that `pg_stat_replication` stays useful. If a third of
/// `wal_sender_timeout` is shorter, the receiver uses that interval instead.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// LIMIT: how often to report a newly released position. Ten reports a second let the server remove old WAL in time.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// LIMIT: how often to ask for the server's position while a caller waits for it. Each request is one short message.
const ASK_AWAITED: Duration = Duration::from_millis(20);
/// LIMIT: how often to ask for the server's position while the stream is idle.
const ASK_IDLE: Duration = Duration::from_millis(500);
/// LIMIT: the timeout that the receiver uses if `wal_sender_timeout` is 0.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// LIMIT: how long to wait for an orderly end of the connection. Only a server that is busy decoding needs longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// After this many reads in quick succession, the receiver pauses before each read, so that packets accumulate. Under
/// load the server sends one packet per row, and one read per packet would cost more than all other work. The pauses
/// end when a read returns less than [`SMALL_READ`].
const BURST_READS: u32 = 64;
/// LIMIT: the pause before a read. It delays a change by no more than this. The runtime's timer cannot pause for less.
const READ_PAUSE: Duration = Duration::from_millis(1);
/// LIMIT: if a read after a pause returns fewer bytes than this, the receiver stops pausing.
const SMALL_READ: usize = 8 << 10;

/// If a read returns this many bytes, more data is probably waiting, so the receiver skips the next pause.
const LARGE_READ: usize = 48 << 10;

impl ReplicationParameters {
    /// Returns the statement that starts the stream. Options:
    /// <https://www.postgresql.org/docs/current/protocol-logical-replication.html>.
    fn statement(&self) -> String {
        let protocol = match self.version {
            160_000.. => 4,
            150_000.. => 3,
            140_000.. => 2,
            _ => 1,
        };
        // The value is a list of identifiers, so first quote the name as an identifier.
        let publication = self.publication.replace('"', "\"\"").replace('\'', "''");
        let mut options =
            format!("proto_version '{protocol}', publication_names '\"{publication}\"'");
        if self.version >= 140_000 {
            if self.streaming {
                // Not 'parallel': it only adds positions to aborts, and driftless does not need them.
                options.push_str(", streaming 'on'");
            }
            if self.binary {
                options.push_str(", binary 'true'");
            }
        }
        let slot = self.slot.replace('"', "\"\"");
        format!(
            "START_REPLICATION SLOT \"{slot}\" LOGICAL {} ({options})",
            self.start
        )
    }

    fn interval(&self) -> Duration {
        match self.timeout.is_zero() {
            true => MAX_INTERVAL,
            false => (self.timeout / 3).clamp(Duration::from_millis(10), MAX_INTERVAL),
        }
    }

    fn silence_timeout(&self) -> Duration {
        2 * if self.timeout.is_zero() {
            DEFAULT_TIMEOUT
        } else {
            self.timeout
        }
    }
}

/// Starts the stream on a connection whose session is idle. `residual` holds the bytes that were already read from the
/// connection. The spawned task ends when the connection or the tail is gone.
pub(crate) async fn start<T: ReplicationSocket>(
    io: T,
    residual: &[u8],
    plan: ReplicationParameters,
) -> Result<Arc<WalReceiverChannel>> {
    let attempt = format!(
        "start replication from slot {:?} at {}",
        plan.slot, plan.start
    );
    let mut receiver = WalReceiver::new(io, residual, plan);
    receiver
        .begin()
        .await
        .map_err(|error| error.during(attempt))?;
    let link = Arc::clone(&receiver.link);
    tokio::spawn(receiver.run());
    Ok(link)
}

struct WalReceiver<T> {
    io: T,
    plan: ReplicationParameters,
    link: Arc<WalReceiverChannel>,
    buf: Vec<u8>,
    /// The length of the complete frames in `buf`.
    whole: usize,
    /// The highest position that the server has mentioned.
    received: Lsn,
    /// The position that was last reported as durable.
    reported: Lsn,
    /// Whether the server has asked for a status report.
    reply_requested: bool,
    last_report: Instant,
    last_request: Instant,
    last_read: Instant,
}

impl<T: ReplicationSocket> WalReceiver<T> {
    fn new(io: T, residual: &[u8], plan: ReplicationParameters) -> Self {
        let mut buf = Vec::with_capacity(CHUNK.max(residual.len()));
        buf.extend_from_slice(residual);
        let now = Instant::now();
        Self {
            io,
            received: plan.start,
            plan,
            link: Arc::default(),
            buf,
            whole: 0,
            reported: Lsn::INVALID,
            reply_requested: false,
            last_report: now,
            last_request: now,
            last_read: now,
        }
    }

    /// Sends the statement that starts the stream, and waits for the server's CopyBothResponse.
    async fn begin(&mut self) -> Result<()> {
        let mut query = bytes::BytesMut::new();
        postgres_protocol::message::frontend::query(&self.plan.statement(), &mut query).map_err(
            |_| Error::config("the name of the slot or the publication contains a zero byte"),
        )?;
        self.send(&query).await?;
        loop {
            while let Some((frame, length)) = message_framing::next(&self.buf)? {
                let began = match frame {
                    ReplicationServerMessage::Began => true,
                    ReplicationServerMessage::Error(body) => {
                        return Err(refused(&ErrorResponseFields::parse(body)));
                    }
                    _ => false,
                };
                self.buf.drain(..length);
                if began {
                    return Ok(());
                }
            }
            tokio::time::timeout(self.plan.silence_timeout(), self.read())
                .await
                .map_err(|_| Error::transient("the server does not answer"))??;
        }
    }

    async fn run(mut self) {
        match self.follow().await {
            Err(end) => self
                .link
                .finish(std::mem::take(&mut self.buf), self.whole, end),
            // The tail is gone, so an unclean close does no harm.
            Ok(()) => drop(tokio::time::timeout(CLOSE_TIMEOUT, self.close()).await),
        }
        let Self { io, link, .. } = self;
        drop(io);
        link.close();
    }

    async fn follow(&mut self) -> Result<(), DisconnectReason> {
        // Frames may have arrived together with the CopyBothResponse.
        self.scan_frames()?;
        let mut quick_reads = 0;
        let mut more = false;
        let mut alarm = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            if self.link.close_requested() {
                return Ok(());
            }
            let room = self.make_room();
            let now = Instant::now();
            self.report(now, room)
                .await
                .map_err(DisconnectReason::Failed)?;
            if quick_reads == BURST_READS && room && !more {
                tokio::time::sleep(READ_PAUSE).await;
            }
            alarm.as_mut().reset(self.next_alarm(room));
            let link = Arc::clone(&self.link);
            tokio::select! {
                read = self.read(), if room => {
                    let read = read.map_err(DisconnectReason::Failed)?;
                    self.scan_frames()?;
                    more = read >= LARGE_READ;
                    quick_reads = match quick_reads {
                        // Little data after a pause: the load is over.
                        BURST_READS.. if read < SMALL_READ => 0,
                        BURST_READS.. => BURST_READS,
                        _ if now.elapsed() < READ_PAUSE => quick_reads + 1,
                        _ => 0,
                    };
                }
                () = link.receiver_woken() => {}
                () = alarm.as_mut() => {}
            }
        }
    }

    /// Hands complete frames to the tail. Returns whether the buffer has room for more.
    fn make_room(&mut self) -> bool {
        let full = self.buf.len() == self.buf.capacity();
        if self.whole > 0 && self.link.offer(&mut self.buf, self.whole, full) {
            self.whole = 0;
        }
        if self.buf.len() < self.buf.capacity() {
            return true;
        }
        if self.whole > 0 {
            return false;
        }
        // One incomplete frame fills the buffer, so make room for the rest of it. `scan_frames` has checked its length.
        let length = message_framing::length(&self.buf)
            .ok()
            .flatten()
            .unwrap_or(CHUNK);
        self.buf
            .reserve_exact(length.saturating_sub(self.buf.len()).max(CHUNK));
        true
    }

    async fn read(&mut self) -> Result<usize> {
        match self.io.read_buf(&mut self.buf).await {
            Ok(0) => Err(interrupted("the server has closed the connection")),
            Ok(read) => {
                self.last_read = Instant::now();
                Ok(read)
            }
            Err(error) => Err(interrupted("the connection is lost").because(error)),
        }
    }

    /// Scans the newly completed frames. Records the server's position and its requests for a reply; fails at an error.
    fn scan_frames(&mut self) -> Result<(), DisconnectReason> {
        loop {
            let rest = self.buf.get(self.whole..).unwrap_or_default();
            let Some((frame, length)) =
                message_framing::next(rest).map_err(DisconnectReason::Failed)?
            else {
                break;
            };
            match frame {
                ReplicationServerMessage::Data { start, .. } => {
                    self.received = self.received.max(start)
                }
                ReplicationServerMessage::Keepalive { end, reply } => {
                    self.received = self.received.max(end);
                    self.reply_requested |= reply;
                }
                ReplicationServerMessage::Error(body) => {
                    let error = ErrorResponseFields::parse(body);
                    if self.plan.streaming && error.code == "XX000" {
                        self.link.set_decode_failed();
                    }
                    return Err(DisconnectReason::Failed(
                        refused(&error).during("read the PostgreSQL stream"),
                    ));
                }
                ReplicationServerMessage::Done | ReplicationServerMessage::Other(b'C' | b'Z') => {
                    return Err(DisconnectReason::Failed(interrupted(
                        "the server has ended it and is probably shutting down",
                    )));
                }
                ReplicationServerMessage::Began | ReplicationServerMessage::Other(_) => {}
            }
            self.whole += length;
        }
        let rest = self.buf.get(self.whole..).unwrap_or_default();
        match message_framing::length(rest).map_err(DisconnectReason::Failed)? {
            // To name the table, the bytes right after the header are enough.
            Some(size)
                if size > self.plan.max_frame
                    && rest.len() >= message_framing::DATA_HEADER + pgoutput::TABLE_WITHIN =>
            {
                let head = &rest[message_framing::DATA_HEADER
                    ..message_framing::DATA_HEADER + pgoutput::TABLE_WITHIN];
                Err(DisconnectReason::Oversize {
                    head: head.to_vec(),
                    size,
                })
            }
            _ => Ok(()),
        }
    }

    /// Sends a status report if the server has asked for one, the tail has released a position, the report interval has
    /// passed, or driftless needs the server's position. Fails if the server has been silent for too long.
    async fn report(&mut self, now: Instant, reading: bool) -> Result<()> {
        if reading && now.duration_since(self.last_read) > self.plan.silence_timeout() {
            let seconds = self.plan.silence_timeout().as_secs_f32();
            let why = format!(
                "the server has been silent for {seconds} s although it was asked to answer"
            );
            return Err(interrupted(&why));
        }
        if !reading {
            // Time in which the receiver does not read must not count as silence of the server.
            self.last_read = now;
        }
        let durable = self.link.released();
        let ask = now >= self.next_request();
        let quiet = now.duration_since(self.last_report);
        let moved = durable > self.reported && quiet >= RELEASE_INTERVAL;
        if !(self.reply_requested || ask || moved || quiet >= self.plan.interval()) {
            return Ok(());
        }
        let clock = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let clock = i64::try_from(clock.as_micros()).unwrap_or(i64::MAX);
        self.send(&message_framing::status(self.received, durable, clock, ask))
            .await?;
        self.reply_requested = false;
        self.reported = durable;
        self.last_report = now;
        if ask {
            self.last_request = now;
        }
        Ok(())
    }

    fn next_request(&self) -> Instant {
        let idle = self.last_read.max(self.last_request) + ASK_IDLE;
        match self.link.is_awaited() && self.link.is_idle() {
            true => idle.min(self.last_request + ASK_AWAITED),
            false => idle,
        }
    }

    fn next_alarm(&self, reading: bool) -> Instant {
        let mut at = (self.last_report + self.plan.interval()).min(self.next_request());
        if self.link.released() > self.reported {
            at = at.min(self.last_report + RELEASE_INTERVAL);
        }
        if reading {
            at.min(self.last_read + self.plan.silence_timeout() + Duration::from_millis(1))
        } else {
            at
        }
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let sent = async {
            self.io.write_all(bytes).await?;
            self.io.flush().await
        };
        let failed =
            |why: &str| Error::transient(format!("cannot write to the PostgreSQL server: {why}"));
        let sent = tokio::time::timeout(self.plan.silence_timeout(), sent).await;
        let sent = sent.map_err(|_| failed("it has stopped reading from the connection"))?;
        sent.map_err(|error| failed("the connection is lost").because(error))
    }

    /// Reports the last released position and ends the stream as the protocol demands, so that the slot is free when
    /// this returns.
    async fn close(&mut self) -> Result<()> {
        self.send(&message_framing::status(
            self.received,
            self.link.released(),
            message_framing::EPOCH_MICROS,
            false,
        ))
        .await?;
        self.send(&message_framing::COPY_DONE).await?;
        // Drop frames until the server also sends CopyDone. `scan_frames` fails at that message.
        while self.scan_frames().is_ok() {
            self.buf.drain(..self.whole);
            self.whole = 0;
            self.buf.reserve(CHUNK);
            self.read().await?;
        }
        let mut bye = bytes::BytesMut::new();
        postgres_protocol::message::frontend::terminate(&mut bye);
        self.send(&bye).await?;
        drop(self.io.shutdown().await);
        while self.read().await.is_ok() {
            self.buf.clear();
        }
        Ok(())
    }
}

fn interrupted(why: &str) -> Error {
    Error::transient(format!("cannot read the PostgreSQL stream: {why}"))
}

/// Converts the server's error about a stream into an error whose [`ErrorKind`] tells the engine how to react. Appendix A
/// of PostgreSQL's manual lists the codes.
fn refused(error: &ErrorResponseFields) -> Error {
    let (error_kind, advice) = match error.code.as_str() {
        // WAL was removed, or the slot or the publication was dropped. A resync creates them, or reports the statement.
        "58P01" | "42704" => (ErrorKind::PositionLost, ""),
        // The slot is invalid or in use, or the server cannot decode. The catalog tells which, at the next attempt.
        "55000" | "55006" => (ErrorKind::Transient, ""),
        "42P01" => (ErrorKind::Refused, ""),
        "42501" | "28000" | "28P01" => (
            ErrorKind::Refused,
            "; the role needs REPLICATION and SELECT on the tables",
        ),
        // A standby before version 16 offers no logical replication until it is promoted.
        "0A000" => (ErrorKind::Refused, ""),
        "22023" | "42601" => (ErrorKind::Config, ""),
        _ => (ErrorKind::Transient, ""),
    };
    Error::new(
        error_kind,
        format!(
            "the server says: {} (SQLSTATE {}){advice}",
            error.message, error.code
        ),
    )
}

#[cfg(test)]
#[path = "wal_receiver_tests.rs"]
mod tests;

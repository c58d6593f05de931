//! A long network link in front of a server, which counts what a client spends on it.
//!
//! It delays every byte, charges one round trip for TCP's handshake, and limits each connection to one window per round
//! trip. It has no slow start, no loss and no limit of bandwidth.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// Bytes that one connection may have unacknowledged: the largest `tcp_wmem` that Linux has by default.
const WINDOW: usize = 4 << 20;

/// What clients have spent on a [`LatencyLink`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkUsage {
    pub connections: u64,
    /// The longest chain of requests of which each was sent after an answer to the one before. So requests that are
    /// pipelined, or sent side by side, count once.
    pub round_trips: u64,
    /// Pieces that clients have sent. A short request is one piece.
    pub requests: u64,
}

/// Forwards connections to a port of this machine.
pub struct LatencyLink {
    pub port: u16,
    meter: Arc<RoundTripMeter>,
}

#[derive(Default)]
struct RoundTripMeter {
    round_trip: Mutex<Duration>,
    connections: AtomicU64,
    requests: AtomicU64,
    /// A Lamport clock: the longest chain whose last answer has reached a client.
    answered: AtomicU64,
}

impl LatencyLink {
    /// Starts a link without delay.
    pub fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let link = Self {
            port: listener.local_addr().unwrap().port(),
            meter: Arc::default(),
        };
        let meter = Arc::clone(&link.meter);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let meter = Arc::clone(&meter);
                thread::spawn(move || serve(&client, target, &meter));
            }
        });
        link
    }

    /// Sets the time of a round trip, for new connections.
    pub fn set(&self, round_trip: Duration) {
        *self.meter.round_trip.lock().unwrap() = round_trip;
    }

    /// Runs `work`, and returns what was spent meanwhile.
    pub fn count(&self, work: impl FnOnce()) -> LinkUsage {
        let read = || {
            (
                self.meter.connections.load(SeqCst),
                self.meter.answered.load(SeqCst),
                self.meter.requests.load(SeqCst),
            )
        };
        let before = read();
        let () = work();
        let after = read();
        LinkUsage {
            connections: after.0 - before.0,
            round_trips: after.1 - before.1,
            requests: after.2 - before.2,
        }
    }
}

fn serve(client: &TcpStream, target: u16, meter: &RoundTripMeter) {
    let round_trip = *meter.round_trip.lock().unwrap();
    meter.connections.fetch_add(1, SeqCst);
    let asked = AtomicU64::new(meter.answered.load(SeqCst) + 1);
    thread::sleep(round_trip);
    meter.answered.fetch_max(asked.load(SeqCst), SeqCst);
    let Ok(server) = TcpStream::connect(("127.0.0.1", target)) else {
        return;
    };
    drop((client.set_nodelay(true), server.set_nodelay(true)));
    thread::scope(|scope| {
        scope.spawn(|| {
            carry(
                client,
                &server,
                round_trip,
                || {
                    meter.requests.fetch_add(1, SeqCst);
                    meter.answered.load(SeqCst) + 1
                },
                &asked,
            )
        });
        carry(
            &server,
            client,
            round_trip,
            || asked.load(SeqCst),
            &meter.answered,
        );
    });
}

/// Carries one direction of a connection. Each piece gets a `stamp` when it leaves, which raises `clock` when it arrives.
fn carry(
    mut from: &TcpStream,
    mut to: &TcpStream,
    round_trip: Duration,
    stamp: impl Fn() -> u64,
    clock: &AtomicU64,
) {
    let sleep_until = |at: Instant| thread::sleep(at.saturating_duration_since(Instant::now()));
    let (send, pieces) = mpsc::sync_channel::<(Instant, u64, Vec<u8>)>(4_096);
    thread::scope(|scope| {
        scope.spawn(move || {
            for (left, stamp, bytes) in pieces {
                sleep_until(left + round_trip / 2);
                clock.fetch_max(stamp, SeqCst);
                if to.write_all(&bytes).is_err() {
                    break;
                }
            }
            drop(to.shutdown(Shutdown::Both));
        });
        let mut buffer = vec![0; 64 << 10];
        let mut unacknowledged = VecDeque::new();
        let mut total = 0;
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            total += count;
            while let Some((left, size)) = unacknowledged.pop_front_if(|_| total > WINDOW) {
                sleep_until(left + round_trip);
                total -= size;
            }
            unacknowledged.push_back((Instant::now(), count));
            if send
                .send((Instant::now(), stamp(), buffer[..count].to_vec()))
                .is_err()
            {
                break;
            }
        }
        drop(send);
    });
}

#[test]
fn requests_count_once_if_they_do_not_wait_for_each_other() {
    let echo = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = LatencyLink::to(echo.local_addr().unwrap().port());
    thread::spawn(move || {
        echo.accept()
            .and_then(|(peer, _)| std::io::copy(&mut &peer, &mut &peer))
    });
    link.set(Duration::from_millis(200));
    let begun = Instant::now();
    let spent = link.count(|| {
        let mut client = TcpStream::connect(("127.0.0.1", link.port)).unwrap();
        for requests in [1, 10, 1] {
            (0..requests).for_each(|_| client.write_all(b"?").unwrap());
            client.read_exact(&mut vec![0; requests]).unwrap();
        }
    });
    assert_eq!((spent.connections, spent.round_trips), (1, 4));
    assert!(begun.elapsed() >= Duration::from_millis(800));
}

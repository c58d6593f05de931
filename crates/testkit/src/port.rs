//! Ports for servers that are killed and started again at the same address.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use socket2::{Domain, Socket, Type};

/// The range of ports. It is below the range that Linux uses for outgoing connections. Such a connection could take the
/// port of a server that is down for a moment, and the server could not start again.
const PORTS: std::ops::Range<u32> = 10_000..32_000;

/// How many consecutive ports a process reserves at once.
const BLOCK: u16 = 200;

/// A free port, which no other caller gets, in this test process or in another.
pub fn free() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Concurrent test runs start at different ports.
    let begin = std::process::id().wrapping_mul(499);
    let candidate = || {
        PORTS.start + begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32
    };
    (0..PORTS.len())
        .map(|_| u16::try_from(candidate()).unwrap())
        .find(|port| reserve_block(port / BLOCK) && is_free(*port))
        .expect("a port is free")
}

/// Reserves a block of ports until this process ends. Returns `false` if another test process has it.
fn reserve_block(block: u16) -> bool {
    static RESERVED: Mutex<BTreeMap<u16, UnixDatagram>> = Mutex::new(BTreeMap::new());
    let mut reserved = RESERVED.lock().unwrap();
    if let Entry::Vacant(entry) = reserved.entry(block) {
        // Only one socket can have an abstract name, and the kernel frees the name with the process.
        let name = net::SocketAddr::from_abstract_name(format!("driftless-test-ports-{block}"));
        let Ok(socket) = UnixDatagram::bind_addr(&name.unwrap()) else {
            return false;
        };
        entry.insert(socket);
    }
    true
}

/// Binds without listening. A child that another thread forks keeps the socket for a moment, and a listener would then
/// pass for the server that is about to start.
fn is_free(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket
        .bind(&SocketAddr::from(([127, 0, 0, 1], port)).into())
        .is_ok()
}

/// A free port of this machine, as an address to listen on.
pub fn address() -> SocketAddr {
    ([127, 0, 0, 1], free()).into()
}

/// Starts a proxy to the port `target`, and returns its own port. It calls `each` with every piece of a request.
pub fn relay(target: u16, each: impl Fn(&[u8]) + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut server = TcpStream::connect(("127.0.0.1", target)).unwrap();
            let each = each.clone();
            drop((client.set_nodelay(true), server.set_nodelay(true)));
            let mut answers = server.try_clone().unwrap();
            let mut back = client.try_clone().unwrap();
            std::thread::spawn(move || {
                drop((
                    std::io::copy(&mut answers, &mut back),
                    back.shutdown(Shutdown::Both),
                ))
            });
            std::thread::spawn(move || {
                let mut buffer = vec![0; 64 << 10];
                while let Ok(count @ 1..) = client.read(&mut buffer) {
                    each(&buffer[..count]);
                    drop(server.write_all(&buffer[..count]));
                }
                drop(server.shutdown(Shutdown::Both));
            });
        }
    });
    port
}

/// Occupies the program's default port until the tests end, unless another program already does. So no program of one
/// test has it, and gives it up in the middle of another.
pub fn occupy_default() {
    static TAKEN: std::sync::OnceLock<Option<TcpListener>> = std::sync::OnceLock::new();
    TAKEN.get_or_init(|| TcpListener::bind("127.0.0.1:9464").ok());
}

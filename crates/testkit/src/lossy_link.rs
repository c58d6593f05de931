//! A link in front of a bucket that breaks the connection of each object's first upload, as a load balancer may.

use std::collections::HashSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// How a [`LossyLink`] breaks a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadFault {
    /// A reset, and the server never sees the request.
    ResetBeforeArrival,
    /// A reset in place of the answer. The server has written the object.
    ResetAfterArrival,
    /// The same with an orderly close.
    CloseAfterArrival,
}

impl UploadFault {
    pub const ALL: [Self; 3] = [
        Self::ResetBeforeArrival,
        Self::ResetAfterArrival,
        Self::CloseAfterArrival,
    ];
}

/// Forwards HTTP/1.1 to a port of this machine. Requests with a body need `Content-Length`.
pub struct LossyLink {
    pub port: u16,
    /// The request lines of the uploads that it has broken.
    broken: Arc<Mutex<HashSet<String>>>,
}

/// A request as the client has sent it.
struct HttpRequest {
    head: String,
    body: Vec<u8>,
}

impl LossyLink {
    /// Starts a link that answers the first conditional `PUT` of each object with `fault`.
    pub fn to(target: u16, fault: UploadFault) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let link = Self {
            port: listener.local_addr().unwrap().port(),
            broken: Arc::default(),
        };

        let broken = Arc::clone(&link.broken);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let broken = Arc::clone(&broken);
                thread::spawn(move || serve(&client, target, fault, &broken));
            }
        });
        link
    }

    /// Returns the number of uploads that it has broken, and breaks the next upload of each object again.
    pub fn take_broken(&self) -> usize {
        self.broken.lock().unwrap().drain().count()
    }
}

/// Forwards one request, and closes the connection.
fn serve(
    mut client: &TcpStream,
    target: u16,
    fault: UploadFault,
    broken: &Mutex<HashSet<String>>,
) -> io::Result<()> {
    let request = HttpRequest::read(client)?;
    let is_hit = request.is_conditional_put() && broken.lock().unwrap().insert(request.line());
    if !is_hit {
        return client.write_all(&request.send(target)?);
    }

    if fault != UploadFault::ResetBeforeArrival {
        request.send(target)?;
    }
    if fault == UploadFault::CloseAfterArrival {
        client.shutdown(Shutdown::Both)
    } else {
        socket2::SockRef::from(client).set_linger(Some(Duration::ZERO))
    }
}

impl HttpRequest {
    fn read(client: &TcpStream) -> io::Result<Self> {
        let mut reader = BufReader::new(client);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }

        let length = header(&head, "content-length").map_or(0, |length| length.parse().unwrap());
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        Ok(Self { head, body })
    }

    fn line(&self) -> String {
        self.head.lines().next().unwrap().to_owned()
    }

    fn is_conditional_put(&self) -> bool {
        let condition = header(&self.head, "if-none-match").or(header(&self.head, "if-match"));
        self.head.starts_with("PUT ") && condition.is_some()
    }

    /// Returns the server's whole answer, which tells the client that the connection ends.
    fn send(&self, target: u16) -> io::Result<Vec<u8>> {
        let mut server = TcpStream::connect(("127.0.0.1", target))?;
        let head = self.head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
        server.write_all(&[head.as_bytes(), &self.body].concat())?;

        let mut answer = Vec::new();
        server.read_to_end(&mut answer)?;
        Ok(answer)
    }
}

fn header<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    head.lines()
        .filter_map(|line| line.split_once(": "))
        .find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

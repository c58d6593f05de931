//! Defines one type for the three kinds of connection to a server: TCP, TLS over TCP, and a Unix-domain socket.
//!
//! The type adds only the channel binding that SCRAM-SHA-256-PLUS needs.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::client::TlsStream;

/// A connected stream, encrypted if required.
pub enum ServerSocketStream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsConnection>),
}

pub struct TlsConnection {
    pub stream: TlsStream<TcpStream>,
    /// The hash of the server's certificate, `tls-server-end-point` of RFC 5929. `None` if the certificate's signature
    /// has no hash function.
    pub end_point: Option<Vec<u8>>,
}

impl ServerSocketStream {
    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Returns [`TlsConnection::end_point`], which SCRAM-SHA-256-PLUS needs. `None` without TLS.
    pub(crate) fn end_point(&self) -> Option<&[u8]> {
        match self {
            Self::Tls(tls) => tls.end_point.as_deref(),
            Self::Tcp(_) | Self::Unix(_) => None,
        }
    }
}

macro_rules! each {
    ($self:ident, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            ServerSocketStream::Tcp($stream) => $call,
            ServerSocketStream::Unix($stream) => $call,
            ServerSocketStream::Tls(tls) => {
                let $stream = &mut tls.stream;
                $call
            }
        }
    };
}

impl AsyncRead for ServerSocketStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_read(cx, buf))
    }
}

impl AsyncWrite for ServerSocketStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, stream => Pin::new(stream).poll_write(cx, buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}

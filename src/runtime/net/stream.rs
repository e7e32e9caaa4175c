//! A byte stream over plain TCP or TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::{ChannelBinding, simulated};

/// An inbound or outbound connection, over plain TCP or TLS.
#[derive(Debug)]
pub struct Stream(StreamKind);

#[derive(Debug)]
enum StreamKind {
    Plain(TcpStream),
    /// Boxed, because a TLS stream is twenty times the size of a plain one and a node may have
    /// thousands of plain connections.
    Tls(Box<(TlsStream<TcpStream>, ChannelBinding)>),
    Simulated(Box<dyn simulated::Socket>),
}

impl Stream {
    pub(crate) fn plain(stream: TcpStream) -> Self {
        Stream(StreamKind::Plain(stream))
    }

    pub(crate) fn simulated(socket: Box<dyn simulated::Socket>) -> Self {
        Stream(StreamKind::Simulated(socket))
    }

    pub(crate) fn tls(
        stream: impl Into<TlsStream<TcpStream>>,
        channel_binding: ChannelBinding,
    ) -> Self {
        Stream(StreamKind::Tls(Box::new((stream.into(), channel_binding))))
    }

    /// Returns the TLS channel binding, or `None` for a plaintext connection. TLS is not simulated: an
    /// in-memory pipe is private, so it counts as encrypted.
    pub fn channel_binding(&self) -> Option<ChannelBinding> {
        match &self.0 {
            StreamKind::Plain(_) => None,
            StreamKind::Simulated(_) => Some(ChannelBinding::default()),
            StreamKind::Tls(session) => Some(session.1),
        }
    }
}

/// A connection that can report how long ago it last received data.
pub trait ReceiveAge {
    /// Returns the milliseconds since the kernel last received data, a lower bound on how long
    /// unread data has been queued. Returns `None` if the OS does not report this.
    fn last_receive_age_ms(&self) -> Option<u64>;
}

impl ReceiveAge for Stream {
    fn last_receive_age_ms(&self) -> Option<u64> {
        last_receive_age_ms(match &self.0 {
            StreamKind::Plain(stream) => stream,
            StreamKind::Tls(session) => session.0.get_ref().0,
            StreamKind::Simulated(socket) => return socket.last_receive_age_ms(),
        })
    }
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn last_receive_age_ms(stream: &TcpStream) -> Option<u64> {
    use std::os::fd::AsRawFd;
    // SAFETY: `tcp_info` contains only integers, so all zeros is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the socket stays open while `stream` is borrowed, and the kernel writes at most
    // `length` bytes to `info`.
    let return_code = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    (return_code == 0).then(|| u64::from(info.tcpi_last_data_recv))
}

/// Returns `None`: only Linux reports when a socket last received data.
#[cfg(not(target_os = "linux"))]
fn last_receive_age_ms(_: &TcpStream) -> Option<u64> {
    None
}

/// Evaluates an expression on the underlying TCP or TLS stream.
macro_rules! with_layer {
    ($stream:expr, $layer:ident => $done:expr) => {
        match &mut $stream.get_mut().0 {
            StreamKind::Plain($layer) => $done,
            StreamKind::Simulated($layer) => $done,
            StreamKind::Tls(session) => {
                let $layer = &mut session.0;
                $done
            }
        }
    };
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        with_layer!(self, layer => Pin::new(layer).poll_read(context, buffer))
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        with_layer!(self, layer => Pin::new(layer).poll_write(context, bytes))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        with_layer!(self, layer => Pin::new(layer).poll_write_vectored(context, buffers))
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        match &self.0 {
            StreamKind::Plain(layer) => layer.is_write_vectored(),
            StreamKind::Tls(session) => session.0.is_write_vectored(),
            StreamKind::Simulated(layer) => layer.is_write_vectored(),
        }
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_layer!(self, layer => Pin::new(layer).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_layer!(self, layer => Pin::new(layer).poll_shutdown(context))
    }
}

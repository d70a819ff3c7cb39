//! Sockets of the operating system, through tokio. Nagle's algorithm is off: the server already
//! writes whole batches of answers.

#![expect(clippy::disallowed_methods, reason = "this is the real half of the network seam")]

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::{Listener, Network, Stream};
use crate::cpu::give_way_sparingly;
use crate::runtime::BoxFuture;

/// Silence after which the system asks whether the other side is still there, and how long it waits
/// before it asks again. A machine that vanished cannot say so: without this its connections, and
/// the files they take, would be kept for ever. After the system's usual nine questions, which take
/// less than ten minutes with the silence, a read fails.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(180);
const KEEPALIVE_AGAIN: Duration = Duration::from_secs(30);

/// The operating system's network. Its futures must be polled inside tokio.
#[derive(Debug, Default, Clone, Copy)]
pub struct TokioNetwork;

impl Network for TokioNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            Ok(Box::new(RealListener(listener)) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            keep_alive(&stream)?;
            Ok(Box::new(RealStream::new(stream)) as Box<dyn Stream>)
        })
    }

    fn resolve(&self, host: String) -> BoxFuture<'_, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            // Tokio asks the system on a thread of its own.
            let found = tokio::net::lookup_host((host, 0)).await?;
            Ok(found.map(|address| address.ip()).collect())
        })
    }

    fn own_address(&self) -> Option<IpAddr> {
        // Connecting a datagram socket sends nothing: the system only chooses a way, and with it
        // the address to go out by. The address is one of those that are for documentation.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        (!ip.is_unspecified()).then_some(ip)
    }
}

/// Has the system find out when the other side is gone without a word.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_AGAIN)?;
    sockopt::set_socket_keepalive(stream, true)?;
    Ok(())
}

struct RealListener(TcpListener);

impl Listener for RealListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let (stream, peer) = ready!(self.0.poll_accept(context))?;
        // Fails only if the peer is gone already, which the first read will find out too.
        let _ = stream.set_nodelay(true).and_then(|()| keep_alive(&stream));
        Poll::Ready(Ok((Box::new(RealStream::new(stream)), peer)))
    }
}

/// Room that a read makes in its buffer at first, once there is something to read. A read that
/// fills it makes the next one ask for twice as much, up to the maximum.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// Most bytes of one write, which takes the system up to 0.1 ms. After as many, the task makes way
/// for others: nobody looks whether other sockets have something to read while a single task writes on,
/// or while the thread that would look waits for this one's core.
const WRITE_BYTES_MAX: usize = 64 << 10;

struct RealStream {
    socket: TcpStream,
    /// Room that the next read makes.
    room: usize,
    /// The last write was as long as one may be.
    wrote_much: bool,
}

impl RealStream {
    fn new(socket: TcpStream) -> Self {
        RealStream { socket, room: READ_BYTES_MIN, wrote_much: false }
    }
}

impl Stream for RealStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        // An idle connection keeps no buffer: room is made only when there is something to read.
        ready!(self.socket.poll_read_ready(context))?;
        buffer.reserve(max.min(self.room));
        let room = (buffer.capacity() - buffer.len()).min(max);
        // Tokio's own read, and not `try_read_buf`: it knows that a short read has emptied the
        // socket, which saves the system call that would only say so.
        let mut limited = buffer.limit(max);
        let read = ready!(pin!(self.socket.read_buf(&mut limited)).poll(context))?;
        if read == room {
            self.room = (self.room * 2).min(READ_BYTES_MAX);
        } else if read < self.room / 4 {
            self.room = (self.room / 2).max(READ_BYTES_MIN);
        }
        Poll::Ready(Ok(read))
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.wrote_much) {
            give_way_sparingly();
            // Ready at its second poll; the first one sees to it that the task is woken.
            ready!(pin!(tokio::task::yield_now()).poll(context));
        }
        let piece = bytes.get(..WRITE_BYTES_MAX).unwrap_or(bytes);
        let written = ready!(Pin::new(&mut self.socket).poll_write(context, piece))?;
        self.wrote_much = written == WRITE_BYTES_MAX;
        Poll::Ready(Ok(written))
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

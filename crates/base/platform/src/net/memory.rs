//! An in-process network: a table of listeners, with each connection a pair of bounded pipes.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::{Listener, Network, Stream};
use crate::channel::{self, Receiver, Sender};
use crate::runtime::BoxFuture;

/// Bytes buffered per direction before the writer blocks.
const PIPE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of connections waiting to be accepted.
const BACKLOG_MAX: usize = 128;

type Shared<T> = Arc<Mutex<T>>;
/// The server's end of a connection, and the address of its client.
type Accepted = (DuplexStream, SocketAddr);

/// An in-process network. Clones share their state.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    listeners: Shared<BTreeMap<SocketAddr, Sender<Accepted>>>,
    next_port: Shared<u16>,
}

impl MemoryNetwork {
    /// Creates a network without listeners.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn free_port(&self) -> u16 {
        let mut next = self.next_port.lock();
        *next = next.wrapping_add(1).max(1);
        // Stay above commonly configured ports.
        next.saturating_add(32_768)
    }
}

impl Network for MemoryNetwork {
    fn bind(&self, mut address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            if address.port() == 0 {
                address.set_port(self.free_port());
            }
            let (sender, backlog) = channel::bounded(BACKLOG_MAX);
            let mut listeners = self.listeners.lock();
            if listeners.get(&address).is_some_and(|existing| !existing.is_closed()) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            listeners.insert(address, sender);
            Ok(Box::new(MemoryListener { address, backlog }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let backlog = self.listeners.lock().get(&address).cloned();
            let backlog = backlog.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (client, server) = tokio::io::duplex(PIPE_BYTES_MAX);
            let from = SocketAddr::new(address.ip(), self.free_port());
            backlog.try_send((server, from)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

struct MemoryListener {
    address: SocketAddr,
    backlog: Receiver<Accepted>,
}

impl Listener for MemoryListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        match ready!(self.backlog.poll_recv(context)) {
            Some((stream, from)) => Poll::Ready(Ok((Box::new(stream), from))),
            // The network has been dropped, so nobody can connect any more.
            None => Poll::Pending,
        }
    }
}

impl Stream for DuplexStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        // `buffer` grows only by what has arrived, so that idle connections hold none.
        let mut space = [const { MaybeUninit::uninit() }; PIPE_BYTES_MAX];
        let mut read = ReadBuf::uninit(&mut space[..max.min(PIPE_BYTES_MAX)]);
        ready!(poll_unconstrained(context, |context| {
            AsyncRead::poll_read(Pin::new(&mut *self), context, &mut read)
        }))?;
        buffer.extend_from_slice(read.filled());
        Poll::Ready(Ok(read.filled().len()))
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        poll_unconstrained(context, |context| {
            AsyncWrite::poll_write(Pin::new(&mut *self), context, bytes)
        })
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(self), context)
    }
}

/// Polls outside of tokio's budget, so that only an empty or full pipe makes a task wait.
fn poll_unconstrained<T>(
    context: &mut Context<'_>,
    poll: impl FnMut(&mut Context<'_>) -> Poll<T> + Unpin,
) -> Poll<T> {
    tokio::task::unconstrained(std::future::poll_fn(poll)).poll_unpin(context)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::clock::ManualClock;
    use crate::runtime::{Runtime, SimRuntime};

    #[test]
    fn delivers_in_order_with_backpressure() {
        let runtime = SimRuntime::new(3, Arc::new(ManualClock::new(0)));
        let network = MemoryNetwork::new();
        let address: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let client = network.clone();
        let spawner = runtime.clone();
        let received = runtime.block_on(100_000, async move {
            let mut listener = network.bind(address).await.unwrap();
            let address = listener.local_addr().unwrap();
            spawner.spawn(
                "client",
                Box::pin(async move {
                    let mut stream = client.connect(address).await.unwrap();
                    let sent: Vec<u8> = (0..300_000u32).map(|i| i as u8).collect();
                    let mut offset = 0;
                    while offset < sent.len() {
                        offset +=
                            poll_fn(|cx| stream.poll_write(cx, &sent[offset..])).await.unwrap();
                    }
                }),
            );
            let (mut stream, _) = poll_fn(|cx| listener.poll_accept(cx)).await.unwrap();
            let mut received = BytesMut::new();
            while poll_fn(|cx| stream.poll_read(cx, &mut received, 1000)).await.unwrap() > 0 {}
            received
        });
        let received = received.unwrap();
        assert_eq!(received.len(), 300_000);
        assert!(received.iter().enumerate().all(|(i, byte)| *byte == i as u8));
    }

    #[test]
    fn connect_without_listener_fails() {
        let runtime = SimRuntime::new(3, Arc::new(ManualClock::new(0)));
        let network = MemoryNetwork::new();
        let error = runtime.block_on(100, async move {
            network.connect("127.0.0.1:9".parse().unwrap()).await.err().map(|e| e.kind())
        });
        assert_eq!(error, Ok(Some(io::ErrorKind::ConnectionRefused)));
    }
}

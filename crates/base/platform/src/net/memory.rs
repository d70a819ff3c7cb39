//! An in-process network: a table of listeners, with each connection a pair of bounded pipes.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use parking_lot::Mutex;

use super::{Listener, Network, Stream};
use crate::runtime::BoxFuture;

/// Bytes buffered per direction before the writer blocks.
const PIPE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of connections waiting to be accepted.
const BACKLOG_MAX: usize = 128;

#[derive(Default)]
struct Pipe {
    bytes: VecDeque<u8>,
    /// The writer was dropped or shut down.
    write_closed: bool,
    /// The reader was dropped.
    read_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    /// Returns the reader to wake once the pipe is unlocked.
    fn close_write(&mut self) -> Option<Waker> {
        self.write_closed = true;
        self.reader.take()
    }
}

type Shared<T> = Arc<Mutex<T>>;

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[derive(Default)]
struct Backlog {
    pending: VecDeque<(MemoryStream, SocketAddr)>,
    acceptor: Option<Waker>,
    closed: bool,
}

/// An in-process network. Clones share their state.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    listeners: Shared<BTreeMap<SocketAddr, Shared<Backlog>>>,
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
            let backlog = Shared::<Backlog>::default();
            let mut listeners = self.listeners.lock();
            if listeners.get(&address).is_some_and(|existing| !existing.lock().closed) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            listeners.insert(address, backlog.clone());
            Ok(Box::new(MemoryListener { address, backlog }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let backlog = self.listeners.lock().get(&address).cloned();
            let backlog = backlog.ok_or(io::ErrorKind::ConnectionRefused)?;
            let outbound = Shared::<Pipe>::default();
            let inbound = Shared::<Pipe>::default();
            let client = MemoryStream { input: inbound.clone(), output: outbound.clone() };
            let server = MemoryStream { input: outbound, output: inbound };
            let from = SocketAddr::new(address.ip(), self.free_port());
            let acceptor = {
                let mut backlog = backlog.lock();
                if backlog.closed || backlog.pending.len() >= BACKLOG_MAX {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                backlog.pending.push_back((server, from));
                backlog.acceptor.take()
            };
            wake(acceptor);
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

struct MemoryListener {
    address: SocketAddr,
    backlog: Shared<Backlog>,
}

impl Listener for MemoryListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let mut backlog = self.backlog.lock();
        match backlog.pending.pop_front() {
            Some((stream, from)) => Poll::Ready(Ok((Box::new(stream), from))),
            None => {
                backlog.acceptor = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for MemoryListener {
    fn drop(&mut self) {
        let unaccepted = {
            let mut backlog = self.backlog.lock();
            backlog.closed = true;
            std::mem::take(&mut backlog.pending)
        };
        drop(unaccepted);
    }
}

struct MemoryStream {
    input: Shared<Pipe>,
    output: Shared<Pipe>,
}

impl Stream for MemoryStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.input.lock();
        if pipe.bytes.is_empty() {
            if pipe.write_closed {
                return Poll::Ready(Ok(0));
            }
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = pipe.bytes.len().min(max);
        buffer.extend(pipe.bytes.drain(..count));
        let writer = pipe.writer.take();
        drop(pipe);
        wake(writer);
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut pipe = self.output.lock();
        if pipe.read_closed || pipe.write_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let capacity = PIPE_BYTES_MAX.saturating_sub(pipe.bytes.len());
        if capacity == 0 && !bytes.is_empty() {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = capacity.min(bytes.len());
        pipe.bytes.extend(bytes.iter().take(count));
        let reader = pipe.reader.take();
        drop(pipe);
        wake(reader);
        Poll::Ready(Ok(count))
    }

    fn poll_shutdown(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let reader = self.output.lock().close_write();
        wake(reader);
        Poll::Ready(Ok(()))
    }
}

impl Drop for MemoryStream {
    fn drop(&mut self) {
        let reader = self.output.lock().close_write();
        let writer = {
            let mut pipe = self.input.lock();
            pipe.read_closed = true;
            pipe.writer.take()
        };
        wake(reader);
        wake(writer);
    }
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

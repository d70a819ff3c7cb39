//! The state of one simulated connection: two endpoints, each with its sent but unread bytes.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::Waker;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use super::Direction;

/// Bytes buffered per direction before the writer blocks.
pub(super) const PIPE_BYTES_MAX: usize = 64 << 10;

/// A side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Client = 0,
    Server = 1,
}

impl Side {
    pub(super) fn other(self) -> Side {
        match self {
            Side::Client => Side::Server,
            Side::Server => Side::Client,
        }
    }
}

/// Bytes and their arrival time. An empty segment marks the end of the stream.
struct Segment {
    arrives_at: Duration,
    bytes: Bytes,
}

/// One side's socket state and outbound data.
#[derive(Default)]
struct Endpoint {
    /// Segments not yet read by the peer, in arrival order.
    sent: VecDeque<Segment>,
    sent_bytes: usize,
    write_closed: bool,
    /// The socket was dropped.
    closed: bool,
    /// The host was killed.
    killed: bool,
    /// The time at which this side's reset reaches the peer.
    reset_at: Option<Duration>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Endpoint {
    fn last_arrival(&self) -> Duration {
        self.sent.back().map_or(Duration::ZERO, |segment| segment.arrives_at)
    }

    fn wake(&mut self, wakers: &mut Vec<Waker>) {
        wakers.extend(self.reader.take());
        wakers.extend(self.writer.take());
    }
}

/// The outcome of a read or write that has not failed.
pub(super) enum Transfer {
    /// The number of bytes. A read of none is the end of the stream.
    Done(usize),
    /// The caller must wait. Holds the next arrival of data or of a reset, if any is in flight.
    Pending(Option<Duration>),
}

pub(super) fn host_killed_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the host was killed")
}

pub(super) struct Connection {
    addresses: [SocketAddr; 2],
    endpoints: [Endpoint; 2],
}

impl Connection {
    pub(super) fn new(client: SocketAddr, server: SocketAddr) -> Self {
        Connection { addresses: [client, server], endpoints: Default::default() }
    }

    fn endpoint(&mut self, side: Side) -> &mut Endpoint {
        &mut self.endpoints[side as usize]
    }

    /// Returns the link that carries writes from `side`.
    pub(super) fn direction(&self, side: Side) -> Direction {
        (self.addresses[side as usize].ip(), self.addresses[side.other() as usize].ip())
    }

    /// Returns the sides that are on host `ip` and have not been killed.
    pub(super) fn sides_on(&self, ip: IpAddr) -> Vec<Side> {
        let sides = [Side::Client, Side::Server].into_iter().zip(&self.endpoints);
        let local = sides.filter(|(side, end)| self.direction(*side).0 == ip && !end.killed);
        local.map(|(side, _)| side).collect()
    }

    pub(super) fn is_fully_closed(&self) -> bool {
        self.endpoints.iter().all(|end| end.closed)
    }

    /// Fails if `side` was killed, or the peer's reset has arrived by `delivered_until`. Otherwise
    /// returns the arrival time of a reset that is in flight.
    fn check_open(
        &mut self,
        side: Side,
        delivered_until: Duration,
    ) -> io::Result<Option<Duration>> {
        if self.endpoint(side).killed {
            return Err(host_killed_error());
        }
        match self.endpoint(side.other()).reset_at {
            Some(at) if at <= delivered_until => Err(io::ErrorKind::ConnectionReset.into()),
            reset_at => Ok(reset_at),
        }
    }

    /// Reads at most `max` of the bytes that have arrived by `delivered_until`. Registers `waker` if
    /// there are none, and otherwise wakes the peer's writer, which has gained buffer space.
    pub(super) fn read(
        &mut self,
        side: Side,
        delivered_until: Duration,
        buffer: &mut BytesMut,
        max: usize,
        waker: &Waker,
        wakers: &mut Vec<Waker>,
    ) -> io::Result<Transfer> {
        let reset_at = self.check_open(side, delivered_until)?;
        let peer = self.endpoint(side.other());
        let Some(front) = peer.sent.front_mut().filter(|front| front.arrives_at <= delivered_until)
        else {
            let data_at = peer.sent.front().map(|front| front.arrives_at);
            self.endpoint(side).reader = Some(waker.clone());
            return Ok(Transfer::Pending(data_at.into_iter().chain(reset_at).min()));
        };
        if front.bytes.is_empty() {
            return Ok(Transfer::Done(0));
        }
        let bytes = front.bytes.split_to(max.min(front.bytes.len()));
        if !front.bytes.has_remaining() {
            peer.sent.pop_front();
        }
        peer.sent_bytes -= bytes.len();
        wakers.extend(peer.writer.take());
        buffer.extend_from_slice(&bytes);
        Ok(Transfer::Done(bytes.len()))
    }

    /// Returns how many of `len` bytes `side` can write. Registers `waker` if its buffer is full.
    pub(super) fn write_capacity(
        &mut self,
        side: Side,
        delivered_until: Duration,
        len: usize,
        waker: &Waker,
    ) -> io::Result<Transfer> {
        let reset_at = self.check_open(side, delivered_until)?;
        let end = self.endpoint(side);
        if end.write_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if end.sent_bytes >= PIPE_BYTES_MAX {
            end.writer = Some(waker.clone());
            return Ok(Transfer::Pending(reset_at));
        }
        Ok(Transfer::Done(len.min(PIPE_BYTES_MAX - end.sent_bytes)))
    }

    /// Sends `bytes` to arrive at `arrives_at`, or after earlier writes if those are later. Writing
    /// to a closed peer triggers a reset that arrives at `reset_at`.
    pub(super) fn write(
        &mut self,
        side: Side,
        bytes: Bytes,
        arrives_at: Duration,
        reset_at: Duration,
        wakers: &mut Vec<Waker>,
    ) {
        if self.endpoint(side.other()).closed {
            self.endpoint(side.other()).reset_at.get_or_insert(reset_at);
            self.endpoint(side).wake(wakers);
            return;
        }
        let end = self.endpoint(side);
        let arrives_at = arrives_at.max(end.last_arrival());
        end.sent_bytes += bytes.len();
        end.sent.push_back(Segment { arrives_at, bytes });
        wakers.extend(self.endpoint(side.other()).reader.take());
    }

    /// Shuts down the write half of `side`.
    pub(super) fn shutdown(&mut self, side: Side, arrives_at: Duration, wakers: &mut Vec<Waker>) {
        let end = self.endpoint(side);
        if !std::mem::replace(&mut end.write_closed, true) {
            let arrives_at = arrives_at.max(end.last_arrival());
            end.sent.push_back(Segment { arrives_at, bytes: Bytes::new() });
        }
        wakers.extend(self.endpoint(side.other()).reader.take());
    }

    /// Closes the socket of `side`. Closing with unread bytes resets the connection.
    pub(super) fn close(&mut self, side: Side, arrives_at: Duration, wakers: &mut Vec<Waker>) {
        let has_unread_bytes = self.endpoint(side.other()).sent_bytes > 0;
        self.endpoint(side).closed = true;
        if self.endpoint(side).killed {
            return;
        }
        if has_unread_bytes {
            self.endpoint(side).reset_at.get_or_insert(arrives_at);
            self.endpoint(side.other()).wake(wakers);
        } else {
            self.shutdown(side, arrives_at, wakers);
        }
    }

    /// Marks the host of `side` as killed. The peer receives a reset at `arrives_at`.
    pub(super) fn kill(&mut self, side: Side, arrives_at: Duration, wakers: &mut Vec<Waker>) {
        let end = self.endpoint(side);
        end.killed = true;
        end.reset_at.get_or_insert(arrives_at);
        for end in self.endpoints.iter_mut() {
            end.wake(wakers);
        }
    }

    /// Resets both sides immediately, regardless of link state.
    pub(super) fn reset_now(&mut self, wakers: &mut Vec<Waker>) {
        for end in &mut self.endpoints {
            end.reset_at = Some(Duration::ZERO);
            end.wake(wakers);
        }
    }

    /// Delays the data from `side` that had not arrived by `blocked_at` until `redeliver_at`.
    pub(super) fn retransmit(
        &mut self,
        side: Side,
        blocked_at: Duration,
        redeliver_at: Duration,
        wakers: &mut Vec<Waker>,
    ) {
        let end = self.endpoint(side);
        for segment in end.sent.iter_mut().filter(|segment| segment.arrives_at > blocked_at) {
            segment.arrives_at = segment.arrives_at.max(redeliver_at);
        }
        end.reset_at = end.reset_at.map(|arrives_at| {
            if arrives_at > blocked_at { arrives_at.max(redeliver_at) } else { arrives_at }
        });
        self.endpoint(side.other()).wake(wakers);
    }
}

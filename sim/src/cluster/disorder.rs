//! Messages between nodes that overtake one another on one connection, or come twice.
//!
//! TCP does neither, but nodes that try again over another connection do, and so may whatever carries
//! their messages one day: no node relies on order. Below a node's network, which stays as it is, this
//! reads the frames that reach it (docs/format/internode.md), takes them apart, and hands each message
//! on in a frame of its own: most at once, some later, some a second time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use helenus_internode::{FRAME_HEADER_BYTES, Verb};
use helenus_platform::checksum::crc32;
use helenus_platform::clock::Clock;
use helenus_platform::codec::Put;
use helenus_platform::net::{Listener, Network, SimHost, Stream};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{BoxFuture, Runtime};

/// How likely a message is late, or comes twice.
const LATE_CHANCE: f64 = 0.1;
const TWICE_CHANCE: f64 = 0.05;
/// The most that a late one is late.
const LATE_MAX: Duration = Duration::from_millis(300);
/// Bytes that are read at once.
const READ_BYTES: usize = 64 << 10;
/// Before the content of an introduction: magic, kind and length; and behind it: a checksum.
const INTRODUCTION_HEAD_BYTES: usize = 7;
const CHECKSUM_BYTES: usize = 4;
/// Before each message.
const LENGTH_BYTES: usize = 4;
const KIND_REQUEST: u8 = 2;
const KIND_PART: u8 = 5;

/// The world of a host that messages reach in disorder while its switch is on.
#[derive(Clone)]
pub(crate) struct Disorder {
    pub(crate) is_on: Arc<AtomicBool>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<SeededRandom>,
    /// Where nodes talk to each other; other ports are left alone.
    pub(crate) port: u16,
}

/// A host's network, with disorder.
pub(crate) struct DisorderedNetwork {
    pub(crate) host: SimHost,
    pub(crate) disorder: Disorder,
}

impl Network for DisorderedNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let disorder = self.disorder.clone();
        Box::pin(async move {
            let listener = self.host.bind(address).await?;
            Ok(match address.port() == disorder.port {
                true => Box::new(DisorderedListener { listener, disorder }),
                false => listener,
            })
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = self.host.connect(address).await?;
            Ok(match address.port() == self.disorder.port {
                true => DisorderedStream::boxed(stream, &self.disorder),
                false => stream,
            })
        })
    }
}

struct DisorderedListener {
    listener: Box<dyn Listener>,
    disorder: Disorder,
}

impl Listener for DisorderedListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let accepted = self.listener.poll_accept(context);
        accepted.map_ok(|(stream, from)| (DisorderedStream::boxed(stream, &self.disorder), from))
    }
}

/// Takes what arrives on one connection apart; what is written passes.
struct DisorderedStream {
    stream: Box<dyn Stream>,
    disorder: Disorder,
    /// Not looked at yet.
    arrived: BytesMut,
    /// May be read.
    ready: BytesMut,
    /// Frames of one message that are late, and when they arrive.
    late: Vec<(Duration, Bytes)>,
    timer: Option<(Duration, BoxFuture<'static, ()>)>,
    is_introduced: bool,
    /// Answers in parts follow, whose order has a meaning: all passes as it comes.
    has_parts: bool,
    has_ended: bool,
}

impl DisorderedStream {
    fn boxed(stream: Box<dyn Stream>, disorder: &Disorder) -> Box<dyn Stream> {
        Box::new(DisorderedStream {
            stream,
            disorder: disorder.clone(),
            arrived: BytesMut::new(),
            ready: BytesMut::new(),
            late: Vec::new(),
            timer: None,
            is_introduced: false,
            has_parts: false,
            has_ended: false,
        })
    }

    /// Looks at what has arrived whole.
    fn take_apart(&mut self, now: Duration) {
        if !self.is_introduced {
            let Some(head) = self.arrived.get(..INTRODUCTION_HEAD_BYTES) else { return };
            let content = usize::from(u16::from_be_bytes([head[5], head[6]]));
            let whole = INTRODUCTION_HEAD_BYTES + content + CHECKSUM_BYTES;
            if self.arrived.len() < whole {
                return;
            }
            self.ready.extend_from_slice(&self.arrived.split_to(whole));
            self.is_introduced = true;
        }
        while let Some(head) = self.arrived.get(..FRAME_HEADER_BYTES) {
            let whole = FRAME_HEADER_BYTES + u32_at(head, 0);
            if self.arrived.len() < whole {
                return;
            }
            let is_compressed = head[8] != 0;
            let frame = self.arrived.split_to(whole).freeze();
            let messages = messages(frame.slice(FRAME_HEADER_BYTES..));
            self.has_parts |= !is_compressed && messages.iter().any(|m| kind(m) == KIND_PART);
            if self.has_parts || is_compressed || !self.disorder.is_on.load(Ordering::Relaxed) {
                self.ready.extend_from_slice(&frame);
                continue;
            }
            messages.iter().for_each(|message| self.pass_on(message, now));
        }
    }

    fn pass_on(&mut self, message: &Bytes, now: Duration) {
        let random = self.disorder.random.clone();
        let frame = frame_of(message);
        let copies = if may_come_twice(message) && random.chance(TWICE_CHANCE) { 2 } else { 1 };
        for _ in 0..copies {
            if random.chance(LATE_CHANCE) {
                let most = u64::try_from(LATE_MAX.as_micros()).unwrap_or(u64::MAX);
                let at = now + Duration::from_micros(random.below(most));
                self.late.push((at, frame.clone()));
            } else {
                self.ready.extend_from_slice(&frame);
            }
        }
    }

    /// Lets those arrive that are late until now; when the next one does.
    fn let_arrive(&mut self, now: Duration) -> Option<Duration> {
        self.late.sort_by_key(|(at, _)| *at);
        let due = self.late.partition_point(|(at, _)| *at <= now);
        for (_, frame) in self.late.drain(..due) {
            self.ready.extend_from_slice(&frame);
        }
        self.late.first().map(|(at, _)| *at)
    }
}

impl Stream for DisorderedStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            let now = self.disorder.clock.monotonic();
            let next = self.let_arrive(now);
            if !self.ready.is_empty() {
                let count = max.min(self.ready.len());
                buffer.extend_from_slice(&self.ready.split_to(count));
                return Poll::Ready(Ok(count));
            }
            if !self.has_ended {
                match self.stream.poll_read(context, &mut self.arrived, READ_BYTES) {
                    Poll::Ready(Ok(0)) => {
                        self.has_ended = true;
                        continue;
                    }
                    Poll::Ready(Ok(_)) => {
                        self.take_apart(now);
                        continue;
                    }
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => {}
                }
            }
            let Some(next) = next else {
                if !self.has_ended {
                    return Poll::Pending;
                }
                if self.arrived.is_empty() {
                    return Poll::Ready(Ok(0));
                }
                // A frame that was cut off.
                self.ready = std::mem::take(&mut self.arrived);
                continue;
            };
            if self.timer.as_ref().is_none_or(|(at, _)| *at != next) {
                let pause = next.saturating_sub(now);
                self.timer = Some((next, self.disorder.runtime.sleep(pause)));
            }
            match self.timer.as_mut().map(|(_, timer)| timer.as_mut().poll(context)) {
                Some(Poll::Pending) => return Poll::Pending,
                _ => self.timer = None,
            }
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream.poll_write(context, bytes)
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_shutdown(context)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    let four = bytes.get(at..).and_then(|rest| rest.first_chunk()).copied();
    four.map_or(0, |four| u32::from_be_bytes(four) as usize)
}

/// The messages of a frame's body, each with its length before it.
fn messages(mut body: Bytes) -> Vec<Bytes> {
    let mut messages = Vec::new();
    while body.has_remaining() {
        let length = LENGTH_BYTES + u32_at(&body, 0);
        messages.push(body.split_to(length.min(body.len())));
    }
    messages
}

fn kind(message: &[u8]) -> u8 {
    message.get(LENGTH_BYTES).copied().unwrap_or(0)
}

/// What adds to a counter is sent once at most, and not tried again.
fn may_come_twice(message: &[u8]) -> bool {
    let verb = message.get(LENGTH_BYTES + 1).copied();
    kind(message) != KIND_REQUEST || verb != Some(Verb::Count as u8)
}

/// A frame with this message alone.
fn frame_of(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + message.len());
    frame.put_u32_be(length);
    frame.put_u32_be(length);
    frame.put_u8(0);
    frame.put_u32_be(crc32(message));
    let checksum = crc32(&frame);
    frame.put_u32_be(checksum);
    frame.put_bytes(message);
    frame.freeze()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::future::poll_fn;
    use std::net::IpAddr;

    use helenus_platform::clock::ManualClock;
    use helenus_platform::net::{SimNetwork, write_all};
    use helenus_platform::runtime::SimRuntime;

    use super::*;

    const PORT: u16 = 7000;
    const REQUESTS: u8 = 200;
    /// More than anything here takes.
    const POLLS_MAX: u64 = 1_000_000;

    fn introduction() -> Vec<u8> {
        let content = [9; 5];
        [&b"HMNN\x01\x00\x05"[..], &content, &[0; CHECKSUM_BYTES]].concat()
    }

    /// A request of this verb, whose payload is its number.
    fn request(verb: Verb, number: u8) -> Vec<u8> {
        let mut message = vec![0, 0, 0, 16, KIND_REQUEST, verb as u8, 0];
        message.extend([0, 0, 0, 9]);
        message.extend([0; 8]);
        message.push(number);
        message
    }

    /// What of these requests arrives, by their numbers in order.
    fn received(is_on: bool, verb: Verb) -> Vec<u8> {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = SimRuntime::new(5, clock.clone());
        let shared: Arc<dyn Runtime> = Arc::new(runtime.clone());
        let network = SimNetwork::new(6, shared.clone(), clock.clone());
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        let disorder = Disorder {
            is_on: Arc::new(AtomicBool::new(is_on)),
            runtime: shared,
            clock,
            random: Arc::new(SeededRandom::new(7)),
            port: PORT,
        };
        let (host, sender) = (network.host(ip(1)), network.host(ip(2)));
        let address = SocketAddr::new(ip(1), PORT);
        let receiving = async move {
            let network = DisorderedNetwork { host, disorder };
            let mut listener = network.bind(address).await.unwrap();
            let mut to = sender.connect(address).await.unwrap();
            write_all(&mut *to, &introduction()).await.unwrap();
            for first in (0..REQUESTS).step_by(4) {
                let body = (first..first + 4).flat_map(|number| request(verb, number));
                let frame = frame_of(&body.collect::<Vec<u8>>());
                write_all(&mut *to, &frame).await.unwrap();
            }
            poll_fn(|context| to.poll_shutdown(context)).await.unwrap();
            let (mut from, _) = poll_fn(|context| listener.poll_accept(context)).await.unwrap();
            let mut bytes = BytesMut::new();
            while poll_fn(|context| from.poll_read(context, &mut bytes, 100)).await.unwrap() > 0 {}
            bytes
        };
        let mut bytes = runtime.block_on(POLLS_MAX, receiving).unwrap();
        assert_eq!(bytes.split_to(introduction().len()), introduction());
        let mut numbers = Vec::new();
        while !bytes.is_empty() {
            let frame = bytes.split_to(FRAME_HEADER_BYTES + u32_at(&bytes, 0)).freeze();
            assert_eq!(u32_at(&frame, 9), crc32(&frame[FRAME_HEADER_BYTES..]) as usize);
            assert_eq!(u32_at(&frame, 13), crc32(&frame[..13]) as usize);
            let messages = messages(frame.slice(FRAME_HEADER_BYTES..));
            numbers.extend(messages.iter().map(|message| message[message.len() - 1]));
        }
        numbers
    }

    #[test]
    fn messages_come_in_another_order_and_some_twice_but_none_is_lost() {
        let sent: Vec<u8> = (0..REQUESTS).collect();
        assert_eq!(received(false, Verb::Mutation), sent);
        let mut times: BTreeMap<u8, u32> = BTreeMap::new();
        let arrived = received(true, Verb::Mutation);
        arrived.iter().for_each(|number| *times.entry(*number).or_default() += 1);
        assert!(!arrived.is_sorted() && times.len() == sent.len());
        assert!(times.values().any(|times| *times == 2));
        // What adds to counters is late only.
        let mut arrived = received(true, Verb::Count);
        assert!(!arrived.is_sorted());
        arrived.sort_unstable();
        assert_eq!(arrived, sent);
    }
}

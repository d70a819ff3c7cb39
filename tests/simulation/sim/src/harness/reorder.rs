//! Reorders and duplicates internode messages within a connection.
//!
//! TCP does neither, but retries over another connection do, and so might a future transport, so
//! nodes must not rely on ordering. This wrapper sits below the node's network layer. It splits
//! incoming frames (docs/format/internode.md) and delivers each message in its own frame: most
//! immediately, some late and some twice.

use std::io;
use std::net::{IpAddr, SocketAddr};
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

/// Per-message probabilities of delay and duplication.
const DELAY_PROBABILITY: f64 = 0.1;
const DUPLICATE_PROBABILITY: f64 = 0.05;
const DELAY_MAX: Duration = Duration::from_millis(300);
const READ_BYTES: usize = 64 << 10;
/// Handshake header: magic, kind and length. A checksum follows the content.
const HANDSHAKE_HEADER_BYTES: usize = 7;
const CHECKSUM_BYTES: usize = 4;
/// Size of the length prefix of each message.
const LENGTH_BYTES: usize = 4;
const KIND_REQUEST: u8 = 2;
const KIND_PART: u8 = 5;

/// Reordering settings for one host. Active while `is_enabled` is set.
#[derive(Clone)]
pub(crate) struct Reordering {
    pub(crate) is_enabled: Arc<AtomicBool>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<SeededRandom>,
    /// The internode port. Other ports are unaffected.
    pub(crate) port: u16,
}

/// A host's network with message reordering.
pub(crate) struct ReorderingNetwork {
    pub(crate) host: SimHost,
    pub(crate) reordering: Reordering,
}

impl Network for ReorderingNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let reordering = self.reordering.clone();
        Box::pin(async move {
            let listener = self.host.bind(address).await?;
            Ok(if address.port() == reordering.port {
                Box::new(ReorderingListener { listener, reordering })
            } else {
                listener
            })
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = self.host.connect(address).await?;
            Ok(if address.port() == self.reordering.port {
                ReorderingStream::boxed(stream, &self.reordering)
            } else {
                stream
            })
        })
    }

    fn resolve(&self, host: String) -> BoxFuture<'_, io::Result<Vec<IpAddr>>> {
        self.host.resolve(host)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        self.host.has_address(ip)
    }
}

struct ReorderingListener {
    listener: Box<dyn Listener>,
    reordering: Reordering,
}

impl Listener for ReorderingListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let accepted = self.listener.poll_accept(context);
        accepted.map_ok(|(stream, from)| (ReorderingStream::boxed(stream, &self.reordering), from))
    }
}

/// Reorders the inbound messages of one connection. Writes pass through.
struct ReorderingStream {
    stream: Box<dyn Stream>,
    reordering: Reordering,
    /// Bytes not yet processed.
    input: BytesMut,
    /// Bytes ready for the reader.
    output: BytesMut,
    /// Delayed single-message frames and their delivery times.
    delayed: Vec<(Duration, Bytes)>,
    timer: Option<(Duration, BoxFuture<'static, ()>)>,
    /// Set once a multi-part response is seen. Its order matters, so reordering stops.
    has_multipart_response: bool,
    is_eof: bool,
}

impl ReorderingStream {
    fn boxed(stream: Box<dyn Stream>, reordering: &Reordering) -> Box<dyn Stream> {
        Box::new(ReorderingStream {
            stream,
            reordering: reordering.clone(),
            input: BytesMut::new(),
            output: BytesMut::new(),
            delayed: Vec::new(),
            timer: None,
            has_multipart_response: false,
            is_eof: false,
        })
    }

    /// Processes all complete frames.
    fn process_frames(&mut self, now: Duration) {
        // A handshake has up to two messages in each direction. No frame is long enough to start
        // with their magic.
        while self.input.starts_with(b"HMNN") {
            let Some(header) = self.input.get(..HANDSHAKE_HEADER_BYTES) else { return };
            let content_len = usize::from(u16::from_be_bytes([header[5], header[6]]));
            let total_len = HANDSHAKE_HEADER_BYTES + content_len + CHECKSUM_BYTES;
            if self.input.len() < total_len {
                return;
            }
            self.output.extend_from_slice(&self.input.split_to(total_len));
        }
        while let Some(header) = self.input.get(..FRAME_HEADER_BYTES) {
            let total_len = FRAME_HEADER_BYTES + u32_at(header, 0);
            if self.input.len() < total_len {
                return;
            }
            let is_compressed = header[8] != 0;
            let frame = self.input.split_to(total_len).freeze();
            let messages = split_messages(frame.slice(FRAME_HEADER_BYTES..));
            self.has_multipart_response |=
                !is_compressed && messages.iter().any(|m| kind(m) == KIND_PART);
            if self.has_multipart_response
                || is_compressed
                || !self.reordering.is_enabled.load(Ordering::Relaxed)
            {
                self.output.extend_from_slice(&frame);
                continue;
            }
            messages.iter().for_each(|message| self.deliver(message, now));
        }
    }

    fn deliver(&mut self, message: &Bytes, now: Duration) {
        let random = self.reordering.random.clone();
        let frame = encode_frame(message);
        let copies =
            if may_duplicate(message) && random.next_bool(DUPLICATE_PROBABILITY) { 2 } else { 1 };
        for _ in 0..copies {
            if random.next_bool(DELAY_PROBABILITY) {
                let max_micros = u64::try_from(DELAY_MAX.as_micros()).unwrap_or(u64::MAX);
                let deliver_at = now + Duration::from_micros(random.below(max_micros));
                self.delayed.push((deliver_at, frame.clone()));
            } else {
                self.output.extend_from_slice(&frame);
            }
        }
    }

    /// Releases delayed frames that are due and returns the time of the next one.
    fn release_due(&mut self, now: Duration) -> Option<Duration> {
        self.delayed.sort_by_key(|(deliver_at, _)| *deliver_at);
        let due_count = self.delayed.partition_point(|(deliver_at, _)| *deliver_at <= now);
        for (_, frame) in self.delayed.drain(..due_count) {
            self.output.extend_from_slice(&frame);
        }
        self.delayed.first().map(|(deliver_at, _)| *deliver_at)
    }
}

impl Stream for ReorderingStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            let now = self.reordering.clock.monotonic();
            let next_delivery = self.release_due(now);
            if !self.output.is_empty() {
                let count = max.min(self.output.len());
                buffer.extend_from_slice(&self.output.split_to(count));
                return Poll::Ready(Ok(count));
            }
            if !self.is_eof {
                match self.stream.poll_read(context, &mut self.input, READ_BYTES) {
                    Poll::Ready(Ok(0)) => {
                        self.is_eof = true;
                        continue;
                    }
                    Poll::Ready(Ok(_)) => {
                        self.process_frames(now);
                        continue;
                    }
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => {}
                }
            }
            let Some(next_delivery) = next_delivery else {
                if !self.is_eof {
                    return Poll::Pending;
                }
                if self.input.is_empty() {
                    return Poll::Ready(Ok(0));
                }
                // Pass on a truncated frame.
                self.output = std::mem::take(&mut self.input);
                continue;
            };
            if self.timer.as_ref().is_none_or(|(deadline, _)| *deadline != next_delivery) {
                let delay = next_delivery.saturating_sub(now);
                self.timer = Some((next_delivery, self.reordering.runtime.sleep(delay)));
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

fn u32_at(bytes: &[u8], offset: usize) -> usize {
    let word = bytes.get(offset..).and_then(|rest| rest.first_chunk()).copied();
    word.map_or(0, |word| u32::from_be_bytes(word) as usize)
}

/// Splits a frame body into length-prefixed messages.
fn split_messages(mut body: Bytes) -> Vec<Bytes> {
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

/// Counter updates are sent at most once and never retried.
fn may_duplicate(message: &[u8]) -> bool {
    let verb = message.get(LENGTH_BYTES + 1).copied();
    kind(message) != KIND_REQUEST || verb != Some(Verb::CounterMutation as u8)
}

/// Wraps one message in a frame.
fn encode_frame(message: &[u8]) -> Bytes {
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
    /// Far more polls than any test needs.
    const POLLS_MAX: u64 = 1_000_000;

    fn handshake() -> Vec<u8> {
        let content = [9; 5];
        [&b"HMNN\x01\x00\x05"[..], &content, &[0; CHECKSUM_BYTES]].concat()
    }

    /// Encodes a request whose payload is `number`.
    fn request(verb: Verb, number: u8) -> Vec<u8> {
        let mut message = vec![0, 0, 0, 16, KIND_REQUEST, verb as u8, 0];
        message.extend([0, 0, 0, 9]);
        message.extend([0; 8]);
        message.push(number);
        message
    }

    /// Sends numbered requests and returns the numbers in arrival order.
    fn arrival_order(is_enabled: bool, verb: Verb) -> Vec<u8> {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = SimRuntime::new(5, clock.clone());
        let shared_runtime: Arc<dyn Runtime> = Arc::new(runtime.clone());
        let network = SimNetwork::new(6, shared_runtime.clone(), clock.clone());
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        let reordering = Reordering {
            is_enabled: Arc::new(AtomicBool::new(is_enabled)),
            runtime: shared_runtime,
            clock,
            random: Arc::new(SeededRandom::new(7)),
            port: PORT,
        };
        let (host, sender) = (network.host(ip(1)), network.host(ip(2)));
        let address = SocketAddr::new(ip(1), PORT);
        let receiving = async move {
            let network = ReorderingNetwork { host, reordering };
            let mut listener = network.bind(address).await.unwrap();
            let mut outbound = sender.connect(address).await.unwrap();
            write_all(&mut *outbound, &handshake()).await.unwrap();
            for first in (0..REQUESTS).step_by(4) {
                let body = (first..first + 4).flat_map(|number| request(verb, number));
                let frame = encode_frame(&body.collect::<Vec<u8>>());
                write_all(&mut *outbound, &frame).await.unwrap();
            }
            poll_fn(|context| outbound.poll_shutdown(context)).await.unwrap();
            let (mut inbound, _) = poll_fn(|context| listener.poll_accept(context)).await.unwrap();
            let mut bytes = BytesMut::new();
            while poll_fn(|context| inbound.poll_read(context, &mut bytes, 100)).await.unwrap() > 0
            {
            }
            bytes
        };
        let mut bytes = runtime.block_on(POLLS_MAX, receiving).unwrap();
        assert_eq!(bytes.split_to(handshake().len()), handshake());
        let mut numbers = Vec::new();
        while !bytes.is_empty() {
            let frame = bytes.split_to(FRAME_HEADER_BYTES + u32_at(&bytes, 0)).freeze();
            assert_eq!(u32_at(&frame, 9), crc32(&frame[FRAME_HEADER_BYTES..]) as usize);
            assert_eq!(u32_at(&frame, 13), crc32(&frame[..13]) as usize);
            let messages = split_messages(frame.slice(FRAME_HEADER_BYTES..));
            numbers.extend(messages.iter().map(|message| message[message.len() - 1]));
        }
        numbers
    }

    #[test]
    fn reorders_and_duplicates_without_loss() {
        let sent: Vec<u8> = (0..REQUESTS).collect();
        assert_eq!(arrival_order(false, Verb::Mutation), sent);
        let mut deliveries: BTreeMap<u8, u32> = BTreeMap::new();
        let arrived = arrival_order(true, Verb::Mutation);
        arrived.iter().for_each(|number| *deliveries.entry(*number).or_default() += 1);
        assert!(!arrived.is_sorted() && deliveries.len() == sent.len());
        assert!(deliveries.values().any(|deliveries| *deliveries == 2));
        // Counter updates are delayed but never duplicated.
        let mut arrived = arrival_order(true, Verb::CounterMutation);
        assert!(!arrived.is_sorted());
        arrived.sort_unstable();
        assert_eq!(arrived, sent);
    }
}

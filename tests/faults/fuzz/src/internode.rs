//! Fuzzes both ends of an internode connection with bytes from an untrusted peer.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_gossip::{ClusterId, HostId};
use helenus_internode::{
    Call, Channel, Encoded, HandlerOutcome, Handshake, Hello, Internode, InternodeMetrics, Limits,
    NodeIdentity, Payload, Platform, SUPPORTED_VERSIONS, Target, Verb, VerbRegistry, Welcome,
};
use helenus_platform::clock::ManualClock;
use helenus_platform::codec::Put;
use helenus_platform::net::{Network, SimNetwork, Stream, write_all};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime};
use helenus_replica::read_message::{ReadRequest, ReadResponse};
use helenus_telemetry::Registry;

const MESSAGE_BYTES_MAX: usize = 300_000;
const POLLS_MAX: u64 = 1_000_000;

fn identity(number: u8) -> NodeIdentity {
    NodeIdentity {
        cluster_id: Some(ClusterId([9; 16])),
        host_id: HostId([number; 16]),
        address: SocketAddr::from(([10, 0, 0, number], 7000)),
        feature_level: 1,
    }
}

/// Returns handlers that echo each request and check the message size limit.
fn echo_handlers() -> Arc<VerbRegistry> {
    let verbs = VerbRegistry::default();
    for verb in Verb::ALL {
        verbs.register(
            verb,
            Box::new(|_, message, reply| {
                assert!(message.payload.len() <= MESSAGE_BYTES_MAX + (1 << 20));
                reply.put_bytes(&message.payload);
                Ok(if message.is_request {
                    HandlerOutcome::RESPONDED
                } else {
                    HandlerOutcome::NoResponse
                })
            }),
        );
    }
    Arc::new(verbs)
}

#[derive(Clone)]
struct Fixture {
    runtime: SimRuntime,
    clock: Arc<ManualClock>,
    network: SimNetwork,
}

impl Fixture {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = SimRuntime::new(1, clock.clone());
        let network = SimNetwork::new(1, Arc::new(runtime.clone()), clock.clone());
        Fixture { runtime, clock, network }
    }

    fn run<T: Send + 'static>(self, test: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(POLLS_MAX, test).expect("the simulation should finish")
    }

    fn node(&self, number: u8) -> Internode {
        let platform = Platform {
            network: Arc::new(self.network.host(identity(number).address.ip())),
            runtime: Arc::new(self.runtime.clone()),
            clock: self.clock.clone(),
            random: Arc::new(SeededRandom::new(u64::from(number))),
        };
        let limits = Limits { message_bytes_max: MESSAGE_BYTES_MAX, ..Limits::default() };
        Internode::new(platform, identity(number), limits, InternodeMetrics::new(&Registry::new()))
    }
}

fn hello() -> BytesMut {
    let mut out = BytesMut::new();
    let (instance, expected, channel) = (1, None, Channel::Normal as u8);
    let hello = Hello {
        versions: SUPPORTED_VERSIONS,
        identity: identity(1),
        instance,
        expected_host_id: expected,
        channel,
        codecs: helenus_internode::Codecs { lz4: true, zstd: true },
        cluster_name_crc: 0,
        nonce: None,
    };
    Handshake::Hello(hello).encode(&mut out);
    out
}

fn welcome() -> BytesMut {
    let mut out = BytesMut::new();
    let welcome = Welcome {
        version: SUPPORTED_VERSIONS.highest,
        identity: identity(1),
        instance: 1,
        codecs: helenus_internode::Codecs { lz4: true, zstd: true },
    };
    Handshake::Welcome(welcome).encode(&mut out);
    out
}

async fn read_until_idle(stream: &mut dyn Stream, fixture: &Fixture) -> BytesMut {
    let mut received = BytesMut::new();
    let mut timer = fixture.runtime.sleep(Duration::from_millis(50));
    poll_fn(|context| {
        while let Poll::Ready(read) = stream.poll_read(context, &mut received, 1 << 16) {
            if !read.is_ok_and(|count| count > 0) {
                return Poll::Ready(());
            }
        }
        timer.as_mut().poll(context)
    })
    .await;
    received
}

/// Checks that the connection ends with its input, releases its memory and does not affect other
/// peers.
///
/// Input: a mode byte, then the peer's bytes. Bit 0 sends them to the initiator instead of the
/// acceptor, and bit 1 prepends a valid handshake.
pub fn run(data: &[u8]) {
    let Some((kind, payload)) = data.split_first() else { return };
    let to_initiator = kind & 1 != 0;
    let mut bytes = match (kind & 2 != 0, to_initiator) {
        (false, _) => BytesMut::new(),
        (true, false) => hello(),
        (true, true) => welcome(),
    };
    bytes.put_bytes(payload);
    let fixture = Fixture::new();
    let runtime = fixture.runtime.clone();
    if to_initiator {
        fixture.clone().run(fuzz_initiator(fixture, bytes));
    } else {
        fixture.clone().run(fuzz_acceptor(fixture, bytes));
    }
    // Unfinished tasks and the runtime form a reference cycle.
    runtime.kill();
}

async fn fuzz_acceptor(fixture: Fixture, bytes: BytesMut) -> BytesMut {
    let node = fixture.node(2);
    node.listen(identity(2).address, echo_handlers()).await.expect("the address is free");
    let host = fixture.network.host(identity(1).address.ip());
    let mut stream = host.connect(identity(2).address).await.expect("the node is listening");
    // Fails if the node has already closed the connection.
    let _ = write_all(&mut *stream, &bytes).await;
    let received = read_until_idle(&mut *stream, &fixture).await;
    drop(stream);
    fixture.runtime.sleep(Duration::from_millis(10)).await;
    assert_eq!(node.reserved_receive_bytes(), 0);
    assert!(node.connections().is_empty());
    let other_node = fixture.node(3);
    let target = Target { address: identity(2).address, host_id: Some(HostId([2; 16])) };
    assert_eq!(
        call(&other_node, &target).await.map(Payload::into_payload),
        Ok(Bytes::from_static(b"row"))
    );
    received
}

fn call(node: &Internode, target: &Target) -> Call<Encoded<ReadResponse>> {
    let deadline = node.deadline(Duration::from_secs(1));
    node.call(target, Encoded::<ReadRequest>::from_bytes("row"), deadline, None)
}

async fn fuzz_initiator(fixture: Fixture, bytes: BytesMut) -> BytesMut {
    let node = fixture.node(2);
    let host = fixture.network.host(identity(1).address.ip());
    let mut listener = host.bind(identity(1).address).await.expect("the address is free");
    let target = Target { address: identity(1).address, host_id: Some(HostId([1; 16])) };
    let responses = [call(&node, &target), call(&node, &target)];
    let accepted = poll_fn(|context| listener.poll_accept(context)).await;
    let (mut stream, _) = accepted.expect("accept should succeed");
    let _ = write_all(&mut *stream, &bytes).await;
    let received = read_until_idle(&mut *stream, &fixture).await;
    drop(stream);
    for response in responses {
        // Every request must complete, with a response or an error.
        let _ = response.await;
    }
    assert_eq!(node.queued_bytes(), 0);
    received
}

/// Returns recorded traffic for each side, with and without the handshake.
pub fn seeds() -> Vec<Vec<u8>> {
    let fixture = Fixture::new();
    let initiator_output = fixture.clone().run(fuzz_initiator(fixture, welcome()));
    let requests = initiator_output[hello().len()..].to_vec();
    let mut transcript = hello().to_vec();
    transcript.extend_from_slice(&requests);
    let fixture = Fixture::new();
    let acceptor_output =
        fixture.clone().run(fuzz_acceptor(fixture, BytesMut::from(&transcript[..])));
    let responses = acceptor_output[welcome().len()..].to_vec();
    let seed = |kind: u8, bytes: &[u8]| [&[kind], bytes].concat();
    vec![
        seed(0, &transcript),
        seed(1, &acceptor_output),
        seed(2, &requests),
        seed(3, &responses),
        seed(2, &[&requests[..], &requests].concat()),
        seed(0, &hello()),
    ]
}

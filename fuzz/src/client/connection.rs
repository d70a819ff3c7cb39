//! A client connection to the fixture's node.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cql_lite::wire::Compression::{self, Lz4, Snappy};
use cql_lite::wire::ProtocolVersion::{self, V3, V4, V5};
use cql_lite::wire::{ClientCodec, ErrorKind, Query, QueryOptions, Request, Response};
use helenus_platform::net::{MemoryNetwork, Network, Stream};

use crate::fixture::Fixture;

/// Every protocol version and compression that STARTUP can negotiate.
pub(super) const PROTOCOL_VARIANTS: [(ProtocolVersion, Option<Compression>); 8] = [
    (V3, None),
    (V3, Some(Lz4)),
    (V3, Some(Snappy)),
    (V4, None),
    (V4, Some(Lz4)),
    (V4, Some(Snappy)),
    (V5, None),
    (V5, Some(Lz4)),
];
/// Simulated time without output after which the node is considered idle.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) struct TestClient<'a> {
    fixture: &'a Fixture,
    /// Moved into the runtime's task during an exchange.
    stream: Option<Box<dyn Stream>>,
    codec: ClientCodec,
    unsent: BytesMut,
    tracing: bool,
    stream_id: i16,
}

impl<'a> TestClient<'a> {
    pub(super) fn connect(
        fixture: &'a Fixture,
        network: &MemoryNetwork,
        address: SocketAddr,
        mode: u8,
    ) -> Self {
        let network = network.clone();
        let stream = Some(fixture.block_on(async move { network.connect(address).await }).unwrap());
        let (version, compression) = PROTOCOL_VARIANTS[usize::from(mode & 7)];
        let codec = ClientCodec::with_compression(version, compression);
        TestClient {
            fixture,
            stream,
            codec,
            unsent: BytesMut::new(),
            tracing: mode & 0x20 != 0,
            stream_id: 0,
        }
    }

    pub(super) fn startup(&mut self) {
        let response = self.call(&Request::Startup(self.codec.startup_options()));
        assert!(matches!(response, Response::Ready), "{response:?}");
    }

    pub(super) fn query(&mut self, text: &str, options: QueryOptions<'_>) -> Response {
        self.call(&Request::Query(Query { text, options }))
    }

    fn call(&mut self, request: &Request<'_>) -> Response {
        self.stream_id = self.stream_id % i16::MAX + 1;
        self.codec.encode(self.stream_id, request, self.tracing, &mut self.unsent);
        loop {
            // Longer than any of the node's timeouts.
            assert!(self.exchange(Duration::from_secs(120)), "no response to {request:?}");
            let decoded = self.codec.decode();
            let decoded = decoded.unwrap_or_else(|error| panic!("{error}, after {request:?}"));
            if let Some((stream, body)) = decoded {
                assert_eq!(stream, self.stream_id);
                assert!(!is_server_error(&body.response), "{body:?}, after {request:?}");
                return body.response;
            }
        }
    }

    /// Sends arbitrary bytes and reads until the node closes the connection or becomes idle.
    pub(super) fn send_raw(mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
        while self.exchange(IDLE_TIMEOUT) {}
        // The bytes may have negotiated a version that this codec cannot decode.
        while let Ok(Some((_, body))) = self.codec.decode() {
            assert!(!is_server_error(&body.response), "{body:?}");
        }
    }

    /// Writes pending output until input arrives. Returns `false` on timeout or end of stream.
    fn exchange(&mut self, timeout: Duration) -> bool {
        let (mut stream, mut unsent) = (self.stream.take().unwrap(), self.unsent.split());
        let mut timer = self.fixture.sleep(timeout);
        let (stream, unsent, received) = self.fixture.block_on(async move {
            let mut received = BytesMut::new();
            poll_fn(|context| {
                while !unsent.is_empty()
                    && let Poll::Ready(Ok(sent)) = stream.poll_write(context, &unsent)
                {
                    unsent.advance(sent);
                }
                match stream.poll_read(context, &mut received, usize::MAX) {
                    Poll::Ready(_) => Poll::Ready(()),
                    Poll::Pending => timer.as_mut().poll(context),
                }
            })
            .await;
            (stream, unsent, received)
        });
        (self.stream, self.unsent) = (Some(stream), unsent);
        self.codec.input().extend_from_slice(&received);
        !received.is_empty()
    }
}

fn is_server_error(response: &Response) -> bool {
    matches!(response, Response::Error(error) if error.kind == ErrorKind::Server)
}

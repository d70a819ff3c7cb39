//! The client's end of a connection to the lab's node.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cql_lite::wire::Compression::{self, Lz4, Snappy};
use cql_lite::wire::ProtocolVersion::{self, V3, V4, V5};
use cql_lite::wire::{ClientCodec, ErrorKind, Query, QueryOptions, Request, Response};
use helenus_platform::net::{MemoryNetwork, Network, Stream};

use crate::lab::Lab;

/// All that STARTUP can settle.
pub(super) const DIALECTS: [(ProtocolVersion, Option<Compression>); 8] = [
    (V3, None),
    (V3, Some(Lz4)),
    (V3, Some(Snappy)),
    (V4, None),
    (V4, Some(Lz4)),
    (V4, Some(Snappy)),
    (V5, None),
    (V5, Some(Lz4)),
];
/// Simulated time after which a node that is silent has nothing more to say.
const SILENCE: Duration = Duration::from_millis(200);

pub(super) struct Wire<'a> {
    lab: &'a Lab,
    /// With the runtime during an exchange.
    stream: Option<Box<dyn Stream>>,
    codec: ClientCodec,
    unsent: BytesMut,
    tracing: bool,
    requests: i16,
}

impl<'a> Wire<'a> {
    pub(super) fn connect(lab: &'a Lab, network: &MemoryNetwork, to: SocketAddr, mode: u8) -> Self {
        let network = network.clone();
        let stream = Some(lab.block_on(async move { network.connect(to).await }).unwrap());
        let (version, compression) = DIALECTS[usize::from(mode & 7)];
        let codec = ClientCodec::with_compression(version, compression);
        Wire { lab, stream, codec, unsent: BytesMut::new(), tracing: mode & 0x20 != 0, requests: 0 }
    }

    pub(super) fn start_up(&mut self) {
        let answer = self.ask(&Request::Startup(self.codec.startup_options()));
        assert!(matches!(answer, Response::Ready), "{answer:?}");
    }

    pub(super) fn query(&mut self, text: &str, options: QueryOptions<'_>) -> Response {
        self.ask(&Request::Query(Query { text, options }))
    }

    fn ask(&mut self, request: &Request<'_>) -> Response {
        self.requests = self.requests % i16::MAX + 1;
        self.codec.encode(self.requests, request, self.tracing, &mut self.unsent);
        loop {
            // Longer than any timeout of the node.
            assert!(self.exchange(Duration::from_secs(120)), "no answer to {request:?}");
            let decoded = self.codec.decode();
            let decoded = decoded.unwrap_or_else(|error| panic!("{error}, after {request:?}"));
            if let Some((stream, body)) = decoded {
                assert_eq!(stream, self.requests);
                assert!(!is_server_error(&body.response), "{body:?}, after {request:?}");
                return body.response;
            }
        }
    }

    /// Sends any bytes, and listens until the node closes the connection or falls silent.
    pub(super) fn babble(mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
        while self.exchange(SILENCE) {}
        // The bytes may have asked for answers in a version that this end does not read.
        while let Ok(Some((_, body))) = self.codec.decode() {
            assert!(!is_server_error(&body.response), "{body:?}");
        }
    }

    /// Sends until something has come; says whether that was within `patience`.
    fn exchange(&mut self, patience: Duration) -> bool {
        let (mut stream, mut unsent) = (self.stream.take().unwrap(), self.unsent.split());
        let mut late = self.lab.sleep(patience);
        let (stream, unsent, received) = self.lab.block_on(async move {
            let mut received = BytesMut::new();
            poll_fn(|context| {
                while !unsent.is_empty()
                    && let Poll::Ready(Ok(sent)) = stream.poll_write(context, &unsent)
                {
                    unsent.advance(sent);
                }
                match stream.poll_read(context, &mut received, usize::MAX) {
                    Poll::Ready(_) => Poll::Ready(()),
                    Poll::Pending => late.as_mut().poll(context),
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

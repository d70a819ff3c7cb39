//! A blocking client for tests and benchmarks, which can also send malformed input.
//!
//! Methods whose names do not start with `try_` panic on failure.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]
#![expect(clippy::disallowed_methods, reason = "black-box tests bypass the platform traits")]

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::segment::SegmentMode;
use cql_lite::wire::{
    BoundValue, ClientCodec, ErrorBody, Prepared, ProtocolVersion, Query, QueryOptions, Request,
    Response, ResponseBody, ResultBody, Rows, ValuesBuilder,
};
use helenus_platform::checksum::{Crc32, crc24};
use helenus_platform::net::Stream;

use crate::{ClientError, ConnectOptions, Connection, READ_BYTES_MAX, Result, execute_request};

const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The stream id of [`RawClient::request`].
const STREAM_ID: i16 = 7;

/// A [`Stream`] that blocks instead of returning `Pending`.
struct BlockingStream {
    socket: Arc<TcpStream>,
    scratch: Vec<u8>,
}

impl Stream for BlockingStream {
    fn poll_read(
        &mut self,
        _: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        self.scratch.resize(max.min(READ_BYTES_MAX), 0);
        let bytes_read = (&*self.socket).read(&mut self.scratch)?;
        buffer.extend_from_slice(&self.scratch[..bytes_read]);
        Poll::Ready(Ok(bytes_read))
    }

    fn poll_write(&mut self, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready((&*self.socket).write(bytes))
    }

    fn poll_shutdown(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.shutdown(Shutdown::Write))
    }
}

/// Runs a future whose only I/O is on a [`BlockingStream`].
fn block_on<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("a blocking stream is always ready"),
    }
}

/// A blocking [`Connection`].
#[derive(Debug)]
pub struct RawClient {
    connection: Connection,
    socket: Arc<TcpStream>,
}

/// The result of reading from the connection.
#[derive(Debug, PartialEq)]
pub enum ReceiveOutcome {
    /// A response and its stream id.
    Response(i16, Response),
    /// The node has closed the connection.
    Closed,
}

impl RawClient {
    fn try_connect(address: impl ToSocketAddrs, codec: ClientCodec) -> Result<Self> {
        let socket = Arc::new(TcpStream::connect(address)?);
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        let stream = BlockingStream { socket: socket.clone(), scratch: Vec::new() };
        Ok(RawClient { connection: Connection::new(Box::new(stream), codec), socket })
    }

    /// Connects without sending `STARTUP`.
    pub fn connect(address: SocketAddr, version: ProtocolVersion, lz4: bool) -> Self {
        Self::try_connect(address, ClientCodec::new(version, lz4)).unwrap()
    }

    /// Connects and completes `STARTUP` with `options`, logging in if the node requires it.
    pub fn try_open_with(address: impl ToSocketAddrs, options: &ConnectOptions) -> Result<Self> {
        let version = options.version.unwrap_or(ProtocolVersion::V5);
        let mut client = Self::try_connect(address, ClientCodec::new(version, false))?;
        block_on(client.connection.handshake(options))?;
        Ok(client)
    }

    /// Connects and completes `STARTUP`.
    pub fn open(address: SocketAddr, version: ProtocolVersion, lz4: bool) -> Self {
        let mut client = Self::connect(address, version, lz4);
        block_on(client.connection.handshake(&ConnectOptions::default())).unwrap();
        client
    }

    /// Opens a protocol v4 connection that reports `driver` as its `DRIVER_NAME`.
    pub fn open_as(address: SocketAddr, driver: Option<&'static str>) -> Self {
        let startup = Vec::from_iter(driver.map(|name| ("DRIVER_NAME", name)));
        let options =
            ConnectOptions { version: Some(ProtocolVersion::V4), startup, ..Default::default() };
        Self::try_open_with(address, &options).unwrap()
    }

    /// Returns the socket, to change its options or to write from another thread.
    pub fn socket(&self) -> Arc<TcpStream> {
        self.socket.clone()
    }

    /// Returns the protocol version.
    pub fn version(&self) -> ProtocolVersion {
        self.connection.version()
    }

    /// Returns the segment mode used after `STARTUP`, if any.
    pub fn segment_mode(&self) -> Option<SegmentMode> {
        let compressed = self.connection.codec.compression().is_some();
        let mode = if compressed { SegmentMode::Lz4 } else { SegmentMode::Plain };
        self.version().has_segments().then_some(mode)
    }

    /// Returns whether frame bodies may be compressed.
    pub fn compresses_bodies(&self) -> bool {
        self.connection.codec.compression().is_some() && self.segment_mode().is_none()
    }

    /// Sends a request without waiting for its response.
    pub fn send(&mut self, stream_id: i16, request: &Request<'_>) {
        let mut bytes = BytesMut::new();
        self.connection.codec.encode(stream_id, request, false, &mut bytes);
        self.send_raw(&bytes);
    }

    /// Sends raw bytes, ignoring errors caused by the node closing the connection.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        if let Err(error) = (&*self.socket).write_all(bytes) {
            let closed = matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
            assert!(closed, "{error}");
        }
    }

    /// Sends a frame, wrapped in valid segments if the version uses them.
    pub fn send_frame(&mut self, frame: &[u8]) {
        match self.segment_mode() {
            Some(mode) => self.send_raw(&encode_segments(frame, mode)),
            None => self.send_raw(frame),
        }
    }

    /// Closes the write half of the connection.
    pub fn shutdown_write(&mut self) {
        // Fails if the node has already closed the connection.
        drop(self.socket.shutdown(Shutdown::Write));
    }

    /// Reads the next response.
    pub fn receive(&mut self) -> ReceiveOutcome {
        match block_on(self.connection.receive()) {
            Ok((stream_id, body)) => ReceiveOutcome::Response(stream_id, body.response),
            Err(ClientError::Closed) => {
                // Versions 1 and 2 are rejected in their own frame format, which is not decoded.
                let unread = self.connection.codec.input();
                assert!(
                    matches!(unread.first(), None | Some(0x81 | 0x82)),
                    "connection closed in the middle of a response"
                );
                ReceiveOutcome::Closed
            }
            Err(ClientError::Io(error)) if error.kind() == ErrorKind::ConnectionReset => {
                ReceiveOutcome::Closed
            }
            Err(error) => panic!("no response: {error}"),
        }
    }

    /// Waits for a response, then passes the stream id of each buffered response to `on_response`.
    /// All of them must be results.
    pub fn receive_results(&mut self, mut on_response: impl FnMut(i16)) {
        let mut next = Some(block_on(self.connection.receive()).unwrap());
        while let Some((stream_id, body)) = next {
            assert!(matches!(body.response, Response::Result(_)), "{body:?}");
            on_response(stream_id);
            next = self.connection.try_receive().unwrap();
        }
    }

    /// Reads the next response, which must be an error.
    pub fn receive_error(&mut self) -> ErrorBody {
        match self.receive() {
            ReceiveOutcome::Response(_, Response::Error(error)) => error,
            other => panic!("expected an error, got {other:?}"),
        }
    }

    /// Sends a request and returns its response, which may be an `ERROR`.
    pub fn try_request(&mut self, request: &Request<'_>) -> Result<ResponseBody> {
        self.connection.queue_with_id(STREAM_ID, request, false);
        let flushed = block_on(self.connection.flush());
        // A node that rejects a large request may respond and close before the write completes.
        match block_on(self.connection.receive()) {
            Ok((STREAM_ID, body)) => Ok(body),
            Ok((_, body)) => Err(ClientError::Unexpected(body.response.opcode())),
            Err(error) => flushed.and(Err(error)),
        }
    }

    /// Sends a request and returns its response, which may be an `ERROR`.
    pub fn request(&mut self, request: &Request<'_>) -> Response {
        self.try_request(request).unwrap().response
    }

    /// Sends a request and returns the response and its warnings.
    pub fn request_with_warnings(&mut self, request: &Request<'_>) -> (Response, Vec<String>) {
        let body = self.try_request(request).unwrap();
        (body.response, body.warnings)
    }

    /// Runs a statement and returns the response and its warnings.
    pub fn query_with_warnings(&mut self, text: &str) -> (Response, Vec<String>) {
        let options = QueryOptions::default();
        self.request_with_warnings(&Request::Query(Query { text, options }))
    }

    /// Runs a statement.
    pub fn query(&mut self, text: &str) -> Response {
        self.query_with_warnings(text).0
    }

    /// Runs a statement that must succeed.
    pub fn run(&mut self, text: &str) {
        if let Response::Error(error) = self.query(text) {
            panic!("{text}: {error:?}");
        }
    }

    /// Runs a statement that must return rows.
    pub fn rows(&mut self, text: &str) -> Rows {
        match self.query(text) {
            Response::Result(ResultBody::Rows(rows)) => rows,
            other => panic!("{text}: {other:?}"),
        }
    }

    /// Prepares a statement.
    pub fn prepare(&mut self, text: &str) -> Prepared {
        block_on(self.connection.prepare(text)).unwrap_or_else(|error| panic!("{text}: {error:?}"))
    }

    /// Executes a prepared statement.
    pub fn try_execute(
        &mut self,
        statement: &Prepared,
        values: &[BoundValue<'_>],
    ) -> Result<Response> {
        let values = positional_values(values.iter().copied());
        let options = QueryOptions { values: values.values(), ..QueryOptions::default() };
        Ok(self.try_request(&execute_request(statement, options))?.response)
    }

    /// Executes a prepared statement.
    pub fn execute(&mut self, statement: &Prepared, values: &[BoundValue<'_>]) -> Response {
        self.try_execute(statement, values).unwrap()
    }

    /// Asserts that the connection still serves queries correctly.
    pub fn assert_alive(&mut self) {
        let rows = self.rows("SELECT key FROM system.local");
        assert_eq!(rows.iter().next().unwrap()[0], Some(&b"local"[..]));
    }
}

fn positional_values<'a>(values: impl Iterator<Item = BoundValue<'a>>) -> ValuesBuilder {
    let mut builder = ValuesBuilder::positional();
    for value in values {
        builder.push(value).unwrap();
    }
    builder
}

/// Appends a request as an uncompressed protocol v4 frame.
pub fn encode_v4(stream_id: i16, request: &Request<'_>, out: &mut BytesMut) {
    ClientCodec::new(ProtocolVersion::V4, false).encode(stream_id, request, false, out);
}

/// Appends an `EXECUTE` that skips result metadata, as an uncompressed protocol v4 frame.
pub fn execute_v4(stream_id: i16, statement: &Prepared, values: &[&[u8]], out: &mut BytesMut) {
    let values = positional_values(values.iter().map(|value| BoundValue::Bytes(value)));
    let options =
        QueryOptions { values: values.values(), skip_metadata: true, ..QueryOptions::default() };
    encode_v4(stream_id, &execute_request(statement, options), out);
}

/// Builds a frame with an arbitrary header and body.
pub fn encode_frame(version: u8, flags: u8, stream: i16, opcode: u8, body: &[u8]) -> Vec<u8> {
    encode_frame_with_length(version, flags, stream, opcode, body.len() as u32, body)
}

/// Builds a frame whose declared body length may be wrong.
pub fn encode_frame_with_length(
    version: u8,
    flags: u8,
    stream: i16,
    opcode: u8,
    length: u32,
    body: &[u8],
) -> Vec<u8> {
    let mut frame = vec![version, flags];
    frame.extend(stream.to_be_bytes());
    frame.push(opcode);
    frame.extend(length.to_be_bytes());
    frame.extend(body);
    frame
}

/// Maximum payload of one segment.
const SEGMENT_BYTES_MAX: usize = (1 << 17) - 1;

/// Wraps arbitrary bytes in uncompressed segments.
pub fn encode_segments(bytes: &[u8], mode: SegmentMode) -> Vec<u8> {
    let self_contained = bytes.len() <= SEGMENT_BYTES_MAX;
    let chunks = bytes.chunks(SEGMENT_BYTES_MAX);
    chunks.flat_map(|chunk| encode_segment(chunk, chunk.len(), 0, self_contained, mode)).collect()
}

/// Builds a segment with valid checksums and arbitrary header fields. `uncompressed_len` applies
/// only to the compressed mode, where zero means "not compressed".
pub fn encode_segment(
    payload: &[u8],
    length: usize,
    uncompressed_len: usize,
    self_contained: bool,
    mode: SegmentMode,
) -> Vec<u8> {
    let self_contained_bit = u64::from(self_contained);
    let (bits, header_bytes) = match mode {
        SegmentMode::Plain => (length as u64 | self_contained_bit << 17, 3),
        SegmentMode::Lz4 => {
            (length as u64 | (uncompressed_len as u64) << 17 | self_contained_bit << 34, 5)
        }
    };
    let mut out = bits.to_le_bytes()[..header_bytes].to_vec();
    let header_crc = crc24(&out);
    out.extend(&header_crc.to_le_bytes()[..3]);
    out.extend(payload);
    let mut crc = Crc32::salted(0xFA2D_55CA);
    crc.update(payload);
    out.extend(crc.finish().to_le_bytes());
    out
}

//! A blocking native protocol client that can also send malformed input.

use std::io::{ErrorKind as IoErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use cql_lite::wire::segment::SegmentMode;
use cql_lite::wire::{
    BoundValue, ClientCodec, ErrorBody, Execute, Prepare, ProtocolVersion, Query, QueryOptions,
    Request, Response, ResultBody, Rows, ValuesBuilder,
};
use helenus_platform::checksum::{Crc32, crc24};

use crate::process::Node;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A single client connection.
pub(crate) struct RawClient {
    stream: TcpStream,
    codec: ClientCodec,
    lz4: bool,
    /// Warnings of the last response.
    warnings: Vec<String>,
}

/// The ids of a prepared statement.
pub(crate) struct PreparedId {
    id: Vec<u8>,
    metadata_id: Vec<u8>,
}

/// The result of reading from the connection.
#[derive(Debug, PartialEq)]
pub(crate) enum Received {
    Response(i16, Response),
    /// The node has closed the connection.
    Closed,
}

impl PreparedId {
    pub(crate) fn id(&self) -> &[u8] {
        &self.id
    }

    pub(crate) fn metadata_id(&self) -> &[u8] {
        &self.metadata_id
    }
}

impl RawClient {
    /// Connects without sending STARTUP.
    pub(crate) fn connect(node: &Node, version: ProtocolVersion, lz4: bool) -> Self {
        let stream = TcpStream::connect(node.address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        RawClient { stream, codec: ClientCodec::new(version, lz4), lz4, warnings: Vec::new() }
    }

    /// Connects and completes STARTUP.
    pub(crate) fn open(node: &Node, version: ProtocolVersion, lz4: bool) -> Self {
        let mut client = Self::connect(node, version, lz4);
        client.send(0, &Request::Startup(client.codec.startup_options()));
        assert_eq!(client.receive(), Received::Response(0, Response::Ready));
        client
    }

    /// Opens a protocol v4 connection that reports `driver` as its `DRIVER_NAME`.
    pub(crate) fn open_as(node: &Node, driver: Option<&'static str>) -> Self {
        let mut client = Self::connect(node, ProtocolVersion::V4, false);
        let mut options = client.codec.startup_options();
        options.extend(driver.map(|name| ("DRIVER_NAME", name)));
        assert_eq!(client.request(&Request::Startup(options)), Response::Ready);
        client
    }

    pub(crate) fn version(&self) -> ProtocolVersion {
        self.codec.version()
    }

    /// Returns the segment mode used after STARTUP, if any.
    pub(crate) fn segments(&self) -> Option<SegmentMode> {
        let mode = if self.lz4 { SegmentMode::Lz4 } else { SegmentMode::Plain };
        self.version().has_segments().then_some(mode)
    }

    /// Returns whether frame bodies may be compressed.
    pub(crate) fn compresses_bodies(&self) -> bool {
        self.lz4 && self.segments().is_none()
    }

    pub(crate) fn send(&mut self, stream: i16, request: &Request<'_>) {
        let mut bytes = bytes::BytesMut::new();
        self.codec.encode(stream, request, false, &mut bytes);
        self.send_raw(&bytes);
    }

    /// Sends raw bytes, ignoring errors caused by the node closing the connection.
    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        match self.stream.write_all(bytes) {
            Err(error)
                if !matches!(
                    error.kind(),
                    IoErrorKind::BrokenPipe | IoErrorKind::ConnectionReset
                ) =>
            {
                panic!("{error}")
            }
            _ => {}
        }
    }

    /// Sends a frame, wrapped in valid segments if the version uses them.
    pub(crate) fn send_frame(&mut self, frame: &[u8]) {
        let encoded = match self.segments() {
            Some(mode) => segments(frame, mode),
            None => frame.to_vec(),
        };
        self.send_raw(&encoded);
    }

    /// Closes the write half of the connection.
    pub(crate) fn shutdown_write(&mut self) {
        // Fails if the node has already closed the connection.
        drop(self.stream.shutdown(Shutdown::Write));
    }

    /// Reads the next response.
    pub(crate) fn receive(&mut self) -> Received {
        let mut buffer = vec![0; 64 << 10];
        loop {
            if let Some((stream, body)) = self.codec.decode().unwrap() {
                self.warnings = body.warnings;
                return Received::Response(stream, body.response);
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => {
                    // Versions 1 and 2 are rejected in their own frame format, which is not parsed
                    // here.
                    let rest = self.codec.input();
                    let is_legacy_frame = matches!(rest.first(), Some(0x81 | 0x82));
                    assert!(
                        rest.is_empty() || is_legacy_frame,
                        "connection closed in the middle of a response"
                    );
                    return Received::Closed;
                }
                Ok(read) => self.codec.input().extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == IoErrorKind::ConnectionReset => {
                    return Received::Closed;
                }
                Err(error) => panic!("no response: {error}"),
            }
        }
    }

    /// Reads the next response, which must be an error.
    pub(crate) fn receive_error(&mut self) -> ErrorBody {
        match self.receive() {
            Received::Response(_, Response::Error(error)) => error,
            other => panic!("expected an error, got {other:?}"),
        }
    }

    pub(crate) fn request(&mut self, request: &Request<'_>) -> Response {
        self.send(7, request);
        match self.receive() {
            Received::Response(7, response) => response,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request and returns the response and its warnings.
    pub(crate) fn request_with_warnings(
        &mut self,
        request: &Request<'_>,
    ) -> (Response, Vec<String>) {
        let response = self.request(request);
        (response, std::mem::take(&mut self.warnings))
    }

    /// Runs a query and returns the response and its warnings.
    pub(crate) fn query_with_warnings(&mut self, text: &str) -> (Response, Vec<String>) {
        self.request_with_warnings(&Request::Query(Query {
            text,
            options: QueryOptions::default(),
        }))
    }

    pub(crate) fn query(&mut self, text: &str) -> Response {
        self.request(&Request::Query(Query { text, options: QueryOptions::default() }))
    }

    /// Runs a statement that must succeed.
    pub(crate) fn run(&mut self, text: &str) {
        if let Response::Error(error) = self.query(text) {
            panic!("{text}: {error:?}");
        }
    }

    pub(crate) fn rows(&mut self, text: &str) -> Rows {
        match self.query(text) {
            Response::Result(ResultBody::Rows(rows)) => rows,
            other => panic!("{text}: {other:?}"),
        }
    }

    pub(crate) fn prepare(&mut self, text: &str) -> PreparedId {
        match self.request(&Request::Prepare(Prepare { text, keyspace: None })) {
            Response::Result(ResultBody::Prepared(prepared)) => {
                PreparedId { id: prepared.id, metadata_id: prepared.result_metadata_id }
            }
            other => panic!("{text}: {other:?}"),
        }
    }

    pub(crate) fn execute(
        &mut self,
        statement: &PreparedId,
        values: &[BoundValue<'_>],
    ) -> Response {
        let mut builder = ValuesBuilder::positional();
        for value in values {
            builder.push(*value).unwrap();
        }
        let options = QueryOptions { values: builder.values(), ..QueryOptions::default() };
        let id = &statement.id;
        let result_metadata_id = Some(&statement.metadata_id[..]);
        self.request(&Request::Execute(Execute { id, result_metadata_id, options }))
    }

    /// Asserts that the connection still serves queries correctly.
    pub(crate) fn assert_alive(&mut self) {
        let rows = self.rows("SELECT key FROM system.local");
        assert_eq!(rows.iter().next().unwrap()[0], Some(&b"local"[..]));
    }
}

/// Builds a frame with an arbitrary header and body.
pub(crate) fn frame(version: u8, flags: u8, stream: i16, opcode: u8, body: &[u8]) -> Vec<u8> {
    frame_with_length(version, flags, stream, opcode, body.len() as u32, body)
}

/// Builds a frame whose declared body length may be wrong.
pub(crate) fn frame_with_length(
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
pub(crate) fn segments(bytes: &[u8], mode: SegmentMode) -> Vec<u8> {
    let self_contained = bytes.len() <= SEGMENT_BYTES_MAX;
    let parts = bytes.chunks(SEGMENT_BYTES_MAX);
    parts.flat_map(|part| segment(part, part.len(), 0, self_contained, mode)).collect()
}

/// Builds a segment with valid checksums and arbitrary header fields. `uncompressed_len` applies
/// only to the compressed mode, where zero means "not compressed".
pub(crate) fn segment(
    stored: &[u8],
    length: usize,
    uncompressed_len: usize,
    self_contained: bool,
    mode: SegmentMode,
) -> Vec<u8> {
    let contained = u64::from(self_contained);
    let (bits, header_bytes) = match mode {
        SegmentMode::Plain => (length as u64 | contained << 17, 3),
        SegmentMode::Lz4 => (length as u64 | (uncompressed_len as u64) << 17 | contained << 34, 5),
    };
    let mut out = bits.to_le_bytes()[..header_bytes].to_vec();
    let check = crc24(&out);
    out.extend(&check.to_le_bytes()[..3]);
    out.extend(stored);
    let mut crc = Crc32::salted(0xFA2D_55CA);
    crc.update(stored);
    out.extend(crc.finish().to_le_bytes());
    out
}

/// A well-behaved concurrent client that verifies every response until stopped.
pub(crate) struct Bystander {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<u32>>,
}

impl Bystander {
    pub(crate) fn start(node: &Node) -> Self {
        let mut client = RawClient::open(node, ProtocolVersion::V5, true);
        client.run(
            "CREATE KEYSPACE IF NOT EXISTS neighbour WITH replication = \
             {'class': 'SimpleStrategy', 'replication_factor': 1}",
        );
        client.run("CREATE TABLE IF NOT EXISTS neighbour.t (k int PRIMARY KEY, v int)");
        let insert = client.prepare("INSERT INTO neighbour.t (k, v) VALUES (?, ?)");
        let select = client.prepare("SELECT v FROM neighbour.t WHERE k = ?");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut rounds = 0u32;
            while !stopped.load(Ordering::SeqCst) || rounds < 10 {
                let (key, value) = ((rounds % 100).to_be_bytes(), rounds.to_be_bytes());
                let values = [BoundValue::Bytes(&key), BoundValue::Bytes(&value)];
                let written = client.execute(&insert, &values);
                assert_eq!(written, Response::Result(ResultBody::Void));
                match client.execute(&select, &values[..1]) {
                    Response::Result(ResultBody::Rows(rows)) => {
                        let actual: Vec<_> = rows.iter().collect();
                        assert_eq!(actual, [[Some(&value[..])]]);
                    }
                    other => panic!("{other:?}"),
                }
                rounds += 1;
            }
            rounds
        });
        Bystander { stop, thread: Some(thread) }
    }

    /// Stops the client and returns the number of successful write and read rounds.
    pub(crate) fn finish(mut self) -> u32 {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

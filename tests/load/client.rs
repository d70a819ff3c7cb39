//! Minimal protocol v4 support: a blocking client for latency probes, and request encoders for the
//! load generator.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The default STARTUP body.
pub(crate) const STARTUP: &[u8] = b"\x00\x01\x00\x0bCQL_VERSION\x00\x053.0.0";
/// A STARTUP body that requests OVERLOADED errors instead of backpressure.
pub(crate) const STARTUP_THROWS: &[u8] =
    b"\x00\x02\x00\x0bCQL_VERSION\x00\x053.0.0\x00\x11THROW_ON_OVERLOAD\x00\x011";

pub(crate) const HEADER_BYTES: usize = 9;
const OPCODE_STARTUP: u8 = 1;
const OPCODE_QUERY: u8 = 7;
const OPCODE_PREPARE: u8 = 9;
const OPCODE_EXECUTE: u8 = 10;

/// The header fields and end offset of a buffered response.
pub(crate) struct ResponseHeader {
    pub(crate) end: usize,
    pub(crate) stream: u16,
    pub(crate) is_error: bool,
}

impl ResponseHeader {
    /// Parses the first response in `bytes`, if it is complete.
    pub(crate) fn parse(bytes: &[u8]) -> Option<ResponseHeader> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let length = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) as usize;
        let end = HEADER_BYTES + length;
        (bytes.len() >= end).then(|| ResponseHeader {
            end,
            stream: u16::from_be_bytes([header[2], header[3]]),
            is_error: header[4] == 0,
        })
    }
}

fn frame(opcode: u8, stream: u16, body: &[u8]) -> Vec<u8> {
    let [high, low] = stream.to_be_bytes();
    let mut bytes = vec![4, 0, high, low, opcode];
    bytes.extend_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
    bytes.extend_from_slice(body);
    bytes
}

pub(crate) fn startup(body: &[u8]) -> Vec<u8> {
    frame(OPCODE_STARTUP, 0, body)
}

/// Encodes a QUERY with a page size of `page_rows` and an optional paging state.
pub(crate) fn query(text: &str, stream: u16, page_rows: i32, state: Option<&[u8]>) -> Vec<u8> {
    let mut body = u32::try_from(text.len()).unwrap().to_be_bytes().to_vec();
    body.extend_from_slice(text.as_bytes());
    let flags = 0x04 | if state.is_some() { 0x08 } else { 0 };
    body.extend_from_slice(&[0, 1, flags]);
    body.extend_from_slice(&page_rows.to_be_bytes());
    if let Some(state) = state {
        body.extend_from_slice(&u32::try_from(state.len()).unwrap().to_be_bytes());
        body.extend_from_slice(state);
    }
    frame(OPCODE_QUERY, stream, &body)
}

/// Encodes an EXECUTE.
pub(crate) fn execute(id: &[u8], stream: u16, values: &[&[u8]]) -> Vec<u8> {
    let mut body = u16::try_from(id.len()).unwrap().to_be_bytes().to_vec();
    body.extend_from_slice(id);
    body.extend_from_slice(&[0, 1, 0x01]);
    body.extend_from_slice(&u16::try_from(values.len()).unwrap().to_be_bytes());
    for value in values {
        body.extend_from_slice(&u32::try_from(value.len()).unwrap().to_be_bytes());
        body.extend_from_slice(value);
    }
    frame(OPCODE_EXECUTE, stream, &body)
}

/// A blocking connection with one request in flight.
pub(crate) struct Client {
    pub(crate) stream: TcpStream,
    input: Vec<u8>,
}

impl Client {
    pub(crate) fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut client = Client { stream, input: Vec::new() };
        client.request(&startup(STARTUP)).unwrap();
        client
    }

    /// Sends a request and returns the response body, or the error body as `Err`.
    pub(crate) fn request(&mut self, request: &[u8]) -> Result<Vec<u8>, String> {
        self.stream.write_all(request).map_err(|error| error.to_string())?;
        let mut buffer = vec![0; 64 << 10];
        loop {
            if let Some(ResponseHeader { end, is_error, .. }) = ResponseHeader::parse(&self.input) {
                let body = self.input[HEADER_BYTES..end].to_vec();
                self.input.drain(..end);
                let error = || String::from_utf8_lossy(&body).into_owned();
                return if is_error { Err(error()) } else { Ok(body) };
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err("the node closed the connection".to_owned()),
                Ok(read) => self.input.extend_from_slice(&buffer[..read]),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    pub(crate) fn run(&mut self, text: &str) -> Vec<u8> {
        self.request(&query(text, 1, 5000, None)).unwrap()
    }

    pub(crate) fn prepare(&mut self, text: &str) -> Vec<u8> {
        let mut body = u32::try_from(text.len()).unwrap().to_be_bytes().to_vec();
        body.extend_from_slice(text.as_bytes());
        let response = self.request(&frame(OPCODE_PREPARE, 1, &body)).unwrap();
        let length = usize::from(u16::from_be_bytes([response[4], response[5]]));
        response[6..6 + length].to_vec()
    }
}

/// Extracts the paging state from a result page, if more pages follow.
pub(crate) fn paging_state(page: &[u8]) -> Option<Vec<u8>> {
    let int = |offset: usize| u32::from_be_bytes(page[offset..offset + 4].try_into().unwrap());
    let has_more = int(4) & 0x02 != 0;
    has_more.then(|| page[16..16 + int(12) as usize].to_vec())
}

/// Latencies of fixed-rate point reads from two connections.
pub(crate) struct Probe {
    pub(crate) latencies: Vec<Duration>,
    pub(crate) errors: usize,
}

impl Probe {
    /// Sends a read every `interval` for `seconds`. A read delayed by its predecessor is measured
    /// from its scheduled time, to avoid coordinated omission.
    pub(crate) fn run(
        address: SocketAddr,
        select: &str,
        keys: u64,
        interval: Duration,
        seconds: f64,
    ) -> Probe {
        let run = |connection: u64| {
            let mut client = Client::open(address);
            let id = client.prepare(select);
            let mut probe = Probe { latencies: Vec::new(), errors: 0 };
            let start = Instant::now();
            let mut last_response = start;
            for number in 0.. {
                let due = start + interval * number;
                if due.duration_since(start).as_secs_f64() >= seconds {
                    break;
                }
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let since = if last_response > due { due } else { Instant::now() };
                let key = (u64::from(number) * 7919 + connection) % keys;
                let result = client.request(&execute(&id, 1, &[&key.to_be_bytes()]));
                last_response = Instant::now();
                probe.latencies.push(last_response - since);
                if result.is_err() {
                    probe.errors += 1;
                    client = Client::open(address);
                }
            }
            probe
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..2).map(|number| scope.spawn(move || run(number))).collect();
            let mut merged = Probe { latencies: Vec::new(), errors: 0 };
            for thread in threads {
                let partial = thread.join().unwrap();
                merged.latencies.extend(partial.latencies);
                merged.errors += partial.errors;
            }
            merged.latencies.sort_unstable();
            merged
        })
    }

    /// Returns the latency at `quantile`, in milliseconds.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        let last = self.latencies.len() - 1;
        self.latencies[(last as f64 * quantile) as usize].as_secs_f64() * 1e3
    }
}

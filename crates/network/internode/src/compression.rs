//! Compression of the frames of one connection.
//!
//! A frame often holds a single small message, which has little redundancy of its own. So each
//! direction of a connection is one Zstandard stream (RFC 8878), flushed at the end of every frame.
//! A stream needs memory. Once that is used up, and with releases that have no streams, a connection
//! compresses each large frame separately with LZ4.

use std::io;

use helenus_platform::memory::MemoryPermit;
use helenus_platform::stretch;
use zstd::stream::raw::{CParameter, DParameter, Decoder, Encoder, InBuffer, Operation, OutBuffer};
use zstd::zstd_safe::ParamSwitch;

use super::traffic::Location;

/// The memory of a connection's two streams.
pub(super) const STREAM_MEMORY_BYTES: usize = 640 << 10;
/// A stream refers to at most this power of two of its earlier bytes.
const WINDOW_LOG: u32 = 16;
const PARAMETERS: [CParameter; 6] = [
    CParameter::CompressionLevel(1),
    CParameter::WindowLog(WINDOW_LOG),
    CParameter::HashLog(13),
    CParameter::MinMatch(6),
    // A Huffman table for each small block triples the CPU time, and saves a tenth of the bytes.
    CParameter::LiteralCompressionMode(ParamSwitch::Disable),
    CParameter::MaxBlockSize(16 << 10),
];
/// LZ4 does not pay for shorter bodies.
const LZ4_BYTES_MIN: usize = 512;
/// The saving is judged after this many bytes.
const TRIAL_BYTES: usize = 4 << 10;
/// After a trial that saved less than a quarter, this multiple of its bytes is sent as it is.
const SKIP_FACTOR: usize = 24;
const SKIP_BYTES_MAX: usize = 8 << 20;
/// A body of this size takes milliseconds, which the thread's other connections must not wait for.
const LONG_BODY_BYTES: usize = 2 << 20;

/// The peers with which a node compresses its traffic. Both nodes must agree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CompressionScope {
    /// No peer.
    None,
    /// Those in other data centers.
    DataCenter,
    /// Those in other racks or data centers.
    #[default]
    Rack,
    /// All peers.
    All,
}

impl CompressionScope {
    /// Returns whether it includes the link between two nodes.
    pub(super) fn includes(self, local: &Location, peer: &Location) -> bool {
        match self {
            CompressionScope::None => false,
            CompressionScope::DataCenter => local.data_center != peer.data_center,
            CompressionScope::Rack => local != peer,
            CompressionScope::All => true,
        }
    }
}

/// The codecs that a node offers or accepts in the handshake.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Codecs {
    /// An LZ4 block per frame.
    pub lz4: bool,
    /// A Zstandard stream per direction.
    pub zstd: bool,
}

impl Codecs {
    pub(super) fn common(self, other: Codecs) -> Codecs {
        Codecs { lz4: self.lz4 && other.lz4, zstd: self.zstd && other.zstd }
    }
}

/// The codecs of one connection, with the memory for its streams.
#[derive(Debug, Default)]
pub(super) struct Compression {
    pub(super) codecs: Codecs,
    pub(super) memory: Option<MemoryPermit>,
}

impl Compression {
    /// Gives up the codecs that the peer lacks.
    pub(super) fn restrict(&mut self, peer: Codecs) {
        self.codecs = self.codecs.common(peer);
        self.memory.take_if(|_| !self.codecs.zstd);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.codecs != Codecs::default()
    }
}

/// The encoding of a compressed body. The value is its flag in the frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Codec {
    Lz4 = 1,
    Zstd = 2,
}

/// Returns the most that a body of `bytes` can take in a stream, which must send it in any case.
pub(super) fn stream_bytes_max(bytes: usize) -> usize {
    bytes.saturating_add(bytes / 256).saturating_add(64)
}

/// Compresses the bodies that a connection sends, as long as that pays.
#[derive(Default)]
pub(super) struct Compressor {
    codecs: Codecs,
    stream: Option<Encoder<'static>>,
    trial_bytes: usize,
    trial_stored_bytes: usize,
    bytes_to_skip: usize,
}

impl Compressor {
    pub(super) fn new(codecs: Codecs) -> Compressor {
        Compressor { codecs, ..Compressor::default() }
    }

    /// Returns the bytes that the caller must send in place of `body`, if any.
    #[inline]
    pub(super) fn compress(&mut self, body: &[u8]) -> Option<(Codec, Vec<u8>)> {
        if !(self.codecs.zstd || self.codecs.lz4 && body.len() >= LZ4_BYTES_MIN) {
            return None;
        }
        if self.bytes_to_skip > 0 {
            self.bytes_to_skip = self.bytes_to_skip.saturating_sub(body.len());
            return None;
        }
        if body.len() >= LONG_BODY_BYTES {
            stretch::leave();
        }
        let (codec, stored) = match self.codecs.zstd.then(|| self.append_to_stream(body)) {
            Some(Ok(stored)) => (Codec::Zstd, stored),
            Some(Err(error)) => {
                // The peer has seen no part of this body, so later ones can do without the stream.
                tracing::warn!(%error, "an internode connection stops compressing");
                *self = Compressor::default();
                return None;
            }
            None => (Codec::Lz4, lz4_flex::block::compress(body)),
        };
        self.record_saving(body.len(), stored.len());
        (codec == Codec::Zstd || stored.len() < body.len()).then_some((codec, stored))
    }

    fn record_saving(&mut self, bytes: usize, stored_bytes: usize) {
        self.trial_bytes += bytes;
        self.trial_stored_bytes += stored_bytes;
        if self.trial_bytes < TRIAL_BYTES {
            return;
        }
        if self.trial_stored_bytes > self.trial_bytes / 4 * 3 {
            self.bytes_to_skip = SKIP_BYTES_MAX.min(self.trial_bytes * SKIP_FACTOR);
        }
        self.trial_bytes = 0;
        self.trial_stored_bytes = 0;
    }

    fn append_to_stream(&mut self, body: &[u8]) -> io::Result<Vec<u8>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            unopened => unopened.insert(new_encoder()?),
        };
        let mut stored = Vec::with_capacity(stream_bytes_max(body.len()));
        let mut input = InBuffer::around(body);
        let mut output = OutBuffer::around(&mut stored);
        stream.run(&mut input, &mut output)?;
        if input.pos() < body.len() || stream.flush(&mut output)? > 0 {
            return Err(io::Error::other("a body grew beyond its bound"));
        }
        Ok(stored)
    }
}

fn new_encoder() -> io::Result<Encoder<'static>> {
    let mut encoder = Encoder::new(0)?;
    for parameter in PARAMETERS {
        encoder.set_parameter(parameter)?;
    }
    Ok(encoder)
}

/// Decompresses the bodies that a connection receives.
#[derive(Default)]
pub(super) struct Decompressor {
    /// Present if the peer may send a stream.
    memory: Option<MemoryPermit>,
    stream: Option<Decoder<'static>>,
}

impl Decompressor {
    pub(super) fn new(compression: Compression) -> Decompressor {
        Decompressor { memory: compression.memory, stream: None }
    }

    /// Returns the body, or `None` unless `stored` expands to exactly `len` bytes. It never
    /// produces more than one byte beyond them.
    pub(super) fn decompress(
        &mut self,
        codec: Codec,
        stored: &[u8],
        len: usize,
    ) -> Option<Vec<u8>> {
        if len >= LONG_BODY_BYTES {
            stretch::leave();
        }
        let mut body = vec![0; len + 1];
        let written = match codec {
            Codec::Lz4 => lz4_flex::block::decompress_into(stored, &mut body).ok()?,
            Codec::Zstd => self.read_from_stream(stored, &mut body).ok()?,
        };
        body.truncate(len);
        (written == len).then_some(body)
    }

    fn read_from_stream(&mut self, stored: &[u8], body: &mut [u8]) -> io::Result<usize> {
        if self.memory.is_none() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            unopened => {
                let mut decoder = Decoder::new()?;
                decoder.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
                unopened.insert(decoder)
            }
        };
        let status = stream.run_on_buffers(stored, body)?;
        // Zero remaining bytes would mean that the stream has ended.
        if status.bytes_read < stored.len() || status.remaining == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(status.bytes_written)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use helenus_platform::memory::MemoryPool;
    use helenus_platform::random::{Random, SeededRandom};
    use zstd::zstd_safe::{CCtx, DCtx};

    use super::*;

    pub(crate) const ALL_CODECS: Codecs = Codecs { lz4: true, zstd: true };

    pub(crate) fn stream_decompressor() -> Decompressor {
        let memory = Some(MemoryPool::new(0).empty_permit());
        Decompressor::new(Compression { codecs: ALL_CODECS, memory })
    }

    fn row(random: &SeededRandom) -> Vec<u8> {
        let id = random.next_u64();
        format!(r#"{{"event": "page_view", "user": {id}, "agent": "Mozilla/5.0 (X11; Linux)"}}"#)
            .into()
    }

    #[test]
    fn small_messages_shrink_except_while_they_are_random() {
        let random = SeededRandom::new(1);
        let mut compressor = Compressor::new(ALL_CODECS);
        let mut decompressor = stream_decompressor();
        for is_random in [false, true, false] {
            let (mut bytes, mut sent, mut compressed) = (0, 0, 0);
            for _ in 0..20_000 {
                let mut body = row(&random);
                if is_random {
                    random.fill(&mut body);
                }
                bytes += body.len();
                let Some((codec, stored)) = compressor.compress(&body) else {
                    sent += body.len();
                    continue;
                };
                sent += stored.len();
                compressed += body.len();
                assert_eq!(decompressor.decompress(codec, &stored, body.len()), Some(body));
            }
            assert!(if is_random { compressed < bytes / 20 } else { sent < bytes / 2 }, "{sent}");
        }
    }

    #[test]
    fn stream_cannot_exceed_its_declared_length_or_window() {
        let (_, bomb) = Compressor::new(ALL_CODECS).compress(&vec![0; 1 << 20]).unwrap();
        assert!(stream_decompressor().decompress(Codec::Zstd, &bomb, 1 << 20).is_some());
        for len in [1, (1 << 20) - 1, (1 << 20) + 1] {
            assert_eq!(stream_decompressor().decompress(Codec::Zstd, &bomb, len), None);
        }
        assert_eq!(Decompressor::default().decompress(Codec::Zstd, &bomb, 1 << 20), None);

        let mut compressor = Compressor::new(ALL_CODECS);
        compressor.stream = Some(Encoder::new(1).unwrap());
        let (_, wide) = compressor.compress(b"a stream with a large window").unwrap();
        assert_eq!(stream_decompressor().decompress(Codec::Zstd, &wide, 28), None);
    }

    #[test]
    fn streams_fit_their_permit() {
        let mut body = vec![0; 1 << 20];
        SeededRandom::new(1).fill(&mut body);
        let (_, stored) = Compressor::new(ALL_CODECS).compress(&body).unwrap();
        let mut decoder = DCtx::create();
        let mut output = OutBuffer::around(body.as_mut_slice());
        decoder.decompress_stream(&mut output, &mut InBuffer::around(&stored)).unwrap();

        let mut encoder = CCtx::create();
        for parameter in PARAMETERS {
            encoder.set_parameter(parameter).unwrap();
        }
        let mut output = vec![0; 2 << 20];
        let mut output = OutBuffer::around(output.as_mut_slice());
        encoder.compress_stream(&mut output, &mut InBuffer::around(&body)).unwrap();
        let bytes = encoder.sizeof() + decoder.sizeof();
        assert!((STREAM_MEMORY_BYTES / 2..STREAM_MEMORY_BYTES).contains(&bytes), "{bytes}");
    }
}

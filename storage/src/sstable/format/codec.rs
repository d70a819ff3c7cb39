//! Block compression: codec tags, compression, decompression and expansion limits.
//!
//! ```text
//! 0  none      uncompressed
//! 1  LZ4       block format
//! 2  Snappy    raw format, which repeats the uncompressed length as a prefix
//! 3  deflate   RFC 1951, without zlib's header
//! 4  Zstandard one frame, RFC 8878
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cell::RefCell;

use miniz_oxide::deflate::core::{
    CompressorOxide, TDEFLFlush, TDEFLStatus, compress, create_comp_flags_from_zip_params,
};
use miniz_oxide::inflate::decompress_slice_iter_to_slice;
use zstd::bulk;
use zstd::zstd_safe::{CParameter, DCtx, DDict, ResetDirective};

use crate::error::{Error, Result};
use crate::options::Compression;

/// The zlib default, balancing speed and size.
const DEFLATE_LEVEL: i32 = 6;

/// Returns the on-disk tag of a codec.
pub(crate) fn compression_tag(compression: Compression) -> u8 {
    match compression {
        Compression::None => 0,
        Compression::Lz4 => 1,
        Compression::Snappy => 2,
        Compression::Deflate => 3,
        Compression::Zstd => 4,
    }
}

/// Returns the codec for an on-disk tag.
pub(crate) fn compression_from_tag(tag: u8) -> Option<Compression> {
    match tag {
        0 => Some(Compression::None),
        1 => Some(Compression::Lz4),
        2 => Some(Compression::Snappy),
        3 => Some(Compression::Deflate),
        4 => Some(Compression::Zstd),
        _ => None,
    }
}

/// Returns the maximum decompressed size of `stored` bytes, so that impossible lengths are rejected
/// before allocating.
pub(crate) fn max_decompressed_len(compression: Compression, stored: usize) -> usize {
    let ratio = match compression {
        Compression::None => 1,
        // One length byte encodes at most 255 bytes.
        Compression::Lz4 => 255,
        // A match of up to 64 bytes takes three bytes.
        Compression::Snappy => 22,
        // A match of up to 258 bytes takes two bits.
        Compression::Deflate => 1032,
        // A run-length block of up to 128 KiB takes four bytes.
        Compression::Zstd => 32 << 10,
    };
    stored.saturating_mul(ratio)
}

/// A reusable block compressor.
#[derive(Default)]
pub(crate) struct Compressor {
    compression: Compression,
    /// Minimum ratio of uncompressed to compressed size.
    ratio_min: f64,
    state: State,
}

#[derive(Default)]
enum State {
    #[default]
    Stateless,
    Snappy(Box<snap::raw::Encoder>),
    Deflate(Box<CompressorOxide>),
    Zstd(Box<bulk::Compressor<'static>>),
}

impl Compressor {
    /// Creates a compressor. `level` applies only to Zstandard. A block is stored uncompressed
    /// unless compression saves more than 1/16 of its size and achieves a ratio above `ratio_min`.
    pub(crate) fn new(compression: Compression, level: i32, ratio_min: f64) -> Result<Compressor> {
        let state = match compression {
            Compression::None | Compression::Lz4 => State::Stateless,
            Compression::Snappy => State::Snappy(Box::new(snap::raw::Encoder::new())),
            Compression::Deflate => {
                let flags = create_comp_flags_from_zip_params(DEFLATE_LEVEL, 0, 0);
                State::Deflate(Box::new(CompressorOxide::new(flags)))
            }
            Compression::Zstd => {
                let encoder = bulk::Compressor::new(level);
                let message = format!("initializing Zstandard at level {level}");
                State::Zstd(Box::new(encoder.map_err(|e| Error::invalid(message).caused_by(e))?))
            }
        };
        Ok(Compressor { compression, ratio_min, state })
    }

    /// Makes a Zstandard compressor use `dictionary` from now on.
    pub(super) fn set_dictionary(&mut self, level: i32, dictionary: &[u8]) -> Result<()> {
        let State::Zstd(encoder) = &mut self.state else {
            return Err(Error::invalid("only Zstandard takes a dictionary"));
        };
        let error = |cause| Error::invalid("loading a Zstandard dictionary").caused_by(cause);
        encoder.set_dictionary(level, dictionary).map_err(error)?;
        encoder.set_parameter(CParameter::DictIdFlag(false)).map_err(error)
    }

    /// Overrides parameters that a Zstandard compressor would derive from its level.
    pub(super) fn set_parameters(&mut self, parameters: &[CParameter]) -> Result<()> {
        let State::Zstd(encoder) = &mut self.state else {
            return Err(Error::invalid("only Zstandard takes parameters"));
        };
        for parameter in parameters {
            let result = encoder.set_parameter(*parameter);
            result.map_err(|cause| Error::invalid("configuring Zstandard").caused_by(cause))?;
        }
        Ok(())
    }

    /// Appends the compressed content and returns the codec used. Appends nothing and returns
    /// `Compression::None` if the savings are too small.
    pub(crate) fn append_compressed(&mut self, out: &mut Vec<u8>, content: &[u8]) -> Compression {
        if self.compression == Compression::None || content.is_empty() {
            return Compression::None;
        }
        let start = out.len();
        let max_len = (content.len() - content.len() / 16)
            .min((content.len() as f64 / self.ratio_min.max(1.0)) as usize);
        out.resize(start + self.buffer_len(content.len(), max_len), 0);
        let length = self.compress(content, out.get_mut(start..).unwrap_or_default());
        let length = length.filter(|length| *length < max_len);
        out.truncate(start + length.unwrap_or(0));
        if length.is_some() { self.compression } else { Compression::None }
    }

    /// Returns the output buffer size. LZ4 and Snappy require space for the worst case.
    fn buffer_len(&self, content: usize, max_len: usize) -> usize {
        match self.compression {
            Compression::None => 0,
            Compression::Lz4 => lz4_flex::block::get_maximum_output_size(content),
            Compression::Snappy => snap::raw::max_compress_len(content),
            Compression::Deflate | Compression::Zstd => max_len,
        }
    }

    /// Returns the compressed length, or `None` if the output does not fit in `buffer`.
    fn compress(&mut self, content: &[u8], buffer: &mut [u8]) -> Option<usize> {
        match &mut self.state {
            State::Stateless => lz4_flex::block::compress_into(content, buffer).ok(),
            State::Snappy(encoder) => encoder.compress(content, buffer).ok(),
            State::Deflate(encoder) => {
                encoder.reset();
                let (status, _, length) = compress(encoder, content, buffer, TDEFLFlush::Finish);
                (status == TDEFLStatus::Done).then_some(length)
            }
            State::Zstd(encoder) => {
                let length = encoder.compress_to_buffer(content, buffer).ok();
                if length.is_none() {
                    // In an unfinished frame, the encoder rejects dictionaries and parameters.
                    encoder.context_mut().reset(ResetDirective::SessionOnly).ok()?;
                }
                length
            }
        }
    }
}

thread_local! {
    /// Reused, because its tables (about 100 KB) are too large to allocate per block.
    static ZSTD: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

fn with_zstd(run: impl FnOnce(&mut DCtx<'static>) -> Option<usize>) -> Option<usize> {
    ZSTD.with_borrow_mut(|decoder| {
        if decoder.is_none() {
            *decoder = DCtx::try_create();
        }
        run(decoder.as_mut()?)
    })
}

/// Like [`decompress`], for Zstandard with a dictionary.
pub(super) fn decompress_with_dictionary(
    dictionary: &DDict<'_>,
    stored: &[u8],
    content: &mut [u8],
) -> bool {
    let length =
        with_zstd(|decoder| decoder.decompress_using_ddict(content, stored, dictionary).ok());
    length == Some(content.len())
}

/// Decompresses `stored` into `content`. Returns `false` if the input is invalid or does not fill
/// `content` exactly.
pub(super) fn decompress(compression: Compression, stored: &[u8], content: &mut [u8]) -> bool {
    let expected = content.len();
    let length = match compression {
        Compression::None => {
            let fits = stored.len() == expected;
            if fits {
                content.copy_from_slice(stored);
            }
            return fits;
        }
        Compression::Lz4 => lz4_flex::block::decompress_into(stored, content).ok(),
        Compression::Snappy => snap::raw::Decoder::new().decompress(stored, content).ok(),
        Compression::Deflate => {
            let pieces = std::iter::once(stored);
            decompress_slice_iter_to_slice(content, pieces, false, true).ok()
        }
        Compression::Zstd => with_zstd(|decoder| decoder.decompress(content, stored).ok()),
    };
    length == Some(expected)
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    /// Generates compressible text.
    fn text(seed: u64, length: usize) -> Vec<u8> {
        let random = SeededRandom::new(seed);
        let word = |_| b"Troy Priam Helenus Cassandra ".get(random.below(20) as usize..).unwrap();
        (0..).flat_map(word).copied().take(length).collect()
    }

    #[test]
    fn codec_tags_are_stable() {
        assert_eq!(Compression::ALL.map(compression_tag), [0, 1, 2, 3, 4]);
        assert!(
            Compression::ALL.iter().all(|c| compression_from_tag(compression_tag(*c)) == Some(*c))
        );
        assert_eq!(compression_from_tag(5), None);
    }

    #[test]
    fn compressor_is_reusable_across_blocks() {
        for compression in Compression::ALL.into_iter().skip(1) {
            let mut compressor = Compressor::new(compression, 3, 0.0).unwrap();
            for (seed, length) in [(1, 16 << 10), (2, 70), (3, 300 << 10), (4, 1000)] {
                let content = text(seed, length);
                let mut out = vec![9; 3];
                assert_eq!(compressor.append_compressed(&mut out, &content), compression);
                let stored = &out[3..];
                assert!(stored.len() < length * 9 / 10, "{compression:?}: {}", stored.len());
                let mut decoded = vec![0; length];
                assert!(decompress(compression, stored, &mut decoded));
                assert!(decoded == content);
                for wrong_length in [length - 1, length + 1] {
                    assert!(!decompress(compression, stored, &mut vec![0; wrong_length]));
                }
            }
            let mut random_bytes = vec![0; 5000];
            SeededRandom::new(1).fill(&mut random_bytes);
            let mut out = Vec::new();
            assert_eq!(compressor.append_compressed(&mut out, &random_bytes), Compression::None);
            assert!(out.is_empty());
        }
    }

    #[test]
    fn dictionary_is_accepted_after_content_that_does_not_compress() {
        let mut compressor = Compressor::new(Compression::Zstd, 1, 0.0).unwrap();
        let mut random_bytes = vec![0; 5000];
        SeededRandom::new(1).fill(&mut random_bytes);
        assert_eq!(compressor.append_compressed(&mut Vec::new(), &random_bytes), Compression::None);
        compressor.set_dictionary(1, &text(1, 1000)).unwrap();
    }

    #[test]
    fn repeated_byte_stays_within_expansion_limit() {
        for compression in Compression::ALL.into_iter().skip(1) {
            let content = vec![7; 8 << 20];
            let mut out = Vec::new();
            Compressor::new(compression, 19, 0.0).unwrap().append_compressed(&mut out, &content);
            let bound = max_decompressed_len(compression, out.len());
            assert!(content.len() <= bound, "{compression:?}: {} bytes", out.len());
        }
    }

    #[test]
    fn content_below_min_ratio_is_not_compressed() {
        let content = text(1, 16 << 10);
        for (ratio, expected) in [(1.1, Compression::Zstd), (1000.0, Compression::None)] {
            let mut compressor = Compressor::new(Compression::Zstd, 3, ratio).unwrap();
            assert_eq!(compressor.append_compressed(&mut Vec::new(), &content), expected);
        }
    }

    #[test]
    fn higher_level_compresses_better() {
        let compressed_len = |level| {
            let mut out = Vec::new();
            let mut compressor = Compressor::new(Compression::Zstd, level, 0.0).unwrap();
            compressor.append_compressed(&mut out, &text(1, 256 << 10));
            out.len()
        };
        assert!(compressed_len(19) < compressed_len(-50));
    }
}

//! `CompressionInfo.db`: the codec, its dictionary and the offsets of the chunks.

use std::collections::BTreeMap;

use miniz_oxide::inflate::decompress_slice_iter_to_slice;

use super::component::Component;
use super::{COMPRESSION_INFO, REWRITE, Result, Version};
use crate::error::SsTableError;

/// ScyllaDB's dictionary is in the options whose names are this prefix and a number.
const DICTIONARY_OPTION_PREFIX: &[u8] = b".dictionary.";
/// The dictionaries of Cassandra and ScyllaDB have about 100 KiB by default.
const DICTIONARY_BYTES_MAX: usize = 64 << 20;
/// An option holds less than 64 KiB.
const DICTIONARY_PARTS_MAX: usize = DICTIONARY_BYTES_MAX >> 16;
/// The only kind of dictionary in Cassandra 6.
const ZSTD_DICTIONARY: u8 = 0;

pub(super) struct CompressionInfo {
    pub(super) codec: Codec,
    /// The uncompressed size of a chunk.
    pub(super) chunk_bytes: usize,
    /// The uncompressed size of `Data.db`.
    pub(super) total_bytes: u64,
    /// A chunk of at least this size is not compressed.
    pub(super) raw_bytes_min: usize,
    /// The offsets of the chunks after the next one.
    pub(super) offsets: Component,
}

fn invalid(what: &str) -> SsTableError {
    SsTableError::corrupt(format!("{COMPRESSION_INFO} has {what}"))
}

fn unsupported(compressor: &str) -> SsTableError {
    SsTableError::Unsupported(format!(
        "it is compressed with {compressor}; on the source, alter the table's compression to \
         LZ4Compressor, {REWRITE}"
    ))
}

impl CompressionInfo {
    pub(super) fn read(mut file: Component, version: Version) -> Result<CompressionInfo> {
        let class = String::from_utf8_lossy(file.short_bytes()?).into_owned();
        let mut dictionary = read_options(&mut file)?;
        let chunk_bytes = file.u32()? as usize;
        let raw_bytes_min = if version >= Version::V4 { file.u32()? as usize } else { usize::MAX };
        let total_bytes = file.u64()?;
        let chunk_count = file.u32()?;
        let mut trailer = file.split_off(u64::from(chunk_count) * 8)?;
        // In its compatibility modes, Cassandra 6 also appends a dictionary to older formats.
        if trailer.remaining() > 0 && class.ends_with("DictionaryCompressor") {
            dictionary = read_trailing_dictionary(&mut trailer)?;
        }
        let codec = Codec::new(&class, dictionary)?;
        if trailer.remaining() > 0 || (chunk_count > 0 && file.u64()? != 0) {
            return Err(invalid("invalid offsets"));
        }
        Ok(CompressionInfo { codec, chunk_bytes, total_bytes, raw_bytes_min, offsets: file })
    }
}

/// Returns ScyllaDB's dictionary, which may be empty. No other option affects decompression.
fn read_options(file: &mut Component) -> Result<Vec<u8>> {
    let misnumbered = || invalid("a dictionary with missing or misnumbered parts");
    let mut parts = BTreeMap::new();
    for _ in 0..file.u32()? {
        let name = file.short_bytes()?.to_vec();
        let value = file.short_bytes()?;
        let Some(digits) = name.strip_prefix(DICTIONARY_OPTION_PREFIX) else { continue };
        let number: usize = String::from_utf8_lossy(digits).parse().map_err(|_| misnumbered())?;
        if number >= DICTIONARY_PARTS_MAX || parts.insert(number, value.to_vec()).is_some() {
            return Err(misnumbered());
        }
    }
    if parts.keys().copied().ne(0..parts.len()) {
        return Err(misnumbered());
    }
    Ok(parts.into_values().flatten().collect())
}

/// Reads and verifies Cassandra's dictionary.
fn read_trailing_dictionary(file: &mut Component) -> Result<Vec<u8>> {
    if file.read(1)? != [ZSTD_DICTIONARY] {
        return Err(unsupported("an unknown kind of dictionary"));
    }
    let id = file.u64()?;
    let length = file.u32()? as usize;
    if length > DICTIONARY_BYTES_MAX {
        return Err(unsupported(&format!("a dictionary of {length} bytes")));
    }
    let dictionary = file.read(length)?.to_vec();
    let covered: [&[u8]; 3] = [&[ZSTD_DICTIONARY], &id.to_le_bytes(), &dictionary];
    let checksum = covered.into_iter().fold(0, crc32c::crc32c_append);
    // A fuzzer cannot guess a checksum.
    if file.u32()? != checksum && !cfg!(fuzzing) {
        return Err(invalid("a dictionary that fails its checksum"));
    }
    Ok(dictionary)
}

pub(super) enum Codec {
    Lz4 { dictionary: Vec<u8> },
    Snappy,
    Deflate,
    Zstd(zstd::bulk::Decompressor<'static>),
    Noop,
}

impl Codec {
    /// `dictionary` is empty until the source has trained one.
    fn new(class: &str, dictionary: Vec<u8>) -> Result<Codec> {
        Ok(match class.rsplit('.').next() {
            Some("LZ4Compressor" | "LZ4WithDictsCompressor") => Codec::Lz4 { dictionary },
            Some("SnappyCompressor") => Codec::Snappy,
            Some("DeflateCompressor") => Codec::Deflate,
            Some("ZstdCompressor" | "ZstdDictionaryCompressor" | "ZstdWithDictsCompressor") => {
                let decoder = zstd::bulk::Decompressor::with_dictionary(&dictionary);
                Codec::Zstd(decoder.map_err(|_| invalid("an invalid dictionary"))?)
            }
            Some("NoopCompressor") => Codec::Noop,
            _ => return Err(unsupported(&class.escape_debug().take(200).collect::<String>())),
        })
    }

    /// Returns the decompressed size, or `None` if `stored` is malformed or exceeds `out`.
    pub(super) fn decompress(&mut self, stored: &[u8], out: &mut [u8]) -> Option<usize> {
        if stored.is_empty() {
            return Some(0);
        }
        match self {
            // The block follows its decompressed size.
            Codec::Lz4 { dictionary } => {
                lz4_flex::block::decompress_into_with_dict(stored.get(4..)?, out, dictionary).ok()
            }
            Codec::Snappy => snap::raw::Decoder::new().decompress(stored, out).ok(),
            Codec::Deflate => {
                decompress_slice_iter_to_slice(out, std::iter::once(stored), true, false).ok()
            }
            Codec::Zstd(decoder) => decoder.decompress_to_buffer(stored, out).ok(),
            Codec::Noop => {
                out.get_mut(..stored.len())?.copy_from_slice(stored);
                Some(stored.len())
            }
        }
    }
}

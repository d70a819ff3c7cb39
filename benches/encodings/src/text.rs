//! The general codecs, which compress the concatenated values of one column.

use std::cell::RefCell;

use zstd::bulk::{Compressor, Decompressor};

const DICTIONARY_BYTES: usize = 32 << 10;
/// A dictionary is trained on the first this many bytes of a file.
const SAMPLE_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq)]
pub enum CodecKind {
    Lz4,
    Lz4Dictionary,
    Zstd,
    ZstdDictionary,
    Fsst,
}

pub enum Codec {
    Lz4(Vec<u8>),
    Zstd(RefCell<Compressor<'static>>, RefCell<Decompressor<'static>>),
    Fsst(Box<fsst::Compressor>),
}

impl Codec {
    /// Returns the codec for a file whose first `values` are given, and its dictionary's size.
    pub fn train(kind: CodecKind, values: &[&[u8]]) -> (Codec, usize) {
        let mut samples = Vec::new();
        let mut sample_bytes = 0;
        for value in values {
            if sample_bytes < SAMPLE_BYTES {
                samples.push(*value);
                sample_bytes += value.len();
            }
        }
        let has_samples = sample_bytes >= SAMPLE_BYTES;
        let dictionary = match kind {
            CodecKind::Fsst => {
                let compressor = fsst::Compressor::train(&samples);
                let table_bytes = compressor.symbol_table().len() * 9;
                return (Codec::Fsst(Box::new(compressor)), table_bytes);
            }
            CodecKind::Lz4Dictionary | CodecKind::ZstdDictionary if has_samples => {
                zstd::dict::from_samples(&samples, DICTIONARY_BYTES).unwrap()
            }
            _ => Vec::new(),
        };
        let dictionary_bytes = dictionary.len();
        if matches!(kind, CodecKind::Lz4 | CodecKind::Lz4Dictionary) {
            return (Codec::Lz4(dictionary), dictionary_bytes);
        }
        let compressor = Compressor::with_dictionary(1, &dictionary).unwrap();
        let decompressor = Decompressor::with_dictionary(&dictionary).unwrap();
        (Codec::Zstd(compressor.into(), decompressor.into()), dictionary_bytes)
    }

    pub fn compress(&self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Codec::Lz4(dictionary) if dictionary.is_empty() => lz4_flex::block::compress(bytes),
            Codec::Lz4(dictionary) => lz4_flex::block::compress_with_dict(bytes, dictionary),
            Codec::Zstd(compressor, _) => compressor.borrow_mut().compress(bytes).unwrap(),
            Codec::Fsst(compressor) => compressor.compress(bytes),
        }
    }

    pub fn decompress(&self, bytes: &[u8], len: usize) -> Vec<u8> {
        match self {
            Codec::Lz4(dictionary) if dictionary.is_empty() => {
                lz4_flex::block::decompress(bytes, len).unwrap()
            }
            Codec::Lz4(dictionary) => {
                lz4_flex::block::decompress_with_dict(bytes, len, dictionary).unwrap()
            }
            Codec::Zstd(_, decompressor) => {
                decompressor.borrow_mut().decompress(bytes, len).unwrap()
            }
            Codec::Fsst(compressor) => compressor.decompressor().decompress(bytes),
        }
    }
}

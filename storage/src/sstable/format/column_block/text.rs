//! Compresses the values of column blocks that no lighter encoding suits: with a general codec, or
//! with a table of [symbols](super::symbols) for each column in which that does better.
//!
//! ```text
//! text := u8 codec, as in `codec.rs`, or 0x0f for Zstandard with the file's dictionary
//!         varint stored length, bytes
//!
//! section `dictionary` := u8 0, varint length, a Zstandard dictionary or nothing; symbol tables
//!                       | a Zstandard dictionary alone, as release 0.10 wrote it
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};
use zstd::zstd_safe::{CParameter, DDict, DictAttachPref, ParamSwitch};

use super::super::codec::{
    Compressor, compression_from_tag, compression_tag, decompress, decompress_with_dictionary,
};
use super::symbols::SymbolTable;
use crate::error::Result;
use crate::model::{ColumnId, ColumnVector};
use crate::options::Compression;

const ZSTD_WITH_DICTIONARY: u8 = 0x0f;
/// Shorter text is never compressed.
const COMPRESSED_BYTES_MIN: usize = 64;
/// A call of Zstandard costs microseconds however short its input is. Unless the table has chosen
/// it, only text that fills this part of its block takes it, and other text takes LZ4.
const DEFAULT_ZSTD_DIVISOR: usize = 4;
const DEFAULT_ZSTD_LEVEL: i32 = 1;
/// Text that shrinks this much, such as JSON, has long matches, which a sparse search finds too.
/// That takes 30% less time and 6% more space. Prose would grow by 20%.
const SPARSE_SEARCH_RATIO_MIN: usize = 4;
/// The ratio is measured on this much text.
const RATIO_PROBE_BYTES: usize = 64 << 10;
/// Looks for a match at every third byte.
const SPARSE_SEARCH_LEVEL: i32 = -3;
const SPARSE_SEARCH_PARAMETERS: [CParameter; 5] = [
    CParameter::CompressionLevel(SPARSE_SEARCH_LEVEL),
    // A negative level would turn off Huffman coding, which halves hexadecimal identifiers.
    CParameter::LiteralCompressionMode(ParamSwitch::Enable),
    // The dictionary's tables would be copied for each input above 8 KiB.
    CParameter::ForceAttachDict(DictAttachPref::ForceAttach),
    // This table fits in the L1 cache.
    CParameter::HashLog(12),
    CParameter::MinMatch(7),
];
/// The size of a trained dictionary.
const DICTIONARY_BYTES: usize = 16 << 10;
/// The largest dictionary that is read.
const DICTIONARY_BYTES_MAX: usize = 1 << 20;
/// A dictionary is trained on this much text. With much less, the trainer prefers short fragments,
/// which compress JSON a third worse.
const SAMPLE_BYTES: usize = 96 << 10;
/// The trainer needs at least seven samples, so the text of a large block counts as several.
const SAMPLE_PIECE_BYTES: usize = SAMPLE_BYTES / 8;
/// Training takes tens of milliseconds, and the dictionary takes space. Only a file that has had this much
/// compressible text is likely to repay that.
const TRAINING_START_BYTES: usize = 1 << 20;

/// A column's symbols are trained on this much of its text.
const SYMBOL_SAMPLE_BYTES: usize = 24 << 10;
/// Each table takes about 200 KiB while its file is written.
const SYMBOL_COLUMNS_MAX: usize = 24;

/// A file's Zstandard dictionary and symbol tables, prepared for decompression.
pub(crate) struct Dictionary {
    zstd: Option<DDict<'static>>,
    symbol_tables: Vec<SymbolTable>,
}

impl std::fmt::Debug for Dictionary {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Dictionary")
    }
}

impl Dictionary {
    /// Reads the section `dictionary`.
    pub(crate) fn decode(section: &[u8]) -> Result<Dictionary, CodecError> {
        let error = CodecError { offset: 0, expected: "invalid dictionary" };
        if section.len() > DICTIONARY_BYTES_MAX {
            return Err(error);
        }
        let reader = &mut Reader::new(section);
        let zstd = match section.first() {
            Some(0) => reader.skip(1).and_then(|()| reader.bytes_varint(usize::MAX))?,
            _ => reader.bytes(section.len())?,
        };
        let zstd = if zstd.is_empty() { None } else { Some(DDict::try_create(zstd).ok_or(error)?) };
        let mut symbol_tables = Vec::new();
        while !reader.is_empty() && symbol_tables.len() <= usize::from(u8::MAX) {
            symbol_tables.push(SymbolTable::decode(reader)?);
        }
        Ok(Dictionary { zstd, symbol_tables })
    }

    pub(super) fn symbol_table(&self, index: u8) -> Option<&SymbolTable> {
        self.symbol_tables.get(usize::from(index))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.zstd.as_ref().map_or(0, DDict::sizeof) + size_of_val(self.symbol_tables.as_slice())
    }
}

/// The codec of one column's text.
enum ColumnCodec {
    /// The general codec has made `stored_bytes` of this sample.
    Undecided {
        sample: ColumnVector,
        stored_bytes: usize,
    },
    General,
    /// `ratio_max` is what the general codec has made of a byte of the sample.
    Symbols {
        table: u8,
        compressor: Box<fsst::Compressor>,
        ratio_max: f64,
    },
}

/// Values that have been compressed with a symbol table.
pub(super) struct SymbolCodes<'a> {
    pub(super) table: u8,
    pub(super) code_counts: &'a [i64],
    pub(super) codes: &'a [u8],
}

/// Compresses the text of one file, and trains its dictionary on the way.
#[derive(Default)]
pub(crate) struct TextCompressor {
    compressor: Compressor,
    level: i32,
    /// Set if the table has chosen no codec.
    short_text_compressor: Option<Compressor>,
    dictionary: Option<Arc<[u8]>>,
    /// `None` once no dictionary will be trained.
    samples: Option<Samples>,
    /// `None` once the search has been chosen, or if the table has chosen a codec.
    probe: Option<RatioProbe>,
    /// Whether any text has needed `dictionary`.
    is_dictionary_used: bool,
    /// Empty if the table has chosen a codec.
    columns: BTreeMap<ColumnId, ColumnCodec>,
    /// The encoded symbol tables, and their number.
    symbol_tables: Vec<u8>,
    symbol_table_count: u8,
    code_counts: Vec<i64>,
    /// Whether the current block needs the section `dictionary`.
    pub(super) has_used_dictionary: bool,
    /// The size of the current block as rows.
    block_bytes: usize,
    /// The text of the current block that any reader of its column must decode whole, and the output
    /// of Zstandard for it.
    pub(crate) general_bytes: usize,
    pub(crate) zstd_bytes: usize,
    text: Vec<u8>,
    compressed: Vec<u8>,
}

#[derive(Default)]
struct RatioProbe {
    input_bytes: usize,
    output_bytes: usize,
}

#[derive(Default)]
struct Samples {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
    seen_bytes: usize,
}

impl TextCompressor {
    /// Creates a compressor with the codec and level that a table has chosen, if any.
    pub(crate) fn new(
        choice: Option<(Compression, i32)>,
        ratio_min: f64,
    ) -> Result<TextCompressor> {
        let (compression, level) = choice.unwrap_or((Compression::Zstd, DEFAULT_ZSTD_LEVEL));
        let lz4 = Compressor::new(Compression::Lz4, 0, ratio_min)?;
        Ok(TextCompressor {
            compressor: Compressor::new(compression, level, ratio_min)?,
            level,
            short_text_compressor: choice.is_none().then_some(lz4),
            samples: (compression == Compression::Zstd).then(Samples::default),
            probe: choice.is_none().then(RatioProbe::default),
            ..TextCompressor::default()
        })
    }

    /// Returns the Zstandard dictionary, once some text has needed it.
    pub(crate) fn dictionary(&self) -> Option<&Arc<[u8]>> {
        self.dictionary.as_ref().filter(|_| self.is_dictionary_used)
    }

    /// Returns the section `dictionary` for the text so far.
    pub(crate) fn encode_section(&self) -> Vec<u8> {
        let mut section = vec![0];
        section.put_bytes_varint(self.dictionary().map_or(&[], |bytes| bytes));
        section.put_bytes(&self.symbol_tables);
        section
    }

    /// Compresses `values` with the symbols of their column, unless it has none or they do badly.
    pub(super) fn encode_with_symbols(
        &mut self,
        column: ColumnId,
        values: &[&[u8]],
    ) -> Option<SymbolCodes<'_>> {
        let ColumnCodec::Symbols { table, compressor, ratio_max } = self.columns.get(&column)?
        else {
            return None;
        };
        self.compressed.clear();
        self.code_counts.clear();
        let mut bytes = 0;
        for value in values {
            let codes = compressor.compress(value);
            bytes += value.len();
            self.code_counts.push(codes.len() as i64);
            self.compressed.extend_from_slice(&codes);
        }
        // The text has changed since the sample.
        if self.compressed.len() as f64 > bytes as f64 * ratio_max {
            return None;
        }
        self.has_used_dictionary = true;
        Some(SymbolCodes { table: *table, code_counts: &self.code_counts, codes: &self.compressed })
    }

    /// Records that the general codec has made `bytes` of a column's `values`. Once there are enough
    /// of them, gives the column a symbol table if that makes less.
    pub(super) fn sample(&mut self, column: ColumnId, values: &[&[u8]], bytes: usize) {
        if self.short_text_compressor.is_some() && self.columns.len() < SYMBOL_COLUMNS_MAX {
            let undecided =
                || ColumnCodec::Undecided { sample: Default::default(), stored_bytes: 0 };
            self.columns.entry(column).or_insert_with(undecided);
        }
        let Some(codec) = self.columns.get_mut(&column) else { return };
        let ColumnCodec::Undecided { sample, stored_bytes } = codec else { return };
        for value in values {
            sample.push(Some(value));
        }
        *stored_bytes += bytes;
        if sample.stored_bytes() < SYMBOL_SAMPLE_BYTES {
            return;
        }
        let ratio_max = *stored_bytes as f64 / sample.stored_bytes() as f64;
        let sample: Vec<&[u8]> = sample.iter().flatten().collect();
        let compressor = Box::new(fsst::Compressor::train(&sample));
        // Each value also needs about a byte for its length.
        let symbol_bytes: usize =
            sample.iter().map(|value| compressor.compress(value).len() + 1).sum();
        if symbol_bytes >= *stored_bytes {
            *codec = ColumnCodec::General;
            return;
        }
        SymbolTable::encode(&compressor, &mut self.symbol_tables);
        *codec = ColumnCodec::Symbols { table: self.symbol_table_count, compressor, ratio_max };
        self.symbol_table_count += 1;
    }

    /// Uses `dictionary` for all further text, instead of training one.
    pub(crate) fn set_dictionary(&mut self, dictionary: Arc<[u8]>) -> Result<()> {
        debug_assert!(self.dictionary.is_none(), "a file has one dictionary");
        self.compressor.set_dictionary(self.level, &dictionary)?;
        self.dictionary = Some(dictionary);
        self.samples = None;
        Ok(())
    }

    /// Chooses the search for matches, and trains the dictionary, once there was enough text.
    pub(crate) fn adapt(&mut self) -> Result<()> {
        self.choose_search_if_due()?;
        self.train_if_due()
    }

    fn choose_search_if_due(&mut self) -> Result<()> {
        let is_due = |probe: &mut RatioProbe| probe.input_bytes >= RATIO_PROBE_BYTES;
        let Some(probe) = self.probe.take_if(is_due) else { return Ok(()) };
        if probe.input_bytes < SPARSE_SEARCH_RATIO_MIN * probe.output_bytes {
            return Ok(());
        }
        self.level = SPARSE_SEARCH_LEVEL;
        self.compressor.set_parameters(&SPARSE_SEARCH_PARAMETERS)?;
        match &self.dictionary {
            // A loaded dictionary keeps the parameters with which it was first used.
            Some(dictionary) => self.compressor.set_dictionary(self.level, dictionary),
            None => Ok(()),
        }
    }

    fn train_if_due(&mut self) -> Result<()> {
        let is_due = |samples: &mut Samples| samples.seen_bytes >= TRAINING_START_BYTES;
        let Some(samples) = self.samples.take_if(is_due) else { return Ok(()) };
        match zstd::dict::from_continuous(&samples.bytes, &samples.lengths, DICTIONARY_BYTES) {
            Ok(dictionary) => self.set_dictionary(dictionary.into()),
            // The samples are too few, or have nothing in common.
            Err(_) => Ok(()),
        }
    }

    pub(super) fn begin_block(&mut self, block_bytes: usize) {
        self.block_bytes = block_bytes;
        self.general_bytes = 0;
        self.zstd_bytes = 0;
        self.has_used_dictionary = false;
    }

    /// Appends the concatenation of `values`.
    pub(super) fn append(&mut self, values: &[&[u8]], out: &mut Vec<u8>) {
        let TextCompressor { text, compressed, .. } = self;
        text.clear();
        for value in values {
            text.extend_from_slice(value);
        }
        compressed.clear();
        let compression = match &mut self.short_text_compressor {
            _ if text.len() < COMPRESSED_BYTES_MIN => Compression::None,
            Some(lz4) if text.len() < self.block_bytes / DEFAULT_ZSTD_DIVISOR => {
                lz4.append_compressed(compressed, text)
            }
            _ => self.compressor.append_compressed(compressed, text),
        };
        self.general_bytes += text.len();
        let mut tag = compression_tag(compression);
        if compression == Compression::Zstd {
            self.zstd_bytes += compressed.len();
            if let Some(probe) = &mut self.probe {
                probe.input_bytes += text.len();
                probe.output_bytes += compressed.len();
            }
            if self.dictionary.is_some() {
                tag = ZSTD_WITH_DICTIONARY;
                self.has_used_dictionary = true;
                self.is_dictionary_used = true;
            } else if let Some(samples) = &mut self.samples {
                samples.add(text);
            }
        }
        out.put_u8(tag);
        out.put_bytes_varint(if compression == Compression::None { text } else { compressed });
    }
}

impl Samples {
    fn add(&mut self, text: &[u8]) {
        self.seen_bytes += text.len();
        if self.bytes.len() < SAMPLE_BYTES {
            self.bytes.extend_from_slice(text);
            self.lengths.extend(text.chunks(SAMPLE_PIECE_BYTES).map(<[u8]>::len));
        }
    }
}

/// Reads text of `len` bytes. The caller must have bounded `len`.
pub(super) fn decode(
    reader: &mut Reader<'_>,
    len: usize,
    dictionary: Option<&Dictionary>,
) -> Result<Vec<u8>, CodecError> {
    let tag = reader.u8()?;
    let stored = reader.bytes_varint(usize::MAX)?;
    let mut text = vec![0; len];
    let is_valid = match (compression_from_tag(tag), dictionary.and_then(|all| all.zstd.as_ref())) {
        (Some(compression), _) => decompress(compression, stored, &mut text),
        (None, Some(dictionary)) if tag == ZSTD_WITH_DICTIONARY => {
            decompress_with_dictionary(dictionary, stored, &mut text)
        }
        (None, _) => false,
    };
    if is_valid { Ok(text) } else { Err(reader.error("column decompression failed")) }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    /// Compresses 2 MiB of `values` in blocks, checks each, and returns the final level.
    fn level_after(choice: Option<(Compression, i32)>, value: impl Fn() -> String) -> i32 {
        let mut compressor = TextCompressor::new(choice, 0.0).unwrap();
        for _ in 0..256 {
            let mut block = String::new();
            while block.len() < 8 << 10 {
                block.push_str(&value());
            }
            compressor.adapt().unwrap();
            compressor.begin_block(block.len());
            let mut encoded = Vec::new();
            compressor.append(&[block.as_bytes()], &mut encoded);
            let dictionary = Dictionary::decode(&compressor.encode_section()).unwrap();
            let decoded = decode(&mut Reader::new(&encoded), block.len(), Some(&dictionary));
            assert!(decoded.unwrap() == block.as_bytes());
        }
        compressor.level
    }

    #[test]
    fn only_repetitive_text_without_a_chosen_codec_gets_the_sparse_search() {
        let random = SeededRandom::new(1);
        let event = || {
            let id = random.below(100_000);
            format!(r#"{{"event": "page_view", "url": "https://shop.example.com/products/{id}"}}"#)
        };
        let word = || format!("{:x} ", random.below(5000));
        assert_eq!(level_after(None, event), SPARSE_SEARCH_LEVEL);
        assert_eq!(level_after(None, word), DEFAULT_ZSTD_LEVEL);
        assert_eq!(level_after(Some((Compression::Zstd, 3)), event), 3);
    }
}

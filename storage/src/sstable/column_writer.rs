//! Decides which data blocks of a new SSTable are stored by columns, and encodes them.
//!
//! Some rows compress better as they are, such as those that repeat one value in several columns, and
//! some do not compress at all. The writer therefore holds a *trial* at intervals: it encodes a few
//! blocks both ways, and uses the better layout until the next one.

use std::sync::Arc;

use super::format::codec::Compressor;
use super::format::column_block::{self, ColumnSizes, ROW_BLOCK_BYTES_MAX, TextCompressor};
use super::format::data_block::DataBlock;
use super::options::WriterOptions;
use crate::error::Result;
use crate::model::Slice;
use crate::options::{BlockLayout, Compression};

/// The number of blocks from one trial to the next.
const TRIAL_INTERVAL: u64 = 64;
/// The blocks of a trial, which make up about one row block.
const TRIAL_BLOCKS: u64 = 2;
/// The estimated cost of another block: its frame and its index entry.
const BLOCK_OVERHEAD_BYTES: usize = 32;
/// The largest target size of the rows in a column block. A block may reach twice its target.
const TARGET_BYTES_MAX: usize = ROW_BLOCK_BYTES_MAX / 4;

/// What a point read pays for the parts of a column block that it does not need, in picoseconds. It
/// reads every byte, searches the keys, and decodes all text that has a general codec. Some reads
/// convert the whole block to rows for the cache.
const STORED_BYTE_COST: usize = 150;
const ENTRY_COST: usize = 3000;
const PARTITION_COST: usize = 6000;
const TEXT_BYTE_COST: usize = 300;
const ZSTD_OUTPUT_BYTE_COST: usize = 2000;
const ROW_BYTE_COST: usize = 60;
/// The cost that a column block may have for each byte of a row block.
const COST_PER_ROW_BLOCK_BYTE: usize = 235;

/// Returns the size below which rows of `row_bytes` count as compressed in a column block. Columns save
/// the framing of cells even if the values are random, but that does not repay their encoding.
pub(super) fn compressible_bytes_max(row_bytes: usize) -> usize {
    row_bytes / 5 * 4
}

#[derive(Default)]
pub(super) struct ColumnWriter {
    is_forced: bool,
    row_block_bytes: usize,
    text: TextCompressor,
    /// Compresses the rows of trials.
    row_compressor: Compressor,
    block_count: u64,
    /// The rows of the current trial, and their size as column blocks.
    trial_rows: Vec<u8>,
    trial_column_bytes: usize,
    /// The result of the latest trial.
    prefers_columns: bool,
    /// The target size of the rows in a column block.
    column_block_bytes: usize,
    is_dictionary_used: bool,
    pub(super) sizes: ColumnSizes,
    encoded: Vec<u8>,
}

impl ColumnWriter {
    /// Returns `None` if the file is to have only row blocks.
    pub(super) fn new(options: &WriterOptions) -> Result<Option<Box<ColumnWriter>>> {
        let WriterOptions { compression, compression_level, compress_ratio_min, .. } = *options;
        if options.layout == BlockLayout::Rows {
            return Ok(None);
        }
        let mut text = TextCompressor::new(options.chosen_compression(), compress_ratio_min)?;
        if let Some(dictionary) = &options.dictionary {
            text.set_dictionary(dictionary.clone())?;
        }
        Ok(Some(Box::new(ColumnWriter {
            is_forced: options.layout == BlockLayout::Columns,
            row_block_bytes: options.block_bytes,
            text,
            row_compressor: Compressor::new(compression, compression_level, compress_ratio_min)?,
            prefers_columns: true,
            column_block_bytes: options.block_bytes.div_ceil(2),
            ..ColumnWriter::default()
        })))
    }

    fn is_in_trial(&self) -> bool {
        !self.is_forced && self.block_count % TRIAL_INTERVAL < TRIAL_BLOCKS
    }

    /// Returns the target size of the next block's rows.
    pub(super) fn block_bytes(&self) -> usize {
        if self.prefers_columns {
            self.column_block_bytes.min(TARGET_BYTES_MAX)
        } else if self.is_in_trial() {
            self.row_block_bytes.div_ceil(2).min(TARGET_BYTES_MAX)
        } else {
            self.row_block_bytes
        }
    }

    /// Sizes the next blocks by what a point read would pay for the latest one, `block`. Larger blocks
    /// compress better and are faster to scan.
    fn adapt_size(&mut self, block: &DataBlock, rows: usize) {
        let row_bytes = block.content().len();
        let cost = STORED_BYTE_COST * self.encoded.len()
            + ENTRY_COST * rows
            + PARTITION_COST * block.partition_count()
            + TEXT_BYTE_COST * self.text.general_bytes
            + ZSTD_OUTPUT_BYTE_COST * self.text.zstd_bytes
            + ROW_BYTE_COST * row_bytes;
        let target =
            self.row_block_bytes.saturating_mul(COST_PER_ROW_BLOCK_BYTE) / (cost / row_bytes);
        // Without a dictionary, Zstandard compresses small blocks badly.
        let divisor = if self.text.dictionary().is_some() { 4 } else { 2 };
        self.column_block_bytes = target.max(self.row_block_bytes.div_ceil(divisor));
    }

    /// Returns the Zstandard dictionary, if any text has needed one.
    pub(super) fn dictionary(&self) -> Option<&Arc<[u8]>> {
        self.text.dictionary()
    }

    /// Returns the section `dictionary`, if any block needs it.
    pub(super) fn dictionary_section(&self) -> Option<Vec<u8>> {
        self.is_dictionary_used.then(|| self.text.encode_section())
    }

    /// Returns the column block to store for the row block `content`, or `None` to store that.
    pub(super) fn encode(&mut self, content: &[u8]) -> Result<Option<&[u8]>> {
        if content.len() > ROW_BLOCK_BYTES_MAX {
            return Ok(None);
        }
        let is_trial = self.is_in_trial();
        self.block_count += 1;
        if !self.prefers_columns && !is_trial {
            return Ok(None);
        }
        self.text.adapt()?;
        let block = DataBlock::parse(Slice::copy(content))?;
        let sizes = column_block::encode(&block, &mut self.text, &mut self.encoded)?;
        if let Some(sizes) = &sizes {
            self.adapt_size(&block, sizes.rows as usize);
        }
        let column_bytes = if sizes.is_some() { self.encoded.len() } else { content.len() };
        if is_trial {
            self.add_to_trial(content, column_bytes);
        }
        let is_smaller = self.prefers_columns && column_bytes < content.len();
        if !is_smaller && !self.is_forced {
            return Ok(None);
        }
        let Some(sizes) = sizes else { return Ok(None) };
        debug_assert_eq!(self.decode().as_deref().ok(), Some(content));
        self.sizes.merge(&sizes);
        self.is_dictionary_used |= column_block::needs_dictionary(&self.encoded);
        Ok(Some(&self.encoded))
    }

    fn add_to_trial(&mut self, content: &[u8], column_bytes: usize) {
        self.trial_rows.extend_from_slice(content);
        self.trial_column_bytes += column_bytes;
        let mut compressed = Vec::new();
        let row_bytes =
            match self.row_compressor.append_compressed(&mut compressed, &self.trial_rows) {
                Compression::None => self.trial_rows.len(),
                _ => compressed.len(),
            };
        let useful_bytes_max = row_bytes.min(compressible_bytes_max(self.trial_rows.len()));
        self.prefers_columns = self.trial_column_bytes < useful_bytes_max;
        self.trial_column_bytes += BLOCK_OVERHEAD_BYTES;
        if !self.is_in_trial() {
            self.trial_rows.clear();
            self.trial_column_bytes = 0;
        }
    }

    /// Decodes the latest column block.
    fn decode(&self) -> Result<Vec<u8>> {
        let dictionary =
            Some(Arc::new(column_block::Dictionary::decode(&self.text.encode_section())?));
        let block = column_block::ColumnBlock::parse(&Slice::copy(&self.encoded), dictionary)?;
        Ok(block.to_row_block()?)
    }
}

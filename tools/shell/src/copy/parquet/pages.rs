//! Decompresses and checks pages, so that decoding them takes bounded memory.
//!
//! Run-length and delta encodings let a few bytes describe billions of values, and the decoders
//! allocate a whole row or dictionary at once.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use helenus_platform::codec::Reader;
use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

use super::{FileError, Result};

/// Maximum size of a page, before and after decompression. DuckDB writes pages of 100 MiB.
const PAGE_BYTES_MAX: usize = 256 << 20;
const PAGE_TOO_LARGE: FileError = FileError::TooLarge("a page exceeds 256 MiB");
/// Maximum memory for the current pages and dictionaries of all columns.
const HELD_BYTES_MAX: usize = 1 << 30;
/// Maximum number of values that one row has in one column.
const ROW_VALUES_MAX: u64 = 1 << 21;

/// The bytes held by the pages of a row group.
pub(super) type HeldBytes = Arc<AtomicUsize>;

/// A page that counts towards [`HELD_BYTES_MAX`] until no decoder or value refers to it.
struct HeldPage {
    bytes: Vec<u8>,
    cost: usize,
    held: HeldBytes,
}

impl AsRef<[u8]> for HeldPage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for HeldPage {
    fn drop(&mut self) {
        self.held.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// A file that refuses to read an oversized page.
pub(super) struct PageFile(pub(super) File);

impl Length for PageFile {
    fn len(&self) -> u64 {
        self.0.len()
    }
}

impl ChunkReader for PageFile {
    type T = io::Take<<File as ChunkReader>::T>;

    fn get_read(&self, start: u64) -> Result<Self::T, ParquetError> {
        Ok(self.0.get_read(start)?.take(PAGE_BYTES_MAX as u64))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        if length > PAGE_BYTES_MAX {
            return Err(ParquetError::General(PAGE_TOO_LARGE.to_string()));
        }
        self.0.get_bytes(start, length)
    }
}

/// The pages of a column chunk.
pub(super) struct CheckedPages {
    compressed: SerializedPageReader<PageFile>,
    compression: Compression,
    repetition_max: i16,
    definition_max: i16,
    held: HeldBytes,
    /// The values of the last row so far. A row may span pages.
    row_values: u64,
    longest_row: u64,
    /// The size of the largest page whose values share prefixes.
    largest_prefix_page: u64,
}

impl CheckedPages {
    pub(super) fn new(
        file: Arc<PageFile>,
        chunk: &ColumnChunkMetaData,
        rows: usize,
        held: HeldBytes,
    ) -> Result<Self> {
        let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset());
        if start < 0 || chunk.compressed_size() < 0 {
            return Err(FileError::Corrupt("a column chunk has a negative offset or size"));
        }
        // The crate's own decompression has no size limit.
        let raw =
            chunk.clone().into_builder().set_compression(Compression::UNCOMPRESSED).build()?;
        Ok(CheckedPages {
            compressed: SerializedPageReader::new(file, &raw, rows, None)?,
            compression: chunk.compression(),
            repetition_max: chunk.column_descr().max_rep_level(),
            definition_max: chunk.column_descr().max_def_level(),
            held,
            row_values: 0,
            longest_row: 1,
            largest_prefix_page: 0,
        })
    }

    /// Decompresses and checks `page` in place.
    fn unpack(&mut self, page: &mut Page) -> Result<()> {
        let count = u64::from(page.num_values());
        let encoding = page.encoding();
        let mut bytes = Vec::new();
        let (buffer, decoder_bytes) = match page {
            Page::DictionaryPage { buf, .. } => {
                decompress(self.compression, buf, &mut bytes)?;
                if count > bytes.len() as u64 {
                    return Err(FileError::Corrupt("a dictionary has more values than bytes"));
                }
                (buf, count as usize * size_of::<ByteArray>())
            }
            Page::DataPage { buf, rep_level_encoding, def_level_encoding, .. } => {
                decompress(self.compression, buf, &mut bytes)?;
                let mut reader = Reader::new(&bytes);
                let repetitions = levels(&mut reader, self.repetition_max, *rep_level_encoding)?;
                levels(&mut reader, self.definition_max, *def_level_encoding)?;
                self.check_row_lengths(repetitions, count)?;
                (buf, self.check_values(reader.rest(), encoding, count)?)
            }
            Page::DataPageV2 {
                buf,
                rep_levels_byte_len,
                def_levels_byte_len,
                is_compressed,
                ..
            } => {
                let mut reader = Reader::new(buf);
                let repetitions = reader.bytes(*rep_levels_byte_len as usize)?;
                self.check_row_lengths(repetitions, count)?;
                bytes.extend_from_slice(repetitions);
                bytes.extend_from_slice(reader.bytes(*def_levels_byte_len as usize)?);
                let values_start = bytes.len();
                let compression =
                    if *is_compressed { self.compression } else { Compression::UNCOMPRESSED };
                decompress(compression, reader.rest(), &mut bytes)?;
                (buf, self.check_values(&bytes[values_start..], encoding, count)?)
            }
        };
        bytes.shrink_to_fit();
        let cost = bytes.len() + decoder_bytes;
        let held = self.held.fetch_add(cost, Ordering::Relaxed) + cost;
        *buffer = Bytes::from_owner(HeldPage { bytes, cost, held: self.held.clone() });
        if held > HELD_BYTES_MAX {
            return Err(FileError::TooLarge("the current pages of all columns exceed 1 GiB"));
        }
        Ok(())
    }

    /// Checks `count` repetition levels in the hybrid of run-length encoding and bit packing.
    fn check_row_lengths(&mut self, levels: &[u8], mut count: u64) -> Result<()> {
        if self.repetition_max == 0 {
            return Ok(());
        }
        let width = (i16::BITS - self.repetition_max.leading_zeros()) as usize;
        let mut reader = Reader::new(levels);
        while count > 0 {
            let header = u32::try_from(reader.varint()?).unwrap_or(0);
            let length = u64::from(header >> 1);
            if length == 0 {
                return Err(FileError::Corrupt("a run of levels has an invalid length"));
            }
            if header & 1 == 0 {
                let starts_rows = reader.bytes(width.div_ceil(8))?.iter().all(|byte| *byte == 0);
                let run = length.min(count);
                self.count_levels(starts_rows, run)?;
                count -= run;
                continue;
            }
            let run = (length * 8).min(count);
            let packed = reader.bytes((run as usize * width).div_ceil(8))?;
            for index in 0..run as usize {
                let mut bits = index * width..(index + 1) * width;
                self.count_levels(bits.all(|bit| (packed[bit / 8] >> (bit % 8)) & 1 == 0), 1)?;
            }
            count -= run;
        }
        Ok(())
    }

    fn count_levels(&mut self, starts_rows: bool, count: u64) -> Result<()> {
        self.row_values = if starts_rows { 1 } else { self.row_values + count };
        self.longest_row = self.longest_row.max(self.row_values);
        if self.row_values > ROW_VALUES_MAX {
            return Err(FileError::TooLarge("a row has more than 2,097,152 elements"));
        }
        Ok(())
    }

    /// Checks the encoded values of a page, and returns the bytes that their decoder allocates.
    fn check_values(&mut self, values: &[u8], encoding: Encoding, count: u64) -> Result<usize> {
        let mut reader = Reader::new(values);
        let mut lengths = 0;
        if encoding == Encoding::DELTA_BYTE_ARRAY {
            self.largest_prefix_page = self.largest_prefix_page.max(values.len() as u64);
            lengths += skip_deltas(&mut reader, count)?;
        }
        if matches!(encoding, Encoding::DELTA_BYTE_ARRAY | Encoding::DELTA_LENGTH_BYTE_ARRAY) {
            lengths += skip_deltas(&mut reader, count)?;
        }
        // Each value of a row may be a copy of a prefix that is as long as the page.
        if self.longest_row * self.largest_prefix_page > HELD_BYTES_MAX as u64 {
            return Err(FileError::TooLarge("a row of DELTA_BYTE_ARRAY values may exceed 1 GiB"));
        }
        Ok(lengths as usize * size_of::<i32>())
    }
}

/// Returns the next levels of a version 1 data page, which has none if their maximum is zero.
fn levels<'a>(reader: &mut Reader<'a>, level_max: i16, encoding: Encoding) -> Result<&'a [u8]> {
    if level_max == 0 {
        return Ok(&[]);
    }
    if encoding != Encoding::RLE {
        return Err(FileError::Corrupt("levels are not run-length encoded"));
    }
    let length = reader.u32_le()?;
    Ok(reader.bytes(length as usize)?)
}

/// Skips at most `count_max` integers in `DELTA_BINARY_PACKED` encoding, and returns their number.
fn skip_deltas(reader: &mut Reader<'_>, count_max: u64) -> Result<u64> {
    let block_values = reader.varint()?;
    let miniblocks = reader.varint()?;
    let count = reader.varint()?;
    let miniblock_values = block_values.checked_div(miniblocks).unwrap_or(0);
    if count > count_max || miniblock_values == 0 || block_values > u64::from(u32::MAX) {
        return Err(FileError::Corrupt("a delta encoding has an invalid header"));
    }
    // The header ends with the first value, and each block starts with its smallest delta.
    reader.zigzag()?;
    let mut remaining = count.saturating_sub(1);
    while remaining > 0 {
        reader.zigzag()?;
        for width in reader.bytes(miniblocks as usize)? {
            if remaining > 0 {
                let length = miniblock_values as usize * usize::from(*width) / 8;
                reader.skip(length.min(reader.remaining()))?;
                remaining = remaining.saturating_sub(miniblock_values);
            }
        }
    }
    Ok(count)
}

/// Appends the decompressed `input` to `out`.
fn decompress(compression: Compression, input: &[u8], out: &mut Vec<u8>) -> Result<()> {
    if input.is_empty() {
        return Ok(());
    }
    let limit = PAGE_BYTES_MAX as u64 + 1;
    match compression {
        Compression::UNCOMPRESSED => out.extend_from_slice(input),
        Compression::SNAPPY => {
            let length = snap::raw::decompress_len(input).map_err(io::Error::from)?;
            if length > PAGE_BYTES_MAX {
                return Err(PAGE_TOO_LARGE);
            }
            let start = out.len();
            out.resize(start + length, 0);
            let mut decoder = snap::raw::Decoder::new();
            decoder.decompress(input, &mut out[start..]).map_err(io::Error::from)?;
        }
        Compression::GZIP(_) => {
            MultiGzDecoder::new(input).take(limit).read_to_end(out)?;
        }
        Compression::ZSTD(_) => {
            zstd::Decoder::with_buffer(input)?.take(limit).read_to_end(out)?;
        }
        Compression::BROTLI(_) => return Err(FileError::Compression("Brotli".to_owned())),
        other => return Err(FileError::Compression(format!("{other:?}"))),
    }
    if out.len() > PAGE_BYTES_MAX {
        return Err(PAGE_TOO_LARGE);
    }
    Ok(())
}

impl Iterator for CheckedPages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for CheckedPages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        while let Some(mut page) = self.compressed.get_next_page()? {
            // pyarrow can write an empty page, which the column reader takes for the last one.
            if page.is_data_page() && page.num_values() == 0 {
                continue;
            }
            self.unpack(&mut page).map_err(|error| ParquetError::General(error.to_string()))?;
            return Ok(Some(page));
        }
        Ok(None)
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        self.compressed.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.compressed.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool, ParquetError> {
        self.compressed.at_record_boundary()
    }
}

//! The input of COPY FROM: files, their records, and the values in those.

mod csv;
pub(super) mod fields;
pub(super) mod files;
mod gzip;
mod header;
mod input;
mod json;
mod split;

use std::io::Read;
use std::ops::Range;

use cql_lite::wire::ColumnSpec;

use super::error::InputError;
use super::format::Format;
use super::notes;
use super::options::CopyOptions;
use super::row_error::RowError;
use crate::error::ShellError;
use fields::Fields;
use files::InputFile;
pub(super) use header::SAMPLE_RECORDS;
use input::Input;

/// The records of one file.
pub(super) trait Source {
    fn origin(&self) -> Origin;

    /// Returns the indexes of the [`Fields`] that the file has.
    fn fields(&self) -> Vec<usize>;

    /// Moves to the next record. Returns `false` at the end of the file.
    fn advance(&mut self) -> Result<bool, ShellError>;

    /// Returns the number of the record's first line, or of its row in Parquet, and its bytes.
    fn record(&self) -> (u64, &[u8]);

    /// Adds the values of the record to the empty `row`. Returns `false` if it is blank.
    fn convert(&mut self, row: &mut Row) -> Result<bool, RowError>;

    /// Returns how much of the file has been read, before decompression.
    fn bytes_read(&self) -> u64;
}

/// What the error file must know about the file of a record.
pub(super) struct Origin {
    pub(super) name: String,
    /// The notes and the header with which an error file of its records starts.
    pub(super) preamble: Vec<u8>,
    /// The columns of the records, if they are [binary](super::record).
    pub(super) binary_columns: Option<Vec<ColumnSpec>>,
}

/// Opens `file`, or else `stdin`.
pub(super) fn open<'a>(
    file: Option<&'a InputFile>,
    stdin: &'a mut dyn Read,
    options: &'a CopyOptions,
    fields: &'a Fields,
) -> Result<Box<dyn Source + 'a>, ShellError> {
    #[cfg(feature = "parquet")]
    if let (Format::Parquet, Some(file)) = (options.format, file) {
        return Ok(Box::new(super::parquet::ParquetSource::open(file, fields)?));
    }
    let input = match file {
        Some(file) => Input::from_file(file, options)?,
        None => Input::new("STDIN".to_owned(), stdin, options)?,
    };
    if input.has_notes && options.skip_rows > 0 {
        return Err(input.error(InputError::SkippedErrors));
    }
    let has_json_note = options.is_format_implied && input.has_note(notes::JSON);
    if options.format == Format::Json || has_json_note {
        return Ok(Box::new(json::JsonSource::open(input, options, fields)?));
    }
    Ok(Box::new(csv::CsvSource::open(input, file, options, fields)?))
}

#[derive(Clone, PartialEq, Eq)]
enum Slot {
    Absent,
    Null,
    Value(Range<usize>),
}

/// The serialized values of one record, by the index of their field.
#[derive(Default)]
pub(super) struct Row {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
}

impl Row {
    /// Leaves `slots` absent values.
    pub(super) fn clear(&mut self, slots: usize) {
        self.bytes.clear();
        self.slots.clear();
        self.slots.resize(slots, Slot::Absent);
    }

    pub(super) fn get(&self, slot: usize) -> Option<&[u8]> {
        match &self.slots[slot] {
            Slot::Value(range) => Some(&self.bytes[range.clone()]),
            Slot::Absent | Slot::Null => None,
        }
    }

    /// Returns whether the record lacks the field, as opposed to having a null in it.
    pub(super) fn is_absent(&self, slot: usize) -> bool {
        self.slots[slot] == Slot::Absent
    }

    pub(super) fn set(&mut self, slot: usize, value: Option<&[u8]>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(value.unwrap_or_default());
        self.slots[slot] = value.map_or(Slot::Null, |_| Slot::Value(start..self.bytes.len()));
    }

    pub(super) fn remove(&mut self, slot: usize) {
        self.slots[slot] = Slot::Absent;
    }

    /// Sets a slot to the bytes that `write` appends.
    fn write<E>(
        &mut self,
        slot: usize,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        write(&mut self.bytes)?;
        self.slots[slot] = Slot::Value(start..self.bytes.len());
        Ok(())
    }
}

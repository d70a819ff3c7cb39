//! One Parquet file of a COPY FROM.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use cql_lite::wire::ColumnSpec;

use super::pages::PageFile;
use super::reader::FileReader;
use super::{FileError, Result, footer};
use crate::copy::notes;
use crate::copy::record;
use crate::copy::row_error::RowError;
use crate::copy::source::fields::{Fields, Meaning};
use crate::copy::source::files::InputFile;
use crate::copy::source::{Origin, Row, Source};
use crate::error::ShellError;

/// Reads the rows of a file as binary records.
pub(in crate::copy) struct ParquetSource {
    name: String,
    reader: FileReader,
    /// The imported columns, under the file's names.
    columns: Vec<ColumnSpec>,
    /// The field of each of them.
    fields: Vec<usize>,
    record: Vec<u8>,
    rows_read: u64,
    bytes_per_row: f64,
}

impl ParquetSource {
    /// Opens the file, matches its columns by name, and checks their types.
    pub(in crate::copy) fn open(input: &InputFile, fields: &Fields) -> Result<Self, ShellError> {
        let name = input.path.display().to_string();
        let file = input.open()?;
        let metadata = contain(|| footer::read(&file)).map_err(|error| error.in_file(&name))?;
        let metadata = metadata.file_metadata();
        let mut columns = Vec::new();
        let mut indexes = Vec::new();
        for column in metadata.schema().get_fields() {
            let column = column.name();
            let index = match fields.resolve(column) {
                Some(Meaning::Field(index)) if indexes.contains(&index) => {
                    return Err(FileError::RepeatedColumn(column.to_owned()).in_file(&name));
                }
                Some(Meaning::Field(index)) => index,
                // pandas adds such columns for an index that has no name.
                None if !fields.is_listed && !column.starts_with("__index_level_") => {
                    return Err(fields.unknown(column).into());
                }
                Some(Meaning::Skipped) | None => continue,
            };
            let (keyspace, table) = Default::default();
            let ty = fields.all[index].ty.clone();
            columns.push(ColumnSpec { keyspace, table, name: column.to_owned(), ty });
            indexes.push(index);
        }
        if let Some(missing) = fields.required.iter().find(|index| !indexes.contains(index)) {
            return Err(FileError::MissingColumn(fields.all[*missing].name.clone()).in_file(&name));
        }
        let reader = contain(|| FileReader::open(Arc::new(PageFile(file)), &columns));
        Ok(ParquetSource {
            reader: reader.map_err(|error| error.in_file(&name))?,
            name,
            columns,
            fields: indexes,
            record: Vec::new(),
            rows_read: 0,
            bytes_per_row: input.metadata.len() as f64 / metadata.num_rows().max(1) as f64,
        })
    }
}

/// Turns a panic of the `parquet` crate, which asserts some properties of its input, into an error.
fn contain<T>(read: impl FnOnce() -> Result<T>) -> Result<T> {
    thread_local! {
        static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
    }
    static QUIET_HOOK: Once = Once::new();
    QUIET_HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_CONTAINED.get() {
                report(info);
            }
        }));
    });
    IS_CONTAINED.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(read));
    IS_CONTAINED.set(false);
    result.unwrap_or(Err(FileError::Corrupt("its data cannot be decoded")))
}

impl Source for ParquetSource {
    fn origin(&self) -> Origin {
        let binary_columns = Some(self.columns.clone());
        Origin { name: self.name.clone(), preamble: notes::line(notes::JSON), binary_columns }
    }

    fn fields(&self) -> Vec<usize> {
        self.fields.clone()
    }

    fn advance(&mut self) -> Result<bool, ShellError> {
        self.record.clear();
        self.rows_read += 1;
        let has_row = contain(|| self.reader.read_row(&mut self.record));
        has_row.map_err(|error| FileError::Row(self.rows_read, Box::new(error)).in_file(&self.name))
    }

    fn record(&self) -> (u64, &[u8]) {
        (self.rows_read, &self.record)
    }

    fn convert(&mut self, row: &mut Row) -> Result<bool, RowError> {
        let (_, values) = record::read(&self.record, self.fields.len());
        for (index, value) in self.fields.iter().zip(values) {
            row.set(*index, value);
        }
        Ok(true)
    }

    fn bytes_read(&self) -> u64 {
        (self.rows_read as f64 * self.bytes_per_row) as u64
    }
}

//! The Parquet files of a COPY FROM.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use cql_lite::types::text::json::to_json_with_nan;
use cql_lite::wire::ColumnSpec;
use helenus_platform::collections::IndirectSort;

use super::pages::PageFile;
use super::reader::FileReader;
use super::{FileError, Result, footer};
use crate::copy::import::{READ_BYTES, RecordSource, open_files};
use crate::copy::ingest::{Chunk, ImportPlan};
use crate::copy::options::CopyCommand;
use crate::copy::{CopyTable, prepare, record};
use crate::error::ShellError;
use crate::execute::json_line;
use crate::session::Session;

struct Input {
    name: String,
    file: Arc<PageFile>,
}

/// Reads the rows of several files as binary records, whose "lines" are row numbers.
pub(in crate::copy) struct ParquetSource {
    inputs: Vec<Input>,
    /// The bind markers of the statement.
    columns: Vec<ColumnSpec>,
    current: Option<FileReader>,
    /// The number of the first row of each file that has been started.
    starts: Vec<u64>,
    rows_read: u64,
    total_rows: u64,
}

impl ParquetSource {
    /// Opens the files. Without a column list, selects their columns in `table`.
    pub(in crate::copy) fn open(
        command: &CopyCommand,
        table: &mut CopyTable,
    ) -> Result<Self, ShellError> {
        let mut inputs = Vec::new();
        let mut total_rows = 0_u64;
        for (path, file) in open_files(command)? {
            let name = path.display().to_string();
            let metadata = contain(|| footer::read(&file)).map_err(|error| error.in_file(&name))?;
            let metadata = metadata.file_metadata();
            total_rows = total_rows.saturating_add(metadata.num_rows().unsigned_abs());
            if command.columns.is_empty() {
                let fields = metadata.schema().get_fields().iter();
                let mut names: Vec<String> = fields.map(|field| field.name().to_owned()).collect();
                // pandas adds such columns for an index that has no name.
                names.retain(|name| !name.starts_with("__index_level_"));
                names.retain(|name| !command.options.skip_columns.contains(name));
                names.sort_indirect();
                if inputs.is_empty() {
                    table.selected = names;
                    table.validate_columns()?;
                } else if names != table.selected {
                    return Err(FileError::OtherColumns.in_file(&name));
                }
            }
            inputs.push(Input { name, file: Arc::new(PageFile(file)) });
        }
        Ok(ParquetSource {
            inputs,
            columns: Vec::new(),
            current: None,
            starts: Vec::new(),
            rows_read: 0,
            total_rows,
        })
    }

    /// Appends the next row to `out`. Returns `false` at the end of the last file.
    fn read_row(&mut self, out: &mut Vec<u8>) -> Result<bool, ShellError> {
        loop {
            if let (Some(reader), Some(start)) = (&mut self.current, self.starts.last()) {
                let name = &self.inputs[self.starts.len() - 1].name;
                let row = self.rows_read - start + 1;
                let has_row = contain(|| reader.read_row(out));
                if has_row.map_err(|error| FileError::Row(row, Box::new(error)).in_file(name))? {
                    self.rows_read += 1;
                    return Ok(true);
                }
            }
            self.current = None;
            let Some(input) = self.inputs.get(self.starts.len()) else { return Ok(false) };
            self.current = Some(input.reader(&self.columns)?);
            self.starts.push(self.rows_read);
        }
    }
}

impl Input {
    fn reader(&self, columns: &[ColumnSpec]) -> Result<FileReader, ShellError> {
        let reader = contain(|| FileReader::open(self.file.clone(), columns));
        reader.map_err(|error| error.in_file(&self.name))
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

impl RecordSource for ParquetSource {
    /// Checks the column types of every file.
    fn start(&mut self, session: &mut Session, plan: &ImportPlan) -> Result<(), ShellError> {
        self.columns = prepare(session, &plan.statement)?.bindings;
        for (column, name) in self.columns.iter_mut().zip(&plan.names) {
            column.name.clone_from(name);
        }
        for input in &self.inputs {
            input.reader(&self.columns)?;
        }
        Ok(())
    }

    fn next(&mut self, max_records: usize) -> Result<Option<(Chunk, u64)>, ShellError> {
        let mut chunk = Chunk { bytes: Vec::new(), first_line: self.rows_read };
        let mut rows = 0;
        while rows < max_records && chunk.bytes.len() < READ_BYTES {
            if !self.read_row(&mut chunk.bytes)? {
                break;
            }
            rows += 1;
        }
        Ok((rows > 0).then_some((chunk, rows as u64)))
    }

    fn progress(&self) -> (u64, Option<u64>) {
        (self.rows_read, Some(self.total_rows))
    }

    fn locate(&self, line: u64) -> String {
        let mut files = self.inputs.iter().zip(&self.starts);
        let Some((input, start)) = files.rfind(|(_, start)| **start <= line) else {
            debug_assert!(false, "the first file starts at row 0");
            return String::new();
        };
        format!("{}: row {}", input.name, line - start + 1)
    }

    /// Returns the row as a line of JSON.
    fn failed_record(&self, record: Vec<u8>) -> Result<Vec<u8>, ShellError> {
        let (_, values) = record::read(&record, self.columns.len());
        let mut line = String::new();
        json_line(&mut line, &self.columns, &values, to_json_with_nan)?;
        Ok(line.into_bytes())
    }
}

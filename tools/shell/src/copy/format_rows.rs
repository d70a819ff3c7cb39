//! Turns pages of rows into the records of an export.

use std::borrow::Cow;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use cql_lite::types::CqlType;
use cql_lite::types::serialization::{CollectionBuilder, nullable_list_elements};
use cql_lite::wire::{ColumnSpec, Rows};

use super::csv::Dialect;
use super::format::Format;
use super::options::CopyOptions;
use super::record;
use super::source::SAMPLE_RECORDS;
use super::source::fields::fold;
use super::value::is_text;
use crate::error::ShellError;
use crate::execute::json_line;
use crate::print::value::ValueStyle;

/// Whole records in the format of the file.
pub(super) struct Records {
    pub(super) count: u64,
    pub(super) bytes: Vec<u8>,
}

/// Formats the pages of one export, on any thread.
pub(super) struct RowFormatter {
    format: Format,
    dialect: Dialect,
    style: ValueStyle,
    has_header: bool,
    /// The columns from this one on have write times and TTLs.
    first_time_column: usize,
    /// What is left of `MAXROWS`.
    remaining: AtomicU64,
}

impl RowFormatter {
    pub(super) fn new(
        options: &CopyOptions,
        path: Option<&Path>,
        first_time_column: usize,
    ) -> Self {
        RowFormatter {
            format: options.format,
            dialect: options.dialect(path),
            style: options.syntax.style.clone(),
            has_header: options.writes_header(),
            first_time_column,
            remaining: AtomicU64::new(options.rows_max),
        }
    }

    /// Returns how many of `rows` belong in the export.
    pub(super) fn admit(&self, rows: &Rows) -> u64 {
        let count = rows.len() as u64;
        let subtract = |remaining: u64| remaining.saturating_sub(count);
        self.remaining.update(Ordering::Relaxed, Ordering::Relaxed, subtract).min(count)
    }

    pub(super) fn format(&self, rows: &Rows) -> Result<Records, ShellError> {
        let count = self.admit(rows);
        let columns = rows.metadata.columns.as_deref().unwrap_or_default();
        let mut text = String::new();
        let mut binary = Vec::new();
        let names: Vec<String> = columns.iter().map(|column| fold(&column.name)).collect();
        for (index, row) in rows.iter().take(count as usize).enumerate() {
            // Any page may become the start of the file, where an import looks for a header.
            let is_examined = index < SAMPLE_RECORDS && !self.has_header;
            let quoted = is_examined.then(|| find_name(columns, &names, &row)).flatten();
            if row.len() <= self.first_time_column {
                self.format_row(columns, &row, quoted, &mut text, &mut binary)?;
                continue;
            }
            let filled = self.without_null_times(columns, row);
            let row: Vec<_> = filled.iter().map(Option::as_deref).collect();
            self.format_row(columns, &row, quoted, &mut text, &mut binary)?;
        }
        let bytes = if self.format == Format::Parquet { binary } else { text.into_bytes() };
        Ok(Records { count, bytes })
    }

    fn format_row(
        &self,
        columns: &[ColumnSpec],
        row: &[Option<&[u8]>],
        quoted: Option<usize>,
        text: &mut String,
        binary: &mut Vec<u8>,
    ) -> Result<(), ShellError> {
        match self.format {
            Format::Parquet => record::write(binary, row.iter().copied()),
            Format::Json => json_line(text, columns, row)?,
            _ => {
                let cells = columns.iter().map(|column| &column.ty).zip(row.iter().copied());
                self.dialect.write_row(text, cells, &self.style, quoted);
            }
        }
        Ok(())
    }

    /// Replaces the nulls in the lists of times with 0, because no collection may contain one.
    fn without_null_times<'a>(
        &self,
        columns: &[ColumnSpec],
        row: Vec<Option<&'a [u8]>>,
    ) -> Vec<Option<Cow<'a, [u8]>>> {
        let mut filled: Vec<_> = row.into_iter().map(|value| value.map(Cow::Borrowed)).collect();
        for (column, value) in columns.iter().zip(&mut filled).skip(self.first_time_column) {
            let (CqlType::List(element), Some(list)) = (column.ty.unfrozen(), value) else {
                continue;
            };
            let Ok(elements) = nullable_list_elements(list) else { continue };
            let zero = &[0; 8][..element.fixed_length().unwrap_or(0)];
            let mut builder = CollectionBuilder::new();
            for time in elements {
                builder.element(time.unwrap_or(zero));
            }
            *list = Cow::Owned(builder.finish());
        }
        filled
    }
}

/// Returns the position of one of the folded `names` in a row that an import might take for a
/// header, because it has only text. Quotes around that field mark the line as a row.
fn find_name(columns: &[ColumnSpec], names: &[String], row: &[Option<&[u8]>]) -> Option<usize> {
    if columns.iter().zip(row).any(|(column, value)| value.is_some() && !is_text(&column.ty)) {
        return None;
    }
    let is_name = |value: &[u8]| names.contains(&fold(&String::from_utf8_lossy(value)));
    let positions = (0..row.len()).filter(|index| row[*index].is_some_and(is_name));
    // A space would be another reason for the quotes.
    positions.min_by_key(|index| row[*index].is_some_and(|value| value.contains(&b' ')))
}

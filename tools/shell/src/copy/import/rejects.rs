//! The error file, which has the records that were not imported, each after a note with its reason.
//!
//! A reader skips the notes, so the file can be corrected and imported.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use helenus_client::terminal::{counted, errln, printable};
use helenus_config::text::BYTE_ORDER_MARK;

use super::window::Window;
use crate::copy::csv::{JSON_NOTE, NOTE_PREFIX};
use crate::copy::record;
use crate::copy::source::Origin;
use crate::error::ShellError;
use crate::execute::json_line;
use crate::user_file::private_file;

/// Number of failed rows whose error is printed.
const PRINTED_ERRORS_MAX: u64 = 5;

/// It is created on the first failure.
pub(super) struct ErrorFile {
    pub(super) path: PathBuf,
    /// Whether it needs a byte order mark, which takes precedence over the import's `ENCODING`.
    is_transcoded: bool,
    /// The file, and the header of its records.
    open: Option<(File, Vec<u8>)>,
    pub(super) rows: u64,
}

impl ErrorFile {
    pub(super) fn new(path: PathBuf, is_transcoded: bool) -> Self {
        ErrorFile { path, is_transcoded, open: None, rows: 0 }
    }

    /// Appends the failures of `window`, in the order of the input.
    pub(super) fn append(&mut self, window: &mut Window) -> Result<(), ShellError> {
        window.failures.sort_by_key(|(place, _)| (place.origin, place.line));
        for failures in window.failures.chunk_by(|(a, _), (b, _)| a.origin == b.origin) {
            let origin = &window.origins[failures[0].0.origin as usize];
            let mut out = Vec::new();
            for (place, error) in failures {
                let separator = if origin.binary_columns.is_some() { ": row " } else { ":" };
                let note = format!("{}{separator}{}: {error}", origin.name, place.line);
                let note = printable(&note);
                if self.rows < PRINTED_ERRORS_MAX {
                    errln!("Failed to import a row: {note}");
                }
                self.rows += 1;
                push_line(&mut out, format!("{NOTE_PREFIX}{note}").as_bytes());
                push_record(&mut out, origin, window.text(place))?;
            }
            self.write(origin, &out).map_err(|error| ShellError::file(&self.path, error))?;
        }
        Ok(())
    }

    fn write(&mut self, origin: &Origin, records: &[u8]) -> io::Result<()> {
        let header = &origin.header;
        // One file has one header.
        let file = match self
            .open
            .take()
            .filter(|(_, current)| current.trim_ascii_end() == header.trim_ascii_end())
        {
            Some((file, _)) => file,
            None => self.create(origin)?,
        };
        self.open.insert((file, header.to_vec())).0.write_all(records)
    }

    fn create(&self, Origin { header, is_json, .. }: &Origin) -> io::Result<File> {
        rotate_existing_file(&self.path)?;
        let mut file = private_file().create(true).append(true).open(&self.path)?;
        let mut start = if self.is_transcoded { BYTE_ORDER_MARK.into() } else { Vec::new() };
        if *is_json {
            push_line(&mut start, JSON_NOTE.as_bytes());
        } else if !header.is_empty() {
            push_line(&mut start, format!("{NOTE_PREFIX}the header of the rows below").as_bytes());
            push_line(&mut start, header);
        }
        file.write_all(&start)?;
        Ok(file)
    }

    /// Makes the rows durable, before a checkpoint passes them.
    pub(super) fn sync(&self) {
        // A device cannot be synced.
        drop(self.open.as_ref().map(|(file, _)| file.sync_data()));
    }

    /// Returns a line about the file, if it has been written.
    pub(super) fn summary(&self) -> String {
        if self.open.is_none() {
            return String::new();
        }
        let rows_were = counted(self.rows, "failed row was", "failed rows were");
        format!("{rows_were} written to {}\n", self.path.display())
    }
}

/// Appends a record. One of Parquet becomes a line of JSON.
fn push_record(out: &mut Vec<u8>, origin: &Origin, bytes: &[u8]) -> Result<(), ShellError> {
    let Some(columns) = &origin.binary_columns else {
        push_line(out, bytes);
        return Ok(());
    };
    let mut line = String::new();
    json_line(&mut line, columns, &record::read(bytes, columns.len()).1)?;
    push_line(out, line.as_bytes());
    Ok(())
}

fn push_line(out: &mut Vec<u8>, line: &[u8]) {
    out.extend_from_slice(line.strip_suffix(b"\r").unwrap_or(line));
    if out.last() != Some(&b'\n') {
        out.push(b'\n');
    }
}

/// Renames an existing error file, as cqlsh does. It may be the import's own input, in which case
/// appending failed rows to it would make the import run forever.
fn rotate_existing_file(path: &Path) -> io::Result<()> {
    // Devices are written to directly.
    if !path.is_file() {
        return Ok(());
    }
    let mut number = 1;
    while path.with_added_extension(number.to_string()).symlink_metadata().is_ok() {
        number += 1;
    }
    let backup_path = path.with_added_extension(number.to_string());
    std::fs::rename(path, &backup_path)?;
    errln!("renamed existing file {} to {}", path.display(), backup_path.display());
    Ok(())
}

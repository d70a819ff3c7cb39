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
use crate::copy::notes;
use crate::copy::record;
use crate::copy::source::Origin;
use crate::error::ShellError;
use crate::execute::json_line;
use crate::user_file::private_file;

/// Number of failed rows whose error is printed.
const PRINTED_ERRORS_MAX: u64 = 5;

/// It is created on the first failure. Records of another layout get another file.
pub(super) struct ErrorFile {
    path: PathBuf,
    /// Whether it needs a byte order mark, which takes precedence over the import's `ENCODING`.
    is_transcoded: bool,
    parts: Vec<Part>,
    /// The index of the part that was written last, and its file.
    open: Option<(usize, File)>,
    pub(super) rows: u64,
}

/// The file of the records with one layout.
struct Part {
    path: PathBuf,
    preamble: Vec<u8>,
    rows: u64,
}

impl ErrorFile {
    pub(super) fn new(path: PathBuf, is_transcoded: bool) -> Self {
        ErrorFile { path, is_transcoded, parts: Vec::new(), open: None, rows: 0 }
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
                out.extend(notes::line(&note));
                push_record(&mut out, origin, window.text(place))?;
            }
            let known = self.parts.iter().position(|part| part.preamble == origin.preamble);
            let index = known.unwrap_or_else(|| self.add_part(origin));
            let written = self.write(index, &out);
            let part = &mut self.parts[index];
            written.map_err(|error| ShellError::file(&part.path, error))?;
            part.rows += failures.len() as u64;
        }
        Ok(())
    }

    fn add_part(&mut self, origin: &Origin) -> usize {
        let index = self.parts.len();
        let mut path = self.path.clone();
        if index > 0 && path.is_file() && !path.starts_with("/dev") {
            let extension = path.extension().unwrap_or_default().to_owned();
            path.set_extension((index + 1).to_string());
            path.add_extension(extension);
        }
        self.parts.push(Part { path, preamble: origin.preamble.clone(), rows: 0 });
        index
    }

    fn write(&mut self, index: usize, records: &[u8]) -> io::Result<()> {
        if let Some((_, file)) = self.open.as_mut().filter(|(open, _)| *open == index) {
            return file.write_all(records);
        }
        self.sync();
        let Part { path, preamble, rows } = &self.parts[index];
        let mut start = Vec::new();
        if *rows == 0 {
            rotate_existing_file(path)?;
            start.extend(BYTE_ORDER_MARK.bytes().filter(|_| self.is_transcoded));
            start.extend(preamble);
        }
        let file = private_file().create(true).append(true).open(path)?;
        let (_, file) = self.open.insert((index, file));
        file.write_all(&start)?;
        file.write_all(records)
    }

    /// Makes the rows durable, before a checkpoint passes them.
    pub(super) fn sync(&self) {
        // A device cannot be synced.
        drop(self.open.as_ref().map(|(_, file)| file.sync_data()));
    }

    /// Returns a line about each file that has been written.
    pub(super) fn summary(&self) -> String {
        let describe = |part: &Part| {
            let rows_were = counted(part.rows, "failed row was", "failed rows were");
            format!("{rows_were} written to {}\n", part.path.display())
        };
        self.parts.iter().filter(|part| part.rows > 0).map(describe).collect()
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

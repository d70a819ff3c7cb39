//! The file that says how far an unfinished import has come.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use helenus_client::terminal::errln;
use helenus_platform::checksum::crc32;
use serde::{Deserialize, Serialize};

use crate::copy::error::CopyUsageError;
use crate::copy::output::PendingFile;
use crate::copy::source::files::InputFile;
use crate::error::ShellError;

/// Positions count the records of all files, without their headers.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Position {
    /// The records up to here are imported, or in the error file.
    pub(super) done: u64,
    /// The increments from `done` up to here may have been sent.
    pub(super) sent: u64,
    /// The number of rows in the error files.
    pub(super) failed: u64,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    /// A checksum of the table's id, and of the names, sizes and times of the files.
    input: u32,
    position: Position,
}

pub(super) struct Checkpoint {
    /// `None` if the input cannot be read again, or the file cannot be written.
    path: Option<PathBuf>,
    input: u32,
    /// Whether the file exists.
    is_saved: bool,
}

impl Checkpoint {
    /// Names the checkpoint of importing `files`, which the command calls `names`, into the table with
    /// the given `name` and `id`. It lies beside the error file.
    pub(super) fn new(
        names: &str,
        files: &[InputFile],
        [name, id]: [&str; 2],
        error_file: &Path,
    ) -> Checkpoint {
        let mut input = id.to_owned();
        for InputFile { path, metadata, .. } in files {
            let modified =
                metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            input += &format!(
                "\n{} {} {:?}",
                path.display(),
                metadata.len(),
                modified.map(|time| time.as_nanos())
            );
        }
        // Imports of other files into the table may run in the same directory.
        let file_name = format!("import_{name}.{:08x}.resume", crc32(names.as_bytes()));
        let is_device = error_file.starts_with("/dev");
        let path =
            if is_device { PathBuf::from(file_name) } else { error_file.with_file_name(file_name) };
        let is_repeatable = !files.is_empty() && files.iter().all(|file| file.metadata.is_file());
        Checkpoint {
            path: is_repeatable.then_some(path),
            input: crc32(input.as_bytes()),
            is_saved: false,
        }
    }

    /// Returns where the import starts, given its option `RESUME`.
    ///
    /// It resumes only on request, because the table may have been truncated since.
    pub(super) fn load(
        &mut self,
        resumes: Option<bool>,
        has_increments: bool,
    ) -> Result<Position, ShellError> {
        let mut saved: Option<Saved> = None;
        if let Some(path) = self.path.as_ref().filter(|path| path.exists()) {
            self.is_saved = true;
            if resumes != Some(false) {
                let read =
                    std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
                saved = Some(read.map_err(|error| ShellError::file(path, error))?);
            }
        }
        let refusal = match (saved, resumes) {
            (Some(saved), Some(true)) if saved.input == self.input => return Ok(saved.position),
            (Some(saved), Some(true)) => CopyUsageError::ChangedInput(saved.position.sent),
            (Some(saved), None) if has_increments => {
                CopyUsageError::UnfinishedCounters(saved.position.sent)
            }
            (None, Some(true)) if has_increments => CopyUsageError::NothingToResume,
            _ => {
                self.remove();
                return Ok(Position::default());
            }
        };
        Err(refusal.into())
    }

    pub(super) fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Saves `position`. If that fails, the import goes on without checkpoints.
    pub(super) fn save(&mut self, position: Position) {
        let Some(path) = &self.path else { return };
        let write = || -> io::Result<()> {
            let mut pending = PendingFile::create(path)?;
            pending.file.write_all(&serde_json::to_vec(&Saved { input: self.input, position })?)?;
            pending.commit()
        };
        match write() {
            Ok(()) => self.is_saved = true,
            Err(error) => {
                errln!("Warning: this import cannot be resumed: {}: {error}", path.display());
                // An outdated one would repeat increments.
                self.remove();
                self.path = None;
            }
        }
    }

    pub(super) fn remove(&mut self) {
        if let Some(path) = self.path.as_ref().filter(|_| self.is_saved)
            && let Err(error) = std::fs::remove_file(path)
        {
            errln!(
                "Warning: delete {} before you import these files again: {error}",
                path.display()
            );
        }
        self.is_saved = false;
    }
}

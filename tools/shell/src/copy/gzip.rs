//! Reads gzip files for COPY FROM.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use flate2::read::MultiGzDecoder;

use super::error::{CopyError, InputError};
use crate::error::ShellError;
use crate::session::Session;

/// Decompressed bytes between two checks for Ctrl-C.
const VERIFY_STEP_BYTES: u64 = 16 << 20;

/// Adds the bytes that it reads to a shared count, which measures progress before decompression.
pub(super) struct CountingReader<R> {
    pub(super) inner: R,
    pub(super) count: Rc<Cell<u64>>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.count.set(self.count.get() + length as u64);
        Ok(length)
    }
}

/// Decompresses all members of a regular file to check them, and rewinds it.
///
/// A member's checksum follows its data, so a single pass would import damaged rows.
pub(super) fn verify(
    session: &mut Session,
    path: &Path,
    mut file: &File,
) -> Result<(), ShellError> {
    let mut decoder = MultiGzDecoder::new(file);
    loop {
        let step = io::copy(&mut decoder.by_ref().take(VERIFY_STEP_BYTES), &mut io::sink());
        let length = step.map_err(|error| CopyError::Input {
            name: path.display().to_string(),
            cause: InputError::Gzip(error),
        })?;
        if length < VERIFY_STEP_BYTES {
            return file.rewind().map_err(|error| ShellError::file(path, error));
        }
        session.pause(Duration::from_millis(1))?;
    }
}

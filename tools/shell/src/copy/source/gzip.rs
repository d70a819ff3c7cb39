//! Checks gzip files before they are imported.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use crate::copy::error::{CopyError, InputError};
use crate::error::ShellError;
use crate::session::Session;

/// Decompressed bytes between two checks for Ctrl-C.
const VERIFY_STEP_BYTES: u64 = 16 << 20;

/// Decompresses all members of a regular file to check them.
///
/// A member's checksum follows its data, so a single pass would import damaged rows.
pub(super) fn verify(session: &mut Session, path: &Path, file: File) -> Result<(), ShellError> {
    let mut decoder = MultiGzDecoder::new(file);
    loop {
        let step = io::copy(&mut decoder.by_ref().take(VERIFY_STEP_BYTES), &mut io::sink());
        let length = step.map_err(|error| CopyError::Input {
            name: path.display().to_string(),
            cause: InputError::Gzip(error),
        })?;
        if length < VERIFY_STEP_BYTES {
            return Ok(());
        }
        session.check_interrupt()?;
    }
}

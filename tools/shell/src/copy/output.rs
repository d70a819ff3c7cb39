//! The destinations of COPY TO.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::TempPath;

use super::error::CopyError;
use super::format::is_gzip;
use crate::error::ShellError;

/// A destination of records.
pub(super) trait Output {
    /// Writes `count` whole records.
    fn write(&mut self, records: &[u8], count: u64) -> Result<(), ShellError>;

    /// Writes what ends the file.
    fn finish(&mut self) -> Result<(), ShellError>;
}

/// A file that only its owner can read, and that replaces the one at its path when it is complete.
pub(super) struct PendingFile {
    pub(super) file: File,
    path: PathBuf,
    /// Deletes the file when it is dropped. `None` for a device or a pipe, which is written directly.
    temporary: Option<TempPath>,
}

impl PendingFile {
    pub(super) fn create(path: &Path) -> io::Result<PendingFile> {
        // `/dev/stdout` may be a link to a regular file that another program has open.
        let is_descriptor = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];
        let is_descriptor = is_descriptor.iter().any(|prefix| path.starts_with(prefix));
        if is_descriptor || path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(PendingFile {
                file: File::create(path)?,
                path: path.to_owned(),
                temporary: None,
            });
        }
        // A symbolic link stays, and its target is replaced.
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
        let temporary = tempfile::Builder::new().prefix(".helenus-").tempfile_in(directory)?;
        let (file, temporary) = temporary.into_parts();
        Ok(PendingFile { file, path, temporary: Some(temporary) })
    }

    /// Syncs the file, and gives it its name.
    pub(super) fn commit(self) -> io::Result<()> {
        let Some(temporary) = self.temporary else { return Ok(()) };
        self.file.sync_all()?;
        temporary.persist(&self.path)?;
        // Some systems cannot sync a directory.
        drop(self.path.parent().map(|directory| File::open(directory)?.sync_all()));
        Ok(())
    }
}

/// A text file, which may be compressed, or standard output.
pub(super) struct TextOutput {
    path: Option<PathBuf>,
    out: Box<dyn Write>,
    /// `None` for UTF-8.
    encoding: Option<&'static Encoding>,
    /// Compresses into memory, because an encoder completes its stream when it is dropped.
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl TextOutput {
    /// Writes to a file with its path, or else to standard output.
    pub(super) fn new(file: Option<(&Path, File)>, encoding: Option<&'static Encoding>) -> Self {
        let (path, out): (_, Box<dyn Write>) = match file {
            Some((path, file)) => (Some(path.to_owned()), Box::new(file)),
            None => (None, Box::new(helenus_client::terminal::stdout())),
        };
        let is_compressed = path.as_deref().is_some_and(is_gzip);
        let gzip = is_compressed.then(|| GzEncoder::new(Vec::new(), Compression::default()));
        TextOutput { path, out, encoding, gzip }
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(gzip) = &mut self.gzip else { return self.out.write_all(bytes) };
        gzip.write_all(bytes)?;
        self.out.write_all(gzip.get_ref())?;
        gzip.get_mut().clear();
        Ok(())
    }

    fn write_end(&mut self) -> io::Result<()> {
        if let Some(gzip) = self.gzip.take() {
            self.out.write_all(&gzip.finish()?)?;
        }
        self.out.flush()
    }

    fn failure(&self, error: io::Error) -> ShellError {
        match &self.path {
            Some(path) => ShellError::file(path, error),
            None if error.kind() == io::ErrorKind::BrokenPipe => ShellError::OutputClosed,
            None => ShellError::file(Path::new("STDOUT"), error),
        }
    }
}

fn encode(text: &str, encoding: &'static Encoding) -> Result<Vec<u8>, CopyError> {
    // `encoding_rs` only decodes these.
    if encoding == UTF_16LE || encoding == UTF_16BE {
        let to_bytes = if encoding == UTF_16LE { u16::to_le_bytes } else { u16::to_be_bytes };
        return Ok(text.encode_utf16().flat_map(to_bytes).collect());
    }
    match encoding.encode(text) {
        (bytes, _, false) => Ok(bytes.into_owned()),
        _ => Err(CopyError::Unencodable(encoding.name())),
    }
}

impl Output for TextOutput {
    fn write(&mut self, records: &[u8], _count: u64) -> Result<(), ShellError> {
        let bytes = match self.encoding {
            Some(encoding) => Cow::Owned(encode(&String::from_utf8_lossy(records), encoding)?),
            None => Cow::Borrowed(records),
        };
        self.write_bytes(&bytes).map_err(|error| self.failure(error))
    }

    fn finish(&mut self) -> Result<(), ShellError> {
        self.write_end().map_err(|error| self.failure(error))
    }
}

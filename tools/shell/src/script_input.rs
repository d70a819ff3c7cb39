//! The lines of a script, which may include the rows of a `COPY FROM STDIN`.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;

/// The most bytes of a line that are held at a time, while rows are read.
const PIECE_BYTES: usize = 64 << 10;

/// Converts text to UTF-8: from the encoding of its byte order mark, or else from `encoding`. Without
/// either, the bytes pass unchanged.
pub(crate) fn decode(reader: impl Read, encoding: Option<&'static Encoding>) -> impl Read {
    let mut builder = DecodeReaderBytesBuilder::new();
    builder.encoding(encoding).bom_override(true).strip_bom(true).utf8_passthru(encoding.is_none());
    builder.build(reader)
}

/// Reads a line that ends with LF, CR LF or CR. Stops early once it has more than `limit` bytes.
pub(crate) fn read_line(reader: &mut dyn BufRead, limit: usize) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.len() <= limit && !ends_line(&line) {
        let available = reader.fill_buf()?;
        if available.is_empty() {
            break;
        }
        let end = memchr::memchr2(b'\n', b'\r', available);
        let length = end.map_or(available.len(), |end| end + 1);
        line.extend_from_slice(&available[..length]);
        reader.consume(length);
    }
    if line.ends_with(b"\r") && reader.fill_buf()?.starts_with(b"\n") {
        line.push(b'\n');
        reader.consume(1);
    }
    Ok(line)
}

fn ends_line(bytes: &[u8]) -> bool {
    matches!(bytes.last(), Some(b'\n' | b'\r'))
}

pub(crate) struct ScriptInput {
    pub(crate) name: String,
    pub(crate) reader: Box<dyn BufRead>,
    /// The path of a regular file.
    path: Option<PathBuf>,
    /// The number of lines that have been read.
    pub(crate) lines: usize,
}

impl ScriptInput {
    pub(crate) fn open(path: &Path) -> io::Result<ScriptInput> {
        let file = File::open(path)?;
        let regular_path = file.metadata()?.is_file().then(|| path.to_owned());
        let reader = Box::new(BufReader::new(decode(file, None)));
        Ok(ScriptInput { name: path.display().to_string(), reader, path: regular_path, lines: 0 })
    }

    pub(crate) fn stdin() -> ScriptInput {
        let reader = Box::new(BufReader::new(decode(io::stdin(), None)));
        ScriptInput { name: "<stdin>".to_owned(), reader, path: None, lines: 0 }
    }

    /// Returns whether rows follow in the script. If it is a file without a line `\.` to end them, they
    /// are on standard input.
    pub(crate) fn has_rows(&self) -> io::Result<bool> {
        let Some(path) = &self.path else { return Ok(true) };
        let mut again = ScriptInput::open(path)?;
        for _ in 0..self.lines {
            read_line(&mut again.reader, usize::MAX)?;
        }
        let mut rows = InlineRows::new(&mut again.reader);
        rows.skip_rest()?;
        Ok(rows.has_end_mark)
    }
}

/// Reads lines up to and including one that consists of `\.`, and leaves the rest.
pub(crate) struct InlineRows<'a> {
    reader: &'a mut dyn BufRead,
    /// A line, or a part of a long one.
    piece: io::Cursor<Vec<u8>>,
    is_done: bool,
    has_end_mark: bool,
    /// The number of lines that have been read.
    pub(crate) lines: usize,
}

impl<'a> InlineRows<'a> {
    pub(crate) fn new(reader: &'a mut dyn BufRead) -> Self {
        InlineRows {
            reader,
            piece: io::Cursor::default(),
            is_done: false,
            has_end_mark: false,
            lines: 0,
        }
    }

    /// Passes over the rows that have not been read, so that they do not run as statements.
    pub(crate) fn skip_rest(&mut self) -> io::Result<()> {
        io::copy(self, &mut io::sink()).map(drop)
    }

    fn next_piece(&mut self) -> io::Result<()> {
        self.piece.set_position(0);
        let piece = self.piece.get_mut();
        let starts_line = piece.is_empty() || ends_line(piece);
        *piece = read_line(self.reader, PIECE_BYTES)?;
        self.lines += usize::from(starts_line && !piece.is_empty());
        self.has_end_mark = starts_line && piece.trim_ascii_end() == b"\\.";
        if self.has_end_mark {
            piece.clear();
        }
        self.is_done = piece.is_empty();
        Ok(())
    }
}

impl Read for InlineRows<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.is_done && self.piece.fill_buf()?.is_empty() {
            self.next_piece()?;
        }
        self.piece.read(buffer)
    }
}

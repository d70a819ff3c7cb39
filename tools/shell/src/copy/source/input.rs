//! The text of one file, as UTF-8 in a buffer that grows to hold a record.

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;

use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use helenus_config::text::strip_byte_order_mark;

use super::files::InputFile;
use crate::copy::error::{CopyError, InputError};
use crate::copy::format::{SIGNATURE_BYTES, check_content, is_gzip};
use crate::copy::notes;
use crate::copy::options::CopyOptions;
use crate::copy::row_error::RowError;
use crate::error::ShellError;
use crate::script_input::decode;

const READ_BYTES: usize = 1 << 20;
/// The size of the longest record, which holds the largest mutation as hexadecimal digits. A longer one
/// usually has an unclosed quote.
const RECORD_BYTES_MAX: usize = 36 << 20;

/// Counts the bytes that it reads.
struct CountingReader<R> {
    inner: R,
    count: Rc<Cell<u64>>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.count.set(self.count.get() + length as u64);
        Ok(length)
    }
}

pub(super) struct Input<'a> {
    pub(super) name: String,
    reader: Box<dyn Read + 'a>,
    encoding: Option<&'static Encoding>,
    buffer: Vec<u8>,
    /// The offset of the current record in `buffer`.
    start: usize,
    /// Whether `buffer` holds all the rest of the input.
    pub(super) is_complete: bool,
    /// The number of the line on which the current record starts.
    pub(super) line: u64,
    /// LF, or CR in a file that has only those.
    pub(super) line_end: u8,
    /// Whether this is an error file, whose notes are not records.
    pub(super) has_notes: bool,
    pub(super) bytes_read: Rc<Cell<u64>>,
}

impl<'a> Input<'a> {
    pub(super) fn from_file(file: &InputFile, options: &CopyOptions) -> Result<Self, ShellError> {
        let bytes_read = Rc::<Cell<u64>>::default();
        let reader = CountingReader { inner: file.open()?, count: bytes_read.clone() };
        let name = file.path.display().to_string();
        let input = if is_gzip(&file.path) {
            Input::new(name, MultiGzDecoder::new(reader), options)?
        } else {
            Input::new(name, reader, options)?
        };
        Ok(Input { bytes_read, ..input })
    }

    pub(super) fn new(
        name: String,
        mut reader: impl Read + 'a,
        options: &CopyOptions,
    ) -> Result<Self, ShellError> {
        let encoding = options.encoding;
        let mut signature = Vec::new();
        let read = reader.by_ref().take(SIGNATURE_BYTES).read_to_end(&mut signature);
        let checked =
            read.map_err(InputError::Io).and_then(|_| check_content(&signature, encoding));
        checked.map_err(|cause| CopyError::Input { name: name.clone(), cause })?;
        let mut input = Input {
            name,
            reader: Box::new(decode(io::Cursor::new(signature).chain(reader), encoding)),
            encoding,
            buffer: Vec::new(),
            start: 0,
            is_complete: false,
            line: 1,
            line_end: b'\n',
            has_notes: false,
            bytes_read: Rc::default(),
        };
        input.read(READ_BYTES)?;
        input.line_end = usual_line_end(&input.buffer, options);
        input.has_notes = input.buffer.starts_with(notes::PREFIX.as_bytes());
        input.end_last_line();
        Ok(input)
    }

    pub(super) fn error(&self, cause: InputError) -> ShellError {
        CopyError::Input { name: self.name.clone(), cause }.into()
    }

    /// Returns what has been read, from the current record on. The input ends with a line end.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// Reads more, at least as much again, so that parsing a long record anew takes linear time.
    pub(super) fn fill(&mut self) -> Result<(), ShellError> {
        debug_assert!(!self.is_complete);
        let length = self.bytes().len();
        if length > RECORD_BYTES_MAX {
            let limit = RECORD_BYTES_MAX >> 20;
            return Err(self.error(InputError::RecordTooLong { line: self.line, limit }));
        }
        self.buffer.drain(..self.start);
        self.start = 0;
        // The last step goes straight to the limit, so that the buffer is not copied at that size.
        let is_last = length >= RECORD_BYTES_MAX / 8;
        self.read(if is_last { RECORD_BYTES_MAX + 1 - length } else { length.max(READ_BYTES) })?;
        self.end_last_line();
        Ok(())
    }

    fn read(&mut self, length: usize) -> Result<(), ShellError> {
        self.buffer.reserve_exact(length + 1);
        let read = self.reader.by_ref().take(length as u64).read_to_end(&mut self.buffer);
        self.is_complete = read.map_err(|error| self.error(InputError::Io(error)))? < length;
        Ok(())
    }

    fn end_last_line(&mut self) {
        if self.is_complete && self.buffer.last().is_some_and(|last| *last != self.line_end) {
            self.buffer.push(self.line_end);
        }
    }

    /// Moves past `length` bytes.
    pub(super) fn consume(&mut self, length: usize) {
        self.line += memchr::memchr_iter(self.line_end, &self.bytes()[..length]).count() as u64;
        self.start += length;
    }

    /// Returns the length of what precedes the record at `offset` in [`Self::bytes`]: notes, and the
    /// byte order mark of a file that was appended to another.
    pub(super) fn preamble_length(&self, offset: usize) -> usize {
        let bytes = &self.bytes()[offset..];
        let mut rest = strip_byte_order_mark(bytes);
        while self.has_notes
            && rest.starts_with(notes::PREFIX.as_bytes())
            && let Some(end) = memchr::memchr(self.line_end, rest)
        {
            rest = &rest[end + 1..];
        }
        bytes.len() - rest.len()
    }

    /// Returns whether a note with this text precedes the current record.
    pub(super) fn has_note(&self, text: &str) -> bool {
        let preamble = &self.bytes()[..self.preamble_length(0)];
        let note = notes::line(text);
        preamble
            .split(|byte| *byte == self.line_end)
            .any(|line| line.trim_ascii() == note.trim_ascii())
    }

    /// Moves to the next record, and returns what `parse` finds at its start, or `None` at the end.
    ///
    /// `parse` also learns whether the input ends with the bytes. If not, it may ask for more by
    /// returning `None`.
    pub(super) fn parse<T>(
        &mut self,
        mut parse: impl FnMut(&[u8], bool) -> Option<T>,
    ) -> Result<Option<T>, ShellError> {
        loop {
            if let length @ 1.. = self.preamble_length(0) {
                self.consume(length);
            }
            if self.bytes().is_empty() {
                if self.is_complete {
                    return Ok(None);
                }
            } else if let Some(parsed) = parse(self.bytes(), self.is_complete) {
                return Ok(Some(parsed));
            }
            self.fill()?;
        }
    }

    /// Checks a part of a record. A decoder replaces the bytes that are invalid in its encoding.
    pub(super) fn text<'b>(&self, bytes: &'b [u8]) -> Result<&'b str, RowError> {
        let text = std::str::from_utf8(bytes).map_err(|_| RowError::Encoding("UTF-8"))?;
        match self.encoding {
            Some(encoding)
                if !encoding.can_encode_everything()
                    && text.contains(char::REPLACEMENT_CHARACTER) =>
            {
                Err(RowError::Encoding(encoding.name()))
            }
            _ => Ok(text),
        }
    }
}

/// Returns CR if that is the usual line end outside quotes, whether or not quotes are escaped.
fn usual_line_end(bytes: &[u8], options: &CopyOptions) -> u8 {
    let escape = Some(options.escape()).filter(|escape| *escape != options.quote);
    let counts = [None, escape].map(|escape| count_line_ends(bytes, options.quote, escape));
    let has_returns = counts.iter().any(|(feeds, returns)| returns > feeds);
    let has_feeds = counts.iter().any(|(feeds, returns)| feeds > returns);
    if has_returns && !has_feeds { b'\r' } else { b'\n' }
}

/// Returns the numbers of LF and of lone CR outside quotes, at the start of `bytes`.
fn count_line_ends(bytes: &[u8], quote: u8, escape: Option<u8>) -> (usize, usize) {
    let (mut feeds, mut returns) = (0, 0);
    let mut is_quoted = false;
    for offset in memchr::memchr3_iter(quote, b'\n', b'\r', bytes).take(10_000) {
        let escapes = bytes[..offset].iter().rev().take_while(|byte| Some(**byte) == escape);
        match bytes[offset..] {
            _ if escapes.count() % 2 == 1 => {}
            [byte, ..] if byte == quote => is_quoted = !is_quoted,
            _ if is_quoted => {}
            [b'\n', ..] => feeds += 1,
            [_, b'\r' | b'\n', ..] => {}
            _ => returns += 1,
        }
    }
    (feeds, returns)
}

//! The manifest file: checksummed frames that are appended and synced one at a time.
//!
//! `manifest-NNNNNNNNNN`, numbered in decimal:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 8 | `HELMANIF` |
//! | 8 | 4 LE | version, 1 |
//! | 12 | 4 LE | salt of all checksums below, random |
//! | 16 | 8 LE | the file's number |
//! | 24 | 4 LE | crc32 of bytes 0 to 23 |
//! | 28 | | frames |
//!
//! A frame is a `u32 LE` payload length, a `u32 LE` salted CRC-32 of the frame's offset (`u64 LE`)
//! and payload, and the payload. The payload starts with a `u8` kind. Kind 1 is a sequence of edits
//! (see `edit`) that apply atomically. Kind 2 is a *confirmation*: a `u64 LE` offset below which
//! everything is durable.
//!
//! A confirmation is written, but not synced, after the preceding frame has been synced. An invalid
//! frame is therefore a torn tail and ends the file, unless a later confirmation covers it. In that
//! case it is corruption, reported with the file name and offset.
//!
//! `CURRENT` is one line with the file name, the number of bytes known to be durable, and the hex
//! CRC-32 of the preceding text, such as `manifest-0000000007 4711 89abcdef`. Whenever the edits
//! outgrow the snapshot, a new file is started with a snapshot and CURRENT is switched to it. So it
//! is on every open, unless the file is large and little more than a snapshot. CURRENT is also replaced after each append, so that a truncated manifest is
//! detected. Otherwise its newest SSTables would be deleted as orphans.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::disk::{Disk, File};

use super::directory::{CURRENT, Directory, read_bounded, read_small_file};
use super::edit::Edit;
use super::state::ManifestState;
use crate::error::{Error, ErrorKind, Result};

const MAGIC: &[u8; 8] = b"HELMANIF";
const VERSION: u32 = 1;
pub(super) const HEADER_BYTES: usize = 28;
const FRAME_HEADER_BYTES: usize = 8;
const KIND_EDITS: u8 = 1;
const KIND_CONFIRMATION: u8 = 2;
/// Sanity limit on the part of a manifest that is read into memory at once.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The part that is read at once, unless a frame is larger.
const READ_BYTES: u64 = 4 << 20;
/// Edits per frame of a snapshot, which is thus never in memory as a whole.
const SNAPSHOT_FRAME_EDITS: usize = 1024;
const NAME_PREFIX: &str = "manifest-";
/// A manifest of this many SSTables is worth continuing at an open, instead of writing it again.
const CONTINUED_SSTABLES_MIN: usize = 1024;
/// A snapshot has three edits for each SSTable. A file with more than this many is written again.
const CONTINUED_EDITS_PER_SSTABLE_MAX: usize = 4;
/// Minimum bytes of edits before rolling over to a new file.
const EDITS_BYTES_MIN: u64 = 1 << 20;
/// Extra reserved bytes, since the varints of the committed edits may be longer than those of the
/// edits used for the reservation.
const RESERVATION_SLACK_BYTES: usize = 64;

/// Failure to append edits or to switch to a new file.
#[derive(Debug)]
pub(super) enum AppendError {
    /// The change definitely did not take effect. The manifest remains usable.
    Aborted(Error),
    /// The change may or may not have taken effect.
    Indeterminate(Error),
}

impl From<AppendError> for Error {
    fn from(failure: AppendError) -> Error {
        match failure {
            AppendError::Aborted(error) | AppendError::Indeterminate(error) => error,
        }
    }
}

/// A manifest file open for appending.
pub(super) struct ManifestFile {
    pub(super) path: PathBuf,
    pub(super) number: u64,
    file: Arc<dyn File>,
    salt: u32,
    /// Offset of the next frame.
    end: u64,
    /// Length at which to roll over to a new file.
    rollover_at: u64,
}

impl ManifestFile {
    /// Writes a snapshot of `state` as file `number` and points CURRENT at it. Nothing may be
    /// appended before the directory is synced.
    pub(super) fn create(
        directory: &Directory,
        number: u64,
        salt: u32,
        state: &ManifestState,
    ) -> Result<ManifestFile, AppendError> {
        let path = directory.path.join(file_name(number));
        let prepare = || {
            let (file, end) = write_snapshot(directory, &path, (number, salt), state)?;
            directory.write_temporary(CURRENT, current_line(number, end).as_bytes())?;
            Ok((file, end))
        };
        let (file, end) = prepare().map_err(|error| {
            // A later rollover would delete it, but a full disk needs the space now.
            let _ = directory.disk.remove(&path);
            AppendError::Aborted(error)
        })?;
        directory.rename_temporary(CURRENT).map_err(AppendError::Indeterminate)?;
        Ok(ManifestFile { path, number, file, salt, end, rollover_at: end * 2 + EDITS_BYTES_MIN })
    }

    /// Opens a loaded file for appending, if it is [worth continuing](LoadedManifest::continuation).
    /// Nothing may be appended before the directory is synced.
    pub(super) fn resume(directory: &Directory, loaded: &LoadedManifest) -> Option<ManifestFile> {
        let LoadedManifest { number, salt, .. } = *loaded;
        let end = loaded.continuation?;
        let path = directory.path.join(file_name(number));
        // After any failure, the caller starts a new file.
        let file = directory.disk.open_write(&path).ok()?;
        // The last confirmation was never synced, so nothing may depend on it.
        file.set_len(end).and_then(|()| file.sync_data()).ok()?;
        Some(ManifestFile { path, number, file, salt, end, rollover_at: end * 2 + EDITS_BYTES_MIN })
    }

    /// Reserves space for one frame of `edits`, plus slack, so that the append succeeds on a full
    /// disk (except on copy-on-write file systems). The padding reads as a torn frame until it is
    /// overwritten.
    pub(super) fn reserve(&self, edits: &[Edit]) -> Result<()> {
        let mut bytes = Vec::new();
        put_frame(&mut bytes, self.salt, self.end, |out| put_edits(out, edits));
        let padding = vec![0xff; bytes.len() + RESERVATION_SLACK_BYTES];
        self.file.write_all_at(self.end, &padding).map_err(|error| {
            // Best effort: partial padding also reads as a torn frame.
            let _ = self.file.set_len(self.end);
            Error::io("reserving space in the manifest", &self.path, error)
        })
    }

    /// Releases unused reserved space.
    pub(super) fn release_reservation(&self) {
        // Best effort: leftover padding reads as a harmless torn frame.
        let _ = self.file.set_len(self.end);
    }

    /// Durably appends `edits` as one frame.
    pub(super) fn append(
        &mut self,
        directory: &Directory,
        edits: &[Edit],
    ) -> Result<(), AppendError> {
        let mut bytes = Vec::new();
        put_frame(&mut bytes, self.salt, self.end, |out| put_edits(out, edits));
        let io_error = |error| Error::io("appending to the manifest", &self.path, error);
        if let Err(error) = self.file.write_all_at(self.end, &bytes) {
            // A partial frame fails its checksum, and the next append overwrites it.
            return Err(match self.file.set_len(self.end) {
                Ok(()) => AppendError::Aborted(io_error(error)),
                Err(_) => AppendError::Indeterminate(io_error(error)),
            });
        }
        self.file.sync_data().map_err(|error| AppendError::Indeterminate(io_error(error)))?;
        self.end += bytes.len() as u64;
        self.write_confirmation(directory);
        Ok(())
    }

    /// Records that everything below `end` is durable, in a confirmation frame and in CURRENT. Best
    /// effort: a failure only loses the ability to distinguish a corrupt or missing last frame from
    /// a torn one.
    fn write_confirmation(&mut self, directory: &Directory) {
        // This fails on a full disk, in which case the previous CURRENT remains valid.
        let _ = directory.replace_file(CURRENT, current_line(self.number, self.end).as_bytes());
        let mut bytes = Vec::new();
        put_frame(&mut bytes, self.salt, self.end, |out| {
            out.put_u8(KIND_CONFIRMATION);
            out.put_u64_le(self.end);
        });
        if self.file.write_all_at(self.end, &bytes).is_ok() {
            self.end += bytes.len() as u64;
        }
    }

    /// Returns whether the edits have outgrown the snapshot.
    pub(super) fn needs_rollover(&self) -> bool {
        self.end > self.rollover_at
    }

    /// Continues with this file for a while after a failed rollover.
    pub(super) fn postpone_rollover(&mut self) {
        self.rollover_at = self.end + EDITS_BYTES_MIN;
    }
}

/// Writes a new, not yet active manifest at `path`, and returns the file and its length.
fn write_snapshot(
    directory: &Directory,
    path: &Path,
    (number, salt): (u64, u32),
    state: &ManifestState,
) -> Result<(Arc<dyn File>, u64)> {
    let io_error = |error| Error::io("creating a manifest", path, error);
    // CURRENT names another file, so this one was never active.
    directory.remove_if_exists(path, "creating a manifest")?;
    let file = directory.disk.create(path).map_err(io_error)?;
    let mut bytes = encode_header(number, salt);
    let mut end = 0;
    for edits in state.snapshot().chunks(SNAPSHOT_FRAME_EDITS) {
        put_frame(&mut bytes, salt, end, |out| put_edits(out, edits));
        file.write_all_at(end, &bytes).map_err(io_error)?;
        end += bytes.len() as u64;
        bytes.clear();
    }
    debug_assert!(end > HEADER_BYTES as u64, "a new manifest starts with a snapshot");
    file.sync_data().map_err(io_error)?;
    directory.disk.sync_dir(&directory.path).map_err(io_error)?;
    Ok((file, end))
}

/// The contents of the active manifest.
#[derive(Default)]
pub(super) struct LoadedManifest {
    pub(super) number: u64,
    pub(super) state: ManifestState,
    /// Whether any edit, even an obsolete one, [reveals keys](Edit::has_plaintext).
    pub(super) has_plaintext: bool,
    salt: u32,
    /// The offset at which to append, if the file is large, has few obsolete edits, and CURRENT
    /// proves all of them durable.
    continuation: Option<u64>,
}

/// The edits that a parser has applied.
#[derive(Clone, Copy, Default)]
struct AppliedEdits {
    count: usize,
    /// The offset after their last frame.
    end: u64,
    has_plaintext: bool,
}

/// Reads the active manifest.
pub(super) fn load_active_manifest(directory: &Directory) -> Result<LoadedManifest> {
    let disk = directory.disk.as_ref();
    let path = directory.path.join(CURRENT);
    let (name, durable) = read_current_file(disk, &path)?;
    let number = parse_name(&name).ok_or_else(|| {
        Error::corrupt("CURRENT contains an invalid manifest name").at_file(&path, None)
    })?;
    let path = directory.path.join(&name);
    let file = disk.open(&path).map_err(|e| Error::io("opening the manifest", &path, e))?;
    let io_error = |error| Error::io("reading the manifest", &path, error);
    let file_bytes = file.len().map_err(io_error)?;
    let mut parser = ManifestParser::new(&path, Vec::new());
    let mut read_bytes = READ_BYTES;
    loop {
        let start = parser.start;
        parser.bytes.resize(read_bytes.min(file_bytes - start as u64) as usize, 0);
        file.read_exact_at(start as u64, &mut parser.bytes).map_err(io_error)?;
        if start == 0 {
            parser.parse_header(Some(number))?;
        }
        let end = parser.apply_frames(start.max(HEADER_BYTES))?;
        if (start + parser.bytes.len()) as u64 == file_bytes {
            parser.check_end(end, durable)?;
            break;
        }
        if end == start {
            // The frame is either large or invalid.
            read_bytes *= 2;
        }
        if read_bytes > FILE_BYTES_MAX {
            return Err(parser.corrupt_error(end, "the manifest is corrupt"));
        }
        parser.start = end;
    }
    let ManifestParser { state, salt, applied, .. } = parser;
    let sstables: usize = state.tables.values().map(|table| table.sstables.size()).sum();
    let is_worth_continuing = sstables >= CONTINUED_SSTABLES_MIN
        && applied.count <= sstables * CONTINUED_EDITS_PER_SSTABLE_MAX;
    let continuation = (is_worth_continuing && applied.end == durable).then_some(durable);
    Ok(LoadedManifest { number, state, has_plaintext: applied.has_plaintext, salt, continuation })
}

fn current_line(number: u64, durable: u64) -> String {
    let line = format!("{} {durable}", file_name(number));
    format!("{line} {:08x}\n", crc32(line.as_bytes()))
}

/// Reads CURRENT and returns the active manifest's name and its durable length.
pub(super) fn read_current_file(disk: &dyn Disk, path: &Path) -> Result<(String, u64)> {
    parse_current(&read_small_file(disk, path)?)
        .ok_or_else(|| Error::corrupt("CURRENT is corrupt").at_file(path, None))
}

pub(super) fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let file = disk.open(path).map_err(|e| Error::io("opening the manifest", path, e))?;
    read_bounded(file.as_ref(), path, FILE_BYTES_MAX)
}

pub(super) fn file_name(number: u64) -> String {
    format!("{NAME_PREFIX}{number:010}")
}

/// Parses the number from a manifest file name.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(NAME_PREFIX)?;
    let number = digits.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

fn parse_current(bytes: &[u8]) -> Option<(String, u64)> {
    let text = std::str::from_utf8(bytes).ok()?.strip_suffix('\n')?;
    let (line, crc) = text.rsplit_once(' ')?;
    if crc != format!("{:08x}", crc32(line.as_bytes())) {
        return None;
    }
    let (name, end) = line.split_once(' ')?;
    Some((name.to_owned(), end.parse().ok()?))
}

pub(super) fn encode_header(number: u64, salt: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES);
    out.put_bytes(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(salt);
    out.put_u64_le(number);
    let crc = crc32(&out);
    out.put_u32_le(crc);
    out
}

fn put_edits(out: &mut Vec<u8>, edits: &[Edit]) {
    out.put_u8(KIND_EDITS);
    for edit in edits.iter() {
        let start = out.len();
        edit.encode(out);
        debug_assert!(
            out.get(start..).is_some_and(|bytes| {
                let mut reader = Reader::new(bytes);
                Edit::decode(&mut reader).is_ok() && reader.is_empty()
            }),
            "the next start can read every edit"
        );
    }
}

/// Appends a frame to `out`, which starts at file offset `base`.
fn put_frame(out: &mut Vec<u8>, salt: u32, base: u64, payload: impl FnOnce(&mut Vec<u8>)) {
    let offset = base + out.len() as u64;
    debug_assert!(offset >= HEADER_BYTES as u64, "frames follow the header");
    let mut body = Vec::new();
    payload(&mut body);
    out.put_u32_le(body.len() as u32);
    out.put_u32_le(frame_crc(salt, offset, &body));
    out.put_bytes(&body);
}

fn frame_crc(salt: u32, offset: u64, payload: &[u8]) -> u32 {
    let mut crc = Crc32::salted(salt);
    crc.update(&offset.to_le_bytes());
    crc.update(payload);
    crc.finish()
}

/// Parses a manifest file and applies its edits.
pub(super) struct ManifestParser<'a> {
    path: &'a Path,
    bytes: Vec<u8>,
    /// The file offset of `bytes`.
    start: usize,
    salt: u32,
    pub(super) state: ManifestState,
    applied: AppliedEdits,
}

/// The decoded payload of a frame.
pub(super) enum FramePayload {
    Edits(Vec<Edit>),
    /// Everything below this offset is durable.
    Confirmation(u64),
}

impl<'a> ManifestParser<'a> {
    pub(super) fn new(path: &'a Path, bytes: Vec<u8>) -> ManifestParser<'a> {
        let state = ManifestState::default();
        ManifestParser { path, bytes, start: 0, salt: 0, state, applied: AppliedEdits::default() }
    }

    /// Validates the header and returns the file number and salt. The number must match `expected`,
    /// if given.
    pub(super) fn parse_header(&mut self, expected: Option<u64>) -> Result<(u64, u32)> {
        let mut reader = Reader::new(&self.bytes);
        let with_location = |error: Error| error.at_file(self.path, Some(0));
        let fields = (|| {
            let magic = reader.bytes(MAGIC.len())?;
            let version = reader.u32_le()?;
            let salt = reader.u32_le()?;
            let number = reader.u64_le()?;
            let checksummed = self.bytes.get(..reader.position()).unwrap_or_default();
            Ok::<_, Error>((magic, version, salt, number, reader.u32_le()? == crc32(checksummed)))
        })();
        let (magic, version, salt, number, is_checksum_valid) = fields.map_err(with_location)?;
        if magic != MAGIC
            || !is_checksum_valid
            || expected.is_some_and(|expected| expected != number)
        {
            return Err(with_location(Error::corrupt("invalid manifest header")));
        }
        if version > VERSION {
            let message = format!(
                "the manifest has version {version}; this binary supports versions up to \
                 {VERSION}"
            );
            return Err(with_location(Error::new(ErrorKind::NewerFormat, message)));
        }
        self.salt = salt;
        Ok((number, salt))
    }

    /// Applies the frames from `offset` on, and returns the offset of the first that is incomplete
    /// or invalid.
    fn apply_frames(&mut self, mut offset: usize) -> Result<usize> {
        while let Some((payload, next)) = self.decode_frame(offset)? {
            if let FramePayload::Edits(edits) = payload {
                edits.iter().try_for_each(|edit| self.apply(offset, edit))?;
                self.applied.count += edits.len();
                self.applied.end = next as u64;
                self.applied.has_plaintext |= edits.iter().any(Edit::has_plaintext);
            }
            offset = next;
        }
        Ok(offset)
    }

    /// Fails if the valid frames, which end at `offset`, lack one that was durable.
    fn check_end(&self, offset: usize, durable: u64) -> Result<()> {
        if offset < self.start + self.bytes.len() {
            return self.check_torn(offset, durable);
        }
        if (offset as u64) < durable {
            return Err(self.corrupt_error(offset, "the manifest is truncated"));
        }
        Ok(())
    }

    /// Returns the frame at `offset` and the offset of the next, or `None` if the frame is invalid.
    pub(super) fn decode_frame(&self, offset: usize) -> Result<Option<(FramePayload, usize)>> {
        let Some(payload) = self.valid_payload(offset) else { return Ok(None) };
        let malformed = |error: CodecError| self.corrupt_error(offset, error.expected);
        let mut reader = Reader::new(payload);
        let decoded = match reader.u8().ok() {
            Some(KIND_CONFIRMATION) => {
                FramePayload::Confirmation(reader.u64_le().map_err(malformed)?)
            }
            Some(KIND_EDITS) => {
                let mut edits = Vec::new();
                while !reader.is_empty() {
                    edits.push(Edit::decode(&mut reader).map_err(malformed)?);
                }
                FramePayload::Edits(edits)
            }
            _ => return Err(self.corrupt_error(offset, "unknown manifest frame kind")),
        };
        Ok(Some((decoded, offset + FRAME_HEADER_BYTES + payload.len())))
    }

    /// Applies an edit from the frame at `offset`.
    pub(super) fn apply(&mut self, offset: usize, edit: &Edit) -> Result<()> {
        let result = self.state.apply(edit);
        result.map_err(|message| self.corrupt_error(offset, message))
    }

    /// Returns the payload of the frame at `offset` if its checksum is valid.
    fn valid_payload(&self, offset: usize) -> Option<&[u8]> {
        let mut reader = Reader::new(self.bytes.get(offset - self.start..)?);
        let len = reader.u32_le().ok()? as usize;
        let crc = reader.u32_le().ok()?;
        let payload = reader.bytes(len).ok()?;
        (frame_crc(self.salt, offset as u64, payload) == crc).then_some(payload)
    }

    /// Accepts the invalid frame at `offset` as a torn tail, unless it is known to have been
    /// durable.
    pub(super) fn check_torn(&self, offset: usize, durable: u64) -> Result<()> {
        let later_confirmations = (offset + 1..self.start + self.bytes.len())
            .filter_map(|frame_offset| self.confirmation_at(frame_offset));
        let durable = later_confirmations.max().unwrap_or(0).max(durable);
        if (offset as u64) < durable {
            return Err(self.corrupt_error(offset, "the manifest is corrupt"));
        }
        Ok(())
    }

    fn confirmation_at(&self, offset: usize) -> Option<u64> {
        let kind = self.bytes.get(offset - self.start + FRAME_HEADER_BYTES)?;
        if *kind != KIND_CONFIRMATION {
            return None;
        }
        match self.decode_frame(offset).ok()?? {
            (FramePayload::Confirmation(end), _) => Some(end),
            (FramePayload::Edits(_), _) => None,
        }
    }

    fn corrupt_error(&self, offset: usize, message: &'static str) -> Error {
        Error::corrupt(message).at_file(self.path, Some(offset as u64))
    }
}

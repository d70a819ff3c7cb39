//! The file formats of COPY, and the recognition of those that it does not support.

use std::path::Path;

use encoding_rs::Encoding;
use helenus_config::text::EncodingError;

use super::error::{CopyUsageError, InputError};

/// The values of the `FORMAT` option.
pub(crate) const FORMAT_NAMES: [&str; 6] =
    ["CSV", "JSON", "PARQUET", "RFC4180", "SPREADSHEET", "TEXT"];
/// Makes a spreadsheet take the rest of a field as text.
pub(super) const TEXT_MARK: char = '\'';
/// The number of bytes that [`check_content`] needs.
pub(super) const SIGNATURE_BYTES: u64 = 16;

const JSON_EXTENSIONS: [&str; 3] = ["json", "jsonl", "ndjson"];
const PARQUET_EXTENSIONS: [&str; 3] = ["parq", "parquet", "pq"];
const GZIP_EXTENSIONS: [&str; 2] = ["gz", "gzip"];
const COMPRESSED_EXTENSIONS: [&str; 13] =
    ["7z", "br", "bz2", "gz", "gzip", "lz4", "rar", "snappy", "tgz", "xz", "zip", "zst", "zstd"];
const UNSUPPORTED_EXTENSIONS: [&str; 20] = [
    "arrow", "avro", "bson", "cql", "duckdb", "feather", "html", "ods", "orc", "pdf", "sql",
    "sqlite", "tar", "xls", "xlsb", "xlsm", "xlsx", "xml", "yaml", "yml",
];
/// The first bytes, names and extensions of the binary formats that a file name selects.
const NAMED_SIGNATURES: [(&[u8], &str, &str); 2] =
    [(b"\x1f\x8b", "gzip", "gz"), (b"PAR1\x15", "Parquet", "parquet")];
/// The first bytes of other binary formats. None is plausible as the start of a text file.
const SIGNATURES: [(&[u8], &str); 8] = [
    (b"\x28\xb5\x2f\xfd", "Zstandard"),
    (b"\xfd7zXZ\0", "xz"),
    (b"\x04\x22\x4d\x18", "LZ4"),
    (b"BZh91AY&SY", "bzip2"),
    (b"PK\x03\x04", "ZIP or Excel"),
    (b"\xd0\xcf\x11\xe0", "Excel"),
    (b"Obj\x01", "Avro"),
    (b"ARROW1\0\0", "Arrow"),
];

/// The format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// For an import, [`Format::Csv`] or [`Format::Rfc4180`], as the file shows. An export writes the
    /// former.
    Detected,
    /// cqlsh's CSV, in which a backslash escapes the next character.
    Csv,
    /// Standard CSV, in which quotes are doubled and a backslash is an ordinary character.
    Rfc4180,
    /// Standard CSV in which a [`TEXT_MARK`] keeps a spreadsheet from interpreting a field.
    Spreadsheet,
    /// The text format of PostgreSQL and MySQL.
    Text,
    /// JSON Lines or, for an import, an array.
    Json,
    /// Apache Parquet, which needs the `parquet` feature.
    Parquet,
}

impl Format {
    /// Returns whether the format has delimiters, and spells every value as text.
    pub(super) fn is_delimited(self) -> bool {
        !matches!(self, Format::Json | Format::Parquet)
    }

    /// Returns the format that a file's name implies, which is CSV unless it names another.
    pub(super) fn from_path(path: &Path, is_export: bool) -> Result<Format, CopyUsageError> {
        let extension = extension(path);
        let remedy = if COMPRESSED_EXTENSIONS.contains(&extension.as_str()) {
            if is_export {
                "export to a .csv.gz file, or pipe COPY TO STDOUT into a compressor"
            } else {
                "decompress the file, or pipe it into COPY FROM STDIN"
            }
        } else if UNSUPPORTED_EXTENSIONS.contains(&extension.as_str()) {
            if is_export {
                "export to a .csv or .jsonl file and convert it"
            } else {
                "convert the file to CSV or JSON Lines"
            }
        } else if JSON_EXTENSIONS.contains(&extension.as_str()) {
            return Ok(Format::Json);
        } else if PARQUET_EXTENSIONS.contains(&extension.as_str()) {
            return Ok(Format::Parquet);
        } else {
            return Ok(Format::Detected);
        };
        Err(CopyUsageError::UnsupportedExtension { path: path.to_owned(), extension, remedy })
    }
}

/// Returns whether the file's name implies gzip compression.
pub(super) fn is_gzip(path: &Path) -> bool {
    GZIP_EXTENSIONS.contains(&last_extension(path).as_str())
}

/// Returns the extension before that of gzip, in lower case, or an empty string.
pub(super) fn extension(path: &Path) -> String {
    if is_gzip(path) { last_extension(&path.with_extension("")) } else { last_extension(path) }
}

fn last_extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}

/// Rejects input whose first bytes show that it is not text, or needs another `encoding`.
pub(super) fn check_content(
    start: &[u8],
    encoding: Option<&'static Encoding>,
) -> Result<(), InputError> {
    for (signature, format, extension) in NAMED_SIGNATURES {
        if start.starts_with(signature) {
            return Err(InputError::Misnamed { format, extension });
        }
    }
    for (signature, name) in SIGNATURES {
        if start.starts_with(signature) {
            return Err(InputError::Binary(name));
        }
    }
    match start {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(InputError::Encoding(EncodingError)),
        [1..=0x7f, 0, 1..=0x7f, 0, ..] if encoding.is_none() => {
            Err(InputError::Unmarked("UTF-16LE"))
        }
        [0, 1..=0x7f, 0, 1..=0x7f, ..] if encoding.is_none() => {
            Err(InputError::Unmarked("UTF-16BE"))
        }
        _ => Ok(()),
    }
}

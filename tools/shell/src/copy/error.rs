//! The errors of COPY.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use cql_lite::types::ValueError;
use cql_lite::wire::{ErrorBody, WireError};
use helenus_client::terminal::counted;
use helenus_config::suggest::closest_match;
use helenus_config::text::EncodingError;

use super::format::FORMAT_NAMES;
use super::literal::LiteralError;
use crate::error::format_server_error;
use crate::print::datetime::UnsupportedConversion;

/// The end of a message about an unknown name: a similar name, if there is one.
#[derive(Debug)]
pub struct Suggestion(Option<String>);

impl Suggestion {
    pub(super) fn new<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Self {
        Suggestion(closest_match(name, candidates).map(str::to_owned))
    }
}

impl fmt::Display for Suggestion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(name) => write!(formatter, "; did you mean {name}?"),
            None => Ok(()),
        }
    }
}

/// A command that is rejected before any row is copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyUsageError {
    #[error("Improper COPY command: {0}; see HELP COPY")]
    Syntax(CopySyntaxError),
    #[error("no keyspace specified; use COPY <keyspace>.<table>")]
    NoKeyspace,
    #[error("table {keyspace}.{table} does not exist{suggestion}")]
    UnknownTable { keyspace: String, table: String, suggestion: Suggestion },
    #[error("{table} has no column {column}{suggestion}")]
    UnknownColumn { table: String, column: String, suggestion: Suggestion },
    #[error("the query has two columns named {0}; rename one with AS")]
    DuplicateColumn(String),
    #[error("Primary key column '{0}' missing or skipped")]
    MissingKeyColumn(String),
    #[error("counters cannot expire; remove the TTL option")]
    CounterTtl,
    #[error("{0}: {1}")]
    Pattern(PathBuf, glob::PatternError),
    #[error(
        "{path}: COPY does not support .{extension} files; {remedy}. To use this name for a plain \
         text file, specify FORMAT"
    )]
    UnsupportedExtension { path: PathBuf, extension: String, remedy: &'static str },
    #[error(
        "the name {path} implies another format than '{names}'; import each format \
         separately, or specify FORMAT"
    )]
    MixedFormats { path: PathBuf, names: String },
    #[error(
        "this build of helenus has no Parquet support; use CSV or JSON Lines, or run \
         `cargo install --locked --path . --features parquet` in the Helenus repository"
    )]
    ParquetDisabled,
}

#[derive(Debug, thiserror::Error)]
pub enum CopySyntaxError {
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected {expected}, found '{found}'")]
    Unexpected { expected: &'static str, found: String },
    #[error("missing {0}")]
    Missing(&'static str),
    #[error("expected '=' after {0}")]
    MissingEquals(String),
    #[error("missing value for {0}")]
    MissingValue(String),
    #[error("{name}: {cause}")]
    InvalidOption { name: String, cause: OptionError },
    #[error("the default delimiter is a comma; for .tsv, add DELIMITER = '\\t'")]
    TsvWithoutDelimiter,
    #[error("FORMAT = 'RFC4180' doubles quotes and has no ESCAPE")]
    Rfc4180WithEscape,
    #[error("Parquet needs a file name, not STDIN or STDOUT")]
    ParquetStream,
    #[error("Parquet has its own compression; use a file that is not compressed with gzip")]
    ParquetWithGzip,
    #[error("{0} does not apply to a query; select the rows and columns in the SELECT")]
    NotForQuery(String),
    #[error("BEGINTOKEN must not be greater than ENDTOKEN")]
    InvertedTokens,
    #[error("DELIMITER must differ from QUOTE and ESCAPE")]
    AmbiguousDelimiter,
    #[error("a NULL marker with special characters needs an ESCAPE that differs from QUOTE")]
    UnwritableNull,
}

/// An invalid option of the WITH clause.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    #[error("unknown option{0}")]
    Unknown(Suggestion),
    #[error("'{0}' is not a number in the valid range")]
    OutOfRange(String),
    #[error("'{0}' is not a number")]
    NotANumber(String),
    #[error("'{0}' is not a single ASCII character")]
    NotAscii(String),
    #[error("'{0}' is neither true nor false")]
    NotBoolean(String),
    #[error("'{0}' is more than one character")]
    SeveralCharacters(String),
    #[error("expected exactly one character")]
    NoCharacter,
    #[error("'{0}' is not one of {names}", names = FORMAT_NAMES.join(", "))]
    UnknownFormat(String),
    #[error("only utf8 is supported")]
    Encoding,
    #[error(transparent)]
    TimeFormat(#[from] UnsupportedConversion),
    #[error("expected two words separated by a comma")]
    NotTwoWords,
    #[error("the two words must differ")]
    EqualWords,
    #[error("statements are always prepared")]
    Unprepared,
    #[error("not supported; specify options in the WITH clause")]
    ConfigFile,
}

/// A failure of a running COPY.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(
        "cannot read the constraints of {0} from DESCRIBE TABLE; use the shell of the server's \
         release"
    )]
    UnknownConstraints(String),
    #[error("page request timed out after {} s; use PAGETIMEOUT to increase the limit", .0.as_secs())]
    PageTimeout(Duration),
    #[error("the table was altered during the export; repeat the command")]
    ColumnsChanged,
    #[error("export made no progress for 24 hours")]
    Stalled,
    #[error("{name}: {cause}")]
    Input { name: String, cause: InputError },
    #[cfg(feature = "parquet")]
    #[error("{name}: {cause}")]
    Parquet { name: String, cause: Box<super::parquet::FileError> },
    #[error("record is too long; check for an unclosed quote")]
    RecordTooLong,
    #[error(transparent)]
    Encode(WireError),
    #[error("no response within {} s", .0.as_secs())]
    InsertTimeout(Duration),
    #[error("Exceeded maximum number of parse errors {0}")]
    TooManyParseErrors(u64),
    #[error("Exceeded maximum number of insert errors {0}")]
    TooManyInsertErrors(u64),
    #[error("{} not imported", counted(*.0, "row was", "rows were"))]
    NotImported(u64),
}

/// The reason why an input file cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the content is in {0} format; decompress it, or convert it to CSV or JSON Lines")]
    Binary(&'static str),
    #[error(
        "the content is in {format} format; import it from a file whose name ends with .{extension}"
    )]
    Misnamed { format: &'static str, extension: &'static str },
    #[error("the file is truncated, corrupt or not in gzip format ({0}); no rows were imported")]
    Gzip(io::Error),
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    #[error("the header is too long; check for an unclosed quote")]
    HeaderTooLong,
    #[error("the header ({}) differs from that of the first file; import this file separately", .0.join(", "))]
    OtherHeader(Vec<String>),
}

/// The reason why one row is not imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error("a quote is not closed before the end of the input")]
    UnclosedQuote,
    #[error("expected {expected} fields, found {found}")]
    FieldCount { expected: usize, found: usize },
    #[error("{column} is not UTF-8")]
    FieldNotUtf8 { column: String },
    #[error("{column}: {cause}")]
    Field { column: String, cause: LiteralError },
    #[error("the line is not UTF-8")]
    LineNotUtf8,
    #[error(transparent)]
    Json(ValueError),
    #[error("the line is not a JSON object")]
    NotAnObject,
    #[error("unknown column {0}")]
    UnknownColumn(String),
    #[error("the statement has too few markers")]
    TooFewMarkers,
    #[error("Cannot insert null value for primary key column '{0}'")]
    NullKey(String),
    #[error("Cannot insert null value for NOT NULL column '{0}'")]
    NullValue(String),
    #[error(transparent)]
    Encode(#[from] WireError),
    #[error("{}", format_server_error(.0))]
    Rejected(ErrorBody),
    #[error("the import ended before the row was acknowledged")]
    Unacknowledged,
}
